//! Polls the nodes' counters periodically, so that the counts of a killed process are not lost.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use serde_json::Value;
use wallaby_runtime::status::counters::{Counted as _, NodeCounter};

use crate::client::Client;
use crate::queue_counts::QueueCounts;

/// A running sampler.
pub(super) struct Sampler {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<NodeTotals>,
}

/// Counters summed over all processes of all nodes, as of each process's last sample.
#[derive(Clone, Debug, Default)]
pub struct NodeTotals {
    /// Terms that had a leader.
    pub elections: usize,
    /// Snapshots installed.
    pub installs: u64,
    /// Log entries truncated because they conflicted with a new leader's log.
    pub truncations: u64,
    /// Transactions that were executed and then discarded.
    pub discarded: u64,
    /// What happened to pending commits.
    pub queues: QueueCounts,
    /// Corrupt pages detected.
    pub corrupt: u64,
    /// Corrupt pages repaired.
    pub repaired: u64,
    /// Checkpoints.
    pub checkpoints: u64,
    /// Distinct processes sampled.
    pub processes: usize,
}

/// The last sample of one process.
#[derive(Default)]
struct Last {
    installs: u64,
    truncations: u64,
    discarded: u64,
    corrupt: u64,
    repaired: u64,
    checkpoints: u64,
    /// The response of `/debug/vars`.
    variables: Value,
}

impl Sampler {
    pub(super) fn start(addresses: Vec<String>) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let thread = std::thread::spawn(move || {
            let client = Client::new(Duration::from_millis(500));
            let mut processes: BTreeMap<(usize, u64), Last> = BTreeMap::new();
            let mut terms = BTreeSet::new();
            loop {
                let is_last = stopped.load(Ordering::Relaxed);
                for (node, address) in addresses.iter().enumerate() {
                    look(&client, node, address, &mut processes, &mut terms);
                }
                if is_last {
                    return sum(&processes, terms.len());
                }
                std::thread::sleep(PAUSE);
            }
        });
        Self { stop, thread }
    }

    /// Takes a final sample and returns the totals.
    pub(super) fn stop(self) -> NodeTotals {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().expect("the sampler panicked")
    }
}

fn look(
    client: &Client,
    node: usize,
    address: &str,
    processes: &mut BTreeMap<(usize, u64), Last>,
    terms: &mut BTreeSet<String>,
) {
    // Skip a node that does not respond.
    let Ok(status) = client.json(address, "/status") else {
        return;
    };
    let Ok(variables) = client.json(address, "/debug/vars") else {
        return;
    };
    let number = |value: &Value| value.as_u64().unwrap_or(0);
    let last = processes
        .entry((node, number(&status["os"]["pid"])))
        .or_default();
    let (raft, ours) = (&status["store"]["raft"], &status["wallaby"]);
    if raft["state"] == "Leader" {
        terms.extend(raft["term"].as_str().map(str::to_owned));
    } else {
        // Not sampled on a leader, where an in-flight proposal would count as discarded.
        let stages = &ours["stages"];
        let difference = number(&stages["Executed"]).saturating_sub(number(&stages["Applied"]));
        last.discarded = last.discarded.max(difference);
    }
    last.installs = number(&variables["store"]["num_restores"]);
    last.checkpoints = number(&variables["db"]["checkpoints"]);
    last.truncations = number(&ours["log_truncated_entries"]);
    last.corrupt = number(&ours["repair"]["found"]);
    last.repaired = number(&ours["repair"]["repaired"]);
    last.variables = variables;
}

fn sum(processes: &BTreeMap<(usize, u64), Last>, elections: usize) -> NodeTotals {
    let total = |of: fn(&Last) -> u64| processes.values().map(of).sum();
    let mut queues = QueueCounts::default();
    for last in processes.values() {
        queues.add(|counter| {
            let (map, name, _) = NodeCounter::NAMES[counter.index()];
            last.variables[map][name].as_u64().unwrap_or(0)
        });
    }
    NodeTotals {
        elections,
        installs: total(|last| last.installs),
        truncations: total(|last| last.truncations),
        discarded: total(|last| last.discarded),
        queues,
        corrupt: total(|last| last.corrupt),
        repaired: total(|last| last.repaired),
        checkpoints: total(|last| last.checkpoints),
        processes: processes.len(),
    }
}

const PAUSE: Duration = Duration::from_millis(250);
