//! Decides who gives way when SQLite's heap runs short, and who may allocate meanwhile.
//!
//! The database that holds the most gives way: first its idle connections, and then its largest
//! statements and transactions, as far as it exceeds an equal share. The levels are sixteenths of
//! the limit:
//!
//! | Up to | Who may allocate |
//! |---|---|
//! | 10 | every connection, and none gives way |
//! | 12 | every connection that need not give way |
//! | 15 | a database with at most one level, a small statement, and the server |
//! | 16 | the catalog |

use std::collections::{BTreeMap, BTreeSet};

/// What one account holds.
#[derive(Clone, Copy, Default)]
pub(super) struct Holding {
    pub(super) bytes: u64,
    pub(super) activity: Activity,
    pub(super) tenant: usize,
    pub(super) has_reserve: bool,
    pub(super) is_writer: bool,
}

#[derive(Clone, Copy, Default, PartialEq)]
pub(super) enum Activity {
    /// The connection holds only caches.
    Idle,
    /// It has a statement or a transaction.
    InUse,
    /// It is giving way.
    Releasing,
    /// Nothing can release the memory at present.
    #[default]
    Pinned,
}

/// An account that must give way.
pub(super) struct Victim {
    pub(super) index: usize,
    pub(super) activity: Activity,
    /// Whether its database holds so much that an operator should know.
    pub(super) is_greedy: bool,
}

/// When an allocation can be made.
#[derive(Debug, PartialEq)]
pub(super) enum Admission {
    Now,
    AfterRelease,
    Never,
}

/// All accounts at one moment, including the allocations that wait.
pub(super) struct Pressure {
    level: u64,
    holdings: Vec<Holding>,
    /// What each database holds in connections that are idle or in use.
    held: BTreeMap<usize, u64>,
    /// What a database with work in progress can keep.
    share: u64,
}

/// The size of the heap beyond which connections give way.
pub(super) const fn threshold(bytes_max: u64) -> u64 {
    bytes_max / 16 * 10
}

impl Holding {
    /// The size by which the connections of one database are compared.
    const fn rank(&self) -> u64 {
        if self.is_writer {
            self.bytes / WRITER_WEIGHT
        } else {
            self.bytes
        }
    }
}

impl Pressure {
    pub(super) fn new(bytes_max: u64, holdings: Vec<Holding>) -> Self {
        let mut held = BTreeMap::new();
        let mut working = BTreeSet::new();
        let mut available = threshold(bytes_max);
        for holding in &holdings {
            match holding.activity {
                Activity::Idle | Activity::InUse => {
                    *held.entry(holding.tenant).or_default() += holding.bytes;
                }
                Activity::Pinned => available = available.saturating_sub(holding.bytes),
                Activity::Releasing => {}
            }
            working.extend((holding.activity == Activity::InUse).then_some(holding.tenant));
        }
        let level = bytes_max / 16;
        let share = available.max(3 * level) / working.len().max(1) as u64;
        Self {
            level,
            holdings,
            held,
            share,
        }
    }

    pub(super) fn is_pinned(&self) -> bool {
        self.sum(|activity| activity == Activity::Pinned) > 9 * self.level
    }

    /// Returns the next account to give way.
    pub(super) fn take_victim(&mut self) -> Option<Victim> {
        let staying = self.sum(|activity| activity != Activity::Releasing);
        if staying <= 10 * self.level {
            return None;
        }
        // The share of one among many is small, so it applies only if nothing else helps.
        let share = if staying > 14 * self.level {
            self.share
        } else {
            self.share.max(self.level)
        };
        let may_lose = |holding: &Holding| {
            holding.bytes >= BARE_CONNECTION_BYTES
                && match holding.activity {
                    Activity::Idle => true,
                    Activity::InUse => !holding.has_reserve && self.held_by(holding) > share,
                    Activity::Releasing | Activity::Pinned => false,
                }
        };
        let candidates = self
            .holdings
            .iter()
            .enumerate()
            .filter(|(_, holding)| may_lose(holding));
        let (index, &victim) = candidates.max_by_key(|(_, holding)| {
            (
                self.held_by(holding),
                holding.activity == Activity::Idle,
                holding.rank(),
            )
        })?;
        let held = self.held_by(&victim);
        self.held.insert(victim.tenant, held - victim.bytes);
        self.holdings[index].activity = Activity::Releasing;
        Some(Victim {
            index,
            activity: victim.activity,
            is_greedy: victim.activity == Activity::InUse || held > self.level,
        })
    }

    /// Judges the latest allocation of an account.
    pub(super) fn admission(&self, index: usize) -> Admission {
        let own = &self.holdings[index];
        let others = self.holdings.iter().skip(1);
        let pinned = others.filter(|it| it.tenant == own.tenant && it.activity == Activity::Pinned);
        let levels = if own.has_reserve {
            16
        } else if index > 0 && pinned.map(|it| it.bytes).sum::<u64>() > self.level {
            // A database that fails to give way must not take the reserve too.
            12
        } else if self.held_by(own) <= self.level || own.rank() <= self.level / 2 {
            15
        } else {
            12
        };
        if self.sum(|_| true) <= levels * self.level {
            Admission::Now
        } else if self.sum(|activity| activity == Activity::Releasing) > 0 {
            Admission::AfterRelease
        } else {
            Admission::Never
        }
    }

    fn held_by(&self, holding: &Holding) -> u64 {
        self.held.get(&holding.tenant).copied().unwrap_or(0)
    }

    fn sum(&self, counts: impl Fn(Activity) -> bool) -> u64 {
        let counted = self
            .holdings
            .iter()
            .filter(|holding| counts(holding.activity));
        counted.map(|holding| holding.bytes).sum()
    }
}

/// A connection of this size has nothing to release.
const BARE_CONNECTION_BYTES: u64 = 128 << 10;
/// The writer serves all clients, and holds each value several times: bound, as a record and in
/// its page cache.
const WRITER_WEIGHT: u64 = 4;

#[cfg(test)]
mod tests {
    use super::Activity::{Idle, InUse, Pinned};
    use super::*;

    /// A heap of 160 MiB with these tenants and MiB, and its victims. Tenant 9 is the catalog.
    fn relieve(accounts: &[(usize, Activity, u64)]) -> (Pressure, Vec<usize>) {
        let holdings = accounts.iter().map(|&(tenant, activity, mib)| Holding {
            bytes: mib << 20,
            activity,
            tenant,
            has_reserve: tenant == 9,
            is_writer: false,
        });
        let mut pressure = Pressure::new(160 << 20, holdings.collect());
        let victims = std::iter::from_fn(|| Some(pressure.take_victim()?.index)).collect();
        (pressure, victims)
    }

    #[test]
    fn largest_database_gives_way_with_its_caches_first() {
        let accounts = [
            (1, InUse, 45),
            (2, InUse, 30),
            (2, InUse, 20),
            (2, Idle, 5),
            (2, InUse, 25),
        ];
        let (pressure, victims) = relieve(&accounts);
        assert_eq!(victims, [3, 1]);
        assert_eq!(pressure.admission(0), Admission::AfterRelease);
    }

    #[test]
    fn work_within_an_equal_share_outlasts_smaller_caches() {
        let (pressure, victims) = relieve(&[(1, InUse, 70), (2, Idle, 15), (3, Idle, 20)]);
        assert_eq!(victims, [2]);
        assert_eq!(pressure.admission(0), Admission::Now);
    }

    #[test]
    fn database_that_fails_to_give_way_gets_no_reserve() {
        let (pressure, _) = relieve(&[
            (0, Pinned, 1),
            (1, Pinned, 120),
            (1, InUse, 1),
            (2, InUse, 1),
        ]);
        assert_eq!(pressure.admission(2), Admission::Never);
        assert_eq!(pressure.admission(3), Admission::Now);
    }

    #[test]
    fn pinned_heap_admits_small_databases_and_lastly_the_catalog() {
        let (pressure, victims) = relieve(&[(1, Pinned, 115), (2, InUse, 12), (3, InUse, 8)]);
        assert!(pressure.is_pinned() && victims.is_empty());
        assert_eq!(
            [1, 2].map(|index| pressure.admission(index)),
            [Admission::Never, Admission::Now]
        );
        let (pressure, victims) = relieve(&[(1, Pinned, 135), (2, InUse, 1), (9, InUse, 20)]);
        assert!(victims.is_empty());
        assert_eq!(
            [1, 2].map(|index| pressure.admission(index)),
            [Admission::Never, Admission::Now]
        );
    }
}
