//! An archive in a directory, and operator actions on clusters whose data is one table of numbers.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use rustix::fs::{CWD, RenameFlags, renameat_with};
use serde_json::json;
use wal_tests::client::Outcome;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::process::run;
use wal_tests::scratch;
use wal_tests::third_party::copy;
use wallaby_archive::timestamp;

pub(super) struct Archive {
    dir: scratch::Dir,
    pub(super) url: String,
}

impl Archive {
    pub(super) fn new() -> Self {
        let dir = scratch::on_disk();
        let url = format!("file://{}", dir.path().join("archive").display());
        Self { dir, url }
    }

    /// A path next to the archive, whose own directory is `archive`.
    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// A cluster with the recommended configuration, not yet started.
    pub(super) fn prepare(&self, nodes: usize, flags: &[&str]) -> ProcessCluster {
        let fixed = ["-archive", &self.url, "-auto-restore", &self.url];
        let formation = if nodes == 1 {
            Formation::Join
        } else {
            Formation::Expect
        };
        ProcessCluster::prepare(nodes, &formation, &[&fixed, flags].concat())
    }

    pub(super) fn start(&self, nodes: usize, flags: &[&str]) -> ProcessCluster {
        let mut cluster = self.prepare(nodes, flags);
        start(&mut cluster);
        cluster
    }

    /// A single node on a copy of the first node's data directory, not yet started.
    pub(super) fn clone_of(&self, stopped: &ProcessCluster, flags: &[&str]) -> ProcessCluster {
        let clone = self.prepare(1, flags);
        copy(stopped.data_dir(0), clone.data_dir(0));
        clone
    }

    /// Runs `wallaby` with these arguments and the URL.
    pub(super) fn run(&self, arguments: &[&str]) -> Result<String, String> {
        printed(&run(&[arguments, &[&self.url]].concat()))
    }

    /// The restored rows, and what the command printed.
    pub(super) fn restore(&self, flags: &[&str]) -> Result<(Vec<i64>, String), String> {
        let dir = tempfile::tempdir_in(self.dir.path()).unwrap();
        let file = dir.path().join("restored.db");
        let arguments = ["restore", &self.url, file.to_str().unwrap()];
        let output = printed(&run(&[&arguments, flags].concat()));
        assert_eq!(output.is_ok(), file.exists(), "{output:?}");
        output.map(|output| (rows_in(&file, "t"), output))
    }

    #[track_caller]
    pub(super) fn wait_rows(&self, cluster: &mut ProcessCluster, flags: &[&str], expected: &[i64]) {
        cluster.wait(&format!("the archive to restore {expected:?}"), |_| {
            let (rows, output) = self.restore(flags)?;
            (rows == expected)
                .then_some(())
                .ok_or(format!("{rows:?}: {output}"))
        });
    }

    /// Inserts `row`, and waits until a restore returns the rows from 1 to `row`.
    #[track_caller]
    pub(super) fn extend(&self, cluster: &mut ProcessCluster, row: i64) {
        insert(cluster, row);
        self.wait_rows(cluster, &[], &Vec::from_iter(1..=row));
    }

    /// Atomically swaps the archive's directory with a file, which makes every request fail.
    pub(super) fn toggle_outage(&self) {
        self.toggle("archive");
    }

    /// Like [`Self::toggle_outage`], for the named databases only. Nodes can start meanwhile.
    pub(super) fn toggle_outage_of_databases(&self) {
        self.toggle("archive/databases");
    }

    /// Atomically swaps a folder with the path `away`.
    pub(super) fn toggle(&self, folder: &str) {
        let (archive, away) = (self.path(folder), self.path("away"));
        if !away.exists() {
            fs::write(&away, "not a directory").unwrap();
        }
        renameat_with(CWD, archive, CWD, away, RenameFlags::EXCHANGE).unwrap();
    }

    /// The finished, non-empty objects under a folder of the archive, sorted by key.
    pub(super) fn objects(&self, folder: &str) -> Vec<PathBuf> {
        let (mut pending, mut found) = (vec![self.path("archive").join(folder)], Vec::new());
        while let Some(path) = pending.pop() {
            if let Ok(entries) = fs::read_dir(&path) {
                pending.extend(entries.map(|entry| entry.unwrap().path()));
            } else if path
                .extension()
                .is_some_and(|it| it == "log" || it == "ltx" || it == "history")
            {
                found.push(path);
            }
        }
        found.sort();
        found
    }

    /// The log objects of the first timeline, without the anchors.
    pub(super) fn log_objects(&self) -> Vec<PathBuf> {
        let mut objects = self.objects("wallaby");
        objects.retain(|path| !path.file_name().unwrap().to_str().unwrap().contains('-'));
        objects
    }
}

/// The wall clock of a cluster's nodes, controlled through libfaketime.
pub(super) struct Clock(PathBuf);

impl Clock {
    /// Returns `None`, and reports the test as skipped, if libfaketime is not installed.
    pub(super) fn install(cluster: &mut ProcessCluster, file: PathBuf) -> Option<Self> {
        let arguments = ["-m", "-f", "+0", "printenv", "LD_PRELOAD"];
        let Ok(library) = Command::new("faketime").args(arguments).output() else {
            println!("skipped: clock jumps need the program faketime");
            return None;
        };
        cluster.set_variable(
            "LD_PRELOAD",
            String::from_utf8_lossy(&library.stdout).trim(),
        );
        cluster.set_variable("FAKETIME_TIMESTAMP_FILE", file.to_str().unwrap());
        for name in [
            "FAKETIME_NO_CACHE",
            "FAKETIME_DONT_FAKE_MONOTONIC",
            "FAKETIME_DISABLE_SHM",
            "NO_FAKE_STAT",
        ] {
            cluster.set_variable(name, "1");
        }
        let clock = Self(file);
        clock.set("+0");
        Some(clock)
    }

    pub(super) fn set(&self, offset: &str) {
        let staged = self.0.with_extension("new");
        fs::write(&staged, offset).unwrap();
        fs::rename(staged, &self.0).unwrap();
    }
}

pub(super) fn now() -> String {
    timestamp::text(timestamp::now())
}

/// Standard output and standard error, as `Err` if the command failed.
pub(super) fn printed(output: &Output) -> Result<String, String> {
    let text = String::from_utf8_lossy(&[&*output.stdout, &output.stderr].concat()).into_owned();
    assert!(!text.contains("panicked"), "{text}");
    if output.status.success() {
        Ok(text)
    } else {
        Err(text)
    }
}

#[track_caller]
pub(super) fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is not in: {text}");
}

pub(super) fn rows_in(file: &Path, table: &str) -> Vec<i64> {
    let database = rusqlite::Connection::open(file).unwrap();
    if !database.table_exists(None, table).unwrap() {
        return Vec::new();
    }
    let mut query = database
        .prepare(&format!("SELECT v FROM {table} ORDER BY v"))
        .unwrap();
    let rows = query.query_map([], |row| row.get(0)).unwrap();
    rows.map(Result::unwrap).collect()
}

#[track_caller]
pub(super) fn rows(cluster: &mut ProcessCluster) -> Vec<i64> {
    let rows = cluster.wait("a query", |cluster| {
        cluster.client().query(
            cluster.address(0),
            "linearizable",
            "SELECT v FROM t ORDER BY v",
        )
    });
    rows.iter().map(|row| row[0].as_i64().unwrap()).collect()
}

/// Inserts a row. The request is idempotent, so it is retried across elections.
#[track_caller]
pub(super) fn insert(cluster: &mut ProcessCluster, row: i64) {
    let statements = json!([
        "CREATE TABLE IF NOT EXISTS t(v INTEGER PRIMARY KEY)",
        ["INSERT OR IGNORE INTO t VALUES(?)", row]
    ]);
    cluster.wait("an insert", |cluster| {
        match cluster.client().execute(cluster.address(0), &statements) {
            Outcome::Completed(response) if response.error().is_none() => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
}

pub(super) fn start(cluster: &mut ProcessCluster) {
    cluster.start_all(&Formation::Expect);
}

pub(super) fn kill_all(cluster: &mut ProcessCluster) {
    for node in 0..cluster.size() {
        if cluster.serving(node) {
            cluster.kill(node);
        }
    }
}

pub(super) fn wipe_all(cluster: &mut ProcessCluster) {
    kill_all(cluster);
    (0..cluster.size()).for_each(|node| fs::remove_dir_all(cluster.data_dir(node)).unwrap());
}

/// Writes a `peers.json` that names only the first node.
pub(super) fn write_peers_file(cluster: &ProcessCluster) {
    let peers = json!([{"id": "node1", "address": cluster.flag(0, "-raft-addr")}]);
    let dir = cluster.data_dir(0).join("raft");
    fs::create_dir_all(&dir).unwrap();
    fs::write(dir.join("peers.json"), peers.to_string()).unwrap();
}

pub(super) fn flip_bit(file: &Path, offset: usize) {
    let mut bytes = fs::read(file).unwrap();
    let offset = offset % bytes.len();
    bytes[offset] ^= 0x40;
    fs::write(file, bytes).unwrap();
}

/// The failing checks that the first node reports, as name and cause.
pub(super) fn problems(cluster: &ProcessCluster) -> Result<Vec<(String, String)>, String> {
    let problems = cluster
        .client()
        .json(cluster.address(0), "/status?key=health.problems")?;
    let problems = problems.as_array().ok_or("no health report")?.iter();
    let fields =
        problems.map(|it| ["check", "cause"].map(|key| it[key].as_str().unwrap().to_owned()));
    Ok(fields.map(Into::into).collect())
}

/// Waits until a check fails with this text in its cause, and `wallaby status` fails with it too.
#[track_caller]
pub(super) fn wait_problem(cluster: &mut ProcessCluster, check: &str, text: &str) {
    cluster.wait(&format!("{check} to report {text:?}"), |cluster| {
        let problems = problems(cluster)?;
        if !problems
            .iter()
            .any(|(name, cause)| name == check && cause.contains(text))
        {
            return Err(format!("{problems:?}"));
        }
        match printed(&run(&["status", "-strict", "-host", cluster.address(0)])) {
            Err(output) if output.contains(check) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
}

#[track_caller]
pub(super) fn wait_healthy(cluster: &mut ProcessCluster) {
    cluster.wait("a healthy cluster with a recovery window", |cluster| {
        let health = cluster
            .client()
            .json(cluster.address(0), "/status?key=health")?;
        if !health["archive"]["recovery_window"].is_object() {
            return Err(health.to_string());
        }
        status(cluster)
    });
}

pub(super) fn status(cluster: &ProcessCluster) -> Result<String, String> {
    printed(&run(&["status", "-host", cluster.address(0)]))
}

/// The timeline that the cluster writes.
#[track_caller]
pub(super) fn timeline(cluster: &mut ProcessCluster) -> String {
    cluster.wait("a timeline", |cluster| {
        let health = cluster
            .client()
            .json(cluster.address(0), "/status?key=health")?;
        let number = health["archive"]["timeline"].as_u64();
        number
            .map(|number| number.to_string())
            .ok_or(health.to_string())
    })
}
