//! Parses `--cdc-config`: a URL, `stdout`, or the path of a JSON file in rqlite's format.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use regex::Regex;
use serde::Deserialize;
use serde_json::Value;

use super::endpoint::{Endpoint, EndpointError, TlsOptions};
use wallaby_runtime::config::unknown_field::UnknownField;

/// The validated settings of the webhook.
#[derive(Clone, Debug)]
pub struct WebhookOptions {
    /// The receiver, or `None` for standard output.
    pub(super) endpoint: Option<Endpoint>,
    /// Identifies the cluster to the receiver, unless it is empty.
    pub(super) service_id: String,
    pub(super) row_ids_only: bool,
    pub(super) table_filter: Option<Regex>,
    pub(super) batch_messages_max: usize,
    pub(super) batch_delay_max: Duration,
    pub(super) acknowledge_interval: Duration,
    pub(super) timeout: Duration,
    /// The number of failed requests after which a batch is dropped. `None` retries forever.
    pub(super) attempts_max: Option<u64>,
    pub(super) backoff_min: Duration,
    /// The delay doubles up to this limit, which equals `backoff_min` under the linear policy.
    pub(super) backoff_max: Duration,
}

/// The reason `--cdc-config` is invalid. No message contains the endpoint, which may hold secrets.
#[derive(Debug, thiserror::Error)]
pub enum WebhookConfigError {
    /// The file cannot be read.
    #[error("expected a URL, stdout or a JSON file, but cannot read {}: {source}", file.display())]
    Read {
        /// The value of the flag.
        file: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
    /// The file does not contain a JSON object.
    #[error("the file must contain a JSON object, such as {{\"endpoint\": \"http://HOST/PATH\"}}")]
    NotAnObject,
    /// The JSON is malformed, or a field is unknown or has the wrong type.
    #[error("invalid configuration file: {}", UnknownField::explain(.0))]
    Json(#[from] serde_json::Error),
    /// A field has an invalid value.
    #[error("{field} must be {expected}, got {value}")]
    Field {
        /// The name of the field.
        field: &'static str,
        /// The valid values.
        expected: &'static str,
        /// The value, as JSON.
        value: String,
    },
    /// `table_filter` is not a regular expression.
    #[error("invalid table_filter: {0}")]
    TableFilter(#[from] regex::Error),
    /// The URL or a TLS setting is invalid.
    #[error(transparent)]
    Endpoint(#[from] EndpointError),
}

/// The fields of the file. As in rqlite, `null`, zero and an empty string select the default.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct File {
    endpoint: String,
    service_id: Option<String>,
    row_ids_only: Option<bool>,
    table_filter: Option<String>,
    tls: Option<TlsOptions>,
    max_batch_size: Option<i64>,
    max_batch_delay: Value,
    high_watermark_interval: Value,
    transmit_timeout: Value,
    transmit_max_retries: Option<i64>,
    transmit_retry_policy: Value,
    transmit_min_backoff: Value,
    transmit_max_backoff: Value,
}

/// Parses a duration such as `250ms`.
type ParseDuration = fn(&str) -> Option<Duration>;

impl WebhookOptions {
    /// Parses the value of the flag, and checks the files that it names.
    ///
    /// # Errors
    ///
    /// A file cannot be read, or a setting is invalid.
    pub fn parse(flag: &str, parse_duration: ParseDuration) -> Result<Self, WebhookConfigError> {
        if flag == STDOUT || flag.contains("://") {
            let file = File {
                endpoint: flag.to_owned(),
                ..File::default()
            };
            return file.validate(parse_duration);
        }
        let text = wallaby_text::read(flag).map_err(|source| {
            let file = flag.into();
            WebhookConfigError::Read { file, source }
        })?;
        Self::from_json(&text, parse_duration)
    }

    /// Parses the content of a configuration file.
    ///
    /// # Errors
    ///
    /// A setting is invalid, or a TLS file cannot be read.
    pub fn from_json(text: &str, parse: ParseDuration) -> Result<Self, WebhookConfigError> {
        // serde would accept an array, and would quote a bare URL in its error.
        if !text.trim_start().starts_with('{') {
            return Err(WebhookConfigError::NotAnObject);
        }
        serde_json::from_str::<File>(text)?.validate(parse)
    }

    /// The destination, without secrets.
    pub(super) fn sink_name(&self) -> String {
        let endpoint = self.endpoint.as_ref();
        endpoint.map_or_else(|| STDOUT.to_owned(), Endpoint::origin)
    }

    /// Whether the changes of a table are delivered.
    pub(super) fn includes(&self, table: &str) -> bool {
        let filter = self.table_filter.as_ref();
        filter.is_none_or(|filter| filter.is_match(table))
    }
}

impl File {
    fn validate(self, parse: ParseDuration) -> Result<WebhookOptions, WebhookConfigError> {
        let duration = |field, value: &Value, default_ms| {
            let parsed = match value {
                Value::Null => Some(Duration::ZERO),
                Value::String(text) => parse(text),
                _ => value
                    .as_i64()
                    .map(|nanos| positive(nanos).unwrap_or(0))
                    .map(Duration::from_nanos),
            };
            match parsed {
                Some(Duration::ZERO) => Ok(Duration::from_millis(default_ms)),
                Some(parsed) => Ok(parsed),
                None => Err(invalid(field, DURATIONS, value)),
            }
        };
        let backoff_min = duration("transmit_min_backoff", &self.transmit_min_backoff, 1000)?;
        let backoff_max = duration("transmit_max_backoff", &self.transmit_max_backoff, 30_000)?;
        let has_backoff_max =
            !duration("transmit_max_backoff", &self.transmit_max_backoff, 0)?.is_zero();
        let has_backoff_min =
            !duration("transmit_min_backoff", &self.transmit_min_backoff, 0)?.is_zero();
        if has_backoff_min && has_backoff_max && backoff_min > backoff_max {
            let expected = "at most transmit_max_backoff";
            return Err(invalid(
                "transmit_min_backoff",
                expected,
                &self.transmit_min_backoff,
            ));
        }
        if let Some(size @ ..0) = self.max_batch_size {
            return Err(invalid("max_batch_size", "zero or more", &size.into()));
        }
        let (backoff_min, backoff_max) = if is_exponential(&self.transmit_retry_policy)? {
            (backoff_min.min(backoff_max), backoff_max)
        } else {
            (backoff_min, backoff_min)
        };
        let endpoint = (!self.endpoint.eq_ignore_ascii_case(STDOUT))
            .then(|| Endpoint::new(&self.endpoint, self.tls.unwrap_or_default()));
        let table_filter = self.table_filter.filter(|filter| !filter.is_empty());
        let batch_size = self.max_batch_size.and_then(positive).unwrap_or(10);
        let interval = &self.high_watermark_interval;
        Ok(WebhookOptions {
            endpoint: endpoint.transpose()?,
            service_id: self.service_id.unwrap_or_default(),
            row_ids_only: self.row_ids_only.unwrap_or_default(),
            table_filter: table_filter.as_deref().map(Regex::new).transpose()?,
            batch_messages_max: usize::try_from(batch_size).unwrap_or(usize::MAX),
            batch_delay_max: duration("max_batch_delay", &self.max_batch_delay, 200)?,
            acknowledge_interval: duration("high_watermark_interval", interval, 1000)?,
            timeout: duration("transmit_timeout", &self.transmit_timeout, 5000)?,
            // Despite its name, rqlite's setting counts the first attempt too.
            attempts_max: self.transmit_max_retries.and_then(positive),
            backoff_min,
            backoff_max,
        })
    }
}

/// rqlite reads only the numbers, but its documentation shows the names.
fn is_exponential(policy: &Value) -> Result<bool, WebhookConfigError> {
    match policy.to_string().to_ascii_lowercase().trim_matches('"') {
        "null" | "0" | "linear" | "linearretrypolicy" => Ok(false),
        "1" | "exponential" | "exponentialretrypolicy" => Ok(true),
        _ => Err(invalid("transmit_retry_policy", POLICIES, policy)),
    }
}

fn positive(number: i64) -> Option<u64> {
    u64::try_from(number).ok().filter(|&number| number > 0)
}

fn invalid(field: &'static str, expected: &'static str, value: &Value) -> WebhookConfigError {
    WebhookConfigError::Field {
        field,
        expected,
        value: value.to_string(),
    }
}

const STDOUT: &str = "stdout";
const DURATIONS: &str = "a duration such as \"250ms\", or a whole number of nanoseconds";
const POLICIES: &str = "0, 1, \"LinearRetryPolicy\" or \"ExponentialRetryPolicy\"";

#[cfg(test)]
mod tests {
    use super::*;

    fn options(fields: &str) -> WebhookOptions {
        let parse = |text: &str| {
            text.strip_suffix("ms")?
                .parse()
                .ok()
                .map(Duration::from_millis)
        };
        let text = format!(r#"{{"endpoint": "stdout", {fields}}}"#);
        WebhookOptions::from_json(&text, parse).unwrap()
    }

    #[test]
    fn numbers_and_names_are_equivalent() {
        let numbers = options(r#""transmit_min_backoff": 250000000, "transmit_retry_policy": 1"#);
        let names = options(
            r#""transmit_min_backoff": "250ms", "transmit_retry_policy": "ExponentialRetryPolicy""#,
        );
        for options in [numbers, names] {
            assert_eq!(options.backoff_min, Duration::from_millis(250));
            assert_eq!(options.backoff_max, Duration::from_secs(30));
        }
    }

    #[test]
    fn zero_selects_the_default() {
        let options = options(
            r#""max_batch_size": 0, "max_batch_delay": 0, "transmit_max_retries": 0,
            "transmit_retry_policy": 0, "table_filter": "", "tls": null"#,
        );
        assert_eq!(options.batch_messages_max, 10);
        assert_eq!(options.batch_delay_max, Duration::from_millis(200));
        assert_eq!(options.attempts_max, None);
        assert_eq!(options.backoff_max, Duration::from_secs(1));
        assert!(options.includes("any"));
    }
}
