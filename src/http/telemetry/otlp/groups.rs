//! The traces of groups.
//!
//! Many calls share a group, so it is part of none of their traces and has one of its own, to which
//! each of them has a link. All nodes derive its ids from what they know anyway: the cluster, and
//! the index of the group's entry. So their spans fit together without a word between them.
//!
//! | Span | On | What takes the time |
//! |---|---|---|
//! | `group` | the leader | all of the following there |
//! | `execute` | the leader | SQLite runs the statements |
//! | `commit` | the leader | the pages are encoded, and a quorum has to sync them |
//! | `append` | every node | the log is written and synced |
//! | `apply` | every node | SQLite publishes the pages; on a follower they are written before |

use std::time::{Instant, SystemTime};

use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use super::messages::{INTERNAL, Link, SAMPLED, Span, attribute, nanoseconds, number};
use node::{Stage, TracedStage};

/// The trace of one group.
pub(super) struct GroupTrace(u128);

impl GroupTrace {
    /// That of the entry at this index.
    pub(super) fn of(cluster: &str, index: u64) -> Self {
        Self(xxh3_128(
            &[cluster.as_bytes(), &index.to_le_bytes()].concat(),
        ))
    }

    /// The id of its first span, which the others belong to.
    fn root(&self) -> [u8; 8] {
        xxh3_64(&self.0.to_le_bytes()).to_be_bytes()
    }

    /// From a call to the group that it was in.
    pub(super) fn link(&self) -> Link {
        Link {
            trace_id: self.0.to_be_bytes().to_vec(),
            span_id: self.root().to_vec(),
            flags: SAMPLED,
        }
    }

    /// What `node` has done for the group.
    pub(super) fn span(&self, node: &str, reached: &TracedStage, clock: &Clock) -> Span {
        let is_root = reached.stage == Stage::Grouped;
        let name = match reached.stage {
            Stage::Grouped => "group",
            Stage::Executed => "execute",
            Stage::Appended => "append",
            Stage::Committed => "commit",
            Stage::Applied => "apply",
        };
        let own = [&self.0.to_le_bytes(), name.as_bytes(), node.as_bytes()].concat();
        let own = xxh3_64(&own).to_be_bytes();
        let root = self.root();
        Span {
            trace_id: self.0.to_be_bytes().to_vec(),
            span_id: if is_root { root } else { own }.to_vec(),
            parent_span_id: if is_root { Vec::new() } else { root.to_vec() },
            name: name.to_owned(),
            kind: INTERNAL,
            start_time_unix_nano: clock.nanoseconds(reached.time.start),
            end_time_unix_nano: clock.nanoseconds(reached.time.end),
            attributes: vec![
                attribute("wallaby.node", node),
                number("wallaby.raft.index", reached.index.cast_signed()),
                number("wallaby.raft.term", reached.term.cast_signed()),
            ],
            flags: SAMPLED,
            ..Span::default()
        }
    }
}

/// Tells when something was by the clock that others have. Read once for what is sent together, it
/// leaves the times between one stage and the next as they were.
pub(super) struct Clock(SystemTime, Instant);

impl Clock {
    pub(super) fn now() -> Self {
        Self(SystemTime::now(), Instant::now())
    }

    fn nanoseconds(&self, then: Instant) -> u64 {
        nanoseconds(self.0 - self.1.saturating_duration_since(then))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Nodes of different versions derive the same ids, or their spans are strangers.
    #[test]
    fn ids_stay_as_they_are() {
        let trace = GroupTrace::of("44438857c123e34c4c95de68987e1f64", 7);
        let root = u64::from_be_bytes(trace.root());
        assert_eq!(trace.0, 0x68f2_692f_0049_8f73_807c_5a95_70fa_81f2);
        assert_eq!(root, 0xd284_0252_2cca_a149);
    }
}
