//! The `extract` command: reconstructs the database as of a log index or WAL frame.
//!
//! For a log index, the pages of all transactions up to that entry are written over a copy of the
//! main file, replacing any newer versions. The result is verified against the database hash that
//! the log or the checkpoint record stores for that state.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;

use wallaby_wal::{DatabaseHash, PageCount, PageHash, PageNumber, PageSize};

use super::directory::Directory;
use super::error::{CommandResult, InspectError, UnreachableReason, abbreviated_list};
use super::history::{State, walk};
use super::image::Image;
use super::log::Log;
use super::output::{Printer, Row, hex128};
use crate::pages::Pages as _;

/// A database state to reconstruct, with the hash that verifies it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Target {
    pub(super) index: u64,
    pub(super) page_size: PageSize,
    pub(super) page_count: PageCount,
    pub(super) hash: DatabaseHash,
    /// The entry that produced this state, if it is still in the log.
    pub(super) entry: Option<u64>,
}

impl Target {
    /// Determines the state of the database at `index`.
    pub(super) fn at(directory: &Directory, index: u64) -> Result<Self, InspectError> {
        let base = directory.base(index);
        let range = directory.log.as_ref().and_then(Log::contiguous_range);
        let is_base = base.is_some_and(|base| base.applied.index == index);
        let is_in_log = directory.log.as_ref().is_some_and(|log| log.covers(index));
        if !is_in_log && !is_base {
            let reason = match (range, base) {
                (Some((first, last)), _) => UnreachableReason::OutsideLog { first, last },
                (None, Some(base)) => UnreachableReason::EmptyLog(base.applied.index),
                (None, None) => UnreachableReason::NoHistory,
            };
            return Err(InspectError::Unreachable(index, reason));
        }
        let log = directory.log.as_ref().filter(|_| is_in_log);
        if let Some((log, change)) = log.and_then(|log| Some((log, log.change_at(index)?))) {
            let delta = log.delta(change.index());
            return Ok(Self {
                index,
                page_size: delta.map_or(PageSize::DEFAULT, |delta| delta.header.page_size),
                page_count: change.page_count,
                hash: change.after,
                entry: Some(change.index()),
            });
        }
        // The log has no transaction up to `index`. The base state applies, unless it already
        // includes the first transaction in the log.
        let next = log.and_then(|log| log.changes.first());
        match base {
            Some(base) if next.is_none_or(|next| base.applied.index < next.index()) => Ok(Self {
                index,
                page_size: base.page_size,
                page_count: base.page_count,
                hash: base.hash,
                entry: None,
            }),
            _ => Err(InspectError::Unreachable(
                index,
                UnreachableReason::LogTooShort,
            )),
        }
    }
}

/// The reason why the reconstructed database does not match the expected hash.
enum Mismatch {
    /// The main file has newer versions of these pages, and the log has no earlier versions.
    Overwritten(Vec<(PageNumber, u64)>),
    /// These pages do not match their recorded hashes. Empty if the pages cannot be identified.
    Corrupt(Vec<PageNumber>),
}

/// Writes the database as of an index to a new file.
pub(super) fn extract(
    printer: &mut Printer<'_>,
    path: &Path,
    index: u64,
    output: &Path,
) -> CommandResult<()> {
    let mut attempt = 1;
    loop {
        let directory = Directory::open(path)?;
        let target = Target::at(&directory, index)?;
        let (file, mismatch) = {
            let file = create(output)?;
            let result = build(&directory, &target, &file);
            let mismatch = match result {
                Ok(mismatch) => mismatch,
                Err(error) => {
                    remove(output);
                    return Err(error.into());
                }
            };
            (file, mismatch)
        };
        let Some(mismatch) = mismatch else {
            file.sync_all().map_err(InspectError::io("write", output))?;
            return report(printer, &directory, &target, output);
        };
        remove(output);
        // A running node may have advanced between the reads of the log and the database file.
        if directory.lock_holder.is_some() && attempt < ATTEMPTS {
            attempt += 1;
            continue;
        }
        return match mismatch {
            Mismatch::Overwritten(pages) => {
                let reason = UnreachableReason::Overwritten(pages);
                Err(InspectError::Unreachable(index, reason).into())
            }
            Mismatch::Corrupt(pages) => printer.corruption(format!(
                "cannot reconstruct the database at index {index} (expected hash {}): {}; \
                 no output file was written",
                target.hash,
                corrupt_pages_text(&pages)
            )),
        };
    }
}

fn report(
    printer: &mut Printer<'_>,
    directory: &Directory,
    target: &Target,
    output: &Path,
) -> CommandResult<()> {
    printer.details(
        &Row::new("extracted")
            .with("file", output.display().to_string())
            .with("index", target.index)
            .with("last_change", target.entry)
            .with("pages", target.page_count.0)
            .with("page_size", target.page_size.bytes())
            .with("database_hash", hex128(target.hash.0))
            .with("verified", true),
    )?;
    let committed = directory.log.as_ref().and_then(|log| log.committed);
    if committed.is_none_or(|committed| committed.index < target.index) {
        printer.note(format!(
            "entry {} is not marked as committed in this node's log; another leader may have \
             replaced it",
            target.index
        ))?;
    }
    Ok(())
}

/// Writes the database as of the last transaction that ends at or before a WAL frame.
pub(super) fn extract_frame(
    printer: &mut Printer<'_>,
    path: &Path,
    frame: u32,
    output: &Path,
) -> CommandResult<()> {
    let image = Image::open(path, None, Some(frame))?;
    let file = create(output)?;
    let size = image.page_size();
    let write = || -> Result<(), InspectError> {
        for number in 1..=image.page_count().0 {
            let page = PageNumber::new(number).expect("page numbers start at 1");
            if page != size.lock_byte_page() {
                let bytes = image.page(page)?;
                put(&file, output, size, page, &bytes)?;
            }
        }
        set_count(&file, output, size, image.page_count())
    };
    if let Err(error) = write() {
        remove(output);
        return Err(error.into());
    }
    let transactions = image
        .overlay
        .as_ref()
        .map_or(0, |overlay| overlay.transactions);
    printer.details(
        &Row::new("extracted")
            .with("file", output.display().to_string())
            .with("frame", frame)
            .with("transactions", transactions)
            .with("pages", image.page_count().0)
            .with("page_size", size.bytes())
            .with("database_hash", hex128(image.hash().0))
            .with("verified", false),
    )?;
    printer.note("the result is not verified: a WAL contains no checksum of the database file")
}

/// Reconstructs the target state in `file`. Returns `Some` if the resulting hash does not match.
fn build(
    directory: &Directory,
    target: &Target,
    file: &File,
) -> Result<Option<Mismatch>, InspectError> {
    let output = Path::new("the output file");
    let size = target.page_size;
    let mut hashes = BTreeMap::new();
    let originals = Originals::of(directory, target);
    let mut place = |page: PageNumber, bytes: &[u8]| {
        hashes.insert(page, PageHash::of(page, bytes));
        put(file, output, size, page, bytes)
    };
    for page in numbers(target) {
        if let Some(bytes) = originals.page(page) {
            place(page, &bytes)?;
        }
    }
    let mut written = BTreeSet::new();
    let log = directory.log.as_ref();
    if log.is_some_and(|log| log.covers(target.index)) {
        walk(directory, target.index, |_, page, image| {
            if !target.page_count.contains(page) {
                return Ok(());
            }
            if let Some(image) = image.filter(|image| image.len() == size.len()) {
                written.insert(page);
                return place(page, image);
            }
            // Fall back to the copy on disk, which is correct if no entry has changed it since.
            written.remove(&page);
            originals
                .page(page)
                .map_or(Ok(()), |bytes| place(page, &bytes))
        })?;
    }
    set_count(file, output, size, target.page_count)?;
    let sum = hashes
        .values()
        .copied()
        .fold(DatabaseHash::default(), DatabaseHash::with);
    if sum == target.hash {
        return Ok(None);
    }
    let written = |page: PageNumber| written.contains(&page);
    Ok(Some(explain(directory, target, &hashes, written)))
}

/// The pages stored in the data directory, before the log is replayed.
struct Originals<'a> {
    state: Option<State<'a>>,
    size: PageSize,
    /// Pages changed between the target and the base state. They are read from the main file alone,
    /// which may still hold the older version.
    later: BTreeSet<PageNumber>,
}

impl<'a> Originals<'a> {
    fn of(directory: &'a Directory, target: &Target) -> Self {
        let base = directory.base(target.index);
        let mut later = BTreeSet::new();
        if let (Some(log), Some(base)) = (&directory.log, base) {
            let since = target.index.saturating_add(1)..=base.applied.index;
            let changes = log.changes.iter();
            let changes = changes.filter(|change| since.contains(&change.index()));
            for index in changes.flat_map(|change| &change.entries) {
                later.extend(log.delta(*index).map_or(&[][..], |delta| &delta.pages));
            }
        }
        Self {
            state: base.map(|base| State::of(directory, base)),
            size: target.page_size,
            later,
        }
    }

    fn page(&self, page: PageNumber) -> Option<Vec<u8>> {
        let state = self.state.as_ref()?;
        let bytes = if self.later.contains(&page) {
            state.main_page(page)
        } else {
            state.page(page)
        };
        bytes.filter(|bytes| bytes.len() == self.size.len())
    }
}

fn explain(
    directory: &Directory,
    target: &Target,
    hashes: &BTreeMap<PageNumber, PageHash>,
    written: impl Fn(PageNumber) -> bool,
) -> Mismatch {
    let mut overwritten = Vec::new();
    let mut later: BTreeMap<PageNumber, u64> = BTreeMap::new();
    if let Some(log) = &directory.log {
        let changes = log
            .changes
            .iter()
            .filter(|change| change.index() > target.index);
        for index in changes.flat_map(|change| &change.entries) {
            for page in log.delta(*index).map_or(&[][..], |delta| &delta.pages) {
                later.entry(*page).or_insert(*index);
            }
        }
    }
    let mut corrupt = Vec::new();
    let table = directory.hashes().and_then(Result::ok);
    for page in numbers(target).filter(|page| !written(*page)) {
        if let Some(index) = later.get(&page) {
            overwritten.push((page, *index));
        } else if table.as_ref().and_then(|table| table.get(page)) != hashes.get(&page).copied() {
            corrupt.push(page);
        }
    }
    if corrupt.is_empty() && !overwritten.is_empty() {
        Mismatch::Overwritten(overwritten)
    } else {
        Mismatch::Corrupt(corrupt)
    }
}

fn corrupt_pages_text(pages: &[PageNumber]) -> String {
    if pages.is_empty() {
        return "the corrupt page cannot be identified".to_owned();
    }
    let pages = abbreviated_list(pages.iter().map(|page| format!("page {page}")));
    format!("checksum mismatch on {pages}")
}

fn numbers(target: &Target) -> impl Iterator<Item = PageNumber> + use<> {
    let lock = target.page_size.lock_byte_page();
    (1..=target.page_count.0)
        .filter_map(PageNumber::new)
        .filter(move |page| *page != lock)
}

fn create(path: &Path) -> Result<File, InspectError> {
    let mut options = OpenOptions::new();
    let options = options.write(true).create_new(true).mode(0o600);
    options.open(path).map_err(InspectError::io("create", path))
}

/// Removes an incomplete output file.
fn remove(path: &Path) {
    // Ignore errors: the failure that caused the cleanup is the one to report.
    drop(fs::remove_file(path));
}

fn put(
    file: &File,
    path: &Path,
    size: PageSize,
    page: PageNumber,
    image: &[u8],
) -> Result<(), InspectError> {
    file.write_all_at(image, page.offset(size))
        .map_err(InspectError::io("write", path))
}

fn set_count(
    file: &File,
    path: &Path,
    size: PageSize,
    count: PageCount,
) -> Result<(), InspectError> {
    file.set_len(count.file_bytes(size))
        .map_err(InspectError::io("write", path))
}

const ATTEMPTS: u32 = 5;
