//! Moves the leaderships of open replicas to the voters with the highest `--leader-priority`.
//!
//! Leadership only moves to a higher priority, and only after that node has been the best successor
//! for a while. That time grows if the leadership keeps coming back, so it cannot flap. A database
//! that wakes prefers such a node in its first election.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, stream};

use super::table::ReplicaTable;
use crate::peers::nodes::{NodeList, Nodes, Successors};
use wallaby_replica::Database;
use wallaby_replica::successor::Reason;
use wallaby_runtime::requests::RequestError;
use wallaby_runtime::tasks::timers::Timer;
use wallaby_transport::GroupId;

/// Runs until the host closes.
pub(crate) async fn follow(default: Database, nodes: Arc<Nodes>, table: Arc<ReplicaTable>) {
    // For each group, term and successor, the time from which a transfer is due.
    let mut planned = BTreeMap::new();
    let mut backoff = Backoff::default();
    loop {
        Timer::Health.wait().await;
        let earlier = std::mem::take(&mut planned);
        let list = nodes.list();
        let reason = Reason::Priority(list.leader_priority(nodes.own()));
        let Some(successors) = nodes.successors(reason) else {
            continue;
        };
        let mut transfers = Vec::new();
        for (id, database) in open_groups(&default, &table) {
            let Some(plan) = plan(id, &database, &list, &successors) else {
                continue;
            };
            let due_at = earlier.get(&plan).copied();
            let due_at = due_at.unwrap_or_else(|| Instant::now() + backoff.delay(id));
            if Instant::now() >= due_at {
                transfers.push(transfer(id, database, plan.successor.clone()));
            }
            planned.insert(plan, due_at);
        }
        let mut outcomes = stream::iter(transfers).buffer_unordered(TRANSFERS_MAX);
        while let Some((id, outcome)) = outcomes.next().await {
            if !matches!(outcome, Ok(false)) {
                backoff.record_transfer(id);
            }
            if let Err(error) = outcome {
                tracing::warn!(%error, "cannot follow --leader-priority; trying again later");
                // The cause may be the successor, so the other groups start to wait again too.
                planned.clear();
                break;
            }
        }
    }
}

/// How often each group has recently been handed over, or has tried to, and when it last did.
#[derive(Default)]
struct Backoff(BTreeMap<GroupId, (u32, Instant)>);

impl Backoff {
    fn record_transfer(&mut self, group: GroupId) {
        self.0.retain(|_, (_, at)| at.elapsed() < FORGET_AFTER);
        let count = self.0.get(&group).map_or(0, |(count, _)| *count);
        self.0.insert(group, (count + 1, Instant::now()));
    }

    /// For how long a node must be the best successor before the next transfer.
    fn delay(&self, group: GroupId) -> Duration {
        let recent = self
            .0
            .get(&group)
            .filter(|(_, at)| at.elapsed() < FORGET_AFTER);
        let count = recent.map_or(0, |(count, _)| *count);
        STABLE_FOR
            * (1 << count
                .saturating_sub(PROMPT_TRANSFERS - 1)
                .min(DOUBLINGS_MAX))
    }
}

/// A transfer that is waiting for its time.
#[derive(Eq, Ord, PartialEq, PartialOrd)]
struct Plan {
    group: GroupId,
    term: u64,
    successor: String,
}

fn plan(
    id: GroupId,
    database: &Database,
    nodes: &NodeList,
    successors: &Successors,
) -> Option<Plan> {
    let term = database.group().leading_term()?;
    let mut reports = nodes.0.values().map(|node| &node.report);
    if reports.any(|report| report.moved_terms.get(&id) == Some(&term)) {
        return None;
    }
    Some(Plan {
        group: id,
        term,
        successor: successors.choose_for(database)?,
    })
}

async fn transfer(
    id: GroupId,
    database: Database,
    successor: String,
) -> (GroupId, Result<bool, RequestError>) {
    (id, database.group().offer_leadership(successor).await)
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
/// An operator may restart a node a few times in a row. Each further transfer doubles the delay.
const PROMPT_TRANSFERS: u32 = 3;
const DOUBLINGS_MAX: u32 = 6;
/// Longer than the longest delay.
const FORGET_AFTER: Duration = Duration::from_secs(30 * 60);
const TRANSFERS_MAX: usize = 8;
