//! Read consistency on any node: linearizable reads are never stale, and a read waits for the
//! minimum index that the client requests.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use serde_json::{Value, json};
use wal_tests::client::{Client, Outcome};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::counter::Counter;
use wal_tests::seed::{Random, seed};
use wal_tests::stalling_disk::{Calls, Stall};

const READ: &str = "SELECT n FROM counter";

fn counted_cluster(nodes: usize) -> ProcessCluster {
    counted(ProcessCluster::start(nodes, &Formation::Expect, &[]))
}

/// Starts three voters and one non-voter, which is the last node.
fn counted_cluster_with_replica() -> ProcessCluster {
    let mut cluster = ProcessCluster::prepare(4, &Formation::Join, &[]);
    let flag = "-raft-non-voter".to_owned();
    cluster.arguments(3).insert(0, flag);
    cluster.start_all(&Formation::Join);
    counted(cluster)
}

fn counted(cluster: ProcessCluster) -> ProcessCluster {
    Counter::create(&cluster);
    cluster
}

/// Reads through one node until stopped. Each result must include every write that was acknowledged
/// before the read began.
fn watch(counter: &Arc<Counter>, address: &str, endpoint: &'static str) -> Reader {
    let (counter, address) = (Arc::clone(counter), address.to_owned());
    std::thread::spawn(move || {
        let client = Client::new(Duration::from_secs(2));
        while !counter.stop.load(Ordering::Relaxed) {
            let floor = counter.acknowledged.load(Ordering::SeqCst);
            let Outcome::Completed(response) = client.write(&address, endpoint, &json!([READ]))
            else {
                std::thread::sleep(Duration::from_millis(20));
                continue;
            };
            let found = response.rows(0)[0][0].as_i64().unwrap();
            if found < floor {
                return Err(format!("{endpoint}: {found} after {floor}"));
            }
            counter.checked.fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    })
}

type Reader = JoinHandle<Result<(), String>>;

const QUERY: &str = "/db/query?level=linearizable";
const REQUEST: &str = "/db/request?level=linearizable";

#[test]
fn linearizable_follower_reads_see_all_writes() {
    let mut random = Random::new(seed());
    let mut cluster = counted_cluster_with_replica();
    let leader = cluster.wait_leader();
    let counter = Arc::new(Counter::default());
    let followers = [(leader + 1) % 3, (leader + 2) % 3, 3];
    // Writes enter at only two nodes, so the other followers see them only through replication.
    let writers = [leader, followers[0]].map(|node| cluster.address(node).to_owned());
    let writer = counter.raise(writers.to_vec(), random.fork());
    let readers: Vec<Reader> = followers
        .into_iter()
        .flat_map(|node| [(node, QUERY), (node, REQUEST)])
        .map(|(node, endpoint)| watch(&counter, cluster.address(node), endpoint))
        .collect();
    cluster.wait("a thousand reads among a hundred writes", |_| {
        let found = (
            counter.checked.load(Ordering::Relaxed),
            counter.acknowledged.load(Ordering::Relaxed),
        );
        let enough = found.0 >= 1000 && found.1 >= 100;
        enough.then_some(()).ok_or_else(|| format!("{found:?}"))
    });
    counter.stop.store(true, Ordering::Relaxed);
    writer.join().unwrap();
    for reader in readers {
        assert_eq!(reader.join().unwrap(), Ok(()));
    }
    let store_counter = |node: usize, name: &str| {
        let vars = cluster.client().json(cluster.address(node), "/debug/vars");
        vars.unwrap()["store"][name].as_u64().unwrap()
    };
    for follower in followers {
        assert!(
            store_counter(follower, "read_index_questions") > 0,
            "the follower never requested a read index"
        );
        let statements = "/debug/vars?key=proxy";
        let vars = cluster.client().json(cluster.address(follower), statements);
        let forwarded = vars.unwrap()["proxy"]["remote_queries"].clone();
        assert_eq!(forwarded, 0, "the follower forwarded a read");
    }
    assert!(store_counter(leader, "read_index_rounds") > 0);
    cluster.assert_healthy_logs();
}

#[test]
fn linearizable_reads_are_never_stale_across_pauses() {
    let mut random = Random::new(seed());
    let mut cluster = counted_cluster(3);
    let counter = Arc::new(Counter::default());
    let writer = counter.raise(cluster.addresses(), random.fork());
    let readers: Vec<Reader> = (0..3)
        .flat_map(|node| [(node, QUERY), (node, REQUEST), (node, QUERY)])
        .map(|(node, endpoint)| watch(&counter, cluster.address(node), endpoint))
        .collect();
    for _ in 0..pauses() {
        // Pauses range from less than a request's latency to more than a lease.
        let node = random.below(3);
        cluster.pause(node);
        std::thread::sleep(Duration::from_millis(1 << random.below(11)));
        cluster.resume(node);
        std::thread::sleep(Duration::from_millis(random.below(100) as u64));
    }
    let goal = counter.checked.load(Ordering::Relaxed) + 100;
    cluster.wait("the reads to resume", |_| {
        let found = counter.checked.load(Ordering::Relaxed);
        (found >= goal)
            .then_some(())
            .ok_or_else(|| format!("{found} of {goal}"))
    });
    counter.stop.store(true, Ordering::Relaxed);
    writer.join().unwrap();
    for reader in readers {
        assert_eq!(reader.join().unwrap(), Ok(()));
    }
    cluster.wait_all_ready();
    let _ = cluster.assert_identical();
    cluster.assert_healthy_logs();
}

fn pauses() -> usize {
    std::env::var("WAL_ROUNDS").map_or(30, |rounds| rounds.parse().unwrap())
}

/// A slow query that returns the counter's value from when the query began.
const SLOW_READ: &str = "WITH RECURSIVE c(i) AS \
    (VALUES((SELECT n FROM counter) * 0) UNION ALL SELECT i + 1 FROM c WHERE i < 300000) \
    SELECT n, (SELECT max(i) FROM c) FROM counter";

#[test]
fn paused_leader_sends_at_most_one_stale_weak_read() {
    let mut cluster = counted_cluster(3);
    // A response still goes out if the process was paused between the final lease check and the
    // send. Only linearizable reads prevent that, so one stale result is tolerated. Without the
    // check, almost every reader would get a stale result in every round.
    let sent_late = Arc::new(AtomicUsize::new(0));
    for round in 1..=3 {
        let old = cluster.wait_leader();
        // `floor` rises with each leader change. Any weak read that completes later must return at
        // least that value.
        let (floor, stop) = (
            Arc::new(AtomicI64::new(0)),
            Arc::new(AtomicBool::new(false)),
        );
        let responses = Arc::new(AtomicUsize::new(0));
        let readers: Vec<Reader> = (0..4)
            .map(|_| {
                let (floor, stop) = (Arc::clone(&floor), Arc::clone(&stop));
                let (responses, sent_late) = (Arc::clone(&responses), Arc::clone(&sent_late));
                let address = cluster.address(old).to_owned();
                std::thread::spawn(move || {
                    let client = Client::new(Duration::from_secs(30));
                    while !stop.load(Ordering::SeqCst) {
                        let Ok(rows) = client.query(&address, "weak", SLOW_READ) else {
                            continue;
                        };
                        let (found, floor) = (rows[0][0].as_i64(), floor.load(Ordering::SeqCst));
                        let is_old = found < Some(floor);
                        if is_old && sent_late.fetch_add(1, Ordering::SeqCst) > 0 {
                            return Err(format!("{found:?} when {floor} was acknowledged"));
                        }
                        responses.fetch_add(1, Ordering::SeqCst);
                    }
                    Ok(())
                })
            })
            .collect();
        let more = |cluster: &mut ProcessCluster| {
            let goal = responses.load(Ordering::SeqCst) + 8;
            cluster.wait("weak reads", |_| {
                let found = responses.load(Ordering::SeqCst);
                (found >= goal)
                    .then_some(())
                    .ok_or_else(|| format!("{found}"))
            });
        };
        more(&mut cluster);
        cluster.pause(old);
        let new = cluster.wait_leader_other_than(old);
        // Every response sent before the pause has arrived by now.
        let raise = json!([["UPDATE counter SET n = ?", round]]);
        let _ = cluster
            .client()
            .execute(cluster.address(new), &raise)
            .expect_success();
        floor.store(round, Ordering::SeqCst);
        cluster.resume(old);
        more(&mut cluster);
        stop.store(true, Ordering::SeqCst);
        for reader in readers {
            assert_eq!(reader.join().unwrap(), Ok(()), "round {round}");
        }
        cluster.wait_ready(old);
    }
    cluster.assert_healthy_logs();
}

/// A leader whose machine was suspended still trusts its lease, so a current read cannot rely on it.
#[test]
fn read_without_a_level_needs_a_quorum_and_is_current() {
    let mut cluster = counted_cluster_with_replica();
    let leader = cluster.wait_leader();
    let rounds = |cluster: &ProcessCluster| {
        let vars = cluster
            .client()
            .json(cluster.address(leader), "/debug/vars");
        vars.unwrap()["store"]["read_index_rounds"]
            .as_u64()
            .unwrap()
    };
    let paths = [
        "/db/query",
        "/db/request",
        "/db/query?freshness=1h",
        "/db/query?level=auto",
    ];
    let mut value = 0;
    for node in [leader, (leader + 1) % 3, 3] {
        // On a read replica, `auto` asks for local data.
        for path in &paths[..if node == 3 { 3 } else { 4 }] {
            value += 1;
            let raise = json!([["UPDATE counter SET n = ?", value]]);
            let _ = cluster
                .client()
                .execute(cluster.address(leader), &raise)
                .expect_success();
            let before = rounds(&cluster);
            let read = cluster
                .client()
                .write(cluster.address(node), path, &json!([READ]));
            assert_eq!(read.expect_success().rows(0), [[value]], "{path} on {node}");
            assert!(rounds(&cluster) > before, "{path} on {node}");
        }
    }
}

#[test]
fn lagging_node_passes_a_read_without_a_level_to_the_leader() {
    let mut cluster = ProcessCluster::prepare(3, &Formation::Expect, &[]);
    if !cluster.use_stalling_disks() {
        return println!("skipped: stalling a disk needs seccomp notifications");
    }
    cluster.start_all(&Formation::Expect);
    let mut cluster = counted(cluster);
    let leader = cluster.wait_leader();
    let slow = (leader + 1) % 3;
    cluster.wait_converged();
    cluster.disk(slow).set(Some(Stall {
        calls: Calls::Writes,
        path: cluster.data_dir(slow).join("db.sqlite-wal"),
        delay: None,
    }));
    let client = cluster.client();
    let raised = client.execute_sql(cluster.address(leader), "UPDATE counter SET n = 7");
    let _ = raised.expect_success();
    for path in ["/db/query?timeout=2s", "/db/request?timeout=2s"] {
        let read = client.write(cluster.address(slow), path, &json!([READ]));
        assert_eq!(read.expect_success().rows(0), [[7]], "{path}");
    }
    cluster.disk(slow).set(None);
}

#[test]
fn resumed_node_is_ready_only_after_catching_up() {
    let mut cluster = counted_cluster(3);
    let leader = cluster.wait_leader();
    let away = (leader + 1) % 3;
    for round in 1..=5 {
        cluster.pause(away);
        // Too much data to replicate before the first readiness check.
        for sql in [
            "CREATE TABLE IF NOT EXISTS large(v)",
            "INSERT INTO large VALUES(randomblob(4194304))",
            "UPDATE counter SET n = n + 1",
        ] {
            let response = cluster.client().execute_sql(cluster.address(leader), sql);
            let _ = response.expect_success();
        }
        cluster.resume(away);
        cluster.wait_ready(away);
        let address = cluster.address(away);
        let read = cluster
            .client()
            .write(address, "/db/query?level=none", &json!([READ]));
        assert_eq!(read.expect_success().rows(0)[0][0], json!(round));
    }
}

#[test]
fn minimum_index_is_validated_and_awaited() {
    let mut cluster = counted_cluster(2);
    let follower = 1 - cluster.wait_leader();
    let address = cluster.address(follower);
    let read = |query: &str, header: Option<&str>| {
        let agent: ureq::Agent = ureq::Agent::config_builder()
            .http_status_as_error(false)
            .build()
            .into();
        let mut request = agent.get(format!("http://{address}/db/query?q=SELECT%201&{query}"));
        if let Some(index) = header {
            request = request.header("X-Wallaby-Raft-Index", index);
        }
        let mut response = request.call().unwrap();
        let body = response.body_mut().read_to_string().unwrap();
        (response.status().as_u16(), body)
    };
    let write = cluster
        .client()
        .execute_sql(address, "INSERT INTO counter VALUES(1)");
    let index = write.expect_success().raft_index.unwrap();
    let (reached, beyond) = (index.to_string(), (index + 100_000).to_string());
    for flag in [
        "raft_index",
        "raft_index=",
        "raft_index=true",
        "raft_index=false",
    ] {
        assert_eq!(read(flag, None).0, 200, "{flag} is only a flag");
    }
    for level in ["none", "weak", "linearizable", "strong", "auto"] {
        // Reads of a reachable index use the default timeout, to allow for a busy machine.
        let (default_timeout, level) = (
            format!("level={level}"),
            format!("level={level}&timeout=100ms"),
        );
        let by_parameter =
            |level: &str, index: &str| read(&format!("{level}&raft_index={index}"), None);
        let by_header = |level: &str, index: &str| read(level, Some(index));
        assert_eq!(by_parameter(&default_timeout, &reached).0, 200, "{level}");
        assert_eq!(by_header(&default_timeout, &reached).0, 200, "{level}");
        let late = [by_parameter(&level, &beyond), by_header(&level, &beyond)];
        for (status, body) in late {
            assert_eq!(status, 504, "{level}: {body}");
            let body: Value = serde_json::from_str(&body).unwrap();
            let error = body["error"].as_str().unwrap();
            assert!(
                error.contains("this node has applied the log up to index"),
                "{error}"
            );
        }
    }
    let both = read(
        &format!("level=none&timeout=100ms&raft_index={reached}"),
        Some(&beyond),
    );
    assert_eq!(both.0, 504, "the higher of the two indexes must apply");
    for (wrong, (status, body)) in [
        ("raft_index", read("raft_index=x", None)),
        ("raft_index", read("raft_index=-1", None)),
        ("X-Wallaby-Raft-Index", read("", Some("soon"))),
        ("X-Wallaby-Raft-Index", read("", Some(""))),
    ] {
        assert_eq!(status, 400, "{body}");
        assert!(
            body.starts_with(&format!("{wrong} is not a log index; ")),
            "{body}"
        );
    }
    cluster.assert_healthy_logs();
}
