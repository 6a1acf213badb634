//! Validation of the order and completeness of a transaction's pages.

use wallaby_wal::{PageCount, PageNumber, PageSize};

use crate::error::Error;

/// Returns how many new pages a transaction must contain when the database grows. The lock-byte
/// page is excluded, because SQLite never writes it.
pub(crate) fn pages_added(old: PageCount, new: PageCount, page_size: PageSize) -> usize {
    let lock_byte = page_size.lock_byte_page();
    let unwritten = u32::from(new.contains(lock_byte) && !old.contains(lock_byte));
    new.0.saturating_sub(old.0).saturating_sub(unwritten) as usize
}

/// Checks that a stream of pages is ascending, in range, and includes every new page.
pub(crate) struct PageOrder {
    page_size: PageSize,
    old: PageCount,
    new: PageCount,
    last: u32,
    added: usize,
}

impl PageOrder {
    pub(crate) const fn new(page_size: PageSize, old: PageCount, new: PageCount) -> Self {
        Self {
            page_size,
            old,
            new,
            last: 0,
            added: 0,
        }
    }

    pub(crate) fn check(&mut self, page: PageNumber, image: &[u8]) -> Result<(), Error> {
        self.check_number(page)?;
        if image.len() != self.page_size.len() {
            return Err(Error::change("the image is not one page long", page));
        }
        Ok(())
    }

    pub(crate) fn check_number(&mut self, page: PageNumber) -> Result<(), Error> {
        if page.number() <= self.last {
            return Err(Error::change("the pages are not in ascending order", page));
        }
        if !self.new.contains(page) {
            return Err(Error::change("the page exceeds the page count", page));
        }
        if page == self.page_size.lock_byte_page() {
            return Err(Error::change("the lock-byte page cannot be written", page));
        }
        self.last = page.number();
        self.added += usize::from(!self.old.contains(page));
        Ok(())
    }

    pub(crate) fn finish(&self, last: PageNumber) -> Result<(), Error> {
        if self.added == pages_added(self.old, self.new, self.page_size) {
            Ok(())
        } else {
            Err(Error::change(
                "the database grows but some new pages are missing",
                last,
            ))
        }
    }
}
