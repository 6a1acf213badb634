//! Resolves `-join` targets given as HTTP or HTTPS URLs, the form in older rqlite manuals, to Raft
//! addresses.
//!
//! The target's `/status` endpoint is queried as the `-join-as` user. An HTTPS certificate is
//! verified against `-http-ca-cert` or, without that flag, against the public web CAs. A node that
//! requires client certificates cannot be queried; give its Raft address instead.

use std::path::PathBuf;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use node::{Credentials, NodeOptions, has_joined};

/// No `-join` target could be resolved to a Raft address. Holds each target with its error.
#[derive(Debug, thiserror::Error)]
#[error(
    "-join: cannot get the Raft address of {0}. Give the HTTP URL of a running node \
     (http://HOST:4001), or its Raft address (HOST:4002)"
)]
pub(crate) struct JoinError(String);

/// The reason one `/status` request failed.
#[derive(Debug, thiserror::Error)]
enum LookupError {
    #[error(transparent)]
    Http(#[from] Box<ureq::Error>),
    #[error(transparent)]
    Tls(#[from] Box<client::ClientError>),
    #[error("the node advertises {0}, as this node does; set -raft-adv-addr on both")]
    OwnAddress(String),
    #[error("unexpected response {0}")]
    UnexpectedResponse(Box<serde_json::Value>),
}

/// Credentials and retry settings for resolving targets.
pub(crate) struct LookupOptions {
    /// The credentials of the `-join-as` user.
    pub(crate) credentials: Option<Credentials>,
    /// The number of attempts per target.
    pub(crate) attempts: u32,
    /// The timeout of each attempt, and the pause between attempts.
    pub(crate) interval: Duration,
    /// The file with the trusted CA certificates.
    pub(crate) ca_file: Option<PathBuf>,
}

/// Resolves HTTP URLs to Raft addresses. Blocks, and retries until at least one target responds.
///
/// A node that has other ways to find its peers makes one attempt and never fails, because it must
/// be able to start while the targets are down.
pub(crate) fn raft_addresses(
    targets: &[String],
    node: &NodeOptions,
    options: &LookupOptions,
) -> Result<Vec<String>, JoinError> {
    let own = node.raft_adv_addr.as_ref().unwrap_or(&node.raft_addr);
    let is_optional = || node.join.iter().any(|addr| addr != own) || has_joined(&node.data_dir);
    let mut attempt = 1;
    loop {
        let (mut found, mut failures) = (Vec::new(), Vec::new());
        for target in targets {
            match lookup(target, options) {
                // A node that is told to join only itself would bootstrap a second cluster.
                Ok(addr) if addr == *own => {
                    failures.push(format!("{target}: {}", LookupError::OwnAddress(addr)));
                }
                Ok(addr) => found.push(addr),
                Err(error) => failures.push(format!("{target}: {error}")),
            }
        }
        if !found.is_empty() || targets.is_empty() {
            return Ok(found);
        }
        let reasons = failures.join("; ");
        tracing::warn!(attempt, reasons, "cannot query the join target");
        if is_optional() {
            return Ok(found);
        }
        if attempt >= options.attempts {
            return Err(JoinError(reasons));
        }
        attempt += 1;
        std::thread::sleep(options.interval);
    }
}

/// Reads the target's Raft address from its `/status` endpoint.
fn lookup(target: &str, options: &LookupOptions) -> Result<String, LookupError> {
    let tls = client::tls_config(options.ca_file.as_deref());
    let config = ureq::Agent::config_builder()
        .timeout_global(Some(options.interval))
        .tls_config(tls.map_err(Box::new)?)
        .build();
    let url = format!("{target}/status?key=cluster");
    let mut request = ureq::Agent::from(config).get(url);
    if let Some(credentials) = &options.credentials {
        let plain = format!("{}:{}", credentials.username, credentials.password);
        request = request.header("Authorization", format!("Basic {}", STANDARD.encode(plain)));
    }
    let mut response = request.call().map_err(Box::new)?;
    let cluster: serde_json::Value = response.body_mut().read_json().map_err(Box::new)?;
    cluster["addr"]
        .as_str()
        .map(str::to_owned)
        .ok_or_else(|| LookupError::UnexpectedResponse(Box::new(cluster)))
}
