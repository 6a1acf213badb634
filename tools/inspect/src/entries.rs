//! Output for the Raft log: segments, records and entries.

use bytes::Bytes;
use wallaby_raft_log::Vote;
use wallaby_raft_log::log::{ChecksumStatus, LogIdentity, LogRecord, RecoveryAction, SegmentItem};
use wallaby_wal::{Delta, FenceDecision as Effect, PageHash, PageNumber};

use super::auxiliary::{delta_pages, delta_row, members, position, time_text};
use super::directory::Directory;
use super::error::{CommandResult, InspectError};
use super::history::{self, Images};
use super::log::{Content, Log, LogEntry, Segment, header_error_text, recovery_action_text};
use super::output::{Printer, Row, Style, hex, hex128};
use super::page;

pub(super) fn summary(printer: &mut Printer<'_>, log: &Log) -> CommandResult<()> {
    let range = log.contiguous_range();
    let deltas = log.entries.values().filter(|entry| entry.delta().is_some());
    let bytes: u64 = log
        .entries
        .values()
        .map(|entry| entry.payload_bytes() as u64)
        .sum();
    let last = log.entries.last_key_value();
    printer.details(
        &Row::new("log")
            .with("segments", log.segments.len())
            .with("first_entry", range.map(|range| range.0))
            .with("last_entry", position(last.map(|last| last.1.position)))
            .with("deltas", deltas.count())
            .with("payload_bytes", bytes)
            .with("replaced_entries", log.replaced.len())
            .with("purged", position(log.purged))
            .with("committed", position(log.committed))
            .with("vote", log.vote.map(vote_text)),
    )?;
    for note in &log.notes {
        printer.note(note)?;
    }
    for corruption in &log.corruption {
        printer.corruption(corruption)?;
    }
    Ok(())
}

/// Lists every readable entry, including purged and replaced entries.
pub(super) fn list(printer: &mut Printer<'_>, log: &Log) -> CommandResult<()> {
    for entry in log.entries.values() {
        let state = if Some(entry.position.index) <= log.purged.map(|purged| purged.index) {
            "purged"
        } else if Some(entry.position.index) <= log.committed.map(|committed| committed.index) {
            "committed"
        } else {
            "appended"
        };
        printer.row(entry_row(log, entry, state))?;
    }
    for entry in &log.replaced {
        printer.row(entry_row(log, entry, "replaced").styled(Style::Faint))?;
    }
    for corruption in &log.corruption {
        printer.corruption(corruption)?;
    }
    Ok(())
}

fn entry_row(log: &Log, entry: &LogEntry, state: &str) -> Row {
    let (description, style) = match &entry.content {
        Content::Blank => ("blank", Style::Faint),
        Content::Delta(_) => ("delta", Style::Plain),
        Content::Mark => ("mark", Style::Faint),
        Content::Membership => ("membership", Style::Plain),
        Content::Unreadable(_) => ("unreadable", Style::Bad),
    };
    let delta = entry.delta().map(|delta| delta.header);
    let chunk = delta.map(|header| format!("{}/{}", header.chunk.number, header.chunk.of));
    let segment = log
        .segments
        .get(entry.segment)
        .and_then(|segment| segment.name);
    Row::new("entry")
        .with("index", entry.position.index)
        .with("term", entry.position.term)
        .with("leader", format!("{:x}", entry.position.node))
        .with("content", description)
        .with("state", state)
        .with("effect", effect_text(entry))
        .with("pages", entry.delta().map(|delta| delta.pages.len()))
        .with(
            "bytes",
            (entry.payload_bytes() > 0).then_some(entry.payload_bytes()),
        )
        .with("chunk", chunk)
        .with(
            "base",
            delta.and_then(|header| header.base).map(|base| base.index),
        )
        .with("database_pages", delta.map(|header| header.page_count.0))
        .with(
            "hash_after",
            delta
                .filter(|header| header.chunk.is_last())
                .map(|header| hex128(header.hash_after.0)),
        )
        .with("time", delta.and_then(|header| time_text(header.time)))
        .with("segment", segment.map(|name| name.number))
        .with("offset", entry.offset)
        .styled(style)
}

fn effect_text(entry: &LogEntry) -> Option<&'static str> {
    entry.effect.map(|effect| match effect {
        Effect::Accept => "applied",
        Effect::Reject => "rejected",
        Effect::Stage => "staged",
    })
}

/// Shows one entry with all of its pages, or with a single page. Pages stored as patches can be
/// reconstructed only if a data directory is given.
pub(super) fn show(
    printer: &mut Printer<'_>,
    (log, directory): (&Log, Option<&Directory>),
    index: u64,
    page: Option<PageNumber>,
) -> CommandResult<()> {
    let Some(entry) = log.entries.get(&index) else {
        let error = match log.contiguous_range() {
            Some((first, last)) => InspectError::EntryNotFound { index, first, last },
            None => InspectError::EmptyLog(index),
        };
        return Err(error.into());
    };
    let segment = log.segments.get(entry.segment).map(Segment::label);
    let same = |replaced: &&LogEntry| replaced.position.index == index;
    printer.details(
        &Row::new("entry")
            .with("position", position(Some(entry.position)))
            .with("segment", segment)
            .with("offset", entry.offset)
            .with("effect", effect_text(entry))
            .with("replaced_entries", log.replaced.iter().filter(same).count()),
    )?;
    match &entry.content {
        Content::Blank => printer.note("blank entry, appended by a new leader"),
        Content::Mark => printer.note("mark entry, appended by a strong read"),
        Content::Membership => membership(printer, log, entry),
        Content::Unreadable(error) => printer.corruption(error),
        Content::Delta(_) => {
            let delta = Delta::decode(log.payload(entry)?);
            let delta = delta.map_err(|error| InspectError::InvalidDelta(entry.position, error))?;
            let images = directory.map(|directory| history::images_of(directory, index));
            let images = images.transpose()?.unwrap_or_default();
            match page {
                None => {
                    printer.details(&delta_row(&delta))?;
                    delta_pages(printer, &delta, &images)
                }
                Some(page) => one_page(printer, &delta, &images, page),
            }
        }
    }
}

fn one_page(
    printer: &mut Printer<'_>,
    delta: &Delta,
    images: &Images,
    page: PageNumber,
) -> CommandResult<()> {
    if let Some(image) = images.get(&page) {
        return page::show(printer, page, image, None);
    }
    for found in delta.full_pages() {
        match found {
            Ok((number, image)) if number == page => {
                return page::show(printer, page, &image, None);
            }
            Ok(_) => {}
            Err(error) => printer.corruption(error)?,
        }
    }
    if delta.page_numbers().any(|number| number == page) {
        return Err(InspectError::PageIsPatch(page).into());
    }
    Err(InspectError::PageNotInEntry(page).into())
}

fn membership(printer: &mut Printer<'_>, log: &Log, entry: &LogEntry) -> CommandResult<()> {
    let Some(segment) = log.segments.get(entry.segment) else {
        return Ok(());
    };
    let identity = segment.info.as_ref().ok().map(|info| info.identity);
    for item in segment.scan(identity, None)?.into_iter().flatten() {
        if let SegmentItem::Record {
            offset,
            record: Ok(LogRecord::Membership(_, stored)),
            ..
        } = item
            && offset == entry.offset
        {
            members(printer, &stored)?;
        }
    }
    Ok(())
}

/// Shows the header and record counts of a segment.
pub(super) fn segment_summary(
    printer: &mut Printer<'_>,
    segment: &Segment,
    log_identity: Option<LogIdentity>,
) -> CommandResult<()> {
    let mut batches = 0_u64;
    let mut records = 0_u64;
    let mut entries = 0_u64;
    let mut ends = None;
    for item in segment.scan(log_identity, None)?.into_iter().flatten() {
        match item {
            SegmentItem::Batch { .. } => batches += 1,
            SegmentItem::Record { record, .. } => {
                records += 1;
                entries += u64::from(matches!(
                    record,
                    Ok(LogRecord::Blank(_) | LogRecord::Membership(..) | LogRecord::Payload(..))
                ));
            }
            SegmentItem::Zeros { offset, .. } | SegmentItem::Corrupt { offset, .. } => {
                ends = Some(offset);
            }
        }
    }
    let info = segment.info.as_ref().ok();
    printer.details(
        &Row::new("segment")
            .with("file", segment.source.path().display().to_string())
            .with("bytes", segment.source.bytes()?)
            .with("number", info.map(|info| info.number))
            .with(
                "cluster",
                info.map(|info| info.identity.cluster.to_string()),
            )
            .with("node", info.map(|info| format!("{:x}", info.identity.node)))
            .with("first_index", info.map(|info| info.first_index))
            .with("last_at_start", info.and_then(|info| position(info.last)))
            .with(
                "vote_at_start",
                info.and_then(|info| info.vote.map(vote_text)),
            )
            .with(
                "purged_at_start",
                info.and_then(|info| position(info.purged)),
            )
            .with(
                "committed_at_start",
                info.and_then(|info| position(info.committed)),
            )
            .with("batches", batches)
            .with("records", records)
            .with("entries", entries)
            .with("end_offset", ends),
    )?;
    report_corruption(printer, segment, log_identity)
}

/// Reports the corruption that can be detected from this segment alone.
fn report_corruption(
    printer: &mut Printer<'_>,
    segment: &Segment,
    log_identity: Option<LogIdentity>,
) -> CommandResult<()> {
    if let Err(fault) = &segment.info {
        printer.corruption(header_error_text(*fault))?;
    }
    for item in segment.scan(log_identity, None)?.into_iter().flatten() {
        match item {
            SegmentItem::Batch { offset, action, .. }
            | SegmentItem::Corrupt { offset, action, .. }
            | SegmentItem::Zeros { offset, action, .. } => {
                let description = format!("offset {offset}: {}", recovery_action_text(action));
                match action {
                    RecoveryAction::Replay | RecoveryAction::End => {}
                    RecoveryAction::DiscardTail => printer.note(description)?,
                    RecoveryAction::Fail => printer.corruption(description)?,
                }
            }
            SegmentItem::Record {
                offset,
                record: Err(error),
                ..
            } => {
                printer.corruption(format!("record at offset {offset}: {error}"))?;
            }
            SegmentItem::Record { .. } => {}
        }
    }
    Ok(())
}

/// Lists the batches and records of a segment in file order.
pub(super) fn segment_list(
    printer: &mut Printer<'_>,
    segment: &Segment,
    log_identity: Option<LogIdentity>,
) -> CommandResult<()> {
    for item in segment.scan(log_identity, None)?.into_iter().flatten() {
        printer.row(item_row(&item))?;
    }
    report_corruption(printer, segment, log_identity)
}

fn record_row(offset: u64, bytes: u64, item_type: &str, detail: String, state: &str) -> Row {
    Row::new("record")
        .with("offset", offset)
        .with("bytes", bytes)
        .with("type", item_type)
        .with("detail", detail)
        .with("state", state)
}

fn item_row(item: &SegmentItem) -> Row {
    match item {
        SegmentItem::Batch {
            offset,
            bytes,
            records,
            action,
        } => record_row(
            *offset,
            *bytes,
            "batch",
            format!("{records} records"),
            recovery_action_text(*action),
        )
        .styled(if *action == RecoveryAction::Replay {
            Style::Faint
        } else {
            Style::Bad
        }),
        SegmentItem::Record {
            offset,
            bytes,
            checksum,
            record,
        } => {
            let (state, style) = match checksum {
                ChecksumStatus::Valid => ("valid", Style::Plain),
                ChecksumStatus::Mismatch => ("checksum mismatch", Style::Bad),
                ChecksumStatus::Unverified => ("not verified", Style::Plain),
            };
            let (item_type, detail) = match record {
                Ok(record) => record_text(record),
                Err(error) => ("unreadable", error.to_string()),
            };
            record_row(*offset, *bytes, item_type, detail, state).styled(style)
        }
        SegmentItem::Corrupt {
            offset,
            bytes,
            action,
        } => record_row(
            *offset,
            *bytes,
            "corrupt",
            String::new(),
            recovery_action_text(*action),
        )
        .styled(Style::Bad),
        SegmentItem::Zeros {
            offset,
            bytes,
            action,
        } => record_row(
            *offset,
            *bytes,
            "zeros",
            String::new(),
            recovery_action_text(*action),
        )
        .styled(Style::Faint),
    }
}

fn record_text(record: &LogRecord) -> (&'static str, String) {
    match record {
        LogRecord::Blank(position) => ("blank", position.to_string()),
        LogRecord::Membership(position, stored) => {
            let names = stored.nodes().map(|(_, member)| member.name.clone());
            let names: Vec<String> = names.collect();
            ("membership", format!("{position}: {}", names.join(", ")))
        }
        LogRecord::Payload(position, payload) if payload.is_empty() => {
            ("mark", position.to_string())
        }
        LogRecord::Payload(position, payload) => {
            ("delta", format!("{position}: {}", delta_text(payload)))
        }
        LogRecord::Vote(vote) => ("vote", vote_text(*vote)),
        LogRecord::TruncateAfter(None) => ("truncate", "all entries".to_owned()),
        LogRecord::TruncateAfter(Some(kept)) => ("truncate", format!("after {kept}")),
        LogRecord::Purge(position) => ("purge", format!("up to {position}")),
        LogRecord::Committed(position) => ("committed", format!("up to {position}")),
    }
}

fn delta_text(payload: &Bytes) -> String {
    match Delta::decode(payload.clone()) {
        Ok(delta) => {
            let rows =
                Delta::peek_rows_bytes(payload).map(|bytes| format!(", {bytes} bytes of rows"));
            let pages = delta.len();
            let rows = rows.unwrap_or_default();
            format!("{pages} pages, {} bytes{rows}", payload.len())
        }
        Err(error) => error.to_string(),
    }
}

/// Shows the record at a byte offset of a segment.
pub(super) fn show_record(
    printer: &mut Printer<'_>,
    segment: &Segment,
    log_identity: Option<LogIdentity>,
    wanted: u64,
) -> CommandResult<()> {
    for item in segment.scan(log_identity, None)?.into_iter().flatten() {
        let (SegmentItem::Batch { offset, .. }
        | SegmentItem::Record { offset, .. }
        | SegmentItem::Corrupt { offset, .. }
        | SegmentItem::Zeros { offset, .. }) = item;
        if offset != wanted {
            continue;
        }
        printer.details(&item_row(&item))?;
        let bytes = segment.source.read(offset, RECORD_BYTES_SHOWN)?;
        printer.details(
            &Row::new("bytes")
                .with("offset", offset)
                .with("first", hex(&bytes)),
        )?;
        match item {
            SegmentItem::Record {
                record: Ok(LogRecord::Membership(_, stored)),
                ..
            } => {
                members(printer, &stored)?;
            }
            SegmentItem::Record {
                record: Ok(LogRecord::Payload(_, payload)),
                ..
            } if !payload.is_empty() => match Delta::decode(payload) {
                Ok(delta) => {
                    printer.details(&delta_row(&delta))?;
                    delta_pages(printer, &delta, &Images::new())?;
                }
                Err(error) => printer.corruption(error)?,
            },
            SegmentItem::Record {
                checksum: ChecksumStatus::Mismatch,
                ..
            } => {
                printer.corruption(format!("record at offset {offset}: checksum mismatch"))?;
            }
            _ => {}
        }
        return Ok(());
    }
    Err(InspectError::NoRecordAt(wanted).into())
}

pub(super) fn vote_text(vote: Vote) -> String {
    let granted = if vote.committed {
        "granted by a quorum"
    } else {
        "requested"
    };
    let leader = vote.leader_id;
    format!("term {}, node {:x}, {granted}", leader.term, leader.node_id)
}

/// Returns the last entry in `images` that wrote a page image with this hash.
pub(super) fn writer_of(images: &[(u64, PageHash)], hash: PageHash) -> Option<u64> {
    let mut same = images.iter().rev().filter(|image| image.1 == hash);
    same.next().map(|image| image.0)
}

const RECORD_BYTES_SHOWN: usize = 64;
