//! Counts the client requests that succeed, and those that fail through no fault of the client.
//!
//! Every error is the server's fault unless it is known to be the client's, so that a new cause of
//! failure is counted without being listed here. SQL errors are the exception: a statement can fail
//! in countless ways, and only SQLite's errors about resources are the server's fault.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::counted;
use crate::requests::active_requests::{self, Execution};
use crate::requests::{RequestError, SqlResponse, WriteSummary};
use crate::status::counters::{Count, Counters};
use wallaby_sql::{ErrorCode, StepError};

counted! {
    /// The outcomes of requests.
    enum OutcomeCounter {
        /// Read requests that were served, including those with an error of the client.
        ReadsServed = ("requests", "reads_served"),
        /// Read requests that failed through no fault of the client.
        ReadsFailed = ("requests", "reads_failed"),
        /// Write requests that were served, including those with an error of the client.
        WritesServed = ("requests", "writes_served"),
        /// Write requests that failed through no fault of the client.
        WritesFailed = ("requests", "writes_failed"),
    }
}

/// Reads and writes are counted apart, so that many reads cannot hide a few failing writes.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum RequestClass {
    /// A request that only reads.
    Read,
    /// A request that may write.
    Write,
}

/// The outcomes of the requests that clients have sent to this node.
#[derive(Debug, Default)]
pub struct Outcomes {
    counters: Counters<OutcomeCounter>,
    /// The latest error of each class.
    errors: [Mutex<String>; 2],
}

/// The numbers of requests of one class.
#[derive(Clone, Copy, Debug, Default)]
pub struct Tally {
    /// The number of requests that the node has served.
    pub served: u64,
    /// The number of requests that failed through no fault of their client.
    pub failed: u64,
}

impl Outcomes {
    /// Counts a request that the server rejected before it reached the node. Operators see `error`.
    pub fn record_failure(&self, class: RequestClass, error: &str) {
        *self.errors[class as usize].lock() = error.chars().take(ERROR_CHARS_MAX).collect();
        self.counters.count(class.counters().1);
    }

    /// The current values of the counters.
    #[must_use]
    pub fn counts(&self) -> Vec<Count> {
        self.counters.all()
    }

    /// The numbers of requests since the node started.
    pub fn tally(&self, class: RequestClass) -> Tally {
        let (served, failed) = class.counters();
        Tally {
            served: self.counters.get(served),
            failed: self.counters.get(failed),
        }
    }

    /// The message of the latest failure in `class`.
    pub fn last_error(&self, class: RequestClass) -> String {
        self.errors[class as usize].lock().clone()
    }

    /// Starts to observe a request that has this timeout.
    pub fn begin(&self, class: RequestClass, timeout: Duration) -> Attempt<'_> {
        let mut attempt = Attempt {
            outcomes: self,
            class: RequestClass::Read,
            started: Instant::now(),
            timeout,
            is_pending: true,
            may_wait: false,
        };
        if class == RequestClass::Write {
            attempt.mark_as_write();
        }
        attempt
    }
}

impl RequestClass {
    const fn counters(self) -> (OutcomeCounter, OutcomeCounter) {
        match self {
            Self::Read => (OutcomeCounter::ReadsServed, OutcomeCounter::ReadsFailed),
            Self::Write => (OutcomeCounter::WritesServed, OutcomeCounter::WritesFailed),
        }
    }
}

/// A request whose outcome is not known yet. Dropping it means that the client has given up.
pub struct Attempt<'a> {
    outcomes: &'a Outcomes,
    class: RequestClass,
    started: Instant,
    timeout: Duration,
    is_pending: bool,
    /// Whether the client has asked to wait for a log index, which may never be reached.
    pub may_wait: bool,
}

impl Attempt<'_> {
    /// Counts the request as a write.
    pub fn mark_as_write(&mut self) {
        self.class = RequestClass::Write;
        active_requests::set_writing_since(Some(self.started));
    }

    /// Whether the request counts as a read or as a write.
    pub const fn class(&self) -> RequestClass {
        self.class
    }

    /// Counts the result of a program.
    pub fn finish(self, result: &Result<SqlResponse, RequestError>) {
        match result {
            Ok(response) => self.end(first_fault(response.reply.errors())),
            Err(error) => self.fail(error),
        }
    }

    /// Counts a batch of queued writes as one request.
    pub fn finish_all(
        self,
        result: &Result<Vec<Result<WriteSummary, RequestError>>, RequestError>,
    ) {
        let summaries = match result {
            Ok(summaries) => summaries,
            Err(error) => return self.fail(error),
        };
        if let Some(error) = summaries.iter().find_map(|summary| summary.as_ref().err()) {
            return self.fail(error);
        }
        self.end(first_fault(
            summaries
                .iter()
                .flatten()
                .flat_map(|summary| &summary.error),
        ));
    }

    /// Counts a request that failed as a whole.
    pub fn fail(self, error: &RequestError) {
        use RequestError as Error;
        let has_timed_out = self.started.elapsed() + TIMEOUT_ROUNDING >= self.timeout;
        let is_server_fault = match error {
            Error::InvalidInput(_)
            | Error::KeyReused
            | Error::NotPermitted(_)
            // A full queue rejects the client that holds the most of it.
            | Error::Overloaded(_)
            | Error::ReplyNotCached(_)
            | Error::TooLarge(_) => false,
            Error::NotCommitted(_) | Error::TimedOut(_) if has_timed_out => self.was_kept_waiting(),
            _ => !has_timed_out || self.timeout >= WAIT_MIN,
        };
        if is_server_fault {
            self.end(Some(&error.to_string()));
        } else {
            self.skip();
        }
    }

    /// Counts the request as failed with this error of the server, or else as served.
    pub fn end(self, error: Option<&str>) {
        match error {
            Some(error) => self.outcomes.record_failure(self.class, error),
            None => self.outcomes.counters.count(self.class.counters().0),
        }
        self.skip();
    }

    /// Ends a request whose outcome says nothing about the server.
    pub fn skip(mut self) {
        self.is_pending = false;
    }

    /// Whether a request that ran out of time was waiting for the server, and not running its own
    /// statements. That is unknown for a forwarded request, but reads rarely wait and writes often.
    fn was_kept_waiting(&self) -> bool {
        let is_waiting = match active_requests::execution() {
            Execution::Running => false,
            Execution::Waiting => true,
            Execution::Unknown => self.class == RequestClass::Write,
        };
        is_waiting && !self.may_wait && self.started.elapsed() >= WAIT_MIN
    }
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        if self.is_pending && self.was_kept_waiting() {
            let error = format!("the client gave up after {:.1?}", self.started.elapsed());
            self.outcomes.record_failure(self.class, &error);
        }
        if self.class == RequestClass::Write {
            active_requests::set_writing_since(None);
        }
    }
}

/// The message of the first error that is no fault of the client.
pub fn first_fault<'a>(mut errors: impl Iterator<Item = &'a StepError>) -> Option<&'a str> {
    let is_unavailable = |code| matches!(code, ErrorCode::BUSY | ErrorCode::OutcomeUnknown);
    let fault = errors.find(|error| is_unavailable(error.code) || error.is_resource_error());
    fault.map(|error| error.message.as_str())
}

/// A client that waits less cannot expect a response.
const WAIT_MIN: Duration = Duration::from_millis(200);
/// The leader receives the timeout in whole milliseconds.
const TIMEOUT_ROUNDING: Duration = Duration::from_millis(2);
const ERROR_CHARS_MAX: usize = 400;
