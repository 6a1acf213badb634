//! Atomically switches a data directory to the recovered cluster.
//!
//! The new cluster's log is first written to `log.new`. The commit point is the rename that creates
//! the recovery record, `refounding`. After a crash before that point, startup removes `log.new`
//! and continues with the old cluster. After a crash beyond it, startup repeats the remaining
//! steps, all of which are idempotent. The last step renames the record to `refounded`.
//!
//! | Offset | Size | Field | Meaning |
//! |---|---|---|---|
//! | 0 | 8 | magic | `8E 57 4C 42 52 46 0A 1A` |
//! | 8 | 4 | version | 1 |
//! | 12 | 4 | membership length | bytes, at most 1 MiB |
//! | 16 | 16 | from | the previous cluster id |
//! | 32 | 16 | to | the new cluster id |
//! | 48 | n | membership | the new membership, with the log id of the last log entry |
//! | 48+n | 4 | CRC-32 | of everything before it |
//!
//! Integers are little-endian.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;

use openraft::storage::{IOFlushed, RaftLogStorage as _};
use openraft::{EntryPayload, RaftLogReader as _};

use wallaby_pages::{CheckpointRecord, StartLock};
use wallaby_raft_log::codec::{CodecError, decode_membership, encode_membership};
use wallaby_raft_log::log::{Log, LogIdentity, LogOptions, RealFiles};
use wallaby_raft_log::{Entry, Membership, Payload, StoredMembership, log_id_of, position_of};
use wallaby_runtime::config::DatabaseConfig;
use wallaby_runtime::error::{Error, REBUILD};
use wallaby_runtime::tasks::blocking::blocking;
use wallaby_store::data_dir::identity::{Identity, write_durably};
use wallaby_store::recovery::Recovered;
use wallaby_store::recovery::replay::READ_BYTES;
use wallaby_wal::{ClusterId, Delta, Position};

/// The recovery record: a switch from one cluster id to another.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Switch {
    pub(super) from: ClusterId,
    pub(super) to: ClusterId,
    /// The last log entry at the time of the switch.
    pub(super) last: Option<Position>,
    pub(super) membership: Membership,
}

/// Why a recovery record is corrupt.
#[derive(Debug, Eq, PartialEq, thiserror::Error)]
enum RecordError {
    #[error("file is too large")]
    TooLarge,
    #[error("not a cluster recovery record")]
    BadMagic,
    #[error("unsupported version {0}, expected {VERSION}")]
    UnsupportedVersion(u32),
    #[error("checksum mismatch")]
    ChecksumMismatch,
    #[error("invalid membership length")]
    InvalidLength,
    #[error(transparent)]
    Membership(#[from] CodecError),
}

/// The locked data directory that the steps modify.
struct DataDir<'a> {
    dir: &'a Path,
    lock: &'a StartLock,
}

type Step = fn(&Switch, &DataDir<'_>) -> Result<(), Error>;

/// The steps after the commit point. Each must tolerate an earlier complete or partial run.
const STEPS: [Step; 4] = [change_record, change_identity, change_logs, mark_complete];

/// Completes a switch that was committed before a crash, or cleans up an uncommitted one.
pub(super) fn finish_interrupted(
    options: &DatabaseConfig,
    identity: Identity,
) -> Result<Identity, Error> {
    let dir = &options.data_dir;
    match Switch::read(dir, COMMITTED)? {
        Some(switch) => {
            tracing::info!(to = %switch.to, "resuming interrupted cluster recovery");
            let lock = StartLock::acquire(dir, options.open_timeout)?;
            switch.run_steps(dir, &lock, identity)
        }
        None => {
            remove_dir(&dir.join(LOG_NEW))?;
            Ok(identity)
        }
    }
}

/// The cluster's previous id, if the node of this directory took part in its `peers.json` recovery.
pub fn recovered_from(dir: &Path, cluster: ClusterId) -> Result<Option<ClusterId>, Error> {
    match Switch::read(dir, DONE) {
        // Corruption of this file is not fatal. The handshake rejects members of the old cluster
        // even if the previous ID is unknown. Failing would also be permanent, because a rebuild
        // does not restore the file.
        Err(Error::Corrupt { file, .. }) => {
            tracing::warn!(file = %file.display(), "ignoring a corrupt file; check the disk");
            Ok(None)
        }
        done => Ok(done?
            .filter(|done| done.to == cluster)
            .map(|done| done.from)),
    }
}

/// Returns the id of the cluster from which this one was recovered, provided that the recovered
/// cluster has not written any entry yet.
pub(super) fn cluster_before(
    dir: &Path,
    membership: Option<&Membership>,
    last: Option<Position>,
) -> Result<Option<ClusterId>, Error> {
    let done = Switch::read(dir, DONE)?;
    let unused = done.filter(|done| {
        done.membership.voter_ids().count() > 1
            && membership == Some(&done.membership)
            && last == done.last
    });
    Ok(unused.map(|done| done.from))
}

impl Switch {
    /// Writes the log of the new cluster to `log.new`.
    pub(super) async fn prepare(
        &self,
        options: &DatabaseConfig,
        raft_id: u64,
        recovered: &Recovered,
    ) -> Result<(), Error> {
        let dir = options.data_dir.join(LOG_NEW);
        remove_dir(&dir)?;
        let identity = LogIdentity {
            cluster: self.to,
            node: raft_id,
        };
        let sizes = LogOptions {
            segment_bytes: options.log_segment_bytes,
            ..LogOptions::default()
        };
        let new = blocking(move || {
            fs::create_dir_all(&dir).map_err(Error::io(format!("create {}", dir.display())))?;
            let files = RealFiles::open(&dir);
            let files = files.map_err(Error::io(format!("open {}", dir.display())))?;
            Log::open(Arc::new(files), identity, sizes).map_err(Error::from)
        })
        .await?;
        let copied = self
            .copy(&recovered.log, recovered.fence.last_applied, new.clone())
            .await;
        blocking(move || new.close()).await;
        copied
    }

    /// Copies the entries after the checkpoint, the vote and the commit index to the new log.
    async fn copy(&self, old: &Log, applied: Option<Position>, mut new: Log) -> Result<(), Error> {
        let writing = "write the log of the recovered cluster";
        if let Some(applied) = applied {
            new.purge(log_id_of(applied))
                .await
                .map_err(Error::io(writing))?;
        }
        let vote = old.clone().read_vote().await.map_err(Error::io(writing))?;
        if let Some(vote) = vote {
            new.save_vote(&vote).await.map_err(Error::io(writing))?;
        }
        let mut next = applied.map_or(0, |applied| applied.index + 1);
        loop {
            let from = old.clone();
            let read = move || from.read_blocking(next, u64::MAX, READ_BYTES);
            let entries = blocking(read).await?;
            let Some(last) = entries.last().map(|entry| position_of(&entry.log_id)) else {
                break;
            };
            next = last.index + 1;
            let entries = entries.into_iter().map(|entry| self.rewrite_entry(entry));
            let entries = entries.collect::<Result<Vec<_>, _>>()?;
            let appended = new.append(entries, IOFlushed::noop()).await;
            appended.map_err(Error::io(writing))?;
            new.wait_durable(last).await?;
        }
        if let Some(committed) = old.committed() {
            let new = new.clone();
            blocking(move || new.persist_committed_blocking(committed)).await?;
        }
        match new.failure() {
            Some(reason) => Err(Error::io(writing)(io::Error::other(reason))),
            None => Ok(()),
        }
    }

    /// Rewrites an entry for the new cluster.
    fn rewrite_entry(&self, entry: Entry) -> Result<Entry, Error> {
        let payload = match entry.payload {
            EntryPayload::Membership(_) => EntryPayload::Membership(self.membership.clone()),
            EntryPayload::Normal(payload) if !payload.is_noop() => {
                let delta = Delta::decode(payload.0).map_err(|error| {
                    let what = format!("entry {}: {error}", position_of(&entry.log_id));
                    Error::io("read the log")(io::Error::other(what))
                })?;
                EntryPayload::Normal(Payload(delta.in_cluster(self.to).bytes().clone()))
            }
            other => other,
        };
        Ok(Entry { payload, ..entry })
    }

    /// Commits the switch by writing the recovery record, then runs the remaining steps.
    pub(super) fn commit(
        &self,
        dir: &Path,
        lock: &StartLock,
        identity: Identity,
    ) -> Result<Identity, Error> {
        write_durably(dir, COMMITTED, &self.encode())?;
        self.run_steps(dir, lock, identity)
    }

    fn run_steps(
        &self,
        dir: &Path,
        lock: &StartLock,
        identity: Identity,
    ) -> Result<Identity, Error> {
        let data_dir = DataDir { dir, lock };
        for step in STEPS {
            step(self, &data_dir)?;
        }
        Ok(Identity {
            cluster: Some(self.to),
            ..identity
        })
    }

    fn encode(&self) -> Vec<u8> {
        let stored = StoredMembership::new(self.last.map(log_id_of), self.membership.clone());
        let membership = encode_membership(&stored);
        let mut bytes = Vec::with_capacity(HEAD_BYTES + membership.len() + 4);
        bytes.extend_from_slice(&MAGIC);
        bytes.extend_from_slice(&VERSION.to_le_bytes());
        let length = u32::try_from(membership.len()).expect("memberships are small");
        bytes.extend_from_slice(&length.to_le_bytes());
        bytes.extend_from_slice(&self.from.0.to_le_bytes());
        bytes.extend_from_slice(&self.to.0.to_le_bytes());
        bytes.extend_from_slice(&membership);
        let crc = crc32fast::hash(&bytes);
        bytes.extend_from_slice(&crc.to_le_bytes());
        bytes
    }

    fn read(dir: &Path, name: &str) -> Result<Option<Self>, Error> {
        let path = dir.join(name);
        let length = match fs::metadata(&path) {
            Ok(metadata) => metadata.len(),
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(Error::io(format!("stat {}", path.display()))(error)),
        };
        let corrupt = |error: RecordError| Error::Corrupt {
            what: error.to_string(),
            file: path.clone(),
            advice: REBUILD,
        };
        if length > BYTES_MAX {
            return Err(corrupt(RecordError::TooLarge));
        }
        let bytes = fs::read(&path).map_err(Error::io(format!("read {}", path.display())))?;
        Self::decode(&bytes).map(Some).map_err(corrupt)
    }

    fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        if bytes.len() < HEAD_BYTES + 4 || bytes[..8] != MAGIC {
            return Err(RecordError::BadMagic);
        }
        let version = u32::from_le_bytes(bytes[8..12].try_into().expect("4 bytes"));
        if version != VERSION {
            return Err(RecordError::UnsupportedVersion(version));
        }
        let (body, crc) = bytes.split_at(bytes.len() - 4);
        if crc32fast::hash(body).to_le_bytes() != crc {
            return Err(RecordError::ChecksumMismatch);
        }
        let length = u32::from_le_bytes(bytes[12..16].try_into().expect("4 bytes"));
        let membership = &body[HEAD_BYTES..];
        if membership.len() as u64 != u64::from(length) {
            return Err(RecordError::InvalidLength);
        }
        let stored = decode_membership(membership)?;
        let cluster = |at: usize| {
            let id: [u8; 16] = bytes[at..at + 16].try_into().expect("16 bytes");
            ClusterId(u128::from_le_bytes(id))
        };
        Ok(Self {
            from: cluster(16),
            to: cluster(32),
            last: stored.log_id().as_ref().map(position_of),
            membership: stored.membership().clone(),
        })
    }
}

/// Replaces the membership in the checkpoint record.
fn change_record(switch: &Switch, data_dir: &DataDir<'_>) -> Result<(), Error> {
    let mut unreadable = None;
    CheckpointRecord::change_membership(data_dir.lock, |old| match decode_membership(old) {
        Ok(old) => {
            let new = StoredMembership::new(*old.log_id(), switch.membership.clone());
            encode_membership(&new)
        }
        Err(error) => {
            unreadable = Some(error);
            old.to_vec()
        }
    })?;
    match unreadable {
        None => Ok(()),
        Some(error) => Err(Error::Corrupt {
            what: error.to_string(),
            file: data_dir.dir.join(CheckpointRecord::FILE_NAME),
            advice: REBUILD,
        }),
    }
}

fn change_identity(switch: &Switch, data_dir: &DataDir<'_>) -> Result<(), Error> {
    let mut identity = Identity::load_or_create(data_dir.dir, None, "")?;
    identity.cluster = Some(switch.to);
    identity.save(data_dir.dir)
}

/// Replaces `log` with `log.new` and removes the old log.
fn change_logs(_switch: &Switch, data_dir: &DataDir<'_>) -> Result<(), Error> {
    let [log, new, old] = ["log", LOG_NEW, LOG_OLD].map(|name| data_dir.dir.join(name));
    let change = || {
        if new.exists() {
            if log.exists() {
                fs::rename(&log, &old)?;
            }
            fs::rename(&new, &log)?;
            File::open(data_dir.dir)?.sync_all()?;
        }
        Ok(())
    };
    change().map_err(Error::io("replace the log with the recovered log"))?;
    remove_dir(&old)
}

fn mark_complete(_switch: &Switch, data_dir: &DataDir<'_>) -> Result<(), Error> {
    let rename = || {
        fs::rename(data_dir.dir.join(COMMITTED), data_dir.dir.join(DONE))?;
        File::open(data_dir.dir)?.sync_all()
    };
    rename().map_err(Error::io("mark the cluster recovery as complete"))
}

fn remove_dir(dir: &Path) -> Result<(), Error> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(Error::io(format!("remove {}", dir.display()))(error))
        }
        _ => Ok(()),
    }
}

const LOG_NEW: &str = "log.new";
const LOG_OLD: &str = "log.old";
const COMMITTED: &str = "refounding";
const DONE: &str = "refounded";
const MAGIC: [u8; 8] = [0x8e, b'W', b'L', b'B', b'R', b'F', b'\n', 0x1a];
const VERSION: u32 = 1;
const HEAD_BYTES: usize = 48;
const BYTES_MAX: u64 = (1 << 20) + 52;

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};
    use std::path::PathBuf;
    use std::time::Duration;

    use super::*;
    use wallaby_raft_log::{Member, Role};
    use wallaby_store::data_dir::identity::random_u64;

    fn example() -> Switch {
        let member = Member {
            name: "n1".to_owned(),
            raft_addr: "h:1".to_owned(),
            http_addr: "h:2".to_owned(),
            role: Role::Voter,
        };
        let nodes = BTreeMap::from([(5, member)]);
        Switch {
            from: ClusterId(1),
            to: ClusterId(2),
            last: Some(Position {
                term: 3,
                node: 5,
                index: 9,
            }),
            membership: Membership::new(vec![BTreeSet::from([5])], nodes).unwrap(),
        }
    }

    #[test]
    fn record_round_trips_and_detects_corruption() {
        let bytes = example().encode();
        assert_eq!(Switch::decode(&bytes), Ok(example()));
        for length in 0..bytes.len() {
            assert!(Switch::decode(&bytes[..length]).is_err());
        }
        for bit in 0..bytes.len() * 8 {
            let mut corrupted = bytes.clone();
            corrupted[bit / 8] ^= 1 << (bit % 8);
            assert!(Switch::decode(&corrupted).is_err(), "bit {bit}");
        }
    }

    /// A directory that is removed on drop.
    struct Scratch(PathBuf);

    impl Scratch {
        fn path(&self) -> &Path {
            &self.0
        }
    }

    impl Drop for Scratch {
        fn drop(&mut self) {
            fs::remove_dir_all(&self.0).unwrap();
        }
    }

    fn content(dir: &Path) -> String {
        fs::read_to_string(dir.join("log").join("file")).unwrap()
    }

    /// Creates a directory with a committed switch whose first `done` steps have run.
    fn interrupted(done: usize) -> (Scratch, DatabaseConfig, Identity) {
        let name = format!("wallaby-switch-{}", random_u64().unwrap());
        let dir = Scratch(std::env::temp_dir().join(name));
        fs::create_dir(dir.path()).unwrap();
        let options = DatabaseConfig::new(dir.path().to_owned());
        let mut identity = Identity::load_or_create(dir.path(), Some("n1"), "").unwrap();
        identity.cluster = Some(ClusterId(1));
        identity.save(dir.path()).unwrap();
        for (name, text) in [("log", "old"), (LOG_NEW, "new")] {
            fs::create_dir(dir.path().join(name)).unwrap();
            fs::write(dir.path().join(name).join("file"), text).unwrap();
        }
        write_durably(dir.path(), COMMITTED, &example().encode()).unwrap();
        let lock = StartLock::acquire(dir.path(), Duration::ZERO).unwrap();
        let data_dir = DataDir {
            dir: dir.path(),
            lock: &lock,
        };
        for step in &STEPS[..done] {
            step(&example(), &data_dir).unwrap();
        }
        (dir, options, identity)
    }

    #[test]
    fn startup_resumes_after_any_step() {
        for done in 0..=STEPS.len() {
            let (dir, options, identity) = interrupted(done);
            finish_interrupted(&options, identity).unwrap();
            let now = Identity::load_or_create(dir.path(), None, "").unwrap();
            assert_eq!(now.cluster, Some(ClusterId(2)), "after {done} steps");
            assert_eq!(content(dir.path()), "new", "after {done} steps");
            assert!(!dir.path().join(LOG_OLD).exists() && !dir.path().join(LOG_NEW).exists());
            assert_eq!(Switch::read(dir.path(), DONE).unwrap(), Some(example()));
        }
    }

    #[test]
    fn startup_resumes_between_log_renames() {
        let (dir, options, identity) = interrupted(2);
        fs::rename(dir.path().join("log"), dir.path().join(LOG_OLD)).unwrap();
        finish_interrupted(&options, identity).unwrap();
        assert_eq!(content(dir.path()), "new");
        let (dir, options, identity) = interrupted(2);
        fs::rename(dir.path().join("log"), dir.path().join(LOG_OLD)).unwrap();
        fs::rename(dir.path().join(LOG_NEW), dir.path().join("log")).unwrap();
        finish_interrupted(&options, identity).unwrap();
        assert_eq!(content(dir.path()), "new");
        assert!(!dir.path().join(LOG_OLD).exists());
    }

    #[test]
    fn crash_before_commit_changes_nothing() {
        let (dir, options, identity) = interrupted(0);
        fs::remove_file(dir.path().join(COMMITTED)).unwrap();
        let after = finish_interrupted(&options, identity.clone()).unwrap();
        assert_eq!(after, identity);
        assert_eq!(content(dir.path()), "old");
        assert!(!dir.path().join(LOG_NEW).exists());
    }
}
