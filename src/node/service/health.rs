//! The health model: one list of failing checks for the whole cluster.
//!
//! Each node evaluates its own checks (`local`), including those that background tasks report. Its
//! peers fetch the result with every progress poll and add what only they can see (`observed`).
//! `/status`, the metrics, the command line and the console display that list and judge nothing.
//!
//! Most checks name a known cause. `schema_read`, `write_wait` and `failure_rate` measure what
//! clients experience, so that an unknown cause is reported too.

mod dangling_keys;
mod failure_rate;
mod local;
mod memory;
mod observed;
mod schema_read;
mod write_wait;

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use super::node::{Inner, Node};
use crate::api::checks::{Check, Problem};
use crate::api::health_report::{ClusterHealth, Finding, PendingCheck};
use crate::api::reported::Watchdog;
pub(super) use local::monitor;

impl Node {
    /// Sets or clears this node's problem for a check, from any thread. Logs once when the check
    /// starts failing and once when it recovers, so callers need not log.
    pub fn report(&self, check: Check, problem: Option<Problem>) {
        self.shell.health.reported.set(check, problem);
    }

    /// Like [`Self::report`], for a check that only a leader runs in full. The check is pending
    /// from the moment that this node becomes the leader until it calls [`Self::report`].
    pub fn report_as_follower(&self, check: Check, problem: Option<Problem>) {
        self.shell.health.reported.set_as_follower(check, problem);
    }

    /// Reports `problem` whenever the returned guard has not been reset for `timeout`. Readers
    /// evaluate the deadline, so a hung thread is noticed. A check may have several watchdogs.
    pub fn watchdog(&self, check: Check, timeout: Duration, problem: Problem) -> Watchdog {
        self.shell.health.reported.watchdog(check, timeout, problem)
    }

    /// The health of the cluster. Uses the peers' last reports, and never waits for I/O.
    #[must_use]
    pub fn health(&self) -> ClusterHealth {
        let shell = &self.shell;
        let mut health = match self.as_member() {
            Ok(inner) => inner.cluster_health(),
            Err(problem) => {
                let name = &shell.membership.member.name;
                let mut problems = shell.health.reported.evaluate();
                problems.insert(Check::Service, problem);
                if let Some(shortage) = shell.disk_space.shortage() {
                    problems.insert(Check::DiskSpace, local::disk_space(&shortage));
                }
                let mut health = ClusterHealth::default();
                for (check, problem) in problems {
                    add(&mut health, check, name, problem);
                }
                health
            }
        };
        health
            .findings
            .sort_by_key(|it| (Reverse(it.problem.severity), it.node.clone()));
        health
    }

    /// The running node, or why it takes no part in a cluster and cannot speak for one.
    fn as_member(&self) -> Result<Arc<Inner>, Problem> {
        let membership = &self.shell.membership;
        let cause = match self.inner() {
            Ok(inner) if inner.cluster.role_of(membership.raft_id()).is_some() => return Ok(inner),
            Ok(_) => "it has not joined the cluster yet".to_owned(),
            Err(error) => error.to_string(),
        };
        let rejection = membership
            .join_rejection()
            .map(|reason| format!("; {reason}"));
        Err(Problem::critical(
            format!(
                "The node is not serving: {cause}{}.",
                rejection.unwrap_or_default()
            ),
            "Check the node's log, and that the nodes named by -join are running. Ask another \
             node for the state of the cluster.",
        ))
    }
}

impl Inner {
    /// Whether a majority of the voters responded to this node's last polls.
    pub(super) fn reaches_majority(&self) -> bool {
        let is_unreachable = |id| self.cluster.progress.health(id).is_unreachable;
        observed::has_quorum(&self.cluster.known_members(), is_unreachable)
    }

    fn cluster_health(&self) -> ClusterHealth {
        let cluster = &self.cluster;
        let waiting_since = self.writes.activity().waiting_since;
        let mut health = ClusterHealth {
            write_wait: waiting_since.map_or(Duration::ZERO, |since| since.elapsed()),
            ..ClusterHealth::default()
        };
        let mut members = cluster.known_members();
        // The leader's backup flags win a tie.
        members.sort_by_key(|member| !member.leader);
        let own_id = cluster.membership.raft_id();
        let has_quorum = self.reaches_majority();
        if let Some(problem) = observed::leader(&members, own_id, has_quorum) {
            add(&mut health, Check::Leader, &cluster.member().name, problem);
        }
        let leader = members.iter().find(|member| member.leader);
        let leader = leader.and_then(|leader| cluster.progress_of(leader.raft_id));
        let mut backups = Vec::new();
        for member in &members {
            let mut peer = cluster.progress.health(member.raft_id);
            if member.raft_id == own_id {
                peer.report = Some(self.health_report());
            }
            let progress = cluster.progress_of(member.raft_id);
            let report = peer.report.unwrap_or_default();
            let pending = match (&progress, member.leader) {
                (None, _) => vec![Check::Unreachable.name().to_owned()],
                (_, true) => report.pending_on_leader,
                (_, false) => report.pending,
            };
            backups.push(report.backups);
            if peer.is_unreachable {
                // The member's last report is out of date.
                let problem = observed::unreachable(member, progress.as_ref(), has_quorum);
                add(&mut health, Check::Unreachable, &member.name, problem);
                continue;
            }
            if member.leader {
                health.archive = report.archive;
            }
            for (check, problem) in report.problems {
                add_named(&mut health, &check, &member.name, problem);
            }
            let observed = progress.map(|it| observed::replication(&it, leader.as_ref()));
            for (check, problem) in observed.unwrap_or_default() {
                add(&mut health, check, &member.name, problem);
            }
            let node = || member.name.clone();
            let pending = pending.into_iter().map(|check| PendingCheck {
                check,
                node: node(),
            });
            health.pending.extend(pending);
        }
        for flag in &self.backup_flags {
            health
                .backup_arguments
                .extend_from_slice(flag.arguments(&backups));
        }
        health
    }
}

fn add(health: &mut ClusterHealth, check: Check, node: &str, problem: Problem) {
    add_named(health, check.name(), node, problem);
}

/// Adds a finding, unless the check already fails on that node.
fn add_named(health: &mut ClusterHealth, check: &str, node: &str, problem: Problem) {
    let findings = &mut health.findings;
    if !findings
        .iter()
        .any(|it| it.check == check && it.node == node)
    {
        let (check, node) = (check.to_owned(), node.to_owned());
        findings.push(Finding {
            check,
            node,
            problem,
        });
    }
}
