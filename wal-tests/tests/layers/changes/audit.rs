//! The oracle: plain SQLite with audit triggers, which runs one request at a time.
//!
//! The audit triggers are temporary, so they fire before the schema's own AFTER triggers and cannot
//! be skipped by their RAISE. The audit table is rolled back together with the rows it describes.

use rusqlite::Connection;
use wallaby_sql::Value;

use super::mirror::{Table, query, row_image, row_text, rows, text};

/// The events of one client transaction, each with its table. A schema change has no table.
pub(super) type Transaction = Vec<(String, String)>;

/// Enough for the rowid and the columns of two row images.
const FIELDS_MAX: usize = 32;

pub(super) struct Audited {
    pub(super) connection: Connection,
    /// The committed transactions that changed something.
    pub(super) committed: Vec<Transaction>,
    /// The number of failed statements that nevertheless kept some of their changes.
    pub(super) partial_failures: usize,
}

impl Audited {
    pub(super) fn new(schema: &[String], foreign_keys: bool) -> Self {
        let connection = Connection::open_in_memory().unwrap();
        // Without recursive triggers, REPLACE deletes rows without firing the audit triggers.
        let setup = format!(
            "PRAGMA foreign_keys = {foreign_keys}; PRAGMA recursive_triggers = ON;
             PRAGMA temp_store = MEMORY; CREATE TEMP TABLE audit(name, operation, width, {}); {}",
            field_names(FIELDS_MAX),
            schema.join(";")
        );
        connection.execute_batch(&setup).unwrap();
        let audited = Self {
            connection,
            committed: Vec::new(),
            partial_failures: 0,
        };
        audited.create_triggers();
        audited
    }

    /// Runs the statements of a session, and rolls back a transaction left open.
    pub(super) fn run(&mut self, texts: &[String]) {
        self.run_all(texts, false);
    }

    /// Runs a request of rqlite's API, in which a transaction lasts until the last statement.
    pub(super) fn run_request(&mut self, texts: &[String]) {
        self.run_all(texts, true);
    }

    fn run_all(&mut self, texts: &[String], error_ends_transaction: bool) {
        for sql in texts {
            let was_autocommit = self.connection.is_autocommit();
            let has_failed = !self.execute(sql);
            let has_changed = self.collect();
            self.partial_failures += usize::from(was_autocommit && has_failed && has_changed);
            if has_failed && !was_autocommit && error_ends_transaction {
                break;
            }
        }
        self.execute("ROLLBACK");
    }

    /// Runs a request that has `transaction`.
    pub(super) fn run_atomically(&mut self, texts: &[String]) {
        self.execute("BEGIN");
        if texts.iter().all(|sql| self.execute(sql)) {
            self.execute("COMMIT");
        }
        self.execute("ROLLBACK");
        self.collect();
    }

    /// Returns whether the statement succeeded.
    fn execute(&self, sql: &str) -> bool {
        let run = || {
            let statement = self.connection.prepare(sql);
            statement.and_then(|mut it| rows(&mut it)).is_ok()
        };
        let keywords = ["CREATE", "ALTER", "DROP"];
        if !keywords.iter().any(|keyword| sql.starts_with(keyword)) {
            return run();
        }
        let triggers = "SELECT 'DROP TRIGGER ' || name FROM temp.sqlite_schema WHERE rootpage = 0";
        for drop in query(&self.connection, triggers) {
            query(&self.connection, &text(&drop[0]));
        }
        let has_succeeded = run();
        if has_succeeded {
            self.audit_schema_change(sql);
        }
        self.create_triggers();
        has_succeeded
    }

    fn audit_schema_change(&self, sql: &str) {
        let newest = "SELECT name, sql FROM main.sqlite_schema
            WHERE sql NOT NULL AND name NOT GLOB 'sqlite_*' ORDER BY rowid DESC LIMIT 1";
        let newest = query(&self.connection, newest).remove(0);
        let ddl = if sql.starts_with("CREATE") {
            text(&newest[1])
        } else {
            sql.to_owned()
        };
        let insert = "INSERT INTO audit(name, operation, width, f0) VALUES ('', 'DDL', 0, ?1)";
        self.connection.execute(insert, [ddl]).unwrap();
        if sql.starts_with("CREATE TABLE") {
            let name = text(&newest[0]);
            let table = &Table::all(&self.connection)[&name];
            let insert = audit_statement(table, "INSERT", &[""]);
            query(&self.connection, &format!("{insert} FROM {name}"));
        }
    }

    fn create_triggers(&self) {
        for (name, table) in Table::all(&self.connection) {
            for (operation, images) in [
                ("INSERT", &["new."][..]),
                ("UPDATE", &["old.", "new."]),
                ("DELETE", &["old."]),
            ] {
                let body = audit_statement(&table, operation, images);
                let trigger = format!(
                    "CREATE TEMP TRIGGER {name}_{operation} AFTER {operation} ON main.{name}
                     BEGIN {body}; END"
                );
                query(&self.connection, &trigger);
            }
        }
    }

    /// Outside a transaction, empties the audit table. Returns whether it had any rows.
    fn collect(&mut self) -> bool {
        if !self.connection.is_autocommit() {
            return false;
        }
        let audit = query(&self.connection, "SELECT * FROM audit ORDER BY rowid");
        if audit.is_empty() {
            return false;
        }
        query(&self.connection, "DELETE FROM audit");
        let event = |row: &Vec<Value>| {
            let (name, fields) = (text(&row[0]), &row[3..]);
            let Value::Integer(width) = row[2] else {
                panic!("invalid audit row {row:?}");
            };
            let width = usize::try_from(width).unwrap();
            let image = |number: usize| row_image(&fields[number * width..][..width]);
            let line = match text(&row[1]).as_str() {
                "INSERT" => row_text(&name, None, Some(&image(0))),
                "UPDATE" => row_text(&name, Some(&image(0)), Some(&image(1))),
                "DELETE" => row_text(&name, Some(&image(0)), None),
                _ => text(&fields[0]),
            };
            (name, line)
        };
        self.committed.push(audit.iter().map(event).collect());
        true
    }
}

/// Returns the statement that records the row images that have the given prefixes.
fn audit_statement(table: &Table, operation: &str, images: &[&str]) -> String {
    let (name, width) = (&table.layout.name, 1 + table.layout.columns.len());
    let fields: Vec<_> = images.iter().map(|image| table.fields(image)).collect();
    format!(
        "INSERT INTO audit(name, operation, width, {}) SELECT '{name}', '{operation}', {width}, {}",
        field_names(width * images.len()),
        fields.join(", ")
    )
}

fn field_names(count: usize) -> String {
    let names: Vec<_> = (0..count).map(|number| format!("f{number}")).collect();
    names.join(", ")
}
