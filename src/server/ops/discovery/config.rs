//! Parses `--disco-config`: inline JSON or a JSON file, with `${NAME}` replaced by the environment
//! variable `NAME`.

use std::path::PathBuf;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use super::DiscoveryError;
use crate::env_vars::{self, Syntax};

/// rqlite passes these to etcd's gRPC client. None of them protects anything.
const ETCD_TUNING: [&str; 6] = [
    "auto-sync-interval",
    "dial-keep-alive-time",
    "dial-keep-alive-timeout",
    "dial-timeout",
    "permit-without-stream",
    "reject-old-cluster",
];

/// Credentials for a key-value store.
#[derive(Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Credentials {
    pub(super) username: String,
    pub(super) password: String,
}

/// TLS settings for connections to a key-value store.
#[derive(Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Tls {
    /// PEM file with the trusted CAs. `None` uses the system's trust store.
    pub(super) ca_file: Option<PathBuf>,
    /// PEM file with the client certificate.
    pub(super) cert_file: Option<PathBuf>,
    /// PEM file with the client certificate's private key.
    pub(super) key_file: Option<PathBuf>,
    /// Whether to skip verification of the server certificate.
    pub(super) insecure_skip_verify: bool,
}

/// Resolves the flag's value to JSON text and expands environment variables.
pub(super) fn text(flag: &str) -> Result<String, DiscoveryError> {
    if flag.trim().is_empty() {
        return Ok("{}".to_owned());
    }
    // Try a file first, as rqlite does. Inline JSON is never a plausible file name.
    let text = match wallaby_text::read(flag) {
        Ok(text) => text,
        Err(_) if flag.trim_start().starts_with('{') => flag.to_owned(),
        Err(source) => {
            let value = flag.to_owned();
            return Err(DiscoveryError::UnreadableConfig { value, source });
        }
    };
    Ok(env_vars::expand(&text, Syntax::Braced, |name| {
        tracing::warn!(
            name,
            "variable in --disco-config is not set; using an empty value"
        );
        String::new()
    }))
}

/// Parses the JSON text as the configuration of one mode.
pub(super) fn parse<T: DeserializeOwned>(text: &str) -> Result<T, DiscoveryError> {
    // Parse as a map first, because serde_json would also accept an array for a struct.
    let mut fields: Map<String, Value> = serde_json::from_str(text)?;
    fields.retain(|name, _| !ETCD_TUNING.contains(&name.as_str()));
    Ok(serde_json::from_value(fields.into())?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_config_is_rejected() {
        for text in ["[]", "{", "{\"user\":1}", "null"] {
            assert!(parse::<Credentials>(text).is_err(), "{text}");
        }
        assert!(text("/nonexistent/file").is_err());
        assert_eq!(text(" ").unwrap(), "{}");
    }
}
