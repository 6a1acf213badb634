//! TLS configuration for connecting to https:// nodes.

use std::fs;
use std::path::Path;

use ureq::tls::{PemItem, RootCerts, TlsConfig, parse_pem};

use crate::error::{ClientError, UsageError};

/// Returns a configuration that trusts the CAs in `ca_file` or, without one, the public web CAs.
///
/// # Errors
/// The file cannot be read, or contains no PEM certificate.
pub fn config(ca_file: Option<&Path>) -> Result<TlsConfig, ClientError> {
    let Some(file) = ca_file else {
        return Ok(TlsConfig::default());
    };
    let pem = fs::read(file).map_err(ClientError::file(file))?;
    let certificates: Vec<_> = parse_pem(&pem)
        .filter_map(|item| match item {
            Ok(PemItem::Certificate(certificate)) => Some(certificate),
            _ => None,
        })
        .collect();
    if certificates.is_empty() {
        return Err(UsageError::NoCertificate(file.to_owned()).into());
    }
    let roots = RootCerts::new_with_certs(&certificates);
    Ok(TlsConfig::builder().root_certs(roots).build())
}
