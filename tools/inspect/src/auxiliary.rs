//! Output for a node's auxiliary files: identity, checkpoint record, page hashes, snapshot manifest
//! and spool, and single deltas.

use std::borrow::Cow;
use std::path::Path;

use bytes::Bytes;
use chrono::DateTime;
use wallaby_pages::{CheckpointRecord, PageHashes};
use wallaby_raft_log::StoredMembership;
use wallaby_raft_log::codec::decode_membership;
use wallaby_replica::files::{Identity, IncomingPages, Manifest};
use wallaby_wal::{CommitTime, Delta, PageHash, PageNumber, Position, Stored};

use super::directory::read_hashes;
use super::error::{CommandResult, InspectError};
use super::history::Images;
use super::kind::Kind;
use super::output::{Printer, Row, Value, hex128};
use super::page;

/// Shows the header fields of a file, and also its pages if `all` is set.
pub(super) fn show(
    printer: &mut Printer<'_>,
    kind: Kind,
    path: &Path,
    bytes: &[u8],
    all: bool,
) -> CommandResult<()> {
    match kind {
        Kind::Checkpoint => match CheckpointRecord::decode(bytes, path) {
            Ok(record) => show_checkpoint_record(printer, &record),
            Err(error) => printer.corruption(error),
        },
        Kind::Identity => match Identity::decode(bytes, path) {
            Ok(identity) => printer.details(&identity_row(&identity)),
            Err(error) => printer.corruption(error),
        },
        Kind::Manifest => match Manifest::decode(bytes) {
            Ok(manifest) => show_manifest(printer, &manifest),
            Err(error) => printer.corruption(format!("{}: {error}", path.display())),
        },
        Kind::PageHashes => match read_hashes(path, None) {
            Some(Ok(hashes)) => show_hashes(printer, &hashes, all),
            Some(Err(error)) => printer.corruption(error),
            None => Err(InspectError::FileRemoved(path.to_owned()).into()),
        },
        Kind::Spool => spool(printer, path, all),
        _ => match Delta::decode(Bytes::copy_from_slice(bytes)) {
            Ok(delta) => {
                printer.details(&delta_row(&delta))?;
                if all {
                    delta_pages(printer, &delta, &Images::new())
                } else {
                    Ok(())
                }
            }
            Err(error) => printer.corruption(format!("{}: {error}", path.display())),
        },
    }
}

pub(super) fn identity_row(identity: &Identity) -> Row {
    Row::new("identity")
        .with("node", identity.name.clone())
        .with("raft_id", format!("{:x}", identity.raft_id))
        .with(
            "cluster",
            identity.cluster.map(|cluster| cluster.to_string()),
        )
        .with("bootstrapped_cluster", identity.is_bootstrapper)
}

pub(super) fn show_checkpoint_record(
    printer: &mut Printer<'_>,
    record: &CheckpointRecord,
) -> CommandResult<()> {
    printer.details(
        &Row::new("checkpoint")
            .with("applied", position(Some(record.applied)))
            .with("last_change", position(record.data))
            .with("page_size", record.page_size.bytes())
            .with("pages", record.page_count.0)
            .with("database_hash", hex128(record.hash.0))
            .with("file_bytes", record.stamp.bytes)
            .with(
                "file_modified",
                format!("{}.{:09}", record.stamp.modified.0, record.stamp.modified.1),
            )
            .with("file_inode", record.stamp.inode)
            .with("clean_shutdown", record.is_closed)
            .with("wal_frames", record.overlay.map(|overlay| overlay.frames)),
    )?;
    match decode_membership(&record.membership) {
        Ok(membership) => members(printer, &membership),
        Err(error) => printer.corruption(format!("checkpoint record: {error}")),
    }
}

/// Prints one row per cluster member.
pub(super) fn members(
    printer: &mut Printer<'_>,
    membership: &StoredMembership,
) -> CommandResult<()> {
    let sets = membership.get_joint_config();
    for (id, member) in membership.nodes() {
        let votes = sets.iter().filter(|set| set.contains(id)).count();
        let vote = match votes {
            0 => "none",
            all if all == sets.len() => "yes",
            _ => "changing",
        };
        printer.row(
            Row::new("member")
                .with("raft_id", format!("{id:x}"))
                .with("name", member.name.clone())
                .with("role", format!("{:?}", member.role).to_lowercase())
                .with("vote", vote)
                .with("raft_address", member.raft_addr.clone())
                .with("http_address", member.http_addr.clone()),
        )?;
    }
    Ok(())
}

fn show_manifest(printer: &mut Printer<'_>, manifest: &Manifest) -> CommandResult<()> {
    printer.details(
        &Row::new("manifest")
            .with("applied", position(Some(manifest.applied)))
            .with("last_change", position(manifest.data))
            .with("page_size", manifest.page_size.bytes())
            .with("pages", manifest.page_count.0)
            .with("database_hash", hex128(manifest.hash.0)),
    )?;
    members(printer, &manifest.membership)
}

pub(super) fn show_hashes(
    printer: &mut Printer<'_>,
    hashes: &PageHashes,
    all: bool,
) -> CommandResult<()> {
    printer.details(
        &Row::new("page_hashes")
            .with("page_size", hashes.page_size().bytes())
            .with("pages", hashes.page_count().0)
            .with("sum", hex128(hashes.sum().0)),
    )?;
    if all {
        for page in (1..=hashes.page_count().0).filter_map(PageNumber::new) {
            let hash = hashes.get(page).unwrap_or_default();
            printer.row(
                Row::new("page_hash")
                    .with("page", page.number())
                    .with("hash", hex128(hash.0)),
            )?;
        }
    }
    Ok(())
}

/// Shows the spool of a received snapshot.
pub(super) fn spool(printer: &mut Printer<'_>, path: &Path, all: bool) -> CommandResult<()> {
    let pages = match IncomingPages::read_only(path) {
        Ok(pages) => pages,
        Err(error) => return printer.corruption(error),
    };
    printer.details(
        &Row::new("spool")
            .with("file", path.display().to_string())
            .with("page_size", pages.page_size().bytes())
            .with("pages_received", pages.contents().count()),
    )?;
    match pages.manifest() {
        Ok(manifest) => show_manifest(printer, &manifest)?,
        Err(error) => printer.note(format!("the spool is incomplete: {error}"))?,
    }
    if all {
        for (page, offset) in pages.contents() {
            let hash = match pages.reread(page) {
                Ok(hash) => hash.unwrap_or_default(),
                Err(error) => return printer.corruption(error),
            };
            printer.row(
                Row::new("received")
                    .with("page", page.number())
                    .with("offset", offset)
                    .with("hash", hex128(hash.0)),
            )?;
        }
    }
    Ok(())
}

pub(super) fn delta_row(delta: &Delta) -> Row {
    let header = delta.header();
    Row::new("delta")
        .with("cluster", header.cluster.to_string())
        .with("origin", format!("{:x}", header.origin))
        .with("epoch", format!("{:x}", header.epoch))
        .with("sequence", header.sequence)
        .with("base", position(header.base))
        .with(
            "chunk",
            format!("{} of {}", header.chunk.number, header.chunk.of),
        )
        .with("page_size", header.page_size.bytes())
        .with("database_pages", header.page_count.0)
        .with(
            "hash_before",
            header
                .chunk
                .is_first()
                .then(|| hex128(header.hash_before.0)),
        )
        .with(
            "hash_after",
            header.chunk.is_last().then(|| hex128(header.hash_after.0)),
        )
        .with("time", time_text(header.time))
        .with("pages", delta.len())
        // The captured row changes, before compression. Absent if capture was disabled.
        .with("rows_bytes", Delta::peek_rows_bytes(delta.bytes()))
        .with("bytes", delta.bytes().len())
}

/// Formats the commit time of a batch with millisecond precision. Returns `None` if it is unknown.
pub(super) fn time_text(time: CommitTime) -> Option<String> {
    let milliseconds = i64::try_from(time.0 / 1000).ok()?;
    let time = DateTime::from_timestamp_millis(milliseconds).filter(|_| milliseconds > 0)?;
    let text = time.format("%Y-%m-%dT%H:%M:%S%.3f").to_string();
    // Like the times in the server's JSON, it has no trailing zeros.
    Some(text.trim_end_matches('0').trim_end_matches('.').to_owned() + "Z")
}

/// Prints one row per page of a delta. For a page stored as a patch, the hash and description are
/// taken from `images` if it contains the page.
pub(super) fn delta_pages(
    printer: &mut Printer<'_>,
    delta: &Delta,
    images: &Images,
) -> CommandResult<()> {
    let mut whole = delta.full_pages();
    let mut numbers = delta.page_numbers();
    for entry in delta.page_table() {
        let encoding = match entry.stored {
            Stored::Raw => "raw",
            Stored::Zstd => "zstd",
            Stored::Patch => "patch",
        };
        for place in 0..entry.pages {
            let number = numbers.next().map_or(0, PageNumber::number);
            let page = if entry.stored == Stored::Patch {
                let page = PageNumber::new(number);
                page.and_then(|page| Some(Ok((page, Cow::Borrowed(&images.get(&page)?[..])))))
            } else {
                whole.next()
            };
            let (hash, contents) = match &page {
                Some(Ok((number, image))) => {
                    let hash = PageHash::of(*number, image);
                    (Value::from(hex128(hash.0)), page::describe(*number, image))
                }
                _ => (Value::Absent, None),
            };
            printer.row(
                Row::new("delta_page")
                    .with("page", number)
                    // The pages of a block are stored together, so the size is printed once.
                    .with("stored_bytes", (place == 0).then_some(entry.bytes))
                    .with("encoding", encoding)
                    .with("hash", hash)
                    .with("contents", contents),
            )?;
            if let Some(Err(error)) = page {
                printer.corruption(format!("page {number}: {error}"))?;
            }
        }
    }
    Ok(())
}

/// Formats a log position: term, node and index.
pub(super) fn position(position: Option<Position>) -> Option<String> {
    position.map(|position| position.to_string())
}
