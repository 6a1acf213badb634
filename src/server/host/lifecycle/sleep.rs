//! Puts an idle group to sleep.
//!
//! Closing replicas is always safe for Raft. This protocol only keeps clients from noticing:
//!
//! 1. The leader locks its replica, so that new requests wait, and sends a [`Proposal`] to each
//!    follower on a stream.
//! 2. A follower without clients locks its replica too, catches up, and sends its [`Answer`].
//! 3. The leader closes, without a leadership transfer, and sends the [`Decision`].
//! 4. The followers close. If the stream ends before the decision, they unlock instead.
//!
//! A request that has waited for one of the locks then wakes the group again.
//!
//! If a node finds no idle group to evict, it *displaces* one: each member also ends the idle
//! transactions and the stalled requests that keep its replica awake.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

use super::eviction::{Activity, AwakeReason, Policy, SleepReason};
use super::inventory::Inventory;
use super::machine::{Condition, Event, Need};
use super::open_replica::OpenReplica;
use super::opener::Opener;
use super::table::{ReplicaLock, ReplicaTable};
use crate::catalog::store::CatalogStore;
use crate::peers::messages::{Displace, Evict, HOSTS, decode, encode};
use crate::peers::nodes::Nodes;
use crate::record::GroupKey;
use wallaby_mutants::Bug;
use wallaby_replica::Database;
use wallaby_transport::{FrameReader, FrameWriter, Priority};

/// The leader's proposal that its group sleeps, which is the first message of the stream.
#[derive(Clone, Copy, Deserialize, Serialize)]
pub(crate) struct Proposal {
    key: GroupKey,
    /// For how long the database must have had no client.
    idle_min: Duration,
    applied_index: u64,
    /// See [`SleepReason::Displaced`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    quiet_min: Option<Duration>,
}

#[derive(Deserialize, Serialize)]
pub(crate) enum Answer {
    /// A client has used the database this long ago.
    Used(Duration),
    /// The node's own work uses the replica.
    Busy,
    Behind,
    Ready,
}

#[derive(Deserialize, Serialize)]
pub(crate) struct Decision {
    /// Whether all members have all commits, the archive has them too, and no check fails.
    #[serde(rename = "is_settled")]
    is_clean: bool,
    /// The URL of the leader's archive, and the index that it reaches.
    archived: Option<(String, u64)>,
}

/// Runs the leader's and the follower's side of the protocol.
pub(crate) struct Sleep {
    catalog: Arc<CatalogStore>,
    nodes: Arc<Nodes>,
    table: Arc<ReplicaTable>,
    inventory: Arc<Inventory>,
    opener: Arc<Opener>,
    /// Evictions pass over this many of the groups that this node leads, until they are archived.
    /// With a slow store, evictions would otherwise cancel every upload.
    reprieves: Arc<Semaphore>,
}

impl Sleep {
    pub(crate) fn new(
        catalog: &Arc<CatalogStore>,
        nodes: &Arc<Nodes>,
        table: &Arc<ReplicaTable>,
        inventory: &Arc<Inventory>,
        opener: &Arc<Opener>,
    ) -> Arc<Self> {
        Arc::new(Self {
            catalog: Arc::clone(catalog),
            nodes: Arc::clone(nodes),
            table: Arc::clone(table),
            inventory: Arc::clone(inventory),
            opener: Arc::clone(opener),
            reprieves: Arc::new(Semaphore::new((table.policy().open_max + 4) / 8)),
        })
    }

    /// Tries to close a replica, through its leader if it has one.
    pub(super) async fn propose(
        &self,
        replica: &OpenReplica,
        reason: SleepReason,
    ) -> Result<(), AwakeReason> {
        let (key, database) = (replica.key(), replica.database());
        let limit = Policy::LEADER_TIMEOUT;
        match (database.monitor().leader_elsewhere(), reason) {
            (_, SleepReason::Orphaned) => {
                let may_close = || {
                    replica.activity().is_idle()
                        && !database.group().has_leader()
                        && database.monitor().pending_rescue().is_none()
                };
                self.table.abandon_if(replica, may_close).await;
            }
            (Ok(None), _) => return self.lead(replica, reason).await,
            (Ok(Some(leader)), SleepReason::Evicted(idle_min)) => {
                drop(
                    self.nodes
                        .call(&leader.name, &Evict(key, idle_min), limit)
                        .await,
                );
            }
            (Ok(Some(leader)), SleepReason::Displaced(quiet_min)) => {
                drop(
                    self.nodes
                        .call(&leader.name, &Displace(key, quiet_min), limit)
                        .await,
                );
            }
            (Err(_), _) | (_, SleepReason::Idle) => {}
        }
        require(replica.is_closing(), AwakeReason::Leader)
    }

    /// On the leader, tries to close the group.
    async fn lead(&self, replica: &OpenReplica, reason: SleepReason) -> Result<(), AwakeReason> {
        let key = replica.key();
        let database = replica.database();
        let (idle_min, is_patient) = self.conditions(key, reason);
        let quiet_min = match reason {
            SleepReason::Displaced(quiet_min) => Some(quiet_min),
            _ => None,
        };
        let check = |quiet_min: Option<Duration>| {
            require(database.is_leader(), AwakeReason::NoLeader)?;
            let activity = replica.activity();
            let is_quiet = quiet_min.is_some_and(|time| activity.is_quiet_for(time));
            require(
                is_quiet || activity.is_idle_for(idle_min),
                AwakeReason::RecentUse,
            )
        };
        check(quiet_min)?;
        self.opener.configure(replica);
        let may_defer = !idle_min.is_zero();
        self.archive(replica, is_patient, may_defer).await?;
        require(
            !self.opener.is_last_copy(replica).await,
            AwakeReason::LastCopy,
        )?;
        let Ok(lock) = self.table.lock(key, Need::Proposal).await else {
            // Another attempt has closed the replica.
            return Ok(());
        };
        check(quiet_min)?;
        let data = || {
            database
                .archiving()
                .applied_state()
                .ok()
                .map(|applied| applied.data)
        };
        let last_commit = data();
        let applied_index = database.group().applied_index();
        let proposal = Proposal {
            key,
            idle_min,
            applied_index,
            quiet_min,
        };
        let followers = self.ask_followers(replica, proposal, is_patient).await?;
        self.displace(replica, proposal).await;
        require(
            data() == last_commit || quiet_min.is_some(),
            AwakeReason::RecentUse,
        )?;
        check(None)?;
        // While it is displaced, a group in constant use can still commit.
        let have_all = data() == last_commit
            && followers
                .iter()
                .all(|follower| matches!(follower, Some((Answer::Ready, ..))));
        let decision = self.decide(replica, have_all);
        self.close_group(replica, lock, &decision, followers).await;
        Ok(())
    }

    /// `have_all` says whether all followers have all commits.
    fn decide(&self, replica: &OpenReplica, have_all: bool) -> Decision {
        let (key, database) = (replica.key(), replica.database());
        // A short wake can end before the supervisor has looked at the checks.
        if !self.inventory.has_problem(key) {
            self.inventory
                .record_checks(key, database.monitor().health());
        }
        Decision {
            is_clean: (have_all || wallaby_mutants::is(Bug::LaggingReplicaForgotten))
                && replica.is_drained()
                && self.has_listed_voters(replica)
                && !self.inventory.has_problem(key),
            archived: (database.monitor().status().archive)
                .map(|archive| (archive.url, archive.index)),
        }
    }

    async fn displace(&self, replica: &OpenReplica, proposal: Proposal) {
        if let Some((quiet_min, log)) = proposal.quiet_min.zip(self.table.log(proposal.key)) {
            replica
                .displace(quiet_min, log.busy_for(Instant::now().into()))
                .await;
        }
    }

    /// For how long the group must have been idle, and whether it waits for the archive and for
    /// lagging followers.
    fn conditions(&self, key: GroupKey, reason: SleepReason) -> (Duration, bool) {
        let record = self.catalog.by_uuid(key.uuid);
        let is_served = record.is_some_and(|record| record.is_served_by(key));
        match reason {
            SleepReason::Idle if is_served => (self.table.policy().sleep_after, true),
            SleepReason::Idle => (Duration::ZERO, self.catalog.is_published(key)),
            SleepReason::Evicted(idle_min) => (idle_min, false),
            SleepReason::Displaced(_) | SleepReason::Orphaned => (Duration::ZERO, false),
        }
    }

    /// Closes the leader's replica, and tells the followers to close theirs.
    async fn close_group(
        &self,
        leader: &OpenReplica,
        lock: ReplicaLock,
        decision: &Decision,
        followers: Vec<Option<(Answer, FrameWriter, FrameReader)>>,
    ) {
        let database = leader.database();
        // A member that is missing will need the tail, to catch up and to compare its history.
        if decision.is_clean {
            database.admin().compact().await;
        }
        lock.release(agreement(decision.is_clean));
        // On a slow disk the close outlasts the lease, and the followers would elect another
        // leader.
        let _ = timeout(
            database.config().election_timeout() / 2,
            leader.wait_closed(),
        )
        .await;
        let mut replies = Vec::new();
        for (_, mut writer, reader) in followers.into_iter().flatten() {
            // A follower that misses the decision closes once it has had no leader for a while.
            drop(writer.send(&encode(decision), &[]).await);
            writer.finish();
            replies.push(reader);
        }
        leader.wait_closed().await;
        for mut reader in replies {
            // Dropping the stream earlier would cancel the follower's side.
            drop(timeout(DECISION_TIMEOUT, reader.next()).await);
        }
    }

    /// Whether the members are the nodes that the catalog lists, and all vote. The status assumes
    /// that of a clean group.
    fn has_listed_voters(&self, replica: &OpenReplica) -> bool {
        let group = replica.database().group();
        let record = self.catalog.by_uuid(replica.key().uuid);
        record.is_some_and(|record| {
            let has_all = |voters: &BTreeMap<u64, String>| {
                let votes = |node| voters.values().any(|voter| voter == node);
                record.nodes.iter().all(votes)
            };
            group.members().len() == record.nodes.len() && group.voter_sets().iter().all(has_all)
        })
    }

    /// Uploads the last commits if that is fast. Fails if the group stays awake for them.
    async fn archive(
        &self,
        leader: &OpenReplica,
        is_patient: bool,
        may_defer: bool,
    ) -> Result<(), AwakeReason> {
        let jobs = leader.jobs();
        if let Some(jobs) = &jobs {
            jobs.drain_if_fast().await;
        }
        let defers = || may_defer && jobs.is_some_and(|jobs| jobs.defers_eviction(&self.reprieves));
        require(
            leader.is_drained() || !(is_patient || defers()),
            AwakeReason::Archive,
        )
    }

    /// Returns the answer of each follower that has one, or the first objection.
    async fn ask_followers(
        &self,
        leader: &OpenReplica,
        proposal: Proposal,
        is_patient: bool,
    ) -> Result<Vec<Option<(Answer, FrameWriter, FrameReader)>>, AwakeReason> {
        let members = leader.database().group().members();
        let nodes = &self.nodes.list();
        let others = members
            .iter()
            .filter(|member| member.name != *self.nodes.own());
        let answers = others.map(|member| async move {
            let exchange = async {
                (member.reachable || nodes.is_reachable(&member.name)).then_some(())?;
                let peer = self.nodes.peer(&member.name, HOSTS).ok()?;
                let opened = peer
                    .open_stream(0, Priority::Control, encode(&proposal))
                    .await;
                let (writer, mut reader) = opened.ok()?;
                Some((decode(&reader.next().await.ok()??).ok()?, writer, reader))
            };
            match timeout(ANSWER_TIMEOUT, exchange).await.ok().flatten() {
                Some((Answer::Used(ago), ..)) => {
                    leader.set_used_at(Instant::now().checked_sub(ago));
                    Err(AwakeReason::RecentUse)
                }
                Some((Answer::Busy, ..)) if nodes.is_healthy(&member.name) => {
                    Err(AwakeReason::Maintenance)
                }
                // Work that waits for a hung disk may never end.
                Some((Answer::Busy, ..)) => Ok(None),
                Some((Answer::Behind, ..)) if is_patient && nodes.is_healthy(&member.name) => {
                    Err(AwakeReason::Follower)
                }
                answer => Ok(answer),
            }
        });
        try_join_all(answers).await
    }

    /// On a follower, responds to a proposal and closes the replica if the leader so decides.
    /// Returns `None` if the replica was not closed.
    pub(crate) async fn follow(
        &self,
        proposal: Proposal,
        mut frames: FrameReader,
        mut replies: FrameWriter,
    ) -> Option<()> {
        let lock = self.table.lock(proposal.key, Need::Proposal).await.ok()?;
        let replica = self.table.get(proposal.key)?;
        let database = replica.database();
        self.displace(&replica, proposal).await;
        let has_clients = replica.has_clients() || database.group().has_transactions();
        let answer = match replica.activity() {
            Activity::Clients { .. } | Activity::Pinned(_) if has_clients => {
                Answer::Used(Duration::ZERO)
            }
            Activity::Clients { .. } | Activity::Pinned(_) => Answer::Busy,
            Activity::Idle(idle) if idle < proposal.idle_min => Answer::Used(idle),
            _ if catches_up(database, proposal.applied_index).await => Answer::Ready,
            _ => Answer::Behind,
        };
        let lock = matches!(answer, Answer::Behind | Answer::Ready).then_some(lock);
        replies.send(&encode(&answer), &[]).await.ok()?;
        let decision = timeout(DECISION_TIMEOUT, frames.next()).await;
        let decision: Decision = decode(&decision.ok()?.ok()??).ok()?;
        database.archiving().update_archive_status(|status| {
            // While `--archive` is being changed, the leader's archive may not be this node's.
            if let Some((_, index)) = decision.archived.filter(|(url, _)| *url == status.url) {
                // A lower index means that the leader has found the archive to lack commits.
                status.index = index;
            }
        });
        if decision.is_clean {
            database.admin().compact().await;
        }
        // The leader may not have polled this replica since its problem arose.
        let is_clean = decision.is_clean && !self.inventory.has_problem(proposal.key);
        lock?.release(agreement(is_clean));
        replica.wait_closed().await;
        Some(())
    }

    /// Tries to close a group for a follower that is full. Serves `Evict` and `Displace`.
    pub(crate) async fn evict(&self, key: GroupKey, reason: SleepReason) {
        if let Some(replica) = self.table.get(key) {
            let _ = self.lead(&replica, reason).await;
        }
    }
}

/// Whether a follower has the leader's entries up to `index`, or gets them soon. A replica with
/// another history may have a higher index.
async fn catches_up(database: &Database, index: u64) -> bool {
    let has_index = database.group().applied_index() >= index
        || database.catch_up(ANSWER_TIMEOUT / 4).await.is_ok();
    has_index && database.group().has_followed()
}

const fn require(holds: bool, objection: AwakeReason) -> Result<(), AwakeReason> {
    if holds { Ok(()) } else { Err(objection) }
}

const fn agreement(is_clean: bool) -> Event {
    Event::Agreed(if is_clean {
        Condition::Clean
    } else {
        Condition::Dirty
    })
}

const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a follower awaits the decision. Its clients wait as long if the leader stops meanwhile.
const DECISION_TIMEOUT: Duration = Duration::from_secs(4);
