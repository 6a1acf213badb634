//! The one rule that gives a database its part of a resource.
//!
//! A database may use what is reserved for it, and half of what the other databases leave of the
//! common amount. Databases that want more converge on equal parts, and one such part stays free
//! for a newcomer. A [`Permit`] is never taken away, so the rule suits work that cannot be evicted.
//! Enough databases together can still exhaust a pool. A [`RevocablePermit`] then goes from the
//! database that holds the most, and among equals from the longest idle, to one that holds little.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};

/// A resource that databases have in common, and the terms on which they get a [`Share`] of it.
#[derive(Clone, Debug, Default)]
pub struct Pool {
    common: Arc<Common>,
    reserved: usize,
    limit_min: usize,
}

#[derive(Debug, Default)]
struct Common {
    capacity: usize,
    /// What all shares use beyond their reservations.
    used: Mutex<usize>,
    released: Notify,
    /// The revocable permits, oldest first.
    revocable: Mutex<Vec<Weak<RevocableState>>>,
    /// Orders the databases that wait for their first revocable permit.
    queue: tokio::sync::Mutex<()>,
}

impl Pool {
    /// A pool with this common amount.
    #[must_use]
    pub fn new(capacity: usize) -> Self {
        let common = Common {
            capacity,
            ..Common::default()
        };
        Self {
            common: Arc::new(common),
            reserved: 0,
            limit_min: 0,
        }
    }

    /// Lets each share use `limit_min` even if the pool is exhausted.
    #[must_use]
    pub fn guaranteeing(self, limit_min: usize) -> Self {
        Self { limit_min, ..self }
    }

    /// The same pool, for a database that has `reserved` to itself besides the common amount.
    #[must_use]
    pub fn reserving(&self, reserved: usize) -> Self {
        Self {
            reserved,
            ..self.clone()
        }
    }

    /// Opens the account of one database.
    #[must_use]
    pub fn share(&self) -> Share {
        Share(Arc::new(Account {
            pool: self.clone(),
            used: AtomicUsize::new(0),
        }))
    }

    fn limit(&self, others: usize) -> usize {
        let left = self.common.capacity.saturating_sub(others);
        (self.reserved + left.div_ceil(2)).max(self.limit_min)
    }
}

/// What one database uses of a [`Pool`]. Its owner either takes permits, or measures its use and
/// reports it with [`Self::set`].
#[derive(Debug)]
pub struct Share(Arc<Account>);

#[derive(Debug)]
struct Account {
    pool: Pool,
    /// Changes only under the pool's lock.
    used: AtomicUsize,
}

impl Account {
    /// Calls `change` with this account's use, and with what the others use of the common amount.
    fn update<T>(&self, change: impl FnOnce(&mut usize, usize) -> T) -> T {
        let mut total = self.pool.common.used.lock();
        let before = self.used.load(Ordering::Relaxed);
        let others = *total - before.saturating_sub(self.pool.reserved);
        let mut used = before;
        let result = change(&mut used, others);
        used = used.min(usize::MAX - others);
        self.used.store(used, Ordering::Relaxed);
        *total = others + used.saturating_sub(self.pool.reserved);
        drop(total);
        if used < before {
            self.pool.common.released.notify_waiters();
        }
        result
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        self.update(|used, _| *used = 0);
    }
}

impl Share {
    /// Reports the database's use, which may exceed its limit.
    pub fn set(&self, amount: impl TryInto<usize>) {
        let amount = amount.try_into().unwrap_or(usize::MAX);
        self.0.update(|used, _| *used = amount);
    }

    /// What this database uses.
    #[must_use]
    pub fn used(&self) -> usize {
        self.0.used.load(Ordering::Relaxed)
    }

    /// What the other databases use of the common amount.
    #[must_use]
    pub fn others(&self) -> usize {
        self.0.update(|_, others| others)
    }

    /// What this database may use at present.
    #[must_use]
    pub fn limit(&self) -> usize {
        self.0.pool.limit(self.others())
    }

    /// Takes `amount` if it is within the limit. So that an item of any size can pass, a database
    /// pays at most its highest limit, and one that holds nothing may exceed its limit by half.
    /// That still leaves the others a quarter of what was free.
    #[must_use]
    pub fn try_take(&self, amount: usize) -> Option<Permit> {
        let pool = &self.0.pool;
        let amount = amount.min(pool.limit(0));
        self.0.update(|used, others| {
            let limit = pool.limit(others);
            let excess = if *used == 0 { limit / 2 } else { 0 };
            let fits = limit > 0 && *used + amount <= limit + excess;
            fits.then(|| {
                *used += amount;
                let account = Arc::clone(&self.0);
                Permit { account, amount }
            })
        })
    }

    /// Takes one unit: within the limit, or else from another database.
    #[must_use]
    pub fn try_take_revocable(&self) -> Option<RevocablePermit> {
        let mut revocable = self.0.pool.common.revocable.lock();
        let permit = self.try_take(1).or_else(|| self.take_over(&revocable))?;
        let state = Arc::new(RevocableState {
            permit: Mutex::new(Some(permit)),
            since: Instant::now(),
            idle_since: Mutex::default(),
            revocation: Semaphore::new(0),
        });
        if revocable.len() == revocable.capacity() {
            revocable.retain(|taken| taken.strong_count() > 0);
        }
        revocable.push(Arc::downgrade(&state));
        Some(RevocablePermit(state))
    }

    /// Like [`Self::try_take_revocable`], but waits as long as this database has none.
    pub async fn take_revocable(&self) -> Option<RevocablePermit> {
        if self.used() > 0 || self.0.pool.reserved > 0 {
            return self.try_take_revocable();
        }
        let _turn = self.0.pool.common.queue.lock().await;
        loop {
            match self.try_take_revocable() {
                None if self.used() == 0 => tokio::time::sleep(REVOCATION_GRACE / 50).await,
                taken => return taken,
            }
        }
    }

    fn take_over(&self, revocable: &[Weak<RevocableState>]) -> Option<Permit> {
        let wanted = self.used() + 1;
        let ranked = revocable.iter().filter_map(|taken| {
            let taken = taken.upgrade()?;
            let account = Arc::clone(&taken.permit.lock().as_ref()?.account);
            let held = account
                .used
                .load(Ordering::Relaxed)
                .saturating_sub(account.pool.reserved);
            let idle = taken.idle_since.lock().map(|since| since.elapsed());
            // Between databases that hold little, short work ends by itself.
            let holds_more =
                held >= 2 * wanted && (held > 3 || taken.since.elapsed() > REVOCATION_GRACE);
            let wastes = wanted == 1 && held > 0 && idle > Some(REVOCATION_GRACE);
            (holds_more || wastes).then_some(((held, idle), taken))
        });
        let (_, victim) = ranked.max_by_key(|(rank, _)| *rank)?;
        self.0.update(|used, _| *used += 1);
        *victim.permit.lock() = None;
        victim.revocation.close();
        Some(Permit {
            account: Arc::clone(&self.0),
            amount: 1,
        })
    }

    /// Waits until [`Self::try_take`] succeeds. Concurrent calls complete in any order.
    pub async fn take(&self, amount: usize) -> Permit {
        loop {
            let released = self.0.pool.common.released.notified();
            if let Some(permit) = self.try_take(amount) {
                return permit;
            }
            released.await;
        }
    }
}

/// A part of a [`Share`], which is released on drop.
#[derive(Debug)]
pub struct Permit {
    account: Arc<Account>,
    amount: usize,
}

impl Permit {
    /// What this permit holds.
    #[must_use]
    pub const fn amount(&self) -> usize {
        self.amount
    }

    /// Moves up to `amount` into a new permit.
    #[must_use]
    pub fn split(&mut self, amount: usize) -> Self {
        let amount = amount.min(self.amount);
        self.amount -= amount;
        let account = Arc::clone(&self.account);
        Self { account, amount }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        if self.amount > 0 {
            self.account.update(|used, _| *used -= self.amount);
        }
    }
}

/// One unit of a [`Share`] that another database can take. The last clone releases it.
#[derive(Clone, Debug)]
pub struct RevocablePermit(Arc<RevocableState>);

#[derive(Debug)]
struct RevocableState {
    permit: Mutex<Option<Permit>>,
    since: Instant,
    idle_since: Mutex<Option<Instant>>,
    /// Has no permits. Closing it wakes all waiters.
    revocation: Semaphore,
}

impl RevocablePermit {
    /// Records progress that is worth `time`. From the first call on, all other time is idle.
    pub fn record_progress(&self, time: Duration) {
        let now = Instant::now();
        let mut since = self.0.idle_since.lock();
        *since = Some(since.map_or(now, |since| now.min(since + time)));
    }

    /// Completes when another database has taken the unit. The work must then end.
    pub async fn revoked(&self) {
        drop(self.0.revocation.acquire().await);
    }
}

const REVOCATION_GRACE: Duration = Duration::from_secs(2);

/// The shares of a pool by database, for an owner that has no other state for each database.
pub struct Shares<K> {
    pool: Pool,
    shares: Mutex<BTreeMap<K, Share>>,
}

impl<K: Ord> Shares<K> {
    /// A pool of `capacity` units.
    #[must_use]
    pub fn new(capacity: usize) -> Self {
        Self {
            pool: Pool::new(capacity),
            shares: Mutex::default(),
        }
    }

    /// See [`Share::try_take_revocable`].
    pub fn take(&self, database: K) -> Option<RevocablePermit> {
        let mut shares = self.shares.lock();
        if !shares.contains_key(&database) {
            shares.retain(|_, share| share.used() > 0);
        }
        let share = shares.entry(database).or_insert_with(|| self.pool.share());
        share.try_take_revocable()
    }
}

#[cfg(test)]
mod tests {
    use std::iter::from_fn;
    use std::pin::pin;
    use std::task::{Context, Waker};

    use super::{Pool, Shares};

    #[test]
    fn greedy_databases_leave_room_for_another() {
        let pool = Pool::new(900);
        let greedy = [pool.share(), pool.share()];
        let newcomer = pool.share();
        for share in greedy.iter().cycle().take(20) {
            share.set(share.limit());
        }
        assert_eq!(newcomer.limit(), 150);
        drop(greedy);
        assert_eq!(newcomer.others(), 0);
    }

    #[test]
    fn exhausted_pool_leaves_reservation_and_guarantee() {
        let pool = Pool::new(8);
        let reserving = pool.reserving(3).share();
        let take_all = || {
            let share = pool.share();
            from_fn(|| share.try_take(1)).collect::<Vec<_>>()
        };
        let held = [(); 5].map(|()| take_all());
        assert_eq!(held.each_ref().map(Vec::len), [4, 2, 1, 1, 0]);
        assert_eq!(reserving.limit(), 3);
        assert_eq!(pool.clone().guaranteeing(2).share().limit(), 2);
        drop(held);
        assert_eq!(reserving.limit(), 7);
        reserving.set(3);
        assert_eq!(take_all().len(), 4);
    }

    #[test]
    fn newcomer_takes_the_newest_permit_of_the_largest_holder() {
        let shares = Shares::new(8);
        let held = [1, 1, 1, 1, 2, 2, 3, 4, 5].map(|database| shares.take(database).unwrap());
        let revoked = (0..9).filter(|index| held[*index].0.revocation.is_closed());
        assert_eq!(revoked.collect::<Vec<_>>(), [3]);
        assert!(shares.take(1).is_none() && shares.take(5).is_none());
    }

    #[test]
    fn oversized_items_cannot_exhaust_the_pool() {
        let pool = Pool::new(1000);
        let _held = [500, 500, 499, 300, 199].map(|amount| pool.share().try_take(amount));
        assert!(pool.share().try_take(50).is_some());
    }

    #[test]
    fn oversized_item_waits_until_it_is_alone() {
        let share = Pool::new(10).share();
        let small = share.try_take(1);
        let mut context = Context::from_waker(Waker::noop());
        let mut large = pin!(share.take(100));
        assert!(large.as_mut().poll(&mut context).is_pending());
        drop(small);
        let taken = large.poll(&mut context);
        assert!(taken.is_ready() && share.try_take(1).is_none());
    }
}
