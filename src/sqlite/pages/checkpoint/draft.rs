//! Handles for saving checkpoint records and syncing the main file off the writer thread.
//!
//! Both types hold the descriptor of the main file. Drop them before the process closes its last
//! connection to the database.

use std::fs::File;
use std::sync::Arc;

use wallaby_wal::Position;

use crate::checkpoint::overlay::{DurableOverlay, Overlay};
use crate::checkpoint::record::CheckpointRecord;
use crate::disk::calls::{DiskTarget, disk_call};
use crate::error::Error;
use crate::startup::start_lock::StartLock;
use crate::verification::page_hashes::PageHashes;

/// A checkpoint record that is not yet durable, together with its page hashes.
///
/// The WAL may grow while the draft is pending. The new frames cannot reach the main file, because
/// no durable record covers them.
#[derive(Debug)]
#[must_use = "recovery starts from an older checkpoint record until the draft is saved"]
pub struct RecordDraft {
    pub(crate) lock: StartLock,
    pub(crate) hashes: PageHashes,
    pub(crate) applied: Position,
    pub(crate) data: Option<Position>,
    pub(crate) membership: Vec<u8>,
    /// The WAL file and the frames in it that the record depends on.
    pub(crate) overlay: Option<(Arc<File>, Overlay)>,
    pub(crate) durable_overlay: Arc<DurableOverlay>,
}

impl RecordDraft {
    /// Syncs the main file (or the WAL, for an overlay), then saves the page hashes and the record.
    /// Drafts must be saved one at a time, in creation order. Blocks on disk I/O.
    ///
    /// # Errors
    ///
    /// Returns `Io` if a write or sync fails.
    pub fn save(self) -> Result<(), Error> {
        disk_call(DiskTarget::Checkpoint, || self.write())
    }

    fn write(mut self) -> Result<(), Error> {
        let applied = self.applied;
        let data = self.data;
        let lock = &self.lock;
        let hashes = &mut self.hashes;
        let membership = &self.membership;
        match &self.overlay {
            None => CheckpointRecord::save(lock, hashes, applied, data, membership)?,
            Some((wal, overlay)) => {
                let over = (&**wal, *overlay);
                drop(CheckpointRecord::save_with_overlay(
                    lock, over, hashes, applied, data, membership,
                )?);
            }
        }
        self.durable_overlay
            .set(self.overlay.as_ref().map(|(_, overlay)| *overlay));
        Ok(())
    }
}

/// Syncs the main file during a checkpoint, so that saving the checkpoint record takes less time.
#[derive(Debug)]
pub struct Flusher(pub(crate) StartLock);

impl Flusher {
    /// Syncs the main file. Blocks on disk I/O.
    ///
    /// # Errors
    ///
    /// Returns `Io` if the sync fails. No checkpoint record may be saved after that, because the
    /// kernel reports a writeback error only once.
    pub fn flush(&self) -> Result<(), Error> {
        let synced = self.0.sync_for_checkpoint(|| self.0.file().sync_data());
        synced.map_err(|error| Error::io("sync", self.0.path(), error))
    }
}
