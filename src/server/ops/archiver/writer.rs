//! A step of the archiver. A leader writes its timeline and watches for other writers. A follower
//! tracks the end of the archive, and retains its log from there in case it becomes the leader.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use wallaby_archive::{
    Branch, Mark, Reason, TagKind, Timeline, TimelineId, TimelineTree, store_remedy,
};

use super::attach::{Previous, attach};
use super::attachment::Attachment;
use super::context::{ArchiveError, Context, Progress};
use super::page_upload::PageUploads;
use super::{history, marks};
use crate::idle_backoff::IdleBackoff;
use wallaby_runtime::health::checks::{Check, Problem};
use wallaby_runtime::health::reported::Watchdog;
use wallaby_runtime::status::counters::NodeCounter;

/// Reports a step that hangs.
pub(super) fn watchdog(context: &Context) -> Watchdog {
    let url = context.store.url();
    let monitor = context.database.monitor();
    let cause = format!("archiving to {url} has made no progress for {HANG_TIMEOUT:?}");
    let hang = Problem::critical(cause, STORE_REMEDY);
    monitor.watchdog(Check::Archive, HANG_TIMEOUT, hang)
}

/// The state that the archiver keeps between its steps.
pub(super) struct Writer {
    context: Arc<Context>,
    /// Whether the last step was a leader's.
    pub(super) is_leading: bool,
    /// Whether the last probe has found that a restore would not return this cluster's data.
    has_conflict: bool,
    tree: Option<TimelineTree>,
    leader_probes: IdleBackoff,
    follower_probes: IdleBackoff,
    attachment: Option<Attachment>,
    previous: Previous,
    pages: PageUploads,
    /// Whether the keys must still be compared with those of the node's last run.
    must_follow_keys: bool,
    /// Whether this attachment has recorded the archive's origin, and has seen no conflict since.
    is_origin: bool,
    /// The time of the last commit that the leader had archived at this follower's previous probe.
    announced_us: Option<u64>,
}

impl Writer {
    pub(super) fn new(context: Arc<Context>) -> Self {
        let interval = context.options.incremental_interval;
        let schedule = context.policy.schedule;
        Self {
            must_follow_keys: context.store.is_default(),
            context,
            is_origin: false,
            is_leading: false,
            has_conflict: false,
            tree: None,
            leader_probes: IdleBackoff::new(
                interval.min(schedule.leader_probe_interval),
                interval.min(LEADER_IDLE_INTERVAL),
            ),
            follower_probes: IdleBackoff::new(
                schedule.follower_probe_interval,
                FOLLOWER_IDLE_INTERVAL,
            ),
            attachment: None,
            previous: Previous::None,
            pages: PageUploads::default(),
            announced_us: None,
        }
    }

    /// Does what is due, reports the outcome, and returns whether it succeeded.
    pub(super) fn step(&mut self, is_leader: bool, watchdog: &Watchdog) -> bool {
        watchdog.reset();
        self.is_leading = is_leader;
        let result = match self.context.store.settled_key() {
            Err(error) => Err(error.into()),
            Ok(_) if is_leader => self.lead(watchdog),
            Ok(_) => self.follow(),
        };
        let result = result.and_then(|()| self.follow_keys());
        watchdog.reset();
        let has_succeeded = result.is_ok();
        *self.context.view.lock() = self.view().filter(|_| has_succeeded);
        self.report(result.err());
        has_succeeded
    }

    fn follow_keys(&mut self) -> Result<(), ArchiveError> {
        if self.must_follow_keys {
            let monitor = self.context.database.monitor();
            monitor.report(Check::ArchiveLocation, misplaced(&self.context));
            monitor.report(Check::ArchiveKey, derived_key(&self.context));
            marks::follow_keys(&self.context)?;
            self.must_follow_keys = false;
            self.leader_probes.reset();
        }
        Ok(())
    }

    fn view(&self) -> Option<wallaby_host::ArchiveView> {
        let mut timelines = self.tree.as_ref()?.timelines();
        let oldest = timelines.find_map(|timeline| timeline.record.as_ref());
        Some(wallaby_host::ArchiveView {
            origin: oldest.map(|record| record.created_at.clone()),
            keys: self.context.store.key_fingerprints(),
        })
    }

    /// Whether a page file is being uploaded at this moment.
    pub(super) fn has_upload_thread(&self) -> bool {
        self.pages.has_thread()
    }

    /// Whether the upload of a page file has started, and no step has seen its end.
    pub(super) const fn is_uploading(&self) -> bool {
        self.pages.is_running()
    }

    /// Whether further steps would not complete the archive for now.
    pub(super) const fn is_stuck(&self) -> bool {
        self.has_conflict || (self.pages.failure.is_some() && !self.pages.is_running())
    }

    /// Resolves a conflict in favour of this leader's timeline. Returns whether it has done so.
    pub(super) fn select_own(&self) -> bool {
        let attached = self.tree.as_ref().zip(self.attachment.as_ref());
        attached.is_some_and(|(tree, attachment)| {
            self.has_conflict && tree.select(attachment.store.timeline()).is_ok()
        })
    }

    /// Makes the next step read the tags again.
    pub(super) fn probe_next(&mut self) {
        self.leader_probes.reset();
        if self.attachment.is_none() {
            // A refresh would keep the record of a timeline whose number was used again.
            self.tree = None;
            self.follower_probes.reset();
        }
    }

    fn lead(&mut self, watchdog: &Watchdog) -> Result<(), ArchiveError> {
        let result = self.write(watchdog);
        if self.detach_after(&result) {
            // Routine after a leader change, so only a second failure is reported.
            let result = self.write(watchdog);
            self.detach_after(&result);
            return result;
        }
        result
    }

    /// Ends the attachment if the result shows that its view of the timeline is out of date.
    fn detach_after(&mut self, result: &Result<(), ArchiveError>) -> bool {
        self.previous = match result {
            Err(ArchiveError::Deleted) => Previous::Deleted,
            Err(
                ArchiveError::Detached | ArchiveError::Store(wallaby_archive::Error::Exists(_)),
            ) => {
                let timeline = self
                    .attachment
                    .as_ref()
                    .map(|attachment| attachment.store.timeline());
                timeline.map_or(self.previous, Previous::Detached)
            }
            Err(ArchiveError::Store(wallaby_archive::Error::OtherCluster { .. })) => {
                // Without progress, the audit leaves the archive alone too.
                (self.attachment, *self.context.progress.lock()) = (None, None);
                self.context.distrust();
                return false;
            }
            _ => return false,
        };
        self.attachment = None;
        self.context.distrust();
        true
    }

    fn write(&mut self, watchdog: &Watchdog) -> Result<(), ArchiveError> {
        let context = &*self.context;
        let (attachment, tree) = match (&mut self.attachment, &mut self.tree) {
            (Some(attachment), Some(tree)) => (attachment, tree),
            (attachment, tree) => {
                let has_cluster_name = context.check_name()?;
                let tree = tree.insert(TimelineTree::load(&context.store)?);
                check_root(context, tree)?;
                if !has_cluster_name && tree.is_empty() {
                    context.claim_name()?;
                }
                let (attached, first_state) = attach(context, tree, self.previous)?;
                let attachment = attachment.insert(attached);
                if !attachment.is_restorable() {
                    context.distrust();
                }
                self.is_origin = false;
                self.pages.is_orphaned = true;
                self.leader_probes.reset();
                self.follower_probes.reset();
                if let Some(snapshot) = first_state {
                    self.pages.start(context, attachment, snapshot, true)?;
                }
                (attachment, tree)
            }
        };
        attachment.append(context, None, watchdog)?;
        let id = attachment.store.timeline();
        if self.leader_probes.is_due(&context.database) {
            let has_cluster_name = context.check_name()?;
            probe(context, tree, attachment)?;
            let problem = timeline_problem(context, tree, tree.choose(Some(id))?);
            self.has_conflict = problem.is_some();
            if !self.has_conflict {
                claim(context, has_cluster_name, self.is_origin)?;
            }
            self.is_origin = !self.has_conflict;
            let requested = tree.choose(Some(id))?.tagged(TagKind::SnapshotRequest);
            let has_work = requested >= attachment.snapshot
                || tree.marks().iter().any(|mark| *mark != Mark::Verified);
            self.leader_probes.finish(problem.is_none() && !has_work);
            report_probe(context, tree, id, problem);
        }
        let timeline = tree.choose(Some(id))?;
        let requested = timeline.tagged(TagKind::SnapshotRequest);
        self.pages.poll(context, attachment, requested, watchdog)?;
        let is_restorable = attachment.is_restorable() && !self.has_conflict;
        let progress = attachment.snapshot.map(|snapshot| Progress {
            timeline: id,
            state: attachment.state,
            is_restorable,
            clock_skew: attachment.clock_skew,
            snapshot,
            is_snapshot_own: self.pages.stored_snapshot == Some(snapshot),
            acknowledged: tree
                .timelines()
                .flat_map(|timeline| timeline.indexes(TagKind::Acknowledged))
                .count(),
        });
        publish(context, attachment, progress);
        Ok(())
    }

    fn follow(&mut self) -> Result<(), ArchiveError> {
        let Context {
            database,
            store,
            progress,
            ..
        } = &*self.context;
        self.attachment = None;
        self.previous = Previous::None;
        self.pages.discard();
        self.context
            .update_findings(|findings| findings.marks.clear());
        *progress.lock() = None;
        self.context.clear_leader_check(Check::ArchiveTimeline);
        database
            .archiving()
            .update_archive_status(|status| (status.timeline, status.complete_at) = (None, None));
        if !self.follower_probes.is_due(database) {
            return Ok(());
        }
        self.context.check_name()?;
        let tree = match &mut self.tree {
            Some(tree) => tree.refresh().map(|()| tree)?,
            none => none.insert(TimelineTree::load(store)?),
        };
        // A directory that was copied to each node has the leader's timelines, but not their ends.
        let leader = database.monitor().health().archive;
        let latest = leader.and_then(|archive| Some(archive.recovery_window_us?.1));
        let announced_us = std::mem::replace(&mut self.announced_us, latest).min(latest);
        let heads = tree.timelines().filter_map(|timeline| timeline.head?.state);
        let seen_us = heads.map(|state| state.time.0).max();
        if seen_us.is_some() && seen_us < announced_us {
            return Err(ArchiveError::Unshared);
        }
        self.follower_probes.finish(seen_us >= latest);
        let is_on_demand = self.context.policy.schedule.is_on_demand;
        let default = tree.choose(None).ok().map(Timeline::id);
        let counts = |timeline: &&Timeline| {
            let has_snapshot = timeline.tagged(TagKind::WindowStart).is_some();
            !is_on_demand || (has_snapshot && default == Some(timeline.id()))
        };
        let timelines = tree.timelines().filter(counts);
        let heads = timelines.filter_map(|timeline| timeline.head?.state);
        let own =
            heads.filter(|state| history::can_continue(&self.context, state).unwrap_or(false));
        if let Some(index) = own.map(|state| state.index).max() {
            database
                .archiving()
                .update_archive_status(|status| status.index = index);
        }
        Ok(())
    }

    fn report(&self, error: Option<ArchiveError>) {
        let Context {
            database, store, ..
        } = &*self.context;
        let is_leader = self.context.is_active();
        // Losing the leadership in mid-attempt is not a failure of the archive. A node learns
        // that it cannot commit before it learns of its successor.
        let error = error.filter(|error| match error {
            ArchiveError::Node(wallaby_runtime::requests::RequestError::LeaderNotFound) => false,
            ArchiveError::Node(_) => is_leader,
            _ => true,
        });
        if error.is_some() {
            database.counters().count(NodeCounter::ArchiveFailures);
        }
        let failure = (error.as_ref().map(ToString::to_string))
            .or_else(|| self.pages.failure.clone().map(|(text, _)| text))
            .or_else(|| store.upload_failure());
        let remedy = match &error {
            Some(ArchiveError::Store(error)) if error.lacks_conditional_put() => CONDITION_REMEDY,
            Some(ArchiveError::Store(
                wallaby_archive::Error::Key { .. } | wallaby_archive::Error::NoIdentity,
            )) => KEY_REMEDY,
            Some(ArchiveError::Store(wallaby_archive::Error::OtherCluster { .. })) => NAME_REMEDY,
            Some(ArchiveError::Node(_) | ArchiveError::Staging(_)) => NODE_REMEDY,
            Some(ArchiveError::Unshared) => UNSHARED_REMEDY,
            _ => (failure.as_deref().and_then(store_remedy)).unwrap_or(STORE_REMEDY),
        };
        let url = store.url();
        let problem = failure.as_ref().map(|failure| {
            if is_leader {
                Problem::critical(format!("archiving to {url} fails: {failure}"), remedy)
            } else {
                Problem::warning(format!("this node cannot use {url}: {failure}"), remedy)
            }
        });
        database.monitor().report(Check::Archive, problem);
        database
            .archiving()
            .update_archive_status(|status| status.failure = failure);
    }
}

fn misplaced(context: &Context) -> Option<Problem> {
    let data_dir = &context.database.config().data_dir;
    if context.store.is_within(data_dir) {
        return Some(Problem::warning(
            "the archive is inside the data directory, and would be lost with it",
            "Restart the node with an --archive URL on other storage.",
        ));
    }
    context.store.is_key_within(data_dir).then(|| {
        Problem::warning(
            "the archive's key is inside the data directory, and would be lost with it",
            "Nothing can be restored without the key. Keep a copy outside the cluster, move the \
             file out of the data directory, and restart the node with that --archive-key.",
        )
    })
}

fn derived_key(context: &Context) -> Option<Problem> {
    // A node of 0.6.0 may have switched to the derived key in the middle of a timeline.
    let applied = context.database.archiving().applied_state();
    let version = applied.ok().and_then(|it| it.settings.cluster_version);
    let may_have_switched =
        version == Some(wallaby_wal::ClusterVersion::OLDEST) && context.store.has_derived_reading();
    (context.store.has_derived_key() || may_have_switched).then(|| {
        Problem::warning(
            "--archive-key is no age identity, so the archive's key is derived from the exact \
             bytes of that file, including any byte order mark. Another copy may not restore the \
             archive",
            "Run `wallaby archive identity FILE` with this node's file. Keep its whole output in \
             place of your copy of the key. Once all nodes are upgraded, use it as --archive-key.",
        )
    })
}

/// Describes this cluster in the archive. Only the one whose data a restore would return does so.
fn claim(
    context: &Context,
    has_cluster_name: bool,
    is_origin: bool,
) -> Result<(), wallaby_archive::Error> {
    if !has_cluster_name {
        context.claim_name()?;
    }
    if !is_origin && context.store.is_default() {
        wallaby_archive::Origin::record(&context.store, context.database.requires_login())?;
    }
    Ok(())
}

/// Looks at the whole archive before a named database writes, unless that merely resumes. A new
/// database has no object yet that would reveal a wrong key.
fn check_root(context: &Context, tree: &TimelineTree) -> Result<(), ArchiveError> {
    let Some(root) = &context.policy.root else {
        return Ok(());
    };
    let group = context.database.archiving().applied_state()?.cluster;
    let end = tree
        .choose(None)
        .ok()
        .and_then(|timeline| timeline.head?.state);
    if end.is_none_or(|end| end.cluster != group) || root.is_disputed() {
        root.check_authority()?;
    }
    Ok(())
}

fn report_probe(context: &Context, tree: &TimelineTree, id: TimelineId, conflict: Option<Problem>) {
    // In a conflict, the marks may be meant for the other cluster.
    let own = conflict.is_none().then(|| tree.marks().clone());
    context.update_findings(|findings| {
        findings.marks = own.unwrap_or_default();
        findings.is_selected = tree.selected() == Some(id);
    });
    // A cluster without named databases has nothing to review.
    let named = context.database.group().catalog();
    let problem = conflict.or_else(|| named.and(marks::loss_problem(tree)));
    context
        .database
        .monitor()
        .report(Check::ArchiveTimeline, problem);
}

/// Tells the other tasks and the status how far a leader's step has got.
fn publish(context: &Context, attachment: &Attachment, progress: Option<Progress>) {
    *context.progress.lock() = progress;
    let is_restorable = progress.is_some_and(|progress| progress.is_restorable);
    let archiving = context.database.archiving();
    archiving.update_archive_status(|status| {
        status.timeline = Some(attachment.store.timeline().0);
        // A database may sleep once this index says that it can be restored.
        let is_early = context.policy.schedule.is_on_demand && !is_restorable;
        status.index = if is_early { 0 } else { attachment.state.index };
        status.complete_at = attachment.snapshot.map(|_| SystemTime::now());
    });
}

/// Refreshes the tree, and checks that the timeline still ends where the attachment left it. On an
/// idle cluster this is also what detects an outage of the store.
fn probe(
    context: &Context,
    tree: &mut TimelineTree,
    attachment: &mut Attachment,
) -> Result<(), ArchiveError> {
    let id = attachment.store.timeline();
    let is_listed = |timeline: &Timeline| {
        timeline.record.is_some() || timeline.tagged(TagKind::WindowStart).is_some()
    };
    let was_listed = tree.choose(Some(id)).is_ok_and(is_listed);
    let is_stored = attachment.check_stored()?;
    tree.set_head(id, attachment.head());
    tree.refresh()?;
    if !is_stored {
        context.distrust();
        marks::record_loss(context, tree)?;
    }
    match tree.choose(Some(id)) {
        Ok(timeline) if timeline.is_expired() => Err(ArchiveError::Deleted),
        Ok(timeline) if is_listed(timeline) || !was_listed => {
            let is_at_end = timeline
                .head
                .is_none_or(|head| head.index == attachment.state.index);
            (is_stored && is_at_end)
                .then_some(())
                .ok_or(ArchiveError::Detached)
        }
        _ => Err(ArchiveError::Deleted),
    }
}

/// Reports a problem unless a restore without `--timeline` returns this cluster's data.
fn timeline_problem(context: &Context, tree: &TimelineTree, own: &Timeline) -> Option<Problem> {
    let id = own.id();
    let tips = tree.tips();
    let is_same = |other: &Timeline| {
        other.head.is_some() && tree.contains(own, other) && tree.contains(other, own)
    };
    let cause = match &*tips {
        [] => return None,
        [only] if only.id() == id || is_same(only) => return None,
        [only] if own.parent().is_some_and(|it| it.timeline == only.id()) => {
            format!("a restore would return later commits ({only})")
        }
        [only] => format!("a restore would return another cluster's data ({only})"),
        _ => {
            let tips: Vec<String> = tips.iter().map(ToString::to_string).collect();
            format!(
                "a restore needs --timeline because timelines diverge ({})",
                tips.join("; ")
            )
        }
    };
    let database = context.database_flag();
    let select = format!("--timeline {id}{}", database.as_deref().unwrap_or_default());
    let record = own.record.as_ref();
    if let Some((reason, Branch { timeline, index })) =
        record.and_then(|record| Some((record.reason, record.parent?)))
        && matches!(reason, Reason::Recovery | Reason::Divergence)
        && tips.iter().any(|tip| tip.id() == timeline)
    {
        let database = database.as_deref().unwrap_or(" --database default");
        let (lacks, copy) = match reason {
            Reason::Recovery => ("The surviving nodes lack", "the old cluster still runs"),
            _ => (
                "Its volumes are old, or a copy of it has written: it lacks",
                "a copy still runs",
            ),
        };
        let back = if context.database.group().start().is_behind() {
            "To continue from those commits, run `wallaby recover`. Only to".to_owned()
        } else {
            format!(
                "To get those commits back in place of this cluster's later ones, run `wallaby \
                 restore --timeline {timeline}{database}`; with --output FILE, it changes \
                 nothing. Afterwards, or to"
            )
        };
        return Some(Problem::critical(
            format!(
                "this cluster archives to timeline {id}, but {cause}. {lacks} the commits of \
                 timeline {timeline} after index {index}"
            ),
            format!(
                "If {copy}, give each its own --archive URL. {back} discard them, run `wallaby \
                 archive select {select}`. A copy that has used this archive can issue this \
                 cluster's tokens until you run `wallaby token rotate`."
            ),
        ));
    }
    Some(Problem::critical(
        format!("this cluster archives to timeline {id}, but {cause}"),
        format!(
            "Give each cluster its own --archive URL, and a staging copy a new one at each \
             refresh. If this cluster has the right data, run \
             `wallaby archive select {select}`. Otherwise select the right \
             timeline, and restart this cluster with empty data directories and --auto-restore. A \
             copy that has used this archive can issue this cluster's tokens until you run \
             `wallaby token rotate`."
        ),
    ))
}

/// The longest that an idle leader takes to notice another writer, or `wallaby archive`'s requests.
const LEADER_IDLE_INTERVAL: Duration = Duration::from_secs(120);
const FOLLOWER_IDLE_INTERVAL: Duration = Duration::from_secs(3600);
const HANG_TIMEOUT: Duration = Duration::from_secs(40);
const STORE_REMEDY: &str = "Check the archive URL, the credentials, the bucket's permissions and \
                            the network. Archiving resumes automatically.";
const CONDITION_REMEDY: &str = "Restart the nodes with AWS_CONDITIONAL_PUT=disabled in their \
                                environment, and let no other cluster write to this URL.";
const KEY_REMEDY: &str = "Start the node with the archive's --archive-key, including its earlier \
                          keys. If one is lost, or to turn encryption on or off, use a new \
                          --archive URL.";
const NAME_REMEDY: &str = "Give each cluster its own --archive URL. If the archive is this \
                           cluster's, correct --cluster-name, or run `wallaby archive rename URL \
                           --cluster-name NAME`.";
const UNSHARED_REMEDY: &str = "Let --archive lead to the same store on all nodes; a file:// URL \
                               needs a shared file system.";
const NODE_REMEDY: &str = "Check the cluster's quorum and this node's disk space.";
