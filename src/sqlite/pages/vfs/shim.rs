//! The VFS shim logic for the real files, which verifies page reads.
//!
//! SQLite writes no transaction to these files. One connection, the *owner*, holds the WAL's locks
//! and runs checkpoints. Its shim has the [`WriterState`], through which commits are injected.

use std::cell::{Cell, OnceCell, RefCell};
use std::io;
use std::sync::Arc;

use wallaby_mutants::Bug;
use wallaby_wal::format::{frame_bytes, frame_offset};
use wallaby_wal::{PageCount, PageHash, PageNumber, index};

use crate::checkpoint::overlay::DurableOverlay;
use crate::commit::gate::Gate;
use crate::disk::calls::{DiskTarget, disk_call};
use crate::error::FullReason;
use crate::read::snapshot::Source;
use crate::resources::heap::page_cache::PAGE_CACHE;
use crate::verification::corruption::{CorruptPage, PageLocation};
use crate::verification::page_check::PageCheck;
use crate::verification::page_hashes::PageHashes;
use crate::vfs::ffi::{self, Lock, ResultCode};
use crate::vfs::read_ahead::{self, FileId};

/// The minimum amount of WAL space that is preallocated at once.
const RESERVE_BYTES: u64 = 1024 * 1024;

/// The state shared by the main file and the WAL of one connection.
pub(crate) struct Shim {
    /// The underlying main file, open for as long as the connection.
    pub(crate) main: ffi::File,
    /// The underlying WAL, open from SQLite's first read until the connection closes.
    pub(crate) wal: Cell<Option<ffi::File>>,
    is_latched: Cell<bool>,
    writer: RefCell<Option<WriterState>>,
    page_check: OnceCell<Arc<PageCheck>>,
    /// Counts this connection in [`PageCheck::has_connections`].
    counted: OnceCell<Arc<()>>,
    /// The first corrupt page that this connection has read since `take_corruption` was last
    /// called.
    corruption: Cell<Option<CorruptPage>>,
}

/// The state that only the owner has.
pub(crate) struct WriterState {
    pub(crate) hashes: PageHashes,
    pub(crate) gate: Box<dyn Gate>,
    /// Separate file handles for preallocating WAL space and taking snapshots.
    pub(crate) source: Option<Source>,
    pub(crate) durable_overlay: Arc<DurableOverlay>,
    reserved: u64,
}

impl WriterState {
    pub(crate) fn new(hashes: PageHashes, gate: Box<dyn Gate>) -> Self {
        Self {
            hashes,
            gate,
            source: None,
            durable_overlay: Arc::default(),
            reserved: 0,
        }
    }
}

impl Shim {
    pub(crate) const fn new(main: ffi::File) -> Self {
        Self {
            main,
            wal: Cell::new(None),
            writer: RefCell::new(None),
            is_latched: Cell::new(false),
            page_check: OnceCell::new(),
            counted: OnceCell::new(),
            corruption: Cell::new(None),
        }
    }

    /// Enables verification of every page that this connection reads.
    pub(crate) fn enable_verification(&self, page_check: &Arc<PageCheck>) {
        // A connection has one database and thus one page check, so a repeated call is a no-op.
        let _ = self.page_check.set(Arc::clone(page_check));
        let _ = self.counted.set(Arc::clone(&page_check.connections));
    }

    /// Rejects all further writes, and tells the gate why.
    pub(crate) fn latch(&self, cause: &str) {
        if !wallaby_mutants::is(Bug::FailedCommitNotLatched) && !self.is_latched.replace(true) {
            self.with_writer(|writer| writer.gate.fail(cause));
        }
    }

    pub(crate) const fn is_latched(&self) -> bool {
        self.is_latched.get()
    }

    /// Runs a call to the underlying VFS. A transaction's first call takes a lock, which attaches
    /// whichever thread runs the transaction to the database's disk calls.
    pub(crate) fn disk_call<T>(&self, call: impl FnOnce() -> T) -> T {
        match self.page_check.get() {
            Some(page_check) => page_check.disk_call(call),
            None => disk_call(DiskTarget::Database, call),
        }
    }

    /// Takes the first corrupt page read since the previous call.
    pub(crate) fn take_corruption(&self) -> Option<CorruptPage> {
        self.corruption.take()
    }

    pub(crate) fn has_corruption(&self) -> bool {
        self.corruption.get().is_some()
    }

    /// Keeps a corrupt page for [`Self::take_corruption`], unless one is waiting there.
    pub(crate) fn note_corruption(&self, corruption: CorruptPage) {
        self.corruption
            .set(self.corruption.get().or(Some(corruption)));
    }

    /// Returns the location that a read addresses, if its hash is known.
    pub(crate) fn location(&self, is_wal: bool, offset: u64, bytes: usize) -> Option<PageLocation> {
        let page_check = self.page_check.get()?;
        if is_wal {
            page_check.location_in_wal(offset, bytes)
        } else {
            page_check.location_in_main(offset, bytes)
        }
    }

    /// Handles xRead for all or part of a page, which is verified as a whole.
    pub(crate) fn read(
        &self,
        file: ffi::File,
        location: PageLocation,
        offset: u64,
        bytes: &mut [u8],
    ) -> Result<(), ResultCode> {
        let page_check = self.page_check.get().ok_or(ResultCode::IOERR_READ)?;
        let size = page_check.page_size().len();
        let within = match location {
            PageLocation::Main(_) => usize::try_from(offset % size as u64).expect("within a page"),
            PageLocation::Frame { .. } => 0,
        };
        // The owner reads for checkpoints, which would only displace the pages of queries.
        let key = page_check.cache_key(location).filter(|_| !self.is_writer());
        if key.is_some_and(|key| PAGE_CACHE.read(key, within, bytes)) {
            return Ok(());
        }
        let offset = offset - within as u64;
        let read_page = |image: &mut [u8]| {
            let id = FileId {
                database: page_check.id,
                is_wal: matches!(location, PageLocation::Frame { .. }),
            };
            let is_read = key.is_some()
                && read_ahead::read(id, file, offset, image)
                && page_check.verify(location, Some(image)).is_ok();
            if !is_read {
                self.read_verified(file, location, offset, image)?;
            }
            key.inspect(|key| page_check.cache(*key, image));
            Ok(())
        };
        if bytes.len() == size {
            return read_page(bytes);
        }
        let mut image = vec![0; size];
        read_page(&mut image).map(|()| bytes.copy_from_slice(&image[within..][..bytes.len()]))
    }

    /// Reads a page from the file and verifies it. Retries once before reporting it as corrupt.
    pub(crate) fn read_verified(
        &self,
        file: ffi::File,
        location: PageLocation,
        offset: u64,
        image: &mut [u8],
    ) -> Result<(), ResultCode> {
        let page_check = self.page_check.get().ok_or(ResultCode::IOERR_READ)?;
        let mut corruption = None;
        for _ in 0..2 {
            let read = file.read(image, offset);
            match page_check.verify(location, read.is_ok().then_some(&*image)) {
                Ok(()) => return Ok(()),
                Err(found) => corruption = Some(found),
            }
        }
        if let Some(corruption) = corruption {
            page_check.report_corrupt(corruption);
            self.note_corruption(corruption);
        }
        Err(ResultCode::IOERR_READ)
    }

    /// Returns whether the durable checkpoint record depends on the WAL, which forbids a restart.
    pub(crate) fn needs_wal(&self) -> bool {
        let writer = self.writer.borrow();
        writer
            .as_ref()
            .is_some_and(|writer| writer.durable_overlay.needs_wal())
    }

    /// Handles xWrite on the main file, which only checkpoints call.
    pub(crate) fn write_main(&self, bytes: &[u8], offset: u64) -> Result<(), ResultCode> {
        if self.is_latched() {
            return Err(ResultCode::READONLY);
        }
        let write = || self.main.write(bytes, offset);
        match self.page_check.get() {
            Some(page_check) => page_check.write_main(offset, bytes, write),
            None => write(),
        }
    }

    /// Handles xTruncate on the main file.
    pub(crate) fn main_truncated(&self, bytes: u64) {
        if let Some(page_check) = self.page_check.get() {
            page_check.truncate_main(bytes);
        }
    }

    /// Forgets the hashes of the frames from `first` onward, which are about to be overwritten.
    pub(crate) fn truncate_frames(&self, first: u32) {
        if let Some(page_check) = self.page_check.get() {
            page_check.truncate_frames(first);
        }
    }

    /// Records the hashes of newly written frames.
    pub(crate) fn frames_written(
        &self,
        written: impl Iterator<Item = (u32, PageNumber, PageHash)>,
    ) {
        if let Some(page_check) = self.page_check.get() {
            page_check.frames_written(written);
        }
    }

    /// Makes this connection the only writer and checkpointer of the file, until it is closed.
    pub(crate) fn become_writer(&self, writer: WriterState) -> Result<(), ResultCode> {
        self.main.region(0)?;
        let last = if wallaby_mutants::is(Bug::CheckpointerNotExcluded) {
            index::LOCK_WRITE
        } else {
            index::LOCK_CHECKPOINT
        };
        let first = index::LOCK_WRITE;
        let count = last + 1;
        self.main.lock(first, count, Lock::Exclusive)?;
        *self.writer.borrow_mut() = Some(writer);
        Ok(())
    }

    /// Runs `f` on the writer state. Panics unless this is the owner.
    pub(crate) fn with_writer<T>(&self, f: impl FnOnce(&mut WriterState) -> T) -> T {
        f(self
            .writer
            .borrow_mut()
            .as_mut()
            .expect("Database::open called become_writer"))
    }

    pub(crate) fn is_writer(&self) -> bool {
        self.writer.borrow().is_some()
    }

    /// Handles xTruncate on the WAL, which discards frames and preallocated space.
    pub(crate) fn wal_truncated(&self, bytes: u64) {
        if bytes == 0 {
            self.truncate_frames(1);
        }
        if let Some(writer) = self.writer.borrow_mut().as_mut() {
            writer.reserved = writer.reserved.min(bytes);
        }
    }

    /// Fails if `page_count` pages would grow the database beyond its size limit. `before` is its
    /// current size, if that differs from the published one.
    pub(crate) fn check_size(
        &self,
        before: Option<PageCount>,
        page_count: PageCount,
    ) -> Result<(), FullReason> {
        self.with_writer(|writer| {
            if page_count <= before.unwrap_or_else(|| writer.hashes.page_count()) {
                return Ok(());
            }
            let bytes_max = writer.gate.size_limit();
            let fits = page_count.file_bytes(writer.hashes.page_size()) <= bytes_max;
            fits.then_some(())
                .ok_or(FullReason::SizeLimit { bytes_max })
        })
    }

    /// Secures the disk space for a transaction of this many `pages`: in the cluster, and in the
    /// local WAL and its index up to `frame`.
    pub(crate) fn reserve_space(
        &self,
        frame: u32,
        pages: usize,
        page_count: PageCount,
    ) -> Result<(), FullReason> {
        self.with_writer(|writer| {
            let page_size = writer.hashes.page_size();
            let checked = writer.gate.check_space(pages, page_count, page_size);
            checked.map_err(FullReason::Rejected)?;
            let wal_bytes = frame_offset(frame, page_size) + frame_bytes(page_size);
            reserve(writer, wal_bytes).map_err(|cause| FullReason::no_space("WAL", cause))
        })?;
        for region in 0..=index::region_of_frame(frame).region {
            if let Err(code) = self.main.region(region) {
                let cause = io::Error::other(format!("SQLite result code {}", code.0));
                return Err(FullReason::no_space("WAL-index", cause));
            }
        }
        Ok(())
    }
}

/// Preallocates WAL space, so that the write after the commit cannot fail on a full disk.
fn reserve(writer: &mut WriterState, wal_bytes: u64) -> io::Result<()> {
    if wal_bytes <= writer.reserved {
        return Ok(());
    }
    let Some(Source { wal, .. }) = &writer.source else {
        return Err(io::ErrorKind::NotFound.into());
    };
    let end = wal_bytes.max(writer.reserved + RESERVE_BYTES);
    // If the file system cannot preallocate, running out of space after the commit latches the
    // database.
    let range = writer.reserved..end;
    disk_call(DiskTarget::Database, || {
        wallaby_platform::preallocate(wal, range)
    })?;
    writer.reserved = end;
    Ok(())
}
