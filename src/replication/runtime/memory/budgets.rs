//! The budgets from which a replica draws. Its host sets their sizes, and decides which other
//! databases draw from the same ones.

use std::sync::Arc;

use tokio::sync::Semaphore;

use crate::memory::pool::Pool;

/// What a host lets one database use. A pool limits what the database holds for long. A semaphore
/// gives turns, in order of arrival, to work that ends by itself.
pub struct Budgets {
    /// The backups in progress, each of which keeps a copy of the database on disk.
    pub backups: Pool,
    /// The connected mounts.
    pub mounts: Pool,
    /// The bytes of the writes that wait for the writer thread.
    pub waiting_writes: Pool,
    /// The bytes of cached replies, for the keys of clients, for generated keys, and for the
    /// decisions of concurrent transactions.
    pub replies: [Pool; 3],
    /// The bytes of SQLite's heap that idle transactions hold.
    pub idle_readers: Pool,
    /// The log entries that are retained for change data capture.
    pub retained_entries: Pool,
    /// The disk space that is promised, but not used yet.
    pub disk: DiskDemand,
    /// The change feeds that are reading the log.
    pub reading_feeds: Arc<Semaphore>,
    /// The pieces of forwarded results that are in transit to this node.
    pub result_pieces: Arc<Semaphore>,
    /// The elections for which no client waits.
    pub campaigns: Arc<Semaphore>,
    /// The elections for which a client waits.
    pub urgent_campaigns: Arc<Semaphore>,
    /// The quiet groups that prepare to propose.
    pub renewals: Arc<Semaphore>,
    /// The snapshots that are being sent.
    pub sent_snapshots: Arc<Semaphore>,
}

/// What the databases on one disk are about to write. These pools only count, because the free
/// space is the limit.
#[derive(Clone, Default)]
pub struct DiskDemand {
    /// The bytes for entries that followers have accepted.
    pub accepted: Pool,
    /// The bytes that writer threads are about to use.
    pub writers: Pool,
}
