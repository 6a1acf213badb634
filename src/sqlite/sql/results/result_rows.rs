//! Collects the result rows of a statement.

use rusqlite::ffi;

use crate::failure::{Failure, RESULT_TOO_LARGE};
use crate::program::RqliteProgram;
use crate::raw::Prepared;
use crate::results::packed_rows::{PackedRows, ValueRef};
use crate::results::reply::{Rows, StatementResult};
use crate::results::result_space::ResultSpace;

/// Processing a value takes about as long as processing this many bytes of text.
const VALUE_WEIGHT: usize = 32;
/// The memory of a column's name and type in a result, without their text.
const COLUMN_BYTES: usize = 64;

const VALUE_UNAVAILABLE: &str = "result too large: out of memory for a long value; select it in \
    parts with substr(), or raise --memory-limit";

/// How the rows of a statement are returned.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum RowFormat {
    /// With rqlite's column types. For `qualify_columns`, see [`Request`](crate::values::Request).
    Rqlite { qualify_columns: bool },
    /// Like `Rqlite`, but each row becomes an object, so the columns need different names.
    Objects { qualify_columns: bool },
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
    /// The format of a request of rqlite's API.
    pub(crate) fn of(request: &RqliteProgram) -> Self {
        let qualify_columns = request.qualify_columns;
        if request.needs_unique_columns {
            Self::Objects { qualify_columns }
        } else {
            Self::Rqlite { qualify_columns }
        }
    }

    /// Whether the statement belongs to a session, as opposed to a request of rqlite's API.
    pub(crate) fn is_session(self) -> bool {
        !matches!(self, Self::Rqlite { .. } | Self::Objects { .. })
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
    space: &mut ResultSpace,
) -> Result<StatementResult, Failure> {
    if format != RowFormat::Discarded {
        return collect(prepared, format, space).map(StatementResult::Rows);
    }
    while prepared.step()? {}
    prepared.reset();
    Ok(StatementResult::Written {
        last_insert_id: 0,
        rows_affected: 0,
    })
}

/// Runs `prepared` to completion or to the end of a page, and returns its rows.
///
/// # Errors
///
/// A SQLite error, or [`RESULT_TOO_LARGE`] with some rows left unread.
fn collect(
    prepared: &mut Prepared,
    format: RowFormat,
    space: &mut ResultSpace,
) -> Result<Rows, Failure> {
    let qualify_columns = matches!(
        format,
        RowFormat::Rqlite { qualify_columns } | RowFormat::Objects { qualify_columns }
            if qualify_columns
    );
    // The first step of a write makes all its changes, so its names are checked before.
    let is_read = prepared.is_read_only();
    if !is_read {
        check_names(prepared, format)?;
    }
    let mut has_row = prepared.step()?;
    if is_read {
        check_names(prepared, format)?;
    }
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
    let page_bytes = match format {
        // A page also ends before it would exhaust a small budget.
        RowFormat::Paged { page_bytes } => page_bytes.min(space.bytes_left / 2),
        _ => usize::MAX,
    };
    let text_bytes: usize = rows
        .columns
        .iter()
        .chain(&rows.types)
        .map(String::len)
        .sum();
    let mut values = space.begin(text_bytes + column_count * COLUMN_BYTES)?;
    while has_row {
        values.begin_row(column_count)?;
        for column in 0..column_count {
            // Checked first, because reading a `zeroblob` allocates it.
            let bytes = prepared.value_bytes(column);
            values.check(bytes)?;
            let value = prepared.value_ref(column);
            // SQLite returns nothing if it cannot allocate the value.
            if matches!(value, ValueRef::Blob([]) | ValueRef::Text([])) && bytes > 0 {
                return Err(Failure::new(RESULT_TOO_LARGE, VALUE_UNAVAILABLE));
            }
            values.push(value)?;
        }
        let (row_count, bytes) = values.size();
        if row_count == 1 && !format.is_session() {
            let kinds = rows.types.iter_mut().enumerate();
            for (column, kind) in kinds.filter(|(_, kind)| kind.is_empty()) {
                kind.push_str(storage_class(prepared.value_ref(column)));
            }
        }
        if bytes + row_count * column_count * VALUE_WEIGHT >= page_bytes {
            break;
        }
        has_row = prepared.step()?;
    }
    rows.values = values.finish()?;
    // Unlike other statements, a completed EXPLAIN would still count as suspended.
    if !has_row {
        prepared.reset();
    }
    Ok(rows)
}

/// Fails if the rows become objects, and one column would hide another.
fn check_names(prepared: &Prepared, format: RowFormat) -> Result<(), Failure> {
    let RowFormat::Objects { qualify_columns } = format else {
        return Ok(());
    };
    let name = |column| column_name(prepared, column, qualify_columns);
    let mut names: Vec<_> = (0..prepared.column_count()).map(name).collect();
    names.sort_unstable();
    let Some([name, _]) = names.windows(2).find(|pair| pair[0] == pair[1]) else {
        return Ok(());
    };
    let message = format!(
        "two result columns are named {name:?}, and an object can hold only one; rename one with \
         AS, or omit `associative`"
    );
    Err(Failure::new(ffi::SQLITE_ERROR, message))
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
    if format.is_session() {
        declared
    } else {
        declared.to_lowercase()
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
