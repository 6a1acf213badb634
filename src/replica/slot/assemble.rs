//! Builds the components of a node once its cluster is known and recovery is complete.

use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};

use tokio::sync::watch;

use super::{Slot, tasks};
use crate::feed::Changes;
use crate::forwarding::router::Router;
use crate::health::HealthMonitor;
use crate::loads::Loads;
use crate::maintenance::Maintenance;
use crate::mounts::Mounts;
use crate::reads::{ReadIndexBatcher, Reads};
use crate::replica::Replica;
use crate::replica::requests::send_requests;
use crate::restore::Restore;
use crate::settings_leader::SettingsLeader;
use crate::transactions::Holder;
use consensus::Cluster;
use consensus::add_member::MemberChanges;
use consensus::election::Candidacy;
use consensus::leader_contact::LeaderContact;
use consensus::peers::addresses::Addresses;
use consensus::peers::append_feed::{AwaitedIndex, NAMED_WINDOW_BYTES, WINDOW_BYTES};
use consensus::peers::commit_notice::CommitNotices;
use consensus::peers::network::{Network, ReplyValidator};
use consensus::peers::probe::Prober;
use consensus::peers::quorum::Quorum;
use consensus::peers::snapshot_sender::SnapshotSender;
use consensus::progress::MembersProgress;
use consensus::raft_config::raft_config;
use consensus::rounds::Confirmations;
use consensus::validation::MessageValidator;
use pages::{DatabaseOptions, StartLock, heap_bytes_max};
use raft_log::log::Log;
use runtime::blocking::blocking;
use runtime::config::DatabaseConfig;
use runtime::error::Error;
use runtime::health::Health;
use runtime::idempotency_key::KeyGenerator;
use runtime::tasks::Tasks;
use sql::{Limits, ReadersOptions, WriterOptions};
use store::Raft;
use store::applied_state::AppliedStateTracker;
use store::apply::StateMachine;
use store::gate::{GateState, Origin};
use store::hash_chain::HashChain;
use store::identity::random_u64;
use store::members::MembershipView;
use store::mounts::MountRegistry;
use store::proposer::Proposer;
use store::recovery::{Recovered, reconcile};
use store::repair::Repairs;
use store::reply_cache::ReplyCache;
use store::settings::SettingsStore;
use store::stages::Stages;
use store::traced::TracedBatches;
use store::transactions::Transactions;
use store::watches::{DurableCheckpoint, WatchSenders, Watches};
use store::write::{Leadership, WriteQueue};
use store::writer_thread::{WriterContext, WriterHandle};
use wal::ClusterId;

/// The parts of a replica that precede Raft, because its network or its state machine uses them.
pub(super) struct Assembly<'a> {
    slot: &'a Slot,
    health: Arc<Health>,
    tasks: Tasks,
    view: MembershipView,
    addresses: Arc<Addresses>,
    hash_chain: Arc<HashChain>,
    validator: Arc<MessageValidator>,
    awaited: AwaitedIndex,
    quorum: Quorum,
    raft_id: u64,
}

impl<'a> Assembly<'a> {
    pub(super) fn new(slot: &'a Slot) -> Self {
        let view = MembershipView::default();
        let raft_id = slot.membership.raft_id();
        let health = Arc::new(Health::of_replica(&slot.health));
        Self {
            slot,
            tasks: Tasks::new(&health),
            addresses: Addresses::new(&view),
            hash_chain: HashChain::new(&slot.options.data_dir, &health, &view),
            validator: MessageValidator::new(raft_id, &view),
            awaited: AwaitedIndex::default(),
            quorum: Quorum::default(),
            health,
            view,
            raft_id,
        }
    }

    fn traced_batches(&self) -> Option<TracedBatches> {
        self.slot.options.traces.then(|| TracedBatches {
            database: self.slot.id,
            stages: Arc::clone(&self.slot.resources.traced),
        })
    }

    /// Starts the writer thread, Raft and the background tasks on top of the recovered state.
    pub(super) async fn assemble(
        &self,
        cluster: ClusterId,
        from: Recovered,
    ) -> Result<Arc<Replica>, Error> {
        if let (Some(data), Some(hashes)) = (from.fence.last_data, &from.hashes) {
            self.hash_chain.record(data, hashes.sum());
        }
        let stages = Arc::new(Stages::new(self.traced_batches()));
        let clock = Arc::clone(&from.settings.clock);
        let applied_state = AppliedStateTracker::new(from.fence, from.membership.clone(), clock);
        let applied_state = Arc::new(applied_state);
        let origin = Origin {
            cluster,
            node: self.raft_id,
            epoch: random_u64()?,
        };
        let gate = self.gate_state(origin, &applied_state, &stages, &from.settings);
        let log = from.log.clone();
        let reply_cache = Arc::clone(&from.reply_cache);
        if let Some(budgets) = self.slot.budgets() {
            reply_cache.share(budgets);
        }
        let was_closed = from.was_closed;
        let repairs = self.repairs(&applied_state, &log);
        reconcile(log.clone(), from.fence.last_applied).await?;
        let (writer, watches) = self
            .start_writer_thread(Arc::clone(&gate), from, Arc::clone(&repairs))
            .await?;
        let machine = self.machine(&gate, &writer, &log, &reply_cache, &watches, &repairs);
        let raft = self.start_raft(&writer, log.clone(), machine).await?;
        let cluster = self.build_cluster(raft, log, &gate, watches, repairs);
        let replica = self.build_replica(cluster, &gate, writer, reply_cache)?;
        tasks::start(&replica, origin, was_closed);
        Ok(replica)
    }

    /// Builds the parts that serve requests, each from those before it.
    fn build_replica(
        &self,
        cluster: Arc<Cluster>,
        gate: &GateState,
        writer: Arc<WriterHandle>,
        cache: Arc<ReplyCache>,
    ) -> Result<Arc<Replica>, Error> {
        let slot = self.slot;
        let settings = &gate.settings;
        let stages = &gate.stages;
        let writes = self.write_queue(&cluster, &writer, stages);
        let restore = Restore::new(&cluster, settings, &slot.awaits_restore);
        let router = Router::new(&cluster, KeyGenerator::new(random_u64()?, random_u64()?));
        let (read_index_batcher, read_index_runner) = ReadIndexBatcher::new();
        let reads = Reads::new(&cluster, &restore, read_index_batcher);
        let leader = SettingsLeader::new(settings, &cluster, &restore, &writes);
        let holder = Holder::new(
            &cluster, &restore, &reads, &leader, &cache, &writer, &writes,
        );
        let loads = Loads::new(
            &cluster, &restore, &reads, settings, &leader, &cache, &writes,
        );
        let changes = Changes::new(&cluster, settings, &self.hash_chain);
        let mounts = Mounts::new(
            &cluster, &restore, settings, &leader, &changes, &writer, &writes,
        );
        let maintenance = Maintenance::new(&cluster, &changes, &writer);
        let active_requests = Arc::clone(&slot.active_requests);
        let monitor = HealthMonitor::new(
            &cluster,
            &restore,
            &maintenance,
            &loads,
            &mounts,
            &cache,
            &writes,
            &active_requests,
        );
        let replica = Arc::new(Replica {
            cluster,
            restore,
            router,
            reads,
            settings_leader: leader,
            holder,
            loads,
            changes,
            mounts,
            maintenance,
            monitor,
            writes,
            writer_thread: writer,
            reply_cache: cache,
            settings: Arc::clone(settings),
            stages: Arc::clone(stages),
            hash_chain: Arc::clone(&self.hash_chain),
            pinned_snapshots: Arc::clone(&gate.pinned_snapshots),
            snapshots: Arc::clone(&slot.snapshots),
            validator: Arc::clone(&self.validator),
            awaited: self.awaited.clone(),
            sqlite_info: OnceLock::new(),
            authorizer: Arc::clone(&slot.resources.authorizer),
            active_requests,
        });
        let requests = send_requests(Arc::clone(&replica), read_index_runner);
        self.tasks.spawn("request read index", requests);
        Ok(replica)
    }

    fn write_queue(
        &self,
        cluster: &Arc<Cluster>,
        writer: &Arc<WriterHandle>,
        stages: &Arc<Stages>,
    ) -> Arc<WriteQueue> {
        let leadership = Arc::clone(cluster) as Arc<dyn Leadership>;
        let options = &self.slot.options;
        let health = &self.health;
        WriteQueue::new(writer, leadership, options, stages, health, &self.tasks)
    }

    fn build_cluster(
        &self,
        raft: Raft,
        log: Log,
        gate_state: &GateState,
        watches: Watches,
        repairs: Arc<Repairs>,
    ) -> Arc<Cluster> {
        let endpoint = &self.slot.endpoint;
        let counters = &self.slot.resources.counters;
        let member_changes = MemberChanges::new(
            &raft,
            &self.tasks,
            &self.quorum,
            endpoint,
            self.raft_id,
            counters,
        );
        let confirmations = Confirmations::of(
            &self.tasks,
            raft.clone(),
            Prober {
                endpoint: endpoint.clone(),
                addresses: Arc::clone(&self.addresses),
                quorum: self.quorum.clone(),
                heartbeat_interval: self.slot.options.heartbeat(),
            },
            self.slot.options.election_timeout() * 2,
            Arc::clone(counters),
        );
        Arc::new(Cluster {
            options: self.slot.options.clone(),
            budgets: self.slot.budgets().cloned(),
            membership: Arc::clone(&self.slot.membership),
            health: Arc::clone(&self.health),
            endpoint: self.slot.endpoint.clone(),
            tasks: self.tasks.clone(),
            raft,
            view: self.view.clone(),
            log,
            in_flight: Arc::clone(&gate_state.in_flight),
            transactions: Transactions::new(
                self.slot.options.transactions,
                &self.slot.resources.counters,
                self.slot
                    .budgets()
                    .map(|budgets| budgets.idle_readers.share()),
            ),
            applied_state: Arc::clone(&gate_state.applied_state),
            counters: Arc::clone(&self.slot.resources.counters),
            mounts: MountRegistry::default(),
            confirmations,
            leader_view: watch::Sender::default(),
            quorum: self.quorum.clone(),
            watches,
            member_changes,
            addresses: Arc::clone(&self.addresses),
            contact: LeaderContact::default(),
            candidacy: Candidacy::new(self.slot.options.election_timeout()),
            disk_space: Arc::clone(&self.slot.disk_space),
            progress: MembersProgress::default(),
            transfer_term: AtomicU64::new(0),
            archive: self.slot.archive.clone(),
            repairs,
            transfers: Arc::clone(&self.slot.snapshots.transfers),
            is_closing: AtomicBool::new(false),
        })
    }

    fn gate_state(
        &self,
        origin: Origin,
        applied_state: &Arc<AppliedStateTracker>,
        stages: &Arc<Stages>,
        settings: &Arc<SettingsStore>,
    ) -> Arc<GateState> {
        GateState::new(
            origin,
            Arc::clone(applied_state),
            Proposer::new(self.tasks.clone(), Arc::default(), Arc::clone(stages)),
            Arc::clone(&self.hash_chain),
            self.slot.options.entry_bytes_max,
            Arc::clone(settings),
        )
    }

    fn machine(
        &self,
        gate_state: &GateState,
        writer_thread: &Arc<WriterHandle>,
        log: &Log,
        reply_cache: &Arc<ReplyCache>,
        watches: &Watches,
        repairs: &Arc<Repairs>,
    ) -> StateMachine {
        StateMachine {
            writer_thread: Arc::clone(writer_thread),
            in_flight: Arc::clone(&gate_state.in_flight),
            applied_state: Arc::clone(&gate_state.applied_state),
            log: log.clone(),
            health: Arc::clone(&self.health),
            origin: gate_state.origin,
            hash_chain: Arc::clone(&self.hash_chain),
            reply_cache: Arc::clone(reply_cache),
            settings: Arc::clone(&gate_state.settings),
            stages: Arc::clone(&gate_state.stages),
            disk_space: Arc::clone(&self.slot.disk_space),
            recorded: watches.recorded.clone(),
            dir: self.slot.options.data_dir.clone(),
            repairs: Arc::clone(repairs),
            spool_bytes_max: self.slot.options.spool_bytes_max,
            chunks: None,
            counters: Arc::clone(&self.slot.resources.counters),
            admitted_flag: self.slot.membership.admitted_flag(),
            authorizer: Arc::clone(&self.slot.resources.authorizer),
            last_at_startup: log.last(),
        }
    }

    fn repairs(&self, applied_state: &Arc<AppliedStateTracker>, log: &Log) -> Arc<Repairs> {
        Repairs::new(
            self.slot.endpoint.clone(),
            self.raft_id,
            self.view.clone(),
            Arc::clone(applied_state),
            log.clone(),
        )
    }

    async fn start_writer_thread(
        &self,
        gate_state: Arc<GateState>,
        from: Recovered,
        repairs: Arc<Repairs>,
    ) -> Result<(Arc<WriterHandle>, Watches), Error> {
        let options = &self.slot.options;
        let recorded = from.recorded.map(|applied| DurableCheckpoint {
            applied,
            membership: from.membership,
        });
        let (watch_senders, watches) = WatchSenders::new(recorded);
        let limits = sql_limits(options);
        let foreign_keys = &from.settings.foreign_keys;
        let context = WriterContext {
            database: DatabaseOptions {
                spool_bytes_max: usize::try_from(options.spool_bytes_max).unwrap_or(usize::MAX),
                transaction_bytes_max: options.transaction_bytes_max,
            },
            writer: WriterOptions {
                foreign_keys: Arc::clone(foreign_keys),
                limits,
                extensions: options.extensions.clone(),
                capture: Arc::clone(&from.settings.capture),
                statistics: Arc::clone(&self.slot.resources.statistics),
                ..WriterOptions::default()
            },
            readers: ReadersOptions {
                foreign_keys: Arc::clone(foreign_keys),
                threads: self.slot.resources.readers.clone(),
                path: options.data_dir.join(StartLock::FILE_NAME),
                queue_max: READS_WAITING_MAX,
                statistics: Arc::clone(&self.slot.resources.statistics),
                limits,
                extensions: options.extensions.clone(),
            },
            gate_state,
            log: from.log,
            reply_cache: from.reply_cache,
            health: Arc::clone(&self.health),
            disk_space: Arc::clone(&self.slot.disk_space),
            counters: Arc::clone(&self.slot.resources.counters),
            checkpoint_wal_bytes: options.checkpoint_wal_bytes,
            checkpoint_entries: options.checkpoint_entries,
            dir: options.data_dir.clone(),
            is_named: options.is_named,
            snapshot_wal_bytes_max: options.snapshot_wal_bytes_max,
            checkpoint_interval: options.checkpoint_interval,
            watch_senders,
            repairs,
            open_timeout: options.open_timeout,
        };
        let lock = from.lock;
        let hashes = from.hashes;
        let corrupted = from.corrupted;
        let writer_thread =
            blocking(move || WriterHandle::start(context, lock, hashes, corrupted)).await?;
        Ok((writer_thread, watches))
    }

    async fn start_raft(
        &self,
        writer_thread: &Arc<WriterHandle>,
        log: Log,
        machine: StateMachine,
    ) -> Result<Raft, Error> {
        let network = Network {
            log: log.clone(),
            endpoint: self.slot.endpoint.clone(),
            addresses: Arc::clone(&self.addresses),
            hash_chain: Arc::clone(&self.hash_chain),
            validator: Arc::clone(&self.validator) as Arc<dyn ReplyValidator>,
            snapshots: SnapshotSender {
                turns: self
                    .slot
                    .budgets()
                    .map(|budgets| Arc::clone(&budgets.sent_snapshots)),
                writer_thread: Arc::clone(writer_thread),
                reply_cache: Arc::clone(&machine.reply_cache),
                transfers: Arc::clone(&self.slot.snapshots.transfers),
                counters: Arc::clone(&self.slot.resources.counters),
            },
            heartbeat_interval: self.slot.options.heartbeat(),
            window_bytes: if self.slot.options.is_named {
                NAMED_WINDOW_BYTES
            } else {
                WINDOW_BYTES
            },
            lease: self.slot.options.election_timeout(),
            commit_notices: CommitNotices::new(
                &machine.in_flight,
                &machine.applied_state,
                &self.quorum,
                &self.view,
                self.slot.options.election_timeout(),
            ),
            awaited: self.awaited.clone(),
            quorum: self.quorum.clone(),
            health: Arc::clone(&self.health),
            tasks: self.tasks.clone(),
        };
        let config = Arc::new(raft_config(&self.slot.options)?);
        let raft = Raft::new(self.raft_id, config, network, log, machine).await;
        let raft = raft.map_err(|error| Error::Raft(error.to_string()))?;
        // Raft's metrics are empty until its core has served one request, and the validation of
        // peer messages depends on them.
        let started = raft.with_raft_state(|_| ()).await;
        started.map_err(|error| Error::Raft(error.to_string()))?;
        self.view.update(&raft);
        Ok(raft)
    }
}

fn sql_limits(options: &DatabaseConfig) -> Limits {
    let heap_bytes = heap_bytes_max().unwrap_or(u64::MAX);
    let cache_bytes = if options.is_named {
        // The four caches of each open database take up to half of the heap.
        (heap_bytes / 8 / options.memory.open_databases() as u64).min(2 << 20)
    } else {
        heap_bytes / CACHES_PER_HEAP
    };
    Limits {
        result_bytes_max: options.result_bytes_max,
        row_bytes_max: options.memory.row_bytes(),
        cache_bytes_max: usize::try_from(cache_bytes).unwrap_or(usize::MAX),
        is_heap_shared: options.is_named,
        ..Limits::default()
    }
}

/// The maximum length of the read queue. Further reads are rejected as overloaded.
const READS_WAITING_MAX: usize = 16 << 10;
/// The two caches of about 24 idle connections take a quarter of a small heap.
const CACHES_PER_HEAP: u64 = 2 * 24 * 4;
