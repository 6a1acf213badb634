//! Tracks the last contact with the leader and bounds the staleness of the local database.
//!
//! A leader with a quorum sends its commit index in every message. Once that index is applied
//! locally, the database contains everything that was committed when the message arrived. The
//! staleness bound therefore uses only the local clock: it compares no clocks between nodes and
//! needs no additional messages.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use wallaby_raft_log::LeaderId;

/// The arrival times of messages from the leader.
#[derive(Debug, Default)]
pub struct LeaderContact(Mutex<ContactState>);

#[derive(Debug, Default)]
struct ContactState {
    /// The arrival time and sender of the last message from a node that claims to be the leader.
    arrived: Option<(Instant, LeaderId)>,
    /// The arrival time and sender of the last message that Raft's core has accepted.
    followed: Option<(Instant, LeaderId)>,
    /// When this node last prepared to vote or to stand for election.
    withdrawn: Option<Instant>,
    /// When the leader last announced a leadership transfer.
    transfer: Option<Instant>,
    /// The arrival time of the last accepted message.
    last: Option<Instant>,
    /// The arrival time of the last one with a commit index.
    commit_notice: Option<Instant>,
    /// Everything that was committed by this time is applied locally.
    current: Option<Instant>,
    /// Arrival times, oldest first, each with the index that must be applied before the time
    /// becomes `current`.
    pending: VecDeque<(Instant, u64)>,
}

impl LeaderContact {
    /// Records an accepted message from the leader that arrived at `at` with the commit index
    /// `committed`. A leader without a quorum sends none.
    pub(crate) fn record_accepted(&self, at: Instant, committed: Option<u64>, applied: u64) {
        let mut state = self.0.lock();
        state.last = state.last.max(Some(at));
        let Some(committed) = committed else { return };
        state.commit_notice = state.commit_notice.max(Some(at));
        state.advance(applied);
        if committed <= applied {
            state.current = state.current.max(Some(at));
            return;
        }
        // Under load, thousands of messages arrive per second. Skipping some is safe, because it
        // can only overestimate staleness.
        let newest = state.pending.back().map(|(recorded, _)| *recorded);
        let is_near =
            newest.is_some_and(|recorded| at.saturating_duration_since(recorded) < GRANULARITY);
        if !is_near && state.pending.len() < PENDING_MAX {
            state.pending.push_back((at, committed));
        }
    }

    /// Records the arrival of a message from a node that claims to be the leader. Called before the
    /// message is processed, because processing waits for the disk.
    pub(crate) fn record_contact(&self, at: Instant, from: LeaderId) {
        let mut state = self.0.lock();
        // A deposed leader must not hide the messages of its successor.
        if state.arrived.is_none_or(|(_, last)| last <= from) {
            state.arrived = Some((state.arrived.map_or(at, |(last, _)| last.max(at)), from));
        }
    }

    /// Records that Raft's core has accepted a message of `leader` that arrived at `at`.
    pub(crate) fn record_followed(&self, at: Instant, leader: LeaderId) {
        let mut state = self.0.lock();
        state.followed = state.followed.max(Some((at, leader)));
    }

    /// Records a host heartbeat from `leader` as accepted, without involving Raft's core.
    ///
    /// This is allowed only if the core has accepted a message from `leader` since the last
    /// [`Self::withdraw`]. Returns the age of that message, or `None` if there is none. The caller
    /// must call `record_contact` first, so that a concurrent vote sees the renewed lease.
    pub(crate) fn renew(
        &self,
        at: Instant,
        leader: LeaderId,
        committed: Option<u64>,
        applied: u64,
    ) -> Option<Duration> {
        let state = self.0.lock();
        let (followed_at, _) = state
            .followed
            .filter(|(at, from)| *from == leader && Some(*at) > state.withdrawn)?;
        drop(state);
        self.record_accepted(at, committed, applied);
        Some(at.saturating_duration_since(followed_at))
    }

    /// Makes `renew` fail until Raft's core accepts another message from a leader. If the caller
    /// finds the lease expired after this call, no host heartbeat can revive it.
    pub(crate) fn withdraw(&self) {
        self.0.lock().withdrawn = Some(Instant::now());
    }

    /// Returns the sender of the last message, whether or not Raft has processed it.
    pub fn last_sender(&self) -> Option<LeaderId> {
        self.0.lock().arrived.map(|(_, from)| from)
    }

    /// Returns the time since the last message from `leader` arrived, or `None` if no message has
    /// arrived or the last one came from another node.
    pub fn since_contact_with(&self, leader: u64) -> Option<Duration> {
        let (at, from) = self.0.lock().arrived?;
        (from.node_id == leader).then(|| at.elapsed())
    }

    /// Returns the time since the last accepted message from a leader, if there was one.
    pub fn since_contact(&self) -> Option<Duration> {
        self.0.lock().last.map(|last| last.elapsed())
    }

    /// Returns the time since the last accepted message from a leader that had a quorum.
    pub fn since_commit_notice(&self) -> Option<Duration> {
        self.0.lock().commit_notice.map(|at| at.elapsed())
    }

    /// Records that the leader has announced a leadership transfer.
    pub(crate) fn record_transfer(&self) {
        self.0.lock().transfer = Some(Instant::now());
    }

    /// Returns the time since the last announcement of a leadership transfer, if there was one.
    pub fn since_transfer(&self) -> Option<Duration> {
        self.0.lock().transfer.map(|at| at.elapsed())
    }

    /// Returns an upper bound on the staleness of the database at index `applied`, if known.
    pub fn age(&self, applied: u64) -> Option<Duration> {
        let mut state = self.0.lock();
        state.advance(applied);
        state.current.map(|current| current.elapsed())
    }
}

impl ContactState {
    fn advance(&mut self, applied: u64) {
        while let Some((at, committed)) = self.pending.front().copied() {
            if committed > applied {
                return;
            }
            self.pending.pop_front();
            self.current = self.current.max(Some(at));
        }
    }
}

/// Finer than any freshness limit that is useful over a network.
const GRANULARITY: Duration = Duration::from_millis(5);
/// At this granularity, covers at least 320 ms of messages that are not applied yet.
const PENDING_MAX: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn staleness_follows_last_fully_applied_message() {
        let contact = LeaderContact::default();
        assert_eq!((contact.since_contact(), contact.age(9)), (None, None));
        let begin = Instant::now();
        let at_ms = |ms| begin + Duration::from_millis(ms);
        contact.record_accepted(at_ms(0), Some(5), 5);
        contact.record_accepted(at_ms(100), Some(7), 5);
        contact.record_accepted(at_ms(200), Some(9), 5);
        let current = |applied| {
            let mut state = contact.0.lock();
            state.advance(applied);
            state.current
        };
        assert_eq!(current(6), Some(at_ms(0)));
        assert_eq!(current(7), Some(at_ms(100)));
        assert_eq!(current(8), Some(at_ms(100)));
        contact.record_accepted(at_ms(300), Some(9), 9);
        assert_eq!(current(9), Some(at_ms(300)));
        assert_eq!(contact.0.lock().last, Some(at_ms(300)));
    }

    #[test]
    fn pending_queue_is_bounded() {
        let contact = LeaderContact::default();
        let begin = Instant::now();
        for message in 0..10_000 {
            contact.record_accepted(begin + Duration::from_millis(message), Some(7 + message), 5);
        }
        assert_eq!(contact.0.lock().pending.len(), PENDING_MAX);
        assert_eq!(contact.age(5), None);
    }
}
