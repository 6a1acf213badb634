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

pub(crate) mod add_member;
pub(crate) mod disk_monitor;
pub(crate) mod election;
pub(crate) mod error;
pub(crate) mod join;
pub(crate) mod join_auth;
pub(crate) mod leader_contact;
pub(crate) mod leadership_transfer;
pub(crate) mod lost_quorum;
pub(crate) mod member_status;
pub(crate) mod membership;
pub(crate) mod monitor;
pub(crate) mod progress;
pub(crate) mod promote_member;
pub(crate) mod quorum_space;
pub(crate) mod raft_config;
pub(crate) mod reaping;
pub(crate) mod rebuild_tasks;
pub(crate) mod recent;
pub(crate) mod recover_cluster;
pub(crate) mod relocation;
pub(crate) mod remove_member;
pub(crate) mod resignation;
pub(crate) mod rounds;
pub(crate) mod scrub;
pub(crate) mod search;
pub(crate) mod set_members;
pub(crate) mod slow_disk;
mod split_brain;
pub(crate) mod validation;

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

use crate::api::budgets::Budgets;
use crate::api::config::DatabaseConfig;
use crate::api::counters::{Counters, NodeCounter};
use crate::api::health::Health;
use crate::api::status::ArchiveStatus;
use crate::api::tasks::Tasks;
use crate::peers::addresses::Addresses;
use crate::peers::quorum::Quorum;
use crate::peers::transfers::Transfers;
use crate::store::Raft;
use crate::store::applied_state::AppliedStateTracker;
use crate::store::disk_space::DiskSpace;
use crate::store::in_flight::InFlight;
use crate::store::members::MembershipView;
use crate::store::mounts::MountRegistry;
use crate::store::proposer::Consensus;
use crate::store::repair::Repairs;
use crate::store::reservation::Reservation;
use crate::store::transactions::Transactions;
use crate::store::watches::Watches;
use crate::store::write::Leadership;
use raft_log::log::Log;
use raft_log::{LeaderId, Member};
use transport::{BoxFuture, Endpoint};

/// This node's cluster state and its view of the other members.
pub(crate) struct Cluster {
    pub(crate) options: DatabaseConfig,
    /// What a named database shares with the others.
    pub(crate) budgets: Option<Arc<Budgets>>,
    pub(crate) membership: Arc<Membership>,
    pub(crate) health: Arc<Health>,
    pub(crate) tasks: Tasks,
    pub(crate) endpoint: Endpoint,
    pub(crate) raft: Raft,
    pub(crate) view: MembershipView,
    pub(crate) log: Log,
    pub(crate) in_flight: Arc<InFlight>,
    /// The interactive transactions that this node holds.
    pub(crate) transactions: Arc<Transactions>,
    pub(crate) mounts: MountRegistry,
    pub(crate) applied_state: Arc<AppliedStateTracker>,
    pub(crate) counters: Arc<Counters<NodeCounter>>,
    pub(crate) confirmations: Confirmations,
    /// Publishes leader changes.
    pub(crate) leader_view: watch::Sender<LeaderView>,
    /// When a quorum last acknowledged this node as the leader.
    pub(crate) quorum: Quorum,
    pub(crate) watches: Watches,
    pub(crate) member_changes: Arc<MemberChanges>,
    pub(crate) addresses: Arc<Addresses>,
    /// When this node last heard from the leader.
    pub(crate) contact: LeaderContact,
    pub(crate) candidacy: Candidacy,
    /// This node's disk space accounting.
    pub(crate) disk_space: Arc<DiskSpace>,
    /// The last reported progress of the other members.
    pub(crate) progress: MembersProgress,
    /// The term in which this node is transferring leadership and starts no new batch, or 0.
    pub(crate) transfer_term: AtomicU64,
    /// The status of the archive, or `None` if archiving is not configured.
    pub(crate) archive: Option<Arc<Mutex<ArchiveStatus>>>,
    /// Repairs corrupt pages.
    pub(crate) repairs: Arc<Repairs>,
    /// The progress of snapshot transfers.
    pub(crate) transfers: Arc<Transfers>,
    /// Set when the node starts to shut down. No new batch starts afterwards.
    pub(crate) is_closing: AtomicBool,
}

impl Cluster {
    /// Returns this node's leader id if it may execute writes.
    ///
    /// Raft must report the node as leader, an entry of the current term must be applied (and with
    /// it all earlier entries), and the database must exist. Returns `None` during shutdown or
    /// leadership transfer, and after a failure or a resignation.
    pub(crate) fn leading(&self) -> Option<LeaderId> {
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
    pub(crate) fn member(&self) -> &Member {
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
