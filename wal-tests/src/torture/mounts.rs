//! The mounts of the torture test, and the faults of those mounts and their programs.

mod ledger;
mod writers;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use super::Plan;
use super::fault::Fault;
use crate::client::Snapshot;
use crate::cluster::ProcessCluster;
use crate::mount::{Mount, wait};
use crate::network::{LinkConditions, Network};
use crate::process::Signal;
use crate::seed::Random;

use ledger::Ledger;
use writers::{Writer, Writers};

pub use ledger::MountVerdict;
pub use writers::MountProgram;

/// The number of mounts, of which all but the first are in place. Their ports on the switch follow
/// those of the nodes.
pub(super) const COUNT: usize = 3;

/// The running mounts, on each of which every program of the plan writes.
pub(super) struct Mounts {
    writers: Writers,
    mounts: Vec<Mount>,
    ledger: Arc<Ledger>,
    nodes: usize,
    /// Each active fault, the index of its mount or writer, and its end.
    faults: Vec<(Fault, usize, Instant)>,
    random: Random,
}

impl Mounts {
    pub(super) fn start(
        plan: &Plan,
        cluster: &ProcessCluster,
        network: &Network,
        mut random: Random,
    ) -> Self {
        let ledger = Arc::new(Ledger::create(cluster));
        let mut writers = Writers::new(Arc::clone(&ledger));
        let mut mounts = Vec::new();
        for index in 0..COUNT {
            let mut mount = Mount::prepare_directory(&cluster.addresses(), &[]);
            if index > 0 {
                mount = mount.in_place();
            }
            if let Some(switched) = network.switched() {
                let namespace = switched.namespace(plan.nodes + index);
                let enter = ["nsenter".into(), format!("--net=/run/netns/{namespace}")];
                mount.command_line.splice(0..0, enter);
            }
            mount.spawn();
            mount.wait_ready();
            for program in &plan.mount_programs {
                writers.add_program(program, index, &mount, random.fork());
            }
            mounts.push(mount);
        }
        writers.add_http_client(cluster.addresses(), random.fork());
        Self {
            writers,
            mounts,
            ledger,
            nodes: plan.nodes,
            faults: Vec::new(),
            random,
        }
    }

    /// Injects a fault of a mount or a program. Returns `false` if it has no possible target.
    pub(super) fn inject(&mut self, fault: Fault, until: Instant, network: &Network) -> bool {
        let Some(target) = self.choose(fault) else {
            return false;
        };
        self.faults.push((fault, target, until));
        match (fault, network.switched()) {
            (Fault::KillProgram, _) => return self.writers.all[target].signal(Signal::KILL),
            (Fault::PauseProgram, _) => return self.writers.all[target].signal(Signal::STOP),
            (Fault::PauseMount, _) => self.mounts[target].pause(),
            (Fault::KillMount, _) => {
                self.next_incarnation(target);
                self.mounts[target].kill();
            }
            (Fault::IsolateMount, Some(_)) => {
                let [cut, open] = [LinkConditions::CUT, LinkConditions::OPEN];
                let directions = self.random.pick(&[[cut, cut], [cut, open], [open, cut]]);
                self.set_links(target, directions, network);
            }
            _ => return false,
        }
        true
    }

    /// Picks a target without a fault, and prefers one with an open write transaction.
    fn choose(&mut self, fault: Fault) -> Option<usize> {
        let of_program = |fault| matches!(fault, Fault::KillProgram | Fault::PauseProgram);
        let (mut free, mut writing) = (Vec::new(), Vec::new());
        for (index, writer) in self.writers.all.iter().enumerate() {
            let target = if of_program(fault) {
                index
            } else {
                writer.mount
            };
            let mut active = self.faults.iter();
            if !active.any(|it| of_program(it.0) == of_program(fault) && it.1 == target) {
                free.push(target);
                writing.extend(writer.is_writing.load(Ordering::Relaxed).then_some(target));
            }
        }
        let choices = if writing.is_empty() { free } else { writing };
        (!choices.is_empty()).then(|| self.random.pick(&choices))
    }

    /// Heals the faults that have expired.
    ///
    /// # Panics
    ///
    /// If a mount has exited by itself.
    pub(super) fn end_faults(&mut self, now: Instant, network: &Network) {
        let ended: Vec<_> = self.faults.extract_if(.., |it| it.2 <= now).collect();
        for (fault, target, _) in ended {
            match fault {
                Fault::PauseProgram => _ = self.writers.all[target].signal(Signal::CONT),
                Fault::PauseMount => self.mounts[target].resume(),
                Fault::KillMount => {
                    self.next_incarnation(target);
                    self.mounts[target].spawn();
                }
                Fault::IsolateMount => self.set_links(target, [LinkConditions::OPEN; 2], network),
                _ => {}
            }
        }
        for (index, mount) in self.mounts.iter_mut().enumerate() {
            let mut active = self.faults.iter();
            let is_killed = active.any(|it| (it.0, it.1) == (Fault::KillMount, index));
            assert!(is_killed || !mount.has_ended(), "mount {index} has exited");
        }
    }

    fn next_incarnation(&self, mount: usize) {
        for writer in self.writers.all.iter().filter(|it| it.mount == mount) {
            writer.incarnation.fetch_add(1, Ordering::SeqCst);
        }
    }

    fn set_links(&self, mount: usize, [sent, received]: [LinkConditions; 2], network: &Network) {
        if let Some(switched) = network.switched() {
            for node in 0..self.nodes {
                switched.set(self.nodes + mount, node, sent);
                switched.set(node, self.nodes + mount, received);
            }
        }
    }

    /// Waits until every program has committed once more, and stops the writers.
    pub(super) fn stop_writers(&mut self) {
        let commits = |writer: &Arc<Writer>| writer.commits.load(Ordering::Relaxed);
        let before: Vec<u64> = self.writers.all.iter().map(commits).collect();
        for (writer, before) in self.writers.all.iter().zip(before) {
            let what = format!("a commit on mount {} after the last fault", writer.mount);
            wait(&what, || commits(writer) > before);
        }
        self.writers.stop();
    }

    /// Compares the mounts and the writers' records with the cluster's final state, and unmounts.
    pub(super) fn check(mut self, cluster: &ProcessCluster, snapshot: &Snapshot) -> MountVerdict {
        let verdict = self.ledger.check(&cluster.open(snapshot));
        let verdict = verdict.expect("failed to read the ledger");
        for mount in &mut self.mounts {
            mount.assert_follows(cluster);
            if !verdict.violations.is_empty() {
                mount.keep();
            }
        }
        verdict
    }
}
