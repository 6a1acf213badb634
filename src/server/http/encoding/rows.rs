//! Writes result rows as JSON, and can pause at any point, also within a long value.

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};

use wallaby_sql::ValueRef;

use crate::encoding::json;

/// Writing pauses once a buffer has this size: small enough to encode without delaying other
/// tasks, and about the size of one socket write.
pub(crate) const CHUNK_BYTES: usize = 64 << 10;
/// The input between two checks of a buffer's size. Base64 needs a multiple of three.
const PIECE_BYTES: usize = 3 << 10;

/// How an API writes rows.
pub(crate) trait RowFormat: Send {
    /// The text between two rows, before each row, and after each row.
    fn delimiters(&self) -> [&'static str; 3];

    /// The number of fields that a row with this many values has.
    fn fields(&self, values: usize) -> usize {
        values
    }

    /// Writes the name of a field, if fields have names.
    fn write_name(&self, _out: &mut Vec<u8>, _field: usize) {}

    /// Whether a BLOB in this field is written as a string if it is valid UTF-8.
    fn is_textual(&self, _field: usize) -> bool {
        false
    }

    /// Writes the value of a field, or returns it if it can be long.
    fn write_value<'a>(
        &self,
        out: &mut Vec<u8>,
        field: usize,
        row: &[ValueRef<'a>],
    ) -> Option<LongValue<'a>>;
}

/// A text or BLOB, with the JSON around its encoded bytes.
pub(crate) struct LongValue<'a> {
    pub(crate) before: &'static str,
    pub(crate) bytes: &'a [u8],
    pub(crate) encoding: ByteEncoding,
    pub(crate) after: &'static str,
}

/// How the bytes of a value are written.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum ByteEncoding {
    /// As the content of a JSON string; see [`json::text`].
    Text,
    Base64,
    UnpaddedBase64,
    /// As the elements of an array of integers.
    Integers,
    /// Unchanged, because they are JSON.
    Verbatim,
}

impl ByteEncoding {
    /// Appends the bytes from `offset` on until `out` is a full chunk, and advances `offset`.
    /// Returns whether all bytes are written.
    pub(crate) fn write(self, out: &mut Vec<u8>, bytes: &[u8], offset: &mut usize) -> bool {
        while *offset < bytes.len() && out.len() < CHUNK_BYTES {
            let piece = self.first_piece(&bytes[*offset..]);
            match self {
                Self::Text => json::text_content(out, piece),
                Self::Base64 => base64(out, piece, &STANDARD),
                Self::UnpaddedBase64 => base64(out, piece, &STANDARD_NO_PAD),
                Self::Integers => {
                    for (position, byte) in (*offset..).zip(piece) {
                        out.extend((position > 0).then_some(b','));
                        json::integer(out, i64::from(*byte));
                    }
                }
                Self::Verbatim => out.extend_from_slice(piece),
            }
            *offset += piece.len();
        }
        *offset == bytes.len()
    }

    /// A prefix that can be encoded by itself. Text is not divided within a character.
    fn first_piece(self, bytes: &[u8]) -> &[u8] {
        if bytes.len() <= PIECE_BYTES {
            return bytes;
        }
        let is_boundary = |end: &usize| self != Self::Text || bytes[*end] & 0xc0 != 0x80;
        // A character has at most three continuation bytes, so a fourth belongs to none.
        let end = (PIECE_BYTES - 3..=PIECE_BYTES).rev().find(is_boundary);
        &bytes[..end.unwrap_or(PIECE_BYTES)]
    }
}

fn base64(out: &mut Vec<u8>, bytes: &[u8], engine: &impl Engine) {
    let start = out.len();
    out.resize(start + bytes.len().div_ceil(3) * 4, 0);
    let written = engine.encode_slice(bytes, &mut out[start..]);
    out.truncate(start + written.expect("four bytes were reserved for every three"));
}

/// How far the rows of a result are written.
#[derive(Default)]
pub(crate) struct RowProgress {
    has_written_row: bool,
    /// The next field of a row that has been begun.
    field: Option<usize>,
    /// The offset in the field's value, if that has been begun.
    offset: Option<usize>,
    /// Whether that value is a BLOB that is written as a string. It is checked only once.
    is_textual_blob: bool,
}

impl RowProgress {
    /// Appends the rest of a row until `out` is a full chunk. Returns whether the row is complete;
    /// otherwise the next call must pass the same row.
    pub(crate) fn write(
        &mut self,
        out: &mut Vec<u8>,
        format: &dyn RowFormat,
        row: &[ValueRef<'_>],
    ) -> bool {
        let [between, before, after] = format.delimiters();
        let first = self.field.take().unwrap_or_else(|| {
            if self.has_written_row {
                out.extend_from_slice(between.as_bytes());
            }
            out.extend_from_slice(before.as_bytes());
            0
        });
        for field in first..format.fields(row.len()) {
            if out.len() >= CHUNK_BYTES || !self.write_field(out, format, field, row) {
                self.field = Some(field);
                return false;
            }
        }
        out.extend_from_slice(after.as_bytes());
        self.has_written_row = true;
        true
    }

    fn write_field(
        &mut self,
        out: &mut Vec<u8>,
        format: &dyn RowFormat,
        field: usize,
        row: &[ValueRef<'_>],
    ) -> bool {
        if self.offset.is_none() {
            out.extend((field > 0).then_some(b','));
            format.write_name(out, field);
        }
        let Some(mut value) = format.write_value(out, field, row) else {
            return true;
        };
        if self.offset.is_none() {
            self.is_textual_blob = value.encoding != ByteEncoding::Text
                && format.is_textual(field)
                && str::from_utf8(value.bytes).is_ok();
        }
        if self.is_textual_blob {
            (value.before, value.encoding, value.after) = ("\"", ByteEncoding::Text, "\"");
        }
        let mut offset = self.offset.take().unwrap_or_else(|| {
            out.extend_from_slice(value.before.as_bytes());
            0
        });
        if !value.encoding.write(out, value.bytes, &mut offset) {
            self.offset = Some(offset);
            return false;
        }
        out.extend_from_slice(value.after.as_bytes());
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_the_same_wherever_it_is_divided() {
        let samples: [&[u8]; 5] = [
            "\u{2028}\u{e9}\u{1f600}".as_bytes(),
            b"\x80\x80\x80\x80\x80",
            b"\xf0\x9f\x98\x80\x80\x80",
            b"\xf0\x9f\x98a",
            b"\xe2\x80",
        ];
        for (sample, shift) in samples
            .iter()
            .flat_map(|sample| (0..12).map(move |n| (sample, n)))
        {
            let text = [&vec![b'a'; PIECE_BYTES - shift][..], sample, b"tail"].concat();
            let mut whole = Vec::new();
            let mut divided = Vec::new();
            json::text_content(&mut whole, &text);
            assert!(ByteEncoding::Text.write(&mut divided, &text, &mut 0));
            assert!(divided == whole, "{sample:?} at {shift}");
        }
    }
}
