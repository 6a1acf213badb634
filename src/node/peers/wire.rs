//! The control messages between nodes: what each kind of request and stream carries.
//!
//! They are encoded by bincode with a byte limit, and never stored. Log ids and votes have mirror
//! types here, so that openraft's own layouts stay out of the network.
//!
//! | Kind | Lane | Request | Reply |
//! |---|---|---|---|
//! | 1 | request, control | [`VoteMessage`] | [`VoteReply`] |
//! | 2 | request, control | [`VoteMessage`], a pre-vote | [`VoteReply`] |
//! | 3 | request, control | [`TransferMessage`] | [`TransferReply`] |
//! | 4 | request, control | a heartbeat: append frame without entries | [`AppendReply`] |
//! | 5 | stream, data | append frames | one [`AppendReply`] for each, in order |
//! | 6 | stream, bulk | [`VoteMirror`], then as in [`super::snapshot_frame`] | the same |
//! | 7 | request, data | [`LeaderCall`] | [`LeaderAnswer`] |
//! | 8 | request, control | [`Greeting`] | [`Introduction`] |
//! | 9 | request, control | [`Joining`] | [`Joined`] |
//! | 10 | request, control | [`Adoption`] | [`Adopted`] |
//! | 13 | stream, bulk | a [`LeaderCall`] to load, then its bytes | [`LeaderAnswer`] |
//! | 14 | stream, data | several [`LeaderCall`]: see `node::relay` | several [`LeaderAnswer`] |
//! | 20 | request, data | `store::repair::Wanted` | page numbers and images |
//! | 21 | request, control | nothing | `cluster::progress::ProgressReport`, if the node has one |
//! | 21 | request, control | the byte 1 | `cluster::progress::ProgressWithHealth` |
//!
//! Kinds 8 and 10 are the only ones that a peer without a cluster may send or receive.
//!
//! [`LeaderAnswer`]: super::leader_call::LeaderAnswer
//! [`LeaderCall`]: super::leader_call::LeaderCall

use serde::{Deserialize, Serialize};

use crate::api::CatchUp;
use crate::api::caller::Credentials;
pub(crate) use crate::api::message::{decode, encode, kind};
use raft::{LeaderId, LogId, Member, Role, Vote};

/// A log id.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(crate) struct LogIdMirror {
    term: u64,
    node: u64,
    index: u64,
}

impl From<LogId> for LogIdMirror {
    fn from(id: LogId) -> Self {
        let leader = id.committed_leader_id();
        Self {
            term: leader.term,
            node: leader.node_id,
            index: id.index,
        }
    }
}

impl From<LogIdMirror> for LogId {
    fn from(mirror: LogIdMirror) -> Self {
        Self::new(
            LeaderId {
                term: mirror.term,
                node_id: mirror.node,
            },
            mirror.index,
        )
    }
}

/// A vote.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(crate) struct VoteMirror {
    term: u64,
    node: u64,
    committed: bool,
}

impl From<Vote> for VoteMirror {
    fn from(vote: Vote) -> Self {
        let leader = vote.leader_id;
        Self {
            term: leader.term,
            node: leader.node_id,
            committed: vote.committed,
        }
    }
}

impl From<VoteMirror> for Vote {
    fn from(mirror: VoteMirror) -> Self {
        let leader_id = LeaderId {
            term: mirror.term,
            node_id: mirror.node,
        };
        Self {
            leader_id,
            committed: mirror.committed,
        }
    }
}

/// A request for a vote or, as a pre-vote, the question whether it would be granted.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct VoteMessage {
    pub(crate) vote: VoteMirror,
    pub(crate) last_log_id: Option<LogIdMirror>,
    pub(crate) leadership_transfer: bool,
}

/// The answer to [`VoteMessage`]; `None` if Raft does not run on the peer.
pub(crate) type VoteReply = Option<VoteAnswer>;

/// A granted or refused vote.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct VoteAnswer {
    pub(crate) vote: VoteMirror,
    pub(crate) granted: bool,
    pub(crate) last_log_id: Option<LogIdMirror>,
}

/// The leader asks a voter to take over.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct TransferMessage {
    pub(crate) from: VoteMirror,
    pub(crate) to: u64,
    pub(crate) last_log_id: Option<LogIdMirror>,
}

/// Whether the peer took note of the [`TransferMessage`], or why not.
pub(crate) type TransferReply = Result<(), String>;

/// The answer to one append frame.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(crate) enum AppendReply {
    /// The log does not have the entry before the first one.
    Conflict(LogIdMirror),
    /// The peer has seen a higher vote.
    HigherVote(VoteMirror),
    /// Flushed up to here.
    Matching(Option<LogIdMirror>),
    /// Raft does not run on the peer.
    Stopped,
    /// The transaction in `entry` was not executed on the database that there is after `base`.
    Objects {
        entry: LogIdMirror,
        base: LogIdMirror,
    },
    /// It cannot be true what the message says (see [`crate::cluster::scrutiny`]), or there is no
    /// room for its entries. The leader sends it again after a pause.
    Refused,
}

/// The answer to a snapshot: the receiver's vote, or why it was not installed.
pub(crate) type SnapshotReply = Result<VoteMirror, String>;

/// "Who are you, and what do you know?", asked by a node that looks for a cluster.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Greeting {
    pub(crate) raft_id: u64,
    pub(crate) member: MemberMirror,
    /// How many nodes the asker wants to start a cluster with; 0: none.
    pub(crate) bootstrap_expect: u64,
    /// On whose behalf, where the peer has an authority and the asker wants to start a cluster.
    pub(crate) caller: Option<Credentials>,
}

/// The answer to [`Greeting`].
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Introduction {
    pub(crate) raft_id: u64,
    pub(crate) member: MemberMirror,
    /// The cluster that the peer belongs to, if it does.
    pub(crate) cluster: Option<u128>,
    /// The leader's Raft address, if the peer knows it.
    pub(crate) leader: Option<String>,
    /// How many nodes the peer wants to start a cluster with; 0: none.
    pub(crate) bootstrap_expect: u64,
    pub(crate) version: String,
    /// Why the peer will not start a cluster with the asker.
    pub(crate) refused: Option<String>,
    /// How far it is with a database that it receives.
    pub(crate) catch_up: Option<CatchUp>,
}

/// "Make me a member", or "this is where I am now".
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Joining {
    pub(crate) raft_id: u64,
    pub(crate) member: MemberMirror,
    /// It takes itself for a member and does not ask to become one.
    pub(crate) returns: bool,
    /// On whose behalf, where the leader has an authority.
    pub(crate) caller: Option<Credentials>,
}

/// The answer to [`Joining`].
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) enum Joined {
    /// It is a member without a vote until it has caught up: ask again.
    CatchingUp,
    /// Ask this leader instead, if known.
    NotLeader(Option<String>),
    /// Not now, for this reason.
    Refused(String),
    /// Whoever returns is no member (any more).
    Removed,
    /// Not for this caller, for this reason.
    Unauthorized(String),
    Welcome,
}

/// "Be part of the cluster that I am about to start."
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Adoption {
    pub(crate) cluster: u128,
    /// On whose behalf, where the peer has an authority.
    pub(crate) caller: Option<Credentials>,
}

/// The answer to [`Adoption`]: agreed for good, or the reason.
pub(crate) type Adopted = Result<(), String>;

/// A member's name and addresses, and whether it wants to be a replica.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct MemberMirror {
    pub(crate) name: String,
    pub(crate) raft_addr: String,
    pub(crate) http_addr: String,
    pub(crate) replica: bool,
}

impl MemberMirror {
    /// Its texts stand in every log, and are sent with every change of the members. One that did
    /// not fit a frame would end all replication.
    ///
    /// # Errors
    ///
    /// In a sentence, that one of them is too long.
    pub(crate) fn check(&self) -> Result<(), String> {
        let texts = [&self.name, &self.raft_addr, &self.http_addr];
        if texts.iter().all(|text| text.len() <= TEXT_BYTES_MAX) {
            return Ok(());
        }
        Err(format!(
            "its name or an address is longer than {TEXT_BYTES_MAX} bytes; give it a shorter one"
        ))
    }
}

impl From<Member> for MemberMirror {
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

impl From<MemberMirror> for Member {
    fn from(mirror: MemberMirror) -> Self {
        let MemberMirror {
            name,
            raft_addr,
            http_addr,
            replica,
        } = mirror;
        let role = if replica { Role::Replica } else { Role::Voter };
        Self {
            name,
            raft_addr,
            http_addr,
            role,
        }
    }
}

/// As the identity file has it.
const TEXT_BYTES_MAX: usize = 1024;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_reads_as_it_was_written_and_no_truncation_does() {
        let message = Greeting {
            raft_id: 7,
            member: MemberMirror {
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
    fn a_member_with_an_endless_name_is_refused() {
        let named = |length| MemberMirror {
            name: "n".repeat(length),
            ..MemberMirror::default()
        };
        assert_eq!(named(TEXT_BYTES_MAX).check(), Ok(()));
        assert!(named(TEXT_BYTES_MAX + 1).check().is_err());
    }

    #[test]
    fn an_announced_length_beyond_the_limit_is_refused_before_it_is_allocated() {
        // A text of nearly 2^63 bytes, and one of 2 MiB, in a message of some bytes.
        for length in [
            &[253, 255, 255, 255, 255, 255, 255, 255, 127][..],
            &[252, 0, 0, 32, 0],
        ] {
            let bytes = [&[7], length].concat();
            let error = decode::<Greeting>(&bytes).unwrap_err();
            assert!(error.contains("LimitExceeded"), "{error}");
        }
    }
}
