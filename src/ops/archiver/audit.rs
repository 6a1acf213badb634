//! The leader's periodic audit of the archive: applies retention, checks the recovery window, reads
//! each new snapshot back and, with `-archive-verify`, runs a full verification. If the newest
//! state depends on a defective object, the audit requests a new snapshot.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use archive::{
    Catalog, Defect, Depth, Name, PageFile, Tag, TagKind, Target, Timeline, TimelineId, Window,
    timestamp,
};

use super::{ArchiveError, Context, Progress};
use crate::background::StopSignal;
use crate::idle_backoff::IdleBackoff;
use runtime::checks::{Check, Problem};
use runtime::counters::NodeCounter;
use runtime::status::ArchiveVerification;

pub(super) fn run(context: &Context, stop_signal: &StopSignal) {
    let Context {
        database, options, ..
    } = context;
    let verify_retry = options
        .verify_interval
        .map(|interval| interval.min(VERIFY_RETRY));
    let mut verify_at = verify_retry.map(|delay| Instant::now() + delay);
    let mut audit = Audit::default();
    let mut audit_at = Instant::now();
    let interval = options.incremental_interval.min(AUDIT_INTERVAL);
    let mut audits = IdleBackoff::new(interval, AUDIT_IDLE_INTERVAL);
    let mut seen = None;
    let mut has_verify_failed = false;
    let mut follower_pause = POLL_INTERVAL;
    while stop_signal.wait_by_role(database, POLL_INTERVAL, follower_pause) {
        let Some(progress) = *context.progress.lock() else {
            database
                .monitor()
                .report_as_follower(Check::ArchiveIntegrity, None);
            database.monitor().report(Check::ArchiveVerification, None);
            database.archiving().update_archive_status(|status| {
                (status.recovery_window, status.verification) = (None, None);
            });
            // These reports stay true until the node is elected.
            (seen, follower_pause) = (None, Duration::MAX);
            continue;
        };
        follower_pause = POLL_INTERVAL;
        let current = (progress.timeline, progress.snapshot, progress.acknowledged);
        let earlier = seen.replace(current);
        let started = Instant::now();
        if (audits.is_due(database) && started >= audit_at) || earlier != Some(current) {
            let result = audit.run(context, &progress);
            let pause = if let Ok(problem) = &result {
                audits.finish(problem.is_none());
                audit.listing_duration * AUDIT_IDLE_FACTOR
            } else {
                audits.reset();
                AUDIT_RETRY
            };
            audit_at = Instant::now() + pause;
            let problem = problem_of(result);
            database.monitor().report(Check::ArchiveIntegrity, problem);
        }
        let is_acknowledged = earlier.is_none_or(|earlier| earlier.2 != progress.acknowledged);
        if verify_at.is_some_and(|at| started >= at || (has_verify_failed && is_acknowledged)) {
            has_verify_failed = !verify_and_report(context, progress.timeline);
            let delay = if has_verify_failed {
                verify_retry
            } else {
                options.verify_interval
            };
            verify_at = delay.map(|delay| Instant::now() + delay);
        }
    }
}

/// The problem that an audit has found, or has had.
pub(super) fn problem_of(result: Result<Option<Problem>, archive::Error>) -> Option<Problem> {
    result.unwrap_or_else(|error| {
        Some(Problem::warning(
            format!("checking or expiring the recovery window failed: {error}"),
            "Check the store, and the permissions to list, read and delete objects.",
        ))
    })
}

/// What earlier audits have done.
#[derive(Default)]
pub(super) struct Audit {
    /// The newest snapshot that has been read back.
    checked: Option<(TimelineId, u64)>,
    /// The newest snapshot for which retention has been applied.
    expired: Option<(TimelineId, u64)>,
    /// The last snapshot that failed to read back. A listing cannot find such corruption.
    corrupt: Option<(TimelineId, Defect)>,
    listing_duration: Duration,
}

impl Audit {
    pub(super) fn run(
        &mut self,
        context: &Context,
        progress: &Progress,
    ) -> Result<Option<Problem>, archive::Error> {
        let id = progress.timeline;
        let index = progress.snapshot;
        let mut catalog = Catalog::load(&context.store)?;
        let store = context.store.on(id);
        if self.checked != Some((id, index)) {
            match PageFile::check(&store, Name::Snapshot(index)) {
                Err(error) if error.is_defect() => {
                    Tag::create(&store, index, TagKind::SnapshotRequest)?;
                    let description = error.to_string();
                    let is_acknowledged = false;
                    self.corrupt = Some((
                        id,
                        Defect {
                            index,
                            description,
                            is_acknowledged,
                        },
                    ));
                }
                result => result?,
            }
            self.checked = Some((id, index));
        }
        // A failure to delete must not hide the state of the recovery window.
        let mut expiry = Ok(());
        // Only a new snapshot expires old ones, so merely starting a clone deletes nothing.
        // A named database is not audited when it opens.
        if *self.expired.get_or_insert((id, index)) != (id, index) || context.named.is_some() {
            expiry = archive::expire(
                &catalog,
                catalog.choose(Some(id))?,
                context.options.retention,
            );
            if expiry.is_ok() {
                self.expired = self.checked;
            }
            catalog.refresh()?;
        }
        let timeline = catalog.choose(Some(id))?;
        let started = Instant::now();
        let mut windows = survey(&catalog, timeline, Depth::Listing)?;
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
        match describe(&windows) {
            Some(cause) => Ok(Some(Problem::warning(cause, remedy(context)))),
            None => expiry.map(|()| None),
        }
    }
}

/// Checks the recovery window, and requests a snapshot if the newest state needs one.
fn survey(
    catalog: &Catalog,
    timeline: &Timeline,
    depth: Depth,
) -> Result<Vec<Window>, archive::Error> {
    let windows = Window::of_lineage(catalog, timeline, depth)?;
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

fn remedy(context: &Context) -> String {
    let url = context.store.url();
    format!(
        "The leader takes a new snapshot if one is needed. Run `wallaby verify '{url}'` to see \
         what can be restored, find the cause, then run `wallaby archive acknowledge '{url}'`."
    )
}

/// Returns whether the verification passed.
pub(super) fn verify_and_report(context: &Context, timeline: TimelineId) -> bool {
    let database = &context.database;
    let result = verify(context, timeline);
    let problem = result.as_ref().err().map(|error| match error {
        ArchiveError::Node(_) => Problem::warning(
            format!("verification could not run: {error}"),
            "Free disk space for a second copy of the database, or run `wallaby verify` elsewhere.",
        ),
        _ => Problem::critical(format!("verification failed: {error}"), remedy(context)),
    });
    let has_passed = problem.is_none();
    database
        .monitor()
        .report(Check::ArchiveVerification, problem);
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
    let catalog = Catalog::load(&context.store)?;
    let windows = survey(&catalog, catalog.choose(Some(id))?, Depth::Content)?;
    if let Some(defects) = describe(&windows) {
        return Err(archive::Error::OutOfReach(defects).into());
    }
    let scratch = context.database.archiving().scratch()?;
    let verified = archive::verify(
        &catalog,
        Some(id),
        Target::Newest,
        scratch.path(),
        &mut |_| {},
    )?;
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

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const AUDIT_INTERVAL: Duration = Duration::from_secs(60);
/// A listing costs one request per thousand log objects, and a busy month has millions.
const AUDIT_IDLE_INTERVAL: Duration = Duration::from_secs(24 * 3600);
const AUDIT_RETRY: Duration = Duration::from_secs(10);
/// A large archive is audited less often, so that listing it takes at most 1 % of the time.
const AUDIT_IDLE_FACTOR: u32 = 100;
/// Also the delay of the first verification, which a node that restarts daily would otherwise miss.
const VERIFY_RETRY: Duration = Duration::from_secs(3600);
