//! Measures the statements of one connection.
//!
//! The server may undo a statement and run it again, which its client does not notice. A sample
//! therefore stays *pending* until the caller knows that its run was the final one.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::{Statistics, Writes};
use crate::results::reply::StatementResult;
use crate::session::progress::Fallback;
use crate::text::normalize::{self, normalize, normalize_invalid};

/// A normalized text. It is cached with its prepared statement.
#[derive(Clone, Debug)]
pub(crate) struct Shape {
    pub(super) id: u64,
    pub(super) sql: Arc<str>,
}

impl Shape {
    pub(super) fn new(mut sql: String) -> Self {
        let id = xxhash_rust::xxh3::xxh3_64(sql.as_bytes());
        // The queries of an ORM differ at their end, after a long list of columns.
        if sql.len() > SHOWN_BYTES_MAX {
            let boundary = |at: usize| (0..=at).rfind(|at| sql.is_char_boundary(*at)).unwrap_or(0);
            let middle = boundary(SHOWN_BYTES_MAX / 2)..boundary(sql.len() - SHOWN_BYTES_MAX / 2);
            sql.replace_range(middle, " ... ");
        }
        let sql = sql.into();
        Self { id, sql }
    }
}

/// Hashes of the names of the columns that SQLite has resolved while it compiled a text.
#[derive(Debug, Default)]
pub(crate) struct ColumnNames(Vec<u64>);

impl ColumnNames {
    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }

    pub(crate) fn insert(&mut self, name: &[u8]) {
        if self.0.len() < COLUMNS_MAX {
            self.0.push(Self::hash(name));
        }
    }

    /// FNV-1a, ignoring case.
    fn hash(name: &[u8]) -> u64 {
        name.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
            (hash ^ u64::from(byte.to_ascii_lowercase())).wrapping_mul(0x100_0000_01b3)
        })
    }
}

/// One run of a text.
#[derive(Debug)]
pub(super) struct Sample {
    pub(super) shape: Shape,
    /// Otherwise the sample adds to a call that has been counted.
    pub(super) is_call: bool,
    pub(super) has_failed: bool,
    pub(super) rows: u64,
    pub(super) scan_steps: u64,
    pub(super) elapsed_ns: u64,
    pub(super) lock_ns: u64,
    pub(super) is_conflict: bool,
    pub(super) fallback: Option<&'static str>,
    /// If the text has changed the database, the position of its request in the batch.
    pub(super) written_by: Option<usize>,
}

impl Sample {
    /// A sample that adds nothing to its statement.
    pub(super) const fn empty(shape: Shape) -> Self {
        Self {
            shape,
            is_call: false,
            has_failed: false,
            rows: 0,
            scan_steps: 0,
            elapsed_ns: 0,
            lock_ns: 0,
            is_conflict: false,
            fallback: None,
            written_by: None,
        }
    }
}

/// What is known about the text that is running.
#[derive(Debug, Default)]
pub(crate) struct Running {
    pub(crate) shape: Option<Shape>,
    /// See [`Sample::written_by`].
    pub(crate) written_by: Option<usize>,
    rows: u64,
    scan_steps: u64,
}

/// The samples of a connection.
#[derive(Debug, Default)]
pub(crate) struct Meter {
    pub(crate) statistics: Arc<Statistics>,
    /// Whether the current request is a client's.
    pub(crate) is_enabled: Cell<bool>,
    /// Whether the statements hold the write lock.
    pub(crate) is_writer: bool,
    pub(crate) running: Running,
    pending: Vec<Sample>,
    /// The published statements that have written since [`Self::take_writes`].
    writes: BTreeMap<u64, usize>,
    /// The last statement that was published.
    last: Option<Shape>,
    /// Since when an interactive transaction has held the write lock without running a statement.
    idle_since: Option<Instant>,
}

impl Meter {
    /// Notes that all of the running text has compiled.
    pub(crate) fn compiled(&mut self, sql: &str, columns: &ColumnNames) {
        if self.is_enabled.get() {
            let is_column = |name: &str| columns.0.contains(&ColumnNames::hash(name.as_bytes()));
            self.running.shape = Some(Shape::new(normalize::with_columns(sql, &is_column)));
        }
    }

    /// Notes that the running text was cached, and returns the shape to cache it with. It has none
    /// while only the server itself has run it.
    pub(crate) fn reuse(&mut self, sql: &str, shape: Option<Shape>) -> Option<Shape> {
        self.running.shape = shape;
        if self.running.shape.is_none() {
            self.compiled(sql, &ColumnNames::default());
        }
        self.running.shape.clone()
    }

    /// Counts the work of one statement of the running text. A failed one has no `result`.
    pub(crate) fn count(
        &mut self,
        scan_steps: u32,
        result: Option<&StatementResult>,
        rows_changed: Option<i64>,
    ) {
        self.running.scan_steps += u64::from(scan_steps);
        self.running.rows += match (result, rows_changed) {
            (Some(_), Some(rows)) => rows.unsigned_abs(),
            (Some(StatementResult::Rows(rows)), None) => rows.values.len() as u64,
            _ => 0,
        };
    }

    /// Ends the running text.
    pub(crate) fn finish(&mut self, sql: &str, elapsed: Duration, has_failed: bool) {
        if self.is_enabled.get() {
            let shape = self.running.shape.take();
            let shape = shape.unwrap_or_else(|| Shape::new(normalize_invalid(sql)));
            self.push(shape, true, elapsed, has_failed);
        }
    }

    /// Ends a further page of the suspended query.
    pub(crate) fn finish_page(&mut self, elapsed: Duration, has_failed: bool) {
        if let Some(shape) = self.last.clone() {
            self.push(shape, false, elapsed, has_failed);
        }
    }

    fn push(&mut self, shape: Shape, is_call: bool, elapsed: Duration, has_failed: bool) {
        if self.pending.len() >= PENDING_MAX {
            self.publish();
        }
        let running = std::mem::take(&mut self.running);
        let elapsed_ns = nanoseconds(elapsed);
        self.pending.push(Sample {
            shape,
            is_call,
            has_failed,
            rows: running.rows,
            scan_steps: running.scan_steps,
            elapsed_ns,
            lock_ns: if self.is_writer { elapsed_ns } else { 0 },
            is_conflict: false,
            fallback: None,
            written_by: running.written_by,
        });
    }

    /// Lists the last text as `sql`, for which it was a substitute.
    pub(crate) fn rename_last(&mut self, sql: &str) {
        if let Some(last) = self.pending.last_mut().filter(|_| self.is_enabled.get()) {
            last.shape = Shape::new(normalize(sql));
        }
    }

    /// Turns the sample at `mark`, of a replayed statement, into the record of its conflict.
    pub(crate) fn record_conflict(&mut self, mark: usize) {
        if let Some(sample) = self.pending.get_mut(mark) {
            sample.is_conflict = true;
            sample.is_call = false;
            sample.has_failed = false;
            sample.rows = 0;
        }
    }

    /// Notes that the statement at `mark` has made its transaction take the write lock.
    pub(crate) fn record_fallback(&mut self, mark: usize, reason: Fallback) {
        if let Some(sample) = self.pending.get_mut(mark) {
            sample.fallback = Some(reason.name());
        }
    }

    /// The number of pending samples.
    pub(crate) fn mark(&self) -> usize {
        self.pending.len()
    }

    /// Discards the samples after `mark`, whose statements will run again.
    pub(crate) fn rewind(&mut self, mark: usize) {
        self.pending.truncate(mark);
        if mark == 0 {
            self.pending.shrink_to(PENDING_RETAINED);
        }
    }

    /// Keeps only the last `count` of the samples after `mark`.
    pub(crate) fn keep_last(&mut self, count: usize, mark: usize) {
        let end = self.pending.len();
        self.pending
            .drain(..end.saturating_sub(count).max(mark).min(end));
    }

    /// Divides the duration of a commit among the statements of its batch.
    pub(crate) fn share_commit(&mut self, elapsed: Duration) {
        let share_ns = nanoseconds(elapsed) / self.pending.len().max(1) as u64;
        for sample in &mut self.pending {
            sample.lock_ns += share_ns;
        }
    }

    /// Publishes the samples of a batch that has failed as a whole.
    pub(crate) fn publish_failed(&mut self) {
        for sample in &mut self.pending {
            sample.has_failed = true;
            sample.written_by = None;
            sample.rows = 0;
        }
        self.publish();
    }

    /// Adds the pending samples to the statistics.
    pub(crate) fn publish(&mut self) {
        if !self.pending.is_empty() {
            self.statistics.record(&self.pending);
            for sample in self.pending.iter().filter(|_| self.is_writer) {
                if let Some(request) = sample.written_by.filter(|_| self.writes.len() < WRITES_MAX)
                {
                    self.writes.insert(sample.shape.id, request);
                }
            }
            self.last = self.pending.pop().map(|sample| sample.shape);
            self.rewind(0);
        }
    }

    /// Takes the published statements that have changed the database, if any.
    pub(crate) fn take_writes(&mut self) -> Option<Writes> {
        (!self.writes.is_empty()).then(|| Writes {
            statistics: Arc::clone(&self.statistics),
            requests: std::mem::take(&mut self.writes),
        })
    }

    /// Publishes a segment of an interactive transaction, which keeps the write lock.
    pub(crate) fn begin_idle(&mut self) {
        self.publish();
        self.idle_since = Some(Instant::now());
    }

    /// Charges the time since [`Self::begin_idle`] to the statement after which the client paused,
    /// or to the COMMIT that waited for the quorum.
    pub(crate) fn end_idle(&mut self, has_failed: bool) {
        if let (Some(since), Some(shape)) = (self.idle_since.take(), self.last.clone()) {
            self.statistics.record(&[Sample {
                has_failed,
                lock_ns: nanoseconds(since.elapsed()),
                ..Sample::empty(shape)
            }]);
        }
    }
}

fn nanoseconds(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

const SHOWN_BYTES_MAX: usize = 1000;
const COLUMNS_MAX: usize = 1024;
/// A longer request is published in parts, so a rerun counts some of its statements twice.
const PENDING_MAX: usize = 1 << 15;
/// More statements than the statistics of a database can hold.
const WRITES_MAX: usize = 2048;
/// Enough that an ordinary batch allocates nothing.
const PENDING_RETAINED: usize = 256;
