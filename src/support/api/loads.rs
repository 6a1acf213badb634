//! The response of `POST /db/load?dry_run`.

use serde::{Deserialize, Serialize};

/// What a load of tables would do.
#[derive(Debug, Deserialize, Serialize)]
pub struct Preview {
    /// The tables, in the order of the request.
    pub tables: Vec<TableChanges>,
}

/// What a load would do to one table. Rows are matched by their primary key, or else their rowid.
#[derive(Debug, Deserialize, Serialize)]
pub struct TableChanges {
    /// The name of the table.
    pub table: String,
    /// The rows that it would add.
    pub added: u64,
    /// The rows that would get other values.
    pub changed: u64,
    /// The rows that it would remove.
    pub removed: u64,
    /// The columns that it would remove.
    pub removed_columns: Vec<String>,
}
