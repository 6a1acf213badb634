//! The foreign key check at the end of a load.

use std::collections::BTreeMap;

use rusqlite::Connection;

use crate::failure::Failure;
use crate::schema::{each_row, identifier, strings, table_names, text_of};

/// A load was rejected because it added rows without a parent row.
#[derive(Debug, thiserror::Error)]
#[error(
    "FOREIGN KEY constraint failed: {}; nothing was loaded. Load the related tables together, \
     correct those rows first, or pass --foreign-keys=false to `wallaby import` or `restore`",
    .violations.join(", ")
)]
pub struct ForeignKeyError {
    /// One description for each pair of child and parent table.
    violations: Vec<String>,
}

/// Rows whose parent row does not exist.
#[derive(Debug, Default)]
pub(crate) struct Violations {
    /// The number of rows, by child and parent table in lower case.
    counts: BTreeMap<(String, String), u64>,
    /// What is reported, but rejects no load.
    notices: Vec<String>,
}

impl Violations {
    /// Checks the foreign keys from and to each table whose lower-case name satisfies `is_changed`.
    pub(crate) fn find(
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
                Err(failure) if failure.is_sql_error() => found.notices.push(format!(
                    "the foreign keys of table {child} could not be checked: {failure}"
                )),
                other => other?,
            }
        }
        Ok(found)
    }

    /// Accepts the references to tables that the load has dropped, because no other table ever
    /// blocks DROP TABLE.
    pub(crate) fn accept_dropped(&mut self, is_dropped: impl Fn(&str) -> bool) {
        self.counts.retain(|tables, rows| {
            let is_accepted = is_dropped(&tables.1);
            self.notices
                .extend(is_accepted.then(|| notice((tables, rows))));
            !is_accepted
        });
    }

    /// Returns the error that rejects a load if any pair of tables has more violations than it had
    /// `before` the load.
    pub(crate) fn rejection(&self, before: &Self) -> Option<ForeignKeyError> {
        let is_new = |(tables, rows): &(_, &u64)| before.counts.get(*tables) < Some(*rows);
        let violations: Vec<_> = self.counts.iter().filter(is_new).map(describe).collect();
        (!violations.is_empty()).then_some(ForeignKeyError { violations })
    }

    /// Returns the notices for a load that is committed despite violations.
    pub(crate) fn notices(self) -> Vec<String> {
        self.counts.iter().map(notice).chain(self.notices).collect()
    }
}

fn notice(violation: (&(String, String), &u64)) -> String {
    let line = describe(violation);
    format!("foreign key violation: {line}; see PRAGMA foreign_key_check")
}

fn describe(((child, parent), rows): (&(String, String), &u64)) -> String {
    let noun = if *rows == 1 { "row" } else { "rows" };
    format!("{rows} {noun} in table {child} without a parent row in table {parent}")
}
