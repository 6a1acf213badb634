//! An HTTP request that can be sent repeatedly, to different nodes.

use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use indicatif::ProgressBar;
use serde_json::Value;
use ureq::Body;
use ureq::http::header::{CONTENT_TYPE, EXPECT};
use ureq::http::{self, Method, Response};
use wallaby_archive::SourceFile;
use wallaby_http_client::Client;

use crate::error::ClientError;

/// A request, independent of the node that it is sent to.
#[derive(Clone)]
pub(crate) struct Request {
    method: Method,
    path: String,
    content: Content,
    /// A random ID, sent as `X-Request-Id` and also used as the idempotency key.
    id: String,
    has_idempotency_key: bool,
    /// Whether sending the request again cannot repeat its effect.
    is_idempotent: bool,
    is_sent_once: bool,
    needs_leader: bool,
}

/// The body of a request.
#[derive(Clone)]
pub(crate) enum Content {
    /// No body.
    Empty,
    /// A JSON document.
    Json(Arc<str>),
    /// A file, and the progress bar that tracks its upload.
    File(PathBuf, ProgressBar),
}

impl Request {
    /// Creates a request without an idempotency key.
    ///
    /// # Errors
    /// The operating system's random number generator failed.
    pub(crate) fn new(method: Method, path: &str, content: Content) -> Result<Self, ClientError> {
        let random = getrandom::u64().map_err(ClientError::Random)?;
        Ok(Self {
            is_idempotent: method.is_idempotent(),
            method,
            path: path.to_owned(),
            content,
            id: format!("wallaby-{random:016x}"),
            has_idempotency_key: false,
            is_sent_once: false,
            needs_leader: false,
        })
    }

    /// Adds an idempotency key, so that the cluster executes the write at most once.
    pub(crate) fn with_idempotency_key(self) -> Self {
        Self {
            has_idempotency_key: true,
            ..self.idempotent()
        }
    }

    /// Adds an idempotency key that some node may ignore, so the request does not become safe to
    /// send again. A node that knows the key responds with 503 if another one should be tried.
    pub(crate) fn with_unreliable_key(self) -> Self {
        Self {
            has_idempotency_key: true,
            ..self
        }
    }

    /// Declares that the request is safe to send again, whatever its method.
    pub(crate) fn idempotent(self) -> Self {
        Self {
            is_idempotent: true,
            ..self
        }
    }

    /// Forbids a retry even after a 503, with which the platform API also reports a pending change.
    pub(crate) fn once(self) -> Self {
        Self {
            is_idempotent: false,
            is_sent_once: true,
            ..self
        }
    }

    /// Gives up once the node has lacked a leader for some time, however long the timeout is.
    pub(crate) fn needing_leader(self) -> Self {
        Self {
            needs_leader: true,
            ..self
        }
    }

    /// Whether [`Self::needing_leader`] applies.
    pub(crate) fn needs_leader(&self) -> bool {
        self.needs_leader
    }

    /// Whether [`Self::once`] applies.
    pub(crate) fn is_sent_once(&self) -> bool {
        self.is_sent_once
    }

    /// The ID that identifies this request in `/statements`.
    pub(crate) fn id(&self) -> &str {
        &self.id
    }

    /// Whether sending the request again cannot repeat its effect.
    pub(crate) fn is_idempotent(&self) -> bool {
        self.is_idempotent
    }

    /// Whether the request can change the state of the cluster.
    pub(crate) fn is_write(&self) -> bool {
        !self.method.is_safe()
    }

    /// Sends the request to one node. Blocks until the response headers arrive.
    pub(crate) fn send(
        self,
        client: &Client,
        node: &str,
        headers: &[(&str, String)],
    ) -> Result<Response<Body>, ureq::Error> {
        let mut request = http::Request::builder()
            .method(self.method)
            .uri(format!("{node}{}", self.path))
            .header("X-Request-Id", &self.id);
        for (name, value) in headers {
            request = request.header(*name, value);
        }
        if self.has_idempotency_key {
            request = request.header("Idempotency-Key", &self.id);
        }
        match self.content {
            Content::Empty => client.run(request.body(())?),
            Content::Json(text) => {
                let request = request.header(CONTENT_TYPE, "application/json");
                client.run(request.body(text.as_bytes())?)
            }
            Content::File(path, bar) => {
                bar.set_position(0);
                let file = SourceFile::open(&path).map_err(|error| unreadable(&path, error))?;
                bar.set_length(file.size_bytes());
                // With Content-Length, the request would be complete before the file has been
                // checked for changes at its end.
                let request = request
                    .header("X-Wallaby-Upload-Bytes", file.size_bytes())
                    .header(EXPECT, "100-continue");
                let file = bar.wrap_read(FileBody { file, path });
                let request = request.header(CONTENT_TYPE, "application/octet-stream");
                client.run(request.body(ureq::SendBody::from_owned_reader(file))?)
            }
        }
    }
}

/// A file in a request, whose errors can be told from those of the connection.
struct FileBody {
    file: SourceFile,
    path: PathBuf,
}

impl Read for FileBody {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.file
            .read(buffer)
            .map_err(|error| unreadable(&self.path, error))
    }
}

fn unreadable(path: &Path, error: io::Error) -> io::Error {
    io::Error::other(ClientError::file(path)(error))
}

/// Reads the whole response body as text.
pub(crate) fn read_text(response: Response<Body>) -> Result<String, ureq::Error> {
    let body = response.into_body().into_with_config();
    body.limit(u64::MAX).read_to_string()
}

/// Extracts the message from an error response: its JSON `error` field, or else the whole body.
/// Returns an empty string if the body cannot be read.
pub(crate) fn read_error(response: Response<Body>) -> String {
    let body = response.into_body().into_with_config();
    let text = body
        .limit(ERROR_BODY_BYTES_MAX)
        .read_to_string()
        .unwrap_or_default();
    let parsed: Option<Value> = serde_json::from_str(&text).ok();
    let error = parsed.and_then(|json| json["error"].as_str().map(str::to_owned));
    error.unwrap_or_else(|| text.trim().to_owned())
}

const ERROR_BODY_BYTES_MAX: u64 = 1 << 20;
