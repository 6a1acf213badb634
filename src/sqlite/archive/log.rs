//! The archived log of one timeline: which entries its objects cover, and where it ends.

use std::cmp::Reverse;
use std::io::Read as _;

use wallaby_wal::CommitTime;

use crate::batch::{BATCH_ENTRIES_MAX, Batch};
use crate::error::{Error, catch_defect};
use crate::name::{Folder, Name};
use crate::state::State;
use crate::store::Store;

/// A log object or anchor, and the last index that it covers.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Segment {
    /// The object.
    pub name: Name,
    /// The last index. Only a lower bound if the object is unreadable and has no successor.
    pub last: u64,
    /// Whether `last` is such a lower bound.
    pub is_unreadable: bool,
}

/// The end of a timeline.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Head {
    /// The highest index that is known to have been archived.
    pub index: u64,
    /// The newest readable state. It precedes `index` if the last objects are corrupt or missing.
    pub state: Option<State>,
    /// The name of the next log object.
    pub next: Name,
}

impl Head {
    /// The state at the very end, if it is readable.
    #[must_use]
    pub fn intact(&self) -> Option<State> {
        self.state.filter(|state| state.index == self.index)
    }

    /// The index of the last commit. Unreadable entries count as commits.
    #[must_use]
    pub fn data_index(&self) -> u64 {
        self.intact().map_or(self.index, |state| state.data_index())
    }
}

/// Downloads a log object or anchor.
///
/// # Errors
///
/// Returns [`Error::Store`] if the download fails, and a [defect](Error::is_defect) if the object
/// is missing, is corrupt or does not match the encryption key.
pub fn read(store: &Store, name: Name) -> Result<Batch, Error> {
    read_dated(store, name).map(|(batch, _)| batch)
}

/// Like [`read`], but also returns when the object was stored, by the store's clock.
pub(crate) fn read_dated(store: &Store, name: Name) -> Result<(Batch, CommitTime), Error> {
    let (bytes, stored_at) = store.get_dated(name)?;
    Ok((decode(store, name, &bytes)?, stored_at))
}

/// Like [`read`], but returns `None` for an object that would take much memory.
pub(crate) fn read_small(store: &Store, name: Name) -> Result<Option<Batch>, Error> {
    let mut start = store.read(name)?.0.take(SMALL_BYTES.into());
    let mut bytes = Vec::new();
    let read = start.read_to_end(&mut bytes);
    read.map_err(|error| Error::reading(&store.key_of(name), error))?;
    let is_small = start.limit() > 0 && Batch::peek_entries_bytes(&bytes) < Some(SMALL_BYTES);
    is_small.then(|| decode(store, name, &bytes)).transpose()
}

fn decode(store: &Store, name: Name, bytes: &[u8]) -> Result<Batch, Error> {
    let key = store.key_of(name);
    let batch = Batch::decode(&key, bytes)?;
    let is_longer = matches!(name, Name::Log { .. }) && batch.last > name.end();
    if batch.begin.index != name.start() || (batch.last != name.end() && !is_longer) {
        return Err(Error::corrupt(&key, &"the header does not match the key"));
    }
    Ok(batch)
}

/// Lists the segments that overlap or touch the indexes `from..=to`, ordered by their start.
///
/// # Errors
///
/// Returns [`Error::Store`] if a listing or a download fails.
pub fn segments(store: &Store, from: u64, to: u64) -> Result<Vec<Segment>, Error> {
    let starts = from.saturating_sub(BATCH_ENTRIES_MAX)..to.saturating_add(1);
    let mut segments = resolve(store, store.list(Folder::Log, starts)?)?;
    segments.retain(|segment| segment.last >= from);
    Ok(segments)
}

/// Determines where each object ends. Only log objects without a successor are downloaded.
fn resolve(store: &Store, names: Vec<Name>) -> Result<Vec<Segment>, Error> {
    let mut segments = Vec::with_capacity(names.len());
    let mut successor = None;
    for name in names.into_iter().rev() {
        let mut last = Some(name.end());
        if let Name::Log { after, sequence } = name {
            last = match successor.replace((after, sequence)) {
                Some((start, number)) if number == sequence + 1 => Some(start),
                _ => catch_defect(read(store, name))?
                    .ok()
                    .map(|batch| batch.last),
            };
        }
        segments.push(Segment {
            name,
            last: last.unwrap_or(name.end()),
            is_unreadable: last.is_none(),
        });
    }
    segments.reverse();
    Ok(segments)
}

/// The state at the end of a page file: from its anchor, or else from an adjacent log object.
///
/// # Errors
///
/// Returns [`Error::Store`] if a request to the store fails. Returns the anchor's
/// [defect](Error::is_defect) if the anchor is unusable and no readable log object covers `index`.
pub fn state_at(store: &Store, index: u64) -> Result<State, Error> {
    let defect = match catch_defect(read(store, Name::Anchor(index)))? {
        Ok(anchor) => return Ok(anchor.begin),
        Err(defect) => defect,
    };
    for segment in segments(store, index, index)? {
        if let Ok(batch) = catch_defect(read(store, segment.name))?
            && batch.last >= index
        {
            return Ok(batch.state_at(index));
        }
    }
    Err(defect)
}

/// Finds the end of a timeline. Returns `None` if the timeline has no objects.
pub(crate) fn head(store: &Store) -> Result<Option<Head>, Error> {
    let snapshot = store.list(Folder::Snapshots, 0..u64::MAX)?.pop();
    let mut incrementals = store.list(
        Folder::Incrementals,
        snapshot.map_or(0, Name::end)..u64::MAX,
    )?;
    let pages_end = incrementals.pop().or(snapshot).map(Name::end);
    let starts = pages_end.unwrap_or(0).saturating_sub(BATCH_ENTRIES_MAX)..u64::MAX;
    let segments = resolve(store, store.list(Folder::Log, starts)?)?;
    head_of(store, segments, pages_end)
}

/// Fails with `Key` if neither the end of the log nor the newest snapshot can be decrypted. A
/// single object that fails to decrypt is merely corrupt.
pub(crate) fn check_key(store: &Store, head: Head) -> Result<(), Error> {
    if head.state.is_some() {
        return Ok(());
    }
    let snapshot = store.list(Folder::Snapshots, 0..u64::MAX)?.pop();
    match store.read(snapshot.unwrap_or(Name::Anchor(head.index))) {
        Ok(_) | Err(Error::Cold(_) | Error::Corrupt { .. } | Error::Missing(_)) => Ok(()),
        Err(error) => Err(error),
    }
}

/// Updates a head. Costs one request if the timeline has not grown.
pub(crate) fn advance(store: &Store, old: Head) -> Result<Option<Head>, Error> {
    if old.intact().is_some() && store.size(old.next)?.is_none() {
        return Ok(Some(old));
    }
    let segments = resolve(store, store.list(Folder::Log, old.index..u64::MAX)?)?;
    match head_of(store, segments, None)? {
        Some(new) if new.intact().is_some() && new.index > old.index => Ok(Some(new)),
        _ => head(store),
    }
}

fn head_of(
    store: &Store,
    mut segments: Vec<Segment>,
    pages_end: Option<u64>,
) -> Result<Option<Head>, Error> {
    segments.sort_by_key(|segment| (Reverse(segment.last), segment.name));
    let Some(index) = segments.first().map(|segment| segment.last).max(pages_end) else {
        return Ok(None);
    };
    let sequence = segments.iter().find_map(|segment| match segment.name {
        Name::Log { sequence, .. } if segment.last == index => Some(sequence + 1),
        _ => None,
    });
    let next = Name::Log {
        after: index,
        sequence: sequence.unwrap_or(0),
    };
    let mut state = None;
    for segment in segments.iter().take(UNREADABLE_TAIL_MAX) {
        if let Ok(batch) = catch_defect(read(store, segment.name))? {
            state = Some(batch.state_at(batch.last));
            break;
        }
    }
    Ok(Some(Head { index, state, next }))
}

const SMALL_BYTES: u32 = 256 << 10;
/// How many objects are tried in the search for the newest readable state.
const UNREADABLE_TAIL_MAX: usize = 8;
