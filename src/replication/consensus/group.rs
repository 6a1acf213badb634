//! Starts Raft on a store, builds the parts of this crate around it, and starts their tasks.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::Fatal;
use openraft::raft::ClientWriteResult;
use tokio::sync::watch;

use crate::cluster::join::Joiner;
use crate::cluster::superseded::Lookout;
use crate::cluster::{handshakes, lost_quorum, monitor, rebuild_tasks, recent};
use crate::consensus::Consensus;
use crate::leadership::disk_monitor::DiskMonitor;
use crate::leadership::election::Elections;
use crate::leadership::host_heartbeats::HostHeartbeats;
use crate::leadership::liveness::Liveness;
use crate::leadership::resignation::Resignation;
use crate::leadership::slow_disk;
use crate::leadership::slow_disk::SlowLeader;
use crate::leadership::transfer::{LeadershipTransfer, TransferHooks};
use crate::members::add_member::MemberChanges;
use crate::members::admin::MemberAdmin;
use crate::members::membership::Membership;
use crate::members::progress::MembersProgress;
use crate::members::quorum_space::QuorumSpace;
use crate::peers::addresses::Addresses;
use crate::peers::append_feed::AwaitedIndex;
use crate::peers::commit_notice::CommitNotices;
use crate::peers::handler::RaftHandler;
use crate::peers::network::{Network, ReplyValidator};
use crate::peers::quorum::Quorum;
use crate::peers::snapshot_receiver::SnapshotReceiver;
use crate::peers::snapshot_sender::SnapshotSender;
use crate::peers::transfers::Transfers;
use crate::peers::validation::MessageValidator;
use crate::raft::config::raft_config;
use crate::raft::{Raft, known_membership};
use crate::rollback::RollbackGuard;
use wallaby_raft_log::log::Log;
use wallaby_raft_log::{LeaderId, ProposalResponder, TypeConfig};
use wallaby_runtime::environment::Environment;
use wallaby_runtime::error::Error;
use wallaby_runtime::health::Health;
use wallaby_runtime::tasks::timers::Timer;
use wallaby_store::apply::StateMachine;
use wallaby_store::commit::proposer::Leadership;
use wallaby_store::disk::reservation::Reservation;
use wallaby_store::open::Store;
use wallaby_transport::{BoxFuture, GroupId};
use wallaby_wal::{ClusterVersion, Settings};

/// The handles to the parts of one replica's consensus, each of which uses only those before it.
/// It has no state of its own, and other parts take it only when they start.
pub struct RaftGroup {
    /// The addresses at which the members were last seen.
    pub addresses: Arc<Addresses>,
    /// The snapshots in transit.
    pub transfers: Arc<Transfers>,
    /// The read indexes that followers are waiting for while this node is the leader.
    pub awaited: AwaitedIndex,
    /// Raft, and the view of the leader and the members.
    pub consensus: Arc<Consensus>,
    /// Protects the replica's commits from voters that were started from old copies of their data.
    pub rollback_guard: Arc<RollbackGuard>,
    /// Stands for election.
    pub elections: Arc<Elections>,
    /// Serves the Raft messages of peers.
    pub handler: Arc<RaftHandler>,
    /// The reports of the members.
    pub progress: Arc<MembersProgress>,
    /// Admits the nodes that join.
    pub member_changes: Arc<MemberChanges>,
    /// Hands leadership over.
    pub leadership_transfer: Arc<LeadershipTransfer>,
    /// Makes the other changes of the membership.
    pub member_admin: Arc<MemberAdmin>,
    joiner: Arc<Joiner>,
}

impl RaftGroup {
    /// Starts Raft. The replica stands for election only after [`Self::start_tasks`].
    ///
    /// # Errors
    ///
    /// The timeouts are invalid, or Raft cannot read its state.
    pub async fn start(
        env: &Environment,
        store: &Store,
        membership: &Arc<Membership>,
        snapshots: &Arc<SnapshotReceiver>,
        hooks: &Arc<dyn TransferHooks>,
    ) -> Result<Self, Error> {
        let raft_id = membership.raft_id();
        let transfers = Arc::clone(&snapshots.transfers);
        let validator = MessageValidator::new(raft_id, &store.view);
        let network = network(env, store, &validator, &transfers, hooks);
        let addresses = Arc::clone(&network.addresses);
        let awaited = network.awaited.clone();
        let quorum = network.quorum.clone();

        let config = Arc::new(raft_config(&env.options)?);
        let machine = StateMachine::new(env, store, membership.admitted_flag());
        let raft = Raft::new(raft_id, config, network, store.log.clone(), machine).await;
        let raft = raft.map_err(|error| Error::Raft(error.to_string()))?;
        // Raft's metrics are empty until its core has served one request, and the validation of
        // peer messages depends on them.
        let started = raft.with_raft_state(|_| ()).await;
        started.map_err(|error| Error::Raft(error.to_string()))?;
        store.view.set(known_membership(&raft));

        let member_changes = MemberChanges::new(env, &raft, &store.log, &quorum, raft_id);
        let consensus = Consensus::new(env, store, raft, membership, &quorum, &addresses);
        let guard = RollbackGuard::open(env, store, &consensus, &addresses).await;
        let elections = Elections::new(env, store, &consensus, &guard);
        let progress = MembersProgress::new(env, store, &consensus, &transfers);
        let transfer = LeadershipTransfer::new(
            env,
            store,
            &consensus,
            &elections,
            &progress,
            &member_changes,
            hooks,
        );
        Ok(Self {
            handler: RaftHandler::new(
                env, store, &consensus, &elections, &guard, &validator, snapshots,
            ),
            rollback_guard: guard,
            member_admin: MemberAdmin::new(
                env,
                &consensus,
                &progress,
                &transfer,
                &member_changes,
                &transfers,
            ),
            joiner: Joiner::new(
                env,
                &consensus,
                &elections,
                &member_changes,
                &addresses,
                membership,
            ),
            leadership_transfer: transfer,
            addresses,
            transfers,
            awaited,
            consensus,
            elections,
            progress,
            member_changes,
        })
    }

    /// Returns the interface through which the write path checks leadership and proposes entries.
    pub fn leadership(&self, env: &Environment, store: &Store) -> Arc<dyn Leadership> {
        Arc::new(GroupLeadership {
            consensus: Arc::clone(&self.consensus),
            space: QuorumSpace::new(env, store, &self.consensus, &self.progress),
        })
    }

    /// Starts the tasks that every replica runs.
    pub fn start_tasks(&self, env: &Environment, store: &Store) {
        let Self {
            consensus,
            progress,
            ..
        } = self;
        let transfer = &self.leadership_transfer;
        let tasks = &env.tasks;
        let health = || Arc::clone(&env.health);
        let raft = || consensus.raft().clone();
        let log_tail = rebuild_tasks::detect_lost_log_tail(
            Arc::clone(consensus),
            Arc::clone(&self.joiner),
            store.log.clone(),
            Arc::clone(&env.options),
            health(),
        );
        tasks.spawn("check log tail", log_tail);
        tasks.spawn("watch log", watch_log(store.log.clone(), health()));
        tasks.spawn("watch Raft", watch_raft(raft(), health()));
        tasks.spawn("stand for election", Arc::clone(&self.elections).run());
        let publishing = Arc::clone(consensus)
            .publish_leader(Arc::clone(&env.authorizer), Arc::clone(&env.counters));
        tasks.spawn("watch leader", publishing);
        let member_changes = Arc::clone(&self.member_changes);
        tasks.spawn("finish member changes", member_changes.finish_changes());
        tasks.spawn("poll members", Arc::clone(progress).poll_members());
        let disk_monitor = DiskMonitor::new(env, store, consensus, progress, transfer);
        tasks.spawn("watch disk space", disk_monitor.run());
        tasks.spawn("resign", Resignation::new(env, consensus, progress).run());
        let slow_leader = SlowLeader::new(env, store, consensus, progress, transfer);
        tasks.spawn("hand over", slow_leader.hand_over());
        tasks.spawn("stop Raft", stop_raft_on_failure(raft(), health()));
    }

    /// Registers this replica with the host's shared heartbeats, which replace the group's own,
    /// until the replica closes.
    pub fn share_heartbeats(
        &self,
        env: &Environment,
        store: &Store,
        id: GroupId,
        host: &HostHeartbeats,
    ) {
        let registration = host.register(
            id,
            Liveness::new(env, store, &self.consensus, &self.elections),
        );
        env.tasks.spawn("share heartbeats", async move {
            let _registration = registration;
            std::future::pending::<()>().await;
        });
    }

    /// Starts the tasks that a node runs only once, in the group that defines its cluster.
    pub fn start_cluster_tasks(&self, env: &Environment, store: &Store) {
        let tasks = &env.tasks;
        let consensus = || Arc::clone(&self.consensus);
        let health = || Arc::clone(&env.health);
        let options = || Arc::clone(&env.options);
        let events = || Arc::clone(&env.authorizer.events);
        let repairs = Arc::clone(&store.repairs);
        let saving = rebuild_tasks::persist_members(consensus(), options(), health(), repairs);
        tasks.spawn("save members", saving);
        let watching = monitor::watch_peers(consensus(), health(), Arc::clone(&env.authorizer));
        tasks.spawn("watch peers", watching);
        let probing = slow_disk::report(
            health(),
            store.log.clone(),
            Arc::clone(&store.disk_space),
            env.options.data_dir.clone(),
        );
        tasks.spawn("report a slow disk", probing);
        let progress = Arc::clone(&self.progress);
        let endpoint = env.endpoint.clone();
        let judging = lost_quorum::watch(consensus(), progress, endpoint, health(), options());
        tasks.spawn("detect a lost quorum", judging);
        if let Some(cluster) = self.consensus.cluster_id() {
            let dir = &env.options.data_dir;
            let lookout = Lookout::new(dir, &env.endpoint, &env.health.start, cluster);
            tasks.spawn("look for a successor", lookout.watch(consensus()));
        }
        let following = follow_cluster_version(consensus(), store.settings.watch(), health());
        tasks.spawn("follow the cluster version", following);
        tasks.spawn("connect", keep_connections(consensus()));
        if !env.endpoint.certificates().is_empty() {
            tasks.spawn(
                "test handshakes",
                handshakes::monitor(consensus(), health()),
            );
        }
        let publishing = recent::publish_events(consensus(), tasks.clone(), events());
        tasks.spawn("publish events", publishing);
        let applied_state = Arc::clone(&store.applied_state);
        let inheriting = recent::inherit_events(consensus(), applied_state, events());
        tasks.spawn("inherit events", inheriting);
        tasks.spawn("join", Arc::clone(&self.joiner).maintain_membership());
    }
}

struct GroupLeadership {
    consensus: Arc<Consensus>,
    space: Arc<QuorumSpace>,
}

impl Leadership for GroupLeadership {
    fn leading(&self) -> Option<LeaderId> {
        self.consensus.leading()
    }

    fn is_leader(&self, leader: LeaderId) -> bool {
        self.consensus.is_leader(leader)
    }

    fn confirm(&self, timeout: Duration) -> BoxFuture<'_, bool> {
        Box::pin(async move { self.consensus.confirm(timeout).await.is_some() })
    }

    fn propose(
        &self,
        leader: LeaderId,
        chunk: Bytes,
        responder: ProposalResponder<ClientWriteResult<TypeConfig>>,
    ) -> BoxFuture<'_, Result<(), Fatal<TypeConfig>>> {
        self.consensus.propose(leader, chunk, responder)
    }

    fn wait_handled(&self) -> BoxFuture<'_, ()> {
        // Raft's core handles its messages in order.
        Box::pin(async { drop(self.consensus.raft().with_raft_state(|_| ()).await) })
    }

    fn send_heartbeat(&self) -> BoxFuture<'_, ()> {
        Box::pin(async { drop(self.consensus.raft().trigger().heartbeat().await) })
    }

    fn has_ample_space(&self, required: Reservation) -> bool {
        self.space.is_ample(required)
    }

    fn reserve(
        &self,
        required: Reservation,
        database_bytes: u64,
    ) -> Result<(), wallaby_pages::SpaceError> {
        Ok(self.space.deduct(required, database_bytes)?)
    }
}

fn network(
    env: &Environment,
    store: &Store,
    validator: &Arc<MessageValidator>,
    transfers: &Arc<Transfers>,
    hooks: &Arc<dyn TransferHooks>,
) -> Network {
    let quorum = Quorum::default();
    let lease = env.options.election_timeout();
    Network {
        log: store.log.clone(),
        endpoint: env.endpoint.clone(),
        addresses: Addresses::new(&store.view),
        hash_chain: Arc::clone(&store.hash_chain),
        validator: Arc::clone(validator) as Arc<dyn ReplyValidator>,
        snapshots: SnapshotSender {
            turns: Arc::clone(&env.budgets.sent_snapshots),
            writer_thread: Arc::clone(&store.writer_thread),
            reply_cache: Arc::clone(&store.reply_cache),
            transfers: Arc::clone(transfers),
            hooks: Arc::clone(hooks),
            counters: Arc::clone(&env.counters),
        },
        heartbeat_interval: env.options.heartbeat(),
        window_bytes: env.options.replication_window_bytes,
        lease,
        commit_notices: CommitNotices::new(
            &store.in_flight,
            &store.applied_state,
            &quorum,
            &store.view,
            lease,
        ),
        awaited: AwaitedIndex::default(),
        quorum,
        health: Arc::clone(&env.health),
        tasks: env.tasks.clone(),
    }
}

/// Adopts the cluster version of this release once the settings have it.
async fn follow_cluster_version(
    consensus: Arc<Consensus>,
    mut settings: watch::Receiver<Settings>,
    health: Arc<Health>,
) {
    let version = ClusterVersion::CURRENT;
    let raised = settings.wait_for(|settings| settings.cluster_version == Some(version));
    if raised.await.is_err() {
        return;
    }
    if let Err(error) = consensus.adopt_cluster_version(version).await {
        health.fail(format!("cannot save the cluster version: {error}"));
    }
}

/// Keeps a connection open to every member. Followers do not talk to each other until the leader
/// fails, and then the votes and the new leader's first entries must not wait for handshakes.
async fn keep_connections(consensus: Arc<Consensus>) {
    let me = consensus.raft_id();
    loop {
        let members = consensus.known_members().into_iter();
        let connecting = members.filter(|member| member.raft_id != me).map(|member| {
            let peer = consensus.peer(&member);
            async move {
                // Connection failures are reported by the code that sends requests.
                drop(peer.connect().await);
            }
        });
        join_all(connecting).await;
        Timer::Connections.wait().await;
    }
}

/// Fails the node when the log fails to write or sync, because it can no longer be trusted.
async fn watch_log(log: Log, health: Arc<Health>) {
    let mut failed = log.failed();
    loop {
        if let Some(reason) = failed.borrow_and_update().clone() {
            return health.fail(format!("the log has failed: {reason}"));
        }
        if failed.changed().await.is_err() {
            return;
        }
    }
}

/// Fails the node when Raft stops with a fatal error, such as a storage failure.
async fn watch_raft(raft: Raft, health: Arc<Health>) {
    let mut metrics = raft.server_metrics();
    // The channel closes when Raft's core exits, after it has published the reason.
    while metrics.changed().await.is_ok() {}
    let state = raft.metrics().borrow_watched().running_state.clone();
    if let Err(fatal) = state
        && !matches!(fatal, Fatal::Stopped)
    {
        health.fail(format!("Raft has stopped: {fatal}"));
    }
}

/// Stops Raft when the node fails. A failed leader's heartbeats would prevent the other nodes from
/// electing a working one.
async fn stop_raft_on_failure(raft: Raft, health: Arc<Health>) {
    let mut failure = health.watch();
    if failure.wait_for(Option::is_some).await.is_err() {
        return;
    }
    if let Err(error) = raft.shutdown().await {
        tracing::warn!(%error, "Raft did not shut down cleanly");
    }
}
