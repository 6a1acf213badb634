//! Finds and downloads named databases in the archives of `--archive` and `--auto-restore`. Blocks.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use serde_json::{Value, json};
use wallaby_archive::{
    ArchiveKey, ClusterName, Depth, Error, Mark, State, Store, Tag, TagKind, Target, Timeline,
    TimelineId, TimelineTree, Window, log, timestamp, windows_json,
};
use wallaby_host::{ArchivedCopy, Commit, DatabaseId, DatabaseName, Download, Downloaded};
use wallaby_wal::{ClusterId, CommitTime, DeltaHeader, Settings};

use crate::archiver::ArchiveOptions;
use wallaby_replica::AppliedState;
use wallaby_replica::rebuild::FileState;
use wallaby_transport::GroupId;

/// The archive of `--auto-restore`. It is opened for each use: a deleted database may need it weeks
/// after the restore, and yet a node must start when it is gone.
#[derive(Clone)]
pub struct SourceArchive {
    /// The URL.
    pub address: String,
    /// The key file.
    pub key: Option<PathBuf>,
    /// The name that the archive must have, unless it has none.
    pub cluster_name: Option<ClusterName>,
}

/// The archives that can hold a database. The cluster's own takes precedence.
pub(super) struct Archives {
    pub(super) own: Option<(Store, ArchiveOptions)>,
    pub(super) source: Mutex<Option<SourceArchive>>,
    /// Whether the operator has said that a restored cluster replaces the original.
    pub(super) replaces_original: AtomicBool,
}

impl Archives {
    pub(super) fn download(
        &self,
        request: &Download,
        progress: &mut dyn FnMut(&str),
    ) -> Result<Option<Downloaded>, Error> {
        let own = timelines(self.own()?, request.source)?;
        let mut downloaded = restore(own.as_ref(), request, progress)?;
        if let Some(group) = request.successor {
            if downloaded.is_none() {
                let source = timelines(self.source()?, request.source)?;
                downloaded = restore(source.as_ref(), request, progress)?;
            }
            record_successor(Ok(own), group);
        }
        Ok(downloaded)
    }

    pub(super) fn download_default(
        &self,
        path: &Path,
        progress: &mut dyn FnMut(&str),
    ) -> Result<FileState, Error> {
        let empty = || Error::OutOfReach("the archive has no commit".to_owned());
        let tree = timelines(self.own()?, None)?.ok_or_else(empty)?;
        let id = restorable(&tree)?.ok_or_else(empty)?;
        let restored = wallaby_archive::restore(&tree, Some(id), Target::Newest, path, progress)?;
        Ok(FileState {
            data: restored.commit.ok_or_else(empty)?,
            index: restored.index,
            settings: Settings {
                last_commit: restored.time,
                ..restored.settings
            },
        })
    }

    /// Describes the timelines in the cluster's own archive. An ancestor of the default timeline
    /// ends at its branch point, as it does for a restore.
    pub(super) fn windows(&self, uuid: Option<DatabaseId>) -> Result<Option<Value>, Error> {
        let Some(tree) = timelines(self.own()?, uuid)? else {
            return Ok(self.own.as_ref().map(|_| json!([])));
        };
        let mut windows = match tree.choose(None) {
            Ok(default) => Window::of_lineage(&tree, default, Depth::Listing)?,
            Err(_) => Vec::new(),
        };
        for timeline in tree.timelines().filter(|timeline| !timeline.is_expired()) {
            if windows
                .iter()
                .all(|window| window.timeline != timeline.id())
            {
                windows.push(Window::of(timeline, u64::MAX, Depth::Listing)?);
            }
        }
        windows.sort_by_key(|window| window.timeline);
        Ok(Some(windows_json(&tree, &windows)))
    }

    pub(super) fn examine(
        &self,
        source: Option<DatabaseId>,
        sought: &[Commit],
    ) -> Result<Option<ArchivedCopy>, Error> {
        let Some(tree) = timelines(self.own()?, source)? else {
            return Ok(None);
        };
        let Some(id) = restorable(&tree)? else {
            return Ok(None);
        };
        let timeline = tree.choose(Some(id))?;
        let corrupt =
            || Error::OutOfReach(format!("the end of timeline {id} is corrupt or missing"));
        let state = timeline
            .head
            .and_then(|head| head.intact())
            .ok_or_else(corrupt)?;
        let end = last_commit(&state).ok_or_else(corrupt)?;
        let mut found = Vec::new();
        for commit in sought.iter().filter(|commit| **commit != end) {
            found.extend(find_commit(&tree, timeline, *commit)?);
        }
        let is_successor = |group: &GroupId| {
            timeline.tagged(TagKind::Restored(ClusterId(group.0))) == Some(end.index())
        };
        let groups = sought.iter().map(|commit| commit.group());
        Ok(Some(ArchivedCopy {
            catalog: state.settings.catalog.map(|it| GroupId(it.group.0)),
            end,
            time: state.time,
            process: process_of(&timeline.store, end.index())?,
            found,
            successors: groups.filter(is_successor).collect(),
        }))
    }

    pub(super) fn download_earlier_catalog(
        &self,
        group: GroupId,
        path: &Path,
    ) -> Result<bool, Error> {
        let Some(tree) = timelines(self.own()?, Some(DatabaseId::CATALOG))? else {
            return Ok(false);
        };
        let mut earlier = Vec::new();
        for timeline in tree.timelines() {
            if writer(timeline).is_some_and(|writer| writer != group) && timeline.had_snapshot()? {
                earlier.push((tree.is_eligible(timeline), timeline.id()));
            }
        }
        let Some((_, id)) = earlier.into_iter().max() else {
            return Ok(false);
        };
        match wallaby_archive::restore(&tree, Some(id), Target::Newest, path, &mut |_| {}) {
            Err(error) if error.is_defect() || matches!(error, Error::OutOfReach(_)) => {
                tracing::warn!(%error, "the archived catalog is unusable; repeat recent deletions");
                Ok(false)
            }
            restored => restored.map(|_| true),
        }
    }

    pub(super) fn record_recovery(&self, uuid: DatabaseId, group: GroupId) {
        record_successor(
            self.own().and_then(|store| timelines(store, Some(uuid))),
            group,
        );
    }

    /// Whether the archive has the default database's commits up to `time`, or all of `applied`.
    pub(super) fn covers_default(
        &self,
        applied: &AppliedState,
        time: CommitTime,
    ) -> Result<bool, Error> {
        let Some(tree) = timelines(self.own()?, None)? else {
            return Ok(false);
        };
        let timeline = tree.choose(None)?;
        let commit = applied.data.map_or(0, |commit| commit.index);
        let end = timeline.head.and_then(|head| head.state);
        let end = end.filter(|state| state.cluster == applied.cluster);
        Ok(
            end.is_some_and(|end| end.index >= commit || end.time > time)
                && timeline.had_snapshot()?,
        )
    }

    pub(super) fn is_copy(&self) -> Result<bool, Error> {
        if self.replaces_original.load(Ordering::Acquire) {
            return Ok(false);
        }
        let Some(own) = self.own()? else {
            return Ok(true);
        };
        let tree = timelines(Some(own), Some(DatabaseId::CATALOG))?;
        Ok(tree.as_ref().map_or(Ok(None), restorable)?.is_none())
    }

    /// The databases of the archive from which the catalog is restored. A copy that recovers its
    /// catalog later must not acquire what the original has created meanwhile.
    pub(super) fn list(&self) -> Result<Vec<DatabaseId>, Error> {
        let mut ids = self.own()?.as_ref().map_or(Ok(Vec::new()), accepted_ids)?;
        if ids.iter().all(|id| *id == DatabaseId::CATALOG.to_string())
            && let Some(source) = self.source()?
        {
            ids.extend(accepted_ids(&source)?);
        }
        let uuids = ids.iter().filter_map(|id| id.parse().ok());
        Ok(uuids.filter(|uuid| *uuid != DatabaseId::CATALOG).collect())
    }

    pub(super) fn find_missing(&self, mut ids: Vec<DatabaseId>) -> Result<Vec<DatabaseId>, Error> {
        let Some((store, _)) = &self.own else {
            return Ok(Vec::new());
        };
        let stored = BTreeSet::from_iter(store.database_ids()?);
        ids.retain(|id| !stored.contains(&id.to_string()));
        match ids[..] {
            [] => {}
            [id] => Mark::Damaged(id.to_string()).create(store)?,
            _ => Mark::Lost(0).create(store)?,
        }
        Ok(ids)
    }

    pub(super) fn inspect(&self, uuid: DatabaseId) -> Result<(), Error> {
        let Some((root, _)) = &self.own else {
            return Ok(());
        };
        let id = uuid.to_string();
        let tree = TimelineTree::load(&root.database(&id));
        let probe = |tree: TimelineTree| {
            tree.timelines().try_for_each(Timeline::renew_record)?;
            tree.choose(None)?.probe_newest()
        };
        match tree.and_then(probe) {
            // A new snapshot would not help, and another check reports this.
            Err(Error::Key { .. }) => Ok(()),
            Err(error) if !matches!(error, Error::Store { .. }) => {
                Mark::Review(0, Some(id)).create(root)?;
                Err(error)
            }
            result => result,
        }
    }

    /// `None` also for a database that was lost before its first snapshot was stored.
    pub(super) fn label(&self, uuid: DatabaseId) -> Result<Option<DatabaseName>, Error> {
        match self.read_label(uuid) {
            // One corrupt object must neither hide its database nor hold up all the others.
            Err(error) if error.is_defect() => Ok(format!("restored-{uuid}").parse().ok()),
            result => result,
        }
    }

    fn read_label(&self, uuid: DatabaseId) -> Result<Option<DatabaseName>, Error> {
        for open in [Self::own, Self::source] {
            let Some(store) = open(self)?.map(|store| store.database(&uuid.to_string())) else {
                continue;
            };
            for timeline in TimelineTree::load(&store)?.timelines() {
                if timeline.had_snapshot()? {
                    return Ok(store.label()?.and_then(|name| name.parse().ok()));
                }
            }
        }
        Ok(None)
    }

    pub(super) fn remove(&self, uuid: DatabaseId) -> Result<(), Error> {
        let own = self.own()?;
        own.map_or(Ok(()), |store| store.remove_database(&uuid.to_string()))
    }

    fn own(&self) -> Result<Option<Store>, Error> {
        let Some((store, options)) = &self.own else {
            return Ok(None);
        };
        with_name(store.clone(), options.cluster_name.as_ref()).map(Some)
    }

    fn source(&self) -> Result<Option<Store>, Error> {
        let Some(source) = self.source.lock().clone() else {
            return Ok(None);
        };
        let key = source.key.as_deref().map(ArchiveKey::read).transpose()?;
        let store = Store::open_configured(&source.address)?.with_key(key);
        with_name(store, source.cluster_name.as_ref()).map(Some)
    }
}

fn accepted_ids(store: &Store) -> Result<Vec<String>, Error> {
    let rejected = store.rejected_ids()?;
    let mut ids = store.database_ids()?;
    ids.retain(|id| !rejected.contains(id));
    ids.sort_unstable();
    Ok(ids)
}

fn with_name(store: Store, name: Option<&ClusterName>) -> Result<Store, Error> {
    ClusterName::check(ClusterName::of(&store)?.as_ref(), name).map(|()| store)
}

/// The timelines of a named database or of the default one, unless none has an object.
fn timelines(root: Option<Store>, uuid: Option<DatabaseId>) -> Result<Option<TimelineTree>, Error> {
    let store = match (root, uuid) {
        (None, _) => return Ok(None),
        (Some(root), None) => root,
        (Some(root), Some(uuid)) => root.database(&uuid.to_string()),
    };
    Ok(Some(TimelineTree::load(&store.cached())?).filter(|tree| !tree.tips().is_empty()))
}

fn restore(
    tree: Option<&TimelineTree>,
    request: &Download,
    progress: &mut dyn FnMut(&str),
) -> Result<Option<Downloaded>, Error> {
    let Some((tree, id)) = tree.zip(tree.map_or(Ok(None), restorable)?) else {
        return Ok(None);
    };
    let time = request.at.map(timestamp::of);
    let target = time.map_or(Target::Newest, Target::Time);
    let target = request.index.map_or(target, Target::Index);
    let restored = wallaby_archive::restore(tree, Some(id), target, &request.path, progress)?;
    let url = tree.choose(Some(id))?.store.url();
    let warnings = restored.warnings;
    let last_commit = timestamp::text(restored.time);
    tracing::info!(
        url,
        last_commit,
        ?warnings,
        "downloaded an archived database"
    );
    let settings = Some(tree.with_origin(restored.settings));
    Ok(Some(Downloaded { settings }))
}

/// The group whose log a timeline holds.
fn writer(timeline: &Timeline) -> Option<GroupId> {
    Some(GroupId(timeline.head?.state?.cluster.0))
}

fn last_commit(state: &State) -> Option<Commit> {
    Some(Commit::new(state.cluster, state.data()?, state.hash))
}

/// The process that has made the commit at `index`, with which a replica can tell that it has it.
fn process_of(store: &Store, index: u64) -> Result<Option<u32>, Error> {
    for segment in log::segments(store, index, index)? {
        let entries = match log::read(store, segment.name) {
            Err(error) if error.is_defect() => continue,
            batch => batch?.entries,
        };
        if let Some((_, delta)) = entries.iter().find(|(at, _)| at.index == index) {
            return Ok(DeltaHeader::peek(delta).map(|header| header.process()));
        }
    }
    Ok(None)
}

/// Looks in the history of `newest` for a commit with the hash of `sought`, at its index or soon
/// after. The index of a replica without its log is only a lower bound.
fn find_commit(
    tree: &TimelineTree,
    newest: &Timeline,
    sought: Commit,
) -> Result<Option<Commit>, Error> {
    for (timeline, end) in tree.lineage(newest) {
        if writer(timeline) != Some(sought.group()) || sought.index() > end {
            continue;
        }
        // The oldest state names its last commit, although the log of that commit is not stored.
        let created_at = timeline.record.as_ref().map(|record| record.start_index);
        let oldest = created_at.max(timeline.tagged(TagKind::WindowStart));
        let first = sought.index().max(oldest.unwrap_or(0));
        let is_sought = |state: &State| state.hash == sought.hash() && state.data_index() <= end;
        match search(&timeline.store, first, is_sought) {
            Ok(Some(state)) => return Ok(last_commit(&state)),
            Err(error) if !error.is_defect() => return Err(error),
            _ => {}
        }
    }
    Ok(None)
}

fn search(
    store: &Store,
    first: u64,
    is_sought: impl Fn(&State) -> bool,
) -> Result<Option<State>, Error> {
    let state = log::state_at(store, first)?;
    if is_sought(&state) {
        return Ok(Some(state));
    }
    let segments = log::segments(store, first, first + SEARCHED_ENTRIES)?;
    for segment in segments.iter().take(SEARCHED_OBJECTS) {
        let batch = log::read(store, segment.name)?;
        let found = batch.commits().find(|it| it.index > first && is_sought(it));
        if found.is_some() {
            return Ok(found);
        }
    }
    Ok(None)
}

/// The default timeline or, if that was lost during its first upload, its nearest ancestor.
fn restorable(tree: &TimelineTree) -> Result<Option<TimelineId>, Error> {
    for (timeline, _) in tree.lineage(tree.choose(None)?) {
        if timeline.had_snapshot()? {
            return Ok(Some(timeline.id()));
        }
    }
    Ok(None)
}

/// Makes the timeline of `group` a child of the default one. The tag has no effect if the group
/// never archives. A failure must not prevent recovery; the group's settings name the parent too.
fn record_successor(tree: Result<Option<TimelineTree>, Error>, group: GroupId) {
    let tag = |tree: TimelineTree| {
        let parent = tree.choose(None)?;
        let index = parent.head.map_or(0, |head| head.data_index());
        Tag::create(&parent.store, index, TagKind::Restored(ClusterId(group.0)))
    };
    if let Err(error) = tree.and_then(|tree| tree.map_or(Ok(()), tag)) {
        tracing::warn!(%error, "cannot record the recovery of a database in the archive");
    }
}

const SEARCHED_ENTRIES: u64 = 1024;
/// Each costs a request to the store.
const SEARCHED_OBJECTS: usize = 32;
