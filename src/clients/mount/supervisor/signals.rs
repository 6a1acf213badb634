//! The signals that the mount and the keeper handle.

use std::future::poll_fn;
use std::io;
use std::task::Poll;

use tokio::signal::unix::{self, SignalKind};
use wallaby_platform::Signal;

/// The signals that the mount forwards to the command's whole process group. They stop a mount that
/// runs no command.
pub(crate) const STOP_SIGNALS: [Signal; 3] = [Signal::TERM, Signal::INT, Signal::QUIT];
/// The signals that the mount forwards only to the command's own process, because a server's
/// workers often do not handle them.
pub(crate) const CONTROL_SIGNALS: [Signal; 4] =
    [Signal::HUP, Signal::USR1, Signal::USR2, Signal::WINCH];
/// Tells the keeper to kill the command and all its descendants.
pub(crate) const KILL_ALL: Signal = Signal::ALARM;

/// The signals above, and SIGCHLD.
pub(crate) struct Signals(Vec<(Signal, unix::Signal)>);

impl Signals {
    pub(crate) fn install() -> io::Result<Self> {
        // An ignored signal gets no handler, because the command would then no longer inherit the
        // effect of `nohup`.
        let control = CONTROL_SIGNALS.into_iter();
        let control = control.filter(|signal| !wallaby_platform::ignores_signal(*signal));
        let mut streams = Vec::new();
        for signal in control.chain(STOP_SIGNALS).chain([KILL_ALL, Signal::CHILD]) {
            streams.push((signal, unix::signal(SignalKind::from_raw(signal.as_raw()))?));
        }
        Ok(Self(streams))
    }

    pub(crate) async fn next(&mut self) -> Signal {
        poll_fn(|context| {
            for (signal, stream) in &mut self.0 {
                if stream.poll_recv(context).is_ready() {
                    return Poll::Ready(*signal);
                }
            }
            Poll::Pending
        })
        .await
    }

    /// Waits for a stop signal. Other signals are discarded, so that a reload that is sent to every
    /// host leaves the standbys running.
    pub(crate) async fn stop_requested(&mut self) {
        while !STOP_SIGNALS.contains(&self.next().await) {}
    }
}
