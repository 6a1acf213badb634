//! Differential test: the events of random requests equal the output of audit triggers.
//!
//! `WAL_CHANGES=1000000` compares that many events instead of 10,000, with other seeds. Each
//! schema has its own seed, and `WAL_SEED=n` starts with that one.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use wal_tests::seed::seed;
use wallaby_sql::{CaptureLimits, Change, Program, Reply, SessionState, SqlCommit};

use super::audit::{Audited, Transaction};
use super::fixture::{Commit, Fixture, request, segment};
use super::mirror::{assert_same_contents, change_text, query};
use super::workload::Workload;

const ROUNDS_PER_SCHEMA: usize = 25;
const SAVEPOINTS: [&str; 6] = [
    "SAVEPOINT a",
    "SAVEPOINT a",
    "SAVEPOINT b",
    "ROLLBACK TO a",
    "ROLLBACK TO b",
    "RELEASE a",
];

#[test]
#[ignore = "long: cargo test-all"]
fn random_changes_match_audit_triggers() {
    let wanted = std::env::var("WAL_CHANGES").map(|count| count.parse().unwrap());
    let is_random = wanted.is_ok() || std::env::var_os("WAL_SEED").is_some();
    let (wanted, first) = (wanted.unwrap_or(10_000), if is_random { seed() } else { 0 });
    let mut counts = Counts::default();
    while counts.events < wanted {
        let seed = first + counts.schemas;
        let mut run = Run::new(seed, &mut counts);
        if let Err(panic) = catch_unwind(AssertUnwindSafe(|| run.all_rounds())) {
            let (schema, round) = (run.workload.schema.join(";\n"), run.round.join("\n"));
            println!("{schema};\nlast round:\n{round}\nto replay: WAL_SEED={seed}");
            resume_unwind(panic);
        }
        counts.schemas += 1;
    }
    println!("{counts:?}");
    wal_tests::count(
        "Change feed: events compared with audit triggers",
        counts.events,
    );
    let rare = [counts.partial_failures, counts.splits, counts.rejections];
    assert!(is_random || !rare.contains(&0), "a case was not reached");
}

#[derive(Debug, Default)]
struct Counts {
    schemas: u64,
    events: usize,
    transactions: usize,
    /// Statements that failed and kept some of their changes.
    partial_failures: usize,
    /// Batches that were aborted twice, and therefore rerun and split.
    splits: usize,
    /// Commits that the gate rejected.
    rejections: usize,
}

/// The requests against one schema.
struct Run<'a> {
    workload: Workload,
    fixture: Fixture,
    oracle: Audited,
    /// A session whose pragmas match those of the requests.
    session: SessionState,
    /// The SQL of the current round, for the failure report.
    round: Vec<String>,
    counts: &'a mut Counts,
}

impl<'a> Run<'a> {
    fn new(seed: u64, counts: &'a mut Counts) -> Self {
        let mut workload = Workload::new(seed);
        let limits = CaptureLimits {
            memory_bytes_max: workload.random.pick(&[1, 300, 5000, 1 << 20]),
            disk_reserve_bytes: 0,
            ..CaptureLimits::default()
        };
        let mut fixture = Fixture::new(limits, workload.foreign_keys, &workload.schema);
        let pragmas = [
            format!("PRAGMA foreign_keys = {}", workload.foreign_keys),
            format!(
                "PRAGMA recursive_triggers = {}",
                workload.recursive_triggers
            ),
        ];
        let pragmas = [segment(SessionState::default(), &pragmas).into()];
        let (mut result, _) = fixture.run(|leader| leader.run(&pragmas));
        Self {
            oracle: Audited::new(&workload.schema, workload.foreign_keys),
            session: result.replies.remove(0).into_progress().unwrap().state,
            round: Vec::new(),
            workload,
            fixture,
            counts,
        }
    }

    fn all_rounds(&mut self) {
        for _ in 0..ROUNDS_PER_SCHEMA {
            self.round.clear();
            match self.workload.random.below(30) {
                0 => self.vacuum(),
                1..=6 => self.interactive_transaction(),
                _ => self.batch(),
            }
        }
        self.fixture.assert_consistent();
        let database = &self.fixture.capturing.reader;
        assert_same_contents(database, &self.oracle.connection, &[], "the oracle");
        self.counts.partial_failures += self.oracle.partial_failures;
    }

    /// The mirror checks that the reset names every table whose rowids changed.
    fn vacuum(&mut self) {
        self.round.push("VACUUM".to_owned());
        let vacuum = [request(&self.round, false)];
        self.fixture.reject(false);
        let (_, commits) = self.fixture.run(|leader| leader.run(&vacuum));
        for (_, change) in commits.iter().flatten() {
            assert!(matches!(change, Change::Reset { .. }), "{change:?}");
        }
        query(&self.oracle.connection, "VACUUM");
    }

    /// Returns the statements of an explicit transaction, which usually ends with a COMMIT.
    fn explicit_transaction(&mut self) -> Vec<String> {
        let begin = self
            .workload
            .random
            .pick(&["BEGIN", "BEGIN", "SAVEPOINT b"]);
        let mut texts = vec![begin.to_owned()];
        texts.extend(self.workload.statements(&SAVEPOINTS));
        let ends = ["COMMIT", "COMMIT", "COMMIT", "RELEASE b", "ROLLBACK"];
        texts.push(self.workload.random.pick(&ends).to_owned());
        texts
    }

    fn interactive_transaction(&mut self) {
        let texts = self.explicit_transaction();
        self.round.clone_from(&texts);
        self.fixture.reject(self.workload.random.chance(8));
        let session = self.session;
        let (mut result, commits) = self.fixture.run(|it| it.run_interactive(session, &texts));
        if result.sql_commit == SqlCommit::Done {
            let count = steps_run(result.replies.remove(0));
            self.oracle.run(&texts[..count]);
        } else {
            self.counts.rejections += 1;
        }
        self.compare(&commits);
    }

    /// Returns a member of a batch, and its statements.
    fn write(&mut self) -> (Program, Vec<String>) {
        let kind = self.workload.random.below(8);
        let mut texts = match kind {
            0 | 1 => self.explicit_transaction(),
            2 => self.workload.statements(&SAVEPOINTS[..4]),
            _ => self.workload.statements(&[]),
        };
        let is_atomic = matches!(kind, 2 | 3);
        let write = if matches!(kind, 0 | 4) {
            segment(self.session, &texts).into()
        } else {
            if self.workload.recursive_triggers {
                texts.insert(0, "PRAGMA recursive_triggers = ON".to_owned());
            }
            request(&texts, is_atomic)
        };
        let description = format!("-- kind {kind}\n{};", texts.join(";\n"));
        self.round.push(description);
        (write, texts)
    }

    fn batch(&mut self) {
        let count = 1 + self.workload.random.below(6);
        let (writes, texts): (Vec<_>, Vec<_>) = (0..count).map(|_| self.write()).unzip();
        let mut done = 0;
        while done < count {
            self.fixture.reject(self.workload.random.chance(8));
            let (result, commits) = self.fixture.run(|leader| leader.run(&writes[done..]));
            let (first, is_committed) = (done, result.sql_commit == SqlCommit::Done);
            done += result.replies.len();
            self.counts.splits += usize::from(done < count);
            self.counts.rejections += usize::from(!is_committed);
            for (number, reply) in (first..).zip(result.replies).filter(|_| is_committed) {
                let texts = &texts[number];
                match &writes[number] {
                    Program::Session(_) => self.oracle.run(&texts[..steps_run(reply)]),
                    Program::Rqlite(write) if write.transaction => {
                        self.oracle.run_atomically(texts);
                    }
                    Program::Rqlite(_) => self.oracle.run_request(texts),
                }
            }
            self.compare(&commits);
        }
    }

    /// Asserts that the commits contain exactly the transactions that the oracle has committed.
    fn compare(&mut self, commits: &[Commit]) {
        let mut captured: Vec<Transaction> = Vec::new();
        for commit in commits {
            for (number, events) in (1..).zip(commit.chunk_by(|a, b| a.0 == b.0)) {
                assert_eq!(events[0].0, number, "wrong transaction number");
                captured.push(events.iter().map(|(_, it)| audit_event(it)).collect());
            }
        }
        let mut audited = std::mem::take(&mut self.oracle.committed);
        // A foreign key action runs before the parent's audit trigger, so only the order within
        // each table is comparable. The mirror still checks the order relative to schema changes.
        if self.workload.foreign_keys {
            for events in captured.iter_mut().chain(&mut audited) {
                events.sort_by(|a, b| a.0.cmp(&b.0));
            }
        }
        for (number, (captured, audited)) in captured.iter().zip(&audited).enumerate() {
            for at in 0..captured.len().max(audited.len()) {
                let (captured, audited) = (captured.get(at), audited.get(at));
                assert_eq!(captured, audited, "event {at} of transaction {number}");
            }
            self.counts.events += captured.len();
        }
        assert_eq!(captured.len(), audited.len(), "number of transactions");
        self.counts.transactions += captured.len();
    }
}

fn steps_run(reply: Reply) -> usize {
    reply.into_progress().unwrap().results.len()
}

fn audit_event(change: &Change) -> (String, String) {
    match change {
        Change::Row { table, .. } => (table.name.clone(), change_text(change)),
        Change::Schema { ddl, .. } => (String::new(), ddl.clone()),
        Change::Reset { .. } => panic!("unexpected {change:?}"),
    }
}
