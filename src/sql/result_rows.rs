//! Collects the result rows of a statement within a per-request and a process-wide memory limit.
//!
//! Like SQLite's heap limit, the process-wide limit is shared by all connections.

use std::sync::atomic::{AtomicUsize, Ordering};

use super::failure::{Failure, RESULT_TOO_LARGE};
use super::limits::FORWARDED_RESULT_BYTES_MAX;
use super::packed_rows::{PackedRows, ValueRef};
use super::raw::Prepared;
use super::values::{Rows, StatementResult};

/// The total size of the large results that are being collected, and their number.
static LONG_BYTES: AtomicUsize = AtomicUsize::new(0);
static LONG_RESULTS: AtomicUsize = AtomicUsize::new(0);

/// The size from which a result counts as large, and the granularity of its accounting.
const STEP_BYTES: usize = 1 << 20;

/// One result's share of the process-wide total, released on drop.
#[derive(Default)]
struct MemoryCharge {
    bytes: usize,
}

impl MemoryCharge {
    /// Records the current size of the result. When all large results together exceed twice the
    /// per-request limit, those above the average size fail. A small result never fails.
    fn grow(&mut self, bytes: usize, request_bytes_max: usize) -> Result<(), Failure> {
        let more = bytes - self.bytes;
        if more < STEP_BYTES {
            return Ok(());
        }
        if self.bytes == 0 {
            LONG_RESULTS.fetch_add(1, Ordering::Relaxed);
        }
        self.bytes = bytes;
        let all = LONG_BYTES.fetch_add(more, Ordering::Relaxed) + more;
        let average = all / LONG_RESULTS.load(Ordering::Relaxed).max(1);
        if all / 2 > request_bytes_max && bytes > average {
            return Err(Failure::new(
                RESULT_TOO_LARGE,
                "result too large: too many large results are being read concurrently; select less \
                data, or retry later",
            ));
        }
        Ok(())
    }
}

impl Drop for MemoryCharge {
    fn drop(&mut self) {
        if self.bytes > 0 {
            LONG_BYTES.fetch_sub(self.bytes, Ordering::Relaxed);
            LONG_RESULTS.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

/// How the rows of a statement are returned.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum RowFormat {
    /// With rqlite's column types. For `qualify_columns`, see [`Request`](super::values::Request).
    Rqlite { qualify_columns: bool },
    /// With the column types exactly as declared.
    Declared,
    /// Like `Declared`, but the statement is suspended once its rows have this weight.
    Paged { page_bytes: usize },
    /// Like `Declared`, but the rows are discarded.
    ColumnsOnly,
    /// The statement runs, and has no result set.
    Discarded,
}

impl RowFormat {
    /// Whether the statement belongs to a session, as opposed to a request of rqlite's API.
    pub(crate) fn is_session(self) -> bool {
        !matches!(self, Self::Rqlite { .. })
    }

    /// The same format without suspension.
    pub(crate) fn unpaged(self) -> Self {
        match self {
            Self::Paged { .. } => Self::Declared,
            format => format,
        }
    }
}

/// Runs `prepared`, and collects its rows unless they are to be discarded.
///
/// # Errors
///
/// See [`collect`].
pub(crate) fn run(
    prepared: &mut Prepared,
    format: RowFormat,
    bytes_left: &mut usize,
) -> Result<StatementResult, Failure> {
    if format != RowFormat::Discarded {
        return collect(prepared, format, bytes_left).map(StatementResult::Rows);
    }
    while prepared.step()? {}
    prepared.reset();
    Ok(StatementResult::Written {
        last_insert_id: 0,
        rows_affected: 0,
    })
}

/// Runs `prepared` to completion or to the end of a page, and returns its rows. `bytes_left` is the
/// remaining result budget of the request.
///
/// # Errors
///
/// A SQLite error, or [`RESULT_TOO_LARGE`] with some rows left unread.
fn collect(
    prepared: &mut Prepared,
    format: RowFormat,
    bytes_left: &mut usize,
) -> Result<Rows, Failure> {
    let qualify_columns =
        matches!(format, RowFormat::Rqlite { qualify_columns } if qualify_columns);
    let mut has_row = prepared.step()?;
    // Read the columns after the first step, which recompiles the statement if the schema changed.
    let column_count = prepared.column_count();
    let types: Vec<_> = (0..column_count)
        .map(|column| declared_type(prepared, column, format))
        .collect();
    let mut rows = Rows {
        columns: (0..column_count)
            .map(|column| column_name(prepared, column, qualify_columns))
            .collect(),
        declared: types.iter().map(|name| !name.is_empty()).collect(),
        types,
        values: PackedRows::default(),
    };
    while has_row && format == RowFormat::ColumnsOnly {
        has_row = prepared.step()?;
    }
    let bytes_max = *bytes_left;
    let mut charge = MemoryCharge::default();
    while has_row {
        rows.values.begin_row(column_count);
        for column in 0..column_count {
            // Checked first, because reading a `zeroblob` allocates it.
            if prepared.value_bytes(column) > *bytes_left {
                return Err(too_large(format));
            }
            rows.values.push(prepared.value_ref(column));
            let left = bytes_max.checked_sub(rows.values.bytes());
            *bytes_left = left.ok_or_else(|| too_large(format))?;
        }
        if rows.values.len() == 1 && !format.is_session() {
            let kinds = rows.types.iter_mut().enumerate();
            for (column, kind) in kinds.filter(|(_, kind)| kind.is_empty()) {
                kind.push_str(storage_class(prepared.value_ref(column)));
            }
        }
        charge.grow(rows.values.bytes(), bytes_max)?;
        // A page also ends before it would exhaust a small budget.
        if let RowFormat::Paged { page_bytes } = format
            && rows.values.weight() >= page_bytes.min(bytes_max / 2)
        {
            break;
        }
        has_row = prepared.step()?;
    }
    // Unlike other statements, a completed EXPLAIN would still count as suspended.
    if !has_row {
        prepared.reset();
    }
    Ok(rows)
}

fn too_large(format: RowFormat) -> Failure {
    let advice = match format.is_session() {
        true => format!(
            ", or {} MiB in a write that a follower forwarded; select fewer rows, or use a cursor",
            FORWARDED_RESULT_BYTES_MAX >> 20
        ),
        false => "; select fewer rows, or raise the limit".to_owned(),
    };
    let message = format!(
        "result too large: the rows of one request exceed the limit of this node, \
         -http-max-response{advice}"
    );
    Failure::new(RESULT_TOO_LARGE, message)
}

/// Returns the name of a result column. An alias (from `AS` or a view) is never qualified, because
/// `table.alias` would name a column that does not exist.
fn column_name(prepared: &Prepared, column: usize, qualify: bool) -> String {
    let name = prepared.column_name(column);
    match qualify.then(|| prepared.column_origin(column)).flatten() {
        Some((table, origin)) if origin == name => format!("{table}.{name}"),
        _ => name,
    }
}

fn declared_type(prepared: &Prepared, column: usize, format: RowFormat) -> String {
    let declared = prepared.column_declared_type(column).unwrap_or_default();
    match format.is_session() {
        true => declared,
        false => declared.to_lowercase(),
    }
}

const fn storage_class(value: ValueRef<'_>) -> &'static str {
    match value {
        ValueRef::Blob(_) => "blob",
        ValueRef::Integer(_) => "integer",
        ValueRef::Null => "",
        ValueRef::Real(_) => "real",
        ValueRef::Text(_) => "text",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn larger_results_fail_when_total_is_exceeded() {
        const LIMIT: usize = 10 * STEP_BYTES;
        let mut alone = MemoryCharge::default();
        assert!(alone.grow(LIMIT, LIMIT).is_ok());
        let mut second = MemoryCharge::default();
        assert!(second.grow(LIMIT, LIMIT).is_ok());
        let mut third = MemoryCharge::default();
        assert!(
            third.grow(2 * STEP_BYTES, LIMIT).is_ok(),
            "below the average"
        );
        assert!(third.grow(9 * STEP_BYTES, LIMIT).is_ok());
        assert!(third.grow(11 * STEP_BYTES, LIMIT).is_err());
        drop((alone, second));
        assert!(third.grow(13 * STEP_BYTES, LIMIT).is_ok());
    }
}
