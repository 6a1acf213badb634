//! Page patches: byte-level differences between two versions of a page.
//!
//! Most transactions change only a few bytes per page, so a patch is about as small as the SQL that
//! caused it. Unlike a full page image, a patch is valid only for the exact version that it was
//! computed from. The caller must supply that version and verify the result with a hash. For this
//! reason, redo after a crash starts from exactly the state in the checkpoint record (see
//! `pages::overlay`).
//!
//! A block holds the patches of up to [`PAGES_MAX`] pages, so that compression can exploit
//! redundancy between pages, such as keys that a table shares with its index. Larger blocks would
//! make the search for matches too expensive.
//!
//! | Bytes | Field | Meaning |
//! |---|---|---|
//! | 1 | form | 0: plain; 1: one Zstandard frame (RFC 8878) without its magic number, with |
//! | | | the concatenated old pages as its prefix |
//! | the rest | patches | the patch of each page in order, in the given form |
//!
//! The patch of one page is a count followed by that many runs. All numbers are LEB128 varints in
//! their shortest encoding (7 bits per byte, least significant first, bit 7 set if more follow).
//!
//! | Field | Meaning |
//! |---|---|
//! | runs | number of runs; the remaining fields repeat for each run |
//! | skip | unchanged bytes since the end of the previous run or the start of the page |
//! | length | twice the run's length (never zero), plus 1 for a moved run |
//! | bytes | literal run only: the new bytes |
//! | distance | moved run only: twice the distance to its old offset, plus 1 if that is lower |

use zstd::zstd_safe::{CCtx, CParameter, DCtx};

use super::leb128::{self, VarintError};

/// The maximum number of pages in one patch block.
pub const PAGES_MAX: usize = 64;

/// Why a patch block cannot be applied.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub enum PatchError {
    /// The block has no bytes.
    #[error("empty patch block")]
    Empty,
    /// The first byte names neither the plain nor the compressed form.
    #[error("unknown patch block form")]
    UnknownForm,
    /// The Zstandard frame is invalid, or larger than any patch for these pages.
    #[error("cannot decompress the patch block")]
    Decompression,
    /// A run count, skip, length or distance is malformed.
    #[error("invalid patch: {0}")]
    Varint(#[from] VarintError),
    /// A run is empty or extends past the end of the page.
    #[error("patch run is empty or outside the page")]
    RunOutOfBounds,
    /// The block ends inside the literal bytes of a run.
    #[error("truncated patch run")]
    TruncatedRun,
    /// The source of a moved run is outside the old page.
    #[error("patch moves bytes from outside the page")]
    MoveOutOfBounds,
    /// The block continues after the patch for the last page.
    #[error("trailing bytes after the last patch")]
    TrailingBytes,
}

/// Encodes a patch block from pairs of old and new page images.
///
/// # Panics
///
/// If there are no pages or more than [`PAGES_MAX`], or the images of a pair differ in size.
#[must_use]
pub fn encode(pages: &[(&[u8], &[u8])]) -> Vec<u8> {
    assert!(
        (1..=PAGES_MAX).contains(&pages.len()),
        "a patch block needs 1 to 64 pages"
    );
    let plain = patches(pages);
    if plain.len() <= pages.len() * SMALL_BYTES_MAX {
        return plain;
    }
    let old_pages = prefix(pages.iter().map(|(old, _)| *old));
    match compress(&plain, &old_pages) {
        Some(compressed) if compressed.len() < plain.len() => compressed,
        _ => plain,
    }
}

/// Returns whether a page's patch is too small to be worth compressing.
///
/// Put such pages in separate blocks. Pages with large changes often hold cells that moved between
/// them, so they compress best together.
///
/// # Panics
///
/// If the images differ in size.
#[must_use]
pub fn is_small(old: &[u8], new: &[u8]) -> bool {
    is_smaller_than(old, new, SMALL_BYTES_MAX)
}

/// Returns whether a page's patch has fewer than about `bytes_max` bytes. The comparison stops as
/// soon as that size is reached.
///
/// # Panics
///
/// If the images differ in size.
#[must_use]
pub fn is_smaller_than(old: &[u8], new: &[u8], bytes_max: usize) -> bool {
    assert_eq!(old.len(), new.len(), "images must have the same size");
    let mut bytes = 0;
    runs(old, new).all(|run| {
        let literal_bytes = if run.distance == 0 {
            run.end - run.begin
        } else {
            0
        };
        bytes += RUN_OVERHEAD_BYTES + literal_bytes;
        bytes < bytes_max
    })
}

/// Encodes an uncompressed block.
fn patches(pages: &[(&[u8], &[u8])]) -> Vec<u8> {
    let mut patches = vec![FORM_PLAIN];
    for (old, new) in pages {
        assert_eq!(old.len(), new.len(), "images must have the same size");
        encode_page(old, new, &mut patches);
    }
    patches
}

/// Applies a patch block to the old page images in place. After an error, the content of `pages` is
/// unspecified.
///
/// # Errors
///
/// Returns a [`PatchError`] if `stored` is not a valid block for this number and size of pages.
pub fn apply(pages: &mut [Vec<u8>], stored: &[u8]) -> Result<(), PatchError> {
    let (form, rest) = stored.split_first().ok_or(PatchError::Empty)?;
    let decompressed;
    let mut patches = match *form {
        FORM_PLAIN => rest,
        FORM_ZSTD => {
            decompressed = decompress(rest, pages).ok_or(PatchError::Decompression)?;
            &decompressed[..]
        }
        _ => return Err(PatchError::UnknownForm),
    };
    for page in pages {
        apply_page(page, &mut patches)?;
    }
    if patches.is_empty() {
        Ok(())
    } else {
        Err(PatchError::TrailingBytes)
    }
}

/// A changed byte range: either literal bytes, or bytes moved from elsewhere in the old page.
struct Run {
    begin: usize,
    end: usize,
    /// For a moved run, the old offset minus the new offset. Zero for a literal run.
    distance: isize,
}

fn encode_page(old: &[u8], new: &[u8], patches: &mut Vec<u8>) {
    let runs: Vec<Run> = runs(old, new).collect();
    put(patches, runs.len());
    let mut at = 0;
    for Run {
        begin,
        end,
        distance,
    } in runs
    {
        let length = (end - begin) * 2;
        put(patches, begin - at);
        if distance == 0 {
            put(patches, length);
            patches.extend_from_slice(&new[begin..end]);
        } else {
            put(patches, length + 1);
            put(
                patches,
                distance.unsigned_abs() * 2 + usize::from(distance < 0),
            );
        }
        at = end;
    }
}

/// Finds the ranges in which two versions differ.
fn runs<'a>(old: &'a [u8], new: &'a [u8]) -> impl Iterator<Item = Run> + 'a {
    let is_new = is_zeroed(old);
    let moved_at = move |at| (!is_new).then(|| moved(old, new, at)).flatten();
    let mut at = 0;
    std::iter::from_fn(move || {
        let begin = at + equal_prefix(&old[at..], &new[at..]);
        if begin == new.len() {
            return None;
        }
        let run = moved_at(begin).unwrap_or_else(|| Run {
            begin,
            end: literal_end(old, new, begin, |at| moved_at(at).is_some()),
            distance: 0,
        });
        at = run.end;
        Some(run)
    })
}

/// Returns the end of the literal run that starts at `begin`. The run continues across fewer than
/// `GAP_MIN` equal bytes, because each run has encoding overhead.
fn literal_end(old: &[u8], new: &[u8], begin: usize, is_move: impl Fn(usize) -> bool) -> usize {
    let mut end = begin + 1;
    loop {
        if end - begin >= LONG_LITERAL_BYTES {
            // Testing every byte of a rewritten page for a move would dominate the commit.
            end += differing_words(&old[end..], &new[end..]);
        }
        let mut gap = end..new.len().min(end + GAP_MIN);
        match gap.find(|at| old[*at] != new[*at]) {
            Some(next) if !is_move(next) => end = next + 1,
            _ => return end,
        }
    }
}

/// Returns the length of the common prefix.
fn equal_prefix(a: &[u8], b: &[u8]) -> usize {
    let blocks = a.as_chunks::<COMPARE_BYTES>().0.iter().zip(b.as_chunks().0);
    let equal = blocks.take_while(|(a, b)| a == b).count() * COMPARE_BYTES;
    let rest = a[equal..].iter().zip(&b[equal..]);
    equal + rest.take_while(|(a, b)| a == b).count()
}

/// Returns the length of the prefix in which every 8-byte word differs, up to its last difference.
fn differing_words(a: &[u8], b: &[u8]) -> usize {
    let words = a.as_chunks::<8>().0.iter().zip(b.as_chunks().0);
    let length = words.take_while(|(a, b)| a != b).count() * 8;
    let last = (0..length).rfind(|at| a[*at] != b[*at]);
    last.map_or(0, |last| last + 1)
}

/// Detects a moved run at `begin`. Inserting or deleting a cell shifts the following cell
/// pointers by two bytes (SQLite's file format, section 1.6).
fn moved(old: &[u8], new: &[u8], begin: usize) -> Option<Run> {
    let first = new.get(begin..begin + MOVE_MIN)?;
    let window = begin.saturating_sub(MOVE_MAX)..begin + MOVE_MIN + MOVE_MAX;
    let is_free = old.get(window).is_some_and(is_zeroed);
    // New cells are written into zeroed free space, which cannot be the source of this data.
    if is_free && !is_zeroed(first) {
        return None;
    }
    for distance in MOVES {
        let Some(from) = begin.checked_add_signed(distance) else {
            continue;
        };
        if old.get(from..from + MOVE_MIN) == Some(first) {
            let end = begin + equal_prefix(&old[from..], &new[begin..]);
            return Some(Run {
                begin,
                end,
                distance,
            });
        }
    }
    None
}

fn is_zeroed(bytes: &[u8]) -> bool {
    let is_zero = |chunk: &[u8]| chunk.iter().fold(0, |all, byte| all | byte) == 0;
    bytes.chunks(COMPARE_BYTES).all(is_zero)
}

fn apply_page(page: &mut [u8], patches: &mut &[u8]) -> Result<(), PatchError> {
    let count = take(patches)?;
    let old = if count > 0 { page.to_vec() } else { Vec::new() };
    let mut at = 0;
    for _ in 0..count {
        let begin = take(patches)?.saturating_add(at);
        let length_and_flag = take(patches)?;
        let length = length_and_flag / 2;
        let location = page.get_mut(begin..begin.saturating_add(length));
        let location = location.filter(|location| !location.is_empty());
        let location = location.ok_or(PatchError::RunOutOfBounds)?;
        if length_and_flag % 2 == 0 {
            let (bytes, rest) = patches
                .split_at_checked(length)
                .ok_or(PatchError::TruncatedRun)?;
            location.copy_from_slice(bytes);
            *patches = rest;
        } else {
            let distance = take(patches)?;
            let from = if distance % 2 == 0 {
                begin.checked_add(distance / 2)
            } else {
                begin.checked_sub(distance / 2)
            };
            let moved = from.and_then(|from| old.get(from..from.saturating_add(length)));
            location.copy_from_slice(moved.ok_or(PatchError::MoveOutOfBounds)?);
        }
        at = begin + length;
    }
    Ok(())
}

fn put(bytes: &mut Vec<u8>, number: usize) {
    leb128::put(
        bytes,
        u32::try_from(number).expect("value is bounded by the page size"),
    );
}

/// Reads a varint. Three bytes are enough for any value in a patch.
fn take(bytes: &mut &[u8]) -> Result<usize, PatchError> {
    let number = leb128::take(bytes, 3)?;
    Ok(number as usize)
}

fn prefix<'a>(pages: impl Iterator<Item = &'a [u8]>) -> Vec<u8> {
    let mut prefix = Vec::new();
    pages.for_each(|page| prefix.extend_from_slice(page));
    prefix
}

/// Compresses a plain block. Returns `None` if the result would be larger.
fn compress(plain: &[u8], old_pages: &[u8]) -> Option<Vec<u8>> {
    let patches = &plain[1..];
    let mut compressed = vec![0; patches.len() + MAGIC.len()];
    let mut context = CCtx::create();
    let level = CParameter::CompressionLevel(LEVEL);
    context.set_parameter(level).ok()?;
    context.ref_prefix(old_pages).ok()?;
    // This also fails for incompressible input, which overflows the output buffer.
    let length = context.compress2(&mut compressed[..], patches).ok()?;
    compressed.truncate(length);
    compressed.drain(..MAGIC.len() - 1);
    compressed[0] = FORM_ZSTD;
    Some(compressed)
}

/// Returns `None` if the frame is invalid or its output exceeds `bytes_max` for these pages.
fn decompress(stored: &[u8], pages: &[Vec<u8>]) -> Option<Vec<u8>> {
    let old_pages = prefix(pages.iter().map(Vec::as_slice));
    let frame = [&MAGIC, stored].concat();
    let mut patches = vec![0; bytes_max(&old_pages, pages.len())];
    let mut context = DCtx::create();
    context.ref_prefix(&old_pages).ok()?;
    let length = context.decompress(&mut patches[..], &frame).ok()?;
    patches.truncate(length);
    Some(patches)
}

/// An upper bound on the size of a plain block. A run has at most six bytes of overhead, and
/// consecutive literal runs are separated by bytes that are not stored.
fn bytes_max(old_pages: &[u8], pages: usize) -> usize {
    old_pages.len() * 2 + pages * 16
}

const FORM_PLAIN: u8 = 0;
const FORM_ZSTD: u8 = 1;
/// The Zstandard frame magic number.
const MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];
/// Patches below this size per page barely compress, and encode twenty times faster without
/// compression.
const SMALL_BYTES_MAX: usize = 128;
/// The smallest gap that separates two literal runs. Shorter gaps are cheaper to store as literals.
const GAP_MIN: usize = 3;
/// The typical size of a run's skip and length.
const RUN_OVERHEAD_BYTES: usize = 3;
/// A literal run of this length is cell content and not a few cell pointers.
const LONG_LITERAL_BYTES: usize = 32;
/// Equal bytes are skipped in blocks of this size, which compile to vector instructions.
const COMPARE_BYTES: usize = 32;
/// The minimum length of a moved run. Shorter runs cost about as much as their literal bytes.
const MOVE_MIN: usize = 8;
/// The candidate shifts of cell pointers in bytes, most likely first.
const MOVES: [isize; 8] = [-2, 2, -4, 4, -6, 6, -8, 8];
const MOVE_MAX: usize = 8;
const LEVEL: i32 = 1;
