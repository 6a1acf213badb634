//! Tracks the age of the oldest unarchived commit. This thread never contacts the store, so the
//! measurement continues while the store hangs.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use archive::timestamp;

use super::Context;
use crate::background::StopSignal;
use replica::AppliedState;
use runtime::checks::{Check, Problem};

pub(super) fn run(context: &Context, stop_signal: &StopSignal) {
    let Context {
        database,
        store,
        progress,
        ..
    } = context;
    // Unarchived commit indexes, each with the time at which it was first seen.
    let mut samples = VecDeque::<(u64, Instant)>::new();
    let mut pause = Duration::ZERO;
    let mut follower_pause = Duration::ZERO;
    while stop_signal.wait_by_role(database, pause, follower_pause) {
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
        (pause, follower_pause) = if samples.is_empty() && progress.is_none() {
            (SAMPLE_INTERVAL, CLOCK_INTERVAL)
        } else {
            (SAMPLE_INTERVAL, SAMPLE_INTERVAL)
        };
        let archived = progress.map(|progress| progress.state);
        samples.retain(|(index, _)| archived.is_none_or(|state| *index > state.index));
        database.archiving().update_archive_status(|status| {
            store.url().clone_into(&mut status.url);
            status.unarchived_since = samples.front().map(|(_, seen_at)| *seen_at);
            if let (Some((_, end)), Some(state)) = (&mut status.recovery_window, archived) {
                *end = timestamp::system_time(state.time);
            }
        });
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
const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// How often a follower, which has no commits to sample, checks the leader's clock.
const CLOCK_INTERVAL: Duration = Duration::from_secs(2);
/// In a long outage, the last sample stands for all later commits.
const SAMPLES_MAX: usize = 1024;
