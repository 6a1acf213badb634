//! Something of which there is only so much, and the guests who share it.
//!
//! A guest may take all of it while nobody else asks: an application behind one address has the
//! house to itself. Only when nothing is left does a share end in favour of the one that asks, and
//! only one that rests: whoever holds it has changed nothing yet, or never will.
//!
//! | Whose share | Ends after a rest of | If |
//! |---|---|---|
//! | another guest's | [`Patience::others`] | that guest holds more than the one who asks would |
//! | another guest's | [`Patience::own`] | it holds as much: both may have one connection |
//! | one's own | [`Patience::own`] | it is no smaller than the one that grows |
//!
//! Of several, one of the guest who holds the most ends: the largest, or the one longest at rest.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::sleep;

/// Whom a share is counted for.
#[derive(Clone, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub(crate) enum Guest {
    /// Whoever calls from there.
    Address(IpAddr),
    /// A user who has shown the right password.
    User(String),
}

impl Guest {
    /// Of an IPv6 address the network counts: one machine may have all of it.
    pub(crate) fn at(address: IpAddr) -> Self {
        Self::Address(match address.to_canonical() {
            IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
            address => address,
        })
    }
}

/// How long a share must have rested before it ends.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Patience {
    /// In favour of another guest.
    pub(crate) others: Duration,
    /// In favour of the same one.
    pub(crate) own: Duration,
}

/// Nothing is left, and nobody can do without a share.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Short;

/// Whether the holder of shares can do without them; they rest and end together.
#[derive(Debug)]
pub(crate) struct Standing {
    rests_since: Mutex<Option<Instant>>,
    /// Has no permits; closed when the shares end, which wakes all who wait for that.
    end: Semaphore,
}

impl Standing {
    /// Of somebody who cannot do without.
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self {
            rests_since: Mutex::new(None),
            end: Semaphore::new(0),
        })
    }

    /// Takes note of since when the holder can do without; `None`: it cannot.
    pub(crate) fn rest(&self, since: Option<Instant>) {
        *self.rests_since.lock() = since;
    }

    /// Ready once the holder has to do without.
    pub(crate) async fn ended(&self) {
        // Fails when it is closed, which is what is waited for.
        drop(self.end.acquire().await);
    }

    /// Whether it has.
    pub(crate) fn has_ended(&self) -> bool {
        self.end.is_closed()
    }

    fn rested(&self, rest_min: Duration, now: Instant) -> Option<Duration> {
        let since = *self.rests_since.lock();
        let rested = now.saturating_duration_since(since?);
        (rested >= rest_min).then_some(rested)
    }
}

/// What there is, and who has how much of it.
pub(crate) struct Budget(Arc<Pool>);

struct Pool {
    patience: Patience,
    numbers: AtomicU64,
    state: Mutex<BudgetState>,
}

struct BudgetState {
    left: usize,
    guests: HashMap<Guest, Holding>,
}

/// All shares of a guest, by their numbers.
#[derive(Default)]
struct Holding {
    taken: usize,
    parts: HashMap<u64, Part>,
}

struct Part {
    taken: usize,
    standing: Arc<Standing>,
}

/// A share of a budget; given back when it is dropped.
pub(crate) struct Share {
    pool: Arc<Pool>,
    number: u64,
    guest: Guest,
    standing: Arc<Standing>,
    taken: usize,
}

impl Budget {
    pub(crate) fn new(total: usize, patience: Patience) -> Self {
        Self(Arc::new(Pool {
            patience,
            numbers: AtomicU64::new(0),
            state: Mutex::new(BudgetState {
                left: total,
                guests: HashMap::new(),
            }),
        }))
    }

    /// A share of which nothing is taken yet.
    pub(crate) fn share(&self, guest: Guest, standing: &Arc<Standing>) -> Share {
        Share {
            pool: Arc::clone(&self.0),
            number: self.0.numbers.fetch_add(1, Ordering::Relaxed),
            guest,
            standing: Arc::clone(standing),
            taken: 0,
        }
    }

    /// One for the holder of a share of another budget; again nothing is taken yet.
    pub(crate) fn share_beside(&self, other: &Share) -> Share {
        self.share(other.guest.clone(), &other.standing)
    }

    /// Takes note of how much is left, where others take of it as well.
    pub(crate) fn measured(&self, left: usize) {
        self.0.state.lock().left = left;
    }
}

impl Share {
    /// Takes more, if there is so much, or if others can do without.
    pub(crate) fn take(&mut self, amount: usize) -> Result<(), Short> {
        let mut state = self.pool.state.lock();
        // Looked at under the lock, under which it ends.
        if self.standing.has_ended() {
            return Err(Short);
        }
        while state.left < amount {
            let (guest, number) = state
                .debtor(self, amount, self.pool.patience)
                .ok_or(Short)?;
            if let Some(part) = state.remove(&guest, number) {
                part.standing.end.close();
            }
        }
        state.left -= amount;
        let holding = state.guests.entry(self.guest.clone()).or_default();
        holding.taken += amount;
        let part = holding.parts.entry(self.number).or_insert_with(|| Part {
            taken: 0,
            standing: Arc::clone(&self.standing),
        });
        part.taken += amount;
        self.taken += amount;
        Ok(())
    }

    /// The same. What is short may not be for long, so it is asked for again for a moment.
    pub(crate) async fn take_soon(&mut self, amount: usize) -> Result<(), Short> {
        for _ in 0..ATTEMPTS {
            if self.take(amount).is_ok() {
                return Ok(());
            }
            sleep(ATTEMPT_INTERVAL).await;
        }
        self.take(amount)
    }

    /// Whether so much is taken already.
    pub(crate) fn covers(&self, amount: usize) -> bool {
        amount <= self.taken
    }

    /// Has the share cover so much, in units of which one is enough for most.
    pub(crate) async fn cover(&mut self, amount: usize, unit: usize) -> Result<(), Short> {
        if self.covers(amount) {
            return Ok(());
        }
        self.take_soon(amount.next_multiple_of(unit) - self.taken)
            .await
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        if self.taken > 0 {
            // Not there any more if it has ended.
            drop(self.pool.state.lock().remove(&self.guest, self.number));
        }
    }
}

impl BudgetState {
    /// Who has to do without, by the table above.
    fn debtor(&self, asker: &Share, amount: usize, patience: Patience) -> Option<(Guest, u64)> {
        let holding = self.guests.get(&asker.guest);
        let wanted = holding.map_or(0, |holding| holding.taken) + amount;
        let now = Instant::now();
        let mut first = None;
        for (guest, holding) in &self.guests {
            let (rest_min, taken_min) = if *guest == asker.guest {
                (patience.own, asker.taken + amount)
            } else if holding.taken > wanted {
                (patience.others, 0)
            } else if holding.taken == wanted {
                (patience.own, 0)
            } else {
                continue;
            };
            for (number, part) in &holding.parts {
                if part.taken < taken_min || Arc::ptr_eq(&part.standing, &asker.standing) {
                    continue;
                }
                if let Some(rested) = part.standing.rested(rest_min, now) {
                    let rank = (holding.taken, part.taken, rested);
                    first = first.max(Some((rank, *number, guest)));
                }
            }
        }
        first.map(|(_, number, guest)| (guest.clone(), number))
    }

    fn remove(&mut self, guest: &Guest, number: u64) -> Option<Part> {
        let holding = self.guests.get_mut(guest)?;
        let part = holding.parts.remove(&number)?;
        holding.taken -= part.taken;
        if holding.parts.is_empty() {
            self.guests.remove(guest);
        }
        self.left += part.taken;
        Some(part)
    }
}

/// Together a little longer than the patience with shares that hold up those of the same guest.
const ATTEMPTS: u32 = 6;
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(250);

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const PATIENCE: Patience = Patience {
        others: SECOND,
        own: Duration::from_secs(5),
    };

    /// A guest's share of so much, which has rested for so long.
    fn taken(budget: &Budget, name: &str, amount: usize, rested: Option<Duration>) -> Share {
        let standing = Standing::new();
        let mut share = budget.share(Guest::User(name.to_owned()), &standing);
        share.take(amount).expect("there is enough");
        standing.rest(rested.map(|rested| Instant::now().checked_sub(rested).unwrap()));
        share
    }

    fn asking(budget: &Budget, name: &str) -> Share {
        budget.share(Guest::User(name.to_owned()), &Standing::new())
    }

    #[test]
    fn a_guest_may_take_all_until_another_one_asks() {
        let budget = Budget::new(100, PATIENCE);
        let large = taken(&budget, "greedy", 60, Some(2 * SECOND));
        let small = taken(&budget, "greedy", 40, Some(3 * SECOND));
        let mut modest = asking(&budget, "modest");
        assert_eq!(modest.take(10), Ok(()));
        assert!(large.standing.has_ended() && !small.standing.has_ended());
        // What ended is given back once.
        drop(large);
        assert_eq!(modest.take(50), Ok(()));
        assert!(!small.standing.has_ended());
        drop(small);
        assert_eq!(modest.take(41), Err(Short));
        assert_eq!(modest.take(40), Ok(()));
    }

    #[test]
    fn what_does_not_rest_or_belongs_to_a_smaller_guest_goes_on() {
        let budget = Budget::new(100, PATIENCE);
        let busy = taken(&budget, "busy", 50, None);
        let lately = taken(&budget, "busy", 20, Some(SECOND / 4));
        let modest = taken(&budget, "modest", 30, Some(9 * SECOND));
        let mut other = asking(&budget, "other");
        assert_eq!(other.take(31), Err(Short));
        let held = [&busy, &lately, &modest];
        assert!(held.iter().all(|share| !share.standing.has_ended()));
        assert_eq!(other.take(30), Ok(()));
        assert!(modest.standing.has_ended());
    }

    #[test]
    fn a_guests_own_shares_have_more_time_and_only_the_larger_ones_end() {
        let budget = Budget::new(100, PATIENCE);
        let lately = taken(&budget, "only", 60, Some(2 * SECOND));
        let long = taken(&budget, "only", 40, Some(9 * SECOND));
        let mut other = asking(&budget, "only");
        assert_eq!(other.take(41), Err(Short));
        assert_eq!(other.take(40), Ok(()));
        assert!(long.standing.has_ended() && !lately.standing.has_ended());
        drop(lately);
        other.standing.end.close();
        assert_eq!(other.take(1), Err(Short), "it has ended itself");
    }

    #[test]
    fn an_ipv6_network_is_one_guest() {
        let at = |address: &str| Guest::at(address.parse().unwrap());
        assert_eq!(at("2001:db8::1"), at("2001:db8::ffff:0:0:1"));
        assert_ne!(at("2001:db8::1"), at("2001:db8:0:1::1"));
        assert_ne!(at("192.0.2.1"), at("192.0.2.2"));
        assert_eq!(at("::ffff:192.0.2.1"), at("192.0.2.1"));
    }
}
