//! The files of the named databases, below `databases` in the data directory. All functions block.
//!
//! | Path | Content |
//! |---|---|
//! | `GROUP/` | a replica, laid out like the data directory itself |
//! | `GROUP/record` | the XXH3-64 of the rest, little-endian; a [`ReplicaRecord`] as JSON |
//! | `unsettled/UUID.GROUP` | empty; the replica is *dirty*: open, or closed with work left |
//! | `archive` | the value of `--archive` under which the other replicas became clean |
//! | `raft-ids` | the Raft IDs of the default database and the catalog at that time |
//! | `trash/TIME.GROUP/` | a replica that was removed at that Unix time |
//! | `scratch/GROUP/` | the initial data of a group that is being bootstrapped |

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use rustix::fs::{Access, access};
use tokio::runtime::Handle;
use xxhash_rust::xxh3::xxh3_64;

use crate::peers::messages::{ReplicaRecord, decode, encode};
use crate::record::{DatabaseRecord, GroupKey};
use wallaby_pages::{DiskTarget, disk_call};
use wallaby_transport::GroupId;

/// The directory of the named databases, which exists only once there is one.
#[derive(Clone)]
pub(crate) struct Directory(PathBuf);

impl Directory {
    pub(crate) fn within(data_dir: &Path) -> Self {
        Self(data_dir.join("databases"))
    }

    pub(crate) fn replica(&self, id: GroupId) -> PathBuf {
        self.0.join(id.to_string())
    }

    /// Whether the replica has both its identity and its log. Without the log, a replica has
    /// forgotten its vote and must not use its Raft ID again.
    pub(crate) fn has_replica(&self, id: GroupId) -> io::Result<bool> {
        let has_log = names(&self.replica(id).join("log"))?
            .iter()
            .any(|name| wallaby_replica::SegmentName::parse(name).is_some());
        Ok(has_log && fs::exists(self.replica(id).join(wallaby_replica::files::IDENTITY))?)
    }

    /// Whether a replica that has had a database is known to lack one of its files.
    pub(crate) fn has_lost_files(&self, id: GroupId) -> bool {
        let database = fs::exists(self.replica(id).join(wallaby_pages::StartLock::FILE_NAME));
        matches!(database, Ok(false)) || matches!(self.has_replica(id), Ok(false))
    }

    /// The size of a closed replica's database. It is unknown if a crash has left a WAL behind.
    pub(crate) fn database_bytes(&self, id: GroupId) -> Option<u64> {
        let path = self.replica(id).join(wallaby_pages::StartLock::FILE_NAME);
        let bytes = fs::metadata(&path).ok()?.len();
        let wal_bytes = fs::metadata(path.with_extension("sqlite-wal")).map_or(0, |wal| wal.len());
        (wal_bytes == 0).then_some(bytes)
    }

    /// Whether the directories of a replica exist and are writable, as its opening needs.
    pub(crate) fn is_writable(&self, id: GroupId) -> bool {
        let dirs = [self.replica(id), self.replica(id).join("log")];
        dirs.iter().all(|dir| access(dir, Access::WRITE_OK).is_ok())
    }

    pub(crate) fn replicas(&self) -> io::Result<BTreeSet<GroupId>> {
        Ok(names(&self.0)?
            .iter()
            .filter_map(|name| parse_id(name))
            .collect())
    }

    /// Stores a record beside the replica of its published group. The file is not synced, because
    /// the next start of the node writes it again.
    pub(crate) fn save_record(&self, record: &DatabaseRecord) -> io::Result<()> {
        let Some(key) = record.key() else {
            return Ok(());
        };
        let path = self.replica(key.id).join(RECORD);
        let json = encode(&(record.version, record));
        let content = [&xxh3_64(&json).to_le_bytes(), &json[..]].concat();
        disk_call(DiskTarget::Directory, || {
            if fs::read(&path).is_ok_and(|old| old == content) || !self.has_replica(key.id)? {
                return Ok(());
            }
            let staged = path.with_extension("new");
            fs::write(&staged, &content)?;
            fs::rename(staged, &path)
        })
    }

    pub(crate) fn has_record(&self, id: GroupId) -> io::Result<bool> {
        fs::exists(self.replica(id).join(RECORD))
    }

    /// The readable records of up to `limit` replicas whose group follows `after`.
    pub(crate) fn records(
        &self,
        after: Option<GroupId>,
        limit: usize,
    ) -> io::Result<Vec<ReplicaRecord>> {
        let read = |id| {
            let path = self.replica(id).join(RECORD);
            let content = disk_call(DiskTarget::Directory, || fs::read(path)).ok()?;
            let (checksum, json) = content.split_first_chunk()?;
            let saved: ReplicaRecord = decode(json).ok()?;
            (u64::from_le_bytes(*checksum) == xxh3_64(json) && saved.1.group == Some(id))
                .then_some(saved)
        };
        let groups = self.replicas()?.into_iter().filter(|id| Some(*id) > after);
        Ok(groups.filter_map(read).take(limit).collect())
    }

    /// Creates the directory of a new replica durably. Of an old one, only the pages are reused.
    pub(crate) fn create_replica(&self, id: GroupId) -> io::Result<()> {
        if !fs::exists(self.0.join(DIRTY))? {
            fs::create_dir_all(&self.0)?;
            self.0.parent().map_or(Ok(()), sync)?;
            fs::create_dir_all(self.0.join(DIRTY))?;
        }
        let old = self.trash(id)?;
        disk_call(DiskTarget::Directory, || fs::create_dir(self.replica(id)))?;
        if let Some(old) = old {
            wallaby_replica::seed_spool(&self.replica(id), &old);
        }
        sync(&self.0)
    }

    /// Moves a replica to the trash in one step, and returns its new path.
    pub(crate) fn trash(&self, id: GroupId) -> io::Result<Option<PathBuf>> {
        if !fs::exists(self.replica(id))? {
            return Ok(None);
        }
        let now = UNIX_EPOCH.elapsed().unwrap_or_default();
        let path =
            self.0
                .join(TRASH)
                .join(format!("{}.{:06}.{id}", now.as_secs(), now.subsec_micros()));
        fs::create_dir_all(self.0.join(TRASH))?;
        fs::rename(self.replica(id), &path)?;
        sync(&self.0).map(|()| Some(path))
    }

    /// Moves a replica into the folder `aside` of the data directory, where nothing deletes it.
    pub(crate) fn set_aside(&self, id: GroupId, aside: &str) -> io::Result<()> {
        let folder = self.0.with_file_name(aside);
        fs::create_dir_all(&folder)?;
        fs::rename(self.replica(id), folder.join(id.to_string()))?;
        let changed = [folder.as_path(), &self.0]
            .into_iter()
            .chain(self.0.parent());
        changed.into_iter().try_for_each(sync)
    }

    /// Deletes all replicas of a group that are in the trash.
    pub(crate) fn purge_trash(&self, id: GroupId) -> io::Result<()> {
        let (trash, suffix) = (self.0.join(TRASH), format!(".{id}"));
        let mut copies = names(&trash)?
            .into_iter()
            .filter(|name| name.ends_with(&suffix));
        copies.try_for_each(|name| fs::remove_dir_all(trash.join(name)))
    }

    /// Deletes the replicas that have been in the trash for the grace period.
    pub(crate) fn empty_trash(&self) -> io::Result<()> {
        let oldest = UNIX_EPOCH
            .elapsed()
            .unwrap_or_default()
            .saturating_sub(GRACE_PERIOD);
        for name in names(&self.0.join(TRASH))? {
            let seconds = name
                .split_once('.')
                .and_then(|(prefix, _)| prefix.parse().ok());
            if seconds.is_some_and(|seconds: u64| seconds < oldest.as_secs()) {
                fs::remove_dir_all(self.0.join(TRASH).join(name))?;
            }
        }
        Ok(())
    }

    /// Records that the group must be woken after a crash.
    pub(crate) fn mark_dirty(&self, key: GroupKey) -> io::Result<()> {
        disk_call(DiskTarget::Directory, || File::create(self.marker(key)))?;
        sync(&self.0.join(DIRTY))
    }

    pub(crate) fn is_dirty(&self, key: GroupKey) -> bool {
        self.marker(key).exists()
    }

    /// Records corruption in a replica. A restart reads the findings of dirty replicas only.
    pub(crate) fn record_finding(&self, key: GroupKey, finding: &str) {
        let dir = self.replica(key.id);
        if dir.exists() && self.finding(key).is_none() {
            // A disk that rejects the mark also rejects the finding, which logs its failure.
            drop(self.mark_dirty(key));
            wallaby_replica::scrub_files::record_finding(&dir, finding);
        }
    }

    /// The corruption in a replica that awaits its repair.
    pub(crate) fn finding(&self, key: GroupKey) -> Option<String> {
        wallaby_replica::scrub_files::finding(&self.replica(key.id))
    }

    /// Marks `groups` as dirty if `--archive` has changed since they closed, so that each wakes
    /// and uploads its data to the new archive.
    pub(crate) fn follow_archive(&self, archive: &str, groups: &[GroupKey]) -> io::Result<()> {
        let path = self.0.join("archive");
        if fs::read_to_string(&path).unwrap_or_default() == archive {
            return Ok(());
        }
        if !archive.is_empty() {
            self.mark_all_dirty(groups)?;
        }
        fs::write(&path, archive)?;
        sync(&path).and_then(|()| sync(&self.0))
    }

    /// Marks `groups` as dirty if the default database or the catalog was rebuilt since they
    /// closed. The cause may be a volume that has gone back in time, with all their replicas.
    pub(crate) fn follow_raft_ids(&self, ids: [u64; 2], groups: &[GroupKey]) -> io::Result<()> {
        let path = self.0.join("raft-ids");
        let ids = format!("{} {}\n", ids[0], ids[1]);
        match fs::read_to_string(&path) {
            Ok(known) if known == ids => return Ok(()),
            Ok(known) if !known.is_empty() => self.mark_all_dirty(groups)?,
            _ => {}
        }
        // A full disk must not prevent the inventory.
        drop(fs::write(&path, ids));
        Ok(())
    }

    pub(crate) fn mark_all_dirty(&self, groups: &[GroupKey]) -> io::Result<()> {
        for key in groups {
            File::create(self.marker(*key))?;
        }
        sync(&self.0.join(DIRTY))
    }

    /// Removes the mark of a dirty group. A mark that remains costs only one needless wake, so
    /// the removal is not synced and its errors are ignored.
    pub(crate) fn mark_clean(&self, key: GroupKey) {
        drop(disk_call(DiskTarget::Directory, || {
            fs::remove_file(self.marker(key))
        }));
    }

    pub(crate) fn dirty(&self) -> io::Result<Vec<GroupKey>> {
        let parse = |name: &String| {
            let (uuid, id) = name.split_once('.')?;
            Some(GroupKey {
                uuid: uuid.parse().ok()?,
                id: parse_id(id)?,
            })
        };
        Ok(names(&self.0.join(DIRTY))?
            .iter()
            .filter_map(parse)
            .collect())
    }

    fn marker(&self, key: GroupKey) -> PathBuf {
        self.0.join(DIRTY).join(format!("{}.{}", key.uuid, key.id))
    }

    pub(crate) fn scratch(&self) -> PathBuf {
        self.0.join("scratch")
    }
}

/// A directory for initial data, which is deleted in the background when this value is dropped.
pub(crate) struct Scratch(PathBuf, Handle);

impl Scratch {
    pub(crate) fn new(dir: PathBuf) -> Self {
        Self(dir, Handle::current())
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let dir = std::mem::take(&mut self.0);
        // If the deletion fails, the next start of the host repeats it.
        self.1.spawn_blocking(|| fs::remove_dir_all(dir));
    }
}

/// The size of what [`copy_all`] would copy, as far as that is readable.
pub(crate) fn bytes_of(path: &Path) -> u64 {
    match names(path) {
        Ok(names) => names.iter().map(|name| bytes_of(&path.join(name))).sum(),
        Err(_) => path.metadata().map_or(0, |file| file.len()),
    }
}

/// Copies a directory with everything in it.
pub(crate) fn copy_all(from: &Path, to: &Path) -> io::Result<()> {
    if !from.is_dir() {
        return fs::copy(from, to).map(drop);
    }
    fs::create_dir_all(to)?;
    names(from)?
        .iter()
        .try_for_each(|name| copy_all(&from.join(name), &to.join(name)))
}

fn names(dir: &Path) -> io::Result<Vec<String>> {
    let name = |entry: fs::DirEntry| entry.file_name().to_string_lossy().into_owned();
    match fs::read_dir(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        entries => entries?.map(|entry| entry.map(name)).collect(),
    }
}

fn parse_id(name: &str) -> Option<GroupId> {
    u128::from_str_radix(name, 16).ok().map(GroupId)
}

fn sync(path: &Path) -> io::Result<()> {
    disk_call(DiskTarget::Directory, || File::open(path)?.sync_all())
}

const RECORD: &str = "record";
const TRASH: &str = "trash";
const DIRTY: &str = "unsettled";
/// How long a removed replica stays in the trash, so that an operator can notice a mistake. A move
/// frees its disk space only afterwards.
const GRACE_PERIOD: Duration = Duration::from_secs(60 * 60);
