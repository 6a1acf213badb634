//! The error for a Raft message that fails validation.
//!
//! The checks are in `validation`. The error is defined here because the network layer,
//! which `cluster` depends on, also receives it.

/// A Raft message that a correct peer could not have sent.
#[derive(Debug, Eq, PartialEq, thiserror::Error)]
#[error("{violation}: {found}")]
pub struct InvalidMessage {
    pub(crate) violation: Violation,
    /// The offending value, formatted for the log.
    pub(crate) found: String,
}

/// The validation rule that a message violates.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd, thiserror::Error)]
pub(crate) enum Violation {
    #[error("vote request carries a committed vote")]
    CommittedCandidate,
    #[error("leader message carries an uncommitted vote")]
    UnelectedLeader,
    #[error("vote names a node other than the sender")]
    WrongSender,
    #[error("sender is not a voter in this cluster")]
    NotAVoter,
    #[error("reply carries a vote for this node that was never requested")]
    UnrequestedVote,
    #[error("term is implausibly high")]
    TermTooHigh,
    #[error("log index is implausibly high")]
    IndexTooHigh,
    #[error("log id belongs to a later leader than the sender")]
    FutureLeader,
    #[error("log ids cannot belong to the same log")]
    InconsistentLogIds,
    #[error("entry is not a valid delta")]
    InvalidDelta,
    #[error("delta belongs to another cluster")]
    WrongCluster,
    #[error("delta has a different page size than the database")]
    WrongPageSize,
    #[error("delta has invalid metadata")]
    InvalidMetadata,
    #[error("membership has no voters or contains node id 0")]
    InvalidMembership,
    #[error("snapshot data position is inconsistent with its applied position")]
    SnapshotDataPosition,
    #[error("snapshot page count is too large")]
    SnapshotTooLarge,
}
