//! Problems that background tasks report, directly or by missing a watchdog's deadline.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::health::checks::{Check, Problem, Severity};

/// The problems reported on this node.
#[derive(Default)]
pub struct Reported(Mutex<State>);

#[derive(Default)]
struct State {
    problems: BTreeMap<Check, Problem>,
    /// The checks that have run, each with whether its result would also hold on a leader.
    evaluated: BTreeMap<Check, bool>,
    timers: Vec<Weak<Timer>>,
    /// The checks that were last logged as failing.
    logged: BTreeMap<Check, Severity>,
}

/// Reports a problem whenever it has not been reset within its timeout, until it is dropped.
#[derive(Debug)]
#[must_use = "a watchdog stops when it is dropped"]
pub struct Watchdog(Arc<Timer>);

#[derive(Debug)]
struct Timer {
    check: Check,
    problem: Problem,
    timeout: Duration,
    reset_at: Mutex<Instant>,
}

impl Watchdog {
    /// Records progress, which restarts the timeout.
    pub fn reset(&self) {
        *self.0.reset_at.lock() = Instant::now();
    }
}

impl Reported {
    /// Sets or clears the problem of a check.
    pub fn set(&self, check: Check, problem: Option<Problem>) {
        self.record(check, problem, true);
    }

    /// Like [`Self::set`], but the check is pending again if this node becomes the leader.
    pub fn set_as_follower(&self, check: Check, problem: Option<Problem>) {
        self.record(check, problem, false);
    }

    fn record(&self, check: Check, problem: Option<Problem>, holds_on_leader: bool) {
        let mut state = self.0.lock();
        state.evaluated.insert(check, holds_on_leader);
        match problem {
            Some(problem) => state.problems.insert(check, problem),
            None => state.problems.remove(&check),
        };
        drop(state);
        self.evaluate();
    }

    /// Whether a check has no result yet that holds on a leader, or on another node.
    pub fn is_pending(&self, check: Check, on_leader: bool) -> bool {
        let holds_on_leader = self.0.lock().evaluated.get(&check).copied();
        holds_on_leader.is_none_or(|holds| on_leader && !holds)
    }

    /// Starts a watchdog.
    pub fn watchdog(&self, check: Check, timeout: Duration, problem: Problem) -> Watchdog {
        let timer = Arc::new(Timer {
            check,
            problem,
            timeout,
            reset_at: Mutex::new(Instant::now()),
        });
        self.0.lock().timers.push(Arc::downgrade(&timer));
        Watchdog(timer)
    }

    /// Returns the most severe problem of each failing check, and logs changes since the last call.
    /// At equal severity a reported problem wins over a watchdog's, because it is more specific.
    pub fn evaluate(&self) -> BTreeMap<Check, Problem> {
        let mut state = self.0.lock();
        state.timers.retain(|timer| timer.strong_count() > 0);
        let mut failing = state.problems.clone();
        for timer in state.timers.iter().filter_map(Weak::upgrade) {
            let known = failing.get(&timer.check).map(|problem| problem.severity);
            let has_expired = timer.reset_at.lock().elapsed() >= timer.timeout;
            if has_expired && known < Some(timer.problem.severity) {
                failing.insert(timer.check, timer.problem.clone());
            }
        }
        for (check, problem) in &failing {
            if state.logged.insert(*check, problem.severity) < Some(problem.severity) {
                tracing::warn!(
                    check = check.name(),
                    severity = problem.severity.name(),
                    cause = problem.cause,
                    remedy = problem.remedy,
                    "health check failed"
                );
            }
        }
        state.logged.retain(|check, _| {
            let is_failing = failing.contains_key(check);
            if !is_failing {
                tracing::info!(check = check.name(), "health check recovered");
            }
            is_failing
        });
        failing
    }
}
