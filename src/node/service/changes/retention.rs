//! How much of the log is retained for change data capture, and how far consumers are behind.
//!
//! Retention never delays a write. It is limited by size, and ends when the disk is almost full.

use crate::api::RequestError;
use crate::api::changes::ChangeStatus;
use crate::api::checks::Problem;
use crate::service::node::{Inner, Node};
use crate::store::disk_space::reserve;

impl Node {
    /// The state of change data capture on this node.
    ///
    /// # Errors
    ///
    /// `NotReady` or `OutOfService` if the node is not serving.
    pub fn change_status(&self) -> Result<ChangeStatus, RequestError> {
        self.inner().map(|inner| inner.change_status())
    }
}

impl Inner {
    fn change_status(&self) -> ChangeStatus {
        let (log, settings) = (&self.cluster.log, self.capture_settings().committed());
        let commit = self.cluster.applied_state.positions().data;
        let commit_index = commit.map_or(0, |commit| commit.index);
        let consumers = self.consumers.indexes();
        let slowest = consumers.iter().copied().fold(commit_index, u64::min);
        ChangeStatus {
            enabled_index: settings.enabled_index,
            retained_index: log.purged().map_or(0, |purged| purged.index),
            commit_index,
            acknowledged_index: settings.acknowledged_index,
            backlog_bytes: self
                .webhook_index()
                .map_or(0, |it| log.bytes_between(it, u64::MAX)),
            consumers: consumers.len(),
            consumer_lag_entries: commit_index - slowest,
            consumer_lag_bytes: log.bytes_between(slowest, commit_index),
        }
    }

    /// The warning for a consumer that is about to lose its position.
    pub(super) fn consumer_lag_problem(&self) -> Option<Problem> {
        let options = &self.cluster.options;
        let retention_bytes = options.changes.retention_bytes.max(options.log_tail_bytes);
        let lag_bytes = self.change_status().consumer_lag_bytes;
        (lag_bytes > retention_bytes / 2).then(|| {
            Problem::warning(
                format!(
                    "A consumer of /db/changes is {} MiB behind, and {} MiB are retained.",
                    lag_bytes >> 20,
                    retention_bytes >> 20
                ),
                "Make the consumer faster, or raise -cdc-retention on all nodes.",
            )
        })
    }

    /// The acknowledged index, if this node retains its log for the webhook.
    fn webhook_index(&self) -> Option<u64> {
        let index = self.capture_settings().committed().acknowledged_index;
        index.filter(|_| self.cluster.options.changes.has_webhook)
    }

    /// The highest index that can be purged without affecting the webhook's receiver.
    pub(crate) fn webhook_purge_limit(&self) -> u64 {
        self.retain(
            self.webhook_index(),
            self.cluster.options.changes.backlog_bytes_max,
        )
    }

    /// The highest index that can be purged without shortening the retention for consumers. An open
    /// feed gets as much as the webhook, so that it survives a commit larger than the retention.
    pub(crate) fn consumer_purge_limit(&self) -> u64 {
        let enabled_index = self.capture_settings().committed().enabled_index;
        let (options, slowest) = (
            self.cluster.options.changes,
            self.consumers.indexes().into_iter().min(),
        );
        let for_open_feeds = self.retain(slowest, options.backlog_bytes_max);
        for_open_feeds.min(self.retain(enabled_index, options.retention_bytes))
    }

    /// The purge limit that retains the entries after `index`, up to `bytes_max` of the latest.
    fn retain(&self, index: Option<u64>, bytes_max: u64) -> u64 {
        let (Some(index), cluster) = (index, &self.cluster) else {
            return u64::MAX;
        };
        // The log gives up as much as the disk lacks.
        let wanted_bytes = reserve(&cluster.options).saturating_mul(2);
        let free_bytes = cluster.disk_space.limits().log_free_bytes;
        let missing_bytes = wanted_bytes.saturating_sub(free_bytes);
        let bytes_max = match missing_bytes {
            0 => bytes_max,
            _ => bytes_max.min(cluster.log.bytes().saturating_sub(missing_bytes)),
        };
        let last = cluster.log.last().map_or(0, |last| last.index);
        let by_count = last.saturating_sub(bytes_max / ENTRY_BYTES_MIN);
        let by_size = cluster.log.index_of_tail(bytes_max).saturating_sub(1);
        index.max(by_count).max(by_size)
    }
}

/// Less than any delta. The empty entries of strong reads count as this size, because they take
/// more memory in the log's index than space on disk.
const ENTRY_BYTES_MIN: u64 = 128;
