//! The `verify` command: checks each file individually and against the other files.

use std::collections::{BTreeMap, BTreeSet};

use wallaby_pages::PageHashes;
use wallaby_raft_log::codec::decode_membership;
use wallaby_wal::{PageHash, PageNumber};

use super::diff::entry_of;
use super::directory::Directory;
use super::entries::writer_of;
use super::error::{CommandResult, InspectError};
use super::history::{walk, written};
use super::image::Image;
use super::log::{Change, Content, Log};
use super::output::{Printer, Row, hex128};
use super::source::Source;
use super::wal_file::WalFile;
use super::wal_index::WalIndex;
use crate::pages::{Pages as _, Problem, map};

/// Reports a completed check. `detail` describes what was checked.
fn passed(printer: &mut Printer<'_>, name: &str, detail: String) -> CommandResult<()> {
    printer.row(Row::new("check").with("name", name).with("detail", detail))
}

pub(super) fn directory(printer: &mut Printer<'_>, directory: &Directory) -> CommandResult<()> {
    auxiliary_files(printer, directory)?;
    if let Some(log) = &directory.log {
        self::log(printer, log)?;
    }
    let expected = hashes(printer, directory)?;
    let wal = match Source::find(&directory.wal())? {
        Some(source) => Some(WalFile::open(source)?),
        None => None,
    };
    if let Some(wal) = &wal
        && wal.source.bytes()? > 0
    {
        self::wal(printer, wal)?;
    }
    if let Some(source) = Source::find(&directory.wal_index())? {
        WalIndex::open(source)?.verify(printer, wal.as_ref())?;
        passed(printer, "WAL-index", "compared with the WAL".to_owned())?;
    }
    if !directory.main().exists() {
        return printer.note("there is no database yet");
    }
    let image = directory.image()?;
    pages(printer, directory, &image, expected.as_ref())?;
    if image
        .overlay
        .as_ref()
        .is_some_and(|overlay| overlay.transactions > 0)
    {
        // The next startup reads the main file, including pages that the WAL currently hides.
        let corrupt_pages = corrupt_pages(directory, &directory.main_image()?, expected.as_ref())?;
        report(printer, "the database file", &corrupt_pages)?;
        passed(printer, "database file", "without the WAL".to_owned())?;
    }
    database(printer, || directory.image())
}

fn auxiliary_files(printer: &mut Printer<'_>, directory: &Directory) -> CommandResult<()> {
    match &directory.identity {
        None => printer.note("there is no identity file: this node was never started")?,
        Some(Ok(identity)) => passed(printer, "identity", format!("{:x}", identity.raft_id))?,
        Some(Err(error)) => printer.corruption(error)?,
    }
    match &directory.record {
        None => printer.note("there is no checkpoint record yet")?,
        Some(Ok(record)) => match decode_membership(&record.membership) {
            Ok(_) => passed(printer, "checkpoint record", record.applied.to_string())?,
            Err(error) => printer.corruption(format!("checkpoint record: {error}"))?,
        },
        Some(Err(error)) => printer.corruption(error)?,
    }
    match &directory.installing {
        None => Ok(()),
        Some(Ok(installing)) => {
            let pages = installing.pages.contents().count();
            passed(
                printer,
                "received snapshot",
                format!("{pages} pages, not installed yet"),
            )
        }
        Some(Err(error)) => printer.corruption(error),
    }
}

/// Verifies the segments, and that the hashes of consecutive transactions form a chain.
pub(super) fn log(printer: &mut Printer<'_>, log: &Log) -> CommandResult<()> {
    for corruption in &log.corruption {
        printer.corruption(corruption)?;
    }
    for note in &log.notes {
        printer.note(note)?;
    }
    let mut deltas = 0_u64;
    let mut pages = 0_u64;
    for entry in log.entries.values() {
        match &entry.content {
            Content::Unreadable(error) => {
                printer.corruption(format!("entry {}: {error}", entry.position))?;
            }
            Content::Delta(_) => {
                deltas += 1;
                match log.read_pages(entry) {
                    Ok(count) => pages += count as u64,
                    Err(error) => printer.corruption(error)?,
                }
            }
            Content::Blank | Content::Mark | Content::Membership => {}
        }
    }
    for pair in log.changes.windows(2) {
        if pair[0].after != pair[1].before {
            printer.corruption(format!(
                "hash mismatch: the hash before entry {} differs from the hash after entry {}",
                pair[1].index(),
                pair[0].index()
            ))?;
        }
    }
    let range = log.contiguous_range();
    let gaps = range.map_or(0, |(first, _)| log.entries.range(..first).count());
    if gaps > 0 {
        printer.corruption(format!(
            "gap in the log: {gaps} entries precede the last contiguous range"
        ))?;
    }
    let detail = format!(
        "{} segments, {} entries, {deltas} deltas with {pages} pages",
        log.segments.len(),
        log.entries.len()
    );
    passed(printer, "log", detail)
}

/// Rebuilds the page hash table as startup does: the table of the checkpoint record, updated with
/// the pages of all later transactions. Its sum must equal the hash after the last transaction.
fn hashes(printer: &mut Printer<'_>, directory: &Directory) -> CommandResult<Option<PageHashes>> {
    let (mut table, record) = match (directory.hashes(), directory.record()) {
        (Some(Ok(table)), Some(record)) => (table, record),
        (Some(Err(error)), _) => {
            printer.corruption(error)?;
            return Ok(None);
        }
        (None, Some(_)) => {
            printer.corruption("the page hash table is missing")?;
            return Ok(None);
        }
        _ => return Ok(None),
    };
    table.resize(record.page_count);
    let mut expected = record.hash;
    if let Some(log) = &directory.log {
        let changes = log.changes.iter();
        let changes = changes.filter(|change| change.index() > record.applied.index);
        let changes: BTreeMap<u64, &Change> = changes
            .flat_map(|change| change.entries.iter().map(move |index| (*index, change)))
            .collect();
        let walked = walk(directory, u64::MAX, |index, page, image| {
            if let Some(change) = changes.get(&index) {
                table.resize(change.page_count);
                // If the image is unavailable, the sum check below reports the mismatch.
                if let Some(image) = image {
                    table.replace(page, PageHash::of(page, image));
                }
                expected = change.after;
            }
            Ok(())
        });
        if let Err(error) = walked {
            printer.corruption(error)?;
        }
    }
    table.recompute_sum();
    if table.sum() == expected {
        passed(printer, "page hashes", format!("sum is {expected}"))?;
        return Ok(Some(table));
    }
    if directory.lock_holder.is_some() {
        printer
            .note("page hash sum mismatch: a checkpoint was running, or the table is corrupt")?;
    } else {
        printer.corruption(format!(
            "page hash sum mismatch: found {}, expected {expected}",
            table.sum()
        ))?;
    }
    Ok(None)
}

/// Verifies each database page, and looks up the entry that matches the database hash.
fn pages(
    printer: &mut Printer<'_>,
    directory: &Directory,
    image: &Image,
    expected: Option<&PageHashes>,
) -> CommandResult<()> {
    let corrupt_pages = corrupt_pages(directory, image, expected)?;
    report(printer, "the database", &corrupt_pages)?;
    let sum = image.hash();
    let entry = entry_of(directory, sum);
    let detail = match entry {
        Some(entry) => format!("{} pages, matching entry {entry}", image.page_count()),
        None => format!("{} pages, hash {}", image.page_count(), hex128(sum.0)),
    };
    passed(printer, "database pages", detail)?;
    if entry.is_none() && corrupt_pages.is_empty() && directory.record().is_some() {
        printer.note(
            "the database matches no single entry: it is being written, or a crash left pages \
             from several entries, which the next startup repairs from the log",
        )?;
    }
    Ok(())
}

/// A page that matches none of its known hashes, and the last entry that wrote it.
type CorruptPage = (PageNumber, Option<u64>);

fn report(printer: &mut Printer<'_>, of: &str, corrupt_pages: &[CorruptPage]) -> CommandResult<()> {
    for (page, entry) in corrupt_pages {
        let by = entry.map_or_else(
            || "before the log starts".to_owned(),
            |entry| format!("by entry {entry}"),
        );
        printer.corruption(format!(
            "checksum mismatch on page {page} of {of}; last written {by}"
        ))?;
    }
    Ok(())
}

/// Returns the pages that match none of their known versions. On a running node, a page can be
/// newer than the log that was read or partially written, so both are read again on a mismatch.
fn corrupt_pages(
    directory: &Directory,
    image: &Image,
    expected: Option<&PageHashes>,
) -> Result<Vec<CorruptPage>, InspectError> {
    let table = directory.hashes().and_then(Result::ok);
    if table.is_none() && expected.is_none() {
        return Ok(Vec::new());
    }
    let is_known = |page: &PageNumber| {
        let hash = image.page_hash(*page);
        let in_table = |table: &PageHashes| table.get(*page) == hash;
        hash.is_some()
            && [expected, table.as_ref()]
                .into_iter()
                .flatten()
                .any(in_table)
    };
    let mut wanted: BTreeSet<PageNumber> = image.numbers().filter(|page| !is_known(page)).collect();
    let mut again = None;
    for attempt in 1.. {
        let directory = again.as_ref().unwrap_or(directory);
        let images = match &directory.log {
            Some(_) if !wanted.is_empty() => written(directory, |page| wanted.contains(&page))?,
            _ => BTreeMap::new(),
        };
        let of = |page: PageNumber| images.get(&page).map_or(&[][..], Vec::as_slice);
        wanted.retain(|page| {
            let hash = image.page_hash(*page);
            hash.is_none_or(|hash| writer_of(of(*page), hash).is_none())
        });
        if wanted.is_empty() || directory.lock_holder.is_none() || attempt == ATTEMPTS {
            let last = |page: &PageNumber| of(*page).last().map(|image| image.0);
            return Ok(wanted.iter().map(|page| (*page, last(page))).collect());
        }
        again = Some(Directory::open(&directory.path)?);
    }
    Ok(Vec::new())
}

/// Verifies the WAL on its own.
pub(super) fn wal(printer: &mut Printer<'_>, wal: &WalFile) -> CommandResult<()> {
    wal.verify(printer)?;
    passed(printer, "WAL", wal.source.path().display().to_string())
}

/// Verifies that every page is used exactly once and every cell is readable. If the database is in
/// use and problems are found, it is read again, because the files are not read atomically.
pub(super) fn database(
    printer: &mut Printer<'_>,
    open: impl Fn() -> Result<Image, InspectError>,
) -> CommandResult<()> {
    let mut before = None;
    for attempt in 1.. {
        let image = open()?;
        if image.page_count().0 == 0 {
            break;
        }
        let found = map(&image).map(|map| {
            let detail = format!("{} trees over {} pages", map.trees.len(), map.roles.len());
            (map.problems, detail)
        });
        let (problems, detail) = match found {
            Ok((problems, detail)) => (problems, detail),
            Err(error) => {
                let message = error.to_string();
                (vec![Problem { page: 1, message }], String::new())
            }
        };
        if problems.is_empty() {
            return passed(printer, "b-trees", detail);
        }
        let is_same = before.as_ref() == Some(&problems);
        if image.lock_holder().is_none() || is_same {
            return super::database::problems(printer, &problems);
        }
        if attempt == ATTEMPTS {
            return printer.note(
                "the database kept changing while it was read; its b-trees were not checked",
            );
        }
        before = Some(problems);
    }
    Ok(())
}

/// The maximum number of reads of files that are being written concurrently.
const ATTEMPTS: u32 = 5;
