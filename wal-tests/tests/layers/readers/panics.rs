//! A panic in one of SQLite's callbacks reaches the owner of the connection, and commits nothing.
//!
//! The panic comes from the report of a corrupt page, which xRead makes.

use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use wal_tests::scratch;
use wal_tests::test_database::{TestDatabase, TestGate};
use wallaby_pages::{
    AutoVacuum, Checkpoint, Database, DatabaseOptions, Error, PageCheck, StartLock,
    resume_callback_panic,
};
use wallaby_sql::{
    CancelToken, Extensions, Limits, Program, ReaderThreads, Readers, ReadersOptions, RequestKind,
    Value, Writer, WriterOptions,
};
use wallaby_wal::PageSize;

use super::{fixture_on, query, single};

const MESSAGE: &str = "a panic in xRead";

/// Opens a database with the tables `good` and `bad`. Reading `bad` panics once.
fn database(dir: &scratch::Dir) -> (Database, TestGate) {
    let options = DatabaseOptions::default();
    let mut node = TestDatabase::create(dir.path(), PageSize::DEFAULT, AutoVacuum::None, options);
    let tables = "CREATE TABLE good(x); CREATE TABLE bad(x)";
    node.sql().execute_batch(tables).unwrap();
    let wait = Duration::from_secs(1);
    assert!(
        node.checkpoint(Checkpoint::Truncate { wait })
            .unwrap()
            .complete
    );
    let (hashes, path) = (node.database.page_hashes(), node.path().to_owned());
    drop(node);
    let file = OpenOptions::new().write(true).open(&path).unwrap();
    file.write_all_at(b"corrupt", 2 * 4096 + 100).unwrap();
    drop(file);
    let on_corruption = Box::new(|| std::panic::panic_any(MESSAGE));
    let check = Arc::new(PageCheck::new(path, &hashes, on_corruption));
    let (lock, gate) = (
        StartLock::acquire(dir.path(), wait).unwrap(),
        TestGate::default(),
    );
    let opened =
        Database::open_with_page_check(options, lock, hashes, Box::new(gate.clone()), &check);
    (opened.unwrap(), gate)
}

fn assert_panics<T>(work: impl FnOnce() -> T) {
    let payload = catch_unwind(AssertUnwindSafe(work)).err().unwrap();
    assert_eq!(payload.downcast_ref(), Some(&MESSAGE));
}

/// Reports whether it is dropped during a panic.
struct Witness(mpsc::Sender<bool>);

impl Drop for Witness {
    fn drop(&mut self) {
        self.0.send(std::thread::panicking()).unwrap();
    }
}

#[test]
fn reader_thread_survives_a_panic() {
    let dir = scratch::on_disk();
    let (database, _) = database(&dir);
    let (started, starts) = mpsc::channel();
    let threads = ReaderThreads::start(1, move || started.send(()).unwrap()).unwrap();
    let options = ReadersOptions {
        path: dir.path().join(StartLock::FILE_NAME),
        threads: threads.clone(),
        queue_max: 10,
        secure_delete: Arc::default(),
        foreign_keys: Arc::default(),
        last_commit: Arc::default(),
        limits: Limits::default(),
        extensions: Extensions::default(),
        statistics: Arc::default(),
    };
    let readers = Readers::open_verified(options, Some(Arc::clone(database.page_check()))).unwrap();
    for (sql, panics) in [("SELECT * FROM bad", true), ("SELECT * FROM good", false)] {
        let (send, receive) = mpsc::channel();
        let witness = Witness(send);
        let done = Box::new(move |_| drop(witness));
        readers
            .submit(query(&[sql]), CancelToken::default(), done)
            .unwrap();
        assert_eq!(receive.recv(), Ok(panics), "{sql}");
    }
    // This would never return if the job were still counted as running.
    readers.close();
    assert_eq!(
        single(fixture_on(threads, 10).one("SELECT 7")),
        Value::Integer(7)
    );
    assert_eq!(starts.try_iter().count(), 1);
}

#[test]
fn panic_in_a_write_unwinds_the_writer() {
    let dir = scratch::on_disk();
    let (database, gate) = database(&dir);
    let mut writer = Writer::new(database.connection(), &WriterOptions::default()).unwrap();
    let texts = ["INSERT INTO good VALUES (1)", "INSERT INTO bad VALUES (1)"];
    let batch = [Program::of_sql(RequestKind::Execute, texts)];
    assert_panics(|| writer.run(database.connection(), &batch));
    assert_eq!(gate.asked(), 0);
}

#[test]
fn commit_before_the_panic_is_resumed_latches() {
    let dir = scratch::on_disk();
    let (mut database, gate) = database(&dir);
    let read = database.connection().execute_batch("SELECT * FROM bad");
    assert!(read.is_err() && database.take_corruption().is_none());
    let insert = "INSERT INTO good VALUES (1)";
    assert!(database.connection().execute_batch(insert).is_err());
    assert_panics(resume_callback_panic);
    assert_eq!(gate.asked(), 0);
    let wait = Duration::ZERO;
    let checkpoint = database.checkpoint(Checkpoint::Truncate { wait });
    assert!(matches!(checkpoint, Err(Error::Latched)));
}
