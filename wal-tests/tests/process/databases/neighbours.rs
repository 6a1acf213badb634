//! When a shared resource runs short, the database that holds the most gives way.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use serde_json::{Value, json};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::databases::{api, at, client, execute, query, runaway_query, wide_views};
use wal_tests::hrana::Stream;
use wal_tests::raw_socket::post_bytes;

use super::tenants::{add, assert_rows, insert};

/// Starts one node with the database `modest`. Also returns its address.
fn start() -> (ProcessCluster, String) {
    let cluster = ProcessCluster::start(1, &Formation::Expect, &["-memory-limit=256MiB"]);
    let _ = add(&cluster, "modest");
    let address = cluster.address(0).to_owned();
    (cluster, address)
}

#[track_caller]
fn wait_shown(cluster: &mut ProcessCluster, path: &str, text: &str) {
    cluster.wait(text, |cluster| {
        let body = client().get(cluster.address(0), path).unwrap().body;
        body.contains(text).then_some(()).ok_or(body)
    });
}

/// Sends a GET request, and reads no more than its status.
#[track_caller]
fn stall(address: &str, path: &str) -> TcpStream {
    let mut socket = TcpStream::connect(address).unwrap();
    write!(socket, "GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n").unwrap();
    let mut status = [0; 12];
    socket.read_exact(&mut status).unwrap();
    assert_eq!(String::from_utf8_lossy(&status), "HTTP/1.1 200");
    socket
}

#[test]
fn parsed_views_give_way_to_a_query_and_to_the_catalog() {
    let (mut cluster, address) = start();
    for number in 0..4 {
        let name = format!("greedy{number}");
        let _ = add(&cluster, &name);
        // An open transaction keeps its connection in use.
        let mut statements = wide_views(1900, 300);
        statements.insert(301, "BEGIN".to_owned());
        let requests = statements
            .iter()
            .map(|sql| wal_tests::hrana::execute_request(sql, &[]));
        let body = json!({ "requests": Vec::from_iter(requests) });
        let _ = Stream::new().post(&at(&address, &name), "/v2/pipeline", &body);
        let length = query(
            &address,
            "modest",
            "SELECT length(hex(randomblob(2000000)))",
        );
        assert_eq!(length, json!([[4_000_000]]));
    }
    wait_shown(
        &mut cluster,
        "/status?key=health",
        "SQLite's memory (greedy",
    );
    insert(&cluster, 0, "greedy0", "after");
    assert_rows(&cluster, 0, "greedy0", &["greedy0", "after"]);
}

#[test]
fn size_limit_applies_before_the_commit() {
    let (cluster, address) = start();
    let limit = json!({ "size_limit": "10mb" });
    let _ = api(&address, "PATCH", "/modest/configuration", &limit).expect_json();
    let (mut stream, modest) = (Stream::new(), at(&address, "modest"));
    stream.execute(&modest, "BEGIN").unwrap();
    let grow = "INSERT INTO t VALUES(zeroblob(1000000))";
    let error = (0..30).find_map(|_| stream.execute(&modest, grow).err());
    assert_eq!(error.unwrap().code(), Some("SQLITE_FULL"));
    let _ = stream.close(&modest);
    let sort = "WITH RECURSIVE s(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM s LIMIT 20000) \
                SELECT count(*) FROM (SELECT DISTINCT randomblob(10000) FROM s)";
    let error = client().query(&modest, "weak", sort).unwrap_err();
    assert!(error.contains("size limit"), "{error}");
    insert(&cluster, 0, "modest", "after");
    assert_rows(&cluster, 0, "modest", &["modest", "after"]);

    let fork = json!({ "name": "fork", "seed": { "type": "database", "name": "modest" } });
    let _ = api(&address, "POST", "", &fork).expect_json();
    let [source, fork] = ["modest", "fork"].map(|name| {
        api(
            &address,
            "GET",
            &format!("/{name}/configuration"),
            &Value::Null,
        )
        .expect_json()
    });
    assert_eq!(fork, source);
}

#[test]
fn idle_transactions_and_feeds_give_up_their_places() {
    let flags = [
        "-database-max-open=2",
        "-transaction-idle-timeout=10m",
        "-transaction-timeout=10m",
        "-transaction-hold-timeout=10m",
    ];
    let mut cluster = ProcessCluster::start(3, &Formation::Expect, &flags);
    let names = ["reader", "writer", "feed", "later", "last"];
    let _ = names.map(|name| add(&cluster, name));
    let begin = |node, name, sql| {
        let (mut stream, address) = (Stream::new(), at(cluster.address(node), name));
        for sql in ["BEGIN", sql] {
            stream.execute(&address, sql).unwrap();
        }
        (stream, address)
    };
    let _reader = begin(1, "reader", "SELECT * FROM t");
    let (mut writer, address) = begin(2, "writer", "DELETE FROM t");
    let enabled = client().send(
        "POST",
        cluster.address(0),
        "/d/feed/db/changes/enable",
        &[],
        &Value::Null,
    );
    assert_eq!(enabled.unwrap().status, 200);
    let _feed = stall(cluster.address(1), "/d/feed/db/changes?from=start");
    let _others = ["later", "last"].map(|name| begin(0, name, "SELECT * FROM t"));
    wait_shown(
        &mut cluster,
        "/status?key=health",
        "places for open databases (",
    );
    wait_shown(&mut cluster, "/status?key=health", "-database-max-open");
    assert!(writer.execute(&address, "COMMIT").is_err());
    assert_rows(&cluster, 0, "writer", &["writer"]);
}

#[test]
fn slow_downloads_give_up_their_slots() {
    let (mut cluster, address) = start();
    let names = ["slow1", "slow2", "slow3", "slow4", "slow5", "slow6"];
    for name in names {
        let _ = add(&cluster, name);
        execute(
            &address,
            name,
            "INSERT INTO t SELECT zeroblob(2000000) FROM json_each('[1,2,3,4,5,6]')",
        );
    }
    let _downloads = names.map(|name| stall(&address, &format!("/d/{name}/db/backup")));
    let backup = client()
        .download(&at(&address, "modest"), "/db/backup")
        .unwrap();
    assert!(backup.bytes.starts_with(b"SQLite format 3"));
    wait_shown(
        &mut cluster,
        "/status?key=health",
        "slots for backups (slow",
    );
}

#[test]
fn snippet_of_many_matches_ends() {
    let (_cluster, address) = start();
    let fill = "CREATE VIRTUAL TABLE f USING fts5(v); \
                INSERT INTO f VALUES(replace(printf('%.*c', 100000, 'x'), 'x', 'a '))";
    execute(&address, "modest", fill);
    let select = "SELECT snippet(f, 0, '[', ']', '~', 2) FROM f('a')";
    assert_eq!(query(&address, "modest", select), json!([["[a] [a]~"]]));
}

#[test]
fn runaways_stay_visible_and_cost_only_their_database() {
    let (mut cluster, address) = start();
    let select = runaway_query(900);
    for (name, path, sql) in [
        ("reads", "query", select.clone()),
        ("writes", "execute", format!("INSERT INTO t {select}")),
    ] {
        let _ = add(&cluster, name);
        let path = format!("/d/{name}/db/{path}?timeout=1s");
        let mut socket = TcpStream::connect(&address).unwrap();
        socket
            .write_all(&post_bytes(&address, &path, &json!([sql]).to_string()))
            .unwrap();
        socket.read_exact(&mut [0]).unwrap();
    }
    wait_shown(
        &mut cluster,
        "/status?key=health",
        "in the databases: reads, writes",
    );
    wait_shown(&mut cluster, "/d/reads/statements", "WITH runaway");
    let select = runaway_query(20);
    let many_arguments = format!("{select} WHERE char({})", ["49"; 130].join(","));
    for (sql, reason) in [
        (&*select, "still runs"),
        ("PRAGMA quick_check", "still runs"),
        (&many_arguments, "still runs"),
    ] {
        let error = client()
            .query(&at(&address, "reads"), "weak", sql)
            .unwrap_err();
        assert!(error.contains(reason), "{error}");
    }
    assert_rows(&cluster, 0, "reads", &["reads"]);

    for name in ["reads", "writes"] {
        let _ = api(
            &address,
            "DELETE",
            &format!("/{name}?purge=true"),
            &Value::Null,
        )
        .expect_json();
    }
    let _ = add(&cluster, "later");
    insert(&cluster, 0, "modest", "during");
    assert_eq!(query(&address, "modest", &runaway_query(1)), json!([[0]]));
    wait_shown(&mut cluster, "/statements", "INSERT INTO t WITH runaway");
    cluster.stop(0);
    super::tenants::restart(&mut cluster, &[0]);
    assert_rows(&cluster, 0, "modest", &["modest", "during"]);
}
