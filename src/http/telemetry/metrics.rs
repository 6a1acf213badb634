//! `GET /metrics`: what Prometheus asks for, in its text format; `otlp` sends the same elsewhere.
//!
//! Whatever `/debug/vars` counts is there as `wallaby_<map>_<name>_total`; besides it, what is
//! measured in this file. Everything is of this node, also what it knows of the other members. The
//! manual's page on watching says what to look at and when to wake somebody.

use std::fmt;
use std::path::Path;
use std::time::UNIX_EPOCH;

use http::header::CONTENT_TYPE;
use http::{HeaderValue, Response, StatusCode};
use prometheus_client::encoding::{EncodeLabelSet, text};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::Registry;

use node::{ArchiveProof, MemberStatus, NodeStatus, blocking};

use crate::server::body::{self, Body};
use crate::server::refusal;
use crate::server::state::Server;
use crate::telemetry::health;

#[derive(Clone, Debug, EncodeLabelSet, Eq, Hash, PartialEq)]
struct Member {
    member: String,
}

#[derive(Clone, Debug, EncodeLabelSet, Eq, Hash, PartialEq)]
struct Build {
    version: &'static str,
}

pub(crate) async fn answer(server: &Server) -> Response<Body> {
    let metrics = match text(server, &server.status().await).await {
        Ok(metrics) => metrics,
        Err(error) => {
            return refusal::text(StatusCode::INTERNAL_SERVER_ERROR, &error.to_string());
        }
    };
    let mut response = Response::new(body::whole(metrics));
    let kind = "application/openmetrics-text; version=1.0.0; charset=utf-8";
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    response
}

/// All metrics as they are now, in OpenMetrics' text format.
pub(crate) async fn text(server: &Server, status: &NodeStatus) -> Result<String, fmt::Error> {
    let dir = status.data_dir.clone();
    let machine = blocking(move || machine(Path::new(&dir))).await;
    let mut metrics = String::new();
    text::encode(&mut metrics, &registry(server, status, machine))?;
    Ok(metrics)
}

/// Name, meaning, value.
type Figure = (&'static str, &'static str, f64);

fn registry(server: &Server, status: &NodeStatus, machine: Vec<Figure>) -> Registry {
    let mut registry = Registry::with_prefix("wallaby");
    for count in server.counts(status) {
        let name = count.name.to_ascii_lowercase();
        let name = format!("{}_{}", count.map, name.trim_start_matches("num_"));
        // Every name begins so.
        let name = name.trim_start_matches("wallaby_");
        let about = count.about.trim().trim_end_matches('.');
        registry.register(name, about, ConstCounter::new(count.value));
    }
    for (name, about, value) in totals(status) {
        registry.register(name, about, ConstCounter::new(value));
    }
    let queued = server.queue_status().waiting as f64;
    let queue = (
        "http_queued_requests",
        "Queued writes that are yet to be sent",
        queued,
    );
    for (name, about, value) in figures(status).into_iter().chain(machine).chain([queue]) {
        registry.register(name, about, ConstGauge::new(value));
    }
    for (name, about, measured) in server.node.distributions() {
        registry.register(name, about, measured);
    }
    let about = "Seconds until the answer to a call began, by route and status";
    registry.register(
        "http_request_duration_seconds",
        about,
        server.calls.measured(),
    );
    if let Some(seconds) = processor_seconds() {
        let about = "Processor time of this process";
        registry.register("process_cpu_seconds", about, ConstCounter::new(seconds));
    }
    health::register(&mut registry, &server.node.health());
    archive(&mut registry, status);
    members(&mut registry, status);
    let build = Family::<Build, Gauge>::default();
    let version = env!("CARGO_PKG_VERSION");
    build.get_or_create(&Build { version }).set(1);
    registry.register("build_info", "The version of this node", build);
    registry
}

/// What only grows, besides the counters.
fn totals(status: &NodeStatus) -> [(&'static str, &'static str, u64); 6] {
    [
        (
            "raft_proposals_committed",
            "Committed log entries",
            status.committed_index,
        ),
        (
            "raft_proposals_applied",
            "Applied log entries",
            status.applied_index,
        ),
        (
            "raft_log_written_bytes",
            "Bytes written to the log",
            status.log_written,
        ),
        (
            "raft_log_cut_off_entries",
            "Entries that another leader replaced",
            status.log_cut_off,
        ),
        (
            "page_faults_found",
            "Pages found to be damaged",
            status.repair.found,
        ),
        (
            "page_faults_repaired",
            "Damaged pages that were replaced",
            status.repair.repaired,
        ),
    ]
}

fn figures(status: &NodeStatus) -> Vec<Figure> {
    let yes = |is: bool| f64::from(u8::from(is));
    let pages = u64::from(status.page_count) * u64::from(status.page_size);
    let leads = status
        .leader
        .as_ref()
        .is_some_and(|it| it.raft_id == status.raft_id);
    vec![
        ("ready", "1 while this node serves", yes(status.ready)),
        (
            "raft_has_leader",
            "1 while this node knows a leader",
            yes(status.leader.is_some()),
        ),
        ("raft_is_leader", "1 on the leader", yes(leads)),
        (
            "raft_term",
            "The term; it grows with every election",
            status.term as f64,
        ),
        ("raft_log_bytes", "Size of the log", status.log_bytes as f64),
        (
            "data_index",
            "The log entry that the database was last changed by",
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
            status.footprint.dir_bytes as f64,
        ),
        (
            "readers_busy",
            "Threads that run a query",
            status.readers.busy as f64,
        ),
        (
            "readers_waiting",
            "Queries that wait for such a thread",
            status.readers.waiting as f64,
        ),
        (
            "pages_damaged",
            "Pages that are damaged now",
            status.repair.damaged.len() as f64,
        ),
        (
            "database_transfers",
            "Transfers of the whole database that go on",
            status.transfers.len() as f64,
        ),
    ]
}

/// What is known of the archive, if there is one.
fn archive(registry: &mut Registry, status: &NodeStatus) {
    let Some(archive) = &status.archive else {
        return;
    };
    let mut figures = vec![(
        "archive_index",
        "The archive has the log up to this entry",
        archive.index as f64,
    )];
    if let Some(ArchiveProof { at, result }) = &archive.proof {
        let at = at.duration_since(UNIX_EPOCH).unwrap_or_default();
        let about = "When a restore was last tried, since 1970";
        figures.push(("archive_proof_timestamp_seconds", about, at.as_secs_f64()));
        let about = "1 if it failed";
        let failed = f64::from(u8::from(result.is_err()));
        figures.push(("archive_proof_failed", about, failed));
        if let Ok((_, duration)) = result {
            let about = "How long it took";
            figures.push((
                "archive_proof_duration_seconds",
                about,
                duration.as_secs_f64(),
            ));
        }
    }
    for (name, about, value) in figures {
        registry.register(name, about, ConstGauge::new(value));
    }
}

/// What this node last heard of each member, itself included.
fn members(registry: &mut Registry, status: &NodeStatus) {
    let [up, entries, bytes, equal] = [(); 4].map(|()| Family::<Member, Gauge>::default());
    for MemberStatus { name, progress, .. } in &status.members {
        let member = Member {
            member: name.clone(),
        };
        let is_up = progress
            .as_ref()
            .is_some_and(|it| it.silent_since.is_none());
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
    registry.register("member_up", "1 while the member answers", up);
    registry.register(
        "member_lag_entries",
        "Committed entries that it has not applied",
        entries,
    );
    registry.register("member_lag_bytes", "Their size in the log", bytes);
    let about = "1 where its database equals this node's, after the same log entry";
    registry.register("member_equal", about, equal);
}

/// The room on the disk, which may hang, and the memory of the process.
fn machine(dir: &Path) -> Vec<Figure> {
    let mut figures = Vec::new();
    if let Ok(disk) = rustix::fs::statvfs(dir) {
        let free = (disk.f_bavail * disk.f_frsize) as f64;
        let size = (disk.f_blocks * disk.f_frsize) as f64;
        let about = "Room left on the disk of the data directory";
        figures.push(("disk_free_bytes", about, free));
        figures.push(("disk_size_bytes", "Size of that disk", size));
    }
    // The second number is that of the pages in memory, as proc(5) says.
    let statm = std::fs::read_to_string("/proc/self/statm").unwrap_or_default();
    if let Some(pages) = statm
        .split(' ')
        .nth(1)
        .and_then(|it| it.parse::<f64>().ok())
    {
        let bytes = pages * rustix::param::page_size() as f64;
        let about = "Memory of this process";
        figures.push(("process_resident_memory_bytes", about, bytes));
    }
    figures
}

/// Processor time of this process.
fn processor_seconds() -> Option<f64> {
    let stat = std::fs::read_to_string("/proc/self/stat").ok()?;
    // After the name, which may have spaces: the state, and with the twelfth utime and stime.
    let fields = stat.rsplit_once(") ")?.1.split(' ').skip(11).take(2);
    let ticks: u64 = fields.filter_map(|field| field.parse::<u64>().ok()).sum();
    Some(ticks as f64 / rustix::param::clock_ticks_per_second() as f64)
}
