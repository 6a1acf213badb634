//! Finds out whether the archive has commits that the leader lacks, as when all volumes are old.

use wallaby_archive::{TimelineTree, timestamp};
use wallaby_replica::AppliedState;
use wallaby_runtime::start::{Archive, NewerCommits};

use super::context::Context;

/// Reads the archive, and compares its end with `own`, the state of a leader. Blocks.
pub(super) fn compare(context: &Context, own: &AppliedState) -> Archive {
    let tree = match TimelineTree::load(&context.store) {
        Ok(tree) => tree,
        Err(error) => return Archive::Unreadable(error.to_string()),
    };
    let started = context.database.group().start().time;
    let own_index = own.data.map_or(0, |commit| commit.index);
    // Two histories that have both grown, or one that an operator has rejected, are no default.
    let end = tree.choose(None).ok().and_then(|it| it.head?.state);
    let newer = end.filter(|end| {
        let continues = end.cluster == own.cluster && end.data_index() > own_index;
        // A later commit of this leader is a second history. One after its start is a clone's.
        continues && (own.time..started).contains(&end.time)
    });
    let Some(end) = newer else {
        return Archive::Used(context.store.url().to_owned());
    };
    let timeline = context.database.archiving().status();
    let timeline = timeline.and_then(|status| status.timeline);
    let database = context.database_flag().unwrap_or_default();
    Archive::Ahead(NewerCommits {
        own_index,
        index: end.data_index(),
        time: timestamp::text(end.time),
        selection: timeline.map(|timeline| format!("--timeline {timeline}{database}")),
    })
}
