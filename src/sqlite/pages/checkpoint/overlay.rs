//! The overlay: the prefix of the WAL that is part of a checkpoint record's state.
//!
//! A checkpoint updates the main file page by page, so a crash can leave the file inconsistent.
//! That is harmless as long as the WAL survives, because its frames override the main file. Before
//! the first page is copied, the WAL is therefore synced and a checkpoint record with an overlay is
//! saved. The main file and the overlay's frames together form the recorded state. Later frames are
//! not copied until a newer record covers them, and the WAL is not restarted until a record without
//! an overlay is durable.
//!
//! After a crash, all overlay frames are copied again, which makes the main file match the record
//! exactly. Redo requires that, because log entries may contain patches instead of full pages.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufReader, Read};
use std::os::unix::fs::FileExt;

use parking_lot::Mutex;
use wallaby_mutants::Bug;
use wallaby_wal::format::{FRAME_HEADER_BYTES, WAL_HEADER_BYTES, frame_bytes};
use wallaby_wal::index::IndexHeader;
use wallaby_wal::{Checksum, PageNumber, Salts, Stop, WalHeader, Walker};

use crate::checkpoint::record::CheckpointRecord;
use crate::error::{Error, OverlayError};
use crate::startup::start_lock::StartLock;

/// A prefix of a WAL that ends with a commit frame.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Overlay {
    /// The salts of the WAL.
    pub salts: Salts,
    /// The number of frames.
    pub frames: u32,
    /// The cumulative checksum up to and including the last frame.
    pub checksum: Checksum,
}

impl Overlay {
    /// Returns the overlay that covers all published frames.
    pub(crate) const fn of(header: &IndexHeader) -> Self {
        Self {
            salts: header.salts,
            frames: header.frame_max,
            checksum: header.frame_checksum,
        }
    }
}

/// The overlay of the durable checkpoint record, shared between the writer thread and the thread
/// that saves records.
#[derive(Debug, Default)]
pub(crate) struct DurableOverlay(Mutex<Option<Overlay>>);

impl DurableOverlay {
    pub(crate) fn set(&self, overlay: Option<Overlay>) {
        *self.0.lock() = overlay;
    }

    /// Returns whether the record depends on the WAL, which then must not be restarted.
    pub(crate) fn needs_wal(&self) -> bool {
        let is_needed = self.get().is_some();
        is_needed && !wallaby_mutants::is(Bug::RestartBeforeRecord)
    }

    /// Returns how many frames of the WAL with this header may be copied to the main file.
    pub(crate) fn recorded_frames(&self, header: &IndexHeader) -> u32 {
        if wallaby_mutants::is(Bug::PagesBeforeRecord) {
            return header.frame_max;
        }
        match self.get() {
            Some(overlay) if overlay.salts == header.salts => overlay.frames,
            _ => 0,
        }
    }

    fn get(&self) -> Option<Overlay> {
        *self.0.lock()
    }
}

/// Copies a record's overlay frames to the main file, then saves the record without its overlay.
/// Does nothing if the record has no overlay.
///
/// The WAL is kept, so a process that opens the database after an interruption sees a consistent
/// state.
pub(crate) fn replay(lock: &StartLock, record: &CheckpointRecord) -> Result<(), Error> {
    let Some(overlay) = record.overlay else {
        return Ok(());
    };
    let path = lock.wal_path();
    let mismatch = |reason| Error::WalMismatch {
        file: path.clone(),
        reason,
    };
    let wal = match File::open(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Err(mismatch(OverlayError::Missing));
        }
        opened => opened.map_err(|e| Error::io("open", &path, e))?,
    };
    let found = last_frames(&wal, record, overlay).map_err(|e| Error::io("read", &path, e))?;
    let pages = found.map_err(mismatch)?;
    let mut image = vec![0; record.page_size.len()];
    let main = lock.file();
    for (page, offset) in pages {
        if !record.page_count.contains(page) {
            continue;
        }
        wal.read_exact_at(&mut image, offset + FRAME_HEADER_BYTES as u64)
            .map_err(|e| Error::io("read", &path, e))?;
        main.write_all_at(&image, page.offset(record.page_size))
            .map_err(|e| Error::io("write", lock.path(), e))?;
    }
    let bytes = record.page_count.file_bytes(record.page_size);
    main.set_len(bytes)
        .and_then(|()| main.sync_all())
        .map_err(|e| Error::io("sync", lock.path(), e))?;
    record.save_without_overlay(lock)
}

/// Returns the WAL offset of each page's last frame in the overlay. The inner error means that the
/// WAL does not match the overlay.
pub(crate) fn last_frames(
    wal: &File,
    record: &CheckpointRecord,
    overlay: Overlay,
) -> io::Result<Result<BTreeMap<PageNumber, u64>, OverlayError>> {
    let mut reader = BufReader::with_capacity(READ_BYTES, wal);
    let mut head = [0; WAL_HEADER_BYTES];
    match reader.read_exact(&mut head) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
            return Ok(Err(OverlayError::NoHeader));
        }
        read => read?,
    }
    let header = match WalHeader::parse(&head) {
        Ok(header) if header.salts == overlay.salts && header.page_size == record.page_size => {
            header
        }
        Ok(_) => return Ok(Err(OverlayError::Restarted)),
        Err(error) => return Ok(Err(OverlayError::InvalidHeader(error))),
    };
    let mut walker = Walker::new(header);
    let mut pages = BTreeMap::new();
    let bytes = usize::try_from(frame_bytes(record.page_size)).expect("a frame fits in memory");
    let mut frame = vec![0; bytes];
    while walker.frame_next() <= overlay.frames {
        match reader.read_exact(&mut frame) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                return Ok(Err(OverlayError::Truncated(walker.frame_next())));
            }
            read => read?,
        }
        match walker.push(&frame) {
            Ok(None) => {}
            Ok(Some(transaction)) => {
                let frames = transaction.frames.into_iter();
                pages.extend(frames.map(|frame| (frame.page, frame.offset)));
            }
            Err(stop) => {
                return Ok(Err(OverlayError::InvalidFrame(walker.frame_next(), stop)));
            }
        }
    }
    let end = walker.end(Stop::EndOfBytes);
    if end.frame_committed == overlay.frames && end.checksum == overlay.checksum {
        Ok(Ok(pages))
    } else {
        Ok(Err(OverlayError::WrongCommit(overlay.frames)))
    }
}

const READ_BYTES: usize = 1 << 20;
