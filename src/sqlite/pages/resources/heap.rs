//! SQLite's heap limit, and its division among databases and their connections.
//!
//! SQLite's own limit fails whichever statement allocates next. Each allocation is therefore
//! charged to the [`HeapAccount`] of its connection, and `pressure` decides who gives way. The
//! others use the rest of the heap meanwhile, and wait if that is full too.
//!
//! A committed transaction must not fail, so publishing, injection and checkpoints suspend the
//! limit. A client therefore cannot crash a node by filling the heap.

mod large_cache;
pub(crate) mod page_cache;
mod pressure;

use std::cell::Cell;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::resources::tenant::{ConnectionRole, Shortage, Tenant};
use crate::vfs::ffi;
pub use large_cache::LargeCachePermit;
use page_cache::{PAGE_CACHE, PageKey};
use pressure::{Activity, Admission, Holding, Pressure};

static BYTES_MAX: AtomicU64 = AtomicU64::new(0);
static BYTES: AtomicU64 = AtomicU64::new(0);
static PAGE_HASH_BYTES: AtomicU64 = AtomicU64::new(0);
/// What each allocation reads and changes, without a lock.
static ACCOUNTS: [Account; ACCOUNTS_MAX] = [const { Account::new() }; ACCOUNTS_MAX];
/// The owners of the accounts after the server's. `None` stands for a closed account.
static OWNERS: Mutex<Vec<Option<Owner>>> = Mutex::new(Vec::new());
/// The number of exemptions in the process. Its lock also orders the changes of SQLite's limit.
static EXEMPTIONS: Mutex<usize> = Mutex::new(0);

thread_local! {
    /// The account of the statement that this thread is running.
    static RUNNING: Cell<Option<AccountId>> = const { Cell::new(None) };
    /// The account for this thread's other allocations.
    static RESIDENT: Cell<AccountId> = const { Cell::new(AccountId::SERVER) };
    /// The number of exemptions that this thread holds.
    static OWN_EXEMPTIONS: Cell<usize> = const { Cell::new(0) };
}

/// Limits SQLite's memory use in this process. Zero means no limit.
pub fn limit_heap(bytes_max: u64) {
    let exemptions = EXEMPTIONS.lock();
    BYTES_MAX.store(bytes_max, Relaxed);
    // This fits above the level at which the cache is emptied.
    PAGE_CACHE.limit(bytes_max / 4);
    if *exemptions == 0 {
        ffi::set_heap_limit(bytes_max);
    }
}

/// The argument of [`limit_heap`], or `None` if there is no limit.
#[must_use]
pub fn heap_bytes_max() -> Option<u64> {
    Some(BYTES_MAX.load(Relaxed)).filter(|bytes| *bytes > 0)
}

/// The memory that SQLite holds. Always zero without [`crate::use_global_allocator`].
#[must_use]
pub fn heap_bytes() -> u64 {
    BYTES.load(Relaxed)
}

/// Whether so much memory cannot be released that all but small statements fail.
#[must_use]
pub fn is_heap_pinned() -> bool {
    is_scarce(heap_bytes()) && measure(&OWNERS.lock()).is_pinned()
}

fn is_scarce(bytes: u64) -> bool {
    heap_bytes_max().is_some_and(|bytes_max| bytes > pressure::threshold(bytes_max))
}

/// Whether the heap can lend `bytes` to a cache or a buffer, and still be far from scarce.
fn can_spare(bytes: u64) -> bool {
    heap_bytes_max().is_some_and(|bytes_max| heap_bytes() + bytes <= bytes_max / 2)
}

/// The page cache of a connection that may visit a whole index in random order. `None` if the heap
/// has no limit.
#[must_use]
pub fn large_cache_bytes() -> Option<u64> {
    heap_bytes_max().map(large_cache::bytes)
}

/// Permits a cache of [`large_cache_bytes`], unless the heap is needed for other work.
#[must_use]
pub fn permit_large_cache() -> Option<LargeCachePermit> {
    LargeCachePermit::take(heap_bytes(), heap_bytes_max()?)
}

/// Keeps a verified page for other readers, if the heap can spare it.
pub(crate) fn cache_page(key: PageKey, image: &[u8]) {
    if can_spare(0) {
        PAGE_CACHE.insert(key, image);
    }
}

/// The index of an account. Each allocation stores it, so that any thread can free the allocation.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[repr(transparent)]
pub(crate) struct AccountId(u32);

impl AccountId {
    /// The server's own work, which never gives way.
    const SERVER: Self = Self(0);

    /// The account for this thread's new allocations.
    pub(crate) fn current() -> Self {
        RUNNING.get().unwrap_or_else(|| RESIDENT.get())
    }

    /// Charges an allocation before it is made, and may wait. Returns `false` if it must fail.
    pub(crate) fn charge(self, bytes: u64) -> bool {
        let total = BYTES.fetch_add(bytes, Relaxed) + bytes;
        self.account().bytes.fetch_add(bytes, Relaxed);
        let is_admitted = OWN_EXEMPTIONS.get() > 0 || Self::current().admits(bytes, total);
        if !is_admitted {
            self.refund(bytes);
            RUNNING
                .get()
                .inspect(|id| id.account().is_evicted.store(true, Relaxed));
        }
        is_admitted
    }

    /// Takes back a charge.
    pub(crate) fn refund(self, bytes: u64) {
        self.account().bytes.fetch_sub(bytes, Relaxed);
        BYTES.fetch_sub(bytes, Relaxed);
    }

    fn account(self) -> &'static Account {
        &ACCOUNTS[self.0 as usize]
    }

    fn admits(self, bytes: u64, total: u64) -> bool {
        let account = self.account();
        let is_running = account.is_running.load(Relaxed);
        let is_inline = account.is_inline.load(Relaxed);
        if is_running
            && (account.is_aborted.load(Relaxed) || (is_inline && bytes > INLINE_BYTES_MAX))
        {
            return false;
        }
        if !is_scarce(total) {
            return true;
        }
        PAGE_CACHE.clear();
        let is_evicted = || is_running && account.is_evicted.load(Relaxed);
        let held = account.bytes.load(Relaxed);
        let reviewed = account.reviewed_bytes.fetch_min(held, Relaxed);
        if bytes.max(held.saturating_sub(reviewed)) < REVIEW_BYTES {
            return !is_evicted();
        }
        let started = Instant::now();
        while !is_evicted() {
            match self.review() {
                Admission::Now => {
                    account.reviewed_bytes.store(held, Relaxed);
                    return !is_evicted();
                }
                Admission::AfterRelease if !is_inline && started.elapsed() < WAIT_MAX => {
                    std::thread::sleep(WAIT_INTERVAL);
                }
                Admission::AfterRelease | Admission::Never => break,
            }
        }
        false
    }

    /// Has connections give way until the pressure will end, and judges this account's allocation.
    fn review(self) -> Admission {
        let mut owners = OWNERS.lock();
        let mut pressure = measure(&owners);
        while let Some(victim) = pressure.take_victim() {
            let Some(owner) = &mut owners[victim.index - 1] else {
                continue;
            };
            owner.asked_at = Instant::now();
            let account = &ACCOUNTS[victim.index];
            account.ask(victim.activity);
            if !account.is_running.load(Relaxed) {
                owner.tenant.ask_to_release(owner.role);
            }
            if victim.is_greedy {
                owner.tenant.gave_way(Shortage::Heap);
            }
        }
        pressure.admission(self.0 as usize)
    }
}

/// Reads all accounts that have ever been open.
fn measure(owners: &[Option<Owner>]) -> Pressure {
    let server = Holding {
        bytes: AccountId::SERVER.account().bytes.load(Relaxed),
        ..Holding::default()
    };
    let others = owners.iter().zip(&ACCOUNTS[1..]).map(|(owner, account)| {
        let bytes = account.bytes.load(Relaxed);
        let is_asked = account.must_roll_back.load(Relaxed)
            || (account.is_idle.load(Relaxed) && account.must_shrink.load(Relaxed))
            || (account.is_running.load(Relaxed) && account.is_evicted.load(Relaxed));
        let activity = match owner {
            // A connection frees its memory after its account is closed.
            None if bytes > LEFTOVER_BYTES_MAX => Activity::Releasing,
            Some(owner) if is_asked && owner.asked_at.elapsed() < RELEASE_TIME_MAX => {
                Activity::Releasing
            }
            Some(_) if !is_asked && account.is_idle.load(Relaxed) => Activity::Idle,
            Some(_) if !is_asked => Activity::InUse,
            _ => Activity::Pinned,
        };
        let owner = owner.as_ref();
        Holding {
            bytes,
            activity,
            tenant: owner.map_or(0, |owner| owner.tenant.key()),
            has_reserve: owner.is_some_and(|owner| owner.tenant.has_reserve()),
            is_writer: owner.is_some_and(|owner| owner.role == ConnectionRole::Writer),
        }
    });
    Pressure::new(
        BYTES_MAX.load(Relaxed),
        [server].into_iter().chain(others).collect(),
    )
}

/// The share of SQLite's heap that one connection holds: its caches and its running statement.
#[derive(Debug)]
pub struct HeapAccount(AccountId);

impl HeapAccount {
    /// Opens an account of the current [`Tenant`]. If too many are open, the connection is not
    /// accounted separately.
    #[must_use]
    pub fn open() -> Self {
        let mut owners = OWNERS.lock();
        let is_free = |(owner, account): (&Option<Owner>, &Account)| {
            owner.is_none() && account.bytes.load(Relaxed) <= LEFTOVER_BYTES_MAX
        };
        let free = owners.iter().zip(&ACCOUNTS[1..]).position(is_free);
        let position = free.unwrap_or(owners.len());
        let Ok(index) = u16::try_from(position + 1) else {
            return Self(AccountId::SERVER);
        };
        owners.extend(free.is_none().then_some(None));
        owners[position] = Some(Owner {
            tenant: Tenant::current(),
            role: ConnectionRole::Reader,
            asked_at: Instant::now(),
        });
        Self(AccountId(index.into()))
    }

    /// Marks this as the write connection, which may hold more than a reader before it is failed.
    /// It is also charged for what the calling thread allocates between statements.
    pub fn set_writer(&self) {
        RESIDENT.set(self.0);
        self.with_owner(|owner| {
            if let Some(owner) = owner {
                owner.role = ConnectionRole::Writer;
            }
        });
    }

    /// Records whether the connection holds only caches, which it can release without harm.
    pub fn set_idle(&self, is_idle: bool) {
        self.set(|account| &account.is_idle, is_idle);
        // An earlier request must not end the work that begins now.
        if !is_idle {
            self.mark_released();
        }
    }

    /// Makes statements fail instead of waiting for memory or handling a large value.
    pub fn set_inline(&self, is_inline: bool) {
        self.set(|account| &account.is_inline, is_inline);
    }

    /// Charges this thread's allocations to the account, until [`Self::end_statement`].
    pub fn begin_statement(&self) {
        self.mark_released();
        self.set(|account| &account.is_aborted, false);
        self.set(|account| &account.is_running, true);
        RUNNING.set(Some(self.0).filter(|id| *id != AccountId::SERVER));
    }

    /// Ends the statement. Must be called on the thread that began it.
    pub fn end_statement(&self) {
        self.set(|account| &account.is_running, false);
        RUNNING.set(None);
    }

    /// Runs `work` as one statement of the account.
    pub fn charge<T>(&self, work: impl FnOnce() -> T) -> T {
        let is_in_statement = RUNNING.get() == Some(self.0);
        self.begin_statement();
        let result = work();
        if !is_in_statement {
            self.end_statement();
        }
        result
    }

    /// Fails all further allocations of the running statement. Any thread may call this.
    pub fn abort_statement(&self) {
        self.set(|account| &account.is_aborted, true);
    }

    /// Whether the latest statement must fail, or has failed, to relieve the heap.
    #[must_use]
    pub fn is_evicted(&self) -> bool {
        self.0.account().is_evicted.load(Relaxed)
    }

    /// Whether the connection must give up its transaction to relieve the heap.
    #[must_use]
    pub fn must_roll_back(&self) -> bool {
        self.0.account().must_roll_back.load(Relaxed)
    }

    /// Whether a connection without a transaction must give up its caches to relieve the heap.
    #[must_use]
    pub fn must_release(&self) -> bool {
        self.must_roll_back() || self.0.account().must_shrink.load(Relaxed)
    }

    /// Whether a connection without a transaction should give up its caches. Views that have been
    /// used can make a parsed schema far larger than its limit.
    #[must_use]
    pub fn should_shrink(&self) -> bool {
        let is_bloated = heap_bytes_max().is_some_and(|bytes_max| self.bytes() > bytes_max / 6);
        is_bloated || self.must_release() || (self.is_evicted() && is_scarce(heap_bytes()))
    }

    /// Clears [`Self::must_release`] and [`Self::is_evicted`].
    pub fn mark_released(&self) {
        self.set(|account| &account.must_shrink, false);
        self.set(|account| &account.must_roll_back, false);
        self.set(|account| &account.is_evicted, false);
    }

    /// The memory that the connection holds.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.0.account().bytes.load(Relaxed)
    }

    fn set(&self, flag: impl Fn(&Account) -> &AtomicBool, is_set: bool) {
        flag(self.0.account()).store(is_set && self.0 != AccountId::SERVER, Relaxed);
    }

    fn with_owner<T>(&self, change: impl FnOnce(&mut Option<Owner>) -> T) -> Option<T> {
        let position = self.0.0.checked_sub(1)?;
        Some(change(&mut OWNERS.lock()[position as usize]))
    }
}

impl Drop for HeapAccount {
    fn drop(&mut self) {
        // After a panic, the statement has not ended, and its thread goes on to other work.
        RUNNING.set(RUNNING.get().filter(|id| *id != self.0));
        if RESIDENT.get() == self.0 {
            RESIDENT.set(AccountId::SERVER);
        }
        self.with_owner(|owner| {
            self.set(|account| &account.is_running, false);
            self.set_inline(false);
            self.set_idle(false);
            owner.take()
        });
    }
}

/// Memory outside SQLite that counts like an allocation of the running statement, until dropped.
#[derive(Debug)]
pub struct HeapCharge(AccountId, u64);

impl HeapCharge {
    /// Returns `None` if an allocation of this size would fail.
    #[must_use]
    pub fn new(bytes: u64) -> Option<Self> {
        let id = AccountId::current();
        id.charge(bytes).then(|| Self(id, bytes))
    }

    /// Takes memory for the server that it can do without. Returns `None` if the heap is scarce.
    pub(crate) fn if_plentiful(bytes: u64) -> Option<Self> {
        (!is_scarce(heap_bytes() + bytes)).then(|| Self::of_server(bytes))
    }

    /// Takes memory for a buffer that only saves time, if the heap can spare it.
    #[must_use]
    pub fn if_spare(bytes: u64) -> Option<Self> {
        can_spare(bytes).then(|| Self::of_server(bytes))
    }

    fn of_server(bytes: u64) -> Self {
        BYTES.fetch_add(bytes, Relaxed);
        AccountId::SERVER.account().bytes.fetch_add(bytes, Relaxed);
        Self(AccountId::SERVER, bytes)
    }
}

impl Drop for HeapCharge {
    fn drop(&mut self) {
        self.0.refund(self.1);
    }
}

/// The memory of the page hashes of all databases, and how much of it the heap makes room for.
#[must_use]
pub fn page_hash_bytes() -> (u64, Option<u64>) {
    let bytes_max = heap_bytes_max().map(|heap_bytes| heap_bytes / 8 * 3);
    (PAGE_HASH_BYTES.load(Relaxed), bytes_max)
}

/// Takes the memory of some page hashes from SQLite's heap. A commit cannot do without its hashes,
/// so those beyond their share are only counted, and the health check `memory` reports them.
#[derive(Debug)]
pub(crate) struct PageHashCharge {
    bytes: u64,
    _heap: Option<HeapCharge>,
}

impl PageHashCharge {
    pub(crate) fn new(bytes: u64) -> Self {
        let total = PAGE_HASH_BYTES.fetch_add(bytes, Relaxed) + bytes;
        let heap = (Some(total) <= page_hash_bytes().1).then(|| HeapCharge::of_server(bytes));
        Self { bytes, _heap: heap }
    }
}

impl Clone for PageHashCharge {
    fn clone(&self) -> Self {
        Self::new(self.bytes)
    }
}

impl Drop for PageHashCharge {
    fn drop(&mut self) {
        PAGE_HASH_BYTES.fetch_sub(self.bytes, Relaxed);
    }
}

/// A guard that suspends the heap limit. Use it only on the writer thread or for work that takes
/// microseconds, and drop it on the thread that created it.
#[derive(Debug)]
pub struct HeapLimitExemption(());

impl HeapLimitExemption {
    /// Suspends the limit until the guard is dropped.
    #[must_use]
    #[expect(
        clippy::new_without_default,
        reason = "suspending the limit should be explicit"
    )]
    pub fn new() -> Self {
        OWN_EXEMPTIONS.set(OWN_EXEMPTIONS.get() + 1);
        let mut exemptions = EXEMPTIONS.lock();
        *exemptions += 1;
        if *exemptions == 1 && heap_bytes_max().is_some() {
            ffi::set_heap_limit(0);
        }
        Self(())
    }
}

impl Drop for HeapLimitExemption {
    fn drop(&mut self) {
        OWN_EXEMPTIONS.set(OWN_EXEMPTIONS.get().saturating_sub(1));
        let mut exemptions = EXEMPTIONS.lock();
        *exemptions -= 1;
        if let (0, Some(bytes_max)) = (*exemptions, heap_bytes_max()) {
            ffi::set_heap_limit(bytes_max);
        }
    }
}

/// Aligned, so that threads do not compete for a cache line.
#[repr(align(64))]
struct Account {
    bytes: AtomicU64,
    /// At most what the account held when it was last admitted under pressure.
    reviewed_bytes: AtomicU64,
    is_idle: AtomicBool,
    is_inline: AtomicBool,
    is_running: AtomicBool,
    is_evicted: AtomicBool,
    is_aborted: AtomicBool,
    must_shrink: AtomicBool,
    must_roll_back: AtomicBool,
}

impl Account {
    const fn new() -> Self {
        Self {
            bytes: AtomicU64::new(0),
            reviewed_bytes: AtomicU64::new(0),
            is_idle: AtomicBool::new(false),
            is_inline: AtomicBool::new(false),
            is_running: AtomicBool::new(false),
            is_evicted: AtomicBool::new(false),
            is_aborted: AtomicBool::new(false),
            must_shrink: AtomicBool::new(false),
            must_roll_back: AtomicBool::new(false),
        }
    }

    /// Has a connection give way that was measured with `activity`. An idle one may have begun
    /// work since, and was chosen only for its caches.
    fn ask(&self, activity: Activity) {
        let request = match activity {
            Activity::Idle => &self.must_shrink,
            _ if self.is_running.load(Relaxed) => &self.is_evicted,
            _ => &self.must_roll_back,
        };
        request.store(true, Relaxed);
    }
}

struct Owner {
    tenant: Tenant,
    role: ConnectionRole,
    /// When the connection last had to give way.
    asked_at: Instant,
}

/// Accounts that were never open take no memory.
const ACCOUNTS_MAX: usize = 1 << u16::BITS;
/// A few small allocations, such as the WAL-index's bookkeeping, outlive their connection.
const LEFTOVER_BYTES_MAX: u64 = 64 << 10;
/// A review visits every account, so an account grows by this much between two.
const REVIEW_BYTES: u64 = 32 << 10;
/// A linear function takes less than a millisecond for a value of this size.
const INLINE_BYTES_MAX: u64 = 128 << 10;
/// No allocation waits for a connection that has not given way in this time.
const RELEASE_TIME_MAX: Duration = Duration::from_secs(5);
const WAIT_MAX: Duration = Duration::from_secs(10);
const WAIT_INTERVAL: Duration = Duration::from_millis(5);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_for_caches_does_not_end_work_that_has_begun_meanwhile() {
        let heap = HeapAccount::open();
        heap.charge(|| heap.0.account().ask(Activity::Idle));
        assert!(heap.must_release() && !heap.is_evicted() && !heap.must_roll_back());
        heap.0.account().ask(Activity::InUse);
        assert!(heap.must_roll_back());
    }
}
