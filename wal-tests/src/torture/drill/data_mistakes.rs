//! Mistakes that damage data, each with the repair of the runbook. They use tables of their own.

use std::path::Path;

use serde_json::{Value, json};

use crate::cluster::ProcessCluster;
use crate::process;

/// A command that an operator regrets.
#[derive(Clone, Copy, Debug)]
pub enum DataMistake {
    /// An UPDATE lacks its WHERE clause, and is undone from a copy beside the table.
    Update,
    /// A DELETE lacks its WHERE clause, and the table is restored.
    Delete,
    /// The dump of one table is restored as the whole database.
    PartialDump,
}

impl DataMistake {
    /// Makes the mistake, and repairs it. Panics unless the earlier rows return, and every id is
    /// given out once.
    pub(super) fn make_and_repair(self, cluster: &mut ProcessCluster, dir: &Path) {
        let mut operator = Operator(cluster);
        operator.sql(SETUP);
        let before = operator.sql(ROWS);
        match self {
            Self::Update => {
                let index = operator.write("UPDATE mistaken SET total = 0");
                operator.sql(INSERT);
                operator.restore(index, &["--as=mistaken_old"]);
                operator.sql(UNDO_UPDATE);
            }
            Self::Delete => {
                let index = operator.write("DELETE FROM mistaken");
                operator.sql(INSERT);
                operator.restore(index, &["--yes"]);
            }
            Self::PartialDump => {
                let file = &dir.join("partial.sql").display().to_string();
                operator.succeed(&["backup", "--tables=given", file]);
                let error = operator.run(&["restore", "--yes", file]).err();
                assert!(error.is_some_and(|error| error.contains("partial dump")));
            }
        }
        assert_eq!(operator.sql(ROWS), before, "{self:?}");
        operator.sql(INSERT);
        let counts = "SELECT count(*) - count(DISTINCT id) AS repeated FROM given";
        assert_eq!(operator.sql(counts), json!([{"repeated": 0}]), "{self:?}");
        operator.sql("DROP TABLE mistaken; DROP TABLE given");
    }
}

struct Operator<'a>(&'a mut ProcessCluster);

impl Operator<'_> {
    fn run(&self, arguments: &[&str]) -> Result<Value, String> {
        run(self.0, arguments)
    }

    /// Repeats a command that is safe to repeat until it succeeds.
    fn succeed(&mut self, arguments: &[&str]) -> Value {
        self.0.wait(arguments[0], |cluster| run(cluster, arguments))
    }

    fn sql(&mut self, sql: &str) -> Value {
        self.succeed(&["shell", sql])
    }

    /// Runs a write, and returns its Raft index as `wallaby top` shows it.
    fn write(&mut self, sql: &str) -> u64 {
        self.sql(sql);
        let top = self.succeed(&["top", "--sort=last"]);
        let mut statements = top["statements"].as_array().into_iter().flatten();
        let own = statements.find(|it| it["sql"] == sql.replace('0', "?"));
        let index = own.and_then(|own| own["last_write"]["raft_index"].as_u64());
        index.expect("`top` lists the write")
    }

    fn restore(&mut self, index: u64, flags: &[&str]) {
        let before = format!("--index={}", index - 1);
        self.succeed(&[&["restore", "--tables=mistaken", &before], flags].concat());
    }
}

fn run(cluster: &ProcessCluster, arguments: &[&str]) -> Result<Value, String> {
    let hosts = cluster.addresses().join(",");
    let flags = ["--json", "--database=default", "--host", &hosts];
    let output = process::run(&[arguments, &flags].concat());
    if !output.status.success() {
        return Err(format!("{output:?}"));
    }
    Ok(serde_json::from_slice(&output.stdout).unwrap_or_default())
}

const SETUP: &str = "BEGIN IMMEDIATE;
    CREATE TABLE IF NOT EXISTS mistaken(id INTEGER PRIMARY KEY AUTOINCREMENT, total);
    CREATE TABLE IF NOT EXISTS given(id);
    CREATE TRIGGER IF NOT EXISTS note AFTER INSERT ON mistaken
    BEGIN INSERT INTO given VALUES(new.id); END;
    INSERT INTO mistaken(total) SELECT value FROM generate_series(1, 149);
    COMMIT";
const ROWS: &str = "SELECT id, total FROM mistaken WHERE total > 0";
const INSERT: &str = "INSERT INTO mistaken(total) VALUES(-1)";
const UNDO_UPDATE: &str = "BEGIN IMMEDIATE;
    UPDATE mistaken SET total = old.total FROM mistaken_old AS old WHERE old.id = mistaken.id;
    DROP TABLE mistaken_old;
    COMMIT";
