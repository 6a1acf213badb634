//! A plain SQLite database that is built from a backup and events, and verifies each event.

use std::collections::BTreeMap;
use std::sync::Arc;

use rusqlite::backup::Backup;
use rusqlite::config::DbConfig;
use rusqlite::types::ValueRef;
use rusqlite::{Connection, Statement};
use wallaby_sql::{Change, RowImage, TableLayout, Value};

/// A table of the main schema, as SQLite's pragmas describe it.
pub(super) struct Table {
    pub(super) layout: Arc<TableLayout>,
    /// The indexes of the columns that are not generated.
    writable: Vec<usize>,
}

impl Table {
    /// Returns the tables whose rows are captured, by name. In these tests, `notes_content` is
    /// external content, which SQLite mistakes for a shadow table.
    pub(super) fn all(connection: &Connection) -> BTreeMap<String, Self> {
        let sql = "SELECT name, wr FROM pragma_table_list
            WHERE schema = 'main' AND name NOT GLOB 'sqlite_*'
            AND (type = 'table' OR name = 'notes_content')";
        let table = |row: Vec<Value>| {
            let name = text(&row[0]);
            let has_rowid = row[1] == Value::Integer(0);
            (name.clone(), Self::read(connection, name, has_rowid))
        };
        query(connection, sql).into_iter().map(table).collect()
    }

    fn read(connection: &Connection, name: String, has_rowid: bool) -> Self {
        // The fields are cid, name, type, notnull, dflt_value, pk and hidden.
        let sql = format!("PRAGMA main.table_xinfo({})", quoted(&name));
        let mut columns = query(connection, &sql);
        columns.retain(|column| column[6] != Value::Integer(2));
        let key_column = |rank| columns.iter().position(|it| it[5] == Value::Integer(rank));
        let is_writable = |index: &usize| columns[*index][6] == Value::Integer(0);
        Self {
            layout: Arc::new(TableLayout {
                name,
                columns: columns.iter().map(|column| text(&column[1])).collect(),
                key: (1..).map_while(key_column).collect(),
                has_rowid,
            }),
            writable: (0..columns.len()).filter(is_writable).collect(),
        }
    }

    /// Returns the expressions for the rowid and the columns, each with `prefix`.
    pub(super) fn fields(&self, prefix: &str) -> String {
        let mut fields = if self.layout.has_rowid {
            format!("{prefix}_rowid_")
        } else {
            "NULL".to_owned()
        };
        for column in &self.layout.columns {
            fields += &format!(", {prefix}{}", quoted(column));
        }
        fields
    }

    /// Returns the statements that select, delete and insert a row. Parameter 1 is the rowid, and
    /// the columns follow.
    fn statements(&self) -> [String; 3] {
        let (layout, name) = (&self.layout, quoted(&self.layout.name));
        let field = |index: &usize| (quoted(&layout.columns[*index]), format!("?{}", index + 2));
        let mut key: Vec<_> = layout.key.iter().map(field).collect();
        let mut written: Vec<_> = self.writable.iter().map(field).collect();
        if layout.has_rowid {
            key = vec![("_rowid_".to_owned(), "?1".to_owned())];
            written.extend(key.clone());
        }
        let lists = |fields: Vec<(String, String)>| {
            let (names, parameters): (Vec<_>, Vec<_>) = fields.into_iter().unzip();
            (names.join(", "), parameters.join(", "))
        };
        let (key, written) = (lists(key), lists(written));
        let row = format!("FROM {name} WHERE ({}) = ({})", key.0, key.1);
        [
            format!("SELECT {} {row}", self.fields("")),
            format!("DELETE {row}"),
            format!("INSERT INTO {name}({}) VALUES ({})", written.0, written.1),
        ]
    }
}

pub(super) struct Mirror {
    pub(super) connection: Connection,
    /// The layout and the statements of each table. Empty after a schema change.
    tables: BTreeMap<String, (Arc<TableLayout>, [String; 3])>,
    /// The tables of a reset that still needs a new backup. An empty list means all tables.
    stale: Option<Vec<String>>,
}

impl Mirror {
    pub(super) fn of(database: &Connection) -> Self {
        let mut connection = Connection::open_in_memory().unwrap();
        let backup = Backup::new(database, &mut connection).unwrap();
        backup.step(-1).unwrap();
        drop(backup);
        for effect in [
            DbConfig::SQLITE_DBCONFIG_ENABLE_TRIGGER,
            DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY,
        ] {
            connection.set_db_config(effect, false).unwrap();
        }
        Self {
            connection,
            tables: BTreeMap::new(),
            stale: None,
        }
    }

    pub(super) fn apply(&mut self, change: &Change) {
        match change {
            Change::Reset { tables, .. } => self.stale = Some(tables.clone()),
            _ if self.stale.is_some() => {}
            Change::Schema { ddl, .. } => {
                self.connection.execute_batch(ddl).unwrap();
                self.tables.clear();
            }
            Change::Row {
                table,
                before,
                after,
            } => self.apply_row(table, before.as_ref(), after.as_ref()),
        }
    }

    fn apply_row(
        &mut self,
        layout: &Arc<TableLayout>,
        before: Option<&RowImage>,
        after: Option<&RowImage>,
    ) {
        if self.tables.is_empty() {
            for (name, table) in Table::all(&self.connection) {
                let statements = table.statements();
                self.tables.insert(name, (table.layout, statements));
            }
        }
        let (expected, [select, delete, insert]) = &self.tables[&layout.name];
        assert_eq!(layout, expected);
        let assert_stored = |image: &RowImage, what: &str| {
            let stored = self.run(select, image).pop().map(|row| row_image(&row));
            let is_same = stored.as_ref().is_some_and(|it| is_identical(it, image));
            let name = &layout.name;
            assert!(is_same, "{name}: {what} {image:?}, stored {stored:?}");
        };
        if let Some(before) = before {
            assert_stored(before, "before");
            self.run(delete, before);
        }
        if let Some(after) = after {
            // Reading the row back detects a value that lacks its column's affinity.
            self.run(insert, after);
            assert_stored(after, "after");
        }
    }

    fn run(&self, sql: &str, image: &RowImage) -> Vec<Vec<Value>> {
        let mut statement = self.connection.prepare_cached(sql).unwrap();
        let rowid = image.rowid.map_or(Value::Null, Value::Integer);
        let values = std::iter::once(&rowid).chain(&image.values);
        for (number, value) in (1..=statement.parameter_count()).zip(values) {
            let value = match value {
                Value::Null => ValueRef::Null,
                Value::Integer(value) => ValueRef::Integer(*value),
                Value::Real(value) => ValueRef::Real(*value),
                Value::Text(text) => ValueRef::Text(text),
                Value::Blob(blob) => ValueRef::Blob(blob),
            };
            statement.raw_bind_parameter(number, value).unwrap();
        }
        rows(&mut statement).unwrap_or_else(|error| panic!("{sql} with {image:?}: {error}"))
    }

    /// After a reset, checks that it named every changed table, and starts from a new backup.
    pub(super) fn recover(&mut self, database: &Connection) {
        let Some(stale) = self.stale.take() else {
            return;
        };
        if !stale.is_empty() {
            assert_same_contents(database, &self.connection, &stale, "the reset mirror");
        }
        *self = Self::of(database);
    }
}

/// Compares the schemas and rows, including rowids and storage classes, except for `omitted`.
pub(super) fn assert_same_contents(
    database: &Connection,
    other: &Connection,
    omitted: &[String],
    other_name: &str,
) {
    let [expected, found] = [database, other].map(|connection| {
        let schema = "SELECT tbl_name, sql FROM main.sqlite_schema
            WHERE sql NOT NULL AND name NOT GLOB 'sqlite_*' ORDER BY name";
        let objects = query(connection, schema).into_iter();
        let mut lines: Vec<_> = objects.map(|it| (text(&it[0]), text(&it[1]))).collect();
        for (name, table) in Table::all(connection) {
            let sql = format!("SELECT {} FROM main.{}", table.fields(""), quoted(&name));
            let rows = query(connection, &sql).into_iter();
            lines.extend(rows.map(|row| (name.clone(), image_text(&row_image(&row)))));
        }
        lines.retain(|(table, _)| !omitted.contains(table));
        lines.sort();
        lines
    });
    for at in 0..expected.len().max(found.len()) {
        assert_eq!(expected.get(at), found.get(at), "{other_name} differs");
    }
}

/// Unlike `==`, distinguishes 0.0 from -0.0.
fn is_identical(left: &RowImage, right: &RowImage) -> bool {
    let has_same_bits = |pair: (&Value, &Value)| match pair {
        (Value::Real(left), Value::Real(right)) => left.to_bits() == right.to_bits(),
        _ => true,
    };
    left == right && left.values.iter().zip(&right.values).all(has_same_bits)
}

/// Converts a row that was selected with [`Table::fields`].
pub(super) fn row_image(row: &[Value]) -> RowImage {
    RowImage {
        rowid: match row[0] {
            Value::Integer(rowid) => Some(rowid),
            _ => None,
        },
        values: row[1..].to_vec(),
    }
}

/// Formats an event without loss, in the notation of `cases.txt`.
pub(super) fn change_text(change: &Change) -> String {
    match change {
        Change::Row {
            table,
            before,
            after,
        } => row_text(&table.name, before.as_ref(), after.as_ref()),
        Change::Schema {
            object,
            tables,
            ddl,
        } => {
            let ddl = ddl.replace('\n', "\\n");
            format!("{} [{}] {ddl}", object.name(), tables.join(", "))
        }
        Change::Reset { reason, tables } => {
            format!("reset {} [{}]", reason.name(), tables.join(", "))
        }
    }
}

pub(super) fn row_text(table: &str, before: Option<&RowImage>, after: Option<&RowImage>) -> String {
    match (before.map(image_text), after.map(image_text)) {
        (None, Some(after)) => format!("insert {table} {after}"),
        (Some(before), None) => format!("delete {table} {before}"),
        (Some(before), Some(after)) => format!("update {table} {before} {after}"),
        (None, None) => panic!("an event of {table} has no row"),
    }
}

fn image_text(image: &RowImage) -> String {
    let values = image.values.iter().map(|value| match value {
        Value::Null => "NULL".to_owned(),
        Value::Integer(value) => value.to_string(),
        Value::Real(value) => format!("{value:?}"),
        Value::Text(text) => format!("'{}'", text.escape_ascii()),
        Value::Blob(blob) => format!("b'{}'", blob.escape_ascii()),
    });
    let rowid = image.rowid.map(|rowid| format!("{rowid}:"));
    let values = values.collect::<Vec<_>>().join(", ");
    format!("{}({values})", rowid.unwrap_or_default())
}

pub(super) fn query(connection: &Connection, sql: &str) -> Vec<Vec<Value>> {
    let result = connection.prepare(sql).and_then(|mut it| rows(&mut it));
    result.unwrap_or_else(|error| panic!("{sql}: {error}"))
}

pub(super) fn rows(statement: &mut Statement<'_>) -> rusqlite::Result<Vec<Vec<Value>>> {
    let columns = statement.column_count();
    let values = |row: &rusqlite::Row<'_>| {
        let values = (0..columns).map(|column| match row.get_ref_unwrap(column) {
            ValueRef::Null => Value::Null,
            ValueRef::Integer(value) => Value::Integer(value),
            ValueRef::Real(value) => Value::Real(value),
            ValueRef::Text(text) => Value::Text(text.to_vec()),
            ValueRef::Blob(blob) => Value::Blob(blob.to_vec()),
        });
        Ok(values.collect())
    };
    statement.raw_query().mapped(values).collect()
}

pub(super) fn text(value: &Value) -> String {
    let Value::Text(text) = value else {
        panic!("{value:?} is not text");
    };
    String::from_utf8(text.clone()).unwrap()
}

fn quoted(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}
