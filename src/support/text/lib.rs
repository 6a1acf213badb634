//! Reads the text files that operators write: users, keys, certificates, settings and SQL.
//!
//! A file is UTF-8, or UTF-16 with a byte order mark. The mark is dropped, and a byte that does not
//! belong to the encoding is an error.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, ErrorKind, Read};
use std::path::Path;

use bytesize::ByteSize;
use encoding_rs::{Decoder, DecoderResult, Encoding, UTF_8};

/// Why a file is not text. It is the cause of an [`ErrorKind::InvalidData`].
#[derive(Debug, thiserror::Error)]
pub enum TextError {
    /// The file has another encoding, or is binary.
    #[error("the file is neither UTF-8 nor UTF-16 with a byte order mark; save it as UTF-8")]
    Encoding,
    /// The file is longer than this many bytes.
    #[error("the file is larger than {:.0}", ByteSize(*.0))]
    TooLarge(u64),
}

impl From<TextError> for io::Error {
    fn from(error: TextError) -> Self {
        Self::new(ErrorKind::InvalidData, error)
    }
}

/// Reads a whole file.
///
/// # Errors
///
/// The file cannot be read, or has a [`TextError`].
pub fn read(path: impl AsRef<Path>) -> io::Result<String> {
    read_limited(File::open(path)?, FILE_BYTES_MAX)
}

/// Reads all of `source`, which may have `bytes_max` as UTF-8.
///
/// # Errors
///
/// As [`read`].
pub fn read_limited(source: impl Read, bytes_max: u64) -> io::Result<String> {
    let mut bytes = Vec::new();
    let mut limited = TextReader::new(source).take(bytes_max + 1);
    if limited.read_to_end(&mut bytes)? as u64 > bytes_max {
        return Err(TextError::TooLarge(bytes_max).into());
    }
    // UTF-16 without its mark is also valid UTF-8.
    let text = String::from_utf8(bytes).ok();
    Ok(text
        .filter(|text| !text.contains('\0'))
        .ok_or(TextError::Encoding)?)
}

/// Whether this names an encoding, as `latin1` or `windows-1252` do.
#[must_use]
pub fn is_encoding(label: &str) -> bool {
    Encoding::for_label_no_replacement(label.as_bytes()).is_some()
}

/// Reads text of any length as UTF-8. It returns all that precedes an invalid byte, and then fails.
pub struct TextReader<R> {
    source: BufReader<R>,
    /// `None` after the end of the source, or an invalid byte.
    decoder: Option<Decoder>,
    is_malformed: bool,
    decoded: io::Cursor<Vec<u8>>,
}

impl<R: Read> TextReader<R> {
    /// Creates a reader, without reading.
    pub fn new(source: R) -> Self {
        Self::with_encoding(source, UTF_8.name())
    }

    /// The same for a label that [`is_encoding`] accepts. A byte order mark overrides it.
    pub fn with_encoding(source: R, label: &str) -> Self {
        let encoding = Encoding::for_label_no_replacement(label.as_bytes());
        Self {
            source: BufReader::with_capacity(BUFFER_BYTES, source),
            decoder: encoding.map(Encoding::new_decoder),
            is_malformed: encoding.is_none(),
            decoded: io::Cursor::default(),
        }
    }
}

impl<R: Read> Read for TextReader<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while self.decoded.fill_buf()?.is_empty() {
            let Some(decoder) = &mut self.decoder else {
                let error = self.is_malformed.then_some(TextError::Encoding);
                return error.map_or(Ok(0), |error| Err(error.into()));
            };
            let input = self.source.fill_buf()?;
            let is_last = input.is_empty();
            self.decoded.set_position(0);
            let output = self.decoded.get_mut();
            let needed = decoder.max_utf8_buffer_length_without_replacement(input.len());
            output.resize(needed.expect("the input is at most one buffer long"), 0);
            let (result, read, written) =
                decoder.decode_to_utf8_without_replacement(input, output, is_last);
            output.truncate(written);
            self.source.consume(read);
            self.is_malformed = matches!(result, DecoderResult::Malformed(..));
            if is_last || self.is_malformed {
                self.decoder = None;
            }
        }
        self.decoded.read(into)
    }
}

/// Far more than any file of settings or certificates has.
const FILE_BYTES_MAX: u64 = 64 << 20;
const BUFFER_BYTES: usize = 256 << 10;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encodings_with_a_mark_give_the_same_text() {
        let text = "a\u{e9}\u{1f600}\r\n".repeat(BUFFER_BYTES / 7);
        let marked = format!("\u{feff}{text}");
        let little = Vec::from_iter(marked.encode_utf16().flat_map(u16::to_le_bytes));
        let big = Vec::from_iter(marked.encode_utf16().flat_map(u16::to_be_bytes));
        for bytes in [text.as_bytes(), marked.as_bytes(), &little, &big] {
            assert!(read_limited(bytes, 1 << 20).unwrap() == text);
        }
    }

    #[test]
    fn no_byte_is_replaced() {
        for bytes in [&b"a\xe9b"[..], b"a\xc3", b"a\0b\0", b"\xff\xfea\0\0\xd8"] {
            let error = read_limited(bytes, 100).unwrap_err().to_string();
            assert!(error.contains("save it as UTF-8"), "{bytes:?}: {error}");
        }
    }
}
