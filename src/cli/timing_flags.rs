//! The interval, timeout and retry flags of `wallaby serve`. The names are rqlited's, and so are
//! the defaults unless the help text says otherwise.

use std::time::Duration;
use wallaby_client::switch;

use tracing::level_filters::LevelFilter;
use wallaby_ops::MaintenanceOptions;

use crate::cli::config_error::{ConfigError, ValueError, check_range};
use crate::cli::flag_values::parse_duration;

/// Intervals, timeouts and retry counts.
#[derive(clap::Args)]
pub(crate) struct TimingFlags {
    /// Number of log entries that triggers a checkpoint, after which the log can be purged; 0
    /// disables this trigger.
    #[arg(long, value_name = "N", default_value_t = 8192)]
    pub(crate) raft_snap: u64,
    /// Interval between checks of the --raft-snap threshold.
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = parse_duration)]
    pub(crate) raft_snap_int: Duration,
    /// Log level of the Raft library: ERROR, WARN, INFO or DEBUG (default: ERROR, because WARN logs
    /// every heartbeat to a stopped node).
    #[arg(long, value_name = "LEVEL")]
    pub(crate) raft_log_level: Option<String>,
    /// Transfer leadership before shutting down.
    #[arg(long, num_args = 0..=1, require_equals = true, default_value = "true",
        default_missing_value = "true", value_parser = switch, value_name = "BOOL")]
    pub(crate) raft_shutdown_stepdown: bool,
    /// Number of attempts to join a cluster before a new node gives up.
    #[arg(long, value_name = "N", default_value_t = 5)]
    pub(crate) join_attempts: u32,
    /// Time allowed for each join attempt.
    #[arg(long, value_name = "DURATION", default_value = "3s", value_parser = parse_duration)]
    pub(crate) join_interval: Duration,
    /// Timeout for finding the number of nodes in --bootstrap-expect.
    #[arg(long, value_name = "DURATION", default_value = "120s", value_parser = parse_duration)]
    pub(crate) bootstrap_expect_timeout: Duration,
    /// Interval between automatic VACUUMs on the leader; 0 disables them.
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = parse_duration)]
    pub(crate) auto_vacuum_int: Duration,
    /// Interval between automatic runs of PRAGMA optimize on the leader; 0 disables them.
    #[arg(long, value_name = "DURATION", default_value = "24h", value_parser = parse_duration)]
    pub(crate) auto_optimize_int: Duration,
}

impl TimingFlags {
    /// Checks the range of each value.
    pub(crate) fn check(&self) -> Result<(), ConfigError> {
        check_range("join-attempts", self.join_attempts.into(), 1, ATTEMPTS_MAX)?;
        for (flag, interval) in [
            ("raft-snap-int", self.raft_snap_int),
            ("join-interval", self.join_interval),
            ("bootstrap-expect-timeout", self.bootstrap_expect_timeout),
        ] {
            if interval < INTERVAL_MIN {
                return Err(ConfigError::invalid(
                    flag,
                    ValueError::TooShort(INTERVAL_MIN),
                ));
            }
        }
        for (flag, interval) in [
            ("auto-vacuum-int", self.auto_vacuum_int),
            ("auto-optimize-int", self.auto_optimize_int),
        ] {
            if !interval.is_zero() && interval < MAINTENANCE_INTERVAL_MIN {
                let source = ValueError::TooShortUnlessZero(MAINTENANCE_INTERVAL_MIN);
                return Err(ConfigError::invalid(flag, source));
            }
        }
        self.raft_log_level().map(drop)
    }

    /// Parses `--raft-log-level`.
    pub(crate) fn raft_log_level(&self) -> Result<LevelFilter, ConfigError> {
        let Some(name) = &self.raft_log_level else {
            return Ok(LevelFilter::ERROR);
        };
        match name.to_ascii_uppercase().as_str() {
            "ERROR" => Ok(LevelFilter::ERROR),
            "WARN" => Ok(LevelFilter::WARN),
            "INFO" => Ok(LevelFilter::INFO),
            "DEBUG" => Ok(LevelFilter::DEBUG),
            _ => Err(ConfigError::not_one_of(
                "raft-log-level",
                name,
                "ERROR, WARN, INFO, DEBUG",
            )),
        }
    }

    /// How long a new node tries to bootstrap or join a cluster.
    pub(crate) fn bootstrap_timeout(&self, bootstrap_expect: u64) -> Duration {
        if bootstrap_expect > 0 {
            self.bootstrap_expect_timeout
        } else {
            self.join_interval.saturating_mul(self.join_attempts)
        }
    }

    /// The schedule of automatic `VACUUM` and `PRAGMA optimize`.
    pub(crate) fn maintenance(&self) -> MaintenanceOptions {
        let unless_zero = |interval: Duration| (!interval.is_zero()).then_some(interval);
        MaintenanceOptions {
            vacuum: unless_zero(self.auto_vacuum_int),
            optimize: unless_zero(self.auto_optimize_int),
        }
    }
}

const ATTEMPTS_MAX: u64 = 1_000_000;
/// Shorter intervals would only add load.
const INTERVAL_MIN: Duration = Duration::from_millis(10);
/// Both tasks can read the whole database, and VACUUM also rewrites it.
const MAINTENANCE_INTERVAL_MIN: Duration = Duration::from_millis(100);
