//! The time limit of a user, and the end of work whose permission was revoked.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::thread;

use serde_json::{Value, json};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::hrana::Stream;

use crate::security::raw::{RawResponse, connect, post, send};
use crate::security::users::{UsersFile, as_user, user};

const ROWS: &str =
    "WITH RECURSIVE c(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM c) SELECT x FROM c";
const READ: &str =
    "WITH RECURSIVE c(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM c) SELECT count(*) FROM c";
const WRITE: &str = "INSERT INTO t WITH RECURSIVE c(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM c) \
                     SELECT count(*) FROM c";
const INSERT: &str = "INSERT INTO t VALUES('ann')";
const EXCEEDED: &str = "exceeded this user's time limit of 200ms";
const REVOKED: &str = "has lost the permission";

/// A leader and a follower, each with a users file of its own.
struct Fixture {
    cluster: ProcessCluster,
    files: [UsersFile; 2],
    reloads: [usize; 2],
}

fn users(ann: Option<Value>) -> Value {
    let everybody = json!({"username": "*", "perms": ["ready", "status"]});
    [everybody, user("admin", &["all"])]
        .into_iter()
        .chain(ann)
        .collect()
}

fn ann() -> Value {
    user("ann", &["all"])
}

impl Fixture {
    fn start() -> Self {
        let files = [(); 2].map(|()| UsersFile::new(&users(Some(ann()))));
        let flags = ["-join-as", "admin", "-transaction-idle-timeout", "10m"];
        let mut cluster = ProcessCluster::prepare(2, &Formation::Join, &flags);
        for (node, file) in files.iter().enumerate() {
            let flags = ["-auth", file.text()].map(str::to_owned);
            cluster.arguments(node).splice(0..0, flags);
        }
        // A single voter stays the leader on a busy machine.
        cluster.arguments(1).insert(0, "-raft-non-voter".to_owned());
        cluster.start_all(&Formation::Join);
        let fixture = Self {
            cluster,
            files,
            reloads: [0; 2],
        };
        fixture.admin("/db/execute", "CREATE TABLE t(v)");
        fixture
    }

    /// Replaces or deletes the user `ann` on one node.
    fn set_ann(&mut self, node: usize, ann: Option<Value>) {
        self.files[node].replace(&users(ann).to_string());
        self.reloads[node] += 1;
        let expected = self.reloads[node];
        self.cluster.wait("the users to be reloaded", |cluster| {
            let count = cluster.log_text(node).matches("reloaded the users").count();
            (count == expected).then_some(()).ok_or(count.to_string())
        });
    }

    fn admin(&self, path: &str, sql: &str) -> Value {
        let body = json!([sql]).to_string();
        let response = post(self.cluster.address(0), path, &[&as_user("admin")], &body);
        let mut results: Value = serde_json::from_slice(&response.body).unwrap();
        assert!(!response.text().contains("error"), "{results}");
        results["results"][0]["values"].take()
    }

    /// Checks that the writer is free, and returns the rows that `ann` has committed.
    fn rows_of_ann(&self) -> Value {
        self.admin("/db/execute", "INSERT INTO t VALUES('admin')");
        self.admin("/db/query", "SELECT count(*) FROM t WHERE v != 'admin'")[0][0].take()
    }

    fn wait_listed(&mut self, count: usize) {
        self.cluster.wait("the listed requests", |cluster| {
            let listed = send(cluster.address(0), "GET /statements", &[&as_user("admin")]).text();
            let is_done = listed.matches("\"ann\"").count() == count && !listed.contains("queued");
            is_done.then_some(()).ok_or(listed)
        });
    }
}

fn run(address: &str, path: &str, body: &str) -> RawResponse {
    post(address, path, &[&as_user("ann")], body)
}

fn stream() -> Stream {
    Stream::new().with_user("ann", "ann-secret")
}

#[track_caller]
fn assert_mentions(response: &impl std::fmt::Debug, text: &str) {
    let response = format!("{response:?}");
    assert!(
        response.contains(text),
        "{text:?} is not in {response:.999}"
    );
}

#[test]
fn time_limit_holds_on_every_path() {
    let mut fixture = Fixture::start();
    let mut limited = ann();
    limited["time_limit"] = json!("200ms");
    fixture.set_ann(0, Some(limited.clone()));
    fixture.set_ann(1, Some(limited));
    for node in 0..2 {
        let address = fixture.cluster.address(node);
        let many = [vec![INSERT], vec![WRITE; 1000]].concat();
        for (path, body) in [
            ("/db/execute?timeout=1h", json!(many).to_string()),
            (
                "/db/execute?transaction&db_timeout=1h",
                json!([INSERT, WRITE]).to_string(),
            ),
            ("/db/execute?queue&wait", json!([INSERT, WRITE]).to_string()),
            ("/db/execute", json!([WRITE, "VACUUM", INSERT]).to_string()),
            ("/db/request", json!([INSERT, READ]).to_string()),
            ("/db/query", json!([READ]).to_string()),
            ("/db/query?level=none", json!([READ]).to_string()),
            ("/db/load", format!("{INSERT}; {WRITE};")),
            ("/db/load?replace", format!("CREATE TABLE t(v); {WRITE};")),
        ] {
            assert_mentions(&(path, run(address, path, &body).text()), EXCEEDED);
        }
        for statements in [
            &[READ][..],
            &[WRITE],
            &["BEGIN TRANSACTION READONLY", READ],
            &["BEGIN", INSERT, READ],
        ] {
            let mut stream = stream();
            let results = statements.iter().map(|sql| stream.execute(address, sql));
            let results: Vec<_> = results.collect();
            assert_mentions(&results, EXCEEDED);
            assert_mentions(&results, "SQLITE_INTERRUPT");
            assert!(stream.execute(address, "COMMIT").is_err());
        }
        // The pages of a cursor share the limit, and so do the requests of a write transaction.
        let slow_rows = format!("{ROWS} WHERE length(randomblob(2000))");
        let entries = stream().cursor(address, &[json!({"stmt": {"sql": slow_rows}})]);
        assert_mentions(&entries.unwrap().last(), EXCEEDED);
        let mut stream = stream();
        stream.execute(address, "BEGIN IMMEDIATE").unwrap();
        let short = format!("SELECT count(*) FROM ({ROWS} LIMIT 50000)");
        let failure = (0..1000).find_map(|_| stream.execute(address, &short).err());
        assert_mentions(&failure, EXCEEDED);
        assert_eq!(fixture.rows_of_ann(), 0);
    }
    // The limit of either node applies to a forwarded request, and spares queued neighbours.
    for node in [1, 0] {
        let mut limited = ann();
        limited["time_limit"] = json!("200ms");
        fixture.set_ann(1 - node, Some(limited));
        fixture.set_ann(node, Some(ann()));
        for (path, sql) in [("queue", INSERT), ("queue", WRITE), ("queue&wait", INSERT)] {
            let (path, body) = (format!("/db/execute?{path}&timeout=1h"), json!([sql]));
            let response = run(fixture.cluster.address(1), &path, &body.to_string());
            assert_eq!(response.status, 200, "{}", response.text());
        }
    }
    assert_eq!(fixture.rows_of_ann(), 4);
    fixture.cluster.assert_healthy_logs();
}

#[test]
fn queued_writes_let_others_run_and_can_be_cancelled() {
    let mut fixture = Fixture::start();
    let body = json!([WRITE]).to_string();
    for node in 0..2 {
        let address = fixture.cluster.address(node).to_owned();
        run(&address, "/db/execute?queue&timeout=1h", &body);
        fixture.wait_listed(1);
        let listed = send(&address, "GET /statements", &[&as_user("admin")]).text();
        let id = listed
            .split('"')
            .skip_while(|it| *it != "id")
            .nth(2)
            .unwrap();
        send(
            &address,
            &format!("DELETE /statements/{id}"),
            &[&as_user("admin")],
        );
        assert_eq!(fixture.rows_of_ann(), 0);
    }

    let mut limited = ann();
    limited["time_limit"] = json!("1s");
    fixture.set_ann(0, Some(limited));
    // Together these take far longer than the timeout of the other user's write.
    for _ in 0..300 {
        run(fixture.cluster.address(0), "/db/execute?queue", &body);
    }
    for _ in 0..3 {
        assert_eq!(fixture.rows_of_ann(), 0);
    }
}

#[test]
fn revocation_ends_running_statements() {
    let mut fixture = Fixture::start();
    let mut new_password = ann();
    new_password["password"] = json!("another");
    let hrana = |sql: &str| json!({"stmt": {"sql": sql}}).to_string();
    let rqlite = json!([INSERT, WRITE]).to_string();
    // The node that the client uses, the node that revokes, and what remains of the user.
    for (via, at, remains, path, body) in [
        (0, 0, None, "/db/execute", rqlite.clone()),
        (1, 0, Some(new_password), "/db/execute", rqlite.clone()),
        (1, 1, Some(user("ann", &["query"])), "/db/request", rqlite),
        (
            0,
            0,
            Some(user("ann", &["execute"])),
            "/db/query",
            json!([READ]).to_string(),
        ),
        (
            1,
            0,
            Some(user("ann", &["query"])),
            "/v1/execute",
            hrana(WRITE),
        ),
        (
            1,
            1,
            Some(user("ann", &["execute"])),
            "/v1/execute",
            hrana(READ),
        ),
    ] {
        let address = fixture.cluster.address(via).to_owned();
        let client = thread::spawn(move || run(&address, &format!("{path}?timeout=1h"), &body));
        fixture.wait_listed(1);
        fixture.set_ann(at, remains);
        assert_mentions(&(path, client.join().unwrap().text()), REVOKED);
        assert_eq!(fixture.rows_of_ann(), 0, "{path}");
        fixture.set_ann(at, Some(ann()));
    }
    fixture.cluster.assert_healthy_logs();
}

#[test]
fn revocation_ends_queued_writes_loads_and_transactions() {
    let mut fixture = Fixture::start();
    let [leader, follower] = [0, 1].map(|node| fixture.cluster.address(node).to_owned());
    for sql in [WRITE, INSERT] {
        let response = run(
            &leader,
            "/db/execute?queue&timeout=1h",
            &json!([sql]).to_string(),
        );
        assert_eq!(response.status, 200);
    }
    let (address, script) = (follower.clone(), format!("{INSERT}; {WRITE};"));
    let load = thread::spawn(move || run(&address, "/db/load?timeout=1h", &script));
    fixture
        .cluster
        .wait("the load to reach the leader", |cluster| {
            let files = std::fs::read_dir(cluster.data_dir(0)).unwrap().flatten();
            let mut names = files.map(|file| file.file_name().into_string().unwrap());
            names
                .find(|it| it.starts_with("scratch-"))
                .ok_or(String::new())
        });
    fixture.set_ann(0, None);
    assert_mentions(&load.join().unwrap().text(), REVOKED);
    fixture.cluster.wait_log(0, "dropped a queued write");
    assert_eq!(fixture.rows_of_ann(), 0);

    fixture.set_ann(0, Some(ann()));
    let (mut writing, mut reading) = (stream(), stream());
    writing.execute(&follower, "BEGIN").unwrap();
    writing.execute(&follower, INSERT).unwrap();
    reading
        .execute(&leader, "BEGIN TRANSACTION READONLY")
        .unwrap();
    fixture.wait_listed(2);
    fixture.set_ann(0, Some(user("ann", &["query"])));
    fixture.wait_listed(1);
    assert_eq!(fixture.rows_of_ann(), 0);
    assert_mentions(&writing.execute(&follower, "COMMIT"), REVOKED);
    reading.execute(&leader, "SELECT * FROM t").unwrap();
    fixture.set_ann(0, None);
    fixture.wait_listed(0);
    fixture.cluster.assert_healthy_logs();
}

/// Sends a request, and reads only the status of its response.
fn start_download(address: &str, line: &str, body: &str) -> TcpStream {
    let (mut stream, mut status) = (connect(address), [0; 12]);
    let (user, length) = (as_user("ann"), body.len());
    let head = format!("{line} HTTP/1.1\r\nHost: {address}\r\n{user}\r\nContent-Length: {length}");
    write!(stream, "{head}\r\nConnection: close\r\n\r\n{body}").unwrap();
    stream.read_exact(&mut status).unwrap();
    assert_eq!(&status, b"HTTP/1.1 200", "{line}");
    stream
}

#[test]
fn revocation_ends_downloads() {
    const BYTES: usize = 24 << 20;
    let mut fixture = Fixture::start();
    let address = fixture.cluster.address(0).to_owned();
    let enabled = send(&address, "POST /db/changes/enable", &[&as_user("admin")]);
    assert_eq!(enabled.status, 200);
    let fill = format!("INSERT INTO t SELECT zeroblob(1 << 20) FROM ({ROWS} LIMIT 24)");
    fixture.admin("/db/execute", &fill);
    let cursor = json!({"batch": {"steps": [{"stmt": {"sql": "SELECT * FROM t"}}]}}).to_string();
    let unread = [
        ("GET /db/backup", ""),
        ("GET /wallaby/image", ""),
        ("GET /db/changes?from=start&follow", ""),
        ("GET /db/query?q=SELECT+*+FROM+t", ""),
        ("POST /v3/cursor", &cursor),
    ];
    let unread = unread.map(|(line, body)| (line, start_download(&address, line, body)));
    let mut feed = start_download(&address, "GET /db/changes?from=now&follow", "");
    fixture.set_ann(0, None);
    let mut text = String::new();
    feed.read_to_string(&mut text).unwrap();
    assert_mentions(&text, "permission is missing");
    for (line, mut stream) in unread {
        // Writing shows that the node has closed the connection, without reading the response.
        fixture.cluster.wait(line, |_| {
            stream.write_all(b" ").err().ok_or("open".to_owned())
        });
        let mut received = Vec::new();
        drop(stream.read_to_end(&mut received));
        assert!(received.len() < BYTES, "{line}");
    }
    fixture.cluster.assert_healthy_logs();
}
