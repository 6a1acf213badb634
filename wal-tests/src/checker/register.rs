//! A linearizability checker for single registers.
//!
//! For each register, the checker searches for an order of the operations that respects real time
//! and explains every result. It uses the algorithm of Wing and Gong with Lowe's memoization of
//! states, and does not use the log indexes or journal positions that the server reported.
//!
//! Verified: linearizability of set, compare-and-set, and reads at level linearizable or strong.
//!
//! Not verified: consistency across registers; requests with more than one action; reads at levels
//! none and weak. A write with an unknown outcome may take effect at any time after it began, or
//! never. If the search exceeds its step limit, the register is reported as undecided, never as
//! linearizable.

use std::collections::{BTreeMap, HashSet};

use crate::history::{Action, CommitStatus, Operation, Output};

/// The result of the check.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Verdict {
    /// The keys of registers that are not linearizable.
    pub wrong: Vec<u64>,
    /// The keys of registers for which the search reached its step limit.
    pub undecided: Vec<u64>,
    /// The number of linearizable registers.
    pub right: usize,
    /// The total number of operations checked.
    pub operations: usize,
}

/// Checks all registers.
#[must_use]
pub fn check(operations: &[Operation]) -> Verdict {
    let mut by_key: BTreeMap<u64, Vec<Call>> = BTreeMap::new();
    for operation in operations {
        if let Some((key, call)) = call(operation) {
            by_key.entry(key).or_default().push(call);
        }
    }
    let mut verdict = Verdict::default();
    for (key, calls) in by_key {
        verdict.operations += calls.len();
        match Search::new(&calls).run(STEPS_MAX) {
            Some(true) => verdict.right += 1,
            Some(false) => verdict.wrong.push(key),
            None => verdict.undecided.push(key),
        }
    }
    verdict
}

/// An operation on one register.
struct Call {
    begun: u64,
    /// `u64::MAX` if the outcome is unknown, so the operation may never have taken effect.
    ended: u64,
    kind: Kind,
}

#[derive(Clone, Copy)]
enum Kind {
    Read(Option<i64>),
    Set(i64),
    /// The expected value, the new value, and whether the swap succeeded, if known.
    Cas(i64, i64, Option<bool>),
}

impl Kind {
    /// Returns the next state, or `None` if the operation is impossible in `state`.
    fn step(self, state: Option<i64>) -> Option<Option<i64>> {
        match self {
            Self::Read(seen) => (seen == state).then_some(state),
            Self::Set(value) => Some(Some(value)),
            Self::Cas(from, to, done) => {
                let fits = state == Some(from);
                // With an unknown outcome, a failed swap is equivalent to one that never ran.
                let happened = done.unwrap_or(true) == fits;
                happened.then_some(if fits { Some(to) } else { state })
            }
        }
    }
}

/// Converts a single-register operation that may have taken effect into its key and a [`Call`].
fn call(operation: &Operation) -> Option<(u64, Call)> {
    let [action] = operation.actions.as_slice() else {
        return None;
    };
    let known = operation.is_acknowledged();
    if operation.commit_status == CommitStatus::Rejected || !operation.is_current() {
        return None;
    }
    let (key, kind) = match (action, operation.outputs.first()) {
        (Action::ReadRegister(key), Some(Output::Numbers(seen))) => {
            (*key, Kind::Read(seen.first().copied()))
        }
        (Action::Set { key, value }, _) => (*key, Kind::Set(*value)),
        (Action::Cas { key, from, to }, output) => {
            let done = known.then(|| output == Some(&Output::Changed(1)));
            (*key, Kind::Cas(*from, *to, done))
        }
        _ => return None,
    };
    let call = Call {
        begun: operation.begun,
        ended: operation.end(),
        kind,
    };
    Some((key, call))
}

/// The search state. Invocations and completions form a doubly linked list in time order. An
/// operation is unlinked from the list when it is linearized.
struct Search<'a> {
    calls: &'a [Call],
    /// In time order: the operation, and whether the event is its completion.
    events: Vec<(usize, bool)>,
    /// The successor of each event. The last element is the list head.
    next: Vec<usize>,
    previous: Vec<usize>,
    /// The index in `events` of each operation's completion.
    end_of: Vec<usize>,
    begin_of: Vec<usize>,
    done: Vec<u64>,
    state: Option<i64>,
    /// The operations linearized so far, each with the state before it.
    order: Vec<(usize, Option<i64>)>,
    known: HashSet<(Vec<u64>, Option<i64>)>,
}

impl<'a> Search<'a> {
    fn new(calls: &'a [Call]) -> Self {
        let mut points: Vec<(u64, bool, usize)> = Vec::new();
        for (at, call) in calls.iter().enumerate() {
            // On a tie, invocations sort before completions.
            points.push((call.begun, false, at));
            points.push((call.ended, true, at));
        }
        points.sort_unstable();
        let events: Vec<(usize, bool)> = points.iter().map(|&(_, end, at)| (at, end)).collect();
        let head = events.len();
        let (mut begin_of, mut end_of) = (vec![0; calls.len()], vec![0; calls.len()]);
        for (position, &(at, is_end)) in events.iter().enumerate() {
            if is_end {
                end_of[at] = position;
            } else {
                begin_of[at] = position;
            }
        }
        Self {
            calls,
            next: (1..=head).chain([0]).collect(),
            previous: [head].into_iter().chain(0..head).collect(),
            events,
            end_of,
            begin_of,
            done: vec![0; calls.len().div_ceil(64)],
            state: None,
            order: Vec::new(),
            known: HashSet::new(),
        }
    }

    /// Returns whether a linearization exists, or `None` after `steps_max` steps.
    fn run(mut self, steps_max: usize) -> Option<bool> {
        let head = self.events.len();
        let mut at = self.next[head];
        for _ in 0..steps_max {
            if at == head {
                return Some(true);
            }
            let (call, is_end) = self.events[at];
            if !is_end {
                at = if self.try_next(call) {
                    self.next[head]
                } else {
                    self.next[at]
                };
            } else if self.calls[call].ended == u64::MAX {
                // All remaining operations have unknown outcomes and can be omitted.
                return Some(true);
            } else {
                // This operation completed without being linearized, so backtrack.
                let Some((last, before)) = self.order.pop() else {
                    return Some(false);
                };
                self.state = before;
                self.done[last / 64] &= !(1 << (last % 64));
                self.put_back(self.end_of[last]);
                self.put_back(self.begin_of[last]);
                at = self.next[self.begin_of[last]];
            }
        }
        None
    }

    /// Linearizes an operation next, unless that is impossible or was already explored.
    fn try_next(&mut self, call: usize) -> bool {
        let kind = self.calls[call].kind;
        let Some(state) = kind.step(self.state) else {
            return false;
        };
        // Pruning: an operation with an unknown outcome is placed only directly before an operation
        // that depends on it. From any other position it can be moved there or omitted.
        if let Some(&(last, before)) = self.order.last()
            && self.calls[last].ended == u64::MAX
            && kind.step(before).is_some()
        {
            return false;
        }
        self.done[call / 64] |= 1 << (call % 64);
        if !self.known.insert((self.done.clone(), state)) {
            self.done[call / 64] &= !(1 << (call % 64));
            return false;
        }
        self.order.push((call, self.state));
        self.state = state;
        self.lift(self.begin_of[call]);
        self.lift(self.end_of[call]);
        true
    }

    fn lift(&mut self, at: usize) {
        let (previous, next) = (self.previous[at], self.next[at]);
        self.next[previous] = next;
        self.previous[next] = previous;
    }

    /// Undoes [`Self::lift`]. Must be called in reverse order of lifting.
    fn put_back(&mut self, at: usize) {
        let (previous, next) = (self.previous[at], self.next[at]);
        self.next[previous] = at;
        self.previous[next] = at;
    }
}

/// The step limit per register, which takes a few seconds to reach.
const STEPS_MAX: usize = 5_000_000;
