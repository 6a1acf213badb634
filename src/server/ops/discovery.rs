//! Node discovery through DNS or through a key in Consul or etcd.
//!
//! The modes, keys and configuration formats are compatible with rqlite.
//!
//! | Mode | Bootstrapped by | Other nodes join |
//! |---|---|---|
//! | `dns` | `--bootstrap-expect` nodes together | the A and AAAA records of a name |
//! | `dns-srv` | `--bootstrap-expect` nodes together | the SRV records of a service |
//! | `consul-kv` | the node that creates the key | the leader named in the key |
//! | `etcd-kv` | the node that creates the key | the leader named in the key |

mod config;
mod consul;
mod dns;
mod error;
mod etcd;
mod http_client;
mod registry;
mod report;

use std::fmt;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;

use serde_json::Value;

use dns::{DnsDiscovery, RecordKind};
pub use error::DiscoveryError;
use registry::{Registry, Store};
pub use report::Reporter;
use wallaby_runtime::config::bootstrap::DiscoveryResult;

/// The discovery settings of a node.
#[derive(Clone)]
pub struct DiscoveryOptions {
    /// `consul-kv`, `dns`, `dns-srv` or `etcd-kv`.
    pub mode: String,
    /// The key prefix under which the leader registers.
    pub key: String,
    /// Inline JSON or the path of a JSON file. Empty selects the defaults.
    pub config: String,
    /// The node's name (`--node-id`).
    pub name: String,
    /// The advertised Raft address.
    pub raft_addr: String,
    /// The advertised HTTP address, with or without a scheme.
    pub http_addr: String,
    /// The node's data directory.
    pub data_dir: PathBuf,
    /// Whether this node may bootstrap a cluster. True only for voters.
    pub may_bootstrap: bool,
}

/// Omits the configuration, which may contain secrets.
impl fmt::Debug for DiscoveryOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DiscoveryOptions")
            .field("mode", &self.mode)
            .field("key", &self.key)
            .finish_non_exhaustive()
    }
}

/// A discovery mechanism. Clones share the result of the last lookup.
#[derive(Clone, Debug)]
pub enum Discovery {
    /// Discovery through DNS records.
    Dns(Arc<DnsDiscovery>),
    /// Discovery through a key in Consul or etcd.
    Key(Arc<Registry>),
}

impl Discovery {
    /// Creates the mechanism selected by `options.mode`.
    ///
    /// # Errors
    ///
    /// Fails if the mode is unknown, or if the configuration or its TLS files are invalid.
    pub fn new(options: DiscoveryOptions) -> Result<Self, DiscoveryError> {
        let text = config::text(&options.config)?;
        let mode = options.mode.as_str();
        match mode {
            "dns" | "dns-srv" => {
                let records = match mode {
                    "dns" => RecordKind::Addresses,
                    _ => RecordKind::Services,
                };
                let dns = DnsDiscovery::new(records, &text, &options.raft_addr)?;
                Ok(Self::Dns(Arc::new(dns)))
            }
            "consul-kv" | "etcd-kv" => {
                let store: Box<dyn Store> = match mode {
                    "consul-kv" => Box::new(consul::Consul::new(&text, &options.key)?),
                    _ => Box::new(etcd::Etcd::new(&text, &options.key)?),
                };
                Ok(Self::Key(Arc::new(Registry::new(store, options))))
            }
            _ => Err(DiscoveryError::UnknownMode(mode.to_owned())),
        }
    }

    /// Returns the discovery section of `/status`.
    #[must_use]
    pub fn status(&self) -> Value {
        match self {
            Self::Dns(dns) => dns.status(),
            Self::Key(registry) => registry.status(),
        }
    }
}

impl wallaby_runtime::config::bootstrap::Discovery for Discovery {
    fn discover(
        &self,
        may_bootstrap: bool,
    ) -> Pin<Box<dyn Future<Output = DiscoveryResult> + Send + '_>> {
        Box::pin(async move {
            match self {
                Self::Dns(dns) => DiscoveryResult::Nodes(dns.discover().await),
                Self::Key(registry) => Arc::clone(registry).discover(may_bootstrap).await,
            }
        })
    }
}
