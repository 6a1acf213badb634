//! Checks that a quorum has the disk space for a transaction before the leader proposes it.
//!
//! A node rejects entries that it lacks the space to apply, and a proposal cannot be withdrawn.
//!
//! The check uses each voter's last reported space, minus what has been proposed since. That
//! estimate may be out of date, so the voters are polled again before a transaction is rejected,
//! and also before a large transaction if too few voters have reported. A voter that does not reply
//! does not count as having space. However, a transaction is rejected only if a voter has reported
//! low space; otherwise it is proposed and waits for a quorum as usual.
//!
//! Voters that lack the space purge their logs before a transaction is rejected. A transaction that
//! grows the database must also leave their working space intact; see `store/disk/space.rs`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use futures_util::future::join_all;
use openraft::async_runtime::WatchReceiver as _;

use crate::consensus::Consensus;
use crate::members::progress::MembersProgress;
use wallaby_runtime::environment::Environment;
use wallaby_runtime::tasks::Tasks;
use wallaby_store::disk::reservation::{Offer, Reservation};
use wallaby_store::disk::space::{DiskSpace, UNOFFERED_BYTES};
use wallaby_store::open::Store;
use wallaby_store::writer_thread::watches::Watches;

/// A transaction was rejected because too few voters have the disk space for it.
#[derive(Debug, thiserror::Error)]
pub(crate) enum QuorumSpaceError {
    #[error(
        "no space for this transaction: it needs up to {required_mib} MiB of disk space on each \
         node, and a quorum cannot be reached because too little is free on {nodes}. Nothing was \
         changed; free disk space there, or change or delete fewer rows in one transaction"
    )]
    Transaction { required_mib: u64, nodes: String },
    #[error(
        "no space for this transaction: the database cannot grow, because the remaining disk \
         space on {nodes} is kept for deleting. Nothing was changed; delete rows, drop a table, \
         or enlarge the disks"
    )]
    Growth { nodes: String },
}

/// What a transaction needs on each node.
#[derive(Clone, Copy)]
struct Demand {
    required: Reservation,
    /// The new size of the database if it grows, and otherwise 0.
    database_bytes: u64,
    /// Whether the transaction is a load. The leader is then exempt from the limit on database
    /// growth, because it deletes the loaded file, which frees that space.
    is_load: bool,
}

/// Admits the leader's transactions by the disk space of the voters.
pub struct QuorumSpace {
    consensus: Arc<Consensus>,
    progress: Arc<MembersProgress>,
    tasks: Tasks,
    watches: Watches,
    disk_space: Arc<DiskSpace>,
}

impl QuorumSpace {
    /// Judges the voters of `consensus` by their reports in `progress`.
    pub fn new(
        env: &Environment,
        store: &Store,
        consensus: &Arc<Consensus>,
        progress: &Arc<MembersProgress>,
    ) -> Arc<Self> {
        Arc::new(Self {
            consensus: Arc::clone(consensus),
            progress: Arc::clone(progress),
            tasks: env.tasks.clone(),
            watches: store.watches.clone(),
            disk_space: Arc::clone(&store.disk_space),
        })
    }

    /// Whether a transaction can skip the disk space check, which would cost more than the write.
    ///
    /// This holds if the transaction is small and no voter has reported low space, as a voter
    /// without space for a small write would have done. Any other transaction is committed
    /// exclusively, that is, with no other commit pending.
    pub(crate) fn is_ample(&self, required: Reservation) -> bool {
        let is_voter = |id: &u64| {
            let metrics = self.consensus.raft().metrics();
            let config = Arc::clone(&metrics.borrow_watched().membership_config);
            config.membership().voter_ids().any(|voter| voter == *id)
        };
        required.log <= LARGE_BYTES
            && self.disk_space.low_space_warning().is_none()
            && !self.progress.low_on_disk().iter().any(is_voter)
    }

    /// Deducts the space for a transaction from the voters' estimates, or rejects the transaction.
    /// Blocks while voters are polled.
    pub(crate) fn deduct(
        &self,
        required: Reservation,
        database_bytes: u64,
    ) -> Result<(), QuorumSpaceError> {
        if self.is_ample(required) {
            self.progress.spend(required);
            return Ok(());
        }
        let voters = self.survey(required, database_bytes, false);
        if voters.is_short() {
            return Err(voters.rejection(&self.consensus, required));
        }
        self.disk_space.writer_demand.set(required.all());
        self.progress.spend(required);
        Ok(())
    }

    /// Checks the disk space for a load. If no quorum has it, returns a description of the voters
    /// that lack it. Blocks.
    ///
    /// `required` is the space for the load's largest transaction, and `database_bytes` is the
    /// largest size that the database reaches.
    pub fn lacking_for_load(&self, required: Reservation, database_bytes: u64) -> Option<String> {
        let voters = self.survey(required, database_bytes, true);
        voters.is_short().then(|| voters.describe(&self.consensus))
    }

    /// Determines which voters have the space. If the last reports show no quorum, polls the voters
    /// again as needed, and has those that lack the space purge their logs.
    fn survey(&self, required: Reservation, database_bytes: u64, is_load: bool) -> Voters {
        let is_small = required.log <= LARGE_BYTES;
        self.disk_space.measure();
        let grows = database_bytes > self.watches.database_bytes();
        let demand = Demand {
            required,
            database_bytes: if grows { database_bytes } else { 0 },
            is_load,
        };
        if self.progress.is_outdated() {
            let asking = Arc::clone(&self.progress);
            self.block_on(async move { asking.refresh().await });
        }
        let mut voters = Voters::known(&self.consensus, &self.progress, demand);
        if !voters.has_quorum() && (voters.is_short() || !is_small) {
            let asking = Arc::clone(&self.progress);
            self.block_on(async move {
                asking.poll_all_progress(POLL_TIMEOUT).await;
            });
            voters = Voters::known(&self.consensus, &self.progress, demand);
        }
        if voters.is_short() {
            let asking = Arc::clone(&self.progress);
            let mut short = self.consensus.known_members();
            short.retain(|member| voters.without_space.contains_key(&member.raft_id));
            self.block_on(async move {
                let purges = short
                    .iter()
                    .map(|member| asking.purge_member(member, required.all()));
                join_all(purges).await;
            });
            self.disk_space.measure();
            voters = Voters::known(&self.consensus, &self.progress, demand);
        }
        voters
    }

    fn block_on(&self, work: impl Future<Output = ()> + Send + 'static) {
        let (done, finished) = mpsc::channel();
        self.tasks.spawn("poll for disk space", async move {
            work.await;
            // The send cannot fail, because the writer thread is waiting for it.
            let _ = done.send(());
        });
        // An error means that the replica is closing.
        let _ = finished.recv();
    }
}

/// The voters that are known to have, or to lack, the space for a transaction.
struct Voters {
    /// The voter sets. A joint configuration has several, and each needs its own majority.
    sets: Vec<BTreeSet<u64>>,
    with_space: BTreeSet<u64>,
    without_space: BTreeMap<u64, Offer>,
    /// This node.
    leader: u64,
}

impl Voters {
    fn known(consensus: &Consensus, progress: &MembersProgress, demand: Demand) -> Self {
        let leader = consensus.raft_id();
        let metrics = consensus.raft().metrics();
        let config = Arc::clone(&metrics.borrow_watched().membership_config);
        let config = config.membership();
        let mut voters = Self {
            sets: config.get_joint_config().clone(),
            with_space: BTreeSet::new(),
            without_space: BTreeMap::new(),
            leader,
        };
        for id in config.voter_ids() {
            let offered = if id == leader {
                Some(progress.own_offer())
            } else {
                progress.offered(id)
            };
            let Some(offer) = offered else { continue };
            let fits = demand.database_bytes <= offer.database_bytes_max
                || (demand.is_load && id == leader);
            if fits && offer.space.holds(demand.required) {
                voters.with_space.insert(id);
            } else {
                voters.without_space.insert(id, offer);
            }
        }
        voters
    }

    /// Returns whether the leader and a majority of each voter set have the space.
    fn has_quorum(&self) -> bool {
        let is_majority =
            |set: &BTreeSet<u64>| 2 * set.intersection(&self.with_space).count() > set.len();
        self.with_space.contains(&self.leader) && self.sets.iter().all(is_majority)
    }

    /// Returns whether no quorum is known to have the space and some voter is known to lack it.
    fn is_short(&self) -> bool {
        !self.without_space.is_empty() && !self.has_quorum()
    }

    fn describe(&self, consensus: &Consensus) -> String {
        let describe = |(id, offer): (&u64, &Offer)| {
            format!(
                "{} ({} MiB free)",
                consensus.name_of(*id),
                offer.free_bytes >> 20
            )
        };
        let mut nodes: Vec<String> = self.without_space.iter().map(describe).collect();
        nodes.sort_unstable();
        nodes.join(" and ")
    }

    fn rejection(&self, consensus: &Consensus, required: Reservation) -> QuorumSpaceError {
        let nodes = self.describe(consensus);
        let mut offers = self.without_space.values();
        let error = if offers.all(|offer| offer.space.holds(required)) {
            QuorumSpaceError::Growth { nodes }
        } else {
            let required_mib = (required.all() + UNOFFERED_BYTES).div_ceil(1 << 20);
            QuorumSpaceError::Transaction {
                required_mib,
                nodes,
            }
        };
        tracing::warn!("{error}");
        error
    }
}

/// Up to this transaction size, a voter without a report is assumed to have enough space.
const LARGE_BYTES: u64 = 4 << 20;
/// Short, because other writes are blocked during the poll.
const POLL_TIMEOUT: Duration = Duration::from_millis(500);

#[cfg(test)]
mod tests {
    use super::*;
    use wallaby_store::disk::reservation::FreeSpace;

    #[test]
    fn rejects_only_on_reported_low_space() {
        let offer = Offer {
            space: FreeSpace { data: 0, log: None },
            database_bytes_max: 0,
            free_bytes: 0,
        };
        let check = |with_space: &[u64], without_space: &[u64]| {
            let of = |ids: &[u64]| ids.iter().copied().collect();
            let voters = Voters {
                sets: vec![of(&[1, 2, 3])],
                with_space: of(with_space),
                without_space: without_space.iter().map(|id| (*id, offer)).collect(),
                leader: 1,
            };
            (voters.has_quorum(), voters.is_short())
        };
        assert_eq!(check(&[1], &[]), (false, false));
        assert_eq!(check(&[1, 2], &[3]), (true, false));
        assert_eq!(check(&[1], &[3]), (false, true));
        assert_eq!(check(&[2, 3], &[1]), (false, true));
    }
}
