//! Counters and latency histograms for the five stages of a write.

use std::time::{Duration, Instant};

use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};

use crate::commit::traced::TracedBatches;
use wallaby_runtime::counted;
use wallaby_runtime::status::counters::{Count, Counters};
use wallaby_wal::Position;

counted! {
    /// A stage of the write path. `Grouped` counts requests; the other stages count batches.
    pub enum Stage {
        /// Write requests taken from the queue into a batch.
        Grouped = ("wallaby", "Grouped"),
        /// Batches executed by SQLite, with their changed pages captured.
        Executed = ("wallaby", "Executed"),
        /// Deltas encoded and submitted to the Raft log.
        Appended = ("wallaby", "Appended"),
        /// Deltas committed by a quorum.
        Committed = ("wallaby", "Committed"),
        /// Batches applied to the database and visible to readers.
        Applied = ("wallaby", "Applied"),
    }
}

/// Write path statistics since the node started.
#[derive(Debug)]
pub struct Stages {
    counts: Counters<Stage>,
    /// Requests per batch.
    pub batch_requests: Histogram,
    /// Seconds from the start of a batch to its results.
    pub batch_seconds: Histogram,
    /// Seconds from the proposal of a commit until it is published.
    pub commit_seconds: Histogram,
    /// `None` if tracing is disabled.
    pub traced: Option<TracedBatches>,
}

impl Stages {
    /// Creates empty statistics.
    pub fn new(traced: Option<TracedBatches>) -> Self {
        Self {
            traced,
            ..Self::default()
        }
    }

    pub(crate) fn count(&self, stage: Stage) {
        self.counts.count(stage);
    }

    pub(crate) fn add(&self, stage: Stage, times: u64) {
        self.counts.add(stage, times);
    }

    /// The count of one stage.
    pub fn get(&self, stage: Stage) -> u64 {
        self.counts.get(stage)
    }

    /// The count of each stage of the write path.
    pub fn all(&self) -> Vec<Count> {
        self.counts.all()
    }

    /// Records a commit that the leader has just published. `started` is the start time of its
    /// batch if that batch is traced, and `None` otherwise.
    pub(crate) fn record_commit(&self, at: Position, proposed: Instant, started: Option<Instant>) {
        let now = Instant::now();
        self.count(Stage::Applied);
        self.commit_seconds.observe((now - proposed).as_secs_f64());
        if let Some((traced, started)) = self.traced.as_ref().zip(started) {
            traced.record(at, Stage::Executed, started..proposed);
            traced.record(at, Stage::Committed, proposed..now);
            traced.record(at, Stage::Grouped, started..now);
        }
    }

    /// Records the size and duration of a finished batch.
    pub(crate) fn record_batch(&self, requests: usize, elapsed: Duration) {
        if requests > 0 {
            self.batch_requests.observe(requests as f64);
            self.batch_seconds.observe(elapsed.as_secs_f64());
        }
    }
}

impl Default for Stages {
    fn default() -> Self {
        // The buckets range from 0.1 ms to about 3 s.
        let seconds = || Histogram::new(exponential_buckets(1e-4, 2.0, 16));
        Self {
            counts: Counters::default(),
            batch_requests: Histogram::new(exponential_buckets(1.0, 2.0, 12)),
            batch_seconds: seconds(),
            commit_seconds: seconds(),
            traced: None,
        }
    }
}
