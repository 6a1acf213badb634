//! The memory limit of a node, and its division among everything that clients can make grow.
//!
//! [`FIXED_BYTES`] are set aside for the program, its threads, replication and password checks. The
//! rest is divided as follows, and `manual/limits.md` lists the resulting sizes:
//!
//! | Part | Use |
//! |---|---|
//! | 1/3 | SQLite's heap |
//! | 1/16 | spill files: large results, sorts and journals |
//! | 1/8 | responses and change feeds that are being sent |
//! | 1/6 | requests, each of which takes about four times the size of its body |
//! | 1/12 | requests that other nodes have forwarded |
//! | 1/12 | connections |
//! | 1/12 | cached replies |
//! | 3/48 | queued writes, recent log entries, and a large transaction |
//!
//! The index of the log that is retained for change data capture takes up to 1/8 in addition, and
//! the statement statistics of named databases up to 1/48.
//!
//! Named databases use the same heap, requests and responses; see `budgets.rs` for the rest.
//!
//! The archive, automatic backups and the webhook have no part of their own. They run on the leader
//! alone, one step at a time, and the size of a step follows from the limit.

use pages::SpillUsage;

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

    /// One of `parts` equal parts of the memory that is not fixed, up to `max`.
    fn part(self, parts: u64, max: usize) -> usize {
        usize::try_from((self.0 - FIXED_BYTES) / parts).map_or(max, |part| part.min(max))
    }

    /// SQLite's heap.
    #[must_use]
    pub fn heap_bytes(self) -> u64 {
        self.part(3, usize::MAX) as u64
    }

    /// The content of spill files that is kept in memory.
    #[must_use]
    pub fn spill_bytes(self) -> u64 {
        self.part(16, usize::MAX) as u64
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

    /// The number of change feeds that may read the log at a time. A feed learns only afterwards
    /// how much memory it needs, which is a few times the size of a log entry.
    #[must_use]
    pub fn reading_feeds(self) -> usize {
        self.part(96 << 20, 64).max(1)
    }

    /// The number of mounts. One that catches up takes a few times the size of a log entry.
    #[must_use]
    pub fn mounts(self) -> usize {
        self.part(24 << 20, 256).max(4)
    }

    /// The number of pieces of forwarded results that may be in transit to this node.
    #[must_use]
    pub fn result_pieces(self) -> usize {
        self.part(24 << 20, 256)
    }

    /// All request bodies.
    #[must_use]
    pub fn bodies_bytes(self) -> usize {
        self.part(24, 256 << 20)
    }

    /// One request body.
    #[must_use]
    pub fn body_bytes(self) -> usize {
        self.part(48, 32 << 20)
    }

    /// All requests that other nodes have forwarded: the bodies of two followers.
    #[must_use]
    pub fn forwarded_bytes(self) -> usize {
        self.part(12, 512 << 20)
    }

    /// The leader's queue, which holds the parsed bodies of all nodes.
    #[must_use]
    pub fn waiting_writes_bytes(self) -> usize {
        self.part(6, 256 << 20)
    }

    /// The writes that clients have sent with `queue`.
    #[must_use]
    pub fn queued_writes_bytes(self) -> usize {
        self.part(48, 128 << 20)
    }

    /// The statement statistics of all named databases.
    #[must_use]
    pub fn statistics_bytes(self) -> usize {
        self.part(48, 128 << 20)
    }

    /// The number of HTTP connections, at 64 KiB each.
    #[must_use]
    pub fn connections(self) -> usize {
        self.part(12 * (64 << 10), 4096)
    }

    /// The number of open named databases. Their timers alone take much of a core at the maximum.
    #[must_use]
    pub fn open_databases(self) -> usize {
        self.part(5 << 20, 200)
    }

    /// The number of reader threads, such that each has the heap for an ordinary sort.
    #[must_use]
    pub fn readers(self) -> usize {
        self.part(16 << 20, 64)
    }

    /// The password hashes that are being computed. One check always runs, in the fixed part.
    #[must_use]
    pub fn password_checks_bytes(self) -> u64 {
        self.part(16, 40 << 20) as u64
    }

    /// Each of the two caches of replies.
    #[must_use]
    pub fn reply_cache_bytes(self) -> usize {
        self.part(24, 256 << 20)
    }

    /// The most recent log entries.
    #[must_use]
    pub fn log_cache_bytes(self) -> usize {
        self.part(48, 16 << 20)
    }

    /// The number of log entries that may be retained for change data capture.
    #[must_use]
    pub fn retained_entries(self) -> u64 {
        (self.part(8, usize::MAX) / raft_log::log::INDEX_ENTRY_BYTES) as u64
    }

    /// The part of a large transaction that is not in a spool file.
    #[must_use]
    pub fn spool_bytes(self) -> u64 {
        self.part(48, 64 << 20) as u64
    }

    /// A log object of the archive, unless its only entry is larger. An upload holds three copies.
    #[must_use]
    pub fn log_object_bytes(self) -> usize {
        self.part(96, 16 << 20).max(2 << 20)
    }

    /// The upload of a page file to the archive, or of an automatic backup.
    #[must_use]
    pub fn upload_bytes(self) -> usize {
        self.part(48, usize::MAX)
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
            resident_bytes: platform::resident_bytes(),
            sqlite_bytes: pages::heap_bytes(),
            spill: SpillUsage::now(),
        }
    }
}

const FIXED_BYTES: u64 = 64 << 20;
