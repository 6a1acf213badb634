//! Builds the components of a node once its cluster is known and recovery is complete.

use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};

use super::Assembly;
use crate::api::blocking::blocking;
use crate::api::consumers::Consumers;
use crate::api::error::Error;
use crate::api::idempotency_key::KeyGenerator;
use crate::api::sampled::Sampled;
use crate::cluster::Cluster;
use crate::cluster::leader_contact::LeaderContact;
use crate::cluster::progress::MembersProgress;
use crate::cluster::quorum_space::QuorumSpace;
use crate::cluster::raft_config::raft_config;
use crate::cluster::rounds::Confirmations;
use crate::peers::large_results::LargeResults;
use crate::peers::network::Network;
use crate::peers::network::ReplyValidator;
use crate::peers::snapshot_sender::SnapshotSender;
use crate::service::backup::BACKUPS_MAX;
use crate::service::backup_flags::BackupFlag;
use crate::service::forward_stream::WriteForwarder;
use crate::service::node::Inner;
use crate::service::read_index::ReadIndexBatcher;
use crate::service::tasks;
use crate::store::Raft;
use crate::store::applied_state::AppliedStateTracker;
use crate::store::apply::StateMachine;
use crate::store::gate::{GateState, Origin};
use crate::store::identity::random_u64;
use crate::store::in_flight::InFlight;
use crate::store::proposer::Proposer;
use crate::store::recovery::{Recovered, reconcile};
use crate::store::repair::Repairs;
use crate::store::reply_cache::ReplyCache;
use crate::store::stages::Stages;
use crate::store::transactions::Transactions;
use crate::store::watches::DurableCheckpoint;
use crate::store::watches::{WatchSenders, Watches};
use crate::store::write::Leadership;
use crate::store::write::WriteQueue;
use crate::store::writer_thread::{WriterContext, WriterHandle};
use pages::{DatabaseOptions, StartLock, limit_heap};
use raft::log::Log;
use sql::{Limits, ReadersOptions, WriterOptions};
use wal::ClusterId;

impl Assembly {
    /// Starts the writer thread, Raft and the background tasks on top of the recovered state.
    pub(super) async fn assemble(
        &self,
        cluster: ClusterId,
        from: Recovered,
    ) -> Result<Arc<Inner>, Error> {
        if let (Some(data), Some(hashes)) = (from.fence.last_data, &from.hashes) {
            self.hash_chain.record(data, hashes.sum());
        }
        let in_flight = Arc::new(InFlight::default());
        let stages = Arc::new(Stages::new(self.options.traces));
        let clock = Arc::clone(from.reply_cache.clock());
        let applied_state = AppliedStateTracker::new(from.fence, from.membership.clone(), clock);
        let applied_state = Arc::new(applied_state);
        let runtime = tokio::runtime::Handle::current();
        let proposer = Proposer::new(runtime, Arc::clone(&in_flight), Arc::clone(&stages));
        let origin = Origin {
            cluster,
            node: self.raft_id,
            epoch: random_u64()?,
        };
        let gate_state = self.gate_state(origin, &applied_state, &proposer, &from.reply_cache);
        let pinned_snapshots = Arc::clone(&gate_state.pinned_snapshots);
        let (log, reply_cache) = (from.log.clone(), Arc::clone(&from.reply_cache));
        let was_closed = from.was_closed;
        let repairs = self.repairs(&applied_state, &log);
        reconcile(log.clone(), from.fence.last_applied).await?;
        let gate = Arc::clone(&gate_state);
        let (writer, watches) = self
            .start_writer_thread(gate_state, from, Arc::clone(&repairs))
            .await?;
        let machine = self.machine(&gate, &writer, &log, &reply_cache, &watches, &repairs);
        let raft = self.start_raft(&writer, log.clone(), machine).await?;
        proposer.connect(raft.clone());
        let cluster = self.build_cluster(raft, log, &gate, watches, repairs);
        let leadership = Arc::clone(&cluster) as Arc<dyn Leadership>;
        let inner = Arc::new(Inner {
            writes: WriteQueue::new(
                &writer,
                leadership,
                &self.options,
                &reply_cache,
                &stages,
                &self.health,
            ),
            cluster,
            authorizer: Arc::clone(&self.authorizer),
            writer_thread: writer,
            stages,
            active_requests: Arc::clone(&self.active_requests),
            keys: KeyGenerator::new(random_u64()?, random_u64()?),
            reply_cache,
            read_index_batcher: ReadIndexBatcher::of(Arc::clone(&self.handler_node)),
            forwarder: WriteForwarder::default(),
            transaction_forwarder: WriteForwarder::default(),
            awaited: self.awaited.clone(),
            backup_flags: BackupFlag::load(&self.options.data_dir),
            disk_sample: Sampled::default(),
            sqlite_info: OnceLock::new(),
            pinned_snapshots,
            snapshots: Arc::clone(&self.snapshots),
            backups: Arc::new(Semaphore::new(BACKUPS_MAX)),
            loads: Arc::new(Semaphore::new(1)),
            awaits_restore: AtomicBool::new(self.options.awaits_restore),
            leader_restore: Default::default(),
            hash_chain: Arc::clone(&self.hash_chain),
            consumers: Consumers::new(self.options.memory.reading_feeds()),
            large_results: LargeResults::new(self.options.memory.result_pieces()),
            webhook_start: Default::default(),
        });
        drop(self.handler_node.set(Arc::downgrade(&inner)));
        tokio::spawn(Arc::clone(&self.member_changes).finish_changes());
        tasks::start(&inner, origin, was_closed);
        Ok(inner)
    }

    fn build_cluster(
        &self,
        raft: Raft,
        log: Log,
        gate_state: &GateState,
        watches: Watches,
        repairs: Arc<Repairs>,
    ) -> Arc<Cluster> {
        let cluster = Arc::new(Cluster {
            options: self.options.clone(),
            membership: Arc::clone(&self.membership),
            health: Arc::clone(&self.health),
            endpoint: self.endpoint.clone(),
            raft,
            log,
            in_flight: Arc::clone(&gate_state.in_flight),
            transactions: Transactions::new(self.options.transactions, &self.counters),
            applied_state: Arc::clone(&gate_state.applied_state),
            counters: Arc::clone(&self.counters),
            confirmations: self.confirmations(),
            leader_view: watch::Sender::default(),
            quorum: self.quorum.clone(),
            watches,
            member_changes: Arc::clone(&self.member_changes),
            addresses: Arc::clone(&self.addresses),
            contact: LeaderContact::default(),
            disk_space: Arc::clone(&self.disk_space),
            progress: MembersProgress::default(),
            transfer_term: AtomicU64::new(0),
            archive: self.options.is_archived.then(Mutex::default),
            repairs,
            transfers: Arc::clone(&self.snapshots.transfers),
            is_closing: AtomicBool::new(false),
        });
        drop(self.cluster.set(Arc::downgrade(&cluster)));
        cluster
    }

    fn gate_state(
        &self,
        origin: Origin,
        applied_state: &Arc<AppliedStateTracker>,
        proposer: &Arc<Proposer>,
        reply_cache: &ReplyCache,
    ) -> Arc<GateState> {
        let capture = reply_cache.capture_settings().create_capture(&self.options);
        let quorum_space = QuorumSpace {
            runtime: tokio::runtime::Handle::current(),
            node: Arc::clone(&self.cluster),
        };
        GateState::new(
            origin,
            Arc::clone(applied_state),
            Arc::clone(proposer),
            Arc::clone(&self.hash_chain),
            Box::new(quorum_space),
            self.options.entry_bytes_max,
            capture,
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
            stages: Arc::clone(&gate_state.stages),
            disk_space: Arc::clone(&self.disk_space),
            recorded: watches.recorded.clone(),
            dir: self.options.data_dir.clone(),
            repairs: Arc::clone(repairs),
            spool_bytes_max: self.options.spool_bytes_max,
            chunks: None,
            counters: Arc::clone(&self.counters),
            admitted_flag: self.membership.admitted_flag(),
            last_at_startup: log.last(),
        }
    }

    fn confirmations(&self) -> Confirmations {
        Confirmations::of(
            Arc::clone(&self.raft),
            self.quorum.clone(),
            self.options.election_timeout() * 2,
            Arc::clone(&self.counters),
        )
    }

    fn repairs(&self, applied_state: &Arc<AppliedStateTracker>, log: &Log) -> Arc<Repairs> {
        Repairs::new(
            self.endpoint.clone(),
            self.raft_id,
            Arc::clone(&self.raft),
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
        let options = &self.options;
        let recorded = from.recorded.map(|applied| DurableCheckpoint {
            applied,
            membership: from.membership,
        });
        let (watch_senders, watches) = WatchSenders::new(recorded);
        let limits = Limits {
            result_bytes_max: options.result_bytes_max,
            row_bytes_max: options.memory.row_bytes(),
            cache_bytes_max: usize::try_from(options.heap_bytes_max / CACHES_PER_HEAP)
                .unwrap_or(usize::MAX),
            ..Limits::default()
        };
        limit_heap(options.heap_bytes_max);
        let foreign_keys = &from.reply_cache.foreign_keys().enforced;
        let context = WriterContext {
            database: DatabaseOptions {
                spool_bytes_max: usize::try_from(options.spool_bytes_max).unwrap_or(usize::MAX),
                transaction_bytes_max: options.transaction_bytes_max,
            },
            writer: WriterOptions {
                foreign_keys: Arc::clone(foreign_keys),
                limits,
                extensions: options.extensions.clone(),
                capture: Arc::clone(&gate_state.capture),
                ..WriterOptions::default()
            },
            readers: ReadersOptions {
                foreign_keys: Arc::clone(foreign_keys),
                threads: options.readers,
                path: options.data_dir.join(StartLock::FILE_NAME),
                queue_max: READS_WAITING_MAX,
                limits,
                extensions: options.extensions.clone(),
            },
            gate_state,
            log: from.log,
            reply_cache: from.reply_cache,
            health: Arc::clone(&self.health),
            disk_space: Arc::clone(&self.disk_space),
            counters: Arc::clone(&self.counters),
            checkpoint_wal_bytes: options.checkpoint_wal_bytes,
            checkpoint_entries: options.checkpoint_entries,
            dir: options.data_dir.clone(),
            snapshot_wal_bytes_max: options.snapshot_wal_bytes_max,
            checkpoint_interval: options.checkpoint_interval,
            watch_senders,
            repairs,
            open_timeout: options.open_timeout,
        };
        let (lock, hashes, corrupted) = (from.lock, from.hashes, from.corrupted);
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
            endpoint: self.endpoint.clone(),
            addresses: Arc::clone(&self.addresses),
            hash_chain: Arc::clone(&self.hash_chain),
            validator: Arc::clone(&self.validator) as Arc<dyn ReplyValidator>,
            snapshots: SnapshotSender {
                writer_thread: Arc::clone(writer_thread),
                reply_cache: Arc::clone(&machine.reply_cache),
                transfers: Arc::clone(&self.snapshots.transfers),
                counters: Arc::clone(&self.counters),
            },
            heartbeat_interval: self.options.heartbeat(),
            lease: self.options.election_timeout(),
            awaited: self.awaited.clone(),
            quorum: self.quorum.clone(),
            health: Arc::clone(&self.health),
        };
        let config = Arc::new(raft_config(&self.options)?);
        let raft = Raft::new(self.raft_id, config, network, log, machine).await;
        let raft = raft.map_err(|error| Error::Raft(error.to_string()))?;
        // Raft's metrics are empty until its core has served one request, and the validation of
        // peer messages depends on them.
        let started = raft.with_raft_state(|_| ()).await;
        started.map_err(|error| Error::Raft(error.to_string()))?;
        if self.raft.set(raft.clone()).is_err() {
            unreachable!("Raft is started once");
        }
        Ok(raft)
    }
}

/// The maximum length of the read queue. Further reads are rejected as overloaded.
const READS_WAITING_MAX: usize = 16 << 10;
/// The two caches of about 24 idle connections take a quarter of a small heap.
const CACHES_PER_HEAP: u64 = 2 * 24 * 4;
