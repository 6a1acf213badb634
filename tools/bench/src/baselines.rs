//! Baseline measurements of the disk and of plain SQLite on this machine. They bound the
//! performance of any database that syncs each transaction.

use std::fs::OpenOptions;
use std::io::{Seek, SeekFrom, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use rusqlite::{Connection, Row};
use wal_tests::seed::Random;

use crate::BoxError;

/// The baseline results.
#[derive(Clone, Copy, Debug)]
pub struct Baselines {
    /// Median and 99th percentile of writing 4 KiB and `fdatasync`, in microseconds.
    pub sync_us: (u64, u64),
    /// Transactions of one row per second in plain SQLite with a WAL and `synchronous=FULL`.
    pub sqlite_full: f64,
    /// Single-row transactions per second with `synchronous=OFF`.
    pub sqlite_off: f64,
    /// Primary-key lookups per second in plain SQLite, on one thread.
    pub sqlite_reads: f64,
}

/// Measures each baseline in `dir` for the duration `time`.
///
/// # Errors
///
/// Fails on a file system or SQLite error.
pub fn measure(dir: &Path, time: Duration) -> Result<Baselines, BoxError> {
    Ok(Baselines {
        sync_us: sync(dir, time).map_err(|error| format!("{}: {error}", dir.display()))?,
        sqlite_full: sqlite(dir, "FULL", time)?,
        sqlite_off: sqlite(dir, "OFF", time)?,
        sqlite_reads: reads(dir, time)?,
    })
}

/// Measures syncs of writes into preallocated space, as the Raft log performs them.
fn sync(dir: &Path, time: Duration) -> std::io::Result<(u64, u64)> {
    let path = dir.join("bench-sync");
    let mut options = OpenOptions::new();
    let mut file = options
        .create(true)
        .truncate(true)
        .write(true)
        .open(&path)?;
    file.write_all(&vec![1; SYNC_FILE_BYTES])?;
    file.sync_all()?;
    let mut latencies = Histogram::<u64>::new(3).expect("valid histogram bounds");
    let page = [2_u8; PAGE_BYTES];
    let started = Instant::now();
    'whole: while started.elapsed() < time {
        file.seek(SeekFrom::Start(0))?;
        for _ in 0..SYNC_FILE_BYTES / PAGE_BYTES {
            let start = Instant::now();
            file.write_all(&page)?;
            file.sync_data()?;
            let micros = u64::try_from(start.elapsed().as_micros()).unwrap_or(u64::MAX);
            latencies.saturating_record(micros.max(1));
            if started.elapsed() >= time {
                break 'whole;
            }
        }
    }
    std::fs::remove_file(&path)?;
    Ok((
        latencies.value_at_quantile(0.5),
        latencies.value_at_quantile(0.99),
    ))
}

fn sqlite(dir: &Path, synchronous: &str, time: Duration) -> rusqlite::Result<f64> {
    let path = dir.join(format!("bench-{synchronous}.sqlite"));
    let connection = Connection::open(&path)?;
    connection.pragma_update(None, "journal_mode", "WAL")?;
    connection.pragma_update(None, "synchronous", synchronous)?;
    connection
        .execute_batch("CREATE TABLE bench_log(id INTEGER PRIMARY KEY, name TEXT, n INTEGER)")?;
    let mut insert = connection.prepare("INSERT INTO bench_log(name, n) VALUES(?, ?)")?;
    let started = Instant::now();
    let mut rows = 0_u32;
    while started.elapsed() < time {
        for _ in 0..16 {
            insert.execute((format!("customer number {rows}"), rows))?;
            rows += 1;
        }
    }
    let seconds = started.elapsed().as_secs_f64();
    drop(insert);
    drop(connection);
    remove(&path);
    Ok(f64::from(rows) / seconds)
}

/// Reads rows as a node does: one transaction each, from a table larger than SQLite's page cache.
fn reads(dir: &Path, time: Duration) -> rusqlite::Result<f64> {
    let path = dir.join("bench-reads.sqlite");
    let connection = Connection::open(&path)?;
    connection.pragma_update(None, "journal_mode", "WAL")?;
    connection.execute_batch(&format!(
        "CREATE TABLE bench_rows(id INTEGER PRIMARY KEY, n INTEGER, name TEXT);
         INSERT INTO bench_rows WITH RECURSIVE s(i) AS (SELECT 1 UNION ALL
         SELECT i + 1 FROM s WHERE i < {ROWS}) SELECT i, i, 'customer number ' || i FROM s"
    ))?;
    let mut select = connection.prepare("SELECT n, name FROM bench_rows WHERE id = ?")?;
    let mut random = Random::new(1);
    let started = Instant::now();
    let mut rows = 0_u32;
    while started.elapsed() < time {
        for _ in 0..16 {
            let row = i64::try_from(1 + random.below(ROWS)).expect("few rows");
            let read = |row: &Row<'_>| Ok((row.get::<_, i64>(0)?, row.get::<_, String>(1)?));
            let (number, _name) = select.query_row([row], read)?;
            assert_eq!(number, row, "the query returned the wrong row");
            rows += 1;
        }
    }
    let seconds = started.elapsed().as_secs_f64();
    drop(select);
    drop(connection);
    remove(&path);
    Ok(f64::from(rows) / seconds)
}

fn remove(database: &Path) {
    for suffix in ["", "-wal", "-shm"] {
        // The file may not exist.
        drop(std::fs::remove_file(format!(
            "{}{suffix}",
            database.display()
        )));
    }
}

/// About 8 MiB of data.
const ROWS: usize = 200_000;
const PAGE_BYTES: usize = 4096;
const SYNC_FILE_BYTES: usize = 16 << 20;
