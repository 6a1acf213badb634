//! Requests to a node that has no replica of their database.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;

use serde_json::{Value, json};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::databases::{api, at, client, create, execute, holders, query, record, wait_asleep};

use crate::security::raw::{connect, exchange, post, send};

const ENDLESS: &str =
    "WITH RECURSIVE c(x) AS (SELECT 1 UNION ALL SELECT x FROM c) SELECT count(*) FROM c";

/// Starts a cluster with the database `a` on all nodes but one, whose address is returned.
fn start(replicas: usize, flags: &[&str]) -> (ProcessCluster, Vec<usize>, String) {
    let count = format!("-database-replicas={replicas}");
    let flags = [flags, &[&count]].concat();
    let cluster = ProcessCluster::start(replicas + 1, &Formation::Join, &flags);
    create(cluster.address(0), "a");
    let holders = holders(&record(cluster.address(0), "a"));
    let other = (0..=replicas).find(|node| !holders.contains(node)).unwrap();
    let address = cluster.address(other).to_owned();
    execute(&address, "a", "CREATE TABLE t(x)");
    (cluster, holders, address)
}

/// Sends a request without waiting for its response.
fn begin(address: &str, line: &str, header: &str, body: &str) -> BufReader<TcpStream> {
    let (mut stream, length) = (connect(address), body.len());
    let head = format!("Host: {address}\r\nConnection: close\r\nContent-Length: {length}");
    write!(stream, "{line} HTTP/1.1\r\n{head}\r\n{header}\r\n{body}").unwrap();
    BufReader::new(stream)
}

#[track_caller]
fn read_until(response: &mut BufReader<TcpStream>, text: &str) {
    let mut read = String::new();
    while !read.contains(text) {
        let is_open = response.read_line(&mut read).unwrap() > 0;
        assert!(is_open && read.len() < 4096, "no {text:?} in {read}");
    }
}

fn wait_active(cluster: &mut ProcessCluster, address: &str, count: usize) {
    cluster.wait("the number of active requests", |_| {
        let list = client().json(&at(address, "a"), "/statements")?;
        let is_reached = list["statements"].as_array().unwrap().len() == count;
        is_reached.then_some(()).ok_or_else(|| list.to_string())
    });
}

#[test]
fn bodies_stream_in_both_directions() {
    let (mut cluster, _, address) = start(1, &["-database-sleep-after=300ms"]);
    execute(&address, "a", "INSERT INTO t VALUES(randomblob(3000000))");
    let file = client().download(&at(&address, "a"), "/db/backup").unwrap();
    execute(&address, "a", "DELETE FROM t");
    let loaded = exchange(
        connect(&address),
        &address,
        "POST /d/a/db/load",
        &[],
        &file.bytes,
    );
    assert_eq!(loaded.unwrap().status, 200);
    assert_eq!(
        query(&address, "a", "SELECT length(x) FROM t"),
        json!([[3_000_000]])
    );
    let usage = api(&address, "GET", "/a/usage", &Value::Null).expect_json();
    assert_eq!(
        usage["database"]["usage"]["storage_bytes"],
        file.bytes.len()
    );

    assert_eq!(
        post(&address, "/d/a/db/changes/enable", &[], "").status,
        200
    );
    let mut feed = begin(&address, "GET /d/a/db/changes?from=now&follow", "", "");
    read_until(&mut feed, "heartbeat");
    // Without the feed, `a` would fall asleep before `b`.
    create(&address, "b");
    execute(&address, "b", "CREATE TABLE t(x)");
    wait_asleep(&mut cluster, &record(&address, "b"));
    execute(&address, "a", "INSERT INTO t VALUES('followed')");
    read_until(&mut feed, "followed");
    drop(feed);
    wait_asleep(&mut cluster, &record(&address, "a"));
}

#[test]
fn disconnect_cancels_and_frozen_node_leaves_outcome_unknown() {
    let (mut cluster, holders, address) = start(1, &[]);
    let sql = format!("INSERT INTO t {ENDLESS}");
    let (line, body) = ("POST /d/a/db/execute?timeout=10m", json!([sql]).to_string());
    let abandoned = begin(&address, line, "", &body);
    wait_active(&mut cluster, &address, 1);
    drop(abandoned);
    wait_active(&mut cluster, &address, 0);

    let large = "GET /d/a/db/query?q=SELECT+zeroblob(20000000)";
    let mut download = begin(&address, large, "", "");
    read_until(&mut download, "chunked");
    let mut plain = begin(&address, line, "", &body);
    let mut keyed = begin(&address, line, "Idempotency-Key: k\r\n", &body);
    let body = json!({"stmt": {"sql": ENDLESS}}).to_string();
    let mut libsql = begin(&address, "POST /d/a/v1/execute", "", &body);
    wait_active(&mut cluster, &address, 3);
    cluster.pause(holders[0]);
    read_until(&mut plain, "HTTP/1.1 409");
    read_until(&mut keyed, "HTTP/1.1 504");
    read_until(&mut libsql, "OUTCOME_UNKNOWN");
    // The stalled response was not buffered, and does not look complete.
    let mut rest = Vec::new();
    let _ = download.read_to_end(&mut rest);
    assert!(rest.len() < 4 << 20 && !rest.ends_with(b"\r\n0\r\n\r\n"));
    let body = r#"["INSERT INTO t VALUES(1)"]"#;
    assert_eq!(
        post(&address, "/d/a/db/execute?timeout=1s", &[], body).status,
        503
    );
    cluster.resume(holders[0]);
    let rows = cluster.wait("the node to serve again", |_| {
        client().query(&at(&address, "a"), "linearizable", "SELECT * FROM t")
    });
    assert!(rows.is_empty());
}

#[test]
fn redirects_keep_the_database_and_reads_try_another_node() {
    let (mut cluster, holders, address) = start(2, &[]);
    let path = "/db/query?redirect&q=SELECT+1";
    let leader = cluster.wait("a redirect", |cluster| {
        let leads = |(from, to): &(usize, usize)| {
            let line = format!("GET {path}");
            let response = send(cluster.address(*from), &line, &["x-namespace: a"]);
            let url = format!("http://{}/d/a{path}", cluster.address(*to));
            response.header("location") == Some(&url)
        };
        let pairs = [(holders[0], holders[1]), (holders[1], holders[0])];
        Ok(pairs.into_iter().find(leads).ok_or("no redirect")?.1)
    });
    let instances = api(&address, "GET", "/a/instances", &Value::Null).expect_json();
    assert_eq!(instances["instances"].as_array().unwrap().len(), 2);
    cluster.kill(leader);
    let rows = client().query(&at(&address, "a"), "none", "SELECT 7");
    assert_eq!(json!(rows.unwrap()), json!([[7]]));
}

#[test]
fn one_database_cannot_take_all_tunnels() {
    let (_cluster, holder, address) = start(1, &["-http-max-connections=32"]);
    let is_neighbour = |name: &&str| {
        create(&address, name);
        holders(&record(&address, name)) == holder
    };
    let neighbour = ["b", "c", "d", "e"].into_iter().find(is_neighbour).unwrap();
    assert_eq!(
        post(&address, "/d/a/db/changes/enable", &[], "").status,
        200
    );
    let follow = |expected| {
        let mut feed = begin(&address, "GET /d/a/db/changes?from=now&follow", "", "");
        read_until(&mut feed, expected);
        feed
    };
    let _feeds = ["heartbeat"; 8].map(follow);
    follow("HTTP/1.1 503");
    assert_eq!(query(&address, neighbour, "SELECT 7"), json!([[7]]));
}
