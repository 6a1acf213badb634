//! Users and tokens whose `libsql_level` is `weak`.

use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::databases::{create, holders, record, token};
use wal_tests::hrana::Stream;
use wal_tests::links::Rule;
use wal_tests::partition::prepare_behind_proxies;
use wal_tests::process::binary;
use wal_tests::seed::seed;
use wal_tests::stalling_disk::{Calls, Stall};

use super::{start, step};
use crate::security::users::{UsersFile, user};

const CREATE: &str = "CREATE TABLE t AS SELECT 0 AS n";
const RAISE: &str = "UPDATE t SET n = n + 1 RETURNING n";
const READ: &str = "SELECT n FROM t";
/// The reads per check. A node's own work may cause a quorum round too, but not this many.
const READS: u64 = 20;

/// Anonymous clients are weak, `ann` has this level, and `bob` has none.
fn users(level: &str) -> Value {
    let anonymous = json!({"username": "*", "perms": ["all"], "libsql_level": "weak"});
    let mut ann = user("ann", &[]);
    ann["libsql_level"] = json!(level);
    json!([anonymous, ann, user("bob", &[])])
}

fn login(name: &str) -> Stream {
    Stream::new().with_token(&format!("{name}:{name}-secret"))
}

#[track_caller]
fn number(stream: &mut Stream, address: &str, sql: &str) -> i64 {
    stream.execute(address, sql).unwrap().integer()
}

/// Whether each call of `read` costs a quorum round on one of `nodes`.
fn asks_quorum<T>(nodes: &[String], mut read: impl FnMut() -> T) -> bool {
    let rounds = |address: &String| {
        let vars = wal_tests::databases::client().json(address, "/debug/vars");
        vars.unwrap()["store"]["read_index_rounds"]
            .as_u64()
            .unwrap()
    };
    let before: u64 = nodes.iter().map(rounds).sum();
    (0..READS).for_each(|_| drop(read()));
    nodes.iter().map(rounds).sum::<u64>() - before >= READS
}

#[test]
fn only_reads_of_weak_users_skip_the_quorum() {
    let file = UsersFile::new(&users("weak"));
    let mut cluster = start(3, &["-auth", file.text()]);
    let (nodes, mut ann) = (cluster.addresses(), login("ann"));
    ann.execute(&nodes[0], CREATE).unwrap();
    let describe = json!({"type": "describe", "sql": READ});
    for node in &nodes {
        assert!(!asks_quorum(&nodes, || number(
            &mut Stream::new(),
            node,
            READ
        )));
        assert!(asks_quorum(&nodes, || number(
            &mut login("bob"),
            node,
            READ
        )));
        assert!(!asks_quorum(&nodes, || {
            assert_eq!(number(&mut ann, node, READ), 0);
            assert_eq!(ann.cursor(node, &[step(READ)]).unwrap()[1]["type"], "row");
            ann.request(node, &describe).unwrap()
        }));
        for (begin, expected) in [("BEGIN READONLY", false), ("BEGIN", true)] {
            let transaction = || [begin, READ, "COMMIT"].map(|it| ann.execute(node, it).unwrap());
            assert_eq!(asks_quorum(&nodes, transaction), expected, "{begin}");
        }
    }
    file.replace(&users("linearizable").to_string());
    cluster.wait("the open session to become linearizable", |_| {
        let asks = asks_quorum(&nodes, || number(&mut ann, &nodes[1], READ));
        asks.then_some(()).ok_or_else(|| "still weak".to_owned())
    });
}

#[test]
fn level_of_a_request_overrides_that_of_the_credentials() {
    let file = UsersFile::new(&users("weak"));
    let cluster = start(2, &["-auth", file.text()]);
    let body = json!({"requests": [{"type": "execute", "stmt": {"sql": "SELECT 1"}}]}).to_string();
    let (client, nodes) = (wal_tests::databases::client(), cluster.addresses());
    for (level, expected) in [("none", false), ("linearizable", true), ("strong", true)] {
        let path = format!("/v2/pipeline?level={level}");
        let read = || {
            let response = client.post(&nodes[0], &path, "application/json", body.as_bytes());
            assert_eq!(response.unwrap().status, 200, "{level}");
        };
        assert_eq!(asks_quorum(&nodes, read), expected, "{level}");
    }
}

#[test]
fn token_of_each_request_sets_the_level_on_any_node() {
    let file = UsersFile::new(&users("weak"));
    let cluster = start(4, &["-auth", file.text()]);
    let admin = cluster.address(0);
    create(admin, "a");
    let line = format!("token create a -libsql-level weak -host {admin}");
    let issued = Command::new(binary())
        .args(line.split(' '))
        .output()
        .unwrap();
    assert!(issued.status.success(), "{issued:?}");
    let (weak, plain) = (String::from_utf8(issued.stdout).unwrap(), token(admin, "a"));
    let mut stream = Stream::new().with_token(&plain);
    stream.execute(admin, CREATE).unwrap();
    assert_eq!(holders(&record(admin, "a")).len(), 3);
    for node in &cluster.addresses() {
        for (token, expected) in [(weak.trim(), false), (&plain, true)] {
            stream = Stream::new().with_token(token);
            let written = number(&mut stream, admin, RAISE);
            let read = || assert_eq!(number(&mut stream, node, READ), written);
            assert_eq!(asks_quorum(&cluster.addresses(), read), expected);
        }
    }
}

#[test]
fn isolated_node_serves_no_stale_read() {
    let file = UsersFile::new(&users("weak"));
    let (mut cluster, links) =
        prepare_behind_proxies(3, &Formation::Expect, &["-auth", file.text()], seed());
    cluster.start_all(&Formation::Expect);
    let (nodes, mut ann) = (cluster.addresses(), login("ann"));
    ann.execute(&nodes[0], CREATE).unwrap();
    // First the leader, then a follower.
    for offset in [0, 1] {
        let isolated = (cluster.wait_leader() + offset) % 3;
        number(&mut ann, &nodes[isolated], READ);
        links.set_around(isolated, Rule::Cut);
        let leader = cluster.wait_leader_other_than(isolated);
        let written = number(&mut ann, &nodes[leader], RAISE);
        for sql in [READ, "BEGIN READONLY"] {
            let impatient = ann.clone().with_timeout(Duration::from_millis(300));
            let mut impatient = impatient.with_client_timeout(Duration::from_secs(60));
            let error = impatient.execute(&nodes[isolated], sql).unwrap_err();
            assert_eq!(error.code(), Some("SQLITE_BUSY"), "{error:?}");
        }
        links.set_all(Rule::Open);
        assert_eq!(number(&mut ann, &nodes[isolated], READ), written);
    }
}

#[test]
fn slow_node_shows_what_another_node_has_shown() {
    let file = UsersFile::new(&users("weak"));
    let mut cluster = ProcessCluster::prepare(3, &Formation::Expect, &["-auth", file.text()]);
    if !cluster.use_stalling_disks() {
        return println!("skipped: stalling a disk needs seccomp notifications");
    }
    cluster.start_all(&Formation::Expect);
    let (nodes, mut ann) = (cluster.addresses(), login("ann"));
    ann.execute(&nodes[0], CREATE).unwrap();
    let leader = cluster.wait_leader();
    let fast = &nodes[(leader + 2) % 3];
    for (value, slow) in [(1, leader), (2, (leader + 1) % 3)] {
        cluster.disk(slow).set(Some(Stall {
            calls: Calls::Writes,
            path: cluster.data_dir(slow).join("db.sqlite-wal"),
            delay: Some(Duration::from_millis(500)),
        }));
        std::thread::scope(|scope| {
            scope.spawn(|| number(&mut login("bob"), fast, RAISE));
            cluster.wait("the write to be visible", |_| {
                let found = number(&mut ann, fast, READ);
                (found == value)
                    .then_some(())
                    .ok_or_else(|| found.to_string())
            });
            assert_eq!(number(&mut ann, &nodes[slow], READ), value);
        });
        cluster.disk(slow).set(None);
    }
}
