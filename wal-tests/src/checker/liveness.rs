//! Checks liveness while a cluster runs under faults and clients keep writing.
//!
//! * Whenever a healthy majority exists for 15 s, a write succeeds. A majority is healthy if its
//!   nodes, their disks and the links between them have no fault, whatever happens to the others.
//! * Whenever writes fail for 15 s, no node reports its health as `ok`.
//! * A majority with slow disks gets the time for 20 syncs more; see [`commit_limit`]. Real
//!   clusters get 1.5 times that limit after a failover.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::seed::Random;

/// The checker. All times are measured from the start of the run.
#[derive(Clone, Debug, Default)]
pub struct Liveness {
    /// Since when each pair of nodes has been healthy. A pair of equal nodes is the node itself.
    healthy_since: BTreeMap<(usize, usize), Duration>,
    writes: u64,
    /// When a write last succeeded, or the observation began.
    written_at: Option<Duration>,
    /// Since when each node has reported `ok` although writes have failed for too long.
    ok_since: BTreeMap<usize, Duration>,
    has_counted_outage: bool,
    /// The number of periods in which writes failed for 15 s.
    pub outages: u64,
}

/// One look at a cluster.
pub struct Observation<'a> {
    /// The time.
    pub now: Duration,
    /// The number of voters.
    pub nodes: usize,
    /// The number of writes acknowledged so far.
    pub writes: u64,
    /// Whether a node has no fault, if given twice, or else the link from one node to another.
    pub is_healthy: &'a dyn Fn(usize, usize) -> bool,
    /// Whether a node responds and reports `ok`. Called only during an outage.
    pub reports_ok: &'a dyn Fn(usize) -> bool,
}

impl Liveness {
    /// Records an observation, and describes the violation that it shows, if any.
    pub fn observe(&mut self, seen: &Observation<'_>) -> Option<String> {
        let (now, nodes) = (seen.now, seen.nodes);
        for pair in (0..nodes).flat_map(|from| (0..nodes).map(move |to| (from, to))) {
            if (seen.is_healthy)(pair.0, pair.1) {
                self.healthy_since.entry(pair).or_insert(now);
            } else {
                self.healthy_since.remove(&pair);
            }
        }
        if std::mem::replace(&mut self.writes, seen.writes) != seen.writes {
            self.written_at = None;
        }
        if now < *self.written_at.get_or_insert(now) + LIMIT {
            self.ok_since.clear();
            self.has_counted_outage = false;
            return None;
        }
        self.outages += u64::from(!std::mem::replace(&mut self.has_counted_outage, true));
        let violation = self.healthy_majority(now, nodes).map(|majority| {
            format!("no write succeeded for {LIMIT:?} although nodes {majority:?} were healthy")
        });
        let violation = violation.or_else(|| self.check_health(seen));
        // Report an outage once per period, and not once per observation.
        violation.inspect(|_| self.written_at = None)
    }

    fn check_health(&mut self, seen: &Observation<'_>) -> Option<String> {
        for node in 0..seen.nodes {
            if !(seen.reports_ok)(node) {
                self.ok_since.remove(&node);
            } else if seen.now > *self.ok_since.entry(node).or_insert(seen.now) + RECOVERY {
                let node = node + 1;
                return Some(format!(
                    "node {node} reports ok after {LIMIT:?} without a write"
                ));
            }
        }
        None
    }

    /// The numbers of the nodes of a majority that has been healthy for the whole limit.
    fn healthy_majority(&self, now: Duration, nodes: usize) -> Option<Vec<usize>> {
        let is_old = |pair| {
            self.healthy_since
                .get(&pair)
                .is_some_and(|it| *it + LIMIT <= now)
        };
        let members = |set: usize| (0..nodes).filter(move |node| set >> node & 1 == 1);
        let mut majorities = (0..1 << nodes).filter(|set| 2 * members(*set).count() > nodes);
        let is_healthy =
            |set: &usize| members(*set).all(|from| members(*set).all(|to| is_old((from, to))));
        let healthy = majorities.find(is_healthy)?;
        Some(members(healthy).map(|node| node + 1).collect())
    }
}

/// Draws a sync delay from 1 ms to 3 s for each node. In some draws, all are equal.
pub fn draw_sync_delays(nodes: usize, random: &mut Random) -> Vec<Duration> {
    let are_equal = random.chance(30);
    let mut draw = || {
        let most_ms = random.pick(&[10, 300, 1000, 3000, 3000]);
        Duration::from_millis(1 + random.number_below(most_ms))
    };
    let first = draw();
    (0..nodes)
        .map(|_| if are_equal { first } else { draw() })
        .collect()
}

/// The time in which the fastest majority must commit, given the sync delay of each voter.
#[must_use]
pub fn commit_limit(delays: &[Duration], killed: Option<usize>) -> Duration {
    let mut running = delays.to_vec();
    if let Some(killed) = killed {
        running.remove(killed);
    }
    running.sort();
    // A leader stays unless a majority is twice as fast, and every commit waits for its disk.
    let majority = running[delays.len() / 2];
    let leader = running.into_iter().rfind(|delay| *delay <= majority * 2);
    LIMIT + leader.unwrap_or(majority) * 20
}

const LIMIT: Duration = Duration::from_secs(15);
/// A cluster that has just recovered is `ok` shortly before a client's next write succeeds.
const RECOVERY: Duration = Duration::from_secs(3);
