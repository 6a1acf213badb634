//! The background task that sends spans and metrics to the collector.

mod batch_spans;
mod collector;
mod environment;
mod metrics;
mod request_spans;
mod trace_context;
mod values;

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use opentelemetry_proto::tonic::trace::v1::Span;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::{MissedTickBehavior, interval, timeout};

use super::options::OtlpOptions;
use crate::server::state::Server;
use crate::telemetry::counters::HttpCounter;
use batch_spans::{BatchTrace, Clock};
use collector::{Collector, ExportError};
pub(crate) use request_spans::{RequestTracer, TracedRequest};

const TRACES_INTERVAL: Duration = Duration::from_secs(1);
/// How long the last export may delay a shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(500);

/// The handle of the export task, if a collector is configured.
pub(crate) struct Exporter(Option<(JoinHandle<()>, Arc<Notify>)>);

impl Exporter {
    pub(crate) fn start(server: &Arc<Server>) -> Self {
        let options = server.options.otlp.clone();
        Self(options.map(|options| {
            let stop = Arc::new(Notify::new());
            let task = run(Arc::clone(server), options, Arc::clone(&stop));
            (tokio::spawn(task), stop)
        }))
    }

    /// Exports the remaining spans and the final metrics, then stops the task.
    pub(crate) async fn finish(self) {
        if let Some((mut task, stop)) = self.0 {
            stop.notify_one();
            if timeout(SHUTDOWN_TIMEOUT, &mut task).await.is_err() {
                task.abort();
            }
        }
    }
}

async fn run(server: Arc<Server>, options: OtlpOptions, stop: Arc<Notify>) {
    let mut metrics_due = interval(options.interval);
    let mut traces_due = interval(TRACES_INTERVAL);
    for due in [&mut metrics_due, &mut traces_due] {
        due.set_missed_tick_behavior(MissedTickBehavior::Delay);
    }
    environment::warn_of_unsupported();
    let node = server.status().await.name;
    let mut task = Task {
        collector: Collector::new(options, &node),
        node,
        server,
        reachable: StateLog::new("is reachable", "is unreachable"),
        accepts_metrics: StateLog::new("accepts metrics", "rejects metrics"),
        accepts_traces: StateLog::new("accepts traces", "rejects traces"),
        pending: Vec::new(),
    };
    loop {
        tokio::select! {
            _ = metrics_due.tick() => task.export_metrics().await,
            _ = traces_due.tick() => task.export_traces().await,
            () = stop.notified() => {
                task.export_traces().await;
                return task.export_metrics().await;
            }
        }
    }
}

struct Task {
    node: String,
    server: Arc<Server>,
    collector: Collector,
    reachable: StateLog,
    accepts_metrics: StateLog,
    accepts_traces: StateLog,
    /// Spans that the collector has not acknowledged.
    pending: Vec<Span>,
}

impl Task {
    async fn export_metrics(&mut self) {
        let registry = crate::telemetry::metrics::collect(&self.server).await;
        let metrics = metrics::convert(&registry, &(self.server.started..SystemTime::now()));
        let result = self.collector.export_metrics(metrics).await;
        log_changes(&result, &mut self.reachable, &mut self.accepts_metrics);
    }

    /// After a transient failure the same spans are sent again. Newer spans wait in bounded queues.
    async fn export_traces(&mut self) {
        if self.pending.is_empty() {
            self.pending = self.take_finished_spans().await;
        }
        if self.pending.is_empty() {
            return;
        }
        let result = self.collector.export_spans(self.pending.clone()).await;
        if !result.as_ref().is_err_and(ExportError::is_transient) {
            if result.is_err() {
                self.count_lost(self.pending.len() as u64);
            }
            self.pending.clear();
        }
        log_changes(&result, &mut self.reachable, &mut self.accepts_traces);
    }

    async fn take_finished_spans(&self) -> Vec<Span> {
        let (stages, stages_lost) = self.server.database.monitor().traced();
        let tracer = self.server.traced.as_ref();
        let (requests, requests_lost) = tracer
            .map(|tracer| tracer.finished.take())
            .unwrap_or_default();
        self.count_lost(stages_lost + requests_lost);
        if stages.is_empty() && requests.is_empty() {
            return Vec::new();
        }
        let cluster = self.server.status().await.cluster_id;
        let clock = Clock::now();
        let batch = |(database, index)| BatchTrace::of(&cluster, database, index);
        let stages = stages
            .iter()
            .map(|stage| batch((stage.database, stage.index)).span(&self.node, stage, &clock));
        let requests = requests.into_iter().map(|(mut span, batches)| {
            span.links = batches.iter().map(|id| batch(*id).link()).collect();
            span
        });
        stages.chain(requests).collect()
    }

    fn count_lost(&self, spans: u64) {
        self.server.counters.add(HttpCounter::SpansLost, spans);
    }
}

fn log_changes(result: &Result<(), ExportError>, reachable: &mut StateLog, accepts: &mut StateLog) {
    match result {
        Ok(()) => {
            reachable.succeeded();
            accepts.succeeded();
        }
        Err(error) if error.is_transient() => reachable.failed(error),
        Err(error) => {
            reachable.succeeded();
            accepts.failed(error);
        }
    }
}

/// Logs once when a condition starts to fail, and once when it recovers.
struct StateLog {
    recovery: &'static str,
    failure: &'static str,
    is_failing: bool,
}

impl StateLog {
    fn new(recovery: &'static str, failure: &'static str) -> Self {
        Self {
            recovery,
            failure,
            is_failing: false,
        }
    }

    fn succeeded(&mut self) {
        if std::mem::take(&mut self.is_failing) {
            tracing::info!("the OpenTelemetry collector {} again", self.recovery);
        }
    }

    fn failed(&mut self, error: &ExportError) {
        if !std::mem::replace(&mut self.is_failing, true) {
            tracing::warn!(%error, "the OpenTelemetry collector {}", self.failure);
        }
    }
}
