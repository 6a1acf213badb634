//! Nodes with the flags of the container image, and of the Docker Compose file.
//!
//! The latter form a cluster, each in its own network namespace, with IP addresses in place of host
//! names. That test requires root and is skipped otherwise.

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
    let ports = services.values().filter_map(|it| it["ports"].as_array());
    for port in ports.flatten() {
        assert!(port.as_str().unwrap().starts_with("127.0.0.1:"), "{port}");
    }
    start(&containers);
}

/// A node with the default command of the image, on a port and a volume of the test.
fn from_image() -> ProcessCluster {
    let file = include_str!("../../../tools/packaging/container/Containerfile");
    let line = file.lines().find_map(|line| line.strip_prefix("CMD "));
    let mut cluster = ProcessCluster::prepare(1, &Formation::Join, &[]);
    let (_, port) = cluster.address(0).rsplit_once(':').unwrap();
    let line = line.unwrap().replace("4001", port);
    let line = line.replace("/data", cluster.data_dir(0).to_str().unwrap());
    let mut arguments: Vec<String> = serde_json::from_str(&line).unwrap();
    arguments.insert(0, format!("-raft-addr={}", cluster.flag(0, "-raft-addr")));
    *cluster.arguments(0) = arguments;
    cluster
}

#[test]
fn image_generates_a_password_once() {
    let mut cluster = from_image();
    std::fs::create_dir_all(cluster.data_dir(0).join("lost+found")).unwrap();
    let login = cluster.data_dir(0).join("admin.toml").display().to_string();
    for _ in 0..2 {
        cluster.start_node(0);
        cluster.wait_ready(0);
        let log = cluster.log_text(0);
        let (_, rest) = log.split_once("with the password ").unwrap();
        let (password, _) = rest.split_once(';').unwrap();
        assert_eq!(log.matches(password).count(), 1, "{log}");
        let shell = |flags: &[&str]| {
            let words = ["shell", "-host", cluster.address(0), "SELECT 1"];
            wal_tests::process::run(&[&words, flags].concat())
        };
        assert!(!shell(&[]).status.success());
        for flags in [["-user", &format!("admin:{password}")], ["-config", &login]] {
            let output = shell(&flags);
            assert_eq!(output.stdout, b"1\n", "{output:?}");
        }
        cluster.stop(0);
    }
}

#[test]
fn image_neither_opens_nor_locks_a_volume_without_users() {
    let mut cluster = from_image();
    cluster.arguments(0).insert(0, "-auth=off".to_owned());
    cluster.start_node(0);
    cluster.wait_ready(0);
    cluster.stop(0);
    cluster.arguments(0).remove(0);
    cluster.start_node(0);
    assert_eq!(cluster.wait_end(0).code(), Some(1));
    assert!(cluster.log_text(0).contains("or `--auth off`"));
    assert!(!cluster.data_dir(0).join("users.json").exists());
}
