//! Seeded fault injection for the simulation.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinHandle;
use wallaby_runtime::requests::SqlRequest;
use wallaby_sql::RequestKind;

use super::cluster::Cluster;
use super::network::Link;
use super::threads::{self, DiskSpeed};
use super::{drill, transactions};
use crate::checker::liveness::{commit_limit, draw_sync_delays};
use crate::files::Keep;
use crate::in_process::request;
use crate::seed::Random;
use crate::transactions::{Workload, draw_burst_phase};

/// Injects faults into a cluster and heals them. The name comes from Jepsen.
pub struct Nemesis {
    cluster: Arc<Cluster>,
    random: Random,
    /// The number of faults injected.
    pub faults: u64,
    /// The number of times that the promises of a healthy status were tested.
    pub drills: u64,
    /// Whether the only fault is a simultaneous power loss on all nodes.
    only_power: bool,
    has_drained: bool,
    /// The workload that records the transactions of bursts.
    workload: Arc<Workload>,
    burst_clients: Vec<JoinHandle<()>>,
}

/// A kind of fault.
#[derive(Clone, Copy, Debug)]
enum Fault {
    CrashAll,
    CrashOne,
    Cut,
    Isolate,
    LoseCommits,
    LoseLaterCommits,
    Delay,
    Hold,
    Lose,
    OneWay,
    Pause,
    SlowDisk,
    DelaySyncs,
    StallDisk,
    StallDisks,
    FailSync,
    Idle,
    Stop,
    Flip,
    Drill,
    Drain,
}

const FAULTS: &[Fault] = &[
    Fault::CrashAll,
    Fault::CrashOne,
    Fault::CrashOne,
    Fault::CrashOne,
    Fault::Cut,
    Fault::Isolate,
    Fault::Isolate,
    Fault::LoseCommits,
    Fault::LoseCommits,
    Fault::LoseLaterCommits,
    Fault::LoseLaterCommits,
    Fault::Delay,
    Fault::Hold,
    Fault::Hold,
    Fault::Lose,
    Fault::OneWay,
    Fault::Pause,
    Fault::SlowDisk,
    Fault::DelaySyncs,
    Fault::DelaySyncs,
    Fault::StallDisk,
    Fault::StallDisk,
    Fault::StallDisks,
    Fault::FailSync,
    Fault::FailSync,
    Fault::Idle,
    Fault::Stop,
    Fault::Flip,
    Fault::Flip,
    Fault::Drill,
    Fault::Drill,
];

impl Nemesis {
    /// Creates a nemesis. If `only_power` is set, the only fault is a simultaneous power loss on
    /// all nodes.
    #[must_use]
    pub fn new(
        cluster: &Arc<Cluster>,
        workload: &Arc<Workload>,
        random: Random,
        only_power: bool,
    ) -> Self {
        Self {
            cluster: Arc::clone(cluster),
            random,
            faults: 0,
            drills: 0,
            only_power,
            has_drained: false,
            workload: Arc::clone(workload),
            burst_clients: Vec::new(),
        }
    }

    /// Injects faults until the simulated time reaches `until`, then heals the cluster.
    ///
    /// # Panics
    ///
    /// If a client of a burst has panicked.
    pub async fn run(&mut self, until: Duration) {
        while threads::elapsed() < until {
            // A move or a repair takes about a second, and the next fault should interrupt it.
            let gap_ms_max = if self.cluster.has_databases {
                1200
            } else {
                3000
            };
            self.wait(300, gap_ms_max).await;
            let fault = match self.only_power {
                true => Fault::CrashAll,
                false if self.cluster.has_databases && self.random.chance(35) => {
                    // A drain outlasts the run, and must leave three nodes.
                    let drains =
                        !self.has_drained && self.cluster.size() > 3 && self.random.chance(60);
                    self.has_drained |= drains;
                    if drains { Fault::Drain } else { Fault::Drill }
                }
                false => self.random.pick(FAULTS),
            };
            // Prefer the leader, whose failure has the largest effect.
            let needs_leader = matches!(fault, Fault::LoseCommits | Fault::LoseLaterCommits);
            let node = match self.leader() {
                Some(leader) if needs_leader || self.random.chance(50) => leader,
                _ => self.random.below(self.cluster.size()),
            };
            self.faults += 1;
            self.cluster
                .events
                .record(&format!("fault {fault:?} of node {}", node + 1));
            self.inject(fault, node, until).await;
            self.reap_aborted();
            if self.random.chance(70) {
                self.heal();
            }
        }
        self.heal();
        for client in self.burst_clients.drain(..) {
            client.await.expect("a client panicked");
        }
    }

    fn leader(&self) -> Option<usize> {
        let leading = self.cluster.running().into_iter().filter_map(|node| {
            let status = self.cluster.status(node)?;
            (status.state == "Leader").then_some((status.term, node))
        });
        leading.max().map(|(_, node)| node)
    }

    async fn wait(&mut self, least_ms: u64, most_ms: u64) {
        let ms = least_ms + self.random.number_below(most_ms - least_ms);
        tokio::time::sleep(Duration::from_millis(ms)).await;
    }

    async fn inject(&mut self, fault: Fault, node: usize, until: Duration) {
        let network = self.cluster.network.clone();
        let other = (node + 1 + self.random.below(self.cluster.size() - 1)) % self.cluster.size();
        match fault {
            Fault::CrashAll => {
                let keep = if self.only_power {
                    Keep::Nothing
                } else {
                    self.random.pick(&Keep::ALL)
                };
                for node in self.cluster.running() {
                    self.crash(node, keep);
                }
                self.wait(1, 1000).await;
            }
            Fault::CrashOne => {
                let keep = self.random.pick(&Keep::ALL);
                self.crash(node, keep);
                // Some outages are long enough that the node needs a snapshot.
                let most = self.random.pick(&[300, 2000, 10_000]);
                self.wait(1, most).await;
            }
            Fault::Cut => {
                network.change(node, other, |link| link.is_cut = true);
                network.change(other, node, |link| link.is_cut = true);
                self.wait(200, 4000).await;
            }
            Fault::Isolate => {
                network.change_around(node, |link| link.is_cut = true);
                let most = self.random.pick(&[500, 3000, 10_000]);
                self.wait(200, most).await;
            }
            Fault::LoseCommits | Fault::LoseLaterCommits => self.lose_commits(fault, node).await,
            Fault::Delay => {
                let longest = self.random.pick(&[20_000, 100_000, 400_000]);
                network.change_around(node, |link| link.delay_micros = (1000, longest));
                self.wait(500, 5000).await;
            }
            Fault::Hold => {
                network.change_around(node, |link| link.is_held = true);
                self.wait(100, 2500).await;
            }
            Fault::Lose => {
                self.lose();
                self.wait(500, 5000).await;
            }
            Fault::OneWay => {
                network.change(node, other, |link| link.is_cut = true);
                self.wait(200, 4000).await;
            }
            Fault::Pause => {
                self.cluster.pause(node);
                self.wait(50, 3000).await;
                self.cluster.resume(node);
            }
            Fault::SlowDisk | Fault::StallDisk | Fault::StallDisks => {
                self.slow_disks(fault, node, until).await;
            }
            Fault::DelaySyncs => self.delay_syncs(node).await,
            Fault::FailSync => self.fail_sync(node).await,
            Fault::Flip => self.flip(self.victim(node)).await,
            Fault::Drill => self.drill(self.victim(node), until).await,
            Fault::Drain => self.drain(node, other).await,
            Fault::Idle => self.wait(500, 4000).await,
            Fault::Stop => {
                self.cluster.stop(node).await;
                self.wait(1, 2000).await;
            }
        }
    }

    /// Cuts the leader off during a burst, until the others have elected a new one. Unlike a crash,
    /// this makes the leader drop its pending commits and continue with the same connections.
    async fn lose_commits(&mut self, fault: Fault, leader: usize) {
        let cluster = Arc::clone(&self.cluster);
        let burst = transactions::start_burst(&cluster, leader, &self.workload, &mut self.random);
        self.burst_clients.extend(burst);
        tokio::time::sleep(draw_burst_phase(&mut self.random)).await;
        if matches!(fault, Fault::LoseLaterCommits) {
            // The first commits still arrive, but stay pending without their acknowledgements.
            for other in (0..cluster.size()).filter(|other| *other != leader) {
                cluster
                    .network
                    .change(other, leader, |link| link.is_cut = true);
            }
            tokio::time::sleep(draw_burst_phase(&mut self.random)).await;
        }
        cluster
            .network
            .change_around(leader, |link| link.is_cut = true);
        self.wait(1500, 3000).await;
    }

    /// Slows down or hangs the disk of a node, or those of a majority. Some stalls outlast the
    /// limit of the liveness checker.
    async fn slow_disks(&mut self, fault: Fault, first: usize, until: Duration) {
        use DiskSpeed::{Crawls, Fast, Hangs, Slow, SyncsHang, WritesHang};
        let size = self.cluster.size();
        let stall = self.random.pick(&[Crawls, Hangs, SyncsHang, WritesHang]);
        let length = self
            .random
            .pick(&[(500, 6000), (6000, 12_000), (19_000, 25_000)]);
        let (speed, count, (least_ms, most_ms)) = match fault {
            Fault::StallDisk => (stall, 1, length),
            Fault::StallDisks => (stall, size / 2 + 1, length),
            _ => (Slow, 1, (500, 5000)),
        };
        let nodes = (0..count).map(|step| (first + step) % size);
        for node in nodes.clone() {
            self.cluster.set_disk_speed(node, speed);
        }
        // A stall has little effect once the clients have stopped.
        let left = until.saturating_sub(threads::elapsed()) + Duration::from_secs(2);
        drop(tokio::time::timeout(left, self.wait(least_ms, most_ms)).await);
        for node in nodes {
            self.cluster.set_disk_speed(node, Fast);
        }
    }

    /// Delays the syncs of all nodes, and usually crashes `victim`. Unless another fault is still
    /// in effect, a write must then commit in time.
    async fn delay_syncs(&mut self, victim: usize) {
        let (cluster, nodes) = (Arc::clone(&self.cluster), 0..self.cluster.size());
        let is_only_fault = nodes.clone().all(|from| {
            cluster.reports_ok(from) && nodes.clone().all(|to| cluster.is_healthy(from, to))
        });
        let delays = draw_sync_delays(cluster.size(), &mut self.random);
        for node in nodes.clone() {
            cluster.set_disk_speed(node, DiskSpeed::Delayed(delays[node]));
        }
        self.wait(1, 8000).await;
        let killed = self.random.chance(75).then_some(victim);
        if killed.is_some() {
            let keep = self.random.pick(&Keep::ALL);
            self.crash(victim, keep);
        }
        let limit = commit_limit(&delays, killed);
        if !is_only_fault {
            self.wait(500, 8000).await;
        } else if tokio::time::timeout(limit, self.commit(limit))
            .await
            .is_err()
        {
            let what = format!("no commit within {limit:?} with sync delays {delays:?}");
            cluster.events.violation(&what);
        }
        nodes.for_each(|node| cluster.set_disk_speed(node, DiskSpeed::Fast));
    }

    /// Writes through the leader until that succeeds. The clients give up too early for slow disks.
    async fn commit(&mut self, timeout: Duration) {
        loop {
            let sql = format!("PRAGMA user_version = {}", self.random.below(1 << 30));
            let write = SqlRequest::new(request(&[&sql], RequestKind::Execute), timeout);
            if let Some(leader) = self.leader()
                && let Some(Ok(response)) = self.cluster.run(leader, None, write).await
                && response.raft_index.is_some()
            {
                return;
            }
            self.wait(50, 150).await;
        }
    }

    /// The node that may lose data. A flipped bit can stay unnoticed, so no second node may.
    fn victim(&self, node: usize) -> usize {
        let flipped = (0..self.cluster.size()).find(|it| self.cluster.was_flipped(*it));
        flipped.unwrap_or(node)
    }

    /// Flips a bit in the log of a running node, or in any file of one that is down.
    async fn flip(&mut self, node: usize) {
        self.heal();
        self.wait(1000, 2000).await;
        let cluster = Arc::clone(&self.cluster);
        let is_settled = (0..cluster.size()).all(|it| cluster.is_voter(it))
            && (!cluster.has_databases || cluster.check_settled().await.is_ok());
        match self.random.below(4) {
            _ if !is_settled => {}
            0 => {
                cluster.flip_log(node, &mut self.random);
                self.wait(1000, 8000).await;
                // After a crash, a corrupt last batch would look torn.
                cluster.stop(node).await;
            }
            1 => {
                cluster.stop(node).await;
                cluster.flip_log(node, &mut self.random);
            }
            2 => {
                cluster.stop(node).await;
                cluster.flip_file(node, &mut self.random, false);
            }
            _ => {
                self.crash(node, Keep::Process);
                cluster.flip_file(node, &mut self.random, true);
            }
        }
    }

    /// Destroys a node at the first healthy moment, which may come before earlier faults are healed.
    async fn drill(&mut self, node: usize, until: Duration) {
        let cluster = Arc::clone(&self.cluster);
        let mut due_index = None;
        if threads::elapsed() + drill::STALENESS_MAX < until && self.random.chance(30) {
            let statuses = (0..cluster.size()).filter_map(|node| cluster.status(node));
            due_index = statuses.map(|status| status.data_index).max();
            tokio::time::sleep(drill::STALENESS_MAX).await;
        }
        if due_index.is_none() || drill::ask(&cluster, &mut self.random).await.is_err() {
            self.heal();
            drill::wait_healthy(&cluster, &mut self.random).await;
        }
        // The consumer of the feed needs the node's log, and a crash costs the quorum as much.
        if cluster.has_databases {
            cluster.wipe(node);
        } else {
            self.crash(node, Keep::Nothing);
        }
        if let Some(index) = due_index {
            drill::check_archived(&cluster, index).await;
        }
        drill::check_writable(&cluster, &mut self.random).await;
        self.drills += 1;
    }

    /// Starts to move the replicas away from a node, which continues during the next faults.
    async fn drain(&self, node: usize, through: usize) {
        let (name, timeout) = (format!("node{}", node + 1), Duration::from_millis(200));
        let drain = move |host: wallaby_host::Host| async move {
            host.databases().admin().drain(&name, timeout).await
        };
        drop(tokio::time::timeout(timeout, self.cluster.on_host(through, drain)).await);
    }

    /// Fails one sync of a node's log. An error during recovery would end the node instead.
    async fn fail_sync(&mut self, node: usize) {
        let status = self.cluster.status(node);
        let is_open = status.is_some_and(|it| it.leader.is_some() && it.out_of_service.is_none());
        self.cluster.fail_next_sync(node, is_open);
        self.wait(200, 3000).await;
        self.cluster.fail_next_sync(node, false);
    }

    /// Drops and duplicates a share of the datagrams on all links.
    fn lose(&mut self) {
        let percent = self.random.pick(&[2, 10, 30]);
        for node in 0..self.cluster.size() {
            self.cluster.network.change_around(node, |link: &mut Link| {
                link.lost_percent = percent;
                link.doubled_percent = percent;
            });
        }
    }

    fn crash(&mut self, node: usize, keep: Keep) {
        if self.cluster.running().contains(&node) {
            let seed = self.random.bits();
            self.cluster.crash(node, keep, seed);
        }
    }

    /// Reports aborted nodes as violations and marks them as crashed.
    fn reap_aborted(&mut self) {
        for node in self.cluster.running() {
            if self.cluster.has_aborted(node) {
                self.cluster
                    .events
                    .violation(&format!("node {} has aborted", node + 1));
                self.cluster.crash(node, Keep::Process, 0);
            }
        }
    }

    /// Restores all links, resumes paused nodes and starts stopped nodes.
    fn heal(&mut self) {
        self.cluster.network.heal();
        for node in 0..self.cluster.size() {
            self.cluster.resume(node);
            if !self.cluster.running().contains(&node) {
                self.cluster.start(node);
            }
        }
        self.cluster.events.record("all faults healed");
    }
}
