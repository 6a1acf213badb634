//! Tests of the checkers. Each handwritten history contains one anomaly that must be detected, and
//! is paired with a valid history that must pass.

use super::append::{self, Anomaly};
use super::witness::{self, Violation};
use super::{register, set};
use crate::history::{Access, Action, CommitStatus, Level, Operation, Output};

const WRITE: Access = Access::Write { journalled: true };
const READ: Access = Access::Read(Level::Linearizable);

/// Builds an acknowledged operation with the given start and end times.
fn operation(
    id: u64,
    (begun, ended): (u64, u64),
    access: Access,
    did: &[(Action, Output)],
) -> Operation {
    Operation {
        id,
        client: u32::try_from(id).unwrap(),
        node: 0,
        start: 0,
        actions: did.iter().map(|(action, _)| action.clone()).collect(),
        access,
        begun,
        ended,
        commit_status: CommitStatus::Acknowledged,
        outputs: did.iter().map(|(_, output)| output.clone()).collect(),
        index: None,
        position: None,
        floor: 0,
    }
}

fn numbers(numbers: &[i64]) -> Output {
    Output::Numbers(numbers.to_vec())
}

fn set_to(value: i64) -> (Action, Output) {
    (Action::Set { key: 1, value }, Output::Changed(1))
}

fn cas(from: i64, to: i64, done: bool) -> (Action, Output) {
    let output = Output::Changed(i64::from(done));
    (Action::Cas { key: 1, from, to }, output)
}

fn saw(values: &[i64]) -> (Action, Output) {
    (Action::ReadRegister(1), numbers(values))
}

fn append(key: u64, value: i64) -> (Action, Output) {
    (Action::Append { key, value }, Output::Changed(1))
}

fn list(key: u64, values: &[i64]) -> (Action, Output) {
    (Action::ReadList(key), numbers(values))
}

fn with_status(mut operation: Operation, commit_status: CommitStatus) -> Operation {
    operation.commit_status = commit_status;
    operation.outputs.clear();
    operation
}

/// Sets the operation's journal position and a matching log index.
fn at(mut operation: Operation, position: u64) -> Operation {
    operation.position = Some(position);
    operation.index = Some(10 + position);
    operation
}

mod by_index {
    use super::*;

    /// A valid history: 1 sets 5, then 2 sets 6, then 3 reads 6. Operation 4 was rejected.
    /// Operation 5 has an unknown outcome and committed last.
    fn valid_history() -> (Vec<Operation>, Vec<(u64, u64)>) {
        let operations = vec![
            at(operation(1, (0, 10), WRITE, &[set_to(5)]), 1),
            at(operation(2, (20, 30), WRITE, &[set_to(6)]), 2),
            at(operation(3, (40, 50), READ, &[saw(&[6])]), 2),
            with_status(
                operation(4, (40, 50), WRITE, &[set_to(7)]),
                CommitStatus::Rejected,
            ),
            with_status(
                operation(5, (40, 50), WRITE, &[set_to(8)]),
                CommitStatus::Unknown,
            ),
        ];
        (operations, vec![(1, 1), (2, 2), (3, 5)])
    }

    #[track_caller]
    fn violations(
        change: impl FnOnce(&mut Vec<Operation>, &mut Vec<(u64, u64)>),
    ) -> Vec<Violation> {
        let (mut operations, mut journal) = valid_history();
        change(&mut operations, &mut journal);
        witness::check(&operations, &journal).0
    }

    #[test]
    fn valid_history_passes_with_either_unknown_outcome() {
        assert_eq!(violations(|_, _| ()), []);
        assert_eq!(violations(|_, journal| journal.truncate(2)), []);
        let (operations, journal) = valid_history();
        let (_, checked) = witness::check(&operations, &journal);
        assert_eq!((checked.writes, checked.unknown_done), (2, 1));
        assert_eq!((checked.current_reads, checked.other_reads), (1, 0));
    }

    #[test]
    fn detects_journal_mismatches() {
        let found = violations(|operations, journal| {
            journal.truncate(1);
            operations.retain(|it| it.id != 3);
        });
        assert_eq!(found, [Violation::Lost(2)]);
        let found = violations(|_, journal| journal.push((4, 4)));
        assert_eq!(found, [Violation::Rejected(4)]);
        let found = violations(|_, journal| journal.push((4, 99)));
        assert_eq!(found, [Violation::Phantom(99)]);
        let found = violations(|_, journal| journal.push((4, 1)));
        assert!(found.contains(&Violation::Duplicate(1)), "{found:?}");
        let found = violations(|_, journal| journal[2].0 = 4);
        assert_eq!(found, [Violation::Missing(3)]);
        let found = violations(|operations, _| operations[1].position = Some(3));
        assert_eq!(found, [Violation::Misplaced(2)]);
    }

    #[test]
    fn detects_decreasing_index() {
        let found = violations(|operations, _| operations[0].index = Some(13));
        assert_eq!(found, [Violation::IndexDecreased(2)]);
        let found = violations(|operations, _| operations[0].index = None);
        assert_eq!(found, [Violation::IndexDecreased(1)]);
        // Writes in the same batch share an index.
        assert_eq!(
            violations(|operations, _| operations[0].index = Some(12)),
            []
        );
    }

    #[test]
    fn detects_output_that_differs_from_model() {
        let found = violations(|operations, _| operations[2].outputs = vec![numbers(&[5])]);
        assert_eq!(found, [Violation::WrongOutput(3, Some(numbers(&[6])))]);
        let found = violations(|operations, _| {
            operations[1] = at(operation(2, (20, 30), WRITE, &[cas(4, 6, true)]), 2);
        });
        assert!(found.contains(&Violation::WrongOutput(2, Some(Output::Changed(0)))));
        // A dirty read of a rejected write.
        let found = violations(|operations, _| operations[2].outputs = vec![numbers(&[7])]);
        assert_eq!(found, [Violation::WrongOutput(3, Some(numbers(&[6])))]);
    }

    #[test]
    fn detects_stale_read_by_consistency_level() {
        let stale = |level| {
            violations(move |operations, _| {
                let read = operation(3, (40, 50), Access::Read(level), &[saw(&[5])]);
                operations[2] = at(read, 1);
            })
        };
        assert_eq!(stale(Level::Linearizable), [Violation::Stale(3)]);
        assert_eq!(stale(Level::Strong), [Violation::Stale(3)]);
        assert_eq!(stale(Level::Weak), []);
        assert_eq!(stale(Level::None), []);
        let promised = violations(|operations, _| {
            let read = operation(3, (40, 50), Access::Read(Level::None), &[saw(&[5])]);
            operations[2] = at(read, 1);
            operations[2].floor = 2;
        });
        assert_eq!(promised, [Violation::Stale(3)]);
    }

    #[test]
    fn detects_writes_out_of_real_time_order() {
        let found = violations(|operations, _| {
            (operations[1].begun, operations[1].ended) = (1, 5);
            (operations[0].begun, operations[0].ended) = (10, 20);
        });
        assert_eq!(found, [Violation::Stale(2)]);
    }

    #[test]
    fn detects_read_of_future_write() {
        let found = violations(|operations, _| {
            (operations[2].begun, operations[2].ended) = (12, 15);
        });
        assert_eq!(found, [Violation::FutureRead(3)]);
    }

    #[test]
    fn detects_non_monotonic_reads() {
        let later = |operations: &mut Vec<Operation>, level, node| {
            // The write at position 3 is still unacknowledged when both reads complete.
            let access = Access::Read(level);
            operations[2] = at(operation(3, (41, 50), access, &[saw(&[8])]), 3);
            let mut later = at(operation(6, (60, 70), access, &[saw(&[6])]), 2);
            later.node = node;
            operations.push(later);
        };
        let found = violations(|operations, _| later(operations, Level::Linearizable, 1));
        assert_eq!(found, [Violation::Stale(6)]);
        let found = violations(|operations, _| later(operations, Level::None, 0));
        assert_eq!(found, [Violation::NonMonotonicRead(6)]);
        assert_eq!(
            violations(|operations, _| later(operations, Level::None, 1)),
            []
        );
        assert_eq!(
            violations(|operations, _| later(operations, Level::Weak, 0)),
            []
        );
    }
}

mod by_search {
    use super::*;

    #[track_caller]
    fn is_valid(operations: &[Operation]) -> bool {
        let verdict = register::check(operations);
        assert_eq!(verdict.undecided, [0; 0]);
        assert_eq!(verdict.right + verdict.wrong.len(), 1);
        verdict.wrong.is_empty()
    }

    fn write(id: u64, time: (u64, u64), did: (Action, Output)) -> Operation {
        operation(id, time, Access::Write { journalled: false }, &[did])
    }

    fn read(id: u64, time: (u64, u64), seen: &[i64]) -> Operation {
        operation(id, time, READ, &[saw(seen)])
    }

    #[test]
    fn concurrent_operations_linearize_in_any_order() {
        assert!(is_valid(&[
            write(1, (0, 100), set_to(1)),
            write(2, (0, 100), set_to(2)),
            read(3, (10, 20), &[2]),
            read(4, (30, 40), &[1]),
            write(5, (50, 60), cas(1, 3, true)),
            read(6, (70, 80), &[3]),
        ]));
    }

    #[test]
    fn stale_read_is_not_linearizable() {
        let stale = [
            write(1, (0, 10), set_to(1)),
            write(2, (20, 30), set_to(2)),
            read(3, (40, 50), &[1]),
        ];
        assert!(!is_valid(&stale));
        let mut early = stale;
        early[2].begun = 25;
        assert!(is_valid(&early));
    }

    #[test]
    fn lost_write_is_not_linearizable() {
        assert!(!is_valid(&[
            write(1, (0, 10), set_to(1)),
            read(2, (20, 30), &[])
        ]));
    }

    #[test]
    fn lost_update_is_not_linearizable() {
        assert!(!is_valid(&[
            write(1, (0, 10), set_to(1)),
            write(2, (20, 50), cas(1, 2, true)),
            write(3, (20, 50), cas(1, 3, true)),
        ]));
        assert!(is_valid(&[
            write(1, (0, 10), set_to(1)),
            write(2, (20, 50), cas(1, 2, true)),
            write(3, (20, 50), cas(1, 3, false)),
        ]));
    }

    #[test]
    fn non_monotonic_reads_are_not_linearizable() {
        assert!(!is_valid(&[
            write(1, (0, 100), set_to(1)),
            read(2, (10, 20), &[1]),
            read(3, (30, 40), &[]),
        ]));
    }

    #[test]
    fn checks_visibility_of_rejected_and_unknown_writes() {
        let seen = |commit_status, times: [&[i64]; 2]| {
            is_valid(&[
                with_status(write(1, (0, 10), set_to(1)), commit_status),
                read(2, (20, 30), times[0]),
                read(3, (40, 50), times[1]),
            ])
        };
        assert!(seen(CommitStatus::Unknown, [&[], &[]]));
        assert!(seen(CommitStatus::Unknown, [&[], &[1]]));
        assert!(seen(CommitStatus::Unknown, [&[1], &[1]]));
        assert!(!seen(CommitStatus::Unknown, [&[1], &[]]));
        assert!(seen(CommitStatus::Rejected, [&[], &[]]));
        assert!(!seen(CommitStatus::Rejected, [&[], &[1]]));
    }

    #[test]
    fn search_terminates_with_many_unknown_writes() {
        let mut operations: Vec<Operation> = (1..=25)
            .map(|id| {
                let value = i64::try_from(id).unwrap();
                with_status(write(id, (id, 0), set_to(value)), CommitStatus::Unknown)
            })
            .collect();
        for id in 26..100 {
            let value = i64::try_from(id % 20 + 1).unwrap();
            operations.push(write(id, (id * 10, id * 10 + 5), set_to(value)));
            operations.push(read(id + 100, (id * 10 + 6, id * 10 + 7), &[value]));
        }
        assert!(is_valid(&operations));
        let last = operations.len() - 1;
        operations[last].outputs = vec![numbers(&[77])];
        assert!(!is_valid(&operations));
    }

    #[test]
    fn random_histories_pass_unless_modified() {
        let mut random = crate::seed::Random::new(7);
        for _ in 0..200 {
            let mut state: Option<i64> = None;
            let mut operations = Vec::new();
            for id in 1..60_u64 {
                // Each operation takes effect at a distinct point inside a longer interval.
                let point = id * 10;
                let begun = point.saturating_sub(random.number_below(40));
                let time = (begun, point + random.number_below(40));
                let value = i64::try_from(id).unwrap();
                let mut next = match random.below(3) {
                    0 => read(id, time, state.as_slice()),
                    1 => {
                        let from = state.unwrap_or(0) + i64::from(random.chance(30));
                        let done = state == Some(from);
                        state = if done { Some(value) } else { state };
                        write(id, time, cas(from, value, done))
                    }
                    _ => {
                        state = Some(value);
                        write(id, time, set_to(value))
                    }
                };
                if random.chance(10) && matches!(next.access, Access::Write { .. }) {
                    next = with_status(next, CommitStatus::Unknown);
                }
                operations.push(next);
            }
            operations.push(read(99, (700, 710), state.as_slice()));
            assert!(is_valid(&operations));
            let last = operations.len() - 1;
            operations[last].outputs = vec![numbers(&[-1])];
            assert!(!is_valid(&operations));
        }
    }
}

mod by_lists {
    use super::*;

    /// Returns the names of the detected anomalies.
    fn names(operations: &[Operation]) -> Vec<String> {
        let name = |anomaly: &Anomaly| match anomaly {
            Anomaly::Cycle(name, _) => (*name).to_owned(),
            other => {
                let text = format!("{other:?}");
                text.split('(').next().unwrap().to_owned()
            }
        };
        append::check(operations).iter().map(name).collect()
    }

    /// Builds concurrent transactions.
    fn together(transactions: &[&[(Action, Output)]]) -> Vec<Operation> {
        let number = (1..).zip(transactions);
        number
            .map(|(id, did)| operation(id, (0, 100), WRITE, did))
            .collect()
    }

    #[test]
    fn serializable_history_passes() {
        let none: [String; 0] = [];
        let mut operations = together(&[
            &[append(1, 1), append(2, 2)],
            &[list(1, &[1]), append(1, 3), list(1, &[1, 3])],
            &[list(1, &[1, 3]), list(2, &[2])],
            &[list(1, &[]), list(2, &[])],
        ]);
        assert_eq!(names(&operations), none);
        // Two writes with an unknown outcome: the first is observed, the second is not.
        operations.push(with_status(
            operation(5, (0, 1), WRITE, &[append(1, 9)]),
            CommitStatus::Unknown,
        ));
        operations.push(with_status(
            operation(6, (0, 1), WRITE, &[append(1, 8)]),
            CommitStatus::Unknown,
        ));
        operations.push(operation(7, (200, 300), READ, &[list(1, &[1, 3, 9])]));
        assert_eq!(names(&operations), none);
    }

    #[test]
    fn detects_g0_write_cycle() {
        let operations = together(&[
            &[append(1, 1), append(2, 1)],
            &[append(1, 2), append(2, 2)],
            &[list(1, &[1, 2])],
            &[list(2, &[2, 1])],
        ]);
        assert!(names(&operations).contains(&"G0".to_owned()));
    }

    #[test]
    fn detects_g1a_aborted_read() {
        let mut operations = together(&[&[append(1, 1)], &[list(1, &[1])]]);
        operations[0] = with_status(operations[0].clone(), CommitStatus::Rejected);
        assert_eq!(names(&operations), ["AbortedRead"]);
    }

    #[test]
    fn detects_g1b_intermediate_read() {
        let operations = together(&[&[append(1, 1), append(1, 2)], &[list(1, &[1])]]);
        let found = append::check(&operations);
        assert!(
            found.contains(&Anomaly::IntermediateRead(2, 1)),
            "{found:?}"
        );
    }

    #[test]
    fn detects_g1c_circular_information_flow() {
        let operations = together(&[
            &[append(1, 1), list(2, &[2])],
            &[append(2, 2), list(1, &[1])],
        ]);
        assert_eq!(names(&operations), ["G1c"]);
    }

    #[test]
    fn lost_update_and_read_skew_are_g_single() {
        let lost_update = together(&[
            &[list(1, &[]), append(1, 1)],
            &[list(1, &[]), append(1, 2)],
            &[list(1, &[1, 2])],
        ]);
        assert_eq!(names(&lost_update), ["G-single"]);
        let skewed = together(&[
            &[append(1, 1), append(2, 2)],
            &[list(1, &[1]), list(2, &[])],
            &[list(2, &[2])],
        ]);
        assert_eq!(names(&skewed), ["G-single"]);
    }

    #[test]
    fn write_skew_and_long_fork_are_g2() {
        let write_skew = together(&[
            &[list(1, &[]), append(2, 2)],
            &[list(2, &[]), append(1, 1)],
            &[list(1, &[1]), list(2, &[2])],
        ]);
        assert_eq!(names(&write_skew), ["G2"]);
        let long_fork = together(&[
            &[append(1, 1)],
            &[append(2, 2)],
            &[list(1, &[1]), list(2, &[])],
            &[list(1, &[]), list(2, &[2])],
        ]);
        assert_eq!(names(&long_fork), ["G2"]);
    }

    #[test]
    fn stale_read_violates_only_real_time_order() {
        let mut operations = together(&[&[append(1, 1)], &[list(1, &[])], &[list(1, &[1])]]);
        assert_eq!(names(&operations), [""; 0]);
        (operations[1].begun, operations[1].ended) = (150, 160);
        assert_eq!(names(&operations), ["G-single in real time"]);
        operations[1].access = Access::Read(Level::None);
        assert_eq!(names(&operations), [""; 0]);
    }

    #[test]
    fn detects_lost_write() {
        let mut operations = together(&[&[append(1, 1)], &[append(1, 2)]]);
        operations.push(operation(3, (200, 210), READ, &[list(1, &[1])]));
        assert_eq!(names(&operations), ["G-single in real time"]);
        operations[1] = with_status(operations[1].clone(), CommitStatus::Unknown);
        assert_eq!(names(&operations), [""; 0]);
    }

    #[test]
    fn detects_writes_out_of_real_time_order() {
        let mut operations = together(&[&[append(1, 1)], &[append(1, 2)], &[list(1, &[2, 1])]]);
        assert_eq!(names(&operations), [""; 0]);
        (operations[0].begun, operations[0].ended) = (0, 10);
        (operations[1].begun, operations[1].ended) = (20, 30);
        assert_eq!(names(&operations), ["G0 in real time"]);
    }

    #[test]
    fn detects_impossible_lists() {
        let found = |did: &[&[(Action, Output)]]| names(&together(did));
        assert_eq!(found(&[&[list(1, &[7])]]), ["Phantom"]);
        assert_eq!(
            found(&[&[append(1, 1)], &[list(1, &[1, 1])]])[0],
            "Duplicate"
        );
        let contradiction = found(&[
            &[append(1, 1)],
            &[append(1, 2)],
            &[list(1, &[1])],
            &[list(1, &[2])],
        ]);
        assert!(contradiction.contains(&"ContradictingLists".to_owned()));
        assert_eq!(found(&[&[append(1, 1), list(1, &[])]]), ["Internal"]);
        let changed = found(&[&[append(1, 1)], &[list(1, &[]), list(1, &[1])]]);
        assert!(changed.contains(&"Internal".to_owned()), "{changed:?}");
    }
}

mod by_sets {
    use super::*;

    fn insert(value: i64) -> (Action, Output) {
        (Action::Insert { key: 1, value }, Output::Changed(1))
    }

    fn found(commit_status: CommitStatus, reads: &[&[i64]]) -> Vec<set::Anomaly> {
        let mut operations = vec![
            operation(1, (0, 1), WRITE, &[insert(1)]),
            with_status(operation(2, (0, 1), WRITE, &[insert(2)]), commit_status),
        ];
        for (id, seen) in (3..).zip(reads) {
            let did = (Action::ReadSet(1), numbers(seen));
            operations.push(operation(id, (0, 1), Access::Read(Level::None), &[did]));
        }
        set::check(&operations).0
    }

    #[test]
    fn detects_long_fork() {
        assert_eq!(
            found(CommitStatus::Unknown, &[&[], &[1], &[1, 2], &[1]]),
            []
        );
        let forked = found(CommitStatus::Unknown, &[&[1], &[2]]);
        assert_eq!(forked, [set::Anomaly::LongFork(3, 4)]);
    }

    #[test]
    fn detects_rejected_and_phantom_elements() {
        let dirty = found(CommitStatus::Rejected, &[&[1, 2]]);
        assert_eq!(dirty, [set::Anomaly::AbortedRead(3, 2)]);
        let phantom = found(CommitStatus::Unknown, &[&[3]]);
        assert_eq!(phantom, [set::Anomaly::AbortedRead(3, 3)]);
    }

    #[test]
    fn detects_invalid_balances() {
        let sum_of = |balances: &[i64]| {
            let did = (Action::ReadAccounts, numbers(balances));
            set::check(&[operation(1, (0, 1), READ, &[did])]).0
        };
        assert_eq!(sum_of(&[100; 8]), []);
        assert_eq!(sum_of(&[200, 0, 100, 100, 100, 100, 100, 100]), []);
        let wrong = [set::Anomaly::WrongSum(1)];
        assert_eq!(sum_of(&[101, 100, 100, 100, 100, 100, 100, 100]), wrong);
        assert_eq!(sum_of(&[100; 7]), wrong);
        assert_eq!(sum_of(&[201, -1, 100, 100, 100, 100, 100, 100]), wrong);
    }
}
