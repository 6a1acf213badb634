//! The messages of the feed: their envelope, values, filter and transports.

use std::time::{SystemTime, UNIX_EPOCH};

use serde_json::{Value, json};
use wal_tests::certificates::{CertificateAuthority, Files};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::nginx::Nginx;
use wal_tests::process;
use wal_tests::third_party::{NO_PROXIES, Setup, command};

use super::{Feed, TABLE, capturing, ids, position, read, rejection, write};
use crate::security::raw;

fn now_ms() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    now.as_millis().try_into().unwrap()
}

/// Checks and removes the fields that differ between runs. The transaction keeps its order.
fn stable(mut event: Value, started_ms: u64) -> Value {
    let mut take = |parent: &str, name: &str| {
        let parent = event.pointer_mut(parent).unwrap().as_object_mut().unwrap();
        parent.remove(name).unwrap()
    };
    let index = take("/source", "index");
    assert_eq!(take("/transaction", "id"), format!("{index}.1"));
    assert_eq!(take("/source", "connector"), "wallaby");
    assert!(take("/source", "position").is_string());
    for parent in ["", "/source"] {
        let time_ms = take(parent, "ts_ms").as_u64().unwrap();
        assert!((started_ms..=now_ms()).contains(&time_ms), "{time_ms}");
    }
    event
}

#[test]
fn envelope_describes_rows_and_schema() {
    let started_ms = now_ms();
    let mut cluster = capturing(1, &[]);
    let keyed = "CREATE TABLE k(a, \"b\"\"\", PRIMARY KEY(\"b\"\"\", a)) WITHOUT ROWID";
    let statements = [
        "INSERT INTO t VALUES(1, 'a')",
        "UPDATE t SET id = 2",
        "DELETE FROM t",
        keyed,
        "INSERT INTO k VALUES(1, 2)",
    ];
    write(&mut cluster, &statements);
    let order = |order: u64, last: bool| json!({ "total_order": order, "last": last });
    let ddl = |ddl: &str, table: &str, transaction: Value| {
        json!({ "op": "ddl", "ddl": ddl, "object": "table", "tables": [table], "source": {},
                "transaction": transaction })
    };
    let change = |op: &str, old: Option<u64>, new: Option<u64>, at: u64| {
        let [before, after] = [old, new].map(|id| id.map(|id| json!({ "id": id, "v": "a" })));
        json!({ "op": op, "before": before, "after": after, "transaction": order(at, false),
                "source": { "table": "t", "key": ["id"], "old_rowid": old, "new_rowid": new } })
    };
    let source = json!({ "table": "k", "key": ["b\"", "a"], "old_rowid": null, "new_rowid": null });
    let expected = [
        ddl(TABLE, "t", order(1, true)),
        change("c", None, Some(1), 1),
        change("u", Some(1), Some(2), 2),
        change("d", Some(2), None, 3),
        ddl(keyed, "k", order(4, false)),
        json!({ "op": "c", "before": null, "after": { "a": 1, "b\"": 2 }, "source": source,
                "transaction": order(5, true) }),
    ];
    let (events, end) = read(&mut cluster, 0, "from=start");
    let events: Vec<_> = events
        .into_iter()
        .map(|it| stable(it, started_ms))
        .collect();
    assert_eq!(events, expected);

    let backup = cluster
        .client()
        .download(cluster.address(0), "/db/backup")
        .unwrap();
    let loaded = cluster
        .client()
        .post(cluster.address(0), "/db/load", "", &backup.bytes);
    assert_eq!(loaded.unwrap().status, 200);
    let (events, _) = read(&mut cluster, 0, &format!("from={end}&tables=t"));
    let events: Vec<_> = events
        .into_iter()
        .map(|it| stable(it, started_ms))
        .collect();
    let reset = json!({ "op": "reset", "reason": "load", "tables": [], "source": {},
                        "transaction": order(1, true) });
    assert_eq!(events, [reset]);
}

#[test]
fn values_are_exact() {
    let mut cluster = capturing(1, &[]);
    let (_, start) = read(&mut cluster, 0, "from=now");
    // The SQL, the JSON, and whether `int64=string` quotes it.
    let values = [
        ("NULL", "null", false),
        ("9007199254740991", "9007199254740991", false),
        ("9007199254740992", "9007199254740992", true),
        ("9223372036854775807", "9223372036854775807", true),
        ("-9223372036854775808", "-9223372036854775808", true),
        ("1.0", "1.0", false),
        ("0.1 + 0.2", "0.30000000000000004", false),
        ("1e20", "1e20", false),
        ("9e999", "9e999", false),
        ("-9e999", "-9e999", false),
        ("''", r#""""#, false),
        ("char(34, 10, 0, 233)", "\"\\\"\\n\\u0000\u{e9}\"", false),
        ("CAST(x'61ff' AS TEXT)", r#"{"text_base64":"Yf8="}"#, false),
        ("x''", r#"{"base64":""}"#, false),
        ("x'00fffe'", r#"{"base64":"AP/+"}"#, false),
    ];
    let rows = values.map(|(sql, ..)| format!("({sql})")).join(",");
    let largest = "INSERT INTO t VALUES(9223372036854775807, 0)";
    write(
        &mut cluster,
        &[&format!("INSERT INTO t(v) VALUES {rows}"), largest],
    );
    for option in ["", "&int64=string"] {
        let mut feed = Feed::request(cluster.address(0), &format!("from={start}{option}"), &[]);
        assert_eq!(feed.header("content-type"), "application/x-ndjson");
        let mut expect = |field: &str, text: &str, is_large: bool| {
            let expected = if is_large && !option.is_empty() {
                format!(r#""{field}":{{"integer":"{text}"}}}}"#)
            } else {
                format!(r#""{field}":{text}}}"#)
            };
            let line = feed.line();
            assert!(line.contains(&expected), "no {expected} in {line}");
            serde_json::from_str::<Value>(&line).unwrap();
        };
        for (_, text, is_large) in values {
            expect("v", text, is_large);
        }
        expect("new_rowid", "9223372036854775807", true);
    }
}

#[test]
fn filter_selects_tables_and_reports_progress() {
    let mut cluster = capturing(1, &[]);
    write(
        &mut cluster,
        &["CREATE TABLE u(id)", "CREATE TABLE other(id)"],
    );
    let (_, start) = read(&mut cluster, 0, "from=now");
    let inserts = [("t", 1), ("other", 2), ("u", 3), ("other", 4)]
        .map(|(table, id)| format!("INSERT INTO {table}(id) VALUES({id})"));
    write(&mut cluster, &inserts.each_ref().map(String::as_str));
    let (events, _) = read(&mut cluster, 0, &format!("from={start}&tables=T,u"));
    assert_eq!(ids(&events), [1, 3]);
    let transaction = |at: usize, name: &str| events[at]["transaction"][name].clone();
    assert_eq!(
        [transaction(0, "last"), transaction(1, "last")],
        [false, true]
    );
    assert_eq!(transaction(1, "total_order"), 3);

    // Without heartbeats, the position of this consumer would fall out of the retained log.
    let mut feed = Feed::follow(cluster.address(0), "from=now&tables=t", &[]);
    write(&mut cluster, &["INSERT INTO other VALUES(5)"]);
    loop {
        let heartbeat = feed.message();
        assert_eq!(heartbeat["op"], "heartbeat");
        let query = format!("from={}", position(&heartbeat));
        if read(&mut cluster, 0, &query).0.is_empty() {
            break;
        }
    }
}

#[test]
fn table_that_would_never_have_events_is_rejected() {
    let mut cluster = capturing(1, &[]);
    let schema = [
        "CREATE TABLE old(id)",
        "CREATE VIEW v AS SELECT 1",
        "CREATE VIRTUAL TABLE f USING fts5(a)",
    ];
    write(&mut cluster, &schema);
    let (_, start) = read(&mut cluster, 0, "from=now");
    write(
        &mut cluster,
        &["INSERT INTO old VALUES(1)", "DROP TABLE old"],
    );
    for (query, expected) in [
        ("from=now&follow&tables=t,tt", "no such table: \"tt\""),
        ("from=start&tables=old,tt", "no such table: \"tt\""),
        ("from=now&tables=old", "no such table: \"old\""),
        ("from=now&tables=v", "no rows of \"v\""),
        ("from=now&tables=f", "no rows of \"f\""),
    ] {
        let message = rejection(&mut cluster, 0, query, 400);
        assert!(message.contains(expected), "{query}: {message}");
        read(
            &mut cluster,
            0,
            &format!("{}&allow_missing", query.replace("&follow", "")),
        );
    }
    let (events, end) = read(&mut cluster, 0, &format!("from={start}&tables=OLD"));
    assert_eq!([&events[0]["op"], &events[1]["op"]], ["c", "ddl"]);
    let resumed = format!("Last-Event-ID: {end}");
    let feed = Feed::request(cluster.address(0), "tables=old", &[&resumed]);
    assert_eq!(feed.head.status(), 200);
    let command = ["changes", "--host", cluster.address(0), "--tables", "tt"];
    assert!(!process::run(&command).status.success());
    assert!(
        process::run(&[&command[..], &["--allow-missing"]].concat())
            .status
            .success()
    );
}

/// Reads Server-Sent Events up to the next one that is not a heartbeat.
fn server_sent_event(feed: &mut Feed) -> Value {
    loop {
        let (id, data) = (feed.line(), feed.line());
        assert_eq!(feed.line(), "");
        let message: Value = serde_json::from_str(data.strip_prefix("data: ").unwrap()).unwrap();
        assert_eq!(id, format!("id: {}", position(&message)));
        if message["op"] != "heartbeat" {
            return message;
        }
    }
}

#[test]
fn event_stream_resumes_from_last_event_id_through_nginx() {
    if !Nginx::is_installed() {
        return;
    }
    let mut cluster = capturing(1, &["-http-allow-origin", "https://app.example"]);
    let addresses = cluster.addresses();
    let nginx = Nginx::start(&mut cluster, &addresses);
    let (accept, origin) = ("Accept: text/event-stream", "Origin: https://app.example");
    // If nginx buffered the response, the headers and events would not arrive.
    let mut feed = Feed::request(nginx.address(), "from=now", &[accept, origin]);
    assert_eq!(feed.header("content-type"), "text/event-stream");
    assert_eq!(
        feed.header("access-control-allow-origin"),
        "https://app.example"
    );
    write(&mut cluster, &["INSERT INTO t(id) VALUES(1), (2)"]);
    let first = server_sent_event(&mut feed);
    assert_eq!(first["after"]["id"], 1);

    // A browser reconnects with the original URL.
    let preflight = raw::send(&addresses[0], "OPTIONS /db/changes?from=now", &[origin]);
    let allowed = preflight.header("access-control-allow-headers");
    assert_eq!(allowed, Some("Content-Type, Last-Event-ID"));
    let id = format!("Last-Event-ID: {}", position(&first));
    let mut feed = Feed::request(nginx.address(), "from=now", &[accept, origin, &id]);
    assert_eq!(server_sent_event(&mut feed)["after"]["id"], 2);
}

#[test]
fn feed_is_served_over_http2() {
    let setup = Setup::new("the change feed over HTTP/2");
    if !setup.has(&[&["curl", "--http2", "--version"]]) {
        return;
    }
    let files = Files::new(&CertificateAuthority::new("authority"));
    let mut cluster = ProcessCluster::prepare(1, &Formation::Join, &files.flags());
    cluster.start_node(0);
    let mut curl = |path: &str, arguments: &[&str]| {
        cluster.wait(path, |cluster| {
            let mut curl = command(&["curl", "-sSfk", "--http2", "-w", "HTTP/%{http_version}"]);
            curl.envs(NO_PROXIES).args(arguments);
            let output = curl
                .arg(format!("https://{}{path}", cluster.address(0)))
                .output();
            let output = output.unwrap();
            let text = String::from_utf8(output.stdout).unwrap();
            let error = String::from_utf8_lossy(&output.stderr).into_owned();
            output.status.success().then_some(text).ok_or(error)
        })
    };
    curl("/db/changes/enable", &["-XPOST"]);
    // Far more than the send buffer of one stream.
    let sql = "CREATE TABLE IF NOT EXISTS t AS WITH RECURSIVE n(id) AS \
               (VALUES(1) UNION ALL SELECT id + 1 FROM n WHERE id < 5000) SELECT id FROM n";
    curl("/db/execute", &["-d", &json!([sql]).to_string()]);
    let output = curl("/db/changes?from=start", &[]);
    let lines = output.strip_suffix("HTTP/2").unwrap().lines();
    let messages: Vec<Value> = lines
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    assert!(ids(&messages[1..5001]).into_iter().eq(1..=5000));
    assert_eq!(messages[5001]["op"], "end");
}

#[test]
fn invalid_requests_are_rejected() {
    let mut cluster = capturing(1, &[]);
    assert!(rejection(&mut cluster, 0, "follow", 400).contains("`from` is required"));
    for from in [
        "",
        "-1",
        "1.",
        "1.2",
        "1.2.xyz",
        "1.2.3.4",
        "18446744073709551616",
        "%00",
    ] {
        let message = rejection(&mut cluster, 0, &format!("from={from}"), 400);
        assert!(message.starts_with("from cannot be"), "{message}");
    }
    assert!(rejection(&mut cluster, 0, "from=now&table=t", 400).contains("use `tables`"));
    for query in ["from=now&follow=false", "from=now&follow=0"] {
        // `read` requires the `end` line.
        read(&mut cluster, 0, query);
    }
    assert!(rejection(&mut cluster, 0, "from=now&int64=text", 400).contains("int64"));
    let address = cluster.address(0);
    let feed = Feed::request(address, "from=now", &["Last-Event-ID: seven"]);
    assert_eq!(feed.head.status(), 400);
    // Ignoring the parameter would disable capture for all tables.
    let disabled = raw::send(address, "POST /db/changes/disable?tables=t", &[]);
    assert_eq!(disabled.status, 400);
    assert_eq!(read(&mut cluster, 0, "from=start&unknown").0.len(), 1);
}
