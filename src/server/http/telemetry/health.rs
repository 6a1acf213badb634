//! Renders the cluster's health for `/status` and `/metrics`, and tells the node about failed
//! requests that it has not seen.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use http::Response;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::Registry;

use crate::encoding::date::timestamp;
use crate::server::body::Body;
use crate::server::routes::{self, Endpoint};
use crate::server::state::Server;
use wallaby_api::databases::Replica;
use wallaby_api::health::{
    Archive, Health, HealthStatus, PendingCheck, PerPromise, Problem, RecoveryWindow, Scrubs,
    StopVerdict,
};
use wallaby_host::DatabaseRecord;
use wallaby_runtime::health::checks::Severity;
use wallaby_runtime::health::outcomes::RequestClass;
use wallaby_runtime::health::promises::{Promise, Verdict};
use wallaby_runtime::health::report::{ArchiveSummary, ClusterHealth, VerificationAges};
use wallaby_sql::RequestKind;

/// Marks the response to a failed request whose outcome the node has counted.
#[derive(Clone)]
pub(crate) struct CountedByNode;

/// Counts a request for statements that the HTTP server itself has failed with a status of 5xx.
pub(crate) fn count_rejection(server: &Server, path: &str, response: &Response<Body>) {
    let class = match routes::find(path).map(|route| route.endpoint) {
        _ if response.extensions().get::<CountedByNode>().is_some() => return,
        Some(Endpoint::Statements(RequestKind::Query)) => RequestClass::Read,
        Some(Endpoint::Statements(_) | Endpoint::Hrana(_)) => RequestClass::Write,
        _ => return,
    };
    let error = format!(
        "the HTTP server rejected a request to {path} with {}",
        response.status()
    );
    server.database.outcomes().record_failure(class, &error);
    server.history.record_error();
}

#[derive(Clone, Debug, EncodeLabelSet, Eq, Hash, PartialEq)]
struct Labels {
    check: String,
    /// Not `node`, which Kubernetes service discovery commonly sets.
    member: String,
    severity: &'static str,
}

/// The health of the cluster, with the details of the server's database.
pub(crate) async fn assess(server: &Server) -> Arc<ClusterHealth> {
    let Some(record) = &server.record else {
        return server.host.health().await;
    };
    let databases = server.host.databases();
    Arc::new(
        databases
            .health_of(record.name.as_str(), &server.database)
            .await,
    )
}

/// The health of one named database, in a word.
pub(crate) fn of_database(health: &ClusterHealth, name: &str) -> &'static str {
    let mut findings = health.findings.iter();
    match health.databases.get(name) {
        Some((Verdict::Broken, Promise::Available)) => "unavailable",
        Some((Verdict::Broken, Promise::Redundant)) => "not_redundant",
        Some((Verdict::Broken, Promise::Recoverable)) => "not_recoverable",
        Some(_) => "unknown",
        None if findings.any(|finding| finding.databases.contains(name)) => "warning",
        None => "ok",
    }
}

/// The state of each replica of a named database.
pub(crate) fn replicas(health: &ClusterHealth, record: &DatabaseRecord) -> Vec<Replica> {
    let replicas = record.nodes.iter().map(|node| {
        let states = health.replicas.get(node).zip(record.group);
        let (state, reason) = match states.map(|(states, group)| states.get(&group)) {
            Some(Some(status)) => (status.state.as_str(), status.reason.clone()),
            Some(None) => ("asleep", None),
            None => ("unknown", None),
        };
        Replica {
            state: state.to_owned(),
            reason,
            node: node.clone(),
        }
    });
    replicas.collect()
}

/// The `health` section of `/status`.
pub(crate) fn section(health: &ClusterHealth) -> Health {
    let problems = health.findings.iter().map(|finding| Problem {
        check: finding.check.name().to_owned(),
        node: finding.node.clone(),
        databases: finding.databases.clone(),
        severity: finding.problem.severity.name().to_owned(),
        cause: finding.problem.cause.clone(),
        remedy: finding.problem.remedy.clone(),
    });
    let pending = health.pending.iter().map(|pending| PendingCheck {
        check: pending.check.name().to_owned(),
        node: pending.node.clone(),
    });
    let stop = health.stop.iter().map(|(node, judgement)| {
        let verdict = StopVerdict {
            safe: judgement.verdict.passes(),
            can_wipe: judgement.verdict == Verdict::Kept,
            redundant: judgement.verdict,
            reason: judgement.reason.clone(),
        };
        (node.clone(), verdict)
    });
    Health {
        status: match health.severity() {
            None if health.is_healthy() => HealthStatus::Ok,
            None => HealthStatus::Pending,
            Some(Severity::Warning) => HealthStatus::Warning,
            Some(Severity::Critical) => HealthStatus::Critical,
        },
        verdict: health.verdict(),
        promises: per_promise(|promise| health.promises[promise].verdict),
        reasons: per_promise(|promise| health.promises[promise].reason.clone()),
        stop: stop.collect(),
        problems: problems.collect(),
        pending: pending.collect(),
        notes: health.notes.clone(),
        loads: health.loads.clone(),
        downloads: health.downloads.clone(),
        scrub: health.scrubs.map(|ages| Scrubs {
            oldest_seconds: ages.oldest.map(|age| age.as_secs()),
            never_scrubbed: ages.never,
        }),
        archive: health
            .archive
            .as_ref()
            .map(|summary| archive(summary, health.verifications)),
        backup_flags: health.backup_arguments.clone(),
    }
}

fn per_promise<T>(value: impl Fn(Promise) -> T) -> PerPromise<T> {
    PerPromise {
        available: value(Promise::Available),
        redundant: value(Promise::Redundant),
        recoverable: value(Promise::Recoverable),
    }
}

fn archive(archive: &ArchiveSummary, verified: Option<VerificationAges>) -> Archive {
    let time = |micros| timestamp(UNIX_EPOCH + Duration::from_micros(micros));
    Archive {
        url: archive.url.clone(),
        access: archive.access.clone(),
        timeline: archive.timeline,
        recovery_window: archive.recovery_window_us.map(|(from, to)| RecoveryWindow {
            from: time(from),
            to: time(to),
        }),
        oldest_verification_seconds: verified.and_then(|ages| Some(ages.oldest?.as_secs())),
        never_verified: verified.map(|ages| ages.never),
        oldest_unarchived_seconds: archive.unarchived_ms.map(|ms| ms as f64 / 1e3),
    }
}

/// Adds the health metrics.
pub(crate) fn register(registry: &mut Registry, health: &ClusterHealth) {
    let status: i64 = match health.severity() {
        None if health.is_healthy() => 0,
        None | Some(Severity::Warning) => 1,
        Some(Severity::Critical) => 2,
    };
    let help = "Health of the cluster from this node: 0 ok, 1 warning or unknown, 2 critical";
    registry.register("health_status", help, ConstGauge::new(status));
    let promises = Family::<[(&str, &str); 1], Gauge>::default();
    for promise in Promise::ALL {
        let passes = health.promises[promise].verdict.passes();
        promises
            .get_or_create(&[("promise", promise.name())])
            .set(passes.into());
    }
    let help = "0 for each promise that is broken or unknown, and otherwise 1";
    registry.register("health_promise", help, promises);
    let problems = Family::<Labels, Gauge>::default();
    for finding in &health.findings {
        let labels = Labels {
            check: finding.check.name().to_owned(),
            member: finding.node.clone(),
            severity: finding.problem.severity.name(),
        };
        problems.get_or_create(&labels).set(1);
    }
    let help = "1 for each health check that is failing on a member";
    registry.register("health_problem", help, problems);
    let help = "Health checks in the cluster that have not run yet";
    registry.register(
        "health_pending",
        help,
        ConstGauge::new(health.pending.len() as f64),
    );
    let help = "Time that the oldest write in this node's write queue has been waiting";
    let waited = ConstGauge::new(health.write_wait.as_secs_f64());
    registry.register("write_wait_seconds", help, waited);
    let Some(archive) = &health.archive else {
        return;
    };
    let lag = archive.unarchived_ms.unwrap_or(0) as f64 / 1e3;
    let help = "Age of the oldest commit that is not archived yet, or 0 if there is none";
    registry.register("archive_lag_seconds", help, ConstGauge::new(lag));
    if let Some((from, to)) = archive.recovery_window_us {
        for (edge, micros) in [("start", from), ("end", to)] {
            registry.register(
                format!("archive_recovery_window_{edge}_timestamp_seconds"),
                format!("Unix time of the {edge} of the period that the archive can restore"),
                ConstGauge::new(micros as f64 / 1e6),
            );
        }
    }
}
