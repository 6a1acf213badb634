//! The thread that notices a call to the disk that does not return.
//!
//! It only observes. A hung call is never interrupted, abandoned or retried, because its effect on
//! the file would then be unknown. The thread reads memory only and uses no async runtime, so
//! nothing that waits for the disk can delay it.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

use tokio::runtime::Handle;

use crate::api::checks::{Check, Problem};
use crate::api::disk_health::Verdict;
use crate::api::health::Health;
use crate::api::options::NodeOptions;
use pages::{DiskTarget, PendingCall};

/// Owns the thread, and stops it when dropped.
pub(crate) struct DiskWatch {
    stop: mpsc::Sender<()>,
    thread: Option<JoinHandle<()>>,
}

impl DiskWatch {
    /// Starts the thread. `runtimes` are the runtimes whose workers run queries.
    pub(crate) fn start(
        options: &NodeOptions,
        health: Arc<Health>,
        runtimes: [Handle; 2],
    ) -> io::Result<Self> {
        let mut ages = CallAges::new(HUNG_AFTER_MIN.max(options.election_timeout() * 4));
        let (stop, stopped) = mpsc::channel();
        let watch = move || {
            while stopped.recv_timeout(INTERVAL) == Err(mpsc::RecvTimeoutError::Timeout) {
                let was_hung = health.disk.hung();
                let (is_stalled, hung) = ages.advance(health.disk.calls.pending());
                let step = *health.disk.checkpoint_step.lock();
                let is_writer_late = step.is_some_and(|(started, wal_bytes)| {
                    started.elapsed() > ages.hung_after * 3 / 2 + sync_time(wal_bytes)
                });
                health.disk.set(
                    is_stalled,
                    Verdict {
                        hung,
                        is_writer_late,
                    },
                );
                if hung != was_hung {
                    health.reported.set(Check::DiskHung, hung.map(problem));
                }
                // The other workers sleep on if the one that polled the sockets and timers blocks.
                if health.disk.has_inline_reads() {
                    for runtime in &runtimes {
                        drop(runtime.spawn(async {}));
                    }
                }
            }
        };
        let thread = std::thread::Builder::new().name("disk watch".to_owned());
        let thread = Some(thread.spawn(watch)?);
        Ok(Self { stop, thread })
    }
}

impl Drop for DiskWatch {
    fn drop(&mut self) {
        // Both fail only after a panic, which the panic hook has reported.
        let _ = self.stop.send(());
        drop(self.thread.take().map(JoinHandle::join));
    }
}

/// How long each pending call has been observed. Ages grow by one interval per observation and not
/// with the clock, so that a process that was paused does not blame its disk.
struct CallAges {
    hung_after: Duration,
    ages: BTreeMap<PendingCall, Duration>,
}

impl CallAges {
    fn new(hung_after: Duration) -> Self {
        let ages = BTreeMap::new();
        Self { hung_after, ages }
    }

    /// Returns whether a call is stalled, and what the most important hung call works on.
    fn advance(&mut self, pending: Vec<PendingCall>) -> (bool, Option<DiskTarget>) {
        let age = |call: &PendingCall| self.ages.get(call).map(|age| *age + INTERVAL);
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

fn problem(target: DiskTarget) -> Problem {
    Problem::critical(
        format!(
            "The disk is hung: an operation on {target} has not returned for several seconds. The \
             node gives up leadership if a majority of the voters is healthy."
        ),
        "Check the disk, its file system and the kernel log. The node resumes without a restart \
         when the operation returns.",
    )
}

const INTERVAL: Duration = Duration::from_millis(250);
const STALLED_AFTER: Duration = Duration::from_secs(1);
/// A busy disk can take seconds for one sync. An election after this time still ends within 10 s.
const HUNG_AFTER_MIN: Duration = Duration::from_secs(5);
/// A quarter of the throughput of a small cloud volume.
const SYNC_BYTES_PER_SECOND_MIN: u64 = 32 << 20;

#[cfg(test)]
mod tests {
    use super::*;
    use pages::{DiskCalls, disk_call, disk_sync};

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
        let (calls, log) = (DiskCalls::default(), DiskTarget::Log);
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
}
