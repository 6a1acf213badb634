//! The state of the threads that all databases of a host share.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use tokio::runtime::{Handle, RuntimeFlavor};

use crate::health::checks::Problem;
use crate::start::Start;
use wallaby_pages::DiskCalls;
use wallaby_transport::GroupId;

/// What a host observes about its threads. It affects the health of each of its databases.
#[derive(Default)]
pub struct HostHealth {
    /// The start of the default database, which decides for the whole node.
    pub start: Arc<Start>,
    named_starts: Mutex<HashMap<GroupId, Arc<Start>>>,
    pub(crate) disk_calls: DiskCalls,
    /// The first panic.
    panic: Mutex<Option<String>>,
    /// Until when a large transaction explains a disk that responds late.
    write_back_until: Mutex<Option<Instant>>,
    /// When the next optional checkpoint may start.
    next_checkpoint: Mutex<Option<Instant>>,
    inline_reads: Mutex<usize>,
    inline_read_ended: Condvar,
    downloads: Mutex<Vec<Weak<Mutex<String>>>>,
    shortest_election_timeout: Mutex<Option<Duration>>,
    is_restarting: tokio::sync::watch::Sender<bool>,
}

/// Counts a query that runs on a worker thread of an async runtime.
pub struct InlineRead<'a>(&'a HostHealth);

impl HostHealth {
    /// Has the calling thread's later calls to the disk watched on behalf of all databases.
    pub fn attach_thread(&self) {
        self.disk_calls.attach_thread();
    }

    /// The start of a group's replica on this host.
    pub fn start_of(&self, group: GroupId) -> Arc<Start> {
        if group == GroupId::DEFAULT {
            return Arc::clone(&self.start);
        }
        let create = || Arc::new(Start::at(self.start.began));
        Arc::clone(self.named_starts.lock().entry(group).or_insert_with(create))
    }

    /// Forgets the start of a replica that is gone.
    pub fn forget_start(&self, group: GroupId) {
        self.named_starts.lock().remove(&group);
    }

    /// Whether the catalog or a named database holds its writes, because its archive is ahead.
    pub fn has_named_behind(&self) -> bool {
        self.named_starts.lock().values().any(|it| it.is_behind())
    }

    /// Asks the process to close its databases, and to start anew.
    pub fn restart(&self, reason: &str) {
        if !self.is_restarting.send_replace(true) {
            tracing::warn!(reason, "restarting");
        }
    }

    /// Whether [`Self::restart`] was called.
    pub fn is_restarting(&self) -> bool {
        *self.is_restarting.borrow()
    }

    /// Waits until [`Self::restart`] is called.
    pub async fn wait_restart(&self) {
        drop(self.is_restarting.subscribe().wait_for(|is| *is).await);
    }

    /// Lists a download from the archive until the result, which sets its progress, is dropped.
    pub fn track_download(&self) -> impl FnMut(&str) + Send + use<> {
        let progress = Arc::new(Mutex::new("starting".to_owned()));
        let mut downloads = self.downloads.lock();
        downloads.retain(|download| download.strong_count() > 0);
        downloads.push(Arc::downgrade(&progress));
        move |step| step.clone_into(&mut progress.lock())
    }

    /// The progress of each running download.
    pub fn downloads(&self) -> Vec<String> {
        let downloads = self.downloads.lock();
        let running = downloads.iter().filter_map(Weak::upgrade);
        running.map(|progress| progress.lock().clone()).collect()
    }

    /// Records the shortest election timeout that any voter has reported.
    pub fn set_shortest_election_timeout(&self, timeout: Option<Duration>) {
        *self.shortest_election_timeout.lock() = timeout;
    }

    /// For how long after a heartbeat no voter helps to elect another leader, by this node's clock,
    /// even if that runs a tenth slower than theirs.
    pub fn read_lease(&self, election_timeout: Duration) -> Duration {
        let shortest = self
            .shortest_election_timeout
            .lock()
            .unwrap_or(election_timeout);
        shortest.min(election_timeout) * 9 / 10
    }

    /// The calls to the disk that have not returned.
    pub fn pending_calls(&self) -> Vec<wallaby_pages::PendingCall> {
        self.disk_calls.pending()
    }

    /// Remembers a panic for the health checks. `cause` must contain no client data.
    pub fn record_panic(&self, cause: String) {
        self.panic.lock().get_or_insert(cause);
    }

    /// The warning about a panic. It lasts, because only a replica's threads are restarted.
    pub fn panic(&self) -> Option<Problem> {
        let cause = self.panic.lock().clone()?;
        Some(Problem::warning(
            format!("A background job may have stopped, because {cause}."),
            "Restart the node, and report this bug with the backtrace in the node's log.",
        ))
    }

    /// Records that a large transaction may occupy the disk for `time` from now.
    pub fn expect_write_back(&self, time: Duration) {
        let mut until = self.write_back_until.lock();
        *until = (*until).max(Some(Instant::now() + time));
    }

    /// Whether a large transaction of any database may still occupy the disk.
    pub fn is_writing_back(&self) -> bool {
        *self.write_back_until.lock() > Some(Instant::now())
    }

    /// Assigns the start of an optional checkpoint, or `None` if too many wait. Databases that were
    /// written together become idle together, and their checkpoints would stall the busy ones.
    pub fn schedule_checkpoint(&self, now: Instant) -> Option<Instant> {
        let mut next = self.next_checkpoint.lock();
        let start = next.map_or(now, |next| next.max(now));
        (start < now + CHECKPOINT_DELAY_MAX).then(|| {
            *next = Some(start + CHECKPOINT_SPACING);
            start
        })
    }

    /// Permits a query on the calling worker thread. Returns `None` if that could leave the runtime
    /// without a worker, because any query may meet a hung disk.
    pub fn inline_read(&self) -> Option<InlineRead<'_>> {
        let runtime = Handle::current();
        let workers = match (runtime.runtime_flavor(), runtime.metrics().num_workers()) {
            // Such a program has no worker to keep free.
            (RuntimeFlavor::CurrentThread, _) => 2,
            (_, 1) => return None,
            (_, workers) => workers,
        };
        let is_full = |others: &mut usize| *others + 1 >= workers;
        let mut others = self.inline_reads.lock();
        if is_full(&mut others) {
            // They end within microseconds, which costs less than a handoff to the reader pool.
            let ended = &self.inline_read_ended;
            ended.wait_while_for(&mut others, is_full, INLINE_WAIT);
        }
        (!is_full(&mut others)).then(|| {
            *others += 1;
            InlineRead(self)
        })
    }

    /// Whether a query runs on a worker thread of an async runtime.
    #[must_use]
    pub fn has_inline_reads(&self) -> bool {
        *self.inline_reads.lock() > 0
    }
}

impl Drop for InlineRead<'_> {
    fn drop(&mut self) {
        *self.0.inline_reads.lock() -= 1;
        self.0.inline_read_ended.notify_one();
    }
}

/// As long as an inline read may itself occupy a worker.
const INLINE_WAIT: Duration = Duration::from_millis(1);
/// Lets a thousand idle databases checkpoint within a minute.
const CHECKPOINT_SPACING: Duration = Duration::from_millis(50);
const CHECKPOINT_DELAY_MAX: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn optional_checkpoints_take_turns_in_a_bounded_queue() {
        let (host, now) = (HostHealth::default(), Instant::now());
        let starts: Vec<_> = (0..5000)
            .filter_map(|_| host.schedule_checkpoint(now))
            .collect();
        assert_eq!((starts[0], starts.len()), (now, 1200));
        assert!(starts.is_sorted_by(|a, b| *a + CHECKPOINT_SPACING == *b));
        let later = now + CHECKPOINT_DELAY_MAX * 2;
        assert_eq!(host.schedule_checkpoint(later), Some(later));
    }
}
