//! Progress lines for output that goes to a file or a pipe.

use std::io::{self, IsTerminal as _, Write as _};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

/// Runs `work`, and prints `state` periodically meanwhile unless the output is a terminal.
pub fn during<T>(state: impl Fn() -> String + Send, work: impl FnOnce() -> T) -> T {
    if io::stdout().is_terminal() {
        return work();
    }
    let started = Instant::now();
    thread::scope(|scope| {
        let (_working, ended) = mpsc::channel::<()>();
        scope.spawn(move || {
            while ended.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let (state, seconds) = (state(), started.elapsed().as_secs());
                // Closed output must not end the work.
                drop(writeln!(io::stdout(), "== after {seconds} s: {state}"));
            }
        });
        work()
    })
}

const INTERVAL: Duration = Duration::from_secs(20);
