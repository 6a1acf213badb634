//! The TLS settings for a connection to a service outside the cluster.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::ClientConfig;

use super::pem::{self, PemError};
use super::pki::system_root_store;
use super::verifiers::NoServerVerification;

/// How a client verifies a server, and identifies itself to it.
#[derive(Clone, Debug)]
pub struct ClientTls {
    /// The CA certificates (PEM), or `None` for the operating system's trust store.
    pub ca_file: Option<PathBuf>,
    /// The client certificate and its private key (PEM), for mutual TLS.
    pub identity: Option<(PathBuf, PathBuf)>,
    /// Whether the server's certificate is verified.
    pub verifies: bool,
    /// The settings that name the CA file, the certificate and the key, for error messages.
    pub setting_names: [&'static str; 3],
}

/// Why TLS settings are unusable.
#[derive(Debug, thiserror::Error)]
pub enum ClientTlsError {
    /// The file that this setting names is unreadable or lacks the expected content.
    #[error("{0}: {path}: {2}", path = .1.display())]
    File(&'static str, PathBuf, #[source] PemError),
    /// The key is not supported, or does not belong to the certificate. Holds both settings.
    #[error("{0} and {1} cannot be used: {2}")]
    Identity(&'static str, &'static str, #[source] rustls::Error),
}

impl ClientTls {
    /// Reads the files and builds a configuration for TLS 1.2 and 1.3. Blocks.
    ///
    /// # Errors
    /// A file is unusable, or the key does not match the certificate.
    pub fn config(&self) -> Result<ClientConfig, ClientTlsError> {
        let [ca_name, certificate_name, key_name] = self.setting_names;
        let rejected = |error| ClientTlsError::Identity(certificate_name, key_name, error);
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_safe_default_protocol_versions()
            .map_err(rejected)?;
        let builder = match &self.ca_file {
            _ if !self.verifies => builder
                .dangerous()
                .with_custom_certificate_verifier(Arc::new(NoServerVerification(provider))),
            Some(file) => builder.with_root_certificates(read(ca_name, file, pem::root_store)?),
            None => builder.with_root_certificates(system_root_store()),
        };
        let Some((certificate, key)) = &self.identity else {
            return Ok(builder.with_no_client_auth());
        };
        let chain = read(certificate_name, certificate, pem::certificates)?;
        let key = read(key_name, key, pem::private_key)?;
        builder.with_client_auth_cert(chain, key).map_err(rejected)
    }
}

fn read<T>(
    setting: &'static str,
    file: &Path,
    parse: fn(&Path) -> Result<T, PemError>,
) -> Result<T, ClientTlsError> {
    parse(file).map_err(|error| ClientTlsError::File(setting, file.to_owned(), error))
}
