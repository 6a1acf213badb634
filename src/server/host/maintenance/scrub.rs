//! Scrubs all replicas of a database on an operator's request, and waits for their repair.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};
use wallaby_api::scrub::{ReplicaReport, ScrubReport};

use super::local_scrub::LocalScrub;
use crate::catalog::store::CatalogStore;
use crate::catalog::{CATALOG_NAME, DEFAULT_NAME};
use crate::error::{DatabaseError, Result};
use crate::peers::messages::{HOSTS, Scrub, ScrubOutcome, Scrubbed};
use crate::peers::nodes::Nodes;
use crate::record::{DatabaseId, GroupKey};

/// Which database a request scrubs.
#[derive(Clone, Copy)]
pub enum ScrubTarget<'a> {
    /// The database with this name, `default` or `_catalog`.
    Named(&'a str),
    /// The first of all databases, or the one after this [`ScrubReport::id`].
    After(Option<&'a str>),
}

/// Has every node of a database scrub its replica. Below, `None` is the default database.
pub(crate) async fn run(
    catalog: &CatalogStore,
    nodes: &Nodes,
    local: &LocalScrub,
    target: ScrubTarget<'_>,
) -> Result<ScrubReport> {
    let uuid = match target {
        ScrubTarget::Named(DEFAULT_NAME) | ScrubTarget::After(None) => None,
        ScrubTarget::Named(CATALOG_NAME) | ScrubTarget::After(Some(DEFAULT_NAME)) => {
            Some(DatabaseId::CATALOG)
        }
        ScrubTarget::Named(name) => Some(catalog.find(name).await?.uuid),
        ScrubTarget::After(Some(id)) => {
            let invalid = |_| DatabaseError::Invalid(INVALID_ID.to_owned());
            let last = id.parse().map_err(invalid)?;
            if !catalog.is_loaded() {
                catalog.refresh_if_any().await?;
            }
            match following(catalog, Some(last)).first() {
                Some(uuid) => Some(*uuid),
                None => return Ok(ScrubReport::default()),
            }
        }
    };
    let mut report = ScrubReport {
        database: uuid.map_or(DEFAULT_NAME.to_owned(), |uuid| catalog.describe(uuid)),
        id: uuid.map_or(DEFAULT_NAME.to_owned(), |uuid| uuid.to_string()),
        ..ScrubReport::default()
    };
    let mut result = scrub(catalog, nodes, local, uuid, &mut report.replicas).await;
    if matches!(target, ScrubTarget::After(_)) {
        // The list of databases is read once the catalog, if there is one, has been repaired.
        if uuid == catalog.key().map(|key| key.uuid) {
            let unlisted = |error| format!("some databases may be unknown: {error}");
            let refreshed = catalog.refresh_if_any().await.map_err(unlisted);
            result = result.and(refreshed.map_err(DatabaseError::Unavailable));
        }
        let named = uuid.filter(|uuid| *uuid != DatabaseId::CATALOG);
        let record = named.map(|uuid| catalog.by_uuid(uuid));
        if record.is_some_and(|record| record.is_none_or(|record| record.is_purged)) {
            report.replicas.clear();
            result = Ok(());
        }
        report.remaining = following(catalog, uuid).len();
    }
    report.error = result.err().map(|error| error.to_string());
    Ok(report)
}

/// The databases with replicas that follow `last`, including the deleted ones.
fn following(catalog: &CatalogStore, last: Option<DatabaseId>) -> Vec<DatabaseId> {
    let first = catalog.key().filter(|_| last.is_none());
    let records = catalog.select(|record| Some(record.uuid) > last && record.group.is_some());
    let named = records.iter().map(|record| record.uuid);
    first.iter().map(|key| key.uuid).chain(named).collect()
}

/// The current group of a database, and the nodes that have a replica of it.
fn holders(
    catalog: &CatalogStore,
    nodes: &Nodes,
    uuid: Option<DatabaseId>,
) -> Result<(Option<GroupKey>, Vec<String>)> {
    let members = || nodes.update().0.keys().cloned().collect::<Vec<_>>();
    let holders = match uuid {
        None => Some((None, members())),
        Some(DatabaseId::CATALOG) => catalog.key().map(|key| (Some(key), members())),
        Some(uuid) => (catalog.by_uuid(uuid))
            .and_then(|record| Some((Some(record.key()?), record.nodes.clone()))),
    };
    let none = "the database has no replicas now; see `wallaby status`";
    let holders = holders.filter(|(_, names)| !names.is_empty());
    holders.ok_or_else(|| DatabaseError::unavailable(none))
}

/// Asks each node until its replica is intact or beyond repair. The first round wakes nothing,
/// or an opening would repair the files of other nodes before those have reported them.
async fn scrub(
    catalog: &CatalogStore,
    nodes: &Nodes,
    local: &LocalScrub,
    uuid: Option<DatabaseId>,
    reports: &mut BTreeMap<String, ReplicaReport>,
) -> Result<()> {
    let mut finished = Vec::new();
    let mut waited = Duration::ZERO;
    let mut may_wake = false;
    loop {
        let started = Instant::now();
        let (key, mut names) = holders(catalog, nodes, uuid)?;
        let has_quorum = key.is_none_or(|key| nodes.list().has_quorum(&names, key.id));
        // The repair may have moved a replica to another node.
        for (_, report) in reports.iter_mut().filter(|(name, _)| !names.contains(name)) {
            report.error = None;
        }
        names.retain(|name| !finished.contains(name));
        let request = Scrub { key, may_wake };
        let responses = join_all(names.iter().map(|name| ask(nodes, local, name, request))).await;
        let mut is_complete = true;
        for (name, Scrubbed { found, outcome }) in names.into_iter().zip(responses) {
            let report = reports.entry(name.clone()).or_default();
            add_findings(report, found, &outcome);
            let (error, timeout) = match outcome {
                ScrubOutcome::Intact => (None, Duration::ZERO),
                ScrubOutcome::Failed(error) => (Some(error), Duration::ZERO),
                ScrubOutcome::Pending(error) => (Some(error), REPAIR_TIMEOUT),
                ScrubOutcome::Broken if !has_quorum => (Some(NO_QUORUM.into()), Duration::ZERO),
                ScrubOutcome::Broken => (Some(NOT_REPLACED.into()), REPAIR_TIMEOUT),
                ScrubOutcome::Copying => (Some(NOT_REPLACED.into()), REPAIR_TIMEOUT * 10),
            };
            report.error = error;
            if waited < timeout {
                is_complete = false;
            } else {
                finished.push(name);
            }
        }
        if is_complete {
            return Ok(());
        }
        if std::mem::replace(&mut may_wake, true) {
            sleep(POLL_INTERVAL).await;
        }
        // The time that one node reads a large replica does not count against another's repair.
        waited += started.elapsed().min(REPAIR_TIMEOUT / 3);
    }
}

async fn ask(nodes: &Nodes, local: &LocalScrub, name: &str, request: Scrub) -> Scrubbed {
    let failed = |error| Scrubbed {
        found: Vec::new(),
        outcome: ScrubOutcome::Failed(error),
    };
    // Waiting for a connection to a stopped node would delay each of its databases.
    let is_connected = (nodes.peer(name, HOSTS)).is_ok_and(|peer| peer.remote().is_some());
    if request.key.is_some() && !is_connected && !nodes.list().is_reachable(name) {
        return failed("the node is unreachable; start it or remove it".to_owned());
    }
    let local = Box::pin(local.serve(request).map(Ok));
    let response = nodes.call_or(name, &request, SCRUB_TIMEOUT, local);
    match response.await {
        Ok(scrubbed) => scrubbed,
        Err(error) => failed(format!("{error}; start the node or remove it")),
    }
}

fn add_findings(report: &mut ReplicaReport, found: Vec<String>, outcome: &ScrubOutcome) {
    for finding in found {
        if !report.found.contains(&finding) {
            report.found.push(finding);
        }
    }
    if report.found.is_empty() && matches!(outcome, ScrubOutcome::Broken) {
        report
            .found
            .push("the replica is missing or corrupt".into());
    }
}

const INVALID_ID: &str = "`after` must be the `id` of the previous response";
const NO_QUORUM: &str = "too few intact replicas are running to replace this one, so its files \
                         were kept; start the other nodes, or run `wallaby recover`";
const NOT_REPLACED: &str = "the replica has not been replaced yet; see `wallaby status`";
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const REPAIR_TIMEOUT: Duration = Duration::from_secs(60);
/// Enough to read any replica. The request fails sooner if its node stops, or its disk hangs.
const SCRUB_TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);
