//! The HTTP transport for `object_store`. It runs `ureq`, which the server already depends on, on
//! Tokio's blocking threads.

use std::io::{self, Read};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::stream;
use http::header::IF_NONE_MATCH;
use http::{Method, StatusCode, response};
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse,
    HttpResponseBody, HttpService,
};
use tokio::sync::{mpsc, oneshot};
use tokio::task::spawn_blocking;
use ureq::Agent;
use ureq::tls::{Certificate, RootCerts, TlsConfig};

use crate::error::{ColdObject, NoConditionalPut};

/// Creates the HTTP clients of an object store.
#[derive(Debug)]
pub(crate) struct UreqConnector(RootCerts);

impl UreqConnector {
    /// Reads the trusted CAs, once for all clients.
    pub(crate) fn new() -> Self {
        Self(root_certificates())
    }
}

impl HttpConnector for UreqConnector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        // `object_store` sets this timeout for the instance metadata service, which does not
        // respond outside the cloud.
        let is_metadata_service = options
            .get_config_value(&object_store::ClientConfigKey::ConnectTimeout)
            == Some("1s".to_owned());
        #[expect(deprecated, reason = "ring is the only cryptography provider")]
        let provider = rustls::crypto::ring::default_provider();
        let tls = TlsConfig::builder()
            .unversioned_rustls_crypto_provider(provider.into())
            .root_certs(self.0.clone())
            .build();
        let config = Agent::config_builder()
            .http_status_as_error(false)
            .max_redirects(0)
            .timeout_connect(Some(if is_metadata_service {
                METADATA_CONNECT_TIMEOUT
            } else {
                TIMEOUT
            }))
            // There is no overall timeout, because transferring an object can take hours.
            .timeout_per_read(Some(TIMEOUT))
            .timeout_per_write(Some(TIMEOUT))
            .tls_config(tls)
            .build();
        Ok(HttpClient::new(Client {
            agent: config.into(),
            has_timed_out: AtomicBool::new(false),
        }))
    }
}

/// The system's trusted CAs, including private ones, or the bundled Web PKI roots if there are
/// none.
fn root_certificates() -> RootCerts {
    let found = rustls_native_certs::load_native_certs().certs;
    if found.is_empty() {
        return RootCerts::WebPki;
    }
    let found = found
        .iter()
        .map(|der| Certificate::from_der(der).to_owned());
    RootCerts::from(found)
}

#[derive(Debug)]
struct Client {
    agent: Agent,
    /// Whether the previous request timed out.
    has_timed_out: AtomicBool,
}

type HeadSender = oneshot::Sender<Result<response::Parts, HttpError>>;
type ChunkSender = mpsc::Sender<Result<Bytes, HttpError>>;

#[async_trait]
impl HttpService for Client {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (parts, body) = request.into_parts();
        let is_conditional =
            parts.method == Method::PUT && parts.headers.contains_key(IF_NONE_MATCH);
        let body = body.collect().await?.to_bytes();
        let request = http::Request::from_parts(parts, body);
        let (head, head_receiver) = oneshot::channel();
        let (chunks, mut chunk_receiver) = mpsc::channel(1);
        let agent = self.agent.clone();
        spawn_blocking(move || exchange(&agent, request, head, &chunks));
        let interrupted = |error| HttpError::new(HttpErrorKind::Interrupted, error);
        let response = head_receiver.await.map_err(interrupted)?;
        let is_timeout = matches!(&response, Err(error) if error.kind() == HttpErrorKind::Timeout);
        let is_hung = self.has_timed_out.swap(is_timeout, Ordering::Relaxed) && is_timeout;
        let parts = match response {
            // This kind is not retried. Ten retries would hide a hung store for five minutes.
            Err(error) if is_hung => Err(HttpError::new(HttpErrorKind::Unknown, error)),
            // The errors of `object_store` do not expose the status.
            Ok(parts) if is_conditional && parts.status == StatusCode::NOT_IMPLEMENTED => {
                Err(HttpError::new(HttpErrorKind::Unknown, NoConditionalPut))
            }
            response => response,
        }?;
        let body = stream::poll_fn(move |context| {
            let chunk = chunk_receiver.poll_recv(context);
            chunk.map(|chunk| chunk.map(|chunk| chunk.map(Frame::data)))
        });
        let body = HttpResponseBody::new(StreamBody::new(body));
        Ok(HttpResponse::from_parts(parts, body))
    }
}

/// Sends a request and forwards the response in chunks, until the receiver is dropped.
fn exchange(agent: &Agent, request: http::Request<Bytes>, head: HeadSender, chunks: &ChunkSender) {
    let has_body = matches!(*request.method(), Method::POST | Method::PUT);
    let response = if has_body {
        agent.run(request.map(Vec::from))
    } else {
        agent.run(request.map(drop))
    };
    let (parts, body) = match response {
        Ok(response) => response.into_parts(),
        Err(error) => return drop(head.send(Err(classify(error)))),
    };
    let mut body = body.into_with_config().limit(u64::MAX).reader();
    // `object_store` retries failed requests but not truncated bodies. Prefetching turns the
    // truncation of a small body into a failed request.
    let mut prefix = Vec::new();
    if let Err(error) = (&mut body).take(PREFETCH_BYTES).read_to_end(&mut prefix) {
        return drop(head.send(Err(classify(error.into()))));
    }
    if parts.status.is_client_error() && is_cold(&prefix) {
        let error = HttpError::new(HttpErrorKind::Unknown, ColdObject);
        return drop(head.send(Err(error)));
    }
    if head.send(Ok(parts)).is_err() || chunks.blocking_send(Ok(prefix.into())).is_err() {
        return;
    }
    loop {
        let mut chunk = vec![0; CHUNK_BYTES];
        let chunk = match body.read(&mut chunk) {
            Ok(0) => return,
            Ok(bytes) => {
                chunk.truncate(bytes);
                Ok(Bytes::from(chunk))
            }
            Err(error) => Err(classify(error.into())),
        };
        let is_last = chunk.is_err();
        if chunks.blocking_send(chunk).is_err() || is_last {
            return;
        }
    }
}

/// Whether an error response of S3 or Azure says that the object is in cold storage.
fn is_cold(body: &[u8]) -> bool {
    let body = String::from_utf8_lossy(body);
    body.contains("<Code>InvalidObjectState</Code>") || body.contains("<Code>BlobArchived</Code>")
}

/// Converts an error. Its kind determines whether `object_store` retries the request.
fn classify(error: ureq::Error) -> HttpError {
    let kind = match &error {
        ureq::Error::ConnectionFailed | ureq::Error::HostNotFound => HttpErrorKind::Connect,
        ureq::Error::Io(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
            HttpErrorKind::Connect
        }
        ureq::Error::Timeout(_) => HttpErrorKind::Timeout,
        ureq::Error::Io(_) | ureq::Error::Protocol(_) => HttpErrorKind::Interrupted,
        _ => HttpErrorKind::Unknown,
    };
    HttpError::new(kind, error)
}

const METADATA_CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(30);
/// Larger than one page of a listing.
const PREFETCH_BYTES: u64 = 1 << 20;
const CHUNK_BYTES: usize = 64 << 10;
