//! A persistent HTTP connection to an endpoint.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::Method;
use hyper::client::conn::{http1, http2};
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HOST, HeaderValue};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use crate::BoxError;

/// The address and connection settings of a server.
#[derive(Clone, Debug)]
pub struct Endpoint {
    /// `host:port`.
    pub address: String,
    /// The TLS configuration with the trusted CAs, or `None` for plain HTTP.
    pub tls: Option<Arc<ClientConfig>>,
    /// HTTP/2 instead of HTTP/1.1; without TLS by prior knowledge.
    pub is_h2: bool,
    /// The value of the `Authorization` header.
    pub authorization: Option<String>,
    /// Unless this is 0, each request goes to a random one of the databases `db0`, `db1` and so on.
    /// A workload creates its tables only in the first.
    pub databases: usize,
}

impl Endpoint {
    /// Parses `http://host:port`, `https://host:port` or `host:port`. `ca_file` is a PEM file
    /// of CA certificates, which `https` requires.
    ///
    /// # Errors
    ///
    /// Fails if the URL has no port, or if the CA file is required and missing or invalid.
    pub fn parse(
        text: &str,
        is_h2: bool,
        user: Option<&str>,
        ca_file: Option<&Path>,
    ) -> Result<Self, BoxError> {
        let (address, tls) = match text.strip_prefix("https://") {
            Some(address) => {
                let context = || format!("{text}: specify the CA certificate with --ca-cert");
                (address, Some(tls(ca_file.ok_or_else(context)?, is_h2)?))
            }
            None => (text.strip_prefix("http://").unwrap_or(text), None),
        };
        let address = address.trim_end_matches('/');
        let has_port = address
            .rsplit_once(':')
            .is_some_and(|(_, port)| port.parse::<u16>().is_ok());
        if !has_port {
            return Err(format!("{text:?} is not http://host:port or https://host:port").into());
        }
        let encode = |user: &str| {
            use base64::Engine as _;
            let encoded = base64::engine::general_purpose::STANDARD.encode(user);
            format!("Basic {encoded}")
        };
        Ok(Self {
            address: address.to_owned(),
            tls,
            is_h2,
            authorization: user.map(encode),
            databases: 0,
        })
    }
}

fn tls(ca_file: &Path, is_h2: bool) -> Result<Arc<ClientConfig>, BoxError> {
    let context = |error: &dyn std::fmt::Display| format!("{}: {error}", ca_file.display());
    let mut roots = RootCertStore::empty();
    let certificates = CertificateDer::pem_file_iter(ca_file).map_err(|error| context(&error))?;
    for certificate in certificates {
        let certificate = certificate.map_err(|error| context(&error))?;
        roots.add(certificate).map_err(|error| context(&error))?;
    }
    let provider = wallaby_tls::crypto_provider();
    let config =
        ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let config = config.map_err(|error| context(&error))?;
    let mut config = config.with_root_certificates(roots).with_no_client_auth();
    let protocol: &[u8] = if is_h2 { b"h2" } else { b"http/1.1" };
    config.alpn_protocols = vec![protocol.to_vec()];
    Ok(Arc::new(config))
}

/// A POST request.
#[derive(Clone, Debug)]
pub struct Request {
    /// Path and query.
    pub path: &'static str,
    /// The JSON that is posted.
    pub body: Bytes,
}

/// An open connection.
pub struct Connection {
    sender: Sender,
    host: HeaderValue,
    authorization: Option<HeaderValue>,
    authority: String,
    /// What precedes each path.
    pub(super) prefix: String,
}

/// A TCP stream, with or without TLS.
trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

enum Sender {
    Http1(http1::SendRequest<Full<Bytes>>),
    Http2(http2::SendRequest<Full<Bytes>>),
}

impl Connection {
    /// Connects and spawns a task that drives the connection.
    ///
    /// # Errors
    ///
    /// Fails if the TCP connection, the TLS handshake or the HTTP handshake fails.
    pub async fn open(endpoint: &Endpoint) -> Result<Self, BoxError> {
        let context = |error: &dyn std::fmt::Display| format!("{}: {error}", endpoint.address);
        let connecting = timeout(TIMEOUT, TcpStream::connect(&endpoint.address));
        let stream = connecting.await.map_err(|error| context(&error))?;
        let stream = stream.map_err(|error| context(&error))?;
        stream.set_nodelay(true).map_err(|error| context(&error))?;
        let io: Box<dyn Stream> = match &endpoint.tls {
            None => Box::new(stream),
            Some(config) => {
                let host = endpoint
                    .address
                    .rsplit_once(':')
                    .map_or("", |(host, _)| host);
                let name =
                    ServerName::try_from(host.to_owned()).map_err(|error| context(&error))?;
                let connector = TlsConnector::from(Arc::clone(config));
                let secured = connector.connect(name, stream).await;
                Box::new(secured.map_err(|error| context(&error))?)
            }
        };
        let io = TokioIo::new(io);
        let sender = if endpoint.is_h2 {
            let (sender, driver) = http2::handshake(TokioExecutor::new(), io)
                .await
                .map_err(|error| context(&error))?;
            // A connection error surfaces on the next request.
            tokio::spawn(async move { drop(driver.await) });
            Sender::Http2(sender)
        } else {
            let (sender, driver) = http1::handshake(io)
                .await
                .map_err(|error| context(&error))?;
            tokio::spawn(async move { drop(driver.await) });
            Sender::Http1(sender)
        };
        let header = |text: &str| HeaderValue::from_str(text).map_err(|error| context(&error));
        Ok(Self {
            sender,
            prefix: if endpoint.databases > 0 { "/d/db0" } else { "" }.to_owned(),
            host: header(&endpoint.address)?,
            authorization: endpoint.authorization.as_deref().map(header).transpose()?,
            authority: format!(
                "{}://{}",
                if endpoint.tls.is_some() {
                    "https"
                } else {
                    "http"
                },
                endpoint.address
            ),
        })
    }

    /// Sends a request and returns the complete response body.
    ///
    /// # Errors
    ///
    /// Fails on a transport error, a status other than 200, or an error in the response body.
    pub async fn send(&mut self, request: Request) -> Result<Bytes, BoxError> {
        let uri = match &self.sender {
            Sender::Http1(_) => format!("{}{}", self.prefix, request.path),
            Sender::Http2(_) => format!("{}{}{}", self.authority, self.prefix, request.path),
        };
        let mut http_request = hyper::Request::builder()
            .method(Method::POST)
            .uri(uri)
            .header(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        if matches!(self.sender, Sender::Http1(_)) {
            http_request = http_request.header(HOST, self.host.clone());
        }
        if let Some(authorization) = &self.authorization {
            http_request = http_request.header(AUTHORIZATION, authorization.clone());
        }
        let http_request = http_request.body(Full::new(request.body))?;
        let response = match &mut self.sender {
            Sender::Http1(sender) => {
                sender.ready().await?;
                sender.send_request(http_request).await
            }
            Sender::Http2(sender) => sender.send_request(http_request).await,
        };
        let response = response?;
        let status = response.status();
        let body = response.into_body().collect().await;
        let body = body?.to_bytes();
        if status.as_u16() == 200 && !has_error(&body) {
            Ok(body)
        } else {
            let text = String::from_utf8_lossy(&body);
            let text: String = text.trim().chars().take(400).collect();
            Err(format!("status {}: {text}", status.as_u16()).into())
        }
    }
}

/// Whether a response reports a failed statement. A substring search suffices because the JSON is
/// compact, as in rqlite, and no workload stores this text in a value.
fn has_error(body: &[u8]) -> bool {
    let contains = |text: &[u8]| body.windows(text.len()).any(|window| window == text);
    contains(ERROR) || contains(STEP_ERROR)
}

const ERROR: &[u8] = b"\"error\":";
/// A failed step of a Hrana batch has no `error` key.
const STEP_ERROR: &[u8] = b"\"message\":";
const TIMEOUT: Duration = Duration::from_secs(5);
