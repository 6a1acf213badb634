//! Detects a truncated backup by its content. A proxy can turn a broken upstream connection into a
//! response that ends normally, so HTTP framing is not sufficient.

use std::io::{self, BufRead as _, BufReader, Read};

use flate2::read::MultiGzDecoder;

/// Reads a backup in any form to its end, and fails unless it is complete.
pub(crate) fn check(mut backup: impl Read) -> io::Result<()> {
    let mut head = Vec::new();
    backup.by_ref().take(HEAD_BYTES).read_to_end(&mut head)?;
    let mut all = BufReader::with_capacity(BUFFER_BYTES, head.as_slice().chain(backup));
    let is_complete = if head.starts_with(b"\x1f\x8b") {
        // The decoder verifies the length and checksum in the trailer.
        io::copy(&mut MultiGzDecoder::new(all), &mut io::sink())? > 0
    } else if head.starts_with(b"SQLite format 3\0") {
        let bytes = io::copy(&mut all, &mut io::sink())?;
        database_bytes(&head).is_some_and(|expected| bytes >= expected)
    } else {
        let mut tail = Vec::new();
        while let chunk @ [_, ..] = all.fill_buf()? {
            let length = chunk.len();
            tail.drain(..tail.len().saturating_sub(DUMP_END.len()));
            tail.extend_from_slice(chunk);
            all.consume(length);
        }
        tail.ends_with(DUMP_END)
    };
    is_complete
        .then_some(())
        .ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
}

/// The file size according to the SQLite header.
fn database_bytes(header: &[u8]) -> Option<u64> {
    let page_bytes = match u16::from_be_bytes(*header.get(16..)?.first_chunk()?) {
        1 => 65536,
        bytes => u64::from(bytes),
    };
    let pages = u32::from_be_bytes(*header.get(28..)?.first_chunk()?);
    Some(page_bytes * u64::from(pages))
}

const HEAD_BYTES: u64 = 32;
const BUFFER_BYTES: usize = 256 << 10;
const DUMP_END: &[u8] = b";\nCOMMIT;\n";
