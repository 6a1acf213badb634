//! Decides which open replicas close: the idle ones, and the least recently used if places are few.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::messages::{Displace, Evict};
use super::nodes::Nodes;
use super::open_replica::OpenReplica;
use super::opener::Opener;
use super::places::Places;
use super::sleep::{Reason, STARVED_IDLE_MIN, Sleep};
use super::waking::LEADER_TIMEOUT;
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
        let running = open
            .iter()
            .filter(|replica| replica.is_trying_to_sleep())
            .count();
        let wanted = (self.places.total() / 8).min(2 * CLOSES_MAX) + self.places.needed();
        let mut shortage = wanted.saturating_sub(self.places.free() + running);
        let idle_min = if self.places.waiting() > 0 {
            IDLE_MIN
        } else {
            INSPECTION_INTERVAL
        };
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
        if shortage > 0 {
            // A replica that no client has used goes first.
            open.sort_by_cached_key(|replica| {
                Reverse((
                    replica.idle_for() == Some(Duration::MAX),
                    replica.inactive_for(),
                ))
            });
        }
        let attempts = open.into_iter().filter_map(|replica| {
            let idle = replica.idle_for()?;
            let is_evicted = shortage > 0 && idle >= idle_min;
            shortage -= usize::from(is_evicted);
            let is_due = idle >= self.sleep_after && replica.database().is_leader();
            let reason = if is_evicted {
                Reason::Evicted(idle_min)
            } else {
                Reason::Idle
            };
            (is_evicted || is_due || self.is_orphan(&replica)).then_some((replica, reason))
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
            (Ok(Some(leader)), Reason::Displaced(quiet_min))
                if !self.nodes.runs_previous_release(&leader.name) =>
            {
                let request = Displace(replica.key(), quiet_min);
                drop(
                    self.nodes
                        .call(&leader.name, &request, LEADER_TIMEOUT)
                        .await,
                );
            }
            (Ok(Some(leader)), Reason::Evicted(_) | Reason::Displaced(_)) => {
                let idle_min = match reason {
                    Reason::Evicted(idle_min) => idle_min,
                    _ => STARVED_IDLE_MIN,
                };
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
        // An election may begin only after an inherited lease of two election timeouts.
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
/// The limit of concurrent attempts to close a group. Each syncs several files on every replica.
const CLOSES_MAX: usize = 8;
