//! The columns of a table, and what identifies its rows.

use rusqlite::Connection;

use super::{each_row, identifier, strings, text_of};
use crate::failure::Failure;

/// A column that `SELECT *` returns.
pub(crate) struct Column {
    pub(crate) name: String,
    pub(crate) declared_type: String,
}

pub(crate) struct TableLayout {
    /// Empty if there is no such table.
    pub(crate) columns: Vec<Column>,
    /// The names of the primary key's columns, in order.
    pub(crate) primary_key: Vec<String>,
    /// A name for the rowid that no column has, unless the table has no rowid.
    pub(crate) rowid: Option<&'static str>,
    /// Whether the primary key has an index, so that it is no alias of the rowid.
    pub(crate) has_key_index: bool,
    pub(crate) is_without_rowid: bool,
    pub(crate) is_strict: bool,
}

impl TableLayout {
    pub(crate) fn read(connection: &Connection, table: &str) -> Result<Self, Failure> {
        let mut columns = Vec::new();
        let list = format!("PRAGMA main.table_xinfo({})", identifier(table));
        each_row(connection, list, |row| {
            // Only virtual tables have hidden columns. Other values stand for generated ones.
            if text_of(row, 6) != "1" {
                let (name, declared_type) = (text_of(row, 1), text_of(row, 2));
                columns.push(Column {
                    name,
                    declared_type,
                });
            }
            Ok::<(), Failure>(())
        })?;
        let key = "SELECT name FROM pragma_table_info(?1) WHERE pk ORDER BY pk";
        let is = |option| {
            let query = format!("SELECT 1 FROM pragma_table_list(?1) WHERE {option}");
            strings(connection, &query, &[table]).map(|found| !found.is_empty())
        };
        let index = "SELECT 1 FROM pragma_index_list(?1) WHERE origin = 'pk'";
        let mut layout = Self {
            has_key_index: !strings(connection, index, &[table])?.is_empty(),
            columns,
            primary_key: strings(connection, key, &[table])?,
            rowid: None,
            is_without_rowid: is("wr")?,
            is_strict: is("strict")?,
        };
        let mut aliases = ["rowid", "_rowid_", "oid"].into_iter();
        layout.rowid = aliases.find(|alias| !layout.is_without_rowid && !layout.has(alias));
        Ok(layout)
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        let mut names = self.columns.iter().map(|column| &column.name);
        names.any(|own| own.eq_ignore_ascii_case(name))
    }
}
