//! A blocking HTTP client for Consul and etcd, with a timeout, a body size limit and no redirects.

use std::fmt;
use std::path::Path;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ureq::http::Request;
use ureq::tls::{
    ClientCert, PemItem, PrivateKey, RootCerts, TlsConfig, TlsConfigBuilder, parse_pem,
};

use super::config::{Credentials, Tls};
use super::error::{DiscoveryError, StoreError};

pub(super) struct HttpClient {
    agent: ureq::Agent,
}

impl fmt::Debug for HttpClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("HttpClient")
    }
}

/// An HTTP status code and response body.
pub(super) type Response = (u16, Vec<u8>);

impl HttpClient {
    pub(super) fn new(tls: Option<&Tls>) -> Result<Self, DiscoveryError> {
        let tls = match tls {
            Some(tls) => tls_config(tls)?,
            None => tls_builder().build(),
        };
        let config = ureq::Agent::config_builder()
            .timeout_global(Some(REQUEST_TIMEOUT))
            .http_status_as_error(false)
            .max_redirects(0)
            .tls_config(tls)
            .build();
        Ok(Self {
            agent: config.into(),
        })
    }

    /// Sends a request and blocks until the response is read. An error status is not an `Err`.
    pub(super) fn request(
        &self,
        method: &str,
        url: &str,
        headers: &[(&str, String)],
        body: Vec<u8>,
    ) -> Result<Response, StoreError> {
        let mut request = Request::builder().method(method).uri(url);
        for (name, value) in headers {
            request = request.header(*name, value);
        }
        let failed = |source| StoreError::Http {
            url: url.to_owned(),
            source: Box::new(source),
        };
        let mut response = self.agent.run(request.body(body)?).map_err(failed)?;
        let body = response.body_mut().with_config().limit(BODY_BYTES_MAX);
        let body = body.read_to_vec().map_err(failed)?;
        Ok((response.status().as_u16(), body))
    }
}

/// Returns the `Authorization` header value for HTTP Basic authentication.
pub(super) fn basic_auth_header(credentials: &Credentials) -> String {
    let plain = format!("{}:{}", credentials.username, credentials.password);
    format!("Basic {}", STANDARD.encode(plain))
}

/// Builds the error for an unexpected response, with a single-line excerpt of the body.
pub(super) fn unexpected_response(request: &'static str, (status, body): &Response) -> StoreError {
    let text: String = String::from_utf8_lossy(body)
        .chars()
        .take(TEXT_CHARS_MAX)
        .collect();
    StoreError::UnexpectedResponse {
        request,
        status: *status,
        body: text.trim().escape_debug().to_string(),
    }
}

/// Percent-encodes everything except unreserved characters and slashes.
pub(super) fn percent_encode(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || b"-._~/".contains(&byte) {
            out.push(char::from(byte));
        } else {
            out.push_str(&format!("%{byte:02X}"));
        }
    }
    out
}

fn tls_builder() -> TlsConfigBuilder {
    TlsConfig::builder().unversioned_rustls_crypto_provider(wallaby_transport::crypto_provider())
}

fn tls_config(tls: &Tls) -> Result<TlsConfig, DiscoveryError> {
    let mut config = tls_builder().disable_verification(tls.insecure_skip_verify);
    if let Some(file) = &tls.ca_file {
        let (certificates, _) = pem(file)?;
        config = config.root_certs(RootCerts::new_with_certs(&certificates));
    }
    match (&tls.cert_file, &tls.key_file) {
        (Some(cert), Some(key)) => {
            let (certificates, _) = pem(cert)?;
            let (_, key_found) = pem(key)?;
            let key = key_found.ok_or_else(|| DiscoveryError::NoPrivateKey(key.clone()))?;
            let identity = ClientCert::new_with_certs(&certificates, key);
            config = config.client_cert(Some(identity));
        }
        (None, None) => {}
        _ => return Err(DiscoveryError::IncompleteClientCertificate),
    }
    Ok(config.build())
}

type Pem = (
    Vec<ureq::tls::Certificate<'static>>,
    Option<PrivateKey<'static>>,
);

fn pem(file: &Path) -> Result<Pem, DiscoveryError> {
    let bytes = std::fs::read(file).map_err(|source| DiscoveryError::ReadPem {
        file: file.to_owned(),
        source,
    })?;
    let mut certificates = Vec::new();
    let mut key = None;
    for item in parse_pem(&bytes) {
        let item = item.map_err(|source| DiscoveryError::InvalidPem {
            file: file.to_owned(),
            source: Box::new(source),
        })?;
        match item {
            PemItem::Certificate(certificate) => certificates.push(certificate),
            PemItem::PrivateKey(found) => key = Some(found),
            _ => {}
        }
    }
    if certificates.is_empty() && key.is_none() {
        return Err(DiscoveryError::EmptyPem(file.to_owned()));
    }
    Ok((certificates, key))
}

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Generous, since a leader entry is a few hundred bytes.
const BODY_BYTES_MAX: u64 = 1 << 20;
const TEXT_CHARS_MAX: usize = 200;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserved_characters_are_percent_encoded() {
        assert_eq!(percent_encode("a/b-c.d"), "a/b-c.d");
        assert_eq!(percent_encode("a b?c=d&e%"), "a%20b%3Fc%3Dd%26e%25");
    }
}
