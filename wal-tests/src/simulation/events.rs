//! The timestamped event log of a run. Runs with the same seed produce the same log.

use std::fmt::Write as _;
use std::sync::{Mutex, PoisonError};

use super::threads;

/// The event log.
#[derive(Default)]
pub struct Events(Mutex<Log>);

#[derive(Default)]
struct Log {
    lines: Vec<String>,
    violations: Vec<String>,
    prints: bool,
}

impl Events {
    /// Creates a log. If `prints` is set, each event is also printed when it is recorded.
    #[must_use]
    pub fn printed(prints: bool) -> Self {
        Self(Mutex::new(Log {
            prints,
            ..Log::default()
        }))
    }

    /// Records an event.
    pub fn record(&self, what: &str) {
        let mut line = String::new();
        let seconds = threads::elapsed().as_secs_f64();
        write!(line, "{seconds:12.6} {what}").expect("writing to a string");
        let mut log = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if log.prints {
            println!("{line}");
        }
        log.lines.push(line);
    }

    /// Records an invariant violation.
    pub fn violation(&self, what: &str) {
        self.record(&format!("VIOLATION: {what}"));
        let mut log = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        log.violations.push(what.to_owned());
    }

    /// All violations recorded so far.
    #[must_use]
    pub fn violations(&self) -> Vec<String> {
        let log = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        log.violations.clone()
    }

    /// The complete log as text.
    #[must_use]
    pub fn text(&self) -> String {
        let log = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let mut text = log.lines.join("\n");
        text.push('\n');
        text
    }
}
