//! What one database may take: its size, its disk space while asleep, and its share of a node.

use std::io::Write as _;
use std::net::TcpStream;
use std::thread;

use serde_json::{Value, json};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::databases::{api, at, client, execute, overhead_bytes, query};
use wal_tests::databases::{replica_dir, wait_asleep};
use wal_tests::hrana::Stream;

use super::tenants::{
    add, assert_rows, insert, restart, start, wait_replicated, wait_rows, wait_stored,
};

const GROW: &str = "INSERT INTO t VALUES(randomblob(300000))";

fn set_limit(address: &str, bytes: u64) {
    let limit = json!({ "size_limit": bytes });
    let _ = api(address, "PATCH", "/full/configuration", &limit).expect_json();
}

#[test]
fn size_limit_stops_only_growth() {
    let mut cluster = start(1);
    let [record, _] = ["full", "other"].map(|name| add(&cluster, name));
    set_limit(cluster.address(0), 100_000);
    wait_asleep(&mut cluster, &record);
    let address = &cluster.address(0).to_owned();
    let full = at(address, "full");
    let assert_full = |path: &str, content_type, body: &[u8]| {
        let response = client().post(&full, path, content_type, body).unwrap();
        assert!(response.body.contains("size limit of"), "{response:?}");
    };
    let grow =
        |sql: Value| assert_full("/db/execute", "application/json", sql.to_string().as_ref());
    let _ = client().execute_sql(&full, "PRAGMA max_page_count=1000000");
    // These share batches.
    thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| grow(json!([GROW])));
            scope.spawn(|| execute(address, "full", "INSERT INTO t VALUES('full')"));
        }
    });
    grow(json!([format!("VACUUM; {GROW}")]));
    for statements in [&[GROW][..], &["BEGIN", GROW, "COMMIT"]] {
        let mut stream = Stream::new();
        let error = statements
            .iter()
            .find_map(|it| stream.execute(&full, it).err());
        assert_eq!(error.unwrap().code(), Some("SQLITE_FULL"));
    }
    assert_full("/db/load", "text/plain", GROW.as_bytes());
    execute(address, "other", GROW);
    let file = client().download(&at(address, "other"), "/db/backup");
    assert_full("/db/load", "application/octet-stream", &file.unwrap().bytes);
    assert_rows(&cluster, 0, "full", &["full"; 9]);

    set_limit(address, 1);
    wait_asleep(&mut cluster, &record);
    execute(address, "full", "DELETE FROM t");
    set_limit(address, 1_000_000);
    wait_asleep(&mut cluster, &record);
    execute(address, "full", GROW);
    let lengths = query(address, "full", "SELECT length(v) FROM t");
    assert_eq!(lengths, json!([[300_000]]));
    cluster.assert_healthy_logs();
}

#[test]
fn sleeping_replica_is_small_and_serves_a_lagging_one() {
    let mut cluster = start(3);
    let record = add(&cluster, "acme");
    wait_replicated(&mut cluster, &["acme"]);
    wait_asleep(&mut cluster, &record);
    cluster.kill(2);
    for _ in 0..4 {
        execute(cluster.address(0), "acme", GROW);
    }
    execute(cluster.address(0), "acme", "DELETE FROM t");
    insert(&cluster, 0, "acme", "compacted");
    let wait_small = |cluster: &mut ProcessCluster, node| {
        cluster.wait("a small directory", |cluster| {
            let dir = replica_dir(cluster, node, &record);
            let bytes = overhead_bytes(&dir);
            let is_small = bytes <= 256 << 10 && !dir.join("db.sqlite-shm").exists();
            is_small.then_some(()).ok_or(format!("{bytes} bytes"))
        });
    };
    // The tail of the log remains for as long as a member is missing.
    for node in [0, 1] {
        let dir = replica_dir(&cluster, node, &record);
        cluster.wait("the replica to sleep with its tail", |_| {
            let bytes = overhead_bytes(&dir);
            let has_tail = bytes > 1 << 20 && !dir.join("db.sqlite-shm").exists();
            has_tail.then_some(()).ok_or(format!("{bytes} bytes"))
        });
    }
    restart(&mut cluster, &[2]);
    wait_stored(&mut cluster, 2, &record, "compacted");
    (0..3).for_each(|node| wait_small(&mut cluster, node));

    // Waking saves no checkpoint record, so this recovery starts from the mark of a clean close.
    insert(&cluster, 2, "acme", "crashed");
    (0..3).for_each(|node| cluster.kill(node));
    restart(&mut cluster, &[0, 1, 2]);
    for node in 0..3 {
        wait_rows(&mut cluster, node, "acme", &["compacted", "crashed"]);
    }
    cluster.assert_healthy_logs();
}

#[test]
fn overloaded_database_leaves_another_serving() {
    let mut cluster = ProcessCluster::start(1, &Formation::Expect, &["-memory-limit=128MiB"]);
    let _ = ["greedy", "modest"].map(|name| add(&cluster, name));
    let address = &cluster.address(0).to_owned();
    let keyed = |name, key: u32, sql: &str| {
        let (to, key) = (at(address, name), key.to_string());
        let headers = [("Idempotency-Key", key.as_str())];
        let response = client().send("POST", &to, "/db/request", &headers, &json!([sql]));
        response.unwrap().status
    };
    assert_eq!(keyed("modest", 0, "INSERT INTO t VALUES('before')"), 200);
    let long_reply = "UPDATE t SET v = v RETURNING hex(zeroblob(1900))";
    assert!((0..500).any(|key| keyed("greedy", key, long_reply) == 503));

    // More endless queries than the node has reader threads, and an endless write.
    let endless =
        "WITH RECURSIVE c(n) AS (VALUES(1) UNION ALL SELECT n FROM c) SELECT max(n) FROM c";
    let mut requests = vec![("query", endless.to_owned()); 5];
    requests.push(("execute", format!("INSERT INTO t {endless}")));
    let send = |(path, sql): &(&str, String)| {
        let (mut socket, length) = (TcpStream::connect(address).unwrap(), sql.len());
        let head = format!("POST /d/greedy/db/{path}?timeout=10m HTTP/1.1\r\nHost: localhost");
        let headers = format!("Content-Type: text/plain\r\nContent-Length: {length}");
        write!(socket, "{head}\r\n{headers}\r\n\r\n{sql}").unwrap();
        socket
    };
    let sockets: Vec<_> = requests.iter().map(send).collect();
    cluster.wait("the endless requests", |_| {
        let listed = client()
            .json(&at(address, "greedy"), "/statements")?
            .to_string();
        let are_listed = listed.matches("RECURSIVE").count() >= sockets.len();
        are_listed.then_some(()).ok_or(listed)
    });
    assert_eq!(keyed("modest", 0, "INSERT INTO t VALUES('before')"), 200);
    assert_eq!(keyed("modest", 1, "INSERT INTO t VALUES('during')"), 200);
    assert_rows(&cluster, 0, "modest", &["modest", "before", "during"]);
    drop(sockets);
    assert_rows(&cluster, 0, "greedy", &["greedy"]);
}

#[test]
fn waiting_writes_of_one_database_cannot_hold_all_connections() {
    let cluster = ProcessCluster::start(1, &Formation::Expect, &["-http-max-connections=16"]);
    let _ = ["greedy", "modest"].map(|name| add(&cluster, name));
    let endless = json!([
        "WITH RECURSIVE c(n) AS (VALUES(1) UNION ALL SELECT n FROM c) \
                          INSERT INTO t SELECT max(n) FROM c"
    ]);
    let (address, path) = (cluster.address(0), "/d/greedy/db/execute?timeout=10m");
    let request = wal_tests::raw_socket::post_bytes(address, path, &endless.to_string());
    let sockets = [(); 24].map(|()| {
        let mut socket = TcpStream::connect(address).unwrap();
        socket.write_all(&request).unwrap();
        socket
    });
    insert(&cluster, 0, "modest", "during");
    assert_rows(&cluster, 0, "modest", &["modest", "during"]);
    drop(sockets);
}
