//! A bounded resource pool with per-client eviction.
//!
//! A single client may use the whole budget while there is no contention, so an application behind
//! one address is not limited by a quota. Only when the budget is exhausted is a lease evicted in
//! favour of a new request. The lease must be evictable: its holder has not changed anything yet,
//! or never will.
//!
//! | Lease of | Must be evictable for | Condition |
//! |---|---|---|
//! | another client | [`EvictionDelay::other_client`] | it holds more than the requester would |
//! | another client | [`EvictionDelay::same_client`] | it holds as much, such as one connection |
//! | the requester | [`EvictionDelay::same_client`] | the lease is no smaller than the new one |
//! | any client | [`EvictionDelay::stalled`] | none |
//!
//! Among the candidates, the victim belongs to the client that holds the most. That client's
//! largest lease is evicted. Among equals, one that only waits for its client goes first, and then
//! the one that has been evictable the longest.
//!
//! A lease that is in use cannot be evicted, so a budget of memory also has a reserve. Only a small
//! lease, or a client that holds little, may take it. A named database keeps an equal share of such
//! a budget. If requests in use exhaust it, the database that holds the most has one cancelled.

use std::collections::HashMap;
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio::time::sleep;

/// The client to which a lease is charged.
#[derive(Clone, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub(crate) enum ClientId {
    /// All unauthenticated requests from this address.
    Address(IpAddr),
    /// An authenticated user.
    User(String),
    /// All requests for a named database. One user may act for many tenants.
    Database(wallaby_host::DatabaseId),
}

impl ClientId {
    /// Identifies a client by address.
    pub(crate) fn at(address: IpAddr) -> Self {
        Self::Address(wallaby_runtime::auth::address_group(address))
    }
}

/// How long a lease must have been evictable before it is evicted.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EvictionDelay {
    /// The delay for an eviction in favour of another client.
    pub(crate) other_client: Duration,
    /// The delay for an eviction in favour of the same client.
    pub(crate) same_client: Duration,
    /// The delay for an eviction in favour of any request, however large.
    pub(crate) stalled: Duration,
}

/// The budget is exhausted and no lease can be evicted, or the requester itself was evicted.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Exhausted;

/// The eviction state of a lease holder, which is a connection. All its leases share this state.
#[derive(Debug)]
pub(crate) struct LeaseHolder {
    evictable_since: Mutex<Option<Instant>>,
    /// Has no permits. Closed on eviction, which wakes all waiters.
    eviction: Semaphore,
    is_cut_off: AtomicBool,
    /// Whether the connection is idle, or only receives bodies and sends responses.
    awaits_client: AtomicBool,
    is_displaced: AtomicBool,
    /// The database whose requests on this connection must end, even if they are not evictable.
    cancelled: watch::Sender<Option<ClientId>>,
}

impl LeaseHolder {
    /// Creates a holder that is not evictable.
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self {
            evictable_since: Mutex::new(None),
            eviction: Semaphore::new(0),
            is_cut_off: AtomicBool::new(false),
            awaits_client: AtomicBool::new(false),
            is_displaced: AtomicBool::new(false),
            cancelled: watch::Sender::default(),
        })
    }

    /// Records since when the holder has been evictable. `None` means that it is not evictable.
    pub(crate) fn set_evictable_since(&self, since: Option<Instant>) {
        *self.evictable_since.lock() = since;
    }

    /// Records whether the server has no work of its own for the holder.
    pub(crate) fn set_awaits_client(&self, awaits_client: bool) {
        self.awaits_client.store(awaits_client, Ordering::Relaxed);
    }

    /// Whether the holder was evicted by [`Lease::displace`], and must be closed at once.
    pub(crate) fn is_displaced(&self) -> bool {
        self.is_displaced.load(Ordering::Relaxed)
    }

    /// Completes when the holder is evicted.
    pub(crate) async fn evicted(&self) {
        // `acquire` returns only when the semaphore is closed.
        drop(self.eviction.acquire().await);
    }

    /// Completes when the requests of `client` have lost their memory to another client.
    pub(crate) async fn cancelled(&self, client: &ClientId) {
        let mut cancelled = self.cancelled.subscribe();
        drop(
            cancelled
                .wait_for(|cancelled| cancelled.as_ref() == Some(client))
                .await,
        );
    }

    /// Whether the holder has been evicted.
    pub(crate) fn is_evicted(&self) -> bool {
        self.eviction.is_closed()
    }

    /// Whether the holder was evicted from a budget of [`Resource::Responses`].
    pub(crate) fn is_cut_off(&self) -> bool {
        self.is_cut_off.load(Ordering::Relaxed)
    }

    fn evictable_for(&self, idle_min: Duration, now: Instant) -> Option<Duration> {
        let since = *self.evictable_since.lock();
        let idle = now.saturating_duration_since(since?);
        (idle >= idle_min).then_some(idle)
    }
}

/// A request that keeps a named database awake.
pub(crate) struct GuardedRequest {
    pub(crate) holder: Arc<LeaseHolder>,
    pub(crate) is_essential: bool,
    /// Whether the connection can carry requests for other databases at the same time.
    pub(crate) is_multiplexed: bool,
}

impl wallaby_host::Occupant for GuardedRequest {
    fn quiet_for(&self) -> Option<Duration> {
        let quiet = self.holder.evictable_for(Duration::ZERO, Instant::now());
        // A request that waits for the server is not idle.
        let quiet = quiet.filter(|_| self.holder.awaits_client.load(Ordering::Relaxed));
        (!self.is_essential).then(|| quiet.unwrap_or_default())
    }

    fn disconnect(&self) {
        // Another database's write must get its response. The connection then only stops taking
        // requests, and a later attempt cuts it off.
        if !self.is_multiplexed
            || self
                .holder
                .evictable_for(Duration::ZERO, Instant::now())
                .is_some()
        {
            self.holder.is_displaced.store(true, Ordering::Relaxed);
            // A connection that was evicted earlier is no longer waiting for the signal.
            self.holder.is_cut_off.store(true, Ordering::Relaxed);
        }
        self.holder.eviction.close();
    }
}

/// A limited amount of a resource, with the usage of each client.
pub(crate) struct Budget(Arc<Pool>);

/// What a budget limits.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Resource {
    /// Connections or disk space, without a reserve.
    Other,
    /// The memory of requests, which their handlers release when they are evicted.
    Requests,
    /// The memory of responses, which is released only when the connection is closed.
    Responses,
}

struct Pool {
    resource: Resource,
    total: usize,
    delay: EvictionDelay,
    next_id: AtomicU64,
    state: Mutex<BudgetState>,
}

struct BudgetState {
    available: usize,
    clients: HashMap<ClientId, ClientUsage>,
}

/// The total that one client holds, and its allocations by lease id.
#[derive(Default)]
struct ClientUsage {
    held: usize,
    allocations: HashMap<u64, Allocation>,
}

struct Allocation {
    since: Instant,
    held: usize,
    holder: Arc<LeaseHolder>,
}

/// A portion of a budget, released on drop.
pub(crate) struct Lease {
    pool: Arc<Pool>,
    id: u64,
    client: ClientId,
    holder: Arc<LeaseHolder>,
    held: usize,
}

impl Budget {
    pub(crate) fn new(total: usize, delay: EvictionDelay) -> Self {
        Self::of(Resource::Other, total, delay)
    }

    pub(crate) fn of(resource: Resource, total: usize, delay: EvictionDelay) -> Self {
        Self(Arc::new(Pool {
            resource,
            total,
            delay,
            next_id: AtomicU64::new(0),
            state: Mutex::new(BudgetState {
                available: total,
                clients: HashMap::new(),
            }),
        }))
    }

    /// Creates an empty lease.
    pub(crate) fn lease(&self, client: ClientId, holder: &Arc<LeaseHolder>) -> Lease {
        Lease {
            pool: Arc::clone(&self.0),
            id: self.0.next_id.fetch_add(1, Ordering::Relaxed),
            client,
            holder: Arc::clone(holder),
            held: 0,
        }
    }

    /// Creates an empty lease with the client and holder of `other`, which may belong to another
    /// budget.
    pub(crate) fn lease_for_same_holder(&self, other: &Lease) -> Lease {
        self.lease(other.client.clone(), &other.holder)
    }

    /// Sets the available amount, for a resource such as disk space that has other consumers.
    pub(crate) fn set_available(&self, available: usize) {
        self.0.state.lock().available = available;
    }

    /// The sum of all leases.
    pub(crate) fn leased(&self) -> usize {
        let state = self.0.state.lock();
        state.clients.values().map(|client| client.held).sum()
    }
}

impl Lease {
    /// Grows the lease by `amount`, evicting other leases if necessary.
    pub(crate) fn acquire(&mut self, amount: usize) -> Result<(), Exhausted> {
        self.grow(amount, false)
    }

    /// Like [`Self::acquire`], for a requester that cannot wait. It evicts only holders that await
    /// their client, but without a delay if that client holds more.
    pub(crate) fn displace(&mut self, amount: usize) -> Result<(), Exhausted> {
        self.grow(amount, true)
    }

    fn grow(&mut self, amount: usize, displaces: bool) -> Result<(), Exhausted> {
        let mut state = self.pool.state.lock();
        // Checked under the lock, because evictions happen under the lock.
        if self.holder.is_evicted() {
            return Err(Exhausted);
        }
        while state.available < amount + self.reserve_to_leave(&state, amount) {
            let (client, id) = state
                .eviction_victim(self, amount, displaces)
                .ok_or(Exhausted)?;
            if let Some(allocation) = state.remove(&client, id) {
                let cuts_off = self.pool.resource == Resource::Responses;
                let holder = &allocation.holder;
                holder.is_cut_off.fetch_or(cuts_off, Ordering::Relaxed);
                holder.is_displaced.fetch_or(displaces, Ordering::Relaxed);
                holder.eviction.close();
            }
        }
        state.add(self, amount);
        self.held += amount;
        Ok(())
    }

    /// The client to which the lease is charged.
    pub(crate) const fn client(&self) -> &ClientId {
        &self.client
    }

    /// Charges the lease to another client.
    pub(crate) fn transfer(&mut self, client: ClientId) {
        let previous = std::mem::replace(&mut self.client, client);
        let mut state = self.pool.state.lock();
        // An evicted lease has already been removed.
        if let Some(allocation) = state.remove(&previous, self.id) {
            state.add(self, allocation.held);
        }
    }

    /// The part of the budget that must stay available after the lease has grown by `amount`.
    fn reserve_to_leave(&self, state: &BudgetState, amount: usize) -> usize {
        let reserve = self.pool.total / 4;
        let client_held = state
            .clients
            .get(&self.client)
            .map_or(0, |client| client.held);
        let may_take_reserve = self.pool.resource == Resource::Other
            || client_held + amount <= reserve
            || self.held + amount <= reserve / 32
            // The whole budget may be no larger than one lease.
            || self.held + amount >= 3 * reserve;
        if may_take_reserve { 0 } else { reserve }
    }

    /// Grows the lease to `amount`, or to three quarters of the budget if that is less. Waits until
    /// that is possible, and fails only if the holder is evicted.
    pub(crate) async fn wait_to_cover(&mut self, amount: usize) -> Result<(), Exhausted> {
        while self.try_cover(amount).is_err() {
            if self.holder.is_evicted() {
                return Err(Exhausted);
            }
            // Two leases that wait to grow could otherwise wait for each other.
            self.release();
            sleep(ATTEMPT_INTERVAL).await;
        }
        Ok(())
    }

    /// Like [`Self::wait_to_cover`], but fails instead of waiting.
    pub(crate) fn try_cover(&mut self, amount: usize) -> Result<(), Exhausted> {
        match amount.min(self.pool.total / 4 * 3).checked_sub(self.held) {
            Some(missing @ 1..) => self.acquire(missing),
            _ => Ok(()),
        }
    }

    /// Like [`Self::acquire`], but retries briefly, because exhaustion is often temporary.
    pub(crate) async fn acquire_with_retry(&mut self, amount: usize) -> Result<(), Exhausted> {
        for attempt in 0..ATTEMPTS {
            if self.acquire(amount).is_ok() {
                return Ok(());
            }
            if attempt < ATTEMPTS / 4 || self.cancel_largest(amount).is_none() {
                sleep(ATTEMPT_INTERVAL).await;
            }
        }
        self.acquire(amount)
    }

    /// Cancels the largest long-running request of the named database that holds the most, if that
    /// is more than an equal share, and more than this lease's client would hold.
    fn cancel_largest(&self, amount: usize) -> Option<()> {
        let mut state = self.pool.state.lock();
        let share = state
            .equal_share(&self.pool)
            .filter(|_| !self.holder.is_evicted())?;
        let requested = state
            .clients
            .get(&self.client)
            .map_or(0, |usage| usage.held)
            + amount;
        let greedy = state.clients.iter().filter(|(client, usage)| {
            matches!(client, ClientId::Database(_)) && usage.held > share.max(requested)
        });
        let ranked = greedy.flat_map(|(client, usage)| {
            let old = usage
                .allocations
                .iter()
                .filter(|(_, lease)| lease.since.elapsed() > CANCEL_AFTER);
            old.map(move |(id, lease)| (usage.held, lease.held, *id, client.clone()))
        });
        let (.., id, client) = ranked.max()?;
        let holder = state.remove(&client, id)?.holder;
        holder.cancelled.send_replace(Some(client));
        holder.eviction.close();
        Some(())
    }

    /// Whether the lease holds at least `amount`.
    pub(crate) fn covers(&self, amount: usize) -> bool {
        amount <= self.held
    }

    /// Grows the lease to at least `amount`, rounded up to `unit` so that most leases grow only
    /// once.
    pub(crate) async fn cover(&mut self, amount: usize, unit: usize) -> Result<(), Exhausted> {
        if self.covers(amount) {
            return Ok(());
        }
        self.acquire_with_retry(amount.next_multiple_of(unit) - self.held)
            .await
    }

    /// Empties the lease.
    pub(crate) fn release(&mut self) {
        if std::mem::take(&mut self.held) > 0 {
            // An evicted lease has already been removed.
            drop(self.pool.state.lock().remove(&self.client, self.id));
        }
    }
}

impl fmt::Debug for Lease {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} for {:?}", self.held, self.client)
    }
}

/// Wraps `bytes` so that `lease` is held until the connection has sent or discarded them.
pub(crate) fn leased(
    bytes: impl AsRef<[u8]> + Send + 'static,
    lease: impl Send + 'static,
) -> Bytes {
    struct Owner<B, L>(B, L);
    impl<B: AsRef<[u8]>, L> AsRef<[u8]> for Owner<B, L> {
        fn as_ref(&self) -> &[u8] {
            self.0.as_ref()
        }
    }
    Bytes::from_owner(Owner(bytes, lease))
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.release();
    }
}

impl BudgetState {
    /// The part of the memory that a named database can keep, with room for one more client.
    fn equal_share(&self, pool: &Pool) -> Option<usize> {
        (pool.resource != Resource::Other).then(|| pool.total / 4 * 3 / (self.clients.len() + 1))
    }

    /// Chooses the lease to evict, by the table in the module documentation.
    fn eviction_victim(
        &self,
        requester: &Lease,
        amount: usize,
        displaces: bool,
    ) -> Option<(ClientId, u64)> {
        let mut delay = requester.pool.delay;
        if displaces {
            delay.other_client = Duration::ZERO;
        }
        let usage = self.clients.get(&requester.client);
        let requested = usage.map_or(0, |usage| usage.held) + amount;
        let now = Instant::now();
        let mut victim = None;
        for (client, usage) in &self.clients {
            let (idle_min, held_min) = if *client == requester.client {
                (delay.same_client, requester.held + amount)
            } else if matches!(client, ClientId::Database(_))
                && Some(usage.held) <= self.equal_share(&requester.pool)
            {
                (delay.stalled, 0)
            } else if usage.held > requested {
                (delay.other_client, 0)
            } else if usage.held == requested {
                (delay.same_client, 0)
            } else {
                (delay.stalled, 0)
            };
            for (id, allocation) in &usage.allocations {
                let awaits_client = allocation.holder.awaits_client.load(Ordering::Relaxed);
                if Arc::ptr_eq(&allocation.holder, &requester.holder)
                    || (displaces && !awaits_client)
                {
                    continue;
                }
                let is_smaller = allocation.held < held_min;
                let idle_min = if is_smaller { delay.stalled } else { idle_min };
                if let Some(idle) = allocation.holder.evictable_for(idle_min, now) {
                    let rank = (usage.held, allocation.held, awaits_client, idle);
                    victim = victim.max(Some((rank, *id, client)));
                }
            }
        }
        victim.map(|(_, id, client)| (client.clone(), id))
    }

    fn add(&mut self, lease: &Lease, amount: usize) {
        self.available -= amount;
        let usage = self.clients.entry(lease.client.clone()).or_default();
        usage.held += amount;
        let allocation = usage
            .allocations
            .entry(lease.id)
            .or_insert_with(|| Allocation {
                since: Instant::now(),
                held: 0,
                holder: Arc::clone(&lease.holder),
            });
        allocation.held += amount;
    }

    fn remove(&mut self, client: &ClientId, id: u64) -> Option<Allocation> {
        let usage = self.clients.get_mut(client)?;
        let allocation = usage.allocations.remove(&id)?;
        usage.held -= allocation.held;
        if usage.allocations.is_empty() {
            self.clients.remove(client);
        }
        self.available += allocation.held;
        Some(allocation)
    }
}

/// A shorter request is better awaited, because a cancelled write has an unknown outcome.
const CANCEL_AFTER: Duration = Duration::from_secs(1);
/// The retries last slightly longer than the same-client eviction delay of request bodies.
const ATTEMPTS: u32 = 60;
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(25);

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const DELAY: EvictionDelay = EvictionDelay {
        other_client: SECOND,
        same_client: Duration::from_secs(5),
        stalled: Duration::from_secs(30),
    };

    /// Creates a lease of `amount` that has been evictable for `idle`.
    fn lease_of(budget: &Budget, name: &str, amount: usize, idle: Option<Duration>) -> Lease {
        let holder = LeaseHolder::new();
        let mut lease = budget.lease(ClientId::User(name.to_owned()), &holder);
        lease
            .acquire(amount)
            .expect("the budget has enough capacity");
        holder.set_evictable_since(idle.map(|idle| Instant::now().checked_sub(idle).unwrap()));
        lease
    }

    fn empty_lease(budget: &Budget, name: &str) -> Lease {
        budget.lease(ClientId::User(name.to_owned()), &LeaseHolder::new())
    }

    #[test]
    fn displacement_awaits_other_writes_on_a_multiplexed_connection() {
        use wallaby_host::Occupant as _;
        let request = GuardedRequest {
            holder: LeaseHolder::new(),
            is_essential: false,
            is_multiplexed: true,
        };
        request.holder.set_evictable_since(None);
        request.disconnect();
        assert!(request.holder.is_evicted() && !request.holder.is_cut_off());
        request.holder.set_evictable_since(Some(Instant::now()));
        request.disconnect();
        assert!(request.holder.is_cut_off());
    }

    #[test]
    fn request_is_quiet_only_while_it_waits_for_its_client() {
        let lease = lease_of(&Budget::new(1, DELAY), "any", 1, Some(SECOND));
        let request = GuardedRequest {
            is_multiplexed: false,
            holder: Arc::clone(&lease.holder),
            is_essential: false,
        };
        assert_eq!(
            wallaby_host::Occupant::quiet_for(&request),
            Some(Duration::ZERO)
        );
        lease.holder.set_awaits_client(true);
        assert!(wallaby_host::Occupant::quiet_for(&request) >= Some(SECOND));
    }

    #[test]
    fn client_uses_whole_budget_until_contended() {
        let budget = Budget::new(100, DELAY);
        let large = lease_of(&budget, "greedy", 60, Some(2 * SECOND));
        let small = lease_of(&budget, "greedy", 40, Some(3 * SECOND));
        let mut modest = empty_lease(&budget, "modest");
        assert_eq!(modest.acquire(10), Ok(()));
        assert!(large.holder.is_evicted() && !small.holder.is_evicted());
        // An evicted lease is released only once.
        drop(large);
        assert_eq!(modest.acquire(50), Ok(()));
        assert!(!small.holder.is_evicted());
        drop(small);
        assert_eq!(modest.acquire(41), Err(Exhausted));
        assert_eq!(modest.acquire(40), Ok(()));
    }

    #[test]
    fn busy_leases_and_smaller_clients_are_not_evicted() {
        let budget = Budget::new(100, DELAY);
        let busy = lease_of(&budget, "busy", 50, None);
        let recent = lease_of(&budget, "busy", 20, Some(SECOND / 4));
        let modest = lease_of(&budget, "modest", 30, Some(9 * SECOND));
        let mut other = empty_lease(&budget, "other");
        assert_eq!(other.acquire(31), Err(Exhausted));
        let held = [&busy, &recent, &modest];
        assert!(held.iter().all(|lease| !lease.holder.is_evicted()));
        assert_eq!(other.acquire(30), Ok(()));
        assert!(modest.holder.is_evicted());
    }

    #[test]
    fn own_leases_are_evicted_later_and_only_if_larger() {
        let budget = Budget::new(100, DELAY);
        let recent = lease_of(&budget, "only", 60, Some(2 * SECOND));
        let long = lease_of(&budget, "only", 40, Some(9 * SECOND));
        let mut other = empty_lease(&budget, "only");
        assert_eq!(other.acquire(41), Err(Exhausted));
        assert_eq!(other.acquire(40), Ok(()));
        assert!(long.holder.is_evicted() && !recent.holder.is_evicted());
        drop(recent);
        other.holder.eviction.close();
        assert_eq!(other.acquire(1), Err(Exhausted), "the requester is evicted");
    }

    #[test]
    fn reserve_is_left_to_small_leases_and_modest_clients() {
        let budget = Budget::of(Resource::Requests, 12_800, DELAY);
        let _busy = lease_of(&budget, "greedy", 9_000, None);
        assert_eq!(empty_lease(&budget, "greedy").acquire(601), Err(Exhausted));
        let _more = lease_of(&budget, "greedy", 600, None);
        assert_eq!(empty_lease(&budget, "greedy").acquire(101), Err(Exhausted));
        assert_eq!(empty_lease(&budget, "greedy").acquire(100), Ok(()));
        assert_eq!(empty_lease(&budget, "modest").acquire(3_200), Ok(()));
    }

    #[test]
    fn stalled_response_is_cut_off_for_any_request() {
        let budget = Budget::of(Resource::Responses, 100, DELAY);
        let stalled = lease_of(&budget, "modest", 10, Some(31 * SECOND));
        assert_eq!(empty_lease(&budget, "greedy").acquire(70), Ok(()));
        assert!(stalled.holder.is_cut_off());
    }

    #[test]
    fn ipv6_prefix_is_one_client() {
        let at = |address: &str| ClientId::at(address.parse().unwrap());
        assert_eq!(at("2001:db8::1"), at("2001:db8::ffff:0:0:1"));
        assert_ne!(at("2001:db8::1"), at("2001:db8:0:1::1"));
        assert_ne!(at("192.0.2.1"), at("192.0.2.2"));
        assert_eq!(at("::ffff:192.0.2.1"), at("192.0.2.1"));
    }
}
