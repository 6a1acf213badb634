//! The audit log: what it records, what it omits, and its bounds.

use serde_json::{Value, json};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::hrana::Stream;

use crate::security::raw::{basic, connect, exchange, post, send};
use crate::security::users::{UsersFile, as_user, harness_user, user};

/// Starts a leader, and further nodes that never lead.
fn start(nodes: usize) -> (ProcessCluster, UsersFile) {
    let file = UsersFile::new(&json!([
        harness_user(),
        user("ann", &["all"]),
        user("bob", &["execute"])
    ]));
    let flags = [
        "-auth",
        file.text(),
        "-join-as",
        "ann",
        "-log-format",
        "json",
        "-log-level",
        "warn",
    ];
    let mut cluster = ProcessCluster::prepare(nodes, &Formation::Join, &flags);
    for node in 1..nodes {
        cluster
            .arguments(node)
            .insert(0, "-raft-non-voter".to_owned());
    }
    cluster.start_all(&Formation::Join);
    (cluster, file)
}

/// The audit lines of a node whose message starts with `message`.
fn events(cluster: &ProcessCluster, node: usize, message: &str) -> Vec<Value> {
    let log = cluster.log_text(node);
    let lines = log
        .lines()
        .filter_map(|line| serde_json::from_str(line).ok());
    let is_wanted = |line: &Value| {
        line["target"] == "audit" && line["message"].as_str().unwrap().starts_with(message)
    };
    lines.filter(is_wanted).collect()
}

fn actions(events: &[Value]) -> Vec<&str> {
    events
        .iter()
        .map(|it| it["action"].as_str().unwrap())
        .collect()
}

fn execute(address: &str, name: &str, query: &str, statements: &Value) -> Value {
    let path = format!("/db/execute?raft_index&{query}");
    let response = post(address, &path, &[&as_user(name)], &statements.to_string());
    serde_json::from_slice(&response.body).unwrap()
}

/// Statements of which only three change the main schema for good.
fn mixed_outcomes() -> Value {
    json!([
        "CREATE TABLE t(v UNIQUE DEFAULT 'hunter2'); INSERT INTO t VALUES(1)",
        ["CREATE TABLE copy AS SELECT 'hunter2', ?", "hunter2"],
        "CREATE TABLE IF NOT EXISTS t(v); DROP TABLE IF EXISTS missing; CREATE TEMP TABLE s(v)",
        "CREATE TABLE t(again); ",
        "EXPLAIN DROP TABLE t",
        "BEGIN; DROP TABLE t; ROLLBACK",
        "BEGIN; DROP TABLE copy; INSERT OR ROLLBACK INTO t VALUES(1); COMMIT",
        "SAVEPOINT a; DROP TABLE t; ROLLBACK TO a; CREATE INDEX i ON t(v); RELEASE a",
        "BEGIN; DROP TABLE t",
    ])
}

#[test]
fn committed_schema_changes_are_logged_with_their_client() {
    let (cluster, _file) = start(2);
    let follower = cluster.address(1);
    let run = |query: &str, statements: Value| execute(follower, "ann", query, &statements);
    run("", mixed_outcomes());
    run("transaction", json!(["DROP TABLE t", "nonsense"]));
    run(
        "",
        json!([
            "VACUUM; ALTER TABLE t ADD w DEFAULT 'hunter2'",
            "DROP INDEX i"
        ]),
    );
    run(
        "queue&wait",
        json!(["CREATE TRIGGER g DELETE ON t BEGIN SELECT 'hunter2'; END"]),
    );
    let mut stream = Stream::new().with_user("ann", "ann-secret");
    for sql in [
        "CREATE VIEW w AS SELECT 'hunter2'",
        "BEGIN",
        "DROP VIEW w",
        "ROLLBACK",
        "BEGIN",
        "ALTER TABLE copy RENAME TO other",
        "SAVEPOINT a",
        "DROP VIEW w",
        "ROLLBACK TO a",
        "COMMIT",
    ] {
        stream.execute(follower, sql).unwrap();
    }
    for script in ["DROP VIEW w; nonsense;", "DROP TABLE other;"] {
        post(follower, "/db/load", &[&as_user("ann")], script);
    }
    let padded = format!(";/*{}*/ drop\ntable main.\"t\"", "hunter2 ".repeat(999));
    let dropped = run("", json!([padded]));
    cluster.wait_log(0, "drop table main.t");
    let changes = events(&cluster, 0, "schema change");
    let expected = [
        "CREATE TABLE t",
        "CREATE TABLE copy",
        "CREATE INDEX i ON t",
        "ALTER TABLE t ADD w",
        "DROP INDEX i",
        "CREATE TRIGGER g DELETE ON t",
        "CREATE VIEW w",
        "ALTER TABLE copy RENAME TO other",
        "DROP TABLE other",
        "drop table main.t",
    ];
    assert_eq!(actions(&changes), expected);
    for change in &changes {
        let fields = ["user", "client", "outcome"].map(|name| &change[name]);
        assert_eq!(fields, ["ann", "127.0.0.1", "committed"], "{change}");
        assert!(change["timestamp"].is_string(), "{change}");
    }
    assert_eq!(changes[9]["raft_index"], dropped["raft_index"]);
    assert_eq!(actions(&events(&cluster, 0, "load")), ["run an SQL script"]);
    assert!(!cluster.log_text(0).contains("hunter2"));
}

#[test]
fn changes_of_one_batch_keep_their_users() {
    let (cluster, _file) = start(1);
    let address = cluster.address(0);
    std::thread::scope(|scope| {
        for (number, name) in ["ann", "bob"].repeat(4).into_iter().enumerate() {
            let create = move |n| json!([format!("CREATE TABLE {name}_{number}_{n}(v)")]);
            scope.spawn(move || (0..10).for_each(|n| drop(execute(address, name, "", &create(n)))));
        }
    });
    cluster.wait_log(0, "bob_7_9");
    for change in events(&cluster, 0, "schema change") {
        let own = format!("CREATE TABLE {}_", change["user"].as_str().unwrap());
        assert!(
            change["action"].as_str().unwrap().starts_with(&own),
            "{change}"
        );
    }
}

#[test]
fn administration_and_failed_logins_are_logged() {
    let (mut cluster, _file) = start(2);
    let (follower, ann) = (cluster.address(1), as_user("ann"));
    let member = r#"{"id":"absent"}"#;
    let requests = [
        (
            "GET /db/backup?fmt=sql&token=hunter2",
            "",
            "GET /db/backup fmt=sql",
        ),
        ("GET /wallaby/image", "", "GET /wallaby/image"),
        (
            "POST /db/load?replace",
            "CREATE TABLE t(v);",
            "POST /db/load replace",
        ),
        ("POST /boot", "nonsense", "POST /boot"),
        ("POST /db/changes/enable", "", "POST /db/changes/enable"),
        ("GET /db/changes?from=now", "", "GET /db/changes from=now"),
        ("POST /db/changes/disable", "", "POST /db/changes/disable"),
        ("POST /snapshot", "", "POST /snapshot"),
        ("POST /reap", "", "POST /reap"),
        ("POST /promote", member, "POST /promote id=absent"),
        ("POST /leader", member, "POST /leader id=absent"),
        ("DELETE /remove", member, "DELETE /remove id=absent"),
        ("DELETE /statements/x", "", "DELETE /statements/x"),
    ];
    for (line, body, action) in requests {
        let headers = [&ann, "Content-Type: application/json"];
        let response = exchange(connect(follower), follower, line, &headers, body.as_bytes());
        cluster.wait_log(1, action);
        let event = events(&cluster, 1, "administrative request").pop().unwrap();
        let fields = ["user", "client", "action", "outcome"].map(|name| &event[name]);
        let status = response.unwrap().status.to_string();
        assert_eq!(fields, ["ann", "127.0.0.1", action, &status]);
        assert!(event["raft_index"].as_u64() > Some(0), "{event}");
    }
    assert_eq!(
        actions(&events(&cluster, 0, "load")),
        ["replace the database"]
    );
    // A wrong password must not sign with another's name.
    send(
        follower,
        "GET /db/backup?fmt=delete",
        &[&basic("ann", "hunter2")],
    );
    cluster.wait_log(1, "denied request");
    assert_eq!(events(&cluster, 1, "denied").pop().unwrap()["user"], "");
    // Everybody may download backups here.
    send(follower, "GET /db/backup?fmt=delete", &[]);
    send(follower, "POST /snapshot", &[&as_user("bob")]);
    cluster.wait("the second denial", |cluster| {
        let denied = events(cluster, 1, "denied");
        (denied.len() == 2)
            .then_some(())
            .ok_or(format!("{denied:?}"))
    });
    for (message, user) in [
        ("failed login", "ann"),
        ("administrative", ""),
        ("denied", "bob"),
    ] {
        let event = events(&cluster, 1, message).pop().unwrap();
        assert_eq!([&event["user"], &event["client"]], [user, "127.0.0.1"]);
    }
    assert!(!cluster.log_text(1).contains("hunter2"));
}

#[test]
fn floods_are_counted_and_do_not_hide_a_drop() {
    let (mut cluster, _file) = start(1);
    let address = cluster.address(0).to_owned();
    execute(
        &address,
        "ann",
        "",
        &json!(["CREATE TABLE a(v); CREATE TABLE b(v); CREATE TABLE c(v)"]),
    );
    // These requests need no permission, so their responses are not delayed.
    for _ in 0..300 {
        send(&address, "GET /readyz", &[&basic("ann", "wrong")]);
    }
    let views = (0..1100).map(|n| format!("CREATE VIEW v{n} AS SELECT 1"));
    let statements: Value = views.chain(["DROP TABLE a".to_owned()]).collect();
    execute(&address, "bob", "transaction", &statements);
    for range in [0..600, 600..1100] {
        let drops: Value = range.map(|n| format!("DROP VIEW v{n}")).collect();
        execute(&address, "bob", "transaction", &drops);
    }
    execute(&address, "ann", "", &json!(["DROP TABLE b"]));
    let last = execute(&address, "bob", "", &json!(["DROP TABLE c"]));
    assert!(cluster.stop(0).success());
    let (changes, suppressed) = (
        events(&cluster, 0, "schema"),
        events(&cluster, 0, "events were"),
    );
    let logged = actions(&changes);
    for action in [
        "DROP TABLE a",
        "DROP TABLE b",
        "100 more changes of this commit were suppressed",
    ] {
        assert!(logged.contains(&action), "{action}");
    }
    // The budgets may have been renewed on a slow machine, so only the totals are certain.
    let total = |kind: &str| {
        let reports = suppressed.iter().filter(|it| it["kind"] == kind);
        let counts = reports.map(|it| it["count"].as_u64().unwrap());
        counts.sum::<u64>() + events(&cluster, 0, kind).len() as u64
    };
    assert_eq!(
        (total("failed login"), total("schema change")),
        (300, 3 + 1002 + 1100 + 2)
    );
    assert!(events(&cluster, 0, "failed login").len() <= 60);
    let mut all = changes.iter().chain(&suppressed);
    let drop = all.find(|it| it["action"] == "DROP TABLE c").unwrap();
    assert_eq!(drop["raft_index"], last["raft_index"]);
}
