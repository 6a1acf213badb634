//! The flags of `wallaby serve` for change data capture.

use wallaby_http::encoding::duration;
use wallaby_ops::WebhookOptions;
use wallaby_runtime::requests::changes::{ChangeOptions, Retention};

use crate::cli::config_error::{ConfigError, check_range};
use crate::cli::flag_values::{parse_long_duration, parse_size};

/// The webhook, and the log that is retained for consumers of changes.
#[derive(clap::Args)]
pub(crate) struct CdcFlags {
    /// Deliver row changes to a webhook: a URL, `stdout`, or a configuration file in rqlite's
    /// format. Turns change capture on. Must be the same on every voter.
    #[arg(long, value_name = "URL|FILE")]
    cdc_config: Option<String>,
    /// How long changes are retained for consumers of /db/changes, such as 90m or 7d, within
    /// --cdc-max-backlog. A size, such as 512MiB, retains that much Raft log regardless of its age.
    #[arg(long, value_name = "DURATION|SIZE", default_value = "24h",
        value_parser = parse_retention)]
    cdc_retention: Retention,
    /// Maximum amount of Raft log retained by time, for a webhook, or for an open feed that is
    /// behind. Beyond this, consumers get status 410, and the webhook's receiver a reset message
    /// (default: 1GiB plus twice the size of the database).
    #[arg(long, value_name = "SIZE", value_parser = parse_size::<u64>)]
    cdc_max_backlog: Option<u64>,
}

/// The value of `--cdc-retention` is invalid.
#[derive(Debug, thiserror::Error)]
#[error("`{0}` is neither a duration such as 90m, 24h or 7d, nor a size of at least 1MiB")]
struct RetentionError(String);

/// Tries a duration first, so that `90m` is minutes and not megabytes.
fn parse_retention(text: &str) -> Result<Retention, RetentionError> {
    match parse_long_duration(text) {
        Ok(age) if age.is_zero() => Ok(Retention::Bytes(0)),
        Ok(age) => Ok(Retention::Time(age)),
        Err(_) => parse_size(text)
            .ok()
            // A small number is a duration without its unit.
            .filter(|bytes| *bytes >= 1 << 20)
            .map(Retention::Bytes)
            .ok_or_else(|| RetentionError(text.to_owned())),
    }
}

impl CdcFlags {
    /// Checks the ranges, and returns the node's options.
    pub(crate) fn options(&self) -> Result<ChangeOptions, ConfigError> {
        if let Retention::Bytes(bytes) = self.cdc_retention {
            check_range("cdc-retention", bytes, 0, 1 << 40)?;
        }
        if let Some(bytes) = self.cdc_max_backlog {
            check_range("cdc-max-backlog", bytes, 1 << 20, 1 << 40)?;
        }
        Ok(ChangeOptions {
            has_webhook: self.config().is_some(),
            retention: self.cdc_retention,
            backlog_bytes_max: self.cdc_max_backlog,
        })
    }

    /// Parses `--cdc-config`, and reads the files that it names.
    pub(crate) fn webhook(&self, is_voter: bool) -> Result<Option<WebhookOptions>, ConfigError> {
        if self.config().is_some() && !is_voter {
            let rule = "CDC cannot be enabled on non-voting nodes";
            return Err(ConfigError::Conflict(rule));
        }
        let parse = |flag| WebhookOptions::parse(flag, duration::parse);
        let parsed = self.config().map(parse).transpose();
        parsed.map_err(|source| ConfigError::invalid("cdc-config", source))
    }

    fn config(&self) -> Option<&str> {
        self.cdc_config.as_deref().filter(|flag| !flag.is_empty())
    }
}
