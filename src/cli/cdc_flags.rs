//! The flags of `wallaby serve` for change data capture.

use node::ChangeOptions;
use ops::WebhookOptions;
use wallaby_http::encoding::duration;

use crate::cli::config_error::{ConfigError, check_range};
use crate::cli::flag_values::parse_size;

/// The webhook, and the log that is retained for consumers of changes.
#[derive(clap::Args)]
pub(crate) struct CdcFlags {
    /// Deliver row changes to a webhook: a URL, `stdout`, or a configuration file in rqlite's
    /// format. Turns change capture on. Must be the same on every voter.
    #[arg(long, value_name = "URL|FILE")]
    cdc_config: Option<String>,
    /// Amount of Raft log retained for consumers of /db/changes while change capture is on.
    #[arg(long, value_name = "SIZE", default_value = "128MiB", value_parser = parse_size::<u64>)]
    cdc_retention: u64,
    /// Maximum amount of Raft log retained for a webhook or an open feed that is behind. Beyond
    /// this, the webhook's receiver misses changes and is sent a reset message.
    #[arg(long, value_name = "SIZE", default_value = "1GiB", value_parser = parse_size::<u64>)]
    cdc_max_backlog: u64,
}

impl CdcFlags {
    /// Checks the ranges, and returns the node's options.
    pub(crate) fn options(&self) -> Result<ChangeOptions, ConfigError> {
        check_range("cdc-retention", self.cdc_retention, 0, 1 << 40)?;
        check_range("cdc-max-backlog", self.cdc_max_backlog, 1 << 20, 1 << 40)?;
        Ok(ChangeOptions {
            has_webhook: self.config().is_some(),
            retention_bytes: self.cdc_retention,
            backlog_bytes_max: self.cdc_max_backlog,
        })
    }

    /// Parses `-cdc-config`, and reads the files that it names.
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
