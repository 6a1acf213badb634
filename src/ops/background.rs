//! Background threads for periodic tasks.

use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError, TryRecvError};
use std::task::{Context, Wake, Waker};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;

use replica::Database;

/// A handle that signals its thread to stop when dropped. The wait for the thread is bounded, so
/// that an unresponsive object store cannot block process exit.
#[derive(Debug)]
pub struct BackgroundThread {
    stop: Option<mpsc::Sender<()>>,
    exited: mpsc::Receiver<()>,
    shutdown_timeout: Duration,
    thread: Thread,
}

/// The thread's side of the stop signal.
pub(super) struct StopSignal {
    stopped: mpsc::Receiver<()>,
    /// Dropped when the thread exits, which wakes the handle.
    _exited: mpsc::Sender<()>,
}

impl BackgroundThread {
    pub(super) fn start(name: &str, work: impl FnOnce(&StopSignal) + Send + 'static) -> Self {
        let (stop, stopped) = mpsc::channel();
        let (_exited, exited) = mpsc::channel();
        let stop_signal = StopSignal { stopped, _exited };
        let thread = thread::Builder::new().name(name.to_owned());
        let thread = thread.spawn(move || work(&stop_signal));
        let thread = thread.expect("the process can start threads");
        Self {
            stop: Some(stop),
            exited,
            shutdown_timeout: Duration::ZERO,
            thread: thread.thread().clone(),
        }
    }

    /// Sets how long `drop` waits for the thread to exit. By default it does not wait.
    pub(super) fn with_shutdown_timeout(mut self, shutdown_timeout: Duration) -> Self {
        self.shutdown_timeout = shutdown_timeout;
        self
    }
}

impl Drop for BackgroundThread {
    fn drop(&mut self) {
        drop(self.stop.take());
        self.thread.unpark();
        let has_timed_out =
            self.exited.recv_timeout(self.shutdown_timeout) == Err(RecvTimeoutError::Timeout);
        if has_timed_out && !self.shutdown_timeout.is_zero() {
            tracing::warn!(
                task = self.thread.name(),
                "stopping before the last uploads have completed"
            );
        }
    }
}

impl StopSignal {
    /// Sleeps for `timeout`. Returns `false` as soon as the thread must stop.
    pub(super) fn wait(&self, timeout: Duration) -> bool {
        self.stopped.recv_timeout(timeout) == Err(RecvTimeoutError::Timeout)
    }

    /// Like [`Self::wait`], for `pause` on an elected leader. Any other node sleeps until it is
    /// elected, for at most `follower_pause`.
    pub(super) fn wait_by_role(
        &self,
        database: &Database,
        pause: Duration,
        follower_pause: Duration,
    ) -> bool {
        let mut elected = database.wait_elected();
        let started = Instant::now();
        if (&mut elected).now_or_never().is_some() {
            return self.wait(pause);
        }
        // No runtime takes part, because the thread may outlive it.
        let waker = Waker::from(Arc::new(Unpark(thread::current())));
        let mut context = Context::from_waker(&waker);
        while self.stopped.try_recv() == Err(TryRecvError::Empty) {
            let left = follower_pause.saturating_sub(started.elapsed());
            if left.is_zero() || elected.poll_unpin(&mut context).is_ready() {
                return true;
            }
            thread::park_timeout(left);
        }
        false
    }
}

/// Wakes a thread that has parked while it waits for a future.
struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}
