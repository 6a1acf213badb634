//! Two writers on the real page layer, one of which captures changes, and a mirror of its events.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use rusqlite::Connection;
use wal_tests::scratch;
use wal_tests::test_database::{position, reader};
use wallaby_pages::{
    AutoVacuum, Captured, CommitDecision, Database, DatabaseOptions, Gate, StartLock,
};
use wallaby_sql::{
    BatchResult, CancelToken, Capture, CaptureLimits, Change, ChangeDecoder, Condition, Program,
    Progress, RequestKind, RowSpool, RqliteProgram, Segment, SessionState, SqlCommit, Statement,
    StatementResult, Step, StepAction, StepOutcome, Stop, Writer, WriterOptions,
};
use wallaby_wal::PageSize;

use super::mirror::{Mirror, assert_same_contents};

/// The events of one commit, each with the number of its client transaction.
pub(super) type Commit = Vec<(u32, Change)>;

#[derive(Default)]
struct GateState {
    rejects: bool,
    rejected: usize,
    released: Vec<Option<RowSpool>>,
}

struct RowGate(Arc<Capture>, Arc<Mutex<GateState>>);

impl Gate for RowGate {
    fn commit(&mut self, _: &Captured<'_>) -> CommitDecision {
        let mut state = self.1.lock().unwrap();
        if !state.rejects {
            state.released.push(self.0.take());
            return CommitDecision::Release;
        }
        // A gate can reject a commit before or after it takes the rows.
        state.rejected += 1;
        if state.rejected.is_multiple_of(2) {
            drop(self.0.take());
        }
        CommitDecision::Discard
    }
}

/// A writer without Raft. Field order matters: the writer must be dropped before its connection.
pub(super) struct Leader {
    pub(super) writer: Writer,
    pub(super) database: Database,
    pub(super) reader: Connection,
    capture: Arc<Capture>,
    gate: Arc<Mutex<GateState>>,
    _directory: scratch::Dir,
}

impl Leader {
    fn new(limits: CaptureLimits, foreign_keys: bool) -> Self {
        let directory = scratch::in_memory();
        let lock = StartLock::acquire(directory.path(), Duration::ZERO).unwrap();
        let path = lock.path().to_owned();
        let page = wallaby_pages::genesis_page(PageSize::DEFAULT, AutoVacuum::None);
        let hashes =
            wallaby_pages::create(&lock, &page, position(1), Some(position(1)), b"").unwrap();
        let capture = Arc::new(Capture::new(directory.path().to_owned(), limits));
        let gate = Arc::default();
        let row_gate = Box::new(RowGate(Arc::clone(&capture), Arc::clone(&gate)));
        let database = Database::open(DatabaseOptions::default(), lock, hashes, row_gate).unwrap();
        let options = WriterOptions {
            foreign_keys: Arc::new(foreign_keys.into()),
            // Both writers must divide a batch in the same way, however slow the machine is.
            batch_time_max: Duration::from_secs(3600),
            capture: Arc::clone(&capture),
            ..WriterOptions::default()
        };
        Self {
            writer: Writer::new(database.connection(), &options).unwrap(),
            database,
            reader: reader(&path),
            capture,
            gate,
            _directory: directory,
        }
    }

    /// Runs a prefix of `batch` as one group commit.
    pub(super) fn run(&mut self, batch: &[Program]) -> BatchResult {
        let connection = self.database.connection();
        self.writer.run_cancellable(
            connection,
            &crate::batch::fixture::members(batch, &[]),
            &|_| {},
        )
    }

    /// Runs an interactive transaction, one statement per request, until it ends.
    pub(super) fn run_interactive(&mut self, state: SessionState, texts: &[String]) -> BatchResult {
        let connection = self.database.connection();
        self.writer.begin_interactive(connection, None).unwrap();
        let mut all = Progress {
            results: Vec::new(),
            state,
            result_bytes: 0,
            stop: Stop::Finished,
        };
        for text in texts.chunks(1) {
            let (step, token) = (segment(all.state, text), CancelToken::default());
            let progress = self.writer.run_interactive(connection, &step, &token);
            let progress = progress.unwrap();
            all.results.extend(progress.results);
            (all.state, all.stop) = (progress.state, progress.stop);
            if all.stop != Stop::Finished {
                break;
            }
        }
        let sql_commit = match all.stop {
            Stop::Commit => self.writer.commit_interactive(connection).unwrap(),
            _ => SqlCommit::Done,
        };
        self.writer.end_interactive(connection);
        BatchResult {
            replies: vec![all.into()],
            sql_commit,
        }
    }

    pub(super) fn take_commits(&self) -> Vec<Commit> {
        let released = std::mem::take(&mut self.gate.lock().unwrap().released);
        released.iter().flatten().map(decode).collect()
    }
}

/// Decodes the rows in chunks that end in the middle of records.
fn decode(spool: &RowSpool) -> Commit {
    const CHUNK_BYTES: usize = 1021;
    let (mut decoder, mut events) = (ChangeDecoder::default(), Vec::new());
    for offset in (0..spool.len()).step_by(CHUNK_BYTES) {
        let bytes = CHUNK_BYTES.min((spool.len() - offset) as usize);
        decoder.push(spool.read(offset, bytes).unwrap());
        while let Some(event) = decoder.next_change().unwrap() {
            events.push(event);
        }
    }
    assert!(decoder.is_empty(), "the rows end with a partial record");
    events
}

/// Runs everything with and without capture, and applies the events to a mirror.
pub(super) struct Fixture {
    pub(super) capturing: Leader,
    plain: Leader,
    mirror: Mirror,
}

impl Fixture {
    /// Runs `setup` on both writers, and then enables capture on one of them.
    pub(super) fn new(limits: CaptureLimits, foreign_keys: bool, setup: &[String]) -> Self {
        let [capturing, plain] = [(); 2].map(|()| {
            let mut leader = Leader::new(limits, foreign_keys);
            let reply = leader.run(&[request(setup, false)]).replies.remove(0);
            assert_eq!(reply.error, None);
            for (outcome, sql) in reply.outcomes.iter().zip(setup) {
                let result = &outcome.result;
                let has_failed = matches!(result, StatementResult::Failed(_));
                assert!(!has_failed, "{sql}: {result:?}");
            }
            leader
        });
        capturing.capture.set_enabled(true);
        Self {
            mirror: Mirror::of(&capturing.reader),
            capturing,
            plain,
        }
    }

    /// Sets whether the gate rejects the following commits.
    pub(super) fn reject(&self, rejects: bool) {
        self.capturing.gate.lock().unwrap().rejects = rejects;
    }

    /// Runs `work` on both writers, which must reply identically.
    pub(super) fn run(
        &mut self,
        work: impl Fn(&mut Leader) -> BatchResult,
    ) -> (BatchResult, Vec<Commit>) {
        let result = without_timings(work(&mut self.capturing));
        if result.sql_commit == SqlCommit::Done {
            let expected = without_timings(work(&mut self.plain));
            assert_eq!(result.replies, expected.replies, "capture changed a reply");
            assert_eq!(self.plain.take_commits(), [] as [Commit; 0]);
        }
        let commits = self.capturing.take_commits();
        for (_, change) in commits.iter().flatten() {
            self.mirror.apply(change);
        }
        self.mirror.recover(&self.capturing.reader);
        (result, commits)
    }

    /// Asserts that both databases and the mirror have the same schema and rows.
    pub(super) fn assert_consistent(&self) {
        let database = &self.capturing.reader;
        assert_same_contents(database, &self.plain.reader, &[], "the plain writer");
        assert_same_contents(database, &self.mirror.connection, &[], "the mirror");
    }
}

fn without_timings(mut result: BatchResult) -> BatchResult {
    for outcome in result.replies.iter_mut().flat_map(|it| &mut it.outcomes) {
        outcome.elapsed = Duration::ZERO;
        let StatementResult::Steps(progress) = &mut outcome.result else {
            continue;
        };
        for step in &mut progress.results {
            if let StepOutcome::Executed(execution) = &mut step.outcome {
                execution.elapsed = Duration::ZERO;
            }
        }
    }
    result
}

fn statement(sql: &str) -> Statement {
    Statement {
        sql: sql.to_owned(),
        parameters: Vec::new(),
    }
}

pub(super) fn request(texts: &[String], transaction: bool) -> Program {
    Program::Rqlite(RqliteProgram {
        transaction,
        ..RqliteProgram::new(RequestKind::Unified, texts.iter().map(|sql| statement(sql)))
    })
}

pub(super) fn segment(state: SessionState, texts: &[String]) -> Segment {
    let step = |sql: &String| Step {
        condition: Condition::default(),
        action: StepAction::Query,
        statement: statement(sql),
    };
    Segment::new(texts.iter().map(step).collect(), state)
}
