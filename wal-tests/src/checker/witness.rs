//! The index-witness checker, which validates the serial order that the server reports. Apart from
//! sorting, it runs in linear time.
//!
//! Verified, for journalled writes and all reads:
//!
//! * An acknowledged write is in the journal exactly once, at the reported position. A rejected
//!   write is absent, and a write with an unknown outcome appears at most once. The journal has no
//!   other rows and no gaps.
//! * The reported log indexes do not decrease with the journal position.
//! * Replaying the operations in this order on a model yields the results that the clients
//!   received.
//! * The order respects real time for writes and for reads at levels linearizable and strong. No
//!   read at any level observes a write that began after the read completed.
//! * A read that specified the index of an earlier write observes that write.
//! * Reads at level none are monotonic within one incarnation of a node.
//!
//! Not verified: writes without a journal row and reads of their data; the results of writes with
//! an unknown outcome; staleness at levels none and weak; the timing of rejected writes; latency.
//!
//! The order comes from the server, so a wrong order is detected only if it contradicts results or
//! real time. For that reason [`super::register`] and [`super::append`] do not rely on it. A
//! history without acknowledged operations passes trivially, so callers should also check
//! [`Checked`].

use std::collections::{HashMap, HashSet};

use crate::history::{Access, Action, CommitStatus, Level, Model, Object, Operation, Output};

/// A consistency violation. Operations are identified by their IDs.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Violation {
    /// The operation is in the journal twice.
    Duplicate(u64),
    /// The read observed a write that began after the read completed.
    FutureRead(u64),
    /// The journal contains an operation that no client sent.
    Phantom(u64),
    /// The write's log index is missing or lower than that of an earlier write.
    IndexDecreased(u64),
    /// An acknowledged write is not in the journal.
    Lost(u64),
    /// An acknowledged write is not at the reported journal position.
    Misplaced(u64),
    /// The journal has a gap at this position.
    Missing(u64),
    /// A rejected write is in the journal.
    Rejected(u64),
    /// The read observed an older state than an earlier read on the same node.
    NonMonotonicRead(u64),
    /// The operation is ordered before one that completed before it began.
    Stale(u64),
    /// The operation's output differs from the model's, which is given.
    WrongOutput(u64, Option<Output>),
}

/// The number of operations checked, so that callers can reject a vacuous pass.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Checked {
    /// Acknowledged writes replayed.
    pub writes: usize,
    /// Writes with an unknown outcome that turned out to be committed.
    pub unknown_done: usize,
    /// Reads at level linearizable or strong.
    pub current_reads: usize,
    /// Reads at level none or weak.
    pub other_reads: usize,
}

/// Returns all violations and the number of operations checked. `journal` holds the position and
/// operation ID of each row of the final journal, in ascending order.
#[must_use]
pub fn check(operations: &[Operation], journal: &[(u64, u64)]) -> (Vec<Violation>, Checked) {
    let mut violations = Vec::new();
    let positions = positions(operations, journal, &mut violations);
    let mut writes: Vec<(u64, &Operation)> = Vec::new();
    let mut reads: Vec<(u64, &Operation)> = Vec::new();
    for operation in operations {
        match operation.access {
            Access::Write { journalled: true } => {
                writes.extend(
                    positions
                        .get(&operation.id)
                        .map(|&position| (position, operation)),
                );
            }
            Access::Read(_) if operation.is_acknowledged() => {
                reads.extend(operation.position.map(|position| (position, operation)));
            }
            Access::Write { journalled: false } | Access::Read(_) => {}
        }
    }
    writes.sort_by_key(|(position, _)| *position);
    reads.sort_by_key(|(position, _)| *position);
    let checked = Checked {
        writes: writes
            .iter()
            .filter(|(_, write)| write.is_acknowledged())
            .count(),
        unknown_done: writes
            .iter()
            .filter(|(_, write)| !write.is_acknowledged())
            .count(),
        current_reads: reads.iter().filter(|(_, read)| read.is_current()).count(),
        other_reads: reads.iter().filter(|(_, read)| !read.is_current()).count(),
    };
    check_indexes(&writes, &mut violations);
    replay(&writes, &reads, &unordered(operations), &mut violations);
    check_real_time(&writes, &reads, &mut violations);
    check_sessions(&reads, &mut violations);
    (violations, checked)
}

/// Maps each operation ID to its journal position, and checks the journal against the outcomes.
fn positions(
    operations: &[Operation],
    journal: &[(u64, u64)],
    violations: &mut Vec<Violation>,
) -> HashMap<u64, u64> {
    let mut positions = HashMap::new();
    for (expected, &(position, id)) in (1..).zip(journal) {
        if position != expected {
            violations.push(Violation::Missing(expected));
            break;
        }
        if positions.insert(id, position).is_some() {
            violations.push(Violation::Duplicate(id));
        }
    }
    let mut known = 0;
    for operation in operations
        .iter()
        .filter(|operation| operation.is_journalled())
    {
        let found = positions.get(&operation.id).copied();
        known += usize::from(found.is_some());
        match (operation.commit_status, found) {
            (CommitStatus::Acknowledged, None) => violations.push(Violation::Lost(operation.id)),
            (CommitStatus::Acknowledged, position) if position != operation.position => {
                violations.push(Violation::Misplaced(operation.id));
            }
            (CommitStatus::Rejected, Some(_)) => violations.push(Violation::Rejected(operation.id)),
            _ => {}
        }
    }
    if known < positions.len() {
        let asked: HashSet<u64> = operations.iter().map(|operation| operation.id).collect();
        let phantom = positions.keys().filter(|id| !asked.contains(id));
        violations.extend(phantom.map(|&id| Violation::Phantom(id)));
    }
    positions
}

/// Checks that log indexes do not decrease with the position. Writes in a batch share an index.
fn check_indexes(writes: &[(u64, &Operation)], violations: &mut Vec<Violation>) {
    let mut highest = 0;
    for (_, write) in writes.iter().filter(|(_, write)| write.is_acknowledged()) {
        let index = write.index.unwrap_or(0);
        if index < highest || index == 0 {
            violations.push(Violation::IndexDecreased(write.id));
        }
        highest = highest.max(index);
    }
}

/// Returns the objects written without a journal row. The order of those writes is unknown.
fn unordered(operations: &[Operation]) -> HashSet<Object> {
    let bare = Access::Write { journalled: false };
    let bare = operations
        .iter()
        .filter(|operation| operation.access == bare);
    bare.flat_map(|operation| operation.actions.iter().map(Action::object))
        .collect()
}

/// Replays the operations on the model in journal order and compares the outputs.
fn replay(
    writes: &[(u64, &Operation)],
    reads: &[(u64, &Operation)],
    unordered: &HashSet<Object>,
    violations: &mut Vec<Violation>,
) {
    let mut model = Model::default();
    let mut reads = reads.iter().peekable();
    let mut compare = |model: &mut Model, operation: &Operation| {
        for (at, action) in operation.actions.iter().enumerate() {
            if unordered.contains(&action.object()) {
                continue;
            }
            let expected = model.apply(action);
            let answered = operation.outputs.get(at);
            if operation.is_acknowledged() && (expected.is_none() || answered != expected.as_ref())
            {
                violations.push(Violation::WrongOutput(operation.id, expected));
            }
        }
    };
    for (position, write) in writes {
        while let Some((_, read)) = reads.next_if(|(seen, _)| seen < position) {
            compare(&mut model, read);
        }
        compare(&mut model, write);
    }
    for (_, read) in reads {
        compare(&mut model, read);
    }
}

fn check_real_time(
    writes: &[(u64, &Operation)],
    reads: &[(u64, &Operation)],
    violations: &mut Vec<Violation>,
) {
    // The latest start time of any write up to each position.
    let mut latest_begin = 0;
    let mut begins = Vec::with_capacity(writes.len());
    for (_, write) in writes {
        if write.end() < latest_begin {
            violations.push(Violation::Stale(write.id));
        }
        latest_begin = latest_begin.max(write.begun);
        begins.push(latest_begin);
    }
    // The earliest completion time of any write from each position on.
    let mut ends = vec![u64::MAX; writes.len() + 1];
    for at in (0..writes.len()).rev() {
        ends[at] = ends[at + 1].min(writes[at].1.end());
    }
    for (seen, read) in reads {
        let after = writes.partition_point(|(position, _)| position <= seen);
        if after > 0 && begins[after - 1] > read.ended {
            violations.push(Violation::FutureRead(read.id));
        }
        if read.is_current() && ends[after] < read.begun {
            violations.push(Violation::Stale(read.id));
        }
    }
    let current = reads.iter().filter(|(_, read)| read.is_current());
    let fell = non_monotonic_reads(current.copied().collect());
    violations.extend(fell.into_iter().map(Violation::Stale));
}

/// Returns the reads that observed an older state than a read that completed before they began.
fn non_monotonic_reads(mut reads: Vec<(u64, &Operation)>) -> Vec<u64> {
    let mut by_end = reads.clone();
    by_end.sort_by_key(|(_, read)| read.ended);
    reads.sort_by_key(|(_, read)| read.begun);
    let mut ended = by_end.into_iter().peekable();
    let mut highest = 0;
    let mut found = Vec::new();
    for (seen, read) in reads {
        while let Some((before, _)) = ended.next_if(|(_, other)| other.ended < read.begun) {
            highest = highest.max(before);
        }
        if seen < highest {
            found.push(read.id);
        }
    }
    found
}

/// Checks the session guarantees: read-your-writes and monotonic reads.
fn check_sessions(reads: &[(u64, &Operation)], violations: &mut Vec<Violation>) {
    let mut by_node: HashMap<(u8, u32), Vec<(u64, &Operation)>> = HashMap::new();
    for &(seen, read) in reads {
        if seen < read.floor {
            violations.push(Violation::Stale(read.id));
        }
        if read.access == Access::Read(Level::None) {
            let on_node = by_node.entry((read.node, read.start)).or_default();
            on_node.push((seen, read));
        }
    }
    for reads in by_node.into_values() {
        violations.extend(
            non_monotonic_reads(reads)
                .into_iter()
                .map(Violation::NonMonotonicRead),
        );
    }
}
