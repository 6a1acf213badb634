//! The record of one client request.

use super::action::{Action, Output};
pub use crate::workload::CommitStatus;

/// A request and its outcome.
#[derive(Clone, Debug)]
pub struct Operation {
    /// A unique ID.
    pub id: u64,
    /// The client that sent the request. Each client sends requests sequentially.
    pub client: u32,
    /// The node that received the request.
    pub node: u8,
    /// The incarnation of that node, which changes with every restart.
    pub start: u32,
    /// The actions of the request.
    pub actions: Vec<Action>,
    /// Whether the request is a read or a write.
    pub access: Access,
    /// When the request was sent, in nanoseconds since an origin shared by all clients.
    pub begun: u64,
    /// When the response arrived. Meaningful only if the request was acknowledged.
    pub ended: u64,
    /// The outcome as known to the client.
    pub commit_status: CommitStatus,
    /// One output per action. Empty unless the request was acknowledged.
    pub outputs: Vec<Output>,
    /// The Raft log index reported by the server.
    pub index: Option<u64>,
    /// The journal position reported by the server: a write's own position, or the last position
    /// that a read observed.
    pub position: Option<u64>,
    /// The minimum journal position that a read must observe, because the read specified the log
    /// index of the write at that position.
    pub floor: u64,
}

/// The access mode of a request.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub enum Access {
    /// A read, as a single statement.
    Read(Level),
    /// A write, as a single transaction.
    Write {
        /// Whether the transaction inserts a journal row.
        journalled: bool,
    },
}

/// The consistency level of a read.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub enum Level {
    /// Reads the node's local state.
    None,
    /// Reads the state of the node that believes it is the leader.
    Weak,
    /// Reads the latest committed state.
    Linearizable,
    /// Reads the latest committed state through the Raft log.
    Strong,
}

impl Level {
    /// The name of the level in the HTTP API.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Weak => "weak",
            Self::Linearizable => "linearizable",
            Self::Strong => "strong",
        }
    }

    /// Returns whether the level guarantees the latest committed state.
    #[must_use]
    pub fn is_current(self) -> bool {
        self >= Self::Linearizable
    }
}

impl Operation {
    /// Returns whether the operation inserts a journal row when it commits.
    #[must_use]
    pub fn is_journalled(&self) -> bool {
        self.access == Access::Write { journalled: true }
    }

    /// Returns whether the operation was acknowledged.
    #[must_use]
    pub fn is_acknowledged(&self) -> bool {
        self.commit_status == CommitStatus::Acknowledged
    }

    /// Returns whether real-time guarantees apply: for writes, and for reads at level linearizable
    /// or strong.
    #[must_use]
    pub fn is_current(&self) -> bool {
        match self.access {
            Access::Read(level) => level.is_current(),
            Access::Write { .. } => true,
        }
    }

    /// The completion time, or `u64::MAX` if the operation was not acknowledged.
    #[must_use]
    pub fn end(&self) -> u64 {
        if self.is_acknowledged() {
            self.ended
        } else {
            u64::MAX
        }
    }
}
