//! Tests of the Docker Compose and Kubernetes manifests. Three nodes with exactly the published
//! flags form a cluster, each in its own network namespace. Host names are replaced by IP
//! addresses.
//!
//! These tests require root and are skipped otherwise.

use std::path::Path;

use serde_json::Value;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::network::{Switched, addresses_at};
use wal_tests::process;
use wal_tests::scratch;
use wal_tests::seed::seed;

/// The command line of one container.
struct Container {
    /// The host name that the other containers use.
    name: String,
    arguments: Vec<String>,
}

/// Returns the YAML documents of a published manifest.
fn published(name: &str) -> Vec<Value> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tools/packaging/container");
    let text = std::fs::read_to_string(folder.join(name)).unwrap();
    let documents = text.split("\n---\n");
    documents
        .map(|document| yaml_serde::from_str(document).unwrap())
        .collect()
}

/// Starts the nodes, then writes to and restarts each in turn.
fn start(containers: &[Container]) {
    let Some(switched) = Switched::open_if_possible(containers.len(), seed()) else {
        return;
    };
    let dir = scratch::on_disk();
    let key = dir.path().join("cluster.key").display().to_string();
    let archive = format!("file://{}", dir.path().join("archive").display());
    let made = process::run(&["keygen", &key]);
    assert!(made.status.success(), "{made:?}");
    let mut cluster = ProcessCluster::prepare(containers.len(), &Formation::Discovery, &[]);
    for (node, container) in containers.iter().enumerate() {
        let (http, raft) = addresses_at(switched.address(node));
        let namespace = switched.namespace(node);
        cluster.move_to_namespace(node, &namespace, &http.to_string(), &raft.to_string());
        let data = cluster.data_dir(node).display().to_string();
        let others = containers.iter().enumerate();
        let mut names: Vec<(&str, String)> = others
            .map(|(other, container)| (&*container.name, switched.address(other).to_string()))
            .collect();
        // Substitute paths last, because they may contain the host names.
        names.extend([("/etc/wallaby/cluster.key", key.clone()), ("/data", data)]);
        names.push(("$(ARCHIVE)", archive.clone()));
        let here = |argument: &String| {
            let replace = |text: String, (name, here): &(&str, String)| text.replace(name, here);
            names.iter().fold(argument.clone(), replace)
        };
        *cluster.arguments(node) = container.arguments.iter().map(here).collect();
    }
    cluster.start_all(&Formation::Discovery);
    let statements = [
        "CREATE TABLE t(v)",
        "INSERT INTO t VALUES(1)",
        "DELETE FROM t",
    ];
    for (node, sql) in statements.into_iter().enumerate() {
        let address = cluster.address(node).to_owned();
        let _ = cluster.client().execute_sql(&address, sql).expect_success();
        assert!(cluster.stop(node).success());
        cluster.start_node(node);
        cluster.wait_all_ready();
    }
    let _ = cluster.assert_identical();
    if cluster
        .arguments(0)
        .contains(&format!("-auto-restore={archive}"))
    {
        cluster.wait("a snapshot", |_| {
            let output = process::run(&["archive", "snapshot", &archive]);
            output
                .status
                .success()
                .then_some(())
                .ok_or(format!("{output:?}"))
        });
        for node in 0..cluster.size() {
            cluster.kill(node);
            std::fs::remove_dir_all(cluster.data_dir(node)).unwrap();
        }
        cluster.start_all(&Formation::Discovery);
        let rows = cluster
            .client()
            .query(cluster.address(0), "none", "SELECT * FROM t");
        assert_eq!(rows, Ok(Vec::new()));
    }
    cluster.assert_healthy_logs();
}

#[test]
fn compose_services_form_a_cluster() {
    let file = published("compose.yml").remove(0);
    let services = file["services"].as_object().unwrap();
    let container = |(name, service): (&String, &Value)| {
        let words = service["command"].as_str().unwrap().split_whitespace();
        Container {
            name: name.clone(),
            arguments: words.map(str::to_owned).collect(),
        }
    };
    let containers: Vec<Container> = services.iter().map(container).collect();
    assert_eq!(containers.len(), 3);
    start(&containers);
}

#[test]
fn kubernetes_pods_form_a_cluster() {
    let documents = published("kubernetes.yml");
    let find = |kind: &str, name: &str| {
        let is_it = |it: &&Value| it["kind"] == kind && it["metadata"]["name"] == name;
        let found = documents.iter().find(is_it);
        found.unwrap_or_else(|| panic!("no {kind} {name}"))["spec"].clone()
    };
    let set = find("StatefulSet", "wallaby");
    let headless = set["serviceName"].as_str().unwrap();
    assert_eq!(find("Service", headless)["publishNotReadyAddresses"], true);
    let budget = find("PodDisruptionBudget", "wallaby");
    assert_eq!(budget["selector"], set["selector"]);
    let pod = &set["template"]["spec"];
    assert_eq!(
        pod["securityContext"]["fsGroup"],
        pod["securityContext"]["runAsGroup"]
    );
    let given = pod["containers"][0]["args"].as_array().unwrap();
    let container = |number: u64| {
        let name = format!("wallaby-{number}");
        let arguments = given.iter().map(|argument| argument.as_str().unwrap());
        Container {
            arguments: arguments.map(|it| it.replace("$(NAME)", &name)).collect(),
            name: format!("{name}.{headless}"),
        }
    };
    let replicas = set["replicas"].as_u64().unwrap();
    start(&(0..replicas).map(container).collect::<Vec<_>>());
}
