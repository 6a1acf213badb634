//! The flags of `wallaby serve` that limit interactive transactions.

use std::time::Duration;

use wallaby_runtime::requests::session::TransactionLimits;

use crate::cli::config_error::{ConfigError, check_duration, check_range};
use crate::cli::flag_values::parse_duration;

/// The limits on transactions that span requests.
#[derive(clap::Args)]
pub(crate) struct TransactionFlags {
    /// Longest pause between two requests of a transaction that holds the write lock while other
    /// writers wait. It is then rolled back.
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = parse_duration)]
    transaction_idle_timeout: Duration,
    /// Total time that such a transaction may pause while other writers wait, also on a mount.
    /// `hold_limit` in the users file overrides it.
    #[arg(long, value_name = "DURATION", default_value = "25s", value_parser = parse_duration)]
    transaction_hold_timeout: Duration,
    /// Maximum age of a transaction or a cursor. An older transaction is rolled back.
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = parse_duration)]
    transaction_timeout: Duration,
    /// Maximum number of transactions that wait for the write lock, and of those that wait for a
    /// read connection. Further ones fail with a busy error.
    #[arg(long, value_name = "N", default_value_t = 1024)]
    transaction_max_waiters: usize,
    /// Maximum number of read-only transactions and cursors on this node, each of which has its own
    /// database connection. Further ones wait.
    #[arg(long, value_name = "N", default_value_t = 64)]
    transaction_max_readers: usize,
}

impl TransactionFlags {
    /// Checks the range of each value.
    pub(crate) fn limits(&self) -> Result<TransactionLimits, ConfigError> {
        for (flag, timeout) in [
            ("transaction-idle-timeout", self.transaction_idle_timeout),
            ("transaction-hold-timeout", self.transaction_hold_timeout),
            ("transaction-timeout", self.transaction_timeout),
        ] {
            check_duration(flag, timeout, TIMEOUT_MIN..=TIMEOUT_MAX)?;
        }
        let waiters = self.transaction_max_waiters;
        let readers = self.transaction_max_readers;
        check_range("transaction-max-waiters", waiters as u64, 1, 1 << 20)?;
        check_range("transaction-max-readers", readers as u64, 1, 4096)?;
        Ok(TransactionLimits {
            idle_timeout: self.transaction_idle_timeout,
            hold_timeout: self.transaction_hold_timeout,
            age_max: self.transaction_timeout,
            waiters_max: waiters,
            readers_max: readers,
        })
    }
}

const TIMEOUT_MIN: Duration = Duration::from_millis(10);
const TIMEOUT_MAX: Duration = Duration::from_secs(7 * 86_400);
