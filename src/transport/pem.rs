//! Loads certificates and private keys from PEM files, for both peer and HTTP TLS.

use std::path::Path;

use rustls::RootCertStore;
use rustls::pki_types::pem::{self, PemObject as _};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

/// An error loading a PEM file. The message does not include the file name.
#[derive(Debug, thiserror::Error)]
pub enum PemError {
    /// The file cannot be read or is not valid PEM.
    #[error(transparent)]
    Read(pem::Error),
    /// The file contains no certificate.
    #[error("no PEM certificate found")]
    NoCertificate,
    /// No private key can be read from the file.
    #[error("no PEM private key found: {0}")]
    NoPrivateKey(pem::Error),
    /// A certificate cannot be used as a trust root.
    #[error(transparent)]
    InvalidRoot(rustls::Error),
    /// No certificate verifier can be built from the roots in the file.
    #[error(transparent)]
    Verifier(rustls::server::VerifierBuilderError),
}

/// Reads all certificates in file order. In a chain, the leaf precedes the intermediates.
///
/// # Errors
/// Fails if the file is unreadable, malformed or contains no certificate.
pub fn certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, PemError> {
    let read = CertificateDer::pem_file_iter(file).and_then(Iterator::collect::<Result<_, _>>);
    let found: Vec<_> = read.map_err(PemError::Read)?;
    if found.is_empty() {
        return Err(PemError::NoCertificate);
    }
    Ok(found)
}

/// Reads the certificates in a file as trusted CAs.
///
/// # Errors
/// As for [`certificates`], and [`PemError::InvalidRoot`] for an unusable certificate.
pub fn root_store(file: &Path) -> Result<RootCertStore, PemError> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates(file)? {
        roots.add(certificate).map_err(PemError::InvalidRoot)?;
    }
    Ok(roots)
}

/// Reads the first private key in a file.
///
/// # Errors
/// [`PemError::NoPrivateKey`] if the file is unreadable, malformed or contains no key.
pub fn private_key(file: &Path) -> Result<PrivateKeyDer<'static>, PemError> {
    PrivateKeyDer::from_pem_file(file).map_err(PemError::NoPrivateKey)
}

/// Whether the certificate's subject has exactly one common name, equal to `wanted`.
#[must_use]
pub fn has_common_name(certificate: &CertificateDer<'_>, wanted: &str) -> bool {
    let Ok((_, parsed)) = x509_parser::parse_x509_certificate(certificate) else {
        return false;
    };
    let mut names = parsed.subject().iter_common_name();
    let first = names.next().and_then(|name| name.as_str().ok());
    first == Some(wanted) && names.next().is_none()
}

/// The certificate's expiry time in Unix seconds, or `None` if it cannot be parsed.
#[must_use]
pub fn expires_at(certificate: &CertificateDer<'_>) -> Option<i64> {
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate).ok()?;
    Some(parsed.validity().not_after.timestamp())
}
