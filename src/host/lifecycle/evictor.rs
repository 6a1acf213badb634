//! Decides which open replicas close: the idle ones, and the least recently used if places are few.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::open_replica::OpenReplica;
use super::opener::Opener;
use super::places::Places;
use super::sleep::{Reason, Sleep};
use super::waking::LEADER_TIMEOUT;
use crate::peers::messages::{Displace, Evict};
use crate::peers::nodes::Nodes;
use crate::registry::Registry;
use runtime::tasks::Tasks;

/// Starts and paces the attempts to close replicas.
pub(crate) struct Evictor {
    nodes: Arc<Nodes>,
    opener: Arc<Opener>,
    places: Arc<Places>,
    sleep: Arc<Sleep>,
    tasks: Tasks,
    sleep_after: Duration,
}

impl Evictor {
    pub(crate) fn new(
        nodes: &Arc<Nodes>,
        opener: &Arc<Opener>,
        sleep: &Arc<Sleep>,
        tasks: &Tasks,
        sleep_after: Duration,
    ) -> Arc<Self> {
        Arc::new(Self {
            nodes: Arc::clone(nodes),
            opener: Arc::clone(opener),
            places: Arc::clone(opener.places()),
            sleep: Arc::clone(sleep),
            tasks: tasks.clone(),
            sleep_after,
        })
    }

    /// Looks for replicas to close whenever a place is needed, and once in a while.
    pub(crate) async fn run(self: Arc<Self>, registry: &Registry) {
        loop {
            let open = registry.all();
            // A replica that was opened only for maintenance is to close again promptly.
            let is_new = |replica: &Arc<OpenReplica>| replica.open_for() < INSPECTION_INTERVAL;
            let is_urgent = self.places.waiting() > 0 || open.iter().any(is_new);
            self.close_idle(open);
            let pause = INSPECTION_INTERVAL.min(self.sleep_after / 4).max(INTERVAL);
            if timeout(
                if is_urgent { INTERVAL } else { pause },
                self.places.wait_demand(),
            )
            .await
            .is_ok()
            {
                // Each pass visits every replica, so one serves all that ask at about this time.
                sleep(DEMAND_DELAY).await;
            }
        }
    }

    /// Starts attempts to close the replicas that are idle, or least recently used if places are
    /// few.
    fn close_idle(self: &Arc<Self>, mut open: Vec<Arc<OpenReplica>>) {
        let ages = Vec::from_iter(
            open.iter()
                .filter_map(|replica| replica.trying_to_sleep_for()),
        );
        let running = ages.len();
        let places = &self.places;
        let mut shortage = PlacesToFree::new(places.total(), places.needed(), places.free(), &ages);
        for replica in open
            .iter()
            .filter(|replica| replica.idle_for() >= Some(IDLE_MIN))
        {
            replica.mark_evictable();
        }
        open.retain(|replica| replica.may_try_to_sleep());
        if self.places.starved_for() > DISPLACE_AFTER {
            return self.displace(
                open,
                self.places
                    .waiting()
                    .min(CLOSES_MAX)
                    .saturating_sub(running),
            );
        }
        if shortage.places > 0 {
            // A replica that no client has used goes first, and one that has just refused last.
            open.sort_by_cached_key(|replica| {
                Reverse((
                    replica.idle_for() == Some(Duration::MAX),
                    replica.attempted_within(DISPLACE_AFTER).is_none(),
                    replica.inactive_for(),
                ))
            });
        }
        let attempts = open.into_iter().filter_map(|replica| {
            let idle = replica.idle_for()?;
            if let Some(idle_min) = shortage.evict(idle) {
                return Some((replica, Reason::Evicted(idle_min)));
            }
            let is_due = idle >= self.sleep_after && replica.database().is_leader();
            (is_due || self.is_orphan(&replica)).then_some((replica, Reason::Idle))
        });
        for (replica, reason) in attempts.take(CLOSES_MAX.saturating_sub(running)) {
            self.start_closing(replica, reason);
        }
    }

    /// Starts attempts to free `count` places, from idle replicas and then from the quietest.
    fn displace(self: &Arc<Self>, mut open: Vec<Arc<OpenReplica>>, count: usize) {
        let is_desperate = self.places.starved_for() > DISPLACE_ACTIVE_AFTER;
        let quiet_min = if is_desperate {
            Duration::ZERO
        } else {
            QUIET_MIN
        };
        open.retain(|replica| replica.is_displaceable(quiet_min));
        // An attempt fails if the clients on another node are active, so the next tries others.
        open.sort_by_cached_key(|replica| {
            (
                replica.attempted_within(DISPLACE_ACTIVE_AFTER),
                Reverse((replica.idle_for(), replica.quiet_for())),
            )
        });
        for replica in open.into_iter().take(count) {
            self.start_closing(replica, Reason::Displaced(quiet_min));
        }
    }

    fn start_closing(self: &Arc<Self>, replica: Arc<OpenReplica>, reason: Reason) {
        replica.mark_trying_to_sleep();
        let this = Arc::clone(self);
        self.tasks.spawn("sleep", async move {
            let started = Instant::now();
            this.try_to_close(&replica, reason).await;
            // An attempt holds up the database's clients, so a slow one is repeated rarely.
            // A wait for the archive holds up none, and must not delay an eviction.
            let awaits_archive = replica.database().is_leader() && !replica.is_drained();
            let pause = INTERVAL * 2 + started.elapsed() * if awaits_archive { 0 } else { 4 };
            replica.postpone_sleep(Instant::now() + pause);
            this.places.signal_demand();
        });
    }

    async fn try_to_close(&self, replica: &Arc<OpenReplica>, reason: Reason) {
        match (replica.database().monitor().leader_elsewhere(), reason) {
            _ if self.is_orphan(replica) => {
                self.opener
                    .close_alone_if(replica, || self.is_orphan(replica))
                    .await;
            }
            (Ok(None), _) => drop(self.sleep.lead(replica, reason).await),
            (Ok(Some(leader)), Reason::Displaced(quiet_min)) => {
                let request = Displace(replica.key(), quiet_min);
                drop(
                    self.nodes
                        .call(&leader.name, &request, LEADER_TIMEOUT)
                        .await,
                );
            }
            (Ok(Some(leader)), Reason::Evicted(idle_min)) => {
                drop(
                    self.nodes
                        .call(
                            &leader.name,
                            &Evict(replica.key(), idle_min),
                            LEADER_TIMEOUT,
                        )
                        .await,
                );
                // If the replica is still open, its clients are on other nodes.
                replica.set_used_at(Some(Instant::now()));
            }
            _ => {}
        }
    }

    /// Whether the replica is unused, and no leader will tell it to close.
    fn is_orphan(&self, replica: &OpenReplica) -> bool {
        // Closing a replica during a slow election would make the group start over.
        let leaderless = replica.leaderless_for();
        // An election may begin only after an inherited lease, and may have to be repeated.
        let election_max = replica.database().config().election_timeout() * 5;
        let wait_max = if self.places.starved_for() > DISPLACE_ACTIVE_AFTER {
            LEADER_TIMEOUT / 2
        } else {
            election_max.max(LEADER_TIMEOUT / 2)
        };
        leaderless > wait_max
            && leaderless > self.nodes.list().allow_for_syncs(wait_max)
            && !replica.database().group().has_leader()
            && replica.database().monitor().pending_rescue().is_none()
            && replica
                .idle_for()
                .is_some_and(|idle| idle > INSPECTION_INTERVAL)
    }
}

/// The places that one pass over the replicas is to free.
///
/// A database in use will soon wake again, which costs as much as dozens of writes. Such databases
/// therefore close only for waiting replicas, and few at a time. The open ones keep most of the CPU
/// time, while requests gather at each sleeping one and share its wake.
struct PlacesToFree {
    /// For the waiting replicas, and a few spare places so that the next wakes need not wait.
    places: usize,
    /// How many of these may be taken from databases in use.
    urgent: usize,
}

impl PlacesToFree {
    /// `attempts` has the age of each running attempt to close a replica.
    fn new(total: usize, needed: usize, free: usize, attempts: &[Duration]) -> Self {
        let spare = (total / 8).min(2 * CLOSES_MAX);
        let recent = attempts.iter().filter(|age| **age < SLOW_CLOSE).count();
        Self {
            places: (needed + spare).saturating_sub(free + attempts.len()),
            urgent: needed
                .div_ceil(WAITERS_PER_CLOSE)
                .saturating_sub(free + recent),
        }
    }

    /// Decides whether a replica that has been `idle` here yields its place. If so, returns for how
    /// long it must also have been idle on the other nodes.
    fn evict(&mut self, idle: Duration) -> Option<Duration> {
        let idle_min = if self.urgent > 0 {
            IDLE_MIN
        } else {
            UNUSED_AFTER
        };
        (self.places > 0 && idle >= idle_min).then(|| {
            self.places -= 1;
            self.urgent = self.urgent.saturating_sub(1);
            idle_min
        })
    }
}

/// If no place becomes free for this long, replicas are displaced whose clients are quiet.
const DISPLACE_AFTER: Duration = Duration::from_secs(1);
const QUIET_MIN: Duration = Duration::from_secs(2);
/// After this long, replicas in constant use take turns too.
const DISPLACE_ACTIVE_AFTER: Duration = Duration::from_secs(3);
const DEMAND_DELAY: Duration = Duration::from_millis(10);
/// How often replicas are looked at while that is urgent.
pub(crate) const INTERVAL: Duration = Duration::from_millis(100);
/// How often the supervisor checks the peers and the health of each open replica.
pub(crate) const INSPECTION_INTERVAL: Duration = Duration::from_secs(1);
/// For how long a replica must have been idle before it yields its place to a waiting one.
const IDLE_MIN: Duration = Duration::from_millis(50);
/// A database that has been idle for this long no longer counts as in use.
const UNUSED_AFTER: Duration = Duration::from_secs(5);
/// One database in use closes at a time for this many waiting replicas.
const WAITERS_PER_CLOSE: usize = 8;
/// An attempt that takes longer waits for a disk or a peer, and does not hold up the next.
const SLOW_CLOSE: Duration = Duration::from_millis(250);
/// The limit of concurrent attempts to close a group. Each syncs several files on every replica.
const CLOSES_MAX: usize = 8;

#[cfg(test)]
mod tests {
    use super::*;

    /// How many of 80 replicas that have been idle for `idle_seconds` yield their places.
    fn evicted(needed: usize, attempts: &[Duration], idle_seconds: u64) -> usize {
        let mut shortage = PlacesToFree::new(80, needed, 0, attempts);
        let idle = Duration::from_secs(idle_seconds);
        (0..80).filter_map(|_| shortage.evict(idle)).count()
    }

    #[test]
    fn only_unused_databases_close_for_spare_places() {
        assert_eq!((evicted(0, &[], 2), evicted(0, &[], 10)), (0, 10));
    }

    #[test]
    fn databases_in_use_close_few_at_a_time_unless_closing_is_slow() {
        assert_eq!((evicted(1, &[], 2), evicted(24, &[], 2)), (1, 3));
        assert_eq!(evicted(8, &[Duration::from_millis(20)], 2), 0);
        assert_eq!(evicted(8, &[Duration::from_secs(1)], 2), 1);
    }
}
