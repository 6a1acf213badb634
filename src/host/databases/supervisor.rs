//! Watches the open replicas: wakes their missing peers, collects their health, spreads their
//! leaders, and decides which of them close.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::context::Context;
use super::messages::{DatabaseProblem, Purpose, Request};
use super::nodes::NodeList;
use super::open_replica::OpenReplica;
use super::replicas::FAILURE_REMEDY;
use super::sleep::{self, Reason};
use super::waking::{LEADER_TIMEOUT, wake_peers};
use crate::record::DatabaseId;
use runtime::checks::{Check, Problem};

/// Runs until the host closes.
pub(crate) async fn run(context: Arc<Context>) {
    let mut inspected_at = Instant::now();
    loop {
        let open = context.replicas.all();
        enforce_catalog(&context);
        if inspected_at.elapsed() >= INSPECTION_INTERVAL {
            inspected_at = Instant::now();
            let nodes = context.nodes.list();
            for replica in &open {
                replica.database.group().follow_addresses(&nodes.members());
                wake_missing_peers(&context, replica, &nodes);
                record_health(&context, replica);
            }
            spread_leaders(&context, &open, &nodes);
            context.replicas.statistics.maintain(&context.catalog).await;
        }
        let is_quiet =
            open.len() <= 1 && context.replicas.free_places() == context.replicas.open_max;
        close_idle(&context, open);
        let pause = if is_quiet {
            INSPECTION_INTERVAL
        } else {
            INTERVAL
        };
        let _ = timeout(pause, context.replicas.demand.notified()).await;
    }
}

/// Applies the catalog to the open replicas, and closes those that must not keep serving.
pub(crate) fn enforce_catalog(context: &Arc<Context>) {
    for replica in context.replicas.all() {
        context.configure(&replica);
        let key = replica.key;
        let database = &replica.database;
        let has_leader = database.group().has_leader();
        // Clients are counted first, because each has seen the database in the catalog before.
        let has_clients = replica.state.lock().clients > 0;
        let is_withdrawn = context
            .catalog
            .by_uuid(key.uuid)
            .is_some_and(|record| !record.is_served_by(key));
        let failure = database.failure().borrow().clone();
        if let Some(cause) = &failure {
            let problem =
                Problem::warning(format!("The replica has failed: {cause}."), FAILURE_REMEDY);
            let failure = (
                context.replicas.problem(key, Check::Service, problem),
                Instant::now(),
            );
            context
                .replicas
                .inventory
                .lock()
                .failures
                .insert(key, failure);
        }
        let mut state = replica.state.lock();
        if has_leader {
            state.led_at = Instant::now();
        }
        if is_withdrawn {
            state.used_at = None;
        }
        let must_close = (is_withdrawn && has_clients) || failure.is_some();
        if must_close && !std::mem::replace(&mut state.is_closed, true) {
            let owned = Arc::clone(context);
            let replica = Arc::clone(&replica);
            let closing = async move { close_alone(&owned, &replica, |_, _| true).await };
            context.tasks.spawn("close a replica", closing);
        }
    }
}

/// Closes a replica without its group, if `may_close` still holds under the lock.
async fn close_alone(
    context: &Context,
    replica: &Arc<OpenReplica>,
    may_close: fn(&Context, &OpenReplica) -> bool,
) {
    let lock = context.replicas.lock(replica.key).await;
    let open = context.replicas.get(replica.key);
    if open.is_some_and(|open| Arc::ptr_eq(&open, replica)) && may_close(context, replica) {
        drop(context.replicas.close_alone(lock).await);
    }
}

/// A peer may have restarted, or have missed the first request to wake.
fn wake_missing_peers(context: &Arc<Context>, replica: &OpenReplica, nodes: &NodeList) {
    let key = replica.key;
    let group = replica.database.group();
    let (guards, clients) = {
        let state = replica.state.lock();
        (state.guards, state.clients)
    };
    let silent = group
        .members()
        .into_iter()
        .filter(|member| !member.reachable);
    let mut names: Vec<String> = silent.map(|member| member.name).collect();
    if guards > 0 && !group.has_leader() {
        let record = context.catalog.by_uuid(key.uuid);
        names.extend(record.iter().flat_map(|record| record.holders()).cloned());
        names.sort_unstable();
        names.dedup();
    } else if !replica.database.is_leader() {
        return;
    }
    names.retain(|name| nodes.is_reachable(name) && !nodes.has_lost(name, key.id));
    let purpose = if clients > 0 {
        Purpose::Client
    } else {
        Purpose::Maintenance
    };
    wake_peers(context, key, names, purpose);
}

fn record_health(context: &Context, replica: &OpenReplica) {
    let key = replica.key;
    let led_at = replica.state.lock().led_at;
    let problem = if !context.is_published(key) {
        None
    } else if led_at.elapsed() > LEADER_TIMEOUT {
        let problem = Problem::critical("The database has no leader.", NO_LEADER_REMEDY);
        Some(context.replicas.problem(key, Check::Leader, problem))
    } else if replica.database.is_leader() {
        let mut findings = replica.database.monitor().health().findings.into_iter();
        let is_of_node = |check: &str| NODE_CHECKS.iter().any(|known| known.name() == check);
        findings
            .find(|finding| !is_of_node(&finding.check))
            .map(|finding| DatabaseProblem {
                database: context.catalog.describe(key.uuid),
                node: finding.node,
                check: finding.check,
                problem: finding.problem,
            })
    } else {
        None
    };
    let problems = &mut context.replicas.inventory.lock().problems;
    match problem {
        Some(problem) => problems.insert(key, problem),
        None => problems.remove(&key),
    };
}

/// Gives one database to a node that leads clearly fewer, as one does after its restart.
fn spread_leaders(context: &Context, open: &[Arc<OpenReplica>], nodes: &NodeList) {
    let led = open
        .iter()
        .filter(|replica| replica.key.uuid != DatabaseId::CATALOG && replica.database.is_leader());
    let count = led.clone().count();
    let leads_fewer = |name: &str| {
        let report = nodes.0.get(name).map(|node| &node.report);
        report.is_some_and(|report| {
            !report.has_disk_problem
                && !nodes.has_slow_disk(name)
                && report.leaders.saturating_mul(3) / 2 + LEADERS_MARGIN < count
        })
    };
    for replica in
        led.filter(|replica| replica.moving.try_lock().is_ok() && context.is_published(replica.key))
    {
        let database = replica.database.clone();
        let mut members = database.group().members().into_iter();
        let successor = members.find(|member| {
            member.voter && member.reachable && !member.leader && leads_fewer(&member.name)
        });
        if let Some(successor) = successor.filter(|_| !database.group().has_transactions()) {
            let transfer = async move {
                database
                    .group()
                    .transfer_leadership(Some(successor.name))
                    .await;
            };
            return context.tasks.spawn("spread leaders", transfer);
        }
    }
}

/// Starts attempts to close the replicas that are idle, or least recently used if places are few.
fn close_idle(context: &Arc<Context>, mut open: Vec<Arc<OpenReplica>>) {
    let replicas = &context.replicas;
    let running = open
        .iter()
        .filter(|replica| replica.state.lock().next_attempt.is_none())
        .count();
    let wanted = replicas.open_max / 8 + replicas.waiting();
    let mut shortage = wanted.saturating_sub(replicas.free_places() + running);
    let idle_min = if replicas.waiting() > 0 {
        INTERVAL / 2
    } else {
        INSPECTION_INTERVAL
    };
    open.retain(|replica| {
        replica
            .state
            .lock()
            .next_attempt
            .is_some_and(|at| at <= Instant::now())
    });
    open.sort_by_cached_key(|replica| Reverse(replica.idle_for()));
    let attempts = open.into_iter().filter_map(|replica| {
        let idle = replica.idle_for()?;
        let is_evicted = shortage > 0 && idle >= idle_min;
        shortage -= usize::from(is_evicted);
        let is_due = replica.database.is_leader() && idle >= context.config.sleep_after;
        let reason = if is_evicted {
            Reason::Evicted(idle_min)
        } else {
            Reason::Idle
        };
        (is_evicted || is_due || is_orphan(context, &replica)).then_some((replica, reason))
    });
    for (replica, reason) in attempts.take(CLOSES_MAX.saturating_sub(running)) {
        replica.state.lock().next_attempt = None;
        let owned = Arc::clone(context);
        context.tasks.spawn("sleep", async move {
            let started = Instant::now();
            try_to_close(&owned, &replica, reason).await;
            // An attempt holds up the database's clients, so a slow one is repeated rarely.
            let pause = INTERVAL * 2 + started.elapsed() * 4;
            replica.state.lock().next_attempt = Some(Instant::now() + pause);
            owned.replicas.demand.notify_one();
        });
    }
}

async fn try_to_close(context: &Arc<Context>, replica: &Arc<OpenReplica>, reason: Reason) {
    match (replica.database.monitor().leader_elsewhere(), reason) {
        _ if is_orphan(context, replica) => close_alone(context, replica, is_orphan).await,
        (Ok(None), _) => drop(sleep::lead(context, replica, reason).await),
        (Ok(Some(leader)), Reason::Evicted(idle_min)) => {
            let request = Request::Evict(replica.key, idle_min);
            drop(
                context
                    .nodes
                    .call::<()>(&leader.name, &request, LEADER_TIMEOUT)
                    .await,
            );
            // If the replica is still open, its clients are on other nodes.
            replica.state.lock().used_at = Some(Instant::now());
        }
        _ => {}
    }
}

/// Whether the replica is unused, and no leader will tell it to close.
fn is_orphan(context: &Context, replica: &OpenReplica) -> bool {
    // Closing a replica during a slow election would make the group start over.
    let leaderless_max = context.nodes.list().allow_for_syncs(LEADER_TIMEOUT / 2);
    let led_at = replica.state.lock().led_at;
    led_at.elapsed() > leaderless_max
        && replica
            .idle_for()
            .is_some_and(|idle| idle > INSPECTION_INTERVAL)
}

/// These fail for a whole node, and the default database reports them.
const NODE_CHECKS: [Check; 10] = [
    Check::ArchiveConfig,
    Check::AutoBackupConfig,
    Check::Clock,
    Check::DiskSlow,
    Check::DiskSpace,
    Check::Leader,
    Check::Memory,
    Check::Panic,
    Check::ProtocolVersion,
    Check::Unreachable,
];
const NO_LEADER_REMEDY: &str = "Check that a majority of its nodes is running, and that they have \
                                not reached -database-max-open.";
const INTERVAL: Duration = Duration::from_millis(100);
const INSPECTION_INTERVAL: Duration = Duration::from_secs(1);
/// Each close syncs several files on every replica.
const CLOSES_MAX: usize = 8;
/// Reports are up to two seconds old, during which several nodes may choose the same successor.
const LEADERS_MARGIN: usize = 4;
