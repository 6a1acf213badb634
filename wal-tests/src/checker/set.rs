//! A checker for grow-only sets and bank balances. It does not use the log indexes or journal
//! positions that the server reported.
//!
//! Verified, for reads at every level:
//!
//! * Of any two reads of a set, one is a subset of the other (no long fork).
//! * No read returns an element that was rejected or never inserted.
//! * The sum of all balances is constant, and no balance is negative.
//!
//! Not verified: staleness and lost writes, which the real-time checkers cover.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use crate::history::{ACCOUNTS, Action, BALANCE, CommitStatus, Operation, Output};

/// A consistency anomaly. Operations are identified by their IDs.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Anomaly {
    /// The read returned an element that was rejected or never inserted.
    AbortedRead(u64, i64),
    /// Each of the two reads lacks an element that the other returned.
    LongFork(u64, u64),
    /// The read returned a wrong total, a wrong number of accounts, or a negative balance.
    WrongSum(u64),
}

/// Returns all anomalies and the number of reads checked.
#[must_use]
pub fn check(operations: &[Operation]) -> (Vec<Anomaly>, usize) {
    let mut inserted: HashMap<(u64, i64), CommitStatus> = HashMap::new();
    for operation in operations {
        for action in &operation.actions {
            if let Action::Insert { key, value } = action {
                inserted.insert((*key, *value), operation.commit_status);
            }
        }
    }
    let mut anomalies = Vec::new();
    let mut reads: BTreeMap<u64, Vec<(u64, BTreeSet<i64>)>> = BTreeMap::new();
    let mut count = 0;
    for operation in operations
        .iter()
        .filter(|operation| operation.is_acknowledged())
    {
        for (action, output) in operation.actions.iter().zip(&operation.outputs) {
            match (action, output) {
                (Action::ReadSet(key), Output::Numbers(seen)) => {
                    let bad = seen.iter().filter(|&&value| {
                        inserted
                            .get(&(*key, value))
                            .is_none_or(|&it| it == CommitStatus::Rejected)
                    });
                    anomalies.extend(bad.map(|&it| Anomaly::AbortedRead(operation.id, it)));
                    let seen = seen.iter().copied().collect();
                    reads.entry(*key).or_default().push((operation.id, seen));
                    count += 1;
                }
                (Action::ReadAccounts, Output::Numbers(balances)) => {
                    let sum: i64 = balances.iter().sum();
                    let is_valid = balances.len() as u64 == ACCOUNTS
                        && sum == BALANCE * balances.len() as i64
                        && balances.iter().all(|&balance| balance >= 0);
                    if !is_valid {
                        anomalies.push(Anomaly::WrongSum(operation.id));
                    }
                    count += 1;
                }
                _ => {}
            }
        }
    }
    for mut reads in reads.into_values() {
        reads.sort_by_key(|(_, seen)| seen.len());
        for pair in reads.windows(2) {
            if !pair[0].1.is_subset(&pair[1].1) {
                anomalies.push(Anomaly::LongFork(pair[0].0, pair[1].0));
            }
        }
    }
    (anomalies, count)
}
