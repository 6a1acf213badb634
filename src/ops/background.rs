//! Threads that do something from time to time.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

/// A thread that is told to end when this is dropped. It is waited for only so long: a store that
/// does not answer must not keep a process from ending.
#[derive(Debug)]
pub struct Background {
    stop: Option<mpsc::Sender<()>>,
    ended: mpsc::Receiver<()>,
    patience: Duration,
    name: String,
}

/// How the thread hears of its end.
pub(super) struct Pauses {
    stopped: mpsc::Receiver<()>,
    /// Dropped with the thread.
    _ended: mpsc::Sender<()>,
}

impl Background {
    pub(super) fn start(name: &str, work: impl FnOnce(&Pauses) + Send + 'static) -> Self {
        let (stop, stopped) = mpsc::channel();
        let (_ended, ended) = mpsc::channel();
        let pauses = Pauses { stopped, _ended };
        let thread = std::thread::Builder::new().name(name.to_owned());
        let thread = thread.spawn(move || work(&pauses));
        drop(thread.expect("a node has started many threads before this one"));
        Self {
            stop: Some(stop),
            ended,
            patience: Duration::ZERO,
            name: name.to_owned(),
        }
    }

    /// Gives it so long to finish something when it is to end.
    pub(super) fn with_patience(mut self, patience: Duration) -> Self {
        self.patience = patience;
        self
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        drop(self.stop.take());
        let has_timed_out =
            self.ended.recv_timeout(self.patience) == Err(RecvTimeoutError::Timeout);
        if has_timed_out && !self.patience.is_zero() {
            tracing::warn!(
                task = self.name,
                "stopping before the last uploads have completed"
            );
        }
    }
}

impl Pauses {
    /// Waits for so long. `false`: it is time to end.
    pub(super) fn wait(&self, pause: Duration) -> bool {
        self.stopped.recv_timeout(pause) == Err(RecvTimeoutError::Timeout)
    }
}
