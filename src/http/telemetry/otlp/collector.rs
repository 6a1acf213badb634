//! Calls to a collector: gRPC, one after the other over one HTTP/2 connection.
//!
//! A call is a POST whose body is one message: a byte that says that it is not compressed, its
//! length in four bytes, big-endian, and the message. The answer has the same form, and its
//! trailers say what became of the call.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONTENT_TYPE, TE, USER_AGENT};
use http::{HeaderMap, Request, StatusCode};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::client::conn::http2::{SendRequest, handshake};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message as _;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::messages::{
    ExportRequest, ExportResponse, InstrumentationScope, OfResource, OfScope, PartialSuccess,
    Resource, attribute,
};
use super::options::OtlpOptions;
use node::{Watched, blocking};

/// A collector, and the connection to it.
pub(super) struct Collector {
    options: OtlpOptions,
    secured: Option<(Arc<ClientConfig>, Watched)>,
    connection: Option<Connection>,
}

type Connection = SendRequest<Full<Bytes>>;

/// Why something was not taken.
#[derive(Debug)]
pub(super) enum Failure {
    /// The collector is not there, or busy: it may take the same later.
    Away(String),
    /// It does not take such a thing.
    Refused(String),
}

/// What came of a call.
struct Answer {
    status: String,
    why: String,
    message: Bytes,
}

impl Collector {
    pub(super) fn new(options: OtlpOptions) -> Self {
        Self {
            options,
            secured: None,
            connection: None,
        }
    }

    /// Has it take spans or metrics of this node, each encoded.
    pub(super) async fn export(
        &mut self,
        method: &str,
        node: &str,
        items: Vec<Bytes>,
    ) -> Result<(), Failure> {
        let answered = timeout(PATIENCE, self.request(method, &envelope(node, items))).await;
        let late = || Err(format!("no answer within {PATIENCE:?}"));
        let answer = answered.unwrap_or_else(|_| late()).map_err(Failure::Away)?;
        let why = format!("gRPC status {}: {}", answer.status, answer.why);
        match answer.status.as_str() {
            "0" => {}
            status if TRANSIENT.contains(&status) => return Err(Failure::Away(why)),
            _ => return Err(Failure::Refused(why)),
        }
        let response = ExportResponse::decode(answer.message);
        let response = response.map_err(|error| Failure::Refused(error.to_string()))?;
        match response.partial_success {
            Some(part) if part != PartialSuccess::default() => {
                let PartialSuccess {
                    rejected,
                    error_message,
                } = part;
                Err(Failure::Refused(format!(
                    "{rejected} rejected: {error_message}"
                )))
            }
            _ => Ok(()),
        }
    }

    async fn request(&mut self, method: &str, message: &ExportRequest) -> Result<Answer, String> {
        let length = u32::try_from(message.encoded_len()).map_err(|error| error.to_string())?;
        let mut body = vec![0];
        body.extend_from_slice(&length.to_be_bytes());
        body.extend_from_slice(&message.encode_to_vec());
        let scheme = if self.options.tls.is_some() {
            "https"
        } else {
            "http"
        };
        let request = Request::post(format!("{scheme}://{}{method}", self.options.endpoint))
            .header(CONTENT_TYPE, "application/grpc")
            .header(TE, "trailers")
            .header(USER_AGENT, concat!("wallaby/", env!("CARGO_PKG_VERSION")))
            .body(Full::from(body))
            .map_err(|error| error.to_string())?;
        // Collectors end connections from time to time, also in this moment.
        if let Some(kept) = self.connection.take()
            && let Ok(answer) = self.exchange(kept, request.clone()).await
        {
            return Ok(answer);
        }
        let fresh = self.connect().await?;
        self.exchange(fresh, request).await
    }

    /// Keeps the connection if it goes well.
    async fn exchange(
        &mut self,
        mut connection: Connection,
        request: Request<Full<Bytes>>,
    ) -> Result<Answer, String> {
        let response = connection.send_request(request).await;
        let (head, body) = response.map_err(|error| causes(&error))?.into_parts();
        if head.status != StatusCode::OK {
            return Err(format!("HTTP status {}", head.status));
        }
        let body = Limited::new(body, ANSWER_BYTES_MAX).collect().await;
        let body = body.map_err(|error| causes(error.as_ref()))?;
        self.connection = Some(connection);
        // Without a message there may be no trailers, and the headers say it.
        let trailers = body.trailers().cloned().unwrap_or_default();
        let said = |name| {
            [&trailers, &head.headers]
                .into_iter()
                .find_map(|it| text(it, name))
        };
        let message = body.to_bytes();
        Ok(Answer {
            status: said("grpc-status").ok_or("the answer is not gRPC's")?,
            why: said("grpc-message").unwrap_or_default(),
            message: message.slice(PREFIX_BYTES.min(message.len())..),
        })
    }

    async fn connect(&mut self) -> Result<Connection, String> {
        let endpoint = &self.options.endpoint;
        let stream = TcpStream::connect(endpoint).await;
        let stream = stream.map_err(|error| error.to_string())?;
        stream
            .set_nodelay(true)
            .map_err(|error| error.to_string())?;
        let host = endpoint
            .rsplit_once(':')
            .map_or(endpoint.as_str(), |(host, _)| host);
        let host = host.trim_matches(['[', ']']).to_owned();
        let stream: Box<dyn Stream> = match self.config().await? {
            None => Box::new(stream),
            Some(config) => {
                let name = ServerName::try_from(host).map_err(|error| error.to_string())?;
                let secured = TlsConnector::from(config).connect(name, stream).await;
                Box::new(secured.map_err(|error| error.to_string())?)
            }
        };
        let shaken = handshake(TokioExecutor::new(), TokioIo::new(stream)).await;
        let (sender, connection) = shaken.map_err(|error| causes(&error))?;
        // Whoever calls next learns how it ended.
        tokio::spawn(async move { drop(connection.await) });
        Ok(sender)
    }

    /// The settings of TLS, as the files are now.
    async fn config(&mut self) -> Result<Option<Arc<ClientConfig>>, String> {
        let Some(tls) = self.options.tls.clone() else {
            return Ok(None);
        };
        let known = self.secured.take();
        let read = move || {
            if let Some((config, mut watched)) = known
                && !watched.have_changed()
            {
                return Ok((config, watched));
            }
            let watched = Watched::new(tls.files());
            tls.config().map(|config| (Arc::new(config), watched))
        };
        let secured = blocking(read).await.map_err(|error| error.to_string())?;
        let (config, _) = self.secured.insert(secured);
        Ok(Some(Arc::clone(config)))
    }
}

/// What HTTP/2 runs over. One type for both kinds: the protocol is compiled for each again.
trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// Spans or metrics with what says whose they are.
fn envelope(node: &str, items: Vec<Bytes>) -> ExportRequest {
    let (name, version) = ("wallaby", env!("CARGO_PKG_VERSION"));
    let resource = Resource {
        attributes: vec![
            attribute("service.name", name),
            attribute("service.version", version),
            attribute("service.instance.id", node),
        ],
    };
    let scope = InstrumentationScope {
        name: name.to_owned(),
        version: version.to_owned(),
    };
    let of_scope = OfScope {
        scope: Some(scope),
        items,
    };
    ExportRequest {
        of_resource: Some(OfResource {
            resource: Some(resource),
            of_scope: Some(of_scope),
        }),
    }
}

fn text(headers: &HeaderMap, name: &str) -> Option<String> {
    let value = headers.get(name)?.to_str().ok()?;
    Some(value.to_owned())
}

/// An error with those behind it, which say more.
fn causes(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        text = format!("{text}: {error}");
        cause = error.source();
    }
    text
}

/// The methods that take metrics and spans.
pub(super) const METRICS: &str = "/opentelemetry.proto.collector.metrics.v1.MetricsService/Export";
pub(super) const TRACES: &str = "/opentelemetry.proto.collector.trace.v1.TraceService/Export";

/// For everything: the way there, and the answer.
const PATIENCE: Duration = Duration::from_secs(10);
/// Nothing but a number and a sentence.
const ANSWER_BYTES_MAX: usize = 64 << 10;
/// What comes before a message.
const PREFIX_BYTES: usize = 5;
/// Cancelled, deadline exceeded, resource exhausted, aborted, out of range, unavailable, data loss:
/// those after which OTLP has a call repeated.
const TRANSIENT: [&str; 7] = ["1", "4", "8", "10", "11", "14", "15"];
