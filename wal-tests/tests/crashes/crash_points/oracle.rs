//! Checks a data directory after a crash. Every acknowledged write must be present, no transaction
//! may be partial, and the main file, page hashes, checkpoint record and log must agree.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::{Duration, Instant};

use openraft::EntryPayload;
use rusqlite::{Connection, OpenFlags};
use wallaby_host::HostConfig;
use wallaby_pages::CheckpointRecord;
use wallaby_raft_log::codec::decode_membership;
use wallaby_raft_log::{Membership, position_of};
use wallaby_replica::{Offline, recover_offline};
use wallaby_wal::{DatabaseHash, Delta, DeltaError, PageHash, PageNumber, PageSize, Position};

/// Bounds on the state that a node may recover at some point of a scenario.
#[derive(Clone, Debug, Default)]
pub(crate) struct Expectation {
    /// Log index of the last acknowledged write whose quorum required this node.
    pub(crate) floor: u64,
    /// Log index of the last write that had started.
    pub(crate) ceiling: u64,
    /// Whether another node is a voter. `None` during a membership change.
    pub(crate) has_other_voter: Option<bool>,
}

/// The database hash after each data entry, as reported by the running leader.
pub(crate) type Hashes = BTreeMap<u64, DatabaseHash>;

/// A model of the database, to which the oracle applies log entries.
struct Database {
    page_size: PageSize,
    pages: Vec<Vec<u8>>,
    data: Option<Position>,
}

/// The log indexes found after recovery.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) struct Found {
    /// The last data entry in the main file.
    pub(crate) recovered: u64,
    /// The last data entry in the log.
    pub(crate) last: u64,
}

/// Recovers the data directory and runs all checks.
pub(crate) fn check(
    runtime: &tokio::runtime::Runtime,
    options: &HostConfig,
    hashes: &Hashes,
    expected: &Expectation,
) -> Result<Found, String> {
    let begin = Instant::now();
    let recovered = loop {
        let recovered = runtime.block_on(recover_offline(&options.node, &options.database));
        // A child process that another thread has forked inherits our locks until it calls exec.
        let is_locked = recovered.as_ref().is_err_and(is_locked);
        if !is_locked || begin.elapsed() > LOCK_TIMEOUT {
            break recovered;
        }
        std::thread::sleep(Duration::from_millis(10));
    };
    let Some(offline) = recovered.map_err(|error| format!("recovery failed: {error}"))? else {
        return match expected.floor {
            0 => Ok(Found::default()),
            floor => Err(format!(
                "no cluster state found, but entry {floor} was acknowledged"
            )),
        };
    };
    let result = check_recovered(&options.database.data_dir, &offline, hashes, expected);
    // The log stays locked until its writer thread has exited.
    offline.log.close();
    result
}

/// Returns whether the error was caused by another process holding the log's lock.
fn is_locked(error: &(impl std::error::Error + 'static)) -> bool {
    let mut cause: Option<&(dyn std::error::Error + 'static)> = Some(error);
    while let Some(error) = cause {
        let error_of_file = error.downcast_ref::<std::io::Error>();
        if error_of_file.is_some_and(|error| error.kind() == std::io::ErrorKind::WouldBlock) {
            return true;
        }
        cause = error.source();
    }
    false
}

const LOCK_TIMEOUT: Duration = Duration::from_secs(5);

fn check_recovered(
    dir: &Path,
    offline: &Offline,
    hashes: &Hashes,
    expected: &Expectation,
) -> Result<Found, String> {
    let (mut database, mut membership) = match CheckpointRecord::load(dir) {
        Ok(Some(record)) => {
            let membership = decode_membership(&record.membership);
            let membership =
                membership.map_err(|error| format!("cannot decode the membership: {error}"))?;
            let database = main_file(dir, &record, offline)?;
            (Some(database), Some(membership.membership().clone()))
        }
        Ok(None) if offline.applied.is_none() => (None, None),
        Ok(None) => return Err("an applied position exists without a checkpoint record".to_owned()),
        Err(error) => return Err(format!("cannot load the checkpoint record: {error}")),
    };
    if let Some(database) = &database {
        database.expect(hashes)?;
        integrity(dir)?;
    }
    let recovered = database.as_ref().and_then(|database| database.data);
    replay(offline, &mut database, &mut membership, hashes)?;
    let last = database.and_then(|database| database.data);
    let index = |position: Option<Position>| position.map_or(0, |position| position.index);
    let found = Found {
        recovered: index(recovered),
        last: index(last),
    };
    if found.last < expected.floor || found.last > expected.ceiling {
        return Err(format!("found {found:?}, expected {expected:?}"));
    }
    check_membership(membership.as_ref(), expected)?;
    Ok(found)
}

fn check_membership(found: Option<&Membership>, expected: &Expectation) -> Result<(), String> {
    let (Some(found), Some(votes)) = (found, expected.has_other_voter) else {
        return Ok(());
    };
    let sets: &Vec<BTreeSet<u64>> = found.get_joint_config();
    let voters: BTreeSet<u64> = sets.iter().flatten().copied().collect();
    let is_right = if votes {
        voters.len() == 2
    } else {
        voters.len() == 1
    };
    if is_right {
        return Ok(());
    }
    Err(format!("the voters are {sets:?}, expected {expected:?}"))
}

/// Reads the main file and checks it against the checkpoint record and the page hash file.
fn main_file(dir: &Path, record: &CheckpointRecord, offline: &Offline) -> Result<Database, String> {
    if offline.applied != Some(record.applied) || offline.data != record.data {
        return Err(format!(
            "{record:?}, but recovery reported {:?}",
            offline.applied
        ));
    }
    if !offline.corrupt_pages.is_empty() {
        return Err(format!("corrupt pages: {:?}", offline.corrupt_pages));
    }
    let read = |name: &str| std::fs::read(dir.join(name)).map_err(|e| format!("{name}: {e}"));
    let bytes = read("db.sqlite")?;
    let page_bytes = record.page_size.len();
    if bytes.len() != page_bytes * record.page_count.0 as usize {
        return Err(format!(
            "main file size {} does not match {record:?}",
            bytes.len()
        ));
    }
    let pages: Vec<Vec<u8>> = bytes.chunks(page_bytes).map(<[u8]>::to_vec).collect();
    let database = Database {
        page_size: record.page_size,
        pages,
        data: record.data,
    };
    if database.hash() != record.hash {
        return Err(format!(
            "main file hash {} does not match {record:?}",
            database.hash()
        ));
    }
    let side = read("pages.hash")?;
    let entries = side.get(16..).unwrap_or_default().chunks_exact(16);
    let entries = entries.map(|entry| u128::from_le_bytes(entry.try_into().expect("16 bytes")));
    let table: Vec<u128> = entries.take(database.pages.len()).collect();
    let found = database.page_hashes().map(|hash| hash.0);
    if !found.eq(table) {
        return Err("the page hash file does not match the pages".to_owned());
    }
    Ok(database)
}

impl Database {
    fn page_hashes(&self) -> impl Iterator<Item = PageHash> + '_ {
        (1..).zip(&self.pages).map(|(number, image)| {
            PageHash::of(
                PageNumber::new(number).expect("page numbers start at 1"),
                image,
            )
        })
    }

    fn hash(&self) -> DatabaseHash {
        self.page_hashes()
            .fold(DatabaseHash::default(), DatabaseHash::with)
    }

    /// Checks that the hash equals the leader's at this entry. An entry without a known hash is
    /// accepted only if it follows all known entries. The ceiling then decides whether it is
    /// allowed.
    fn expect(&self, hashes: &Hashes) -> Result<(), String> {
        let at = self.data.map_or(0, |data| data.index);
        let is_known = hashes.range(at..).next().is_some();
        match hashes.get(&at) {
            Some(hash) if *hash == self.hash() => Ok(()),
            None if !is_known || self.is_unfinished_load(hashes, at) => Ok(()),
            other => Err(format!(
                "hash {} at entry {at}, expected {other:?}",
                self.hash()
            )),
        }
    }

    /// Whether the pages that the header counts are exactly the state before entry `at`.
    fn is_unfinished_load(&self, hashes: &Hashes, at: u64) -> bool {
        let count = u32::from_be_bytes(self.pages[0][28..32].try_into().unwrap()) as usize;
        let visible = self
            .page_hashes()
            .take(count)
            .fold(DatabaseHash::default(), DatabaseHash::with);
        let before = hashes.range(..at).next_back();
        count < self.pages.len() && before.is_some_and(|(_, hash)| *hash == visible)
    }

    fn apply(&mut self, chunks: &[Delta], at: Position) -> Result<(), String> {
        let header = chunks
            .last()
            .expect("a transaction has at least one chunk")
            .header();
        let is_self_contained = chunks.iter().all(Delta::is_self_contained);
        let before = if is_self_contained {
            Vec::new()
        } else {
            self.pages.clone()
        };
        self.pages.resize(header.page_count.0 as usize, Vec::new());
        for chunk in chunks {
            let old = |page: PageNumber, image: &mut [u8]| {
                if let Some(page) = before.get(page.number() as usize - 1)
                    && page.len() == image.len()
                {
                    image.copy_from_slice(page);
                }
                Ok::<_, DeltaError>(())
            };
            for page in chunk.pages(old) {
                let (number, image) = page.map_err(|error| format!("entry {at}: {error}"))?;
                let place = number.number() as usize - 1;
                if let Some(page) = self.pages.get_mut(place) {
                    *page = image.into_owned();
                }
            }
        }
        self.data = Some(at);
        Ok(())
    }
}

/// Runs SQLite's integrity check on the main file.
fn integrity(dir: &Path) -> Result<(), String> {
    let uri = format!("file:{}?immutable=1", dir.join("db.sqlite").display());
    let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_URI;
    let opened = Connection::open_with_flags(uri, flags);
    let result = opened.and_then(|database| {
        database.query_row("PRAGMA integrity_check", [], |row| row.get::<_, String>(0))
    });
    match result.as_deref() {
        Ok("ok") => Ok(()),
        other => Err(format!("integrity_check: {other:?}")),
    }
}

/// Applies the log entries that follow the main file, using an independent implementation of the
/// fence.
fn replay(
    offline: &Offline,
    database: &mut Option<Database>,
    membership: &mut Option<Membership>,
    hashes: &Hashes,
) -> Result<(), String> {
    let Some(last) = offline.log.last() else {
        return Ok(());
    };
    let mut next = offline.applied.map_or(0, |applied| applied.index + 1);
    let mut staged: Vec<Delta> = Vec::new();
    while next <= last.index {
        let entries = offline.log.read_blocking(next, last.index, usize::MAX);
        let entries = entries.map_err(|error| format!("reading entry {next}: {error}"))?;
        if entries.is_empty() {
            return Err(format!("entry {next} of {} is missing", last.index));
        }
        for entry in entries {
            let at = position_of(&entry.log_id);
            if at.index != next {
                return Err(format!("found entry {at}, expected index {next}"));
            }
            next += 1;
            match entry.payload {
                EntryPayload::Membership(found) => *membership = Some(found),
                EntryPayload::Normal(payload) if !payload.is_noop() => {
                    let delta = Delta::decode(payload.0);
                    let delta = delta.map_err(|error| format!("entry {at}: {error}"))?;
                    stage_chunk(delta, at, &mut staged, database, hashes)?;
                }
                EntryPayload::Normal(_) | EntryPayload::Blank => {}
            }
        }
    }
    Ok(())
}

fn stage_chunk(
    delta: Delta,
    at: Position,
    staged: &mut Vec<Delta>,
    database: &mut Option<Database>,
    hashes: &Hashes,
) -> Result<(), String> {
    let header = delta.header();
    let data = database.as_ref().and_then(|database| database.data);
    let number = usize::try_from(header.chunk.number).unwrap_or(usize::MAX);
    if number == 1 {
        staged.clear();
    }
    if header.base != data || number != staged.len() + 1 {
        // The fence rejects this delta on every node.
        staged.clear();
        return Ok(());
    }
    let (is_last, hash_after) = (header.chunk.is_last(), header.hash_after);
    let database = database.get_or_insert_with(|| Database {
        page_size: header.page_size,
        pages: Vec::new(),
        data: None,
    });
    if header.page_size != database.page_size {
        database.page_size = header.page_size;
    }
    if number == 1 && header.hash_before != database.hash() {
        return Err(format!(
            "entry {at}: hash_before does not match {}",
            database.hash()
        ));
    }
    staged.push(delta);
    if is_last {
        database.apply(&std::mem::take(staged), at)?;
        if hash_after != database.hash() {
            return Err(format!(
                "entry {at}: hash_after does not match {}",
                database.hash()
            ));
        }
        database.expect(hashes)?;
    }
    Ok(())
}
