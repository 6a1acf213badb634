//! One connection to a node: an HTTP request whose body and response both stay open.

use std::convert::Infallible;
use std::io;
use std::os::fd::AsFd as _;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use http::header::{AUTHORIZATION, CONTENT_TYPE, EXPECT, HOST, LOCATION};
use http::{Request, Response, StatusCode, Uri};
use http_body_util::{BodyExt as _, Limited, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio_rustls::TlsConnector;

use wallaby_http_client::{Socket, secure};
use wallaby_mount_protocol::{
    CLUSTER_HEADER, CONTROL_VERSION, Decoder, FrameError, LeaderMessage, MountMessage, PATH,
    READ_LEASE_HEADER, VERSION, frame,
};

/// Why a node does not serve the mount, or no longer does.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConnectionError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("TLS failed: {0}; check --ca-cert and the host name")]
    Tls(io::Error),
    #[error("{0}")]
    Http(#[from] hyper::Error),
    #[error("invalid address or user: {0}")]
    Request(#[from] http::Error),
    #[error("the leader is {0}")]
    Redirected(String),
    #[error("{0}: {1}")]
    Rejected(StatusCode, String),
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error("the node closed the connection")]
    Closed,
    #[error("the node does not respond")]
    Silent,
    #[error("the node sent an unexpected message")]
    Unexpected,
    #[error("the node belongs to another cluster; if the cluster was restored, restart the mount")]
    OtherCluster,
    #[error("the node has another database of this name")]
    OtherDatabase,
    #[error("another application uses the database")]
    OtherApplication,
}

impl ConnectionError {
    /// Whether the configuration is wrong, so that waiting does not help.
    pub(crate) fn is_permanent(&self) -> bool {
        match self {
            Self::Rejected(StatusCode::TOO_MANY_REQUESTS | StatusCode::REQUEST_TIMEOUT, _) => false,
            Self::Rejected(status, _) => status.is_client_error(),
            Self::Tls(error) => error.kind() == io::ErrorKind::InvalidData,
            Self::Http(error) => error.is_parse(),
            Self::Request(_) | Self::OtherCluster | Self::OtherDatabase => true,
            _ => false,
        }
    }
}

/// The messages that wait to be sent. Without a connection, messages are dropped.
#[derive(Default)]
pub(crate) struct Outbox(Option<Vec<u8>>);

impl Outbox {
    pub(crate) const fn connected() -> Self {
        Self(Some(Vec::new()))
    }

    pub(crate) const fn is_connected(&self) -> bool {
        self.0.is_some()
    }

    /// Whether the connection has taken all earlier messages.
    pub(crate) fn has_capacity(&self) -> bool {
        self.0.as_ref().is_some_and(Vec::is_empty)
    }

    pub(crate) fn send(&mut self, message: &MountMessage) {
        if let Some(bytes) = &mut self.0 {
            bytes.extend_from_slice(&frame(message));
        }
    }
}

/// How the mount and the nodes authenticate each other.
pub(crate) struct Authentication {
    pub(crate) tls: TlsConnector,
    pub(crate) authorization: watch::Receiver<Option<String>>,
}

/// What a connection is for.
#[derive(Clone, Copy)]
pub(crate) enum Purpose {
    Pages,
    /// For pages, after the last connection was lost during a transaction.
    Reclaim,
    Control,
    /// Makes the leader forget an application that has left the database empty.
    Adoption,
}

/// An open connection to a node, which is closed when it is dropped.
pub(crate) struct Connection {
    /// The short ID of the node's cluster, unless a proxy has removed its header.
    pub(crate) cluster: Option<String>,
    request: mpsc::Sender<Bytes>,
    response: Incoming,
    decoder: Decoder,
    /// The number of heartbeats that the mount has sent since it last received a byte. Silence is
    /// not measured with a clock, which would blame the leader for a pause of the mount.
    pub(crate) silent_heartbeats: u32,
    _driver: JoinSet<hyper::Result<()>>,
}

impl Connection {
    /// Connects to the node with this base URL.
    pub(crate) async fn open(
        node: &str,
        database: &str,
        application: Option<u64>,
        authentication: &Authentication,
        purpose: Purpose,
    ) -> Result<Self, ConnectionError> {
        let url: Uri = node.parse().map_err(http::Error::from)?;
        let (request, mut chunks) = mpsc::channel(1);
        let chunks = stream::poll_fn(move |context| chunks.poll_recv(context));
        let body = StreamBody::new(chunks.map(|chunk| Ok::<_, Infallible>(Frame::data(chunk))));
        let (version, flag) = match purpose {
            Purpose::Pages => (VERSION, ""),
            Purpose::Reclaim => (VERSION, "&reclaim"),
            Purpose::Control => (CONTROL_VERSION, ""),
            Purpose::Adoption => (VERSION, "&rebind"),
        };
        let file = application
            .map(|id| format!("&file={id}"))
            .unwrap_or_default();
        // The path names even the default database, because the credentials or the host name could
        // otherwise select another.
        let mut head = Request::post(format!(
            "/d/{database}{PATH}?version={version}&reports&describe{flag}{file}"
        ))
        .header(
            HOST,
            url.authority().map_or("", |authority| authority.as_str()),
        )
        .header(CONTENT_TYPE, "application/octet-stream")
        .header(READ_LEASE_HEADER, "1")
        // A node that rejects the request must not wait for the end of its body.
        .header(EXPECT, "100-continue");
        if let Some(authorization) = &*authentication.authorization.borrow() {
            head = head.header(AUTHORIZATION, authorization);
        }
        let socket = TokioIo::new(dial(&url, &authentication.tls).await?);
        let (mut sender, connection) = http1::handshake(socket).await?;
        let mut driver = JoinSet::new();
        driver.spawn(connection);
        let response = sender.send_request(head.body(body)?).await?;
        if response.status() != StatusCode::OK {
            return Err(rejection(response).await);
        }
        Ok(Self {
            cluster: cluster_of(&response),
            request,
            response: response.into_body(),
            decoder: Decoder::default(),
            silent_heartbeats: 0,
            _driver: driver,
        })
    }

    /// Returns the leader's next message, or `None` once the outbox has been sent. Dropping the
    /// future loses no message.
    pub(crate) async fn exchange(
        &mut self,
        outbox: &mut Outbox,
    ) -> Result<Option<LeaderMessage>, ConnectionError> {
        let mut unsent = outbox.0.as_mut().filter(|bytes| !bytes.is_empty());
        loop {
            tokio::task::consume_budget().await;
            if let Some(message) = self.decoder.leader_message()? {
                return Ok(Some(message));
            }
            tokio::select! {
                biased;
                // A closed request body is not an error yet, because the response may still contain
                // the outcome of a commit.
                Ok(permit) = self.request.reserve(), if unsent.is_some() => {
                    permit.send(unsent.take().map(std::mem::take).unwrap_or_default().into());
                    return Ok(None);
                }
                frame = self.response.frame() => {
                    let frame = frame.and_then(Result::ok).ok_or(ConnectionError::Closed)?;
                    self.decoder.push(&frame.into_data().unwrap_or_default());
                    self.silent_heartbeats = 0;
                }
            }
        }
    }
}

/// Sends an anonymous GET. The body of the response can be read until the task set is dropped.
pub(crate) async fn get(
    url: &Uri,
    tls: &TlsConnector,
) -> Result<(Response<Incoming>, JoinSet<hyper::Result<()>>), ConnectionError> {
    let (mut sender, connection) = http1::handshake(TokioIo::new(dial(url, tls).await?)).await?;
    let mut driver = JoinSet::new();
    driver.spawn(connection);
    let host = url.authority().map_or("", |authority| authority.as_str());
    let request = Request::get(url.path_and_query().map_or("/", |path| path.as_str()));
    let request = request.header(HOST, host).body(String::new())?;
    Ok((sender.send_request(request).await?, driver))
}

pub(crate) fn cluster_of(response: &Response<Incoming>) -> Option<String> {
    let value = response.headers().get(CLUSTER_HEADER)?;
    value.to_str().ok().map(str::to_owned)
}

async fn dial(url: &Uri, tls: &TlsConnector) -> Result<Box<dyn Socket>, ConnectionError> {
    let limit =
        |socket: &TcpStream| wallaby_platform::limit_unsent_bytes(socket.as_fd(), UNSENT_BYTES_MAX);
    let dialing = wallaby_http_client::dial(url, wallaby_http_client::Purpose::Stream, limit);
    let socket = dialing.await?.socket;
    if url.scheme_str() != Some("https") {
        return Ok(socket);
    }
    let config = Arc::clone(tls.config());
    let secured = secure(socket, url.host().unwrap_or_default(), config).await;
    secured.map_err(ConnectionError::Tls)
}

async fn rejection(response: Response<Incoming>) -> ConnectionError {
    let location = response.headers().get(LOCATION);
    let location = location.and_then(|header| Uri::try_from(header.as_bytes()).ok());
    if let Some(leader) = location.as_ref().and_then(Uri::authority) {
        return ConnectionError::Redirected(leader.to_string());
    }
    let status = response.status();
    let body = response.into_body();
    let body = Limited::new(body, ERROR_BYTES_MAX).collect().await;
    let body = body.unwrap_or_default().to_bytes();
    ConnectionError::Rejected(status, String::from_utf8_lossy(&body).trim().to_owned())
}

/// The limit for unsent data in the socket, so that a heartbeat does not wait behind megabytes of
/// pages.
const UNSENT_BYTES_MAX: u32 = 128 << 10;
const ERROR_BYTES_MAX: usize = 4096;
