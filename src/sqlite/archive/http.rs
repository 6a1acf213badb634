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
use wallaby_http_client::Options;
use wallaby_tls::ClientTls;

use crate::error::{ColdObject, NoConditionalPut};

/// Creates the HTTP clients of an object store, and of the services that supply its credentials.
#[derive(Clone, Debug)]
pub(crate) struct UreqConnector(wallaby_http_client::Client);

impl UreqConnector {
    pub(crate) fn new() -> Self {
        let client = wallaby_http_client::Client::new(ClientTls::default(), Options::default());
        Self(client.expect("the settings name no file"))
    }
}

impl HttpConnector for UreqConnector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        // `object_store` sets this timeout for the instance metadata service, which does not
        // respond outside the cloud.
        let is_metadata_service = options
            .get_config_value(&object_store::ClientConfigKey::ConnectTimeout)
            == Some("1s".to_owned());
        // There is no overall timeout, because transferring an object can take hours.
        let agent = self.0.with_options(Options {
            connect_timeout: Some(if is_metadata_service {
                METADATA_CONNECT_TIMEOUT
            } else {
                TIMEOUT
            }),
            read_timeout: Some(TIMEOUT),
            write_timeout: Some(TIMEOUT),
            is_direct: is_metadata_service,
            ..Options::default()
        });
        Ok(HttpClient::new(Client {
            agent,
            has_timed_out: AtomicBool::new(false),
        }))
    }
}

#[derive(Debug)]
struct Client {
    agent: wallaby_http_client::Client,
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
fn exchange(
    agent: &wallaby_http_client::Client,
    request: http::Request<Bytes>,
    head: HeadSender,
    chunks: &ChunkSender,
) {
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
