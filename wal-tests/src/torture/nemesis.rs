//! The nemesis, which injects and heals the faults of the torture test.
//!
//! A node is unavailable ("out") while it is down, paused, partitioned or recovering. It has
//! recovered once it reports that it is caught up and a voter. The schedule limits how many nodes
//! may be out at once. Faults that destroy data are injected only while all nodes are up and all
//! links are open, so that the data still exists on other nodes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use serde_json::json;

use super::Plan;
use super::clients::Clients;
use super::disks::{self, Disks};
use super::fault::Fault;
use super::mounts::Mounts;
use super::transactions::TransactionClients;
use crate::checker::liveness::{Liveness, Observation, commit_limit, draw_sync_delays};
use crate::client::{Client, Outcome};
use crate::cluster::ProcessCluster;
use crate::databases;
use crate::links::Rule;
use crate::network::{LinkConditions, Network};
use crate::seed::Random;
use crate::stalling_disk::{Calls, Stall};
use crate::transactions::draw_burst_phase;

/// A record of the injected faults.
#[derive(Clone, Debug, Default)]
pub struct InjectedFaults {
    /// The number of injected faults by kind.
    pub events: BTreeMap<Fault, usize>,
    /// Descriptions of the processes that exited unexpectedly.
    pub unexpected_ends: Vec<String>,
    /// What the liveness checker has found.
    pub liveness_violations: Vec<String>,
    /// Periods in which no write succeeded for 15 s, so that the health reports were checked.
    pub outages: u64,
}

impl InjectedFaults {
    /// The total number of injected faults.
    #[must_use]
    pub fn total(&self) -> usize {
        self.events.values().sum()
    }
}

/// The nemesis and the resources that it manipulates.
pub(super) struct Nemesis<'a> {
    plan: &'a Plan,
    cluster: ProcessCluster,
    network: Network,
    disks: Disks,
    starts: Arc<Vec<AtomicU32>>,
    clients: &'a Clients,
    transactions: &'a TransactionClients,
    random: Random,
    /// A client with a short timeout. A node that does not respond in time counts as unavailable.
    client: Client,
    states: Vec<State>,
    /// Whether each node's disk was full since the node was last ready. Such a node may still exit.
    was_full: Vec<bool>,
    links: Vec<LinkFault>,
    injected: InjectedFaults,
    /// Whether the nodes have disks that can be stalled.
    pub(super) can_stall: bool,
    /// The mounts, if the schedule has them.
    pub(super) mounts: Option<&'a mut Mounts>,
    liveness: Liveness,
    began: Instant,
}

/// The state of a node.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum State {
    /// Running and believed to be healthy.
    Up,
    /// Started or resumed, but not ready yet.
    Starting,
    /// Stopped until the given time.
    Down(Instant),
    /// Paused until the given time.
    Paused(Instant),
    /// The disk is full until the given time, and the node may exit.
    Full(Instant),
    /// The disk hangs or is slow until the given time.
    Stalled(Instant),
}

/// An active network fault.
struct LinkFault {
    fault: Fault,
    until: Instant,
    /// The source, destination and conditions of each affected link.
    link_conditions: Vec<(usize, usize, LinkConditions)>,
    /// The nodes that the fault makes unavailable.
    out: Vec<usize>,
}

impl<'a> Nemesis<'a> {
    pub(super) fn new(
        plan: &'a Plan,
        cluster: ProcessCluster,
        network: Network,
        disks: Disks,
        (clients, transactions): (&'a Clients, &'a TransactionClients),
        random: Random,
    ) -> Self {
        Self {
            plan,
            states: vec![State::Up; cluster.size()],
            was_full: vec![false; cluster.size()],
            cluster,
            network,
            disks,
            starts: clients.starts(),
            clients,
            transactions,
            random,
            client: Client::new(Duration::from_secs(2)),
            links: Vec::new(),
            injected: InjectedFaults::default(),
            can_stall: false,
            mounts: None,
            liveness: Liveness::default(),
            began: Instant::now(),
        }
    }

    /// Injects faults until the planned time has elapsed and the minimum number is reached.
    pub(super) fn run(&mut self) {
        let begin = Instant::now();
        // On a busy machine, faults take much longer to inject. The limit only ends a stuck run.
        let timeout = self.plan.time * 4 + Duration::from_secs(240);
        let mut next = begin;
        let mut last_report = begin;
        loop {
            let now = Instant::now();
            let spent = now - begin;
            let enough = self.injected.total() >= self.plan.events_min;
            if spent >= timeout || (spent >= self.plan.time && enough) {
                return;
            }
            self.end_faults(now);
            self.poll_nodes();
            if now >= next {
                // Many faults are not applicable in the current state, so try several.
                if let Some((fault, node)) = (0..20).find_map(|_| self.choose()) {
                    if fault.loses_data() && self.plan.schedule.has_databases() {
                        // Each database needs all its replicas before it loses one.
                        self.heal();
                        databases::wait_settled(&mut self.cluster);
                    }
                    self.inject(fault, node);
                }
                next = Instant::now() + self.plan.schedule.gap(&mut self.random);
            }
            if last_report.elapsed() > Duration::from_secs(60) {
                last_report = Instant::now();
                println!(
                    "after {:.0} s: {} faults, {} requests acknowledged",
                    spent.as_secs_f64(),
                    self.injected.total(),
                    self.clients.acknowledged()
                );
            }
            std::thread::sleep(TICK);
        }
    }

    /// Lets the active faults expire, and injects no others until `is_done` returns `true`.
    ///
    /// # Panics
    ///
    /// If that takes too long.
    pub(super) fn rest_until(&mut self, is_done: impl Fn() -> bool) {
        let deadline = Instant::now() + TIMEOUT;
        while !is_done() {
            assert!(Instant::now() < deadline, "no progress: {:?}", self.states);
            self.end_faults(Instant::now());
            self.poll_nodes();
            std::thread::sleep(TICK);
        }
    }

    /// Heals all faults and waits until all nodes have recovered. The returned disks must outlive
    /// the cluster's processes.
    ///
    /// # Panics
    ///
    /// If the cluster does not recover in time.
    pub(super) fn finish(mut self) -> (Disks, Network, InjectedFaults, ProcessCluster) {
        self.heal();
        (self.disks, self.network, self.injected, self.cluster)
    }

    fn heal(&mut self) {
        let deadline = Instant::now() + TIMEOUT;
        let end = Instant::now() + Duration::from_secs(3600);
        self.end_faults(end);
        while self.out() > 0 {
            assert!(
                Instant::now() < deadline,
                "the cluster did not recover: {:?}",
                self.states
            );
            self.poll_nodes();
            self.end_faults(end);
            std::thread::sleep(TICK);
        }
    }

    /// Picks a random fault and target node. Returns `None` if the fault is not applicable now.
    fn choose(&mut self) -> Option<(Fault, usize)> {
        let faults = self.plan.schedule.faults();
        if faults.is_empty() {
            return None;
        }
        let due = self.due_loss_of_commits();
        let fault = due.unwrap_or_else(|| self.random.pick(faults));
        let nodes = self.states.len();
        let node = if fault.targets_leader() {
            self.cluster.leader()?
        } else {
            self.random.below(nodes)
        };
        if fault.loses_data() && self.plan.schedule.has_databases() {
            // Replicas would rarely move if this waited for a moment without faults.
            return self.random.chance(25).then_some((fault, node));
        }
        let out = self.out();
        let is_up = self.states[node] == State::Up && !self.is_cut_off(node);
        let limit = self.plan.schedule.out_max(nodes);
        let possible = (!fault.needs_switch() || self.network.switched().is_some())
            && (fault != Fault::DiskFull || self.disks.exist())
            && (!fault.stalls_disk() || self.can_stall)
            && (!fault.affects_all() || out == 0)
            && (!fault.loses_data() || (out == 0 && self.links.is_empty()))
            && (!fault.makes_unavailable() || fault.affects_all() || (is_up && out < limit))
            && (fault.makes_unavailable() || self.states[node] == State::Up);
        possible.then_some((fault, node))
    }

    /// A fault that loses commits, if it has been too rare and all nodes are available. Left to
    /// chance, it would occur only a few times in hundreds of faults.
    fn due_loss_of_commits(&self) -> Option<Fault> {
        let due = self.injected.total() / FAULTS_PER_LOSS;
        let is_rare = |fault: &Fault| self.injected.events.get(fault).unwrap_or(&0) < &due;
        let mut faults = self.plan.schedule.faults().iter().copied();
        faults.find(|fault| fault.loses_commits() && is_rare(fault) && self.out() == 0)
    }

    /// The number of unavailable nodes.
    fn out(&self) -> usize {
        let out = |&node: &usize| self.states[node] != State::Up || self.is_cut_off(node);
        (0..self.states.len()).filter(out).count()
    }

    fn is_cut_off(&self, node: usize) -> bool {
        self.links.iter().any(|fault| fault.out.contains(&node))
    }

    fn inject(&mut self, fault: Fault, node: usize) {
        let until = Instant::now() + self.plan.schedule.length(&mut self.random);
        if fault.is_link_fault() {
            self.inject_link_fault(fault, node, until);
            return self.count(fault);
        }
        let done = match fault {
            Fault::Kill | Fault::KillLeader => {
                self.kill(node, until);
                true
            }
            Fault::KillAll => {
                for node in 0..self.states.len() {
                    self.kill(node, Instant::now());
                }
                true
            }
            Fault::Stop => self.stop(node, until),
            Fault::StopAll => {
                // Signal all nodes at once. Otherwise the last node waits a long time for a
                // leadership transfer.
                for node in 0..self.states.len() {
                    self.next_incarnation(node);
                    self.cluster.terminate(node);
                }
                for node in 0..self.states.len() {
                    self.cluster.wait_end(node);
                    self.states[node] = State::Down(until);
                }
                true
            }
            Fault::Pause | Fault::PauseLeader => {
                self.cluster.pause(node);
                self.states[node] = State::Paused(until);
                true
            }
            Fault::DiskFull => {
                self.disks.fill(node);
                self.states[node] = State::Full(until);
                self.was_full[node] = true;
                true
            }
            Fault::Wipe => {
                self.kill(node, until);
                self.wipe(node);
                true
            }
            Fault::FlipDatabase => {
                let dir = self.cluster.data_dir(node);
                matches!(disks::flip_database(dir, &mut self.random), Ok(Some(_)))
            }
            Fault::FlipLog => {
                let stopped = self.stop(node, until);
                let dir = self.cluster.data_dir(node);
                stopped && matches!(disks::flip_log(dir, &mut self.random), Ok(Some(_)))
            }
            Fault::FlipFile => self.flip_file(node, until),
            Fault::MemoryPressure => self.exhaust_memory(node),
            Fault::Transfer => self.transfer(node),
            Fault::Replace => self.replace(node, until),
            Fault::Snapshot => {
                let address = self.cluster.address(node);
                self.client.post(address, "/snapshot", "", b"").is_ok()
            }
            Fault::SlowFailover => self.links.is_empty() && self.fail_over_slowly(),
            _ if fault.loses_commits() => self.lose_commits(fault, node),
            _ if fault.stalls_disk() => self.stall(fault, node),
            _ => self.inject_mount_fault(fault, until),
        };
        if done {
            self.count(fault);
        }
    }

    /// Cuts the leader off during a burst, for long enough that the others elect a new one.
    fn lose_commits(&mut self, fault: Fault, leader: usize) -> bool {
        let until = Instant::now() + ELECTION_TIME;
        self.transactions
            .start_burst(self.cluster.address(leader), &mut self.random);
        std::thread::sleep(draw_burst_phase(&mut self.random));
        if fault == Fault::LoseLaterCommits {
            self.inject_link_fault(Fault::Deaf, leader, until);
            std::thread::sleep(draw_burst_phase(&mut self.random));
        }
        self.inject_link_fault(Fault::Isolate, leader, until);
        true
    }

    fn inject_mount_fault(&mut self, fault: Fault, until: Instant) -> bool {
        let mounts = self.mounts.as_mut();
        mounts.is_some_and(|mounts| mounts.inject(fault, until, &self.network))
    }

    fn stall(&mut self, fault: Fault, node: usize) -> bool {
        use Calls::{All, Metadata, Reads, Syncs, Writes};
        let until = Instant::now() + self.plan.schedule.stall_length(&mut self.random);
        let delay = draw_sync_delays(1, &mut self.random)[0];
        let (calls, delay, nodes) = match fault {
            Fault::DiskSlow => (Syncs, Some(delay), node..node + 1),
            Fault::DiskHungAll => (self.random.pick(&[All, Syncs]), None, 0..self.states.len()),
            _ => (
                self.random.pick(&[All, Metadata, Reads, Syncs, Writes]),
                None,
                node..node + 1,
            ),
        };
        for node in nodes {
            let path = self.cluster.data_dir(node).to_owned();
            self.cluster
                .disk(node)
                .set(Some(Stall { calls, path, delay }));
            self.states[node] = State::Stalled(until);
        }
        true
    }

    /// Checks the next commit itself, because the clients give up too early for slow disks.
    fn fail_over_slowly(&mut self) -> bool {
        let Some(killed) = self.cluster.leader() else {
            return false;
        };
        let delays = draw_sync_delays(self.states.len(), &mut self.random);
        for (node, delay) in delays.iter().enumerate() {
            let (calls, path) = (Calls::Syncs, self.cluster.data_dir(node).to_owned());
            let delay = Some(*delay);
            self.cluster
                .disk(node)
                .set(Some(Stall { calls, path, delay }));
            self.states[node] = State::Stalled(Instant::now());
        }
        std::thread::sleep(self.plan.schedule.length(&mut self.random));
        self.kill(killed, Instant::now());
        self.cluster.disk(killed).set(None);
        // The 14 syncs of a checkpoint can take most of the usual limit, and the loads and
        // transactions that have waited meanwhile run before this write.
        let limit = commit_limit(&delays, Some(killed)) * 3 / 2;
        let started = Instant::now();
        let (client, mut has_committed) = (Client::new(limit), false);
        let address = self.cluster.address((killed + 1) % delays.len());
        while !has_committed && started.elapsed() < limit {
            std::thread::sleep(TICK);
            let sql = format!("PRAGMA user_version = {}", self.began.elapsed().as_millis());
            let outcome = client.execute_sql(address, &sql);
            has_committed = matches!(outcome, Outcome::Completed(it) if it.error().is_none());
        }
        if started.elapsed() >= limit {
            let what = format!("no commit within {limit:?} with sync delays {delays:?}");
            self.injected.liveness_violations.push(what);
        }
        // The checker must see that the nodes were not healthy.
        self.check_liveness();
        true
    }

    /// Returns whether the node ran out of memory. Each query alone fits its limit.
    fn exhaust_memory(&self, node: usize) -> bool {
        let sql = "WITH RECURSIVE s(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM s WHERE n < 500000) \
                   SELECT length(max(iif(n = 1, randomblob(10000000), NULL))) FROM s";
        let (client, address) = (&self.client, self.cluster.address(node));
        std::thread::scope(|scope| {
            let queries = [(); 8].map(|()| scope.spawn(|| client.query(address, "none", sql)));
            let results = queries.map(|it| it.join().expect("a query panicked"));
            let mut errors = results.into_iter().filter_map(Result::err);
            errors.any(|error| error.contains("out of memory"))
        })
    }

    fn check_liveness(&mut self) {
        let nodes = self.states.len();
        let is_healthy = |from: usize, to: usize| {
            let mut links = self.links.iter().flat_map(|fault| &fault.link_conditions);
            // The clients are endpoint `nodes`. A node that they cannot reach is of no use to them.
            let link = (from, if from == to { nodes } else { to });
            matches!(self.states[from], State::Up | State::Starting)
                && !links.any(|(from, to, _)| (*from, *to) == link)
        };
        let reports_ok = |node: usize| {
            let (address, path) = (self.cluster.address(node), "/status?key=health.status");
            self.cluster.serving(node) && self.client.json(address, path).is_ok_and(|it| it == "ok")
        };
        let violation = self.liveness.observe(&Observation {
            now: self.began.elapsed(),
            nodes,
            writes: self.clients.writes(),
            is_healthy: &is_healthy,
            reports_ok: &reports_ok,
        });
        let violation = violation.map(|what| format!("{what}; {:?}", self.states));
        self.injected.liveness_violations.extend(violation);
        self.injected.outages = self.liveness.outages;
    }

    fn count(&mut self, fault: Fault) {
        *self.injected.events.entry(fault).or_default() += 1;
    }

    /// Increments the node's incarnation counter, which separates its reads across a restart.
    fn next_incarnation(&self, node: usize) {
        self.starts[node].fetch_add(1, Ordering::SeqCst);
    }

    fn kill(&mut self, node: usize, until: Instant) {
        self.next_incarnation(node);
        self.cluster.kill(node);
        self.states[node] = State::Down(until);
    }

    /// Stops a node gracefully. Returns `false` if it had already exited.
    fn stop(&mut self, node: usize, until: Instant) -> bool {
        if self.cluster.has_ended(node) {
            return false;
        }
        self.next_incarnation(node);
        self.cluster.stop(node);
        self.states[node] = State::Down(until);
        true
    }

    fn flip_file(&mut self, node: usize, until: Instant) -> bool {
        // Only a crash leaves a WAL.
        let crashes = self.random.chance(50) || !self.stop(node, until);
        if crashes {
            self.kill(node, until);
        }
        let dir = self.cluster.data_dir(node);
        if crate::corruption::flip_any(&mut self.random, dir, crashes) == dir.join("identity") {
            // A node that does not know its cluster asks the operator for an empty directory.
            self.cluster.start_node(node);
            assert!(!self.cluster.wait_end(node).success());
            self.wipe(node);
        }
        true
    }

    fn wipe(&self, node: usize) {
        disks::wipe(self.cluster.data_dir(node)).expect("failed to wipe the data directory");
    }

    fn transfer(&self, node: usize) -> bool {
        let body = json!({ "id": name(node) }).to_string();
        let address = self.cluster.address(node);
        let response = self
            .client
            .post(address, "/leader", "application/json", body.as_bytes());
        response.is_ok_and(|response| response.status == 200)
    }

    /// Removes a node from the cluster and schedules its restart with an empty data directory.
    fn replace(&mut self, node: usize, until: Instant) -> bool {
        let other = (node + 1) % self.states.len();
        let address = self.cluster.address(other).to_owned();
        let remove = |client: &Client| match client.remove(&address, &name(node)) {
            Ok(response) if response.status == 200 => Ok(()),
            other => Err(format!("{other:?}")),
        };
        if self.plan.schedule.has_databases() {
            // The removal waits until the node's replicas have moved.
            let client = databases::client();
            self.cluster.wait("a removal", |_| remove(&client));
        } else if remove(&self.client).is_err() {
            return false;
        }
        self.next_incarnation(node);
        self.cluster.kill(node);
        self.states[node] = State::Down(until);
        self.wipe(node);
        true
    }

    fn inject_link_fault(&mut self, fault: Fault, node: usize, until: Instant) {
        let nodes = self.states.len();
        let others: Vec<usize> = (0..nodes).filter(|&other| other != node).collect();
        let other = others[self.random.below(others.len())];
        let both = |one: usize, another: usize, conditions: LinkConditions| {
            [(one, another, conditions), (another, one, conditions)]
        };
        let around = |conditions: LinkConditions| -> Vec<_> {
            others
                .iter()
                .flat_map(|&other| both(node, other, conditions))
                .collect()
        };
        let conditions = fault_conditions(fault, &mut self.random);
        let mut out = Vec::new();
        let link_conditions = match fault {
            Fault::Isolate | Fault::IsolateLeader | Fault::Flap => {
                out.push(node);
                around(LinkConditions::CUT)
            }
            Fault::Halves => {
                // The side that contains `node` has a random size, up to the limit of unavailable
                // nodes.
                let free = self.plan.schedule.out_max(nodes).saturating_sub(self.out());
                let size = (1 + self.random.below(free.max(1))).min(nodes - 1);
                out = (0..size).map(|step| (node + step) % nodes).collect();
                let is_out = |node: usize| out.contains(&node);
                let pairs = (0..nodes).flat_map(|one| (0..nodes).map(move |other| (one, other)));
                let apart = pairs.filter(|&(one, other)| is_out(one) != is_out(other));
                apart
                    .map(|(one, other)| (one, other, LinkConditions::CUT))
                    .collect()
            }
            Fault::Bridge => both(node, other, LinkConditions::CUT).to_vec(),
            Fault::Deaf => {
                out.push(node);
                others
                    .iter()
                    .map(|&other| (other, node, LinkConditions::CUT))
                    .collect()
            }
            Fault::Mute => {
                out.push(node);
                others
                    .iter()
                    .map(|&other| (node, other, LinkConditions::CUT))
                    .collect()
            }
            Fault::Narrow | Fault::Slow => around(conditions),
            Fault::ClientsCut => both(node, nodes, conditions).to_vec(),
            Fault::ClientsLossy => (0..nodes)
                .flat_map(|one| both(one, nodes, conditions))
                .collect(),
            _ => {
                let pairs = (0..nodes).flat_map(|one| (0..nodes).map(move |other| (one, other)));
                let pairs = pairs.filter(|(one, other)| one != other);
                pairs.map(|(one, other)| (one, other, conditions)).collect()
            }
        };
        self.links.push(LinkFault {
            fault,
            until,
            link_conditions,
            out,
        });
        self.set_links(Instant::now());
    }

    /// Applies the combined conditions of all active network faults to every link.
    fn set_links(&self, now: Instant) {
        let nodes = self.states.len();
        let mut link_conditions: BTreeMap<(usize, usize), LinkConditions> = BTreeMap::new();
        for fault in &self.links {
            let left = fault.until.saturating_duration_since(now).as_millis();
            let is_open = fault.fault == Fault::Flap && (left / FLAP_MILLIS).is_multiple_of(2);
            for &(from, to, conditions) in &fault.link_conditions {
                let conditions = if is_open {
                    LinkConditions::OPEN
                } else {
                    conditions
                };
                let known = link_conditions.entry((from, to)).or_default();
                *known = known.and(conditions);
            }
        }
        let conditions = |from, to| {
            link_conditions
                .get(&(from, to))
                .copied()
                .unwrap_or_default()
        };
        for from in 0..=nodes {
            for to in (0..=nodes).filter(|&to| to != from) {
                match &self.network {
                    Network::Switched(switched) => {
                        let port = |it| if it == nodes { switched.clients() } else { it };
                        switched.set(port(from), port(to), conditions(from, to));
                    }
                    Network::Proxies(links) if from < nodes && to < nodes => {
                        let cut = conditions(from, to).cut;
                        links.set(from, to, if cut { Rule::Cut } else { Rule::Open });
                    }
                    Network::Proxies(_) => {}
                }
            }
        }
    }

    /// Heals the faults that have expired.
    fn end_faults(&mut self, now: Instant) {
        if let Some(mounts) = &mut self.mounts {
            mounts.end_faults(now, &self.network);
        }
        let flaps = self.links.iter().any(|fault| fault.fault == Fault::Flap);
        let before = self.links.len();
        self.links.retain(|fault| fault.until > now);
        if flaps || self.links.len() < before {
            self.set_links(now);
        }
        for node in 0..self.states.len() {
            match self.states[node] {
                State::Down(until) if until <= now => {
                    self.next_incarnation(node);
                    self.cluster.start_node(node);
                    self.states[node] = State::Starting;
                }
                State::Paused(until) if until <= now => {
                    self.cluster.resume(node);
                    self.states[node] = State::Starting;
                }
                State::Stalled(until) if until <= now => {
                    self.cluster.disk(node).set(None);
                    self.states[node] = State::Starting;
                }
                State::Full(until) if until <= now => {
                    self.disks.enlarge(node);
                    if self.cluster.has_ended(node) {
                        self.cluster.wait_end(node);
                        self.next_incarnation(node);
                        self.cluster.start_node(node);
                    }
                    self.states[node] = State::Starting;
                }
                _ => {}
            }
        }
    }

    /// Checks liveness, detects nodes that have recovered, and restarts nodes that exited on their
    /// own.
    fn poll_nodes(&mut self) {
        self.check_liveness();
        for node in 0..self.states.len() {
            let state = self.states[node];
            let ends_by_itself = matches!(state, State::Up | State::Starting);
            if ends_by_itself && self.cluster.has_ended(node) {
                let status = self.cluster.wait_end(node);
                let log = self.cluster.log_text(node);
                let last = log.lines().last().unwrap_or_default();
                let what = format!("{} while {state:?}: {status}: {last}", name(node));
                if !self.was_full[node] {
                    println!("{what}");
                    self.injected.unexpected_ends.push(what);
                }
                self.next_incarnation(node);
                self.cluster.start_node(node);
                self.states[node] = State::Starting;
            }
            if state == State::Starting && !self.is_cut_off(node) && self.is_ready(node) {
                self.states[node] = State::Up;
                self.was_full[node] = false;
            }
        }
    }

    /// Returns whether a node is caught up and a voter.
    fn is_ready(&self, node: usize) -> bool {
        let address = self.cluster.address(node);
        let ready = self.client.get(address, "/readyz?sync&timeout=500ms");
        if !ready.is_ok_and(|ready| ready.status == 200) {
            return false;
        }
        let status = self.client.json(address, "/status?key=store.raft.voter");
        status.is_ok_and(|voter| voter == true)
    }
}

/// Chooses the link conditions for a network fault.
fn fault_conditions(fault: Fault, random: &mut Random) -> LinkConditions {
    let millis = |most: usize, random: &mut Random| {
        Duration::from_millis(1 + u64::try_from(random.below(most)).unwrap_or(0))
    };
    let percent =
        |most: usize, random: &mut Random| u8::try_from(1 + random.below(most)).unwrap_or(1);
    let open = LinkConditions::OPEN;
    match fault {
        Fault::Slow => LinkConditions {
            delay: millis(150, random),
            jitter: millis(100, random),
            ..open
        },
        Fault::Lossy | Fault::ClientsLossy => LinkConditions {
            loss: percent(30, random),
            ..open
        },
        Fault::Duplicate => LinkConditions {
            duplicate: percent(50, random),
            ..open
        },
        Fault::Reorder => LinkConditions {
            reorder: percent(40, random),
            jitter: millis(20, random),
            ..open
        },
        Fault::Corrupt => LinkConditions {
            corrupt: percent(30, random),
            ..open
        },
        Fault::Narrow => LinkConditions {
            bytes_per_second: Some(50_000 + u32::try_from(random.below(500_000)).unwrap_or(0)),
            ..open
        },
        _ => LinkConditions::CUT,
    }
}

pub(super) fn name(node: usize) -> String {
    format!("node{}", node + 1)
}

/// The interval of the nemesis loop.
const TICK: Duration = Duration::from_millis(20);

/// How long a flapping link stays in each state.
const FLAP_MILLIS: u128 = 120;

/// Each fault that loses commits occurs about once in this many faults, or more often.
const FAULTS_PER_LOSS: usize = 25;

/// The time in which a majority usually replaces a leader that it cannot reach.
const ELECTION_TIME: Duration = Duration::from_secs(2);

/// The time allowed for the cluster to recover at the end.
const TIMEOUT: Duration = Duration::from_secs(120);
