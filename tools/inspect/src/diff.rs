//! The `diff` command: compares two databases, data directories or files of the same kind, or the
//! states at two log indexes. Pages are compared cell by cell.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use wallaby_wal::{DatabaseHash, PageHash, PageNumber, PageSize};

use super::directory::Directory;
use super::entries::writer_of;
use super::error::{CommandResult, InspectError, UsageError};
use super::extract::Target;
use super::history;
use super::image::Image;
use super::log::Log;
use super::output::{Printer, Row, Style, hex128};
use super::page::{self, PageFormat};
use crate::pages::{Map, Pages as _, map};

/// Compares two databases, including their WALs.
pub(super) fn databases(
    printer: &mut Printer<'_>,
    [left, right]: [&Image; 2],
    brief: bool,
) -> CommandResult<()> {
    for (side, image) in [("left", left), ("right", right)] {
        printer.row(
            Row::new("database")
                .with("side", side)
                .with("file", image.path().display().to_string())
                .with("pages", image.page_count().0)
                .with("page_size", image.page_size().bytes())
                .with("hash", hex128(image.hash().0)),
        )?;
    }
    if !same_size(printer, left, right)? {
        return Ok(());
    }
    let maps = [left, right].map(|image| map(image).ok());
    let differing = differing(left, right);
    for page in &differing {
        let sides = [left, right].map(|image| image.page(*page).ok());
        let hashes = sides.each_ref().map(|image| {
            image
                .as_ref()
                .map(|image| hex128(PageHash::of(*page, image).0))
        });
        let [before, after] = hashes;
        printer.row(
            page_row(*page, &maps)
                .with("left", before)
                .with("right", after),
        )?;
        if !brief {
            contents(printer, *page, &sides, left)?;
        }
    }
    conclude(printer, differing.len())
}

fn same_size(printer: &mut Printer<'_>, left: &Image, right: &Image) -> CommandResult<bool> {
    if left.page_size() == right.page_size() {
        return Ok(true);
    }
    printer.mark_different();
    printer.note("the page sizes differ, so the pages cannot be compared")?;
    Ok(false)
}

fn differing(left: &Image, right: &Image) -> Vec<PageNumber> {
    let numbers: BTreeSet<PageNumber> = left.numbers().chain(right.numbers()).collect();
    let of = |image: &Image, page: PageNumber| {
        let there = image.page_count().contains(page);
        there.then(|| image.page_hash(page)).flatten()
    };
    let differs = |page: &PageNumber| of(left, *page) != of(right, *page);
    numbers.into_iter().filter(differs).collect()
}

fn page_row(page: PageNumber, maps: &[Option<Map>; 2]) -> Row {
    let map = maps
        .iter()
        .flatten()
        .find(|map| map.roles.contains_key(&page));
    Row::new("page_difference")
        .with("page", page.number())
        .with("use", map.map(|map| map.role_text(page)))
        .with("tree", map.and_then(|map| map.owner(page)))
}

fn contents(
    printer: &mut Printer<'_>,
    page: PageNumber,
    sides: &[Option<Vec<u8>>; 2],
    image: &Image,
) -> CommandResult<()> {
    let format = PageFormat::of(image.header.as_ref().ok(), image.page_size().len());
    page::differ(
        printer,
        page,
        sides.each_ref().map(Option::as_deref),
        format,
    )
}

fn conclude(printer: &mut Printer<'_>, differing: usize) -> CommandResult<()> {
    if differing == 0 {
        return printer.note("all pages are identical");
    }
    printer.mark_different();
    printer.details(&Row::new("difference").with("pages", differing))
}

/// The source of the version of a page found in one data directory.
#[derive(Clone, Copy, Eq, PartialEq)]
enum PageOrigin {
    Absent,
    Unreadable,
    Entry(u64),
    /// The page matches a page hash table but no entry in the log.
    BeforeLog,
    /// The page matches nothing, but a running node may have written it after the log was read.
    Unknown,
    Corrupt,
}

impl fmt::Display for PageOrigin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Absent => f.write_str("absent"),
            Self::Unreadable => f.write_str("unreadable"),
            Self::Entry(entry) => write!(f, "written by entry {entry}"),
            Self::BeforeLog => f.write_str("written before the log starts"),
            Self::Unknown => f.write_str("matches no entry that was read"),
            Self::Corrupt => f.write_str("corrupt"),
        }
    }
}

/// Compares two data directories. Reports each differing page, the entry that wrote it, and which
/// side is corrupt.
pub(super) fn directories(
    printer: &mut Printer<'_>,
    [left, right]: [&Directory; 2],
    brief: bool,
) -> CommandResult<()> {
    let images = [left.image()?, right.image()?];
    for ((side, directory), image) in [("left", left), ("right", right)].into_iter().zip(&images) {
        show_side(printer, side, directory, image)?;
    }
    if !same_size(printer, &images[0], &images[1])? {
        return Ok(());
    }
    entries(printer, left, right)?;
    let differing = differing(&images[0], &images[1]);
    let wanted: BTreeSet<PageNumber> = differing.iter().copied().collect();
    let mut written = history::Written::new();
    for directory in [left, right] {
        let found = history::written(directory, |page| wanted.contains(&page))?;
        for (page, images) in found {
            let known = written.entry(page).or_default();
            known.extend(images);
            known.sort_by_key(|image| image.0);
            known.dedup();
        }
    }
    let tables = [left, right].map(|directory| directory.hashes().and_then(Result::ok));
    let maps = images.each_ref().map(|image| map(image).ok());
    let is_running = [left, right]
        .iter()
        .any(|directory| directory.lock_holder.is_some());
    for page in &differing {
        let written = written.get(page).map_or(&[][..], Vec::as_slice);
        let origins = images.each_ref().map(|image| {
            if !image.page_count().contains(*page) {
                return PageOrigin::Absent;
            }
            let Some(hash) = image.page_hash(*page) else {
                return PageOrigin::Unreadable;
            };
            let in_table = || {
                tables
                    .iter()
                    .flatten()
                    .any(|table| table.get(*page) == Some(hash))
            };
            match writer_of(written, hash) {
                Some(entry) => PageOrigin::Entry(entry),
                None if in_table() => PageOrigin::BeforeLog,
                None if is_running => PageOrigin::Unknown,
                None => PageOrigin::Corrupt,
            }
        });
        let bad = origins.contains(&PageOrigin::Corrupt);
        let [of_left, of_right] = origins.map(|origin| origin.to_string());
        printer.row(
            page_row(*page, &maps)
                .with("last_entry", written.last().map(|image| image.0))
                .with("left", of_left)
                .with("right", of_right)
                .styled(if bad { Style::Bad } else { Style::Plain }),
        )?;
        if !brief {
            let sides = images.each_ref().map(|image| image.page(*page).ok());
            contents(printer, *page, &sides, &images[0])?;
        }
    }
    conclude(printer, differing.len())
}

fn show_side(
    printer: &mut Printer<'_>,
    side: &'static str,
    directory: &Directory,
    image: &Image,
) -> CommandResult<()> {
    let hash = image.hash();
    let last = directory
        .log
        .as_ref()
        .and_then(|log| log.entries.last_key_value());
    printer.row(
        Row::new("side")
            .with("side", side)
            .with("node", directory.name())
            .with(
                "checkpoint",
                directory.record().map(|record| record.applied.index),
            )
            .with("last_entry", last.map(|last| *last.0))
            .with("pages", image.page_count().0)
            .with("hash", hex128(hash.0))
            .with("matches_entry", entry_of(directory, hash)),
    )
}

/// Returns the index of the entry after which the database has this hash.
pub(super) fn entry_of(directory: &Directory, hash: DatabaseHash) -> Option<u64> {
    let log = directory.log.as_ref();
    let change = log.and_then(|log| log.changes.iter().rev().find(|change| change.after == hash));
    let recorded = || {
        let record = directory.record().filter(|record| record.hash == hash)?;
        Some(record.data.unwrap_or(record.applied).index)
    };
    change.map(super::log::Change::index).or_else(recorded)
}

/// Reports log entries that have the same index but differ between the two sides.
fn entries(printer: &mut Printer<'_>, left: &Directory, right: &Directory) -> CommandResult<()> {
    let (Some(left), Some(right)) = (&left.log, &right.log) else {
        return Ok(());
    };
    for (index, entry) in &left.entries {
        let Some(other) = right.entries.get(index) else {
            continue;
        };
        let is_same = entry.position == other.position
            && (entry.payload_bytes() == other.payload_bytes())
            && left.payload(entry)? == right.payload(other)?;
        if !is_same {
            printer.mark_different();
            let committed = |log: &Log| {
                log.committed
                    .is_some_and(|committed| committed.index >= *index)
            };
            printer.row(
                Row::new("entry_difference")
                    .with("index", *index)
                    .with("left", entry.position.to_string())
                    .with("left_committed", committed(left))
                    .with("right", other.position.to_string())
                    .with("right_committed", committed(right))
                    .styled(Style::Bad),
            )?;
        }
    }
    Ok(())
}

/// Shows the changes made by the entries after `from`, up to and including `to`.
pub(super) fn indexes(
    printer: &mut Printer<'_>,
    directory: &Directory,
    from: u64,
    to: u64,
    brief: bool,
) -> CommandResult<()> {
    if from > to {
        return Err(UsageError::RangeReversed.into());
    }
    let before = Target::at(directory, from);
    let after = Target::at(directory, to)?;
    let log = directory.log.as_ref().ok_or(InspectError::NoLog)?;
    let changes = log
        .changes
        .iter()
        .filter(|change| (from.saturating_add(1)..=to).contains(&change.index()));
    let mut changed: BTreeMap<PageNumber, u64> = BTreeMap::new();
    for index in changes.flat_map(|change| &change.entries) {
        for page in log.delta(*index).map_or(&[][..], |delta| &delta.pages) {
            changed.insert(*page, *index);
        }
    }
    let count = |target: &Result<Target, _>| target.as_ref().ok().map(|at| at.page_count.0);
    printer.details(
        &Row::new("interval")
            .with("from", from)
            .with("to", to)
            .with("pages_changed", changed.len())
            .with("database_pages_before", count(&before))
            .with("database_pages_after", after.page_count.0)
            .with(
                "hash_before",
                before.as_ref().ok().map(|at| hex128(at.hash.0)),
            )
            .with("hash_after", hex128(after.hash.0)),
    )?;
    let chunk: Vec<(PageNumber, u64)> = changed.into_iter().collect();
    let header = Image::open(&directory.main(), Some(after.page_size), None);
    let header = header.ok().and_then(|image| image.header.ok());
    let format = PageFormat::of(header.as_ref(), after.page_size.len());
    for pages in chunk.chunks(PAGES_PER_PASS) {
        let wanted: Vec<PageNumber> = pages.iter().map(|page| page.0).collect();
        let old = images_at(directory, from, &wanted, after.page_size)?;
        let new = images_at(directory, to, &wanted, after.page_size)?;
        for (page, entry) in pages {
            // A page beyond the end of the database does not exist, even if it has an image.
            let was_there = before
                .as_ref()
                .is_ok_and(|at| at.page_count.contains(*page));
            let images = [
                old.get(page).filter(|_| was_there),
                new.get(page).filter(|_| after.page_count.contains(*page)),
            ];
            let is_lost = images[0].is_none() && (was_there || before.is_err());
            let format = (!brief).then_some(format);
            interval_page(printer, (*page, *entry), images, is_lost, format)?;
        }
    }
    if !chunk.is_empty() {
        printer.mark_different();
    }
    Ok(())
}

fn interval_page(
    printer: &mut Printer<'_>,
    (page, entry): (PageNumber, u64),
    images: [Option<&Vec<u8>>; 2],
    is_lost: bool,
    format: Option<PageFormat>,
) -> CommandResult<()> {
    let hashes = images.map(|image| image.map(|image| hex128(PageHash::of(page, image).0)));
    let [before, after] = hashes;
    let describe = images[1]
        .or(images[0])
        .and_then(|image| page::describe(page, image));
    printer.row(
        Row::new("page_difference")
            .with("page", page.number())
            .with("last_entry", entry)
            .with("contents", describe)
            .with("before", before)
            .with("after", after),
    )?;
    let Some(format) = format else {
        return Ok(());
    };
    if is_lost {
        return printer.note(format!(
            "the previous version of page {page} is unavailable"
        ));
    }
    page::differ(
        printer,
        page,
        images.map(|image| image.map(Vec::as_slice)),
        format,
    )
}

/// Returns the images of the wanted pages as of `index`. Each comes from the last entry up to
/// `index` that wrote the page, or from the main file if its copy is not newer. Pages that did not
/// exist or cannot be reconstructed are omitted.
fn images_at(
    directory: &Directory,
    index: u64,
    wanted: &[PageNumber],
    size: PageSize,
) -> Result<BTreeMap<PageNumber, Vec<u8>>, InspectError> {
    let mut found = BTreeMap::new();
    let Some(log) = &directory.log else {
        return Ok(found);
    };
    let mut from: BTreeMap<u64, Vec<PageNumber>> = BTreeMap::new();
    let main = Image::open(&directory.main(), Some(size), Some(0)).ok();
    let table = directory.hashes().and_then(Result::ok);
    let mut of_file: BTreeSet<PageNumber> = BTreeSet::new();
    for page in wanted {
        let changes = log
            .changes
            .iter()
            .take_while(|change| change.index() <= index);
        let writers = changes.flat_map(|change| &change.entries).filter(|index| {
            let delta = log.delta(**index);
            delta.is_some_and(|delta| delta.pages.binary_search(page).is_ok())
        });
        match writers.last() {
            Some(writer) => from.entry(*writer).or_default().push(*page),
            None => drop(of_file.insert(*page)),
        }
    }
    // The main file's copy is too new if a later entry wrote it.
    let later = history::written(directory, |page| of_file.contains(&page))?;
    for page in of_file {
        if let Some(Ok(bytes)) = main.as_ref().map(|main| main.main_page(page)) {
            let hash = PageHash::of(page, &bytes);
            let is_later = later
                .get(&page)
                .is_some_and(|images| writer_of(images, hash).is_some());
            if !is_later && table.as_ref().and_then(|table| table.get(page)) == Some(hash) {
                found.insert(page, bytes);
            }
        }
    }
    let wanted: BTreeSet<PageNumber> = from.into_values().flatten().collect();
    history::walk(directory, index, |_, page, image| {
        if wanted.contains(&page) {
            match image {
                Some(image) => drop(found.insert(page, image.to_vec())),
                None => drop(found.remove(&page)),
            }
        }
        Ok(())
    })?;
    Ok(found)
}

/// Compares the `list` output of two files that are not databases.
pub(super) fn rows(printer: &mut Printer<'_>, [left, right]: [Vec<Row>; 2]) -> CommandResult<()> {
    // The first field identifies the row, for example by offset or frame number.
    let key = |row: &Row| {
        (
            row.kind,
            row.fields.first().map(|field| format!("{:?}", field.1)),
        )
    };
    let of = |rows: Vec<Row>| {
        let mut keyed: BTreeMap<_, Vec<Row>> = BTreeMap::new();
        let mut order = Vec::new();
        for row in rows {
            let key = key(&row);
            if !keyed.contains_key(&key) {
                order.push(key.clone());
            }
            keyed.entry(key).or_default().push(row);
        }
        (keyed, order)
    };
    let (left, mut order) = of(left);
    let (right, others) = of(right);
    order.extend(others.into_iter().filter(|key| !left.contains_key(key)));
    let mut differing = 0_usize;
    for key in order {
        let sides =
            [left.get(&key), right.get(&key)].map(|rows| rows.map_or(&[][..], Vec::as_slice));
        if sides[0] == sides[1] {
            continue;
        }
        differing += 1;
        for ((side, style), rows) in [("-", Style::Removed), ("+", Style::Added)]
            .into_iter()
            .zip(sides)
        {
            for row in rows {
                let mut shown = Row::new(row.kind).with("side", side);
                shown.fields.extend(row.fields.clone());
                printer.row(shown.styled(style))?;
            }
        }
    }
    if differing == 0 {
        return printer.note("no differences");
    }
    printer.mark_different();
    Ok(())
}

/// Number of pages compared at a time, to bound memory use.
const PAGES_PER_PASS: usize = 1024;
