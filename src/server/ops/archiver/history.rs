//! Compares archived states with this node's Raft log.
//!
//! Cluster ids cannot decide whether two histories are the same: a copied data directory keeps the
//! id, and `peers.json` recovery changes it. The comparison uses log positions and database hashes.

use wallaby_archive::{Folder, Name, State, Timeline, TimelineId, TimelineTree, log};

use super::context::{ArchiveError, Context};

/// Whether an archived state is part of this node's history.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum Match {
    No,
    /// This cluster produced the state, but the log that would confirm it has been purged.
    Presumed,
    Yes,
}

/// The newest state of a timeline that is part of this node's history.
pub(super) struct Common<'a> {
    pub(super) timeline: &'a Timeline,
    pub(super) state: State,
    pub(super) certainty: Match,
}

/// Finds the timeline that shares the most history with this node. `previous` is the timeline that
/// this leader was writing. Returns `None` if no timeline matches, or if the match is ambiguous.
pub(super) fn closest<'a>(
    context: &Context,
    tree: &'a TimelineTree,
    previous: Option<TimelineId>,
) -> Result<Option<Common<'a>>, ArchiveError> {
    let mut found: Vec<Common<'_>> = Vec::new();
    for timeline in tree.timelines().rev() {
        let first = || {
            timeline
                .first_state()
                .filter(|_| tree.is_eligible(timeline))
        };
        let Some(state) = timeline.head.and_then(|head| head.state.or_else(first)) else {
            continue;
        };
        let certainty = compare(context, &state)?;
        let is_known_ancestor = |common: &Common<'_>| {
            let mut lineage = tree.lineage(common.timeline).into_iter();
            tree.is_eligible(common.timeline)
                && lineage.any(|(ancestor, _)| ancestor.id() == timeline.id())
        };
        if certainty != Match::No {
            found.push(Common {
                timeline,
                state,
                certainty,
            });
        } else if !found.iter().any(is_known_ancestor) {
            found.extend(branch_point(context, timeline)?);
        }
    }
    let is_previous = |common: &Common<'_>| Some(common.timeline.id()) == previous;
    found.sort_by_key(|common| {
        let confirmed_index = (common.certainty == Match::Yes).then(|| common.state.data_index());
        (
            confirmed_index,
            is_previous(common),
            tree.is_eligible(common.timeline),
            common.timeline.id(),
        )
    });
    // A guess between diverging timelines could make a clone the successor of production.
    Ok(found.pop().filter(|best| {
        let mut others = found.iter().map(|common| common.timeline);
        best.certainty == Match::Yes
            || is_previous(best)
            || others.all(|other| tree.contains(best.timeline, other))
    }))
}

/// Whether the entries after `state.index` in this node's log apply to `state`.
pub(super) fn can_continue(context: &Context, state: &State) -> Result<bool, ArchiveError> {
    Ok(compare_successor(context, state)? == Some(true))
}

pub(super) fn compare(context: &Context, state: &State) -> Result<Match, ArchiveError> {
    let log = context.database.archiving();
    let applied = log.applied_state()?;
    let Some(commit) = state.data() else {
        return Ok(Match::No);
    };
    // Positions in different logs cannot be compared.
    if context.policy.restarts_log && state.cluster != applied.cluster {
        return Ok(Match::No);
    }
    let is_same = match log.deltas_after(commit.index.saturating_sub(1), commit.index, 1)? {
        Some(own) => Some(
            own.entries
                .iter()
                .any(|(at, delta)| state.is_result_of(*at, delta)),
        ),
        None => match context.freeze()?.1 {
            own if own.data_index() > commit.index => compare_successor(context, state)?,
            own => Some((own.data(), own.hash) == (state.data(), state.hash)),
        },
    };
    let is_member = || {
        context
            .database
            .monitor()
            .status()
            .members
            .iter()
            .any(|member| member.raft_id == commit.node)
    };
    Ok(match is_same {
        Some(true) => Match::Yes,
        None if state.cluster == applied.cluster || is_member() => Match::Presumed,
        // The positions of commits whose log was lost are only estimates.
        _ if Some(state.cluster) == log.recovered_from(applied.cluster)
            && (is_same.is_none() || log.has_salvaged(state.hash)) =>
        {
            Match::Presumed
        }
        _ => Match::No,
    })
}

/// Checks the first delta after a state. Returns `None` if purged entries may have been commits.
fn compare_successor(context: &Context, state: &State) -> Result<Option<bool>, ArchiveError> {
    let applied = context.database.archiving().applied_state()?;
    let is_adjacent = state.index >= applied.purged;
    let verdict = |follows: bool| Ok((follows || is_adjacent).then_some(follows));
    let mut after = state.index.max(applied.purged);
    while after < applied.index {
        let Some(deltas) =
            context
                .database
                .archiving()
                .deltas_after(after, applied.index, READ_BYTES)?
        else {
            return Ok(None);
        };
        if let Some((_, delta)) = deltas.entries.first() {
            return verdict(state.is_base_of(delta, is_adjacent));
        }
        after = deltas.last;
    }
    verdict(after == applied.index && applied.data == state.data())
}

/// Searches a timeline whose end is not part of this node's history.
fn branch_point<'a>(
    context: &Context,
    timeline: &'a Timeline,
) -> Result<Option<Common<'a>>, ArchiveError> {
    let store = &timeline.store;
    let end = context.database.archiving().applied_state()?.index + 1;
    // Snapshots narrow the range first, because the log can have millions of objects.
    let snapshots = store.list(Folder::Snapshots, 0..u64::MAX)?;
    let anchors = snapshots.iter().map(|name| Name::Anchor(name.end()));
    let Some(anchor) = bisect(context, timeline, anchors.collect())? else {
        return Ok(None);
    };
    let names = store.list(Folder::Log, anchor.state.index..end)?;
    Ok(bisect(context, timeline, names)?.or(Some(anchor)))
}

/// The last matching state in a sequence of objects. Unreadable objects are skipped.
fn bisect<'a>(
    context: &Context,
    timeline: &'a Timeline,
    mut names: Vec<Name>,
) -> Result<Option<Common<'a>>, ArchiveError> {
    let mut last = None;
    while !names.is_empty() {
        let middle = names.len() / 2;
        let batch = match log::read(&timeline.store, names.remove(middle)) {
            Err(error) if error.is_defect() => continue,
            batch => batch?,
        };
        if compare(context, &batch.begin)? == Match::No {
            names.truncate(middle);
        } else {
            names.drain(..middle);
            last = Some(batch);
        }
    }
    let mut common = None;
    for state in last
        .iter()
        .flat_map(|batch| std::iter::once(batch.begin).chain(batch.commits()))
    {
        match compare(context, &state)? {
            Match::No => break,
            certainty => {
                common = Some(Common {
                    timeline,
                    state,
                    certainty,
                });
            }
        }
    }
    Ok(common)
}

const READ_BYTES: usize = 64 << 10;
