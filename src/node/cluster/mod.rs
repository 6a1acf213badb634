//! Who belongs to the cluster, who leads it, and where its members are.
//!
//! | file | what |
//! |---|---|
//! | `search`, `listen`, `membership` | finding a cluster, or starting one |
//! | `join`, `add_member`, `join_gate` | being a member, and taking others in |
//! | `handover`, `remove_member`, `reaping` | changing the cluster |
//! | `recover_cluster`, `recall` | going on with fewer, or without one's own files |
//! | `scrutiny` | which messages of Raft, and which entries in them, a node takes |
//! | `leader_contact`, `notices`, `rounds` | hearing from the leader, and whether this node is it |
//! | `roster`, `progress`, `room`, `quorum_room` | how far each member is; room on their disks |
//! | `scrub` | looking for damage before anybody meets it |

pub(crate) mod add_member;
pub(crate) mod handover;
pub(crate) mod join;
pub(crate) mod join_gate;
pub(crate) mod leader_contact;
pub(crate) mod listen;
pub(crate) mod membership;
pub(crate) mod notices;
pub(crate) mod progress;
mod promote_member;
pub(crate) mod quorum_room;
pub(crate) mod raft_config;
pub(crate) mod reaping;
pub(crate) mod recall;
pub(crate) mod recover_cluster;
pub(crate) mod remove_member;
pub(crate) mod room;
pub(crate) mod roster;
pub(crate) mod rounds;
pub(crate) mod scrub;
pub(crate) mod scrutiny;
pub(crate) mod search;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;
use parking_lot::Mutex;
use tokio::sync::watch;

use add_member::MemberChanges;
use leader_contact::Contact;
use membership::Membership;
use notices::Led;
use progress::MembersProgress;
use rounds::Confirmations;

use crate::api::counters::{Counters, NodeCounter};
use crate::api::health::Health;
use crate::api::options::NodeOptions;
use crate::api::status::ArchiveStatus;
use crate::peers::addresses::Addresses;
use crate::peers::quorum::Quorum;
use crate::peers::transfers::Transfers;
use crate::store::Raft;
use crate::store::disk_space::Room;
use crate::store::flight::Flights;
use crate::store::frontier::Frontier;
use crate::store::outlets::Watches;
use crate::store::repair::Repairs;
use crate::store::write::Leadership;
use raft::log::Log;
use raft::{LeaderId, Member};
use transport::{BoxFuture, Endpoint};

/// This node's place in its cluster, and what it knows of the others.
pub(crate) struct Cluster {
    pub(crate) options: NodeOptions,
    pub(crate) membership: Arc<Membership>,
    pub(crate) health: Arc<Health>,
    pub(crate) endpoint: Endpoint,
    pub(crate) raft: Raft,
    pub(crate) log: Log,
    pub(crate) flights: Arc<Flights>,
    pub(crate) frontier: Arc<Frontier>,
    pub(crate) counters: Arc<Counters<NodeCounter>>,
    pub(crate) confirmations: Confirmations,
    /// Follows who leads.
    pub(crate) led: watch::Sender<Led>,
    /// Up to when this node is known to lead.
    pub(crate) quorum: Quorum,
    pub(crate) watches: Watches,
    pub(crate) member_changes: Arc<MemberChanges>,
    pub(crate) addresses: Arc<Addresses>,
    /// When the leader was last heard.
    pub(crate) contact: Contact,
    /// Room on the disk.
    pub(crate) room: Arc<Room>,
    /// How far the others are.
    pub(crate) progress: MembersProgress,
    /// The term in which this node hands its leadership over, and begins no group; 0: none.
    pub(crate) handed_over_term: AtomicU64,
    /// What is known of the archive; `None`: there is none.
    pub(crate) archive: Option<Mutex<ArchiveStatus>>,
    /// What mends damaged pages.
    pub(crate) repairs: Arc<Repairs>,
    /// How far transfers of the database are.
    pub(crate) transfers: Arc<Transfers>,
    /// Set when the node is closed: no group begins any more.
    pub(crate) is_closing: AtomicBool,
}

impl Cluster {
    /// The leadership under which this node may execute: Raft says it leads, an entry of this term
    /// is applied (so everything before it is), and the database exists.
    pub(crate) fn leading(&self) -> Option<LeaderId> {
        if self.is_closing.load(Ordering::Acquire) {
            return None;
        }
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let vote = metrics.vote;
        let leads = metrics.state.is_leader() && vote.committed;
        let leader = vote.leader_id;
        let reached = self.frontier.reached();
        let applied = reached.applied?;
        let caught_up = (applied.term, applied.node) == (leader.term, leader.node_id);
        if self.handed_over_term.load(Ordering::Acquire) == leader.term {
            return None;
        }
        (leads && caught_up && reached.data.is_some() && self.health.failure().is_none())
            .then_some(leader)
    }

    /// This node as the others know it.
    pub(crate) fn member(&self) -> &Member {
        &self.membership.member
    }
}

impl Leadership for Cluster {
    fn leading(&self) -> Option<LeaderId> {
        self.leading()
    }

    fn confirm(&self, patience: Duration) -> BoxFuture<'_, bool> {
        Box::pin(async move { self.confirmations.confirm(patience).await.is_some() })
    }
}
