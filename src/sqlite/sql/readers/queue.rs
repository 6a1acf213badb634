//! The queue of the reader threads. Each database has a lane in it, and the lanes take turns.
//!
//! Unbounded queries could occupy the maximum number of threads, so some threads are reserved. Once
//! the others are busy, a reserved thread runs each query for one time slice. Most queries complete
//! within it. A longer query is preempted and waits for an unreserved thread. Short queries
//! therefore never wait for long ones to finish.
//!
//! A query that hangs on its disk cannot be preempted, so one database can hold even the reserved
//! threads. Each database may therefore exceed the maximum by one time slice, and by one long
//! query, so that the endless queries of others cannot starve it. A runaway (`watchdog.rs`) counts
//! only for its own database.
//!
//! Long queries that overlap keep the WAL from restarting. The checkpointer then *drains* the lane:
//! each new query gets only a time slice, and a longer one waits as far as its timeout allows. So
//! does a request that would begin a transaction. The requests of an open one never wait.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use super::{HeldReader, ReadResult, ReadersLoad, Source};
use crate::guard::cancellation::CancelToken;
use crate::guard::watchdog::{ThreadRole, count_runaways};
use crate::program::Program;
use wallaby_pages::Tenant;

#[derive(Default)]
pub(super) struct ReadQueue {
    threads_max: usize,
    lanes: BTreeMap<LaneId, Lane>,
    last_lane: LaneId,
    /// The lanes that have waiting jobs. The one that was served last is at the back.
    turns: VecDeque<LaneId>,
    /// The number of waiting jobs of all lanes.
    pub(super) waiting: usize,
    running: Running,
    pub(super) is_closed: bool,
    /// The total number of threads, and the number of idle ones.
    pub(super) threads: usize,
    pub(super) idle: usize,
    /// The number of jobs dequeued so far, which the supervisor uses to detect a stall.
    pub(super) taken: u64,
    /// When the supervisor last added a thread.
    pub(super) grown_at: Option<Instant>,
    /// The threads that have exited with a lowered priority, and are not replaced yet.
    pub(super) retired: usize,
}

/// Identifies the lane of one open database. It is never reused.
#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub(super) struct LaneId(u64);

#[derive(Default)]
struct Lane {
    jobs: VecDeque<Job>,
    /// Queries that were preempted after their time slice.
    long: VecDeque<Job>,
    running: Running,
    drains_until: Option<Instant>,
    /// How long the longest recent job has run, and until when that counts as recent.
    longest: Option<(Duration, Instant)>,
    /// Interrupts the running statements, and rejects further jobs.
    shutdown: Arc<AtomicBool>,
}

/// The number of running jobs, and the number of those without a time slice.
#[derive(Clone, Copy, Default)]
struct Running {
    all: usize,
    unlimited: usize,
}

/// How long a job may run.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum TimeLimit {
    /// For one time slice, after which the job is preempted and requeued.
    TimeSlice,
    /// Until the job completes.
    Unlimited,
}

pub(super) struct Job {
    pub(super) source: Arc<Source>,
    pub(super) program: Arc<Program>,
    pub(super) cancel_token: CancelToken,
    pub(super) work: Work,
    pub(super) submitted_at: Instant,
    /// Limits only the wait for the lane to drain.
    pub(super) timeout: Duration,
}

pub(super) enum Work {
    /// Run the program, on the connection of its session if that has one.
    Read(Option<HeldReader>, Box<dyn FnOnce(ReadResult) + Send>),
    /// Report whether the program is read-only.
    Classify(Box<dyn FnOnce(bool) + Send>),
}

impl ReadQueue {
    pub(super) fn new(threads_max: usize) -> Self {
        Self {
            threads_max: threads_max.max(1),
            ..Self::default()
        }
    }

    pub(super) fn add_lane(&mut self, shutdown: &Arc<AtomicBool>) -> LaneId {
        self.last_lane.0 += 1;
        self.lanes.entry(self.last_lane).or_default().shutdown = Arc::clone(shutdown);
        self.last_lane
    }

    /// Interrupts the running jobs of a lane, and returns its waiting ones.
    pub(super) fn close_lane(&mut self, id: LaneId) -> Vec<Job> {
        let close = |lane: &mut Lane| {
            lane.shutdown.store(true, Ordering::Relaxed);
            lane.jobs.drain(..).chain(lane.long.drain(..)).collect()
        };
        self.change_lane(id, close).unwrap_or_default()
    }

    pub(super) fn drain(&mut self, id: LaneId, until: Option<Instant>) {
        self.change_lane(id, |lane| lane.drains_until = until);
    }

    pub(super) fn is_draining(&self, id: LaneId) -> bool {
        self.lanes.get(&id).is_some_and(Lane::is_draining)
    }

    pub(super) fn has_unlimited_jobs(&self, id: LaneId) -> bool {
        self.lanes
            .get(&id)
            .is_some_and(|lane| lane.running.unlimited > 0)
    }

    /// Removes a closed lane. Returns `false` if one of its jobs is still running.
    pub(super) fn try_remove_lane(&mut self, id: LaneId) -> bool {
        let is_idle = self.lanes.get(&id).is_none_or(|lane| lane.running.all == 0);
        if is_idle {
            self.lanes.remove(&id);
        }
        is_idle
    }

    /// Closes all lanes, and returns their waiting jobs.
    pub(super) fn close(&mut self) -> Vec<Job> {
        self.is_closed = true;
        let (ids, mut waiting): (Vec<_>, _) = (self.lanes.keys().copied().collect(), Vec::new());
        for id in ids {
            waiting.append(&mut self.close_lane(id));
        }
        waiting
    }

    /// Returns whether the lane of `job` accepts it. A full lane drops its cancelled jobs first.
    pub(super) fn make_room_for(&mut self, job: &Job) -> bool {
        let queue_max = job.source.options.queue_max;
        // The jobs that fill the lane may be waiting for this transaction to end.
        let is_held = matches!(job.work, Work::Read(Some(_), _));
        let has_room = self.change_lane(job.source.lane, |lane| {
            if lane.waiting() >= queue_max {
                lane.jobs.retain(|job| !job.cancel_token.is_cancelled());
                lane.long.retain(|job| !job.cancel_token.is_cancelled());
            }
            (is_held || lane.waiting() < queue_max) && !lane.shutdown.load(Ordering::Relaxed)
        });
        has_room == Some(true)
    }

    /// Queues a job that `needs` at least this much time. Its lane must be open.
    pub(super) fn push(&mut self, job: Job, needs: TimeLimit) {
        self.change_lane(job.source.lane, |lane| match needs {
            TimeLimit::TimeSlice => lane.jobs.push_back(job),
            TimeLimit::Unlimited => {
                // A cancelled request no longer counts against its client's budget.
                lane.long.retain(|job| !job.cancel_token.is_cancelled());
                lane.long.push_back(job);
            }
        });
    }

    /// Dequeues a job that may run now.
    pub(super) fn take(&mut self) -> Option<(Job, TimeLimit)> {
        let (turn, limit) = self.next_turn()?;
        let id = self.turns.remove(turn)?;
        let lane = self.lanes.get_mut(&id)?;
        let long = (limit == TimeLimit::Unlimited).then(|| lane.long.remove(lane.next_long()?));
        let job = long.flatten().or_else(|| lane.jobs.pop_front())?;
        if lane.waiting() > 0 {
            self.turns.push_back(id);
        }
        lane.running.start(limit);
        self.running.start(limit);
        self.waiting -= 1;
        self.taken += 1;
        Some((job, limit))
    }

    /// Notes the end of a job that [`Self::take`] returned with `limit`.
    pub(super) fn finish(&mut self, id: LaneId, limit: TimeLimit, started: Instant) {
        let now = Instant::now();
        self.running.finish(limit);
        self.change_lane(id, |lane| {
            lane.running.finish(limit);
            lane.record_run(now - started, now);
        });
    }

    /// Whether a job may start now.
    pub(super) fn has_turn(&self) -> bool {
        self.next_turn().is_some()
    }

    /// Whether a stalled queue gets another thread. If a thread is idle, only long queries are
    /// waiting, and a new thread would not run them.
    pub(super) fn may_grow(&self) -> bool {
        self.idle == 0 && (self.threads < self.threads_max || self.has_turn())
    }

    pub(super) fn load(&self, id: LaneId) -> ReadersLoad {
        let lane = self.lanes.get(&id);
        ReadersLoad {
            threads: self.threads,
            busy: lane.map_or(0, |lane| lane.running.all),
            waiting: lane.map_or(0, Lane::waiting),
        }
    }

    /// Finds the first of the turns whose lane may start a job.
    fn next_turn(&self) -> Option<(usize, TimeLimit)> {
        let mut turns = self.turns.iter().enumerate();
        turns.find_map(|(turn, id)| Some((turn, self.limit_for(self.lanes.get(id)?)?)))
    }

    /// How long the next job of `lane` may run, if it may start now.
    fn limit_for(&self, lane: &Lane) -> Option<TimeLimit> {
        let next = lane.jobs.front().or(lane.long.front())?;
        let tenant = &next.source.tenant;
        // All of a database's queries can become runaways at once.
        let threads_max = if tenant.name().is_some() {
            self.threads_max.div_ceil(2)
        } else {
            self.threads_max
        };
        let own_max = threads_max.min(next.source.connections.capacity());
        if lane.running.all >= own_max.saturating_add(BESIDE_RUNAWAYS_MAX) {
            return None;
        }
        let running = lane.running.without_runaways(Some(tenant));
        let mut own = running.limit_within(own_max)?;
        let has_long = lane.next_long().is_some();
        if !has_long && lane.is_draining() {
            own = TimeLimit::TimeSlice;
        }
        if running.unlimited == 0 && has_long {
            return Some(TimeLimit::Unlimited);
        }
        let extra = (running.all == running.unlimited).then_some(TimeLimit::TimeSlice);
        match self
            .running
            .without_runaways(None)
            .limit_within(self.threads_max)
            .or(extra)?
        {
            TimeLimit::Unlimited if own == TimeLimit::Unlimited => Some(own),
            _ => (!lane.jobs.is_empty()).then_some(TimeLimit::TimeSlice),
        }
    }

    /// Changes a lane, unless it has been removed, and updates the totals of waiting jobs.
    fn change_lane<T>(&mut self, id: LaneId, change: impl FnOnce(&mut Lane) -> T) -> Option<T> {
        let lane = self.lanes.get_mut(&id)?;
        let before = lane.waiting();
        let result = change(lane);
        self.waiting = self.waiting + lane.waiting() - before;
        match (before, lane.waiting()) {
            (0, 1..) => self.turns.push_back(id),
            (1.., 0) => self.turns.retain(|turn| *turn != id),
            _ => {}
        }
        Some(result)
    }
}

impl Lane {
    fn is_draining(&self) -> bool {
        self.drains_until
            .is_some_and(|until| Instant::now() < until)
    }

    /// A query must keep most of its `timeout`, and enough to be as slow as recent ones.
    fn delay_max(&self, timeout: Duration) -> Duration {
        let longest = self
            .longest
            .map(|(time, _)| time)
            .filter(|time| *time < timeout);
        timeout
            .saturating_sub(longest.unwrap_or_default() * 5 / 4)
            .min(timeout / 3)
    }

    fn record_run(&mut self, time: Duration, now: Instant) {
        if self
            .longest
            .is_none_or(|(longest, until)| time > longest || now > until)
        {
            self.longest = Some((time, now + time * 3));
        }
    }

    /// The offset of the first long query that may start.
    fn next_long(&self) -> Option<usize> {
        let drains_at = self.is_draining().then(Instant::now);
        self.long.iter().position(|job| {
            drains_at.is_none_or(|now| job.submitted_at + self.delay_max(job.timeout) <= now)
        })
    }

    fn waiting(&self) -> usize {
        self.jobs.len() + self.long.len()
    }
}

impl Running {
    fn without_runaways(self, tenant: Option<&Tenant>) -> Self {
        let runaways = count_runaways(ThreadRole::Reader, tenant);
        Self {
            all: self.all.saturating_sub(runaways),
            unlimited: self.unlimited.saturating_sub(runaways),
        }
    }

    /// How long another job may run, if at most `jobs_max` may run at a time.
    fn limit_within(self, jobs_max: usize) -> Option<TimeLimit> {
        let reserved = jobs_max.div_ceil(RESERVED_THREAD_RATIO).min(jobs_max - 1);
        (self.all < jobs_max).then_some(if self.unlimited < jobs_max - reserved {
            TimeLimit::Unlimited
        } else {
            TimeLimit::TimeSlice
        })
    }

    fn start(&mut self, limit: TimeLimit) {
        self.unlimited += usize::from(limit == TimeLimit::Unlimited);
        self.all += 1;
    }

    fn finish(&mut self, limit: TimeLimit) {
        self.unlimited -= usize::from(limit == TimeLimit::Unlimited);
        self.all -= 1;
    }
}

impl TimeLimit {
    /// The time after which the job is preempted, if any.
    pub(super) fn time_slice(self) -> Option<Duration> {
        (self == Self::TimeSlice).then_some(TIME_SLICE)
    }
}

/// One in this many threads, rounded up, is reserved for time-sliced queries, unless the pool has a
/// single thread.
const RESERVED_THREAD_RATIO: usize = 8;
/// The queries that a database can still run when runaways have taken all of its threads.
const BESIDE_RUNAWAYS_MAX: usize = 2;
/// Long enough for almost all queries, and short enough that preemption wastes little work.
const TIME_SLICE: Duration = Duration::from_millis(100);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drain_leaves_a_query_the_time_that_recent_ones_took() {
        let (mut lane, start, seconds) = (Lane::default(), Instant::now(), Duration::from_secs);
        for (ended_at, time, delay) in [
            (0, 1, 10),
            (20, 20, 5),
            (21, 1, 5),
            (99, 1, 10),
            (99, 90, 10),
        ] {
            lane.record_run(seconds(time), start + seconds(ended_at));
            assert_eq!(lane.delay_max(seconds(30)), seconds(delay));
        }
    }
}
