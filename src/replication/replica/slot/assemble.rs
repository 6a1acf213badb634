//! Builds a replica from recovered files, each part from those before it, and starts its tasks.

use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};

use super::Slot;
use crate::contention::Contention;
use crate::feed::Changes;
use crate::forwarding::router::Router;
use crate::handover::Handover;
use crate::health::HealthMonitor;
use crate::instance::Replica;
use crate::instance::requests::send_requests;
use crate::intended_size::IntendedSize;
use crate::loads::Loads;
use crate::maintenance::Maintenance;
use crate::mount_registry::MountRegistry;
use crate::mounts::Mounts;
use crate::reads::{ReadIndexBatcher, Reads};
use crate::restore::Restore;
use crate::scrub::Scrubber;
use crate::settings_leader::SettingsLeader;
use crate::transactions::TransactionService;
use wallaby_consensus::group::RaftGroup;
use wallaby_consensus::leadership::transfer::TransferHooks;
use wallaby_consensus::peers::snapshot_receiver::{SPOOL_RETENTION, SnapshotReceiver};
use wallaby_runtime::environment::Environment;
use wallaby_runtime::error::Error;
use wallaby_runtime::health::Health;
use wallaby_runtime::requests::idempotency_key::KeyGenerator;
use wallaby_runtime::tasks::Tasks;
use wallaby_runtime::tasks::timers::{Timer, Timers};
use wallaby_store::apply::applied_state::AppliedStateTracker;
use wallaby_store::commit::gate::Origin;
use wallaby_store::commit::traced::TracedBatches;
use wallaby_store::data_dir::identity::random_u64;
use wallaby_store::open::{Store, StoreResources};
use wallaby_store::recovery::Recovered;
use wallaby_store::write::WriteQueue;
use wallaby_wal::ClusterId;

impl Slot {
    /// Starts the writer thread, Raft and the background tasks on top of the recovered state.
    pub(super) async fn assemble(
        &self,
        cluster: ClusterId,
        from: Recovered,
    ) -> Result<Arc<Replica>, Error> {
        let env = self.environment();
        let was_closed = from.was_closed;
        let origin = Origin {
            cluster,
            node: self.membership.raft_id(),
            epoch: self.resources.next_epoch.fetch_add(1, Ordering::Relaxed),
        };
        let keys = KeyGenerator::new(random_u64()?, random_u64()?);
        let store = Store::open(&env, self.store_resources(), origin, from).await?;
        let mount_registry = Arc::<MountRegistry>::default();
        let hooks: Arc<dyn TransferHooks> =
            Handover::new(&store.transactions, &mount_registry, self.archive.clone());
        let group =
            RaftGroup::start(&env, &store, &self.membership, &self.snapshots, &hooks).await?;
        let (read_indexes, runner) = ReadIndexBatcher::new();
        let replica = self.add_features(env, store, group, &mount_registry, keys, read_indexes);
        let requests = send_requests(Arc::clone(&replica), runner);
        replica.env.tasks.spawn("request read index", requests);
        let applied_state = Arc::clone(&replica.store.applied_state);
        let expiry = expire_snapshot_spools(
            Arc::clone(&self.snapshots),
            applied_state,
            self.health.timers.clone(),
        );
        replica.env.tasks.spawn("expire spools", expiry);
        if self.options.shares_heartbeats {
            replica.group.share_heartbeats(
                &replica.env,
                &replica.store,
                self.id,
                &self.resources.heartbeats,
            );
        }
        replica.start_tasks(was_closed);
        Ok(replica)
    }

    fn environment(&self) -> Environment {
        let health = Arc::new(Health::of_replica(&self.health));
        Environment {
            options: Arc::new(self.options.clone()),
            budgets: Arc::clone(&self.resources.budgets),
            tasks: Tasks::new(&health),
            health,
            counters: Arc::clone(&self.resources.counters),
            authorizer: Arc::clone(&self.resources.authorizer),
            endpoint: self.endpoint.clone(),
        }
    }

    fn store_resources(&self) -> StoreResources {
        StoreResources {
            disk_space: Arc::clone(&self.disk_space),
            readers: self.resources.readers.clone(),
            statistics: Arc::clone(&self.resources.statistics),
            traced: self.options.traces.then(|| TracedBatches {
                database: self.id,
                stages: Arc::clone(&self.resources.traced),
            }),
        }
    }

    fn add_features(
        &self,
        env: Environment,
        store: Store,
        group: RaftGroup,
        registry: &Arc<MountRegistry>,
        keys: KeyGenerator,
        read_indexes: ReadIndexBatcher,
    ) -> Arc<Replica> {
        let consensus = &group.consensus;
        let archive = || self.archive.clone();
        let writes = WriteQueue::new(
            &store.writer_thread,
            group.leadership(&env, &store),
            env.budgets.waiting_writes.share(),
            env.options.election_timeout(),
            &store.stages,
            &env.health,
            &env.tasks,
        );
        let restore = Restore::new(&store, &group, &self.awaits_restore, &self.options);
        let router = Router::new(&env, consensus, keys);
        let reads = Reads::new(&env, &store, consensus, &restore, read_indexes);
        let leader = SettingsLeader::new(&env, &store, consensus, registry, &restore, &writes);
        let transactions =
            TransactionService::new(&env, &store, consensus, &restore, &reads, &leader, &writes);
        let changes = Changes::new(&env, &store, consensus);
        let mounts = Mounts::new(
            &env, &store, consensus, registry, &restore, &leader, &changes, &writes,
        );
        let has_member_list = self.id == wallaby_transport::GroupId::DEFAULT;
        let scrubber = Scrubber::new(&env, &store, &self.membership, has_member_list);
        let maintenance = Maintenance::new(&env, &store, &group, archive(), &changes);
        let loads = Loads::new(
            &env,
            &store,
            &group,
            &restore,
            &reads,
            &leader,
            &writes,
            &maintenance,
            &mounts,
        );
        let active_requests = Arc::clone(&self.active_requests);
        let monitor = HealthMonitor::new(
            &env,
            &store,
            &group,
            archive(),
            &restore,
            &maintenance,
            &loads,
            &mounts,
            &writes,
            &active_requests,
            &self.backups,
        );
        Arc::new(Replica {
            intended_size: IntendedSize::new(&group, &store.settings, &leader, &restore),
            env,
            store,
            group,
            restore,
            router,
            reads,
            settings_leader: leader,
            transactions,
            loads,
            changes,
            mounts,
            maintenance,
            monitor,
            writes,
            scrubber,
            contention: Contention::default(),
            sqlite_info: OnceLock::new(),
            active_requests,
        })
    }
}

/// Deletes the spool of an interrupted snapshot transfer that has not been resumed.
async fn expire_snapshot_spools(
    snapshots: Arc<SnapshotReceiver>,
    applied_state: Arc<AppliedStateTracker>,
    timers: Timers,
) {
    loop {
        timers.wait(Timer::Spools).await;
        // A node without a database still needs the snapshot.
        if applied_state.positions().data.is_some() {
            snapshots.remove_stale_spool(SPOOL_RETENTION).await;
        }
    }
}
