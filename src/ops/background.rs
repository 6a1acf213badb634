//! Background threads for periodic tasks.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

/// A handle that signals its thread to stop when dropped. The wait for the thread is bounded, so
/// that an unresponsive object store cannot block process exit.
#[derive(Debug)]
pub struct BackgroundThread {
    stop: Option<mpsc::Sender<()>>,
    exited: mpsc::Receiver<()>,
    shutdown_timeout: Duration,
    name: String,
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
        let thread = std::thread::Builder::new().name(name.to_owned());
        let thread = thread.spawn(move || work(&stop_signal));
        drop(thread.expect("the process can start threads"));
        Self {
            stop: Some(stop),
            exited,
            shutdown_timeout: Duration::ZERO,
            name: name.to_owned(),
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
        let has_timed_out =
            self.exited.recv_timeout(self.shutdown_timeout) == Err(RecvTimeoutError::Timeout);
        if has_timed_out && !self.shutdown_timeout.is_zero() {
            tracing::warn!(
                task = self.name,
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
}
