//! A plain SQLite database that is maintained only from a backup and the change feed.

use std::collections::BTreeSet;

use rusqlite::config::DbConfig;
use rusqlite::types::Value as Sqlite;
use rusqlite::{Connection, MAIN_DB, params_from_iter};
use wallaby_sql::{Change, RowImage, TableLayout, Value};

/// A copy of a database.
pub struct Mirror {
    database: Connection,
    /// The tables that a reset has invalidated. Their rows are no longer maintained or compared.
    stale: BTreeSet<String>,
}

impl Mirror {
    /// Starts from the bytes of a database file.
    #[must_use]
    pub fn new(backup: &[u8]) -> Self {
        // SQLite cannot open a database in memory while its header selects WAL mode.
        let mut file = backup.to_vec();
        file[18..20].fill(1);
        let mut database = Connection::open_in_memory().expect("failed to open a database");
        database
            .deserialize_read_exact(MAIN_DB, &file[..], file.len(), false)
            .expect("failed to load the backup");
        // The feed contains the effects of triggers and cascades.
        for setting in [
            DbConfig::SQLITE_DBCONFIG_ENABLE_TRIGGER,
            DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY,
        ] {
            database
                .set_db_config(setting, false)
                .expect("unknown setting");
        }
        database.set_prepared_statement_cache_capacity(64);
        // A client can store rows that violate a CHECK.
        database
            .execute_batch("PRAGMA ignore_check_constraints = ON; BEGIN")
            .expect("failed to begin");
        Self {
            database,
            stale: BTreeSet::new(),
        }
    }

    /// Whether a reset has invalidated a table.
    #[must_use]
    pub fn has_stale_tables(&self) -> bool {
        !self.stale.is_empty()
    }

    /// Applies a change. Fails if its before-image differs from the mirror's row.
    pub fn apply(&mut self, change: &Change) -> Result<(), String> {
        match change {
            Change::Row { table, .. } if self.stale.contains(&table.name) => {}
            Change::Row {
                table,
                before,
                after,
            } => {
                if let Some(row) = before {
                    let found = self.delete(table, row).map_err(|error| error.to_string())?;
                    if found != [values(row)] {
                        return Err(format!("the mirror has {found:?}"));
                    }
                }
                if let Some(row) = after {
                    self.insert(table, row).map_err(|error| error.to_string())?;
                }
            }
            Change::Schema { ddl, .. } => {
                self.database
                    .execute_batch(ddl)
                    .map_err(|error| error.to_string())?;
            }
            Change::Reset { tables, .. } => self.stale.extend(tables.iter().cloned()),
        }
        Ok(())
    }

    /// Deletes the row with the same rowid or primary key, and returns it.
    fn delete(&self, table: &TableLayout, row: &RowImage) -> rusqlite::Result<Vec<Vec<Sqlite>>> {
        let (names, key): (Vec<_>, Vec<_>) = match row.rowid {
            Some(rowid) => (vec!["rowid"], vec![Sqlite::Integer(rowid)]),
            None => {
                let column = |&at: &usize| (table.columns[at].as_str(), value(&row.values[at]));
                table.key.iter().map(column).unzip()
            }
        };
        let filter = format!("FROM {} WHERE {} = ?", table.name, names.join(" = ? AND "));
        let found = self.rows(
            &format!("SELECT {} {filter}", table.columns.join(", ")),
            &key,
        )?;
        self.rows(&format!("DELETE {filter}"), &key)?;
        Ok(found)
    }

    fn insert(&self, table: &TableLayout, row: &RowImage) -> rusqlite::Result<()> {
        let (mut columns, mut values) = (table.columns.join(", "), values(row));
        if let Some(rowid) = row.rowid {
            columns.push_str(", rowid");
            values.push(Sqlite::Integer(rowid));
        }
        let marks = vec!["?"; values.len()].join(", ");
        let sql = format!("INSERT INTO {}({columns}) VALUES({marks})", table.name);
        self.rows(&sql, &values).map(drop)
    }

    fn rows(&self, sql: &str, parameters: &[Sqlite]) -> rusqlite::Result<Vec<Vec<Sqlite>>> {
        let mut statement = self.database.prepare_cached(sql)?;
        let rows = statement.query_map(params_from_iter(parameters), |row| {
            (0..row.as_ref().column_count())
                .map(|at| row.get(at))
                .collect()
        })?;
        rows.collect()
    }

    /// Asserts that both databases have the same schema, rows and rowids.
    #[track_caller]
    pub fn assert_equal(&self, cluster: &Self) {
        let compare = |sql: &str| {
            let [ours, theirs] =
                [self, cluster].map(|it| it.rows(sql, &[]).expect("invalid query"));
            for (ours, theirs) in ours.iter().zip(&theirs) {
                assert_eq!(ours, theirs, "the mirror and the cluster differ: {sql}");
            }
            assert_eq!(ours.len(), theirs.len(), "the number of rows: {sql}");
            ours
        };
        // The feed does not carry the planner's statistics.
        compare(
            "SELECT type, name, tbl_name, sql FROM sqlite_schema \
             WHERE name NOT GLOB 'sqlite_stat*' ORDER BY name",
        );
        let tables = "SELECT name, wr FROM pragma_table_list \
                      WHERE type = 'table' AND name NOT GLOB 'sqlite_*' ORDER BY name";
        for table in compare(tables) {
            match &table[..] {
                [Sqlite::Text(name), _] if self.stale.contains(name) => continue,
                [Sqlite::Text(name), Sqlite::Integer(0)] => {
                    compare(&format!("SELECT rowid, * FROM {name} ORDER BY rowid"))
                }
                [Sqlite::Text(name), _] => compare(&format!("SELECT * FROM {name} ORDER BY 1, 2")),
                other => panic!("{other:?}"),
            };
        }
    }
}

fn values(row: &RowImage) -> Vec<Sqlite> {
    row.values.iter().map(value).collect()
}

fn value(value: &Value) -> Sqlite {
    match value {
        Value::Blob(bytes) => Sqlite::Blob(bytes.clone()),
        Value::Integer(integer) => Sqlite::Integer(*integer),
        Value::Null => Sqlite::Null,
        Value::Real(real) => Sqlite::Real(*real),
        Value::Text(bytes) => {
            Sqlite::Text(String::from_utf8(bytes.clone()).expect("invalid UTF-8"))
        }
    }
}
