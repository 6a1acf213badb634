//! A sequential WAL reader that validates frames and yields committed transactions.
//!
//! A WAL has no length field: it ends at the first invalid frame. The transactions yielded here are
//! exactly those that SQLite would recover from the file ("The Checkpoint Algorithm" and "Reader
//! Algorithm" in the file format document; `walIndexRecover`).

use wallaby_mutants::Bug;

use super::format::{
    ByteOrder, Checksum, FRAME_HEADER_BYTES, FrameHeader, WAL_HEADER_BYTES, WalError, WalHeader,
    frame_bytes, frame_offset,
};
use super::page::{PageCount, PageNumber};

/// One committed transaction of a WAL.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Transaction {
    /// The number of its first frame, counted from 1.
    pub frame_first: u32,
    /// The frames in WAL order. If a page occurs more than once, the last frame wins.
    pub frames: Vec<TransactionFrame>,
    /// The database size after the transaction.
    pub page_count: PageCount,
}

/// A frame within a [`Transaction`].
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct TransactionFrame {
    /// The page that was written.
    pub page: PageNumber,
    /// The byte offset of the frame in the WAL. The page image starts 24 bytes later.
    pub offset: u64,
}

/// Why a walk stopped. Each reason is a normal way for a WAL to end, not an error.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Stop {
    /// The cumulative checksum does not match: the frame is torn or corrupt.
    ChecksumMismatch,
    /// The input ends at a frame boundary.
    EndOfBytes,
    /// The frame was written before the last WAL restart.
    SaltMismatch,
    /// The input ends inside the frame.
    ShortFrame,
    /// The page number is 0, as in space that was preallocated but never written.
    ZeroPage,
}

/// The final state of a walk.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct End {
    /// Why the walk stopped.
    pub stop: Stop,
    /// The last commit frame (SQLite's `mxFrame`), or 0 if there is none.
    pub frame_committed: u32,
    /// The number of valid but uncommitted frames after `frame_committed`. SQLite ignores them.
    pub frames_open: u32,
    /// The checksum of `frame_committed`, which the next frame written must continue.
    pub checksum: Checksum,
    /// The database size after the last committed transaction, if there is one.
    pub page_count: Option<PageCount>,
}

/// Validates frames one at a time and groups them into transactions. Only the frame list of the
/// current transaction is kept in memory, so the WAL can have any size.
#[derive(Clone, Debug)]
pub struct Walker {
    header: WalHeader,
    checksum: Checksum,
    open: Vec<TransactionFrame>,
    committed: End,
}

impl Walker {
    /// Creates a walker positioned before the first frame.
    #[must_use]
    pub fn new(header: WalHeader) -> Self {
        let checksum = header.checksum();
        Self {
            header,
            checksum,
            open: Vec::new(),
            committed: End {
                stop: Stop::EndOfBytes,
                frame_committed: 0,
                frames_open: 0,
                checksum,
                page_count: None,
            },
        }
    }

    /// Returns the WAL header.
    #[must_use]
    pub const fn header(&self) -> &WalHeader {
        &self.header
    }

    /// Returns the number of the next frame, counted from 1.
    #[must_use]
    pub fn frame_next(&self) -> u32 {
        let open = u32::try_from(self.open.len()).unwrap_or(u32::MAX);
        self.committed
            .frame_committed
            .saturating_add(open)
            .saturating_add(1)
    }

    /// Consumes the frame at the start of `bytes` and ignores the rest. Returns the transaction if
    /// this is a commit frame. An error leaves the walker unchanged.
    ///
    /// # Errors
    ///
    /// Returns why `bytes` is not a valid next frame, or `EndOfBytes` if it is empty.
    pub fn push(&mut self, bytes: &[u8]) -> Result<Option<Transaction>, Stop> {
        let frame = check_frame(&self.header, self.checksum, bytes)?;
        let number = self.frame_next();
        self.checksum = frame.checksum;
        self.open.push(TransactionFrame {
            page: frame.page,
            offset: frame_offset(number, self.header.page_size),
        });
        let Some(page_count) = frame.commit else {
            return Ok(None);
        };
        let frame_first = self.committed.frame_committed + 1;
        self.committed.frame_committed = number;
        self.committed.checksum = frame.checksum;
        self.committed.page_count = Some(page_count);
        Ok(Some(Transaction {
            frame_first,
            frames: std::mem::take(&mut self.open),
            page_count,
        }))
    }

    /// Returns the final state of a walk that stops at the current frame.
    #[must_use]
    pub fn end(&self, stop: Stop) -> End {
        End {
            stop,
            frames_open: u32::try_from(self.open.len()).unwrap_or(u32::MAX),
            ..self.committed
        }
    }
}

/// An iterator over the committed transactions of an in-memory WAL.
#[derive(Clone, Debug)]
pub struct Transactions<'a> {
    walker: Walker,
    rest: &'a [u8],
    stop: Option<Stop>,
}

impl<'a> Transactions<'a> {
    /// Validates the header of `image`, which holds a complete WAL file, and returns the iterator.
    ///
    /// # Errors
    ///
    /// See [`WalHeader::parse`].
    pub fn of(image: &'a [u8]) -> Result<Self, WalError> {
        let header = WalHeader::parse(image)?;
        Ok(Self {
            walker: Walker::new(header),
            rest: image.get(WAL_HEADER_BYTES..).unwrap_or_default(),
            stop: None,
        })
    }

    /// Returns the WAL header.
    #[must_use]
    pub const fn header(&self) -> &WalHeader {
        self.walker.header()
    }

    /// Returns where and why the walk stopped, or `None` if the iterator is not exhausted.
    #[must_use]
    pub fn end(&self) -> Option<End> {
        self.stop.map(|stop| self.walker.end(stop))
    }
}

impl Iterator for Transactions<'_> {
    type Item = Transaction;

    fn next(&mut self) -> Option<Transaction> {
        while self.stop.is_none() {
            match self.walker.push(self.rest) {
                Ok(transaction) => {
                    let length = FRAME_HEADER_BYTES + self.walker.header.page_size.len();
                    self.rest = self.rest.get(length..).unwrap_or_default();
                    if transaction.is_some() {
                        return transaction;
                    }
                }
                Err(stop) => self.stop = Some(stop),
            }
        }
        None
    }
}

/// Performs the checks of SQLite's `walDecodeFrame` in the same order: salts, page number,
/// checksum.
fn check_frame(header: &WalHeader, before: Checksum, bytes: &[u8]) -> Result<FrameHeader, Stop> {
    if bytes.is_empty() {
        return Err(Stop::EndOfBytes);
    }
    if (bytes.len() as u64) < frame_bytes(header.page_size) {
        return Err(Stop::ShortFrame);
    }
    let (head, image) = bytes.split_at(FRAME_HEADER_BYTES);
    if head[8..16] != header.salts.0 && !wallaby_mutants::is(Bug::SaltIgnored) {
        return Err(Stop::SaltMismatch);
    }
    let frame = FrameHeader::parse(head).map_err(|_| Stop::ZeroPage)?;
    let order: ByteOrder = header.order;
    let mut checksum = before;
    checksum.update(order, &head[..8]);
    checksum.update(order, &image[..header.page_size.len()]);
    if checksum == frame.checksum {
        Ok(frame)
    } else {
        Err(Stop::ChecksumMismatch)
    }
}

#[cfg(test)]
mod tests {
    use super::super::format::Salts;
    use super::super::page::PageSize;
    use super::*;

    fn image(commits: &[Option<u32>]) -> Vec<u8> {
        let size = PageSize::new(512).unwrap();
        let header = WalHeader::new(size, 0, Salts([1, 2, 3, 4, 5, 6, 7, 8]));
        let mut bytes = header.encode().to_vec();
        let mut checksum = header.checksum();
        for (number, commit) in (1..).zip(commits) {
            let page = PageNumber::new(number).unwrap();
            let body = [7; 512];
            let frame = FrameHeader::new(
                page,
                commit.map(PageCount),
                &body,
                header.order,
                header.salts,
                checksum,
            );
            checksum = frame.checksum;
            bytes.extend_from_slice(&frame.encode());
            bytes.extend_from_slice(&body);
        }
        bytes
    }

    fn walk(bytes: &[u8]) -> (Vec<Transaction>, End) {
        let mut transactions = Transactions::of(bytes).unwrap();
        let found = transactions.by_ref().collect();
        (found, transactions.end().unwrap())
    }

    #[test]
    fn yields_committed_transactions_and_counts_tail() {
        let (found, end) = walk(&image(&[None, Some(2), Some(3), None, None]));
        assert_eq!(found.len(), 2);
        assert_eq!(found[0].frames.len(), 2);
        assert_eq!(found[1].frame_first, 3);
        assert_eq!(found[1].frames[0].offset, 32 + 2 * 536);
        assert_eq!((end.stop, end.frames_open), (Stop::EndOfBytes, 2));
        assert_eq!(
            (end.frame_committed, end.page_count),
            (3, Some(PageCount(3)))
        );
    }

    #[test]
    fn invalid_frame_reports_stop_reason() {
        let good = image(&[Some(1), Some(2)]);
        let second = 32 + 536;
        let corrupt_at = |offset: usize, value: u8| {
            let mut bytes = good.clone();
            bytes[offset] = value;
            let (found, end) = walk(&bytes);
            assert_eq!((found.len(), end.frame_committed), (1, 1));
            end.stop
        };
        assert_eq!(corrupt_at(second + 3, 0), Stop::ZeroPage);
        assert_eq!(corrupt_at(second + 8, 99), Stop::SaltMismatch);
        assert_eq!(corrupt_at(second + 100, 8), Stop::ChecksumMismatch);
        assert_eq!(
            corrupt_at(second + 16, good[second + 16] ^ 1),
            Stop::ChecksumMismatch
        );
        assert_eq!(walk(&good[..good.len() - 1]).1.stop, Stop::ShortFrame);
        assert_eq!(walk(&good[..second]).1.stop, Stop::EndOfBytes);
    }
}
