//! Summarizes all named databases from the catalog and the nodes' reports, without waking any.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;

use super::catalog_group::CatalogFounder;
use super::catalog_store::CatalogStore;
use super::messages::DatabaseProblem;
use super::nodes::{NodeList, Nodes};
use super::reporter::Reporter;
use crate::catalog::CATALOG_NAME;
use crate::record::{DatabaseRecord, DatabaseState};
use replica::Database;
use runtime::checks::{Check, Problem};

/// The state of the named databases. Its size does not depend on their number.
#[derive(Clone, Debug, Default, Serialize)]
pub struct DatabasesSummary {
    /// The number of databases that are not deleted.
    pub total: usize,
    /// The number of deleted databases that can be brought back.
    pub deleted: usize,
    /// The number of databases that are being created.
    pub creating: usize,
    /// The number of databases that wait to be restored or recovered.
    pub restoring: usize,
    /// The number of databases whose replicas are being moved, or wait for that.
    pub moving: usize,
    /// The number of databases with a problem.
    pub with_problems: usize,
    /// The members of the cluster.
    pub nodes: Vec<NodeSummary>,
    /// The most severe problems.
    pub problems: Vec<DatabaseProblem>,
}

/// The replicas of named databases on one node.
#[derive(Clone, Debug, Serialize)]
pub struct NodeSummary {
    /// The node's value of `-node-id`.
    pub name: String,
    /// The node's value of `-zone`.
    pub zone: Option<String>,
    /// Whether the node responds. Otherwise its numbers are the last known ones.
    pub reachable: bool,
    /// The number of replicas on the node.
    pub replicas: usize,
    /// The number of the node's replicas that are awake.
    pub open: usize,
    /// The number of the node's replicas that lead their database.
    pub leaders: usize,
}

/// Derives the state of all named databases, for the status and the health check.
pub(crate) struct Summarizer {
    default: Database,
    catalog: Arc<CatalogStore>,
    nodes: Arc<Nodes>,
    reporter: Arc<Reporter>,
    catalog_founder: Arc<CatalogFounder>,
}

impl Summarizer {
    pub(crate) fn new(
        default: &Database,
        catalog: &Arc<CatalogStore>,
        nodes: &Arc<Nodes>,
        reporter: &Arc<Reporter>,
        catalog_founder: &Arc<CatalogFounder>,
    ) -> Arc<Self> {
        Arc::new(Self {
            default: default.clone(),
            catalog: Arc::clone(catalog),
            nodes: Arc::clone(nodes),
            reporter: Arc::clone(reporter),
            catalog_founder: Arc::clone(catalog_founder),
        })
    }

    pub(crate) fn summarize(&self) -> DatabasesSummary {
        let nodes = self.nodes.update();
        let mut summary = DatabasesSummary::default();
        let mut problems = self.catalog_problems(&nodes);
        problems.extend(differing_flag(&nodes));
        let records = self.catalog.select(|record| !record.is_purged);
        let mut replicas = BTreeMap::new();
        let voters = nodes
            .0
            .values()
            .filter(|node| node.member.voter && !nodes.is_draining(&node.member.name));
        let voters: Vec<&String> = voters.map(|node| &node.member.name).collect();
        let wanted = nodes.replicas().min(voters.len());
        for record in &records {
            let state = record.state();
            summary.total += usize::from(state != DatabaseState::Deleted);
            summary.deleted += usize::from(state == DatabaseState::Deleted);
            summary.creating += usize::from(state == DatabaseState::Creating);
            summary.restoring += usize::from(state == DatabaseState::Restoring);
            let must_move = !record.target.is_empty()
                || record.nodes.len() != wanted
                || record.nodes.iter().any(|node| nodes.is_draining(node));
            summary.moving += usize::from(must_move && record.key().is_some());
            for name in &record.nodes {
                *replicas.entry(name).or_default() += 1;
            }
            if state != DatabaseState::Deleted {
                let problem = problem_of(record, &nodes, self.nodes.own());
                problems
                    .extend(problem.or_else(|| missing_replica(record, &nodes, &voters, wanted)));
            }
        }
        // The default database already reports the hung disk of an unhealthy node.
        let is_known = |problem: &DatabaseProblem| {
            problem.check == Check::DiskHung.name() && !nodes.is_healthy(&problem.node)
        };
        for (name, node) in &nodes.0 {
            problems.extend(
                node.report
                    .problems
                    .iter()
                    .filter(|problem| node.is_reachable && !is_known(problem))
                    .cloned(),
            );
            summary.nodes.push(NodeSummary {
                name: name.clone(),
                zone: node.report.zone.clone(),
                reachable: node.is_reachable,
                replicas: replicas.get(name).copied().unwrap_or(0),
                open: node.report.open,
                leaders: node.report.leaders,
            });
        }
        problems.sort_by_key(|finding| Reverse(finding.problem.severity));
        let mut named = BTreeSet::new();
        problems.retain(|finding| named.insert(finding.database.clone()));
        problems.truncate(PROBLEMS_MAX);
        DatabasesSummary {
            with_problems: named.len(),
            problems,
            ..summary
        }
    }

    /// The problems of the catalog itself. A node without a copy of the catalog is one of them,
    /// because that node cannot tell whether it has all its replicas.
    fn catalog_problems(&self, nodes: &NodeList) -> Vec<DatabaseProblem> {
        let of = |node: &String, problem| DatabaseProblem {
            database: CATALOG_NAME.to_owned(),
            node: node.clone(),
            check: "replicas".to_owned(),
            problem,
        };
        if self.catalog.key().is_none() {
            let error = self.catalog_founder.last_error();
            let error = error.map(|error| format!(": {error}")).unwrap_or_default();
            let cause = format!("The catalog of databases is not restored yet{error}.");
            let remedy =
                "Start all voters, with -auto-restore if the cluster comes from an archive.";
            return vec![of(self.nodes.own(), Problem::critical(cause, remedy))];
        }
        let voters = nodes
            .0
            .values()
            .filter(|node| node.member.voter)
            .map(|node| node.member.name.clone());
        let has_leader = self
            .catalog
            .attached()
            .is_some_and(|catalog| catalog.group().has_leader());
        let voters: Vec<String> = voters.collect();
        if !has_leader
            && self
                .catalog
                .key()
                .is_some_and(|key| !nodes.has_quorum(&voters, key.id))
        {
            let cause = "No majority of its replicas is reachable and intact.";
            return vec![of(
                self.nodes.own(),
                Problem::critical(cause, QUORUM_REMEDY),
            )];
        }
        let members = self
            .catalog
            .attached()
            .map(|catalog| catalog.group().members())
            .unwrap_or_default();
        let incomplete = nodes.0.iter().filter(|(name, node)| {
            let member = members
                .iter()
                .find(|member| Some(member.raft_id) == node.report.catalog_raft_id);
            let has_joined = member.is_some_and(|member| {
                member.voter || !node.member.voter || nodes.is_draining(name)
            });
            node.is_reachable && !(has_joined && node.report.has_inventory)
        });
        let problem =
            |name| Problem::warning(format!("Node {name} has no copy of it yet."), REPAIR_REMEDY);
        incomplete
            .map(|(name, _)| of(name, problem(name)))
            .collect()
    }

    /// Polls the nodes, and reports the check `databases`. Runs until the host closes.
    pub(crate) async fn monitor(self: Arc<Self>) {
        for round in 0_u64.. {
            self.reporter.poll().await;
            // Only the leader reports, because all nodes would report the same. The first rounds
            // are skipped, because they would show only that this node is starting.
            let problem =
                (self.default.is_leader() && round > 1).then(|| health_of(&self.summarize()));
            self.default
                .monitor()
                .report(Check::Databases, problem.flatten());
            tokio::time::sleep(INTERVAL).await;
        }
    }
}

fn problem_of(record: &DatabaseRecord, nodes: &NodeList, own: &String) -> Option<DatabaseProblem> {
    let group = record.key().map(|key| key.id);
    let lost = group.and_then(|group| record.nodes.iter().find(|node| nodes.has_lost(node, group)));
    let (check, problem) = if group.is_some_and(|group| !nodes.has_quorum(&record.nodes, group)) {
        let names = record.nodes.join(", ");
        let cause = format!("No majority of its replicas on {names} is reachable and intact.");
        ("quorum", Problem::critical(cause, QUORUM_REMEDY))
    } else if let (None, Some(failure)) = (group, &record.failure) {
        let remedy = "The cluster keeps trying. Remove the cause, or delete the database.";
        (
            "replicas",
            Problem::critical(format!("It has no replicas: {failure}."), remedy),
        )
    } else if let Some(failure) = record
        .failure
        .as_ref()
        .filter(|_| !record.target.is_empty())
    {
        let remedy = "The cluster keeps trying. Check the nodes that it is moving to.";
        (
            "replicas",
            Problem::warning(format!("Its replicas cannot be moved: {failure}."), remedy),
        )
    } else {
        let cause = format!("Its replica on node {} is lost.", lost?);
        ("replicas", Problem::warning(cause, REPAIR_REMEDY))
    };
    let down = || record.nodes.iter().find(|node| !nodes.is_reachable(node));
    Some(DatabaseProblem {
        database: record.name.to_string(),
        node: lost.or_else(down).unwrap_or(own).clone(),
        check: check.to_owned(),
        problem,
    })
}

/// Reports a database with too few replicas, unless one of the `voters` can take another.
fn missing_replica(
    record: &DatabaseRecord,
    nodes: &NodeList,
    voters: &[&String],
    wanted: usize,
) -> Option<DatabaseProblem> {
    let count = record.nodes.len();
    let mut others = voters.iter().filter(|voter| !record.nodes.contains(voter));
    if record.key().is_none()
        || count >= wanted
        || others.clone().any(|voter| nodes.is_healthy(voter))
    {
        return None;
    }
    let node = *others.next()?;
    let remedy = if nodes.is_reachable(node) {
        format!("Repair the disk of node {node} or free space on it, or add a voter.")
    } else {
        format!("Start node {node}, or add a voter.")
    };
    Some(DatabaseProblem {
        database: record.name.to_string(),
        node: node.clone(),
        check: "replicas".to_owned(),
        problem: Problem::warning(format!("It has only {count} of {wanted} replicas."), remedy),
    })
}

fn differing_flag(nodes: &NodeList) -> Option<DatabaseProblem> {
    let mut reported = nodes
        .0
        .iter()
        .filter(|(_, node)| node.is_reachable && node.report.has_inventory);
    let has_users = reported.clone().any(|(_, node)| node.report.has_users);
    reported.find_map(|(name, other)| {
        let cause = if other.report.has_users != has_users {
            format!("Node {name} has no -auth, so anyone can get tokens for all nodes there.")
        } else if other.report.replicas < nodes.replicas() {
            format!("Node {name} has a lower -database-replicas than another, which prevails.")
        } else {
            return None;
        };
        Some(DatabaseProblem {
            database: CATALOG_NAME.to_owned(),
            node: name.clone(),
            check: "flags".to_owned(),
            problem: Problem::warning(cause, "Start all nodes with the same flag."),
        })
    })
}

fn health_of(summary: &DatabasesSummary) -> Option<Problem> {
    let Some(DatabaseProblem {
        database, problem, ..
    }) = summary.problems.first()
    else {
        let cause = format!("{} databases are not restored yet.", summary.restoring);
        let remedy = "Wait. A database that a client asks for is restored first.";
        return (summary.restoring > 0).then(|| Problem::warning(cause, remedy));
    };
    let others = match summary.with_problems - 1 {
        0 => String::new(),
        count => format!(" (and {count} more)"),
    };
    Some(Problem {
        cause: format!("Database {database}{others}: {}", problem.cause),
        ..problem.clone()
    })
}

const QUORUM_REMEDY: &str = "Start those nodes, or solve their other problems. Only if their data \
    is lost for good, use `wallaby database recover`; see `wallaby help recovery`.";
const REPAIR_REMEDY: &str = "The cluster repairs this. Stop no other node until it has.";
const PROBLEMS_MAX: usize = 20;
const INTERVAL: Duration = Duration::from_secs(1);
