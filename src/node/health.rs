//! The health checks of this node.

use std::time::Duration;

use super::running::Node;
use crate::api::checks::{Check, Problem};
use crate::api::reported::Watchdog;

impl Node {
    /// Sets or clears this node's problem for a check, from any thread. Logs once when the check
    /// starts failing and once when it recovers, so callers need not log.
    pub fn report(&self, check: Check, problem: Option<Problem>) {
        self.shell.health.reported.set(check, problem);
    }

    /// Reports `problem` whenever the returned guard has not been reset for `timeout`. Readers
    /// evaluate the deadline, so a hung thread is noticed. A check may have several watchdogs.
    pub fn watchdog(&self, check: Check, timeout: Duration, problem: Problem) -> Watchdog {
        self.shell.health.reported.watchdog(check, timeout, problem)
    }

    /// The failing checks of this node.
    pub(crate) fn problems(&self) -> Vec<(Check, Problem)> {
        self.shell.health.reported.evaluate().into_iter().collect()
    }
}
