//! Crash recovery, which brings the database to exactly the committed prefix of the log.
//!
//! The checkpoint record names the exact state of the database files. Later entries are replayed
//! from the log, up to the last known commit, before any connection is opened. The cost depends
//! on the log since the last checkpoint, not on the size of the database.
//!
//! The exception is a database that another process opened while the node was down. SQLite
//! checkpoints the whole WAL when its last connection closes, so the main file then matches a later
//! entry. Recovery hashes the file to find that entry in the log.

pub(crate) mod commit_hint;
pub mod rebuild;
mod redo_start;
pub mod replay;

use std::fs;
use std::path::Path;
use std::sync::Arc;

use openraft::storage::RaftLogStorage as _;
use openraft::{EntryPayload, RaftLogReader as _};

use crate::apply::applied_state::AppliedLogState;
use crate::data_dir::identity::{Identity, random_u64, write_durably};
use crate::data_dir::member_list::MemberList;
use crate::disk::watched_files::Watched;
use crate::recovery::redo_start::RedoStart;
use crate::recovery::replay::Replay;
use crate::reply_cache::ReplyCache;
use crate::settings::SettingsStore;
use crate::snapshot::received::install_in_place;
use crate::snapshot::spool::{Spool, remove_installed};
use wallaby_pages::{CheckpointRecord, PageHashes, Salvage, StartLock, is_remnant};
use wallaby_pages::{Directory, DiskTarget, disk_call};
use wallaby_raft_log::codec::{decode_membership, encode_membership};
use wallaby_raft_log::log::{Files, Log, LogError, LogIdentity, RealFiles, SegmentName};
use wallaby_raft_log::{StoredMembership, Vote, log_id_of, position_of};
use wallaby_runtime::config::{CloseMode, DatabaseConfig, MembershipPolicy};
use wallaby_runtime::error::{Error, REBUILD};
use wallaby_runtime::tasks::blocking::blocking;
use wallaby_wal::{ClusterId, DatabaseHash, DeltaHeader, Fence, PageNumber, Position};

/// The state from which a node starts.
pub struct Recovered {
    /// The open Raft log.
    pub log: Log,
    /// The log's directory, which stays locked for as long as a handle to it exists.
    pub log_files: Arc<dyn Files>,
    /// The cached replies, including those of the replayed entries.
    pub reply_cache: Arc<ReplyCache>,
    /// The settings after the last replayed entry.
    pub settings: Arc<SettingsStore>,
    /// Held until the database is opened.
    pub lock: StartLock,
    /// `None` if the database does not exist yet.
    pub hashes: Option<PageHashes>,
    /// The positions of the last applied entry and of the last commit.
    pub fence: Fence,
    /// The membership as of the last applied entry.
    pub membership: StoredMembership,
    /// Applied position of the durable checkpoint record.
    pub recorded: Option<Position>,
    /// Pages of the main file that failed their hash check.
    pub corrupted: Vec<PageNumber>,
    /// Whether the database was last closed cleanly, or never existed.
    pub was_closed: bool,
    /// The corruption for which a prefix of the log was discarded.
    pub discarded: Option<String>,
}

fn log_files(options: &DatabaseConfig) -> Result<Arc<dyn Files>, Error> {
    Ok(Watched::files(match options.log_files.clone() {
        Some(files) => files,
        None => real_files(&options.data_dir.join("log"))?,
    }))
}

/// Returns the spool of an interrupted snapshot installation, unless the checkpoint record already
/// covers that snapshot.
fn pending_spool(dir: &Path, record: Option<&CheckpointRecord>) -> Result<Option<Spool>, Error> {
    let is_newer =
        |spool: &Spool| record.is_none_or(|record| record.applied < spool.manifest().applied);
    Ok(Spool::pending(dir)?.filter(is_newer))
}

fn real_files(dir: &Path) -> Result<Arc<dyn Files>, Error> {
    fs::create_dir_all(dir).map_err(Error::io(format!("create {}", dir.display())))?;
    let files = RealFiles::open(dir).map_err(Error::io(format!("open {}", dir.display())))?;
    Ok(Arc::new(files))
}

/// Opens the log and brings the database up to date with it. Blocks.
///
/// `reopened` is the log's directory of a failed replica that this process is replacing.
pub fn recover(
    options: &DatabaseConfig,
    cluster: ClusterId,
    node: u64,
    reopened: Option<Arc<dyn Files>>,
) -> Result<Recovered, Error> {
    let dir = &options.data_dir;
    let is_first = reopened.is_none();
    let files = reopened.map_or_else(|| log_files(options), Ok)?;
    let identity = LogIdentity { cluster, node };
    check_log_exists(dir, &*files, node)?;
    let (log, prefix) = Log::open_intact_suffix(&files, identity, options.log_options())?;
    // Uploads and backups outlive a replica. The log's lock shows that no other process has any.
    if is_first {
        crate::snapshot::spool::remove_scratch_files(dir)?;
    }
    sync_names(dir)?;
    let record = CheckpointRecord::load(dir)?;
    let recorded = record.as_ref().map(|record| record.applied);
    let prefix = prefix
        .map(|prefix| prefix.covered_by(recorded))
        .transpose()?;
    let known = [log.last(), log.committed()].into_iter().flatten();
    let end = known.map(|at| at.index).max().unwrap_or(0);
    match &record {
        // A replica that has woken keeps the mark of its clean close, so the WAL may reach further.
        Some(record) if options.is_salvaged && end < record.applied.index => {
            return Err(lost_log(
                dir,
                "it ends before the checkpoint record".to_owned(),
            ));
        }
        Some(record) if options.recovery.is_none() => check_log_end(dir, record, end)?,
        _ => {}
    }
    let verifies_pages = prefix.is_some() || crate::repair::scrub_files::finding(dir).is_some();
    let mut recovered = recover_database(options, log, files, record, verifies_pages)?;
    if let Some(prefix) = prefix {
        // The prefix may have the only intact copy of a corrupt page.
        if !recovered.corrupted.is_empty() {
            return Err(prefix.into_error().into());
        }
        let finding = prefix.discard(&recovered.log)?;
        tracing::warn!(
            finding,
            "discarded a corrupt part of the Raft log; the database is intact"
        );
        recovered.discarded = Some(finding);
    }
    Ok(recovered)
}

/// Fails if a member has no log. With an empty one, the replica would forget its vote and the
/// commits since its checkpoint. Only a cleanly closed replica that votes alone needs neither.
fn check_log_exists(dir: &Path, files: &dyn Files, node: u64) -> Result<(), Error> {
    let names = files.list().map_err(Error::io("list the Raft log"))?;
    if names.iter().any(|name| SegmentName::parse(name).is_some()) {
        return Ok(());
    }
    let is_needed = match CheckpointRecord::load(dir)? {
        Some(record) => !(record.is_closed && has_one_voter(&record, dir)?),
        None => MemberList::load(dir).addrs.contains_key(&node),
    };
    if is_needed {
        Err(lost_log(dir, "its files are missing".to_owned()))
    } else {
        Ok(())
    }
}

fn lost_log(dir: &Path, what: String) -> Error {
    Error::Corrupt {
        what,
        file: dir.join("log"),
        advice: REBUILD,
    }
}

fn has_one_voter(record: &CheckpointRecord, dir: &Path) -> Result<bool, Error> {
    let state = state_of(record, dir)?;
    Ok(state.membership.membership().voter_ids().count() == 1)
}

/// Whether [`recover`] has failed for its log, so that the database's files may still be intact.
#[must_use]
pub fn is_log_lost(error: &Error) -> bool {
    matches!(error, Error::Log(LogError::Corrupt { .. }))
        || matches!(error, Error::Corrupt { file, .. } if file.ends_with("log"))
}

/// The last resort: recovers the database from its files alone, with an empty log. The replica
/// gets a new Raft ID first, so that it never votes in its old group. Blocks.
pub fn recover_without_log(
    options: &DatabaseConfig,
    cluster: ClusterId,
    identity: &mut Identity,
) -> Result<Recovered, Error> {
    let dir = &options.data_dir;
    let salvage = Salvage::read(dir)?.ok_or_else(|| Error::Corrupt {
        what: "it has neither a log nor a database".to_owned(),
        file: dir.clone(),
        advice: REBUILD,
    })?;
    tracing::warn!(
        index = salvage.applied().index,
        "the Raft log is lost; continuing from the database file, without the commits that this \
         node had not applied"
    );
    let node = random_u64()?;
    let lost = dir.join(format!("log.lost-{node:x}"));
    fs::rename(dir.join("log"), lost).map_err(Error::io("move the log aside"))?;
    identity.raft_id = node;
    identity.is_bootstrapper = false;
    identity.save(dir)?;
    let last = salvage.last_commit().map(|(_, hash)| hash);
    let hashes = salvage.earlier_hashes().chain(last);
    write_durably(
        dir,
        SALVAGED,
        &Vec::from_iter(hashes.flat_map(|hash| hash.0.to_le_bytes())),
    )?;
    salvage.save()?;
    let files = log_files(options)?;
    let log = Log::open(
        Arc::clone(&files),
        LogIdentity { cluster, node },
        options.log_options(),
    )?;
    recover_database(options, log, files, CheckpointRecord::load(dir)?, true)
}

/// Whether the files of [`recover_without_log`] had passed through the state with this hash.
/// Blocks.
#[must_use]
pub fn has_salvaged(dir: &Path, hash: DatabaseHash) -> bool {
    let hashes = fs::read(dir.join(SALVAGED)).unwrap_or_default();
    hashes.as_chunks().0.contains(&hash.0.to_le_bytes())
}

/// Fails if a log that reaches `index` has lost its end, and with it perhaps a vote. A clean close
/// commits the recorded position in the log first. The only voter of a group can do without both.
pub(crate) fn check_log_end(
    dir: &Path,
    record: &CheckpointRecord,
    index: u64,
) -> Result<(), Error> {
    if !record.is_closed || index >= record.applied.index || has_one_voter(record, dir)? {
        return Ok(());
    }
    Err(lost_log(
        dir,
        format!("the log ends at index {index}, before the checkpoint record"),
    ))
}

fn recover_database(
    options: &DatabaseConfig,
    log: Log,
    log_files: Arc<dyn Files>,
    record: Option<CheckpointRecord>,
    verifies_pages: bool,
) -> Result<Recovered, Error> {
    let dir = &options.data_dir;
    let reply_cache = Arc::new(ReplyCache::of(options)?);
    let settings = Arc::new(SettingsStore::open(options)?);
    let pending = pending_spool(dir, record.as_ref())?;
    let mut lock = StartLock::acquire(dir, options.open_timeout)?;
    let was_closed = record.as_ref().is_none_or(|record| record.is_closed);
    // Verify every page if this may be the last copy of the data. Also do so after an interrupted
    // installation, which relies on the local pages that were not sent.
    let last_copy = options.recovery.is_some() || options.is_salvaged;
    let force_verify = verifies_pages || last_copy || pending.is_some();
    let record = match (pending, record) {
        (Some(spool), record) => {
            tracing::info!("resuming an interrupted snapshot installation");
            lock = install_in_place(options, lock, spool, record.as_ref(), &settings)?.0;
            CheckpointRecord::load(dir)?.expect("the installation was recorded")
        }
        (None, Some(record)) => record,
        (None, None) => {
            expect_no_database(options.membership, &lock, &log)?;
            let empty = without_database(lock, log, log_files, reply_cache, settings);
            return Ok(empty);
        }
    };
    let start = RedoStart::find(lock, &record, &log, options, force_verify)?;
    let mut replay = Replay {
        state: state_of(&record, dir)?,
        chunks: None,
        covered: start.covered,
        reply_cache: &reply_cache,
        settings: &settings,
    };
    let mut redo = start.redo;
    let mut corrupted = start.corrupted;
    replay.run(&log, &mut redo, options)?;
    corrupted.retain(|page| !redo.has_changed(*page));
    if last_copy {
        reject_corrupt_pages(&corrupted, dir)?;
    }
    let Replay { state, .. } = replay;
    let membership = state.materialized_membership().clone();
    // Drop any staged chunks; openraft delivers them again.
    let fence = Fence::at(state.fence.materialized(), state.fence.last_data);
    let applied = fence
        .last_applied
        .expect("a record has an applied position");
    if let Some(data) = fence.last_data {
        verify_against_log(&log, data, redo.hash(), &dir.join(StartLock::FILE_NAME))?;
    }
    reply_cache.sync()?;
    settings.sync()?;
    let is_wake =
        options.close_mode == CloseMode::Sleep && !force_verify && applied == record.applied;
    let (lock, hashes) = if is_wake && redo.is_recorded_by(&record)? {
        redo.finish_unchanged()
    } else {
        redo.finish(applied, fence.last_data, &encode_membership(&membership))?
    };
    tracing::debug!("the checkpoint record covers the replayed entries");
    remove_installed(dir)?;
    Ok(Recovered {
        log,
        log_files,
        reply_cache,
        settings,
        lock,
        hashes: Some(hashes),
        fence,
        membership,
        recorded: Some(applied),
        corrupted,
        was_closed,
        discarded: None,
    })
}

/// The last process may have died between a rename and its sync, and recovery relies on names.
fn sync_names(dir: &Path) -> Result<(), Error> {
    let synced = disk_call(DiskTarget::Directory, || Directory::new(dir).sync());
    synced.map_err(Error::io(format!("sync {}", dir.display())))
}

/// The applied state that `record` describes.
fn state_of(record: &CheckpointRecord, dir: &Path) -> Result<AppliedLogState, Error> {
    let membership = decode_membership(&record.membership).map_err(|error| Error::Corrupt {
        what: error.to_string(),
        file: dir.join(CheckpointRecord::FILE_NAME),
        advice: REBUILD,
    })?;
    let fence = Fence::at(Some(record.applied), record.data);
    Ok(AppliedLogState::new(fence, membership))
}

/// Checks the database hash against the last data entry, if the log still has it. Files that are
/// consistent with each other may still differ from what was replicated.
fn verify_against_log(
    log: &Log,
    data: Position,
    found: DatabaseHash,
    file: &Path,
) -> Result<(), Error> {
    if log
        .purged()
        .is_some_and(|purged| purged.index >= data.index)
    {
        return Ok(());
    }
    let entries = log.read_blocking(data.index, data.index, 1)?;
    let entry = entries.into_iter().next();
    let payload = match entry.filter(|entry| position_of(&entry.log_id) == data) {
        Some(entry) => entry.payload,
        // The log is behind the database, as it is after a snapshot installation.
        None => return Ok(()),
    };
    let EntryPayload::Normal(payload) = payload else {
        return Ok(());
    };
    match DeltaHeader::peek(&payload.0) {
        Some(header) if header.chunk.is_last() && header.hash_after != found => {
            let after = header.hash_after;
            Err(Error::Corrupt {
                what: format!(
                    "the database has diverged from the log: after entry {data} the database \
                     hash is {found}, but the log has {after}"
                ),
                file: file.to_owned(),
                advice: REBUILD,
            })
        }
        _ => Ok(()),
    }
}

/// Repairs the log after a crash during snapshot installation.
///
/// If the log does not have the applied entry, it is emptied and restarted at that position. A
/// conflicting entry at the applied index, and all entries after it, cannot have been committed,
/// because the snapshot was.
pub async fn reconcile(mut log: Log, applied: Option<Position>) -> Result<(), Error> {
    let Some(applied) = applied else {
        return Ok(());
    };
    let purged = log.purged();
    if purged.is_some_and(|purged| purged.index >= applied.index) {
        return Ok(());
    }
    let reader = log.clone();
    let found = blocking(move || reader.read_blocking(applied.index, applied.index, 1)).await?;
    let found = found.first().map(|entry| position_of(&entry.log_id));
    if found == Some(applied) {
        return Ok(());
    }
    tracing::info!(
        %applied,
        "the log is behind the database, as expected after installing a snapshot"
    );
    // A new log has no vote, and terms must not start again.
    if log
        .read_vote()
        .await
        .map_err(Error::io("read the vote"))?
        .is_none()
    {
        let saved = log.save_vote(&Vote::new(applied.term, applied.node)).await;
        saved.map_err(Error::io("save the vote"))?;
    }
    let dropped = log.truncate_after(purged.map(log_id_of)).await;
    dropped.map_err(Error::io("truncate the log"))?;
    let dropped = log.purge(log_id_of(applied)).await;
    dropped.map_err(Error::io("purge the log"))
}

/// Fails if any page is corrupt. Used when this may be the last copy, so that no peer can repair
/// it.
fn reject_corrupt_pages(corrupted: &[PageNumber], dir: &Path) -> Result<(), Error> {
    let Some(first) = corrupted.first() else {
        return Ok(());
    };
    Err(Error::Corrupt {
        what: format!(
            "checksum mismatch on {} of its pages, starting with page {first}",
            corrupted.len()
        ),
        file: dir.join(StartLock::FILE_NAME),
        advice: REBUILD,
    })
}

/// Fails if a replica without a checkpoint record has had a database.
fn expect_no_database(policy: MembershipPolicy, lock: &StartLock, log: &Log) -> Result<(), Error> {
    // No operator puts a database of their own into the directory of a member, or into one that
    // the host has created. Loading the member's file would undo the cluster's later commits.
    let is_own = policy == MembershipPolicy::Assigned || log.last().is_some();
    if log.purged().is_some() || (is_own && !is_remnant(lock)?) {
        return Err(Error::Corrupt {
            what: "the checkpoint record is missing".to_owned(),
            file: lock.dir().join(CheckpointRecord::FILE_NAME),
            advice: REBUILD,
        });
    }
    if !is_remnant(lock)? {
        return Err(Error::Configuration(format!(
            "{} is a database that this node did not create. Nothing was changed. Move the file \
             and its -wal and -shm files away, start the node, and POST the file to /db/load",
            lock.path().display()
        )));
    }
    Ok(())
}

/// Handles a node without a checkpoint record or snapshot, which has never had a database.
fn without_database(
    lock: StartLock,
    log: Log,
    log_files: Arc<dyn Files>,
    reply_cache: Arc<ReplyCache>,
    settings: Arc<SettingsStore>,
) -> Recovered {
    Recovered {
        log,
        log_files,
        reply_cache,
        settings,
        lock,
        hashes: None,
        fence: Fence::default(),
        membership: StoredMembership::default(),
        recorded: None,
        corrupted: Vec::new(),
        was_closed: true,
        discarded: None,
    }
}

/// The database hashes of a salvaged WAL, 16 little-endian bytes each.
const SALVAGED: &str = "salvaged-hashes";
