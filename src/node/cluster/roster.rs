//! The members as this node knows them, and whether they are there.

use std::time::{Duration, Instant};

use bytes::Bytes;
use openraft::async_runtime::WatchReceiver as _;

use super::Cluster;
use crate::api::{MemberRole, MemberStatus};
use crate::peers::wire::{self, Greeting, Introduction, kind};
use raft::{Member, Role};
use transport::Priority;

impl Cluster {
    /// The leader, if this node heard of one not long ago; nobody is asked.
    pub(crate) fn leader(&self) -> Option<MemberStatus> {
        self.known_members()
            .into_iter()
            .find(|member| member.leader)
    }

    /// How long a leader may be silent, or a quorum silent to a leader, before it is none to those
    /// who ask. Raft itself keeps it until another one is elected.
    pub(crate) fn silence_max(&self) -> Duration {
        self.options.election_max() * SILENT_ELECTIONS
    }

    /// The leader's id, unless it has been silent for too long.
    fn heard_leader(&self) -> Option<u64> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let leader = metrics.current_leader?;
        let silence = if leader == metrics.id {
            let config = metrics.membership_config.membership();
            let followed = self.quorum.followed(metrics.vote.leader_id, config);
            // None yet: the vote of the quorum was just now.
            Some(followed.map_or(Duration::ZERO, |followed| followed.elapsed()))
        } else {
            self.contact.silence()
        };
        let limit = self.silence_max();
        silence
            .is_some_and(|silence| silence < limit)
            .then_some(leader)
    }

    /// The members as the effective membership has them, nobody asked.
    pub(crate) fn known_members(&self) -> Vec<MemberStatus> {
        let leader = self.heard_leader();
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
            ..MemberStatus::default()
        };
        config.nodes().map(describe).collect()
    }

    /// What a member does, nobody asked; `None` if it is none.
    pub(crate) fn role_of(&self, id: u64) -> Option<MemberRole> {
        let members = self.known_members().into_iter();
        let mut found = members.filter(|member| member.raft_id == id);
        found.next().map(|member| member.role)
    }

    /// Asks a member whether it is there.
    pub(crate) async fn ask(&self, mut member: MemberStatus, timeout: Duration) -> MemberStatus {
        let begun = Instant::now();
        if member.raft_id == self.membership.raft_id() {
            member.reachable = true;
            member.catch_up = self.transfers.catch_up();
            member.version = env!("CARGO_PKG_VERSION").to_owned();
            member.elapsed = begun.elapsed();
            member.progress = self.progress_of(member.raft_id);
            return member;
        }
        let greeting = Greeting {
            raft_id: self.membership.raft_id(),
            member: self.member().clone().into(),
            bootstrap_expect: 0,
            caller: None,
        };
        let body = Bytes::from(wire::encode(&greeting));
        let peer = self.endpoint.peer(&member.raft_addr, Some(member.raft_id));
        let greeting = peer.request(kind::GREETING, Priority::Control, body, timeout);
        let (reply, ()) = tokio::join!(greeting, self.ask_stand(&member, timeout));
        member.progress = self.progress_of(member.raft_id);
        let reply = reply.map_err(|error| error.to_string());
        match reply.and_then(|reply| wire::decode::<Introduction>(&reply)) {
            Ok(introduction) => {
                member.reachable = true;
                member.catch_up = introduction.catch_up;
                member.version = introduction.version;
                member.elapsed = begun.elapsed();
            }
            Err(error) => {
                member.leader = false;
                member.error = Some(error);
            }
        }
        member
    }
}

/// A busy machine may not run a node for some heartbeats; elections take one or two time-outs.
const SILENT_ELECTIONS: u32 = 4;
