//! Deletes the objects that have left the recovery window.
//!
//! The current time plays no part. The age of a snapshot is the sum of the intervals between the
//! snapshots that follow it. Each interval counts as the smallest of three measurements: by commit
//! timestamps, by the store's clock, and the snapshot interval that the leader keeps by its
//! monotonic clock. The longest interval is left out, so one clock jump deletes nothing even where
//! the leader and the store share a clock. Every error therefore retains data for longer.
//!
//! One pass expires at most two snapshots. A retention that was lowered by mistake thus shortens
//! the window gradually.

use std::time::Duration;

use wallaby_wal::CommitTime;

use crate::error::{Error, catch_defect};
use crate::log;
use crate::name::{Folder, Name};
use crate::page_file::PageFile;
use crate::tag::{Tag, TagKind};
use crate::timeline::Timeline;
use crate::timeline_tree::TimelineTree;

/// A retention policy.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Retention {
    /// The minimum length of the recovery window.
    pub period: Duration,
    /// The time between scheduled snapshots.
    pub snapshot_interval: Duration,
}

/// Expires old objects of a timeline and its ancestors. Does nothing while timelines conflict, and
/// spares ancestors that have commits of their own past the branch point.
///
/// Returns the error of a deletion that has failed, as it does while the store locks an object. The
/// recovery window is intact then, and the next call deletes what is left.
///
/// # Errors
///
/// Returns [`Error::Store`] if another request to the store fails.
pub fn expire(
    tree: &TimelineTree,
    timeline: &Timeline,
    retention: Retention,
) -> Result<Option<Error>, Error> {
    let is_default = tree
        .choose(None)
        .is_ok_and(|chosen| chosen.id() == timeline.id());
    if !is_default {
        return Ok(None);
    }
    let mut lineage = Vec::from_iter(
        tree.lineage(timeline)
            .into_iter()
            .map(|(ancestor, _)| ancestor),
    );
    lineage.retain(|ancestor| tree.contains(timeline, ancestor));
    let ancestors = lineage
        .iter()
        .skip(1)
        .filter(|ancestor| !ancestor.is_expired());
    let period = (ancestors.filter_map(|ancestor| ancestor.record.as_ref()))
        .map(|record| Duration::from_secs(record.retention_seconds))
        .fold(retention.period, Duration::max);
    // The snapshots that are old enough to start the window, newest first.
    let mut age = Age::default();
    let mut candidates = Vec::new();
    for holder in &lineage {
        let snapshots = holder
            .store
            .list(Folder::Snapshots, holder.window_start()..u64::MAX)?;
        for snapshot in snapshots.into_iter().rev() {
            let anchor = log::read_dated(&holder.store, Name::Anchor(snapshot.end()));
            if let Ok((anchor, stored_at)) = catch_defect(anchor)? {
                age.extend([anchor.begin.time, stored_at], retention.snapshot_interval);
                candidates.extend(age.is_at_least(period).then_some((holder, snapshot)));
            }
        }
    }
    candidates.truncate(
        candidates
            .len()
            .saturating_sub(EXPIRED_SNAPSHOTS_MAX)
            .max(1),
    );
    for (holder, snapshot) in candidates.into_iter().rev() {
        // Older snapshots are the fallback for a corrupt one, so check it before deleting them.
        // All old ones may be cold, and must expire nevertheless.
        let checked = catch_defect(PageFile::check(&holder.store, snapshot))?;
        if matches!(checked, Ok(()) | Err(Error::Cold(_))) {
            let mut failure = None;
            for ancestor in lineage
                .iter()
                .rev()
                .filter(|ancestor| ancestor.id() < holder.id())
            {
                failure = failure.or(truncate(ancestor, u64::MAX)?);
            }
            return Ok(failure.or(truncate(holder, snapshot.end())?));
        }
    }
    Ok(None)
}

const EXPIRED_SNAPSHOTS_MAX: usize = 2;

/// A lower bound of a snapshot's age, accumulated from the newest snapshot backwards.
#[derive(Default)]
struct Age {
    newer: Option<[CommitTime; 2]>,
    sum_us: i128,
    longest_us: i128,
}

impl Age {
    fn extend(&mut self, times: [CommitTime; 2], interval: Duration) {
        let Some(newer) = self.newer.replace(times) else {
            return;
        };
        let elapsed = |clock: usize| i128::from(newer[clock].0) - i128::from(times[clock].0);
        let limit = interval.as_micros().cast_signed();
        // A negative interval is the correction of a jump, and cancels it.
        let interval_us = elapsed(0).min(elapsed(1)).clamp(-limit, limit);
        self.sum_us += interval_us;
        self.longest_us = self.longest_us.max(interval_us);
    }

    fn is_at_least(&self, period: Duration) -> bool {
        self.sum_us - self.longest_us >= period.as_micros().cast_signed().max(1)
    }
}

/// Deletes everything before the snapshot at `start`. The tag comes first, so that readers can tell
/// expired objects from lost ones. Each folder is deleted from its oldest object to the first
/// failure, because locks end in that order. Returns one of those failures.
fn truncate(timeline: &Timeline, start: u64) -> Result<Option<Error>, Error> {
    let store = &timeline.store;
    Tag::create(store, start, TagKind::WindowStart)?;
    let snapshots = store.remove(&store.list(Folder::Snapshots, 0..start)?);
    let incrementals = store.remove(&store.list(Folder::Incrementals, 0..start)?);
    let segments = log::segments(store, 0, start)?.into_iter();
    let expired = segments
        .filter(|segment| segment.last < start)
        .map(|segment| segment.name);
    let log = store.remove(&expired.collect::<Vec<_>>());
    // A selection outlives its timeline, and index 0 stands for the record, which is kept.
    let is_expired = |tag: &&Tag| {
        (1..start).contains(&tag.index) && !matches!(tag.kind, TagKind::Selected { .. })
    };
    let tags = timeline.tags.iter().filter(is_expired);
    let tags = store.remove_at(tags.map(|tag| store.timelines_path(&tag.file())).collect());
    Ok(snapshots.and(incrementals).and(log).and(tags).err())
}
