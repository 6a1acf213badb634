//! Rate-limited logging of rejected connections.
//!
//! A misconfigured node retries indefinitely and an attacker can use many addresses, so repeated
//! messages are suppressed and the overall rate is capped.

use std::collections::HashMap;
use std::time::Instant;

use parking_lot::Mutex;

use super::limits::{
    REJECTION_LOG_BURST, REJECTION_LOG_ENTRIES_MAX, REJECTION_LOG_INTERVAL, REJECTION_LOG_REPEAT,
};

/// A deduplicating, rate-limited logger.
#[derive(Default)]
pub(super) struct RejectionLog(Mutex<RateLimit>);

#[derive(Default)]
struct RateLimit {
    /// The time at which all messages so far would have been logged at the steady rate (the
    /// theoretical arrival time of a leaky bucket).
    next_allowed: Option<Instant>,
    /// When each pair of address and reason was last logged.
    recent: HashMap<(String, String), Instant>,
}

impl RejectionLog {
    /// Logs a rejected connection unless the message is a recent duplicate or over the rate limit.
    pub(super) fn log_rejection(&self, addr: &str, reason: &str) {
        if self.should_log(addr, reason, Instant::now()) {
            tracing::warn!(addr, reason, "peer connection rejected");
        }
    }

    fn should_log(&self, addr: &str, reason: &str, now: Instant) -> bool {
        let mut state = self.0.lock();
        let since = |logged_at: Instant| now.saturating_duration_since(logged_at);
        let begin = state.next_allowed.map_or(now, |until| until.max(now));
        if begin.saturating_duration_since(now) >= REJECTION_LOG_INTERVAL * REJECTION_LOG_BURST {
            return false;
        }
        let key = (addr.to_owned(), reason.to_owned());
        state
            .recent
            .retain(|_, logged_at| since(*logged_at) < REJECTION_LOG_REPEAT);
        if state.recent.contains_key(&key) {
            return false;
        }
        // Clearing the table only causes some messages to be repeated early.
        if state.recent.len() >= REJECTION_LOG_ENTRIES_MAX {
            state.recent.clear();
        }
        state.recent.insert(key, now);
        state.next_allowed = Some(begin + REJECTION_LOG_INTERVAL);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_deduplicated_and_rate_limited() {
        let rejection_log = RejectionLog::default();
        let begin = Instant::now();
        assert!(rejection_log.should_log("a", "key", begin));
        assert!(!rejection_log.should_log("a", "key", begin));
        assert!(rejection_log.should_log("a", "expired", begin));
        for other in 2..REJECTION_LOG_BURST {
            assert!(rejection_log.should_log(&other.to_string(), "key", begin));
        }
        assert!(!rejection_log.should_log("b", "key", begin));
        let later = begin + REJECTION_LOG_INTERVAL;
        assert!(rejection_log.should_log("b", "key", later));
        assert!(!rejection_log.should_log("c", "key", later));
        assert!(rejection_log.should_log("a", "key", begin + REJECTION_LOG_REPEAT));
    }

    #[test]
    fn deduplication_table_is_bounded() {
        let rejection_log = RejectionLog::default();
        let mut now = Instant::now();
        for peer in 0..10 * REJECTION_LOG_ENTRIES_MAX {
            now += REJECTION_LOG_INTERVAL;
            assert!(rejection_log.should_log(&peer.to_string(), "key", now));
            assert!(rejection_log.0.lock().recent.len() <= REJECTION_LOG_ENTRIES_MAX);
        }
    }
}
