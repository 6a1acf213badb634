//! Submitted pages: a mount's transaction, or a step of a load, for the leader to commit.
//!
//! The pages are buffered as WAL frames, so the [`Gate`](crate::Gate) sees them like a captured
//! transaction. Their commit is always exclusive.
//!
//! The pages are untrusted. Whatever could make a node fail to encode, inject or open them is
//! rejected before the gate is called. B-trees are not checked.

use wallaby_wal::format::{FRAME_HEADER_BYTES, frame_offset};
use wallaby_wal::{DatabaseHash, PageCount, PageHash, PageNumber, PageSize};

use crate::capture::pending::PendingCommits;
use crate::capture::{Frames, LastImages};
use crate::commit::gate::CommitDecision;
use crate::commit::submitted_header::{self, HEADER_BYTES, SubmittedHeaderError};
use crate::commit::{Commit, CommitError};
use crate::error::{Error, FullReason};
use crate::inject;
use crate::inject::page_order::PageOrder;
use crate::read::wal_index::failed;
use crate::resources::spooled_bytes::SpooledBytes;
use crate::verification::page_hashes::PageHashes;
use crate::vfs::shim::Shim;

/// Why submitted pages were not proposed. The message is meant for the user of the mount.
#[derive(Debug, thiserror::Error)]
pub enum SubmitError {
    /// The pages are invalid: no SQLite transaction on this database could have produced them.
    #[error("{0}; restart the mount, and report a bug if this happens again")]
    InvalidPages(Error),
    /// The nodes could not use the database with this header.
    #[error(transparent)]
    Header(#[from] SubmittedHeaderError),
    /// The transaction is too large, or a disk is full.
    #[error(transparent)]
    Full(#[from] FullReason),
    /// The leader's own files or state prevent the commit.
    #[error("the leader cannot commit ({0}): nothing was changed; check its log and retry")]
    Local(Error),
}

/// The pages of one submitted transaction. Each takes 32 bytes of memory besides the spool.
pub struct SubmittedPages {
    frames: Frames,
    last: LastImages,
    hashes: Vec<PageHash>,
    order: PageOrder,
    /// The start of page 1, if that page was submitted.
    header: Option<[u8; HEADER_BYTES]>,
    is_load: bool,
}

impl SubmittedPages {
    /// Creates a transaction without pages. `spool` must be empty, and no other thread may use its
    /// path at the same time.
    #[must_use]
    pub const fn new(page_size: PageSize, spool: SpooledBytes, transaction_bytes_max: u64) -> Self {
        // The page count is known only at the commit, which checks the pages against it.
        let unknown = PageCount(u32::MAX);
        Self {
            frames: Frames::with_spool(page_size, spool, transaction_bytes_max),
            last: LastImages {
                pages: Vec::new(),
                frames: Vec::new(),
            },
            hashes: Vec::new(),
            order: PageOrder::new(page_size, unknown, unknown),
            header: None,
            is_load: false,
        }
    }

    /// Like [`Self::new`], for the pages of a [`LoadFile`](crate::LoadFile). They may be trailing
    /// pages, and the caller limits their number.
    #[must_use]
    pub fn of_load(page_size: PageSize, spool: SpooledBytes) -> Self {
        Self {
            is_load: true,
            ..Self::new(page_size, spool, u64::MAX)
        }
    }

    /// Adds the next page, in ascending order. Blocks on the disk if the spool spills.
    ///
    /// # Errors
    ///
    /// Returns `InvalidPages` for a wrong number or length, and `Full` or `Local` if the page
    /// cannot be stored. The transaction is then incomplete, and must be dropped.
    pub fn push(&mut self, page: PageNumber, image: &[u8]) -> Result<(), SubmitError> {
        let checked = self.order.check(page, image);
        checked.map_err(SubmitError::InvalidPages)?;
        let frame = self.frame_count() + 1;
        let offset = frame_offset(frame, self.frames.page_size);
        // Write zeros as the frame header, only to keep the offsets of the WAL format. Injection
        // computes the real header.
        self.write(&[0; FRAME_HEADER_BYTES], offset)?;
        self.write(image, offset + FRAME_HEADER_BYTES as u64)?;
        self.last.pages.push(page);
        self.last.frames.push(frame);
        self.hashes.push(PageHash::of(page, image));
        if page == PageNumber::FIRST {
            self.header = image.first_chunk().copied();
        }
        Ok(())
    }

    fn frame_count(&self) -> u32 {
        self.last.frames.last().copied().unwrap_or(0)
    }

    fn write(&mut self, bytes: &[u8], offset: u64) -> Result<(), SubmitError> {
        let written = self.frames.write(bytes, offset);
        written.map_err(|code| match self.frames.full_reason.take() {
            Some(reason) => reason.into(),
            None => SubmitError::Local(failed("write the spool file")(code)),
        })
    }

    /// Validates the pages, passes them to the gate and carries out its decision.
    pub(crate) fn commit(
        &self,
        shim: &Shim,
        page_count: PageCount,
        claimed: Option<DatabaseHash>,
    ) -> Result<CommitDecision, SubmitError> {
        let checked = shim.with_writer(|writer| self.check(&writer.hashes, page_count, claimed));
        let hash_after = checked.map_err(SubmitError::InvalidPages)?;
        let page_size = self.frames.page_size;
        if let Some(header) = &self.header {
            submitted_header::check(header, page_size, page_count)?;
        }
        let commit = Commit {
            frames: &self.frames,
            last: &self.last,
            hashes: &self.hashes,
            page_count,
            pending: &PendingCommits::default(),
            may_pend: false,
            is_load: self.is_load,
        };
        commit
            .propose(shim, hash_after)
            .map_err(|error| match error {
                CommitError::Full(reason) => SubmitError::Full(reason),
                CommitError::Local(error) => SubmitError::Local(error),
            })
    }

    /// Checks the page numbers against the database, and returns its hash after the transaction.
    fn check(
        &self,
        before: &PageHashes,
        page_count: PageCount,
        claimed: Option<DatabaseHash>,
    ) -> Result<DatabaseHash, Error> {
        let page_size = before.page_size();
        let last = *self.last.pages.last().ok_or_else(inject::no_pages)?;
        if page_size != self.frames.page_size {
            return Err(Error::change("the database has another page size", last));
        }
        let mut order = PageOrder::new(page_size, before.page_count(), page_count);
        let pages = || self.last.pages.iter().copied();
        pages().try_for_each(|page| order.check_number(page))?;
        order.finish(last)?;
        // That page is never written, so the file would be shorter than its header says.
        if page_count.0 == page_size.lock_byte_page().number() {
            let what = "the database ends with the lock-byte page";
            return Err(Error::change(what, page_size.lock_byte_page()));
        }
        // A transaction without page 1 keeps the current header, which stays valid only if the page
        // count is unchanged. The exception is a load that appends trailing pages, which the header
        // deliberately does not count.
        let is_trailing = self.is_load && page_count > before.page_count();
        if self.header.is_none() && page_count != before.page_count() && !is_trailing {
            let what = "the page count changes but the database header does not";
            return Err(Error::change(what, PageNumber::FIRST));
        }
        let hash_after = before.preview(page_count, pages().zip(self.hashes.iter().copied()));
        inject::expect_hash(claimed.unwrap_or(hash_after), hash_after)?;
        Ok(hash_after)
    }
}
