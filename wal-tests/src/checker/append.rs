//! A list-append checker based on Elle (Kingsbury and Alvaro, 2020).
//!
//! The checker infers the version order of each list from the values that were read, builds the
//! dependency graph of the transactions, and searches it for cycles. It does not use the log
//! indexes or journal positions that the server reported.
//!
//! Verified: strict serializability, as far as the lists reveal it, of all transactions that append
//! to lists or read them at level linearizable or strong. Cycles are classified as in Adya (1999):
//!
//! | Name | Edges in the cycle |
//! |---|---|
//! | G0 | only write-write |
//! | G1c | write-write and write-read |
//! | G-single | exactly one read-write (lost update, stale read, read skew) |
//! | G2 | more than one read-write (write skew, long fork) |
//! | ... in real time | also real-time precedence |
//!
//! The checker also detects aborted reads (G1a), intermediate reads (G1b), elements that were never
//! written, duplicate elements, incompatible list orders, and transactions that miss their own
//! writes.
//!
//! Not verified: keys that were never read; transactions that read nothing and whose writes are
//! never read; reads at levels none and weak; operations on other tables. A transaction with an
//! unknown outcome counts as committed only once one of its writes has been observed.

use std::collections::{HashMap, HashSet};

use super::order::{Graph, Reason};
use crate::history::{Action, CommitStatus, Operation, Output};

/// A consistency anomaly. Operations are identified by their IDs.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Anomaly {
    /// G1a: the first operation read a write of the second, which was rejected.
    AbortedRead(u64, u64),
    /// A dependency cycle: each operation must precede the next, and the last the first.
    Cycle(&'static str, Vec<(u64, Reason)>),
    /// The operation read a list that is not a prefix of the longest list read for that key.
    ContradictingLists(u64),
    /// The operation read a list with a duplicate element.
    Duplicate(u64),
    /// G1b: the first operation read an intermediate write of the second.
    IntermediateRead(u64, u64),
    /// The operation's reads are inconsistent with its own earlier reads or writes.
    Internal(u64),
    /// The operation read an element that was never written.
    Phantom(u64, i64),
}

/// Returns all anomalies, sorted.
#[must_use]
pub fn check(operations: &[Operation]) -> Vec<Anomaly> {
    let transactions: Vec<&Operation> = operations.iter().filter(|it| takes_part(it)).collect();
    let mut found = Vec::new();
    let lists = Lists::of(&transactions, &mut found);
    let mut graph = Graph::new(transactions.len());
    lists.add_edges(&transactions, &mut graph);
    add_real_time(&transactions, &mut graph);
    found.extend(classify_cycles(&transactions, &graph));
    found.sort();
    found.dedup();
    found
}

fn takes_part(operation: &Operation) -> bool {
    let lists = |action: &Action| matches!(action, Action::Append { .. } | Action::ReadList(_));
    operation.is_current() && operation.actions.iter().any(lists)
}

/// The version orders and reads inferred from a history.
struct Lists {
    /// Maps key and element to the appending transaction, and whether the element was that
    /// transaction's last append to the key.
    writers: HashMap<(u64, i64), (usize, bool)>,
    /// The longest list that was read for each key.
    orders: HashMap<u64, Vec<i64>>,
    /// External reads: transaction, key, and the number of elements written by other transactions.
    reads: Vec<(usize, u64, usize)>,
}

impl Lists {
    fn of(transactions: &[&Operation], found: &mut Vec<Anomaly>) -> Self {
        let mut lists = Self {
            writers: writers(transactions),
            orders: HashMap::new(),
            reads: Vec::new(),
        };
        for transaction in transactions {
            for (key, list) in lists_read(transaction) {
                let order = lists.orders.entry(key).or_default();
                if order.len() < list.len() {
                    list.clone_into(order);
                }
            }
        }
        for (at, transaction) in transactions.iter().enumerate() {
            lists.check_reads(at, transaction, transactions, found);
        }
        lists
    }

    /// Checks and records the reads of one transaction.
    fn check_reads(
        &mut self,
        at: usize,
        transaction: &Operation,
        transactions: &[&Operation],
        found: &mut Vec<Anomaly>,
    ) {
        let id = transaction.id;
        for (key, list) in lists_read(transaction) {
            if !self.orders[&key].starts_with(list) {
                found.push(Anomaly::ContradictingLists(id));
            }
            let distinct: HashSet<_> = list.iter().collect();
            if distinct.len() < list.len() {
                found.push(Anomaly::Duplicate(id));
            }
        }
        let mut own: HashMap<u64, Vec<i64>> = HashMap::new();
        let mut seen: HashMap<u64, Vec<i64>> = HashMap::new();
        for (action, output) in transaction.actions.iter().zip(&transaction.outputs) {
            match (action, output) {
                (Action::Append { key, value }, _) => own.entry(*key).or_default().push(*value),
                (Action::ReadList(key), Output::Numbers(list)) => {
                    let own = own.get(key).map_or(&[][..], Vec::as_slice);
                    let Some(foreign) = list.strip_suffix(own) else {
                        found.push(Anomaly::Internal(id));
                        continue;
                    };
                    if seen.get(key).is_some_and(|before| before != foreign) {
                        found.push(Anomaly::Internal(id));
                    }
                    seen.insert(*key, foreign.to_vec());
                    self.reads.push((at, *key, foreign.len()));
                }
                _ => {}
            }
        }
        for (key, list) in seen {
            self.check_elements(at, transactions, key, &list, found);
        }
    }

    /// Checks the origin of the list elements that other transactions wrote.
    fn check_elements(
        &self,
        at: usize,
        transactions: &[&Operation],
        key: u64,
        list: &[i64],
        found: &mut Vec<Anomaly>,
    ) {
        let id = transactions[at].id;
        let mut last = None;
        for &value in list {
            last = self.writers.get(&(key, value)).copied();
            match last {
                None => found.push(Anomaly::Phantom(id, value)),
                Some((writer, _))
                    if transactions[writer].commit_status == CommitStatus::Rejected =>
                {
                    found.push(Anomaly::AbortedRead(id, transactions[writer].id));
                }
                Some(_) => {}
            }
        }
        if let Some((writer, is_last)) = last
            && !is_last
            && writer != at
        {
            found.push(Anomaly::IntermediateRead(id, transactions[writer].id));
        }
    }

    fn add_edges(&self, transactions: &[&Operation], graph: &mut Graph) {
        let writer = |key: u64, value: i64| self.writers.get(&(key, value)).map(|found| found.0);
        // An acknowledged append that is missing from the longest list is ordered after that list.
        let mut unseen: HashMap<u64, Vec<usize>> = HashMap::new();
        for (&(key, value), &(at, _)) in &self.writers {
            let acknowledged = transactions[at].is_acknowledged();
            let order = self.orders.get(&key);
            if acknowledged && order.is_some_and(|order| !order.contains(&value)) {
                unseen.entry(key).or_default().push(at);
            }
        }
        for (&key, order) in &self.orders {
            for pair in order.windows(2) {
                if let (Some(one), Some(next)) = (writer(key, pair[0]), writer(key, pair[1])) {
                    graph.add(one, next, Reason::WriteWrite);
                }
            }
            if let Some(last) = order.last().and_then(|&value| writer(key, value)) {
                for &later in unseen.get(&key).into_iter().flatten() {
                    graph.add(last, later, Reason::WriteWrite);
                }
            }
        }
        for &(reader, key, length) in &self.reads {
            let order = &self.orders[&key];
            if let Some(&value) = length.checked_sub(1).and_then(|last| order.get(last))
                && let Some(writer) = writer(key, value)
            {
                graph.add(writer, reader, Reason::WriteRead);
            }
            match order.get(length) {
                Some(&next) => {
                    if let Some(writer) = writer(key, next) {
                        graph.add(reader, writer, Reason::ReadWrite);
                    }
                }
                None => {
                    for &later in unseen.get(&key).into_iter().flatten() {
                        graph.add(reader, later, Reason::ReadWrite);
                    }
                }
            }
        }
    }
}

/// Returns the key and contents of each list that a transaction read.
fn lists_read(transaction: &Operation) -> impl Iterator<Item = (u64, &[i64])> {
    let answered = transaction.actions.iter().zip(&transaction.outputs);
    answered.filter_map(|(action, output)| match (action, output) {
        (Action::ReadList(key), Output::Numbers(list)) => Some((*key, list.as_slice())),
        _ => None,
    })
}

fn writers(transactions: &[&Operation]) -> HashMap<(u64, i64), (usize, bool)> {
    let mut writers = HashMap::new();
    for (at, transaction) in transactions.iter().enumerate() {
        let mut last: HashMap<u64, i64> = HashMap::new();
        for action in &transaction.actions {
            if let Action::Append { key, value } = action {
                if let Some(before) = last.insert(*key, *value) {
                    writers.insert((*key, before), (at, false));
                }
                writers.insert((*key, *value), (at, true));
            }
        }
    }
    writers
}

/// Adds real-time precedence edges. The edges pass through a chain of auxiliary nodes, one per
/// completion, which keeps their number linear instead of quadratic.
fn add_real_time(transactions: &[&Operation], graph: &mut Graph) {
    let mut ends: Vec<(u64, usize)> = Vec::new();
    for (at, transaction) in transactions.iter().enumerate() {
        if transaction.is_acknowledged() {
            ends.push((transaction.ended, at));
        }
    }
    ends.sort_unstable();
    let mut begins: Vec<(u64, usize)> = Vec::new();
    for (at, transaction) in transactions.iter().enumerate() {
        if transaction.commit_status != CommitStatus::Rejected {
            begins.push((transaction.begun, at));
        }
    }
    begins.sort_unstable();
    let mut ended = ends.into_iter().peekable();
    let mut point = None;
    for (begun, at) in begins {
        while let Some((_, before)) = ended.next_if(|(end, _)| *end < begun) {
            let next = graph.add_node();
            graph.add(before, next, Reason::RealTime);
            if let Some(earlier) = point {
                graph.add(earlier, next, Reason::RealTime);
            }
            point = Some(next);
        }
        if let Some(point) = point {
            graph.add(point, at, Reason::RealTime);
        }
    }
}

fn classify_cycles(transactions: &[&Operation], graph: &Graph) -> Vec<Anomaly> {
    use Reason::{ReadWrite, RealTime, WriteRead, WriteWrite};
    let kinds: [(&str, &[Reason], &[Reason]); 8] = [
        ("G0", &[WriteWrite], &[WriteWrite]),
        ("G1c", &[WriteRead], &[WriteWrite, WriteRead]),
        ("G-single", &[ReadWrite], &[WriteWrite, WriteRead]),
        ("G2", &[ReadWrite], &[WriteWrite, WriteRead, ReadWrite]),
        ("G0 in real time", &[WriteWrite], &[WriteWrite, RealTime]),
        (
            "G1c in real time",
            &[WriteRead],
            &[WriteWrite, WriteRead, RealTime],
        ),
        (
            "G-single in real time",
            &[ReadWrite],
            &[WriteWrite, WriteRead, RealTime],
        ),
        (
            "G2 in real time",
            &[ReadWrite],
            &[WriteWrite, WriteRead, ReadWrite, RealTime],
        ),
    ];
    let mut known: HashSet<usize> = HashSet::new();
    let mut found = Vec::new();
    for (name, one, rest) in kinds {
        for cycle in graph.cycles(one, rest) {
            // Drop the auxiliary real-time nodes.
            let named: Vec<(usize, Reason)> = cycle
                .into_iter()
                .filter(|(at, _)| *at < transactions.len())
                .collect();
            // Skip a cycle that was already reported under a more severe class.
            if named.iter().all(|(at, _)| known.contains(at)) {
                continue;
            }
            known.extend(named.iter().map(|(at, _)| *at));
            let named = named
                .into_iter()
                .map(|(at, reason)| (transactions[at].id, reason));
            found.push(Anomaly::Cycle(name, named.collect()));
        }
    }
    found
}
