//! SQLite's heap limit, which can only be set for the whole process, and its division among
//! connections.
//!
//! SQLite's own limit fails whichever statement allocates next. Each allocation is therefore
//! charged to the [`HeapAccount`] of its connection, and a heap under pressure fails the running
//! statement that holds the most. The rest of the heap lets the others continue until that one has
//! ended.
//!
//! A committed transaction must not fail, so publishing, injection and checkpoints suspend the
//! limit. A client therefore cannot crash a node by filling the heap.

use std::cell::Cell;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};

use parking_lot::Mutex;

use super::ffi;

static HEAP: Heap<ACCOUNTS_MAX> = Heap::new();
/// The number of exemptions in the process. Its lock also orders the changes of SQLite's limit.
static EXEMPTIONS: Mutex<usize> = Mutex::new(0);

thread_local! {
    /// The account of the statement that this thread is running.
    static RUNNING: Cell<AccountId> = const { Cell::new(AccountId::SERVER) };
    /// The number of exemptions that this thread holds.
    static OWN_EXEMPTIONS: Cell<usize> = const { Cell::new(0) };
}

/// Limits SQLite's memory use in this process. Zero means no limit.
pub fn limit_heap(bytes_max: u64) {
    let exemptions = EXEMPTIONS.lock();
    HEAP.bytes_max.store(bytes_max, Relaxed);
    if *exemptions == 0 {
        ffi::set_heap_limit(bytes_max);
    }
}

/// The argument of [`limit_heap`], or `None` if there is no limit.
#[must_use]
pub fn heap_bytes_max() -> Option<u64> {
    Some(HEAP.bytes_max.load(Relaxed)).filter(|bytes| *bytes > 0)
}

/// The memory that SQLite holds. Always zero without [`crate::use_global_allocator`].
#[must_use]
pub fn heap_bytes() -> u64 {
    HEAP.bytes.load(Relaxed)
}

/// Whether idle connections and the server hold so much that all but small statements fail.
#[must_use]
pub fn is_heap_pinned() -> bool {
    HEAP.is_pinned()
}

/// The index of an account. Each allocation stores it, so that any thread can free the allocation.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[repr(transparent)]
pub(super) struct AccountId(u32);

impl AccountId {
    /// The server's own work, which only SQLite's limit restricts.
    const SERVER: Self = Self(0);

    /// The account for this thread's new allocations.
    pub(super) fn current() -> Self {
        RUNNING.get()
    }

    /// Charges an allocation before it is made. Returns `false` if it must fail.
    pub(super) fn charge(self, bytes: u64) -> bool {
        let requester = match OWN_EXEMPTIONS.get() {
            0 => Self::current(),
            _ => Self::SERVER,
        };
        let is_admitted = HEAP.admits(requester, bytes);
        if is_admitted {
            HEAP.add(self, bytes);
        }
        is_admitted
    }

    /// Takes back a charge.
    pub(super) fn refund(self, bytes: u64) {
        HEAP.add(self, bytes.wrapping_neg());
    }
}

/// The share of SQLite's heap that one connection holds: its caches and its running statement.
#[derive(Debug)]
pub struct HeapAccount(AccountId);

impl HeapAccount {
    /// Opens an account. If too many are open, the connection is not accounted separately.
    #[must_use]
    pub fn open() -> Self {
        Self(HEAP.open())
    }

    /// Marks this as the write connection, which may hold more than a reader before it is failed.
    pub fn set_writer(&self) {
        HEAP.account(self.0).is_writer.store(true, Relaxed);
    }

    /// Charges this thread's allocations to the account, until [`Self::end_statement`].
    pub fn begin_statement(&self) {
        let account = HEAP.account(self.0);
        account.is_evicted.store(false, Relaxed);
        account
            .is_running
            .store(self.0 != AccountId::SERVER, Relaxed);
        RUNNING.set(self.0);
    }

    /// Ends the statement. Must be called on the thread that began it.
    pub fn end_statement(&self) {
        HEAP.account(self.0).is_running.store(false, Relaxed);
        RUNNING.set(AccountId::SERVER);
    }

    /// Runs `work` as one statement of the account.
    pub fn charge<T>(&self, work: impl FnOnce() -> T) -> T {
        let is_in_statement = self.is_running();
        self.begin_statement();
        let result = work();
        if !is_in_statement {
            self.end_statement();
        }
        result
    }

    /// Whether a statement has begun and not ended.
    fn is_running(&self) -> bool {
        RUNNING.get() == self.0
    }

    /// Whether the latest statement must fail, or has failed, to relieve the heap.
    #[must_use]
    pub fn is_evicted(&self) -> bool {
        HEAP.account(self.0).is_evicted.load(Relaxed)
    }

    /// The memory that the connection holds.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        HEAP.account(self.0).bytes.load(Relaxed)
    }
}

impl Drop for HeapAccount {
    fn drop(&mut self) {
        // After a panic, the statement has not ended, and its thread goes on to other work.
        if self.is_running() {
            self.end_statement();
        }
        let account = HEAP.account(self.0);
        account.is_running.store(false, Relaxed);
        account.is_open.store(false, Relaxed);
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

/// The accounts. The allocator reads them, so nothing here may allocate or wait. SQLite serializes
/// its calls to the allocator.
struct Heap<const ACCOUNTS: usize> {
    bytes_max: AtomicU64,
    bytes: AtomicU64,
    /// The highest index that has ever been open.
    last_opened: AtomicU32,
    accounts: [Account; ACCOUNTS],
}

struct Account {
    bytes: AtomicU64,
    is_open: AtomicBool,
    is_writer: AtomicBool,
    is_running: AtomicBool,
    is_evicted: AtomicBool,
}

impl Account {
    /// The size by which accounts are compared, if this one held `more` bytes.
    fn rank(&self, more: u64) -> u64 {
        let bytes = self.bytes.load(Relaxed) + more;
        if self.is_writer.load(Relaxed) {
            bytes / WRITER_WEIGHT
        } else {
            bytes
        }
    }
}

impl<const ACCOUNTS: usize> Heap<ACCOUNTS> {
    const fn new() -> Self {
        Self {
            bytes_max: AtomicU64::new(0),
            bytes: AtomicU64::new(0),
            last_opened: AtomicU32::new(0),
            accounts: [const {
                Account {
                    bytes: AtomicU64::new(0),
                    is_open: AtomicBool::new(false),
                    is_writer: AtomicBool::new(false),
                    is_running: AtomicBool::new(false),
                    is_evicted: AtomicBool::new(false),
                }
            }; ACCOUNTS],
        }
    }

    fn account(&self, id: AccountId) -> &Account {
        &self.accounts[id.0 as usize]
    }

    fn open(&self) -> AccountId {
        for (index, account) in (0..).zip(&self.accounts).skip(1) {
            // A connection frees its memory after its account is closed.
            if account.bytes.load(Relaxed) <= LEFTOVER_BYTES_MAX
                && !account.is_open.swap(true, Relaxed)
            {
                account.is_writer.store(false, Relaxed);
                self.last_opened.fetch_max(index, Relaxed);
                return AccountId(index);
            }
        }
        AccountId::SERVER
    }

    /// Adds `bytes`, which wraps around for a subtraction.
    fn add(&self, id: AccountId, bytes: u64) {
        self.bytes.fetch_add(bytes, Relaxed);
        if id != AccountId::SERVER {
            self.account(id).bytes.fetch_add(bytes, Relaxed);
        }
    }

    /// Whether evicting every running statement would leave only enough for a small one.
    fn is_pinned(&self) -> bool {
        let level = self.bytes_max.load(Relaxed) / 16;
        let running = self.running().map(|account| account.bytes.load(Relaxed));
        let pinned = self.bytes.load(Relaxed).saturating_sub(running.sum());
        level > 0 && pinned + level / 2 > 10 * level
    }

    fn running(&self) -> impl Iterator<Item = &Account> {
        let opened = self.accounts[..=self.last_opened.load(Relaxed) as usize].iter();
        opened.filter(|account| account.is_running.load(Relaxed))
    }

    /// Decides whether a statement may allocate `bytes`, and evicts the largest statement if the
    /// heap is under pressure. The levels are sixteenths of the limit:
    ///
    /// | Up to | Who may allocate |
    /// |---|---|
    /// | 10 | every statement |
    /// | 12 | every statement but the largest |
    /// | 14 | small statements |
    /// | 16 | a small statement of the writer |
    fn admits(&self, id: AccountId, bytes: u64) -> bool {
        let level = self.bytes_max.load(Relaxed) / 16;
        let total = self.bytes.load(Relaxed) + bytes;
        if total <= 10 * level || level == 0 || id == AccountId::SERVER {
            return true;
        }
        let own = self.account(id);
        if own.is_evicted.load(Relaxed) {
            return false;
        }
        let rank = |account: &Account| account.rank(bytes * u64::from(std::ptr::eq(account, own)));
        let is_small = |account: &Account| rank(account) <= level / 2;
        let evicted = self
            .running()
            .filter(|account| account.is_evicted.load(Relaxed));
        let releasing: u64 = evicted.map(|account| account.bytes.load(Relaxed)).sum();
        let ceiling = match (is_small(own), own.is_writer.load(Relaxed)) {
            (false, _) => 12 * level,
            (true, false) => 14 * level,
            (true, true) => 16 * level,
        };
        let candidates = self
            .running()
            .filter(|account| !account.is_evicted.load(Relaxed) && !is_small(account));
        let victim = if total > ceiling {
            Some(own)
        } else if total.saturating_sub(releasing) > 10 * level {
            candidates.max_by_key(|account| rank(account))
        } else {
            None
        };
        if let Some(victim) = victim {
            victim.is_evicted.store(true, Relaxed);
        }
        !own.is_evicted.load(Relaxed)
    }
}

/// Far more than the reader threads and read transactions of a node.
const ACCOUNTS_MAX: usize = 4096;
/// A few small allocations, such as the WAL-index's bookkeeping, outlive their connection.
const LEFTOVER_BYTES_MAX: u64 = 64 << 10;
/// The writer serves all clients, and holds each value several times: bound, as a record and in
/// its page cache.
const WRITER_WEIGHT: u64 = 4;

#[cfg(test)]
mod tests {
    use super::*;

    /// A heap of 1,600 bytes, with one running statement of each size. The first is the writer.
    fn heap<const N: usize>(sizes: [u64; N]) -> (Heap<8>, [AccountId; N]) {
        let heap = Heap::new();
        heap.bytes_max.store(1600, Relaxed);
        let ids = sizes.map(|bytes| {
            let id = heap.open();
            heap.account(id).is_running.store(true, Relaxed);
            heap.add(id, bytes);
            id
        });
        heap.account(ids[0]).is_writer.store(true, Relaxed);
        (heap, ids)
    }

    #[test]
    fn largest_statement_fails_instead_of_the_one_that_allocates() {
        let (heap, ids @ [_, large, medium]) = heap([100, 600, 290]);
        let evicted = || ids.map(|id| heap.account(id).is_evicted.load(Relaxed));
        assert!(heap.admits(large, 10));
        assert!(heap.admits(medium, 100));
        assert_eq!(evicted(), [false, true, false]);
        assert!(!heap.admits(large, 20));
        assert!(heap.admits(medium, 200), "one eviction is enough");
        assert_eq!(evicted(), [false, true, false]);
    }

    #[test]
    fn only_memory_that_no_eviction_frees_pins_the_heap() {
        let (heap, [_, large, medium]) = heap([0, 960, 0]);
        assert!(!heap.is_pinned());
        heap.account(large).is_running.store(false, Relaxed);
        assert!(heap.is_pinned());
        assert!(!heap.admits(medium, 60));
    }

    #[test]
    fn end_of_the_heap_is_kept_for_small_statements_and_the_writer() {
        let (heap, [writer, small, other, large]) = heap([50, 10, 10, 100]);
        heap.add(AccountId::SERVER, 1200);
        assert!(!heap.admits(large, 1));
        assert!(heap.admits(small, 30));
        assert!(!heap.admits(other, 31));
        assert!(heap.admits(writer, 150));
        assert!(!heap.admits(writer, 160));
    }
}
