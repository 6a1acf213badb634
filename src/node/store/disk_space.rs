//! Room on the disk. A node that has little left says so, in its log and in `/status`. It takes on
//! no entry that it could not apply as well: the leader counts it out, goes on with the others, and
//! sends the entry again later. What is committed and finds no room nevertheless, because something
//! else has taken it, waits for it.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use parking_lot::Mutex;

use crate::api::error::Error;
use crate::api::options::NodeOptions;
use crate::store::need::{Claims, Left, Need};
use crate::store::scratch::free_bytes;
use pages::StartLock;
use raft::Entry;
use wal::{PageCount, PageSize};

/// What is known of the room on this node's disks.
#[derive(Debug)]
pub(crate) struct Room {
    data_dir: PathBuf,
    /// `None`: it is on the disk of the data directory.
    log_dir: Option<PathBuf>,
    /// More than any transaction needs is not told to others.
    offered_bytes_max: u64,
    /// What is short; `None`: there is enough.
    shortage: Mutex<Option<String>>,
    /// What waits for room, and for how much.
    waiting: Mutex<BTreeMap<Waits, String>>,
    claims: Mutex<Claims>,
}

/// What can wait for room.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum Waits {
    /// The start of the node.
    Start,
    /// A transaction that is committed.
    Apply,
    /// Entries of the leader.
    Append,
}

impl Room {
    pub(crate) fn new(options: &NodeOptions) -> Self {
        let disk = |dir: &Path| dir.metadata().map(|found| found.dev()).ok();
        let (data_dir, log_dir) = (options.data_dir.clone(), options.data_dir.join("log"));
        // One that is yet to be made will be on the same disk.
        let is_apart = disk(&log_dir).is_some_and(|log| Some(log) != disk(&data_dir));
        Self {
            log_dir: is_apart.then_some(log_dir),
            data_dir,
            offered_bytes_max: options.transaction_bytes_max.saturating_mul(5),
            shortage: Mutex::default(),
            waiting: Mutex::default(),
            claims: Mutex::default(),
        }
    }

    /// What is short, and what waits for it; `None`: there is enough.
    pub(crate) fn shortage(&self) -> Option<String> {
        let waiting = self.waiting.lock().values().next().cloned();
        waiting.or_else(|| self.shortage.lock().clone())
    }

    /// What a node that does not start yet waits for.
    pub(crate) fn start_blocked(&self) -> Option<String> {
        self.waiting.lock().get(&Waits::Start).cloned()
    }

    /// Takes note of the bytes that are left, and says so when that is too little, or enough again.
    fn note(&self, dir: &Path, left: u64, reserve: u64) {
        let mut shortage = self.shortage.lock();
        let dir = dir.display();
        match &*shortage {
            None if left < reserve => {
                let (left, reserve) = (left >> 20, reserve >> 20);
                tracing::warn!(
                    %dir,
                    left_mib = left,
                    "the disk is almost full; the node takes no more writes when it is"
                );
                *shortage = Some(format!("{left} MiB of {reserve} are left in {dir}"));
            }
            // Not at once again, for a checkpoint gives some back and takes it again.
            Some(_) if left >= reserve + reserve / 4 => {
                tracing::info!(%dir, left_mib = left >> 20, "there is room on the disk again");
                *shortage = None;
            }
            None | Some(_) => {}
        }
    }

    /// Takes note of what waits for how many bytes (0: nobody knows), or that it goes on.
    pub(crate) fn note_waiting(&self, what: Waits, bytes: Option<u64>) {
        let mut waiting = self.waiting.lock();
        let Some(bytes) = bytes else {
            if waiting.remove(&what).is_some() {
                tracing::info!("there is room on the disk, and this node goes on");
            }
            return;
        };
        waiting.entry(what).or_insert_with(|| {
            let (subject, dir) = (what.subject(), self.data_dir.display());
            let room = match bytes.div_ceil(1 << 20) {
                0 => "more room".to_owned(),
                mib => format!("room for {mib} MiB"),
            };
            let why = format!("{subject} until there is {room} on the disk of {dir}");
            tracing::warn!("{why}");
            why
        });
    }

    /// What this node has for further transactions. A little less than what it takes, so that a
    /// leader who goes by it is not refused.
    pub(crate) fn offered(&self, database_bytes: u64) -> Left {
        let claimed = self.claims.lock().sum;
        let (log, data) = (KEPT_BYTES, KEPT_BYTES);
        let kept = match self.log_dir {
            Some(_) => Need { log, data },
            None => Need { log: 0, data },
        };
        let left = self.left(database_bytes).without(claimed).without(kept);
        left.at_most(self.offered_bytes_max)
    }

    /// Whether this node, which has applied so much, has room for entries of the leader, and for
    /// applying them.
    pub(crate) fn takes(&self, entries: &[Entry], applied: u64, database_bytes: u64) -> bool {
        if entries.is_empty() {
            return true;
        }
        let left = self.left(database_bytes);
        let taken = self.claims.lock().take(entries, left, applied);
        let lacking = taken.err().map(Need::all);
        self.note_waiting(Waits::Append, lacking);
        lacking.is_none()
    }

    /// Looks at the disks. Blocks. Whether one of them is almost full.
    pub(crate) fn look(&self, reserve: u64) -> bool {
        let dirs = [self.data_dir.clone(), self.data_dir.join("log")];
        if let Some((dir, left)) = least_room(&dirs) {
            self.note(&dir, left, reserve);
        }
        self.shortage.lock().is_some()
    }

    /// What is left for transactions, beside what the main file grows by at the next checkpoint.
    fn left(&self, database_bytes: u64) -> Left {
        let left = |dir: &Path| free(dir).saturating_sub(KEPT_BYTES);
        Left {
            data: left(&self.data_dir).saturating_sub(self.growth(database_bytes)),
            log: self.log_dir.as_deref().map(left),
        }
    }

    /// By how much the main file is shorter than the database.
    fn growth(&self, database_bytes: u64) -> u64 {
        let main = self.data_dir.join(StartLock::FILE_NAME).metadata();
        database_bytes.saturating_sub(main.map_or(0, |found| found.len()))
    }

    /// Whether the main file can grow to so many pages.
    pub(crate) fn has_growth(&self, page_count: PageCount, page_size: PageSize) -> bool {
        let growth = self.growth(u64::from(page_count.0) * u64::from(page_size.bytes()));
        growth == 0 || growth <= free(&self.data_dir)
    }

    /// Waits until a committed transaction can be written into the database.
    pub(crate) async fn wait_to_apply(&self, need: Need) {
        // Into the WAL, and from there into the main file.
        let bytes = 2 * need.log;
        while free(&self.data_dir) < bytes {
            self.note_waiting(Waits::Apply, Some(bytes));
            tokio::time::sleep(LOOK_INTERVAL).await;
        }
        self.note_waiting(Waits::Apply, None);
    }

    /// Everything up to this entry is in the database.
    pub(crate) fn settle(&self, index: u64) {
        self.claims.lock().settle(index);
    }

    /// Looks whether there is room for the first things that a node writes.
    ///
    /// # Errors
    ///
    /// `Io`, as if they had been written.
    pub(crate) fn check_start(&self) -> Result<(), Error> {
        let dirs = [Some(&self.data_dir), self.log_dir.as_ref()];
        let full = dirs
            .into_iter()
            .flatten()
            .find(|dir| free(dir) < START_BYTES);
        full.map_or(Ok(()), |dir| {
            let context = format!("start in {}", dir.display());
            Err(Error::io(context)(io::ErrorKind::StorageFull.into()))
        })
    }

    /// Waits for more room than there is, for a node that could not start for want of it.
    pub(crate) async fn wait_to_start(&self) {
        self.note_waiting(Waits::Start, Some(0));
        tokio::time::sleep(START_INTERVAL).await;
    }
}

impl Waits {
    const fn subject(self) -> &'static str {
        match self {
            Self::Start => "this node does not start",
            Self::Apply => "this node does not apply what is committed",
            Self::Append => "this node takes no more writes",
        }
    }
}

/// Bytes that a disk has left. One that cannot be asked may have any.
fn free(dir: &Path) -> u64 {
    free_bytes(dir).unwrap_or(u64::MAX)
}

/// Bytes that the log needs on the disk, and what is written beside it.
pub(crate) const fn reserve(options: &NodeOptions) -> u64 {
    options.log_segment_bytes * SEGMENTS_RESERVED + BYTES_RESERVED
}

/// The directory whose file system has the least bytes left, and how many; `None` if none can be
/// asked.
fn least_room(dirs: &[PathBuf]) -> Option<(PathBuf, u64)> {
    let left = dirs.iter().filter_map(|dir| {
        let found = rustix::fs::statvfs(dir).ok()?;
        Some((dir.clone(), found.f_bavail.saturating_mul(found.f_frsize)))
    });
    left.min_by_key(|(_, left)| *left)
}

/// The log is written by whole segments, and made some ahead.
const SEGMENTS_RESERVED: u64 = 4;
/// For SQLite's WAL between two checkpoints, and for spools.
const BYTES_RESERVED: u64 = 16 << 20;
/// A disk that takes 500 MB/s takes a third of the reserve meanwhile.
pub(crate) const LOOK_INTERVAL: Duration = Duration::from_millis(200);
/// What transactions leave free: for votes and members, for what the log writes ahead, for the
/// checkpoint record.
const KEPT_BYTES: u64 = 4 << 20;
/// Less than that, so that a node that has taken all it could can start again.
const START_BYTES: u64 = 1 << 20;
const START_INTERVAL: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shortage_ends_only_when_there_is_clearly_enough() {
        let dir = Path::new("data");
        let options = NodeOptions::new(dir.to_owned(), String::new(), String::new());
        let room = Room::new(&options);
        room.note(dir, 100, 100);
        assert_eq!(room.shortage(), None);
        room.note(dir, 99, 100);
        assert!(room.shortage().unwrap().contains("data"));
        room.note(dir, 124, 100);
        assert!(room.shortage().is_some());
        room.note(dir, 125, 100);
        assert_eq!(room.shortage(), None);
    }

    #[test]
    fn the_fuller_file_system_counts() {
        let here = std::env::temp_dir();
        let found = least_room(&["/nonexistent".into(), here.clone()]);
        assert_eq!(found.map(|(dir, _)| dir), Some(here));
        assert_eq!(least_room(&["/nonexistent".into()]), None);
    }
}
