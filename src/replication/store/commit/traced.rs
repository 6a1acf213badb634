//! Trace spans for batches: when each stage of a traced batch ran on this node.
//!
//! A batch is traced if the key of one of its writes is marked as traced. The log entry contains
//! the keys, so all nodes trace the same batches without further coordination.

use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use crate::commit::stages::Stage;
use wallaby_runtime::memory::bounded_queue::BoundedQueue;
use wallaby_transport::GroupId;
use wallaby_wal::Position;

/// The span of one stage of one batch on this node.
#[derive(Clone, Debug)]
pub struct TracedStage {
    /// The Raft group of the batch.
    pub database: GroupId,
    /// Index of the batch's last log entry, which identifies the batch on all nodes.
    pub index: u64,
    /// The term of that entry.
    pub term: u64,
    /// The stage completed at the end of `time`. For [`Stage::Grouped`], `time` covers the whole
    /// batch on the leader.
    pub stage: Stage,
    /// When the stage started and ended.
    pub time: Range<Instant>,
}

/// Buffers the spans of all databases of a host until the trace exporter collects them.
#[derive(Debug)]
pub struct TracedStages(pub BoundedQueue<TracedStage>);

/// Records the spans of one database.
#[derive(Debug, Clone)]
pub struct TracedBatches {
    /// The group whose batches these are.
    pub database: GroupId,
    /// The host's queue of spans.
    pub stages: Arc<TracedStages>,
}

impl TracedBatches {
    /// Records a span for the batch whose entry is at `position`.
    pub fn record(&self, position: Position, stage: Stage, time: Range<Instant>) {
        self.stages.0.push(TracedStage {
            database: self.database,
            index: position.index,
            term: position.term,
            stage,
            time,
        });
    }
}

impl Default for TracedStages {
    fn default() -> Self {
        Self(BoundedQueue::new(STAGES_MAX))
    }
}

/// More spans than accumulate between two collections.
const STAGES_MAX: usize = 4096;
