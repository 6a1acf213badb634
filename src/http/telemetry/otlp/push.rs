//! The task that sends, and says once when that begins to fail.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use prost::Message as _;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::{MissedTickBehavior, interval, timeout};

use super::collector::{Collector, Failure, METRICS, TRACES};
use super::figures::{Period, figures};
use super::groups::{Clock, GroupTrace};
use super::messages::nanoseconds;
use super::options::OtlpOptions;
use crate::server::state::Server;
use crate::telemetry::counters::HttpCounter;
use crate::telemetry::metrics;

/// The running task.
pub(crate) struct Pushing(Option<(JoinHandle<()>, Arc<Notify>)>);

impl Pushing {
    /// Begins to send, if there is a collector.
    pub(crate) fn start(server: &Arc<Server>) -> Self {
        let options = server.options.otlp.clone();
        Self(options.map(|options| {
            let stop = Arc::new(Notify::new());
            let push = push(Arc::clone(server), options, Arc::clone(&stop));
            (tokio::spawn(push), stop)
        }))
    }

    /// Sends for the last time, unless that takes long.
    pub(crate) async fn finish(self) {
        if let Some((mut task, stop)) = self.0 {
            stop.notify_one();
            if timeout(LAST_PATIENCE, &mut task).await.is_err() {
                task.abort();
            }
        }
    }
}

async fn push(server: Arc<Server>, options: OtlpOptions, stop: Arc<Notify>) {
    let mut metrics_due = interval(options.interval);
    let mut traces_due = interval(TRACES_INTERVAL);
    for due in [&mut metrics_due, &mut traces_due] {
        due.set_missed_tick_behavior(MissedTickBehavior::Delay);
    }
    let mut push = Push {
        node: server.status().await.name,
        server,
        collector: Collector::new(options),
        answers: Notice::new("answers", "does not answer"),
        takes_metrics: Notice::new("takes metrics", "does not take metrics"),
        takes_traces: Notice::new("takes traces", "does not take traces"),
        spans: Vec::new(),
    };
    loop {
        tokio::select! {
            _ = metrics_due.tick() => push.metrics().await,
            _ = traces_due.tick() => push.traces().await,
            () = stop.notified() => {
                push.traces().await;
                return push.metrics().await;
            }
        }
    }
}

struct Push {
    /// The name of this node.
    node: String,
    server: Arc<Server>,
    collector: Collector,
    answers: Notice,
    takes_metrics: Notice,
    takes_traces: Notice,
    /// Encoded, and not taken yet.
    spans: Vec<Bytes>,
}

impl Push {
    async fn metrics(&mut self) {
        let status = self.server.status().await;
        // It is written to memory, which does not fail.
        let text = metrics::text(&self.server, &status).await;
        let period = Period {
            begun: nanoseconds(self.server.started),
            read: nanoseconds(SystemTime::now()),
        };
        let metrics = figures(&text.unwrap_or_default(), period).into_iter();
        let metrics = metrics.map(|metric| metric.encode_to_vec().into());
        let metrics = metrics.collect();
        let taken = self.collector.export(METRICS, &self.node, metrics).await;
        note(&taken, &mut self.answers, &mut self.takes_metrics);
    }

    /// What a collector that is away has missed it is sent later, as far as there is room for it.
    async fn traces(&mut self) {
        if self.spans.is_empty() {
            self.spans = self.ended().await;
        }
        if self.spans.is_empty() {
            return;
        }
        let spans = self.spans.clone();
        let taken = self.collector.export(TRACES, &self.node, spans).await;
        if matches!(taken, Err(Failure::Refused(_))) {
            self.lost(self.spans.len() as u64);
        }
        if !matches!(taken, Err(Failure::Away(_))) {
            self.spans.clear();
        }
        note(&taken, &mut self.answers, &mut self.takes_traces);
    }

    /// The spans of what has ended since this was last asked.
    async fn ended(&self) -> Vec<Bytes> {
        let (stages, stages_lost) = self.server.node.traced();
        let calls = self.server.traced.as_ref();
        let (calls, calls_lost) = calls.map(|it| it.ended.take()).unwrap_or_default();
        self.lost(stages_lost + calls_lost);
        if stages.is_empty() && calls.is_empty() {
            return Vec::new();
        }
        let cluster = self.server.status().await.cluster_id;
        let clock = Clock::now();
        let group = |index| GroupTrace::of(&cluster, index);
        let stages = stages
            .iter()
            .map(|it| group(it.index).span(&self.node, it, &clock));
        let calls = calls.into_iter().map(|(mut span, wrote)| {
            span.links.extend(wrote.map(|index| group(index).link()));
            span
        });
        let spans = stages.chain(calls).map(|span| span.encode_to_vec().into());
        spans.collect()
    }

    fn lost(&self, spans: u64) {
        self.server.counters.add(HttpCounter::SpansLost, spans);
    }
}

/// Says what has changed with the collector.
fn note(taken: &Result<(), Failure>, answers: &mut Notice, takes: &mut Notice) {
    match taken {
        Ok(()) => {
            answers.works();
            takes.works();
        }
        Err(Failure::Away(why)) => answers.fails(why),
        Err(Failure::Refused(why)) => {
            answers.works();
            takes.fails(why);
        }
    }
}

/// Says once that something fails, and once that it works again.
struct Notice {
    works: &'static str,
    fails: &'static str,
    is_failing: bool,
}

impl Notice {
    fn new(works: &'static str, fails: &'static str) -> Self {
        Self {
            works,
            fails,
            is_failing: false,
        }
    }

    fn works(&mut self) {
        if std::mem::take(&mut self.is_failing) {
            tracing::info!("the OpenTelemetry collector {} again", self.works);
        }
    }

    fn fails(&mut self, why: &str) {
        if !std::mem::replace(&mut self.is_failing, true) {
            tracing::warn!(error = why, "the OpenTelemetry collector {}", self.fails);
        }
    }
}

const TRACES_INTERVAL: Duration = Duration::from_secs(1);
/// A process that ends has little time.
const LAST_PATIENCE: Duration = Duration::from_millis(500);
