//! A database as a consumer of the resources of its process.
//!
//! SQLite's allocator and its temporary files do not know their connection. A thread therefore
//! *enters* the [`Tenant`] that it works for, and what it opens meanwhile is charged to that one.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::{Duration, Instant};
use std::{fmt, io};

use parking_lot::Mutex;

/// One open database. Clones are equal, and the default value stands for a default database.
#[derive(Clone, Default)]
pub struct Tenant(Arc<State>);

#[derive(Default)]
struct State {
    name: Option<String>,
    has_reserve: bool,
    blocks_writes: AtomicBool,
    temporary_bytes: AtomicU64,
    temporary_bytes_max: Mutex<Option<u64>>,
    release: Mutex<Option<Arc<ReleaseHook>>>,
}

type ReleaseHook = dyn Fn(ConnectionRole) + Send + Sync;

/// Which of a database's connections holds memory.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ConnectionRole {
    /// The write connection.
    Writer,
    /// Any other connection.
    Reader,
}

/// Returns the thread to its previous tenant when dropped.
#[must_use]
pub struct EnteredTenant(Tenant);

thread_local! {
    static CURRENT: RefCell<Tenant> = RefCell::default();
}

impl Tenant {
    /// A named database.
    #[must_use]
    pub fn named(name: String) -> Self {
        Self(Arc::new(State {
            name: Some(name),
            ..State::default()
        }))
    }

    /// The catalog, whose statements are never evicted, and may use the end of SQLite's heap.
    #[must_use]
    pub fn with_reserve() -> Self {
        Self(Arc::new(State {
            has_reserve: true,
            ..State::default()
        }))
    }

    /// The tenant that this thread has entered.
    #[must_use]
    pub fn current() -> Self {
        CURRENT.with_borrow(Self::clone)
    }

    /// Makes this the [current](Self::current) tenant.
    pub fn enter(&self) -> EnteredTenant {
        EnteredTenant(CURRENT.replace(self.clone()))
    }

    /// The name of a named database.
    #[must_use]
    pub fn name(&self) -> Option<&str> {
        self.0.name.as_deref()
    }

    /// Whether an operator has blocked the writes of clients.
    #[must_use]
    pub fn blocks_writes(&self) -> bool {
        self.0.blocks_writes.load(Relaxed)
    }

    /// Sets [`Self::blocks_writes`].
    pub fn set_blocks_writes(&self, blocks_writes: bool) {
        self.0.blocks_writes.store(blocks_writes, Relaxed);
    }

    /// Derives the limit for all [`TemporarySpace`] from the size that the database can have.
    pub fn set_size_limit(&self, bytes: Option<u64>) {
        let limit = |bytes: u64| {
            bytes
                .saturating_mul(TEMPORARY_FACTOR)
                .max(TEMPORARY_BYTES_MIN)
        };
        *self.0.temporary_bytes_max.lock() = bytes.map(limit);
    }

    /// The limit for all [`TemporarySpace`] of this database.
    #[must_use]
    pub fn temporary_bytes_max(&self) -> u64 {
        self.0.temporary_bytes_max.lock().unwrap_or(u64::MAX)
    }

    /// Has `hook` called when a connection [must release](crate::HeapAccount::must_release) its
    /// memory. It runs inside SQLite's allocator, so it may only wake the connection's owner.
    pub fn on_shortage(&self, hook: impl Fn(ConnectionRole) + Send + Sync + 'static) {
        *self.0.release.lock() = Some(Arc::new(hook));
    }

    pub(crate) fn ask_to_release(&self, role: ConnectionRole) {
        let hook = self.0.release.lock().clone();
        hook.inspect(|hook| hook(role));
    }

    /// Like [`Shortage::record`]. The default database is the operator's own, and is not reported.
    pub fn gave_way(&self, shortage: Shortage) {
        self.name().inspect(|name| shortage.record(name));
    }

    pub(crate) fn has_reserve(&self) -> bool {
        self.0.has_reserve
    }

    /// Tells the tenants apart that exist at one time.
    pub(crate) fn key(&self) -> usize {
        Arc::as_ptr(&self.0).addr()
    }
}

impl PartialEq for Tenant {
    fn eq(&self, other: &Self) -> bool {
        self.key() == other.key()
    }
}

impl fmt::Debug for Tenant {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "Tenant({:?})", self.name())
    }
}

impl Drop for EnteredTenant {
    fn drop(&mut self) {
        CURRENT.with_borrow_mut(|current| std::mem::swap(current, &mut self.0));
    }
}

/// The disk space of one temporary file, which counts for its tenant until it is dropped.
#[derive(Debug)]
pub struct TemporarySpace {
    tenant: Tenant,
    bytes: u64,
}

impl TemporarySpace {
    /// The space of an empty file.
    #[must_use]
    pub const fn new(tenant: Tenant) -> Self {
        Self { tenant, bytes: 0 }
    }

    /// The tenant for which the space counts.
    #[must_use]
    pub const fn tenant(&self) -> &Tenant {
        &self.tenant
    }

    /// Makes the space at least `bytes` large.
    ///
    /// # Errors
    ///
    /// `StorageFull` beyond [`Tenant::temporary_bytes_max`].
    pub fn grow_to(&mut self, bytes: u64) -> io::Result<()> {
        let more = bytes.saturating_sub(self.bytes);
        let bytes_max = self.tenant.temporary_bytes_max();
        let grown = |used: u64| Some(used + more).filter(|used| *used <= bytes_max);
        if self
            .tenant
            .0
            .temporary_bytes
            .fetch_update(Relaxed, Relaxed, grown)
            .is_err()
        {
            let reason = format!(
                "the size limit of the database allows {} MiB of temporary files at a time; have \
                 that limit raised",
                bytes_max >> 20
            );
            return Err(io::Error::new(io::ErrorKind::StorageFull, reason));
        }
        self.bytes += more;
        Ok(())
    }

    pub(crate) fn shrink_to(&mut self, bytes: u64) {
        let less = self.bytes.saturating_sub(bytes);
        self.tenant.0.temporary_bytes.fetch_sub(less, Relaxed);
        self.bytes -= less;
    }
}

impl Drop for TemporarySpace {
    fn drop(&mut self) {
        self.shrink_to(0);
    }
}

/// A resource that has run short, so that the database with the most of it had to give way.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Shortage {
    /// SQLite's heap.
    Heap,
    /// The disk space for spill files.
    SpillSpace,
    /// The places of `--database-max-open`.
    Places,
    /// The slots for backups.
    Backups,
    /// The number of active requests.
    Requests,
    /// The memory for request bodies.
    Bodies,
}

/// For each resource, the last few databases that gave way, newest first.
static GAVE_WAY: Mutex<BTreeMap<Shortage, Vec<(String, Instant)>>> = Mutex::new(BTreeMap::new());

impl Shortage {
    /// Records for the status that the database with this name gave way.
    pub fn record(self, database: &str) {
        let mut all = GAVE_WAY.lock();
        let names = all.entry(self).or_default();
        names.retain(|(name, _)| name != database);
        names.insert(0, (database.to_owned(), Instant::now()));
        names.truncate(NAMES_MAX);
    }

    /// The shortages of the last `period`, each with some of the databases that gave way.
    #[must_use]
    pub fn recent(period: Duration) -> BTreeMap<Self, Vec<String>> {
        let mut recent = BTreeMap::<_, Vec<_>>::new();
        for (shortage, names) in &*GAVE_WAY.lock() {
            for (name, _) in names.iter().filter(|(_, at)| at.elapsed() < period) {
                recent.entry(*shortage).or_default().push(name.clone());
            }
        }
        recent
    }
}

impl fmt::Display for Shortage {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Heap => "SQLite's memory",
            Self::SpillSpace => "disk space for temporary data",
            Self::Places => "places for open databases",
            Self::Backups => "slots for backups",
            Self::Requests => "slots for requests",
            Self::Bodies => "memory for requests",
        })
    }
}

const NAMES_MAX: usize = 5;
/// A dump or a sort can be several times as large as its database.
const TEMPORARY_FACTOR: u64 = 8;
const TEMPORARY_BYTES_MIN: u64 = 64 << 20;
