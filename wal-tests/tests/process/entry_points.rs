//! One table of scenarios, which must leave the same data through every entry point.

mod scenarios;

use std::io::Write as _;
use std::process::{Command, Stdio};

use serde_json::{Value, json};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::{databases, hrana, process, scratch};

use scenarios::{RESET, SCENARIOS, Scenario};

#[derive(Clone, Copy, Debug, PartialEq)]
enum EntryPoint {
    /// rqlite's API, with a text for each statement.
    Rqlite(&'static str),
    /// rqlite's API, with all statements in one text.
    PlainText,
    Load,
    Sequence,
    /// The request of the console's query page: a batch in which each step needs the one before.
    Console,
    Arguments,
    Script,
    Import,
}

use EntryPoint::{Arguments, Console, Import, Load, PlainText, Rqlite, Script, Sequence};

const OF_RQLITE: [EntryPoint; 5] = [
    Rqlite("/db/execute"),
    Rqlite("/db/request"),
    Rqlite("/db/execute?queue&wait"),
    PlainText,
    Load,
];
const OTHERS: [EntryPoint; 5] = [Sequence, Console, Arguments, Script, Import];

#[test]
fn every_entry_point_leaves_the_same_data() {
    let cluster = ProcessCluster::start(2, &Formation::Join, &[]);
    check(cluster.address(1), &[OF_RQLITE, OTHERS].concat());
}

#[test]
fn named_database_has_the_same_rules() {
    let cluster = ProcessCluster::start(1, &Formation::Join, &[]);
    databases::create(cluster.address(0), "named");
    let address = databases::at(cluster.address(0), "named");
    check(&address, &[Rqlite("/db/execute"), Sequence]);
}

#[test]
fn lenient_flags_affect_only_the_api_of_rqlite() {
    let flags = ["-fk=false", "-double-quoted-strings"];
    let cluster = ProcessCluster::start(2, &Formation::Join, &flags);
    let address = cluster.address(1);
    check(address, &OTHERS);
    for entry_point in [Rqlite("/db/execute"), Load] {
        reset(address, "");
        send(address, entry_point, &["DELETE FROM users"]);
        assert_eq!(query(address, "SELECT count(*) FROM notes"), json!([[2]]));
    }
    let quoted = [r#"UPDATE notes SET body = "text""#];
    send(address, Rqlite("/db/execute"), &quoted);
    let bodies = query(address, "SELECT DISTINCT body FROM notes");
    assert_eq!(bodies, json!([["text"]]));
}

#[test]
fn new_definition_rejects_a_mistyped_condition() {
    let cluster = ProcessCluster::start(1, &Formation::Join, &[]);
    let address = cluster.address(0);
    for definition in [
        r#"CREATE VIEW old AS SELECT id FROM users WHERE "NAME" <> "a""#,
        r#"CREATE INDEX i ON users(id) WHERE "NAME" IS NOT NULL"#,
        r#"CREATE TABLE new(email CHECK ("NAME" LIKE "%@%"))"#,
        r#"ALTER TABLE notes ADD COLUMN email CHECK ("NAME" <> '')"#,
        r#"CREATE TRIGGER t AFTER INSERT ON notes BEGIN
             SELECT RAISE(ABORT, "no") WHERE new.body = "x";
             DELETE FROM users WHERE id <> "new"."owner" AND "NAME" <> new.body;
           END"#,
        r#"CREATE TRIGGER t AFTER UPDATE OF begin ON notes BEGIN
             DELETE FROM users WHERE ("NAME" || '') COLLATE nocase <> new.body;
             SELECT * FROM (SELECT new.body) WHERE "body" BETWEEN "a" AND "z";
           END"#,
        r#"CREATE TRIGGER t AFTER INSERT ON notes
           WHEN EXISTS (SELECT 1 FROM users WHERE "NAME" = new.body) BEGIN SELECT 1; END"#,
    ] {
        let mistyped = definition.replace("NAME", "emial");
        reset(address, "");
        for entry_point in [Rqlite("/db/execute"), Sequence, Script] {
            let output = send(address, entry_point, &[&mistyped]);
            assert!(output.contains("name mistyped?"), "{mistyped}: {output}");
        }
        let correct = definition.replace("NAME", "email");
        let output = send(address, Rqlite("/db/execute"), &[&correct]);
        assert!(!output.contains("error"), "{correct}: {output}");
        // A dump of a database that has the definition must load.
        reset(address, "");
        assert_eq!(send(address, Import, &[&mistyped]), "");
    }
    let early = r#"CREATE VIEW early AS SELECT 1 FROM later WHERE "a" = 1"#;
    assert!(!send(address, Rqlite("/db/execute"), &[early]).contains("error"));
}

fn check(address: &str, entry_points: &[EntryPoint]) {
    let mut differences = Vec::new();
    for scenario in SCENARIOS {
        for &entry_point in entry_points.iter().filter(|it| applies(scenario, **it)) {
            reset(address, scenario.setup);
            let output = send(address, entry_point, scenario.statements);
            let rows = query(address, scenario.query).to_string();
            let is_reported = match scenario.error {
                Some(error) => output.contains(error),
                None => !output.to_lowercase().contains("error\""),
            };
            if rows != scenario.rows || !is_reported {
                let rule = scenario.rule;
                differences.push(format!("{rule}: {entry_point:?}: {rows}: {output}"));
            }
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

/// As in a local libSQL file, a session accepts no string in double quotes.
fn applies(scenario: &Scenario, entry_point: EntryPoint) -> bool {
    if scenario.differs_in_libsql {
        // The console's own script rewrites the statement, which a test in the browser checks.
        return !matches!(entry_point, Sequence | Console);
    }
    !scenario.has_quoted_strings || entry_point == Import || OF_RQLITE.contains(&entry_point)
}

fn reset(address: &str, setup: &str) {
    let client = databases::client();
    let _ = client
        .execute_sql(address, &format!("{RESET} {setup}"))
        .expect_success();
}

fn query(address: &str, sql: &str) -> Value {
    let body = json!([sql]).to_string();
    let response = post(address, "/db/query", "application/json", &body);
    let response: Value = serde_json::from_str(&response).unwrap();
    response["results"][0]["values"].clone()
}

/// Returns all that the client gets to see.
fn send(address: &str, entry_point: EntryPoint, statements: &[&str]) -> String {
    let script = statements.join(";\n") + ";\n";
    let post_json = |path, body: Value| post(address, path, "application/json", &body.to_string());
    let pipeline = |request: Value| {
        let body = json!({ "requests": [request, { "type": "close" }] });
        post_json("/v3/pipeline", body)
    };
    match entry_point {
        Rqlite(path) => post_json(path, json!(statements)),
        PlainText => post(address, "/db/execute", "text/plain", &script),
        Load => post(address, "/db/load", "text/plain", &script),
        Sequence => pipeline(json!({ "type": "sequence", "sql": script })),
        Console => {
            let step = |(number, sql): (usize, &&str)| {
                let earlier = number.checked_sub(1);
                let condition = earlier.map(|step| json!({ "type": "ok", "step": step }));
                json!({ "condition": condition, "stmt": hrana::statement(sql, &[]) })
            };
            let steps = Vec::from_iter(statements.iter().enumerate().map(step));
            let response = pipeline(json!({ "type": "batch", "batch": { "steps": steps } }));
            // Unlike other responses, this one has a list of errors even if there is none.
            response.replace("\"message\"", "\"error\"")
        }
        Arguments => command(&[&["shell", "-host", address], statements].concat(), ""),
        Script => command(&["shell", "-host", address], &script),
        Import => {
            let dir = scratch::on_disk();
            let file = dir.path().join("script.sql");
            std::fs::write(&file, script).unwrap();
            command(&["import", "-host", address, file.to_str().unwrap()], "")
        }
    }
}

fn post(address: &str, path: &str, content_type: &str, body: &str) -> String {
    let response = databases::client().post(address, path, content_type, body.as_bytes());
    response.unwrap().body
}

fn command(arguments: &[&str], input: &str) -> String {
    let mut child = Command::new(process::binary())
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut stdin = child.stdin.take().unwrap();
    stdin.write_all(input.as_bytes()).unwrap();
    drop(stdin);
    let output = child.wait_with_output().unwrap();
    if output.status.success() {
        return String::new();
    }
    format!("\"error\": {}", String::from_utf8_lossy(&output.stderr))
}

#[test]
fn data_version_changes_with_each_commit_on_every_connection() {
    let cluster = ProcessCluster::start(2, &Formation::Join, &[]);
    let (leader, follower) = (cluster.address(0), cluster.address(1));
    reset(leader, "");
    let mut stream = hrana::Stream::new();
    // The first stream commits the key for batons.
    stream.execute(follower, "SELECT 1").unwrap();
    let mut seen = std::collections::BTreeSet::new();
    for _ in 0..10 {
        databases::execute(leader, "default", "UPDATE notes SET body = body || 'x'");
        let version = query(leader, "PRAGMA data_version");
        assert_eq!(
            query(follower, "SELECT * FROM pragma_data_version"),
            version
        );
        let of_session = stream.execute(follower, "PRAGMA data_version").unwrap();
        assert_eq!(json!([[of_session.integer()]]), version);
        assert!(seen.insert(of_session.integer()), "{seen:?}");
    }
}
