//! The sizes, policies and budgets that a host gives its databases. A replica knows only these
//! values, and not whether it belongs to the default database or to a named one.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;

use crate::config::HostConfig;
use wallaby_runtime::config::{CloseMode, DatabaseConfig, HealthScope, MembershipPolicy};
use wallaby_runtime::memory;
use wallaby_runtime::memory::budgets::{Budgets, DiskDemand};
use wallaby_runtime::memory::pool::Pool;

/// Adapts the configuration of the default database to a named one, of which a node has hundreds
/// open and thousands asleep. Smaller values of flags remain.
pub fn size_for_named(config: &mut DatabaseConfig) {
    config.membership = MembershipPolicy::Assigned;
    config.close_mode = CloseMode::Sleep;
    config.health_scope = HealthScope::Database;

    // Neither peers nor clients must notice that the database has slept or moved.
    config.opening_wait = config.election_timeout() * 2;
    config.leader_wait = Some(config.election_timeout() * 8);
    // A checkpoint costs several syncs, which must not follow each of a few rare writes.
    config.idle_checkpoint = Duration::from_secs(15);

    config.entry_bytes_max = config.entry_bytes_max.min(memory::SMALL_ENTRY_BYTES);
    config.spool_bytes_max = config.spool_bytes_max.min(512 << 10);
    config.checkpoint_wal_bytes = config.checkpoint_wal_bytes.min(8 << 20);
    // A short log suffices, because a follower that falls behind it gets only the differing pages.
    config.log_tail_bytes = config.log_tail_bytes.min(2 << 20);
    // Opening the log reads a whole segment into memory.
    config.log_limits.segment_bytes = 8 << 20;
    config.log_limits.batch_bytes_max = 256 << 10;
    config.log_limits.cache_bytes_max = memory::SMALL_LOG_CACHE_BYTES;
    config.log_limits.preallocate_bytes = 32 << 10;
    // Many databases replicate over the same link at once.
    config.replication_window_bytes = 2 << 20;
    config.transactions.readers_max = config.transactions.readers_max.div_ceil(4);
    // The four caches of each open database take up to half of the heap.
    let heap_bytes = wallaby_pages::heap_bytes_max().unwrap_or(u64::MAX);
    let cache_bytes = heap_bytes / 8 / config.memory.open_databases() as u64;
    config.connection_cache_bytes = Some(cache_bytes.min(2 << 20));
}

/// The number of named databases that a node keeps open.
pub(crate) fn open_max(config: &HostConfig) -> usize {
    config
        .databases
        .open_max
        .unwrap_or_else(|| config.memory.open_databases())
}

/// The budgets of all databases of a host.
pub(crate) struct HostBudgets {
    /// The default database has a reservation in each pool and turns of its own, so that no named
    /// database can starve it.
    pub(crate) default: Arc<Budgets>,
    /// The named databases and the catalog share these budgets. The guarantees of the pools keep
    /// the catalog writable, whatever the named databases hold.
    pub(crate) named: Arc<Budgets>,
}

impl HostBudgets {
    /// Divides the entries of the memory ledger.
    pub(crate) fn new(config: &HostConfig) -> Self {
        let memory = config.memory;
        let turns = |count| Arc::new(Semaphore::new(count));
        let reply_bytes = memory.reply_cache_bytes() / 2;
        let replies = || Pool::new(reply_bytes).guaranteeing(memory::GUARANTEED_REPLY_BYTES);
        let entries = memory.retained_entries() / 2;
        let reserved_mounts = memory.mounts() / 3;
        let idle_bytes = usize::try_from(config.heap_bytes_max / 4).unwrap_or(usize::MAX);
        // Waiting writes hold the budget for request bodies, which named databases must not fill.
        let write_bytes = memory.bodies_bytes().min(memory.waiting_writes_bytes() / 4);
        let reserved_write_bytes = memory.waiting_writes_bytes() - write_bytes / 2;
        let named = Budgets {
            backups: Pool::new(COMMON_BACKUPS),
            mounts: Pool::new(memory.mounts() - reserved_mounts),
            waiting_writes: Pool::new(write_bytes).guaranteeing(GUARANTEED_WRITE_BYTES),
            replies: [replies(), replies(), replies()],
            idle_readers: Pool::new(idle_bytes).guaranteeing(GUARANTEED_IDLE_BYTES),
            retained_entries: Pool::new(entries).guaranteeing(memory::GUARANTEED_ENTRIES),
            disk: DiskDemand::default(),
            reading_feeds: turns(memory.reading_feeds()),
            result_pieces: turns(memory.result_pieces()),
            campaigns: turns(CAMPAIGNS_MAX),
            urgent_campaigns: turns(8 * CAMPAIGNS_MAX),
            renewals: turns(RENEWALS_MAX),
            sent_snapshots: turns(SENT_SNAPSHOTS_MAX),
        };
        let default = Budgets {
            backups: named.backups.reserving(RESERVED_BACKUPS),
            mounts: named.mounts.reserving(reserved_mounts),
            waiting_writes: named.waiting_writes.reserving(reserved_write_bytes),
            replies: named
                .replies
                .each_ref()
                .map(|pool| pool.reserving(reply_bytes)),
            idle_readers: named.idle_readers.reserving(idle_bytes / 2),
            retained_entries: named.retained_entries.reserving(entries),
            disk: named.disk.clone(),
            reading_feeds: turns(memory.reading_feeds()),
            result_pieces: turns(memory.result_pieces()),
            campaigns: turns(1),
            urgent_campaigns: turns(1),
            renewals: turns(1),
            // One database sends at most one snapshot to each member.
            sent_snapshots: turns(Semaphore::MAX_PERMITS),
        };
        Self {
            default: Arc::new(default),
            named: Arc::new(named),
        }
    }
}

/// An election costs eight syncs, which must leave the disk to the groups whose clients wait.
const CAMPAIGNS_MAX: usize = 8;
/// A renewal waits only for the runtime, so this admits writes as fast as the runtime handles them.
const RENEWALS_MAX: usize = 4;
const COMMON_BACKUPS: usize = 6;
const RESERVED_BACKUPS: usize = 1;
/// The limit of snapshots that the named databases send at once. A node that returns may need
/// hundreds, and each has up to 8 MiB in flight.
const SENT_SNAPSHOTS_MAX: usize = 4;
/// The heap that each database may keep in idle connections: enough for one ordinary reader.
const GUARANTEED_IDLE_BYTES: usize = 512 << 10;
/// The size of waiting writes that each database may always have: a few hundred small writes.
const GUARANTEED_WRITE_BYTES: usize = 256 << 10;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn greedy_databases_stay_within_the_ledger_and_starve_no_other() {
        let mut config = HostConfig::new("data".into(), String::new(), String::new());
        config.memory = memory::MemoryLimit::new(1 << 30);
        let HostBudgets { default, named } = HostBudgets::new(&config);
        let check = |pool: fn(&Budgets) -> &Pool, total: usize, guaranteed: usize| {
            let greedy = [(); 50].map(|()| pool(&named).share());
            for share in &greedy {
                share.set(share.limit());
            }
            assert_eq!(pool(&named).share().limit(), guaranteed);
            let share = pool(&default).share();
            assert!(share.limit() >= total / 3);
            assert!(share.limit() + share.others() <= total + greedy.len() * guaranteed);
        };
        let limit = config.memory;
        check(|budgets| &budgets.mounts, limit.mounts(), 0);
        check(
            |budgets| &budgets.replies[0],
            limit.reply_cache_bytes(),
            memory::GUARANTEED_REPLY_BYTES,
        );
        check(
            |budgets| &budgets.retained_entries,
            limit.retained_entries(),
            memory::GUARANTEED_ENTRIES,
        );
    }
}
