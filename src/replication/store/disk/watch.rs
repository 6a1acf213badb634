//! Notices a call to the disk that does not return, and a disk that keeps the writer waiting.
//!
//! It only observes. A hung call is never interrupted, abandoned or retried, because its effect on
//! the file would then be unknown.

use std::collections::BTreeMap;
use std::time::Duration;

use wallaby_pages::{DiskTarget, PendingCall};
use wallaby_runtime::config::DatabaseConfig;
use wallaby_runtime::health::Health;
use wallaby_runtime::health::checks::{Check, Problem};
use wallaby_runtime::health::disk::{DiskHealth, Verdict};

/// How long each pending call has been observed. Ages grow by one interval per observation and not
/// with the clock, so that a process that was paused does not blame its disk.
pub struct CallAges {
    hung_after: Duration,
    ages: BTreeMap<PendingCall, Duration>,
    /// The entry that waited for the local log at the last observation.
    awaited_index: Option<u64>,
    /// How long committed entries have waited for the local log, minus the time in which none has.
    /// A quorum already has such an entry, so this stays small if all disks are equally slow.
    log_delay: Duration,
    /// The overdue call that was last reported, and whether it counted as hung.
    reported: Option<(DiskTarget, bool)>,
}

impl CallAges {
    fn new(hung_after: Duration) -> Self {
        Self {
            hung_after,
            ages: BTreeMap::new(),
            awaited_index: None,
            log_delay: Duration::ZERO,
            reported: None,
        }
    }

    /// Starts to observe, with the limit that the election timeout in `options` implies.
    pub fn of(options: &DatabaseConfig) -> Self {
        Self::new(HUNG_AFTER_MIN.max(options.election_timeout() * 4))
    }

    /// Looks at the pending calls, and publishes the verdict. Reads memory only.
    pub fn observe(&mut self, health: &Health, of_host: &[PendingCall]) {
        let own = of_host
            .iter()
            .filter(|call| health.disk.calls.includes(call));
        let was_hung = health.disk.hung();
        let (is_stalled, mut hung) = self.advance(own.copied().collect());
        // A long election timeout postpones the resignation, but not the report.
        let overdue = hung.or(self.older_than(HUNG_AFTER_MIN));
        let mut is_writer_late = self.observe_writer(&health.disk, is_stalled);
        // Any call may queue behind a large transaction, and would do so on the next leader too.
        if was_hung.is_none() && health.host.is_writing_back() {
            hung = hung.and(self.older_than(WRITE_BACK_TIME_MAX));
            is_writer_late = false;
        }
        let verdict = Verdict {
            hung,
            is_writer_late,
        };
        health.disk.set(is_stalled, verdict);
        let finding = overdue.map(|target| (target, hung.is_some()));
        if std::mem::replace(&mut self.reported, finding) != finding {
            let problem = hung.map(hung_problem).or(overdue.map(busy_problem));
            health.reported.set(Check::DiskHung, problem);
        }
    }

    /// Returns whether the writer is late. Waits for the log and for a checkpoint add up, because
    /// a client cannot tell them apart.
    fn observe_writer(&mut self, disk: &DiskHealth, is_stalled: bool) -> bool {
        let limit = self.hung_after * 3 / 2;
        let step = *disk.checkpoint_step.lock();
        let previous = std::mem::replace(&mut self.awaited_index, disk.awaited_index());
        if step.is_none() {
            self.log_delay = if previous.is_some() && previous == self.awaited_index {
                limit.min(self.log_delay + DISK_WATCH_INTERVAL)
            } else {
                self.log_delay.saturating_sub(DISK_WATCH_INTERVAL)
            };
        }
        // Earlier waits are not held against a disk that has recovered.
        let log_delay = if is_stalled {
            self.log_delay
        } else {
            Duration::ZERO
        };
        step.map_or(log_delay >= limit, |(started, wal_bytes)| {
            log_delay + started.elapsed() > limit + sync_time(wal_bytes)
        })
    }

    /// Returns whether a call is stalled, and what the most important hung call works on.
    fn advance(&mut self, pending: Vec<PendingCall>) -> (bool, Option<DiskTarget>) {
        let age = |call: &PendingCall| self.ages.get(call).map(|age| *age + DISK_WATCH_INTERVAL);
        let aged = pending
            .into_iter()
            .map(|call| (call, age(&call).unwrap_or_default()));
        self.ages = aged.collect();
        let is_stalled = self.older_than(STALLED_AFTER).is_some();
        (is_stalled, self.older_than(self.hung_after))
    }

    fn older_than(&self, limit: Duration) -> Option<DiskTarget> {
        let ages = self.ages.iter();
        let overdue = ages.filter(|(call, age)| **age >= limit + sync_time(call.bytes));
        overdue.map(|(call, _)| call.target).min()
    }
}

/// The additional time that is allowed for writing back `bytes`.
fn sync_time(bytes: u64) -> Duration {
    Duration::from_secs(bytes / SYNC_BYTES_PER_SECOND_MIN)
}

/// How long a transaction of `bytes` may occupy the disk, which writes it four times: to a spool,
/// the log, the WAL and the main file. Zero below 32 MiB.
pub(crate) fn write_back_time(bytes: u64) -> Duration {
    WRITE_BACK_TIME_MAX.min(sync_time(bytes) * 4)
}

fn busy_problem(target: DiskTarget) -> Problem {
    Problem::warning(
        format!(
            "An operation on {target} has not returned for several seconds. The disk is busy with \
             a large transaction, or hung."
        ),
        "Stop no other node meanwhile. If this lasts, check the disk and the kernel log.",
    )
}

fn hung_problem(target: DiskTarget) -> Problem {
    Problem::critical(
        format!(
            "The disk is hung: an operation on {target} has not returned for several seconds. The \
             node gives up leadership if a majority of the voters is healthy."
        ),
        "Check the disk, its file system and the kernel log. The node resumes without a restart \
         when the operation returns.",
    )
}

/// The time between two looks at the calls to the disk.
pub const DISK_WATCH_INTERVAL: Duration = Duration::from_millis(250);
const STALLED_AFTER: Duration = Duration::from_secs(1);
/// A busy disk can take seconds for one sync. An election after this time still ends within 10 s.
const HUNG_AFTER_MIN: Duration = Duration::from_secs(5);
const WRITE_BACK_TIME_MAX: Duration = Duration::from_secs(30);
/// A quarter of the throughput of a small cloud volume.
const SYNC_BYTES_PER_SECOND_MIN: u64 = 32 << 20;

#[cfg(test)]
mod tests {
    use super::*;
    use wallaby_pages::{DiskCalls, disk_call, disk_sync};

    /// Observes the calling thread for `seconds`, and returns the last verdict.
    fn observe(calls: &DiskCalls, seconds: u32, between: fn()) -> (bool, Option<DiskTarget>) {
        let mut ages = CallAges::new(HUNG_AFTER_MIN);
        for _ in 0..seconds * 4 {
            ages.advance(calls.pending());
            between();
        }
        ages.advance(calls.pending())
    }

    #[test]
    fn only_a_call_without_progress_hangs() {
        let calls = DiskCalls::default();
        let log = DiskTarget::Log;
        calls.attach_thread();
        assert_eq!(observe(&calls, 60, || ()), (false, None));
        disk_call(log, || {
            assert_eq!(observe(&calls, 4, || ()), (true, None));
            assert_eq!(observe(&calls, 5, || ()), (true, Some(log)));
            let progress = || disk_call(DiskTarget::Database, || ());
            assert_eq!(observe(&calls, 60, progress), (false, None));
        });
        disk_sync(log, 320 << 20, || {
            assert_eq!(observe(&calls, 10, || ()), (false, None));
            assert_eq!(observe(&calls, 15, || ()), (true, Some(log)));
        });
        assert_eq!(calls.pending(), []);
    }

    #[test]
    fn waits_of_the_writer_add_up_until_the_disk_recovers() {
        let disk = DiskHealth::default();
        let mut ages = CallAges::new(HUNG_AFTER_MIN);
        let mut is_late_within = |seconds: u32, is_stalled| {
            (0..seconds * 4).any(|_| ages.observe_writer(&disk, is_stalled))
        };
        for index in [1, 2] {
            let _wait = disk.begin_log_wait(index);
            assert!(!is_late_within(3, true));
        }
        let started = std::time::Instant::now().checked_sub(Duration::from_secs(3));
        let step = started.map(|started| (started, 0));
        *disk.checkpoint_step.lock() = step;
        assert!(!is_late_within(3, false));
        assert!(is_late_within(1, true));

        *disk.checkpoint_step.lock() = None;
        assert!(!is_late_within(10, true));
        *disk.checkpoint_step.lock() = step;
        assert!(!is_late_within(1, true));
    }

    #[test]
    fn call_of_one_database_does_not_hang_another() {
        let host = DiskCalls::default();
        let log = DiskTarget::Log;
        let one = host.for_database();
        let other = host.for_database();
        let verdicts = || [&one, &other].map(|calls| calls.includes(&host.pending()[0]));
        assert_eq!(one.call(log, verdicts), [true, false]);
        assert_eq!(disk_call(log, verdicts), [true, true]);
    }
}
