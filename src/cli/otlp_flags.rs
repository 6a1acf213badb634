//! The flags of `wallaby serve` that name an OpenTelemetry collector: rqlited's, with rqlited's
//! meanings and refusals.

use client::switch;
use std::path::PathBuf;
use std::time::Duration;

use wallaby_http::{OtlpOptions, OtlpTls};

use crate::cli::address::host_and_port;
use crate::cli::flag_values::ConfigError;
use crate::cli::flag_values::span;

/// What is told to an OpenTelemetry collector, and how.
#[derive(clap::Args)]
pub(crate) struct OtlpFlags {
    /// OpenTelemetry collector (OTLP over gRPC) that is sent metrics, and traces of writes.
    #[arg(long, value_name = "HOST:PORT")]
    otlp_endpoint: Option<String>,
    /// How often it is sent the metrics.
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = span)]
    otlp_interval: Duration,
    /// Speak to it without TLS.
    #[arg(long, num_args = 0..=1, require_equals = true, default_value = "false",
        default_missing_value = "true", value_parser = switch, value_name = "BOOL")]
    otlp_insecure: bool,
    /// Do not verify its certificate.
    #[arg(long, num_args = 0..=1, require_equals = true, default_value = "false",
        default_missing_value = "true", value_parser = switch, value_name = "BOOL")]
    otlp_no_verify: bool,
    /// Authorities (PEM) of its certificate (default: those that the operating system trusts).
    #[arg(long, value_name = "FILE")]
    otlp_ca_cert: Option<PathBuf>,
    /// Certificate (PEM) that it is shown.
    #[arg(long, value_name = "FILE")]
    otlp_cert: Option<PathBuf>,
    /// Private key (PEM) of -otlp-cert.
    #[arg(long, value_name = "FILE")]
    otlp_key: Option<PathBuf>,
}

impl OtlpFlags {
    /// Checks the flags; no file is read yet. `None`: there is no collector.
    ///
    /// # Errors
    ///
    /// What makes no sense.
    pub(crate) fn options(self) -> Result<Option<OtlpOptions>, ConfigError> {
        let refuse = |what| Err(ConfigError::Together(what));
        let identity = match (self.otlp_cert, self.otlp_key) {
            (Some(certificate), Some(key)) => Some((certificate, key)),
            (None, None) => None,
            _ => return refuse("either both -otlp-cert and -otlp-key must be set, or neither"),
        };
        let asks_of_tls = self.otlp_no_verify || self.otlp_ca_cert.is_some() || identity.is_some();
        let Some(endpoint) = self.otlp_endpoint.filter(|endpoint| !endpoint.is_empty()) else {
            if self.otlp_insecure || asks_of_tls {
                return refuse("OTLP options require -otlp-endpoint");
            }
            return Ok(None);
        };
        if endpoint.contains("://") {
            return refuse("-otlp-endpoint must not include a protocol scheme");
        }
        host_and_port(&endpoint).map_err(|problem| ConfigError::Flag {
            flag: "otlp-endpoint",
            problem,
        })?;
        if self.otlp_interval.is_zero() {
            return refuse("-otlp-interval must be greater than zero");
        }
        if self.otlp_insecure && asks_of_tls {
            return refuse("-otlp-insecure cannot be used with other OTLP TLS options");
        }
        Ok(Some(OtlpOptions {
            endpoint,
            interval: self.otlp_interval,
            tls: (!self.otlp_insecure).then_some(OtlpTls {
                authorities: self.otlp_ca_cert,
                identity,
                verifies: !self.otlp_no_verify,
            }),
        }))
    }
}
