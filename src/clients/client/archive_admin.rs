//! `wallaby archive`: maintenance of an archive and its keys.
//!
//! The commands write to the archive, which a node merely relays. With a URL they therefore also
//! work when the cluster is lost, and a request survives a leader change.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use serde_json::json;
use wallaby_api::remedy::quote;
use wallaby_archive::{
    ArchiveKey, Depth, Folder, Mark, Store, Tag, TagKind, Timeline, TimelineId, TimelineTree,
    Window,
};

use crate::archive_databases::{CATALOG_ID, Named, Outcomes, Output, in_parallel, query_catalog};
use crate::archive_flags::{TimelineFlags, load_timelines, with_spinner};
use crate::cluster_flags::ClusterFlags;
use crate::error::{ClientError, UsageError};
use crate::output::{note, report};

/// The flags of `wallaby archive`.
#[derive(clap::Args)]
#[command(mut_args(ClusterFlags::for_archives))]
pub struct ArchiveFlags {
    /// The timeline.
    #[command(flatten)]
    pub source: TimelineFlags,
    /// Connection settings, and the database.
    #[command(flatten)]
    pub cluster: ClusterFlags,
    /// How long `snapshot` waits for the next upload, and `select` for the cluster.
    #[arg(long, value_name = "SECONDS", default_value_t = 600)]
    pub wait: u64,
    /// Action to perform.
    pub action: Action,
    /// The URL of the archive (default: the cluster's, through a node) or, for `keygen` and
    /// `identity`, the key file.
    #[arg(value_name = "URL|FILE")]
    pub subject: Option<String>,
}

impl ArchiveFlags {
    /// The archive, and the database that the flags name in it.
    fn open(&self) -> Result<(Store, Option<String>), ClientError> {
        let (url, database) = (self.subject.as_deref(), self.cluster.database_name()?);
        let store = self.source.store(url, &self.cluster, database.as_deref())?;
        Ok((store, database))
    }
}

/// An action of `wallaby archive`.
#[derive(Clone, Copy, Debug, Eq, PartialEq, clap::ValueEnum)]
pub enum Action {
    /// Have the cluster upload a new snapshot of each database, and wait for them.
    Snapshot,
    /// Make --timeline, and the named databases of its cluster, the default for restores. Deletes
    /// nothing.
    Select,
    /// Accept the gaps and corrupt objects that exist now, so that checks no longer fail on them.
    Acknowledge,
    /// Give the archive to the cluster with --cluster-name.
    Rename,
    /// Write a new key for --archive-key, which is an age identity file.
    Keygen,
    /// Print a key file as age identities, to decrypt with the `age` program.
    Identity,
}

/// Runs the action.
///
/// # Errors
/// The archive or the key file is not accessible, or the snapshot did not arrive in time.
pub fn run(flags: &ArchiveFlags) -> Result<(), ClientError> {
    let subject = |what| {
        flags
            .subject
            .as_deref()
            .ok_or(UsageError::MissingSubject(what))
    };
    match flags.action {
        Action::Snapshot => snapshot(flags)?,
        Action::Select => select(flags)?,
        Action::Acknowledge => acknowledge_all(flags)?,
        Action::Rename => {
            let name = flags
                .source
                .cluster_name
                .as_ref()
                .ok_or(UsageError::MissingClusterName)?;
            // Only the store's credentials may take an archive from another cluster.
            name.assign(&Store::open(subject("the archive's URL")?)?)?;
            let text =
                format!("Only a cluster with --cluster-name {name} can now use the archive.");
            report(text, &json!({ "cluster_name": name.to_string() }));
        }
        Action::Keygen => {
            let subject = subject("the key file")?;
            ArchiveKey::generate(Path::new(subject))?;
            let text = format!(
                "Wrote {subject}. Start every node with --archive-key {}, and keep a copy \
                 outside the cluster: the archive cannot be restored without it.",
                quote(subject)
            );
            report(text, &json!({ "file": subject }));
        }
        Action::Identity => {
            let key = ArchiveKey::read(Path::new(subject("the key file")?))?;
            let identities: Vec<_> = key.identities().collect();
            report(identities.join("\n"), &json!({ "identities": identities }));
        }
    }
    Ok(())
}

/// Selects a timeline of the default database, which names the group of the catalog. That in turn
/// names the group of each database, whose timeline is selected too.
fn select(flags: &ArchiveFlags) -> Result<(), ClientError> {
    let id = flags.source.id().ok_or(UsageError::MissingTimeline)?;
    let (store, database) = flags.open()?;
    let timelines = load_timelines(&store)?;
    let selected = timelines.choose(Some(id))?;
    let catalog = selected.head.and_then(|head| head.state?.settings.catalog);
    let catalog = catalog.filter(|_| database.as_deref().is_none_or(str::is_empty));
    let mark = Mark::Selected(wallaby_archive::timestamp::now().0);
    if catalog.is_some() {
        mark.create(&store)?;
    }
    timelines.select(id)?;
    let mut outcomes = Outcomes::begin(|output, _| {
        output
            .lines
            .push(format!("Timeline {id} is now the default for restores."));
        output.json = json!({ "timeline": id.0 });
        Ok(request_review(&store)?)
    });
    if let Some(catalog) = catalog {
        if has_copied_volume(&timelines, selected) {
            wait_for_review(&store, &mark, Duration::from_secs(flags.wait))?;
        }
        let catalog_store = store.database(CATALOG_ID);
        select_group(&catalog_store, Some(catalog.group.0))?;
        let query = "SELECT uuid, record -> 'group' FROM databases";
        let groups = query_catalog(&catalog_store, None, None, query)?;
        let mut rejected = store.rejected_ids()?;
        rejected.extend(databases_of_rivals(&catalog_store)?);
        rejected.retain(|id| !groups.contains_key(id));
        store.set_rejected_ids(&rejected)?;
        outcomes.cover_named(&store, None, |outcomes, all| {
            outcomes.run(&all, |named, _| {
                let group = groups.get(named.store.database_id());
                let group = group.and_then(|group| group.as_ref()?.parse().ok());
                Ok(select_group(&named.store, group)?)
            });
        });
    }
    outcomes.finish()
}

/// The IDs in those catalogs that the selected one does not continue. A restore would otherwise
/// adopt them, as it does with a database that was created just before a disaster.
fn databases_of_rivals(store: &Store) -> Result<Vec<String>, ClientError> {
    let timelines = TimelineTree::load(store)?;
    let selected = timelines.choose(None)?;
    let mut ids = Vec::new();
    for rival in timelines.timelines() {
        let is_readable = rival.head.is_some_and(|head| head.intact().is_some());
        if is_readable && !timelines.contains(selected, rival) && rival.had_snapshot()? {
            let query = "SELECT uuid, NULL FROM databases";
            ids.extend(query_catalog(store, Some(rival.id()), None, query)?.into_keys());
        }
    }
    Ok(ids)
}

fn writer(timeline: &Timeline) -> Option<u128> {
    Some(timeline.head?.state?.cluster.0)
}

/// Whether a rival runs on a copy of the volumes. It then has the same groups, and only the
/// selected cluster can tell which commits are its own.
fn has_copied_volume(timelines: &TimelineTree, selected: &Timeline) -> bool {
    let mut marks = timelines.marks().iter();
    // An earlier selection has hidden the rival, even if no cluster has completed it.
    let candidates = if marks.any(|mark| matches!(mark, Mark::Selected(_))) {
        timelines.timelines().collect()
    } else {
        timelines.tips()
    };
    let mut rivals = candidates
        .into_iter()
        .filter(|other| !timelines.contains(selected, other));
    // A recovery keeps the volumes, but changes the writer.
    let is_recovered = |timeline: &Timeline| {
        let reason = timeline.record.as_ref().map(|record| record.reason);
        reason == Some(wallaby_archive::Reason::Recovery)
    };
    rivals.any(|it| writer(it) == writer(selected) || is_recovered(it) || is_recovered(selected))
}

fn wait_for_review(store: &Store, mark: &Mark, timeout: Duration) -> Result<(), ClientError> {
    note("Waiting for the selected cluster to compare its named databases with the archive.");
    let started = Instant::now();
    while mark.exists(store)? {
        if started.elapsed() > timeout {
            return Err(ClientError::SelectionUnconfirmed);
        }
        sleep(POLL_MIN);
    }
    Ok(())
}

/// Selects the timeline that has all commits of `group`, unless the default one is that group's.
fn select_group(store: &Store, group: Option<u128>) -> Result<(), wallaby_archive::Error> {
    let tree = TimelineTree::load(store)?;
    let mut own = Vec::from_iter(tree.timelines());
    own.retain(|timeline| group.is_some() && writer(timeline) == group);
    if own.is_empty()
        || tree
            .choose(None)
            .is_ok_and(|default| writer(default) == group)
    {
        return Ok(());
    }
    match own
        .iter()
        .rfind(|newest| own.iter().all(|other| tree.contains(newest, other)))
    {
        Some(newest) => tree.select(newest.id()),
        None => Err(wallaby_archive::Error::Ambiguous(
            own.iter().map(ToString::to_string).collect(),
        )),
    }
}

fn acknowledge_all(flags: &ArchiveFlags) -> Result<(), ClientError> {
    let (store, database) = flags.open()?;
    let mut outcomes = Outcomes::begin(|output, progress| {
        progress("checking the recovery window");
        acknowledge(&store, flags.source.id(), output)
    });
    if flags.source.covers_all(&store, database.as_deref()) {
        outcomes.cover_named(&store, None, |outcomes, all| {
            outcomes.run(&all, |named, output| {
                acknowledge(&named.store, None, output)
            });
        });
    }
    outcomes.finish()
}

fn acknowledge(
    store: &Store,
    id: Option<TimelineId>,
    output: &mut Output,
) -> Result<(), ClientError> {
    let tree = &TimelineTree::load(&store.cached())?;
    let timeline = match tree.choose(id) {
        Err(wallaby_archive::Error::Empty) if !store.is_default() => {
            return Err(ClientError::ArchiveLacksDatabase);
        }
        timeline => timeline?,
    };
    let windows = Window::of_lineage(tree, timeline, Depth::Content)?;
    if windows.last().is_some_and(Window::needs_snapshot) {
        return Err(ClientError::SnapshotRequired);
    }
    // The leader's audit only lists objects, so it can see a gap start later than it does.
    let listed = Window::of_lineage(tree, timeline, Depth::Listing)?;
    let mut acknowledged = Vec::new();
    for (mut window, mut listed) in windows.into_iter().zip(listed) {
        listed
            .defects
            .retain(|defect| !window.defects.contains(defect));
        window.defects.extend(listed.defects);
        if window.defects.is_empty() {
            output
                .lines
                .push(format!("Timeline {} has no defects.", window.timeline));
        }
        let store = &tree.choose(Some(window.timeline))?.store;
        for defect in &window.defects {
            Tag::create(store, defect.index, TagKind::Acknowledged)?;
            output.lines.push(format!(
                "Acknowledged on timeline {}: {}",
                window.timeline, defect.description
            ));
            acknowledged.push(json!({
                "timeline": window.timeline.0,
                "index": defect.index,
                "description": defect.description,
            }));
        }
    }
    if !acknowledged.is_empty() {
        request_review(store)?;
    }
    output.json = json!({ "acknowledged": acknowledged });
    Ok(())
}

/// Has the cluster wake a named database, which otherwise would not see its new tags.
fn request_review(store: &Store) -> Result<(), wallaby_archive::Error> {
    if store.is_default() {
        return Ok(());
    }
    Mark::review(Some(store.database_id())).create(store)
}

fn snapshot(flags: &ArchiveFlags) -> Result<(), ClientError> {
    let (store, database) = flags.open()?;
    let snapshots = SnapshotRequests {
        timeline: flags.source.id(),
        timeout: Duration::from_secs(flags.wait),
        started: Instant::now(),
        progress_seconds: AtomicU64::new(0),
    };
    let mut outcomes = Outcomes::begin(|output, progress| {
        progress("waiting for the leader to upload a snapshot");
        snapshots.take(&store, output)
    });
    if flags.source.covers_all(&store, database.as_deref()) {
        // The catalog comes first, so that the list of databases is current.
        outcomes.cover_named(&store, None, |outcomes, mut all| {
            all.retain(|named| named.is_listed);
            snapshots.take_all(&store, &all, outcomes);
        });
    }
    outcomes.finish()
}

/// Requests snapshots, and waits for as long as some of them arrive.
struct SnapshotRequests {
    timeline: Option<TimelineId>,
    timeout: Duration,
    started: Instant,
    /// The time from `started` to the last request or arrival.
    progress_seconds: AtomicU64,
}

/// The end of the archive when a snapshot was requested, unless the archive lacked the database.
type Requested = Option<(TimelineId, u64)>;

impl SnapshotRequests {
    fn take(&self, store: &Store, output: &mut Output) -> Result<(), ClientError> {
        let requested = self.request(store)?;
        if requested.is_none() && store.is_default() {
            note("The archive is empty. A cluster that uses it notices that within two minutes.");
        }
        request_review(store)?;
        self.wait(store, requested, output)
    }

    fn take_all(&self, root: &Store, all: &[Named], outcomes: &mut Outcomes) {
        let mut requests = BTreeMap::new();
        if all.len() > 1 {
            with_spinner(|progress| {
                let request = |named: &Named| self.request(&named.store).ok();
                in_parallel(all, request, |named, requested| {
                    requests.extend(requested.map(|end| (named.store.database_id(), end)));
                    progress(&format!(
                        "requested {} of {} snapshots",
                        requests.len(),
                        all.len()
                    ));
                });
            });
            if Mark::review(None).create(root).is_err() {
                requests.clear();
            }
        }
        // A database whose request has failed tries again alone, and reports its error.
        outcomes.run(all, |Named { store, .. }, output| {
            match requests.get(store.database_id()) {
                Some(requested) => self.wait(store, *requested, output),
                None => self.take(store, output),
            }
        });
    }

    fn request(&self, store: &Store) -> Result<Requested, wallaby_archive::Error> {
        let end = self.end(store)?;
        if let Some((timeline, index)) = end {
            Tag::create(&store.on(timeline), index, TagKind::SnapshotRequest)?;
        }
        self.record_progress();
        Ok(end)
    }

    fn end(&self, store: &Store) -> Result<Requested, wallaby_archive::Error> {
        match TimelineTree::load(store)?.choose(self.timeline) {
            Ok(timeline) => Ok(Some((
                timeline.id(),
                timeline.head.map_or(0, |head| head.index),
            ))),
            Err(wallaby_archive::Error::Empty) => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn wait(
        &self,
        store: &Store,
        requested: Requested,
        output: &mut Output,
    ) -> Result<(), ClientError> {
        loop {
            // A leader that finds its timeline damaged starts another, with a snapshot.
            if let Some((id, _)) = self.end(store)? {
                let old = requested.filter(|(timeline, _)| *timeline == id);
                let start = old.map_or(0, |(_, index)| index + 1);
                if let Some(name) = store.on(id).list(Folder::Snapshots, start..u64::MAX)?.pop() {
                    let key = store.on(id).key_of(name);
                    output.lines.push(format!("Uploaded the snapshot {key}."));
                    output.json = json!({ "snapshot": key });
                    self.record_progress();
                    return Ok(());
                }
            } else if requested.is_some() && !store.is_default() {
                return Err(ClientError::ArchiveLacksDatabase);
            }
            let progress = Duration::from_secs(self.progress_seconds.load(Ordering::Relaxed));
            let waited = self.started.elapsed().saturating_sub(progress);
            if waited >= self.timeout {
                return Err(ClientError::SnapshotTimeout {
                    timeout: self.timeout,
                });
            }
            sleep((waited / 16).clamp(POLL_MIN, POLL_MIN * 10));
        }
    }

    fn record_progress(&self) {
        self.progress_seconds
            .fetch_max(self.started.elapsed().as_secs(), Ordering::Relaxed);
    }
}

const POLL_MIN: Duration = Duration::from_millis(500);
