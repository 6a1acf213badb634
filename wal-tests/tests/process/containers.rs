//! Three nodes with exactly the flags of the Docker Compose file form a cluster, each in its own
//! network namespace. Host names are replaced by IP addresses.
//!
//! This test requires root and is skipped otherwise.

use serde_json::Value;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::network::{Switched, addresses_at};
use wal_tests::seed::seed;

/// The command line of one container.
struct Container {
    /// The host name that the other containers use.
    name: String,
    arguments: Vec<String>,
}

/// Starts the nodes, then writes to and restarts each in turn.
fn start(containers: &[Container]) {
    let Some(switched) = Switched::open_if_possible(containers.len(), seed()) else {
        return;
    };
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
        names.push(("/data", data));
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
    let status = wal_tests::process::run(&["status", "-host", cluster.address(0)]);
    let status = String::from_utf8_lossy(&status.stdout);
    assert!(status.contains("could start empty"), "{status}");
    cluster.assert_healthy_logs();
}

#[test]
fn compose_services_form_a_cluster() {
    let file = include_str!("../../../tools/packaging/container/compose.yml");
    let file: Value = yaml_serde::from_str(file).unwrap();
    let services = file["services"].as_object().unwrap();
    let container = |(name, service): (&String, &Value)| {
        let words = service["command"].as_str().unwrap().split_whitespace();
        Container {
            name: name.clone(),
            arguments: words.map(str::to_owned).collect(),
        }
    };
    let nodes = services.iter().filter(|(name, _)| *name != "haproxy");
    let containers: Vec<Container> = nodes.map(container).collect();
    assert_eq!(containers.len(), 3);
    for container in &containers {
        let variable = format!("WALLABY_{}", container.name.to_uppercase());
        let backend = services["haproxy"]["environment"][&variable].as_str();
        let flag = format!("--http-adv-addr {} ", backend.unwrap());
        assert!(container.arguments.join(" ").contains(&flag), "{variable}");
    }
    start(&containers);
}
