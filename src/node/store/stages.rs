//! The five stages of a write, as counted, logged and shown, and how long they take.

use std::time::Duration;

use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};

use super::traced::TracedGroups;
use crate::api::counters::{Count, Counters};
use crate::counted;

counted! {
    /// How far a write has come. Counted are groups; for `Grouped`, requests.
    pub enum Stage {
        /// Taken from the queue into a group.
        Grouped = ("wallaby", "Grouped"),
        /// Run by SQLite; its pages are captured.
        Executed = ("wallaby", "Executed"),
        /// Encoded and handed to the log.
        Appended = ("wallaby", "Appended"),
        /// Decided by the quorum.
        Committed = ("wallaby", "Committed"),
        /// In the database, visible to readers.
        Applied = ("wallaby", "Applied"),
    }
}

/// What this node's writes have done since it started.
#[derive(Debug)]
pub(crate) struct Stages {
    counts: Counters<Stage>,
    /// Requests in a group.
    pub(crate) group_requests: Histogram,
    /// Seconds from the beginning of a group to its answers.
    pub(crate) group_seconds: Histogram,
    /// Seconds that a transaction has waited in its commit for the quorum.
    pub(crate) commit_seconds: Histogram,
    /// `None`: nobody asks for them.
    pub(crate) traced: Option<TracedGroups>,
}

impl Stages {
    /// `traces`: whether some groups are to be traced.
    pub(crate) fn new(traces: bool) -> Self {
        Self {
            traced: traces.then(TracedGroups::default),
            ..Self::default()
        }
    }

    pub(crate) fn count(&self, stage: Stage) {
        self.counts.count(stage);
    }

    pub(crate) fn add(&self, stage: Stage, times: u64) {
        self.counts.add(stage, times);
    }

    pub(crate) fn all(&self) -> Vec<Count> {
        self.counts.all()
    }

    /// A group of so many requests has ended.
    pub(crate) fn ended(&self, requests: usize, took: Duration) {
        if requests > 0 {
            self.group_requests.observe(requests as f64);
            self.group_seconds.observe(took.as_secs_f64());
        }
    }
}

impl Default for Stages {
    fn default() -> Self {
        // From a tenth of a millisecond to three seconds.
        let seconds = || Histogram::new(exponential_buckets(1e-4, 2.0, 16));
        Self {
            counts: Counters::default(),
            group_requests: Histogram::new(exponential_buckets(1.0, 2.0, 12)),
            group_seconds: seconds(),
            commit_seconds: seconds(),
            traced: None,
        }
    }
}
