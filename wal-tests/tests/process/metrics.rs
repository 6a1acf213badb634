//! What Prometheus is told, and what it makes of it with the rules that we publish.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rusqlite::Connection;
use serde_json::{Value, json};
use wal_tests::client::Client;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::installed::{NO_PROXIES, Setup};
use wal_tests::ports;

use super::disk_full::Disk;

/// The value of the first line that begins so.
fn value(metrics: &str, name: &str) -> f64 {
    let line = metrics.lines().find(|line| line.starts_with(name));
    let line = line.unwrap_or_else(|| panic!("no {name} in\n{metrics}"));
    line.rsplit_once(' ').unwrap().1.parse().unwrap()
}

#[test]
fn metrics_agree_with_the_counters_and_the_members() {
    let mut cluster = ProcessCluster::start(3, &Formation::Join, &[]);
    let leader = cluster.wait_leader();
    let address = cluster.address(leader).to_owned();
    let client = cluster.client().clone();
    let _ = client
        .execute_sql(&address, "CREATE TABLE t(v)")
        .expect_success();
    for _ in 0..5 {
        let _ = client
            .execute_sql(&address, "INSERT INTO t VALUES(1)")
            .expect_success();
    }
    let _ = cluster.wait_converged();
    cluster.wait("the leader to hear that all are equal", |_| {
        let metrics = client.get(&address, "/metrics").unwrap().body;
        let equal = "wallaby_member_equal{member=\"node";
        let equal = metrics
            .lines()
            .filter(|line| line.starts_with(equal) && line.ends_with(" 1"));
        (equal.count() == 3).then_some(()).ok_or(metrics)
    });
    let metrics = client.get(&address, "/metrics").unwrap().body;
    assert!(metrics.ends_with("# EOF\n"), "{metrics}");
    let joins = client.json(&address, "/debug/vars").unwrap()["store"]["num_joins"].clone();
    assert_eq!(
        json!(value(&metrics, "wallaby_store_joins_total ")),
        json!(joins.as_f64())
    );
    assert!(value(&metrics, "wallaby_group_requests_sum ") >= 6.0);
    let answered =
        "wallaby_http_request_duration_seconds_count{route=\"/db/execute\",status=\"200\"}";
    assert!(value(&metrics, answered) >= 6.0);
    for (name, expected) in [("is_leader", 1.0), ("has_leader", 1.0)] {
        assert_eq!(value(&metrics, &format!("wallaby_raft_{name} ")), expected);
    }
    assert!(value(&metrics, "wallaby_commit_duration_seconds_count ") >= 6.0);
    assert!(value(&metrics, "wallaby_process_resident_memory_bytes ") > 1e6);
}

/// A Prometheus that scrapes a cluster and judges the published rules, with shorter times.
struct Prometheus {
    process: Child,
    address: String,
}

impl Prometheus {
    fn start(dir: &Path, targets: &[String]) -> Self {
        let published = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tools/packaging/prometheus");
        let read = |name: &str| std::fs::read_to_string(published.join(name)).unwrap();
        let mut rules = read("alerts.yml");
        for time in ["30s", "1m", "2m", "10m"] {
            rules = rules.replace(&format!("for: {time}\n"), &format!("for: {FOR}\n"));
        }
        assert_eq!(
            rules.matches(FOR).count(),
            rules.matches("for: ").count(),
            "{rules}"
        );
        let config = read("prometheus.yml").replace(": 15s", ": 1s").replace(
            "[\"localhost:4001\", \"localhost:4003\", \"localhost:4005\"]",
            &json!(targets).to_string(),
        );
        assert!(config.contains(&targets[0]), "{config}");
        std::fs::write(dir.join("alerts.yml"), rules).unwrap();
        std::fs::write(dir.join("prometheus.yml"), config).unwrap();
        let address = format!("127.0.0.1:{}", ports::reserve(1)[0]);
        let process = Command::new("prometheus")
            .arg(format!(
                "--config.file={}",
                dir.join("prometheus.yml").display()
            ))
            .arg(format!(
                "--storage.tsdb.path={}",
                dir.join("data").display()
            ))
            .arg(format!("--web.listen-address={address}"))
            .envs(NO_PROXIES)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        Self { process, address }
    }

    /// The names of the alerts that fire, each followed by its check and member if it has them.
    fn firing(&self) -> Result<BTreeSet<String>, String> {
        let client = Client::new(Duration::from_secs(5));
        let answer = client.json(&self.address, "/api/v1/alerts")?;
        let alerts = answer["data"]["alerts"].as_array().cloned();
        let fires = |alert: &Value| alert["state"] == "firing";
        let name = |alert: &Value| {
            let labels = ["alertname", "check", "member"].map(|it| alert["labels"][it].as_str());
            labels.into_iter().flatten().collect::<Vec<_>>().join(" ")
        };
        Ok(alerts
            .unwrap_or_default()
            .iter()
            .filter(|alert| fires(alert))
            .map(name)
            .collect())
    }

    /// Whether it has scraped all nodes.
    fn sees(&self, nodes: usize) -> Result<(), String> {
        let client = Client::new(Duration::from_secs(5));
        let answer = client.json(&self.address, "/api/v1/query?query=sum(up)")?;
        let up = &answer["data"]["result"][0]["value"][1];
        (up.as_str() == Some(&nodes.to_string()))
            .then_some(())
            .ok_or(answer.to_string())
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        drop(self.process.kill());
        drop(self.process.wait());
    }
}

/// In place of minutes.
const FOR: &str = "8s";

#[test]
fn the_right_alert_fires_and_none_while_a_healthy_cluster_is_restarted() {
    let setup = Setup::new("prometheus");
    if !setup.has(&[&["prometheus", "--version"]]) {
        return;
    }
    let flags = ["-raft-snap-wal-size", "65536", "-log-segment", "1048576"];
    let mut cluster = ProcessCluster::prepare(3, &Formation::Join, &flags);
    let Some(disk) = Disk::mount(cluster.data_dir(2), 48 << 20) else {
        return;
    };
    for node in 0..3 {
        cluster.start_node(node);
        cluster.wait_ready(node);
    }
    let _ = cluster
        .client()
        .execute_sql(cluster.address(0), "CREATE TABLE t(v)")
        .expect_success();
    let prometheus = Prometheus::start(&setup.path(""), &cluster.addresses());
    cluster.wait("Prometheus to see the nodes", |_| prometheus.sees(3));
    for node in 0..3 {
        assert!(cluster.stop(node).success());
        cluster.start_node(node);
        cluster.wait_ready(node);
    }
    cluster.wait("Prometheus to see them again", |_| prometheus.sees(3));
    assert_eq!(
        prometheus.firing(),
        Ok(BTreeSet::new()),
        "after a healthy restart"
    );

    let fires = |cluster: &mut ProcessCluster, alert: &str| {
        cluster.wait(alert, |_| {
            let firing = prometheus.firing()?;
            firing
                .contains(alert)
                .then_some(())
                .ok_or(format!("{firing:?}"))
        });
    };
    let reader = Connection::open(cluster.data_dir(0).join("db.sqlite")).unwrap();
    reader.execute_batch("BEGIN; SELECT * FROM t;").unwrap();
    let insert = "INSERT INTO t VALUES(randomblob(50000))";
    for _ in 0..20 {
        let _ = cluster
            .client()
            .execute_sql(cluster.address(0), insert)
            .expect_success();
    }
    fires(&mut cluster, "WallabyHealthWarning checkpoint node1");
    drop(reader);
    cluster.wait("the small disk to be short", |cluster| {
        drop(cluster.client().execute_sql(cluster.address(0), insert));
        let status = cluster
            .client()
            .json(cluster.address(2), "/status?key=wallaby.shortage")?;
        status.is_string().then_some(()).ok_or(status.to_string())
    });
    fires(&mut cluster, "WallabyHealthCritical disk_space node3");
    cluster.kill(1);
    fires(&mut cluster, "WallabyNodeDown");
    cluster.kill(0);
    cluster.kill(2);
    fires(&mut cluster, "WallabyClusterDown");
    drop(disk);
}
