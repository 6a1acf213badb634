//! The members of the cluster, what each has last reported, and requests to them.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;

use super::messages::{Call, GetReport, HOSTS, Report, decode, encode};
use crate::error::{DatabaseError, Result};
use crate::record::DatabaseId;
use wallaby_replica::Database;
use wallaby_replica::successor::{Candidate, Reason, choose};
use wallaby_runtime::health::checks::{Check, Severity};
use wallaby_runtime::status::{MemberRole, MemberStatus};
use wallaby_transport::GroupId;
use wallaby_transport::{BoxFuture, Endpoint, Peer};

/// A member of the cluster.
#[derive(Clone)]
pub(crate) struct Node {
    /// The node's entry in the membership of the default database.
    pub(crate) member: MemberStatus,
    /// Whether the node has replied to the last poll. A node counts as reachable until it is
    /// polled.
    pub(crate) is_reachable: bool,
    pub(crate) has_slow_disk: bool,
    pub(crate) report: Arc<Report>,
}

/// The members at one moment, by name.
#[derive(Clone, Default)]
pub(crate) struct NodeList(pub(crate) BTreeMap<String, Node>);

impl NodeList {
    pub(crate) fn is_reachable(&self, name: &str) -> bool {
        self.0.get(name).is_some_and(|node| node.is_reachable)
    }

    /// Whether the node is reachable, and its disk neither hangs nor is almost full.
    pub(crate) fn is_healthy(&self, name: &str) -> bool {
        self.0
            .get(name)
            .is_some_and(|node| node.is_reachable && !node.report.has_disk_problem)
    }

    pub(crate) fn has_slow_disk(&self, name: &str) -> bool {
        self.0.get(name).is_some_and(|node| node.has_slow_disk)
    }

    pub(crate) fn leader_priority(&self, name: &str) -> u8 {
        let priority = self
            .0
            .get(name)
            .and_then(|node| node.report.leader_priority);
        priority.map_or(0, u8::from)
    }

    /// Extends a timeout for opening replicas or electing their leader while any disk is slow.
    pub(crate) fn allow_for_syncs(&self, timeout: Duration) -> Duration {
        let is_slow = self
            .0
            .values()
            .any(|node| node.is_reachable && node.has_slow_disk);
        if is_slow {
            timeout + SLOW_SYNCS_TIME
        } else {
            timeout
        }
    }

    /// The number of replicas of each database: the highest `--database-replicas` of any member, so
    /// that a wrong flag on one node removes no replica.
    pub(crate) fn replicas(&self) -> usize {
        self.0
            .values()
            .map(|node| node.report.replicas)
            .fold(1, usize::max)
    }

    pub(crate) fn is_draining(&self, name: &str) -> bool {
        let reachable = self.0.values().filter(|node| node.is_reachable);
        reachable
            .flat_map(|node| &node.report.draining)
            .any(|draining| draining == name)
    }

    /// Whether the replica on the node `name` is missing or corrupt, or the node has been removed.
    pub(crate) fn has_lost(&self, name: &str, group: GroupId) -> bool {
        self.0
            .get(name)
            .is_none_or(|node| node.report.broken.contains(&group))
    }

    pub(crate) fn can_vote(&self, name: &str, group: GroupId) -> bool {
        self.is_reachable(name) && !self.has_lost(name, group)
    }

    /// Whether a majority of the replicas on `names` can vote.
    pub(crate) fn has_quorum(&self, names: &[String], group: GroupId) -> bool {
        let can_vote = |name: &&String| self.can_vote(name, group);
        names.iter().filter(can_vote).count() * 2 > names.len()
    }

    /// Sorts the holders of a database by their turn to lead it. That spreads the leaders, and
    /// lets a node without a replica guess the leader.
    pub(crate) fn sort_by_preference(&self, uuid: DatabaseId, names: &mut [String]) {
        names.sort_by_key(|name| {
            (
                !self.is_reachable(name),
                !self.is_healthy(name),
                self.has_slow_disk(name),
                self.is_draining(name),
                Reverse(self.leader_priority(name)),
                uuid.hash_with(name),
            )
        });
    }

    pub(crate) fn members(&self) -> Vec<MemberStatus> {
        self.0.values().map(|node| node.member.clone()).collect()
    }

    fn candidate(&self, name: &str, node: &Node) -> Candidate {
        Candidate {
            is_responsive: node.is_reachable,
            // A report does not tell a full disk from a hung one, and either rules the node out.
            has_disk_space: Some(!node.report.has_disk_problem),
            has_slow_disk: node.has_slow_disk,
            is_unfit: self.is_draining(name),
            priority: self.leader_priority(name),
            leaders: node.report.leaders,
            ..Candidate::default()
        }
    }
}

/// The nodes as successors of this node's leaders, for one reason.
pub(crate) struct Successors {
    reason: Reason,
    nodes: BTreeMap<String, Candidate>,
}

impl Successors {
    /// The name of the node that should take over the leadership of `database`, if any.
    pub(crate) fn choose_for(&self, database: &Database) -> Option<String> {
        let members = database.group().members().into_iter();
        let voters = members.filter(|member| member.voter && !member.leader);
        let candidates = voters.filter_map(|member| {
            let mut candidate = *self.nodes.get(&member.name)?;
            candidate.is_responsive &= member.reachable;
            Some((member.name, candidate))
        });
        choose(self.reason, candidates)
    }
}

/// Tracks the members, and sends requests to their hosts.
pub(crate) struct Nodes {
    own: String,
    own_id: u64,
    default: Database,
    endpoint: Endpoint,
    list: Mutex<Arc<NodeList>>,
}

impl Nodes {
    pub(crate) fn new(default: &Database, endpoint: &Endpoint) -> Self {
        Self {
            own: default.monitor().status().name,
            own_id: default.group().raft_id(),
            default: default.clone(),
            endpoint: endpoint.clone(),
            list: Mutex::default(),
        }
    }

    /// The name of this node.
    pub(crate) const fn own(&self) -> &String {
        &self.own
    }

    /// The Raft ID of this node's replica of the default database.
    pub(crate) const fn own_id(&self) -> u64 {
        self.own_id
    }

    pub(crate) fn list(&self) -> Arc<NodeList> {
        Arc::clone(&self.list.lock())
    }

    /// Returns `None` if no node is eligible, which saves the caller a pass over its databases.
    pub(crate) fn successors(&self, reason: Reason) -> Option<Successors> {
        let list = self.list();
        let describe = |(name, node): (&String, _)| (name.clone(), list.candidate(name, node));
        let mut nodes: BTreeMap<_, _> = list.0.iter().map(describe).collect();
        choose(reason, nodes.iter().map(|(name, node)| (name, *node)))?;
        for finding in self.default.monitor().health().findings {
            if let Some(node) = nodes.get_mut(&finding.node) {
                // A follower that cannot use the archive only warns.
                node.is_unfit |= finding.problem.severity == Severity::Critical
                    || finding.check == Check::Archive;
            }
        }
        Some(Successors { reason, nodes })
    }

    /// Updates the list from the membership of the default database. The previous list remains
    /// while that database is being reopened.
    pub(crate) fn update(&self) -> Arc<NodeList> {
        let mut members = self.default.group().members();
        let mut list = self.list.lock();
        if !members.is_empty() {
            members.retain(|member| member.role != MemberRole::Removed);
            // A wiped node has the name of a voter until it replaces that one.
            members.sort_by_key(|member| member.voter);
            let nodes = members.into_iter().map(|member| {
                let old = list
                    .0
                    .get(&member.name)
                    .filter(|node| node.member.raft_id == member.raft_id);
                let is_reachable = old.is_none_or(|node| node.is_reachable);
                let report = old.map(|node| Arc::clone(&node.report)).unwrap_or_default();
                (
                    member.name.clone(),
                    Node {
                        has_slow_disk: self.default.group().has_slow_disk(member.raft_id),
                        member,
                        is_reachable,
                        report,
                    },
                )
            });
            *list = Arc::new(NodeList(nodes.collect()));
        }
        Arc::clone(&list)
    }

    /// Asks every other member for its report.
    pub(crate) async fn poll(&self, own: Report) -> Arc<NodeList> {
        let list = self.update();
        let record = |name: &str, report: Option<Report>| {
            if let Some(node) = Arc::make_mut(&mut self.list.lock()).0.get_mut(name) {
                node.is_reachable = report.is_some();
                node.report = report.map_or_else(|| Arc::clone(&node.report), Arc::new);
            }
        };
        record(&self.own, Some(own));
        let others = list.0.keys().filter(|name| **name != self.own);
        join_all(others.map(|name| async move {
            record(name, self.call(name, &GetReport, POLL_TIMEOUT).await.ok());
        }))
        .await;
        self.list()
    }

    /// Corrects the last reports of reachable nodes, so that a repair is not repeated.
    pub(crate) fn mark_repaired(&self, group: GroupId) {
        for node in Arc::make_mut(&mut self.list.lock()).0.values_mut() {
            if node.is_reachable && node.report.broken.contains(&group) {
                Arc::make_mut(&mut node.report).broken.remove(&group);
            }
        }
    }

    pub(crate) fn endpoint(&self, service: GroupId) -> Endpoint {
        self.endpoint.for_replica(service, self.own_id)
    }

    pub(crate) fn peer(&self, name: &str, service: GroupId) -> Result<Peer> {
        let list = Some(self.list()).filter(|list| list.0.contains_key(name));
        let list = list.unwrap_or_else(|| self.update());
        let unknown = || DatabaseError::Unavailable(format!("node {name} is not a member"));
        let member = &list.0.get(name).ok_or_else(unknown)?.member;
        Ok(self
            .endpoint(service)
            .peer(&member.raft_addr, Some(member.raft_id)))
    }

    /// Sends a request to another node. Dropping the future cancels the request there.
    pub(crate) async fn call<C: Call>(
        &self,
        name: &str,
        request: &C,
        timeout: Duration,
    ) -> Result<C::Response> {
        call(name, &self.peer(name, HOSTS)?, request, timeout).await
    }

    /// The members that have replied to the last poll.
    pub(crate) fn roster(&self) -> Roster {
        let list = self.update();
        let reachable = list.0.iter().filter(|(_, node)| node.is_reachable);
        self.roster_at(reachable.map(|(name, node)| (name, &node.member.raft_addr)))
    }

    /// The nodes with these names and Raft addresses, whatever their Raft IDs are.
    pub(crate) fn roster_at<'a>(
        &self,
        nodes: impl Iterator<Item = (&'a String, &'a String)>,
    ) -> Roster {
        let endpoint = self.endpoint(HOSTS);
        let peer = |(name, addr): (&String, &String)| {
            let peer = (*name != self.own).then(|| endpoint.peer(addr, None));
            (name.clone(), peer)
        };
        Roster(nodes.map(peer).collect())
    }

    /// Sends a request to the other nodes among `names`. The caller repeats it if necessary.
    pub(crate) async fn tell(&self, names: &[String], request: &impl Call<Response = ()>) {
        let others = names.iter().filter(|name| **name != self.own);
        join_all(others.map(|name| self.call(name, request, TELL_TIMEOUT))).await;
    }

    /// Like [`Self::call`], but awaits `local` instead if `name` is this node.
    pub(crate) async fn call_or<C: Call>(
        &self,
        name: &str,
        request: &C,
        timeout: Duration,
        local: BoxFuture<'_, Result<C::Response>>,
    ) -> Result<C::Response> {
        if name != self.own {
            return self.call(name, request, timeout).await;
        }
        run_locally(name, timeout, local).await
    }
}

/// Some nodes by name, which need not be members. This node has no peer.
pub(crate) struct Roster(BTreeMap<String, Option<Peer>>);

impl Roster {
    pub(crate) fn names(&self) -> impl Iterator<Item = &String> {
        self.0.keys()
    }

    /// Like [`Nodes::call`].
    pub(crate) async fn call<C: Call>(
        &self,
        name: &str,
        request: &C,
        timeout: Duration,
    ) -> Result<C::Response> {
        let silent = || DatabaseError::Unavailable(format!("node {name} does not respond"));
        let peer = self.0.get(name).and_then(Option::as_ref);
        call(name, peer.ok_or_else(silent)?, request, timeout).await
    }

    /// Like [`Nodes::call_or`].
    pub(crate) async fn call_or<C: Call>(
        &self,
        name: &str,
        request: &C,
        timeout: Duration,
        local: BoxFuture<'_, Result<C::Response>>,
    ) -> Result<C::Response> {
        match self.0.get(name) {
            Some(None) => run_locally(name, timeout, local).await,
            _ => self.call(name, request, timeout).await,
        }
    }
}

async fn call<C: Call>(
    name: &str,
    peer: &Peer,
    request: &C,
    timeout: Duration,
) -> Result<C::Response> {
    let body = encode(&request.to_request());
    let reply = peer.request(0, C::PRIORITY, body, timeout).await;
    decode(&reply.map_err(|error| DatabaseError::Unavailable(format!("node {name}: {error}")))?)?
}

async fn run_locally<T>(
    name: &str,
    timeout: Duration,
    work: BoxFuture<'_, Result<T>>,
) -> Result<T> {
    let late = |_| DatabaseError::Unavailable(format!("node {name} needs over {timeout:?}"));
    tokio::time::timeout(timeout, work).await.map_err(late)?
}

const TELL_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_TIMEOUT: Duration = Duration::from_secs(2);
/// The time that a slow disk adds to opening a group: twenty syncs of three seconds.
const SLOW_SYNCS_TIME: Duration = Duration::from_secs(60);
