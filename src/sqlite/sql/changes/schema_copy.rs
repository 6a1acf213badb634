//! A copy of the main schema. The preupdate hook reports only a table's name and column numbers,
//! and reports nothing about schema changes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

use rusqlite::Connection;
use rusqlite::types::ValueRef;

use super::record::{ObjectKind, TableLayout};
use crate::failure::Failure;
use crate::results::packed_rows;
use crate::schema::{each_row, identifier, shadow_tables, strings, text_of};
use crate::text::tokens::{self, Keyword};
use crate::values::Value;

/// A table whose rows are captured.
#[derive(Debug)]
pub(super) struct Table {
    pub(super) layout: TableLayout,
    /// One for each column of the layout.
    pub(super) sources: Vec<ColumnSource>,
}

/// How the value of a column is obtained from the preupdate hook.
#[derive(Debug)]
pub(super) struct ColumnSource {
    /// SQLite's number for the column.
    pub(super) number: i32,
    /// Whether the column has REAL affinity. In a row that is older than the column, the hook
    /// reports a whole default value as an integer, whereas a query returns a real.
    pub(super) is_real: bool,
    /// A type name that has the column's affinity.
    type_name: String,
    /// The expression of the DEFAULT clause, or the empty string.
    default_sql: String,
    default: OnceLock<Value>,
}

impl ColumnSource {
    /// The value of the column in a stored row that ends before it. `INSERT ... SELECT *` can copy
    /// such a row unchanged, and the hook then omits the default that a query returns.
    pub(super) fn default_value(&self) -> Result<ValueRef<'_>, Failure> {
        if self.default_sql.is_empty() {
            return Ok(ValueRef::Null);
        }
        if let Some(value) = self.default.get() {
            return Ok(borrow(value));
        }
        // The hook must not use its own connection, so a private one reproduces the situation.
        let scratch = Connection::open_in_memory()?;
        scratch.execute_batch("CREATE TABLE t AS SELECT NULL AS a")?;
        let type_name = identifier(&self.type_name);
        let sql = &self.default_sql;
        let mut value = Value::Null;
        // The pragma omits parentheses. If the default is not constant, both forms are rejected.
        for default in [sql.clone(), format!("({sql})")] {
            let add = format!("ALTER TABLE t ADD c {type_name} DEFAULT {default}");
            match each_row(&scratch, add, |_| Ok::<_, Failure>(())) {
                Err(failure) if failure.is_sql_error() => continue,
                added => added?,
            }
            each_row(&scratch, "SELECT c FROM t", |row| {
                value = row.value(0);
                Ok::<_, Failure>(())
            })?;
            break;
        }
        Ok(borrow(self.default.get_or_init(|| value)))
    }
}

/// Converts a value to the type that the preupdate hook reports.
pub(super) fn borrow<'a>(value: impl Into<packed_rows::ValueRef<'a>>) -> ValueRef<'a> {
    match value.into() {
        packed_rows::ValueRef::Null => ValueRef::Null,
        packed_rows::ValueRef::Integer(integer) => ValueRef::Integer(integer),
        packed_rows::ValueRef::Real(real) => ValueRef::Real(real),
        packed_rows::ValueRef::Text(text) => ValueRef::Text(text),
        packed_rows::ValueRef::Blob(blob) => ValueRef::Blob(blob),
    }
}

/// One row of `sqlite_schema`.
#[derive(Debug)]
struct Object {
    kind: ObjectKind,
    /// The table or view that the object is, or belongs to.
    owner: String,
    sql: String,
    /// Set for an ordinary table, except a shadow table.
    table: Option<Arc<Table>>,
}

impl Object {
    fn is_shadow_table(&self) -> bool {
        self.kind == ObjectKind::Table && self.table.is_none()
    }
}

/// The schema at one version, without SQLite's internal objects.
#[derive(Debug, Default)]
pub(super) struct SchemaCopy {
    /// SQLite's schema cookie, or `None` if nothing has been read yet.
    pub(super) version: Option<i64>,
    /// Tables, views and indexes by name.
    objects: BTreeMap<String, Arc<Object>>,
    /// Triggers have a namespace of their own.
    triggers: BTreeMap<String, Arc<Object>>,
}

/// The effect of one statement on the schema.
pub(super) struct Difference {
    pub(super) object: ObjectKind,
    pub(super) tables: Vec<String>,
    /// If the statement only created an object: its definition, and the table if it is one.
    pub(super) created: Option<(String, Option<Arc<Table>>)>,
}

impl SchemaCopy {
    /// Reads the current schema. Objects that are unchanged since `self` are reused.
    pub(super) fn reload(&self, connection: &Connection, version: i64) -> Result<Self, Failure> {
        let mut schema = Self {
            version: Some(version),
            ..Self::default()
        };
        let shadows = shadow_tables(connection, "main")?;
        let query = "SELECT type, name, tbl_name, sql FROM main.sqlite_schema ORDER BY rowid";
        each_row(connection, query, |row| {
            let [kind, name, owner, sql] = [0, 1, 2, 3].map(|column| text_of(row, column));
            if is_internal(&name) {
                return Ok::<_, Failure>(());
            }
            let kind = kind_of(&kind, &sql);
            let (old, new) = match kind {
                ObjectKind::Trigger => (&self.triggers, &mut schema.triggers),
                _ => (&self.objects, &mut schema.objects),
            };
            let object = match old.get(&name).filter(|old| old.sql == sql) {
                // A shadow table becomes an ordinary one if a load omits its virtual table.
                Some(old) if !old.is_shadow_table() => Arc::clone(old),
                _ => {
                    let is_ordinary =
                        kind == ObjectKind::Table && shadows.owner(name.as_bytes()).is_none();
                    let table = is_ordinary.then(|| read_table(connection, &name));
                    let table = table.transpose()?.flatten().map(Arc::new);
                    Arc::new(Object {
                        kind,
                        owner,
                        sql,
                        table,
                    })
                }
            };
            new.insert(name, object);
            Ok(())
        })?;
        Ok(schema)
    }

    /// Returns `None` for an unknown name, and `Some(None)` if its rows are not captured.
    pub(super) fn table(&self, name: &str) -> Option<Option<&Arc<Table>>> {
        match self.objects.get(name) {
            Some(object) => Some(object.table.as_ref()),
            None => is_internal(name).then_some(None),
        }
    }

    /// Compares this schema with the one before a statement. Returns `None` if they are equal.
    pub(super) fn difference(&self, before: &Self) -> Option<Difference> {
        let added = self.without(before);
        let removed = before.without(self);
        let changed = || added.iter().chain(&removed);
        // A trigger spells its table as its own statement did, which may differ in case.
        let mut by_kind: Vec<_> = changed().collect();
        by_kind.sort_by_key(|object| object.kind);
        let mut seen = BTreeSet::new();
        by_kind.retain(|object| seen.insert(object.owner.to_ascii_lowercase()));
        let owners: BTreeSet<_> = by_kind.iter().map(|table| table.owner.clone()).collect();
        Some(Difference {
            object: changed().map(|object| object.kind).min()?,
            tables: owners.into_iter().collect(),
            created: match (&added[..], &removed[..]) {
                ([object], []) => Some((object.sql.clone(), object.table.clone())),
                _ => None,
            },
        })
    }

    /// The objects that `other` lacks, or defines differently.
    fn without<'a>(&'a self, other: &Self) -> Vec<&'a Object> {
        let mut objects = Vec::new();
        for (own, other) in [
            (&self.objects, &other.objects),
            (&self.triggers, &other.triggers),
        ] {
            for (name, object) in own {
                let is_equal = other.get(name).is_some_and(|other| other.sql == object.sql);
                if !is_equal && !object.is_shadow_table() {
                    objects.push(&**object);
                }
            }
        }
        objects
    }

    /// The tables whose rowids a VACUUM would change. SQLite renumbers the rows of a table from 1
    /// unless the table has an index or an INTEGER PRIMARY KEY.
    pub(super) fn renumbered_by_vacuum(
        &self,
        connection: &Connection,
    ) -> Result<Vec<String>, Failure> {
        let mut renumbered = Vec::new();
        for table in self
            .objects
            .values()
            .filter_map(|object| object.table.as_ref())
        {
            let TableLayout {
                name, columns, key, ..
            } = &table.layout;
            let indexes = format!("PRAGMA main.index_list({})", identifier(name));
            if !key.is_empty() || !strings(connection, &indexes, &[])?.is_empty() {
                continue;
            }
            let is_alias = |alias: &&str| {
                !columns
                    .iter()
                    .any(|column| column.eq_ignore_ascii_case(alias))
            };
            let has_gaps = match ["rowid", "_rowid_", "oid"].into_iter().find(is_alias) {
                Some(rowid) => {
                    let table = identifier(name);
                    let condition = format!("min({rowid}) != 1 OR max({rowid}) != count(*)");
                    let query = format!("SELECT {condition} FROM main.{table}");
                    strings(connection, &query, &[])? == ["1"]
                }
                None => true,
            };
            renumbered.extend(has_gaps.then(|| name.clone()));
        }
        Ok(renumbered)
    }
}

fn is_internal(name: &str) -> bool {
    let prefix = name.get(.."sqlite_".len());
    prefix.is_some_and(|prefix| prefix.eq_ignore_ascii_case("sqlite_"))
}

fn kind_of(type_name: &str, sql: &str) -> ObjectKind {
    match type_name {
        "view" => ObjectKind::View,
        "index" => ObjectKind::Index,
        "trigger" => ObjectKind::Trigger,
        _ if tokens::keyword(sql) == Keyword::DefineVirtual => ObjectKind::VirtualTable,
        _ => ObjectKind::Table,
    }
}

/// Reads the columns of a table. Returns `None` if SQLite does not know it. The pragmas are not
/// used as table-valued functions, because a client's table can hide those.
fn read_table(connection: &Connection, name: &str) -> Result<Option<Table>, Failure> {
    let quoted = identifier(name);
    let mut has_rowid = None;
    let mut is_strict = false;
    each_row(
        connection,
        format!("PRAGMA main.table_list({quoted})"),
        |row| {
            has_rowid = Some(row.value(4) == Value::Integer(0));
            is_strict = row.value(5) == Value::Integer(1);
            Ok::<_, Failure>(())
        },
    )?;
    let Some(has_rowid) = has_rowid else {
        return Ok(None);
    };
    let mut columns = Vec::new();
    let mut sources = Vec::new();
    let mut key = BTreeMap::new();
    let mut numbers = 0..;
    each_row(
        connection,
        format!("PRAGMA main.table_xinfo({quoted})"),
        |row| {
            let number = numbers.next();
            if row.value(6) != Value::Integer(VIRTUAL_GENERATED) {
                if let Value::Integer(position @ 1..) = row.value(5) {
                    key.insert(position, columns.len());
                }
                columns.push(text_of(row, 1));
                let declared = text_of(row, 2);
                let is_untyped =
                    declared.is_empty() || is_strict && declared.eq_ignore_ascii_case("ANY");
                sources.extend(number.map(|number| ColumnSource {
                    number,
                    is_real: has_real_affinity(&declared),
                    type_name: if is_untyped {
                        "BLOB".to_owned()
                    } else {
                        declared
                    },
                    default_sql: text_of(row, 4),
                    default: OnceLock::new(),
                }));
            }
            Ok::<_, Failure>(())
        },
    )?;
    let name = name.to_owned();
    let key = key.into_values().collect();
    let layout = TableLayout {
        name,
        columns,
        key,
        has_rowid,
    };
    Ok(Some(Table { layout, sources }))
}

/// Applies the rules of "Datatypes In SQLite", section 3.1.
fn has_real_affinity(declared_type: &str) -> bool {
    let name = declared_type.to_ascii_uppercase();
    let has_any = |parts: &[&str]| parts.iter().any(|part| name.contains(part));
    !has_any(&["INT", "CHAR", "CLOB", "TEXT", "BLOB"]) && has_any(&["REAL", "FLOA", "DOUB"])
}

/// The `hidden` column of `PRAGMA table_xinfo` for a generated column that is not stored.
const VIRTUAL_GENERATED: i64 = 2;
