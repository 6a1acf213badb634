//! The recovery window of a timeline: the states that can be restored, and the defects among them.

use std::collections::BTreeSet;
use std::thread;

use serde_json::{Value, json};
use tokio::sync::Mutex;

use crate::error::{Error, catch_defect};
use crate::log::{self, Segment};
use crate::ltx::HEADER_BYTES;
use crate::name::{Folder, Name, TimelineId};
use crate::page_file::PageFile;
use crate::state::State;
use crate::store::Store;
use crate::tag::TagKind;
use crate::target::follows_gap;
use crate::timeline::{Reason, Timeline};
use crate::timeline_tree::TimelineTree;
use crate::timestamp;

/// How thoroughly a window is checked.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Depth {
    /// Lists all objects, which finds the missing ones.
    Listing,
    /// Also downloads all objects, which finds the corrupt ones.
    Content,
}

/// A range in which every state can be restored.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Span {
    /// The oldest state.
    pub first: State,
    /// The newest state.
    pub last: State,
}

/// A gap, or a corrupt or missing object.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Defect {
    /// The first index affected.
    pub index: u64,
    /// A sentence for operators, with the object's key if it is known.
    pub description: String,
    /// Whether an operator has accepted the defect.
    pub is_acknowledged: bool,
}

/// The recovery window of one timeline.
#[derive(Clone, Debug)]
pub struct Window {
    /// The timeline.
    pub timeline: TimelineId,
    /// The restorable ranges, oldest first.
    pub spans: Vec<Span>,
    /// The defects, oldest first.
    pub defects: Vec<Defect>,
    /// The index of the newest usable snapshot.
    pub snapshot: Option<u64>,
}

impl Window {
    /// Checks a timeline and its ancestors up to their branch points. The oldest comes first.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Store`] if a request to the store fails.
    pub fn of_lineage(
        tree: &TimelineTree,
        timeline: &Timeline,
        depth: Depth,
    ) -> Result<Vec<Self>, Error> {
        let mut lineage = tree.lineage(timeline);
        lineage[0].1 = u64::MAX;
        let retained = lineage
            .into_iter()
            .rev()
            .filter(|(ancestor, _)| !ancestor.is_expired());
        retained
            .map(|(ancestor, end)| Self::of(ancestor, end, depth))
            .collect()
    }

    /// Checks a timeline up to the index `end`.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Store`] if a request to the store fails. Unusable objects are reported in
    /// the result instead.
    pub fn of(timeline: &Timeline, end: u64, depth: Depth) -> Result<Self, Error> {
        let created_at = timeline
            .record
            .as_ref()
            .map_or(0, |record| record.start_index);
        let head = timeline
            .head
            .map_or(timeline.window_start(), |head| head.index);
        let mut survey = Survey {
            timeline,
            depth,
            end: head.min(end.max(created_at)),
            ranges: Vec::new(),
            window: Self {
                timeline: timeline.id(),
                spans: Vec::new(),
                defects: Vec::new(),
                snapshot: None,
            },
        };
        if let Some(defect) = &timeline.record_defect {
            survey.defect(0, defect.clone());
        }
        if timeline.reason() == Some(Reason::Gap) && timeline.window_start() <= created_at {
            let what = "earlier commits could not be archived, or were deleted from the store";
            survey.defect(0, format!("gap before index {created_at}: {what}"));
        }
        if timeline.window_start() <= survey.end {
            survey.run()?;
        }
        survey.window.defects.sort_by_key(|defect| defect.index);
        Ok(survey.window)
    }

    /// Whether restoring the newest state would run into a defect, which a new snapshot avoids.
    #[must_use]
    pub fn needs_snapshot(&self) -> bool {
        self.defects.last().map(|defect| defect.index) > self.snapshot
    }
}

/// The recovery windows as JSON.
#[must_use]
pub fn windows_json(tree: &TimelineTree, windows: &[Window]) -> Value {
    let default = tree.choose(None).ok().map(Timeline::id);
    let describe = |window: &Window| {
        let spans = window.spans.iter().map(|span| {
            let [first, last] = [span.first, span.last]
                .map(|point| json!({ "index": point.index, "time": timestamp::text(point.time) }));
            json!({ "first": first, "last": last })
        });
        let defects = window.defects.iter().map(|defect| {
            json!({
                "index": defect.index,
                "description": defect.description,
                "acknowledged": defect.is_acknowledged,
            })
        });
        let timeline = tree.choose(Some(window.timeline)).ok();
        let child = timeline.filter(|timeline| timeline.parent().is_some());
        json!({
            "timeline": window.timeline.0,
            "default": default == Some(window.timeline),
            "parent": timeline.and_then(Timeline::parent).map(|parent| parent.timeline.0),
            "reason": timeline.and_then(Timeline::reason),
            "follows_gap": child.is_some_and(|child| follows_gap(child, child.window_start())),
            "snapshot_index": window.snapshot,
            "restorable": spans.collect::<Value>(),
            "defects": defects.collect::<Value>(),
        })
    };
    windows.iter().map(describe).collect()
}

struct Survey<'a> {
    timeline: &'a Timeline,
    depth: Depth,
    end: u64,
    /// The first and last index of each span so far.
    ranges: Vec<(u64, u64)>,
    window: Window,
}

impl Survey<'_> {
    fn run(&mut self) -> Result<(), Error> {
        let store = &self.timeline.store;
        let start = self.timeline.window_start();
        let listed = store.list(Folder::Snapshots, start..self.end + 1)?;
        let mut snapshots: BTreeSet<u64> = listed.into_iter().map(Name::end).collect();
        snapshots.extend(self.timeline.tagged(TagKind::WindowStart));
        // One snapshot interval at a time, which bounds the memory for listings.
        let ends = snapshots.iter().skip(1).copied().chain([self.end]);
        for (from, to) in snapshots.iter().copied().zip(ends) {
            match catch_defect(self.check_snapshot(from))? {
                Ok(()) => {
                    self.window.snapshot = Some(from);
                    self.resume_at(from);
                }
                Err(defect) => self.defect(from, defect.to_string()),
            }
            self.follow(from, to)?;
        }
        if let Some(reached) = self.reached().filter(|reached| *reached < self.end) {
            let what =
                "later commits cannot be restored, because a log object is missing or corrupt";
            self.defect(reached + 1, format!("gap after index {reached}: {what}"));
        }
        for (first, last) in self.ranges.clone() {
            let span = log::state_at(store, first)
                .and_then(|first| log::state_at(store, last).map(|last| Span { first, last }));
            match catch_defect(span)? {
                Ok(span) => self.window.spans.push(span),
                Err(defect) => self.defect(last, defect.to_string()),
            }
        }
        Ok(())
    }

    fn check_snapshot(&self, index: u64) -> Result<(), Error> {
        let store = &self.timeline.store;
        let name = Name::Snapshot(index);
        if self.depth == Depth::Content || store.size(name)? <= Some(HEADER_BYTES as u64) {
            PageFile::check(store, name)?;
        }
        log::state_at(store, index).map(drop)
    }

    /// Extends the spans by the objects between two snapshots.
    fn follow(&mut self, from: u64, to: u64) -> Result<(), Error> {
        let store = &self.timeline.store;
        let mut objects = log::segments(store, from, to)?;
        objects.retain(|object| {
            object.name == Name::Anchor(from) || (object.last > from && object.name.start() < to)
        });
        let incrementals = store.list(Folder::Incrementals, from..to)?.into_iter();
        let incrementals = incrementals.filter(|name| name.end() <= to);
        objects.extend(incrementals.map(|name| Segment {
            name,
            last: name.end(),
            is_unreadable: false,
        }));
        // A page file takes effect at its end, ahead of the log object that starts there.
        objects.sort_by_key(|object| match object.name {
            Name::Incremental { last, .. } => (last, false),
            name => (name.start(), true),
        });
        for Segment { name, last, .. } in self.readable(&objects)? {
            let mut ranges = self.ranges.iter_mut().rev();
            match ranges.find(|(first, end)| (*first..=*end).contains(&name.start())) {
                Some(range) if name.folder() == Folder::Log => range.1 = range.1.max(last.min(to)),
                Some(_) => self.resume_at(last),
                None => {}
            }
        }
        Ok(())
    }

    /// Drops the objects that fail their check, and records them as defects.
    fn readable(&mut self, objects: &[Segment]) -> Result<Vec<Segment>, Error> {
        let store = &self.timeline.store;
        let depth = self.depth;
        let turn = Mutex::new(());
        let check_all = |chunk: &[Segment]| -> Result<Vec<_>, Error> {
            let wanted = chunk
                .iter()
                .filter(|object| depth == Depth::Content || object.is_unreadable);
            let checked = wanted.map(|object| {
                Ok(catch_defect(check(store, object.name, &turn))?
                    .err()
                    .map(|defect| (object.name, defect)))
            });
            checked.filter_map(Result::transpose).collect()
        };
        let defects = thread::scope(|scope| {
            let chunks = objects.chunks(objects.len().div_ceil(DOWNLOADS_MAX).max(DOWNLOADS_MAX));
            let threads: Vec<_> = chunks
                .map(|chunk| scope.spawn(|| check_all(chunk)))
                .collect();
            let results = threads
                .into_iter()
                .map(|result| result.join().expect("checks do not panic"));
            results.collect::<Result<Vec<_>, Error>>()
        })?;
        let mut defective = BTreeSet::new();
        for (name, defect) in defects.into_iter().flatten() {
            self.defect(name.end(), defect.to_string());
            defective.insert(name);
        }
        Ok(objects
            .iter()
            .filter(|object| !defective.contains(&object.name))
            .copied()
            .collect())
    }

    /// Notes that a page file restores `index`, which starts a new span after a gap.
    fn resume_at(&mut self, index: u64) {
        match self.reached() {
            Some(reached) if reached >= index => return,
            Some(reached) => {
                let what = "a log object is missing or corrupt";
                self.defect(
                    reached + 1,
                    format!("gap between index {reached} and {index}: {what}"),
                );
            }
            None => {}
        }
        self.ranges.push((index, index));
    }

    fn reached(&self) -> Option<u64> {
        self.ranges.last().map(|(_, last)| *last)
    }

    fn defect(&mut self, index: u64, description: String) {
        let is_acknowledged = self
            .timeline
            .indexes(TagKind::Acknowledged)
            .any(|tagged| tagged == index);
        let defect = Defect {
            index,
            description,
            is_acknowledged,
        };
        if self.window.defects.last() != Some(&defect) {
            self.window.defects.push(defect);
        }
    }
}

/// A log object is checked in memory, so large ones take turns.
fn check(store: &Store, name: Name, turn: &Mutex<()>) -> Result<(), Error> {
    match name.folder() {
        Folder::Log if log::read_small(store, name)?.is_some() => Ok(()),
        Folder::Log => {
            let _turn = turn.blocking_lock();
            log::read(store, name).map(drop)
        }
        Folder::Incrementals | Folder::Snapshots => PageFile::check(store, name),
    }
}

/// Concurrent downloads. Most objects are small, so latency dominates.
const DOWNLOADS_MAX: usize = 8;
