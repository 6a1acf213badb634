//! Finds out whether the archive has commits that the leader lacks, as when all volumes are old.

use std::ops::RangeInclusive;

use wallaby_archive::{Error, State, TimelineTree, timestamp};
use wallaby_replica::AppliedState;
use wallaby_runtime::start::{Archive, NewerCommits};
use wallaby_wal::{ClusterId, CommitTime};

use super::context::Context;

/// The last commit of a history.
#[derive(Clone, Copy)]
struct End {
    cluster: ClusterId,
    index: u64,
    time: CommitTime,
}

/// Reads the archive, and compares its end with `own`, the state of a leader. Blocks.
pub(super) fn compare(context: &Context, own: &AppliedState) -> Archive {
    let start = context.database.group().start();
    let known = start.facts().archive;
    let held_for = match &known {
        Archive::Ahead(newer) => Some(newer.index),
        _ => None,
    };
    let used = || Archive::Used(context.store.url().to_owned());
    let end = match default_end(context, own.cluster) {
        Ok(Some(end)) => end,
        // Only evidence ends a hold.
        _ if held_for.is_some() => return known,
        Ok(None) => return used(),
        Err(error) => return Archive::Unreadable(error.to_string()),
    };
    let archived = End {
        cluster: end.cluster,
        index: end.data_index(),
        time: end.time,
    };
    let own = End {
        cluster: own.cluster,
        index: own.data.map_or(0, |commit| commit.index),
        time: own.time,
    };
    if !is_ahead(archived, own, &start.lifetime(), held_for) {
        return used();
    }
    let root = context.policy.root.as_ref().filter(|_| held_for.is_none());
    match root.map(super::policy::Root::shows_clone) {
        Some(Ok(true)) => return used(),
        Some(Err(error)) => return Archive::Unreadable(error.to_string()),
        Some(Ok(false)) | None => {}
    }
    let timeline = context.database.archiving().status();
    let timeline = timeline.and_then(|status| status.timeline);
    let database = context.database_flag().unwrap_or_default();
    Archive::Ahead(NewerCommits {
        own_index: own.index,
        index: archived.index,
        time: timestamp::text(archived.time),
        selection: timeline.map(|timeline| format!("--timeline {timeline}{database}")),
    })
}

/// Where the part of the default history ends that `cluster` has written. Two histories that have
/// both grown, or one that an operator has rejected, are not the default.
fn default_end(context: &Context, cluster: ClusterId) -> Result<Option<State>, Error> {
    let tree = TimelineTree::load(&context.store)?;
    let lineage = tree.choose(None).map(|default| tree.lineage(default));
    let ends = lineage.into_iter().flatten();
    let ends = Vec::from_iter(ends.filter_map(|(timeline, _)| timeline.head?.state));
    let own = ends.iter().find(|end| end.cluster == cluster);
    Ok(own.or(ends.first()).copied())
}

/// Whether the archive continues the leader's history, and no cluster is still adding to it.
/// `held_for` is the index at which it ended when it was last found to be ahead.
fn is_ahead(
    archived: End,
    own: End,
    lifetime: &RangeInclusive<CommitTime>,
    held_for: Option<u64>,
) -> bool {
    // A later commit of the leader is a second history.
    let continues =
        archived.cluster == own.cluster && archived.index > own.index && archived.time >= own.time;
    let is_growing = held_for != Some(archived.index) && lifetime.contains(&archived.time);
    continues && !is_growing
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_earlier_commits_of_the_same_history_hold_writes() {
        let end = |cluster, index, time| End {
            cluster: ClusterId(cluster),
            index,
            time: CommitTime(time),
        };
        let (own, lifetime) = (end(1, 5, 10), CommitTime(100)..=CommitTime(110));
        for (archived, held_for, expected, case) in [
            (end(1, 5, 10), None, false, "the same commit"),
            (end(1, 4, 9), None, false, "an unarchived commit"),
            (end(1, 6, 20), None, true, "an old volume"),
            (end(1, 6, 500), None, true, "an old clock too"),
            (end(1, 6, 105), Some(6), true, "that clock has caught up"),
            (end(1, 6, 105), None, false, "a running clone"),
            (end(1, 7, 105), Some(6), false, "a running original"),
            (end(2, 6, 20), None, false, "another cluster"),
            (end(1, 9, 8), None, false, "a write since the revert"),
        ] {
            assert_eq!(
                is_ahead(archived, own, &lifetime, held_for),
                expected,
                "{case}"
            );
        }
    }
}
