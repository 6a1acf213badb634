//! The state that the webhook's tasks share, its counters, and the `cdc_delivery` health check.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use wallaby_replica::Database;
use wallaby_runtime::health::checks::{Check, Problem};
use wallaby_runtime::requests::changes::ChangeStatus;
use wallaby_runtime::status::counters::Counters;

use super::config::WebhookOptions;

wallaby_runtime::counted! {
    /// The counters of the webhook. rqlite has all of them except `gaps`.
    pub(super) enum Counter {
        /// Webhook requests that the receiver accepted.
        Delivered = ("cdc.service", "num_events_tx_ok"),
        /// Webhook requests that failed.
        Failed = ("cdc.service", "num_events_tx_failed"),
        /// Webhook requests that were repeated after a failure.
        Retries = ("cdc.service", "retries"),
        /// Total bytes of webhook requests, including failed ones.
        Bytes = ("cdc.service", "num_bytes_tx"),
        /// Messages put into webhook requests; each holds the changes of one commit.
        Messages = ("cdc.service", "batcher_writes"),
        /// Row changes put into webhook requests.
        Events = ("cdc.service", "batcher_events_write"),
        /// Webhook batches that were dropped after `transmit_max_retries` failed requests.
        Dropped = ("cdc.service", "dropped_failed_to_send"),
        /// Times that undelivered changes were no longer in the log.
        Gaps = ("cdc.service", "gaps"),
    }
}

/// What the webhook's tasks and its handle share.
pub(super) struct WebhookState {
    pub(super) database: Database,
    pub(super) node_id: String,
    pub(super) options: WebhookOptions,
    pub(super) counters: Counters<Counter>,
    pub(super) progress: Mutex<Progress>,
    /// The last loss of changes, and when it happened. It outlives this node's leadership.
    pub(super) loss: Mutex<Option<(Instant, String)>>,
}

/// The progress of delivery since this node became the leader.
#[derive(Clone, Default)]
pub(super) struct Progress {
    /// The receiver has accepted everything that it must be told about the log up to this index.
    pub(super) delivered_index: u64,
    /// The index of the last message that the receiver accepted.
    pub(super) sent_index: u64,
    /// When the current request was first attempted, or when reading the log began to fail.
    pub(super) blocked_since: Option<Instant>,
    /// Why delivery is blocked.
    pub(super) failure: Option<Problem>,
    /// The time of the commit that delivery has reached, or `None` if it has caught up.
    pub(super) reached_time_us: Option<u64>,
}

impl WebhookState {
    /// Records why delivery is blocked, and logs it unless it is already known.
    pub(super) fn fail(&self, problem: Problem) {
        let is_known = self.progress.lock().failure.as_ref() == Some(&problem);
        if !is_known {
            tracing::warn!(cause = problem.cause, "webhook delivery failed");
        }
        let mut progress = self.progress.lock();
        progress.blocked_since.get_or_insert_with(Instant::now);
        progress.failure = Some(problem);
    }

    /// Records that delivery is no longer blocked.
    pub(super) fn recover(&self) {
        let mut progress = self.progress.lock();
        progress.blocked_since = None;
        progress.failure = None;
    }

    /// Counts, logs and reports that changes will never be delivered.
    pub(super) fn lose(&self, counter: Counter, cause: String) {
        tracing::error!(cause, "the webhook's receiver has missed changes");
        *self.loss.lock() = Some((Instant::now(), cause));
        self.counters.count(counter);
    }

    /// Keeps the health check up to date.
    pub(super) async fn monitor(&self) {
        // The acknowledged index, and since when later commits have waited for it to advance.
        let mut waiting = (None, Instant::now());
        let mut last_commit = (0, Instant::now());
        loop {
            sleep(CHECK_INTERVAL).await;
            let Ok(status) = self.database.monitor().change_status() else {
                continue;
            };
            let acknowledged = status.acknowledged_index;
            if status.commit_index != last_commit.0 {
                last_commit = (status.commit_index, Instant::now());
            }
            let is_idle = match acknowledged {
                // The last commit of an idle cluster is the acknowledgement itself.
                Some(index) => status.commit_index <= index + 1,
                // With an archive, the webhook starts only at the next write.
                None => last_commit.1.elapsed() >= SLOW - CHECK_INTERVAL,
            };
            let is_leader = self.database.is_leader();
            if is_idle
                || is_leader
                || acknowledged != waiting.0
                || self.database.monitor().leader().is_none()
            {
                waiting = (acknowledged, Instant::now());
            }
            let problems = [
                self.blocked(),
                self.lost(),
                Self::backlog(&status),
                self.lag(),
                self.unacknowledged(waiting.1.elapsed()),
            ];
            // Of equally severe problems, the first wins.
            let problems = problems.into_iter().flatten().rev();
            let worst = problems.max_by_key(|problem| problem.severity);
            self.database.monitor().report(Check::ChangeDelivery, worst);
        }
    }

    fn blocked(&self) -> Option<Problem> {
        let progress = self.progress.lock().clone();
        let elapsed = progress.blocked_since?.elapsed();
        let problem = progress.failure.or_else(|| {
            let sink = self.options.sink_name();
            let cause = format!("A webhook request to {sink} has taken over {SLOW:?}.");
            (elapsed >= SLOW).then(|| Problem::warning(cause, RECEIVER_REMEDY))
        })?;
        if elapsed < OUTAGE {
            return Some(problem);
        }
        Some(Problem::critical(problem.cause, problem.remedy))
    }

    fn lost(&self) -> Option<Problem> {
        let (at, cause) = self.loss.lock().clone()?;
        let remedy = "The receiver is sent a reset message. Resynchronize it from a backup; see \
                      `wallaby help webhook`. Then restart this node, or wait for an hour.";
        (at.elapsed() < LOSS_REPORTED).then(|| Problem::critical(cause, remedy))
    }

    fn backlog(status: &ChangeStatus) -> Option<Problem> {
        let backlog = status.backlog;
        let max = status.backlog_max;
        if !backlog.exceeds(max.half()) {
            return None;
        }
        let cause =
            format!("The webhook's backlog is {backlog}, and changes beyond {max} may be lost.");
        let remedy = "Check the receiver and the leader's --cdc-config. Raise --cdc-max-backlog \
                      for more bytes, or --memory-limit for more entries.";
        let problem = if backlog.exceeds(max) {
            Problem::critical
        } else {
            Problem::warning
        };
        Some(problem(cause, remedy))
    }

    fn lag(&self) -> Option<Problem> {
        let time_us = self.progress.lock().reached_time_us?;
        let lag = Duration::from_micros(now_us().saturating_sub(time_us));
        let cause = format!("The webhook is {} s behind the database.", lag.as_secs());
        let remedy = "Make the receiver faster, or raise max_batch_size in --cdc-config.";
        (lag >= SLOW + self.options.batch_delay_max).then(|| Problem::warning(cause, remedy))
    }

    /// Detects a leader that does not deliver. Such a leader may not run this check itself.
    fn unacknowledged(&self, waited: Duration) -> Option<Problem> {
        let limit = SLOW + self.options.batch_delay_max + self.options.acknowledge_interval;
        let cause = format!(
            "The leader has delivered no changes for {} s.",
            waited.as_secs()
        );
        let remedy = "Start every voter with the same --cdc-config, and check the receiver.";
        (waited >= limit).then(|| Problem::warning(cause, remedy))
    }
}

/// The Unix time in microseconds.
pub(super) fn now_us() -> u64 {
    let elapsed = SystemTime::now().duration_since(UNIX_EPOCH);
    u64::try_from(elapsed.unwrap_or_default().as_micros()).unwrap_or(u64::MAX)
}

pub(super) const RECEIVER_REMEDY: &str =
    "Check that the receiver in --cdc-config is running, and that it responds with 200 or 202.";
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A delay of this length is a warning.
const SLOW: Duration = Duration::from_secs(30);
/// A failure of this length is critical.
const OUTAGE: Duration = Duration::from_secs(300);
const LOSS_REPORTED: Duration = Duration::from_secs(3600);
