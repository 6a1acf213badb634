//! The collector's address and TLS settings, from rqlited's flags `-otlp-...`.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use rustls::{ClientConfig, RootCertStore};

use crate::server::tls::{H2, TlsError};
use node::{NoServerVerification, pem, system_root_store};

/// The settings of the OpenTelemetry exporter.
#[derive(Clone, Debug)]
pub struct OtlpOptions {
    /// The collector's address, as `host:port`.
    pub endpoint: String,
    /// The interval between exports of metrics.
    pub interval: Duration,
    /// The TLS settings, or `None` for plaintext.
    pub tls: Option<OtlpTls>,
}

/// TLS settings for the collector. The files are read again for each connection.
#[derive(Clone, Debug)]
pub struct OtlpTls {
    /// The CA certificates (PEM), or `None` for the operating system's trust store.
    pub authorities: Option<PathBuf>,
    /// The client certificate and its private key (PEM), for mutual TLS.
    pub identity: Option<(PathBuf, PathBuf)>,
    /// Whether the collector's certificate is verified.
    pub verifies: bool,
}

impl OtlpOptions {
    /// Validates the TLS files.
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
    /// Reads the files and builds a client configuration. Blocks.
    pub(super) fn config(&self) -> Result<ClientConfig, TlsError> {
        let settings = |error: rustls::Error| TlsError::Settings("otlp", error);
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&[&rustls::version::TLS13, &rustls::version::TLS12])
            .map_err(settings)?;
        let builder = if self.verifies {
            builder.with_root_certificates(self.roots()?)
        } else {
            let verifier = Arc::new(NoServerVerification(provider));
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
            None => Ok(system_root_store()),
            Some(file) => pem::root_store(file).map_err(TlsError::of_file("otlp-ca-cert", file)),
        }
    }
}
