//! Loads are atomic, overwrite only on request, and reproduce what was dumped.

mod atomic;
mod pending;
mod round_trip;
mod steps;
mod tables;

use std::io::Write as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use serde_json::{Value, json};
use wal_tests::client::Client;
use wal_tests::cluster::ProcessCluster;
use wal_tests::process::run;

const FAMILY: &str = "CREATE TABLE p(id INTEGER PRIMARY KEY); INSERT INTO p VALUES(1), (2);
    CREATE TABLE c(p REFERENCES p ON DELETE CASCADE); INSERT INTO c VALUES(1), (2);";

/// The HTTP address of a node.
struct Node(String);

impl Node {
    fn of(cluster: &ProcessCluster, node: usize) -> Self {
        Self(cluster.address(node).to_owned())
    }

    /// The response body, as an error if the load failed.
    fn load(&self, query: &str, body: impl AsRef<[u8]>) -> Result<String, String> {
        let path = format!("/db/load?timeout=5m&{query}");
        let response = client()
            .post(&self.0, &path, "text/plain", body.as_ref())
            .unwrap();
        if response.status == 200 && !response.body.contains("\"error\"") {
            Ok(response.body)
        } else {
            Err(response.body)
        }
    }

    /// The output of a `wallaby` command, as an error if it failed.
    fn command(&self, arguments: &[&str]) -> Result<String, String> {
        let url = format!("http://{}", self.0);
        let output = run(&[&[arguments[0], "-to", &url], &arguments[1..]].concat());
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        if output.status.success() {
            Ok(text)
        } else {
            Err(text)
        }
    }

    #[track_caller]
    fn execute(&self, sql: &str) {
        let _ = client().execute_sql(&self.0, sql).expect_success();
    }

    #[track_caller]
    fn rows(&self, sql: &str) -> Value {
        json!(client().query(&self.0, "strong", sql).unwrap())
    }

    fn backup(&self, query: &str) -> Vec<u8> {
        client()
            .download(&self.0, &format!("/db/backup?{query}"))
            .unwrap()
            .bytes
    }

    fn dump(&self) -> String {
        String::from_utf8(self.backup("fmt=sql")).unwrap()
    }

    fn enforces_foreign_keys(&self) -> bool {
        let orphan = client().execute_sql(&self.0, "BEGIN; INSERT INTO c VALUES(99); ROLLBACK");
        format!("{orphan:?}").contains("FOREIGN KEY")
    }
}

fn client() -> Client {
    Client::new(Duration::from_secs(600))
}

/// Pipes SQL into the sqlite3 program. Returns the path of the database.
#[track_caller]
fn sqlite3(dir: &Path, name: &str, sql: &str) -> String {
    let path = dir.join(name).display().to_string();
    let mut command = Command::new("sqlite3");
    let mut child = command
        .args(["-bail", &path])
        .stdin(Stdio::piped())
        .spawn()
        .unwrap();
    child
        .stdin
        .take()
        .unwrap()
        .write_all(sql.as_bytes())
        .unwrap();
    assert!(child.wait().unwrap().success(), "{sql}");
    path
}

#[track_caller]
fn assert_contains(text: &str, expected: &str) {
    assert!(text.contains(expected), "{expected:?} is not in {text}");
}
