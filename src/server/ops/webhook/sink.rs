//! Sends one request body to the receiver, over a persistent HTTP/1.1 connection, or to standard
//! output. The client is asynchronous, so that a node that loses leadership can cancel a request.

use std::error::Error;
use std::io;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use http::{HeaderMap, Response, StatusCode};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Limited, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use tokio::task::JoinSet;
use tokio::time::timeout;
use wallaby_http_client::{Dialed, Purpose, dial, secure};

use super::body::Body;
use super::config::WebhookOptions;
use super::endpoint::{Endpoint, EndpointError, Tls};

/// The reason a body was not delivered. No message contains the URL or the response body.
#[derive(Debug, thiserror::Error)]
pub(super) enum SendError {
    #[error("cannot connect: {0}")]
    Connect(io::Error),
    #[error("the TLS handshake failed: {0}")]
    Handshake(io::Error),
    #[error(transparent)]
    Tls(#[from] EndpointError),
    #[error("invalid request: {0}")]
    Request(#[from] http::Error),
    #[error("the connection failed: {}", root_cause(.0))]
    Connection(#[from] hyper::Error),
    #[error("no response within {0:?}")]
    Timeout(Duration),
    #[error("the response has status {}, not 200 or 202", .0.as_u16())]
    Status(StatusCode),
    #[error("cannot write: {0}")]
    Stdout(io::Error),
}

/// The connection state of a webhook.
#[derive(Default)]
pub(super) struct Sink {
    /// Discarded after a failure, so that the next attempt reads renewed certificates.
    tls: Option<Tls>,
    idle: Option<Connection>,
}

struct Connection {
    sender: SendRequest<UnsyncBoxBody<Bytes, io::Error>>,
    proxy_headers: Option<HeaderMap>,
    /// Drives the connection, and closes it when dropped.
    _task: JoinSet<hyper::Result<()>>,
}

impl Sink {
    /// Makes one attempt to deliver a body.
    pub(super) async fn send(
        &mut self,
        options: &WebhookOptions,
        body: Body,
    ) -> Result<(), SendError> {
        let Some(endpoint) = &options.endpoint else {
            let written =
                wallaby_runtime::tasks::blocking::blocking(move || body.write_line()).await;
            return written.map_err(SendError::Stdout);
        };
        // With a fixed timeout, a large enough commit could never be delivered.
        let periods = u32::try_from(body.bytes().div_ceil(BYTES_PER_TIMEOUT)).unwrap_or(u32::MAX);
        let limit = options.timeout.saturating_mul(periods);
        let exchanged = timeout(limit, self.exchange(endpoint, body)).await;
        let exchanged = exchanged.unwrap_or(Err(SendError::Timeout(limit)));
        let (connection, response) = exchanged.inspect_err(|_| self.tls = None)?;
        let status = response.status();
        if !matches!(status, StatusCode::OK | StatusCode::ACCEPTED) {
            self.tls = None;
            return Err(SendError::Status(status));
        }
        // The status decides. The body is read only so that the connection can be reused.
        let rest = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect();
        if matches!(timeout(RESPONSE_BODY_TIMEOUT, rest).await, Ok(Ok(_))) {
            self.idle = Some(connection);
        }
        Ok(())
    }

    async fn exchange(
        &mut self,
        endpoint: &Endpoint,
        body: Body,
    ) -> Result<(Connection, Response<Incoming>), SendError> {
        // The receiver may have closed an idle connection, which does not count as a failure.
        if let Some(mut connection) = self.idle.take()
            && let Ok(response) = connection.post(endpoint, body.clone()).await
        {
            return Ok((connection, response));
        }
        let mut connection = self.connect(endpoint).await?;
        let response = connection.post(endpoint, body).await?;
        Ok((connection, response))
    }

    async fn connect(&mut self, endpoint: &Endpoint) -> Result<Connection, SendError> {
        let dialed = dial(&endpoint.uri()?, Purpose::Requests, |_| Ok(())).await;
        let mut dialed = dialed.map_err(SendError::Connect)?;
        if self.tls.is_none() {
            let endpoint = endpoint.clone();
            self.tls =
                wallaby_runtime::tasks::blocking::blocking(move || endpoint.load_tls()).await?;
        }
        if let Some(tls) = self.tls.clone() {
            let secured = secure(dialed.socket, &tls.server_name, tls.config).await;
            dialed.socket = secured.map_err(SendError::Handshake)?;
        }
        Connection::open(dialed).await
    }
}

impl Connection {
    async fn open(dialed: Dialed) -> Result<Self, SendError> {
        let (sender, connection) = http1::handshake(TokioIo::new(dialed.socket)).await?;
        let mut task = JoinSet::new();
        task.spawn(connection);
        Ok(Self {
            sender,
            proxy_headers: dialed.proxy_headers,
            _task: task,
        })
    }

    async fn post(
        &mut self,
        endpoint: &Endpoint,
        body: Body,
    ) -> Result<Response<Incoming>, SendError> {
        let bytes = body.bytes();
        let frames = StreamBody::new(body.into_stream().map_ok(Frame::data));
        let mut request = endpoint.request(bytes, UnsyncBoxBody::new(frames))?;
        if let Some(headers) = self.proxy_headers.clone() {
            *request.uri_mut() = endpoint.uri()?;
            request.headers_mut().extend(headers);
        }
        self.sender.ready().await?;
        Ok(self.sender.send_request(request).await?)
    }
}

/// hyper's own message omits the cause, such as a TLS alert.
fn root_cause(error: &dyn Error) -> String {
    error.source().map_or_else(|| error.to_string(), root_cause)
}

/// `transmit_timeout` applies once for each started part of this size.
const BYTES_PER_TIMEOUT: u64 = 4 << 20;
const RESPONSE_BYTES_MAX: usize = 64 << 10;
const RESPONSE_BODY_TIMEOUT: Duration = Duration::from_millis(200);
