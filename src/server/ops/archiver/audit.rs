//! The leader's periodic audit of the archive: applies retention, checks the recovery window, reads
//! each new snapshot back and, with `--archive-verify`, runs a full verification. If the newest
//! state depends on a defective object, the audit requests a new snapshot. So it does for an object
//! in cold storage, which is no damage: older states can be restored once it has been brought back.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use wallaby_archive::{
    Defect, Depth, Mark, Name, PageFile, Store, Tag, TagKind, Target, Timeline, TimelineId,
    TimelineTree, Window, timestamp,
};

use super::context::{ArchiveError, Context, Progress};
use crate::idle_backoff::IdleBackoff;
use wallaby_runtime::health::checks::{Check, Problem};
use wallaby_runtime::status::ArchiveVerification;
use wallaby_runtime::status::counters::NodeCounter;

/// The schedule of one archiver's audits and verifications, and their last results.
pub(super) struct Audit {
    integrity: Integrity,
    backoff: IdleBackoff,
    /// The earliest time of the next periodic audit.
    audit_at: Instant,
    verify_at: Option<Instant>,
    /// The progress at the last audit. A change makes the next one due.
    seen: Option<Progress>,
    has_audit_failed: bool,
    has_verify_failed: bool,
    /// Whether the database was last seen to be marked as damaged.
    was_marked: bool,
}

/// The checks to run.
#[derive(Clone, Copy)]
pub(super) struct Due {
    pub(super) integrity: bool,
    pub(super) verification: bool,
    /// Whether to read when each database was last verified.
    pub(super) times: bool,
}

impl Audit {
    pub(super) fn new(context: &Context) -> Self {
        let options = &context.options;
        let schedule = context.policy.schedule;
        let interval = options.incremental_interval.min(AUDIT_INTERVAL);
        let now = Instant::now();
        Self {
            integrity: Integrity::default(),
            backoff: IdleBackoff::new(interval, AUDIT_IDLE_INTERVAL),
            audit_at: now + schedule.audit_interval_min,
            verify_at: options
                .verify_interval
                .map(|interval| now + interval.min(schedule.verify_delay_max)),
            seen: None,
            has_audit_failed: false,
            has_verify_failed: false,
            was_marked: false,
        }
    }

    /// Withdraws the results, on a node that does not write a timeline with a snapshot.
    pub(super) fn suspend(&mut self, context: &Context) {
        let database = &context.database;
        context.clear_leader_check(Check::ArchiveIntegrity);
        database.monitor().report(Check::ArchiveRetention, None);
        context.update_findings(|findings| findings.own = None);
        database.archiving().update_archive_status(|status| {
            status.recovery_window = None;
            status.verification = None;
            status.verified_at = None;
        });
        self.seen = None;
    }

    /// Decides what is due, without any I/O. `is_suspect` says that an earlier audit has failed.
    pub(super) fn due(&mut self, context: &Context, progress: &Progress, is_suspect: bool) -> Due {
        if context.policy.schedule.is_on_demand && !progress.is_snapshot_own && !is_suspect {
            // Merely resuming a timeline, as after each sleep, is no reason for an audit.
            self.seen.get_or_insert(*progress);
        }
        let now = Instant::now();
        let is_acknowledged = self
            .seen
            .is_none_or(|seen| seen.acknowledged != progress.acknowledged);
        let has_new_snapshot = self.seen.is_none_or(|seen| {
            seen.timeline != progress.timeline || seen.snapshot != progress.snapshot
        });
        let is_scheduled = self.backoff.is_due(&context.database) && now >= self.audit_at;
        let is_marked = context.has_mark(&Mark::damaged(&context.store));
        let is_cleared = std::mem::replace(&mut self.was_marked, is_marked) && !is_marked;
        let has_news = if self.has_verify_failed {
            is_acknowledged || is_cleared
        } else {
            is_marked
        };
        Due {
            integrity: is_scheduled || has_new_snapshot || is_acknowledged,
            verification: has_news || self.verify_at.is_some_and(|at| now >= at),
            times: context.store.is_default()
                && (has_new_snapshot || context.has_mark(&Mark::Verified)),
        }
    }

    /// The checks of a review. Only a verification can clear the failure of another.
    pub(super) const fn for_review(&self, verifies: bool) -> Due {
        Due {
            integrity: true,
            verification: verifies || self.has_verify_failed,
            times: false,
        }
    }

    /// Runs and reports the checks that are due. Returns whether neither check fails. Blocks.
    pub(super) fn run(&mut self, context: &Context, due: Due) -> bool {
        let Some(progress) = *context.progress.lock() else {
            return !self.has_audit_failed && !self.has_verify_failed;
        };
        if due.integrity {
            self.seen = Some(progress);
            let schedule = context.policy.schedule;
            let result = self.integrity.check(context, &progress);
            let listing_pause = self.integrity.listing_duration * AUDIT_IDLE_FACTOR;
            self.has_audit_failed = !matches!(result, Ok(None));
            if schedule.is_on_demand && matches!(result, Ok(Some(Finding::Damage(_)))) {
                mark_damaged(context);
            }
            self.backoff.finish(!self.has_audit_failed);
            let pause = match &result {
                Ok(None) => listing_pause.max(schedule.audit_interval_min),
                Ok(Some(_)) => listing_pause,
                Err(_) => {
                    self.backoff.reset();
                    schedule.audit_retry
                }
            };
            self.audit_at = Instant::now() + pause;
            let monitor = context.database.monitor();
            monitor.report(Check::ArchiveIntegrity, problem_of(context, result));
        }
        if due.verification {
            self.has_verify_failed = !verify_and_report(context, progress.timeline);
            self.was_marked = context.has_mark(&Mark::damaged(&context.store));
            let retry = self.has_verify_failed.then_some(VERIFY_RETRY);
            let delay = retry
                .into_iter()
                .chain(context.options.verify_interval)
                .min();
            self.verify_at = delay.map(|delay| Instant::now() + delay);
        }
        if due.times
            && let Err(error) = read_verification_times(context)
        {
            tracing::info!(%error, "cannot read when the archive was verified");
        }
        !self.has_audit_failed && !self.has_verify_failed
    }
}

fn read_verification_times(context: &Context) -> Result<(), wallaby_archive::Error> {
    context.update_findings(|findings| findings.marks.remove(&Mark::Verified));
    // The mark goes first, so that a verification during the listing leaves a new one.
    let removed = Mark::Verified.remove(&context.store);
    let times = Arc::new(context.store.verification_times()?);
    let archiving = context.database.archiving();
    archiving.update_archive_status(|status| status.verified_at = Some(times));
    removed.map(drop)
}

/// Keeps the status failing when this replica has closed. If the store rejects the mark, the next
/// attempt of the failed check tries again.
fn mark_damaged(context: &Context) {
    let mark = Mark::damaged(&context.store);
    if mark.create(&context.store).is_ok() && context.store.is_default() {
        context.update_findings(|findings| findings.marks.insert(mark));
    }
}

/// Reports a deletion that has failed. Nothing is lost, so a named database only logs that.
fn report_retention(context: &Context, failure: Option<wallaby_archive::Error>) {
    if context.store.is_default() {
        let problem = failure.map(|error| {
            Problem::warning(
                format!("expired objects stay in the archive: {error}"),
                "Set --archive-keep to at least the period for which the bucket locks objects, or \
                 grant the permission to delete. The next snapshot tries again.",
            )
        });
        let monitor = context.database.monitor();
        monitor.report(Check::ArchiveRetention, problem);
    } else if let Some(error) = failure {
        tracing::warn!(%error, "expired objects stay in the archive until a later audit");
    }
}

/// The problem that an audit has found, or has had.
fn problem_of(
    context: &Context,
    result: Result<Option<Finding>, wallaby_archive::Error>,
) -> Option<Problem> {
    Some(match result.transpose()? {
        Ok(Finding::Damage(cause)) => Problem::warning(cause, context.damage_remedy()),
        Ok(Finding::Cold(key)) => Problem::warning(
            format!("a restore of the newest state needs {key}, which is in cold storage"),
            "The leader takes a new snapshot. Remove the bucket's lifecycle rule for the archive.",
        ),
        Err(error) => Problem::warning(
            format!("checking or expiring the recovery window failed: {error}"),
            "Check the store, and the permissions to list, read and write objects.",
        ),
    })
}

/// What an audit has found.
enum Finding {
    /// A description of defects, which an operator must acknowledge.
    Damage(String),
    /// The key of a cold object that the newest state needs.
    Cold(String),
}

/// What earlier audits have done.
#[derive(Default)]
struct Integrity {
    /// The newest snapshot that has been read back.
    checked: Option<(TimelineId, u64)>,
    /// The newest snapshot for which retention has been applied.
    expired: Option<(TimelineId, u64)>,
    /// The last snapshot that failed to read back. A listing cannot find such corruption.
    corrupt: Option<(TimelineId, Defect)>,
    listing_duration: Duration,
    /// When the newest state was last found to need no cold object.
    probed_at: Option<Instant>,
}

impl Integrity {
    fn check(
        &mut self,
        context: &Context,
        progress: &Progress,
    ) -> Result<Option<Finding>, wallaby_archive::Error> {
        let id = progress.timeline;
        let index = progress.snapshot;
        let mut tree = TimelineTree::load(&context.store)?;
        let store = context.store.on(id);
        self.read_back(&store, index)?;
        // A failure to expire must not hide the state of the recovery window.
        let mut expiry = Ok(());
        // Only a new snapshot expires old ones, so merely starting a clone deletes nothing.
        // An archiver that works on demand does not audit when it starts.
        if *self.expired.get_or_insert((id, index)) != (id, index)
            || context.policy.schedule.is_on_demand
        {
            expiry =
                wallaby_archive::expire(&tree, tree.choose(Some(id))?, context.options.retention)
                    .map(|failure| report_retention(context, failure));
            if expiry.is_ok() {
                self.expired = self.checked;
            }
            tree.refresh()?;
        }
        let timeline = tree.choose(Some(id))?;
        if let Err(error) = context.store.remove_interrupted_uploads() {
            report_retention(context, Some(error));
        }
        let started = Instant::now();
        let mut windows = survey(&tree, timeline, Depth::Listing)?;
        self.listing_duration = started.elapsed();
        let oldest = windows.iter().find_map(|window| window.spans.first());
        let times =
            oldest.map(|span| [span.first.time, progress.state.time].map(timestamp::system_time));
        context
            .database
            .archiving()
            .update_archive_status(|status| status.recovery_window = times.map(Into::into));
        self.corrupt.take_if(|(timeline_id, Defect { index, .. })| {
            let is_deleted = matches!(store.size(Name::Snapshot(*index)), Ok(None));
            *timeline_id != id
                || is_deleted
                || timeline
                    .indexes(TagKind::Acknowledged)
                    .any(|tagged| tagged == *index)
        });
        if let (Some(own), Some((_, defect))) = (windows.last_mut(), &self.corrupt) {
            own.defects.insert(0, defect.clone());
        }
        let cold = self.find_cold(context, &tree, timeline, index)?;
        match describe(&windows).map(Finding::Damage).or(cold) {
            None => expiry.map(|()| None),
            finding => Ok(finding),
        }
    }

    /// Downloads the snapshot at `index`, unless the last audit has done so.
    fn read_back(&mut self, store: &Store, index: u64) -> Result<(), wallaby_archive::Error> {
        let id = store.timeline();
        if self.checked == Some((id, index)) {
            return Ok(());
        }
        match PageFile::check(store, Name::Snapshot(index)) {
            Err(wallaby_archive::Error::Cold(_)) => self.probed_at = None,
            Err(error) if error.is_defect() => {
                Tag::create(store, index, TagKind::SnapshotRequest)?;
                let defect = Defect {
                    index,
                    description: error.to_string(),
                    is_acknowledged: false,
                };
                self.corrupt = Some((id, defect));
            }
            result => result?,
        }
        self.checked = Some((id, index));
        Ok(())
    }

    /// Requests a successor of `snapshot` if the newest state needs a cold object. No listing shows
    /// those, so this takes a request for each object. In between, a busy database tries only its
    /// snapshot, which a lifecycle rule reaches first.
    fn find_cold(
        &mut self,
        context: &Context,
        tree: &TimelineTree,
        timeline: &Timeline,
        snapshot: u64,
    ) -> Result<Option<Finding>, wallaby_archive::Error> {
        let pause = context.options.incremental_interval.min(PROBE_STEP_MAX) * PROBE_STEPS;
        let is_recent = self.probed_at.is_some_and(|at| at.elapsed() < pause);
        let is_complete = !is_recent || context.policy.schedule.is_on_demand;
        let probed = if is_complete {
            tree.timelines().try_for_each(Timeline::renew_record)?;
            timeline.probe_newest()
        } else {
            timeline.probe_snapshot(snapshot)
        };
        match probed {
            Err(wallaby_archive::Error::Cold(key)) => {
                Tag::create(&timeline.store, snapshot, TagKind::SnapshotRequest)?;
                self.probed_at = None;
                return Ok(Some(Finding::Cold(key)));
            }
            Err(error @ wallaby_archive::Error::Store { .. }) => return Err(error),
            // The survey reports all other defects.
            _ if is_complete => self.probed_at = Some(Instant::now()),
            _ => {}
        }
        Ok(None)
    }
}

/// Checks the recovery window, and requests a snapshot if the newest state needs one.
fn survey(
    tree: &TimelineTree,
    timeline: &Timeline,
    depth: Depth,
) -> Result<Vec<Window>, wallaby_archive::Error> {
    let windows = Window::of_lineage(tree, timeline, depth)?;
    if let Some(own) = windows.last() {
        if let Some(defect) = own.defects.last().filter(|_| own.needs_snapshot()) {
            Tag::create(&timeline.store, defect.index, TagKind::SnapshotRequest)?;
        }
        // The tag is missing if the leader failed right after it had uploaded the first snapshot.
        if let (None, Some(span)) = (timeline.tagged(TagKind::WindowStart), own.spans.first()) {
            Tag::create(&timeline.store, span.first.index, TagKind::WindowStart)?;
        }
    }
    Ok(windows)
}

/// Summarizes the defects that no operator has acknowledged.
fn describe(windows: &[Window]) -> Option<String> {
    let mut defects = windows.iter().flat_map(|window| {
        let open = window
            .defects
            .iter()
            .filter(|defect| !defect.is_acknowledged);
        open.map(|defect| format!("timeline {}: {}", window.timeline, defect.description))
    });
    let first = defects.next()?;
    Some(match defects.filter(|other| *other != first).count() {
        0 => first,
        more => format!("{first} (and {more} more)"),
    })
}

/// Returns whether the verification passed.
fn verify_and_report(context: &Context, timeline: TimelineId) -> bool {
    let database = &context.database;
    let result = verify(context, timeline);
    let problem = result.as_ref().err().map(|error| match error {
        ArchiveError::Node(_) => Problem::warning(
            format!("verification could not run: {error}"),
            "Free disk space for a second copy of the database, or run `wallaby verify` elsewhere.",
        ),
        _ => Problem::critical(
            format!("verification failed: {error}"),
            context.damage_remedy(),
        ),
    });
    let has_passed = problem.is_none();
    if matches!(&result, Err(ArchiveError::Store(error)) if error.is_damage()) {
        mark_damaged(context);
    }
    context.update_findings(|findings| findings.own = problem);
    database.counters().count(if has_passed {
        NodeCounter::ArchiveVerifications
    } else {
        NodeCounter::ArchiveVerificationsFailed
    });
    let at = SystemTime::now();
    let result = result.map_err(|error| Arc::new(error) as _);
    database.archiving().update_archive_status(|status| {
        status.verification = Some(ArchiveVerification { at, result });
    });
    has_passed
}

/// Returns the restored index and the duration of the restore.
fn verify(context: &Context, id: TimelineId) -> Result<(u64, Duration), ArchiveError> {
    let tree = TimelineTree::load(&context.store)?;
    let windows = survey(&tree, tree.choose(Some(id))?, Depth::Content)?;
    if let Some(defects) = describe(&windows) {
        return Err(wallaby_archive::Error::OutOfReach(defects).into());
    }
    let scratch = context.database.archiving().scratch()?;
    let verified =
        wallaby_archive::verify(&tree, Some(id), Target::Newest, scratch.path(), &mut |_| {})?;
    context.store.record_verification()?;
    context.update_findings(|findings| findings.marks.remove(&Mark::damaged(&context.store)));
    Mark::Verified.create(&context.store)?;
    let restored = verified.restored;
    let duration = verified.duration;
    for warning in &restored.warnings {
        tracing::warn!("archive verification: {warning}");
    }
    tracing::info!(
        index = restored.index,
        ?duration,
        "archive verification passed"
    );
    Ok((restored.index, duration))
}

const AUDIT_INTERVAL: Duration = Duration::from_secs(60);
/// A listing costs one request per thousand log objects, and a busy month has millions.
const AUDIT_IDLE_INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// A large archive is audited less often, so that listing it takes at most 1 % of the time.
const AUDIT_IDLE_FACTOR: u32 = 100;
/// Cold objects are sought once in this many intervals of incremental page files.
const PROBE_STEPS: u32 = 4;
const PROBE_STEP_MAX: Duration = Duration::from_secs(900);
const VERIFY_RETRY: Duration = Duration::from_secs(3600);
