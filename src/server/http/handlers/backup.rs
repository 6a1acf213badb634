//! `GET /db/backup` downloads a backup of the database, and libSQL's `GET /dump` an SQL dump.
//!
//! | Parameter | Backup |
//! |---|---|
//! | none | a SQLite file in WAL mode |
//! | `fmt=delete` | a SQLite file in rollback mode |
//! | `vacuum` | the same, compacted |
//! | `fmt=sql` | an SQL dump; `tables=a,b` restricts it to these tables |
//! | `compress` | any of the above, gzip-compressed, with the same content type |
//! | `noleader` | this node's local data, without contacting the leader |
//! | `implicit` | none, if this is an empty default database beside named ones |
//!
//! The headers `X-Wallaby-Raft-Index` and `X-Wallaby-Changes-Position` identify the backup's last
//! commit. A change feed that starts at that position continues the backup exactly.
//!
//! A client can detect a truncated backup: a file by its `Content-Length`, and the other formats by
//! the missing terminator of the chunked body. HTTP/1.0, which nginx uses for upstreams by default,
//! has no chunked encoding, so there every format gets a `Content-Length`. Computing the length
//! costs a second pass over the data, but no disk space.

use std::io::{self, Write};

use bytes::Bytes;
use futures_util::stream;
use http::header::{ACCESS_CONTROL_EXPOSE_HEADERS, CONTENT_LENGTH, CONTENT_TYPE};
use http::{HeaderName, HeaderValue, Response, StatusCode, Uri, Version};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Duration, Instant, timeout};

use wallaby_pages::{Shortage, Tenant};
use wallaby_replica::{Backup, BackupFormat, BackupRequest};
use wallaby_runtime::auth::Credentials;
use wallaby_runtime::auth::client::cancel_token;
use wallaby_runtime::memory::pool::RevocablePermit;
use wallaby_runtime::requests::RequestError;
use wallaby_runtime::tasks::blocking::isolated;

use crate::handlers::statements::RAFT_INDEX;
use crate::server::body::{Body, holding, streamed};
use crate::server::parameters::Parameters;
use crate::server::state::Server;
use crate::server::{redirect, respond};

/// The size of one body chunk.
const CHUNK_BYTES: usize = 64 * 1024;
/// A download below 1 MiB/s can lose its slot to a database that has none.
const CHUNK_TIME_MAX: Duration = Duration::from_millis(64);
const DISPLACED: &str = "another database needed this backup's slot; retry later";

/// The number of chunks buffered for the client.
const CHUNKS_MAX: usize = 4;

const CHANGES_POSITION: HeaderName = HeaderName::from_static("x-wallaby-changes-position");
const WARNING: HeaderName = HeaderName::from_static("x-wallaby-warning");
const EMPTY_DEFAULT: &str = "the default database has no tables, but the cluster has named \
    databases; choose one with --database NAME, or pass --database default";
const OVERSIZED_DUMP: &str = "a cluster like this one may be unable to load this dump, whose one \
    transaction is too large for --max-transaction-bytes or the disks; back up as a SQLite file, \
    or make one from the dump with sqlite3";

pub(crate) async fn handle(
    server: &Server,
    parameters: &Parameters,
    uri: &Uri,
    version: Version,
    caller: Option<Credentials>,
) -> Response<Body> {
    if parameters.flag("redirect")
        && !parameters.flag("noleader")
        && let Some(redirect) = redirect::to_leader(server, uri)
    {
        return redirect;
    }
    let is_sql = parameters
        .text("fmt")
        .is_some_and(|form| form.eq_ignore_ascii_case("sql"));
    if !is_sql && !parameters.tables().is_empty() {
        let message = "`tables` requires fmt=sql; a binary backup always contains all tables";
        return respond::text(StatusCode::BAD_REQUEST, message);
    }
    let Some(form) = form(parameters) else {
        let message = "`vacuum` applies only to a SQLite file; omit either `vacuum` or fmt=sql";
        return respond::text(StatusCode::BAD_REQUEST, message);
    };
    send(server, parameters, form, version, caller).await
}

pub(crate) async fn dump(
    server: &Server,
    parameters: &Parameters,
    version: Version,
    caller: Option<Credentials>,
) -> Response<Body> {
    let form = BackupFormat::Sql(parameters.tables());
    send(server, parameters, form, version, caller).await
}

async fn send(
    server: &Server,
    parameters: &Parameters,
    form: BackupFormat,
    version: Version,
    caller: Option<Credentials>,
) -> Response<Body> {
    let content_type = match form {
        BackupFormat::Sql(_) => HeaderValue::from_static("application/sql"),
        _ => HeaderValue::from_static("application/octet-stream"),
    };
    let request = BackupRequest {
        format: form,
        is_compressed: parameters.flag("compress"),
        is_local: parameters.flag("noleader"),
        timeout: parameters.timeout,
        caller,
    };
    let backup = match server.database.backup(request).await {
        Ok(backup) => backup,
        Err(error) => return respond::plain_error(&error),
    };
    // The node decides this, because a user with only the permission `backup` cannot find it out.
    if parameters.flag("implicit") && backup.is_empty && server.record.is_none() {
        let named = match server.host.databases().list().await {
            Ok(named) => named,
            Err(error) => {
                return respond::text(StatusCode::SERVICE_UNAVAILABLE, &error.to_string());
            }
        };
        if named.iter().any(|record| record.deleted_at.is_none()) {
            return respond::text(StatusCode::BAD_REQUEST, EMPTY_DEFAULT);
        }
    }
    let (length, backup) = if version >= Version::HTTP_11 {
        (backup.bytes(), backup)
    } else {
        let permit = backup.permit().clone();
        let measured = run_backup(
            server.database.tenant().clone(),
            permit,
            move || match backup.measure() {
                Ok(bytes) => Ok((Some(bytes), backup)),
                Err(error) => Err(RequestError::Failed(format!("backup failed: {error}"))),
            },
        );
        match measured.await.flatten() {
            Ok(measured) => measured,
            Err(error) => return respond::plain_error(&error),
        }
    };
    let mut response = stream_response(server, backup);
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, content_type);
    if let Some(length) = length {
        headers.insert(CONTENT_LENGTH, HeaderValue::from(length));
    }
    response
}

/// Creates the response that streams a backup and reports its position.
fn stream_response(server: &Server, backup: Backup) -> Response<Body> {
    let position = backup.position();
    let is_oversized_dump = backup.is_oversized_dump();
    let mut response = Response::new(body(
        backup,
        server.database.tenant().clone(),
        server.options.write_timeout,
    ));
    let headers = response.headers_mut();
    if is_oversized_dump {
        headers.insert(WARNING, HeaderValue::from_static(OVERSIZED_DUMP));
    }
    headers.insert(RAFT_INDEX, HeaderValue::from(position.index()));
    let position = HeaderValue::try_from(position.to_string());
    headers.insert(
        CHANGES_POSITION,
        position.expect("a position is printable ASCII"),
    );
    if server.options.allow_origin.is_some() {
        let names = HeaderValue::from_static("X-Wallaby-Raft-Index, X-Wallaby-Changes-Position");
        headers.insert(ACCESS_CONTROL_EXPOSE_HEADERS, names);
    }
    response
}

/// Returns `None` for `fmt=sql` with `vacuum`, because a dump cannot be vacuumed.
fn form(parameters: &Parameters) -> Option<BackupFormat> {
    let is_vacuumed = parameters.flag("vacuum");
    let form = parameters.text("fmt").map(str::to_ascii_lowercase);
    match form.as_deref() {
        Some("sql") if is_vacuumed => None,
        Some("sql") => Some(BackupFormat::Sql(parameters.tables())),
        _ if is_vacuumed => Some(BackupFormat::Vacuumed),
        Some("delete") => Some(BackupFormat::Delete),
        _ => Some(BackupFormat::Wal),
    }
}

/// Streams the backup as fast as the client reads it. If the client reads nothing for
/// `write_timeout`, the backup is aborted and its thread released.
fn body(backup: Backup, tenant: Tenant, write_timeout: Duration) -> Body {
    let (chunks, receiver) = mpsc::channel(CHUNKS_MAX);
    let permit = backup.permit().clone();
    permit.record_progress(Duration::ZERO);
    let mut out = ChunkWriter {
        buffer: Vec::with_capacity(CHUNK_BYTES),
        chunks: chunks.clone(),
        permit: permit.clone(),
        write_timeout,
        runtime: Handle::current(),
        sent_at: Instant::now(),
    };
    let write = move || backup.write_to(&mut out).and_then(|()| out.flush());
    let mut task = JoinSet::new();
    let writing = run_backup(tenant, permit, write);
    task.spawn(async move {
        let written = writing.await;
        if let Err(error) = written.map_err(io::Error::other).flatten() {
            tracing::warn!(%error, "backup download aborted");
            // Fail the body, so that a client that is still connected detects the truncation.
            drop(chunks.send(Err(error)).await);
        }
    });
    let content = streamed(stream::unfold(receiver, |mut receiver| async move {
        let chunk: io::Result<Bytes> = receiver.recv().await?;
        Some((chunk, receiver))
    }));
    holding(content, task)
}

/// Runs `work` until it completes, its slot is taken, or this future is dropped.
fn run_backup<T: Send + 'static>(
    tenant: Tenant,
    permit: RevocablePermit,
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = Result<T, RequestError>> {
    let cancel_token = cancel_token();
    async move {
        let _cancel_on_drop = cancel_token.drop_guard();
        tokio::select! {
            biased;
            () = permit.revoked() => {
                tenant.gave_way(Shortage::Backups);
                Err(RequestError::Busy(DISPLACED.to_owned()))
            }
            done = isolated(tenant.clone(), cancel_token, "writing a backup", work) => done,
        }
    }
}

/// Splits written bytes into body chunks.
struct ChunkWriter {
    buffer: Vec<u8>,
    chunks: mpsc::Sender<io::Result<Bytes>>,
    write_timeout: Duration,
    runtime: Handle,
    sent_at: Instant,
    permit: RevocablePermit,
}

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let available = CHUNK_BYTES - self.buffer.len();
        let count = bytes.len().min(available);
        self.buffer.extend_from_slice(&bytes[..count]);
        if self.buffer.len() == CHUNK_BYTES {
            self.flush()?;
        }
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        let full = std::mem::replace(&mut self.buffer, Vec::with_capacity(CHUNK_BYTES));
        let sending = self.chunks.send(Ok(Bytes::from(full)));
        // A dump holds its current row while it waits.
        let evicted = async {
            while !wallaby_sql::watchdog::interrupts() {
                tokio::time::sleep(CHUNK_TIME_MAX).await;
            }
        };
        // The time that the server took for the chunk is not the client's fault.
        self.permit.record_progress(self.sent_at.elapsed());
        let sent = self.runtime.block_on(async {
            tokio::select! {
                biased;
                () = self.permit.revoked() => Err(io::Error::other(DISPLACED)),
                () = evicted => Err(io::ErrorKind::OutOfMemory.into()),
                sent = timeout(self.write_timeout, sending) => Ok(sent),
            }
        });
        self.permit.record_progress(CHUNK_TIME_MAX);
        self.sent_at = Instant::now();
        match sent? {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) => Err(io::Error::other("the client disconnected")),
            Err(_) => {
                let message = format!("the client read no data for {:?}", self.write_timeout);
                Err(io::Error::new(io::ErrorKind::TimedOut, message))
            }
        }
    }
}
