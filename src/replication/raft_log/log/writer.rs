//! The log writer thread: writes queued records as one batch, syncs, and acknowledges them.
//!
//! Queue order is disk order. A vote is never durable before entries submitted ahead of it, and an
//! acknowledgement implies that all earlier submissions are durable. The queue fills during a sync,
//! so batches grow under load without an explicit delay.
//!
//! The log's rules are asserted on this thread, where a panic latches the log.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::{self, JoinHandle};
use std::time::Instant;

use parking_lot::Mutex;
use wallaby_mutants::Bug;

use super::files::Files;
use super::format::{BatchWriter, HEADER_BYTES, LogMetadata, Record, SegmentHeader};
use super::queue::{Completion, LogBatch, LogQueue};
use super::recover::Recovered;
use super::segment::{Segment, remove_purged};
use super::table::Location;
use super::{LogError, LogOptions};
use crate::codec::decode_entry_log_id;
use crate::types::LogId;

/// State owned by the writer thread, which is the only thread that modifies segments.
struct Writer {
    shared: Arc<LogQueue>,
    files: Arc<dyn Files>,
    options: LogOptions,
    /// Oldest first; never empty.
    segments: VecDeque<Segment>,
    /// The metadata as of the last durable record. Copied into the next segment's header.
    written: LogMetadata,
    buffer: Vec<u8>,
    /// Whether the thread has closed or latched the log, as opposed to panicking.
    is_stopped: bool,
}

/// Starts the writer on a recovered log.
pub(super) fn start(
    files: &Arc<dyn Files>,
    options: LogOptions,
    recovered: Recovered,
) -> Result<(Arc<LogQueue>, WriterHandle), LogError> {
    let Recovered { table, segments } = recovered;
    let written = table.metadata;
    let shared = Arc::new(LogQueue::new(table));
    let mut writer = Writer {
        shared: Arc::clone(&shared),
        files: Arc::clone(files),
        options,
        segments,
        written,
        buffer: Vec::new(),
        is_stopped: false,
    };
    writer.publish_segments();
    let span = tracing::Span::current();
    let thread = thread::Builder::new()
        .name("log writer".to_owned())
        .spawn(move || span.in_scope(|| writer.run()));
    match thread {
        Ok(thread) => {
            let thread = Mutex::new(Some(thread));
            Ok((Arc::clone(&shared), WriterHandle { shared, thread }))
        }
        Err(source) => {
            let file = files.path("");
            Err(LogError::Io {
                action: "start the writer thread for",
                file,
                source,
            })
        }
    }
}

impl Writer {
    fn run(&mut self) {
        while let Some(batch) = self.shared.take(&self.options) {
            let mut waiting = Vec::new();
            let committed = batch.committed;
            if let Err(error) = self.write(batch, &mut waiting) {
                if wallaby_mutants::is(Bug::WriteFailureIgnored) {
                    self.written.committed = committed.or(self.written.committed);
                    self.shared.lock().durable_committed = self.written.committed;
                    self.shared.publish();
                    waiting
                        .drain(..)
                        .for_each(|completion| completion.complete(None));
                    continue;
                }
                return self.latch(error, waiting);
            }
        }
        match self.finish() {
            Ok(()) => self.is_stopped = true,
            Err(error) => self.latch(error, Vec::new()),
        }
    }

    /// Latches the log before notifying waiters, so a caller that gets an error also sees the log
    /// as failed.
    fn latch(&mut self, error: LogError, waiting: Vec<Completion>) {
        tracing::error!(reason = %error, "the Raft log has failed");
        self.is_stopped = true;
        self.shared.fail(error, waiting);
    }

    fn current(&mut self) -> &mut Segment {
        self.segments
            .back_mut()
            .expect("recovery yields a segment, and the last segment is never removed")
    }

    /// Writes and acknowledges a batch. On error, the caller must fail the completions in
    /// `waiting`.
    fn write(&mut self, batch: LogBatch, waiting: &mut Vec<Completion>) -> Result<(), LogError> {
        let LogBatch {
            submissions,
            committed,
            bytes,
            sequence,
        } = batch;
        let mut records = Vec::new();
        for submission in submissions {
            records.extend(
                submission
                    .record
                    .map(|record| (record, submission.sequence)),
            );
            waiting.push(submission.completion);
        }
        records.extend(committed.map(|log_id| (Record::Committed(log_id), sequence)));
        if self.shared.is_probe_wanted.swap(false, Ordering::AcqRel) && records.is_empty() {
            self.current().probe()?;
        }
        let locations = self.append(&records, bytes)?;
        {
            let mut state = self.shared.lock();
            for (log_id, sequence, location) in locations {
                state.table.set_location(log_id, sequence, location);
            }
            assert!(
                sequence < state.next_sequence(),
                "only what was submitted is flushed"
            );
            if sequence + 1 == state.next_sequence() {
                // The committed position is not queued, and may wait for a later batch.
                let committed = self.written.committed;
                let submitted = LogMetadata {
                    committed,
                    ..state.table.metadata
                };
                assert_eq!(
                    self.written, submitted,
                    "with an empty queue, disk and memory agree"
                );
            }
            state.table.flush(sequence);
            state.durable_committed = self.written.committed;
        }
        self.shared.publish();
        waiting
            .drain(..)
            .for_each(|completion| completion.complete(None));
        self.maintain(&records, bytes)
    }

    /// Writes `records` as one batch and syncs. Returns the locations of the entries.
    fn append(
        &mut self,
        records: &[(Record, u64)],
        bytes: usize,
    ) -> Result<Vec<(LogId, u64, Location)>, LogError> {
        if records.is_empty() {
            return Ok(Vec::new());
        }
        if !self.current().has_capacity(bytes) {
            self.roll(bytes)?;
        }
        let buffer = std::mem::take(&mut self.buffer);
        let mut written = self.written;
        let segment = self.current();
        let mut batch = BatchWriter::new(buffer, segment.shared.segment_id, segment.chain);
        let mut locations = Vec::new();
        for (record, sequence) in records {
            let (start, chain) = batch.push(record);
            match record {
                Record::Entry(entry) => {
                    let log_id = decode_entry_log_id(&entry.header)?;
                    assert!(
                        written.can_append(log_id.index),
                        "indexes on disk are contiguous"
                    );
                    let offset = segment.end + start as u64;
                    let location = Location {
                        segment: Arc::clone(&segment.shared),
                        offset,
                        chain,
                    };
                    locations.push((log_id, *sequence, location));
                    segment.highest_index = segment.highest_index.max(Some(log_id.index));
                    written.append(log_id);
                }
                Record::Vote(vote) => written.vote = Some(*vote),
                Record::TruncateAfter(kept) => written.truncate_after(*kept),
                Record::Purge(log_id) => written.purge(*log_id),
                Record::Committed(log_id) => {
                    let is_later = written.committed.is_none_or(|old| old.index < log_id.index);
                    assert!(is_later, "the recorded commit index only advances");
                    written.committed = Some(*log_id);
                }
            }
        }
        let (encoded, chain) = batch.finish(segment.end);
        assert_eq!(
            encoded.len(),
            bytes,
            "a batch takes the space that was found for it"
        );
        let started = Instant::now();
        segment.append(&encoded, chain)?;
        segment.end_confirmed = false;
        let finished = Instant::now();
        let elapsed = (finished - started).as_secs_f64();
        self.shared.sync_seconds.observe(elapsed);
        if let (Some((first, ..)), Some((last, ..))) = (locations.first(), locations.last()) {
            let indexes = first.index..=last.index;
            self.shared
                .sync_times
                .lock()
                .record(indexes, started..finished);
        }
        self.shared
            .written
            .fetch_add(bytes as u64, Ordering::Relaxed);
        self.written = written;
        self.buffer = encoded;
        // Shrink the buffer so that one huge entry does not pin its memory permanently.
        self.buffer.clear();
        self.buffer.shrink_to(self.options.batch_bytes_max);
        Ok(locations)
    }

    /// Starts a new segment that is large enough for a batch of `bytes`.
    fn roll(&mut self, bytes: usize) -> Result<(), LogError> {
        let written = self.written;
        let current = self.current();
        let header = SegmentHeader {
            identity: current.identity(),
            number: current.number() + 1,
            first_index: written.next_index(),
            previous_end: current.end,
            previous_chain: current.chain,
            metadata: written,
        };
        let capacity = self
            .options
            .segment_bytes
            .max(HEADER_BYTES as u64 + bytes as u64);
        let next = Segment::create(
            &self.files,
            &header,
            capacity,
            self.options.preallocate_bytes,
        )?;
        self.segments.push_back(next);
        Ok(())
    }

    /// Deletes purged segments and preallocates space. Runs after the batch is acknowledged.
    fn maintain(&mut self, records: &[(Record, u64)], bytes: usize) -> Result<(), LogError> {
        let is_purge = |(record, _): &(Record, u64)| matches!(record, Record::Purge(_));
        // A corrupt segment may have been purged while it was still the last one.
        if records.iter().any(is_purge) || self.shared.corrupt.borrow().is_some() {
            remove_purged(self.files.as_ref(), &mut self.segments, self.written.purged)?;
        }
        let preallocate_bytes = self.options.preallocate_bytes;
        // Replacing a smaller segment would free little more than its successor preallocates.
        let frees_space = self.shared.is_space_wanted.swap(false, Ordering::AcqRel)
            && self.segments.len() == 1
            && self.current().end >= 2 * preallocate_bytes;
        if self.shared.is_seal_wanted.swap(false, Ordering::AcqRel) || frees_space {
            self.roll(0)?;
            remove_purged(self.files.as_ref(), &mut self.segments, self.written.purged)?;
        }
        self.current().grow(preallocate_bytes, bytes)?;
        self.publish_segments();
        Ok(())
    }

    fn publish_segments(&self) {
        let bytes = self.segments.iter().map(|segment| segment.length).sum();
        self.shared.bytes.store(bytes, Ordering::Relaxed);
        let mut published = self.shared.segments.lock();
        // Only the last segment changes. Closing a deleted file can block, so unlock first.
        let replaced = published.pop_back();
        let purged =
            published.partition_point(|segment| segment.number() < self.segments[0].number());
        let purged: Vec<_> = published.drain(..purged).collect();
        let unchanged = published.len();
        published.extend(self.segments.range(unchanged..).cloned());
        drop((published, replaced, purged));
    }

    /// Appends an empty batch, which proves that everything before it is durable. Corruption in the
    /// last records of a cleanly closed log is then not mistaken for a torn write.
    fn finish(&mut self) -> Result<(), LogError> {
        let segment = self.current();
        if segment.end_confirmed {
            return Ok(());
        }
        let batch = BatchWriter::new(Vec::new(), segment.shared.segment_id, segment.chain);
        let (bytes, chain) = batch.finish(segment.end);
        segment.append(&bytes, chain)?;
        segment.end_confirmed = true;
        Ok(())
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        // The segments hold the directory's lock, which a remaining handle must not keep.
        self.shared.segments.lock().clear();
        // `is_stopped` is false only after a panic. Fail the waiters so that they do not hang.
        if !self.is_stopped {
            self.shared.fail(LogError::WriterPanicked, Vec::new());
        }
    }
}

/// Stops the writer thread when the last log handle is dropped.
pub(super) struct WriterHandle {
    shared: Arc<LogQueue>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl WriterHandle {
    /// Lets the writer thread drain the queue, then joins it.
    pub(super) fn close(&self) {
        self.begin_close();
        let mut thread = self.thread.lock();
        if let Some(thread) = thread.take() {
            // `Writer::drop` has already reported a panic.
            drop(thread.join());
        }
    }

    fn begin_close(&self) {
        self.shared.lock().closing = true;
        self.shared.work.notify_all();
    }
}

impl Drop for WriterHandle {
    fn drop(&mut self) {
        self.begin_close();
    }
}
