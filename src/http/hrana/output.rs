//! A response body whose rows are encoded only as the client reads them.
//!
//! A value takes several times more space in Hrana's JSON than in memory, so a large response is
//! never held in encoded form.

use std::collections::VecDeque;
use std::mem;

use node::{Column, PackedRows, RowPosition};

use crate::encoding::json;
use crate::encoding::response::CHUNK_BYTES;
use crate::hrana::value;

/// A body under construction, and then an iterator over its chunks.
#[derive(Debug, Default)]
pub struct Output {
    parts: VecDeque<Part>,
    /// The text that follows `parts`.
    pub(super) text: Vec<u8>,
}

/// Encoded text, followed by rows that are not encoded yet.
#[derive(Debug)]
struct Part {
    text: Vec<u8>,
    rows: PackedRows,
    next: RowPosition,
    format: RowFormat,
}

/// How rows are delimited.
#[derive(Clone, Copy, Debug)]
pub(super) enum RowFormat {
    /// The elements of a JSON array.
    Elements,
    /// The lines of a cursor.
    Entries,
}

impl Output {
    /// Appends literal JSON, and returns the buffer for the value that follows it.
    pub(super) fn put(&mut self, json: &str) -> &mut Vec<u8> {
        self.text.extend_from_slice(json.as_bytes());
        &mut self.text
    }

    /// Appends a JSON array.
    pub(super) fn array<T>(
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
    pub(super) fn optional(&mut self, json: &str, text: Option<&str>) {
        let out = self.put(json);
        match text {
            Some(text) => json::string(out, text),
            None => out.extend_from_slice(b"null"),
        }
    }

    /// Appends the field `cols`.
    pub(super) fn columns(&mut self, columns: &[Column]) {
        self.put(r#""cols":"#);
        self.array(columns, |out, column| {
            json::string(out.put(r#"{"name":"#), &column.name);
            out.optional(r#","decltype":"#, column.declared_type.as_deref());
            out.put("}");
        });
    }

    /// Appends the fields `affected_row_count` and `last_insert_rowid`, after a comma.
    pub(super) fn changes(&mut self, rows_affected: u64, last_insert_id: Option<i64>) {
        json::unsigned(self.put(r#","affected_row_count":"#), rows_affected);
        let id = last_insert_id.map(|id| id.to_string());
        self.optional(r#","last_insert_rowid":"#, id.as_deref());
    }

    /// Appends rows without encoding them.
    pub(super) fn rows(&mut self, rows: PackedRows, format: RowFormat) {
        if !rows.is_empty() {
            self.parts.push_back(Part {
                text: mem::take(&mut self.text),
                rows,
                next: RowPosition::default(),
                format,
            });
        }
    }

    /// Encodes the whole body.
    #[must_use]
    pub fn into_bytes(mut self) -> Vec<u8> {
        self.encode(usize::MAX)
    }

    /// Removes and encodes the start of the body, until it has at least `bytes_min` bytes.
    fn encode(&mut self, bytes_min: usize) -> Vec<u8> {
        let mut out = Vec::new();
        while let Some(part) = self.parts.front_mut() {
            append(&mut out, &mut part.text);
            let mut row = Vec::new();
            while out.len() < bytes_min && part.rows.read(&mut part.next, &mut row) {
                match part.format {
                    RowFormat::Elements => {
                        value::write_row(&mut out, &row);
                        out.extend((part.next.index() < part.rows.len()).then_some(b','));
                    }
                    RowFormat::Entries => {
                        out.extend_from_slice(br#"{"type":"row","row":"#);
                        value::write_row(&mut out, &row);
                        out.extend_from_slice(b"}\n");
                    }
                }
            }
            if part.next.index() < part.rows.len() {
                part.rows.free_before(part.next);
                return out;
            }
            self.parts.pop_front();
        }
        append(&mut out, &mut self.text);
        out
    }
}

/// Moves `text` to the end of `out`, without copying if `out` is empty.
fn append(out: &mut Vec<u8>, text: &mut Vec<u8>) {
    if out.is_empty() {
        *out = mem::take(text);
    } else {
        out.append(text);
    }
}

impl Iterator for Output {
    type Item = Vec<u8>;

    fn next(&mut self) -> Option<Vec<u8>> {
        Some(self.encode(CHUNK_BYTES)).filter(|chunk| !chunk.is_empty())
    }
}
