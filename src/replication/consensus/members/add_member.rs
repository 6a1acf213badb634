//! The leader's side of a join: adds the node as a learner, and as a voter once it has caught up.
//!
//! A change of voters takes two log entries and is driven by the future that requested it. If that
//! future is cancelled in between, the cluster stays in the joint configuration, which requires
//! majorities of both the old and the new voters. Changes therefore run in their own tasks, and
//! every leader completes any unfinished change that it finds.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use openraft::ChangeMembers;
use openraft::async_runtime::WatchReceiver as _;

use crate::error::{MemberChangeError, ProposeError};
use crate::leadership::rounds;
use crate::members::match_index;
use crate::peers::quorum::Quorum;
use crate::peers::wire::{Greeting, JoinReply, JoinRequest};
use crate::raft::{Raft, leader_addr, membership, renew_lease};
use wallaby_raft_log::log::Log;
use wallaby_raft_log::{Member, Membership, Role};
use wallaby_runtime::environment::Environment;
use wallaby_runtime::peers::call::call;
use wallaby_runtime::status::counters::{Counters, NodeCounter};
use wallaby_runtime::tasks::Tasks;
use wallaby_store::apply::members::{active_member, is_fully_joined};
use wallaby_transport::Endpoint;

/// Handles join requests and serializes membership changes.
pub struct MemberChanges {
    raft: Raft,
    log: Log,
    /// The size of the entries that may be in flight to a member.
    window_bytes: u64,
    tasks: Tasks,
    quorum: Quorum,
    endpoint: Endpoint,
    raft_id: u64,
    counters: Arc<Counters<NodeCounter>>,
    /// Held during a membership change or a leadership transfer.
    pub(crate) change_lock: tokio::sync::Mutex<()>,
}

impl MemberChanges {
    pub fn new(
        env: &Environment,
        raft: &Raft,
        log: &Log,
        quorum: &Quorum,
        raft_id: u64,
    ) -> Arc<Self> {
        Arc::new(Self {
            raft: raft.clone(),
            log: log.clone(),
            window_bytes: env.options.replication_window_bytes as u64,
            tasks: env.tasks.clone(),
            quorum: quorum.clone(),
            endpoint: env.endpoint.clone(),
            raft_id,
            counters: Arc::clone(&env.counters),
            change_lock: tokio::sync::Mutex::default(),
        })
    }

    /// Returns the reply to a join request if this node is not the leader.
    pub fn redirect_to_leader(&self) -> Option<JoinReply> {
        (!self.raft.is_leader()).then(|| JoinReply::NotLeader(leader_addr(&self.raft)))
    }

    /// Handles a join request. The change continues if the request is cancelled, and the request is
    /// safe to retry.
    pub async fn handle_join(self: Arc<Self>, request: JoinRequest) -> JoinReply {
        if let Some(elsewhere) = self.redirect_to_leader() {
            return elsewhere;
        }
        // Raft still reports this node as the leader after it has lost its quorum. A membership
        // change would then never commit, so confirm the leadership first.
        let confirm = || rounds::confirmed(&self.raft, &self.quorum, CONFIRM_TIMEOUT);
        if !request.is_returning && confirm().await.is_err() {
            return JoinReply::NotLeader(None);
        }
        let raft = self.raft.clone();
        let tasks = self.tasks.clone();
        let id = request.raft_id;
        let raft_handle = raft.clone();
        let admitted = tasks.run("add a member", async move {
            let started = {
                let _guard = self.change_lock.lock().await;
                self.begin_join(&raft, request).await?
            };
            if let Some(reply) = started {
                return Ok(reply);
            }
            // Catching up takes time proportional to the database size, so the lock is released.
            if !self.wait_until_caught_up(id).await {
                return Ok(JoinReply::CatchingUp);
            }
            let _guard = self.change_lock.lock().await;
            self.complete_join(&raft, id).await
        });
        match admitted.await {
            Ok(Ok(joined)) => joined,
            Ok(Err(_)) if !raft_handle.is_leader() => {
                JoinReply::NotLeader(leader_addr(&raft_handle))
            }
            Ok(Err(MemberChangeError::Propose(error))) if error.forward_to_leader().is_some() => {
                JoinReply::NotLeader(None)
            }
            Ok(Err(error)) => JoinReply::Rejected(error.to_string()),
            Err(error) => JoinReply::Rejected(error.to_string()),
        }
    }

    /// Returns whether `id` is a member that is not being removed.
    pub fn is_member(&self, id: u64) -> bool {
        active_member(&membership(&self.raft), id).is_some()
    }

    /// Waits until a learner's log is close to the leader's. Returns `false` on timeout.
    ///
    /// The lag is limited in bytes as well as entries, because commits may wait for a new voter.
    pub(crate) async fn wait_until_caught_up(&self, id: u64) -> bool {
        let mut metrics = self.raft.metrics();
        let near = metrics.wait_until(|metrics| {
            let matched = match_index::of(metrics, id).unwrap_or(0);
            let applied = metrics.last_applied.map_or(0, |id| id.index);
            matched > 0
                && matched + CAUGHT_UP_ENTRIES >= metrics.last_log_index.unwrap_or(0)
                && self.log.bytes_between(matched, applied) <= self.window_bytes
        });
        let waited = tokio::time::timeout(CATCH_UP_TIMEOUT, near).await;
        matches!(waited, Ok(Ok(_)))
    }

    /// Performs the steps of a join that precede catch-up. Returns the final reply, or `None` if
    /// the join must be completed after the node has caught up.
    async fn begin_join(
        &self,
        raft: &Raft,
        request: JoinRequest,
    ) -> Result<Option<JoinReply>, MemberChangeError> {
        let id = request.raft_id;
        let config = membership(raft);
        let Some(known) = active_member(&config, id).cloned() else {
            if request.is_returning {
                return confirm_removed(raft, &self.quorum, id).await.map(Some);
            }
            let member = Member::from(request.member);
            return self.add(raft, &config, id, &member).await.map(|()| None);
        };
        // A member keeps the role that it joined with.
        let member = Member {
            role: known.role,
            ..Member::from(request.member)
        };
        let is_unchanged = known.has_same_name_and_addrs(&member);
        if !is_unchanged {
            self.update_address(raft, id, &known, &member).await?;
        }
        if is_fully_joined(&config, id) {
            if is_unchanged {
                self.counters.count(NodeCounter::JoinsIgnored);
            }
            return Ok(Some(JoinReply::Accepted));
        }
        Ok(None)
    }

    /// Adds a node as a learner, which receives the log but does not vote.
    async fn add(
        &self,
        raft: &Raft,
        config: &Membership,
        id: u64,
        member: &Member,
    ) -> Result<(), MemberChangeError> {
        self.same_name_members(config, id, member).await?;
        self.check_reachable(id, member).await?;
        if config.get_node(&id).is_some() {
            // The node is rejoining after a removal that was not completed.
            let left = ChangeMembers::RemoveNodes(BTreeSet::from([id]));
            change(raft, left, false).await?;
        }
        renew_lease(raft).await;
        let added = raft.add_learner(id, member.clone(), false).await;
        added.map(drop).map_err(|error| Box::new(error).into())
    }

    async fn update_address(
        &self,
        raft: &Raft,
        id: u64,
        from: &Member,
        to: &Member,
    ) -> Result<(), MemberChangeError> {
        if from.name != to.name {
            return Err(MemberChangeError::NameMismatch(from.name.clone()));
        }
        if id != self.raft_id {
            self.check_reachable(id, to).await?;
        }
        let nodes = BTreeMap::from([(id, to.clone())]);
        change(raft, ChangeMembers::SetNodes(nodes), false).await?;
        if from.raft_addr != to.raft_addr {
            self.counters.count(NodeCounter::RemovedBeforeJoins);
        }
        tracing::info!(
            name = to.name,
            addr = to.raft_addr,
            http_addr = to.http_addr,
            "member address updated"
        );
        Ok(())
    }

    /// Completes the join of a member that has caught up: makes it a voter if that is its role, and
    /// removes the members that it replaces.
    async fn complete_join(&self, raft: &Raft, id: u64) -> Result<JoinReply, MemberChangeError> {
        let config = membership(raft);
        let member = active_member(&config, id).ok_or(MemberChangeError::RemovedWhileJoining)?;
        let same_name_members = self.same_name_members(&config, id, member).await?;
        let voters: BTreeSet<u64> = config.voter_ids().collect();
        let replaced = same_name_members.len() as u64;
        let (old_voters, learners) = same_name_members
            .into_iter()
            .partition(|old| voters.contains(old));
        let mut changes = vec![
            ChangeMembers::RemoveVoters(old_voters),
            ChangeMembers::RemoveNodes(learners),
        ];
        if member.role == Role::Voter {
            changes.push(ChangeMembers::AddVoterIds(BTreeSet::from([id])));
        }
        if member.role == Role::Voter || replaced > 0 {
            change(raft, ChangeMembers::Batch(changes), false).await?;
        }
        self.counters.count(NodeCounter::Joins);
        self.counters.add(NodeCounter::RemovedBeforeJoins, replaced);
        tracing::info!(
            name = member.name,
            addr = member.raft_addr,
            role = ?member.role,
            "node joined the cluster"
        );
        Ok(JoinReply::Accepted)
    }

    /// Checks that the node is reachable at its advertised address, as replication requires.
    async fn check_reachable(&self, id: u64, member: &Member) -> Result<(), MemberChangeError> {
        if self.is_alive(id, member).await {
            return Ok(());
        }
        Err(MemberChangeError::Unreachable(member.raft_addr.clone()))
    }

    /// Returns the members with the same name as the joining node, which replaces them because it
    /// has lost its data directory. Fails if such a member is alive, because two nodes were then
    /// given the same name.
    async fn same_name_members(
        &self,
        config: &Membership,
        id: u64,
        member: &Member,
    ) -> Result<BTreeSet<u64>, MemberChangeError> {
        let same_name_members = config
            .nodes()
            .filter(|(other, node)| **other != id && node.name == member.name);
        let mut replaced = BTreeSet::new();
        for (old, node) in same_name_members {
            if *old == self.raft_id || self.is_alive(*old, node).await {
                return Err(MemberChangeError::DuplicateName {
                    name: node.name.clone(),
                    addr: node.raft_addr.clone(),
                });
            }
            tracing::info!(
                name = node.name,
                "node is rejoining with an empty data directory"
            );
            replaced.insert(*old);
        }
        Ok(replaced)
    }

    /// Returns the recorded address of the requesting member if another process replies there. The
    /// two then run on copies of one data directory, and the recorded one remains the member.
    pub async fn find_original(&self, request: &JoinRequest) -> Option<String> {
        let config = membership(&self.raft);
        let known = config.get_node(&request.raft_id)?;
        let announced = Member::from(request.member.clone());
        if known.has_same_name_and_addrs(&announced) {
            return None;
        }
        // The recorded address can also lead to the requesting node itself.
        let found = self.greet(request.raft_id, known).await?;
        (!found.has_same_name_and_addrs(&announced)).then(|| known.raft_addr.clone())
    }

    async fn is_alive(&self, id: u64, node: &Member) -> bool {
        self.greet(id, node).await.is_some()
    }

    /// Returns what the node with this Raft id advertises, if it replies at the address of `node`.
    async fn greet(&self, id: u64, node: &Member) -> Option<Member> {
        let greeting = Greeting {
            raft_id: self.raft_id,
            member: Member::default().into(),
            bootstrap_expect: 0,
            caller: None,
        };
        let peer = self.endpoint.peer(&node.raft_addr, Some(id));
        let reply = call(&peer, &greeting, GREETING_TIMEOUT).await.ok()?;
        (reply.raft_id == id).then(|| reply.member.into())
    }

    /// Completes interrupted membership changes whenever this node is the leader: leaves a joint
    /// configuration, and removes members that are marked as leaving. Runs until Raft stops.
    pub(crate) async fn finish_changes(self: Arc<Self>) {
        let raft = &self.raft;
        let mut metrics = raft.server_metrics();
        loop {
            let is_unfinished = {
                let metrics = metrics.borrow_and_update();
                let config = metrics.membership_config.membership();
                metrics.state.is_leader() && remaining_change(config).is_some()
            };
            if is_unfinished {
                let _guard = self.change_lock.lock().await;
                let config = membership(raft);
                if let Some(rest) = remaining_change(&config) {
                    match change(raft, rest, is_demotion(&config)).await {
                        Ok(()) => tracing::info!("completed an interrupted membership change"),
                        Err(error) => {
                            let message = "failed to complete an interrupted membership change";
                            tracing::warn!(%error, "{message}; retrying");
                            tokio::time::sleep(RETRY_DELAY).await;
                            continue;
                        }
                    }
                }
            }
            if metrics.changed().await.is_err() {
                return;
            }
        }
    }
}

/// Returns the change that completes an interrupted membership change, if there is one.
fn remaining_change(config: &Membership) -> Option<ChangeMembers<u64, Member>> {
    if let [_, .., last] = &config.get_joint_config()[..] {
        return Some(ChangeMembers::ReplaceAllVoters(last.clone()));
    }
    let leaving = config
        .nodes()
        .filter(|(_, node)| node.role == Role::Leaving);
    let leaving: BTreeSet<u64> = leaving.map(|(id, _)| *id).collect();
    (!leaving.is_empty()).then_some(ChangeMembers::RemoveNodes(leaving))
}

/// Whether a read replica still votes. It stays a member when it loses its vote.
fn is_demotion(config: &Membership) -> bool {
    let mut voters = config.voter_ids().filter_map(|id| config.get_node(&id));
    voters.any(|voter| voter.role == Role::Replica)
}

/// Returns the reply to a returning node that is not a member. The node stops serving when it
/// receives this reply, so leadership must be confirmed and the removal must be committed.
async fn confirm_removed(
    raft: &Raft,
    quorum: &Quorum,
    id: u64,
) -> Result<JoinReply, MemberChangeError> {
    rounds::confirmed(raft, quorum, CONFIRM_TIMEOUT).await?;
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    let committed = &metrics.committed_membership_config;
    if active_member(committed.membership(), id).is_some() {
        return Err(MemberChangeError::RemovalPending);
    }
    Ok(JoinReply::Removed)
}

/// Changes the membership. With `retain`, removed voters remain as learners.
pub(crate) async fn change(
    raft: &Raft,
    change: ChangeMembers<u64, Member>,
    retain: bool,
) -> Result<(), ProposeError> {
    renew_lease(raft).await;
    let changed = raft.change_membership(change, retain).await;
    changed.map(drop).map_err(Box::new)
}

/// Generous, so that a busy node is not mistaken for a dead one.
/// Includes the DNS lookup and the handshake.
const GREETING_TIMEOUT: Duration = Duration::from_secs(10);
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_millis(500);
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);
/// How many entries a new voter may lack: the batches of a few heartbeat intervals.
const CAUGHT_UP_ENTRIES: u64 = 64;
