//! Moves the leaderships of open replicas to the voters with the highest `-leader-priority`.
//!
//! Leadership only moves to a higher priority, and only after that node has been the best successor
//! for a while, so it cannot flap. A database that wakes prefers such a node in its first election.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use super::table::ReplicaTable;
use crate::peers::nodes::{NodeList, Nodes};
use replica::Database;
use runtime::checks::{Check, Severity};
use runtime::timers::Timer;
use transport::GroupId;

/// Runs until the host closes.
pub(crate) async fn follow(default: Database, nodes: Arc<Nodes>, table: Arc<ReplicaTable>) {
    // For each group, term and successor, the time from which a transfer is due.
    let mut planned = BTreeMap::new();
    // For each node, when a transfer to it has last failed.
    let mut failed_at: BTreeMap<String, Instant> = BTreeMap::new();
    loop {
        Timer::Health.wait().await;
        let earlier = std::mem::take(&mut planned);
        let list = nodes.list();
        let mut preferred = preferred(&default, &list, nodes.own());
        failed_at.retain(|_, at| at.elapsed() < RETRY_AFTER);
        preferred.retain(|name| !failed_at.contains_key(name));
        if preferred.is_empty() {
            continue;
        }
        let mut transfers = Vec::new();
        for (id, database) in open_groups(&default, &table) {
            let Some(plan) = plan(id, &database, &list, &preferred) else {
                continue;
            };
            let due_at = earlier.get(&plan).copied();
            let due_at = due_at.unwrap_or_else(|| Instant::now() + STABLE_FOR);
            if Instant::now() >= due_at {
                transfers.push(transfer(database, plan.successor.clone()));
            }
            planned.insert(plan, due_at);
        }
        let outcomes = stream::iter(transfers).buffer_unordered(TRANSFERS_MAX);
        if let Err(successor) = outcomes.try_collect::<()>().await {
            failed_at.insert(successor, Instant::now());
        }
    }
}

/// A transfer that is waiting for its time.
#[derive(Eq, Ord, PartialEq, PartialOrd)]
struct Plan {
    group: GroupId,
    term: u64,
    successor: String,
}

/// The healthy nodes with a higher priority than this one.
fn preferred(default: &Database, nodes: &NodeList, own: &str) -> Vec<String> {
    let is_preferred = |name: &&String| {
        nodes.leader_priority(name) > nodes.leader_priority(own)
            && nodes.is_healthy(name)
            && !nodes.has_slow_disk(name)
            && !nodes.is_draining(name)
    };
    let mut names = Vec::from_iter(nodes.0.keys().filter(is_preferred).cloned());
    if !names.is_empty() {
        for finding in default.monitor().health().findings {
            // A follower that cannot use the archive only warns.
            if finding.problem.severity == Severity::Critical || finding.check == Check::Archive {
                names.retain(|name| *name != finding.node);
            }
        }
    }
    names
}

fn plan(id: GroupId, database: &Database, nodes: &NodeList, preferred: &[String]) -> Option<Plan> {
    let term = database.group().leading_term()?;
    let mut reports = nodes.0.values().map(|node| &node.report);
    if reports.any(|report| report.moved_terms.get(&id) == Some(&term)) {
        return None;
    }
    let members = database.group().members().into_iter();
    let successor = members
        .filter(|member| member.voter && member.reachable && preferred.contains(&member.name))
        // Raft IDs are random, which spreads the groups over nodes of equal priority.
        .max_by_key(|member| (nodes.leader_priority(&member.name), member.raft_id))?;
    Some(Plan {
        group: id,
        term,
        successor: successor.name,
    })
}

/// The error is the successor.
async fn transfer(database: Database, successor: String) -> Result<(), String> {
    let offered = database.group().offer_leadership(&successor).await;
    offered.map_err(|error| {
        tracing::warn!(%error, successor, "cannot follow -leader-priority; trying again later");
        successor
    })
}

/// See [`Report::moved_terms`](crate::peers::messages::Report::moved_terms).
pub(super) fn moved_terms(default: &Database, table: &ReplicaTable) -> BTreeMap<GroupId, u64> {
    let groups = open_groups(default, table).into_iter();
    groups
        .filter_map(|(id, database)| Some((id, database.group().moved_term()?)))
        .collect()
}

fn open_groups(default: &Database, table: &ReplicaTable) -> Vec<(GroupId, Database)> {
    let mut open = table.all();
    open.retain(|replica| !replica.is_moving() && !replica.is_closing());
    let named = open
        .iter()
        .map(|replica| (replica.key().id, replica.database().clone()));
    [(GroupId::DEFAULT, default.clone())]
        .into_iter()
        .chain(named)
        .collect()
}

/// Longer than the health checks take to notice a slow disk.
const STABLE_FOR: Duration = Duration::from_secs(12);
/// A failed transfer pauses writes, and may cost an election.
const RETRY_AFTER: Duration = Duration::from_secs(120);
const TRANSFERS_MAX: usize = 8;
