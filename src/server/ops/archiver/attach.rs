//! Decides whether a leader continues an existing timeline or starts a new one.

use wallaby_archive::{
    Branch, EmbeddedAnchor, Reason, Record, State, TagKind, TimelineId, TimelineTree, timestamp,
};

use super::attachment::Attachment;
use super::context::{ArchiveError, Context};
use super::history::{self, Common, Match};
use super::marks;
use wallaby_replica::SnapshotReader;
use wallaby_runtime::status::counters::NodeCounter;

/// What happened to this leader's previous attachment.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) enum Previous {
    /// The node has just become the leader.
    #[default]
    None,
    /// The attachment on this timeline could not continue.
    Detached(TimelineId),
    /// The timeline disappeared from the store.
    Deleted,
}

/// Starts an attachment. For a new timeline, also returns the frozen database of its first state.
pub(super) fn attach(
    context: &Context,
    tree: &mut TimelineTree,
    previous: Previous,
) -> Result<(Attachment, Option<SnapshotReader>), ArchiveError> {
    let written = match previous {
        Previous::Detached(timeline) => Some(timeline),
        Previous::None | Previous::Deleted => None,
    };
    if let Some(reserved) = find_reserved(context, tree, written)? {
        reserved.store_anchor(context)?;
        tree.refresh()?;
    }
    let mut common = None;
    for is_confirmed in [false, true] {
        if is_confirmed {
            // A deposed leader would mistake its successor's entries for a divergence.
            context.barrier()?;
        }
        common = history::closest(context, tree, written)?;
        if let Some(Common {
            timeline,
            state,
            certainty: Match::Yes,
        }) = common
            && let Some(head) = timeline.head.filter(|head| head.intact() == Some(state))
            && previous != Previous::Deleted
            && state.cluster == context.database.archiving().applied_state()?.cluster
            && history::can_continue(context, &state)?
        {
            tracing::info!(timeline = %timeline.id(), index = state.index, "archiving resumed");
            return Ok((Attachment::resume(timeline, state, head.next)?, None));
        }
    }
    start_timeline(context, tree, common, previous)
}

/// Finds a timeline that an earlier leader of this cluster has reserved, and may yet upload to.
fn find_reserved(
    context: &Context,
    tree: &TimelineTree,
    written: Option<TimelineId>,
) -> Result<Option<Attachment>, ArchiveError> {
    let cluster = context.database.archiving().applied_state()?.cluster;
    let eligible = tree
        .timelines()
        .filter(|timeline| tree.is_eligible(timeline));
    for timeline in eligible.rev() {
        let Some(state) = timeline
            .reserved_for()
            .filter(|state| state.cluster == cluster)
        else {
            continue;
        };
        // This node may not have applied the state yet.
        context.barrier()?;
        // If the cluster has archived elsewhere since, using the timeline would cause a conflict.
        let is_current = history::closest(context, tree, written)?.is_none_or(|common| {
            timeline.parent().is_some_and(|branch| {
                branch.timeline == common.timeline.id() && branch.index >= common.state.data_index()
            })
        });
        // A presumed match could make a clone the successor of production.
        if is_current && history::compare(context, &state)? == Match::Yes {
            return Ok(Some(Attachment::start(timeline.store.clone(), state)));
        }
    }
    Ok(None)
}

fn start_timeline(
    context: &Context,
    tree: &TimelineTree,
    common: Option<Common<'_>>,
    previous: Previous,
) -> Result<(Attachment, Option<SnapshotReader>), ArchiveError> {
    let archived = context.database.monitor().status().archive;
    let has_vanished = previous == Previous::Deleted
        || (common.is_none() && archived.is_some_and(|archived| archived.index > 0));
    // The sleeping databases are stored beside the catalog, and would not notice their own loss.
    if has_vanished && context.store.database_id() == wallaby_host::DatabaseId::CATALOG.to_string()
    {
        wallaby_archive::Mark::Lost(0).create(&context.store)?;
    }
    context.distrust();
    let (snapshot, state) = context.freeze()?;
    context.store_label()?;
    let (.., started_empty) = context.database.archiving().provenance()?;
    let settings = context.database.archiving().applied_state()?.settings;
    let restored = restored_from(tree, &state).or_else(|| tree.branch_of(settings.restored_from?));
    let (mut reason, parent, starts_ahead) = match (common, restored) {
        (Some(common), _) => branch(context, &common, &state, previous)?,
        // The group may have been seeded from a survivor, whose data differs from the parent's.
        (None, Some(parent)) if context.policy.restarts_log => {
            (Reason::Restore, Some(parent), true)
        }
        // The tag precedes the load, which may have failed.
        (None, Some(parent)) if !started_empty => {
            let head = tree
                .choose(Some(parent.timeline))
                .ok()
                .and_then(|parent| parent.head?.state);
            let is_unchanged = head.is_some_and(|head| head.hash == state.hash)
                || state
                    .data()
                    .is_some_and(|commit| context.database.archiving().is_first_commit(commit));
            (Reason::Restore, Some(parent), !is_unchanged)
        }
        (None, _) => {
            let has_catalog = state.settings.catalog.is_some();
            (Reason::New, None, has_catalog || snapshot.page_count() > 1)
        }
    };
    let continues_parent = reason == Reason::Gap;
    if previous == Previous::Deleted {
        reason = Reason::Gap;
    }
    if matches!(reason, Reason::Gap | Reason::New) {
        marks::record_loss(context, tree)?;
    }
    let store = tree.create(&Record {
        reason,
        parent,
        start_index: state.index,
        starts_ahead,
        continues_parent,
        retention_seconds: context.options.retention.period.as_secs(),
        created_by: context.database.monitor().status().raft_addr,
        created_at: timestamp::text(timestamp::now()),
        anchor: EmbeddedAnchor::new(&context.store, state)?,
    })?;
    if reason == Reason::Gap {
        context.database.counters().count(NodeCounter::ArchiveGaps);
        let after = parent.map_or(0, |branch| branch.index);
        context
            .database
            .archiving()
            .update_archive_status(|status| status.gap_after = Some(after));
    }
    let timeline = store.timeline();
    tracing::info!(%timeline, ?reason, index = state.index, "started a new archive timeline");
    Ok((Attachment::start(store, state), Some(snapshot)))
}

/// Returns the reason for a new timeline, its branch point, and whether it starts ahead of that.
fn branch(
    context: &Context,
    common: &Common<'_>,
    own: &State,
    previous: Previous,
) -> Result<(Reason, Option<Branch>, bool), ArchiveError> {
    let timeline = common.timeline.id();
    let shared = common.state;
    let head = common
        .timeline
        .head
        .filter(|head| head.state.is_none_or(|state| state == shared));
    let has_new_commits = own.data() != shared.data();
    let is_purged = context.database.archiving().applied_state()?.purged > shared.index;
    let reason = match head {
        Some(head) if head.intact().is_none() => Reason::Gap,
        _ if shared.cluster != own.cluster => Reason::Recovery,
        Some(_) if is_purged && has_new_commits => Reason::Gap,
        _ => Reason::Divergence,
    };
    // Corrupt objects at the end of the parent do not count as commits of another cluster.
    let index = head.map_or(shared.data_index(), |head| head.data_index());
    // Another cluster has extended the timeline that this one was writing. Either could be the
    // copy, so the archive must show a conflict even if this cluster is idle.
    let is_displaced = head.is_none() && previous == Previous::Detached(timeline);
    let starts_ahead = has_new_commits || is_displaced || reason == Reason::Gap;
    Ok((reason, Some(Branch { timeline, index }), starts_ahead))
}

fn restored_from(tree: &TimelineTree, own: &State) -> Option<Branch> {
    tree.timelines().rev().find_map(|timeline| {
        let index = timeline.tagged(TagKind::Restored(own.cluster))?;
        let timeline = timeline.id();
        Some(Branch { timeline, index })
    })
}
