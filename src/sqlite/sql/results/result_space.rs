//! The storage for the results of one request.
//!
//! The first [`INLINE_BYTES_MAX`] are ordinary memory, which the limit on connections bounds. All
//! later rows go to one [`SpillFile`], and later column names are charged to its memory budget.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::Arc;

use wallaby_pages::SpillFile;

use crate::failure::{Failure, RESULT_TOO_LARGE};
use crate::guard::limits::Limits;
use crate::results::packed_rows::{self, PackedRows, SpilledBlocks, ValueRef};

/// What the remaining statements of a request may return.
#[derive(Debug)]
pub(crate) struct ResultSpace {
    /// The remaining part of [`Limits::result_bytes_max`].
    pub(crate) bytes_left: usize,
    row_bytes_max: usize,
    inline_bytes_left: usize,
    /// For error messages and descriptions of statements.
    text_bytes_left: usize,
    file: Option<Arc<SpillFile>>,
}

impl ResultSpace {
    pub(crate) fn new(limits: &Limits) -> Self {
        Self {
            bytes_left: limits.result_bytes_max,
            row_bytes_max: limits.row_bytes_max,
            inline_bytes_left: INLINE_BYTES_MAX,
            text_bytes_left: TEXT_BYTES_MAX.min(limits.row_bytes_max / TEXT_DIVISOR),
            file: None,
        }
    }

    /// Accounts for `bytes` of text that is not part of a result set.
    pub(crate) fn reserve_text(&mut self, bytes: usize) -> Result<(), Failure> {
        let left = self.text_bytes_left.checked_sub(bytes);
        self.text_bytes_left = left.ok_or_else(too_many_results)?;
        Ok(())
    }

    /// Accounts for an error message, or else shortens it. A message can quote a value.
    pub(crate) fn reserve_message(&mut self, message: &mut String) {
        if message.len() > SHORT_MESSAGE_BYTES && self.reserve_text(message.len()).is_err() {
            let mut ends = (0..=SHORT_MESSAGE_BYTES).rev();
            let end = ends.find(|end| message.is_char_boundary(*end));
            *message = format!("{}...", &message[..end.unwrap_or(0)]);
        }
    }

    /// Starts a result whose column names and types take `overhead_bytes`.
    pub(crate) fn begin(&mut self, overhead_bytes: usize) -> Result<RowsBuilder<'_>, Failure> {
        let mut builder = RowsBuilder {
            space: self,
            rows: 0,
            bytes: 0,
            block_start: 0,
            row_start: 0,
            buffer: Vec::with_capacity(SMALL_RESULT_BYTES),
            spilled: None,
        };
        match builder.space.inline_bytes_left.checked_sub(overhead_bytes) {
            Some(left) => builder.space.inline_bytes_left = left,
            None => {
                let spilled = builder.spilled();
                spilled.overhead_bytes = overhead_bytes as u64;
                if !spilled.file.reserve_memory(spilled.overhead_bytes) {
                    return Err(too_many_results());
                }
            }
        }
        Ok(builder)
    }
}

/// The rows of one statement while they are collected. Dropping it discards them.
pub(crate) struct RowsBuilder<'a> {
    space: &'a mut ResultSpace,
    rows: usize,
    /// The size of all rows, and the offsets of the current block and row within them.
    bytes: usize,
    block_start: usize,
    row_start: usize,
    /// The bytes that are not in the file yet.
    buffer: Vec<u8>,
    spilled: Option<SpilledBlocks>,
}

impl RowsBuilder<'_> {
    /// The number of rows, and their size in bytes.
    pub(crate) const fn size(&self) -> (usize, usize) {
        (self.rows, self.bytes)
    }

    /// Starts a row, which must be followed by exactly `columns` calls of [`Self::push`].
    pub(crate) fn begin_row(&mut self, columns: usize) -> Result<(), Failure> {
        if self.bytes - self.block_start >= BLOCK_BYTES {
            self.end_block()?;
        }
        self.rows += 1;
        self.row_start = self.bytes;
        self.append(columns)
    }

    /// Fails if the current row cannot take another `bytes`.
    pub(crate) fn check(&self, bytes: usize) -> Result<(), Failure> {
        let message = if self.bytes + bytes > self.space.bytes_left {
            "result too large: the rows of one request exceed the limit of this node, \
             --http-max-response; select fewer rows, use a cursor, or raise the limit"
                .to_owned()
        } else if self.bytes + bytes - self.row_start > self.space.row_bytes_max {
            format!(
                "result too large: a row exceeds {} MiB; select long values in parts with \
                 substr(), or raise --memory-limit",
                self.space.row_bytes_max >> 20
            )
        } else {
            return Ok(());
        };
        Err(Failure::new(RESULT_TOO_LARGE, message))
    }

    /// Appends a value to the current row.
    pub(crate) fn push(&mut self, value: ValueRef<'_>) -> Result<(), Failure> {
        self.append(value)
    }

    fn append(&mut self, item: impl bincode::Encode) -> Result<(), Failure> {
        self.bytes += packed_rows::encode(item, self).map_err(|error| unstored(&error))?;
        Ok(())
    }

    /// Completes the result, and deducts it from the request's limits.
    pub(crate) fn finish(mut self) -> Result<PackedRows, Failure> {
        self.check(0)?;
        if self.bytes > self.space.inline_bytes_left || self.spilled.is_some() {
            self.end_block()?;
        }
        self.space.bytes_left -= self.bytes;
        Ok(match self.spilled.take() {
            Some(spilled) => PackedRows::spilled(self.rows, spilled),
            None => {
                self.space.inline_bytes_left -= self.bytes;
                PackedRows::inline(self.rows, std::mem::take(&mut self.buffer))
            }
        })
    }

    fn end_block(&mut self) -> Result<(), Failure> {
        self.flush().map_err(|error| unstored(&error))?;
        let bytes = self.bytes - std::mem::replace(&mut self.block_start, self.bytes);
        let blocks = &mut self.spilled().block_bytes;
        blocks.extend((bytes > 0).then_some(bytes));
        Ok(())
    }

    fn spilled(&mut self) -> &mut SpilledBlocks {
        self.spilled.get_or_insert_with(|| {
            let file = Arc::clone(self.space.file.get_or_insert_default());
            SpilledBlocks {
                start: file.bytes(),
                file,
                block_bytes: VecDeque::new(),
                overhead_bytes: 0,
            }
        })
    }
}

impl Write for RowsBuilder<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.buffer.len() + bytes.len() <= INLINE_BYTES_MAX {
            self.buffer.extend_from_slice(bytes);
        } else {
            // A long value goes from SQLite's memory to the file without another copy.
            self.flush()?;
            let file = &self.spilled().file;
            file.write_at(bytes, file.bytes())?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        let file = Arc::clone(&self.spilled().file);
        file.write_at(&self.buffer, file.bytes())?;
        self.buffer.clear();
        Ok(())
    }
}

impl Drop for RowsBuilder<'_> {
    fn drop(&mut self) {
        if let Some(spilled) = &self.spilled {
            // After a failure, the space is released together with the request's other results.
            drop(spilled.file.truncate(spilled.start));
        }
    }
}

fn unstored(error: &io::Error) -> Failure {
    Failure::new(RESULT_TOO_LARGE, format!("result too large: {error}"))
}

fn too_many_results() -> Failure {
    let message = "result too large: the column names of this request's results do not fit into \
        memory; send fewer statements in one request, or raise --memory-limit";
    Failure::new(RESULT_TOO_LARGE, message)
}

const INLINE_BYTES_MAX: usize = 64 << 10;
/// A block ends with the row that reaches this size. Most rows fit into the rest of the buffer.
const BLOCK_BYTES: usize = 56 << 10;
/// Text has no budget, so every connection must be able to hold the maximum at the same time.
const TEXT_DIVISOR: usize = 128;
const TEXT_BYTES_MAX: usize = 1 << 20;
const SHORT_MESSAGE_BYTES: usize = 256;
/// A row or two, which would otherwise take several allocations as the buffer grows.
const SMALL_RESULT_BYTES: usize = 64;
