//! Traces of write batches.
//!
//! Many requests share a batch, so a batch has a trace of its own, and each request's span links to
//! it. Every node derives the ids from the cluster id and the batch's Raft group and index, so the
//! spans of all nodes form one trace without extra messages.
//!
//! | Span | Node | Covers |
//! |---|---|---|
//! | `group` | leader | the whole group commit |
//! | `execute` | leader | running the statements in SQLite |
//! | `commit` | leader | encoding the pages and waiting for the quorum |
//! | `append` | all | writing and syncing the Raft log |
//! | `apply` | all | publishing the pages; a follower writes them first |

use std::time::{Instant, SystemTime};

use opentelemetry_proto::tonic::trace::v1::Span;
use opentelemetry_proto::tonic::trace::v1::span::{Link, SpanKind};
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use super::values::{SAMPLED, attribute, number, unix_ns};
use wallaby_replica::{Stage, TracedStage};
use wallaby_transport::GroupId;

/// The trace id of one batch.
pub(super) struct BatchTrace(u128);

impl BatchTrace {
    /// Derives the trace id of the batch at a Raft index.
    pub(super) fn of(cluster: &str, database: GroupId, index: u64) -> Self {
        let hash = xxh3_128(&[cluster.as_bytes(), &index.to_le_bytes()].concat());
        Self(hash ^ database.0)
    }

    /// The id of the root span.
    fn root(&self) -> [u8; 8] {
        xxh3_64(&self.0.to_le_bytes()).to_be_bytes()
    }

    /// The link from a request's span to this batch.
    pub(super) fn link(&self) -> Link {
        Link {
            trace_id: self.0.to_be_bytes().to_vec(),
            span_id: self.root().to_vec(),
            flags: SAMPLED,
            ..Link::default()
        }
    }

    /// The span of one stage of the batch on `node`.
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
            kind: SpanKind::Internal.into(),
            start_time_unix_nano: clock.unix_ns(reached.time.start),
            end_time_unix_nano: clock.unix_ns(reached.time.end),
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

/// Converts monotonic time to wall-clock time. One reading serves a whole export, which preserves
/// the intervals between stages.
pub(super) struct Clock(SystemTime, Instant);

impl Clock {
    pub(super) fn now() -> Self {
        Self(SystemTime::now(), Instant::now())
    }

    fn unix_ns(&self, then: Instant) -> u64 {
        unix_ns(self.0 - self.1.saturating_duration_since(then))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Nodes of different versions must derive the same ids for their spans to form one trace.
    #[test]
    fn ids_are_stable() {
        let trace = BatchTrace::of("44438857c123e34c4c95de68987e1f64", GroupId::DEFAULT, 7);
        let root = u64::from_be_bytes(trace.root());
        assert_eq!(trace.0, 0x68f2_692f_0049_8f73_807c_5a95_70fa_81f2);
        assert_eq!(root, 0xd284_0252_2cca_a149);
    }
}
