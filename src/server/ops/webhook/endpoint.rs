//! The URL and the TLS settings of a webhook's receiver.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::header::{AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE, HOST, USER_AGENT};
use percent_encoding::percent_decode_str;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use serde::Deserialize;
use url::{Position, Url};

use wallaby_tls::{ClientTls, ClientTlsError};

/// An HTTP or HTTPS receiver. Its `Debug` output omits secrets.
#[derive(Clone)]
pub(super) struct Endpoint {
    url: Url,
    tls: TlsOptions,
}

/// The `tls` object of the configuration file. An empty string means that a field is not set.
#[derive(Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct TlsOptions {
    ca_cert_file: String,
    cert_file: String,
    key_file: String,
    insecure_skip_verify: bool,
    server_name: String,
}

/// The reason the URL or the TLS settings of the webhook are unusable.
#[derive(Debug, thiserror::Error)]
pub enum EndpointError {
    /// The endpoint is missing, is not a URL, or has another scheme.
    #[error("the endpoint must be an http:// or https:// URL, or stdout")]
    Url,
    /// A part of the URL, such as the port, is invalid. The cause never quotes the URL.
    #[error("the endpoint is not a valid URL: {0}")]
    Malformed(url::ParseError),
    /// Only one half of the client's identity is set.
    #[error("either both tls.cert_file and tls.key_file must be set, or neither")]
    IncompleteIdentity,
    /// The name to verify is neither a host name nor an IP address.
    #[error("{0:?} is not a valid TLS server name; set tls.server_name to a host name")]
    ServerName(String),
    /// A file is unusable, or the key does not belong to the certificate.
    #[error(transparent)]
    Tls(#[from] ClientTlsError),
}

impl Endpoint {
    /// Validates the URL and the TLS files.
    pub(super) fn new(url: &str, tls: TlsOptions) -> Result<Self, EndpointError> {
        let url = match Url::parse(url) {
            Ok(url) if matches!(url.scheme(), "http" | "https") => url,
            Ok(_) | Err(url::ParseError::RelativeUrlWithoutBase) => return Err(EndpointError::Url),
            Err(error) => return Err(EndpointError::Malformed(error)),
        };
        if tls.cert_file.is_empty() != tls.key_file.is_empty() {
            return Err(EndpointError::IncompleteIdentity);
        }
        let endpoint = Self { url, tls };
        endpoint.request(0, ()).map_err(|_| EndpointError::Url)?;
        endpoint.load_tls()?;
        Ok(endpoint)
    }

    /// The scheme, host and port. The path is omitted too, because many services put a token there.
    pub(super) fn origin(&self) -> String {
        self.url.origin().ascii_serialization()
    }

    /// The URL without its credentials.
    pub(super) fn uri(&self) -> http::Result<http::Uri> {
        let rest = &self.url[Position::BeforeHost..Position::AfterQuery];
        Ok(format!("{}://{rest}", self.url.scheme()).parse()?)
    }

    /// Builds a request with a body of `bytes`. Credentials in the URL become Basic authentication.
    pub(super) fn request<B>(&self, bytes: u64, body: B) -> http::Result<http::Request<B>> {
        let url = &self.url;
        let mut request = http::Request::post(&url[Position::BeforePath..Position::AfterQuery])
            .header(HOST, &url[Position::BeforeHost..Position::AfterPort])
            .header(USER_AGENT, concat!("wallaby/", env!("CARGO_PKG_VERSION")))
            .header(CONTENT_TYPE, "application/json")
            .header(CONTENT_LENGTH, bytes);
        if !url.username().is_empty() || url.password().is_some() {
            let escaped = format!("{}:{}", url.username(), url.password().unwrap_or_default());
            let plain: Vec<u8> = percent_decode_str(&escaped).collect();
            request = request.header(AUTHORIZATION, format!("Basic {}", STANDARD.encode(plain)));
        }
        request.body(body)
    }

    /// Reads the TLS files. Returns `None` for plain HTTP. Blocks.
    pub(super) fn load_tls(&self) -> Result<Option<Tls>, EndpointError> {
        if self.url.scheme() != "https" {
            return Ok(None);
        }
        let name = match self.tls.server_name.as_str() {
            "" => self.url.host_str().unwrap_or_default(),
            name => name,
        };
        ServerName::try_from(name.trim_matches(['[', ']']))
            .map_err(|_| EndpointError::ServerName(name.to_owned()))?;
        Ok(Some(Tls {
            server_name: name.to_owned(),
            config: Arc::new(self.tls.config()?),
        }))
    }
}

impl fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.origin())
    }
}

/// What a TLS handshake with the receiver needs.
#[derive(Clone)]
pub(super) struct Tls {
    pub(super) server_name: String,
    pub(super) config: Arc<ClientConfig>,
}

impl TlsOptions {
    fn config(&self) -> Result<ClientConfig, ClientTlsError> {
        let path = |file: &str| (!file.is_empty()).then(|| PathBuf::from(file));
        let tls = ClientTls {
            ca_file: path(&self.ca_cert_file),
            identity: path(&self.cert_file).zip(path(&self.key_file)),
            verifies: !self.insecure_skip_verify,
            setting_names: ["tls.ca_cert_file", "tls.cert_file", "tls.key_file"],
        };
        tls.config()
    }
}
