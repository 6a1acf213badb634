//! The messages of Raft, discovery and joining. `wallaby_runtime::peers::call` sends them.
//!
//! Messages are never stored. Log ids and votes have their own wire types, so that the protocol
//! does not depend on openraft's layouts.

use openraft::raft::{AppendError, AppendResult};
use serde::{Deserialize, Serialize};

use wallaby_raft_log::{LeaderId, LogId, Member, Role, TypeConfig, Vote};
use wallaby_runtime::auth::Credentials;
use wallaby_runtime::peers::call::Blob;
pub use wallaby_runtime::peers::message::{DecodeError, decode, encode};
use wallaby_runtime::request;
use wallaby_runtime::status::CatchUp;

request!(Vote, Control, VoteMessage => VoteResult);
request!(PreVote, Control, PreVote => VoteResult);
request!(Transfer, Control, TransferMessage => ());
request!(Heartbeat, Control, Heartbeat => AppendReply);
request!(CurrentVote, Control, CurrentVote => Option<WireVote>);
request!(Append, Data, AppendStream);
request!(Snapshot, Bulk, SnapshotStream);
request!(Greeting, Control, Greeting => GreetingReply);
request!(Join, Control, JoinRequest => JoinReply);
request!(Adopt, Control, AdoptRequest => ());

/// A member's name or one of its addresses exceeds the length limit.
#[derive(Debug, Eq, PartialEq, thiserror::Error)]
#[error("node name or address is longer than {TEXT_BYTES_MAX} bytes; use a shorter one")]
pub struct MemberTooLong;

/// Requests the last vote that the peer has cast or accepted, durable or not.
#[derive(Debug, Deserialize, Serialize)]
pub struct CurrentVote;

/// The wire form of a log id.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub struct WireLogId {
    term: u64,
    node: u64,
    index: u64,
}

impl From<LogId> for WireLogId {
    fn from(id: LogId) -> Self {
        let leader = id.committed_leader_id();
        Self {
            term: leader.term,
            node: leader.node_id,
            index: id.index,
        }
    }
}

impl From<WireLogId> for LogId {
    fn from(wire: WireLogId) -> Self {
        Self::new(
            LeaderId {
                term: wire.term,
                node_id: wire.node,
            },
            wire.index,
        )
    }
}

/// The wire form of a vote.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub struct WireVote {
    term: u64,
    node: u64,
    committed: bool,
}

impl From<Vote> for WireVote {
    fn from(vote: Vote) -> Self {
        let leader = vote.leader_id;
        Self {
            term: leader.term,
            node: leader.node_id,
            committed: vote.committed,
        }
    }
}

impl From<WireVote> for Vote {
    fn from(wire: WireVote) -> Self {
        let leader_id = LeaderId {
            term: wire.term,
            node_id: wire.node,
        };
        Self {
            leader_id,
            committed: wire.committed,
        }
    }
}

/// A request for a vote.
#[derive(Debug, Deserialize, Serialize)]
pub struct VoteMessage {
    pub(crate) vote: WireVote,
    pub(crate) last_log_id: Option<WireLogId>,
    pub(crate) leadership_transfer: bool,
}

/// Asks whether the peer would grant this vote.
#[derive(Debug, Deserialize, Serialize)]
pub struct PreVote(pub VoteMessage);

/// Whether a vote was granted, with the voter's own vote and last log id.
#[derive(Debug, Deserialize, Serialize)]
pub struct VoteResult {
    pub(crate) vote: WireVote,
    pub(crate) granted: bool,
    pub(crate) last_log_id: Option<WireLogId>,
}

/// The leader's request that voter `to` take over leadership.
#[derive(Debug, Deserialize, Serialize)]
pub struct TransferMessage {
    pub(crate) from: WireVote,
    pub(crate) to: u64,
    pub(crate) last_log_id: Option<WireLogId>,
}

/// An append frame without entries.
#[derive(Debug, Deserialize, Serialize)]
pub struct Heartbeat(pub Blob);

/// Opens a stream of append frames. The peer sends one [`AppendReply`] for each, in order.
#[derive(Debug, Deserialize, Serialize)]
pub struct AppendStream;

/// Opens a snapshot transfer under the leader's vote; see [`super::snapshot_frame`].
#[derive(Debug, Deserialize, Serialize)]
pub struct SnapshotStream(pub WireVote);

/// The reply to one append frame.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub enum AppendReply {
    /// The peer's log does not contain the request's previous log id.
    Conflict(WireLogId),
    /// The peer has seen a higher vote.
    HigherVote(WireVote),
    /// The peer's log matches and is durable up to this log id.
    Matching(Option<WireLogId>),
    /// Raft is not running on the peer.
    Stopped,
    /// The delta in `entry` was not executed on the database state that the peer has after `base`.
    BaseMismatch {
        /// The entry that was rejected.
        entry: WireLogId,
        /// The commit on which the entry was executed.
        base: WireLogId,
    },
    /// The peer did not accept the message, for example because it failed validation, or because
    /// the peer's disk is full or hung. The leader retries after a backoff.
    Rejected,
}

impl From<AppendResult<TypeConfig>> for AppendReply {
    fn from(result: AppendResult<TypeConfig>) -> Self {
        match result {
            Ok(upto) => Self::Matching(upto.map(Into::into)),
            Err(AppendError::Conflict { log_id, .. }) => Self::Conflict(log_id.into()),
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote.into()),
        }
    }
}

/// The reply to a snapshot: the receiver's vote, or the reason the snapshot was not installed.
pub type SnapshotReply = Result<WireVote, String>;

/// A request for a peer's identity and cluster, used for discovery and as a liveness probe.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Greeting {
    /// The sender's Raft ID.
    pub raft_id: u64,
    /// What the sender advertises.
    pub member: WireMember,
    /// The number of nodes that the sender expects for bootstrap, or 0 if it is not bootstrapping.
    pub bootstrap_expect: u64,
    /// The sender's credentials. Required for bootstrap if the peer has authentication enabled.
    pub caller: Option<Credentials>,
}

/// The reply to [`Greeting`].
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct GreetingReply {
    /// The Raft ID of the node that replies.
    pub raft_id: u64,
    /// What that node advertises.
    pub member: WireMember,
    /// The peer's cluster id, if it has one.
    pub cluster: Option<u128>,
    /// The leader's Raft address, if the peer knows it.
    pub leader: Option<String>,
    /// The number of nodes that the peer expects for bootstrap, or 0 if it is not bootstrapping.
    pub bootstrap_expect: u64,
    /// Its release of Wallaby.
    pub version: String,
    /// The reason the peer will not bootstrap a cluster with the sender.
    pub rejection: Option<String>,
    /// The progress of the snapshot that the peer is receiving, if any.
    pub catch_up: Option<CatchUp>,
}

/// A request to join the cluster, or a member's report of its current address.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct JoinRequest {
    /// The Raft ID of the node that joins.
    pub raft_id: u64,
    /// What that node advertises.
    pub member: WireMember,
    /// Set if the sender considers itself a member already. The leader then never adds it.
    pub is_returning: bool,
    /// The sender's credentials. Required if the leader has authentication enabled.
    pub caller: Option<Credentials>,
}

/// The reply to [`JoinRequest`].
#[derive(Clone, Debug, Deserialize, Serialize)]
pub enum JoinReply {
    /// The sender was added as a learner and is still catching up. It should retry.
    CatchingUp,
    /// The peer is not the leader. Holds the leader's Raft address, if known.
    NotLeader(Option<String>),
    /// The request failed for the given reason and may be retried.
    Rejected(String),
    /// The returning sender is not a member of the cluster.
    Removed,
    /// The sender's credentials do not allow it to join, for the given reason.
    Unauthorized(String),
    /// The sender is a member.
    Accepted,
    /// Another process with the sender's Raft id is running at the given, recorded address.
    Duplicate(String),
}

/// A request to durably adopt the id of the cluster that the sender is about to bootstrap.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct AdoptRequest {
    /// The new cluster's ID, which is not zero.
    pub cluster: u128,
    /// The sender's credentials. Required if the peer has authentication enabled.
    pub caller: Option<Credentials>,
}

/// The wire form of a member: its name, its addresses, and whether it is a non-voter.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct WireMember {
    /// The value of `--node-id`.
    pub name: String,
    /// The host and port for peers.
    pub raft_addr: String,
    /// The address for clients.
    pub http_addr: String,
    /// Whether the node is a non-voter.
    pub replica: bool,
}

impl WireMember {
    /// Checks the lengths of the name and the addresses. They are part of every membership entry,
    /// and an entry that does not fit in a frame would stop replication.
    ///
    /// # Errors
    ///
    /// Fails if a field is longer than 1,024 bytes.
    pub fn check(&self) -> Result<(), MemberTooLong> {
        let texts = [&self.name, &self.raft_addr, &self.http_addr];
        if texts.iter().all(|text| text.len() <= TEXT_BYTES_MAX) {
            return Ok(());
        }
        Err(MemberTooLong)
    }
}

impl From<Member> for WireMember {
    fn from(member: Member) -> Self {
        let Member {
            name,
            raft_addr,
            http_addr,
            role,
        } = member;
        Self {
            name,
            raft_addr,
            http_addr,
            replica: role == Role::Replica,
        }
    }
}

impl From<WireMember> for Member {
    fn from(wire: WireMember) -> Self {
        let WireMember {
            name,
            raft_addr,
            http_addr,
            replica,
        } = wire;
        let role = if replica { Role::Replica } else { Role::Voter };
        Self {
            name,
            raft_addr,
            http_addr,
            role,
        }
    }
}

/// Matches the limit in the identity file.
const TEXT_BYTES_MAX: usize = 1024;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_round_trips_and_rejects_truncation() {
        let message = Greeting {
            raft_id: 7,
            member: WireMember {
                name: "n".to_owned(),
                raft_addr: "a:1".to_owned(),
                http_addr: "a:2".to_owned(),
                replica: false,
            },
            bootstrap_expect: 3,
            caller: None,
        };
        let bytes = encode(&message);
        let read: Greeting = decode(&bytes).unwrap();
        assert_eq!((read.raft_id, read.member), (7, message.member));
        for length in 0..bytes.len() {
            assert!(decode::<Greeting>(&bytes[..length]).is_err());
        }
        let mut longer = bytes;
        longer.push(0);
        assert!(decode::<Greeting>(&longer).is_err());
    }

    #[test]
    fn overlong_member_name_is_rejected() {
        let named = |length| WireMember {
            name: "n".repeat(length),
            ..WireMember::default()
        };
        assert_eq!(named(TEXT_BYTES_MAX).check(), Ok(()));
        assert!(named(TEXT_BYTES_MAX + 1).check().is_err());
    }

    #[test]
    fn oversized_length_is_rejected_before_allocation() {
        // Short messages that declare strings of nearly 2^63 bytes and of 2 MiB.
        for length in [
            &[253, 255, 255, 255, 255, 255, 255, 255, 127][..],
            &[252, 0, 0, 32, 0],
        ] {
            let bytes = [&[7], length].concat();
            let error = decode::<Greeting>(&bytes).unwrap_err();
            assert!(error.to_string().contains("LimitExceeded"), "{error}");
        }
    }
}
