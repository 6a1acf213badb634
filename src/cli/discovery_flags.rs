//! The peer discovery flags of `wallaby serve`, which are the same as rqlited's.

use wallaby_host::HostConfig;
use wallaby_ops::DiscoveryOptions;

use crate::cli::config_error::{ConfigError, ValueError};

/// Peer discovery, the alternative to --join.
#[derive(clap::Args)]
pub(crate) struct DiscoveryFlags {
    /// Peer discovery mode: consul-kv, dns, dns-srv or etcd-kv (default: no discovery).
    #[arg(
        long,
        value_name = "MODE",
        default_value = "",
        hide_default_value = true
    )]
    pub(crate) disco_mode: String,
    /// Key prefix for discovery. The leader is stored at KEY/leader (consul-kv) or /KEY/leader
    /// (etcd-kv).
    #[arg(long, value_name = "KEY", default_value = "rqlite")]
    pub(crate) disco_key: String,
    /// Configuration of the discovery mode, as JSON or the path of a JSON file. ${NAME} expands to
    /// an environment variable.
    #[arg(
        long,
        value_name = "JSON|FILE",
        default_value = "",
        hide_default_value = true
    )]
    pub(crate) disco_config: String,
}

/// The other flags that discovery must be consistent with.
pub(crate) struct RelatedFlags {
    /// --join is given.
    pub(crate) has_join: bool,
    /// --bootstrap-expect is given.
    pub(crate) has_bootstrap_expect: bool,
    /// The node is a voter.
    pub(crate) is_voter: bool,
}

impl DiscoveryFlags {
    /// Whether discovery is enabled.
    pub(crate) fn is_enabled(&self) -> bool {
        !self.disco_mode.is_empty()
    }

    /// Rejects invalid values and combinations, in rqlite's wording where rqlite has the same rule.
    pub(crate) fn check(&self, related: &RelatedFlags) -> Result<(), ConfigError> {
        let conflict = |rule| Err(ConfigError::Conflict(rule));
        let mode = self.disco_mode.as_str();
        if !["", "consul-kv", "dns", "dns-srv", "etcd-kv"].contains(&mode) {
            let expected = "consul-kv, dns, dns-srv, etcd-kv";
            return Err(ConfigError::not_one_of("disco-mode", mode, expected));
        }
        if self.disco_key.trim_matches('/').is_empty() {
            return Err(ConfigError::invalid("disco-key", ValueError::Empty));
        }
        if self.is_enabled() && related.has_join {
            return conflict("disco mode cannot be used when also explicitly joining a cluster");
        }
        match mode {
            "consul-kv" if related.has_bootstrap_expect => {
                conflict("bootstrapping not applicable when using consul-kv")
            }
            "etcd-kv" if related.has_bootstrap_expect => {
                conflict("bootstrapping not applicable when using etcd-kv")
            }
            "dns" if related.is_voter && !related.has_bootstrap_expect => {
                conflict("bootstrap-expect value required when using dns with a voting node")
            }
            "dns-srv" if related.is_voter && !related.has_bootstrap_expect => {
                conflict("bootstrap-expect value required when using dns-srv with a voting node")
            }
            _ => Ok(()),
        }
    }

    /// Returns the discovery options, or `None` if discovery is disabled.
    pub(crate) fn options(
        self,
        host: &HostConfig,
        has_tls: bool,
        may_bootstrap: bool,
    ) -> Option<DiscoveryOptions> {
        let raft_addr = host.node.advertised_raft_addr();
        let scheme = if has_tls { "https" } else { "http" };
        self.is_enabled().then(|| DiscoveryOptions {
            mode: self.disco_mode,
            key: self.disco_key,
            config: self.disco_config,
            name: host.node.name.as_deref().unwrap_or(raft_addr).to_owned(),
            raft_addr: raft_addr.to_owned(),
            http_addr: format!("{scheme}://{}", host.node.http_adv_addr),
            data_dir: host.database.data_dir.clone(),
            may_bootstrap,
        })
    }
}
