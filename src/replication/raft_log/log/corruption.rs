//! Corruption in segments that the node may be able to do without.
//!
//! Each segment header repeats the vote and the other metadata, so the log is complete without its
//! oldest segments, except for their entries. The log's owner decides whether it needs those.
//! Opening the log yields a [`CorruptPrefix`] to discard. In an open log, a read or a [`LogScrub`]
//! yields a [`CorruptSegment`], which an ordinary purge removes.

use std::collections::VecDeque;
use std::sync::Arc;

use wallaby_mutants::Bug;
use wallaby_wal::Position;

use super::format::{BATCH_HEADER_BYTES, BatchHeader, HEADER_BYTES, SegmentHeader};
use super::queue::LogQueue;
use super::segment::{Segment, SegmentFile, SegmentName, directory};
use super::{Corruption, Files, Log, LogError};
use crate::types::{LogId, position_of};

/// The segments that recovery has skipped, up to the last one that is corrupt or missing.
pub struct CorruptPrefix {
    files: Arc<dyn Files>,
    names: Vec<SegmentName>,
    /// The last entry that the log lacks without these segments.
    last: Option<LogId>,
    cause: LogError,
}

impl CorruptPrefix {
    pub(super) fn new(
        files: &Arc<dyn Files>,
        names: &[SegmentName],
        last: Option<LogId>,
        cause: LogError,
    ) -> Self {
        Self {
            files: Arc::clone(files),
            names: names.to_vec(),
            last,
            cause,
        }
    }

    /// Fails with the corruption, unless a checkpoint at `recorded` covers all skipped entries.
    pub fn covered_by(self, recorded: Option<Position>) -> Result<Self, LogError> {
        let is_covered = self.last.is_none_or(|last| {
            recorded.is_some_and(|recorded| {
                last.index < recorded.index || position_of(&last) == recorded
            })
        });
        if is_covered || wallaby_mutants::is(Bug::NeededPrefixDiscarded) {
            Ok(self)
        } else {
            Err(self.cause)
        }
    }

    /// The error for a node that cannot do without the segments.
    pub fn into_error(self) -> LogError {
        self.cause
    }

    /// Deletes the segments, purges their entries, and returns what was wrong. After a crash before
    /// the purge is durable, the deleted segments count as a corrupt prefix again. Blocks.
    pub fn discard(self, log: &Log) -> Result<String, LogError> {
        let files = self.files.as_ref();
        for name in &self.names {
            let removed = files.remove(&name.text()).and_then(|()| files.sync_dir());
            removed.map_err(|source| directory("remove a corrupt segment in", files, source))?;
        }
        if let Some(last) = self.last {
            let purged = log.submit_purge(last);
            purged.map_err(|source| directory("purge", files, source))?;
        }
        Ok(self.cause.finding())
    }
}

/// The newest segment of an open log that is known to be corrupt.
#[derive(Clone, Debug)]
pub struct CorruptSegment {
    /// What is wrong, and where.
    pub finding: String,
    /// A purge up to this index deletes the segment.
    pub last_index: u64,
    /// Whether the log still appends to the segment, until [`Log::seal`] is called.
    pub is_last: bool,
}

impl LogQueue {
    /// Remembers an error from reading `segment`, if the error means corruption.
    pub(super) fn report(&self, segment: &SegmentFile, error: &LogError) {
        let number = segment.segment_id.number;
        self.corrupt.send_if_modified(|known| {
            let is_new =
                error.is_corruption() && known.as_ref().is_none_or(|known| known.0 < number);
            if is_new {
                *known = Some((number, error.finding()));
            }
            is_new
        });
    }
}

impl Log {
    /// Returns the corruption that a read or a scrub has found, until its segment is deleted.
    pub fn corrupt_segment(&self) -> Option<CorruptSegment> {
        let (number, finding) = self.shared.corrupt.borrow().clone()?;
        let last_index = self.last().map_or(0, |last| last.index);
        let segments = self.shared.segments.lock();
        let prefix = segments
            .iter()
            .take_while(|segment| segment.number() <= number);
        let highest_index = prefix.map(|segment| segment.highest_index).max()?;
        Some(CorruptSegment {
            finding,
            last_index: last_index.min(highest_index.unwrap_or(0)),
            is_last: segments.back()?.number() <= number,
        })
    }

    /// Waits until there is a [`Self::corrupt_segment`].
    pub async fn wait_corrupt_segment(&self) -> CorruptSegment {
        let mut found = self.shared.corrupt.subscribe();
        loop {
            if let Some(segment) = self.corrupt_segment() {
                return segment;
            }
            // The log owns the sender, so the channel cannot close.
            drop(found.changed().await);
        }
    }

    /// Starts to verify everything that has been written so far.
    pub fn scrub(&self) -> LogScrub {
        let segments = self.shared.segments.lock();
        LogScrub {
            shared: Arc::clone(&self.shared),
            numbers: segments.iter().map(Segment::number).collect(),
            offset: 0,
            chain: 0,
            finding: None,
        }
    }
}

/// One pass over the checksums of a log. It keeps no purged file open between its steps.
pub struct LogScrub {
    shared: Arc<LogQueue>,
    /// The remaining segments.
    numbers: VecDeque<u64>,
    offset: u64,
    chain: u32,
    finding: Option<String>,
}

impl LogScrub {
    /// Verifies about `bytes`, and returns their exact number, or `None` at the end. Blocks.
    pub fn step(&mut self, bytes: u64) -> Option<u64> {
        let number = *self.numbers.front()?;
        let start = self.offset;
        let is_next = |segment: &&Segment| segment.number() == number;
        let segment = self.shared.segments.lock().iter().find(is_next).cloned();
        let segment = segment.and_then(|segment| self.by_name(segment));
        while let Some(segment) = segment.as_ref().filter(|segment| self.offset < segment.end) {
            if self.offset - start > bytes {
                return Some(self.offset - start);
            }
            if let Err(error) = self.verify_next(segment) {
                self.report(segment, &error);
                break;
            }
        }
        self.numbers.pop_front();
        Some(std::mem::take(&mut self.offset) - start)
    }

    /// The last corruption that this pass has met.
    pub fn into_finding(self) -> Option<String> {
        self.finding
    }

    /// Opens a segment again, because the log's own handle outlives the deletion of the file.
    fn by_name(&mut self, mut segment: Segment) -> Option<Segment> {
        match segment.shared.reopen() {
            Ok(file) => segment.shared = Arc::new(file),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                // A purge deletes a file shortly before it unlists the segment.
                let purged = self.shared.lock().table.metadata.purged;
                let is_purged = segment.highest_index <= purged.map(|log_id| log_id.index);
                if !(is_purged && segment.shared.is_superseded()) {
                    self.report(
                        &segment,
                        &segment.shared.corrupt(Corruption::DeletedSegment, 0),
                    );
                }
                return None;
            }
            // The process may be out of descriptors, and the content can still be verified.
            Err(_) => {}
        }
        Some(segment)
    }

    fn report(&mut self, segment: &Segment, error: &LogError) {
        self.shared.report(&segment.shared, error);
        if error.is_corruption() {
            self.finding = Some(error.finding());
        }
    }

    /// Verifies the segment's header, or its next batch.
    fn verify_next(&mut self, segment: &Segment) -> Result<(), LogError> {
        let file = &segment.shared;
        let offset = self.offset;
        if offset == 0 {
            let header = SegmentHeader::decode(&file.read(0, HEADER_BYTES)?);
            let (_, chain) = header.map_err(|_| file.corrupt(Corruption::SegmentHeader, 0))?;
            self.offset = HEADER_BYTES as u64;
            self.chain = chain;
            return Ok(());
        }
        let corrupt = || file.corrupt(Corruption::DurableBatch, offset);
        let start = offset + BATCH_HEADER_BYTES as u64;
        let header = file.read(offset, BATCH_HEADER_BYTES)?;
        let header = BatchHeader::decode_at(&header, offset, file.segment_id)
            .filter(|header| start + header.bytes as u64 <= segment.end)
            .ok_or_else(corrupt)?;
        let records = file.read(start, header.bytes)?;
        let chain = header.verify(&records, file.segment_id, self.chain);
        (self.offset, self.chain) = (start + header.bytes as u64, chain.ok_or_else(corrupt)?);
        Ok(())
    }
}
