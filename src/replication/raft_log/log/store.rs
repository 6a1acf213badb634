//! Implements openraft's log storage traits for [`Log`].

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds, RangeInclusive};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{EntryPayload, OptionalSend, RaftLogReader};
use tokio::sync::oneshot;
use wallaby_mutants::Bug;

use super::format::Record;
use super::queue::{Completion, QueueState};
use super::{ENTRY_BYTES_MAX, Log, LogError};
use crate::codec::{CodecError, EncodedEntry, encode_entry_parts};
use crate::types::{Entry, LogId, Payload, TypeConfig, Vote};

/// Maximum bytes of entries per read for replication or apply.
const READ_BYTES_MAX: usize = 2 << 20;
const CORRUPT_READ_PAUSE: Duration = Duration::from_millis(100);

impl Log {
    /// Runs `submit` under the state lock and wakes the writer thread.
    fn submit<T>(
        &self,
        submit: impl FnOnce(&mut QueueState) -> Result<T, LogError>,
    ) -> io::Result<T> {
        let mut state = self.shared.lock();
        let submitted = state.check_usable().and_then(|()| submit(&mut state));
        drop(state);
        self.shared.work.notify_one();
        submitted.map_err(LogError::into_io)
    }

    pub(super) fn submit_purge(&self, log_id: LogId) -> io::Result<()> {
        self.submit(|state| {
            state.table.purge(log_id);
            state.submit(Some(Record::Purge(log_id)), Completion::None);
            Ok(())
        })
    }

    /// Streams the entries `start..end` in bounded reads. Ends early if the log does.
    pub fn stream(
        &self,
        start: u64,
        end: u64,
    ) -> impl Stream<Item = io::Result<Entry>> + Unpin + use<> {
        let reads = stream::unfold((self.clone(), start, end), |(log, start, end)| async move {
            if start >= end {
                return None;
            }
            match log.read(start, end, READ_BYTES_MAX).await {
                Ok(entries) => {
                    let next = entries.last()?.log_id.index.saturating_add(1);
                    let entries: Vec<_> = entries.into_iter().map(Ok).collect();
                    Some((stream::iter(entries), (log, next, end)))
                }
                Err(error) => Some((stream::iter(vec![Err(error)]), (log, end, end))),
            }
        });
        Box::pin(reads.flatten())
    }

    /// Reads entries. Uses the blocking thread pool if any entry is not cached.
    async fn read(&self, start: u64, end: u64, bytes_max: usize) -> io::Result<Vec<Entry>> {
        let plan = self.shared.lock().table.plan(start, end, bytes_max);
        let entries = if plan.from_disk {
            let shared = Arc::clone(&self.shared);
            tokio::task::spawn_blocking(move || plan.read(&shared))
                .await
                .map_err(io::Error::other)?
        } else {
            plan.read(&self.shared)
        };
        entries.map_err(LogError::into_io)
    }
}

fn encode(entry: &Entry) -> Result<EncodedEntry, LogError> {
    let encoded = encode_entry_parts(entry)?;
    if encoded.bytes() > ENTRY_BYTES_MAX {
        return Err(CodecError::TooLarge {
            bytes: encoded.bytes(),
        }
        .into());
    }
    Ok(encoded)
}

fn append(
    state: &mut QueueState,
    entries: Vec<(Entry, EncodedEntry)>,
    callback: IOFlushed<TypeConfig>,
) -> Result<(), LogError> {
    // Validate all indexes before queueing any entry, so that the append is all-or-nothing.
    let mut metadata = state.table.metadata;
    for (entry, _) in &entries {
        if !metadata.can_append(entry.log_id.index) {
            let last = metadata.last.map(|last| last.index);
            return Err(LogError::Gap {
                index: entry.log_id.index,
                last,
            });
        }
        metadata.append(entry.log_id);
    }
    let mut left = entries.len();
    let mut completion = Completion::Openraft(callback);
    if left == 0 {
        // There is nothing to write, but the callback must wait for earlier submissions.
        state.submit(None, completion);
        return Ok(());
    }
    if wallaby_mutants::is(Bug::AckBeforeWrite) {
        std::mem::replace(&mut completion, Completion::None).complete(None);
    }
    for (entry, encoded) in entries {
        left -= 1;
        let bytes = u32::try_from(encoded.bytes()).unwrap_or(u32::MAX);
        state.table.append(entry, bytes, state.next_sequence());
        let on_durable = if left == 0 {
            std::mem::replace(&mut completion, Completion::None)
        } else {
            Completion::None
        };
        state.submit(Some(Record::Entry(encoded)), on_durable);
    }
    Ok(())
}

/// Converts a range to an inclusive start and an exclusive end.
fn bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(before) => before.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(last) => last.saturating_add(1),
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    (start, end)
}

impl RaftLogReader<TypeConfig> for Log {
    async fn try_get_log_entries<RB>(&mut self, range: RB) -> Result<Vec<Entry>, io::Error>
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (start, end) = bounds(&range);
        self.read(start, end, usize::MAX).await
    }

    /// Lists the entries to apply, *without their deltas*. openraft's only caller collects the
    /// whole backlog in memory, so the state machine reads them again with [`Log::stream`].
    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = Result<Entry, io::Error>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (start, end) = bounds(&range);
        self.stream(start, end).map_ok(|mut entry| {
            if let EntryPayload::Normal(payload) = &mut entry.payload {
                *payload = Payload::default();
            }
            entry
        })
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry>, io::Error> {
        let read = self.read(start, end, READ_BYTES_MAX).await;
        // Only replication calls this. An error would stop Raft, whereas no entries make it retry
        // until the corrupt segment is purged, and then send a snapshot.
        if read.is_err() && self.corrupt_segment().is_some() {
            tokio::time::sleep(CORRUPT_READ_PAUSE).await;
            return Ok(Vec::new());
        }
        read
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.vote())
    }

    async fn get_key_log_ids(
        &mut self,
        range: RangeInclusive<LogId>,
    ) -> Result<Vec<LogId>, io::Error> {
        Ok(self
            .shared
            .lock()
            .table
            .key_log_ids(range.start().index, range.end().index))
    }
}

impl RaftLogStorage<TypeConfig> for Log {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let metadata = self.shared.lock().table.metadata;
        Ok(LogState {
            last_purged_log_id: metadata.purged,
            last_log_id: metadata.last,
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        let (sender, receiver) = oneshot::channel();
        self.submit(|state| {
            state.table.metadata.vote = Some(*vote);
            state.submit(Some(Record::Vote(*vote)), Completion::Caller(sender));
            Ok(())
        })?;
        if wallaby_mutants::is(Bug::VoteNotSynced) {
            return Ok(());
        }
        let saved = receiver.await.unwrap_or(Err(LogError::Closed));
        saved.map_err(LogError::into_io)
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        let mut state = self.shared.lock();
        state.check_usable().map_err(LogError::into_io)?;
        // Written with the next batch. Losing the record only lengthens redo; no entry is lost.
        if let Some(log_id) = committed {
            state.set_committed(log_id);
        }
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(self.shared.lock().table.metadata.committed)
    }

    async fn append<I>(
        &mut self,
        entries: I,
        callback: IOFlushed<TypeConfig>,
    ) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        tracing::trace!("appending entries");
        let mut encoded = Vec::new();
        for entry in entries {
            let parts = encode(&entry).map_err(LogError::into_io)?;
            encoded.push((entry, parts));
        }
        self.submit(|state| append(state, encoded, callback))
    }

    async fn truncate_after(&mut self, kept: Option<LogId>) -> Result<(), io::Error> {
        // No need to wait: any later acknowledgement is behind this record in the queue.
        self.submit(|state| {
            let index = |log_id: Option<LogId>| log_id.map_or(0, |log_id| log_id.index);
            let truncated_entries = index(state.table.metadata.last).saturating_sub(index(kept));
            self.shared
                .truncated_entries
                .fetch_add(truncated_entries, Ordering::Relaxed);
            state.table.truncate_after(kept);
            state.submit(Some(Record::TruncateAfter(kept)), Completion::None);
            Ok(())
        })?;
        // The truncated entries may have been durable, so the watermark can move backwards.
        self.shared.publish();
        Ok(())
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), io::Error> {
        self.submit_purge(log_id)
    }
}
