//! The fields that all of Hrana's responses with results have in common.

use wallaby_sql::{Column, ValueRef};

use crate::encoding::json;
use crate::encoding::output::Output;
use crate::encoding::rows::{LongValue, RowFormat};
use crate::hrana::value;

/// How rows are delimited.
#[derive(Clone, Copy, Debug)]
pub(super) enum Rows {
    /// The elements of a JSON array.
    Elements,
    /// The lines of a cursor.
    Entries,
    /// Like `Elements`, with plain values.
    Plain,
}

impl RowFormat for Rows {
    fn delimiters(&self) -> [&'static str; 3] {
        match self {
            Self::Elements | Self::Plain => [",", "[", "]"],
            Self::Entries => ["", r#"{"type":"row","row":["#, "]}\n"],
        }
    }

    fn write_value<'a>(
        &self,
        out: &mut Vec<u8>,
        field: usize,
        row: &[ValueRef<'a>],
    ) -> Option<LongValue<'a>> {
        match self {
            Self::Elements | Self::Entries => value::write(out, row[field]),
            Self::Plain => value::write_plain(out, row[field]),
        }
    }
}

/// Appends the field `cols`.
pub(super) fn columns(out: &mut Output, columns: &[Column]) {
    out.put(r#""cols":"#);
    out.array(columns, |out, column| {
        json::string(out.put(r#"{"name":"#), &column.name);
        out.optional(r#","decltype":"#, column.declared_type.as_deref());
        out.put("}");
    });
}

/// Appends the fields `affected_row_count` and `last_insert_rowid`, after a comma.
pub(super) fn changes(out: &mut Output, rows_affected: u64, last_insert_id: Option<i64>) {
    json::unsigned(out.put(r#","affected_row_count":"#), rows_affected);
    let id = last_insert_id.map(|id| id.to_string());
    out.optional(r#","last_insert_rowid":"#, id.as_deref());
}
