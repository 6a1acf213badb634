//! Resolves `--join` targets given as HTTP or HTTPS URLs, the form in older rqlite manuals, to Raft
//! addresses.
//!
//! The target's `/status` endpoint is queried as the `--join-as` user. An HTTPS certificate is
//! verified against `--http-ca-cert` or, without that flag, against the system's trust store. A
//! node that requires client certificates cannot be queried; give its Raft address instead.

use std::fmt;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use wallaby_host::HostConfig;
use wallaby_http_client::{Client, Options};
use wallaby_replica::has_joined;
use wallaby_runtime::auth::Credentials;
use wallaby_runtime::config::bootstrap::{Discovery, DiscoveryResult};
use wallaby_runtime::tasks::blocking::blocking;
use wallaby_tls::ClientTls;

/// No `--join` target could be resolved to a Raft address. Holds each target with its error.
#[derive(Clone, Debug, thiserror::Error)]
#[error(
    "--join: cannot get the Raft address of {0}. Give the HTTP URL of a running node \
     (http://HOST:4001), or its Raft address (HOST:4002)"
)]
struct JoinError(String);

/// The reason one `/status` request failed.
#[derive(Debug, thiserror::Error)]
enum LookupError {
    #[error(transparent)]
    Http(#[from] Box<ureq::Error>),
    #[error(transparent)]
    Tls(#[from] wallaby_tls::ClientTlsError),
    #[error("the node advertises {0}, as this node does; set --raft-adv-addr on both")]
    OwnAddress(String),
    #[error("unexpected response {0}")]
    UnexpectedResponse(Box<serde_json::Value>),
}

/// The URLs in `--join`, and how to query them.
struct Targets {
    urls: Vec<String>,
    /// This node's advertised Raft address.
    own: String,
    /// The credentials of the `--join-as` user.
    credentials: Option<Credentials>,
    /// The timeout of each request, and the pause between attempts.
    interval: Duration,
    /// The file with the trusted CA certificates.
    ca_file: Option<PathBuf>,
}

/// Resolves the URLs while the node searches for its cluster, and already serves HTTP.
struct UrlDiscovery {
    targets: Arc<Targets>,
    last: Mutex<Option<Attempt>>,
}

#[derive(Clone)]
struct Attempt {
    ended: Instant,
    found: Result<Vec<String>, JoinError>,
}

/// Adds the nodes at `urls` to the peers of a node whose `join_as` is set. `ca_file` has the
/// trusted CA certificates.
///
/// A node that has been a member makes one attempt now, which blocks. It needs the addresses only
/// to check that they belong to its cluster, and must be able to start while the targets are down.
pub(crate) fn add_urls(host: &mut HostConfig, urls: &[String], ca_file: Option<PathBuf>) {
    if urls.is_empty() {
        return;
    }
    host.database.joins_by_url = true;
    let targets = Targets {
        urls: urls.to_vec(),
        own: host
            .node
            .raft_adv_addr
            .as_ref()
            .unwrap_or(&host.node.raft_addr)
            .clone(),
        credentials: host.database.join_as.clone(),
        interval: host.database.join_interval,
        ca_file,
    };
    if has_joined(&host.database.data_dir) {
        host.database
            .join
            .extend(targets.resolve().unwrap_or_default());
    } else {
        host.database.discovery = Some(Arc::new(UrlDiscovery {
            targets: Arc::new(targets),
            last: Mutex::default(),
        }));
    }
}

impl Targets {
    /// Queries all URLs concurrently. Blocks, and succeeds if at least one responds.
    fn resolve(&self) -> Result<Vec<String>, JoinError> {
        let mut found = Vec::new();
        let mut failures = Vec::new();
        std::thread::scope(|scope| {
            let lookups = self
                .urls
                .iter()
                .map(|url| (url, scope.spawn(|| lookup(url, self))));
            for (url, thread) in Vec::from_iter(lookups) {
                match thread.join().expect("a lookup does not panic") {
                    // A node that is told to join only itself would bootstrap a second cluster.
                    Ok(addr) if addr == self.own => {
                        failures.push(format!("{url}: {}", LookupError::OwnAddress(addr)));
                    }
                    Ok(addr) => found.push(addr),
                    Err(error) => failures.push(format!("{url}: {error}")),
                }
            }
        });
        if !found.is_empty() {
            return Ok(found);
        }
        let reasons = failures.join("; ");
        tracing::warn!(reasons, "cannot query the join target");
        Err(JoinError(reasons))
    }
}

impl UrlDiscovery {
    fn last(&self) -> Option<Attempt> {
        self.last
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }
}

impl Discovery for UrlDiscovery {
    fn discover(&self, _: bool) -> Pin<Box<dyn Future<Output = DiscoveryResult> + Send + '_>> {
        Box::pin(async {
            let interval = self.targets.interval;
            let found = match self.last() {
                Some(last) if last.found.is_ok() || last.ended.elapsed() < interval => last.found,
                _ => {
                    let targets = Arc::clone(&self.targets);
                    let found = blocking(move || targets.resolve()).await;
                    *self.last.lock().unwrap_or_else(PoisonError::into_inner) = Some(Attempt {
                        ended: Instant::now(),
                        found: found.clone(),
                    });
                    found
                }
            };
            DiscoveryResult::Nodes(found.unwrap_or_default())
        })
    }

    fn failure(&self) -> Option<String> {
        Some(self.last()?.found.err()?.to_string())
    }
}

/// Omits the credentials.
impl fmt::Debug for UrlDiscovery {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.targets.urls.fmt(formatter)
    }
}

/// Reads the target's Raft address from its `/status` endpoint.
fn lookup(target: &str, options: &Targets) -> Result<String, LookupError> {
    let tls = ClientTls::trusting("--http-ca-cert", options.ca_file.as_deref());
    let timeout = Options {
        total_timeout: Some(options.interval),
        follows_redirects: true,
        ..Options::default()
    };
    let client = Client::new(tls, timeout)?;
    let mut request = ureq::http::Request::get(format!("{target}/status?key=cluster"));
    if let Some(credentials) = &options.credentials {
        let plain = format!("{}:{}", credentials.username, credentials.password);
        request = request.header("Authorization", format!("Basic {}", STANDARD.encode(plain)));
    }
    let request = request.body(()).map_err(|error| Box::new(error.into()))?;
    let mut response = client.run(request).map_err(Box::new)?;
    if !response.status().is_success() {
        return Err(Box::new(ureq::Error::StatusCode(response.status().as_u16())).into());
    }
    let cluster: serde_json::Value = response.body_mut().read_json().map_err(Box::new)?;
    cluster["addr"]
        .as_str()
        .map(str::to_owned)
        .ok_or_else(|| LookupError::UnexpectedResponse(Box::new(cluster)))
}
