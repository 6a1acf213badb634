//! The report of a torture run.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use super::Plan;
use super::clients::Counters;
use super::fault::Fault;
use super::mounts::MountVerdict;
use super::nemesis::InjectedFaults;
use super::sampler::NodeTotals;
use super::tenants::TenantVerdict;
use crate::checker::{self, append, register, set, transactions, witness};
use crate::consumers::Checked;
use crate::history::{CommitStatus, Operation};
use crate::network::Counts;
use crate::transactions::Summary;

/// The statistics and verdict of a run.
#[derive(Clone, Debug)]
pub struct Report {
    /// The parameters of the run.
    pub plan: Plan,
    /// The name of the network implementation.
    pub network: &'static str,
    /// The frame counters, if the switch was used.
    pub frames: Option<Counts>,
    /// The injected faults.
    pub faults: InjectedFaults,
    /// The clients' request counts.
    pub counters: Counters,
    /// What the clients of interactive transactions did.
    pub transactions: Summary,
    /// The anomalies in their history.
    pub anomalies: Vec<transactions::Anomaly>,
    /// The nodes' counters.
    pub totals: NodeTotals,
    /// How much of the change feed and the archive was checked, if the plan has them.
    pub consumers: Option<Checked>,
    /// What the writers on mounts did, if the schedule has mounts.
    pub mounts: Option<MountVerdict>,
    /// What happened to named databases, if the schedule has them.
    pub tenants: Option<TenantVerdict>,
    /// The size of the compared snapshots in bytes.
    pub snapshot_bytes: usize,
    /// The total duration of the run.
    pub time: Duration,
    /// The part of the duration spent in the checkers.
    pub checking: Duration,
    /// The results of the checkers.
    pub verdicts: Verdicts,
}

/// The results of the checkers.
#[derive(Clone, Debug)]
pub struct Verdicts {
    /// Violations found by the index-witness checker.
    pub witness: Vec<witness::Violation>,
    /// The number of operations that the index-witness checker checked.
    pub checked: witness::Checked,
    /// The result of the register checker.
    pub registers: register::Verdict,
    /// Anomalies found by the list-append checker.
    pub lists: Vec<append::Anomaly>,
    /// Anomalies in sets and balances.
    pub sets: Vec<set::Anomaly>,
    /// The number of set and balance reads checked.
    pub set_reads: usize,
    /// Violations among the queued writes.
    pub queue: Vec<checker::Violation>,
    /// The number of queued writes.
    pub queued: usize,
    /// The operations that were checked, including the final reads.
    pub history: Vec<Operation>,
}

impl Verdicts {
    /// Describes every violation that the checkers found.
    #[must_use]
    pub fn violations(&self) -> Vec<String> {
        let mut wrong: Vec<String> = Vec::new();
        wrong.extend(self.witness.iter().map(|it| format!("witness: {it:?}")));
        let registers = self.registers.wrong.iter();
        wrong.extend(registers.map(|key| format!("register {key}: not linearizable")));
        wrong.extend(self.lists.iter().map(|it| format!("lists: {it:?}")));
        wrong.extend(self.sets.iter().map(|it| format!("sets: {it:?}")));
        wrong.extend(self.queue.iter().map(|it| format!("queue: {it:?}")));
        wrong
    }
}

impl Report {
    /// Describes every violation, malformed response and unexpected exit. Empty if the run passed.
    #[must_use]
    pub fn violations(&self) -> Vec<String> {
        let mut wrong = self.verdicts.violations();
        let anomalies = self.anomalies.iter();
        wrong.extend(anomalies.map(|it| format!("transactions: {it:?}")));
        let of_mounts = self.mounts.iter().flat_map(|it| &it.violations);
        wrong.extend(of_mounts.map(|what| format!("mounts: {what}")));
        let of_tenants = self.tenants.iter().flat_map(|it| &it.violations);
        wrong.extend(of_tenants.map(|what| format!("database {what}")));
        let malformed = self.counters.malformed.iter();
        wrong.extend(malformed.map(|what| format!("response: {what}")));
        let stopped = self.faults.liveness_violations.iter();
        wrong.extend(stopped.map(|what| format!("liveness: {what}")));
        let ended = self.faults.unexpected_ends.iter();
        wrong.extend(ended.map(|what| format!("process: {what}")));
        wrong
    }

    /// The number of requests with the given outcome.
    #[must_use]
    pub fn requests(&self, commit_status: CommitStatus) -> usize {
        let counters = self.counters.requests.iter();
        let with_status = counters.filter(|((_, found), _)| *found == commit_status);
        with_status.map(|(_, count)| count).sum()
    }

    /// Prints the counts for `cargo nightly`.
    pub fn count(&self, test: &str) {
        let count = |what: &str, value: u64| crate::count(&format!("{test}: {what}"), value);
        let acknowledged = CommitStatus::Acknowledged;
        count("faults", self.faults.total() as u64);
        crate::count("Cluster faults: all", self.faults.total());
        for (fault, times) in &self.faults.events {
            if fault.stalls_disk() && *fault != Fault::DiskSlow {
                crate::count("Cluster faults: hung disks", times);
            } else if *fault == Fault::MemoryPressure {
                crate::count("Cluster faults: memory pressure", times);
            }
        }
        count("outages with health checked", self.faults.outages);
        count("acknowledged requests", self.requests(acknowledged) as u64);
        count(
            "committed transactions",
            self.transactions.count(acknowledged),
        );
        count("queues dropped wholly", self.totals.queues.whole_drops());
        count("queues dropped partly", self.totals.queues.partial_drops);
        if let Some(checked) = self.consumers {
            checked.count(test);
        }
        if let Some(tenants) = &self.tenants {
            count("databases created", tenants.created);
            count("databases deleted", tenants.deleted);
            count("acknowledged requests to them", tenants.requests);
            count("interactive commits in them", tenants.transactions);
        }
        if let Some(mounts) = &self.mounts {
            count("commits on mounts", mounts.count(acknowledged));
            count("rejected commits", mounts.count(CommitStatus::Rejected));
        }
    }

    fn requests_by_kind(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut kinds: BTreeMap<&str, [usize; 3]> = BTreeMap::new();
        for ((kind, commit_status), count) in &self.counters.requests {
            let at = match commit_status {
                CommitStatus::Acknowledged => 0,
                CommitStatus::Rejected => 1,
                CommitStatus::Unknown => 2,
            };
            kinds.entry(kind).or_default()[at] += count;
        }
        writeln!(
            f,
            "{:28}{:>13}{:>9}{:>9}",
            "requests", "acknowledged", "rejected", "unknown"
        )?;
        let total = [
            CommitStatus::Acknowledged,
            CommitStatus::Rejected,
            CommitStatus::Unknown,
        ]
        .map(|it| self.requests(it));
        for (kind, counts) in kinds.into_iter().chain([("all", total)]) {
            let [acknowledged, rejected, unknown] = counts;
            writeln!(f, "  {kind:26}{acknowledged:13}{rejected:9}{unknown:9}")?;
        }
        Ok(())
    }

    fn faults_by_kind(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "faults: {}", self.faults.total())?;
        let mut line = String::new();
        for fault in Fault::ALL.into_iter().chain(Fault::OF_MOUNTS) {
            let count = self.faults.events.get(&fault).copied().unwrap_or(0);
            let next = format!("{fault:?} {count}");
            if line.len() + next.len() > 88 {
                writeln!(f, "  {line}")?;
                line.clear();
            }
            line = if line.is_empty() {
                next
            } else {
                format!("{line}, {next}")
            };
        }
        writeln!(f, "  {line}")
    }

    fn coverage(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let totals = &self.totals;
        let unknown = self.requests(CommitStatus::Unknown);
        let all = unknown
            + self.requests(CommitStatus::Acknowledged)
            + self.requests(CommitStatus::Rejected);
        writeln!(f, "coverage")?;
        let rows = [
            ("elections", totals.elections as u64),
            ("snapshots installed", totals.installs),
            ("log entries truncated", totals.truncations),
            ("transactions discarded", totals.discarded),
            ("pipelined commits", totals.queues.pipelined),
            ("pending commits dropped", totals.queues.dropped_commits),
            ("queues dropped wholly", totals.queues.whole_drops()),
            ("queues dropped partly", totals.queues.partial_drops),
            ("corrupt pages detected", totals.corrupt),
            ("corrupt pages repaired", totals.repaired),
            ("checkpoints", totals.checkpoints),
            ("processes", totals.processes as u64),
        ];
        let of_tenants = self.tenants.iter().flat_map(|it| {
            [
                ("databases created", it.created),
                ("databases deleted", it.deleted),
                ("acknowledged requests to them", it.requests),
                ("interactive commits in them", it.transactions),
            ]
        });
        for (name, count) in rows.into_iter().chain(of_tenants) {
            writeln!(f, "  {name:36}{count:9}")?;
        }
        let percent = 100.0 * unknown as f64 / all.max(1) as f64;
        writeln!(f, "  {:36}{unknown:9} ({percent:.1} %)", "outcomes unknown")?;
        if let Some(frames) = self.frames {
            let Counts {
                carried,
                lost,
                duplicated,
                reordered,
                corrupted,
            } = frames;
            writeln!(
                f,
                "  frames: {carried} carried, {lost} lost, {duplicated} duplicated, \
                 {reordered} reordered, {corrupted} corrupted"
            )?;
        }
        writeln!(f, "  most frequent errors:")?;
        let mut reasons: Vec<_> = self.counters.reasons.iter().collect();
        reasons.sort_by_key(|(_, count)| std::cmp::Reverse(**count));
        for (reason, count) in reasons.into_iter().take(8) {
            writeln!(f, "  {count:9}  {}", reason.replace('\n', " "))?;
        }
        Ok(())
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let plan = &self.plan;
        writeln!(
            f,
            "schedule {}, seed {}, {} nodes, {} clients, {}, {:.0} s",
            plan.schedule.name(),
            plan.seed,
            plan.nodes,
            plan.clients,
            self.network,
            self.time.as_secs_f64()
        )?;
        self.requests_by_kind(f)?;
        if plan.transaction_clients > 0 {
            write!(f, "{}", self.transactions)?;
        }
        if let Some(mounts) = &self.mounts {
            write!(f, "{mounts}")?;
        }
        self.faults_by_kind(f)?;
        self.coverage(f)?;
        let verdicts = &self.verdicts;
        let checked = &verdicts.checked;
        let registers = &verdicts.registers;
        writeln!(f, "checkers ({:.1} s)", self.checking.as_secs_f64())?;
        writeln!(
            f,
            "  index witness: {} violations in {} writes, {} unknown outcomes committed, {} \
             linearizable reads, {} other reads",
            verdicts.witness.len(),
            checked.writes,
            checked.unknown_done,
            checked.current_reads,
            checked.other_reads
        )?;
        writeln!(
            f,
            "  registers: {} violations, {} undecided, {} linearizable; {} operations",
            registers.wrong.len(),
            registers.undecided.len(),
            registers.right,
            registers.operations
        )?;
        writeln!(f, "  lists: {} anomalies", verdicts.lists.len())?;
        let (sets, reads) = (verdicts.sets.len(), verdicts.set_reads);
        writeln!(f, "  sets and balances: {sets} anomalies in {reads} reads")?;
        let (queue, queued) = (verdicts.queue.len(), verdicts.queued);
        writeln!(f, "  queue: {queue} violations in {queued} rows")?;
        writeln!(
            f,
            "  databases: identical on all nodes, {} bytes each",
            self.snapshot_bytes
        )?;
        if let Some(checked) = self.consumers {
            writeln!(f, "  change feed and archive: {checked:?}")?;
        }
        let wrong = self.violations();
        for what in wrong.iter().take(50) {
            writeln!(f, "VIOLATION: {what}")?;
        }
        match wrong.len() {
            0 => write!(f, "verdict: no violations found"),
            count => write!(f, "verdict: {count} violations"),
        }
    }
}
