//! The file `order.json`: what a node has been told to do at its start, until that is done.
//!
//! Releases up to 0.6 keep three of its parts in files of their own. Each is read as that part, and
//! stays until the part is done, so that the node can still go back to such a release.

use std::path::Path;
use std::{fs, io};

use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::data_dir::identity::write_durably;
use crate::data_dir::text_file;
use crate::recovery::rebuild::Aside;
use wallaby_runtime::error::Error;
use wallaby_runtime::start::Successor;

/// A node's order. Its parts can overlap, as when a quorum is lost during a restore.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Order {
    /// The cluster's first data must come from the source of `wallaby init` or `--auto-restore`.
    pub restores: bool,
    /// The node's part in `wallaby recover`.
    pub recovery: Option<Refounding>,
    /// What the first leader after that recovery must commit.
    pub recovered: Option<Recovered>,
    /// The ID of the cluster that a node without data is to join.
    pub follows: Option<u128>,
    /// The successor that a node with data has met.
    pub superseded: Option<Superseded>,
}

/// A node's part in `wallaby recover`.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub struct Refounding {
    /// The end of the log when the order was given. A later commit cancels the order. `None` once
    /// that has been checked, and for a node without a log.
    pub last_index: Option<u64>,
    /// Where the node's copy goes.
    pub aside: Aside,
    /// The names and Raft addresses of the other survivors.
    pub others: Vec<(String, String)>,
    /// If this node is the founder, its name and the other survivors after their restart.
    pub founder: Option<(String, Vec<Follower>)>,
}

/// A survivor that has set its copy aside.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub struct Follower {
    /// Its name.
    pub name: String,
    /// Its new Raft ID.
    pub raft_id: u64,
    /// Its Raft address.
    pub raft_addr: String,
    /// Whether it has no vote.
    pub is_read_replica: bool,
}

/// The cluster that a recovery replaces.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub struct Recovered {
    /// Its ID.
    pub from: u128,
    /// The names of the voters that it should have had.
    pub voters: Vec<String>,
}

/// A successor of the node's cluster.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub struct Superseded {
    /// The ID of the node's cluster. A recovery of its own makes the record void.
    pub own: u128,
    /// The cluster that has replaced it.
    pub successor: Successor,
    /// Whether an operator has resumed the node's cluster nevertheless.
    pub is_resumed: bool,
}

impl Order {
    /// The name of the file.
    pub const FILE: &str = "order.json";

    /// Reads the order of the data directory `dir`, which need not exist. Blocks.
    ///
    /// # Errors
    ///
    /// `Io` if a file cannot be read, and `Configuration` or `Corrupt` if it is invalid.
    pub fn load(dir: &Path) -> Result<Self, Error> {
        let mut order: Self = read(&dir.join(Self::FILE))?.unwrap_or_default();
        order.restores |= dir.join(RESTORE_MARKER).exists();
        if order.recovery.is_none() {
            order.recovery = read(&dir.join(RECOVERY_MARKER))?;
        }
        let successor = text_file::load(dir, SUCCESSOR_MARKER)?;
        let successor = successor.and_then(|text| u128::from_str_radix(text.trim_end(), 16).ok());
        order.follows = order.follows.or(successor);
        Ok(order)
    }

    /// Changes the order atomically and durably. Blocks.
    ///
    /// # Errors
    ///
    /// Those of [`Self::load`], and `Io` if a file cannot be written or removed.
    pub fn update(dir: &Path, change: impl FnOnce(&mut Self)) -> Result<(), Error> {
        static TURN: Mutex<()> = Mutex::new(());
        let _turn = TURN.lock();
        let before = Self::load(dir)?;
        let mut order = before.clone();
        change(&mut order);
        if order == before {
            return Ok(());
        }
        let is_empty = order == Self::default();
        let files = [
            (RESTORE_MARKER, !order.restores),
            (RECOVERY_MARKER, order.recovery.is_none()),
            (SUCCESSOR_MARKER, order.follows.is_none()),
            (Self::FILE, is_empty),
        ];
        for (name, is_done) in files {
            let file = dir.join(name);
            if is_done && file.exists() {
                let removed = fs::remove_file(&file).and_then(|()| fs::File::open(dir)?.sync_all());
                removed.map_err(Error::io(format!("remove {}", file.display())))?;
            }
        }
        if is_empty {
            return Ok(());
        }
        let json = serde_json::to_vec(&order).expect("an order has no map");
        write_durably(dir, Self::FILE, &json)
    }
}

fn read<T: DeserializeOwned>(file: &Path) -> Result<Option<T>, Error> {
    let bytes = match fs::read(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        read => read.map_err(Error::io(format!("read {}", file.display())))?,
    };
    // As `Corrupt`, this would have the node set an intact database aside.
    serde_json::from_slice(&bytes).map_err(|error| {
        Error::Configuration(format!(
            "{} is invalid ({error}); unless a restore or a recovery was in progress, remove it",
            file.display()
        ))
    })
}

const RESTORE_MARKER: &str = "auto-restore.pending";
const RECOVERY_MARKER: &str = "recovery.json";
const SUCCESSOR_MARKER: &str = "successor";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn markers_of_0_6_are_an_order_and_stay_until_it_is_done() {
        let dir = std::env::temp_dir().join(format!("wallaby-order-{}", std::process::id()));
        fs::create_dir_all(&dir).unwrap();
        let recovery = r#"{"last_index":7,"aside":9,"others":[["b","b:2"]],"founder":["a",
            [{"name":"b","raft_id":3,"raft_addr":"b:2","log_index":null,
            "is_read_replica":false}]]}"#;
        fs::write(dir.join(RESTORE_MARKER), "").unwrap();
        fs::write(dir.join(RECOVERY_MARKER), recovery).unwrap();
        text_file::save(&dir, SUCCESSOR_MARKER, format!("{:x}\n", u128::MAX)).unwrap();
        let order = Order::load(&dir).unwrap();
        assert!(order.restores && order.follows == Some(u128::MAX));
        assert_eq!(order.recovery.unwrap().founder.unwrap().1[0].raft_id, 3);

        Order::update(&dir, |order| order.recovery = None).unwrap();
        assert!(dir.join(RESTORE_MARKER).exists() && !dir.join(RECOVERY_MARKER).exists());
        assert_eq!(Order::load(&dir).unwrap().follows, Some(u128::MAX));
        Order::update(&dir, |order| *order = Order::default()).unwrap();
        fs::remove_dir(&dir).unwrap();
    }
}
