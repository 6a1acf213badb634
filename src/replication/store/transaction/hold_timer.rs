//! The limits on a transaction that holds the write lock while other writers wait.
//!
//! One policy applies to libSQL sessions and to mounts. The idle timeout limits a single pause, and
//! the hold timeout limits the sum of all pauses. Work on the database counts toward neither.
//!
//! A mount cannot see the work that SQLite does in its page cache, only that the program uses the
//! CPU. Such time counts toward the hold timeout until the program accesses the database again.

use std::mem::take;
use std::time::Duration;

use wallaby_runtime::requests::session::TransactionLimits;

/// The limit that a transaction has exceeded. The text lacks its subject, the transaction.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub enum ExceededLimit {
    /// One pause has reached this idle timeout.
    #[error(
        "was idle for {0:?} while other writers waited (--transaction-idle-timeout); keep \
         transactions short"
    )]
    Idle(Duration),
    /// The sum of the pauses has reached this hold timeout.
    #[error(
        "kept other writers waiting for {0:?} (--transaction-hold-timeout); spend less time \
         between statements, commit more often, or give its user a longer `hold_limit`"
    )]
    Hold(Duration),
}

/// Adds up the time for which the holder of the write lock has kept other writers waiting.
pub struct HoldTimer {
    idle_timeout: Duration,
    hold_timeout: Duration,
    current_pause: Duration,
    earlier_pauses: Duration,
    /// How long the holder has used the CPU since it last worked on the database.
    computing: Duration,
}

impl HoldTimer {
    /// Creates the timer for one holder. `hold_limit` is its user's own hold timeout, if any.
    pub fn new(limits: &TransactionLimits, hold_limit: Option<Duration>) -> Self {
        Self {
            idle_timeout: limits.idle_timeout,
            hold_timeout: hold_limit.unwrap_or(limits.hold_timeout.max(limits.idle_timeout)),
            current_pause: Duration::ZERO,
            earlier_pauses: Duration::ZERO,
            computing: Duration::ZERO,
        }
    }

    /// Extends the current pause by a time in which other writers have waited.
    pub fn record_pause(&mut self, time: Duration) {
        self.current_pause += time;
    }

    /// Ends the pause, because the holder has worked on the database. A mount reports its work
    /// afterwards, so up to `report_delay` at the end of the pause counts as work.
    pub fn record_work(&mut self, report_delay: Duration) {
        self.record_computing(report_delay);
        self.computing = Duration::ZERO;
    }

    /// Like [`Self::record_work`], for a holder that may have used the CPU for something else.
    pub fn record_computing(&mut self, report_delay: Duration) {
        let pause = take(&mut self.current_pause);
        self.earlier_pauses += pause.saturating_sub(report_delay);
        self.computing += pause.min(report_delay);
    }

    /// Whether the current pause has lasted for the idle timeout divided by `divisor`.
    pub(crate) fn has_paused_for_fraction(&self, divisor: u32) -> bool {
        self.current_pause >= self.idle_timeout / divisor
    }

    /// Returns how much longer the current pause may last.
    ///
    /// # Errors
    ///
    /// The holder has exceeded a limit, and must lose the lock.
    pub fn time_left(&self) -> Result<Duration, ExceededLimit> {
        let total = self.earlier_pauses + self.computing + self.current_pause;
        let idle_left = self.idle_timeout.saturating_sub(self.current_pause);
        let hold_left = self.hold_timeout.saturating_sub(total);
        if idle_left.is_zero() {
            Err(ExceededLimit::Idle(self.idle_timeout))
        } else if hold_left.is_zero() {
            Err(ExceededLimit::Hold(self.hold_timeout))
        } else {
            Ok(idle_left.min(hold_left))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const LIMITS: TransactionLimits = TransactionLimits {
        idle_timeout: Duration::from_secs(5),
        hold_timeout: Duration::from_secs(25),
        age_max: Duration::MAX,
        waiters_max: 1,
        readers_max: 1,
    };
    const HOLD: ExceededLimit = ExceededLimit::Hold(LIMITS.hold_timeout);

    /// Returns the second in which a holder that does `act` after each second loses the lock.
    fn expiry(act: impl Fn(&mut HoldTimer, u32)) -> Option<(u32, ExceededLimit)> {
        let mut timer = HoldTimer::new(&LIMITS, None);
        (1..1000).find_map(|second| {
            timer.record_pause(SECOND);
            let exceeded = timer.time_left().err();
            act(&mut timer, second);
            Some((second, exceeded?))
        })
    }

    #[test]
    fn one_pause_is_limited_by_the_idle_timeout() {
        let idle = ExceededLimit::Idle(LIMITS.idle_timeout);
        assert_eq!(expiry(|_, _| {}), Some((5, idle)));
    }

    #[test]
    fn pauses_add_up_to_the_hold_timeout() {
        for (report_delay, expected) in [(Duration::ZERO, 25), (SECOND, 32)] {
            let expired = expiry(|timer, second| {
                if second.is_multiple_of(4) {
                    timer.record_work(report_delay);
                }
            });
            assert_eq!(expired, Some((expected, HOLD)));
        }
    }

    #[test]
    fn computing_counts_only_until_the_next_work() {
        for (period, expected) in [(1, None), (24, None), (26, Some((25, HOLD)))] {
            let expired = expiry(|timer, second| {
                if second.is_multiple_of(period) {
                    timer.record_work(SECOND);
                } else {
                    timer.record_computing(SECOND);
                }
            });
            assert_eq!(expired, expected);
        }
    }

    #[test]
    fn only_the_limit_of_a_user_undercuts_the_idle_timeout() {
        let limits = TransactionLimits {
            hold_timeout: SECOND,
            ..LIMITS
        };
        let time_left = |hold_limit| HoldTimer::new(&limits, hold_limit).time_left();
        assert_eq!(time_left(None), Ok(limits.idle_timeout));
        assert_eq!(time_left(Some(2 * SECOND)), Ok(2 * SECOND));
    }
}
