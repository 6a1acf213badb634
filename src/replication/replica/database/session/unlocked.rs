//! Runs a transaction for as long as it exists only in its client's baton.
//!
//! ```text
//!   BEGIN ------------------------- first statement ---+
//!                                                      v
//!   BEGIN CONCURRENT ---> trials ----- fallback ---> write lock
//!                           |
//!                           +--------- COMMIT -----> batch, under the commit key
//! ```
//!
//! Each arrow to the right [replays](wallaby_sql::Replay) the history. Until the first write, a
//! trial runs on a reader of this node. The commit key records a conflict as well as a commit, so
//! all duplicates of a COMMIT have the same outcome.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use xxhash_rust::xxh3::xxh3_64;

use super::Runner;
use super::dispatch::Dispatched;
use crate::database::routing::{NoLeaderPolicy, route_to_leader};
use crate::forwarding::messages::ReadPurpose;
use crate::forwarding::request_key::RequestKey;
use crate::forwarding::session::{ReplayRequest, SessionOperation, SessionReply};
use crate::instance::Replica;
use wallaby_runtime::peers::message;
use wallaby_runtime::requests::active_requests;
use wallaby_runtime::requests::session::{
    TransactionHandle, TransactionId, TransactionState, UnlockedTransaction,
};
use wallaby_runtime::requests::{Level, RequestError};
use wallaby_runtime::status::counters::NodeCounter;
use wallaby_sql::{
    Boundary, CommitTag, ErrorCode, Execution, Fallback, History, Locking, Plan, Progress,
    RandomSecret, Replay, ReplayMode, Segment, Step, StepAction, StepError, StepOutcome, Stop,
};
use wallaby_store::transaction::{ended_earlier, expired};

impl Runner {
    /// When the transaction that the first step begins is to take the write lock. Records the
    /// reason if it asks to be concurrent and cannot be.
    pub(super) fn locking(&self) -> Locking {
        let slot = &self.database.slot;
        let first = self.segment.steps.first();
        let Some((begin, requested)) = first.zip(first.and_then(Step::locking)) else {
            return Locking::Immediate;
        };
        let is_left_open = self.stop == Stop::NeedsTransaction;
        if requested == Locking::Concurrent || self.client.session_options().is_concurrent {
            if !is_left_open {
                return Locking::Concurrent;
            }
            let statistics = &slot.resources.statistics;
            statistics.record_fallback(&begin.statement.sql, "left_open");
            if let Ok(replica) = slot.replica() {
                let counters = &replica.env.counters;
                counters.count(NodeCounter::TransactionsConcurrent);
                counters.count(NodeCounter::TransactionFallbacks);
            }
        }
        if !is_left_open && requested != Locking::Immediate && self.segment.steps.len() == 1 {
            Locking::Deferred
        } else {
            Locking::Immediate
        }
    }

    /// Runs BEGIN, which needs no other node while this one follows a leader.
    pub(super) async fn begin_unlocked(
        &mut self,
        locking: Locking,
        deadline: Instant,
    ) -> Dispatched {
        let applied_term = |replica: &Replica| {
            let applied = replica.store.applied_state.positions().applied;
            applied.map_or(0, |applied| applied.term)
        };
        let mut replica = self.database.slot.replica()?;
        if replica.router.route().is_none()
            || applied_term(&replica) != replica.group.consensus.leader_view().vote.0
        {
            self.catch_up(ReadPurpose::Readiness, deadline).await?;
            replica = self.database.slot.replica()?;
        }
        let is_concurrent = locking == Locking::Concurrent;
        if is_concurrent {
            replica
                .env
                .counters
                .count(NodeCounter::TransactionsConcurrent);
        }
        let id = TransactionId(replica.router.keys.generate(false).id);
        self.transaction = TransactionState::Unlocked(Box::new(UnlockedTransaction {
            handle: TransactionHandle::new(id, None, 0),
            is_concurrent,
            group: group_of(&replica),
            term: applied_term(&replica),
            open_at_index: replica.store.applied_state.positions().index(),
            history: History::new(self.segment.state),
            has_written: false,
        }));
        Ok((
            self.reply_with(StepOutcome::Executed(Execution::default()), false),
            None,
        ))
    }

    /// Runs the next segment of the transaction.
    pub(super) async fn run_unlocked(&mut self, mut open: Box<UnlockedTransaction>) -> Dispatched {
        if let Some(reply) = self.end_locally(&open) {
            return Ok((reply, None));
        }
        let mut boundaries = self.segment.steps.iter().filter_map(Step::boundary);
        self.may_commit = boundaries.any(|boundary| boundary == Boundary::Commit);
        let replica = self.database.slot.replica()?;
        if let Some(reason) = expiry(&open, &replica) {
            return Ok((SessionReply::Failed(expired(reason, self.may_commit)), None));
        }
        let replay = Arc::new(self.plan_replay(&open, &replica).await?);
        let needs_writer = open.has_written
            || self.stop == Stop::NeedsWriter
            || self.segment.has_write_keyword()
            || !self.segment.access.may_read;
        let is_read = replay.mode == ReplayMode::Trial && (!needs_writer || self.only_describes());
        let deadline = Instant::now() + self.timeout;
        let dispatched = if is_read {
            Arc::make_mut(&mut self.segment).replay = Some(Arc::clone(&replay));
            let work = pin!(self.read(Level::Linearizable, deadline));
            self.supervise(Plan::Read, false, work).await
        } else {
            open.has_written = true;
            let work = pin!(self.send_replay(&open, &replay, deadline));
            self.supervise(Plan::Interactive, false, work).await
        };
        Arc::make_mut(&mut self.segment).replay = None;
        let (reply, handle) = dispatched?;
        let reply = match (reply, replay.mode) {
            (
                SessionReply::Ran(
                    Progress {
                        stop: Stop::Conflict(number),
                        mut results,
                        ..
                    },
                    _,
                ),
                _,
            ) => SessionReply::Failed(match results.pop().map(|result| result.outcome) {
                Some(StepOutcome::Failed(refusal)) => refusal,
                _ => record_conflict(&replica, open.history.steps().nth(number)),
            }),
            (SessionReply::Ran(progress, index), ReplayMode::Trial) => {
                open.open_at_index = open.open_at_index.max(index.unwrap_or(0));
                self.record_trial(open, &progress, replay.now_us, &replica);
                SessionReply::Ran(progress, None)
            }
            (reply, ReplayMode::Commit(tag)) => self.conclude(reply, tag),
            (reply, _) => reply,
        };
        Ok((reply, handle))
    }

    /// Ends a transaction that has nothing to commit. Its last trial has validated all its reads.
    fn end_locally(&mut self, open: &UnlockedTransaction) -> Option<SessionReply> {
        let is_rollback = self.segment.steps.first()?.plain_boundary()? == Boundary::Rollback;
        let has_only_read = open.is_concurrent && !open.has_written;
        if !(is_rollback || has_only_read && self.segment.only_commits()) {
            return None;
        }
        // A request whose response was lost may have taken the lock.
        self.release(open.handle);
        self.end_transaction();
        Some(self.reply_with(StepOutcome::Executed(Execution::default()), true))
    }

    /// Some drivers describe each statement first. A history never changes the schema.
    fn only_describes(&self) -> bool {
        let mut actions = self.segment.steps.iter().map(|step| step.action);
        self.segment.access.may_read && actions.all(|action| action == StepAction::Describe)
    }

    async fn plan_replay(
        &self,
        open: &UnlockedTransaction,
        replica: &Replica,
    ) -> Result<Replay, RequestError> {
        let steps = &self.segment.steps;
        let mut history = open.history.clone();
        let mode = if self.only_describes() {
            history = History::new(self.segment.state);
            ReplayMode::Trial
        } else if !open.is_concurrent {
            ReplayMode::Lock(None)
        } else if self.may_commit {
            ReplayMode::Commit(CommitTag {
                content: xxh3_64(&message::encode(&(&history, steps))),
                nonce: nonce(replica),
            })
        } else if let fallback @ Some(_) = self.find_fallback(&history, replica) {
            replica
                .env
                .counters
                .count(NodeCounter::TransactionFallbacks);
            ReplayMode::Lock(fallback)
        } else {
            ReplayMode::Trial
        };
        let mut secret = RandomSecret::default();
        if open.is_concurrent {
            secret.0 = self.database.session_secret(self.timeout).await?;
        }
        Ok(Replay {
            id: open.handle.id.0,
            history,
            mode,
            secret,
            now_us: replica.store.settings.clock.now().0,
            open_at_index: open.open_at_index,
            may_repeat_writes: open.has_written
                || (self.may_commit && !self.segment.only_commits()),
        })
    }

    fn find_fallback(&self, history: &History, replica: &Replica) -> Option<(usize, Fallback)> {
        let steps = &self.segment.steps;
        if let Stop::NeedsLock(reason) = self.stop {
            // Later transactions are spared the trial, which would wait for the lock's holder.
            replica
                .contention
                .record_setback(&steps.first()?.statement.sql, reason);
            return Some((0, reason));
        }
        history.find_fallback(steps).or_else(|| {
            let mut texts = steps.iter().map(|step| &step.statement.sql).enumerate();
            texts.find_map(|(offset, sql)| Some((offset, replica.contention.record_use(sql)?)))
        })
    }

    /// Has the leader run the segment. Every mode is safe to repeat on the next leader.
    async fn send_replay(
        &self,
        open: &UnlockedTransaction,
        replay: &Replay,
        deadline: Instant,
    ) -> Dispatched {
        let takes_lock = matches!(replay.mode, ReplayMode::Lock(_));
        let attempts = &AtomicUsize::new(0);
        let attempt = |replica: Arc<Replica>, route, wait| async move {
            let is_retry = attempts.fetch_add(1, Ordering::Relaxed) > 0;
            let next_sequence = nonce(&replica) / 2 + 1;
            let work = SessionOperation::Replay(Box::new(ReplayRequest {
                handle: open.handle,
                term: open.term,
                owner: self.owner.clone(),
                segment: Segment::clone(&self.segment),
                replay: replay.clone(),
                next_sequence,
                wait,
                is_traced: active_requests::is_traced(),
            }));
            let timeout = if takes_lock {
                self.reply_timeout()
            } else {
                wait
            };
            let sent = replica.send_session(route, work, timeout, self.owner.caller.clone());
            let reply = match sent.await? {
                SessionReply::Stale if is_retry => self.overtaken(),
                reply => reply,
            };
            let handle = || TransactionHandle::new(open.handle.id, None, next_sequence);
            Ok((reply, takes_lock.then(handle)))
        };
        let key = RequestKey::new(Some(open.handle.id.commit_key()));
        let slot = &self.database.slot;
        route_to_leader(slot, deadline, NoLeaderPolicy::Wait, &key, attempt).await
    }

    fn record_trial(
        &mut self,
        mut open: Box<UnlockedTransaction>,
        progress: &Progress,
        time_us: u64,
        replica: &Replica,
    ) {
        for (step, result) in self.segment.steps.iter().zip(&progress.results) {
            open.history.record(step, &result.outcome, time_us);
            if matches!(&result.outcome, StepOutcome::Executed(ran) if ran.elapsed > SLOW) {
                replica
                    .contention
                    .record_setback(&step.statement.sql, Fallback::Slow);
            }
        }
        self.transaction = TransactionState::Unlocked(open);
    }

    /// Interprets the reply to a request with COMMIT, which may come from the reply cache.
    fn conclude(&mut self, reply: SessionReply, own: CommitTag) -> SessionReply {
        match reply {
            SessionReply::Ran(progress, _) => match progress.stop {
                Stop::Decided(tag) if tag.content == own.content => {
                    // This state remains if the COMMIT was skipped, or has failed.
                    self.transaction = TransactionState::Aborted(ErrorCode::OTHER);
                    if tag == own {
                        SessionReply::Ran(progress, None)
                    } else {
                        SessionReply::Replayed(progress)
                    }
                }
                _ => SessionReply::Failed(ended_earlier()),
            },
            // The cache has no record of such a failure, so a duplicate could still commit.
            SessionReply::Failed(error)
                if !matches!(
                    error.code,
                    ErrorCode::BUSY | ErrorCode::OutcomeUnknown | ErrorCode::TemporaryObjectLost
                ) =>
            {
                let cause = match error.code {
                    ErrorCode::DENIED => RequestError::NotPermitted(error.message),
                    ErrorCode::FULL | ErrorCode::TooLarge => RequestError::TooLarge(error.message),
                    _ => RequestError::Failed(error.message),
                };
                let message = cause.in_doubt().message();
                SessionReply::Failed(StepError::new(ErrorCode::OutcomeUnknown, message))
            }
            other => other,
        }
    }
}

fn group_of(replica: &Replica) -> Option<u64> {
    let id = replica.group.consensus.cluster_id()?;
    Some(xxh3_64(&id.0.to_le_bytes()))
}

fn nonce(replica: &Replica) -> u64 {
    xxh3_64(&replica.router.keys.generate(false).id.to_le_bytes())
}

/// Why the transaction may not run any more. The leader's reply cache can find further reasons.
fn expiry(open: &UnlockedTransaction, replica: &Replica) -> Option<&'static str> {
    if open.group != group_of(replica) {
        return Some("the database was recovered");
    }
    let is_old = open.handle.age() > replica.env.options.transactions.age_max;
    (open.is_concurrent && is_old).then_some("it was open for too long (--transaction-timeout)")
}

/// Counts a conflict of `step`, and returns its error.
fn record_conflict(replica: &Replica, step: Option<&Step>) -> StepError {
    let sql = step.map_or("", |step| &step.statement.sql);
    replica
        .env
        .counters
        .count(NodeCounter::TransactionConflicts);
    replica.contention.record_setback(sql, Fallback::Conflicts);
    let message = format!(
        "database is locked: the transaction was rolled back because another commit has changed \
         the result of `{:.200}`; run it again",
        wallaby_sql::normalize(sql)
    );
    StepError::new(ErrorCode::BUSY, message)
}

/// A statement that often takes longer occupies the writer more by its replays than with the lock.
const SLOW: Duration = Duration::from_millis(10);
