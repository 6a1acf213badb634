//! The commit hint: the last commit that a replica has applied, for a start after it was killed.
//!
//! The log records a commit only with its next batch. Without the hint, a killed replica would take
//! its last commit for undecided, and let a majority on old volumes overwrite it. The file is never
//! synced, and recovery is correct without it.
//!
//! The file has the term, the leader and the index of the commit, 8 bytes each, and their CRC-32.
//! Integers are little-endian.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Buf as _;

use crate::apply::applied_state::AppliedStateTracker;
use wallaby_mutants::Bug;
use wallaby_pages::{DiskTarget, disk_call};
use wallaby_raft_log::log::Log;
use wallaby_raft_log::log_id_of;
use wallaby_wal::Position;

/// Keeps the file current.
pub(crate) struct CommitHint {
    applied_state: Arc<AppliedStateTracker>,
    log: Log,
    path: PathBuf,
    file: Option<File>,
    written: Option<Position>,
}

impl CommitHint {
    pub(crate) fn new(dir: &Path, applied_state: &Arc<AppliedStateTracker>, log: &Log) -> Self {
        Self {
            applied_state: Arc::clone(applied_state),
            log: log.clone(),
            path: dir.join(FILE),
            file: None,
            written: applied_state.positions().data,
        }
    }

    /// Writes the last commit, if it is new. After a failure, the next commit tries again.
    pub(crate) fn update(&mut self) {
        let commit = self.applied_state.positions().data;
        let Some(commit) = commit.filter(|commit| Some(*commit) != self.written) else {
            return;
        };
        self.written = Some(commit);
        let fields = [commit.term, commit.node, commit.index];
        let mut bytes = fields.map(u64::to_le_bytes).concat();
        bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
        self.file = disk_call(DiskTarget::Database, || {
            let file = self.file.take().or_else(|| File::create(&self.path).ok());
            file.filter(|file| file.write_all_at(&bytes, 0).is_ok())
        });
    }

    /// Removes the file once the log has recorded the commit, so that a sleeping replica has none.
    pub(crate) fn close(&mut self) {
        if self.log.committed() >= self.written && self.file.take().is_some() {
            drop(disk_call(DiskTarget::Database, || {
                fs::remove_file(&self.path)
            }));
        }
    }
}

/// The index of the hinted commit, if the log has that entry. Blocks.
pub(crate) fn index(dir: &Path, log: &Log) -> Option<u64> {
    let commit = read(&dir.join(FILE)).filter(|_| !wallaby_mutants::is(Bug::CommitHintIgnored))?;
    let entry = log
        .read_blocking(commit.index, commit.index, 1)
        .ok()?
        .pop()?;
    (entry.log_id == log_id_of(commit)).then_some(commit.index)
}

fn read(path: &Path) -> Option<Position> {
    let mut bytes = [0; 28];
    let read = || File::open(path)?.read_exact_at(&mut bytes, 0);
    disk_call(DiskTarget::Database, read).ok()?;
    let (mut fields, checksum) = bytes.split_last_chunk()?;
    (crc32fast::hash(fields).to_le_bytes() == *checksum).then(|| Position {
        term: fields.get_u64_le(),
        node: fields.get_u64_le(),
        index: fields.get_u64_le(),
    })
}

/// The name of the file in the data directory.
pub(crate) const FILE: &str = "last-commit";
