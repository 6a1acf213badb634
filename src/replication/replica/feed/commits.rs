//! Finds the commits in the log, and reads their captured rows.
//!
//! The log also has deltas that the fence rejected. The fence cannot be replayed from an arbitrary
//! index, but its decisions can be read off later entries: a delta took effect exactly if it is the
//! base of a later delta, or the last commit of a node.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;

use super::Changes;
use super::log_page::PageRequest;
use wallaby_mutants::Bug;
use wallaby_runtime::requests::RequestError;
use wallaby_runtime::requests::changes::{FeedError, Gone};
use wallaby_wal::{Delta, DeltaError, DeltaHeader};

/// A transaction that took effect.
pub(crate) struct Commit {
    /// The index of its last chunk.
    pub(crate) index: u64,
    /// The header of its last chunk.
    pub(crate) header: DeltaHeader,
    /// The chunks that have been read and not yet returned.
    chunks: VecDeque<Delta>,
    /// The index after which the remaining chunks are.
    read_index: u64,
    next_number: u32,
}

impl Commit {
    fn new(index: u64, last: Delta) -> Self {
        let header = *last.header();
        let mut commit = Self {
            index,
            header,
            chunks: VecDeque::new(),
            read_index: index,
            next_number: 1,
        };
        match header.chunk.of {
            1 => commit.chunks.push_back(last),
            // The chunks are read again, because a large transaction does not fit into memory.
            _ => commit.read_index = commit.base_index(),
        }
        commit
    }

    /// The size of the chunks that have been read and not yet returned.
    pub(crate) fn buffered_bytes(&self) -> usize {
        self.chunks.iter().map(|chunk| chunk.bytes().len()).sum()
    }

    /// The index of the previous commit.
    pub(crate) fn base_index(&self) -> u64 {
        self.header.base.map_or(0, |base| base.index)
    }

    /// Returns the chunks in order, and then `None`.
    pub(crate) async fn next_chunk(
        &mut self,
        source: &Arc<Changes>,
    ) -> Result<Option<Delta>, FeedError> {
        let id = |header: &DeltaHeader| (header.origin, header.epoch, header.sequence);
        let mut unreachable = None;
        while self.chunks.is_empty() && self.read_index < self.index {
            let request = PageRequest {
                after: self.read_index,
                upto: self.index,
            };
            let page = source.fetch_log_page(request).await?;
            self.read_index = page.last;
            unreachable = page.unreachable.or(unreachable);
            for (index, bytes) in page.deltas {
                let delta = decode(index, bytes)?;
                self.chunks
                    .extend((id(delta.header()) == id(&self.header)).then_some(delta));
            }
        }
        match self.chunks.pop_front() {
            None if self.next_number > self.header.chunk.of => Ok(None),
            Some(chunk) if chunk.header().chunk.number == self.next_number => {
                self.next_number += 1;
                Ok(Some(chunk))
            }
            _ => Err(Gone::Purged {
                index: self.base_index(),
                unreachable,
            }
            .into()),
        }
    }
}

/// Reads the log forward, and yields the commits after an index.
pub(crate) struct CommitScanner {
    /// The entries up to this index have been read.
    read_index: u64,
    /// The commits up to this index have been found, or were not requested.
    found_index: u64,
    /// The transactions that are complete, but may have been rejected.
    candidates: VecDeque<Commit>,
    commits: VecDeque<Result<Commit, Gone>>,
    unreachable: Option<String>,
}

impl CommitScanner {
    pub(crate) const fn after(index: u64) -> Self {
        Self {
            read_index: index,
            found_index: index,
            candidates: VecDeque::new(),
            commits: VecDeque::new(),
            unreachable: None,
        }
    }

    /// Returns the next commit, or `None` if this node has applied no further one. After
    /// [`Gone::Purged`], the next call returns the first commit after the gap.
    pub(crate) async fn next(
        &mut self,
        source: &Arc<Changes>,
    ) -> Result<Option<Commit>, FeedError> {
        loop {
            if let Some(commit) = self.commits.pop_front() {
                return Ok(Some(commit?));
            }
            let applied = source.applied_state.positions();
            let commit_index = applied.data.map_or(0, |data| data.index);
            if commit_index <= self.found_index {
                return Ok(None);
            }
            if commit_index <= self.read_index {
                self.confirm(commit_index);
                continue;
            }
            let request = PageRequest {
                after: self.read_index,
                upto: commit_index,
            };
            let page = source.fetch_log_page(request).await?;
            if page.after > self.read_index {
                self.unreachable = page.unreachable;
            }
            self.read_index = page.last;
            for (index, bytes) in page.deltas {
                let delta = decode(index, bytes)?;
                self.confirm(delta.header().base.map_or(0, |base| base.index));
                if delta.header().chunk.is_last() {
                    self.candidates.push_back(Commit::new(index, delta));
                }
            }
            if self.read_index == commit_index {
                self.confirm(commit_index);
            }
        }
    }

    /// The size of the entries that have been read and not yet returned.
    pub(crate) fn buffered_bytes(&self) -> usize {
        let commits = self.commits.iter().flatten().chain(&self.candidates);
        commits.map(Commit::buffered_bytes).sum()
    }

    /// Whether [`Self::next`] has a result without reading the log.
    pub(crate) fn has_commits(&self) -> bool {
        !self.commits.is_empty()
    }

    /// Notes that the entry at `index` is a commit. Earlier candidates were therefore rejected.
    fn confirm(&mut self, index: u64) {
        if index <= self.found_index {
            return;
        }
        let mut confirmed = None;
        while self
            .candidates
            .front()
            .is_some_and(|candidate| candidate.index <= index)
        {
            let rejected = std::mem::replace(&mut confirmed, self.candidates.pop_front());
            let rejected = rejected.filter(|_| wallaby_mutants::is(Bug::RejectedRowsDelivered));
            self.commits.extend(rejected.map(Ok));
        }
        let confirmed = confirmed.filter(|commit| commit.index == index);
        let is_next = confirmed
            .as_ref()
            .is_some_and(|commit| commit.base_index() <= self.found_index);
        if !is_next && !wallaby_mutants::is(Bug::FeedGapIgnored) {
            let index = self.found_index;
            let unreachable = self.unreachable.take();
            self.commits
                .push_back(Err(Gone::Purged { index, unreachable }));
        }
        self.commits.extend(confirmed.map(Ok));
        self.found_index = index;
    }
}

fn decode(index: u64, bytes: Vec<u8>) -> Result<Delta, RequestError> {
    Delta::decode(Bytes::from(bytes)).map_err(|error: DeltaError| unreadable(index, &error))
}

/// The error for a log entry whose content is invalid.
pub(crate) fn unreadable(index: u64, error: &impl std::fmt::Display) -> RequestError {
    RequestError::Corrupt(format!("cannot read the changes at index {index}: {error}"))
}
