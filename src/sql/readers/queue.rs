//! The queue of the reader pool, which reserves some threads for short queries.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::{HeldReader, ReadResult};
use crate::cancellation::CancelToken;
use crate::program::Program;

#[derive(Default)]
pub(super) struct Queue {
    pub(super) jobs: VecDeque<Job>,
    /// Queries that were preempted after their time slice.
    pub(super) long: VecDeque<Job>,
    /// The number of running jobs, and the number of those without a time slice.
    pub(super) running: usize,
    unlimited: usize,
    pub(super) is_closed: bool,
    /// The total number of threads, and the number of idle ones.
    pub(super) threads: usize,
    pub(super) idle: usize,
    /// The number of jobs dequeued so far, which the supervisor uses to detect a stall.
    pub(super) taken: u64,
    /// When the supervisor last added a thread.
    pub(super) grown_at: Option<Instant>,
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
    pub(super) program: Arc<Program>,
    pub(super) cancel_token: CancelToken,
    pub(super) work: Work,
}

pub(super) enum Work {
    /// Run the program, on the connection of its session if that has one.
    Read(Option<HeldReader>, Box<dyn FnOnce(ReadResult) + Send>),
    /// Report whether the program is read-only.
    Classify(Box<dyn FnOnce(bool) + Send>),
}

impl Queue {
    pub(super) fn waiting(&self) -> usize {
        self.jobs.len() + self.long.len()
    }

    /// Dequeues a job that may run now, if at most `threads_max` may run at a time.
    pub(super) fn take(&mut self, threads_max: usize) -> Option<(Job, TimeLimit)> {
        if self.running >= threads_max {
            return None;
        }
        let unlimited_max = threads_max
            - threads_max
                .div_ceil(RESERVED_THREAD_RATIO)
                .min(threads_max - 1);
        let (job, limit) = if self.unlimited < unlimited_max {
            let long = self.long.pop_front();
            (
                long.or_else(|| self.jobs.pop_front())?,
                TimeLimit::Unlimited,
            )
        } else {
            (self.jobs.pop_front()?, TimeLimit::TimeSlice)
        };
        self.unlimited += usize::from(limit == TimeLimit::Unlimited);
        self.running += 1;
        self.taken += 1;
        Some((job, limit))
    }

    /// Notes the end of a job that [`Self::take`] returned with `limit`.
    pub(super) fn finish(&mut self, limit: TimeLimit) {
        self.unlimited -= usize::from(limit == TimeLimit::Unlimited);
        self.running -= 1;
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
/// Long enough for almost all queries, and short enough that preemption wastes little work.
const TIME_SLICE: Duration = Duration::from_millis(100);
