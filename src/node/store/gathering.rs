//! Whether the next group of writes is held for clients that are about to come back.
//!
//! Clients that write again as soon as they are answered fall into parts that take turns: while the
//! group of one is in flight the others gather, everybody waits for several flights instead of one,
//! and the cluster pays for as many groups. Held until the answered ones are back, a group has them
//! all. Nobody knows who comes back and when, so it is tried, and done again where it pays:
//!
//! - if some came, and hardly anybody comes while the group is in flight, it had them all; or
//! - a moment of holding costs each write that waits already that moment, and saves each that
//!   arrives meanwhile the flight which it would have waited for. Clients that write at times of
//!   their own come out even; so the savings must be clearly greater.
//!
//! Where it does not pay, it is tried ever more rarely.

use std::time::Duration;

/// What the last groups have taught.
#[derive(Debug, Default)]
pub(super) struct Gathering {
    /// Writes that were answered or waited when the last group ended: if all clients write again,
    /// as many come together.
    expected: usize,
    /// How long the last group took, from its beginning to its answers.
    flight: Duration,
    /// How many writes the next group is held for; 0: it is not.
    awaited: usize,
    /// What came of holding the group in flight, if it was held.
    held: Option<DelayOutcome>,
    /// Groups that are not held before it is tried again.
    rest: u32,
    /// The length of the last such rest.
    rest_last: u32,
}

impl Gathering {
    /// A group of `answered` writes has ended after `flight`; as many as `waiting` have come since
    /// it was taken.
    pub(super) fn group_ended(&mut self, answered: usize, waiting: usize, flight: Duration) {
        self.expected = answered + waiting;
        self.flight = flight;
        if let Some(held) = self.held.take() {
            let pays = match held {
                DelayOutcome::Gain => true,
                DelayOutcome::Loss => waiting * LATE_ONE_IN <= answered,
                DelayOutcome::InVain => false,
            };
            // Some pay by chance: so one success is not enough to hold every group again, nor one
            // failure to give it up.
            self.rest_last = if pays {
                self.rest_last / 2
            } else {
                (self.rest_last * 2).clamp(1, REST_MAX)
            };
            self.rest = self.rest_last;
        }
    }

    /// How long at most the next group is held, of which so many writes are `waiting`. Called once
    /// for each group; `ended` must follow if it is held.
    pub(super) fn begin(&mut self, waiting: usize) -> Option<Duration> {
        if waiting >= self.expected {
            return None;
        }
        if self.rest > 0 {
            self.rest -= 1;
            return None;
        }
        self.awaited = self.expected;
        Some((self.flight * FLIGHTS_HELD).min(HELD_MAX))
    }

    /// Whether a group is held, and for more than so many writes that are `waiting`.
    pub(super) fn misses(&self, waiting: usize) -> bool {
        waiting < self.awaited
    }

    /// Whether a group is held, and has what it is held for.
    pub(super) fn is_complete(&self, waiting: usize) -> bool {
        self.awaited > 0 && waiting >= self.awaited
    }

    /// The group was held for a time: `waiting` writes paid for it, `arrived` ones gained.
    pub(super) fn ended(&mut self, waiting: usize, arrived: usize, held: Duration) {
        self.awaited = 0;
        let total = |each: Duration, count: usize| each.as_nanos() * count as u128;
        let (saved, cost) = (total(self.flight, arrived), total(held, waiting));
        self.held = Some(match arrived {
            0 => DelayOutcome::InVain,
            _ if saved * 2 >= cost * 3 => DelayOutcome::Gain,
            _ => DelayOutcome::Loss,
        });
    }
}

/// What came of holding a group, before it was sent.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum DelayOutcome {
    /// Those who came were saved clearly more than those who waited paid.
    Gain,
    /// Some came. It pays nevertheless if they were all.
    Loss,
    /// Nobody came.
    InVain,
}

/// The longest time that a group is held, in flights of the last one: clients of another node need
/// more than one to come back.
const FLIGHTS_HELD: u32 = 2;
/// A group had all clients if at most one comes while it is in flight for so many of its writes. Of
/// clients that write at times of their own one in three does, or more: the group's writes came in
/// three flights at most, these in one.
const LATE_ONE_IN: usize = 4;
/// A group may take seconds; the next one is not held for longer than clients take that are near.
const HELD_MAX: Duration = Duration::from_millis(5);
/// Groups between two attempts where they do not pay.
const REST_MAX: u32 = 64;

#[cfg(test)]
mod tests {
    use super::*;

    const FLIGHT: Duration = Duration::from_millis(1);
    const SOON: Duration = Duration::from_micros(200);

    /// After a group of which so many writes were answered while others wait.
    fn after(answered: usize, waiting: usize) -> Gathering {
        let mut gathering = Gathering::default();
        gathering.group_ended(answered, waiting, FLIGHT);
        gathering
    }

    #[test]
    fn a_client_that_is_alone_is_never_held() {
        let mut gathering = Gathering::default();
        assert_eq!(gathering.begin(1), None, "the first group of all");
        gathering.group_ended(1, 0, FLIGHT);
        assert_eq!(gathering.begin(1), None);
    }

    #[test]
    fn a_group_is_held_until_all_are_back() {
        let mut gathering = after(32, 32);
        assert!(
            !gathering.misses(32) && !gathering.is_complete(64),
            "not yet"
        );
        assert_eq!(gathering.begin(32), Some(2 * FLIGHT));
        assert!(gathering.misses(63) && !gathering.is_complete(63));
        assert!(!gathering.misses(64) && gathering.is_complete(64));
        gathering.ended(32, 32, SOON);
        assert!(
            !gathering.misses(0) && !gathering.is_complete(64),
            "no more"
        );
        gathering.group_ended(64, 0, FLIGHT);
        assert_eq!(gathering.begin(1), Some(2 * FLIGHT), "it paid");
        assert_eq!(gathering.begin(64), None, "all are there");
    }

    /// How many groups are not held before the next one that is.
    fn rest(gathering: &mut Gathering) -> usize {
        (0..).take_while(|_| gathering.begin(5).is_none()).count()
    }

    #[test]
    fn where_nobody_comes_back_it_is_tried_ever_more_rarely() {
        let mut gathering = after(5, 5);
        let mut rests = Vec::new();
        for _ in 0..9 {
            rests.push(rest(&mut gathering));
            gathering.ended(5, 5, FLIGHT);
            gathering.group_ended(10, 5, FLIGHT);
        }
        assert_eq!(rests, [0, 1, 2, 4, 8, 16, 32, 64, 64]);
        let mut rests = Vec::new();
        for _ in 0..9 {
            rests.push(rest(&mut gathering));
            gathering.ended(5, 5, SOON);
            gathering.group_ended(10, 5, FLIGHT);
        }
        assert_eq!(rests, [64, 32, 16, 8, 4, 2, 1, 0, 0], "now they do");
    }

    #[test]
    fn two_writes_that_met_by_chance_are_not_waited_for_again() {
        let mut gathering = after(1, 1);
        assert!(gathering.begin(1).is_some());
        gathering.ended(1, 0, 2 * FLIGHT);
        gathering.group_ended(1, 0, FLIGHT);
        gathering.group_ended(1, 1, FLIGHT);
        assert_eq!(gathering.begin(1), None);
    }

    #[test]
    fn clients_that_are_far_are_worth_waiting_for_if_all_come() {
        let mut gathering = after(5, 5);
        for _ in 0..3 {
            assert_eq!(rest(&mut gathering), 0);
            gathering.ended(5, 5, 2 * FLIGHT);
            gathering.group_ended(10, 2, FLIGHT);
        }
    }

    #[test]
    fn a_group_that_took_seconds_does_not_hold_the_next_one_for_seconds() {
        let mut gathering = Gathering::default();
        gathering.group_ended(2, 0, Duration::from_secs(20));
        assert_eq!(gathering.begin(1), Some(HELD_MAX));
    }
}
