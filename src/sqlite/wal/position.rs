//! Identifiers shared by all layers: log positions, commit timestamps and cluster ids.

use std::fmt;

/// The position of a Raft log entry: the term and id of the proposing leader, and the index.
///
/// Two entries with equal positions are the same entry (Raft paper, section 5.3, Log Matching). The
/// node id is included because openraft allows two leaders in the same term.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct Position {
    /// The leader's term.
    pub term: u64,
    /// The leader's Raft id.
    pub node: u64,
    /// The index in the log.
    pub index: u64,
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{:x}-{}", self.term, self.node, self.index)
    }
}

/// The commit time of a batch, in microseconds since the Unix epoch on the leader's clock.
/// Timestamps decrease only after a large clock correction. Zero means unknown.
#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub struct CommitTime(pub u64);

/// The id of a cluster, chosen randomly by the node that bootstraps it. Never zero.
#[derive(Clone, Copy, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct ClusterId(pub u128);

impl ClusterId {
    /// Stands for the ID in the settings. Stored fingerprints have the low bit set.
    #[must_use]
    pub fn fingerprint(self) -> u64 {
        xxhash_rust::xxh3::xxh3_64(&self.0.to_le_bytes()) | 1
    }
}

impl fmt::Debug for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}
