//! `GET /metrics`: this node's metrics in Prometheus's text format.
//!
//! Every counter of `/debug/vars` appears as `wallaby_<map>_<name>_total`. This file adds the
//! gauges and histograms. `wallaby help monitoring` explains which metrics to alert on.

use std::time::UNIX_EPOCH;

use http::header::CONTENT_TYPE;
use http::{HeaderValue, Response};
use prometheus_client::encoding::{EncodeLabelSet, text};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::Registry;

use wallaby_runtime::health::report::ClusterHealth;
use wallaby_runtime::requests::session::TransactionStats;
use wallaby_runtime::status::{ArchiveVerification, MemberStatus, NodeStatus};

use crate::server::body::{self, Body};
use crate::server::state::Server;
use crate::telemetry::{certificates, changes, databases, health, mounts};

#[derive(Clone, Debug, EncodeLabelSet, Eq, Hash, PartialEq)]
struct Member {
    member: String,
}

#[derive(Clone, Debug, EncodeLabelSet, Eq, Hash, PartialEq)]
struct Build {
    version: &'static str,
}

pub(crate) async fn handle(server: &Server) -> Response<Body> {
    let mut metrics = String::new();
    text::encode(&mut metrics, &collect(server).await).expect("writing to a string cannot fail");
    let mut response = Response::new(body::full(prometheus_text(&metrics)));
    let kind = "text/plain; version=0.0.4; charset=utf-8";
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    response
}

/// Converts OpenMetrics, the only text that the library writes, to Prometheus's text format, which
/// every scraper reads. In that format, a counter's HELP and TYPE lines end its name in `_total`.
/// Otherwise a parser such as promtool's finds neither a type nor a help text for the counter.
fn prometheus_text(open_metrics: &str) -> String {
    let mut text = String::with_capacity(open_metrics.len());
    let families = open_metrics.trim_end_matches("# EOF\n").split("# HELP ");
    for (name, rest) in families.filter_map(|family| family.split_once(' ')) {
        let counter = format!("# TYPE {name} counter\n");
        let family = if rest.contains(&counter) {
            let rest = rest.replacen(&counter, &format!("# TYPE {name}_total counter\n"), 1);
            format!("# HELP {name}_total {rest}")
        } else {
            format!("# HELP {name} {rest}")
        };
        text.push_str(&family);
    }
    text
}

/// Reads the current value of every metric.
pub(crate) async fn collect(server: &Server) -> Registry {
    let status = server.status().await;
    let health = health::assess(server).await;
    let mut registry = registry(server, &status, &health);
    if let Some(summary) = server.host.databases().summary(&health) {
        databases::register(&mut registry, &summary, &status.name);
    }
    registry
}

/// A gauge's name, help text and value.
type GaugeValue = (&'static str, &'static str, f64);

fn registry(server: &Server, status: &NodeStatus, health: &ClusterHealth) -> Registry {
    let mut registry = Registry::with_prefix("wallaby");
    for count in server.counts(status) {
        let name = count.name.to_ascii_lowercase();
        let map = count.map.replace('.', "_");
        let name = format!("{map}_{}", name.trim_start_matches("num_"));
        // The registry adds this prefix to every name.
        let name = name.trim_start_matches("wallaby_");
        let help = count.about.trim().trim_end_matches('.');
        registry.register(name, help, ConstCounter::new(count.value));
    }
    for (name, help, value) in totals(status) {
        registry.register(name, help, ConstCounter::new(value));
    }
    let queues = server.queues.all();
    let queued = queues
        .iter()
        .map(|queue| queue.status().waiting)
        .sum::<u64>() as f64;
    let queue = (
        "http_queued_requests",
        "Queued writes waiting to be executed",
        queued,
    );
    let others = transactions(&server.database.monitor().transaction_stats());
    let others = others
        .into_iter()
        .chain(machine(status, server.host.config().memory))
        .chain([queue]);
    for (name, help, value) in gauges(status).into_iter().chain(others) {
        registry.register(name, help, ConstGauge::new(value));
    }
    for (name, help, measured) in server.database.monitor().histograms() {
        registry.register(name, help, measured);
    }
    let help = "Time until the response headers were ready, by route and status";
    registry.register(
        "http_request_duration_seconds",
        help,
        server.latency.histograms(),
    );
    if let Some(seconds) = wallaby_platform::cpu_time().map(|time| time.as_secs_f64()) {
        let help = "Total CPU time of this process";
        registry.register("process_cpu_seconds", help, ConstCounter::new(seconds));
    }
    health::register(&mut registry, health);
    certificates::register(&mut registry, server);
    if let Some(status) = &health.mounts {
        mounts::register(&mut registry, status);
    }
    if let Ok(status) = server.database.monitor().change_status() {
        changes::register(&mut registry, &status);
    }
    archive(&mut registry, status);
    members(&mut registry, status);
    let build = Family::<Build, Gauge>::default();
    let version = env!("CARGO_PKG_VERSION");
    build.get_or_create(&Build { version }).set(1);
    registry.register(
        "build_info",
        "Always 1; the label holds the version of this node",
        build,
    );
    registry
}

/// Counters that come from the node status.
fn totals(status: &NodeStatus) -> [(&'static str, &'static str, u64); 6] {
    [
        (
            "raft_proposals_committed",
            "Index of the last committed Raft entry",
            status.committed_index,
        ),
        (
            "raft_proposals_applied",
            "Index of the last applied Raft entry",
            status.applied_index,
        ),
        (
            "raft_log_written_bytes",
            "Total bytes written to the Raft log",
            status.log_written,
        ),
        (
            "raft_log_cut_off_entries",
            "Uncommitted Raft entries that a new leader truncated",
            status.log_cut_off,
        ),
        (
            "page_faults_found",
            "Corrupt pages detected",
            status.repair.found,
        ),
        (
            "page_faults_repaired",
            "Corrupt pages repaired",
            status.repair.repaired,
        ),
    ]
}

fn gauges(status: &NodeStatus) -> Vec<GaugeValue> {
    let yes = |is: bool| f64::from(u8::from(is));
    let pages = u64::from(status.page_count) * u64::from(status.page_size);
    let leads = status
        .leader
        .as_ref()
        .is_some_and(|leader| leader.raft_id == status.raft_id);
    vec![
        (
            "ready",
            "1 if this node is ready to serve requests",
            yes(status.ready),
        ),
        (
            "raft_has_leader",
            "1 if this node knows a leader",
            yes(status.leader.is_some()),
        ),
        ("raft_is_leader", "1 if this node is the leader", yes(leads)),
        (
            "raft_term",
            "Current Raft term, which increases with every election",
            status.term as f64,
        ),
        (
            "raft_log_bytes",
            "Size of the Raft log",
            status.log_bytes as f64,
        ),
        (
            "data_index",
            "Index of the last Raft entry that changed the database",
            status.data_index as f64,
        ),
        ("database_bytes", "Size of the database", pages as f64),
        (
            "database_wal_bytes",
            "Size of SQLite's WAL",
            status.wal_bytes as f64,
        ),
        (
            "data_dir_bytes",
            "Size of the data directory",
            status.disk_usage.dir_bytes as f64,
        ),
        (
            "readers_busy",
            "Reader threads that are running a query",
            status.readers.busy as f64,
        ),
        (
            "readers_waiting",
            "Queries waiting for a reader thread",
            status.readers.waiting as f64,
        ),
        (
            "pages_damaged",
            "Corrupt pages that are not yet repaired",
            status.repair.corrupt_pages.len() as f64,
        ),
        (
            "database_transfers",
            "Snapshot transfers in progress",
            status.transfers.len() as f64,
        ),
    ]
}

/// The gauges of the interactive transactions that this node holds.
fn transactions(stats: &TransactionStats) -> [GaugeValue; 4] {
    [
        (
            "transactions_writing",
            "Open transactions that hold the write lock",
            stats.writing as f64,
        ),
        (
            "transactions_reading",
            "Open transactions that hold a read connection",
            stats.reading as f64,
        ),
        (
            "transactions_waiting",
            "Transactions and other writes waiting for the write lock",
            stats.waiting as f64,
        ),
        (
            "transactions_oldest_seconds",
            "Age of the oldest open transaction",
            stats.oldest.as_secs_f64(),
        ),
    ]
}

/// Adds the archive metrics, if this node has an archive.
fn archive(registry: &mut Registry, status: &NodeStatus) {
    let Some(archive) = &status.archive else {
        return;
    };
    let mut gauges = vec![(
        "archive_index",
        "Index of the last archived Raft entry",
        archive.index as f64,
    )];
    if let Some(ArchiveVerification { at, result }) = &archive.verification {
        let at = at.duration_since(UNIX_EPOCH).unwrap_or_default();
        let help = "Unix time of the last archive verification";
        gauges.push(("archive_proof_timestamp_seconds", help, at.as_secs_f64()));
        let help = "1 if the last archive verification failed";
        let failed = f64::from(u8::from(result.is_err()));
        gauges.push(("archive_proof_failed", help, failed));
        if let Ok((_, duration)) = result {
            let help = "Duration of the last archive verification";
            gauges.push((
                "archive_proof_duration_seconds",
                help,
                duration.as_secs_f64(),
            ));
        }
    }
    for (name, help, value) in gauges {
        registry.register(name, help, ConstGauge::new(value));
    }
}

/// Adds the last reported state of each member, including this node.
fn members(registry: &mut Registry, status: &NodeStatus) {
    let [up, entries, bytes, equal] = [(); 4].map(|()| Family::<Member, Gauge>::default());
    for MemberStatus { name, progress, .. } in &status.members {
        let member = Member {
            member: name.clone(),
        };
        let is_up = progress
            .as_ref()
            .is_some_and(|progress| progress.unreachable_since.is_none());
        up.get_or_create(&member).set(is_up.into());
        let Some(progress) = progress else { continue };
        let whole = |number: u64| i64::try_from(number).unwrap_or(i64::MAX);
        entries
            .get_or_create(&member)
            .set(whole(progress.lag_entries));
        bytes.get_or_create(&member).set(whole(progress.lag_bytes));
        if let Some(is_equal) = status
            .progress
            .as_ref()
            .and_then(|own| own.has_same_database(progress))
        {
            equal.get_or_create(&member).set(is_equal.into());
        }
    }
    registry.register("member_up", "1 if the member responds to this node", up);
    registry.register(
        "member_lag_entries",
        "Committed Raft entries that the member has not applied",
        entries,
    );
    registry.register(
        "member_lag_bytes",
        "Size of the committed Raft entries that the member has not applied",
        bytes,
    );
    let help = "1 if the member's database hash equals this node's at the same Raft index";
    registry.register("member_equal", help, equal);
}

/// Disk space and memory use.
fn machine(status: &NodeStatus, memory: wallaby_runtime::memory::MemoryLimit) -> Vec<GaugeValue> {
    let mut gauges = Vec::new();
    if let Some((free, size)) = status.disk_usage.free_and_total_bytes {
        let free = free as f64;
        let size = size as f64;
        let help = "Free space on the data directory's file system";
        gauges.push(("disk_free_bytes", help, free));
        gauges.push((
            "disk_size_bytes",
            "Size of the data directory's file system",
            size,
        ));
    }
    let usage = wallaby_runtime::memory::MemoryUsage::now();
    gauges.extend([
        (
            "memory_limit_bytes",
            "Memory that this process may use",
            memory.bytes() as f64,
        ),
        (
            "memory_sqlite_bytes",
            "Memory that SQLite holds",
            usage.sqlite_bytes as f64,
        ),
        (
            "spill_disk_bytes",
            "Disk space of large results, sorts and statement journals",
            usage.spill.disk_bytes as f64,
        ),
    ]);
    if let Some(bytes) = usage.resident_bytes {
        let help = "Resident memory of this process";
        gauges.push(("process_resident_memory_bytes", help, bytes as f64));
    }
    gauges
}
