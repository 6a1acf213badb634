//! Re-verifies the certificates of connected peers.
//!
//! The trusted CAs can be reloaded at run time and connections last for days, so removing a CA must
//! also affect existing connections.

use std::sync::Arc;

use rustls::AlertDescription;
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::{CertificateDer, InvalidDnsNameError, ServerName, UnixTime};
use rustls::server::danger::ClientCertVerifier;

use super::alert;
use wallaby_tls::pem::Validity;

/// The reason a connected peer is no longer trusted.
#[derive(Debug, thiserror::Error)]
pub(super) enum TrustError {
    #[error("the peer presented no certificate")]
    NoCertificate,
    #[error(transparent)]
    ServerName(#[from] InvalidDnsNameError),
    /// `code` is the TLS alert that a handshake would send, and `detail` is rustls's message.
    #[error("{}", alert::local_failure(*.code, .detail))]
    InvalidCertificate { code: u64, detail: String },
    #[error(transparent)]
    Tls(rustls::Error),
}

/// The verifiers for peer certificates.
#[derive(Debug)]
pub(super) struct Trust {
    /// Verifies nodes that this node dials.
    pub(super) server: Arc<dyn ServerCertVerifier>,
    /// Verifies nodes that dial this node. `None` if no client certificate is required.
    pub(super) client: Option<Arc<dyn ClientCertVerifier>>,
    /// When the files that were loaded with the verifiers are valid.
    pub(super) validity: Vec<Validity>,
}

/// Which side of a connection the peer is on.
#[derive(Clone, Copy, Debug)]
pub(super) enum Side<'a> {
    /// The peer dialed this node.
    Client,
    /// This node dialed the peer, whose certificate must be valid for this name.
    Server(&'a str),
}

impl Trust {
    /// Verifies the certificate that the peer presented during the TLS handshake.
    ///
    /// # Errors
    /// Fails if a new handshake with that certificate would be rejected.
    pub(super) fn verify(
        &self,
        connection: &quinn::Connection,
        side: Side<'_>,
    ) -> Result<(), TrustError> {
        let chain = chain_of(connection);
        let now = UnixTime::now();
        let verified = match (side, chain.split_first()) {
            (Side::Client, None) if self.client.is_none() => return Ok(()),
            (_, None) => return Err(TrustError::NoCertificate),
            (Side::Client, Some((own, others))) => match &self.client {
                Some(verifier) => verifier.verify_client_cert(own, others, now).map(drop),
                None => Ok(()),
            },
            (Side::Server(name), Some((own, others))) => {
                let name = ServerName::try_from(name)?;
                let verifier = &self.server;
                let verified = verifier.verify_server_cert(own, others, &name, &[], now);
                verified.map(drop)
            }
        };
        verified.map_err(|error| match error {
            rustls::Error::InvalidCertificate(what) => {
                let detail = what.to_string();
                let code = u64::from(u8::from(AlertDescription::from(what)));
                TrustError::InvalidCertificate { code, detail }
            }
            other => TrustError::Tls(other),
        })
    }
}

/// The peer's certificate chain, leaf first.
pub(super) fn chain_of(connection: &quinn::Connection) -> Vec<CertificateDer<'static>> {
    let identity = connection.peer_identity();
    let chain =
        identity.and_then(|identity| identity.downcast::<Vec<CertificateDer<'static>>>().ok());
    chain.map_or_else(Vec::new, |chain| *chain)
}
