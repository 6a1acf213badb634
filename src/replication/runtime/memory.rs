//! The memory limit of a node, and the ledger that divides it among all consumers.
//!
//! Each size here is for the whole process. Where databases compete for one, `pool.rs` gives each
//! its part. A new consumer needs an entry in [`MemoryLimit::ledger`], and a row in
//! `manual/limits.md`.
//!
//! | Databases share | Who decides that one gives way |
//! |---|---|
//! | SQLite's heap | `pages/resources/heap/pressure.rs` |
//! | spill files; disk space before a commit | `pages/resources/` |
//! | reader threads and CPUs | `sql/readers/queue.rs`, `sql/guard/watchdog.rs` |
//! | places for open databases, with their threads and descriptors | `host/lifecycle/eviction.rs` |
//! | active requests, forwarded connections, backups | a `RevocablePermit` of `pool.rs` |
//! | connections, request bodies, responses and feeds | `http/server`, by user |
//! | queued writes, and the other fields of `Budgets` | a `Share` of `pool.rs`, or turns |

pub mod bounded_queue;
pub mod budgets;
pub mod pool;

use wallaby_pages::SpillUsage;
use wallaby_raft_log::log::INDEX_ENTRY_BYTES;

use crate::config::ENTRY_BYTES_MAX;

/// The memory that a node's process may use.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct MemoryLimit(u64);

impl MemoryLimit {
    /// The lowest limit that a node can keep.
    pub const MIN_BYTES: u64 = 128 << 20;

    /// A limit of `bytes`, or of [`Self::MIN_BYTES`] if that is more.
    #[must_use]
    pub fn new(bytes: u64) -> Self {
        Self(bytes.max(Self::MIN_BYTES))
    }

    /// The limit in bytes.
    #[must_use]
    pub const fn bytes(self) -> u64 {
        self.0
    }

    /// Every consumer, with the bytes that it takes when its budget is full. For those that are
    /// limited by number, such as connections, the size of one is an estimate.
    pub fn ledger(self) -> impl Iterator<Item = (&'static str, usize)> {
        let index = (
            "index of the log",
            self.retained_entries() * INDEX_ENTRY_BYTES,
        );
        self.entries_before_index().chain([index])
    }

    fn entries_before_index(self) -> impl Iterator<Item = (&'static str, usize)> {
        let size = |bytes| usize::try_from(bytes).unwrap_or(usize::MAX);
        let passwords = size(self.password_checks_bytes()).max(PASSWORD_HASH_BYTES);
        let feed_bytes = ENTRY_BYTES_MAX + SMALL_ENTRY_BYTES;
        [
            ("program and replication", PROGRAM_BYTES),
            ("password checks", passwords),
            ("SQLite's heap", size(self.heap_bytes())),
            ("spill files", size(self.spill_bytes())),
            ("responses and feeds", self.responses_bytes()),
            // A request takes about four times the size of its body, also while it waits.
            ("requests", 4 * self.bodies_bytes()),
            ("forwarded requests", self.forwarded_bytes()),
            (
                "forwarded results",
                2 * self.result_pieces() * RESULT_PIECE_BYTES,
            ),
            ("connections", self.connections() * CONNECTION_BYTES),
            ("queued writes", self.queued_writes_bytes()),
            ("cached replies", 3 * self.reply_cache_bytes()),
            ("recent log entries", self.log_cache_bytes()),
            ("large transaction", size(self.spool_bytes())),
            ("feeds that read the log", self.reading_feeds() * feed_bytes),
            ("mounts", self.mounts() * MOUNT_BYTES),
            ("statement statistics", self.statistics_bytes()),
            (
                "open databases",
                self.open_databases() * OPEN_DATABASE_BYTES,
            ),
            ("catalog", self.databases() * RECORD_BYTES),
            // Beside one full upload of each kind, the small databases together run two more.
            (
                "archive: log objects",
                3 * LOG_OBJECT_COPIES * self.log_object_bytes(),
            ),
            (
                "archive: pages",
                self.upload_bytes() + 2 * UPLOAD_PART_BYTES,
            ),
            ("automatic backup", self.upload_bytes()),
        ]
        .into_iter()
    }

    /// One of `parts` equal parts of the memory that is not fixed, up to `max`.
    fn part(self, parts: u64, max: usize) -> usize {
        usize::try_from((self.0 - FIXED_BYTES) / parts).map_or(max, |part| part.min(max))
    }

    /// SQLite's heap, from which the page hashes take their memory too.
    #[must_use]
    pub fn heap_bytes(self) -> u64 {
        self.part(3, usize::MAX) as u64
    }

    /// The content of spill files that is kept in memory.
    #[must_use]
    pub fn spill_bytes(self) -> u64 {
        self.part(32, usize::MAX) as u64
    }

    /// All responses and change feeds that are being sent.
    #[must_use]
    pub fn responses_bytes(self) -> usize {
        self.part(8, usize::MAX)
    }

    /// One result row, which must fit into the budget for responses beside others.
    #[must_use]
    pub fn row_bytes(self) -> usize {
        self.part(16, 1 << 30)
    }

    /// One captured change, which a feed holds whole. An update has two images of its row.
    #[must_use]
    pub fn change_bytes(self) -> usize {
        2 * self.row_bytes()
    }

    /// The number of change feeds that may read the log at a time, in each of a host's two queues.
    /// A feed learns only afterwards how much memory it needs.
    #[must_use]
    pub fn reading_feeds(self) -> usize {
        self.part(320 << 20, 64).max(1)
    }

    /// The number of mounts of all databases.
    #[must_use]
    pub fn mounts(self) -> usize {
        self.part(20 << 20, 1024).max(6)
    }

    /// The number of pieces of forwarded results in transit, in each of a host's two queues.
    #[must_use]
    pub fn result_pieces(self) -> usize {
        self.part(96 << 20, 256).max(1)
    }

    /// All request bodies.
    #[must_use]
    pub fn bodies_bytes(self) -> usize {
        self.part(32, 256 << 20)
    }

    /// One request body.
    #[must_use]
    pub fn body_bytes(self) -> usize {
        self.part(48, 32 << 20)
    }

    /// All requests that other nodes have forwarded.
    #[must_use]
    pub fn forwarded_bytes(self) -> usize {
        self.part(32, 512 << 20)
    }

    /// A leader's queue. The ledger counts its writes as requests, or as forwarded requests.
    #[must_use]
    pub fn waiting_writes_bytes(self) -> usize {
        self.part(6, 256 << 20)
    }

    /// The writes that clients have sent with `queue`.
    #[must_use]
    pub fn queued_writes_bytes(self) -> usize {
        self.part(48, 128 << 20)
    }

    /// The statement statistics that the host keeps.
    #[must_use]
    pub fn statistics_bytes(self) -> usize {
        self.part(96, 128 << 20)
    }

    /// The number of HTTP connections.
    #[must_use]
    pub fn connections(self) -> usize {
        self.part(16 * CONNECTION_BYTES as u64, 4096)
    }

    /// The number of databases that are awake.
    #[must_use]
    pub fn open_databases(self) -> usize {
        self.part(16 * OPEN_DATABASE_BYTES as u64, u16::MAX.into())
    }

    /// The number of databases in the catalog, which every node has in memory.
    #[must_use]
    pub fn databases(self) -> usize {
        self.part(44 * RECORD_BYTES as u64, usize::MAX)
    }

    /// The number of reader threads, such that each has the heap for an ordinary sort.
    #[must_use]
    pub fn readers(self) -> usize {
        self.part(16 << 20, 64)
    }

    /// The password hashes that are being computed. One check always runs.
    #[must_use]
    pub(crate) fn password_checks_bytes(self) -> u64 {
        self.part(48, 40 << 20) as u64
    }

    /// The cached replies of all databases, for each of the three kinds.
    #[must_use]
    pub fn reply_cache_bytes(self) -> usize {
        self.part(72, (1 << 30) / 3)
    }

    /// The most recent log entries.
    #[must_use]
    pub(crate) fn log_cache_bytes(self) -> usize {
        self.part(96, 16 << 20)
    }

    /// The number of log entries that all databases may retain for change data capture. Their
    /// index gets what the other consumers leave, most of which stop growing at some size.
    #[must_use]
    pub fn retained_entries(self) -> usize {
        let taken: u64 = self
            .entries_before_index()
            .map(|(_, bytes)| bytes as u64)
            .sum();
        let left = usize::try_from(self.0.saturating_sub(taken)).unwrap_or(usize::MAX);
        let entries = self.part(6, left) / INDEX_ENTRY_BYTES;
        // Users see quarters of this number, which should be round.
        entries - entries % 4000
    }

    /// The part of a large transaction that is not in a spool file.
    #[must_use]
    pub fn spool_bytes(self) -> u64 {
        self.part(96, 64 << 20) as u64
    }

    /// A log object of the archive, unless its only entry is larger.
    #[must_use]
    pub fn log_object_bytes(self) -> usize {
        self.part(320, 16 << 20).max(1 << 20)
    }

    /// The upload of a page file to the archive, or of an automatic backup.
    #[must_use]
    pub fn upload_bytes(self) -> usize {
        self.part(192, 4 * UPLOAD_PART_BYTES).max(UPLOAD_PART_BYTES)
    }
}

/// How much of its memory the process uses.
#[derive(Clone, Copy, Debug)]
pub struct MemoryUsage {
    /// All resident memory, if the system reports it.
    pub resident_bytes: Option<u64>,
    /// SQLite's heap.
    pub sqlite_bytes: u64,
    /// Large results, sorts and journals.
    pub spill: SpillUsage,
}

impl MemoryUsage {
    /// The current usage.
    #[must_use]
    pub fn now() -> Self {
        Self {
            resident_bytes: wallaby_platform::resident_bytes(),
            sqlite_bytes: wallaby_pages::heap_bytes(),
            spill: SpillUsage::now(),
        }
    }
}

/// The size of a piece of a forwarded result.
pub const RESULT_PIECE_BYTES: usize = 256 << 10;
/// The largest log entry of each of the [`MemoryLimit::open_databases`].
pub const SMALL_ENTRY_BYTES: usize = 512 << 10;
/// The recent log entries of each of the [`MemoryLimit::open_databases`].
pub const SMALL_LOG_CACHE_BYTES: usize = 128 << 10;
/// A database can cache about a thousand replies of each kind, however many the others have.
pub const GUARANTEED_REPLY_BYTES: usize = (256 << 10) / 3;
/// The log entries that a database can retain, however many the others do.
pub const GUARANTEED_ENTRIES: usize = 1024;

/// What does not shrink with the limit: the program, one password check, and the smallest uploads.
const FIXED_BYTES: u64 = 64 << 20;
const PROGRAM_BYTES: usize = 16 << 20;
/// Argon2 with its default parameters.
const PASSWORD_HASH_BYTES: usize = 19 << 20;
/// The smallest part that S3 accepts.
const UPLOAD_PART_BYTES: usize = 5 << 20;
/// The copies of a log object that its upload holds.
const LOG_OBJECT_COPIES: usize = 3;
const CONNECTION_BYTES: usize = 64 << 10;
/// What a mount that catches up reads of the log at a time, unless one entry is larger.
const MOUNT_BYTES: usize = 512 << 10;
const RECORD_BYTES: usize = 1 << 10;
/// What an open database can keep outside SQLite's heap and the pools.
const OPEN_DATABASE_BYTES: usize =
    SMALL_LOG_CACHE_BYTES + 3 * GUARANTEED_REPLY_BYTES + GUARANTEED_ENTRIES * INDEX_ENTRY_BYTES;

#[cfg(test)]
mod tests {
    use super::MemoryLimit;

    #[test]
    fn ledger_fits_into_every_limit() {
        let small = (MemoryLimit::MIN_BYTES..32 << 30).step_by(1 << 20);
        for bytes in small.chain((35..=50).map(|exponent| 1 << exponent)) {
            let limit = MemoryLimit::new(bytes);
            let ledger: Vec<_> = limit.ledger().collect();
            let sum: u64 = ledger.iter().map(|(_, bytes)| *bytes as u64).sum();
            assert!(sum <= bytes, "{sum} of {bytes} bytes: {ledger:?}");
            assert!(ledger.iter().all(|(_, bytes)| *bytes > 0), "{ledger:?}");
        }
    }
}
