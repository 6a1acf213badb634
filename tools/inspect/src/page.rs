//! Output for a single database page and for the differences between two versions of a page.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value as Json, json};
use wallaby_wal::{PageHash, PageNumber};

use super::error::CommandResult;
use super::output::{Printer, Row, Style, Value, hex, hex128};
use crate::pages::{
    BtreeKind, BtreePage, Cell, Column, DatabaseHeader, Encoding, Map, Pages, PayloadError, Role,
    columns, whole_payload,
};

/// The database that a page belongs to.
#[derive(Clone, Copy)]
pub(super) struct PageContext<'a> {
    /// All pages of the database.
    pub(super) pages: &'a dyn Pages,
    /// The use of each page.
    pub(super) map: &'a Map,
}

/// The database settings needed to decode a page.
#[derive(Clone, Copy)]
pub(super) struct PageFormat {
    usable: usize,
    encoding: Encoding,
}

impl PageFormat {
    /// Takes the settings from the header. Defaults to UTF-8 with no reserved bytes.
    pub(super) fn of(header: Option<&DatabaseHeader>, page_bytes: usize) -> Self {
        Self {
            usable: header.map_or(page_bytes, DatabaseHeader::usable),
            encoding: header
                .and_then(|header| header.encoding)
                .unwrap_or_default(),
        }
    }
}

/// Returns the page type and cell count, or `None` if the page is not a valid b-tree page.
pub(super) fn describe(page: PageNumber, image: &[u8]) -> Option<String> {
    let parsed = BtreePage::parse(page, image, image.len()).ok()?;
    // The type byte can match by chance; consistent free space is stronger evidence.
    parsed.free_bytes().ok()?;
    Some(format!("{}, {} cells", parsed.kind, parsed.cells))
}

/// Shows a page with its cells.
pub(super) fn show(
    printer: &mut Printer<'_>,
    page: PageNumber,
    image: &[u8],
    context: Option<PageContext<'_>>,
) -> CommandResult<()> {
    let own = DatabaseHeader::parse(image)
        .ok()
        .filter(|_| page == PageNumber::FIRST);
    let header = context.map(|context| context.map.header).or(own);
    if let Some(own) = own {
        printer.details(&header_row(&own))?;
    }
    let format = PageFormat::of(header.as_ref(), image.len());
    let role = context.and_then(|context| context.map.roles.get(&page));
    let parsed = match role {
        Some(Role::FreeLeaf | Role::FreeTrunk | Role::Overflow(..) | Role::PointerMap) => None,
        _ => BtreePage::parse(page, image, format.usable).ok(),
    };
    let free = parsed.map(|parsed| parsed.free_bytes());
    let blocks = parsed.map(|parsed| parsed.freeblocks().filter(Result::is_ok).count());
    let right = parsed.and_then(|parsed| parsed.right_child);
    printer.details(
        &Row::new("page")
            .with("page", page.number())
            .with("use", context.map(|context| context.map.role_text(page)))
            .with("tree", context.and_then(|context| context.map.owner(page)))
            .with("type", parsed.map(|parsed| parsed.kind.to_string()))
            .with("page_hash", hex128(PageHash::of(page, image).0))
            .with("cells", parsed.map(|parsed| parsed.cells))
            .with("content_offset", parsed.map(|parsed| parsed.content))
            .with("free_bytes", free.and_then(Result::ok))
            .with("freeblocks", blocks)
            .with(
                "fragments",
                parsed.map(|parsed| u64::from(parsed.fragments)),
            )
            .with("right_child", right.map(PageNumber::number))
            .with("first_bytes", hex(image.get(..16).unwrap_or(image))),
    )?;
    let Some(parsed) = parsed else {
        return Ok(());
    };
    if let Some(Err(fault)) = free {
        printer.corruption(format!("page {page}: {fault}"))?;
    }
    for cell in parsed.cells() {
        match cell {
            Ok(cell) => printer.row(cell_row(&parsed, &cell, format, context))?,
            Err(fault) => printer.corruption(format!("page {page}: {fault}"))?,
        }
    }
    Ok(())
}

/// Formats the database header.
pub(super) fn header_row(header: &DatabaseHeader) -> Row {
    let encoding = header.encoding.map(|encoding| match encoding {
        Encoding::Utf16Be => "UTF-16be",
        Encoding::Utf16Le => "UTF-16le",
        Encoding::Utf8 => "UTF-8",
    });
    let mode = match (header.write_version, header.read_version) {
        (1, 1) => "rollback journal".to_owned(),
        (2, 2) => "WAL".to_owned(),
        (write, read) => format!("write version {write}, read version {read}"),
    };
    Row::new("database_header")
        .with("page_size", header.page_size.bytes())
        .with("journal", mode)
        .with("reserved_bytes", u64::from(header.reserved))
        .with("pages", header.page_count.0)
        .with("change_counter", header.change_counter)
        .with("first_free_trunk", header.freelist.map(PageNumber::number))
        .with("free_pages", header.free_pages)
        .with("schema_cookie", header.schema_cookie)
        .with("schema_format", header.schema_format)
        .with("auto_vacuum", header.largest_root != 0)
        .with("encoding", encoding)
        .with("user_version", header.user_version)
        .with("application_id", header.application_id)
        .with("sqlite_version", header.sqlite_version)
}

fn cell_row(
    parsed: &BtreePage<'_>,
    cell: &Cell,
    format: PageFormat,
    context: Option<PageContext<'_>>,
) -> Row {
    let values = match (cell.payload_bytes, context) {
        (None, _) => Value::Absent,
        (Some(_), Some(context)) => {
            let whole = whole_payload(context.pages, format.usable, parsed, cell, bounded(context));
            match whole {
                Ok(payload) => values(&payload, format.encoding),
                Err(_) => values(parsed.local(cell), format.encoding),
            }
        }
        (Some(_), None) => values(parsed.local(cell), format.encoding),
    };
    Row::new("cell")
        .with("cell", cell.index)
        .with("offset", cell.offset)
        .with("bytes", cell.bytes)
        .with("left_child", cell.left_child)
        .with("rowid", cell.rowid)
        .with("payload", cell.payload_bytes)
        .with("local", cell.payload_bytes.map(|_| cell.local.len()))
        .with("overflow", cell.overflow.map(PageNumber::number))
        .with("values", values)
}

/// Returns a visitor that stops a cyclic overflow chain once it is longer than the database.
fn bounded(context: PageContext<'_>) -> impl FnMut(PageNumber) -> Result<(), PayloadError> {
    let mut left = context.pages.page_count().0;
    move |_| {
        left = left.checked_sub(1).ok_or(PayloadError::ChainTooLong)?;
        Ok(())
    }
}

fn values(payload: &[u8], encoding: Encoding) -> Value {
    match columns(payload, encoding) {
        Ok(columns) => {
            let texts: Vec<String> = columns.iter().map(Column::to_string).collect();
            let json = columns.iter().map(column_json).collect();
            Value::Rich(texts.join(", "), json)
        }
        Err(error) => Value::Rich(format!("({error})"), Json::Null),
    }
}

fn column_json(column: &Column) -> Json {
    match column {
        Column::Blob(bytes) => json!({ "blob": hex(bytes) }),
        Column::Unavailable { is_text, bytes } => {
            json!({ "unavailable_bytes": bytes, "text": is_text })
        }
        Column::Integer(value) => json!(value),
        Column::Null => Json::Null,
        Column::Real(value) if value.is_finite() => json!(value),
        Column::Real(value) => json!({ "real": value.to_string() }),
        Column::Text(text) => json!(text),
    }
}

/// The key that matches a cell with its counterpart in the other page version.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
enum Key {
    Rowid(i64),
    /// The local payload and left child of an index cell.
    Entry(Vec<u8>, Option<u32>),
}

/// The contents of a cell, independent of its offset in the page.
#[derive(Clone, Debug, PartialEq)]
struct Content {
    left_child: Option<u32>,
    rowid: Option<i64>,
    payload_bytes: Option<u64>,
    local: Vec<u8>,
    overflow: Option<u32>,
}

/// Returns the readable cells of a page and the number of unreadable cells.
fn contents(parsed: &BtreePage<'_>) -> (BTreeMap<Key, Content>, usize) {
    let mut found = BTreeMap::new();
    let mut unreadable = 0;
    for cell in parsed.cells() {
        let Ok(cell) = cell else {
            unreadable += 1;
            continue;
        };
        let local = parsed.local(&cell).to_vec();
        let key = match cell.rowid {
            Some(rowid) => Key::Rowid(rowid),
            None => Key::Entry(local.clone(), cell.left_child),
        };
        let content = Content {
            left_child: cell.left_child,
            rowid: cell.rowid,
            payload_bytes: cell.payload_bytes,
            local,
            overflow: cell.overflow.map(PageNumber::number),
        };
        found.insert(key, content);
    }
    (found, unreadable)
}

/// Prints the differences between two versions of a page: by cell for b-tree pages, otherwise by
/// byte range. If the page exists on only one side, all of its cells are printed.
pub(super) fn differ(
    printer: &mut Printer<'_>,
    page: PageNumber,
    images: [Option<&[u8]>; 2],
    format: PageFormat,
) -> CommandResult<()> {
    for row in difference(page, images, format) {
        printer.row(row)?;
    }
    Ok(())
}

fn difference(page: PageNumber, images: [Option<&[u8]>; 2], format: PageFormat) -> Vec<Row> {
    let parsed = images.map(|image| {
        let parsed = BtreePage::parse(page, image?, format.usable).ok()?;
        parsed.free_bytes().is_ok().then_some(parsed)
    });
    let mut rows = cell_differences(page, parsed, format);
    if let [Some(before), Some(after)] = parsed
        && before.right_child != after.right_child
    {
        let child = |parsed: BtreePage<'_>| parsed.right_child.map(PageNumber::number);
        rows.push(
            Row::new("right_child")
                .with("page", page.number())
                .with("before", child(before))
                .with("after", child(after)),
        );
    }
    // Pages with equal cells can still differ in the header or in unused space.
    match images {
        [Some(old), Some(new)] if rows.is_empty() || page == PageNumber::FIRST => {
            rows.extend(byte_differences(page, old, new));
        }
        _ => {}
    }
    rows
}

fn cell_differences(
    page: PageNumber,
    parsed: [Option<BtreePage<'_>>; 2],
    format: PageFormat,
) -> Vec<Row> {
    let [(old, bad_old), (new, bad_new)] =
        parsed.map(|parsed| parsed.map_or_else(Default::default, |parsed| contents(&parsed)));
    let [kind_old, kind_new] = parsed.map(|parsed| parsed.map(|parsed| parsed.kind));
    let mut rows = Vec::new();
    let keys: BTreeSet<&Key> = old.keys().chain(new.keys()).collect();
    for key in keys {
        let sides = [
            ("-", kind_old, old.get(key), Style::Removed),
            ("+", kind_new, new.get(key), Style::Added),
        ];
        if kind_old == kind_new && old.get(key) == new.get(key) {
            continue;
        }
        for (side, kind, content, style) in sides {
            if let (Some(kind), Some(content)) = (kind, content) {
                rows.push(change_row(page, side, kind, content, format).styled(style));
            }
        }
    }
    for (side, bad) in [("-", bad_old), ("+", bad_new)] {
        if bad > 0 {
            rows.push(
                Row::new("unreadable_cells")
                    .with("page", page.number())
                    .with("side", side)
                    .with("cells", bad)
                    .styled(Style::Bad),
            );
        }
    }
    rows
}

fn change_row(
    page: PageNumber,
    side: &'static str,
    kind: BtreeKind,
    content: &Content,
    format: PageFormat,
) -> Row {
    let shown = match kind {
        BtreeKind::TableInterior => Value::Absent,
        _ => values(&content.local, format.encoding),
    };
    Row::new("cell_change")
        .with("page", page.number())
        .with("side", side)
        .with("left_child", content.left_child)
        .with("rowid", content.rowid)
        .with("payload", content.payload_bytes)
        .with("overflow", content.overflow)
        .with("values", shown)
}

/// Returns the differing byte ranges, merging ranges that are less than `RUN_GAP` bytes apart.
fn byte_differences(page: PageNumber, old: &[u8], new: &[u8]) -> Vec<Row> {
    let length = old.len().max(new.len());
    let differs = |at: usize| old.get(at) != new.get(at);
    let mut runs: Vec<(usize, usize)> = Vec::new();
    for at in (0..length).filter(|&at| differs(at)) {
        match runs.last_mut() {
            Some((_, end)) if at < *end + RUN_GAP => *end = at + 1,
            _ => runs.push((at, at + 1)),
        }
    }
    let shown = |image: &[u8], (begin, end): (usize, usize)| {
        let bytes = image.get(begin..end.min(image.len())).unwrap_or_default();
        match bytes.get(..RUN_BYTES_SHOWN) {
            Some(head) if bytes.len() > RUN_BYTES_SHOWN => {
                Value::Rich(format!("{}...", hex(head)), json!(hex(bytes)))
            }
            _ => Value::from(hex(bytes)),
        }
    };
    let row = |run: (usize, usize)| {
        Row::new("bytes")
            .with("page", page.number())
            .with("offset", run.0)
            .with("length", run.1 - run.0)
            .with("before", shown(old, run))
            .with("after", shown(new, run))
    };
    runs.into_iter().map(row).collect()
}

const RUN_GAP: usize = 8;
const RUN_BYTES_SHOWN: usize = 16;
