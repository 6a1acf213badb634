//! Rebuilds the database at an index of a timeline from page files and log objects.
//!
//! The replay starts from the newest usable snapshot, prefers incremental page files, and uses the
//! log for the rest. A defective page file is excluded and the replay restarts without it.

use std::path::Path;

use wallaby_wal::{Delta, DeltaHeader, FenceDecision, Position};

use crate::batch::Batch;
use crate::error::{Error, catch_defect};
use crate::name::{Folder, Name, TimelineId};
use crate::restored_file::RestoredFile;
use crate::state::State;
use crate::store::Store;
use crate::target::SEE_LIST;
use crate::timeline::Timeline;
use crate::timeline_tree::TimelineTree;
use crate::{log, timestamp};

/// One restore, across all its attempts.
pub(crate) struct Replay<'a> {
    pub(crate) tree: &'a TimelineTree,
    /// The output file, next to which the database is built.
    pub(crate) file: &'a Path,
    pub(crate) progress: &'a mut dyn FnMut(&str),
    /// The defective objects found so far.
    pub(crate) excluded: Vec<(TimelineId, Name, Error)>,
}

/// A database whose hash matches its state.
pub(crate) struct Database {
    pub(crate) pages: RestoredFile,
    pub(crate) state: State,
    /// The chunks of an incomplete transaction. They may exceed memory, so they are read again.
    staged: Vec<(Name, Position)>,
}

impl Replay<'_> {
    pub(crate) fn run(&mut self, timeline: &Timeline, index: u64) -> Result<Database, Error> {
        loop {
            if let Some(database) = self.attempt(timeline, index)? {
                return Ok(database);
            }
        }
    }

    /// Returns `None` after excluding an object that may have spoiled the database.
    fn attempt(&mut self, timeline: &Timeline, index: u64) -> Result<Option<Database>, Error> {
        let store = &timeline.store;
        let snapshots = store.list(Folder::Snapshots, 0..index + 1)?;
        let mut database = match snapshots
            .into_iter()
            .rfind(|snapshot| self.is_usable(store, *snapshot))
        {
            Some(name) => {
                let loaded =
                    Database::load(store, name, RestoredFile::new(self.file)?, self.progress);
                let Some(database) = self.exclude_on_defect(store, name, loaded)? else {
                    return Ok(None);
                };
                database
            }
            None => self.start_from_parent(timeline, index)?,
        };
        let incrementals = store.list(Folder::Incrementals, database.state.index..index)?;
        let mut segments = None;
        while database.state.index < index {
            let at = database.state.index;
            (self.progress)(&format!("changes after index {at}"));
            let fits = |name: &&Name| {
                name.start() == at && name.end() <= index && self.is_usable(store, **name)
            };
            let (name, result) = if let Some(name) = incrementals.iter().rfind(fits) {
                (
                    *name,
                    Database::load(store, *name, database.pages, self.progress),
                )
            } else {
                let segments = match &mut segments {
                    Some(segments) => segments,
                    None => segments.insert(log::segments(store, at, index)?.into_iter()),
                };
                let next = segments
                    .find(|segment| segment.last > at && self.is_usable(store, segment.name));
                let Some(next) = next.filter(|next| next.name.start() <= at) else {
                    return Err(self.gap(store, &database.state));
                };
                let Some(batch) =
                    self.exclude_on_defect(store, next.name, log::read(store, next.name))?
                else {
                    continue;
                };
                (next.name, database.apply(store, next.name, &batch, index))
            };
            match self.exclude_on_defect(store, name, result)? {
                Some(next) => database = next,
                None => return Ok(None),
            }
        }
        Ok(Some(database))
    }

    /// Substitutes the parent's state at the branch point for a timeline's first snapshot.
    fn start_from_parent(&mut self, timeline: &Timeline, index: u64) -> Result<Database, Error> {
        let record = timeline.record.as_ref();
        if let Some(record) =
            record.filter(|record| !record.starts_ahead && record.start_index <= index)
            && let Some((parent, branch_index)) = self.tree.lineage(timeline).get(1)
            && !parent.is_expired()
        {
            let first_index = parent
                .record
                .as_ref()
                .map_or(0, |record| record.start_index);
            let mut database = self.run(parent, first_index.max(*branch_index))?;
            let first = catch_defect(log::state_at(&timeline.store, record.start_index))?;
            if let Some(first) = first.ok().filter(|first| first.hash == database.state.hash) {
                database.state = first;
                return Ok(database);
            }
            // A restore changes the file header, so the hashes differ although the data is equal.
            let last_commit = timeline
                .head
                .map_or(index, |head| head.data_index().min(index));
            let state = catch_defect(log::state_at(&timeline.store, index))?;
            let last_commit = state.map_or(last_commit, |state| state.data_index());
            if !timeline.has_grown_at(last_commit) {
                database.state.index = index;
                return Ok(database);
            }
        }
        Err(self.out_of_reach(&format!(
            "timeline {} has no usable snapshot at or before index {index}; {SEE_LIST}",
            timeline.id()
        )))
    }

    fn is_usable(&self, store: &Store, name: Name) -> bool {
        let mut excluded = self.excluded.iter();
        !excluded.any(|(id, other, _)| (*id, *other) == (store.timeline(), name))
    }

    fn exclude_on_defect<T>(
        &mut self,
        store: &Store,
        name: Name,
        result: Result<T, Error>,
    ) -> Result<Option<T>, Error> {
        let exclude = |defect| self.excluded.push((store.timeline(), name, defect));
        Ok(catch_defect(result)?.map_err(exclude).ok())
    }

    fn gap(&self, store: &Store, state: &State) -> Error {
        let id = store.timeline();
        let index = state.index;
        let time = timestamp::text(state.time);
        self.out_of_reach(&format!(
            "timeline {id} has a gap after index {index} ({time}); --timeline {id} --index {index} \
             restores the last state before the gap"
        ))
    }

    fn out_of_reach(&self, what: &str) -> Error {
        let defects = self.excluded.iter().map(|(.., defect)| defect.to_string());
        let parts: Vec<String> = defects.chain([what.to_owned()]).collect();
        Error::OutOfReach(parts.join("; "))
    }
}

impl Database {
    /// Applies a page file.
    fn load(
        store: &Store,
        name: Name,
        mut pages: RestoredFile,
        progress: &mut dyn FnMut(&str),
    ) -> Result<Self, Error> {
        let state = log::state_at(store, name.end())?;
        pages.load(store, name, progress)?;
        let database = Self {
            pages,
            state,
            staged: Vec::new(),
        };
        database.check_hash(&store.key_of(name))?;
        Ok(database)
    }

    /// Applies the entries of a log object up to `index`.
    fn apply(
        mut self,
        store: &Store,
        name: Name,
        batch: &Batch,
        index: u64,
    ) -> Result<Self, Error> {
        let key = store.key_of(name);
        batch.check_continues(&key, &self.state)?;
        for (position, bytes) in &batch.entries {
            if position.index <= self.state.index || position.index > index {
                continue;
            }
            let header = DeltaHeader::peek(bytes);
            let header = header.ok_or_else(|| Error::corrupt(&key, &"invalid delta"))?;
            if header.chunk.is_first() {
                self.staged.clear();
            }
            match self.state.follow(*position, &header) {
                FenceDecision::Reject => self.staged.clear(),
                FenceDecision::Stage => self.staged.push((name, *position)),
                FenceDecision::Accept => {
                    self.apply_staged(store)?;
                    self.apply_delta(&key, bytes)?;
                    self.check_hash(&key)?;
                }
            }
        }
        self.state.index = batch.last.clamp(self.state.index, index);
        self.state = self
            .state
            .with_settings(batch.state_at(self.state.index).settings);
        Ok(self)
    }

    fn apply_staged(&mut self, store: &Store) -> Result<(), Error> {
        for chunks in std::mem::take(&mut self.staged).chunk_by(|a, b| a.0 == b.0) {
            let name = chunks[0].0;
            for (position, bytes) in log::read(store, name)?.entries {
                if chunks.contains(&(name, position)) {
                    self.apply_delta(&store.key_of(name), &bytes)?;
                }
            }
        }
        Ok(())
    }

    fn apply_delta(&mut self, key: &str, bytes: &bytes::Bytes) -> Result<(), Error> {
        let delta = Delta::decode(bytes.clone()).map_err(|error| Error::corrupt(key, &error))?;
        self.pages.apply(key, &delta)
    }

    fn check_hash(&self, key: &str) -> Result<(), Error> {
        let found = self.pages.hash();
        let State { index, hash, .. } = self.state;
        if found == hash {
            return Ok(());
        }
        let what = format!("the database hash at index {index} is {found} instead of {hash}");
        Err(Error::corrupt(key, &what))
    }
}
