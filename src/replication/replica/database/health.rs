//! Reports this node's problems, and the health of the cluster; see `replica/health.rs`.

use std::time::Duration;

use super::status::Monitor;
use crate::slot::state::UsedReplica;
use wallaby_runtime::health::checks::{Check, Problem};
use wallaby_runtime::health::report::ClusterHealth;
use wallaby_runtime::health::reported::Watchdog;
use wallaby_runtime::status::mounts::MountsStatus;

impl Monitor<'_> {
    /// Sets or clears this node's problem for a check, from any thread. Logs once when the check
    /// starts failing and once when it recovers, so callers need not log.
    pub fn report(self, check: Check, problem: Option<Problem>) {
        self.slot.health.reported.set(check, problem);
    }

    /// Like [`Self::report`], for a check that only a leader runs in full. The check is pending
    /// from the moment that this node becomes the leader until it calls [`Self::report`].
    pub fn report_as_follower(self, check: Check, problem: Option<Problem>) {
        self.slot.health.reported.set_as_follower(check, problem);
    }

    /// Reports `problem` whenever the returned guard has not been reset for `timeout`. Readers
    /// evaluate the deadline, so a hung thread is noticed. A check may have several watchdogs.
    pub fn watchdog(self, check: Check, timeout: Duration, problem: Problem) -> Watchdog {
        self.slot.health.reported.watchdog(check, timeout, problem)
    }

    /// Polls the members that `select` accepts, given the Raft ID and whether the last poll got a
    /// reply. Returns the Raft IDs of all members whose last poll has failed.
    pub async fn poll_members(
        self,
        select: &(dyn Fn(u64, Option<bool>) -> bool + Sync),
        timeout: Duration,
    ) -> Vec<u64> {
        match self.slot.replica() {
            Ok(replica) => replica.group.progress.poll_selected(select, timeout).await,
            Err(_) => Vec::new(),
        }
    }

    /// Updates the peers' reports, which a named database polls only rarely.
    pub async fn refresh(self) {
        if let Ok(replica) = self.slot.replica() {
            replica.group.progress.refresh().await;
        }
    }

    /// The mounts, if this node is the leader.
    #[must_use]
    pub fn mounts(self) -> Option<MountsStatus> {
        let replica = self.slot.replica().ok()?;
        let is_leader = replica.group.consensus.leading().is_some();
        is_leader.then(|| replica.mounts.status())
    }

    /// The checks of all members. Uses the peers' last reports, and never waits for I/O.
    #[must_use]
    pub fn health(self) -> ClusterHealth {
        let slot = self.slot;
        let mut health = match self.as_member() {
            Ok(replica) => replica.monitor.cluster_health(),
            Err(mut problem) => {
                let name = &slot.membership.member.name;
                let mut problems = slot.health.reported.evaluate();
                if let Some(lost_quorum) = problems.get(&Check::Leader) {
                    problem.remedy.clone_from(&lost_quorum.remedy);
                }
                problems.insert(Check::Service, self.pending_rescue().unwrap_or(problem));
                if let Some(problem) = slot.disk_space.problem(0, false) {
                    problems.insert(Check::DiskSpace, problem);
                }
                let mut health = ClusterHealth::default();
                for (check, problem) in problems {
                    health.add(check, name, None, problem);
                }
                health
            }
        };
        health.sort();
        health
    }

    /// The problem of a failed replica that would lose its data if it were closed now.
    #[must_use]
    pub fn pending_rescue(self) -> Option<Problem> {
        self.slot.health.incidents.pending_rescue()
    }

    /// The running node, or why it takes no part in a cluster and cannot speak for one.
    fn as_member(self) -> Result<UsedReplica, Problem> {
        let membership = &self.slot.membership;
        let cause = match self.slot.replica() {
            Ok(replica)
                if replica
                    .group
                    .consensus
                    .role_of(membership.raft_id())
                    .is_some() =>
            {
                return Ok(replica);
            }
            Ok(_) => "it has not joined the cluster yet".to_owned(),
            Err(error) => error.to_string(),
        };
        let rejection = membership
            .join_rejection()
            .map(|reason| format!("; {reason}"));
        let remedy = if membership.cluster().is_none() && membership.obstacle().is_some() {
            "If the cluster is running, check that this node can reach the nodes in --join. To \
             start a cluster, see `wallaby help production`."
        } else {
            "Check the node's log, and that the nodes named by --join are running. Ask another \
             node for the state of the cluster."
        };
        Err(Problem::critical(
            format!(
                "The node is not serving: {cause}{}.",
                rejection.unwrap_or_default()
            ),
            remedy,
        ))
    }
}
