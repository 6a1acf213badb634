//! Checks interactive transactions on lists for strict serializability.
//!
//! Each transaction is reduced to its external reads and its surviving appends, and
//! [`super::append`] searches the result for dependency cycles and for aborted, intermediate and
//! duplicated writes. In addition:
//!
//! * Every read includes the transaction's own appends, except those that were undone.
//! * An append that failed, or that a savepoint undid, is never visible.
//! * A committed transaction is complete in the final lists. A transaction with an unknown outcome
//!   is complete or absent, and counts as committed if it is present.
//! * The reads of a transaction that did not commit are serializable too, as a read-only
//!   transaction.

use std::collections::BTreeMap;

use super::append;
use crate::history::{Access, Action, CommitStatus, Operation, Output};

/// The elements of each list, by key.
pub type Lists = BTreeMap<u64, Vec<i64>>;

/// A transaction as its client observed it.
#[derive(Clone, Debug)]
pub struct Transaction {
    /// A unique ID, above 0. Anomalies name the read of the final lists as transaction 0.
    pub id: u64,
    /// When the first request was sent, on a clock that all clients share.
    pub begun: u64,
    /// When the last response arrived.
    pub ended: u64,
    /// The outcome as known to the client.
    pub commit_status: CommitStatus,
    /// The statements, in order.
    pub events: Vec<Event>,
}

/// A statement of a transaction. Elements are unique within a history.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Event {
    /// The list with this key had these elements.
    Read(u64, Vec<i64>),
    /// An element was appended to the list with this key.
    Append(u64, i64),
    /// An append returned an error.
    FailedAppend(u64, i64),
    /// A savepoint was created.
    Savepoint,
    /// The appends since the innermost savepoint were undone. The savepoint remains.
    RollbackTo,
    /// The innermost savepoint was released.
    Release,
}

/// A violation of strict serializability. Transactions are identified by their IDs.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Anomaly {
    /// A read does not end with the transaction's own appends.
    OwnWriteMissing(u64),
    /// The transaction committed, but the final lists have none of its appends.
    Lost(u64),
    /// The final lists have only some of the transaction's appends.
    Partial(u64),
    /// An anomaly among the reads and appends of all transactions.
    History(append::Anomaly),
}

/// Returns all anomalies. `last` was read after all transactions had ended.
#[must_use]
pub fn check(transactions: &[Transaction], last: &Lists) -> Vec<Anomaly> {
    let mut found = Vec::new();
    let mut operations = Vec::new();
    let mut last_reads = last.clone();
    for transaction in transactions {
        let Transaction { id, begun, .. } = *transaction;
        let effects = Effects::of(transaction, &mut found);
        let is_present =
            |(key, element): &&(u64, i64)| last.get(key).is_some_and(|list| list.contains(element));
        let present = effects.appends.iter().filter(is_present).count();
        let (commit_status, ended) = match transaction.commit_status {
            // The commit may have happened after the client stopped waiting.
            CommitStatus::Unknown if present > 0 => (CommitStatus::Acknowledged, u64::MAX),
            commit_status => (commit_status, transaction.ended),
        };
        let part = |time, commit_status, reads, appends| {
            operation(id, time, commit_status, reads, appends)
        };
        let time = (begun, ended);
        operations.push(part(time, CommitStatus::Rejected, &[], &effects.undone));
        if commit_status == CommitStatus::Acknowledged {
            operations.push(part(time, commit_status, &effects.reads, &effects.appends));
            match present {
                all if all == effects.appends.len() => {}
                0 => found.push(Anomaly::Lost(id)),
                _ => found.push(Anomaly::Partial(id)),
            }
        } else {
            operations.push(part(time, commit_status, &[], &effects.appends));
            let acknowledged = CommitStatus::Acknowledged;
            operations.push(part(time, acknowledged, &effects.reads, &[]));
        }
        for (key, _) in &effects.appends {
            last_reads.entry(*key).or_default();
        }
    }
    let reads: Vec<_> = last_reads.into_iter().collect();
    let time = (u64::MAX, u64::MAX);
    operations.push(operation(0, time, CommitStatus::Acknowledged, &reads, &[]));
    found.extend(append::check(&operations).into_iter().map(Anomaly::History));
    found
}

/// What a transaction observed of others, and what they may observe of it.
#[derive(Default)]
struct Effects {
    /// The lists that it read, without its own appends.
    reads: Vec<(u64, Vec<i64>)>,
    /// The appends that take effect if it commits.
    appends: Vec<(u64, i64)>,
    /// The appends that must never take effect.
    undone: Vec<(u64, i64)>,
}

impl Effects {
    fn of(transaction: &Transaction, found: &mut Vec<Anomaly>) -> Self {
        let mut effects = Self::default();
        let mut savepoints = Vec::new();
        for event in &transaction.events {
            match *event {
                Event::Read(key, ref list) => {
                    let own = effects.appends.iter().filter(|append| append.0 == key);
                    let own: Vec<i64> = own.map(|append| append.1).collect();
                    match list.strip_suffix(own.as_slice()) {
                        Some(external) => effects.reads.push((key, external.to_vec())),
                        None => found.push(Anomaly::OwnWriteMissing(transaction.id)),
                    }
                }
                Event::Append(key, element) => effects.appends.push((key, element)),
                Event::FailedAppend(key, element) => effects.undone.push((key, element)),
                Event::Savepoint => savepoints.push(effects.appends.len()),
                Event::RollbackTo => {
                    let kept = savepoints.last().copied().unwrap_or(0);
                    effects.undone.extend(effects.appends.drain(kept..));
                }
                Event::Release => savepoints.truncate(savepoints.len().saturating_sub(1)),
            }
        }
        effects
    }
}

/// Builds an operation that reads and then appends.
fn operation(
    id: u64,
    (begun, ended): (u64, u64),
    commit_status: CommitStatus,
    reads: &[(u64, Vec<i64>)],
    appends: &[(u64, i64)],
) -> Operation {
    let reads = reads
        .iter()
        .map(|(key, list)| (Action::ReadList(*key), Output::Numbers(list.clone())));
    let appends = appends
        .iter()
        .map(|&(key, value)| (Action::Append { key, value }, Output::Changed(1)));
    let (actions, outputs) = reads.chain(appends).unzip();
    Operation {
        id,
        client: 0,
        node: 0,
        start: 0,
        actions,
        access: Access::Write { journalled: false },
        begun,
        ended,
        commit_status,
        outputs,
        index: None,
        position: None,
        floor: 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    use CommitStatus::{Acknowledged, Rejected, Unknown};
    use Event::{Append, FailedAppend, Release, RollbackTo, Savepoint};

    fn read(key: u64, list: &[i64]) -> Event {
        Event::Read(key, list.to_vec())
    }

    /// Builds transactions that all overlap in time, numbered from 1.
    fn concurrent(transactions: &[(CommitStatus, &[Event])]) -> Vec<Transaction> {
        let numbered = (1..).zip(transactions);
        let built = numbered.map(|(id, &(commit_status, events))| Transaction {
            id,
            begun: 1,
            ended: 100,
            commit_status,
            events: events.to_vec(),
        });
        built.collect()
    }

    /// Builds transactions that run one after another.
    fn sequential(transactions: &[(CommitStatus, &[Event])]) -> Vec<Transaction> {
        let mut transactions = concurrent(transactions);
        for transaction in &mut transactions {
            (transaction.begun, transaction.ended) = (transaction.id * 2, transaction.id * 2 + 1);
        }
        transactions
    }

    /// Names the anomalies, given the final lists with keys 0 and 1.
    fn anomalies(transactions: &[Transaction], last: [&[i64]; 2]) -> Vec<String> {
        let last = (0..).zip(last).filter(|(_, list)| !list.is_empty());
        let last = last.map(|(key, list)| (key, list.to_vec())).collect();
        let name = |anomaly| match anomaly {
            Anomaly::History(append::Anomaly::Cycle(name, _)) => name.to_owned(),
            Anomaly::History(anomaly) => format!("{anomaly:?}"),
            anomaly => format!("{anomaly:?}"),
        };
        check(transactions, &last).into_iter().map(name).collect()
    }

    const NONE: [&str; 0] = [];

    #[test]
    fn undone_appends_must_be_invisible() {
        let events = [
            Append(0, 1),
            Savepoint,
            Append(0, 2),
            Savepoint,
            Append(0, 3),
            Release,
            read(0, &[1, 2, 3]),
            RollbackTo,
            FailedAppend(0, 4),
            Append(0, 5),
            read(0, &[1, 5]),
        ];
        let rolled_back = [Append(0, 6), read(0, &[1, 5, 6])];
        let history = sequential(&[(Acknowledged, &events), (Rejected, &rolled_back)]);
        assert_eq!(anomalies(&history, [&[1, 5], &[]]), NONE);
        for (element, writer) in [(2, 1), (3, 1), (4, 1), (6, 2)] {
            let found = anomalies(&history, [&[1, 5, element], &[]]);
            assert!(found.contains(&format!("AbortedRead(0, {writer})")));
        }
    }

    #[test]
    fn unknown_outcome_is_all_or_nothing() {
        let history = concurrent(&[(Unknown, &[Append(0, 1), Append(1, 2)])]);
        assert_eq!(anomalies(&history, [&[], &[]]), NONE);
        assert_eq!(anomalies(&history, [&[1], &[2]]), NONE);
        assert_eq!(anomalies(&history, [&[1], &[]])[0], "Partial(1)");
        assert_eq!(anomalies(&history, [&[1, 1], &[2]]), ["Duplicate(0)"]);
    }

    #[test]
    fn unknown_outcome_may_commit_late() {
        let history = sequential(&[(Unknown, &[Append(0, 1)]), (Acknowledged, &[read(0, &[])])]);
        assert_eq!(anomalies(&history, [&[1], &[]]), NONE);
    }

    #[test]
    fn detects_lost_update() {
        let history = concurrent(&[
            (Acknowledged, &[read(0, &[]), Append(0, 1)]),
            (Acknowledged, &[read(0, &[]), Append(0, 2)]),
        ]);
        assert_eq!(anomalies(&history, [&[2], &[]]), ["Lost(1)", "G-single"]);
        assert_eq!(anomalies(&history, [&[1, 2], &[]]), ["G-single"]);
    }

    #[test]
    fn detects_write_skew_with_unknown_outcome() {
        let history = concurrent(&[
            (Acknowledged, &[read(0, &[]), Append(1, 1)]),
            (Unknown, &[read(1, &[]), Append(0, 2)]),
        ]);
        assert_eq!(anomalies(&history, [&[], &[1]]), NONE);
        assert_eq!(anomalies(&history, [&[2], &[1]]), ["G2"]);
    }

    #[test]
    fn reads_must_be_current_even_if_rolled_back() {
        for reader in [Acknowledged, Rejected, Unknown] {
            let history = sequential(&[(Acknowledged, &[Append(0, 1)]), (reader, &[read(0, &[])])]);
            assert_eq!(anomalies(&history, [&[1], &[]]), ["G-single in real time"]);
        }
    }

    #[test]
    fn uncommitted_reads_must_be_consistent() {
        let writer = [Append(0, 1), Append(0, 2), Append(1, 3)];
        let first_anomaly = |reads: &[Event]| {
            let history = concurrent(&[(Acknowledged, &writer), (Rejected, reads)]);
            anomalies(&history, [&[1, 2], &[3]]).remove(0)
        };
        assert_eq!(first_anomaly(&[read(0, &[]), read(1, &[3])]), "G-single");
        assert!(first_anomaly(&[Append(1, 4), read(1, &[3])]).starts_with("OwnWriteMissing"));
        let history = concurrent(&[(Acknowledged, &writer), (Rejected, &[read(0, &[1])])]);
        let found = anomalies(&history, [&[1, 2], &[3]]);
        assert!(found.contains(&"IntermediateRead(2, 1)".to_owned()));
    }
}
