//! How much of the log is retained for change data capture, and how far consumers are behind.
//!
//! Retention never delays a write. It is bounded in bytes for the sake of the disk, and in entries
//! for the sake of memory, and it ends when the disk is almost full.

use std::time::UNIX_EPOCH;

use super::Changes;
use wallaby_runtime::health::checks::Problem;
use wallaby_runtime::requests::changes::{ChangeStatus, LogSize, Retention};
use wallaby_store::disk::space::reserve;
use wallaby_wal::{CommitTime, Settings};

/// A node's log, and the readers of its changes at one point in time.
pub(crate) struct RetainedLog<'a> {
    source: &'a Changes,
    settings: Settings,
    /// The index that each open feed has reached.
    consumers: Vec<u64>,
    entries_max: u64,
}

impl<'a> RetainedLog<'a> {
    pub(crate) fn of(source: &'a Changes) -> Self {
        let settings = source.settings.get();
        let ends = [source.log.purged(), source.log.last()];
        let [purged, last] = ends.map(|end| end.map_or(0, |end| end.index));
        let entries = settings
            .capture_index
            .map_or(0, |_| last.saturating_sub(purged));
        let entries_max = source.retained.limit() as u64;
        // A log that cannot be purged, as during an outage of its archive, must not cost the
        // consumers of other databases their positions.
        source.retained.set(entries.min(entries_max));
        Self {
            source,
            settings,
            entries_max,
            consumers: source.consumers.indexes(),
        }
    }

    /// The number of checkpointed entries that may be kept for lagging followers.
    pub(crate) fn tail_entries_max(&self) -> u64 {
        self.entries_max.min(TAIL_ENTRIES_MAX)
    }

    pub(crate) fn status(&self) -> ChangeStatus {
        let log = &self.source.log;
        let settings = self.settings;
        let commit = self.source.applied_state.positions().data;
        let commit_index = commit.map_or(0, |commit| commit.index);
        let slowest = self.consumers.iter().copied().fold(commit_index, u64::min);
        let backlog = self.webhook_index().map(|index| LogSize {
            bytes: log.bytes_between(index, u64::MAX),
            entries: commit_index.saturating_sub(index),
        });
        ChangeStatus {
            enabled_index: settings.capture_index,
            retained_index: log.purged().map_or(0, |purged| purged.index),
            oldest_time: settings
                .capture_index
                .and_then(|index| log.next_commit_time(index)),
            retention: self.source.options.changes.retention,
            backlog_max: self.backlog_max(),
            commit_index,
            acknowledged_index: settings.capture_index.and(settings.webhook_index),
            backlog: backlog.unwrap_or_default(),
            consumers: self.consumers.len(),
            consumer_lag: LogSize {
                bytes: log.bytes_between(slowest, commit_index),
                entries: commit_index - slowest,
            },
        }
    }

    /// The warning for a consumer that is about to lose its position.
    pub(crate) fn lag_problem(&self) -> Option<Problem> {
        let status = self.status();
        let lag = status.consumer_lag;
        let mut retained = status.backlog_max;
        if let Retention::Bytes(bytes) = status.retention {
            retained.bytes = bytes.max(self.source.options.log_tail_bytes);
        }
        lag.exceeds(retained.half()).then(|| {
            Problem::warning(
                format!("A consumer of /db/changes is {lag} behind, and {retained} are retained."),
                "Make the consumer faster, or raise the retention on all nodes; see \
                 `wallaby help changes`.",
            )
        })
    }

    /// The acknowledged index, if this node retains its log for the webhook.
    fn webhook_index(&self) -> Option<u64> {
        let index = self.settings.capture_index.and(self.settings.webhook_index);
        index.filter(|_| self.source.options.changes.has_webhook)
    }

    fn backlog_max(&self) -> LogSize {
        let options = &self.source.options;
        // VACUUM logs every page, and a migration logs the rows as well. No fixed size outlasts
        // that for every database, although it takes only seconds.
        let rewritten_bytes = self
            .source
            .watches
            .database_bytes()
            .min(options.transaction_bytes_max);
        let default_bytes = BACKLOG_BYTES.saturating_add(rewritten_bytes.saturating_mul(2));
        LogSize {
            bytes: options.changes.backlog_bytes_max.unwrap_or(default_bytes),
            entries: self.entries_max,
        }
    }

    /// The highest index that can be purged without affecting the webhook's receiver.
    pub(crate) fn webhook_purge_limit(&self) -> u64 {
        self.retain(self.webhook_index(), self.backlog_max().bytes)
    }

    /// The highest index that can be purged without shortening the retention for consumers to less
    /// than `bytes_max`. An open feed gets as much as the webhook, whatever the retention.
    pub(crate) fn consumer_purge_limit(&self, bytes_max: u64) -> u64 {
        let log = &self.source.log;
        let enabled_index = self.settings.capture_index;
        let backlog_bytes = self.backlog_max().bytes.min(bytes_max);
        let for_absent = match self.source.options.changes.retention {
            Retention::Bytes(bytes) => self.retain(enabled_index, bytes.min(bytes_max)),
            Retention::Time(age) => {
                let since = UNIX_EPOCH.elapsed().unwrap_or_default().saturating_sub(age);
                let since = CommitTime(u64::try_from(since.as_micros()).unwrap_or(u64::MAX));
                let expired = log.index_since(since).saturating_sub(1);
                let free_bytes = self.source.disk_space.limits().log_free_bytes;
                let share_bytes = free_bytes.saturating_add(log.bytes()) / SPACE_DIVISOR;
                let index = enabled_index.map(|index| index.max(expired));
                self.retain(index, backlog_bytes.min(share_bytes))
            }
        };
        let slowest = self.consumers.iter().copied().min();
        for_absent.min(self.retain(slowest, backlog_bytes))
    }

    /// The purge limit that retains the entries after `index`, up to `bytes_max` of the latest.
    fn retain(&self, index: Option<u64>, bytes_max: u64) -> u64 {
        let Some(index) = index else {
            return u64::MAX;
        };
        // The log gives up as much as the disk lacks.
        let wanted_bytes = reserve(&self.source.options).saturating_mul(2);
        let free_bytes = self.source.disk_space.limits().log_free_bytes;
        let missing_bytes = wanted_bytes.saturating_sub(free_bytes);
        let bytes_max = match missing_bytes {
            0 => bytes_max,
            _ => bytes_max.min(self.source.log.bytes().saturating_sub(missing_bytes)),
        };
        let last = self.source.log.last().map_or(0, |last| last.index);
        let by_count = last.saturating_sub(self.backlog_max().entries);
        let by_size = self.source.log.index_of_tail(bytes_max).saturating_sub(1);
        index.max(by_count).max(by_size)
    }
}

/// The default backlog of an empty database.
const BACKLOG_BYTES: u64 = 1 << 30;
/// Retention by time takes at most this fraction of the space that the log could use. Spill files
/// and backups cannot make the log give up its space.
const SPACE_DIVISOR: u64 = 3;
/// The log's index takes 64 bytes of memory per entry, and the default tail would hold millions of
/// small entries.
const TAIL_ENTRIES_MAX: u64 = 100_000;
