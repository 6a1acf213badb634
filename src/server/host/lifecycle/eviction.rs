//! Decides which open replicas try to sleep: the idle ones, and the least recently used if
//! capacity is short. Like the machine, this module has no I/O and no clock.

use std::cmp::Reverse;
use std::time::{Duration, Instant};

use crate::record::GroupKey;

/// The limits and times of the life cycle.
#[derive(Clone, Copy)]
pub(crate) struct Policy {
    /// `--database-max-open`.
    pub(crate) open_max: usize,
    /// For how long a database stays awake after its last use.
    pub(crate) sleep_after: Duration,
    pub(crate) election_timeout: Duration,
}

impl Policy {
    /// The time between two passes over the open replicas, and that while one is new or queued.
    pub(crate) const INTERVAL: Duration = Duration::from_secs(1);
    pub(crate) const URGENT_INTERVAL: Duration = Duration::from_millis(100);
    /// The time from a change in the demand for capacity to the next pass.
    pub(crate) const DEMAND_DELAY: Duration = Duration::from_millis(10);
    /// How long a request waits for its replica to open, and how long for a queue that stands.
    pub(crate) const WAKE_TIMEOUT: Duration = Duration::from_secs(20);
    pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(10);
    /// A replica that has had no leader for this long serves what it can without one.
    pub(crate) const LEADER_TIMEOUT: Duration = Duration::from_secs(10);
    /// For how long a replica must have been idle to yield to a queued one.
    const IDLE_MIN: Duration = Duration::from_millis(50);
    /// For how long it must have been idle to yield spare capacity.
    const UNUSED_AFTER: Duration = Duration::from_secs(5);
    /// If the queue stands for this long, clients are displaced that are quiet for `QUIET_MIN`.
    const DISPLACE_AFTER: Duration = Duration::from_secs(1);
    const QUIET_MIN: Duration = Duration::from_secs(2);
    /// After this long, replicas in constant use take turns of at least `TURN_MIN`.
    const DISPLACE_ACTIVE_AFTER: Duration = Duration::from_secs(3);
    pub(crate) const TURN_MIN: Duration = Duration::from_secs(5);
    /// How long a displacement waits for requests to end. The database's clients wait as long.
    pub(crate) const DRAIN_TIME: Duration = Duration::from_millis(600);
    /// A close that takes longer waits for a disk or a peer, and does not hold up the next.
    const SLOW_CLOSE: Duration = Duration::from_millis(250);
    /// A close that takes this long may never free its capacity.
    const HUNG_CLOSE: Duration = Duration::from_secs(5);
    /// The limit of concurrent attempts to sleep. Each syncs several files on every replica.
    const CLOSES_MAX: usize = 8;
    /// One database in use closes at a time for this many queued replicas.
    const QUEUED_PER_CLOSE: usize = 8;

    pub(super) fn interval(&self, is_urgent: bool) -> Duration {
        let longest = if is_urgent {
            Self::URGENT_INTERVAL
        } else {
            Self::INTERVAL
        };
        (self.sleep_after / 4).clamp(Self::URGENT_INTERVAL, longest)
    }

    /// How many groups a node wakes at once.
    pub(super) fn wakes_max(&self) -> usize {
        (self.open_max / 4).clamp(1, 16)
    }

    /// How many groups are awake only to become clean. A full node gives them a quarter.
    pub(super) fn rewakes_max(&self, demand: Demand) -> usize {
        let free = self.open_max.saturating_sub(demand.open);
        free.max(self.open_max / 4).clamp(1, 8)
    }

    pub(super) fn rewake_pause(failures: u32) -> Duration {
        Duration::from_millis(500 << failures.saturating_mul(2).min(5))
    }
}

/// The replicas of a node that take capacity, or wait for it.
#[derive(Clone, Copy, Default)]
pub(crate) struct Demand {
    /// Includes the replicas that are opening or closing.
    pub(crate) open: usize,
    pub(crate) queued: usize,
    /// For how long replicas have been queued without any opening within the limit.
    pub(crate) starved_for: Duration,
}

impl Demand {
    /// How many replicas must close for the queued ones, and to free the reserve.
    pub(crate) const fn excess(self, policy: &Policy) -> usize {
        (self.open + self.queued).saturating_sub(policy.open_max)
    }

    /// Like [`Self::excess`], with some spare capacity so that the next wakes need not wait.
    pub(super) fn shortage(self, policy: &Policy) -> usize {
        let spare = (policy.open_max / 8).min(2 * Policy::CLOSES_MAX);
        (self.open + self.queued + spare).saturating_sub(policy.open_max)
    }
}

/// How an open replica is being used on this node.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Activity {
    /// No client has used the replica since it opened.
    Unused,
    Idle(Duration),
    /// Requests or transactions are open. A displacement may end them.
    Clients {
        quiet_for: Duration,
    },
    /// Work is running that must not be ended.
    Pinned(AwakeReason),
}

impl Activity {
    pub(crate) fn is_idle_for(self, time: Duration) -> bool {
        match self {
            Self::Unused => true,
            Self::Idle(idle) => idle >= time,
            Self::Clients { .. } | Self::Pinned(_) => false,
        }
    }

    pub(crate) const fn is_idle(self) -> bool {
        matches!(self, Self::Unused | Self::Idle(_))
    }

    /// Whether the replica is idle, or its clients have made no progress for `time`.
    pub(crate) fn is_quiet_for(self, time: Duration) -> bool {
        self.is_idle() || matches!(self, Self::Clients { quiet_for } if quiet_for >= time)
    }

    /// Orders replicas by how little their clients would notice a displacement.
    const fn rank(self) -> (u8, Duration) {
        match self {
            Self::Pinned(_) => (0, Duration::ZERO),
            Self::Clients { quiet_for } => (1, quiet_for),
            Self::Idle(idle) => (2, idle),
            Self::Unused => (3, Duration::ZERO),
        }
    }
}

/// Why an open replica does not sleep.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub(crate) enum AwakeReason {
    #[error("requests, transactions or feeds are open")]
    Clients,
    #[error("a long statement is running")]
    Statement,
    #[error("a load is running")]
    Load,
    #[error("a mount is connected")]
    Mount,
    #[error("a node is moving, scrubbing or checking it")]
    Maintenance,
    #[error("it was used recently")]
    RecentUse,
    #[error("it has no leader")]
    NoLeader,
    #[error("its leader has not put it to sleep")]
    Leader,
    #[error("the archive lacks its last commits")]
    Archive,
    #[error("a follower is catching up")]
    Follower,
    #[error("its open files are the last copy")]
    LastCopy,
}

/// Why a replica tries to sleep.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum SleepReason {
    /// The group has had no client for `sleep_after`. It waits for the archive and its followers.
    Idle,
    /// A node needs capacity, and the group has had no client for the given time.
    Evicted(Duration),
    /// A node has found no idle group, and the clients have been quiet for the given time.
    Displaced(Duration),
    /// The replica is idle, and no leader will tell it to close.
    Orphaned,
}

/// A sample of an open replica.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Usage {
    pub(crate) activity: Activity,
    pub(crate) has_leader: bool,
    pub(crate) is_leader: bool,
    /// Reveals the writes of the clients of other nodes.
    pub(crate) applied_index: u64,
}

/// What the machine remembers about an open replica.
#[derive(Clone, Copy, Debug)]
pub(crate) struct UsageLog {
    usage: Usage,
    opened_at: Instant,
    /// When the replica last had a leader, applied an entry, and could have been evicted.
    led_at: Instant,
    applied_at: Instant,
    evictable_at: Instant,
    peers_reminded_at: Instant,
    attempt: Attempt,
}

/// The attempts to sleep, of which one runs at a time.
#[derive(Clone, Copy, Debug)]
enum Attempt {
    AllowedFrom(Instant),
    RunningSince(Instant),
    Declined {
        objection: AwakeReason,
        retry_at: Instant,
    },
}

impl UsageLog {
    pub(super) const fn new(now: Instant) -> Self {
        Self {
            usage: Usage {
                activity: Activity::Pinned(AwakeReason::NoLeader),
                has_leader: false,
                is_leader: false,
                applied_index: 0,
            },
            opened_at: now,
            led_at: now,
            applied_at: now,
            evictable_at: now,
            peers_reminded_at: now,
            attempt: Attempt::AllowedFrom(now),
        }
    }

    pub(super) fn record(&mut self, now: Instant, usage: Usage) {
        if usage.applied_index != self.usage.applied_index {
            self.applied_at = now;
        }
        if usage.has_leader {
            self.led_at = now;
        }
        self.usage = usage;
        // The wait for a leader is no part of the database's turn.
        if usage.activity.is_idle_for(Policy::IDLE_MIN) || self.is_electing(now) {
            self.evictable_at = now;
        }
    }

    /// The last sample.
    pub(crate) const fn usage(&self) -> Usage {
        self.usage
    }

    pub(crate) fn open_for(&self, now: Instant) -> Duration {
        now - self.opened_at
    }

    pub(crate) fn leaderless_for(&self, now: Instant) -> Duration {
        now - self.led_at
    }

    /// The time for which the replica has been in constant use.
    pub(crate) fn busy_for(&self, now: Instant) -> Duration {
        now - self.evictable_at
    }

    /// The time since the replica opened, was used here, or applied the write of any node's client.
    pub(crate) fn inactive_for(&self, now: Instant) -> Duration {
        match self.usage.activity {
            Activity::Unused => now - self.applied_at,
            Activity::Idle(idle) => idle.min(now - self.applied_at),
            Activity::Clients { .. } | Activity::Pinned(_) => Duration::ZERO,
        }
    }

    const fn needs_leader(&self) -> bool {
        !self.usage.has_leader && !self.usage.activity.is_idle()
    }

    /// Whether requests are waiting for a leader.
    pub(super) fn is_electing(&self, now: Instant) -> bool {
        self.needs_leader() && self.leaderless_for(now) < Policy::LEADER_TIMEOUT
    }

    /// Whether the peers must be woken again now. They may be full, or have missed the request.
    pub(super) fn take_peer_reminder(&mut self, now: Instant) -> bool {
        let is_due = self.needs_leader() && now - self.peers_reminded_at >= Policy::INTERVAL / 2;
        if is_due {
            self.peers_reminded_at = now;
        }
        is_due
    }

    /// A replica that stays open for longer without clients may have some on other nodes.
    pub(super) fn is_for_maintenance(&self, now: Instant) -> bool {
        matches!(
            self.usage.activity,
            Activity::Unused | Activity::Pinned(AwakeReason::Maintenance)
        ) && self.open_for(now) < Policy::UNUSED_AFTER
    }

    /// Why the replica stays awake although it has been idle for long enough.
    pub(super) const fn objection(&self) -> AwakeReason {
        match self.attempt {
            Attempt::Declined { objection, .. } if self.usage.is_leader => objection,
            _ => AwakeReason::Leader,
        }
    }

    pub(super) const fn postpone(&mut self, until: Instant) {
        self.attempt = Attempt::AllowedFrom(until);
    }

    pub(super) fn begin_attempt(&mut self, now: Instant) {
        assert!(self.may_attempt(now));
        self.attempt = Attempt::RunningSince(now);
    }

    pub(super) fn end_attempt(&mut self, now: Instant, objection: AwakeReason) {
        if let Attempt::RunningSince(start) = self.attempt {
            // An attempt holds up the database's clients, so a slow one is repeated rarely. A wait
            // for the archive holds up none, and must not delay an eviction.
            let factor = if objection == AwakeReason::Archive {
                0
            } else {
                4
            };
            let retry_at = now + Policy::URGENT_INTERVAL * 2 + (now - start) * factor;
            self.attempt = Attempt::Declined {
                objection,
                retry_at,
            };
        }
    }

    fn may_attempt(&self, now: Instant) -> bool {
        match self.attempt {
            Attempt::AllowedFrom(at) | Attempt::Declined { retry_at: at, .. } => at <= now,
            Attempt::RunningSince(_) => false,
        }
    }

    /// Since when an attempt has been allowed, if that is less than `period`.
    fn allowed_within(&self, now: Instant, period: Duration) -> Option<Instant> {
        match self.attempt {
            Attempt::AllowedFrom(at) | Attempt::Declined { retry_at: at, .. } => {
                (now - at < period).then_some(at)
            }
            Attempt::RunningSince(_) => None,
        }
    }

    /// Whether the leader has declined within `period`, so that other nodes probably have clients.
    fn is_used_elsewhere(&self, now: Instant, period: Duration) -> bool {
        matches!(self.attempt, Attempt::Declined { objection: AwakeReason::Leader, retry_at }
            if now - retry_at < period)
    }
}

type Candidates<'a> = Vec<(GroupKey, &'a UsageLog)>;

/// Chooses the replicas that try to sleep now. `closes` has the age of each running close.
pub(super) fn choose(
    policy: &Policy,
    now: Instant,
    demand: Demand,
    sync_allowance: Duration,
    closes: &[Duration],
    mut open: Candidates<'_>,
) -> Vec<(GroupKey, SleepReason)> {
    let ages = open.iter().filter_map(|(_, log)| match log.attempt {
        Attempt::RunningSince(start) => Some(now - start),
        _ => None,
    });
    let ages = ages.chain(
        closes
            .iter()
            .copied()
            .filter(|age| *age < Policy::HUNG_CLOSE),
    );
    let running = ages.clone().count();
    let recent = ages.filter(|age| *age < Policy::SLOW_CLOSE).count();
    open.retain(|(_, log)| log.may_attempt(now));

    // Closing a replica during a slow election would make the group start over. An election may
    // begin only after an inherited lease, and may have to be repeated.
    let mut orphaned_after = Policy::LEADER_TIMEOUT / 2;
    if demand.starved_for <= Policy::DISPLACE_ACTIVE_AFTER {
        orphaned_after = orphaned_after.max(policy.election_timeout * 5);
    }
    let leaderless = open.extract_if(.., |(_, log)| !log.usage.has_leader);
    let orphans = leaderless.filter(|(_, log)| {
        log.leaderless_for(now) > orphaned_after + sync_allowance
            && log.usage.activity.is_idle_for(Policy::INTERVAL)
    });
    let mut chosen: Vec<_> = orphans
        .map(|(key, _)| (key, SleepReason::Orphaned))
        .collect();

    if demand.starved_for > Policy::DISPLACE_AFTER {
        chosen.extend(displace(now, demand, open).take(demand.queued.saturating_sub(running)));
    } else {
        // A database in use will soon wake again, which costs as much as dozens of writes. Few of
        // those close at a time, so that requests gather at each sleeping one and share its wake.
        let in_use = demand.excess(policy).div_ceil(Policy::QUEUED_PER_CLOSE);
        let count = demand.shortage(policy).saturating_sub(running);
        chosen.extend(evict(
            policy,
            now,
            open,
            count,
            in_use.saturating_sub(recent),
        ));
    }
    chosen.truncate(Policy::CLOSES_MAX.saturating_sub(running));
    chosen
}

/// The idle leaders, and `count` others of which at most `in_use` were used lately.
fn evict(
    policy: &Policy,
    now: Instant,
    mut open: Candidates<'_>,
    mut count: usize,
    mut in_use: usize,
) -> impl Iterator<Item = (GroupKey, SleepReason)> {
    if count > 0 {
        // A replica that no client has used goes first, and one that has just declined last.
        open.sort_by_cached_key(|(_, log)| {
            Reverse((
                !log.is_used_elsewhere(now, Policy::UNUSED_AFTER),
                log.usage.activity == Activity::Unused,
                log.allowed_within(now, Policy::DISPLACE_AFTER).is_none(),
                log.inactive_for(now),
            ))
        });
    }
    open.into_iter().filter_map(move |(key, log)| {
        let activity = log.usage.activity;
        let idle_min = if in_use > 0 {
            Policy::IDLE_MIN
        } else {
            Policy::UNUSED_AFTER
        };
        if count > 0 && activity.is_idle_for(idle_min) && !log.is_used_elsewhere(now, idle_min) {
            count -= 1;
            in_use = in_use.saturating_sub(1);
            return Some((key, SleepReason::Evicted(idle_min)));
        }
        (log.usage.is_leader && activity.is_idle_for(policy.sleep_after))
            .then_some((key, SleepReason::Idle))
    })
}

/// The idle replicas, and then those with the quietest clients.
fn displace(
    now: Instant,
    demand: Demand,
    mut open: Candidates<'_>,
) -> impl Iterator<Item = (GroupKey, SleepReason)> {
    let takes_turns = demand.starved_for > Policy::DISPLACE_ACTIVE_AFTER;
    let quiet_min = if takes_turns {
        Duration::ZERO
    } else {
        Policy::QUIET_MIN
    };
    open.retain(|(_, log)| log.usage.activity.is_quiet_for(quiet_min));
    // An attempt fails if the clients on another node are active, so the next tries others.
    open.sort_by_key(|(_, log)| {
        (
            log.allowed_within(now, Policy::DISPLACE_ACTIVE_AFTER),
            Reverse(log.usage.activity.rank()),
        )
    });
    open.into_iter()
        .map(move |(key, _)| (key, SleepReason::Displaced(quiet_min)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many of 80 idle replicas yield to `queued` others, which are as old as a running close.
    fn evicted(queued: usize, close_ms: Option<u64>, idle_seconds: u64) -> usize {
        let policy = Policy {
            open_max: 80,
            sleep_after: Duration::MAX,
            election_timeout: Duration::ZERO,
        };
        let now = Instant::now();
        let mut log = UsageLog::new(now);
        log.usage.activity = Activity::Idle(Duration::from_secs(idle_seconds));
        log.usage.has_leader = true;
        let open = vec![(GroupKey::generate(1.into()), &log); 80];
        let close = close_ms.map(Duration::from_millis);
        let demand = Demand {
            open: 80,
            queued,
            starved_for: close.unwrap_or_default(),
        };
        choose(&policy, now, demand, Duration::ZERO, close.as_slice(), open).len()
    }

    #[test]
    fn only_unused_databases_close_for_spare_capacity() {
        assert_eq!((evicted(0, None, 2), evicted(0, None, 10)), (0, 8));
    }

    #[test]
    fn databases_in_use_close_few_at_a_time_unless_closing_is_slow() {
        assert_eq!((evicted(1, None, 2), evicted(24, None, 2)), (1, 3));
        assert_eq!((evicted(8, Some(20), 2), evicted(8, Some(900), 2)), (0, 1));
    }

    #[test]
    fn queued_replica_displaces_one_other_unless_that_hangs() {
        assert_eq!([2000, 6000].map(|age| evicted(1, Some(age), 2)), [0, 1]);
    }
}
