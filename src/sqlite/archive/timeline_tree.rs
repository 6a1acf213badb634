//! The timelines of an archive, and the rule that picks the default one for a restore.
//!
//! Timelines form a tree whose root is the empty database. A timeline is a *tip* unless another one
//! contains all its commits; of two with the same commits, the newer one counts. A single tip is
//! the default. Several tips are a conflict, which only an operator can resolve: selecting a
//! timeline removes the others, and their future descendants, from consideration. No clock is
//! involved.

use std::collections::{BTreeMap, BTreeSet};

use wallaby_wal::{RestoredFrom, Settings};

use crate::error::{Error, catch_defect};
use crate::log;
use crate::mark::Mark;
use crate::name::TimelineId;
use crate::store::Store;
use crate::tag::{Tag, TagKind};
use crate::timeline::{Branch, RECORD_SUFFIX, Record, Timeline};

/// The timelines of an archive, as of the last [`TimelineTree::refresh`].
pub struct TimelineTree {
    store: Store,
    timelines: BTreeMap<TimelineId, Timeline>,
    marks: BTreeSet<Mark>,
}

impl TimelineTree {
    /// Reads the folder `timelines/`, and the end of each timeline.
    ///
    /// # Errors
    ///
    /// Fails in the same cases as [`TimelineTree::refresh`].
    pub fn load(store: &Store) -> Result<Self, Error> {
        let mut tree = Self {
            store: store.clone(),
            timelines: BTreeMap::new(),
            marks: BTreeSet::new(),
        };
        tree.refresh()?;
        Ok(tree)
    }

    /// Picks up new timelines, tags and log objects.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Store`] if a request to the store fails, and [`Error::Key`] if the end of a
    /// candidate for the default timeline does not match the encryption key.
    pub fn refresh(&mut self) -> Result<(), Error> {
        let files = self.store.list_timelines_folder()?;
        let tags: Vec<Tag> = files.iter().filter_map(|file| Tag::parse(file)).collect();
        let numbers = files
            .iter()
            .filter_map(|file| file.trim_end_matches(RECORD_SUFFIX).parse().ok());
        let mut ids: BTreeSet<TimelineId> = numbers.map(TimelineId).collect();
        ids.extend(tags.iter().map(|tag| tag.timeline));
        let is_first_listed = !ids.insert(TimelineId::FIRST);
        let mut timelines = BTreeMap::new();
        for id in ids {
            let tags = tags.iter().filter(|tag| tag.timeline == id).copied();
            let has_record = files.contains(&format!("{id}{RECORD_SUFFIX}"));
            let timeline = self.read_timeline(id, has_record, tags.collect())?;
            if id != TimelineId::FIRST || is_first_listed || timeline.head.is_some() {
                timelines.insert(id, timeline);
            }
        }
        self.timelines = timelines;
        self.marks = files.iter().filter_map(|file| Mark::parse(file)).collect();
        // Other timelines may use a retired key.
        let mut heads = self
            .tips()
            .into_iter()
            .filter_map(|tip| Some((&tip.store, tip.head?)));
        heads.try_for_each(|(store, head)| log::check_key(store, head))
    }

    fn read_timeline(
        &self,
        id: TimelineId,
        has_record: bool,
        tags: Vec<Tag>,
    ) -> Result<Timeline, Error> {
        let cached = self.timelines.get(&id);
        let mut timeline = Timeline {
            store: self.store.on(id),
            record: cached
                .and_then(|cached| cached.record.clone())
                .filter(|_| has_record),
            head: None,
            record_defect: None,
            tags,
        };
        if timeline.record.is_none() && (has_record || id != TimelineId::FIRST) {
            match catch_defect(Record::read(&timeline.store))? {
                Ok(record) => timeline.record = Some(record),
                Err(defect) => timeline.record_defect = Some(defect.to_string()),
            }
        }
        timeline.head = match cached.and_then(|cached| cached.head) {
            _ if timeline.is_expired() => None,
            Some(head) => log::advance(&timeline.store, head)?,
            None => log::head(&timeline.store)?,
        };
        Ok(timeline)
    }

    /// Records the end of a timeline that the caller writes, which saves reading it back.
    pub fn set_head(&mut self, id: TimelineId, head: log::Head) {
        if let Some(timeline) = self.timelines.get_mut(&id) {
            timeline.head = Some(head);
        }
    }

    /// The marks of the whole archive, if this is the tree of its default database.
    #[must_use]
    pub const fn marks(&self) -> &BTreeSet<Mark> {
        &self.marks
    }

    /// All timelines, oldest first.
    pub fn timelines(&self) -> impl DoubleEndedIterator<Item = &Timeline> {
        self.timelines.values()
    }

    /// The timeline with this number or, for `None`, the default timeline.
    ///
    /// # Errors
    ///
    /// Returns [`Error::OutOfReach`] if timeline `id` does not exist. Without an `id`, returns
    /// [`Error::Empty`] if there is no candidate for the default, and [`Error::Ambiguous`] if there
    /// are several. [`Error::Litestream`] means that the only one is not Wallaby's.
    pub fn choose(&self, id: Option<TimelineId>) -> Result<&Timeline, Error> {
        match (id, &*self.tips()) {
            (Some(id), _) => self.timelines.get(&id).ok_or_else(|| {
                Error::OutOfReach(format!(
                    "the archive has no timeline {id}; see `wallaby restore [URL] --list`"
                ))
            }),
            (None, []) => Err(Error::Empty),
            (None, [only]) if is_foreign(only) => Err(Error::Litestream),
            (None, [only]) => Ok(only),
            (None, tips) => Err(Error::Ambiguous(
                tips.iter().map(ToString::to_string).collect(),
            )),
        }
    }

    /// Notes in the settings of a restored database that it continues the default timeline.
    #[must_use]
    pub fn with_origin(&self, settings: Settings) -> Settings {
        let restored_from = self.choose(None).ok().and_then(|timeline| {
            let commit = Some((timeline.id().0, last_commit(timeline)));
            let cluster = timeline.head?.state?.cluster;
            Some(RestoredFrom { cluster, commit })
        });
        Settings {
            restored_from,
            ..settings
        }
    }

    /// The branch point of a restored database, unless its data came from another archive.
    #[must_use]
    pub fn branch_of(&self, origin: RestoredFrom) -> Option<Branch> {
        let (id, index) = origin.commit.unzip();
        let parent = self.choose(id.map(TimelineId)).ok()?;
        (parent.head?.state?.cluster == origin.cluster).then(|| Branch {
            timeline: parent.id(),
            index: index.unwrap_or_else(|| last_commit(parent)),
        })
    }

    /// Whether the archive shows no sign of ever having held data.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.timelines().all(|timeline| {
            let has_grown = timeline.has_grown_at(last_commit(timeline));
            !has_grown && timeline.parent().is_none() && timeline.window_start() == 0
        })
    }

    /// The candidates for the default timeline, oldest first.
    #[must_use]
    pub fn tips(&self) -> Vec<&Timeline> {
        let mut tips: Vec<&Timeline> = Vec::new();
        // A timeline that has lost all its objects still counts, so that a restore fails instead of
        // silently returning an ancestor's stale data.
        let had_data =
            |timeline: &&Timeline| timeline.head.is_some() || timeline.window_start() > 0;
        let is_current =
            |timeline: &&Timeline| !timeline.is_expired() && self.is_eligible(timeline);
        for timeline in self.timelines().filter(had_data).filter(is_current) {
            tips.retain(|tip| !self.contains(timeline, tip));
            if !tips.iter().any(|tip| self.contains(tip, timeline)) {
                tips.push(timeline);
            }
        }
        tips
    }

    /// Whether the history of `outer` includes every commit of `inner`.
    #[must_use]
    pub fn contains(&self, outer: &Timeline, inner: &Timeline) -> bool {
        let mut lineage = self.lineage(inner).into_iter();
        let newest = lineage.find(|(timeline, index)| timeline.has_grown_at(*index));
        newest.is_none_or(|(holder, index)| {
            let mut lineage = self.lineage(outer).into_iter();
            lineage.any(|(timeline, end)| {
                // A first state that is ahead of the parent belongs to every later state.
                let start = timeline
                    .record
                    .as_ref()
                    .map_or(0, |record| record.start_index);
                timeline.id() == holder.id() && end.max(start) >= index
            })
        })
    }

    /// A timeline and its ancestors, newest first, each with the index of its last commit that
    /// belongs to the timeline's history.
    #[must_use]
    pub fn lineage<'a>(&'a self, timeline: &'a Timeline) -> Vec<(&'a Timeline, u64)> {
        let parent = |(child, _): &(&Timeline, u64)| {
            let branch = child.parent()?;
            let record = child.record.as_ref()?;
            let parent = self.timelines.get(&branch.timeline)?;
            let end = parent.head.and_then(|head| head.intact());
            let late = end.filter(|end| record.includes_late(end));
            Some((
                parent,
                branch.index.max(late.map_or(0, |end| end.data_index())),
            ))
        };
        std::iter::successors(Some((timeline, last_commit(timeline))), parent).collect()
    }

    /// Creates the next timeline and returns its store.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Exists`] if another writer has created the timeline since this tree was
    /// read, and [`Error::Store`] if the upload fails.
    pub fn create(&self, record: &Record) -> Result<Store, Error> {
        let store = self.store.on(TimelineId(self.newest().0.saturating_add(1)));
        record.create(&store)?;
        Ok(store)
    }

    /// Makes a timeline the default. Deletes nothing, and a later selection overrides this one.
    ///
    /// # Errors
    ///
    /// Returns [`Error::OutOfReach`] if the timeline does not exist or has no data, and
    /// [`Error::Store`] if the selection cannot be uploaded.
    pub fn select(&self, id: TimelineId) -> Result<(), Error> {
        let timeline = self.choose(Some(id))?;
        let empty = || Error::OutOfReach(format!("timeline {id} has no data to restore"));
        let kind = TagKind::Selected {
            sequence: self
                .selection()
                .map_or(0, |(last, ..)| last.saturating_add(1)),
            newest: self.newest(),
        };
        Tag::create(
            &timeline.store,
            timeline.head.ok_or_else(empty)?.index,
            kind,
        )
    }

    /// Whether the latest selection leaves a timeline in consideration.
    #[must_use]
    pub fn is_eligible(&self, timeline: &Timeline) -> bool {
        self.selection().is_none_or(|(_, selected, newest)| {
            let mut ids = self
                .lineage(timeline)
                .into_iter()
                .map(|(ancestor, _)| ancestor.id());
            ids.find(|id| *id <= newest).is_none_or(|id| id == selected)
        })
    }

    /// The timeline that an operator has selected last.
    #[must_use]
    pub fn selected(&self) -> Option<TimelineId> {
        self.selection().map(|(_, selected, _)| selected)
    }

    /// The latest selection: its sequence number, its timeline, and the newest timeline it covers.
    fn selection(&self) -> Option<(u32, TimelineId, TimelineId)> {
        let tags = self.timelines().flat_map(|timeline| &timeline.tags);
        let selections = tags.filter_map(|tag| match tag.kind {
            TagKind::Selected { sequence, newest } => Some((sequence, tag.timeline, newest)),
            _ => None,
        });
        selections.max()
    }

    fn newest(&self) -> TimelineId {
        self.timelines()
            .next_back()
            .map_or(TimelineId(0), Timeline::id)
    }
}

impl Store {
    /// Whether a cluster has archived any database here, with whichever key.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Store`] if a request to the store fails.
    pub fn has_data(&self) -> Result<bool, Error> {
        match TimelineTree::load(self) {
            Ok(tree) => Ok(!tree.is_empty() || !self.database_ids()?.is_empty()),
            Err(Error::Key { .. }) => Ok(true),
            Err(error) => Err(error),
        }
    }
}

/// Whether a timeline has page files, and nothing that only Wallaby writes.
fn is_foreign(timeline: &Timeline) -> bool {
    timeline.record.is_none()
        && timeline.record_defect.is_none()
        && timeline.tags.is_empty()
        && timeline.head.is_some_and(|head| head.state.is_none())
}

fn last_commit(timeline: &Timeline) -> u64 {
    timeline.head.map_or(0, |head| head.data_index())
}
