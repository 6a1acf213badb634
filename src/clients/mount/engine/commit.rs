//! A program's COMMIT, from its commit point until the outcome is known or the time is up.

use std::fmt::Display;
use std::time::{Duration, Instant};

use fuser::Errno;

use crate::engine::copy::{LocalCopy, Version};
use crate::files::CommitRequest;
use crate::files::cache::{CacheError, Location};
use crate::leader::connection::Outbox;
use wallaby_mount_protocol::{MountMessage, PAGES_BYTES_MAX, Page, Submission};
use wallaby_wal::DatabaseHash;

/// An undecided transaction. The mount sends it again, with the same sequence number, each time
/// that it regains the cluster's write lock.
pub(crate) struct Commit {
    request: CommitRequest,
    sequence: u64,
    lease_epoch: Option<u64>,
    pub(crate) deadline: Instant,
    /// The number of pages that the current attempt has sent. `hash` is the database hash with
    /// those pages applied.
    sent_pages: usize,
    hash: DatabaseHash,
    /// When the current attempt asked the leader to commit.
    submitted_at: Option<Instant>,
    /// The submission time of the earliest attempt that got no reply, and so may have committed.
    in_doubt_since: Option<Instant>,
}

impl Commit {
    pub(crate) fn new(
        request: CommitRequest,
        sequence: u64,
        lease_epoch: Option<u64>,
        copy: &LocalCopy,
    ) -> Self {
        let bytes = request.changes.frames.len() * copy.files.cache.page_size.len();
        let transfer_time = Duration::from_secs(bytes as u64 / BYTES_PER_SECOND_MIN);
        Self {
            request,
            sequence,
            lease_epoch,
            deadline: Instant::now() + TIMEOUT + transfer_time,
            sent_pages: 0,
            hash: DatabaseHash::default(),
            submitted_at: None,
            in_doubt_since: None,
        }
    }

    pub(crate) const fn is_submitted(&self) -> bool {
        self.submitted_at.is_some()
    }

    /// Sends the transaction's next pages to the leader. After the last page, asks it to commit.
    pub(crate) fn send_next(
        &mut self,
        copy: &LocalCopy,
        outbox: &mut Outbox,
    ) -> Result<(), CacheError> {
        let changes = &self.request.changes;
        let cache = &copy.files.cache;
        if self.sent_pages == 0 {
            self.hash = copy.hash_within(changes.page_count)?;
        }
        let rest = &changes.frames[self.sent_pages..];
        let mut pages = Vec::new();
        for (page, frame) in rest.iter().take(PAGES_BYTES_MAX / cache.page_size.len()) {
            let number = page.number();
            let mut image = vec![0; cache.page_size.len()];
            let new = cache.read(*page, Location::Frame(*frame), &mut image)?;
            self.hash = self.hash.without(copy.hash(*page)?).with(new);
            pages.push(Page { number, image });
        }
        self.sent_pages += pages.len();
        outbox.send(&MountMessage::Pages(pages));
        if self.sent_pages == changes.frames.len() {
            outbox.send(&MountMessage::Submit(Submission {
                sequence: self.sequence,
                base_index: copy.version.index,
                page_count: changes.page_count.0,
                hash: self.hash.0,
                lease_epoch: self.lease_epoch,
            }));
            self.submitted_at = Some(Instant::now());
        }
        Ok(())
    }

    /// Prepares to send the transaction again, because the write lock or the connection was lost.
    pub(crate) fn interrupt(&mut self) {
        self.in_doubt_since = self.in_doubt_since.or(self.submitted_at.take());
        self.sent_pages = 0;
    }

    /// Lets the program's COMMIT succeed.
    pub(crate) fn succeed(self, index: u64, copy: &LocalCopy) -> Version {
        let files = &copy.files;
        let request = self.request;
        let marked = files
            .transaction
            .lock()
            .as_mut()
            .map(|transaction| transaction.commit(&files.cache));
        if let Some(Err(error)) = marked {
            // Readers do not need the commit mark, and the commit must not be reported as failed.
            files.report(None, &error.into());
        }
        request.reply.written(request.length);
        Version {
            index,
            hash: self.hash,
            page_count: request.changes.page_count,
        }
    }

    /// Fails a COMMIT that the leader has rejected. The leader remembers recent commits, so its
    /// rejection also proves that no recent attempt has committed.
    pub(crate) fn reject(mut self, reason: &str) {
        self.submitted_at = None;
        self.in_doubt_since
            .take_if(|since| since.elapsed() < VERDICT_TIME_MAX);
        self.fail(&reason);
    }

    /// Fails the COMMIT with an I/O error. The reason, and whether the transaction may have
    /// committed, are logged, because the program receives only the error code.
    pub(crate) fn fail(self, reason: &dyn Display) {
        let pid = self.request.pid;
        match self.in_doubt_since.or(self.submitted_at) {
            None => tracing::warn!(pid, "commit rejected: {reason}"),
            Some(_) => tracing::error!(
                pid,
                "commit outcome unknown: check whether it took effect before repeating it: {reason}"
            ),
        }
        self.request.reply.error(Errno::EIO);
    }
}

const TIMEOUT: Duration = Duration::from_secs(30);
/// The slowest expected replication. A commit's timeout grows by the time that its pages take at
/// this rate.
const BYTES_PER_SECOND_MIN: u64 = 2 << 20;
/// The age up to which a rejection proves that an earlier attempt has not committed. The nodes
/// remember a commit for a minute.
const VERDICT_TIME_MAX: Duration = Duration::from_secs(50);
