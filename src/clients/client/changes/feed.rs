//! Reads `/db/changes`, and resumes after the last printed line when a connection fails.
//!
//! Every line carries the position that follows it, and a position is valid on every node. Only
//! complete lines are printed, so reconnecting neither skips nor repeats an event.

use std::io::{self, BufRead as _, BufReader, BufWriter, Cursor, ErrorKind, Read, Write as _};
use std::path::Path;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use serde_json::Value;
use ureq::Body;
use ureq::http::StatusCode;

use super::{ChangesFlags, event};
use crate::address::percent_encode;
use crate::cluster::Cluster;
use crate::error::{ClientError, ConnectionError};
use crate::output::{is_json, note, warn};
use crate::status::text;

/// Prints the feed until it ends, stdout is closed, or an error occurs that retrying cannot fix.
pub(super) fn print(cluster: &Cluster, flags: &ChangesFlags) -> Result<(), ClientError> {
    let default = if flags.follow { "now" } else { "start" };
    let mut feed = Feed {
        cluster,
        flags,
        position: flags.from.clone().unwrap_or_else(|| default.to_owned()),
        is_connected: false,
        allows_missing: flags.allow_missing,
    };
    // A mistyped address should fail at once, so retries begin after the first response.
    let mut may_retry = false;
    loop {
        let result = feed.print_response();
        let was_connected = std::mem::take(&mut feed.is_connected);
        may_retry |= was_connected && flags.follow;
        match result {
            Err(ClientError::File { source, .. }) if source.kind() == ErrorKind::BrokenPipe => {
                return Ok(());
            }
            Err(error) if may_retry && is_transient(&error) => {
                if was_connected {
                    warn(format!("{error}; reconnecting"));
                }
                cluster.leave_node();
                thread::sleep(RECONNECT_DELAY);
            }
            Err(error) if was_connected && is_transient(&error) => {
                let position = feed.position;
                let source = Box::new(error);
                return Err(ClientError::FeedTruncated { position, source });
            }
            result => return result,
        }
    }
}

/// Whether another attempt, possibly on another node, can succeed.
fn is_transient(error: &ClientError) -> bool {
    match error {
        ClientError::Rejected { status, .. } => status.is_server_error(),
        ClientError::Disconnected { .. } | ClientError::Unreachable(_) => true,
        _ => false,
    }
}

/// The state that outlives a connection.
struct Feed<'a> {
    cluster: &'a Cluster,
    flags: &'a ChangesFlags,
    /// The value of `from` that continues after the last printed line.
    position: String,
    /// Whether a node accepted the current request.
    is_connected: bool,
    /// Whether a selected table need not exist. One that a node has accepted may be dropped later.
    allows_missing: bool,
}

impl Feed<'_> {
    /// Sends one request, and prints its response. Succeeds only at the `end` line.
    fn print_response(&mut self) -> Result<(), ClientError> {
        let mut path = format!("/db/changes?from={}", percent_encode(&self.position));
        if let Some(tables) = &self.flags.tables {
            path = format!("{path}&tables={}", percent_encode(&tables.join(",")));
        }
        if self.allows_missing {
            path.push_str("&allow_missing");
        }
        if self.flags.follow {
            path.push_str("&follow");
            self.cluster.learn_members()?;
        }
        let response = self
            .cluster
            .download(&path, |response| Ok(response.into_body()))?;
        self.is_connected = true;
        self.allows_missing = true;
        let mut body = BufReader::with_capacity(
            CHUNK_BYTES,
            WatchedBody {
                cluster: self.cluster,
                has_heartbeats: self.flags.follow,
                chunks: read_in_background(response.content),
                chunk: Cursor::default(),
            },
        );
        let url = response.node;
        let mut out = BufWriter::new(io::stdout().lock());
        let mut is_first = true;
        loop {
            // Flush before any read that can block or fail.
            if !body.buffer().contains(&b'\n') {
                out.flush().map_err(output_error)?;
            }
            let line = read_line(&mut body, &url)?;
            let event = parse(&line, &url)?;
            if is_json() {
                out.write_all(&line).map_err(output_error)?;
            } else if let Some(description) = event::describe(&event) {
                writeln!(out, "{description}").map_err(output_error)?;
            }
            self.position = text(&event["source"]["position"]);
            if std::mem::take(&mut is_first) && self.flags.follow {
                note(format!("Following {url} from {}", self.position));
            }
            if event["op"] == "end" {
                out.flush().map_err(output_error)?;
                if !is_json() {
                    note(format!("To continue, use --from {}", self.position));
                }
                return Ok(());
            }
        }
    }
}

fn output_error(error: io::Error) -> ClientError {
    ClientError::file(Path::new("output"))(error)
}

/// Reads one complete line, including its newline.
fn read_line(body: &mut BufReader<WatchedBody<'_>>, url: &str) -> Result<Vec<u8>, ClientError> {
    let mut line = Vec::new();
    let source = match body.read_until(b'\n', &mut line) {
        Ok(_) if line.ends_with(b"\n") => return Ok(line),
        Ok(_) => ConnectionError::Closed,
        Err(error) if error.kind() == ErrorKind::TimedOut => ConnectionError::Unresponsive,
        Err(error) => ConnectionError::Http(Box::new(error.into())),
    };
    let url = url.to_owned();
    Err(ClientError::Disconnected { url, source })
}

/// Parses a line. An `error` line becomes the error that its status would have been in a header.
fn parse(line: &[u8], url: &str) -> Result<Value, ClientError> {
    let event: Value = serde_json::from_slice(line).unwrap_or_default();
    if event["op"] == "error" {
        let status = text(&event["status"]).parse();
        return Err(ClientError::Rejected {
            url: url.to_owned(),
            status: status.unwrap_or(StatusCode::INTERNAL_SERVER_ERROR),
            message: text(&event["error"]),
        });
    }
    if !event["source"]["position"].is_string() {
        return Err(ClientError::UnexpectedResponse(url.to_owned()));
    }
    Ok(event)
}

/// A response body whose reads time out when the node is silent. ureq can limit only the duration
/// of a whole body, so a thread does the blocking reads.
struct WatchedBody<'a> {
    cluster: &'a Cluster,
    /// Without heartbeats, a node may be silent while it skips the changes of other tables.
    has_heartbeats: bool,
    chunks: Receiver<io::Result<Vec<u8>>>,
    chunk: Cursor<Vec<u8>>,
}

impl Read for WatchedBody<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.chunk.fill_buf()?.is_empty() {
            match self.chunks.recv_timeout(SILENCE_TIMEOUT) {
                Ok(chunk) => self.chunk = Cursor::new(chunk?),
                Err(RecvTimeoutError::Disconnected) => return Ok(0),
                Err(RecvTimeoutError::Timeout) => {
                    if self.has_heartbeats || !self.cluster.is_node_responding() {
                        return Err(ErrorKind::TimedOut.into());
                    }
                }
            }
        }
        self.chunk.read(buffer)
    }
}

/// Reads `body` on a new thread, one chunk ahead of the receiver, until its end or an error.
fn read_in_background(body: Body) -> Receiver<io::Result<Vec<u8>>> {
    let (sender, receiver) = mpsc::sync_channel(1);
    thread::spawn(move || {
        let mut reader = body.into_reader();
        let mut buffer = vec![0; CHUNK_BYTES];
        loop {
            let chunk = match reader.read(&mut buffer) {
                Ok(0) => return,
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                result => result.map(|bytes| buffer[..bytes].to_vec()),
            };
            let is_error = chunk.is_err();
            if sender.send(chunk).is_err() || is_error {
                return;
            }
        }
    });
    receiver
}

const CHUNK_BYTES: usize = 64 * 1024;
const RECONNECT_DELAY: Duration = Duration::from_millis(500);
/// Three times the interval between heartbeats.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(15);
