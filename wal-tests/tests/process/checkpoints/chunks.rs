//! Randomized test of backfill chunks between transactions, with SQLite as the oracle.
//!
//! The test checks the rows that old and new readers see, the database that SQLite recovers from
//! the files, and the result of redo. `WAL_SEEDS=n` sets the number of seeds.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use rusqlite::Connection;
use rusqlite::types::Value;
use wal_tests::scratch;
use wal_tests::seed::{Random, seed};
use wal_tests::sql_workload::{Step, Workload};
use wal_tests::test_database::{TestDatabase, position, reader, redo};
use wallaby_pages::{
    AutoVacuum, Checkpoint, CheckpointRecord, DatabaseOptions, Error, RecordDraft,
};
use wallaby_wal::{Delta, PageSize};

const STEPS: usize = 60;
const SEEDS: u64 = 4;

/// Reads all rows of all tables. SQLite's page cache is dropped first, because it could hide the
/// contents of the files.
fn rows(connection: &Connection) -> Vec<Vec<Value>> {
    connection.execute_batch("PRAGMA shrink_memory").unwrap();
    let mut names = connection
        .prepare("SELECT name FROM sqlite_schema WHERE type = 'table' AND name NOT LIKE 'sqlite_%'")
        .unwrap();
    let names = names.query_map((), |row| row.get(0)).unwrap();
    let names: Vec<String> = names.map(Result::unwrap).collect();
    let mut rows = Vec::new();
    for name in names {
        let sql = format!("SELECT * FROM \"{name}\" NOT INDEXED");
        let Ok(mut all) = connection.prepare(&sql) else {
            // A shadow table of a virtual table may have no rowid to scan by.
            continue;
        };
        let columns = all.column_count();
        let row = |row: &rusqlite::Row<'_>| (0..columns).map(|at| row.get(at)).collect();
        rows.extend(all.query_map((), row).unwrap().map(Result::unwrap));
    }
    rows
}

/// An open read transaction and the rows that it must keep seeing.
struct Reader {
    connection: Connection,
    expected: Vec<Vec<Value>>,
}

impl Reader {
    fn begin(path: &Path) -> Self {
        let connection = reader(path);
        connection
            .execute_batch("PRAGMA cache_size = 1; BEGIN; SELECT * FROM sqlite_schema")
            .unwrap();
        let expected = rows(&connection);
        Self {
            connection,
            expected,
        }
    }

    fn check(&self, seed: u64) {
        assert!(rows(&self.connection) == self.expected, "seed {seed}");
    }
}

/// A database, its deltas since the last checkpoint record, and its open readers.
struct Scenario {
    seed: u64,
    random: Random,
    node: TestDatabase,
    deltas: Vec<Delta>,
    /// A checkpoint record that is not durable yet, and the number of deltas that it covers.
    draft: Option<(RecordDraft, usize)>,
    readers: Vec<Reader>,
    chunks: u32,
    held_back: u32,
    most_chunks: u32,
    recorded: u64,
}

impl Scenario {
    fn run_step(&mut self, step: Step) {
        let sql = self.node.sql();
        match step {
            Step::Single(statement) => drop(sql.execute_batch(&statement)),
            Step::Transaction(statements, commit) => {
                sql.execute_batch("BEGIN").unwrap();
                for statement in statements {
                    drop(sql.execute_batch(&statement));
                }
                let end = if commit { "COMMIT" } else { "ROLLBACK" };
                sql.execute_batch(end).unwrap();
            }
        }
        let released = self.node.decisions.take().into_iter();
        self.deltas
            .extend(released.map(|bytes| Delta::decode(bytes).unwrap()));
    }

    fn backfill_chunk(&mut self) {
        let before = self.node.database.backfilled().unwrap();
        let frames = self.random.pick(&[1, 2, 7, 40, 300]);
        let upto = self.random.pick(&[before.wal_frames / 2, u32::MAX]);
        let after = self.node.database.backfill(upto, frames).unwrap();
        assert_eq!(after.wal_frames, before.wal_frames);
        let moved = after.backfilled - before.backfilled;
        assert!(moved <= frames && (moved == 0 || after.backfilled <= upto));
        assert!(moved == 0 || !after.complete, "the last frame must remain");
        let reach = self.node.database.recorded_frames().unwrap();
        assert!(moved == 0 || after.backfilled <= reach);
        let could = upto.min(before.wal_frames.saturating_sub(1)).min(reach);
        assert!(
            after.is_held_back || after.backfilled >= could.min(before.backfilled + frames),
            "seed {}: {before:?} {after:?}",
            self.seed
        );
        assert!(!after.is_held_back || !self.readers.is_empty());
        self.chunks += u32::from(moved > 0);
        self.held_back += u32::from(after.is_held_back);
    }

    fn finish(&mut self) {
        let wait = Duration::ZERO;
        let kind = self.random.pick(&[
            Checkpoint::Passive,
            Checkpoint::Restart { wait },
            Checkpoint::Truncate { wait },
        ]);
        let now = self.node.database.backfilled().unwrap();
        if self.node.database.recorded_frames().unwrap() < now.wal_frames && !now.complete {
            let rejected = self.node.database.checkpoint(kind);
            assert!(matches!(rejected, Err(Error::NotRecorded)), "{rejected:?}");
            self.draft = None;
            self.save_overlay_record();
            let (draft, covered) = self.draft.take().unwrap();
            draft.save().unwrap();
            self.deltas.drain(..covered);
        }
        let backfill = self.node.database.checkpoint(kind).unwrap();
        if !backfill.complete {
            return;
        }
        self.most_chunks = self.most_chunks.max(std::mem::take(&mut self.chunks));
        if self.draft.is_none() {
            self.recorded += 1;
            let at = position(self.recorded);
            let draft = self.node.database.draft_record(at, Some(at), b"");
            self.draft = Some((draft.unwrap(), self.deltas.len()));
        }
    }

    /// Drafts an overlay record, which relies on the current frames of the WAL.
    fn save_overlay_record(&mut self) {
        if self.draft.is_none() {
            self.recorded += 1;
            let at = position(self.recorded);
            let draft = self.node.database.draft_overlay(at, Some(at), b"");
            self.draft = Some((draft.unwrap(), self.deltas.len()));
        }
    }

    /// Saves the draft, possibly long after it was taken. Some drafts are dropped; the next draft
    /// covers their deltas too.
    fn save(&mut self) {
        if let Some((draft, covered)) = self.draft.take()
            && self.random.chance(70)
        {
            draft.save().unwrap();
            self.deltas.drain(..covered);
        }
    }

    /// Copies the files as SIGKILL would leave them, and checks both SQLite's own recovery and
    /// redo.
    fn crash(&mut self, dir: &Path) {
        std::fs::create_dir_all(dir).unwrap();
        for file in ["db.sqlite", "db.sqlite-wal", "checkpoint", "pages.hash"] {
            // Copy in a child process, because closing the file here would drop SQLite's locks.
            let from = self.node.path().with_file_name(file);
            let copied = Command::new("cp").arg(from).arg(dir.join(file)).status();
            assert!(copied.unwrap().success());
        }
        let expected = self.node.pages();
        let size = expected[0].len();
        let plain = dir.join("plain");
        for suffix in ["", "-wal"] {
            let name = |base: &str| format!("{base}{suffix}");
            std::fs::copy(dir.join(name("db.sqlite")), dir.join(name("plain"))).unwrap();
        }
        let connection = Connection::open(&plain).unwrap();
        connection
            .query_row("PRAGMA wal_checkpoint(TRUNCATE)", (), |_| Ok(()))
            .unwrap();
        drop(connection);
        let found = std::fs::read(&plain).unwrap();
        assert!(found.chunks(size).eq(&expected), "seed {}", self.seed);
        let (lock, hashes) = redo(dir, &self.deltas).unwrap();
        assert_eq!(hashes.sum(), self.node.database.hash());
        drop(lock);
        let found = std::fs::read(dir.join("db.sqlite")).unwrap();
        assert!(found.chunks(size).eq(&expected), "seed {}", self.seed);
    }
}

fn run(seed: u64) -> (u32, u32) {
    let dir = scratch::in_memory();
    let mut random = Random::new(seed);
    let size = PageSize::new(random.pick(&[512, 512, 1024, 4096, 65536])).unwrap();
    let vacuum = random.pick(&[AutoVacuum::None, AutoVacuum::Incremental]);
    let mut workload = Workload::new(seed, vacuum != AutoVacuum::None);
    let node = TestDatabase::create(dir.path(), size, vacuum, DatabaseOptions::default());
    let mut scenario = Scenario {
        seed,
        random,
        node,
        deltas: Vec::new(),
        draft: None,
        readers: Vec::new(),
        chunks: 0,
        held_back: 0,
        most_chunks: 0,
        recorded: 1,
    };
    scenario.run_step(workload.first());
    for step in 0..STEPS {
        scenario.run_step(workload.step());
        if scenario.random.chance(15) && scenario.readers.len() < 7 {
            scenario.readers.push(Reader::begin(scenario.node.path()));
        }
        for _ in 0..scenario.random.below(4) {
            scenario.backfill_chunk();
        }
        // A reader that starts between two chunks sees the same rows as the writer.
        let (young, writer) = (
            Reader::begin(scenario.node.path()),
            rows(scenario.node.sql()),
        );
        assert!(young.expected == writer, "seed {seed}");
        drop(young);
        if let Some(at) = scenario.readers.len().checked_sub(1) {
            let at = scenario.random.below(at + 1);
            scenario.readers[at].check(seed);
            if scenario.random.chance(20) {
                drop(scenario.readers.swap_remove(at));
            }
        }
        if scenario.random.chance(8) {
            scenario.finish();
        }
        if scenario.random.chance(25) {
            scenario.save_overlay_record();
        }
        if scenario.random.chance(40) {
            scenario.save();
        }
        if scenario.random.chance(5) {
            scenario.crash(&dir.path().join(format!("crash{step}")));
        }
    }
    for reader in &scenario.readers {
        reader.check(seed);
    }
    assert_eq!(scenario.node.database.page_check().detected_count(), 0);
    let last = CheckpointRecord::load(dir.path()).unwrap().unwrap();
    assert!(last.applied.index <= scenario.recorded);
    (scenario.most_chunks, scenario.held_back)
}

#[test]
fn readers_recovery_and_redo_are_correct_between_chunks() {
    let first = seed();
    let seeds = std::env::var("WAL_SEEDS").map_or(SEEDS, |seeds| seeds.parse().unwrap());
    let (mut most, mut held_back, mut runs) = (0, 0, 0);
    // A few percent of seeds miss a case, so add seeds until every case has occurred.
    while runs < seeds || most <= 3 || held_back == 0 {
        assert!(runs < seeds + 50, "{most} {held_back}");
        let (chunks, waits) = run(first.wrapping_add(runs));
        most = most.max(chunks);
        held_back += waits;
        runs += 1;
    }
    println!("up to {most} chunks in one checkpoint; {held_back} held back by readers");
}

/// A chunk skips a frame if a later frame contains the same page.
#[test]
fn repeatedly_written_page_is_backfilled_once() {
    let dir = scratch::in_memory();
    let size = PageSize::DEFAULT;
    let options = DatabaseOptions::default();
    let mut node = TestDatabase::create(dir.path(), size, AutoVacuum::None, options);
    node.sql()
        .execute_batch("CREATE TABLE t(v); INSERT INTO t VALUES(0)")
        .unwrap();
    let wait = Duration::ZERO;
    let all = node.checkpoint(Checkpoint::Restart { wait });
    assert!(all.unwrap().complete);
    for _ in 0..500 {
        node.sql().execute_batch("UPDATE t SET v = v + 1").unwrap();
    }
    let before = std::fs::metadata(node.path()).unwrap();
    let all = node.database.backfilled().unwrap();
    assert_eq!(all.left(), 500, "{all:?}");
    node.save_overlay_record(2);
    while node.database.backfill(u32::MAX, 64).unwrap().left() > 1 {}
    let after = std::fs::metadata(node.path()).unwrap();
    // Only the last frame of the page would be written, and that frame is still left.
    assert_eq!(after.modified().unwrap(), before.modified().unwrap());
    assert_eq!(after.len(), before.len());
    let last = node.checkpoint(Checkpoint::Passive).unwrap();
    assert!(last.complete);
    let counted: i64 = node
        .reader()
        .query_row("SELECT v FROM t", (), |row| row.get(0))
        .unwrap();
    assert_eq!(counted, 500);
}
