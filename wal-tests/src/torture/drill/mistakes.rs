//! The mistakes of an operator that the drill injects.

use std::process::Command;

use serde_json::{Value, json};

use super::data_mistakes::DataMistake;
use super::init::{self, Init};
use crate::cluster::{Formation, ProcessCluster};
use crate::databases::{api, at, client};
use crate::torture::disks;
use crate::{process, scratch};

/// A mistake that is made while one node is down.
#[derive(Clone, Copy, Debug)]
pub enum Mistake {
    /// The node gets a flag with which its queries fail.
    DifferingFlag,
    /// The node runs without `--archive`.
    MissingFlag,
    /// The node archives to another directory.
    ChangedArchive,
    /// The node runs on an empty directory, and later on its volume again.
    MissingVolume,
    /// The node's files that match this pattern are deleted.
    DeletedFiles(&'static str),
    /// A rehearsal of `init --recover` keeps the cluster's `--archive`, and drops all tables.
    Rehearsal,
    /// The node loses its data, and the operator runs `init` on it and then on every other node.
    NeedlessInit(Init),
    /// Data is damaged, and then repaired from the archive.
    Data(DataMistake),
}

/// What a mistake leaves until it is corrected.
pub(super) struct Made {
    pub(super) node: usize,
    /// The right arguments of the node.
    pub(super) arguments: Vec<String>,
    /// Whether another cluster has written to the archive.
    pub(super) has_clone: bool,
    _dir: scratch::Dir,
}

impl Mistake {
    /// Every mistake.
    pub const ALL: [Self; 14] = [
        Self::DifferingFlag,
        Self::MissingFlag,
        Self::ChangedArchive,
        Self::MissingVolume,
        Self::DeletedFiles("*.log"),
        Self::DeletedFiles("*.seg"),
        Self::DeletedFiles("*-wal"),
        Self::Rehearsal,
        Self::NeedlessInit(Init::New),
        Self::NeedlessInit(Init::Recover),
        Self::NeedlessInit(Init::Copy),
        Self::Data(DataMistake::Update),
        Self::Data(DataMistake::Delete),
        Self::Data(DataMistake::PartialDump),
    ];

    pub(super) fn make(self, cluster: &mut ProcessCluster, node: usize) -> Made {
        cluster.kill(node);
        let dir = scratch::in_memory();
        let path = dir.path().display().to_string();
        let right = cluster.arguments(node).clone();
        let archive = format!("-archive={}", init::archive(&right));
        let mut wrong = right.clone();
        let mut has_clone = false;
        match self {
            Self::DifferingFlag => wrong.insert(0, "-http-max-response=1KiB".to_owned()),
            Self::MissingFlag => wrong.retain(|it| *it != archive),
            Self::ChangedArchive => {
                wrong.retain(|it| *it != archive);
                wrong.insert(0, format!("-archive=file://{path}"));
            }
            Self::MissingVolume => *wrong.last_mut().expect("no data directory") = path,
            Self::DeletedFiles(pattern) => delete_files(cluster, node, pattern),
            Self::Data(mistake) => mistake.make_and_repair(cluster, dir.path()),
            Self::Rehearsal => has_clone = rehearse(&archive),
            Self::NeedlessInit(_) => {
                disks::wipe(cluster.data_dir(node)).expect("failed to wipe the data directory");
            }
        }
        *cluster.arguments(node) = wrong;
        cluster.start_node(node);
        if let Self::NeedlessInit(init) = self {
            for offset in 0..cluster.size() {
                init.repeat(cluster, (node + offset) % cluster.size());
            }
        }
        Made {
            node,
            arguments: right,
            has_clone,
            _dir: dir,
        }
    }
}

pub(super) fn delete_files(cluster: &ProcessCluster, node: usize, pattern: &str) {
    let mut find = Command::new("find");
    find.arg(cluster.data_dir(node))
        .args(["-name", pattern, "-delete"]);
    assert!(find.status().is_ok_and(|status| status.success()));
}

/// Returns whether the rehearsal has taken over the archive.
fn rehearse(archive_flag: &str) -> bool {
    let flags = [archive_flag, crate::databases::OPEN_USERS];
    let mut clone = ProcessCluster::prepare(1, &Formation::Init, &flags);
    clone.start_node(0);
    if !init::try_takeover(&mut clone) {
        return false;
    }
    clone.wait_ready(0);
    let listed = clone.wait("the catalog of the clone", |clone| {
        let response = api(clone.address(0), "GET", "", &Value::Null);
        (response.status == 200)
            .then(|| response.expect_json())
            .ok_or(String::new())
    });
    for database in listed["databases"].as_array().into_iter().flatten() {
        let address = at(
            clone.address(0),
            database["Name"].as_str().unwrap_or_default(),
        );
        let sql = "SELECT 'DROP TABLE ' || name FROM sqlite_schema WHERE type = 'table'";
        if let Ok(drops) = client().query(&address, "weak", sql) {
            drop(client().execute(&address, &json!(drops.concat())));
        }
    }
    clone.stop(0);
    true
}

/// Runs the command with which a remedy selects a timeline, and returns whether it has one.
pub(super) fn select_as_printed(cluster: &ProcessCluster, remedy: &str) -> bool {
    let mut quoted = remedy.split('`');
    let Some(command) = quoted.find(|it| it.starts_with("wallaby archive select")) else {
        return false;
    };
    let hosts = cluster.addresses().join(",");
    let arguments = command.split(' ').skip(1).chain(["--host", &hosts]);
    let output = process::run(&Vec::from_iter(arguments));
    assert!(
        output.status.success(),
        "FAILED REMEDY {command}: {output:?}"
    );
    true
}

/// Removes the copies that rebuilds and recoveries have set aside, for which the volumes are too small.
pub(super) fn remove_quarantined(cluster: &ProcessCluster) {
    let dirs = (0..cluster.size()).flat_map(|node| cluster.data_dir(node).read_dir());
    for entry in dirs.flatten().flatten() {
        let name = entry.file_name().display().to_string();
        if name.starts_with("corrupt-") || name.starts_with("replaced-") {
            drop(std::fs::remove_dir_all(entry.path()));
        }
    }
}
