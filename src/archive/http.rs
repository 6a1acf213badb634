//! How stores in the clouds are asked: by the small HTTP client that the rest of the program has,
//! on threads that wait for it.

use std::io::{self, Read};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::stream;
use http::{Method, response};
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

/// Makes the clients of a store.
#[derive(Debug)]
pub(crate) struct Http;

impl HttpConnector for Http {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        // The address at which a machine of a cloud tells its credentials: elsewhere nobody
        // answers.
        let is_near = options.get_config_value(&object_store::ClientConfigKey::ConnectTimeout)
            == Some("1s".to_owned());
        let config = Agent::config_builder()
            .http_status_as_error(false)
            .max_redirects(0)
            .timeout_connect(Some(if is_near { NEAR } else { PATIENCE }))
            // Of each piece: an object may take hours.
            .timeout_per_read(Some(PATIENCE))
            .timeout_per_write(Some(PATIENCE))
            .tls_config(TlsConfig::builder().root_certs(authorities()).build())
            .build();
        Ok(HttpClient::new(Client {
            agent: config.into(),
            has_timed_out: AtomicBool::new(false),
        }))
    }
}

/// Those that the machine trusts, also the ones of its own; if it has none, those of the web.
fn authorities() -> RootCerts {
    let found = rustls_native_certs::load_native_certs().certs;
    if found.is_empty() {
        return RootCerts::WebPki;
    }
    let found = found.iter().map(|it| Certificate::from_der(it).to_owned());
    RootCerts::from(found)
}

#[derive(Debug)]
struct Client {
    agent: Agent,
    /// Whether the previous request timed out.
    has_timed_out: AtomicBool,
}

type Head = oneshot::Sender<Result<response::Parts, HttpError>>;
type Pieces = mpsc::Sender<Result<Bytes, HttpError>>;

#[async_trait]
impl HttpService for Client {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (parts, body) = request.into_parts();
        let body = body.collect().await?.to_bytes();
        let request = http::Request::from_parts(parts, body);
        let (head, answered) = oneshot::channel();
        let (pieces, mut arriving) = mpsc::channel(1);
        let agent = self.agent.clone();
        spawn_blocking(move || exchange(&agent, request, head, &pieces));
        let gone = |error| HttpError::new(HttpErrorKind::Interrupted, error);
        let response = answered.await.map_err(gone)?;
        let is_timeout = matches!(&response, Err(error) if error.kind() == HttpErrorKind::Timeout);
        let is_hung = self.has_timed_out.swap(is_timeout, Ordering::Relaxed) && is_timeout;
        let parts = match response {
            // This kind is not retried. Ten retries would hide a hung store for five minutes.
            Err(error) if is_hung => Err(HttpError::new(HttpErrorKind::Unknown, error)),
            response => response,
        }?;
        let body = stream::poll_fn(move |context| {
            let piece = arriving.poll_recv(context);
            piece.map(|piece| piece.map(|piece| piece.map(Frame::data)))
        });
        let body = HttpResponseBody::new(StreamBody::new(body));
        Ok(HttpResponse::from_parts(parts, body))
    }
}

/// Sends a request and hands on what comes back, as long as somebody wants it.
fn exchange(agent: &Agent, request: http::Request<Bytes>, head: Head, pieces: &Pieces) {
    let has_body = matches!(*request.method(), Method::POST | Method::PUT);
    let answer = if has_body {
        agent.run(request.map(Vec::from))
    } else {
        agent.run(request.map(drop))
    };
    let (parts, body) = match answer {
        Ok(answer) => answer.into_parts(),
        Err(error) => return drop(head.send(Err(failed(error)))),
    };
    let mut body = body.into_with_config().limit(u64::MAX).reader();
    // Whoever asks repeats requests, and no answers that end too early: most are read here first.
    let mut begin = Vec::new();
    if let Err(error) = (&mut body).take(BEGIN_BYTES).read_to_end(&mut begin) {
        return drop(head.send(Err(failed(error.into()))));
    }
    if head.send(Ok(parts)).is_err() || pieces.blocking_send(Ok(begin.into())).is_err() {
        return;
    }
    loop {
        let mut piece = vec![0; PIECE_BYTES];
        let piece = match body.read(&mut piece) {
            Ok(0) => return,
            Ok(bytes) => {
                piece.truncate(bytes);
                Ok(Bytes::from(piece))
            }
            Err(error) => Err(failed(error.into())),
        };
        let is_last = piece.is_err();
        if pieces.blocking_send(piece).is_err() || is_last {
            return;
        }
    }
}

/// The kind decides whether it is tried again.
fn failed(error: ureq::Error) -> HttpError {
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

const NEAR: Duration = Duration::from_secs(1);
const PATIENCE: Duration = Duration::from_secs(30);
/// More than a page of a listing has.
const BEGIN_BYTES: u64 = 1 << 20;
const PIECE_BYTES: usize = 64 << 10;
