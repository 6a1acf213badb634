//! The webhook over long periods, on a simulated clock.

use std::thread::sleep;
use std::time::Duration;

use wal_tests::in_process::{InProcessCluster, WAIT_TIMEOUT};
use wal_tests::subprocess::simulated;
use wal_tests::webhook::{Mode, Receiver};
use wallaby_host::HostConfig;
use wallaby_http::encoding::duration;
use wallaby_ops::{Webhook, WebhookOptions};
use wallaby_runtime::health::checks::{Check, Problem, Severity};
use wallaby_runtime::requests::changes::Retention;

/// Enough for an election. Waiting for one by polling would cost more CPU time.
const FAILOVER: Duration = Duration::from_secs(6);
/// Enough for the health check to report a delay.
const REPORTED: Duration = Duration::from_secs(36);

/// Rare heartbeats make simulated time cheap. Only the backlog keeps the log from being purged.
fn tune(options: &mut HostConfig) {
    options.database.heartbeat = Some(Duration::from_millis(300));
    options.database.election = Some(Duration::from_secs(1));
    options.database.changes.has_webhook = true;
    options.database.changes.retention = Retention::Bytes(0);
    options.database.log_segment_bytes = 1 << 20;
    options.database.log_tail_bytes = 0;
    options.database.log_catch_up_bytes = 0;
    options.database.checkpoint_entries = 8;
}

/// Starts the webhook of a node with the default settings. It runs until the node is killed.
fn start_webhook(cluster: &InProcessCluster, node: usize, receiver: &Receiver) {
    let url = format!("http://{}/", receiver.address());
    let options = WebhookOptions::parse(&url, duration::parse).unwrap();
    drop(cluster.at(node, |node| async move {
        let _webhook = Webhook::start(&node, options);
        std::future::pending::<()>().await;
    }));
}

fn insert(cluster: &InProcessCluster, id: u64) {
    let insert = format!("INSERT INTO t VALUES({id}, randomblob(20000))");
    let create = "CREATE TABLE IF NOT EXISTS t(id INTEGER PRIMARY KEY, v)";
    cluster.commit(cluster.wait_leader(), &[create, &insert]);
}

/// The `cdc_delivery` problem of a node.
fn problem(cluster: &InProcessCluster, node: usize) -> Option<Problem> {
    let name = cluster.status(node).name;
    let mut findings = cluster.node(node).monitor().health().findings.into_iter();
    let found =
        findings.find(|it| it.check.name() == Check::ChangeDelivery.name() && it.node == name);
    found.map(|finding| finding.problem)
}

/// The receiver is down, then too slow, then failing, each for `WAL_OUTAGE_SECONDS`. Writes continue,
/// and the leader is killed in the middle of each outage.
#[test]
#[ignore = "long: cargo test-all"]
fn receiver_outages_miss_nothing() {
    simulated(|| {
        let seconds = std::env::var("WAL_OUTAGE_SECONDS").map_or(30, |it| it.parse().unwrap());
        let (outage, mut id) = (Duration::from_secs(seconds), 0);
        let receiver = Receiver::start(Mode::Up, None);
        let mut cluster = InProcessCluster::start(3, 0, tune);
        (0..3).for_each(|node| start_webhook(&cluster, node, &receiver));
        for (mode, cause) in [
            (Mode::Down, "cannot connect"),
            (Mode::Slow(Duration::from_secs(60)), "no response within 5s"),
            (Mode::Failing, "status 500"),
        ] {
            receiver.set(mode);
            let delivered = receiver.rowids();
            for step in 0..30 {
                id += 1;
                insert(&cluster, id);
                if step == 15 {
                    let leader = cluster.wait_leader();
                    cluster.kill(leader);
                    cluster.start_node(leader);
                    start_webhook(&cluster, leader, &receiver);
                    sleep(FAILOVER);
                }
                sleep(outage / 30);
            }
            assert_eq!(receiver.rowids(), delivered);
            let reported = problem(&cluster, cluster.wait_leader()).unwrap();
            assert!(reported.cause.contains(cause), "{reported:?}");
            assert!(seconds < 900 || reported.severity == Severity::Critical);
            receiver.set(Mode::Up);
            sleep(Duration::from_secs(12));
            assert_eq!(receiver.rowids(), Vec::from_iter(1..=id));
            (0..3).for_each(|node| assert_eq!(problem(&cluster, node), None));
        }
        assert!(
            receiver
                .messages()
                .iter()
                .all(|it| it.get("reset").is_none())
        );
    });
}

#[test]
fn idle_cluster_writes_and_sends_nothing() {
    simulated(|| {
        let receiver = Receiver::start(Mode::Up, None);
        let cluster = InProcessCluster::start(3, 0, tune);
        (0..3).for_each(|node| start_webhook(&cluster, node, &receiver));
        (1..=25).for_each(|id| insert(&cluster, id));
        sleep(Duration::from_secs(5));
        let leader = cluster.wait_leader();
        let index = cluster.status(leader).last_log_index;
        sleep(REPORTED);
        assert_eq!(cluster.status(leader).last_log_index, index);
        (0..3).for_each(|node| assert_eq!(problem(&cluster, node), None));
        // Everything is acknowledged, so the next leader repeats nothing.
        cluster.cut_off(leader);
        sleep(FAILOVER);
        cluster.wait_leader_other_than(leader);
        sleep(Duration::from_secs(2));
        let requests = receiver.requests().into_iter();
        let sizes = requests.map(|(_, body)| body["payload"].as_array().unwrap().len());
        let sizes: Vec<usize> = sizes.collect();
        assert_eq!(sizes.iter().sum::<usize>(), 25, "{sizes:?}");
        assert!(sizes.iter().all(|&size| size <= 10), "{sizes:?}");
    });
}

#[test]
fn leader_without_webhook_is_reported_and_misses_nothing() {
    simulated(|| {
        let receiver = Receiver::start(Mode::Up, None);
        let mut cluster = InProcessCluster::start(3, 0, tune);
        let leader = cluster.wait_leader();
        let followers = [(leader + 1) % 3, (leader + 2) % 3];
        for node in followers {
            start_webhook(&cluster, node, &receiver);
        }
        (1..=2).for_each(|id| insert(&cluster, id));
        sleep(REPORTED);
        assert!(receiver.requests().is_empty(), "a follower has delivered");
        let cause = problem(&cluster, followers[0]).unwrap().cause;
        assert!(cause.contains("has delivered no changes"), "{cause}");
        cluster.kill(leader);
        sleep(FAILOVER);
        cluster.wait_leader();
        sleep(Duration::from_secs(5));
        assert_eq!(receiver.rowids(), [1, 2]);
        assert_eq!(followers.map(|node| problem(&cluster, node)), [None, None]);
    });
}

#[test]
fn receiver_gets_a_reset_for_writes_while_capture_was_disabled() {
    simulated(|| {
        let receiver = Receiver::start(Mode::Up, None);
        let mut cluster = InProcessCluster::start(1, 0, tune);
        for (id, has_webhook) in [(1, true), (2, false), (3, true)] {
            cluster.kill(0);
            cluster.options(0).database.changes.has_webhook = has_webhook;
            cluster.start_node(0);
            cluster.wait_ready();
            if has_webhook {
                start_webhook(&cluster, 0, &receiver);
            } else {
                let disabling = cluster.at(0, |node| async move {
                    node.admin().set_capture(false, WAIT_TIMEOUT, None).await
                });
                cluster.join(disabling).unwrap();
            }
            insert(&cluster, id);
            sleep(Duration::from_secs(5));
        }
        assert_eq!(receiver.rowids(), [1, 3]);
        assert_eq!(receiver.messages()[1]["reset"], "gap");
        assert_eq!(problem(&cluster, 0).unwrap().severity, Severity::Critical);
    });
}

#[test]
fn lag_behind_a_slow_receiver_is_reported() {
    simulated(|| {
        let receiver = Receiver::start(Mode::Slow(Duration::from_secs(4)), None);
        let cluster = InProcessCluster::start(1, 0, tune);
        start_webhook(&cluster, 0, &receiver);
        (1..=150).for_each(|id| insert(&cluster, id));
        sleep(Duration::from_secs(45));
        let cause = problem(&cluster, 0).unwrap().cause;
        assert!(cause.contains("behind the database"), "{cause}");
        sleep(Duration::from_secs(30));
        assert_eq!(receiver.rowids(), Vec::from_iter(1..=150));
        assert_eq!(problem(&cluster, 0), None);
    });
}

#[test]
fn oversized_batches_are_split_and_an_oversized_commit_is_named() {
    simulated(|| {
        // Each ordinary message has 27 KB.
        let receiver = Receiver::start(Mode::Limited(100_000), None);
        let cluster = InProcessCluster::start(1, 0, tune);
        (1..=12).for_each(|id| insert(&cluster, id));
        // This one is spooled, together with the messages before it in its batch.
        cluster.commit(0, &["INSERT INTO t VALUES(13, randomblob(1800000))"]);
        (14..=20).for_each(|id| insert(&cluster, id));
        start_webhook(&cluster, 0, &receiver);
        sleep(Duration::from_secs(5));
        assert_eq!(receiver.rowids(), Vec::from_iter(1..=12));
        let reported = problem(&cluster, 0).unwrap();
        assert_eq!(reported.severity, Severity::Critical);

        receiver.set(Mode::Limited(2_500_000));
        sleep(Duration::from_secs(5));
        assert_eq!(receiver.rowids(), Vec::from_iter(1..=20));
        assert_eq!(problem(&cluster, 0), None);
        let requests = receiver.requests();
        let counts = requests
            .iter()
            .map(|(_, body)| body["payload"].as_array().unwrap().len());
        assert_eq!(counts.sum::<usize>(), 20, "a message was repeated");
        let sizes = requests
            .iter()
            .map(|(head, _)| head.headers["content-length"].to_str());
        let largest = sizes
            .map(|it| it.unwrap().parse::<u64>().unwrap())
            .max()
            .unwrap();
        let index = &receiver.messages()[12]["index"];
        for part in [format!("index {index} "), format!("{largest} bytes")] {
            assert!(reported.cause.contains(&part), "{part}: {reported:?}");
        }
    });
}
