//! The SQLite file from which a backup is made: a temporary copy, or else a pinned snapshot.

use std::fs::File;
use std::io::{self, BufReader, Write};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use super::{BackupFormat, failed, free_pages};
use wallaby_mutants::Bug;
use wallaby_pages::DatabaseImage;
use wallaby_runtime::config::DatabaseConfig;
use wallaby_runtime::requests::RequestError;
use wallaby_sql::{Extensions, JournalMode};
use wallaby_store::data_dir::scratch::{
    SPARE_BYTES, Scratch, check_space, check_space_with_reserve,
};
use wallaby_store::disk::space::reserve;
use wallaby_store::snapshot::PinnedSnapshot;
use wallaby_wal::Freelist;

pub(super) struct Source {
    /// The copy, which exists only if there is no `snapshot`.
    file: Scratch,
    snapshot: Option<Arc<SnapshotImage>>,
    bytes: u64,
    extensions: Extensions,
}

impl Source {
    /// Copies and releases the snapshot, if the copy leaves the reserve of the disk intact. Blocks.
    pub(super) fn new(
        pinned: PinnedSnapshot,
        format: &BackupFormat,
        options: &DatabaseConfig,
    ) -> Result<Self, RequestError> {
        let dir = &options.data_dir;
        let page_bytes = pinned.page_size().bytes();
        let image = SnapshotImage::new(pinned, format)?;
        let mut source = Self {
            file: Scratch::name(dir).map_err(failed)?,
            bytes: image.bytes(),
            snapshot: Some(Arc::new(image)),
            extensions: options.extensions.clone(),
        };
        if *format == BackupFormat::Vacuumed {
            return source.compact(dir, page_bytes);
        }
        if let Err(error) = source.copy(dir, reserve(options)) {
            use io::ErrorKind::{
                NotFound, PermissionDenied, QuotaExceeded, ReadOnlyFilesystem, StorageFull,
            };
            // The open files are readable even if their directory is gone or takes no new ones.
            if !matches!(
                error.kind(),
                NotFound | PermissionDenied | QuotaExceeded | ReadOnlyFilesystem | StorageFull
            ) {
                return Err(failed(error));
            }
            tracing::debug!(%error, "streaming a backup without a temporary copy");
        }
        if let BackupFormat::Sql(tables) = format {
            let missing = wallaby_sql::missing_table(
                source.file.path(),
                source.image(),
                tables,
                &source.extensions,
            );
            if let Some(name) = missing.map_err(failed)? {
                return Err(RequestError::InvalidInput(format!("no such table: {name}")));
            }
        }
        Ok(source)
    }

    /// The size of the SQLite file.
    pub(super) const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Writes the uncompressed backup. Blocks.
    pub(super) fn write(&self, format: &BackupFormat, out: &mut dyn Write) -> io::Result<()> {
        let path = self.file.path();
        let written = match (format, &self.snapshot) {
            (BackupFormat::Sql(tables), _) => {
                wallaby_sql::dump(path, self.image(), tables, &self.extensions, out)
                    .map_err(io::Error::other)
            }
            (_, Some(image)) => image.each_run(|run, _| out.write_all(run)),
            (_, None) => {
                let mut file = BufReader::with_capacity(RUN_BYTES, File::open(path)?);
                if io::copy(&mut file, out)? == self.bytes {
                    Ok(())
                } else {
                    Err(io::ErrorKind::UnexpectedEof.into())
                }
            }
        };
        match written {
            Err(_) if self.is_revoked() => Err(io::Error::other(REVOKED)),
            written => written,
        }
    }

    /// Whether the node has taken the snapshot away, so that the backup cannot complete.
    pub(super) fn is_revoked(&self) -> bool {
        let snapshot = self.snapshot.as_ref();
        snapshot.is_some_and(|image| image.pinned.is_revoked())
    }

    /// Moves the file to `path`. The fork takes its space as it is loaded. Blocks.
    pub(super) fn keep_for_fork(mut self, path: &Path) -> Result<(), RequestError> {
        let dir = path.parent().unwrap_or(path);
        let copies = u64::from(self.snapshot.is_some());
        check_space(dir, self.bytes * copies).map_err(|error| {
            RequestError::Failed(format!(
                "cannot fork the database: {error}; enlarge the disk"
            ))
        })?;
        self.copy(dir, SPARE_BYTES).map_err(failed)?;
        std::fs::rename(self.file.path(), path).map_err(failed)
    }

    fn image(&self) -> Option<Arc<dyn DatabaseImage>> {
        self.snapshot.clone().map(|image| image as _)
    }

    /// Replaces the snapshot with a copy, which lets checkpoints run again.
    fn copy(&mut self, dir: &Path, spare_bytes: u64) -> io::Result<()> {
        let Some(image) = &self.snapshot else {
            return Ok(());
        };
        let file = Scratch::name(dir).map_err(io::Error::other)?;
        let mut out = file.create()?;
        image.each_run(|run, left_bytes| {
            // Writes and other backups take space meanwhile.
            check_space_with_reserve(dir, left_bytes, spare_bytes)
                .map_err(|error| io::Error::new(io::ErrorKind::StorageFull, error))?;
            out.write_all(run)
        })?;
        self.file = file;
        self.snapshot = None;
        Ok(())
    }

    fn compact(mut self, dir: &Path, page_bytes: u32) -> Result<Self, RequestError> {
        check_space(dir, 2 * self.bytes).map_err(|error| {
            RequestError::Busy(format!(
                "cannot vacuum the backup: {error}; back up without vacuum, or enlarge the disk"
            ))
        })?;
        self.copy(dir, SPARE_BYTES).map_err(failed)?;
        let file = Scratch::name(dir).map_err(failed)?;
        // Created here with restrictive permissions, before SQLite writes to it.
        file.create().map_err(failed)?;
        let from = self.file.path();
        let into = file.path();
        wallaby_sql::compact(from, into, page_bytes, &self.extensions, VACUUM_TIMEOUT)
            .map_err(failed)?;
        self.bytes = std::fs::metadata(into).map_err(failed)?.len();
        self.file = file;
        Ok(self)
    }
}

/// A snapshot as a file in some journal mode.
pub(super) struct SnapshotImage {
    pinned: PinnedSnapshot,
    mode: JournalMode,
    /// The size without the trailing pages of a load.
    bytes: u64,
    /// The pages to blank.
    freelist: Freelist,
}

impl SnapshotImage {
    /// Blocks.
    pub(super) fn new(pinned: PinnedSnapshot, format: &BackupFormat) -> Result<Self, RequestError> {
        let mode = match format {
            BackupFormat::Wal => JournalMode::Wal,
            _ => JournalMode::Delete,
        };
        let page_count = if wallaby_mutants::is(Bug::TrailingPagesBackedUp) {
            pinned.page_count()
        } else {
            pinned.header_page_count().map_err(failed)?
        };
        let freelist = match format {
            BackupFormat::Sql(_) | BackupFormat::Vacuumed => Freelist::default(),
            BackupFormat::Delete | BackupFormat::Wal => {
                let read = |number: u32| pinned.pages(number.into(), 1);
                free_pages::find(page_count.0, read).map_err(failed)?
            }
        };
        Ok(Self {
            bytes: page_count.file_bytes(pinned.page_size()),
            pinned,
            mode,
            freelist,
        })
    }

    /// Passes the whole file to `visit` in runs, each with the bytes from its start to the end.
    fn each_run(&self, mut visit: impl FnMut(&[u8], u64) -> io::Result<()>) -> io::Result<()> {
        let mut buffer = vec![0; RUN_BYTES];
        for offset in (0..self.bytes()).step_by(RUN_BYTES) {
            let left_bytes = self.bytes() - offset;
            buffer.truncate(usize::try_from(left_bytes).unwrap_or(RUN_BYTES));
            self.read_at(&mut buffer, offset)?;
            visit(&buffer, left_bytes)?;
        }
        Ok(())
    }
}

impl DatabaseImage for SnapshotImage {
    fn bytes(&self) -> u64 {
        self.bytes
    }

    fn read_at(&self, mut buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let page_bytes = u64::from(self.pinned.page_size().bytes());
        let before = offset / page_bytes;
        let skipped = offset % page_bytes;
        let count = (skipped + buffer.len() as u64).div_ceil(page_bytes);
        let mut pages = Vec::from(self.pinned.pages(before + 1, count)?);
        if before == 0 {
            self.mode.set_in(&mut pages);
        }
        let first = u32::try_from(before + 1).map_err(io::Error::other)?;
        for (page, number) in pages.chunks_mut(self.pinned.page_size().len()).zip(first..) {
            self.freelist.blank(number, page);
        }
        let skipped = usize::try_from(skipped).expect("less than a page");
        buffer
            .write(pages.get(skipped..).unwrap_or_default())
            .map(drop)
    }
}

const REVOKED: &str = "the backup was streamed for lack of disk space, and the WAL reached its \
    limit or the database was closed meanwhile; retry with fewer writes, or enlarge the disk";
const RUN_BYTES: usize = 512 << 10;
/// Far longer than the largest database needs.
const VACUUM_TIMEOUT: Duration = Duration::from_secs(60 * 60);
