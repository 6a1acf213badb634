//! The leader's commit path, for the pages of SQL transactions, mounts and loads alike.
//!
//! A commit secures its disk space, and passes the [`Gate`](crate::Gate). Once the gate releases
//! it, the leader *publishes* it by injection, as a follower does. Until then, a crash leaves no
//! trace of it in the database files.
//!
//! After the release nothing may fail, so fallible work comes first. If publishing fails anyway,
//! the database is *latched*: it tells the gate, and rejects every later write. Only recovery can
//! complete that commit.

pub(crate) mod gate;
pub(crate) mod load_file;
pub(crate) mod submitted;
pub(crate) mod submitted_header;

use std::panic::{AssertUnwindSafe, catch_unwind};

use wallaby_mutants::Bug;
use wallaby_wal::{DatabaseHash, PageCount, PageHash};

use crate::capture::pending::PendingCommits;
use crate::capture::{Captured, Frames, LastImages};
use crate::commit::gate::CommitDecision;
use crate::error::{Error, FullReason};
use crate::inject::{self, Change, Pages};
use crate::resources::heap::HeapLimitExemption;
use crate::verification::page_hashes::PageHashes;
use crate::vfs::shim::Shim;

pub(super) const PANIC_IN_COMMIT: &str = "the writer thread has panicked during a commit";

/// Why a transaction was not proposed.
pub(super) enum CommitError {
    Full(FullReason),
    /// The leader's own files cannot be read.
    Local(Error),
}

impl From<FullReason> for CommitError {
    fn from(reason: FullReason) -> Self {
        Self::Full(reason)
    }
}

/// The pages of a transaction, on top of the pending commits.
pub(super) struct Commit<'a> {
    pub(super) frames: &'a Frames,
    pub(super) last: &'a LastImages,
    /// The hashes of the pages in `last`.
    pub(super) hashes: &'a [PageHash],
    pub(super) page_count: PageCount,
    pub(super) pending: &'a PendingCommits,
    pub(super) may_pend: bool,
    pub(super) is_load: bool,
}

impl Commit<'_> {
    /// The database hash after the transaction.
    pub(super) fn hash_after(&self, published: &PageHashes) -> DatabaseHash {
        let pages = self.last.pages.iter().copied();
        let pages = pages.zip(self.hashes.iter().copied());
        let Some(newest) = self.pending.newest() else {
            return published.preview(self.page_count, pages);
        };
        pages.fold(newest.hash_after, |sum, (page, hash)| {
            let old = self.pending.get(page).map(|(_, hash)| hash);
            let old = old.or_else(|| published.get(page));
            sum.with(hash).without(old.unwrap_or_default())
        })
    }

    /// Passes the transaction to the gate, and publishes it if the gate releases it. A panic in the
    /// gate latches the database, and counts as `Discard`.
    pub(super) fn propose(
        &self,
        shim: &Shim,
        hash_after: DatabaseHash,
    ) -> Result<CommitDecision, CommitError> {
        let written = inject::frames_before_next(shim, self.frames.page_size);
        let frames = self.pending.pages() + self.last.pages.len();
        let frames = u32::try_from(frames).unwrap_or(u32::MAX);
        let frame = written.map_err(CommitError::Local)?.saturating_add(frames);
        let mut decision = CommitDecision::Discard;
        let finished = catch_unwind(AssertUnwindSafe(|| {
            let before = self.pending.newest().map(|newest| newest.page_count);
            shim.check_size(before, self.page_count)?;
            shim.reserve_space(frame, self.last.pages.len(), self.page_count)?;
            if wallaby_mutants::is(Bug::PublishedUndecided) {
                self.publish(shim, hash_after);
            }
            decision = self.ask_gate(shim, hash_after);
            if decision == CommitDecision::Release {
                self.publish(shim, hash_after);
            }
            Ok::<_, CommitError>(())
        }));
        match finished {
            Ok(proposed) => proposed?,
            Err(_) => shim.latch(PANIC_IN_COMMIT),
        }
        Ok(decision)
    }

    fn ask_gate(&self, shim: &Shim, hash_after: DatabaseHash) -> CommitDecision {
        shim.with_writer(|writer| {
            let decision = writer.gate.commit(&Captured {
                frames: self.frames,
                last: self.last,
                page_count: self.page_count,
                pending: self.pending,
                may_pend: self.may_pend,
                is_load: self.is_load,
                hashes_before: &writer.hashes,
                hash_after,
                shim,
                source: writer.source.as_ref().expect("the database is open"),
            });
            if decision == CommitDecision::Discard && wallaby_mutants::is(Bug::DiscardedHashesLeft)
            {
                writer.hashes.replace(self.last.pages[0], self.hashes[0]);
            }
            decision
        })
    }

    fn publish(&self, shim: &Shim, hash_after: DatabaseHash) {
        let mut pages = self.frames.images(self.last);
        publish(shim, self.page_count, hash_after, &mut pages);
    }
}

/// Injects a commit that the gate has released, and tells the gate. A failure latches the database.
pub(super) fn publish(
    shim: &Shim,
    page_count: PageCount,
    hash_after: DatabaseHash,
    pages: &mut Pages<'_, '_>,
) {
    let _exempt = HeapLimitExemption::new();
    let change = Change {
        page_count,
        hash_before: shim.with_writer(|writer| writer.hashes.sum()),
        hash_after,
        pages,
    };
    match inject::inject(shim, change) {
        Ok(()) => shim.with_writer(|writer| writer.gate.published()),
        Err(error) => shim.latch(&format!("failed to write a committed transaction: {error}")),
    }
}
