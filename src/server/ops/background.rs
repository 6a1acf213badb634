//! Background threads for periodic tasks.

use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError, TryRecvError};
use std::task::{Context, Wake, Waker};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;

use wallaby_replica::Database;

/// A handle that signals its thread to stop when dropped. It does not wait for the thread, so that
/// an unresponsive object store cannot block process exit.
#[derive(Debug)]
pub struct BackgroundThread {
    stop: Option<mpsc::Sender<()>>,
    thread: Thread,
}

/// The thread's side of the stop signal.
pub(super) struct StopSignal {
    stopped: mpsc::Receiver<()>,
}

impl BackgroundThread {
    pub(super) fn start(name: &str, work: impl FnOnce(&StopSignal) + Send + 'static) -> Self {
        let (stop, stopped) = mpsc::channel();
        let stop_signal = StopSignal { stopped };
        let thread = thread::Builder::new().name(name.to_owned());
        let thread = thread.spawn(move || work(&stop_signal));
        let thread = thread.expect("the process can start threads");
        Self {
            stop: Some(stop),
            thread: thread.thread().clone(),
        }
    }
}

impl Drop for BackgroundThread {
    fn drop(&mut self) {
        drop(self.stop.take());
        self.thread.unpark();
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
