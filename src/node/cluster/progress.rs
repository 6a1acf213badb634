//! How far each member is: what it said of itself when it was last heard. Every node asks every
//! other one from time to time, so that the last known values of one that is gone are known
//! everywhere. The same poll fetches each member's health report.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver as _;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::Cluster;
use crate::api::MemberStatus;
use crate::api::Progress;
use crate::api::health_report::HealthReport;
use crate::peers::wire::{self, kind};
use crate::store::need::{Left, Need};
use transport::Priority;

/// What a node says of itself.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(crate) struct ProgressReport {
    committed: u64,
    applied: u64,
    data: u64,
    hash: u128,
    /// Its disk is almost full.
    lacks_room: bool,
    /// What it has for transactions.
    offered: Left,
}

/// What is known of the others, by Raft id.
#[derive(Debug, Default)]
pub(crate) struct MembersProgress {
    heard: Mutex<BTreeMap<u64, Heard>>,
    health: Mutex<BTreeMap<u64, PeerHealth>>,
}

/// The outcome of polling a member for its health.
#[derive(Clone, Debug, Default)]
pub(crate) struct PeerHealth {
    /// Whether the last poll failed.
    pub(crate) is_unreachable: bool,
    /// The last report; `None` before the first one, and for a version without health checks.
    pub(crate) report: Option<HealthReport>,
}

/// The reply to a poll with the body [`WITH_HEALTH`].
pub(crate) type ProgressWithHealth = Option<(ProgressReport, HealthReport)>;

/// Requests the health report too. Older versions ignore the body and send their progress only.
pub(crate) const WITH_HEALTH: &[u8] = &[1];

#[derive(Clone, Copy, Debug)]
struct Heard {
    stand: ProgressReport,
    at: SystemTime,
    /// What was known to be committed when it was asked. With what is committed by now, a busy
    /// cluster would seem to lag by all that was written since.
    committed: u64,
    silent_since: Option<SystemTime>,
}

impl MembersProgress {
    /// Notes what a member said just now.
    fn note(&self, id: u64, stand: ProgressReport, report: Option<HealthReport>, committed: u64) {
        let health = PeerHealth {
            is_unreachable: false,
            report,
        };
        self.health.lock().insert(id, health);
        let at = SystemTime::now();
        let heard = Heard {
            stand,
            at,
            committed,
            silent_since: None,
        };
        self.heard.lock().insert(id, heard);
    }

    /// Notes that a member did not answer.
    fn miss(&self, id: u64) {
        self.health.lock().entry(id).or_default().is_unreachable = true;
        if let Some(heard) = self.heard.lock().get_mut(&id) {
            heard.silent_since.get_or_insert_with(SystemTime::now);
        }
    }

    /// Forgets all but these.
    fn retain(&self, members: &[MemberStatus]) {
        let is_member = |id: u64| members.iter().any(|member| member.raft_id == id);
        self.heard.lock().retain(|id, _| is_member(*id));
        self.health.lock().retain(|id, _| is_member(*id));
    }

    /// What the last poll found out about a member's health.
    pub(crate) fn health(&self, id: u64) -> PeerHealth {
        self.health.lock().get(&id).cloned().unwrap_or_default()
    }

    fn of(&self, id: u64) -> Option<Heard> {
        self.heard.lock().get(&id).copied()
    }

    /// Whether a member said that its disk is not almost full.
    pub(crate) fn has_room(&self, id: u64) -> bool {
        self.of(id).is_some_and(|heard| !heard.stand.lacks_room)
    }

    /// Whether none of them said that its disk is almost full.
    pub(crate) fn have_room(&self) -> bool {
        let heard = self.heard.lock();
        heard.values().all(|heard| !heard.stand.lacks_room)
    }

    /// What a member has for further transactions, less what was proposed since it said so; `None`
    /// if it is silent.
    pub(crate) fn offered(&self, id: u64) -> Option<Left> {
        let heard = self.of(id)?;
        let is_there = heard.silent_since.is_none();
        is_there.then_some(heard.stand.offered)
    }

    /// Notes that all of them are about to be sent something that needs this.
    pub(crate) fn spend(&self, need: Need) {
        for heard in self.heard.lock().values_mut() {
            heard.stand.offered = heard.stand.offered.without(need);
        }
    }

    /// The greatest index that any of them knew to be committed.
    fn committed(&self) -> u64 {
        let heard = self.heard.lock();
        let committed = heard.values().map(|heard| heard.stand.committed);
        committed.max().unwrap_or(0)
    }
}

/// Asks the other members how far they are, again and again.
pub(crate) async fn follow(cluster: Arc<Cluster>) {
    while cluster.health.failure().is_none() {
        cluster.progress.retain(&cluster.known_members());
        // Concurrently, so that a dead member does not delay the reports of the others.
        let next_poll = tokio::time::sleep(ASK_INTERVAL);
        tokio::join!(cluster.ask_all_stands(ANSWER_TIME_MAX), next_poll);
    }
}

impl Cluster {
    /// How far this node is.
    pub(crate) fn stand(&self) -> ProgressReport {
        let extent = *self.watches.extent.borrow();
        ProgressReport {
            committed: self.known_committed(),
            applied: self.frontier.reached().index(),
            data: extent.data_index,
            hash: extent.hash,
            lacks_room: self.room.shortage().is_some(),
            offered: self.offered(),
        }
    }

    /// Asks all other members how far they are.
    pub(crate) async fn ask_all_stands(self: &Arc<Self>, timeout: Duration) {
        let mut asked = tokio::task::JoinSet::new();
        for member in self.known_members() {
            let cluster = Arc::clone(self);
            asked.spawn(async move { cluster.ask_stand(&member, timeout).await });
        }
        while asked.join_next().await.is_some() {}
    }

    /// Asks a member how far it is, and takes note of the answer or of its absence.
    pub(crate) async fn ask_stand(&self, member: &MemberStatus, timeout: Duration) {
        if member.raft_id == self.membership.raft_id() {
            return;
        }
        let peer = self.endpoint.peer(&member.raft_addr, Some(member.raft_id));
        let committed = self.committed();
        let (id, body) = (member.raft_id, Bytes::from_static(WITH_HEALTH));
        let reply = peer.request(kind::PROGRESS, Priority::Control, body, timeout);
        let reply = reply.await.unwrap_or_default();
        if let Ok(Some((stand, health))) = wire::decode::<ProgressWithHealth>(&reply) {
            self.progress.note(id, stand, Some(health), committed);
        } else if let Ok(Some(stand)) = wire::decode(&reply) {
            self.progress.note(id, stand, None, committed);
        } else {
            // This includes a node that responds but has not started Raft, and so cannot vote.
            self.progress.miss(id);
        }
    }

    /// How far a member is, as far as that is known.
    pub(crate) fn progress_of(&self, id: u64) -> Option<Progress> {
        if id == self.membership.raft_id() {
            return Some(self.progress(self.stand(), self.committed(), None, None));
        }
        let heard = self.progress.of(id)?;
        let contact = self.heard_by_raft(id).max(Some(heard.at));
        let committed = match heard.silent_since {
            None => heard.committed,
            Some(_) => self.committed(),
        };
        Some(self.progress(heard.stand, committed, contact, heard.silent_since))
    }

    fn progress(
        &self,
        stand: ProgressReport,
        committed: u64,
        last_contact: Option<SystemTime>,
        silent_since: Option<SystemTime>,
    ) -> Progress {
        Progress {
            applied_index: stand.applied,
            lag_entries: committed.saturating_sub(stand.applied),
            lag_bytes: self.log.bytes_between(stand.applied, committed),
            data_index: stand.data,
            database_hash: format!("{:032x}", stand.hash),
            lacks_room: stand.lacks_room,
            last_contact,
            silent_since,
        }
    }

    /// The greatest index that is known to be committed, here or by another member.
    fn committed(&self) -> u64 {
        self.progress.committed().max(self.known_committed())
    }

    fn known_committed(&self) -> u64 {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.cluster_committed.map_or(0, |id| id.index)
    }

    /// When Raft last heard a member: the leader its followers, and they the leader.
    fn heard_by_raft(&self, id: u64) -> Option<SystemTime> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let silence = match &metrics.heartbeat {
            Some(heard) => heard.get(&id).copied().flatten()?.elapsed(),
            None if metrics.current_leader == Some(id) => self.contact.silence()?,
            None => return None,
        };
        SystemTime::now().checked_sub(silence)
    }
}

/// Often enough for somebody who looks at it, and nothing beside the heartbeats.
const ASK_INTERVAL: Duration = Duration::from_secs(2);
const ANSWER_TIME_MAX: Duration = Duration::from_secs(1);
