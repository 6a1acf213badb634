//! Runs the commands of `wallaby help recovery` against an S3 server. The test causes each
//! incident.

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;
use std::time::Duration;

use wal_tests::client::Client;
use wal_tests::ports;
use wal_tests::process::{binary, run};
use wal_tests::s3::{KEYS, Server, serve_s3};
use wal_tests::third_party::{NO_PROXIES, Setup, are_installed};

use super::fixture::{assert_contains, printed, rows_in};

struct Drill<'a> {
    setup: &'a Setup,
    /// The sections that have not been run, as title and text.
    sections: Vec<(String, String)>,
    variables: BTreeMap<&'static str, String>,
    /// The test's address for each one in the manual.
    addresses: BTreeMap<String, String>,
    /// The running nodes by data directory.
    nodes: BTreeMap<String, Server>,
    rows: i64,
}

impl<'a> Drill<'a> {
    fn new(setup: &'a Setup, s3_port: u16) -> Self {
        let page = printed(&run(&["help", "recovery"])).unwrap();
        let sections = page
            .split("\n## ")
            .skip(1)
            .map(|it| it.split_once('\n').unwrap());
        let named = [4001, 4002, 4011, 4012, 4021, 4022, 4031, 4032];
        let addresses = named.iter().zip(ports::reserve(named.len()));
        let addresses = addresses
            .map(|(named, free)| (format!("localhost:{named}"), format!("127.0.0.1:{free}")));
        let url = |path| {
            format!("s3://bucket/{path}?endpoint=http://127.0.0.1:{s3_port}&region=us-east-1")
        };
        let path = format!(
            "{}:{}",
            binary().parent().unwrap().display(),
            std::env::var("PATH").unwrap()
        );
        let mut drill = Self {
            setup,
            sections: sections
                .map(|(title, text)| (title.to_owned(), text.to_owned()))
                .collect(),
            variables: [("ARCHIVE", url("production")), ("PATH", path)].into(),
            addresses: addresses.collect(),
            nodes: BTreeMap::new(),
            rows: 0,
        };
        let peers = page
            .lines()
            .find_map(|line| line.strip_prefix("PEERS="))
            .unwrap();
        let variables = [("PEERS", peers), ("WALLABY_HOST", "localhost:4001")];
        let variables = variables.map(|(name, value)| (name, drill.localize(value)));
        drill.variables.extend(variables);
        drill
    }

    fn localize(&self, text: &str) -> String {
        self.addresses
            .iter()
            .fold(text.to_owned(), |text, (named, free)| {
                text.replace(named, free)
            })
    }

    /// Runs one command line, which must succeed. A trailing `&` starts a node.
    #[track_caller]
    fn sh(&mut self, line: &str) -> String {
        let line = self.localize(line);
        let node = line.strip_suffix(" &");
        let mut command = Command::new(if node.is_some() { "sh" } else { "timeout" });
        command
            .current_dir(self.setup.path(""))
            .envs(&self.variables)
            .envs(KEYS)
            .envs(NO_PROXIES);
        let Some(node) = node else {
            command.args(["90", "sh", "-ec", &line]);
            return self.setup.run(command);
        };
        let dir = node.rsplit(' ').next().unwrap();
        command.args(["-c", &format!("exec {node} 2>>{dir}.log")]);
        let replaced = self
            .nodes
            .insert(dir.to_owned(), Server(command.spawn().unwrap()));
        assert!(replaced.is_none());
        String::new()
    }

    /// Runs the commands of the next section.
    #[track_caller]
    fn run(&mut self, title: &str) {
        let (found, text) = self.sections.remove(0);
        assert_eq!(found, title);
        for block in text.split("```bash\n").skip(1) {
            let block = block.split("```").next().unwrap();
            for line in block.replace("\n    ", " ").lines() {
                self.sh(line);
            }
        }
    }

    /// Sets `INDEX` to the commit that `wallaby top` names for a statement, once it is archived.
    #[track_caller]
    fn find_commit(&mut self, statement: &str) {
        let top = self.sh("wallaby top --once --sort last");
        let line = top.lines().find(|line| line.contains(statement)).unwrap();
        let (_, index) = line.trim_end_matches(']').rsplit_once("index ").unwrap();
        self.variables.insert("INDEX", index.to_owned());
        self.sh(
            "until rm -f check.db* && wallaby restore --index $INDEX --output check.db; \
                 do sleep 0.5; done",
        );
    }

    /// Runs the next section. Then checks that no row is lost and that a new one is archived.
    #[track_caller]
    fn follow(&mut self, title: &str) {
        self.run(title);
        self.rows += 1;
        let rows = self.rows;
        self.sql(
            "localhost:4001",
            "CREATE TABLE IF NOT EXISTS orders(v INTEGER PRIMARY KEY)",
        );
        self.sql(
            "localhost:4001",
            &format!("INSERT OR IGNORE INTO orders VALUES({rows})"),
        );
        self.sh(&format!(
            "until rm -f check.db* && wallaby restore \"$ARCHIVE\" check.db && \
             sqlite3 check.db 'SELECT v FROM orders' | grep -x {rows}; do sleep 0.5; done"
        ));
        assert_eq!(
            rows_in(&self.setup.path("check.db"), "orders"),
            Vec::from_iter(1..=rows)
        );
    }

    #[track_caller]
    fn sql(&mut self, host: &str, sql: &str) -> String {
        self.sh(&format!(
            "until wallaby shell -host {host} '{sql}'; do sleep 0.5; done"
        ))
    }

    #[track_caller]
    fn wait_problem(&mut self, pattern: &str) {
        self.sh(&format!(
            "until wallaby status | grep '{pattern}'; do sleep 0.5; done"
        ));
    }

    fn destroy(&mut self, dirs: &[&str]) {
        for dir in dirs {
            self.nodes.remove(*dir).unwrap();
            fs::remove_dir_all(self.setup.path(dir)).unwrap();
        }
    }
}

/// The mistake changes 149 rows and deletes one, in a commit that has another deletion too. Some
/// of those rows, and others, are written later.
fn undo_mistake(drill: &mut Drill<'_>) {
    let shell = |drill: &mut Drill<'_>, sql: &str| drill.sh(&format!("wallaby shell \"{sql}\""));
    let setup = "ALTER TABLE orders RENAME TO kept;
        CREATE TABLE orders(id INTEGER PRIMARY KEY, status, total);
        INSERT INTO orders SELECT value, 'paid ' || value, 0 FROM generate_series(1, 200);
        CREATE TABLE expected AS SELECT * FROM orders";
    shell(drill, setup);
    let mistake = "BEGIN; UPDATE orders SET status = 'cancelled' WHERE id < 150;
        DELETE FROM orders WHERE id IN (149, 199); COMMIT";
    shell(drill, mistake);
    for table in ["orders", "expected"] {
        let later = "UPDATE T SET status = 'shipped' WHERE id = 1; UPDATE T SET total = id;
            UPDATE T SET total = 0 WHERE id = 149; UPDATE T SET status = 'cancelled' WHERE id = 160;
            DELETE FROM T WHERE id IN (2, 170, 199); INSERT INTO T VALUES(201, 'new', 1)";
        shell(drill, &later.replace(" T ", &format!(" {table} ")));
    }
    drill.find_commit("UPDATE orders SET status = ? WHERE id < ?");
    drill.run("Undo an accidental DELETE or UPDATE");
    let [rows, expected] = ["orders", "expected"]
        .map(|table| shell(drill, &format!("SELECT * FROM {table} ORDER BY id")));
    assert_eq!(rows, expected);
    assert_contains(&rows, "paid 149");
    shell(
        drill,
        "DROP TABLE orders; ALTER TABLE kept RENAME TO orders",
    );
}

/// A refresh discards what staging has written, and ends healthy.
fn clone_and_refresh(drill: &mut Drill<'_>) {
    drill.sections.insert(0, drill.sections[0].clone());
    for rows in ["1005", "1006"] {
        drill.nodes.remove("staging");
        drill.follow("Cloning production for staging");
        assert_contains(
            &drill.sql("localhost:4031", "SELECT 1000 + count(*) FROM orders"),
            rows,
        );
        drill.sql("localhost:4031", "DELETE FROM orders");
    }
}

fn named_database_incidents(drill: &mut Drill<'_>) {
    let acme = "localhost:4001 -database acme";
    drill.sh("wallaby database create acme");
    drill.sql(acme, "CREATE TABLE IF NOT EXISTS t AS SELECT 4711 AS v");
    drill.sh("wallaby database delete acme -yes");
    drill.follow("A named database was deleted");
    assert_contains(&drill.sql(acme, "SELECT v FROM t"), "4711");

    drill.sh("until wallaby verify -database acme \"$ARCHIVE\"; do sleep 0.5; done");
    drill.sh("wallaby database delete acme -purge -yes");
    drill.sh("until wallaby verify -database acme \"$ARCHIVE\" 2>&1 | grep 'no database named'; do sleep 0.5; done");
}

#[test]
#[ignore = "third party: cargo test-all --ci"]
fn runbook_works_against_s3() {
    if !are_installed(&["sqlite3"]) {
        return;
    }
    let setup = Setup::new("disaster recovery runbook");
    let Some((_server, port)) = serve_s3(&setup) else {
        return;
    };
    let (mut drill, client) = (
        Drill::new(&setup, port),
        Client::new(Duration::from_secs(30)),
    );
    drill.follow("Before an incident");
    undo_mistake(&mut drill);

    drill.sql("localhost:4001", "DROP TABLE IF EXISTS orders");
    drill.sql(
        "localhost:4001",
        "CREATE TABLE IF NOT EXISTS later AS SELECT 7 AS v",
    );
    drill.find_commit("DROP TABLE IF EXISTS orders");
    drill.follow("A table was dropped");
    assert_eq!(rows_in(&setup.path("before.db"), "orders"), [1]);
    assert_eq!(rows_in(&setup.path("check.db"), "later"), [7]);

    drill.destroy(&["data3"]);
    drill.follow("A node is lost");

    drill.destroy(&["data2", "data3"]);
    drill.follow("The quorum is lost");

    drill.destroy(&["data1", "data2", "data3"]);
    drill.follow("The cluster is lost");

    clone_and_refresh(&mut drill);
    drill.destroy(&["staging"]);
    drill.sh("wallaby serve -http-addr localhost:4031 -raft-addr localhost:4032 -archive \"$ARCHIVE\" -auto-restore \"$ARCHIVE\" staging &");
    drill.sql("localhost:4031", "DELETE FROM orders");
    drill.wait_problem("this cluster archives to timeline 3");
    drill.destroy(&["staging"]);
    drill.variables.insert("TIMELINE", "3".to_owned());
    drill.follow("A clone has written to production's archive");

    let output = drill.sh("wallaby archive snapshot \"$ARCHIVE\"");
    let key = output
        .trim()
        .trim_end_matches('.')
        .rsplit(' ')
        .next()
        .unwrap();
    assert!(key.starts_with("production/timelines/3/0009/"), "{output}");
    drill.sh(&format!(
        "environment/bin/python -c \"import boto3; boto3.client('s3', verify=False, \
         endpoint_url='http://127.0.0.1:{port}').put_object(Bucket='bucket', Key='{key}', Body=b'x')\""
    ));
    assert_contains(&drill.sh("! wallaby verify \"$ARCHIVE\""), key);
    assert_contains(&drill.sh("! wallaby verify"), key);
    drill.follow("The archive has a gap or a corrupt object");
    named_database_incidents(&mut drill);
    assert_eq!(drill.sections, []);

    // The server starts to check credentials while the cluster is idle.
    let s3 = format!("127.0.0.1:{port}");
    client
        .post(&s3, "/moto-api/reset-auth", "text/plain", b"0")
        .unwrap();
    drill.wait_problem("archiving to .*403");
}
