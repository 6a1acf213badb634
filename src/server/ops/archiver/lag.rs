//! Tracks the age of the oldest unarchived commit.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use wallaby_archive::timestamp;

use super::context::Context;
use wallaby_replica::AppliedState;
use wallaby_runtime::health::checks::{Check, Problem};

/// Unarchived commit indexes, each with the time at which it was first seen.
#[derive(Default)]
pub(super) struct Lag(VecDeque<(u64, Instant)>);

impl Lag {
    /// Updates the status and the check `clock`, without any I/O. Returns whether nothing is left
    /// to measure unless this node leads.
    pub(super) fn sample(&mut self, context: &Context, archived_index: u64) -> bool {
        let Context {
            database,
            store,
            progress,
            ..
        } = context;
        let samples = &mut self.0;
        let applied = database.archiving().applied_state().ok();
        let progress = *progress.lock();
        let skew = progress.map_or(Duration::ZERO, |progress| progress.clock_skew);
        database.monitor().report(
            Check::Clock,
            applied.and_then(|applied| clock_problem(&applied, skew)),
        );
        match applied
            .and_then(|applied| applied.data)
            .filter(|_| context.is_active())
        {
            Some(commit)
                if samples
                    .back()
                    .is_some_and(|(last, _)| *last >= commit.index) => {}
            Some(commit) if samples.len() < SAMPLES_MAX => {
                samples.push_back((commit.index, Instant::now()));
            }
            Some(commit) => samples[SAMPLES_MAX - 1].0 = commit.index,
            None => samples.clear(),
        }
        let archived = progress.map(|progress| progress.state);
        samples.retain(|(index, _)| *index > archived_index);
        database.archiving().update_archive_status(|status| {
            store.url().clone_into(&mut status.url);
            let is_continuous = !context.policy.schedule.is_on_demand;
            status.restorable_index = is_continuous.then_some(archived_index);
            status.unarchived_since = samples.front().map(|(_, seen_at)| *seen_at);
            if let (Some((_, end)), Some(state)) = (&mut status.recovery_window, archived) {
                *end = timestamp::system_time(state.time);
            }
        });
        samples.is_empty() && progress.is_none()
    }
}

fn clock_problem(applied: &AppliedState, store_skew: Duration) -> Option<Problem> {
    let cause = if applied.is_clock_skewed {
        let time = timestamp::text(applied.time);
        format!("the leader's timestamp of the last commit, {time}, is ahead of this node's clock")
    } else if store_skew > STORE_SKEW_MAX {
        let seconds = store_skew.as_secs();
        format!("the clocks of the leader and the archive's store differ by {seconds} s")
    } else {
        return None;
    };
    let remedy = "Synchronize the clocks. Timestamps and this check recover with the next write.";
    Some(Problem::warning(cause, remedy))
}

/// Allows for the duration of an upload.
const STORE_SKEW_MAX: Duration = Duration::from_secs(120);
/// In a long outage, the last sample stands for all later commits.
const SAMPLES_MAX: usize = 1024;
