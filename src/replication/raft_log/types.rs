//! openraft's type configuration and the type aliases that the rest of Wallaby uses.

use std::fmt;

use bytes::Bytes;
use wallaby_wal::Position;

use super::responder::ProposalResponder;

/// Type parameters for openraft: `u64` node ids, opaque payloads, and leader ids made of term and
/// node (`leader_id_adv`), so a log id identifies its entry even if two leaders share a term.
#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub struct TypeConfig {}

// Implemented by hand because openraft's macro cannot set the responder type.
impl openraft::RaftTypeConfig for TypeConfig {
    type D = Payload;
    type R = Applied;
    type NodeId = u64;
    type Node = Member;
    type Term = u64;
    type LeaderId = LeaderId;
    type Vote = Vote;
    type Membership = Membership;
    type MembershipEdit = openraft::ChangeMembers<u64, Member>;
    type Payload = openraft::EntryPayload<Payload, Membership>;
    type Entry =
        openraft::Entry<<Self::LeaderId as openraft::vote::RaftLeaderId>::Committed, Self::Payload>;
    type Responder<T>
        = ProposalResponder<T>
    where
        T: openraft::OptionalSend + 'static;
    type Batch<T>
        = openraft::impls::InlineBatch<T>
    where
        T: openraft::OptionalSend + 'static;
    type AsyncRuntime = openraft::impls::TokioRuntime;
    type ErrorSource = openraft::impls::BoxedErrorSource;
}

/// The id of a log entry: leader (term and node) and index.
pub type LogId = openraft::alias::LogIdOf<TypeConfig>;
/// A leader: term and node.
pub type LeaderId = openraft::impls::leader_id_adv::LeaderId<u64, u64>;
/// A vote: a leader id and whether a quorum has granted it. Not defined through `TypeConfig`,
/// because other crates could not implement conversions for such an alias.
pub type Vote = openraft::impls::Vote<LeaderId>;
/// A log entry.
pub type Entry = openraft::alias::EntryOf<TypeConfig>;
/// The voter sets (two during joint consensus) and all known nodes.
pub type Membership = openraft::Membership<u64, Member>;
/// A membership and the id of the log entry that contains it.
pub type StoredMembership = openraft::alias::StoredMembershipOf<TypeConfig>;
/// The last log id included in a snapshot and the membership at that point.
pub type SnapshotMeta = openraft::alias::SnapshotMetaOf<TypeConfig>;
/// A snapshot with content of type `S`.
pub type Snapshot<S> = openraft::alias::SnapshotOf<TypeConfig, S>;

/// The application data of a log entry: an encoded delta, or empty.
///
/// An empty payload is a no-op entry, which strong reads append. The log, the network and the state
/// machine share the bytes by reference.
#[derive(Clone, Default, Eq, PartialEq)]
pub struct Payload(pub Bytes);

impl Payload {
    /// Returns a no-op payload.
    pub fn noop() -> Self {
        Self(Bytes::new())
    }

    /// Whether this is a no-op payload.
    pub fn is_noop(&self) -> bool {
        self.0.is_empty()
    }
}

// Payloads contain user data, so only their length may appear in log messages.
impl fmt::Debug for Payload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Payload({} bytes)", self.0.len())
    }
}

impl fmt::Display for Payload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// The result of applying an entry, returned to the proposer.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum Applied {
    /// The entry carries no data: it is a blank, membership or no-op entry.
    #[default]
    Nothing,
    /// The entry's pages were written to the database.
    Data,
    /// The fence rejected the delta because it was executed on a different database state. Nothing
    /// changed, and the write can be retried.
    Rejected,
    /// The entry is a chunk of a large transaction and is staged until the last chunk arrives.
    Staged,
}

impl fmt::Display for Applied {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Nothing => "nothing",
            Self::Data => "data",
            Self::Rejected => "rejected",
            Self::Staged => "staged",
        })
    }
}

/// Information about a cluster member, stored in the membership under its Raft id.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub struct Member {
    /// The name given with `--node-id`.
    pub name: String,
    /// The `host:port` that other nodes connect to.
    pub raft_addr: String,
    /// The `host:port` that clients connect to.
    pub http_addr: String,
    /// The member's role.
    pub role: Role,
}

impl Member {
    /// Whether both members have the same name and addresses, ignoring their roles.
    pub fn has_same_name_and_addrs(&self, other: &Self) -> bool {
        self.name == other.name
            && self.raft_addr == other.raft_addr
            && self.http_addr == other.http_addr
    }
}

/// The intended role of a member. Raft treats both a voter that is still catching up and a read
/// replica as learners, but only the former is ever promoted.
#[derive(Clone, Copy, Debug, Default, Eq, Hash, PartialEq)]
pub enum Role {
    /// The member is being removed. It no longer votes, and any leader completes the removal.
    Leaving,
    /// A read replica: the member holds a copy of the database and never votes.
    Replica,
    /// The member votes once it has caught up.
    #[default]
    Voter,
}

impl fmt::Display for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at {}", self.name, self.raft_addr)
    }
}

/// Converts a log id to a [`Position`].
pub fn position_of(log_id: &LogId) -> Position {
    Position {
        term: log_id.leader_id.term,
        node: log_id.leader_id.node_id,
        index: log_id.index,
    }
}

/// Converts a [`Position`] to a log id.
pub fn log_id_of(position: Position) -> LogId {
    let leader_id = LeaderId {
        term: position.term,
        node_id: position.node,
    };
    LogId {
        leader_id,
        index: position.index,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn position_round_trips_through_log_id() {
        let position = Position {
            term: 3,
            node: 77,
            index: 12,
        };
        assert_eq!(position_of(&log_id_of(position)), position);
    }

    #[test]
    fn payload_formatting_hides_contents() {
        let payload = Payload(Bytes::from_static(b"secret"));
        assert_eq!(
            format!("{payload:?} {payload}"),
            "Payload(6 bytes) Payload(6 bytes)"
        );
    }
}
