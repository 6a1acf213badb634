//! The rows section of a [`Delta`](super::Delta): opaque bytes that describe the changed rows.
//!
//! The section starts with the length of its content, in 4 little-endian bytes. The content follows
//! as it is, or as one Zstandard frame if that is shorter.

use super::delta::{IMAGE_BYTES_MAX, ZSTD_LEVEL};

/// Encodes a section.
///
/// # Panics
///
/// If `content` is longer than [`IMAGE_BYTES_MAX`].
pub(super) fn encode(content: &[u8]) -> Vec<u8> {
    assert!(
        content.len() <= IMAGE_BYTES_MAX,
        "too many rows for one delta"
    );
    let length = u32::try_from(content.len()).expect("checked above");
    let compressed = (content.len() >= COMPRESSED_BYTES_MIN)
        .then(|| zstd::bulk::compress(content, ZSTD_LEVEL).ok())
        .flatten()
        .filter(|compressed| compressed.len() < content.len());
    [
        &length.to_le_bytes(),
        compressed.as_deref().unwrap_or(content),
    ]
    .concat()
}

/// Returns the length of the content, or `None` if the section is invalid.
pub(super) fn content_bytes(section: &[u8]) -> Option<usize> {
    let (length, stored) = section.split_first_chunk()?;
    let length = u32::from_le_bytes(*length) as usize;
    (stored.len() <= length && length <= IMAGE_BYTES_MAX).then_some(length)
}

/// Returns the content, or `None` if the section is invalid.
pub(super) fn decode(section: &[u8]) -> Option<Vec<u8>> {
    let length = content_bytes(section)?;
    let stored = &section[size_of::<u32>()..];
    if stored.len() == length {
        return Some(stored.to_vec());
    }
    let content = zstd::bulk::decompress(stored, length).ok()?;
    (content.len() == length).then_some(content)
}

/// Below this size, creating a compressor takes longer than the saved bytes are worth.
const COMPRESSED_BYTES_MIN: usize = 16 << 10;
