//! A response body whose rows and long values are encoded only as the client reads them.
//!
//! JSON can take several times more space than the values do, so a large response is never held in
//! encoded form.

use std::collections::VecDeque;
use std::{io, mem};

use wallaby_sql::{PackedRows, decode_row};

use crate::encoding::json::{self, Indenter};
use crate::encoding::rows::{ByteEncoding, CHUNK_BYTES, RowFormat, RowProgress};

/// A body under construction, and then an iterator over its chunks. The iterator fails if spilled
/// rows cannot be read.
#[derive(Default)]
pub struct Output {
    parts: VecDeque<Part>,
    /// The text that follows `parts`.
    pub(crate) text: Vec<u8>,
    indenter: Option<Indenter>,
}

/// Content that is not encoded yet.
enum Part {
    Bytes {
        bytes: Vec<u8>,
        encoding: ByteEncoding,
        offset: usize,
    },
    Rows(Box<RowEncoder>),
}

struct RowEncoder {
    rows: PackedRows,
    format: Box<dyn RowFormat>,
    /// The current block, and the offset of the current row in it.
    block: Vec<u8>,
    offset: usize,
    progress: RowProgress,
}

impl Output {
    /// Makes the chunks indented JSON.
    pub(crate) fn indent(&mut self) {
        self.indenter = Some(Indenter::default());
    }

    /// Appends literal JSON, and returns the buffer for the value that follows it.
    pub(crate) fn put(&mut self, json: &str) -> &mut Vec<u8> {
        self.text.extend_from_slice(json.as_bytes());
        &mut self.text
    }

    /// Appends a JSON array.
    pub(crate) fn array<T>(
        &mut self,
        items: impl IntoIterator<Item = T>,
        mut write: impl FnMut(&mut Self, T),
    ) {
        self.put("[");
        for (position, item) in items.into_iter().enumerate() {
            if position > 0 {
                self.put(",");
            }
            write(self, item);
        }
        self.put("]");
    }

    /// Appends literal JSON, and then a string or `null`.
    pub(crate) fn optional(&mut self, json: &str, text: Option<&str>) {
        let out = self.put(json);
        match text {
            Some(text) => json::string(out, text),
            None => out.extend_from_slice(b"null"),
        }
    }

    /// Appends a JSON string with these bytes.
    pub(crate) fn string(&mut self, bytes: Vec<u8>, encoding: ByteEncoding) {
        let mut offset = 0;
        self.put("\"");
        if !self.parts.is_empty() || !encoding.write(&mut self.text, &bytes, &mut offset) {
            self.defer(Part::Bytes {
                bytes,
                encoding,
                offset,
            });
        }
        self.put("\"");
    }

    /// Appends rows. Spilled ones are kept even if there are none, because their file is charged
    /// for the column names.
    pub(crate) fn rows(&mut self, rows: PackedRows, format: impl RowFormat + 'static) {
        if rows.is_empty() && !rows.is_spilled() {
            return;
        }
        let is_small = self.parts.is_empty() && !rows.is_spilled();
        let mut encoder = RowEncoder {
            rows,
            format: Box::new(format),
            block: Vec::new(),
            offset: 0,
            progress: RowProgress::default(),
        };
        // A failure repeats when the part is encoded.
        if !(is_small && encoder.encode(&mut self.text).unwrap_or(false)) {
            self.defer(Part::Rows(Box::new(encoder)));
        }
    }

    fn defer(&mut self, part: Part) {
        self.end_text();
        self.parts.push_back(part);
    }

    fn end_text(&mut self) {
        if !self.text.is_empty() {
            self.parts.push_back(Part::Bytes {
                bytes: mem::take(&mut self.text),
                encoding: ByteEncoding::Verbatim,
                offset: 0,
            });
        }
    }

    /// Whether the whole body is about one chunk or less, and is encoded already.
    pub(crate) fn is_small(&self) -> bool {
        self.parts.is_empty() && self.text.len() < CHUNK_BYTES
    }

    /// Whether the next chunk is the whole body, and takes no more memory than it does now.
    pub(crate) fn is_encoded(&self) -> bool {
        self.is_small() || (self.parts.is_empty() && self.indenter.is_none())
    }

    /// Whether the next chunk may have to be read from disk.
    pub(crate) fn needs_disk(&self) -> bool {
        let is_on_disk =
            |part: &Part| matches!(part, Part::Rows(part) if !part.rows.is_in_memory());
        // Encoding stops before rows on disk, unless only text precedes them.
        self.parts.iter().take(2).any(is_on_disk)
    }

    /// The most memory that the body takes while it is sent, apart from one chunk and from spill
    /// files.
    pub(crate) fn memory_bytes(&self) -> usize {
        let mut held = self.text.capacity();
        let mut block_max = 0;
        for part in &self.parts {
            match part {
                Part::Bytes { bytes, .. } => held += bytes.capacity(),
                Part::Rows(part) if part.rows.is_spilled() => {
                    block_max = block_max.max(part.rows.block_bytes_max());
                }
                Part::Rows(part) => held += part.block.len() + part.rows.block_bytes_max(),
            }
        }
        held + block_max
    }

    /// Encodes the whole body.
    ///
    /// # Errors
    /// Spilled rows cannot be read.
    pub fn into_bytes(mut self) -> io::Result<Vec<u8>> {
        let mut bytes = self.next().transpose()?.unwrap_or_default();
        for chunk in self {
            bytes.append(&mut chunk?);
        }
        Ok(bytes)
    }

    /// Removes and encodes the start of the body.
    fn encode(&mut self) -> io::Result<Vec<u8>> {
        if self.is_encoded() {
            return Ok(mem::take(&mut self.text));
        }
        self.end_text();
        let may_use_disk = self.needs_disk();
        let mut out = Vec::with_capacity(CHUNK_BYTES + CHUNK_BYTES / 4);
        while let Some(part) = self.parts.front_mut() {
            let is_complete = match part {
                Part::Bytes {
                    bytes,
                    encoding,
                    offset,
                } => encoding.write(&mut out, bytes, offset),
                Part::Rows(part) if out.is_empty() || may_use_disk || part.rows.is_in_memory() => {
                    part.encode(&mut out)?
                }
                Part::Rows(_) => false,
            };
            if !is_complete {
                break;
            }
            self.parts.pop_front();
        }
        Ok(out)
    }
}

impl Iterator for Output {
    type Item = io::Result<Vec<u8>>;

    fn next(&mut self) -> Option<io::Result<Vec<u8>>> {
        match (self.encode(), &mut self.indenter) {
            (Ok(chunk), _) if chunk.is_empty() => None,
            (Ok(chunk), Some(indenter)) => Some(Ok(indenter.indent(&chunk))),
            (chunk, _) => Some(chunk),
        }
    }
}

impl RowEncoder {
    /// Appends rows until `out` is a full chunk. Returns whether all rows are written.
    fn encode(&mut self, out: &mut Vec<u8>) -> io::Result<bool> {
        loop {
            let mut rest = &self.block[self.offset..];
            let mut row = Vec::new();
            while !rest.is_empty() {
                decode_row(&mut rest, &mut row)?;
                if !self.progress.write(out, self.format.as_ref(), &row) {
                    return Ok(false);
                }
                self.offset = self.block.len() - rest.len();
            }
            self.block = Vec::new();
            self.offset = 0;
            match self.rows.take_block()? {
                Some(block) => self.block = block,
                None => return Ok(true),
            }
        }
    }
}
