//! The drill: the schedule of the torture test that checks what a healthy status promises.
//!
//! A round injects lasting faults, polls the status, and tests a promise at the first moment that
//! the status makes it, whether or not the faults have ended. The status gets 10 s to notice a
//! fault, and no time to notice a restart or a wipe. Conversely, the status must be healthy without
//! faults, and within 60 s after they end. A restore or a repair that is under way gets up to 120 s
//! more. Every violation is a panic, which keeps the logs.

mod application;
mod data_mistakes;
mod disasters;
mod faults;
mod init;
mod ledger;
mod load;
mod mistakes;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::process::Command;
use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant, UNIX_EPOCH};

use serde_json::Value;

use super::nemesis::name;
use crate::client::Client;
use crate::process::{self, Process};
use crate::seed::Random;

use application::Application;
use faults::Site;
use ledger::Ledger;
use load::Writers;

pub use application::HostFault;
pub use data_mistakes::DataMistake;
pub use disasters::Disaster;
pub use faults::LastingFault;
pub use init::Init;
pub use load::Load;
pub use mistakes::Mistake;

/// A way to test what the status promises.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Promise {
    /// A write and a read of every database succeed at the first attempt.
    Write,
    /// After a node is destroyed, every database accepts a write within 30 s and has lost nothing.
    DestroyNode,
    /// The same holds for a node that `status --stop` releases, even if the cluster is not healthy.
    StopNode,
    /// A backup of every database succeeds at the first attempt, and is complete.
    Backup,
    /// After all nodes are destroyed, `init --recover` restores everything but the last 10 s, even
    /// if the operator tries the other kinds of `init` first.
    Restore,
    /// The mounted application commits, and does so again within 30 s after its host is destroyed.
    DestroyHost,
}

/// A cluster with an archive, named databases and clients.
pub struct Drill {
    site: Site,
    writers: Writers,
    ledger: Arc<Ledger>,
    random: Random,
    populated_at: Instant,
    /// When the last faults ended, unless the status has been healthy since.
    recovering_since: Option<Instant>,
    /// The nodes that the last faults affected. Destroying another node is the harder test.
    weakened: Vec<usize>,
    last_health: Value,
    /// Whether a clone has written to the archive, and no timeline was selected since.
    has_clone: bool,
    counts: BTreeMap<String, usize>,
}

/// A promise that the status has just made.
struct Pledge {
    asked_at: Instant,
    /// A node that may be destroyed.
    victim: usize,
}

impl Drill {
    /// Starts a cluster. Faults that stall a disk or affect the store need `stalls`, which slows
    /// every file operation down. Returns `None` if this system cannot provide them.
    #[must_use]
    pub fn start(seed: u64, nodes: usize, databases: usize, stalls: bool) -> Option<Self> {
        Self::start_with(seed, nodes, databases, stalls, true)
    }

    /// Starts three nodes for [`Self::survive`], with or without an archive.
    #[must_use]
    pub fn start_for_disasters(seed: u64, databases: usize, has_archive: bool) -> Option<Self> {
        let mut drill = Self::start_with(seed, 3, databases, false, has_archive)?;
        // The manual asks for space for the copies that a recovery sets aside.
        drill.site.disks.double();
        Some(drill)
    }

    fn start_with(
        seed: u64,
        nodes: usize,
        databases: usize,
        stalls: bool,
        has_archive: bool,
    ) -> Option<Self> {
        println!("drill with {nodes} nodes and {databases} named databases; seed {seed}");
        let mut random = Random::new(seed);
        // From ten databases on, the full load uses more than may be open, also on five nodes.
        let open_max = (databases * 2 / 5).max(4);
        let site = Site::start(nodes, open_max, stalls, has_archive, random.bits())?;
        let addresses = site.cluster().addresses();
        let ledger = Arc::new(Ledger::create(&addresses[0], databases));
        Some(Self {
            site,
            writers: Writers::start(&ledger, &addresses, databases, &mut random),
            ledger,
            random,
            populated_at: Instant::now(),
            recovering_since: Some(Instant::now()),
            weakened: Vec::new(),
            last_health: Value::Null,
            has_clone: false,
            counts: BTreeMap::new(),
        })
    }

    /// Tests each kind of promise once, in random order and under random faults and loads.
    pub fn run_random_rounds(&mut self) {
        use Promise::{Backup, DestroyNode, Restore, StopNode, Write};
        let mut promises = vec![Write, DestroyNode, StopNode, Backup, Restore];
        // Polling draws a varying amount of numbers, which must not change the schedule of a seed.
        let mut random = self.random.fork();
        let next = self.random.fork();
        while !promises.is_empty() {
            let promise = promises.swap_remove(random.below(promises.len()));
            let nodes = self.site.cluster().size();
            let faults = LastingFault::draw(nodes, promise == Restore, &mut random);
            let load = random.pick(&[Load::Idle, Load::Light, Load::Light, Load::Spread]);
            let delay_ms_max = random.pick(&[1, 1, 1, 4000, 8000, 30_000]);
            let delay = Duration::from_millis(random.number_below(delay_ms_max));
            if random.chance(60) && self.recovering_since.is_some() {
                self.test_when_promised(promise);
            } else {
                self.set_load(load);
                self.run_round(&faults, delay..delay + Duration::from_secs(2), promise);
            }
        }
        self.random = next;
    }

    /// Adds a mounted application, which rules out [`Promise::Restore`]. Returns `None` if this
    /// system cannot provide its faults.
    #[must_use]
    pub fn with_application(mut self) -> Option<Self> {
        self.site.application = Some(Application::start(&self.site.cluster().addresses())?);
        Some(self)
    }

    /// Injects each fault of the application's hosts, alone or with one of the cluster.
    pub fn run_application_rounds(&mut self) {
        let mut random = self.random.fork();
        for fault in HostFault::ALL {
            let mut faults = LastingFault::draw(self.site.cluster().size(), false, &mut random);
            faults.insert(0, LastingFault::Host(fault));
            faults.truncate(1 + random.below(2));
            self.run_round(
                &faults,
                Duration::ZERO..Duration::from_secs(2),
                Promise::DestroyHost,
            );
            self.test_when_promised(random.pick(&[Promise::Write, Promise::DestroyNode]));
        }
    }

    /// Checks that the application commits without any repair of `fault`.
    pub fn assert_application_survives(&mut self, fault: HostFault) {
        self.wait_healthy();
        self.site.inject(LastingFault::Host(fault));
        sleep(STALENESS_MAX);
        assert_eq!(self.check_application(FAILOVER_MAX), [""; 0]);
        assert!(
            self.poll(Promise::Write, true).is_none(),
            "the fault is not reported"
        );
        self.end_faults();
    }

    fn check_application(&self, time: Duration) -> Vec<String> {
        let address = self.site.cluster().address(self.site.serving()[0]);
        self.site
            .application
            .iter()
            .flat_map(|it| it.check(address, time))
            .collect()
    }

    /// Waits until the cluster is healthy, and changes the load.
    pub fn set_load(&mut self, load: Load) {
        self.wait_healthy();
        note(&format!("load {load:?}"));
        self.writers.set(load);
        if load == Load::Idle {
            sleep(FALL_ASLEEP);
        }
    }

    /// Injects faults into the healthy cluster, and tests one promise. The status is polled during
    /// `watch`, which counts from when it must know of the faults, and again once they have ended.
    pub fn run_round(&mut self, faults: &[LastingFault], watch: Range<Duration>, promise: Promise) {
        self.wait_healthy();
        self.weakened = faults.iter().filter_map(|fault| fault.node()).collect();
        let mut known_at = None;
        for &fault in faults {
            note(&format!("injecting {fault:?}"));
            self.site.inject(fault);
            self.count(if matches!(fault, LastingFault::Operator(..)) {
                "mistakes"
            } else {
                "faults"
            });
            self.has_clone |= self.site.has_clone();
            if !matches!(fault, LastingFault::Restarted(_) | LastingFault::Wiped(_)) {
                known_at = Some(Instant::now() + STALENESS_MAX);
            }
        }
        self.writers.change_catalog();
        if let Some(known_at) = known_at {
            sleep((known_at + watch.start).saturating_duration_since(Instant::now()));
            while Instant::now() < known_at + watch.end {
                if let Some(pledge) = self.poll(promise, true) {
                    self.count("promises that were made during faults");
                    self.test(promise, &pledge);
                    return self.end_faults();
                }
            }
            note(&format!("not promised: {}", self.failing_checks()));
        }
        self.end_faults();
        self.test_when_promised(promise);
    }

    /// Tests a promise at the first moment that the status makes it.
    pub fn test_when_promised(&mut self, promise: Promise) {
        let pledge = self.wait_for(promise);
        self.test(promise, &pledge);
    }

    /// Checks that `wallaby status` keeps passing under a load without faults.
    pub fn assert_stays_healthy(&mut self, load: Load, time: Duration) {
        self.set_load(load);
        let (started, writes) = (Instant::now(), self.ledger.writes());
        while started.elapsed() < time {
            sleep(Duration::from_millis(300));
            let node = self.random.below(self.site.cluster().size());
            self.run_status(node, &[]);
            self.count("healthy statuses without faults");
        }
        assert!(load == Load::Idle || self.ledger.writes() > writes);
        self.writers.set(Load::Light);
    }

    /// Replaces a node as the runbook says, with no other gate than `wallaby status`.
    pub fn replace(&mut self, node: usize) {
        let other = (node + 1) % self.site.cluster().size();
        self.run_status(other, &["-stop", &name(node), "-wait"]);
        note(&format!("replacing {}", name(node)));
        self.site.inject(LastingFault::Wiped(node));
        self.run_status(other, &["-wait"]);
        self.count("replaced nodes");
    }

    /// Checks that the cluster ends healthy and complete, and prints the counts.
    pub fn finish(mut self) {
        self.wait_healthy();
        self.writers.set(Load::Idle);
        let checked = self
            .ledger
            .check(&self.site.cluster().addresses(), FAILOVER_MAX);
        assert_eq!(checked, [""; 0], "at the end of the drill");
        self.site.cluster().assert_healthy_logs();
        for node in 0..self.site.cluster().size() {
            let log = self.site.cluster().log_text(node);
            assert!(
                self.counts.contains_key("mistakes")
                    || !log.contains("a sleeping replica is corrupt"),
                "FALSE ALARM: no fault has corrupted {}",
                name(node)
            );
        }
        crate::count("Drill: acknowledged writes", self.ledger.writes());
    }

    fn run_status(&self, node: usize, flags: &[&str]) {
        let cluster = self.site.cluster();
        let file = cluster.log_file(node).with_file_name("status.txt");
        std::fs::write(&file, "").expect("failed to empty the output file");
        let mut command = Command::new(process::binary());
        command
            .args(["status", "-host", cluster.address(node)])
            .args(flags);
        let exit = Process::spawn(command, &file).wait(COMMAND_TIMEOUT);
        let output = std::fs::read_to_string(file).unwrap_or_default();
        assert!(exit.success(), "FALSE ALARM of status {flags:?}:\n{output}");
    }

    fn end_faults(&mut self) {
        self.site.end_faults();
        self.recovering_since = Some(Instant::now());
    }

    fn wait_healthy(&mut self) {
        self.wait_for(Promise::Write);
    }

    /// Polls a cluster without faults until it makes the promise, and follows its remedies.
    fn wait_for(&mut self, promise: Promise) -> Pledge {
        let began = self.recovering_since.unwrap_or_else(Instant::now);
        let mut since = began;
        let mut restarted = BTreeSet::new();
        let mut repair_steps = BTreeSet::new();
        loop {
            if let Some(pledge) = self.poll(promise, false) {
                if self.recovering_since.take().is_some() {
                    note(&format!("recovered after {:.1?}", began.elapsed()));
                }
                return pledge;
            }
            assert!(
                since.elapsed() < RECOVERY_MAX,
                "FALSE ALARM: {} after {RECOVERY_MAX:?} without a fault",
                self.failing_checks()
            );
            let problems = self.last_health["problems"].as_array().cloned();
            for problem in problems.unwrap_or_default() {
                // The duration of a restore depends on the machine, and a restart begins it again.
                // A repair takes a step whenever the list of incomplete databases changes.
                let is_working = problem["check"] == "auto_restore"
                    || (problem["check"] == "redundant"
                        && repair_steps.insert(problem["databases"].to_string()));
                if is_working && began.elapsed() < RESTORE_MAX {
                    since = Instant::now();
                }
                let remedy = problem["remedy"].as_str().unwrap_or_default();
                if self.has_clone && problem["databases"][0].is_null() {
                    self.has_clone = !mistakes::select_as_printed(self.site.cluster(), remedy);
                }
                let remedy = remedy.to_lowercase();
                let cluster = self.site.cluster();
                if remedy.contains("remove other files") {
                    mistakes::remove_quarantined(cluster);
                }
                if remedy.contains("delete") {
                    self.ledger
                        .delete_if_excused(cluster.address(0), &problem.to_string());
                }
                // An early restart would hide whether the node recovers by itself.
                if remedy.contains("restart")
                    && since.elapsed() > RECOVERY_MAX / 2
                    && let Some(node) =
                        (0..cluster.size()).find(|node| problem["node"] == name(*node))
                    && restarted.insert(node)
                {
                    note(&format!("following the remedy of {problem}"));
                    self.site.inject(LastingFault::Restarted(node));
                    self.count("restarts as a remedy");
                }
            }
        }
    }

    /// Asks a random node whether it makes the promise, and pauses if it does not.
    fn poll(&mut self, promise: Promise, has_faults: bool) -> Option<Pledge> {
        let cluster = self.site.cluster();
        let asked = self.random.pick(&self.site.serving());
        let asked_at = Instant::now();
        // An idle leader rarely looks at the archive, unless it is asked as `wallaby status` does.
        let path = if self.has_clone {
            "/status?probe&key=health"
        } else {
            "/status?key=health"
        };
        let health = Client::new(STALENESS_MAX).json(cluster.address(asked), path);
        self.last_health = health.unwrap_or_else(Value::from);
        let health = &self.last_health;
        let is_promised = |node: &usize| match promise {
            Promise::StopNode => health["stop"][name(*node)]["safe"] == true,
            // An earlier restore may lack the databases that the drill works with.
            Promise::Restore if asked_at < self.populated_at + LOSS_MAX => false,
            _ if has_faults => health["verdict"] == "yes" || health["verdict"] == "none",
            _ => health["status"] == "ok",
        };
        let promised = (0..cluster.size()).filter(is_promised);
        let (weakened, mut victims): (Vec<_>, Vec<_>) =
            promised.partition(|node| self.weakened.contains(node));
        if victims.is_empty() && has_faults {
            victims = weakened;
        }
        if victims.is_empty() {
            sleep(POLL_INTERVAL);
            return None;
        }
        let victim = self.random.pick(&victims);
        Some(Pledge { asked_at, victim })
    }

    fn test(&mut self, promise: Promise, pledge: &Pledge) {
        note(&format!("testing {promise:?}"));
        let addresses = self.site.cluster().addresses();
        let health = self.last_health.clone();
        let assert_kept = |violations: Vec<String>| {
            let violations = violations.join("\n");
            assert!(
                violations.is_empty(),
                "BROKEN PROMISE {promise:?}:\n{violations}\nafter {health}"
            );
        };
        match promise {
            Promise::Write => {
                assert_kept(self.ledger.check(&addresses, Duration::ZERO));
                assert_kept(self.check_application(STALENESS_MAX));
            }
            Promise::DestroyHost => {
                assert_kept(self.check_application(STALENESS_MAX));
                self.site
                    .application
                    .iter_mut()
                    .for_each(Application::destroy_holder);
                assert_kept(self.check_application(FAILOVER_MAX));
                self.end_faults();
            }
            Promise::Backup => assert_kept(self.ledger.check_backups(&addresses)),
            Promise::DestroyNode | Promise::StopNode => {
                self.site.destroy(&[pledge.victim]);
                note(&format!("destroyed {}", name(pledge.victim)));
                let serving = self.site.serving().into_iter();
                let addresses: Vec<_> = serving.map(|node| addresses[node].clone()).collect();
                assert_kept(self.ledger.check(&addresses, FAILOVER_MAX));
                assert_kept(self.check_application(FAILOVER_MAX));
                self.weakened = vec![pledge.victim];
                // The status has promised to survive the loss of one node's data, not of two.
                let without_volume = self.site.without_volume();
                if let Some(node) = without_volume.filter(|node| *node != pledge.victim) {
                    self.site.start_down();
                    self.run_status(node, &["-stop", &name(node), "-wait"]);
                }
                self.end_faults();
            }
            Promise::Restore => {
                self.site.destroy(&Vec::from_iter(0..addresses.len()));
                self.ledger
                    .excuse(pledge.asked_at - LOSS_MAX..Instant::now());
                self.end_faults();
                self.site.recover();
                self.wait_healthy();
                assert_kept(self.ledger.check(&addresses, Duration::ZERO));
            }
        }
        note("the promise was kept");
        self.count(&format!("kept promises, {promise:?}"));
    }

    fn failing_checks(&self) -> String {
        let problems = self.last_health["problems"]
            .as_array()
            .into_iter()
            .flatten();
        let checks: BTreeSet<_> = problems
            .filter_map(|problem| problem["check"].as_str())
            .collect();
        format!(
            "failing {checks:?}, pending {}",
            self.last_health["pending"]
        )
    }

    fn count(&mut self, what: &str) {
        *self.counts.entry(what.to_owned()).or_default() += 1;
    }
}

impl Drop for Drill {
    fn drop(&mut self) {
        for (what, count) in &self.counts {
            crate::count(&format!("Drill: {what}"), count);
        }
        if std::thread::panicking() {
            note(&format!("the last health: {}", self.last_health));
            let file = self
                .site
                .cluster()
                .log_file(0)
                .with_file_name("health.json");
            drop(std::fs::write(file, format!("{:#}", self.last_health)));
        }
    }
}

/// Prints an event with the time of day in UTC, which the nodes' logs also use.
fn note(event: &str) {
    let now = UNIX_EPOCH.elapsed().unwrap_or_default();
    let minutes = now.as_secs() / 60;
    let seconds = now.as_secs_f64() % 60.0;
    println!(
        "{:02}:{:02}:{seconds:06.3} {event}",
        minutes / 60 % 24,
        minutes % 60
    );
}

/// How long the status may overlook a fault. This limit and the next three are the manual's.
const STALENESS_MAX: Duration = Duration::from_secs(10);
const LOSS_MAX: Duration = Duration::from_secs(10);
const FAILOVER_MAX: Duration = Duration::from_secs(30);
const RESTORE_MAX: Duration = Duration::from_secs(120);
const RECOVERY_MAX: Duration = Duration::from_secs(60);

const POLL_INTERVAL: Duration = Duration::from_millis(40);
/// Long enough for idle databases to be archived and closed.
const FALL_ASLEEP: Duration = Duration::from_secs(4);
/// `status --wait` lasts until a replaced node has all its replicas.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(600);
