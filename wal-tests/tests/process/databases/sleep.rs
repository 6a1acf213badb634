//! Idle databases sleep, and requests wake them.

use std::io::{BufRead, BufReader};
use std::time::Duration;

use serde_json::{Value, json};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::databases::{api, at, client, is_open, query, replica_dir, wait_asleep};
use wal_tests::hrana::Stream;
use wal_tests::process;
use wal_tests::seed::{Random, seed};

use super::tenants::{add, assert_rows, insert, restart, start};
use super::tenants::{wait_at_rest, wait_replicated, wait_stored, wait_voters};

/// Counts the threads that belong to replicas. Those of pools come and go.
fn replica_threads(cluster: &ProcessCluster) -> usize {
    let tasks = std::fs::read_dir(format!("/proc/{}/task", cluster.process_id(0))).unwrap();
    let names = tasks.filter_map(|it| std::fs::read_to_string(it.ok()?.path().join("comm")).ok());
    let owned = ["writer", "log writer", "recorder"];
    names.filter(|name| owned.contains(&name.trim())).count()
}

#[test]
fn sleeping_database_holds_nothing_and_status_does_not_wake_it() {
    let mut cluster = start(1);
    let first = add(&cluster, "first");
    wait_asleep(&mut cluster, &first);
    let threads = replica_threads(&cluster);
    assert!(threads > 0);
    for record in ["a", "b", "c", "d"].map(|name| add(&cluster, name)) {
        wait_asleep(&mut cluster, &record);
    }
    cluster.wait("the threads to end", |cluster| {
        let left = replica_threads(cluster);
        (left <= threads).then_some(()).ok_or(left.to_string())
    });

    // Waking creates files, which shows even if the database is asleep again.
    let dir = replica_dir(&cluster, 0, &first);
    let modified = || dir.metadata().unwrap().modified().unwrap();
    let before = modified();
    assert!(cluster.stop(0).success());
    restart(&mut cluster, &[0]);
    let address = cluster.address(0);
    for path in ["", "/first"] {
        let _ = api(address, "GET", path, &Value::Null).expect_json();
    }
    for path in ["/status", "/metrics", "/nodes", "/readyz"] {
        assert_eq!(client().get(address, path).unwrap().status, 200);
    }
    let status = process::run(&["status", "-to", address]);
    assert!(!status.stdout.is_empty(), "{status:?}");
    assert_eq!(modified(), before);
    assert_rows(&cluster, 0, "first", &["first"]);
    assert_ne!(modified(), before);
}

#[test]
fn database_wakes_without_any_one_node() {
    let mut cluster = start(3);
    let (record, mut rows) = (add(&cluster, "acme"), vec!["acme"]);
    wait_replicated(&mut cluster, &["acme"]);
    for (down, row) in ["one", "two", "three"].into_iter().enumerate() {
        wait_asleep(&mut cluster, &record);
        cluster.kill(down);
        // After the first round, this is the node that has missed the last write.
        insert(&cluster, (down + 2) % 3, "acme", row);
        rows.push(row);
        assert_rows(&cluster, (down + 1) % 3, "acme", &rows);
        wait_asleep(&mut cluster, &record);
        restart(&mut cluster, &[down]);
    }
    cluster.assert_healthy_logs();
}

#[test]
fn returning_node_catches_up_unasked() {
    let mut cluster = start(3);
    let record = add(&cluster, "acme");
    wait_replicated(&mut cluster, &["acme"]);
    // In the second round, the lag must be remembered on disk.
    for (value, killed) in [("first", &[2][..]), ("second", &[2, 1, 0])] {
        // A node that is killed before it has removed its mark would wake the group by itself.
        wait_at_rest(&mut cluster, std::slice::from_ref(&record));
        cluster.kill(killed[0]);
        let identity_file = replica_dir(&cluster, 2, &record).join("identity");
        let identity = std::fs::read(&identity_file).unwrap();
        insert(&cluster, 0, "acme", value);
        wait_asleep(&mut cluster, &record);
        killed[1..].iter().for_each(|&node| cluster.kill(node));
        restart(&mut cluster, killed);
        wait_stored(&mut cluster, 2, &record, value);
        // If the lag were forgotten, the replica would be taken for an old copy, and replaced.
        assert_eq!(std::fs::read(&identity_file).unwrap(), identity);
    }
    wait_asleep(&mut cluster, &record);
}

/// Writes to and reads from each database at once, through random nodes. Nothing may fail.
fn use_concurrently(cluster: &ProcessCluster, names: &[&str], rounds: u64, pause_ms_max: u64) {
    let mut random = Random::new(seed());
    std::thread::scope(|scope| {
        for name in names {
            let mut random = random.fork();
            scope.spawn(move || {
                let mut next_node = || {
                    std::thread::sleep(Duration::from_millis(random.number_below(pause_ms_max)));
                    random.below(cluster.size())
                };
                for round in 0..rounds {
                    insert(cluster, next_node(), name, name);
                    let sql = "SELECT v, count(*) FROM t GROUP BY v";
                    let rows = query(cluster.address(next_node()), name, sql);
                    assert_eq!(rows, json!([[name, round + 2]]));
                }
            });
        }
    });
    cluster.assert_healthy_logs();
}

#[test]
fn requests_that_race_with_sleep_succeed() {
    let mut cluster = ProcessCluster::start(4, &Formation::Expect, &["-database-sleep-after=5ms"]);
    wait_voters(&mut cluster, 4);
    let names = ["a", "b"];
    let records = names.map(|name| add(&cluster, name));
    use_concurrently(&cluster, &names, 20, 250);
    for record in &records {
        wait_asleep(&mut cluster, record);
    }
}

#[test]
fn more_databases_than_may_be_open_all_serve() {
    let flags = ["-database-max-open=2", "-database-sleep-after=1h"];
    let mut cluster = ProcessCluster::start(3, &Formation::Expect, &flags);
    wait_voters(&mut cluster, 3);
    let names = ["a", "b", "c", "d", "e"];
    let records = names.map(|name| add(&cluster, name));
    use_concurrently(&cluster, &names, 3, 50);
    for node in 0..3 {
        cluster.wait("the limit to hold", |cluster| {
            let open = records.iter().filter(|it| is_open(cluster, node, it));
            let open = open.count();
            (open <= 2).then_some(()).ok_or(format!("{open} are open"))
        });
    }
}

#[test]
fn nodes_that_wake_different_databases_do_not_wait_for_each_other() {
    let flags = ["-database-max-open=1", "-database-sleep-after=200ms"];
    let mut cluster = ProcessCluster::start(3, &Formation::Expect, &flags);
    wait_voters(&mut cluster, 3);
    let names = ["a", "b", "c"];
    let records = names.map(|name| add(&cluster, name));
    let rows = ["one", "two", "three"];
    for row in rows {
        for record in &records {
            wait_asleep(&mut cluster, record);
        }
        std::thread::scope(|scope| {
            for (node, name) in names.into_iter().enumerate() {
                let cluster = &cluster;
                scope.spawn(move || insert(cluster, node, name, row));
            }
        });
    }
    for name in names {
        assert_rows(&cluster, 0, name, &[&[name], &rows[..]].concat());
    }
}

#[test]
fn transactions_and_feeds_keep_a_database_awake() {
    let mut cluster = start(3);
    let records = ["writing", "reading", "feed", "idle"].map(|name| add(&cluster, name));
    let [writing, reading, feed] =
        ["writing", "reading", "feed"].map(|name| at(cluster.address(1), name));
    let (mut writer, mut reader) = (Stream::new(), Stream::new());
    let begin = ["BEGIN", "INSERT INTO t VALUES('held')"];
    for sql in begin {
        writer.execute(&writing, sql).unwrap();
    }
    for sql in ["BEGIN TRANSACTION READONLY", "SELECT * FROM t"] {
        reader.execute(&reading, sql).unwrap();
    }
    insert(&cluster, 0, "reading", "unseen");
    let enabled = client().post(&feed, "/db/changes/enable", "application/json", b"");
    let _ = enabled.unwrap().expect_json();
    let follow = ureq::get(format!("http://{feed}/db/changes?from=start&follow")).config();
    let follow = follow.timeout_global(Some(Duration::from_secs(120)));
    let events = BufReader::new(follow.build().call().unwrap().into_body().into_reader());

    // The idle database is the clock.
    for _ in 0..2 {
        insert(&cluster, 0, "idle", "tick");
        wait_asleep(&mut cluster, &records[3]);
    }
    writer.execute(&writing, "COMMIT").unwrap();
    let count = reader.execute(&reading, "SELECT count(*) FROM t").unwrap();
    assert_eq!(count.integer(), 1);
    reader.execute(&reading, "COMMIT").unwrap();
    insert(&cluster, 2, "feed", "awaited");
    assert!(events.lines().any(|it| it.unwrap().contains("awaited")));
    for record in &records {
        wait_asleep(&mut cluster, record);
    }
    assert_rows(&cluster, 0, "writing", &["writing", "held"]);
}
