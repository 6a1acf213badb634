//! The status of the members as seen by this node: role, leadership and reachability.

use std::time::{Duration, Instant};

use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver as _;

use crate::Cluster;
use crate::peers::wire::Greeting;
use crate::resignation::known_leader;
use raft_log::{Member, Role};
use runtime::call::call;
use runtime::status::{MemberRole, MemberStatus};

impl Cluster {
    /// Returns the leader if this node has heard from it recently. Sends no requests.
    pub fn leader(&self) -> Option<MemberStatus> {
        self.known_members()
            .into_iter()
            .find(|member| member.leader)
    }

    /// Returns how long a leader may go without contact (with this follower, or with a quorum)
    /// before it is no longer reported as the leader. Raft itself keeps it until the next election.
    pub fn contact_timeout(&self) -> Duration {
        self.options.election_timeout() * CONTACT_TIMEOUT_ELECTIONS
    }

    /// Returns the leader's Raft id, unless the contact timeout has expired.
    fn live_leader(&self) -> Option<u64> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let leader = known_leader(self, &metrics)?;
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
    pub fn name_of(&self, id: u64) -> String {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let member = metrics.membership_config.membership().get_node(&id);
        member.map_or_else(|| id.to_string(), |member| member.name.clone())
    }

    /// Returns whether `peer` has recently acknowledged a heartbeat from this node.
    pub fn is_responsive(&self, peer: u64) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let last_ack = metrics
            .heartbeat
            .as_ref()
            .and_then(|peers| peers.get(&peer));
        let limit = self.contact_timeout();
        last_ack.is_some_and(|last| last.is_some_and(|last| last.elapsed() < limit))
    }

    /// Probes a member and fills in its reachability, version and progress.
    pub async fn probe(&self, mut member: MemberStatus, timeout: Duration) -> MemberStatus {
        let started = Instant::now();
        if member.raft_id == self.membership.raft_id() {
            member.reachable = true;
            member.catch_up = self.transfers.catch_up();
            member.version = env!("CARGO_PKG_VERSION").to_owned();
            member.elapsed = started.elapsed();
            member.progress = self.progress_of(member.raft_id);
            return member;
        }
        let greeting = Greeting {
            raft_id: self.membership.raft_id(),
            member: self.member().clone().into(),
            bootstrap_expect: 0,
            caller: None,
        };
        let peer = self.endpoint.peer(&member.raft_addr, Some(member.raft_id));
        let greeting = call(&peer, &greeting, timeout);
        let (reply, ()) = tokio::join!(greeting, self.poll_progress(&member, timeout));
        member.progress = self.progress_of(member.raft_id);
        match reply {
            Ok(reply) => {
                member.reachable = true;
                member.catch_up = reply.catch_up;
                member.version = reply.version;
                member.elapsed = started.elapsed();
            }
            Err(error) => {
                member.leader = false;
                member.error = Some(error.to_string());
            }
        }
        member
    }
}

/// The contact timeout, in election timeouts. A busy machine can pause a node for several
/// heartbeats, and an election takes one or two timeouts.
const CONTACT_TIMEOUT_ELECTIONS: u32 = 4;
