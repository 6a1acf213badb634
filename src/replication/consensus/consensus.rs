//! One replica's Raft handle, and what it knows about the leader and the members.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::Fatal;
use openraft::raft::ClientWriteResult;
use openraft::{Instant as _, RaftMetrics};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};

use crate::leadership::leader_contact::LeaderContact;
use crate::leadership::rounds::Confirmations;
use crate::members::membership::Membership;
use crate::peers::addresses::Addresses;
use crate::peers::probe::Prober;
use crate::peers::quorum::{Quorum, Round};
use crate::raft::{Raft, known_membership, renew_lease};
use wallaby_mutants::Bug;
use wallaby_raft_log::{
    LeaderId, Member, Payload, ProposalResponder, Role, StoredMembership, TypeConfig, log_id_of,
};
use wallaby_runtime::auth::authorizer::Authorizer;
use wallaby_runtime::environment::Environment;
use wallaby_runtime::error::Error;
use wallaby_runtime::health::Health;
use wallaby_runtime::status::counters::{Counters, NodeCounter};
use wallaby_runtime::status::events::EventKind;
use wallaby_runtime::status::{MemberRole, MemberStatus};
use wallaby_runtime::tasks::blocking::blocking;
use wallaby_store::apply::applied_state::AppliedStateTracker;
use wallaby_store::apply::members::MembershipView;
use wallaby_store::open::Store;
use wallaby_transport::{BoxFuture, Endpoint, Peer, ProtocolVersion};
use wallaby_wal::{ClusterId, ClusterVersion, Position};

/// This node's current view of the leader.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct LeaderView {
    /// The Raft ID of the leader, if one is known.
    pub leader: Option<u64>,
    /// The term and node id of this node's current vote.
    pub vote: (u64, u64),
}

/// Answers who leads the group and who belongs to it, and whether this node may act as the leader.
pub struct Consensus {
    raft: Raft,
    membership: Arc<Membership>,
    election_timeout: Duration,
    shares_heartbeats: bool,
    renewals: Arc<Semaphore>,
    view: MembershipView,
    leader_view: watch::Sender<LeaderView>,
    leader_changed_at: Mutex<Option<Instant>>,
    /// When a quorum last acknowledged this node as the leader.
    quorum: Quorum,
    /// When this node last heard from the leader.
    contact: LeaderContact,
    confirmations: Confirmations,
    /// The term in which this node is transferring leadership and starts no new batch, or 0.
    paused_term: AtomicU64,
    is_closing: AtomicBool,
    applied_state: Arc<AppliedStateTracker>,
    health: Arc<Health>,
    endpoint: Endpoint,
}

impl Consensus {
    pub(crate) fn new(
        env: &Environment,
        store: &Store,
        raft: Raft,
        membership: &Arc<Membership>,
        quorum: &Quorum,
        addresses: &Arc<Addresses>,
    ) -> Arc<Self> {
        let election_timeout = env.options.election_timeout();
        let prober = Prober {
            endpoint: env.endpoint.clone(),
            addresses: Arc::clone(addresses),
            quorum: quorum.clone(),
            heartbeat_interval: env.options.heartbeat(),
            shares_heartbeats: env.options.shares_heartbeats,
            log: store.log.clone(),
            applied_state: Arc::clone(&store.applied_state),
        };
        let counters = Arc::clone(&env.counters);
        Arc::new(Self {
            confirmations: Confirmations::of(
                &env.tasks,
                raft.clone(),
                prober,
                election_timeout * 2,
                counters,
            ),
            raft,
            membership: Arc::clone(membership),
            election_timeout,
            shares_heartbeats: env.options.shares_heartbeats,
            renewals: Arc::clone(&env.budgets.renewals),
            view: store.view.clone(),
            leader_view: watch::Sender::default(),
            leader_changed_at: Mutex::default(),
            quorum: quorum.clone(),
            contact: LeaderContact::default(),
            paused_term: AtomicU64::new(0),
            is_closing: AtomicBool::new(false),
            applied_state: Arc::clone(&store.applied_state),
            health: Arc::clone(&env.health),
            endpoint: env.endpoint.clone(),
        })
    }

    /// The handle of openraft.
    pub const fn raft(&self) -> &Raft {
        &self.raft
    }

    /// The Raft ID of this replica.
    pub fn raft_id(&self) -> u64 {
        self.membership.raft_id()
    }

    /// The cluster version whose formats this node may write, for any database.
    pub fn cluster_version(&self) -> ClusterVersion {
        self.endpoint.cluster_version()
    }

    /// Adopts a cluster version that the default database has committed, if it is newer.
    ///
    /// The identity file is saved before the version takes effect. Older releases reject that file,
    /// so they can never open a data directory that contains a newer format.
    pub async fn adopt_cluster_version(&self, version: ClusterVersion) -> Result<(), Error> {
        if self.cluster_version() < version {
            let membership = Arc::clone(&self.membership);
            blocking(move || membership.save_cluster_version(version)).await?;
            self.endpoint.set_cluster_version(version);
        }
        Ok(())
    }

    /// A member whose connection shows that it runs the previous release.
    pub fn outdated_member(&self) -> Option<MemberStatus> {
        let required = ProtocolVersion::required_by(ClusterVersion::CURRENT);
        let mut members = self.known_members().into_iter();
        members.find(|member| {
            member.raft_id != self.raft_id() && self.peer(member).version() < required
        })
    }

    /// The ID that the deltas of this group carry.
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.membership.cluster()
    }

    /// How long a follower waits for a silent leader, which is also the length of a lease.
    pub const fn election_timeout(&self) -> Duration {
        self.election_timeout
    }

    /// Whether this group relies on the host's shared heartbeats instead of sending its own.
    pub(crate) const fn shares_heartbeats(&self) -> bool {
        self.shares_heartbeats
    }

    pub(crate) const fn quorum(&self) -> &Quorum {
        &self.quorum
    }

    /// Queues an entry that Raft appends only under `leader`. `responder` gets the outcome.
    ///
    /// # Errors
    ///
    /// Raft has stopped.
    pub fn propose(
        &self,
        leader: LeaderId,
        payload: Bytes,
        responder: ProposalResponder<ClientWriteResult<TypeConfig>>,
    ) -> BoxFuture<'_, Result<(), Fatal<TypeConfig>>> {
        Box::pin(async move {
            self.renew_lease().await;
            let proposal = self.raft.write(Payload(payload));
            proposal.with_leader(leader).responder(responder).await
        })
    }

    /// Renews openraft's own leader lease, without which it rejects proposals.
    ///
    /// openraft does not see the host's shared heartbeats, so its lease expires in an idle named
    /// group. This triggers a round of heartbeats, which are answered locally for each peer that
    /// has recently responded to the host; see `Quorum::answers_locally`.
    pub async fn renew_lease(&self) {
        if !self.shares_heartbeats || !crate::raft::needs_renewal(&self.raft) {
            return;
        }
        let _turn = self.renewals.acquire().await;
        if self.leads_quorum() {
            let _running = self.quorum.begin_round(Round::Renewal);
            let renewing: BoxFuture<'_, ()> = Box::pin(renew_lease(&self.raft));
            renewing.await;
        }
    }

    /// Whether Raft regards this node as the leader, and a quorum has replied within the lease.
    pub(crate) fn leads_quorum(&self) -> bool {
        let leader = self.raft.metrics().borrow_watched().vote.leader_id;
        self.raft.is_leader() && self.has_lease(leader, self.election_timeout)
    }

    /// The arrival times of the leader's messages.
    pub const fn contact(&self) -> &LeaderContact {
        &self.contact
    }

    /// The destination of requests to a member.
    pub fn peer(&self, member: &MemberStatus) -> Peer {
        self.endpoint.peer(&member.raft_addr, Some(member.raft_id))
    }

    /// Returns this node's leader id if it may execute writes.
    ///
    /// Raft must report the node as leader, an entry of the current term must be applied (and with
    /// it all earlier entries), and the database must exist. Returns `None` during shutdown or
    /// leadership transfer, and after a failure or a resignation.
    pub fn leading(&self) -> Option<LeaderId> {
        if self.is_closing() {
            return None;
        }
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let vote = metrics.vote;
        let leads = metrics.state.is_leader() && vote.committed;
        let leader = vote.leader_id;
        let reached = self.applied_state.positions();
        let applied = reached.applied?;
        let caught_up = (applied.term, applied.node) == (leader.term, leader.node_id);
        if self.paused_term() == leader.term || self.health.disk.has_resigned(leader.term) {
            return None;
        }
        (leads && caught_up && reached.data.is_some() && self.health.failure().is_none())
            .then_some(leader)
    }

    /// Returns this node's name, addresses and role as advertised to its peers.
    pub fn member(&self) -> &Member {
        &self.membership.member
    }

    /// Whether this node still leads as `leader`, even if it starts no new writes.
    pub fn is_leader(&self, leader: LeaderId) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.state.is_leader()
            && metrics.vote.leader_id == leader
            && !self.health.disk.has_resigned(leader.term)
            && self.health.failure().is_none()
    }

    /// This node's leader id, if it is the leader and its lease is valid.
    pub fn leader_id_if_leased(&self) -> Option<LeaderId> {
        self.leading()
            .filter(|leader| self.has_lease(*leader, self.election_timeout))
    }

    /// Like [`Self::leader_id_if_leased`], with the margin that a weak read needs.
    pub fn leader_id_for_weak_read(&self) -> Option<LeaderId> {
        let lease = self.health.host.read_lease(self.election_timeout);
        self.leading()
            .filter(|leader| self.has_lease(*leader, lease))
    }

    /// Whether a quorum has replied within the lease. This is how a partitioned leader is detected.
    fn has_lease(&self, leader: LeaderId, lease: Duration) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let lease = if wallaby_mutants::is(Bug::LeaseNeverExpires) {
            Duration::MAX
        } else {
            lease
        };
        if wallaby_mutants::is(Bug::AcknowledgedByIndex) {
            let acked = metrics.last_quorum_acked;
            return acked.is_some_and(|acked| acked.elapsed() < lease);
        }
        let config = metrics.membership_config.membership();
        let followed = self.quorum.last_acknowledged(leader, config);
        followed.is_some_and(|followed| followed.elapsed() < lease)
    }

    /// Returns the time since a quorum last acknowledged this node as the leader, or `None` if
    /// another node proposed the last applied entry.
    ///
    /// The local database has every write that was acknowledged until then, so the result bounds
    /// its staleness.
    pub fn since_leading(&self) -> Option<Duration> {
        let applied = self.applied_state.positions().applied?;
        let leader = log_id_of(applied).leader_id;
        let config = self.view.get().config;
        let followed = self.quorum.last_acknowledged(leader, config.membership())?;
        (leader.node_id == self.membership.raft_id()).then(|| followed.elapsed())
    }

    /// Has a quorum confirm this node's leadership, and returns the read index. Returns `None` if
    /// that takes longer than `timeout`.
    pub async fn confirm(&self, timeout: Duration) -> Option<Position> {
        self.confirmations.confirm(timeout).await
    }

    /// The time since a quorum of `config` last acknowledged this node as `leader`.
    pub(crate) fn since_quorum(
        &self,
        leader: LeaderId,
        config: &StoredMembership,
    ) -> Option<Duration> {
        Some(
            self.quorum
                .last_acknowledged(leader, config.membership())?
                .elapsed(),
        )
    }

    /// How long `peer` has recently taken to acknowledge this leader's entries.
    pub(crate) fn append_time(&self, peer: u64) -> Option<Duration> {
        self.quorum.append_time(peer)
    }

    /// Starts no more batches in `term`, for a leadership transfer.
    pub(crate) fn pause_writes(&self, term: u64) {
        self.paused_term.store(term, Ordering::Release);
    }

    /// Undoes [`Self::pause_writes`].
    pub(crate) fn resume_writes(&self) {
        self.paused_term.store(0, Ordering::Release);
    }

    /// The term in which this node has paused writes to transfer its leadership, or 0.
    pub fn paused_term(&self) -> u64 {
        self.paused_term.load(Ordering::Acquire)
    }

    /// Starts no more batches or elections.
    pub fn begin_close(&self) {
        self.is_closing.store(true, Ordering::Release);
    }

    /// Whether [`Self::begin_close`] was called.
    pub fn is_closing(&self) -> bool {
        self.is_closing.load(Ordering::Acquire)
    }

    /// Raft's current view of the leader.
    pub fn leader_view(&self) -> LeaderView {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let vote = metrics.vote.leader_id;
        LeaderView {
            leader: metrics.current_leader,
            vote: (vote.term, vote.node_id),
        }
    }

    /// Subscribes to [`Self::leader_view`], which is published with a short delay.
    pub fn watch_leader(&self) -> watch::Receiver<LeaderView> {
        self.leader_view.subscribe()
    }

    /// When the published view of the leader last changed.
    pub fn leader_changed_at(&self) -> Option<Instant> {
        *self.leader_changed_at.lock()
    }

    /// The membership that was published along with the view of the leader.
    pub fn last_membership(&self) -> Arc<StoredMembership> {
        self.view.get().config
    }

    /// Logs each leader change and publishes it to the requests that are waiting for a leader.
    pub(crate) async fn publish_leader(
        self: Arc<Self>,
        authorizer: Arc<Authorizer>,
        counters: Arc<Counters<NodeCounter>>,
    ) {
        let mut metrics = self.raft.server_metrics();
        let mut known = None;
        loop {
            let (leader, term, vote) = {
                let metrics = metrics.borrow_and_update();
                let vote = metrics.vote.leader_id;
                (metrics.current_leader, vote.term, (vote.term, vote.node_id))
            };
            self.view.set(known_membership(&self.raft));
            let view = LeaderView { leader, vote };
            self.leader_view.send_if_modified(|known| {
                let is_new = *known != view;
                if is_new {
                    *self.leader_changed_at.lock() = Some(Instant::now());
                }
                *known = view;
                is_new
            });
            // The leader can be known shortly before the vote for it, and thus its term, is
            // durable.
            let is_durable = leader.is_none_or(|leader| leader == vote.1);
            let seen = leader.map(|leader| (leader, term));
            if is_durable && seen != known {
                counters.count(NodeCounter::LeaderChanges);
                match leader {
                    Some(leader) if leader == self.membership.raft_id() => {
                        tracing::info!(term, "this node is now the leader");
                        let name = &self.membership.member.name;
                        let text = format!("node {name} became the leader in term {term}");
                        authorizer.record_event(EventKind::Election, &text);
                    }
                    Some(leader) => {
                        // A joining node hears from the leader before it has the members' names.
                        let leader = self.known_name_of(leader);
                        tracing::info!(leader, term, "leader changed");
                    }
                    None => tracing::info!(term, "no known leader"),
                }
                known = seen;
            }
            if metrics.changed().await.is_err() {
                return;
            }
        }
    }

    /// The leader that has replaced this node's leadership in `term`, if there is one.
    pub(crate) fn next_leader(&self, term: u64) -> Option<u64> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let is_next = |leader: &u64| *leader != metrics.id || metrics.vote.leader_id.term > term;
        self.known_leader(&metrics).filter(is_next)
    }

    /// Returns the Raft ID of the leader to which requests are routed.
    ///
    /// Raft reports a new leader only after it has saved that leader's vote. If this node's disk is
    /// slow or stalled, or the node has resigned, the sender of the latest leader message is
    /// therefore returned instead, provided that its vote is newer than Raft's.
    pub fn known_leader(&self, metrics: &RaftMetrics<TypeConfig>) -> Option<u64> {
        let disk = &self.health.disk;
        let voted = metrics.vote.leader_id;
        let has_resigned =
            metrics.current_leader == Some(metrics.id) && disk.has_resigned(voted.term);
        if let Some(sender) = self.contact.last_sender()
            && (sender, true) > (voted, metrics.vote.committed)
            && (has_resigned || disk.is_stalled() || disk.is_slow())
        {
            return Some(sender.node_id);
        }
        metrics.current_leader.filter(|_| !has_resigned)
    }

    /// Whether this node is the leader and has not resigned.
    pub fn is_acting_leader(&self) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let term = metrics.vote.leader_id.term;
        metrics.state.is_leader() && !self.health.disk.has_resigned(term)
    }

    /// Returns the leader if this node has heard from it recently. Sends no requests.
    pub fn leader(&self) -> Option<MemberStatus> {
        self.known_members()
            .into_iter()
            .find(|member| member.leader)
    }

    /// Returns how long a leader may go without contact (with this follower, or with a quorum)
    /// before it is no longer reported as the leader. Raft itself keeps it until the next election.
    pub fn contact_timeout(&self) -> Duration {
        self.election_timeout * CONTACT_TIMEOUT_ELECTIONS
    }

    /// Returns the leader's Raft id, unless the contact timeout has expired.
    pub(crate) fn live_leader(&self) -> Option<u64> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let leader = self.known_leader(&metrics)?;
        let since_contact = if leader == metrics.id {
            let config = metrics.membership_config.membership();
            let followed = self
                .quorum
                .last_acknowledged(metrics.vote.leader_id, config);
            // No acknowledgement yet means that this node has only just been elected.
            Some(followed.map_or(Duration::ZERO, |followed| followed.elapsed()))
        } else if self.health.disk.is_stalled() {
            self.contact.since_contact_with(leader)
        } else {
            self.contact.since_contact()
        };
        let limit = self.contact_timeout();
        since_contact
            .is_some_and(|elapsed| elapsed < limit)
            .then_some(leader)
    }

    /// Returns the members of the effective membership. Sends no requests.
    pub fn known_members(&self) -> Vec<MemberStatus> {
        let leader = self.live_leader();
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let config = metrics.membership_config.membership();
        let voters: std::collections::BTreeSet<u64> = config.voter_ids().collect();
        let role = |id: &u64, member: &Member| match member.role {
            Role::Leaving => MemberRole::Removed,
            Role::Replica => MemberRole::Replica,
            Role::Voter if leader == Some(*id) => MemberRole::Leader,
            Role::Voter if voters.contains(id) => MemberRole::Voter,
            Role::Voter => MemberRole::Joining,
        };
        let describe = |(id, member): (&u64, &Member)| MemberStatus {
            role: role(id, member),
            raft_id: *id,
            name: member.name.clone(),
            raft_addr: member.raft_addr.clone(),
            http_addr: member.http_addr.clone(),
            voter: voters.contains(id),
            leader: leader == Some(*id),
            round_trip: self
                .endpoint
                .peer(&member.raft_addr, Some(*id))
                .round_trip(),
            ..MemberStatus::default()
        };
        config.nodes().map(describe).collect()
    }

    /// Returns the role of a member, or `None` for a non-member. Sends no requests.
    pub fn role_of(&self, id: u64) -> Option<MemberRole> {
        let members = self.known_members().into_iter();
        let mut found = members.filter(|member| member.raft_id == id);
        found.next().map(|member| member.role)
    }

    /// Returns the name of a member, or the Raft id as text if the node is not a member.
    pub(crate) fn name_of(&self, id: u64) -> String {
        self.known_name_of(id).unwrap_or_else(|| id.to_string())
    }

    fn known_name_of(&self, id: u64) -> Option<String> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let member = metrics.membership_config.membership().get_node(&id);
        member.map(|member| member.name.clone())
    }

    /// Returns whether `peer` has recently acknowledged a heartbeat from this node.
    pub fn is_responsive(&self, peer: u64) -> bool {
        self.silence_of(peer)
            .is_some_and(|silence| silence < self.contact_timeout())
    }

    /// On the leader, the age of the last message that `peer` has acknowledged.
    pub fn silence_of(&self, peer: u64) -> Option<Duration> {
        let leader = self.raft.metrics().borrow_watched().vote.leader_id;
        self.raft.is_leader().then_some(())?;
        if peer == leader.node_id {
            return Some(Duration::ZERO);
        }
        Some(self.quorum.last_acknowledged_by(peer, leader)?.elapsed())
    }
}

/// The contact timeout, in election timeouts. A busy machine can pause a node for several
/// heartbeats, and an election takes one or two timeouts.
const CONTACT_TIMEOUT_ELECTIONS: u32 = 4;
