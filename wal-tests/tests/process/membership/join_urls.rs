//! The forms of `--join`, and nodes that cannot join.

use std::io::Write as _;
use std::net::TcpListener;

use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::ports;
use wal_tests::subprocess::with_private_network;

use crate::membership::{add, members, remove, set, take};

#[test]
fn targets_without_a_port_use_the_default_ports() {
    with_private_network(|| {
        // Not 127.0.0.1, where a developer may be running a node.
        let host = "127.0.39.7";
        if TcpListener::bind((host, 4001)).is_err() {
            let _ = writeln!(std::io::stderr(), "skipped: {host}:4001 is not available");
            return;
        }
        let mut cluster = ProcessCluster::prepare(3, &Formation::Join, &[]);
        set(&mut cluster, 0, "-http-addr", &format!("{host}:4001"));
        set(&mut cluster, 0, "-raft-addr", &format!("{host}:4002"));
        cluster.start_node(0);
        for (node, target) in [(1, format!("http://{host}/")), (2, host.to_owned())] {
            set(&mut cluster, node, "-join", &target);
            add(&mut cluster, node, &["-join-attempts", "20"]);
            cluster.start_node(node);
            cluster.wait_ready(node);
        }
        assert_eq!(members(cluster.address(2)).unwrap().len(), 3);
    });
}

#[test]
fn one_reachable_url_is_enough_to_join_and_to_rejoin() {
    let mut cluster = ProcessCluster::prepare(2, &Formation::Join, &[]);
    let dead = ports::reserve(1)[0];
    let targets = format!("http://127.0.0.1:{dead},http://{}", cluster.address(0));
    set(&mut cluster, 1, "-join", &targets);
    cluster.start_all(&Formation::Join);
    cluster.wait("the removal", |cluster| {
        let (status, body) = remove(cluster, 0, r#"{"id":"node2"}"#);
        (status == 200).then_some(()).ok_or(body)
    });
    cluster.stop(1);
    cluster.start_node(1);
    cluster.wait_ready(1);
    assert_eq!(members(cluster.address(0)).unwrap().len(), 2);
}

#[test]
fn unusable_url_ends_the_node_with_the_reason() {
    let mut cluster = ProcessCluster::prepare(2, &Formation::Join, &[]);
    cluster.start_node(0);
    cluster.wait_ready(0);
    let url = format!("http://{}", cluster.address(0));
    // As with two containers that both advertise the default address.
    let taken = cluster.flag(0, "-raft-addr").to_owned();
    add(
        &mut cluster,
        1,
        &["-join-attempts=1", "-raft-adv-addr", &taken],
    );
    for (target, reason) in [
        ("https://127.0.39.8", "https://127.0.39.8:443"),
        (url.as_str(), "set --raft-adv-addr on both"),
    ] {
        set(&mut cluster, 1, "-join", target);
        cluster.start_node(1);
        assert_eq!(cluster.wait_end(1).code(), Some(1));
        let log = cluster.log_text(1);
        assert!(log.lines().last().unwrap().contains(reason), "{log}");
    }
}

#[test]
fn node_that_cannot_join_fails_the_liveness_probe() {
    let flags = ["-join-attempts", "15", "-join-interval", "200ms"];
    let mut cluster = ProcessCluster::prepare(3, &Formation::Join, &flags);
    for node in 0..2 {
        cluster.start_node(node);
        cluster.wait_ready(node);
    }
    cluster.wait_log(0, "node joined the cluster");
    cluster.kill(0);
    cluster.kill(1);
    cluster.start_node(0);
    let wait_probe = |cluster: &mut ProcessCluster, node, expected| {
        cluster.wait("the liveness probe", |cluster| {
            let response = cluster
                .client()
                .get(cluster.address(node), "/readyz?noleader");
            let response = response.map_err(|error| error.to_string())?;
            (response.status == expected)
                .then_some(())
                .ok_or(response.body)
        });
    };
    wait_probe(&mut cluster, 0, 200);
    cluster.start_node(2);
    wait_probe(&mut cluster, 2, 503);
    wait_probe(&mut cluster, 0, 200);
    // The node has a cluster id by now, but is not a member. It must still use its URL.
    cluster.kill(2);
    take(&mut cluster, 2, "-join");
    let url = format!("http://{}", cluster.address(0));
    add(&mut cluster, 2, &["-join", &url]);
    cluster.start_node(2);
    cluster.start_node(1);
    cluster.wait_ready(2);
    wait_probe(&mut cluster, 2, 200);
}

#[test]
fn node_serves_http_while_it_retries_a_url() {
    let mut cluster = ProcessCluster::prepare(2, &Formation::Join, &[]);
    let targets = format!("http://nonsense,http://{}", cluster.address(0));
    set(&mut cluster, 1, "-join", &targets);
    add(
        &mut cluster,
        1,
        &["-join-attempts=100", "-join-interval=1s"],
    );
    cluster.start_node(1);
    cluster.wait_log(1, "cannot query the join target");
    for (path, status) in [("/readyz?noleader", 200), ("/readyz", 503)] {
        let response = cluster.client().get(cluster.address(1), path).unwrap();
        assert_eq!(response.status, status, "{path}: {}", response.body);
    }
    cluster.start_node(0);
    cluster.wait_ready(1);
    assert_eq!(members(cluster.address(0)).unwrap().len(), 2);
}
