//! Resolves a recovery target to a timeline and an index.
//!
//! Commit timestamps step backwards when a wrong clock is corrected, and each step is tagged. The
//! tags and branch points divide a history into runs with ascending timestamps. A target time is
//! looked up in each run, and the commit closest before it wins. A commit cannot be later than its
//! upload, so the store's clock corrects timestamps that lie far in the future.

use std::ops::RangeInclusive;

use wallaby_wal::CommitTime;

use crate::error::{Error, catch_defect};
use crate::log::{self, Segment};
use crate::name::{Folder, Name};
use crate::tag::TagKind;
use crate::timeline::{Reason, Timeline};
use crate::timeline_tree::TimelineTree;
use crate::timestamp::{now, text};

/// The state to restore.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Target {
    /// The newest archived state.
    Newest,
    /// The state after this Raft index.
    Index(u64),
    /// The state that includes every commit up to this time, and no later one.
    Time(CommitTime),
}

/// Finds a target on a timeline or one of its ancestors.
pub(crate) fn resolve<'a>(
    tree: &'a TimelineTree,
    timeline: &'a Timeline,
    target: Target,
    warnings: &mut Vec<String>,
) -> Result<(&'a Timeline, u64), Error> {
    let id = timeline.id();
    let empty = || Error::OutOfReach(format!("timeline {id} has no objects; {SEE_LIST}"));
    let end = timeline.head.ok_or_else(empty)?.index;
    match target {
        Target::Newest => Ok((timeline, end)),
        Target::Index(index) if index > end => Err(Error::OutOfReach(format!(
            "the archive does not reach index {index}: timeline {id} ends at index {end}"
        ))),
        Target::Index(index) => {
            let mut holder = timeline;
            for (parent, branch_index) in tree.lineage(timeline).into_iter().skip(1) {
                if holder.reason() == Some(Reason::Restore) || index > branch_index {
                    break;
                }
                holder = parent;
            }
            Ok((holder, earliest_equivalent(holder, index)?))
        }
        Target::Time(time) => resolve_time(&runs(tree, timeline, end)?, time, warnings),
    }
}

/// Maps an index before a timeline's oldest snapshot to that snapshot, if no commit lies between
/// them. Entries such as membership changes advance the index without changing the database.
fn earliest_equivalent(timeline: &Timeline, index: u64) -> Result<u64, Error> {
    let snapshots = timeline.store.list(Folder::Snapshots, 0..u64::MAX)?;
    let oldest = snapshots.first().map(|name| name.end());
    let Some(oldest) = oldest.filter(|oldest| *oldest > index) else {
        return Ok(index);
    };
    let state = catch_defect(log::state_at(&timeline.store, oldest))?;
    let is_unchanged = state.is_ok_and(|state| state.data_index() <= index);
    Ok(if is_unchanged { oldest } else { index })
}

fn resolve_time<'a>(
    runs: &[Run<'a>],
    time: CommitTime,
    warnings: &mut Vec<String>,
) -> Result<(&'a Timeline, u64), Error> {
    let mut found = Vec::new();
    for (number, run) in runs.iter().enumerate() {
        found.extend(run.search(time)?.map(|candidate| (number, candidate)));
    }
    let best = found.iter().reduce(|best, later| {
        let is_closer = later.1.time >= best.1.time || later.1.rank >= best.1.rank;
        if is_closer { later } else { best }
    });
    let Some((number, best)) = best else {
        let time = text(time);
        return Err(Error::OutOfReach(format!(
            "{time} is before the recovery window; {SEE_LIST}"
        )));
    };
    let timeline = runs[*number].timeline;
    let covered = text(best.time);
    let flags =
        |number: usize, index| format!("--timeline {} --index {index}", runs[number].timeline.id());
    let gap = || {
        Error::OutOfReach(format!(
            "the archive has a gap after {covered}, so the state at {} is unknown; {} restores the \
             last state before the gap",
            text(time),
            flags(*number, best.index)
        ))
    };
    let next = runs.get(number + 1);
    match (best.next, next) {
        (Next::Gap, _) => return Err(gap()),
        (Next::Commit { is_doubtful: false }, _) => {}
        (Next::Commit { .. }, _) => warnings.push(format!(
            "a clock was ahead after {covered}, so commits made before the target time may be \
             missing; use --index, or omit --at for the newest state"
        )),
        (Next::End, Some(next)) if next.timeline.id() == timeline.id() => {}
        (Next::End, Some(next)) if follows_gap(next.timeline, *next.indexes.start()) => {
            return Err(gap());
        }
        (Next::End, _) if best.time == time => {}
        (Next::End, _) => warnings.push(format!(
            "the archive is known to be complete only until {covered}; if there were commits \
             between then and {}, they are missing",
            text(time)
        )),
    }
    for (other, candidate) in &found {
        let overlaps = other < number && matches!(candidate.next, Next::Commit { .. });
        if overlaps || other > number {
            warnings.push(format!(
                "commit timestamps are out of order because a clock was wrong; {} also matches the \
                 target time",
                flags(*other, candidate.index)
            ));
        }
    }
    Ok((timeline, earliest_equivalent(timeline, best.index)?))
}

/// Whether commits are missing between a timeline's parent and the index `start` of the timeline.
pub(crate) fn follows_gap(timeline: &Timeline, start: u64) -> bool {
    let record = timeline.record.as_ref();
    record.is_some_and(|record| record.reason == Reason::Gap || start > record.start_index)
}

/// A range of a timeline in which timestamps ascend.
struct Run<'a> {
    timeline: &'a Timeline,
    indexes: RangeInclusive<u64>,
}

/// The last state of a run that is not later than the target time.
#[derive(Clone, Copy)]
struct Candidate {
    /// The last index before the next commit, so that a snapshot of the same state can be used.
    index: u64,
    time: CommitTime,
    /// The latest time up to the target that is associated with the state: commit or upload.
    rank: CommitTime,
    next: Next,
}

/// What follows a candidate within its run.
#[derive(Clone, Copy)]
enum Next {
    /// A commit with a later timestamp, which is doubtful if other clocks contradict it.
    Commit {
        is_doubtful: bool,
    },
    Gap,
    End,
}

/// The runs of a timeline's history, oldest first.
fn runs<'a>(
    tree: &'a TimelineTree,
    newest: &'a Timeline,
    head: u64,
) -> Result<Vec<Run<'a>>, Error> {
    let mut runs = Vec::new();
    for (timeline, branch_index) in tree.lineage(newest).into_iter().rev() {
        let created_at = timeline
            .record
            .as_ref()
            .map_or(0, |record| record.start_index);
        let end = if timeline.id() == newest.id() {
            head
        } else {
            branch_index.max(created_at)
        };
        let mut steps: Vec<u64> = timeline.indexes(TagKind::ClockStep).collect();
        steps.retain(|step| *step <= end);
        steps.sort_unstable();
        let mut start = timeline.window_start();
        // If the upload of the first snapshot failed, the log still reaches back to the parent.
        if start > created_at
            && timeline.parent().is_some()
            && !timeline.is_expired()
            && timeline.store.size(Name::Anchor(created_at))?.is_some()
        {
            start = created_at;
        }
        for next in steps.into_iter().chain([end + 1]) {
            if start < next {
                let indexes = start..=next - 1;
                runs.push(Run { timeline, indexes });
                start = next;
            }
        }
    }
    Ok(runs)
}

impl Run<'_> {
    fn search(&self, target: CommitTime) -> Result<Option<Candidate>, Error> {
        let store = &self.timeline.store;
        let start = *self.indexes.start();
        let end = *self.indexes.end();
        // Snapshots narrow the range first, because the log can have millions of objects.
        let snapshots = store.list(Folder::Snapshots, start..end + 1)?;
        let anchors = snapshots.iter().map(|name| Name::Anchor(name.end()));
        let (before, after) = self.bisect(anchors.collect(), target)?;
        let mut segments = log::segments(store, before.unwrap_or(start), after.unwrap_or(end))?;
        let names = segments.iter().map(|segment| segment.name);
        let names = names.filter(|name| name.start() >= start);
        if let (Some(from), _) = self.bisect(names.collect(), target)? {
            segments.retain(|segment| segment.last >= from);
        }
        self.scan(&segments, after.unwrap_or(end), target)
    }

    /// Returns the start of the last readable object that starts at or before the target time, and
    /// of the first one that starts later.
    fn bisect(
        &self,
        mut names: Vec<Name>,
        target: CommitTime,
    ) -> Result<(Option<u64>, Option<u64>), Error> {
        let mut before = None;
        let mut after = None;
        while !names.is_empty() {
            let middle = names.len() / 2;
            let name = names.remove(middle);
            let read = catch_defect(log::read_dated(&self.timeline.store, name))?;
            let Ok((batch, stored_at)) = read else {
                continue;
            };
            if corrected(batch.begin.time, stored_at) <= target {
                before = Some(name.start());
                names.drain(..middle);
            } else {
                after = Some(name.start());
                names.truncate(middle);
            }
        }
        Ok((before, after))
    }

    /// Reads the log up to the first commit that is later than the target time.
    fn scan(
        &self,
        segments: &[Segment],
        listed_to: u64,
        target: CommitTime,
    ) -> Result<Option<Candidate>, Error> {
        let mut best = None::<Candidate>;
        let mut reached = None;
        for segment in segments {
            let read = catch_defect(log::read_dated(&self.timeline.store, segment.name))?;
            let Ok((batch, stored_at)) = read else {
                continue;
            };
            let states = std::iter::once(batch.begin).chain(batch.commits());
            for state in states
                .filter(|state| self.indexes.contains(&state.index) && Some(state.index) > reached)
            {
                let index = state.index;
                let time = corrected(state.time, stored_at);
                if time > target {
                    if index == batch.begin.index {
                        return Ok(best.map(|best| Candidate {
                            next: Next::Gap,
                            ..best
                        }));
                    }
                    let is_doubtful = target.0.saturating_sub(stored_at.0) > SKEW_WARNING_US
                        || is_far_ahead(time, now());
                    let index = index - 1;
                    let next = Next::Commit { is_doubtful };
                    return Ok(best.map(|best| Candidate {
                        index,
                        next,
                        ..best
                    }));
                }
                let rank = if stored_at <= target { stored_at } else { time };
                best = Some(Candidate {
                    index,
                    time,
                    rank,
                    next: Next::End,
                });
            }
            reached = reached.max(Some(batch.last));
            if let Some(best) = &mut best {
                best.index = batch.last.clamp(best.index, *self.indexes.end());
            }
        }
        let next = match reached {
            Some(index) if index >= *self.indexes.end() => Next::End,
            // The snapshot at that index is already later than the target.
            Some(index) if index >= listed_to => Next::Commit { is_doubtful: false },
            _ => Next::Gap,
        };
        Ok(best.map(|best| Candidate { next, ..best }))
    }
}

fn corrected(time: CommitTime, stored_at: CommitTime) -> CommitTime {
    if is_far_ahead(time, stored_at) {
        stored_at
    } else {
        time
    }
}

fn is_far_ahead(time: CommitTime, of: CommitTime) -> bool {
    // Stores that keep no modification time report zero.
    of.0 > 0 && time.0.saturating_sub(of.0) > SKEW_MAX_US
}

/// Below this difference the leader's clock is trusted over the store's. S3 tolerates as much.
const SKEW_MAX_US: u64 = 15 * 60 * 1_000_000;
const SKEW_WARNING_US: u64 = 2_000_000;
pub(crate) const SEE_LIST: &str = "`wallaby restore [URL] --list` shows what can be restored";
