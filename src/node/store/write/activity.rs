//! What the write queue and its running batch are doing, for the health checks.

use std::time::Instant;

use super::WriteQueue;
use crate::api::idempotency_key::IdempotencyKey;
use sql::CancelToken;

/// The state of the write queue at one moment.
pub(crate) struct Activity {
    /// Since when the oldest write has been waiting for another. A write counts even if its client
    /// has given up, or else impatient clients would hide a writer that is stuck.
    pub(crate) waiting_since: Option<Instant>,
    /// Whether a batch is executing or committing.
    pub(crate) has_batch: bool,
    pub(crate) executing: Option<Executing>,
}

/// The request whose statements are running.
pub(crate) struct Executing {
    /// When its batch started.
    pub(crate) since: Instant,
    pub(crate) cancel_token: CancelToken,
    pub(crate) key: Option<IdempotencyKey>,
}

impl WriteQueue {
    pub(crate) fn activity(&self) -> Activity {
        let state = self.state.lock();
        let queued = [
            state.writes.front().map(|write| write.since),
            state.begins.front().map(|(.., since)| *since),
        ];
        let running = state.running.clone();
        drop(state);
        let mut activity = Activity {
            waiting_since: queued.into_iter().flatten().min(),
            has_batch: running.is_some(),
            executing: None,
        };
        let Some((since, waiters)) = running else {
            return activity;
        };
        let (cancel_tokens, keys) = (waiters.cancel_tokens(), waiters.keys());
        let mut requests = cancel_tokens.iter().zip(keys);
        if let Some((cancel_token, key)) =
            requests.find(|(it, _)| it.has_started() && !it.is_uncancellable())
        {
            if cancel_tokens
                .iter()
                .any(|other| !other.is_same(cancel_token))
            {
                activity.waiting_since =
                    Some(activity.waiting_since.map_or(since, |it| it.min(since)));
            }
            activity.executing = Some(Executing {
                since,
                cancel_token: cancel_token.clone(),
                key,
            });
        }
        activity
    }
}
