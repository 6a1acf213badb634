//! Finds the log position at which redo starts.
//!
//! Redo normally starts at the checkpoint record. If another process checkpointed the WAL while the
//! node was down, redo starts at the later entry that the main file now matches.

use openraft::EntryPayload;

use crate::recovery::replay::READ_BYTES;
use wallaby_pages::{CheckpointRecord, Redo, StartLock};
use wallaby_raft_log::log::Log;
use wallaby_runtime::config::DatabaseConfig;
use wallaby_runtime::error::{Error, REBUILD};
use wallaby_wal::{Delta, DeltaHeader, PageNumber};

/// A database whose main file matches a known log position.
pub(crate) struct RedoStart {
    pub(crate) redo: Redo,
    /// Index of the last entry that the main file contains.
    pub(crate) covered: u64,
    /// Pages of the main file that failed their hash check.
    pub(crate) corrupted: Vec<PageNumber>,
}

impl RedoStart {
    /// Restores the main file to the state of `record`, or finds the log entry that it matches.
    ///
    /// Reads the whole file if it was modified externally or if `force_verify` is set.
    pub(crate) fn find(
        lock: StartLock,
        record: &CheckpointRecord,
        log: &Log,
        options: &DatabaseConfig,
        force_verify: bool,
    ) -> Result<Self, Error> {
        let is_changed = record.is_suspect(&lock)?;
        if is_changed {
            tracing::warn!("the database file was changed while the node was down");
        }
        let mut redo = match Redo::begin(lock, record) {
            Ok(redo) => redo,
            Err(error @ wallaby_pages::Error::WalMismatch { .. }) => {
                tracing::warn!(
                    %error,
                    "another process opened the database while the node was down"
                );
                let lock = StartLock::acquire(&options.data_dir, options.open_timeout)?;
                let found = Self::match_in_log(lock, record, log)?;
                return found.ok_or_else(|| unknown_state_error(&error, options));
            }
            Err(error) => return Err(error.into()),
        };
        let mut is_consistent = true;
        if !redo.hashes_match() {
            match redo.repair_hashes(pages_changed_since(log, record)?) {
                Err(wallaby_pages::Error::HashMismatch { .. }) if is_changed => {
                    is_consistent = false;
                }
                repaired => repaired?,
            }
        }
        let mut corrupted = Vec::new();
        if is_consistent && (is_changed || force_verify) {
            tracing::info!("verifying all pages of the database file");
            corrupted = redo.verify()?;
        }
        if is_consistent && corrupted.is_empty() {
            return Ok(Self::at_record(redo, record, corrupted));
        }
        if let Some(found) = Self::match_in_log(redo.into_lock(), record, log)? {
            return Ok(found);
        }
        let lock = StartLock::acquire(&options.data_dir, options.open_timeout)?;
        let mut redo = Redo::begin(lock, record)?;
        redo.repair_hashes(pages_changed_since(log, record)?)?;
        let pages = corrupted.len();
        tracing::error!(pages, "found corrupt pages in the database file");
        Ok(Self::at_record(redo, record, corrupted))
    }

    fn at_record(redo: Redo, record: &CheckpointRecord, corrupted: Vec<PageNumber>) -> Self {
        Self {
            redo,
            covered: record.applied.index,
            corrupted,
        }
    }

    /// Searches the log for an entry whose database hash matches the main file, or returns `None`.
    ///
    /// The file can be ahead of the record because SQLite checkpoints the WAL when its last
    /// connection closes.
    fn match_in_log(
        lock: StartLock,
        record: &CheckpointRecord,
        log: &Log,
    ) -> Result<Option<Self>, Error> {
        tracing::info!("hashing the database file to find its position in the log");
        let redo = Redo::adopt(lock, record.page_size)?;
        let mut covered = (redo.hash() == record.hash).then_some(record.applied.index);
        each_delta(log, record, |index, bytes| {
            let header = DeltaHeader::peek(bytes);
            if header
                .is_some_and(|header| header.chunk.is_last() && header.hash_after == redo.hash())
            {
                covered = Some(index);
            }
            Ok(())
        })?;
        Ok(covered.map(|covered| Self {
            redo,
            covered,
            corrupted: Vec::new(),
        }))
    }
}

/// Returns the pages changed by entries after `record`. Their entries in the page hash table may be
/// newer than the record.
fn pages_changed_since(log: &Log, record: &CheckpointRecord) -> Result<Vec<PageNumber>, Error> {
    let mut pages = Vec::new();
    each_delta(log, record, |_, bytes| {
        let delta = Delta::decode(bytes.clone()).map_err(wallaby_pages::Error::from)?;
        pages.extend(delta.page_numbers());
        pages.sort_unstable();
        pages.dedup();
        Ok(())
    })?;
    Ok(pages)
}

/// Calls `visit` with the index and bytes of every delta after `record`.
fn each_delta(
    log: &Log,
    record: &CheckpointRecord,
    mut visit: impl FnMut(u64, &bytes::Bytes) -> Result<(), Error>,
) -> Result<(), Error> {
    let last = log.last().map_or(0, |last| last.index);
    let purged = log.purged().map_or(0, |purged| purged.index);
    let mut next = record.applied.index.max(purged) + 1;
    while next <= last {
        let entries = log.read_blocking(next, last, READ_BYTES)?;
        if entries.is_empty() {
            return Ok(());
        }
        for entry in entries {
            next = entry.log_id.index + 1;
            if let EntryPayload::Normal(payload) = entry.payload
                && !payload.0.is_empty()
            {
                visit(entry.log_id.index, &payload.0)?;
            }
        }
    }
    Ok(())
}

fn unknown_state_error(error: &wallaby_pages::Error, options: &DatabaseConfig) -> Error {
    Error::Corrupt {
        what: format!("{error}, and the database file does not match any state in the log"),
        file: options.data_dir.join(StartLock::FILE_NAME),
        advice: REBUILD,
    }
}
