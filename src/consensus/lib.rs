//! Cluster membership and leadership.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `search`, `membership`, `raft_config` | finding or bootstrapping a cluster |
//! | `join`, `add_member`, `join_auth` | joining, on the new node and on the leader |
//! | `relocation` | telling a member that has moved from a copy of its data directory |
//! | `split_brain` | keeping a node that has lost its data from starting a second cluster |
//! | `promote_member`, `remove_member`, `reaping` | other membership changes |
//! | `set_members` | membership changes in the group of a named database |
//! | `leadership_transfer` | stepping down in favor of another voter |
//! | `election` | standing for election |
//! | `resignation`, `slow_disk` | giving up leadership while the disk hangs or is slow |
//! | `error` | errors of membership changes and leadership transfer |
//! | `lost_quorum` | recognizing that a majority has lost its data |
//! | `recover_cluster`, `rebuild_tasks` | recovery from the loss of quorum or of local data |
//! | `validation` | validation of incoming Raft messages |
//! | `leader_contact`, `monitor`, `rounds` | leader contact, leader changes, ReadIndex |
//! | `member_status`, `progress` | the reachability and progress of each member |
//! | `recent` | the recent events and metrics of each member |
//! | `disk_monitor`, `quorum_space` | disk space on this node and on a quorum |
//! | `scrub` | background detection of corrupt pages |

pub mod add_member;
pub mod disk_monitor;
pub mod election;
pub mod error;
pub mod join;
pub mod join_auth;
pub mod leader_contact;
pub mod leadership_transfer;
pub mod lost_quorum;
pub mod member_status;
pub mod membership;
pub mod monitor;
pub mod peers;
pub mod progress;
pub mod promote_member;
pub mod quorum_space;
pub mod raft_config;
pub mod reaping;
pub mod rebuild_tasks;
pub mod recent;
pub mod recover_cluster;
pub mod relocation;
pub mod remove_member;
pub mod resignation;
pub mod rounds;
pub mod scrub;
pub mod search;
pub mod set_members;
pub mod slow_disk;
mod split_brain;
pub mod validation;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;
use parking_lot::Mutex;
use tokio::sync::watch;

use add_member::MemberChanges;
use election::Candidacy;
use leader_contact::LeaderContact;
use membership::Membership;
use monitor::LeaderView;
use progress::MembersProgress;
use rounds::Confirmations;

use crate::peers::addresses::Addresses;
use crate::peers::quorum::Quorum;
use crate::peers::transfers::Transfers;
use raft_log::log::Log;
use raft_log::{LeaderId, Member};
use runtime::budgets::Budgets;
use runtime::config::DatabaseConfig;
use runtime::counters::{Counters, NodeCounter};
use runtime::health::Health;
use runtime::status::ArchiveStatus;
use runtime::tasks::Tasks;
use store::Raft;
use store::applied_state::AppliedStateTracker;
use store::disk_space::DiskSpace;
use store::in_flight::InFlight;
use store::members::MembershipView;
use store::mounts::MountRegistry;
use store::proposer::Consensus;
use store::repair::Repairs;
use store::reservation::Reservation;
use store::transactions::Transactions;
use store::watches::Watches;
use store::write::Leadership;
use transport::{BoxFuture, Endpoint};

/// This node's cluster state and its view of the other members.
pub struct Cluster {
    pub options: DatabaseConfig,
    /// What a named database shares with the others.
    pub budgets: Option<Arc<Budgets>>,
    pub membership: Arc<Membership>,
    pub health: Arc<Health>,
    pub tasks: Tasks,
    pub endpoint: Endpoint,
    pub raft: Raft,
    pub view: MembershipView,
    pub log: Log,
    pub in_flight: Arc<InFlight>,
    /// The interactive transactions that this node holds.
    pub transactions: Arc<Transactions>,
    pub mounts: MountRegistry,
    pub applied_state: Arc<AppliedStateTracker>,
    pub counters: Arc<Counters<NodeCounter>>,
    pub confirmations: Confirmations,
    /// Publishes leader changes.
    pub leader_view: watch::Sender<LeaderView>,
    /// When a quorum last acknowledged this node as the leader.
    pub quorum: Quorum,
    pub watches: Watches,
    pub member_changes: Arc<MemberChanges>,
    pub addresses: Arc<Addresses>,
    /// When this node last heard from the leader.
    pub contact: LeaderContact,
    pub candidacy: Candidacy,
    /// This node's disk space accounting.
    pub disk_space: Arc<DiskSpace>,
    /// The last reported progress of the other members.
    pub progress: MembersProgress,
    /// The term in which this node is transferring leadership and starts no new batch, or 0.
    pub transfer_term: AtomicU64,
    /// The status of the archive, or `None` if archiving is not configured.
    pub archive: Option<Arc<Mutex<ArchiveStatus>>>,
    /// Repairs corrupt pages.
    pub repairs: Arc<Repairs>,
    /// The progress of snapshot transfers.
    pub transfers: Arc<Transfers>,
    /// Set when the node starts to shut down. No new batch starts afterwards.
    pub is_closing: AtomicBool,
}

impl Cluster {
    /// Returns this node's leader id if it may execute writes.
    ///
    /// Raft must report the node as leader, an entry of the current term must be applied (and with
    /// it all earlier entries), and the database must exist. Returns `None` during shutdown or
    /// leadership transfer, and after a failure or a resignation.
    pub fn leading(&self) -> Option<LeaderId> {
        if self.is_closing.load(Ordering::Acquire) {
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
        if self.transfer_term.load(Ordering::Acquire) == leader.term
            || self.health.disk.has_resigned(leader.term)
        {
            return None;
        }
        (leads && caught_up && reached.data.is_some() && self.health.failure().is_none())
            .then_some(leader)
    }

    /// Returns this node's name, addresses and role as advertised to its peers.
    pub fn member(&self) -> &Member {
        &self.membership.member
    }
}

impl Leadership for Cluster {
    fn leading(&self) -> Option<LeaderId> {
        self.leading()
    }

    fn is_leader(&self, leader: LeaderId) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.state.is_leader()
            && metrics.vote.leader_id == leader
            && !self.health.disk.has_resigned(leader.term)
            && self.health.failure().is_none()
    }

    fn confirm(&self, timeout: Duration) -> BoxFuture<'_, bool> {
        Box::pin(async move { self.confirmations.confirm(timeout).await.is_some() })
    }
}

impl Consensus for Cluster {
    fn raft(&self) -> &Raft {
        &self.raft
    }

    fn reserve(
        self: Arc<Self>,
        required: Reservation,
        database_bytes: u64,
    ) -> Result<(), pages::SpaceError> {
        Ok(quorum_space::deduct(&self, required, database_bytes)?)
    }
}
