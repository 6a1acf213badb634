//! Rebuilds a node with corrupt durable state, which rejoins as a new member with the same name.
//!
//! If the log is corrupt before its tail, or the checkpoint record is unreadable, the node may have
//! lost entries that it acknowledged. Under its old Raft ID it could help to elect a leader that
//! lacks them too, so it never uses that ID again. It moves the corrupt files aside, generates a
//! new Raft ID, and joins like a node that lost its data directory.
//!
//! The node then receives a snapshot, except for pages that are still valid in its old database
//! (see `old_pages`). A leader elected by the intact voters replaces the old voter with the new
//! one. While a majority of the old voters is being rebuilt there is no leader, and all of them
//! wait for a recovery. A node that knows no other member has no source to rebuild from, and
//! fails to start.
//!
//! Two text files in the data directory hold the state. The last line of each is the hexadecimal
//! CRC-32 of the preceding lines.
//!
//! | File | Lines |
//! |---|---|
//! | `members` | see [`crate::data_dir::member_list`] |
//! | `rebuild` | `to` and the new Raft ID; `quarantine` and a directory; `moving` or `moved`; |
//! |           | per peer: `peer` and a Raft address |
//!
//! In state `moving`, the node finishes moving its files before it does anything else. A `rebuild`
//! file with only `wanted` and a reason schedules a rebuild for the next start.

mod archived;
mod old_pages;

pub use archived::{FileState, adopt_file};
pub use old_pages::seed_spool;

use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};
use std::{fmt, fs};

use crate::data_dir::identity::{Identity, random_u64};
use crate::data_dir::member_list::MemberList;
use crate::data_dir::order::Order;
use crate::data_dir::{PLAN_FILE, text_file};
use crate::recovery::{is_log_lost, recover};
use wallaby_pages::CheckpointRecord;
use wallaby_raft_log::codec::decode_membership;
use wallaby_raft_log::log::LogError;
use wallaby_runtime::config::{DatabaseConfig, MembershipPolicy, NodeConfig};
use wallaby_runtime::error::Error;
use wallaby_runtime::tasks::blocking::blocking_in_place;
use wallaby_wal::ClusterId;

/// Names the folder in the data directory where a recovery keeps the copies that it sets aside.
#[derive(Clone, Copy, Debug, serde::Deserialize, PartialEq, serde::Serialize)]
pub struct Aside(pub u64);

impl fmt::Display for Aside {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "replaced-{}", self.0)
    }
}

/// Whether a startup error means that the durable state is corrupt, rather than inaccessible.
pub fn is_corruption(error: &Error) -> bool {
    // Without its plan, nothing says which files of an interrupted rebuild are the corrupt ones.
    if matches!(error, Error::Corrupt { file, .. } if file.ends_with(PLAN_FILE)) {
        return false;
    }
    matches!(
        error,
        Error::Corrupt { .. }
            | Error::Log(LogError::Corrupt { .. })
            | Error::Sqlite(
                wallaby_pages::Error::Corrupt { .. }
                    | wallaby_pages::Error::HashMismatch { .. }
                    | wallaby_pages::Error::ChecksumMismatch { .. }
            )
    )
}

/// Starts a rebuild: moves the corrupt files aside and updates `options` to join the peers.
///
/// # Errors
///
/// `Configuration` if no peer is known, and `Io` if the files cannot be moved.
pub fn begin(
    node: &NodeConfig,
    options: &mut DatabaseConfig,
    corruption: &Error,
) -> Result<(), Error> {
    let dir = &options.data_dir;
    let name = node.name.as_deref();
    let identity = Identity::load_or_create(dir, name, node.advertised_raft_addr())?;
    let mut known = MemberList::load(dir).addrs;
    known.remove(&identity.raft_id);
    let mut peers: Vec<String> = known.into_values().collect();
    let own = node.advertised_raft_addr().to_owned();
    peers.extend(options.join.iter().cloned());
    peers.sort_unstable();
    peers.dedup();
    peers.retain(|addr| *addr != own);
    if identity.cluster.is_none() || peers.is_empty() {
        let salvage = if is_log_lost(corruption) {
            let file = peers_file(&identity.name, &own);
            format!("continue from the database file by writing {file} to raft/peers.json, or ")
        } else {
            String::new()
        };
        return Err(Error::Configuration(format!(
            "{}; this node cannot start: it knows no other cluster member to rebuild from. If \
             there are other members, start it with --join and their addresses; otherwise \
             {salvage}restore a backup: move {} away, restart the node, and POST the backup to \
             /db/load",
            describe(corruption),
            dir.display()
        )));
    }
    let seconds = SystemTime::now().duration_since(UNIX_EPOCH);
    let quarantine = format!("corrupt-{}", seconds.unwrap_or_default().as_secs());
    let plan = RebuildPlan {
        raft_id: random_u64()?,
        quarantine,
        is_moved: false,
        peers,
    };
    tracing::error!(
        quarantine = plan.quarantine,
        peers = ?plan.peers,
        "{}; moving this node's files aside and rejoining with a new Raft ID; the node will \
         fetch the database from its peers and then replace its old membership entry",
        describe(corruption)
    );
    plan.save(dir)?;
    execute(node, options, plan)
}

/// Like [`begin`], for intact files that an operator has chosen not to keep. The database file
/// first receives the whole log, because it is used without that log if the chosen copy is lost.
///
/// # Errors
///
/// `Io` if the files cannot be moved.
pub fn set_aside(
    node: &NodeConfig,
    options: &mut DatabaseConfig,
    aside: Aside,
    peers: Vec<String>,
) -> Result<(), Error> {
    if let Err(error) = apply_whole_log(options) {
        tracing::warn!(%error, "the copy that is set aside may lack the end of its log");
    }
    let (dir, mut aside) = (&options.data_dir, aside);
    while dir.join(aside.to_string()).join("log").exists() {
        aside.0 = aside.0.wrapping_add(1);
    }
    let plan = RebuildPlan {
        raft_id: random_u64()?,
        quarantine: aside.to_string(),
        is_moved: false,
        peers,
    };
    tracing::warn!(
        folder = plan.quarantine,
        "setting the database aside for a recovery"
    );
    plan.save(dir)?;
    execute(node, options, plan)
}

fn apply_whole_log(options: &DatabaseConfig) -> Result<(), Error> {
    let identity = Identity::load_or_create(&options.data_dir, None, "")?;
    let options = DatabaseConfig {
        is_salvaged: true,
        ..options.clone()
    };
    if let Some(cluster) = identity.cluster {
        let recovered = recover(&options, cluster, identity.raft_id, None)?;
        recovered.log.close();
    }
    Ok(())
}

fn move_to_successor(node: &NodeConfig, dir: &Path) -> Result<(), Error> {
    let Some(successor) = Order::load(dir)?.follows else {
        return Ok(());
    };
    if !dir.join(CheckpointRecord::FILE_NAME).exists() {
        let name = node.name.as_deref();
        let mut identity = Identity::load_or_create(dir, name, node.advertised_raft_addr())?;
        discard_log(dir)?;
        identity.cluster = Some(ClusterId(successor));
        identity.save(dir)?;
    }
    Order::update(dir, |order| order.follows = None)
}

/// The Raft addresses and names of the members at the last checkpoint of the database in `dir`, as
/// far as that is readable.
#[must_use]
pub fn members(dir: &Path) -> Vec<(String, String)> {
    let record = CheckpointRecord::load(dir).ok().flatten();
    let stored = record.and_then(|record| decode_membership(&record.membership).ok());
    let members = stored
        .iter()
        .flat_map(wallaby_raft_log::StoredMembership::nodes);
    Vec::from_iter(members.map(|(_, it)| (it.raft_addr.clone(), it.name.clone())))
}

/// Describes the corruption without the error's usual advice, which does not apply to a rebuild.
pub fn describe(corruption: &Error) -> String {
    match corruption {
        Error::Log(LogError::Corrupt { what, file, offset }) => format!(
            "the log is corrupt before its tail: {what} in {} at offset {offset}",
            file.display()
        ),
        Error::Corrupt { what, file, .. } => format!("{} is corrupt: {what}", file.display()),
        other => other.to_string(),
    }
}

/// Resumes an interrupted rebuild, or starts one that the previous run scheduled.
///
/// # Errors
///
/// Fails like [`begin`], or with `Corrupt` if the `rebuild` file is invalid.
pub fn resume(node: &NodeConfig, options: &mut DatabaseConfig) -> Result<(), Error> {
    move_to_successor(node, &options.data_dir)?;
    let Some(lines) = text_file::load(&options.data_dir, PLAN_FILE)? else {
        return Ok(());
    };
    if let Some(reason) = lines.strip_prefix("wanted ") {
        let corruption = Error::Corrupt {
            what: reason.trim_end().to_owned(),
            file: options.data_dir.clone(),
            advice: "",
        };
        if options.membership == MembershipPolicy::Assigned {
            return Err(corruption);
        }
        return begin(node, options, &corruption);
    }
    let plan = RebuildPlan::parse(&lines).ok_or_else(|| Error::Corrupt {
        what: "invalid rebuild plan".to_owned(),
        file: options.data_dir.join(PLAN_FILE),
        advice: wallaby_runtime::error::REBUILD,
    })?;
    execute(node, options, plan)
}

/// Schedules a rebuild for the next start.
pub fn schedule(dir: &Path, reason: &str) -> Result<(), Error> {
    let reason = reason.replace(|c: char| c.is_control(), " ");
    blocking_in_place(|| text_file::save(dir, PLAN_FILE, format!("wanted {reason}\n")))
}

/// Removes the plan once the node is a member again. A newly scheduled rebuild is kept.
pub fn finish(dir: &Path) {
    let is_scheduled = |lines: &String| lines.starts_with("wanted ");
    if text_file::load(dir, PLAN_FILE)
        .ok()
        .flatten()
        .as_ref()
        .is_some_and(is_scheduled)
    {
        return;
    }
    match fs::remove_file(dir.join(PLAN_FILE)) {
        Ok(()) => tracing::info!("rebuild complete; this node has rejoined the cluster"),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
        Err(error) => tracing::warn!(%error, "failed to remove the rebuild plan"),
    }
}

/// The content of a `peers.json` that lists one node.
#[must_use]
pub fn peers_file(name: &str, raft_addr: &str) -> String {
    format!(r#"[{{"id": {name:?}, "address": {raft_addr:?}}}]"#)
}

/// Where the old files are, if the node is being rebuilt and has not received a database yet.
#[must_use]
pub fn quarantine(dir: &Path) -> Option<PathBuf> {
    let plan = RebuildPlan::parse(&text_file::load(dir, PLAN_FILE).ok()??)?;
    let has_database = dir.join(CheckpointRecord::FILE_NAME).exists();
    (!has_database).then(|| dir.join(plan.quarantine))
}

/// Removes the log that a node has started during its rebuild.
fn discard_log(dir: &Path) -> Result<(), Error> {
    let removed = fs::remove_dir_all(dir.join("log"));
    unless_missing(removed).map_err(Error::io("remove the log of the rebuild"))
}

/// Moves the old database back, without a log, because no peer is left to rebuild from.
pub fn take_back(dir: &Path, quarantine: &Path) -> Result<(), Error> {
    discard_log(dir)?;
    let unseeded = fs::remove_file(dir.join(crate::snapshot::spool::INCOMING));
    unless_missing(unseeded).map_err(Error::io("remove the spool of the rebuild"))?;
    // The checkpoint record comes last, so that the next start repeats an interrupted call.
    for name in QUARANTINED_FILES
        .iter()
        .rev()
        .filter(|name| **name != "log")
    {
        let (from, to) = (quarantine.join(name), dir.join(name));
        let move_back = || {
            if from.is_dir() {
                unless_missing(fs::remove_dir_all(&to))?;
            }
            unless_missing(fs::rename(&from, &to))?;
            fs::File::open(dir)?.sync_all()
        };
        move_back().map_err(Error::io(format!("move {} back", from.display())))?;
    }
    Ok(())
}

fn unless_missing(result: std::io::Result<()>) -> std::io::Result<()> {
    match result {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Executes the plan. Idempotent, so that it can be repeated after a crash.
fn execute(
    node: &NodeConfig,
    options: &mut DatabaseConfig,
    mut plan: RebuildPlan,
) -> Result<(), Error> {
    let dir = options.data_dir.clone();
    if !plan.is_moved {
        // Save the new ID first: the node must never vote with its old ID and without its log.
        let name = node.name.as_deref();
        let identity = Identity::load_or_create(&dir, name, node.advertised_raft_addr())?;
        let fresh = Identity {
            raft_id: plan.raft_id,
            is_bootstrapper: false,
            ..identity
        };
        fresh.save(&dir)?;
        let quarantine = dir.join(&plan.quarantine);
        fs::create_dir_all(&quarantine)
            .map_err(Error::io(format!("create {}", quarantine.display())))?;
        for name in QUARANTINED_FILES {
            let moved = unless_missing(fs::rename(dir.join(name), quarantine.join(name)));
            moved.map_err(Error::io(format!(
                "move {name} to {}",
                quarantine.display()
            )))?;
        }
        for path in [&quarantine, &dir] {
            let synced = fs::File::open(path).and_then(|dir| dir.sync_all());
            synced.map_err(Error::io(format!("sync {}", path.display())))?;
        }
        seed_spool(&dir, &quarantine);
        plan.is_moved = true;
        plan.save(&dir)?;
    }
    tracing::warn!(peers = ?plan.peers, "rebuilding this node from its peers");
    // Retry indefinitely, because only a leader can complete the rebuild.
    options.join_attempts = u32::MAX;
    options.bootstrap_expect = 0;
    options.join.extend(plan.peers);
    options.join.sort_unstable();
    options.join.dedup();
    Ok(())
}

/// The content of the `rebuild` file while a rebuild is in progress.
#[derive(Debug, Eq, PartialEq)]
struct RebuildPlan {
    raft_id: u64,
    quarantine: String,
    is_moved: bool,
    peers: Vec<String>,
}

impl RebuildPlan {
    fn save(&self, dir: &Path) -> Result<(), Error> {
        let state = if self.is_moved { "moved" } else { "moving" };
        let mut text = format!(
            "to {:x}\naside {}\n{state}\n",
            self.raft_id, self.quarantine
        );
        for peer in &self.peers {
            text += &format!("peer {peer}\n");
        }
        text_file::save(dir, PLAN_FILE, text)
    }

    fn parse(text: &str) -> Option<Self> {
        let mut lines = text.lines();
        let raft_id = u64::from_str_radix(lines.next()?.strip_prefix("to ")?, 16).ok()?;
        let quarantine = lines.next()?.strip_prefix("aside ")?.to_owned();
        let is_moved = match lines.next()? {
            "moved" => true,
            "moving" => false,
            _ => return None,
        };
        // Accept only the names that we generate, which cannot escape the data directory.
        let (_, seconds) = (quarantine.split_once('-'))
            .filter(|(kind, _)| ["corrupt", "replaced"].contains(kind))?;
        if raft_id == 0 || !seconds.bytes().all(|byte| byte.is_ascii_digit()) {
            return None;
        }
        let peers = lines.map(|line| line.strip_prefix("peer ").map(str::to_owned));
        Some(Self {
            raft_id,
            quarantine,
            is_moved,
            peers: peers.collect::<Option<_>>()?,
        })
    }
}

/// The durable state that a rebuild moves aside.
const QUARANTINED_FILES: [&str; 13] = [
    "log",
    "checkpoint",
    "pages.hash",
    crate::reply_cache::DIRECTORY,
    "db.sqlite",
    "db.sqlite-wal",
    "db.sqlite-shm",
    crate::settings::FILE,
    crate::recovery::commit_hint::FILE,
    crate::snapshot::spool::INSTALLING,
    crate::snapshot::spool::INSTALLING_MANIFEST,
    crate::repair::scrub_files::SCRUBBED,
    crate::repair::scrub_files::NEEDS_REPAIR,
];

#[cfg(test)]
mod tests {
    use super::*;

    fn example() -> RebuildPlan {
        RebuildPlan {
            raft_id: 0xabc,
            quarantine: "corrupt-17".to_owned(),
            is_moved: true,
            peers: vec!["a:1".to_owned(), "[::1]:2".to_owned()],
        }
    }

    #[test]
    fn plan_round_trips_and_detects_corruption() {
        let dir = std::env::temp_dir().join(format!("wallaby-orders-{}", std::process::id()));
        fs::create_dir_all(&dir).unwrap();
        example().save(&dir).unwrap();
        let read = text_file::load(&dir, PLAN_FILE).unwrap().unwrap();
        assert_eq!(RebuildPlan::parse(&read), Some(example()));
        let path = dir.join(PLAN_FILE);
        let bytes = fs::read(&path).unwrap();
        for bit in 0..bytes.len() * 8 {
            let mut corrupted = bytes.clone();
            corrupted[bit / 8] ^= 1 << (bit % 8);
            fs::write(&path, &corrupted).unwrap();
            // The checksum is parsed case-insensitively, so some bit flips are harmless.
            let read = text_file::load(&dir, PLAN_FILE).ok().flatten();
            assert!(
                read.is_none_or(|lines| lines == read_lines(&bytes)),
                "bit {bit}"
            );
        }
        for length in 0..bytes.len() {
            fs::write(&path, &bytes[..length]).unwrap();
            assert!(text_file::load(&dir, PLAN_FILE).is_err(), "{length} bytes");
        }
        fs::remove_dir_all(&dir).unwrap();
    }

    fn read_lines(bytes: &[u8]) -> String {
        let text = String::from_utf8(bytes.to_vec()).unwrap();
        text[..text.len() - 9].to_owned()
    }

    #[test]
    fn plan_rejects_paths_outside_data_directory() {
        for quarantine in ["..", "corrupt-1/../..", "/tmp"] {
            let text = format!("to 1\naside {quarantine}\nmoving\n");
            assert_eq!(RebuildPlan::parse(&text), None);
        }
    }
}
