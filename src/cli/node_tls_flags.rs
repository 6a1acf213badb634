//! The flags of `wallaby serve` that authenticate nodes with the operator's own certificates. The
//! names and meanings are rqlited's.

use std::path::PathBuf;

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
    /// Require connecting nodes to present a certificate signed by a CA in --node-ca-cert. Without
    /// this, anyone who can reach the Raft address can act as a node.
    #[arg(long)]
    node_verify_client: bool,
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

impl NodeTlsFlags {
    /// Validates the flags without reading any file. `has_key` is whether `--cluster-key` is set.
    ///
    /// # Errors
    ///
    /// A required flag is missing, or a flag requests a verification that would not be performed.
    pub(crate) fn certificates(
        &self,
        has_key: bool,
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
        if has_key {
            return reject("--cluster-key and --node-cert are mutually exclusive");
        }
        if self.node_verify_client && self.node_ca_cert.is_none() {
            return reject("--node-verify-client needs --node-ca-cert with the CAs to trust");
        }
        let given = |name: &String| Some(name.clone()).filter(|name| !name.is_empty());
        let server_name = given(&self.node_verify_server_name);
        let common_name = given(&self.node_verify_common_name);
        if server_name.is_some() && !verifies_server {
            return reject("--node-verify-server-name cannot be used with --node-no-verify");
        }
        if common_name.is_some() && !verifies_server && !self.node_verify_client {
            return reject(
                "--node-verify-common-name cannot be used with --node-no-verify unless \
                 --node-verify-client is set",
            );
        }
        Ok(Some(CertificateOptions {
            certificate: certificate.clone(),
            key: key.clone(),
            ca_file: self.node_ca_cert.clone(),
            verify_server: verifies_server,
            verify_client: self.node_verify_client,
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
                self.node_verify_client,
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
    }

    fn options(flags: &[&str]) -> Result<Option<CertificateOptions>, String> {
        let words = ["wallaby"].iter().chain(flags);
        let line = Line::try_parse_from(words).map_err(|error| error.to_string())?;
        let made = line.flags.certificates(false);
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
        let error = line.flags.certificates(true).unwrap_err().to_string();
        assert!(error.contains("mutually exclusive"), "{error}");
    }

    #[test]
    fn verifies_servers_by_default() {
        let plain = options(&PAIR).unwrap().unwrap();
        assert!(plain.verify_server && !plain.verify_client);
        assert_eq!((plain.server_name, plain.common_name), (None, None));
        let all = options(&with(&[
            "--node-no-verify",
            "--node-verify-client",
            "--node-ca-cert=a",
            "--node-verify-common-name=n",
        ]));
        let all = all.unwrap().unwrap();
        assert!(!all.verify_server && all.verify_client);
        assert_eq!(all.common_name.as_deref(), Some("n"));
    }
}
