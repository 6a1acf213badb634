//! Grants SQLite's write lock to one local program at a time, under the cluster's write lock.
//!
//! The local lock is never taken from a program, which could wake up and write to shared memory.
//! A program that may not write gets the lock too: its COMMIT then fails at once, whereas a denied
//! lock would make it retry until its busy timeout.

use std::time::{Duration, Instant};

use fuser::{Errno, ReplyEmpty};

use crate::engine::cluster_lock::ClusterLock;
use crate::engine::commit::Commit;
use crate::engine::copy::{LocalCopy, Version};
use crate::engine::follower::Follower;
use crate::files::locks::LockHolder;
use crate::files::{BeginRequest, CommitRequest};
use crate::leader::connection::{ConnectionError, Outbox};
use crate::vitals::WriteRight;
use wallaby_mount_protocol::{Activity, HEARTBEAT_INTERVAL, LockEvent};

#[derive(Default)]
pub(crate) struct Writer {
    lock: ClusterLock,
    waiter: Option<Waiter>,
    program: Option<Program>,
    commit: Option<Commit>,
    /// The number of transactions that have reached their commit point.
    sequence: u64,
    pub(crate) has_committed: bool,
    /// Since when programs have been waiting for the leader, rather than for other writers.
    stalled_since: Option<Instant>,
    /// The time until which new transactions do not ask for the cluster's lock, so that the mount
    /// that held it under the previous leader can reclaim it.
    yield_until: Option<Instant>,
}

/// A program that waits for SQLite's write lock.
struct Waiter {
    request: BeginRequest,
    since: Instant,
    is_denied: bool,
}

/// The program that has SQLite's write lock.
struct Program {
    holder: LockHolder,
    pid: u32,
    right: WriteRight,
    /// Whether the mount reclaims the cluster's lock for this program after a lost connection.
    reclaims: bool,
    /// Whether another client has committed so recently that the program's snapshot may be stale.
    may_be_stale: bool,
    committed: Option<Version>,
    cpu_time: Option<Duration>,
    /// The pending replies to the program's unlock calls. They are sent once the mount has
    /// rewritten the WAL-index in shared memory.
    unlocks: Vec<ReplyEmpty>,
}

impl Writer {
    /// The ID of the thread that has SQLite's write lock, if any.
    pub(crate) fn pid(&self) -> Option<u32> {
        self.program.as_ref().map(|program| program.pid)
    }

    pub(crate) const fn is_committing(&self) -> bool {
        self.commit.is_some()
    }

    /// Whether an open transaction needs the cluster's lock.
    pub(crate) fn reclaims(&self) -> bool {
        self.is_committing()
            || self
                .program
                .as_ref()
                .is_some_and(|program| program.reclaims)
    }

    /// Whether the open transaction, if there is one, has committed or still can.
    pub(crate) fn is_viable(&self) -> Option<bool> {
        Some(self.program.as_ref()?.committed.is_some() || self.reclaims())
    }

    pub(crate) fn on_begin(&mut self, request: BeginRequest) {
        if self.program.is_some() || self.waiter.is_some() {
            return request.reply.error(Errno::EAGAIN);
        }
        self.waiter = Some(Waiter {
            request,
            since: Instant::now(),
            is_denied: false,
        });
    }

    pub(crate) fn on_commit(&mut self, request: CommitRequest, copy: &LocalCopy) {
        let Some(program) = &mut self.program else {
            return request.reply.error(Errno::EIO);
        };
        self.sequence += 1;
        program.reclaims = false;
        let commit = |epoch| Commit::new(request, self.sequence, epoch, copy);
        match program.right {
            WriteRight::Always => self.commit = Some(commit(None)),
            WriteRight::Leased(epoch) => self.commit = Some(commit(Some(epoch))),
            WriteRight::Standby => commit(None).fail(&STANDBY),
        }
    }

    pub(crate) fn on_end(&mut self, holder: LockHolder, reply: ReplyEmpty) {
        match &mut self.program {
            Some(program) if program.holder == holder => program.unlocks.push(reply),
            _ => reply.ok(),
        }
    }

    pub(crate) fn on_lock(&mut self, event: &LockEvent) {
        if !self.lock.on_event(event) {
            return;
        }
        match event {
            LockEvent::Denied(reason) => {
                self.waiter
                    .iter_mut()
                    .for_each(|waiter| waiter.is_denied = true);
                self.abandon(reason);
            }
            LockEvent::Revoked(reason) => {
                tracing::warn!(pid = self.pid(), "the write lock was revoked: {reason}");
                self.commit.iter_mut().for_each(Commit::interrupt);
            }
            LockEvent::Granted(_) => return self.stalled_since = None,
            LockEvent::Queued | LockEvent::Recalled => return,
        }
        self.program
            .iter_mut()
            .for_each(|program| program.reclaims = false);
    }

    /// Completes the pending COMMIT with the leader's reply: the log index of the commit, or the
    /// reason for its rejection.
    pub(crate) fn on_outcome(&mut self, outcome: Result<u64, String>, copy: &LocalCopy) {
        match (self.commit.take(), &mut self.program, outcome) {
            (Some(commit), Some(program), Ok(index)) => {
                program.committed = Some(commit.succeed(index, copy));
                self.has_committed = true;
            }
            (Some(commit), _, Err(reason)) => commit.reject(&reason),
            _ => {}
        }
    }

    pub(crate) fn on_disconnect(&mut self, cause: &ConnectionError) {
        // The mount that holds the lock needs time to reclaim it. All mounts notice a closed
        // connection at once, but notice a silent leader up to two heartbeats apart.
        let is_silent = matches!(cause, ConnectionError::Silent) && !self.lock.is_held();
        self.yield_until = is_silent.then(|| Instant::now() + 2 * HEARTBEAT_INTERVAL);
        self.lock = ClusterLock::Free;
        self.commit.iter_mut().for_each(Commit::interrupt);
    }

    /// Whether the COMMIT is out of time. The connection must then be closed, or the leader's late
    /// reply would be taken for that of the next transaction.
    pub(crate) fn is_overdue(&self) -> bool {
        self.commit
            .as_ref()
            .is_some_and(|commit| commit.deadline <= Instant::now())
    }

    /// Fails the COMMIT, if there is one.
    pub(crate) fn abandon(&mut self, reason: &dyn std::fmt::Display) {
        if let Some(commit) = self.commit.take() {
            commit.fail(reason);
        }
    }

    /// Reports what the program with the write lock has done since the last call. Its CPU time is
    /// sampled too, because most of its reads are cached and never reach the mount.
    pub(crate) fn sample_activity(&mut self, copy: &LocalCopy) -> Activity {
        let Some(program) = &mut self.program else {
            return Activity::Idle;
        };
        let now = wallaby_platform::process_cpu_time(program.pid);
        let times = std::mem::replace(&mut program.cpu_time, now).zip(now);
        let mut transaction = copy.files.transaction.lock();
        let is_busy = transaction
            .as_mut()
            .map(|transaction| std::mem::take(&mut transaction.is_busy));
        match times {
            _ if is_busy == Some(true) => Activity::Busy,
            Some((before, now)) if now >= before + BUSY_CPU_TIME => Activity::Computing,
            _ => Activity::Idle,
        }
    }

    /// Sends a pending commit, ends an unlocked transaction, serves the waiting program, and
    /// returns an unused lock to the leader. Returns the time by which the engine must call this
    /// again.
    pub(crate) fn advance(
        &mut self,
        right: WriteRight,
        follower: &Follower,
        copy: &mut LocalCopy,
        outbox: &mut Outbox,
    ) -> Option<Instant> {
        if self.reclaims() {
            self.lock.request(true, outbox);
        }
        if let Some(commit) = &mut self.commit {
            let can_send = self.lock.is_held() && !commit.is_submitted() && outbox.has_capacity();
            let Some(Err(error)) = can_send.then(|| commit.send_next(copy, outbox)) else {
                return Some(commit.deadline);
            };
            copy.files.vitals.record_cache_error(&error);
            self.abandon(&error);
            self.lock.release(outbox);
        }
        if let Some(program) = self.program.take_if(|program| !program.unlocks.is_empty()) {
            let has_written = copy.end_transaction(program.committed);
            self.lock.on_used(program.may_be_stale && !has_written);
            program.unlocks.into_iter().for_each(ReplyEmpty::ok);
        }
        let deadline = self.serve_waiter(right, follower, copy, outbox);
        if deadline.is_some() || self.program.is_some() {
            return deadline;
        }
        if self.lock.release_time()? <= Instant::now() {
            self.lock.release(outbox);
        }
        self.lock.release_time()
    }

    /// Grants or denies SQLite's write lock to the waiting program. If the program must wait
    /// longer, returns its deadline.
    fn serve_waiter(
        &mut self,
        right: WriteRight,
        follower: &Follower,
        copy: &LocalCopy,
        outbox: &mut Outbox,
    ) -> Option<Instant> {
        let waiter = self.waiter.take()?;
        let BeginRequest { holder, pid, .. } = waiter.request;
        let may_write = !waiter.is_denied && right != WriteRight::Standby;
        let is_latest =
            matches!(&self.lock, ClusterLock::Held(grant) if grant.index <= copy.version.index);
        // While reads are suspended, the waiter may be a reader that wants to repair the header.
        let is_suspended = copy.files.read_access().is_suspended();
        if !is_suspended && follower.is_idle() && (is_latest || !may_write) {
            copy.begin_transaction(holder, pid);
            self.program = Some(Program {
                holder,
                pid,
                right,
                reclaims: may_write,
                may_be_stale: copy.injected_at + SNAPSHOT_AGE > waiter.since,
                committed: None,
                cpu_time: None,
                unlocks: Vec::new(),
            });
            self.stalled_since = None;
            waiter.request.reply.ok();
            return None;
        }
        let yields = self.yield_until.is_some_and(|until| Instant::now() < until);
        let is_ready = follower.keeps_up() && !is_suspended;
        if may_write && is_ready && !yields && self.lock.request(false, outbox) {
            self.stalled_since = None;
        }
        let is_queued = matches!(self.lock, ClusterLock::Queued);
        let deadline = if is_queued {
            waiter.since + QUEUE_TIMEOUT
        } else {
            *self.stalled_since.get_or_insert(waiter.since) + STALL_TIMEOUT
        };
        if Instant::now() < deadline {
            self.waiter = Some(waiter);
            return Some(deadline);
        }
        if !is_queued {
            let cause = follower.staleness.as_deref().unwrap_or(STALLED);
            let message = format!("write lock rejected: {cause}");
            copy.files.warnings.warn(Some(pid), message);
        }
        waiter.request.reply.error(Errno::EAGAIN);
        None
    }
}

const STANDBY: &str = "this mount does not hold the lease; write on the host that does, which \
    `wallaby status` shows";
const STALLED: &str = "the leader has not granted it in time; check `wallaby status`";
/// How long a program's lock call waits behind other writers. The time is short, because the call
/// blocks the reads of the program's other threads. The mount keeps its place in the leader's queue
/// while SQLite's busy handler sleeps.
const QUEUE_TIMEOUT: Duration = Duration::from_millis(100);
/// How long a program's lock call waits for a leader. The time outlasts an election, because a lone
/// writer does not expect "database is locked", and may have no busy handler.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long before its lock call a statement may have taken its snapshot.
const SNAPSHOT_AGE: Duration = Duration::from_millis(20);
/// The CPU time per heartbeat from which a program counts as computing: a tenth of the interval.
const BUSY_CPU_TIME: Duration = Duration::from_millis(50);
