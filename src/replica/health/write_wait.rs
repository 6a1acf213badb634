//! The check `write_wait`: the age of the oldest waiting write, and who holds the write lock.
//!
//! The leader measures its queue. Every node also measures the writes of its own clients, which may
//! be stuck before they reach that queue, or in their commit. A long statement that delays no other
//! write is not a problem.

use std::time::{Duration, Instant};

use super::HealthMonitor;
use runtime::active_requests::describe_client;
use runtime::checks::Problem;
use store::write::Executing;

/// Evaluates the check from one sample to the next.
pub(super) struct WriteWait {
    /// When the leader's writer was last seen to be busy, which explains why a write takes long.
    explained_at: Instant,
}

impl WriteWait {
    pub(super) fn new() -> Self {
        Self {
            explained_at: Instant::now(),
        }
    }

    /// Returns the problem, if any, and since when the oldest write has been waiting.
    pub(super) fn sample(&mut self, monitor: &HealthMonitor) -> Option<(Problem, Instant)> {
        let leader = monitor
            .consensus
            .leader()
            .map(|leader| monitor.progress.health(leader.raft_id));
        let leader = leader
            .filter(|leader| !leader.is_unreachable)
            .and_then(|leader| leader.report);
        if monitor.is_writer_busy() || leader.is_some_and(|report| report.is_writer_busy) {
            self.explained_at = Instant::now();
        }
        let is_long = |since: &Instant| since.elapsed() >= WAIT_MAX;
        if let Some(since) = monitor.writes.activity().waiting_since.filter(is_long) {
            let seconds = since.elapsed().as_secs();
            let (holder, remedy) = monitor.holder();
            let cause = format!("A write has been waiting for {seconds} s. {holder}.");
            return Some((Problem::critical(cause, remedy), since));
        }
        let since = monitor.active_requests.oldest_write()?;
        let problem = || {
            let seconds = since.elapsed().as_secs();
            let cause = format!(
                "A write sent to this node has been waiting for {seconds} s, although no statement \
                 holds the write lock."
            );
            (Problem::critical(cause, QUORUM_REMEDY), since)
        };
        is_long(&since.max(self.explained_at)).then(problem)
    }
}

impl HealthMonitor {
    /// Whether this node's writer runs a long statement or transaction, or has a backlog.
    pub(super) fn is_writer_busy(&self) -> bool {
        let activity = self.writes.activity();
        let transaction = self.transactions.lock_holder().map(|holder| holder.since);
        let statement = activity.executing.map(|statement| statement.since);
        let mut starts = [statement, transaction, activity.waiting_since]
            .into_iter()
            .flatten();
        activity.has_deferred || starts.any(|since| since.elapsed() >= BUSY_AFTER)
    }

    /// Says what the writer is doing, and what to do about it. It omits SQL, because reading the
    /// status does not need the permission to see the statements of other users.
    fn holder(&self) -> (String, String) {
        let activity = self.writes.activity();
        let cancel = |id: &str| format!("Wait for it, or cancel it with DELETE /statements/{id}");
        if let Some(transaction) = self.transactions.lock_holder() {
            let id = transaction.public_id();
            let owner = &transaction.owner;
            let client = describe_client(owner.caller.as_ref(), owner.client);
            let seconds = transaction.since.elapsed().as_secs();
            let holder = format!(
                "The write lock is held by transaction {id} {client}, open for {seconds} s"
            );
            return (holder, cancel(&id));
        }
        if let Some(name) = self.mounts.lock_holder() {
            let remedy = "Wait for its transaction, or stop the program on that host.";
            return (
                format!("The write lock is held by a program on the mount {name}"),
                remedy.to_owned(),
            );
        }
        if let Some(executing) = activity.executing {
            let seconds = executing.since.elapsed().as_secs();
            let (name, remedy) = match self.find_request(&executing) {
                Some((id, sender)) => (format!("request {id} {sender}"), cancel(&id)),
                None => (
                    "a queued write, a VACUUM or another long request".to_owned(),
                    "Wait for it, or find it in /statements and cancel it.".to_owned(),
                ),
            };
            return (
                format!("The write lock is held by {name}, running for {seconds} s"),
                remedy,
            );
        }
        let (holder, remedy) = if self.loads.is_running() {
            (
                "The write lock is held by a load",
                "Wait for the load, or end its client.",
            )
        } else if activity.has_batch {
            (
                "The write lock is held by a commit that waits for the quorum or the disk",
                QUORUM_REMEDY,
            )
        } else {
            (
                "The writer is busy with a checkpoint or with replicated entries",
                "Check this node's disk.",
            )
        };
        (holder.to_owned(), remedy.to_owned())
    }

    /// The id and the sender of the request that is executing, from the node that received it.
    fn find_request(&self, executing: &Executing) -> Option<(String, String)> {
        if let Some((id, client)) = self.active_requests.find_local(&executing.cancel_token) {
            return Some((
                id,
                format!("{client} on node {}", self.consensus.member().name),
            ));
        }
        let key = executing.key?;
        self.consensus
            .known_members()
            .into_iter()
            .find_map(|member| {
                let report = self.progress.health(member.raft_id).report?;
                let write = report
                    .slow_writes
                    .into_iter()
                    .find(|write| write.key == key.id)?;
                Some((
                    write.id,
                    format!("{} on node {}", write.client, member.name),
                ))
            })
    }
}

const QUORUM_REMEDY: &str = "Check the disks of the voters and the network between the nodes.";
/// Longer than an idle transaction may block other writes by default.
const WAIT_MAX: Duration = Duration::from_secs(8);
const BUSY_AFTER: Duration = Duration::from_secs(1);
