//! Backups of the database, served by any node.
//!
//! A follower gets a read index from the leader, waits until it has applied that index, and sends
//! its own pages, which are identical to the leader's. The backup therefore contains every write
//! acknowledged before the request, without using the leader's disk or network.
//!
//! If the disk has the space, the pages are first copied to a temporary file, so that a slow client
//! does not delay checkpoints. Otherwise they are streamed from a pinned snapshot, and the backup
//! fails if the WAL reaches its limit meanwhile.

pub(crate) mod free_pages;
mod gzip;
mod source;

use std::io::Write;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fmt, io};

use super::read_index::catch_up_with_leader;
use crate::forwarding::messages::ReadPurpose;
use crate::health::backups::Backups;
use crate::reads::ReadIndexKey;
use crate::slot::Slot;
use gzip::GzipWriter;
use source::{SnapshotImage, Source};
use wallaby_pages::DatabaseImage;
use wallaby_runtime::auth::Credentials;
use wallaby_runtime::auth::client::cancel_token;
use wallaby_runtime::memory::pool::RevocablePermit;
use wallaby_runtime::requests::RequestError;
use wallaby_runtime::requests::changes::FeedPosition;
use wallaby_runtime::tasks::blocking::{blocking, isolated};
use wallaby_store::snapshot::SnapshotReader;

/// The format of a backup.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum BackupFormat {
    /// A SQLite file in rollback mode (`PRAGMA journal_mode=DELETE`).
    Delete,
    /// A SQL dump of the listed tables, or of the whole database if the list is empty.
    Sql(Vec<String>),
    /// A compacted SQLite file in rollback mode.
    Vacuumed,
    /// A SQLite file in WAL mode: the node's database, with its free pages blanked.
    Wal,
}

/// The parameters of a backup.
#[derive(Clone, Debug)]
pub struct BackupRequest {
    /// The output format.
    pub format: BackupFormat,
    /// Whether to compress the output with gzip.
    pub is_compressed: bool,
    /// Whether to back up the local database, however stale, without contacting the leader.
    pub is_local: bool,
    /// How long to wait for catching up with the leader.
    pub timeout: Duration,
    /// The client's credentials. The leader authorizes them again.
    pub caller: Option<Credentials>,
}

impl BackupRequest {
    fn has_token(&self) -> bool {
        self.caller.as_ref().and_then(Credentials::token).is_some()
    }
}

/// A backup that is ready to be sent. It holds disk space or a snapshot until it is dropped.
pub struct Backup {
    /// Whether the database has no tables.
    pub is_empty: bool,
    source: Source,
    format: BackupFormat,
    is_compressed: bool,
    position: FeedPosition,
    /// The size of the largest database that one transaction could create on an empty node.
    transaction_bytes_max: u64,
    backups: Arc<Backups>,
    permit: RevocablePermit,
    /// The slow download of a tenant says nothing about the backups of an operator.
    has_token: bool,
}

impl Backup {
    /// The position at which the change feed continues the backup. Its index is that of the last
    /// commit in the backup.
    #[must_use]
    pub const fn position(&self) -> FeedPosition {
        self.position
    }

    /// The slot of this backup, which another database can take if the client is slow.
    #[must_use]
    pub const fn permit(&self) -> &RevocablePermit {
        &self.permit
    }

    /// Whether this is a dump of a database that may not fit into the transaction of its load.
    #[must_use]
    pub fn is_oversized_dump(&self) -> bool {
        self.format == BackupFormat::Sql(Vec::new())
            && self.source.bytes() > self.transaction_bytes_max
    }

    /// The size of the output, if it is known in advance.
    #[must_use]
    pub fn bytes(&self) -> Option<u64> {
        let is_file = !matches!(self.format, BackupFormat::Sql(_));
        (is_file && !self.is_compressed).then_some(self.source.bytes())
    }

    /// The exact size of the output. Generates and discards it if necessary, so this blocks.
    ///
    /// # Errors
    ///
    /// As [`Self::write_to`].
    pub fn measure(&self) -> io::Result<u64> {
        if let Some(bytes) = self.bytes() {
            return Ok(bytes);
        }
        let mut counter = ByteCounter(0);
        self.write_to(&mut counter)?;
        Ok(counter.0)
    }

    /// Writes the backup to `out`. Memory use is bounded by the longest row. Blocks.
    ///
    /// # Errors
    ///
    /// Reading the database or writing to `out` failed. The output is then incomplete.
    pub fn write_to(&self, out: &mut dyn Write) -> io::Result<()> {
        let written = self.encode(out);
        match &written {
            Ok(()) => self.backups.record_success(),
            Err(error) if self.source.is_revoked() && !self.has_token => {
                self.backups.record_failure(error.to_string());
            }
            // The client has gone, or the checks of the disk report the cause.
            Err(_) => {}
        }
        written
    }

    fn encode(&self, out: &mut dyn Write) -> io::Result<()> {
        if !self.is_compressed {
            return self.source.write(&self.format, out);
        }
        let mut gzip = GzipWriter::new(out)?;
        self.source.write(&self.format, &mut gzip)?;
        gzip.finish()
    }

    /// Keeps the SQLite file under `path`, on the file system of the data directory. Blocks.
    ///
    /// # Errors
    ///
    /// `Failed` if the file cannot be written, or the disk lacks the space for it.
    pub fn keep_for_fork(self, path: &Path) -> Result<(), RequestError> {
        self.source.keep_for_fork(path)
    }
}

struct ByteCounter(u64);

impl Write for ByteCounter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0 += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub(super) async fn create(slot: &Slot, request: BackupRequest) -> Result<Backup, RequestError> {
    let replica = slot.replica()?;
    replica.restore.check_restored()?;
    let busy =
        || RequestError::Busy("too many backups are already in progress; retry later".to_owned());
    let has_token = request.has_token();
    let permit = slot.backups.begin(has_token, request.timeout).await;
    let permit = permit.ok_or_else(busy)?;
    let deadline = Instant::now() + request.timeout;
    if slot.health.host.start.is_refused() {
        // The node has no leader, and its copy may be the last of some writes.
    } else if request.is_local {
        replica.reads.check_locally_readable(deadline).await?;
    } else {
        let index_key = ReadIndexKey {
            purpose: ReadPurpose::Backup,
            caller: request.caller.clone(),
        };
        catch_up_with_leader(slot, &index_key, request.timeout, deadline).await?;
    }
    let missing = || RequestError::NotReady("the database does not exist yet".to_owned());
    if replica.store.applied_state.positions().data.is_none() {
        return Err(missing());
    }
    let pinned = replica
        .store
        .writer_thread
        .pin_snapshot()
        .await
        .ok_or_else(missing)?;
    let cluster = replica.group.consensus.cluster_id();
    let manifest = pinned.manifest();
    let (cluster, manifest) = cluster.zip(manifest).ok_or_else(missing)?;
    let index = manifest.data.map_or(0, |commit| commit.index);
    let position = FeedPosition::at(cluster, index, manifest.hash);
    let backups = Arc::clone(&slot.backups);
    let options = slot.options.clone();
    let by_space = slot.disk_space.limits().database_bytes_max / DUMP_LOAD_COPIES;
    let transaction_bytes_max = options.transaction_bytes_max.min(by_space);
    let BackupRequest {
        format,
        is_compressed,
        ..
    } = request;
    let cancel_token = cancel_token();
    let _cancel_on_drop = cancel_token.drop_guard();
    let slot_permit = permit.clone();
    let preparing = isolated(
        slot.health.tenant.clone(),
        cancel_token,
        "preparing a backup",
        move || {
            Ok(Backup {
                is_empty: wallaby_wal::has_empty_schema(&pinned.pages(1, 1).map_err(failed)?),
                source: Source::new(pinned, &format, &options)?,
                format,
                is_compressed,
                position,
                transaction_bytes_max,
                backups,
                permit,
                has_token,
            })
        },
    );
    tokio::select! {
        prepared = preparing => prepared?,
        () = slot_permit.revoked() => Err(busy()),
    }
}

/// Returns the current database without copying it. Checkpoints wait until it is dropped.
pub(super) async fn pin_image(
    slot: &Slot,
    caller: Option<Credentials>,
    timeout: Duration,
) -> Result<impl DatabaseImage + Send + 'static, RequestError> {
    let index_key = ReadIndexKey {
        purpose: ReadPurpose::Query,
        caller,
    };
    catch_up_with_leader(slot, &index_key, timeout, Instant::now() + timeout).await?;
    let pinned = slot.replica()?.store.writer_thread.pin_snapshot().await;
    let missing = || RequestError::NotReady("the database does not exist yet".to_owned());
    let pinned = pinned.ok_or_else(missing)?;
    blocking(|| SnapshotImage::new(pinned, &BackupFormat::Sql(Vec::new()))).await
}

pub(super) async fn pin_snapshot(slot: &Slot) -> Result<SnapshotReader, RequestError> {
    let missing = || RequestError::NotReady("the database does not exist yet".to_owned());
    let replica = slot.replica()?;
    if replica.store.applied_state.positions().data.is_none() {
        return Err(missing());
    }
    let pinned = replica
        .store
        .writer_thread
        .pin_snapshot()
        .await
        .ok_or_else(missing)?;
    SnapshotReader::new(pinned).ok_or_else(missing)
}

fn failed(error: impl fmt::Display) -> RequestError {
    RequestError::Failed(format!("backup failed: {error}"))
}

/// The text of a dump takes up to twice the size of its database, and its transaction five times.
const DUMP_LOAD_COPIES: u64 = 7;
