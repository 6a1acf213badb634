//! Resolves `-join` targets given as HTTP or HTTPS URLs, the form in older rqlite manuals, to Raft
//! addresses.
//!
//! The target's `/status` endpoint is queried as the `-join-as` user. An HTTPS certificate is
//! verified against `-http-ca-cert` or, without that flag, against the public web CAs. A node that
//! requires client certificates cannot be queried; give its Raft address instead.

use std::path::{Path, PathBuf};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use node::Credentials;

/// A `-join` target could not be resolved to a Raft address.
#[derive(Debug, thiserror::Error)]
#[error("-join: cannot get the Raft address of {target}: {source}")]
pub(crate) struct JoinError {
    target: String,
    source: LookupError,
}

/// The reason one `/status` request failed.
#[derive(Debug, thiserror::Error)]
enum LookupError {
    #[error(transparent)]
    Http(#[from] Box<ureq::Error>),
    #[error(transparent)]
    Tls(#[from] Box<client::ClientError>),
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

/// Resolves HTTP URLs to Raft addresses. Blocks, and retries each target.
///
/// Returns no addresses for a node that already belongs to a cluster, because that node must be
/// able to start while the others are down.
pub(crate) fn raft_addresses(
    targets: &[String],
    data_dir: &Path,
    options: &LookupOptions,
) -> Result<Vec<String>, JoinError> {
    // The log is created when the node becomes a member. The data directory alone proves nothing: a
    // node that was stopped before it joined would bootstrap its own cluster.
    if data_dir.join("log").exists() {
        return Ok(Vec::new());
    }
    let address = |target: &String| raft_address(target, options);
    targets.iter().map(address).collect()
}

fn raft_address(target: &str, options: &LookupOptions) -> Result<String, JoinError> {
    let mut attempt = 1;
    loop {
        let source = match lookup(target, options) {
            Ok(found) => return Ok(found),
            Err(source) => source,
        };
        tracing::warn!(target, attempt, reason = %source, "cannot query the join target");
        if attempt >= options.attempts {
            return Err(JoinError {
                target: target.to_owned(),
                source,
            });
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
