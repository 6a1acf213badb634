//! The pending commits: transactions that SQLite has finished, and that are not published yet.

use std::borrow::Cow;
use std::collections::VecDeque;

use wallaby_mutants::Bug;
use wallaby_wal::{DatabaseHash, PageCount, PageHash, PageNumber};

use crate::error::Error;
use crate::resources::heap::HeapCharge;

/// The pages of one pending commit.
pub(crate) struct PendingCommit {
    /// In ascending order. `hashes` and `images` have the same order.
    pub(crate) pages: Vec<PageNumber>,
    pub(crate) hashes: Vec<PageHash>,
    pub(crate) images: Vec<Vec<u8>>,
    pub(crate) page_count: PageCount,
    pub(crate) hash_after: DatabaseHash,
    pub(crate) _memory: HeapCharge,
}

impl PendingCommit {
    /// The pages, for injection.
    pub(crate) fn into_images(
        self,
    ) -> impl Iterator<Item = Result<(PageNumber, Cow<'static, [u8]>), Error>> {
        let images = self.images.into_iter().map(Cow::Owned);
        self.pages.into_iter().zip(images).map(Ok)
    }
}

/// The commits between the published database and the one on which SQL runs, oldest first. None
/// of them shrinks the database.
#[derive(Default)]
pub(crate) struct PendingCommits {
    commits: VecDeque<PendingCommit>,
    /// The number of commits at the end that the gate has discarded. They stay until the next
    /// transaction starts, so that the database never changes under an open one.
    dropped: usize,
    /// The length of the prefix of `commits` that ends with the newest commit from which SQLite has
    /// read a page, or 0 if it has read none.
    read: usize,
}

impl PendingCommits {
    /// The number of commits that wait for a decision.
    pub(crate) fn undecided(&self) -> usize {
        self.commits.len() - self.dropped
    }

    /// The number of undecided commits that must be published before the results of SQL may be
    /// sent: all up to the newest one from which SQLite has read a page since
    /// [`Self::forget_reads`].
    pub(crate) fn undecided_and_read(&self) -> usize {
        self.read.min(self.undecided())
    }

    pub(crate) const fn forget_reads(&mut self) {
        self.read = 0;
    }

    pub(crate) const fn has_dropped(&self) -> bool {
        self.dropped > 0
    }

    /// The number of WAL frames that the commits will take.
    pub(crate) fn pages(&self) -> usize {
        self.commits.iter().map(|commit| commit.pages.len()).sum()
    }

    pub(crate) fn newest(&self) -> Option<&PendingCommit> {
        self.commits.back()
    }

    pub(crate) fn push(&mut self, commit: PendingCommit) {
        self.commits.push_back(commit);
    }

    /// Removes the oldest commit, which the gate has released.
    pub(crate) fn pop(&mut self) -> PendingCommit {
        self.read = self.read.saturating_sub(1);
        let oldest = self.commits.pop_front();
        oldest.expect("the gate releases only pending commits")
    }

    /// Marks all but the `kept` oldest commits as dropped.
    pub(crate) fn drop_after(&mut self, kept: usize) {
        self.dropped = self.commits.len() - kept;
    }

    /// Removes the dropped commits, and returns whether there were any.
    pub(crate) fn remove_dropped(&mut self) -> bool {
        self.commits.truncate(self.undecided());
        self.read = self.read.min(self.commits.len());
        std::mem::take(&mut self.dropped) > 0
    }

    /// The newest version of a page and its hash, if a pending commit has changed the page.
    pub(crate) fn get(&self, page: PageNumber) -> Option<(&[u8], PageHash)> {
        let (offset, index) = self.find(page)?;
        let commit = &self.commits[offset];
        Some((&commit.images[index], commit.hashes[index]))
    }

    /// Records that SQLite has read a page.
    pub(crate) fn mark_read(&mut self, page: PageNumber) {
        // Page 1 is exempt. Every transaction reads it, so counting it would make nearly every
        // result wait, and a pending commit changes only the counters in its header.
        if page != PageNumber::FIRST
            && let Some((offset, _)) = self.find(page)
            && !wallaby_mutants::is(Bug::PendingReadUnmarked)
        {
            self.read = self.read.max(offset + 1);
        }
    }

    /// The offset of the newest commit that has a page, and the index of the page in it.
    fn find(&self, page: PageNumber) -> Option<(usize, usize)> {
        let mut commits = self.commits.iter().enumerate().rev();
        commits.find_map(|(offset, commit)| Some((offset, commit.pages.binary_search(&page).ok()?)))
    }
}
