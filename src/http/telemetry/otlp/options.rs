//! Where the collector is, and how it is spoken to: rqlited's flags `-otlp-...`.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rustls::{ClientConfig, RootCertStore};

use crate::server::tls::{H2, TlsError};
use node::{AnyCertificate, pem, system_authorities};

/// A collector.
#[derive(Clone, Debug)]
pub struct OtlpOptions {
    /// Its address, `host:port`.
    pub endpoint: String,
    /// How often it is sent the metrics.
    pub interval: Duration,
    /// How its connections are secured; `None`: not at all.
    pub tls: Option<OtlpTls>,
}

/// What secures the connections to a collector. Files that have changed are read
/// again for the next connection.
#[derive(Clone, Debug)]
pub struct OtlpTls {
    /// The authorities of its certificate, PEM; `None`: those that the operating system trusts.
    pub authorities: Option<PathBuf>,
    /// The certificate that it is shown, and its private key, PEM.
    pub identity: Option<(PathBuf, PathBuf)>,
    /// Whether its certificate is verified.
    pub verifies: bool,
}

impl OtlpOptions {
    /// Reads the files to see whether they can be used.
    ///
    /// # Errors
    ///
    /// [`TlsError`] names the flag and the file.
    pub fn check(&self) -> Result<(), TlsError> {
        self.tls
            .as_ref()
            .map_or(Ok(()), |tls| tls.config().map(drop))
    }
}

impl OtlpTls {
    /// The files that are read.
    pub(super) fn files(&self) -> impl Iterator<Item = &Path> {
        let identity = self
            .identity
            .iter()
            .flat_map(|(certificate, key)| [certificate, key]);
        identity.chain(&self.authorities).map(PathBuf::as_path)
    }

    /// The settings of a connection. Blocks.
    pub(super) fn config(&self) -> Result<ClientConfig, TlsError> {
        let settings = |error: rustls::Error| TlsError::Settings("otlp", error.to_string());
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&[&rustls::version::TLS13, &rustls::version::TLS12])
            .map_err(settings)?;
        let builder = if self.verifies {
            builder.with_root_certificates(self.roots()?)
        } else {
            let verifier = Arc::new(AnyCertificate(provider));
            builder
                .dangerous()
                .with_custom_certificate_verifier(verifier)
        };
        let mut config = match &self.identity {
            None => builder.with_no_client_auth(),
            Some((certificate, key)) => {
                let chain = pem::certificates(certificate);
                let chain = chain.map_err(TlsError::of_file("otlp-cert", certificate))?;
                let secret = pem::private_key(key).map_err(TlsError::of_file("otlp-key", key))?;
                builder
                    .with_client_auth_cert(chain, secret)
                    .map_err(settings)?
            }
        };
        config.alpn_protocols = vec![H2.to_vec()];
        Ok(config)
    }

    fn roots(&self) -> Result<RootCertStore, TlsError> {
        match &self.authorities {
            None => Ok(system_authorities()),
            Some(file) => pem::authorities(file).map_err(TlsError::of_file("otlp-ca-cert", file)),
        }
    }
}
