//! What an OpenTelemetry collector is sent: by one that is made of published parts, see
//! `wal-tests/clients/otlp`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File, OpenOptions};
use std::path::PathBuf;
use std::process::{Child, Command};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use wal_tests::certificates::{Authority, Files};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::installed::{Setup, sources};
use wal_tests::ports;

/// A collector that can be started again at the same place.
struct Collector {
    python: PathBuf,
    told: PathBuf,
    port: String,
    process: Option<Child>,
}

impl Collector {
    /// `None`: the test is skipped.
    fn prepare(setup: &Setup) -> Option<Self> {
        Some(Self {
            python: setup.python(&sources("otlp").join("requirements.txt"))?,
            told: setup.path("told"),
            port: ports::reserve(1)[0].to_string(),
            process: None,
        })
    }

    fn endpoint(&self) -> String {
        format!("localhost:{}", self.port)
    }

    /// Starts one that takes `services`, over TLS if there are files for it.
    fn start(&mut self, services: &str, files: Option<&Files>) {
        let mut told = OpenOptions::new();
        let told = told.create(true).append(true).open(&self.told).unwrap();
        let mut command = Command::new(&self.python);
        command.arg(sources("otlp").join("collector.py"));
        command.args([&self.port, services]);
        if let Some(files) = files {
            command.args([&files.certificate, &files.key, &files.authority]);
        }
        self.process = Some(command.stdout(told).spawn().unwrap());
    }

    fn stop(&mut self) {
        if let Some(mut process) = self.process.take() {
            process.kill().unwrap();
            process.wait().unwrap();
        }
    }

    /// All that it was told, of spans or of metrics.
    fn told(&self, what: &str) -> Vec<Value> {
        let told = File::open(&self.told).and_then(std::io::read_to_string);
        let told = told.unwrap_or_default();
        // The last line may be on its way.
        let whole = told.rsplit_once('\n').map_or("", |(whole, _)| whole);
        // There are many of the others.
        let begin = format!("{{\"what\": \"{what}\"");
        let lines = whole.lines().filter(|line| line.starts_with(&begin));
        lines
            .map(|line| serde_json::from_str(line).unwrap())
            .collect()
    }

    fn spans(&self, trace: &Value) -> Vec<Value> {
        let mut spans = self.told("span");
        spans.retain(|span| span["traceId"] == *trace);
        spans
    }
}

impl Drop for Collector {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Has a node run a statement for a client that traces it, or does not.
fn write(address: &str, sql: &str, trace: &str, is_sampled: bool) {
    let flags = u8::from(is_sampled);
    let request = ureq::post(format!("http://{address}/db/execute"))
        .header("Content-Type", "application/json")
        .header("traceparent", format!("00-{trace}-{PARENT}-0{flags}"));
    let mut answer = request.send(json!([sql]).to_string()).unwrap();
    let answer = answer.body_mut().read_to_string().unwrap();
    assert!(!answer.contains("error"), "{answer}");
}

fn node_of(told: &Value) -> &str {
    told["resource"]["service.instance.id"].as_str().unwrap()
}

/// What each span is, and on which node.
fn stages(spans: &[Value]) -> BTreeSet<(&str, &str)> {
    let stages = spans
        .iter()
        .map(|span| (span["name"].as_str().unwrap(), node_of(span)));
    stages.collect()
}

/// Follows a write from the call of its client to the pages of each node.
#[track_caller]
fn assert_traced(cluster: &mut ProcessCluster, collector: &Collector, node: usize, trace: &str) {
    let name = |node: usize| format!("node{}", node + 1);
    write(
        cluster.address(node),
        "INSERT INTO t VALUES(1)",
        trace,
        true,
    );
    let call = cluster.wait("the span of the call", |_| {
        let spans = collector.spans(&json!(trace));
        spans.into_iter().next().ok_or("none".to_owned())
    });
    assert_eq!(call["parentSpanId"], PARENT);
    assert_eq!(call["name"], "POST /db/execute");
    assert_eq!(call["kind"], "SPAN_KIND_SERVER");
    assert_eq!(call["attributes"]["http.response.status_code"], 200);
    assert_eq!(node_of(&call), name(node));
    let [link] = &call["links"].as_array().unwrap()[..] else {
        panic!("one group is linked: {call}");
    };
    let (group, expected) = cluster.wait("the spans of the group", |_| {
        let spans = collector.spans(&link[0]);
        let of_leader = spans.iter().find(|span| span["name"] == "group");
        let leader = of_leader.map(node_of).ok_or(format!("{spans:?}"))?;
        let mut expected: BTreeSet<_> = ["group", "execute", "commit"]
            .map(|stage| (stage, leader))
            .into();
        for node in ["node1", "node2", "node3"] {
            expected.extend([("append", node), ("apply", node)]);
        }
        let is_whole = stages(&spans) == expected;
        let count = expected.len();
        is_whole
            .then(|| (spans.clone(), count))
            .ok_or(format!("{spans:?}"))
    });
    // A collector that answers late is sent the same again.
    let ids: BTreeSet<_> = group.iter().map(|span| span["spanId"].as_str()).collect();
    assert_eq!(ids.len(), expected, "{group:?}");
    let time = |span: &Value, which: &str| span[which].as_str().unwrap().parse::<u64>().unwrap();
    for span in &group {
        let (id, parent) = match span["name"].as_str() {
            Some("group") => (&link[1], &json!("")),
            _ => (&span["spanId"], &link[1]),
        };
        assert_eq!((&span["spanId"], &span["parentSpanId"]), (id, parent));
        assert!(time(span, "startTimeUnixNano") <= time(span, "endTimeUnixNano"));
    }
}

#[test]
fn a_write_is_traced_from_its_call_to_the_pages_of_every_node() {
    let setup = Setup::new("opentelemetry");
    let Some(mut collector) = Collector::prepare(&setup) else {
        return;
    };
    collector.start("traces,metrics", None);
    let endpoint = collector.endpoint();
    let flags = [
        "-otlp-endpoint",
        &endpoint,
        "-otlp-insecure",
        "-otlp-interval",
        "3s",
        // The leader stays, however busy the machine is.
        "-raft-election-timeout",
        "5s",
    ];
    let mut cluster = ProcessCluster::start(3, &Formation::Join, &flags);
    let leader = cluster.wait_leader();
    write(
        cluster.address(leader),
        "CREATE TABLE t(v)",
        UNSAMPLED,
        false,
    );
    // The leader itself, and one that hands it on.
    for (node, trace) in [(leader, TRACES[0]), ((leader + 1) % 3, TRACES[1])] {
        assert_traced(&mut cluster, &collector, node, trace);
    }
    assert_eq!(collector.spans(&json!(UNSAMPLED)), Vec::<Value>::new());
    // Others are traced without their clients' wish, and few of them.
    let client = cluster.client().clone();
    for _ in 0..20 {
        let _ = client
            .execute_sql(cluster.address(leader), "INSERT INTO t VALUES(2)")
            .expect_success();
    }
    cluster.wait("a trace of its own", |_| {
        let spans = collector.told("span");
        let mut own = spans
            .iter()
            .filter(|span| span["kind"] == "SPAN_KIND_SERVER" && span["parentSpanId"] == "");
        own.next().map(drop).ok_or(format!("{} spans", spans.len()))
    });
    metrics_are_those_of_prometheus(&mut cluster, &collector);
}

#[track_caller]
fn metrics_are_those_of_prometheus(cluster: &mut ProcessCluster, collector: &Collector) {
    for node in 0..3 {
        let shown = cluster
            .client()
            .get(cluster.address(node), "/metrics")
            .unwrap()
            .body;
        let types = shown
            .lines()
            .filter_map(|line| line.strip_prefix("# TYPE "));
        let kinds = BTreeMap::from([
            ("counter", "sum"),
            ("gauge", "gauge"),
            ("histogram", "histogram"),
        ]);
        let kind = |line: &str| {
            let (name, kind) = line.split_once(' ').unwrap();
            (name.to_owned(), kinds[kind])
        };
        let expected: BTreeSet<_> = types.map(kind).collect();
        assert!(expected.len() > 50, "{shown}");
        let name = format!("node{}", node + 1);
        cluster.wait("all metrics", |_| {
            let told = collector.told("metric");
            let told = told.iter().filter(|metric| node_of(metric) == name);
            let kind =
                |metric: &Value| kinds.values().copied().find(|kind| !metric[kind].is_null());
            let told: BTreeSet<_> = told
                .map(|metric| {
                    (
                        metric["name"].as_str().unwrap().to_owned(),
                        kind(metric).unwrap(),
                    )
                })
                .collect();
            let missing: Vec<_> = expected.symmetric_difference(&told).collect();
            missing
                .is_empty()
                .then_some(())
                .ok_or(format!("{missing:?}"))
        });
    }
}

#[test]
fn a_collector_may_be_away_or_picky_or_hang() {
    let setup = Setup::new("opentelemetry with TLS");
    let Some(mut collector) = Collector::prepare(&setup) else {
        return;
    };
    let files = Files::new(&Authority::new("authority"));
    let [certificate, key, authority] = [&files.certificate, &files.key, &files.authority];
    let [certificate, key, authority] =
        [certificate, key, authority].map(|it| it.to_str().unwrap());
    let endpoint = collector.endpoint();
    let flags = [
        ["-otlp-endpoint", &endpoint],
        ["-otlp-interval", "1s"],
        ["-otlp-ca-cert", authority],
        ["-otlp-cert", certificate],
        ["-otlp-key", key],
    ];
    let mut cluster = ProcessCluster::start(1, &Formation::Join, flags.as_flattened());
    let address = cluster.address(0).to_owned();
    let log_has = |cluster: &ProcessCluster, expected: [usize; 4]| {
        let log = cluster.log_text(0);
        let said = [
            "does not answer",
            "answers again",
            "does not take traces",
            "takes traces again",
        ];
        let said = said.map(|what| {
            log.matches(&format!("the OpenTelemetry collector {what}"))
                .count()
        });
        (said == expected)
            .then_some(())
            .ok_or(format!("{said:?} in {log}"))
    };
    cluster.wait("it to be missed", |it| log_has(it, [1, 0, 0, 0]));
    write(&address, "CREATE TABLE t(v)", TRACES[0], true);
    collector.start("metrics", Some(&files));
    cluster.wait("it to refuse traces", |it| log_has(it, [1, 1, 1, 0]));
    let lost = cluster.client().get(&address, "/metrics").unwrap().body;
    assert!(!lost.contains("wallaby_spans_lost_total 0\n"), "{lost}");
    collector.stop();
    cluster.wait("it to be missed again", |it| log_has(it, [2, 1, 1, 0]));
    write(&address, "INSERT INTO t VALUES(1)", TRACES[1], true);
    collector.start("traces,metrics", Some(&files));
    cluster.wait("what it has missed", |_| {
        let spans = collector.spans(&json!(TRACES[1]));
        (!spans.is_empty())
            .then_some(())
            .ok_or(format!("{spans:?}"))
    });
    cluster.wait("it to work", |it| log_has(it, [2, 2, 1, 1]));
    assert_eq!(
        collector.spans(&json!(TRACES[0])),
        Vec::<Value>::new(),
        "it was refused"
    );
    let process = collector.process.as_ref().unwrap();
    kill_process(Pid::from_child(process), Signal::STOP).unwrap();
    for _ in 0..5 {
        write(&address, "INSERT INTO t VALUES(2)", TRACES[1], true);
    }
    assert!(cluster.stop(0).success());
}

const TRACES: [&str; 2] = [
    "0af7651916cd43dd8448eb211c80319c",
    "4bf92f3577b34da6a3ce929d0e0e4736",
];
const UNSAMPLED: &str = "80e1afed08e019fc1110464cfa66635c";
/// The span that the clients make their calls in.
const PARENT: &str = "b7ad6b7169203331";
