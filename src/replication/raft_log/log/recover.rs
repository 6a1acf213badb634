//! Crash recovery: opens the log from the segments in its directory.

use std::collections::VecDeque;
use std::sync::Arc;

use super::files::Files;
use super::format::{LogMetadata, SegmentHeader};
use super::replay::{Access, OpenedSegment, Replay};
use super::segment::{Segment, SegmentName, TEMPORARY_NAME, directory, remove_purged};
use super::table::Table;
use super::{CorruptPrefix, Corruption, LogError, LogIdentity, LogOptions};

/// The recovered log, ready for reads and appends.
pub(super) struct Recovered {
    pub(super) table: Table,
    pub(super) segments: VecDeque<Segment>,
}

/// Opens or creates the log in a directory, from the segments after any corrupt ones. Idempotent.
pub(super) fn recover(
    files: &Arc<dyn Files>,
    identity: LogIdentity,
    options: &LogOptions,
) -> Result<(Recovered, Option<CorruptPrefix>), LogError> {
    let names = list(files.as_ref())?;
    // A listed name may not be durable yet if the previous process died before syncing it.
    let synced = files.sync_dir();
    synced.map_err(|source| directory("sync", files.as_ref(), source))?;
    if names.is_empty() {
        return Ok((create(files, identity, options)?, None));
    }
    let mut skipped = 0;
    let mut cause = None;
    let (mut replay, first) = loop {
        match replay_from(files, &names, skipped, identity, options, Access::Append) {
            Ok(replayed) => break replayed,
            Err((position, error)) if error.is_corruption() && position + 1 < names.len() => {
                skipped = position + 1;
                cause = Some(error);
            }
            Err((_, error)) => return Err(error),
        }
    };
    let cause = cause.or_else(|| replay.check_first_segment(&first).err());
    let prefix = cause
        .map(|cause| CorruptPrefix::new(files, &names[..skipped], replay.last_missing(), cause));
    if prefix.is_none() {
        let purged = replay.table.metadata.purged;
        remove_purged(files.as_ref(), &mut replay.segments, purged)?;
    }
    let table = replay.table;
    let segments = replay.segments;
    Ok((Recovered { table, segments }, prefix))
}

/// Replays the whole log without changing a segment.
pub(super) fn verify(
    files: &Arc<dyn Files>,
    identity: LogIdentity,
) -> Result<LogMetadata, LogError> {
    let names = list(files.as_ref())?;
    if names.is_empty() {
        return Err(LogError::Corrupt {
            what: Corruption::DeletedSegment,
            file: files.path(""),
            offset: 0,
        });
    }
    let options = LogOptions::default();
    let replayed = replay_from(files, &names, 0, identity, &options, Access::ReadOnly);
    let (replay, first) = replayed.map_err(|(_, error)| error)?;
    replay.check_first_segment(&first)?;
    Ok(replay.table.metadata)
}

/// Replays `names[start..]`, and returns the first of those segments too. An error comes with the
/// position in `names` of the last segment that it makes unusable.
fn replay_from(
    files: &Arc<dyn Files>,
    names: &[SegmentName],
    start: usize,
    identity: LogIdentity,
    options: &LogOptions,
    access: Access,
) -> Result<(Replay, OpenedSegment), (usize, LogError)> {
    let mut found = Vec::new();
    for (position, name) in names.iter().enumerate().skip(start) {
        // Segments are created and removed one at a time with a directory sync in between, so a
        // crash cannot leave a gap.
        if position > start && names[position - 1].number + 1 != name.number {
            let what = Corruption::SegmentSequence;
            let file = files.path(&name.text());
            let offset = 0;
            // Of two segments with one number, neither can be trusted.
            let is_gap = names[position - 1].number < name.number;
            return Err((
                position - usize::from(is_gap),
                LogError::Corrupt { what, file, offset },
            ));
        }
        found.push(OpenedSegment::open(files, *name, identity).map_err(|error| (position, error))?);
    }
    let mut replay = Replay::new(&found[0], options);
    for (step, segment) in found.iter().enumerate() {
        let next = found.get(step + 1).map(|next| &next.header);
        let replayed = replay.segment(segment, next, options, access);
        replayed.map_err(|error| (start + step, error))?;
    }
    Ok((replay, found.swap_remove(0)))
}

fn create(
    files: &Arc<dyn Files>,
    identity: LogIdentity,
    options: &LogOptions,
) -> Result<Recovered, LogError> {
    let metadata = LogMetadata::default();
    let header = SegmentHeader {
        identity,
        number: 1,
        first_index: 0,
        previous_end: 0,
        previous_chain: 0,
        metadata,
    };
    let first = Segment::create(
        files,
        &header,
        options.segment_bytes,
        options.preallocate_bytes,
    )?;
    let table = Table::new(metadata, options.cache_bytes_max);
    Ok(Recovered {
        table,
        segments: VecDeque::from([first]),
    })
}

/// Lists the segments in order. Removes a leftover temporary file, which never holds log data.
fn list(files: &dyn Files) -> Result<Vec<SegmentName>, LogError> {
    let all = files
        .list()
        .map_err(|source| directory("list", files, source))?;
    let mut names: Vec<SegmentName> = all.iter().filter_map(|n| SegmentName::parse(n)).collect();
    names.sort_unstable();
    if all.iter().any(|name| name == TEMPORARY_NAME) {
        let removed = files.remove(TEMPORARY_NAME);
        removed.map_err(|source| directory("remove a temporary file in", files, source))?;
    }
    Ok(names)
}
