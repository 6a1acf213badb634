//! The disasters after which the drill runs the `wallaby recover` that the status prints.

use std::collections::BTreeMap;
use std::thread::sleep;
use std::time::{Duration, Instant};

use serde_json::Value;
use wallaby_archive::timestamp;

use super::{Drill, FAILOVER_MAX, LOSS_MAX, LastingFault, Load, Promise, mistakes, note};
use crate::process;
use crate::torture::nemesis::name;

/// What happens to a cluster of three nodes under load.
#[derive(Clone, Copy, Debug)]
pub enum Disaster {
    /// The first node falls behind, and then the others are destroyed.
    LostMajority,
    /// The first node falls behind, and then all nodes lose their logs.
    LostLogs,
    /// The second and the third node continue from old copies of their volumes, and then the first
    /// node returns. The operator keeps the history of this node.
    OldCopies(usize),
    /// Like [`Self::LostMajority`], but the lost nodes return with their data after the recovery.
    LostNodesReturn,
    /// All nodes continue from old copies of their volumes. This needs an archive.
    AllVolumesOld,
}

/// The plans of the databases that a recovery has changed, by name.
type Plans = BTreeMap<String, Value>;

impl Drill {
    /// Checks that the recovery restores the service, and loses only what its plan has announced.
    /// An archive must then restore the history that was kept.
    pub fn survive(&mut self, disaster: Disaster) {
        self.set_load(Load::Spread);
        note(&format!("disaster {disaster:?}"));
        match disaster {
            Disaster::OldCopies(kept) => self.start_from_old_copies(kept),
            Disaster::AllVolumesOld => self.revert_all_volumes(),
            Disaster::LostNodesReturn => self.bring_lost_nodes_back(),
            Disaster::LostMajority | Disaster::LostLogs => self.lose_quorum(disaster),
        }
        self.end_faults();
        self.wait_healthy();
        let addresses = self.site.cluster().addresses();
        let violations = self.ledger.check(&addresses, FAILOVER_MAX);
        assert_eq!(violations, [""; 0], "BROKEN PLAN after {disaster:?}");
        self.count("recoveries that kept to their plan");
        if self.site.has_archive {
            self.test_when_promised(Promise::Restore);
        }
    }

    fn lose_quorum(&mut self, disaster: Disaster) {
        // Whatever the plan says, the first node has the writes until now.
        let mut safe_until = Instant::now();
        self.work(WORK);
        self.site.inject(LastingFault::Killed(0));
        self.work(WORK);
        if matches!(disaster, Disaster::LostLogs) {
            for node in 0..3 {
                self.site.inject(LastingFault::Killed(node));
                mistakes::delete_files(self.site.cluster(), node, "*.seg");
            }
            self.count("mistakes");
            self.site.start_down();
        } else {
            if self.site.has_archive {
                safe_until = Instant::now();
                sleep(LOSS_MAX);
            }
            self.site.destroy(&[1, 2]);
            self.site.start_one(0);
        }
        let struck_at = Instant::now();
        let plans = self.recover_as_printed(1);
        for (database, plan) in &plans {
            let Some(source) = copies(plan).find(|copy| copy["fate"] == "source") else {
                continue;
            };
            let time = source["time"].as_str().and_then(timestamp::parse);
            let age = timestamp::system_time(time.expect("the plan has no time")).elapsed();
            let planned = Instant::now() - age.unwrap_or_default();
            let index = source["index"].as_u64().expect("the plan has no index");
            let lost = planned.max(safe_until)..struck_at;
            self.ledger.forget(database, &lost, index);
        }
    }

    /// The ledger would miss any write that the two returning nodes have acknowledged.
    fn bring_lost_nodes_back(&mut self) {
        let volumes = self.site.copy_volumes(&[1, 2]);
        self.lose_quorum(Disaster::LostMajority);
        self.site.put_back(&[1, 2], &volumes);
        self.work(2 * WORK);
        for node in 1..3 {
            let status = process::run(&["status", "--host", self.site.cluster().address(node)]);
            let status = String::from_utf8_lossy(&status.stdout);
            assert!(status.contains("a recovery has replaced"), "{status}");
        }
        self.site.destroy(&[1, 2]);
    }

    /// The archive has every write, so the ledger may forget none.
    fn revert_all_volumes(&mut self) {
        self.work(WORK);
        let volumes = self.site.copy_volumes(&[0, 1, 2]);
        self.work(WORK);
        self.set_load(Load::Idle);
        sleep(LOSS_MAX);
        self.site.destroy(&[0, 1, 2]);
        self.site.put_back(&[0, 1, 2], &volumes);
        self.writers.set(Load::Spread);
        self.work(2 * WORK);
        self.writers.set(Load::Idle);
        self.recover_as_printed(0);
    }

    fn start_from_old_copies(&mut self, kept: usize) {
        self.work(WORK);
        let copied_at = Instant::now();
        let volumes = self.site.copy_volumes(&[1, 2]);
        self.work(WORK);
        // No plan can know of a commit that the first node has missed, so it gets time for all.
        self.set_load(Load::Idle);
        (0..3).for_each(|node| self.site.inject(LastingFault::Killed(node)));
        let struck_at = Instant::now();
        self.site.put_back(&[1, 2], &volumes);
        self.writers.set(Load::Spread);
        self.work(2 * WORK);
        // The remedy says to stop the applications.
        self.writers.set(Load::Idle);
        sleep(WORK);
        self.site.start_down();
        let histories = [copied_at..struck_at, struck_at..Instant::now()];
        for (database, plan) in self.recover_as_printed(kept) {
            for copy in copies(&plan).filter(|copy| copy["fate"] == "discarded") {
                if let Some(node) = copy["node"].as_str() {
                    let lost = &histories[usize::from(node != name(0))];
                    self.ledger.forget(&database, lost, 0);
                }
            }
        }
        // Both histories have written to the archive, which the status reports like a clone.
        self.has_clone = self.site.has_archive;
    }

    /// Lets the clients write, and change the catalog.
    fn work(&self, time: Duration) {
        self.writers.change_catalog();
        sleep(time);
    }

    /// Runs the first `wallaby recover` in the status, and chooses `kept` if that asks for a node.
    fn recover_as_printed(&mut self, kept: usize) -> Plans {
        let (mut command, plans) = self.site.wait("a remedy that prints a plan", |cluster| {
            let status = process::run(&["status", "--host", cluster.address(0)]);
            let status = String::from_utf8_lossy(&status.stdout).into_owned();
            let mut quoted = status.split('`');
            let found = quoted.find(|it| it.starts_with("wallaby recover"));
            let command = format!("{} --json --wait-seconds=60", found.ok_or(&status)?);
            // The nodes may still be starting.
            let (_, plans, printed) = run(&command);
            plans
                .contains_key("default")
                .then_some((command, plans))
                .ok_or(printed)
        });
        if plans.values().any(|plan| plan["obstacle"].is_string()) {
            command = format!("{command} --from {}", name(kept));
        }
        let (has_succeeded, plans, printed) = run(&format!("{command} --yes"));
        note(&format!("{command} --yes\n{printed}"));
        assert!(has_succeeded, "FAILED REMEDY {command}");
        plans
    }
}

/// Returns whether the command has succeeded, its first plan, and its output. A later plan would
/// come too late for an operator who has agreed to the first.
fn run(command: &str) -> (bool, Plans, String) {
    let output = process::run(&Vec::from_iter(command.split(' ').skip(1)));
    let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    let first = printed.lines().next().unwrap_or_default();
    let first: Value = serde_json::from_str(first).unwrap_or_default();
    let plans = first["plan"]["databases"].as_array().into_iter().flatten();
    let plans = plans.filter_map(|plan| Some((plan["name"].as_str()?.to_owned(), plan.clone())));
    let plans = plans.collect();
    (output.status.success(), plans, printed)
}

fn copies(plan: &Value) -> impl Iterator<Item = &Value> {
    plan["copies"].as_array().into_iter().flatten()
}

/// Long enough for an election and some writes.
const WORK: Duration = Duration::from_secs(4);
