//! The flags of `wallaby serve` that authenticate nodes with the operator's own certificates. The
//! names and meanings are rqlited's, but connecting nodes are verified by default.

use std::path::PathBuf;

use wallaby_client::switch;
use wallaby_transport::CertificateOptions;

use crate::cli::config_error::ConfigError;

/// Node certificates, the alternative to a cluster key.
#[derive(clap::Args)]
pub(crate) struct NodeTlsFlags {
    /// Certificate chain (PEM) that this node presents to other nodes, instead of using
    /// --cluster-key.
    #[arg(long, value_name = "FILE")]
    pub(crate) node_cert: Option<PathBuf>,
    /// Private key (PEM) of --node-cert.
    #[arg(long, value_name = "FILE")]
    node_key: Option<PathBuf>,
    /// CA certificates (PEM) for verifying other nodes (default: the system's trust store).
    #[arg(long, value_name = "FILE")]
    node_ca_cert: Option<PathBuf>,
    /// Do not verify the certificates of the nodes that this node connects to.
    #[arg(long)]
    node_no_verify: bool,
    /// Require connecting nodes to present a certificate signed by a CA in --node-ca-cert. This is
    /// the default with that flag, and turning it off needs --insecure-cluster.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true",
        value_parser = switch, value_name = "BOOL")]
    node_verify_client: Option<bool>,
    /// Server name to verify when connecting to other nodes (default: the host in their address).
    #[arg(
        long,
        value_name = "NAME",
        default_value = "",
        hide_default_value = true
    )]
    node_verify_server_name: String,
    /// Common name that the certificates of other nodes must have.
    #[arg(
        long,
        value_name = "NAME",
        default_value = "",
        hide_default_value = true
    )]
    node_verify_common_name: String,
}

/// The other flags that decide how nodes are authenticated.
#[derive(Default)]
pub(crate) struct OtherFlags {
    /// Whether `--cluster-key` is set.
    pub(crate) has_cluster_key: bool,
    /// Whether `--insecure-cluster` is set.
    pub(crate) is_insecure: bool,
}

impl NodeTlsFlags {
    /// Validates the flags without reading any file.
    ///
    /// # Errors
    ///
    /// A required flag is missing, or a flag requests a verification that would not be performed.
    pub(crate) fn certificates(
        &self,
        others: &OtherFlags,
    ) -> Result<Option<CertificateOptions>, ConfigError> {
        let reject = |rule| Err(ConfigError::Conflict(rule));
        let verifies_server = !self.node_no_verify;
        let (certificate, key) = match (&self.node_cert, &self.node_key) {
            (Some(certificate), Some(key)) => (certificate, key),
            (None, None) => {
                return match self.without_certificate() {
                    Some(rule) => reject(rule),
                    None => Ok(None),
                };
            }
            _ => return reject("either both --node-cert and --node-key must be set, or neither"),
        };
        if others.has_cluster_key {
            return reject("--cluster-key and --node-cert are mutually exclusive");
        }
        let verifies_client = self
            .node_verify_client
            .unwrap_or(self.node_ca_cert.is_some());
        if verifies_client && self.node_ca_cert.is_none() {
            return reject("--node-verify-client needs --node-ca-cert with the CAs to trust");
        }
        let given = |name: &String| Some(name.clone()).filter(|name| !name.is_empty());
        let server_name = given(&self.node_verify_server_name);
        let common_name = given(&self.node_verify_common_name);
        if server_name.is_some() && !verifies_server {
            return reject("--node-verify-server-name cannot be used with --node-no-verify");
        }
        if common_name.is_some() && !verifies_server && !verifies_client {
            return reject(
                "--node-verify-common-name cannot be used with --node-no-verify unless \
                 --node-verify-client is set",
            );
        }
        if !verifies_client && !others.is_insecure {
            return reject(
                "--node-cert does not keep others from acting as a node unless connecting nodes \
                 are verified; pass --node-ca-cert FILE without --node-verify-client=false, or \
                 --insecure-cluster on a trusted network",
            );
        }
        Ok(Some(CertificateOptions {
            certificate: certificate.clone(),
            key: key.clone(),
            ca_file: self.node_ca_cert.clone(),
            verify_server: verifies_server,
            verify_client: verifies_client,
            server_name,
            common_name,
        }))
    }

    /// Returns the violated rule if a flag that needs a node certificate is set. `--node-no-verify`
    /// needs none.
    fn without_certificate(&self) -> Option<&'static str> {
        let rules = [
            (
                self.node_ca_cert.is_some(),
                "--node-ca-cert needs --node-cert and --node-key",
            ),
            (
                self.node_verify_client == Some(true),
                "--node-verify-client needs --node-cert and --node-key",
            ),
            (
                !self.node_verify_server_name.is_empty(),
                "--node-verify-server-name needs --node-cert and --node-key",
            ),
            (
                !self.node_verify_common_name.is_empty(),
                "--node-verify-common-name needs --node-cert and --node-key",
            ),
        ];
        rules
            .into_iter()
            .find_map(|(given, rule)| given.then_some(rule))
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        flags: NodeTlsFlags,
        #[arg(long)]
        insecure_cluster: bool,
    }

    fn options(flags: &[&str]) -> Result<Option<CertificateOptions>, String> {
        let words = ["wallaby"].iter().chain(flags);
        let line = Line::try_parse_from(words).map_err(|error| error.to_string())?;
        let made = line.flags.certificates(&OtherFlags {
            is_insecure: line.insecure_cluster,
            ..OtherFlags::default()
        });
        made.map_err(|error| error.to_string())
    }

    #[track_caller]
    fn assert_rejected(flags: &[&str], expected: &str) {
        let error = options(flags).unwrap_err();
        assert!(error.contains(expected), "{flags:?}: {error}");
    }

    const PAIR: [&str; 2] = ["--node-cert=c", "--node-key=k"];

    fn with(more: &[&'static str]) -> Vec<&'static str> {
        [&PAIR[..], more].concat()
    }

    #[test]
    fn rejects_incomplete_certificate_flags() {
        let pair = "either both --node-cert and --node-key must be set, or neither";
        assert_rejected(&["--node-cert=c"], pair);
        assert_rejected(&["--node-key=k"], pair);
        for flag in [
            "--node-ca-cert=a",
            "--node-verify-client",
            "--node-verify-server-name=n",
            "--node-verify-common-name=n",
        ] {
            assert_rejected(&[flag], "needs --node-cert and --node-key");
        }
        assert_rejected(&with(&["--node-verify-client"]), "needs --node-ca-cert");
        let name = "--node-verify-server-name=n";
        assert_rejected(&with(&["--node-no-verify", name]), "--node-no-verify");
        let name = "--node-verify-common-name=n";
        assert_rejected(&with(&["--node-no-verify", name]), "--node-no-verify");
        assert_eq!(options(&["--node-no-verify"]), Ok(None));
    }

    #[test]
    fn cluster_key_excludes_certificates() {
        let line = Line::try_parse_from(["wallaby"].iter().chain(&PAIR)).unwrap();
        let others = OtherFlags {
            has_cluster_key: true,
            ..OtherFlags::default()
        };
        let error = line.flags.certificates(&others).unwrap_err().to_string();
        assert!(error.contains("mutually exclusive"), "{error}");
    }

    #[test]
    fn unverified_peers_need_insecure_cluster() {
        for flags in [&[][..], &["--node-ca-cert=a", "--node-verify-client=false"]] {
            let mut flags = with(flags);
            assert_rejected(&flags, "--insecure-cluster");
            flags.push("--insecure-cluster");
            assert!(!options(&flags).unwrap().unwrap().verify_client);
        }
    }

    #[test]
    fn verifies_both_sides_by_default() {
        let plain = options(&with(&["--node-ca-cert=a"])).unwrap().unwrap();
        assert!(plain.verify_server && plain.verify_client);
        assert_eq!((plain.server_name, plain.common_name), (None, None));
        let all = options(&with(&[
            "--node-no-verify",
            "--node-ca-cert=a",
            "--node-verify-common-name=n",
        ]));
        let all = all.unwrap().unwrap();
        assert!(!all.verify_server && all.verify_client);
        assert_eq!(all.common_name.as_deref(), Some("n"));
    }
}
