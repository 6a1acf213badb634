//! The foreign key check at the end of a load.

use std::collections::BTreeMap;

use rusqlite::Connection;

use super::failure::Failure;
use super::schema::{each_row, identifier, strings, table_names, text_of};

/// Rows whose parent row does not exist.
#[derive(Debug, Default)]
pub(super) struct Violations {
    /// The number of rows, by child and parent table in lower case.
    counts: BTreeMap<(String, String), u64>,
    unchecked: Vec<String>,
}

impl Violations {
    /// Checks the foreign keys from and to the tables for whose lower-case name `is_changed` holds.
    pub(super) fn find(
        connection: &Connection,
        is_changed: impl Fn(&str) -> bool,
    ) -> Result<Self, Failure> {
        let mut found = Self::default();
        for child in table_names(connection)? {
            let parents = "SELECT lower(\"table\") FROM pragma_foreign_key_list(?1)";
            let mut parents = strings(connection, parents, &[&child])?;
            parents.retain(|parent| is_changed(&child) || is_changed(parent));
            if parents.is_empty() {
                continue;
            }
            let pragma = format!("PRAGMA foreign_key_check({})", identifier(&child));
            let checked = each_row(connection, pragma, |row| {
                let parent = text_of(row, 2).to_ascii_lowercase();
                if parents.contains(&parent) {
                    *found.counts.entry((child.clone(), parent)).or_default() += 1;
                }
                Ok::<(), Failure>(())
            });
            match checked {
                Err(failure) if failure.is_sql_error() => found.unchecked.push(format!(
                    "the foreign keys of table {child} could not be checked: {failure}"
                )),
                other => other?,
            }
        }
        Ok(found)
    }

    /// The error that rejects a load, if there are more violations than `before` it.
    pub(super) fn rejection(&self, before: &Self) -> Option<String> {
        let is_new = |(tables, rows): &(_, &u64)| before.counts.get(*tables) < Some(*rows);
        let lines: Vec<_> = self.counts.iter().filter(is_new).map(describe).collect();
        (!lines.is_empty()).then(|| {
            format!(
                "FOREIGN KEY constraint failed: {}; nothing was loaded. Load the related tables \
                 together, or correct those rows first",
                lines.join(", ")
            )
        })
    }

    /// The warnings for a load that is committed.
    pub(super) fn remarks(self) -> Vec<String> {
        let remark = |line| format!("foreign key violation: {line}; see PRAGMA foreign_key_check");
        let remarks = self.counts.iter().map(describe).map(remark);
        remarks.chain(self.unchecked).collect()
    }
}

fn describe(((child, parent), rows): (&(String, String), &u64)) -> String {
    let noun = if *rows == 1 { "row" } else { "rows" };
    format!("{rows} {noun} in table {child} without a parent row in table {parent}")
}
