//! Assesses the health of the whole cluster on request, without waking a database.
//!
//! Every assessment asks every node, at its current Raft ID. No verdict can therefore rest on what
//! a node said before it restarted or was wiped.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use futures_util::future::join_all;
use tokio::time::timeout;

use super::findings::{
    add_evidence, clean_databases, compare_archives, compare_settings, confirmed_databases,
};
use super::fitness::Survey;
use super::judge::{Intent, Judge};
use crate::catalog::store::CatalogStore;
use crate::catalog::{CATALOG_NAME, DEFAULT_NAME};
use crate::groups::catalog_group::CatalogBootstrapper;
use crate::lifecycle::inventory::is_of_node;
use crate::lifecycle::reporter::Reporter;
use crate::maintenance::reviews::Reviewer;
use crate::peers::messages::{DatabaseProblem, Evidence, GetEvidence};
use crate::peers::nodes::{NodeList, Nodes};
use crate::record::DatabaseId;
use wallaby_mutants::Bug;
use wallaby_replica::Database;
use wallaby_runtime::health::checks::{Check, Problem};
use wallaby_runtime::health::promises::{Judgement, Promise, Verdict};
use wallaby_runtime::health::report::{ClusterHealth, PendingCheck};
use wallaby_runtime::start::Reason;
use wallaby_runtime::tasks::timers::wait_for_multiple;
use wallaby_transport::GroupId;

/// Gathers the evidence, and has it judged.
pub(crate) struct Assessor {
    default: Database,
    catalog: Arc<CatalogStore>,
    nodes: Arc<Nodes>,
    reporter: Arc<Reporter>,
    reviewer: Arc<Reviewer>,
    catalog_bootstrapper: Arc<CatalogBootstrapper>,
    /// When the last assessment began, and its result. The lock is held during each.
    latest: tokio::sync::Mutex<Option<(Instant, Arc<ClusterHealth>)>>,
}

impl Assessor {
    pub(crate) fn new(
        default: &Database,
        catalog: &Arc<CatalogStore>,
        nodes: &Arc<Nodes>,
        reporter: &Arc<Reporter>,
        reviewer: &Arc<Reviewer>,
        catalog_bootstrapper: &Arc<CatalogBootstrapper>,
    ) -> Arc<Self> {
        Arc::new(Self {
            default: default.clone(),
            catalog: Arc::clone(catalog),
            nodes: Arc::clone(nodes),
            reporter: Arc::clone(reporter),
            reviewer: Arc::clone(reviewer),
            catalog_bootstrapper: Arc::clone(catalog_bootstrapper),
            latest: tokio::sync::Mutex::default(),
        })
    }

    /// The result of an assessment that began after this call. Concurrent callers share one.
    pub(crate) async fn health(&self) -> Arc<ClusterHealth> {
        let asked_at = Instant::now();
        let mut latest = self.latest.lock().await;
        if let Some((_, health)) = latest.as_ref().filter(|(began_at, _)| *began_at > asked_at) {
            return Arc::clone(health);
        }
        let began_at = Instant::now();
        let health = Arc::new(self.assess(&[]).await);
        *latest = Some((began_at, Arc::clone(&health)));
        health
    }

    /// Like [`Self::health`], with the current checks, archive and mounts of an open database.
    pub(crate) async fn health_of(&self, name: &str, database: &Database) -> ClusterHealth {
        let own = database.monitor().health();
        let mut health = Arc::unwrap_or_clone(self.health().await);
        let unrecorded = own.findings.into_iter().filter(|found| {
            let is_recorded = health.findings.iter().any(|known| {
                (&known.check, &known.node) == (&found.check, &found.node)
                    && known.problem.severity >= found.problem.severity
                    && known.databases.contains(name)
            });
            !is_recorded && (found.check == Check::Leader || !is_of_node(&found.check))
        });
        let recent =
            Vec::from_iter(unrecorded.map(|found| DatabaseProblem::new(name.to_owned(), found)));
        if !recent.is_empty() {
            let _turn = self.latest.lock().await;
            health = self.assess(&recent).await;
        }
        ClusterHealth {
            archive: own.archive,
            mounts: own.mounts,
            write_wait: own.write_wait,
            ..health
        }
    }

    /// On the leader, logs when a promise breaks or holds again. Runs until the host closes.
    pub(crate) async fn log_changes(self: Arc<Self>) {
        let mut broken = [false; 3];
        loop {
            wait_for_multiple(LOG_INTERVAL).await;
            if !self.default.is_leader() {
                continue;
            }
            let health = self.health().await;
            for (promise, was_broken) in Promise::ALL.into_iter().zip(&mut broken) {
                let judgement = &health.promises[promise];
                let promise = promise.name();
                if judgement.verdict == Verdict::Broken && !*was_broken {
                    tracing::warn!(promise, reason = judgement.reason, "a promise is broken");
                    *was_broken = true;
                } else if judgement.verdict.passes() && std::mem::take(was_broken) {
                    tracing::info!(promise, "a promise holds again");
                }
            }
        }
    }

    /// A node that a recovery has stopped has one problem. The remedies of its symptoms would harm.
    fn refused(&self, reason: &Reason) -> ClusterHealth {
        let mut health = self.default.monitor().health();
        health.findings.clear();
        health.pending.clear();
        let problem = Problem::critical(reason.cause(), reason.remedy());
        health.add(Check::Start, self.nodes.own(), None, problem);
        for promise in Promise::ALL {
            health.promises[promise] = Judgement {
                verdict: Verdict::Broken,
                reason: "a recovery has replaced this cluster".to_owned(),
            };
        }
        health
    }

    async fn assess(&self, recent: &[DatabaseProblem]) -> ClusterHealth {
        match self.default.monitor().refusal() {
            Some(reason) => self.refused(&reason),
            None => self.assess_serving(recent).await,
        }
    }

    async fn assess_serving(&self, recent: &[DatabaseProblem]) -> ClusterHealth {
        let monitor = self.default.monitor();
        // The periodic poll notices when a silent node returns, so no request waits for one.
        let polling = monitor.poll_members(&|_, has_replied| has_replied != Some(false), TIMEOUT);
        let (unreachable, stale) = tokio::join!(polling, self.catch_up());
        let nodes = self.nodes.update();
        let is_incomplete =
            stale.is_none() && timeout(TIMEOUT, self.catalog.is_unmerged()).await == Ok(Ok(true));
        // A replica exists before the catalog lists it, so the catalog is read first.
        let records = self.catalog.select(|record| !record.is_purged);
        let evidence = self.gather(&nodes, &unreachable).await;
        let has_catalog = self.default.group().catalog().is_some();
        let mut checks = monitor.health();
        add_evidence(&mut checks, &nodes, &evidence, recent);
        compare_settings(&mut checks, &nodes, &evidence);
        compare_archives(&mut checks, &nodes, &evidence, self.reviewer.is_split());
        if stale.is_none()
            && let Some(clean) = clean_databases(&checks, &records, &evidence)
        {
            let groups = records.iter().filter_map(|record| record.key());
            let others = confirmed_databases(groups.chain(self.catalog.key()), &evidence);
            self.add_missing_archives(&mut checks, clean, others).await;
        }
        self.adjust(&mut checks);
        let awaits_first_write = self.excuse_first_backup(&mut checks).await;
        let replicas = evidence.values().map(|node| node.report.replicas);
        let intent = Intent {
            size: self.default.group().intended_size(),
            departed: self.default.group().departed_voters(),
            replicas: replicas.fold(nodes.replicas(), usize::max),
            is_archived: evidence.values().any(|node| node.is_archived),
            has_auto_backup: !checks.backup_arguments.is_empty() && records.is_empty(),
            awaits_first_write,
        };
        let survey = Survey::new(&nodes, &evidence, &checks);
        let mut judge = Judge::new(&survey, &nodes, self.nodes.own(), intent, &checks);
        if !nodes.0.contains_key(self.nodes.own()) {
            judge.doubt(DEFAULT_NAME);
            if !monitor.has_cluster() {
                judge.release_empty_node();
            }
            return judge.finish();
        }
        judge.judge_shared(GroupId::DEFAULT);
        for (name, node) in &evidence {
            judge.judge_election_timeout(name, node.election_timeout);
            judge.judge_capacity(name, node.capacity);
        }
        match self.catalog.key() {
            Some(_) if is_incomplete => {
                let problem = Problem::critical(
                    "The recovered catalog may lack databases, deletions and revocations.",
                    "Wait for the object store; `wallaby recover` shows its error.",
                );
                judge.judge_absent(CATALOG_NAME, problem);
            }
            Some(key) => judge.judge_shared(key.id),
            None if has_catalog => judge.judge_absent(CATALOG_NAME, self.missing_catalog()),
            None => {}
        }
        for record in &records {
            judge.judge_record(record, SystemTime::now());
            tokio::task::consume_budget().await;
        }
        if let Some(database) = stale {
            judge.doubt(database);
        }
        judge.finish()
    }

    /// Withdraws the wait for the first automatic backup if there is nothing to back up. Returns
    /// whether it has done so.
    async fn excuse_first_backup(&self, checks: &mut ClusterHealth) -> bool {
        let is_backup = |pending: &PendingCheck| pending.check == Check::AutoBackup;
        if !checks.pending.iter().any(is_backup) {
            return false;
        }
        let is_untouched = timeout(TIMEOUT, self.default.restoring().is_untouched()).await;
        let is_untouched = matches!(is_untouched, Ok(Ok(true)));
        let is_excused = |pending: &PendingCheck| is_untouched && is_backup(pending);
        checks.pending.retain(|pending| !is_excused(pending));
        is_untouched
    }

    /// Adds what only this node and the catalog know to the reports of the members.
    fn adjust(&self, checks: &mut ClusterHealth) {
        if wallaby_mutants::is(Bug::DiskProblemIgnored) {
            checks
                .findings
                .retain(|finding| !finding.check.name().starts_with("disk_"));
        }
        if let Some(archive) = &mut checks.archive {
            let own = self.default.archiving().status();
            archive.access = own.and_then(|own| own.access);
        }
        for record in self.catalog.select(|it| it.purge_failure.is_some()) {
            let failure = record.purge_failure.as_deref().unwrap_or_default();
            let problem = Problem::warning(
                format!(
                    "The archive still has the data of the purged database {}: {failure}.",
                    record.name
                ),
                "The cluster keeps trying. Grant the permission to delete, or wait until the \
                 bucket's lock ends.",
            );
            checks.add(Check::ArchiveRetention, self.nodes.own(), None, problem);
        }
    }

    async fn add_missing_archives(
        &self,
        checks: &mut ClusterHealth,
        clean: Vec<DatabaseId>,
        others: Vec<DatabaseId>,
    ) {
        let failed = self.reviewer.inspector.advance([&*clean, &others].concat());
        let missing = self.reviewer.find_missing(clean).await;
        for (uuids, cause) in [
            (
                missing,
                "The database is not in the archive, or its folder `databases` cannot be listed.",
            ),
            (
                failed,
                "An object that a restore needs is missing, is in cold storage or cannot be read.",
            ),
        ] {
            let remedy = "Check the store and its lifecycle rules. The cluster uploads the \
                          database again by itself.";
            for uuid in uuids {
                let name = self.catalog.label(uuid);
                let problem = Problem::critical(cause, remedy);
                checks.add(
                    Check::ArchiveIntegrity,
                    self.nodes.own(),
                    Some(&name),
                    problem,
                );
            }
        }
    }

    /// Brings the members and the records up to date. Returns the database for which that failed.
    async fn catch_up(&self) -> Option<&'static str> {
        let has_leader = |database: &Database| database.monitor().leader().is_some();
        let default = timeout(TIMEOUT, self.default.catch_up(TIMEOUT));
        if !has_leader(&self.default) || !matches!(default.await, Ok(Ok(()))) {
            return Some(DEFAULT_NAME);
        }
        self.default.group().catalog()?;
        let is_current = self.catalog.attached().as_ref().is_some_and(has_leader)
            && timeout(TIMEOUT, self.catalog.refresh()).await == Ok(Ok(()));
        (!is_current).then_some(CATALOG_NAME)
    }

    async fn gather(&self, nodes: &NodeList, unreachable: &[u64]) -> BTreeMap<String, Evidence> {
        let members = nodes.0.values().map(|node| &node.member);
        let members = members.filter(|member| !unreachable.contains(&member.raft_id));
        let voters = members.clone().filter(|member| member.voter);
        let request = &GetEvidence {
            running: voters.map(|member| member.raft_id).collect(),
        };
        let answers = members.map(|member| async move {
            let name = &member.name;
            let evidence = if name == self.nodes.own() {
                self.reporter.evidence(request.clone()).await
            } else {
                self.nodes.call(name, request, TIMEOUT).await.ok()?
            };
            Some((name.clone(), evidence))
        });
        join_all(answers).await.into_iter().flatten().collect()
    }

    fn missing_catalog(&self) -> Problem {
        let error = self.catalog_bootstrapper.last_error();
        let error = error.map(|error| format!(": {error}"));
        let error = error.unwrap_or_else(|| "; the leader's status shows any error".to_owned());
        Problem::critical(
            format!("The catalog of databases is not restored yet{error}."),
            "Start all voters, with --auto-restore if the cluster comes from an archive. If this \
             lasts, run `wallaby recover`.",
        )
    }
}

/// How long each step waits for other nodes. What has not arrived by then is unknown.
const TIMEOUT: Duration = Duration::from_secs(1);
const LOG_INTERVAL: Duration = Duration::from_secs(10);
