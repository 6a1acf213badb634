//! Counters that show whether a run with faults has exercised the queue of pending commits.

use wallaby_runtime::status::counters::NodeCounter;

/// The counters of one process, or their sums over several.
#[derive(Clone, Copy, Debug, Default)]
pub struct QueueCounts {
    /// Commits that were proposed while an earlier one was pending.
    pub pipelined: u64,
    /// Pending commits that were dropped.
    pub dropped_commits: u64,
    /// Times that pending commits were dropped.
    pub drops: u64,
    /// Drops in which earlier commits of the same queue did commit.
    pub partial_drops: u64,
}

impl QueueCounts {
    /// Adds the counters of a process, which `value` reads.
    pub fn add(&mut self, value: impl Fn(NodeCounter) -> u64) {
        self.pipelined += value(NodeCounter::CommitsPipelined);
        self.dropped_commits += value(NodeCounter::CommitsDropped);
        self.drops += value(NodeCounter::QueuesDropped);
        self.partial_drops += value(NodeCounter::QueuesPartlyDropped);
    }

    /// Drops in which no commit of the queue committed.
    #[must_use]
    pub fn whole_drops(&self) -> u64 {
        self.drops.saturating_sub(self.partial_drops)
    }
}
