//! libSQL's vector indexes, which Wallaby searches by an exact scan of the table.
//!
//! To SQLite, `CREATE INDEX i ON t(libsql_vector_idx(c))` is an ordinary index on an expression.
//! The function checks each vector and returns NULL, so the index takes a few bytes for each row.
//! A function cannot see the type of its column, so the statement is rewritten to pass
//! `'dimensions=N'` last. An index without that argument was made by libSQL, and is empty.

use std::ffi::c_int;
use std::ops::Range;

use rusqlite::functions::Context;
use rusqlite::types::{Null, ValueRef};
use rusqlite::vtab::IndexInfo;
use rusqlite::{Connection, ffi};

use super::{DIMENSIONS_MAX, Metric, PURE, Vector};
use crate::failure::Failure;
use crate::raw::{Scan, TableFunction, plan_arguments, take_arguments};
use crate::schema::{each_row, identifier, prepare, strings, table_names, text_of};
use crate::text::tokens::{Token, Tokens};
use crate::values::Value;

const FUNCTION: &str = "libsql_vector_idx";
/// The table in which libSQL lists its vector indexes.
pub(crate) const LIBSQL_CATALOG: &str = "libsql_vector_meta_shadow";
/// The options of libSQL's approximate search, which an exact one does not need.
const TUNING: [&str; 6] = [
    "alpha",
    "compress_neighbors",
    "insert_l",
    "max_neighbors",
    "search_l",
    "type",
];

/// A parsed CREATE INDEX statement.
pub(crate) struct VectorIndex<'s> {
    /// The text of the statement, up to its semicolon.
    sql: &'s str,
    schema: Option<String>,
    table: String,
    column: String,
    metric: Metric,
    /// Where the option with the dimensions is, with its comma, or belongs.
    dimensions: Range<usize>,
    /// The condition of a partial index.
    condition: Option<&'s str>,
}

impl<'s> VectorIndex<'s> {
    /// Returns `None` unless the first statement of `sql` creates a vector index.
    pub(crate) fn parse(sql: &'s str) -> Result<Option<Self>, Failure> {
        let mut tokens = Tokens::new(sql);
        while tokens.skip_symbol(b';') {}
        let is_create = tokens.skip_word("CREATE");
        tokens.skip_word("UNIQUE");
        if !is_create || !tokens.skip_word("INDEX") {
            return Ok(None);
        }
        let mut rest = tokens.clone();
        let mut end = rest.offset();
        let mut calls_function = false;
        while let Some(token) = rest.next().filter(|token| *token != Token::Symbol(b';')) {
            end = rest.offset();
            calls_function |= is_function(token) && rest.rest_of_text().starts_with('(');
        }
        let usage = || {
            invalid(&format!(
                "expected CREATE INDEX name ON table({FUNCTION}(column)), where 'metric=cosine', \
                 'metric=l2' or libSQL's other options may follow the column"
            ))
        };
        let parse = || Self::parse_from_name(&sql[..end], tokens).ok_or_else(usage);
        calls_function.then(parse).transpose()
    }

    fn parse_from_name(sql: &'s str, mut tokens: Tokens<'s>) -> Option<Self> {
        if tokens.skip_word("IF") {
            tokens.nth(1);
        }
        let (schema, _) = tokens.qualified_name()?;
        tokens.skip_word("ON").then_some(())?;
        let table = tokens.name()?;
        let is_call = tokens.skip_symbol(b'(') && is_function(tokens.next()?);
        (is_call && tokens.skip_symbol(b'(')).then_some(())?;
        let column = tokens.name()?;
        let mut metric = Metric::Cosine;
        let mut dimensions = tokens.offset()..tokens.offset();
        while dimensions.is_empty() && tokens.skip_symbol(b',') {
            let option = tokens.name()?.to_ascii_lowercase();
            dimensions.end = tokens.offset();
            match option.split_once('=')? {
                ("dimensions", _) => continue,
                ("metric", "cos" | "cosine") => metric = Metric::Cosine,
                ("metric", "l2") => metric = Metric::Euclidean,
                (name, _) => TUNING.contains(&name).then_some(())?,
            }
            dimensions.start = dimensions.end;
        }
        tokens.skip_symbol(b')').then_some(())?;
        let _ = tokens.skip_word("ASC") || tokens.skip_word("DESC");
        (tokens.skip_symbol(b')') && tokens.offset() <= sql.len()).then_some(())?;
        let condition = tokens.skip_word("WHERE").then(|| &sql[tokens.offset()..]);
        Some(Self {
            sql,
            schema,
            table,
            column,
            metric,
            dimensions,
            condition,
        })
    }

    /// The statement with the dimensions of its column, or `None` if it has them already.
    pub(crate) fn rewrite(&self, connection: &Connection) -> Result<Option<String>, Failure> {
        let columns = self.columns(connection, self.schema.as_deref())?;
        let before = &self.sql[..self.dimensions.start];
        let after = &self.sql[self.dimensions.end..];
        let sql = format!(
            "{before}, 'dimensions={}'{after}",
            self.declared_dimensions(&columns)?
        );
        Ok((sql != self.sql).then_some(sql))
    }

    /// The name and the type of each column. A client's view could hide `pragma_table_xinfo`.
    fn columns(
        &self,
        connection: &Connection,
        schema: Option<&str>,
    ) -> Result<Vec<[String; 2]>, Failure> {
        let schema = schema
            .map(|schema| identifier(schema) + ".")
            .unwrap_or_default();
        let mut columns = Vec::new();
        let pragma = format!("PRAGMA {schema}table_xinfo({})", identifier(&self.table));
        each_row(connection, pragma, |row| {
            columns.push([text_of(row, 1), text_of(row, 2)]);
            Ok::<_, Failure>(())
        })?;
        Ok(columns)
    }

    fn declared_dimensions(&self, columns: &[[String; 2]]) -> Result<usize, Failure> {
        let Self { table, column, .. } = self;
        let found = columns
            .iter()
            .find(|[name, _]| name.eq_ignore_ascii_case(column));
        let [_, declared] =
            found.ok_or_else(|| invalid(&format!("no such column: {table}.{column}")))?;
        let dimensions = match Vec::from_iter(Tokens::new(declared))[..] {
            [name, _, Token::Word(number), _]
                if name.is_word("F32_BLOB") || name.is_word("FLOAT32") =>
            {
                number.parse().ok()
            }
            _ => None,
        };
        dimensions.filter(|count| (1..=DIMENSIONS_MAX).contains(count)).ok_or_else(|| {
            invalid(&format!(
                "the type {declared:?} of {table}.{column} is not supported; declare the column as \
                 F32_BLOB(n), with n from 1 to {DIMENSIONS_MAX}"
            ))
        })
    }
}

fn is_function(token: Token<'_>) -> bool {
    matches!(token, Token::Word(name) | Token::Quoted(name) if name.eq_ignore_ascii_case(FUNCTION))
}

/// The statements that drop the tables in which libSQL keeps its vector indexes.
pub(crate) fn drop_libsql_tables(connection: &Connection) -> Result<Vec<String>, Failure> {
    if !table_names(connection)?.contains(LIBSQL_CATALOG) {
        return Ok(Vec::new());
    }
    let sql = format!(
        "SELECT name FROM main.sqlite_schema WHERE type = 'table' \
         AND (name = ?1 OR name IN (SELECT name || '_shadow' FROM main.{LIBSQL_CATALOG}))"
    );
    let tables = strings(connection, &sql, &[LIBSQL_CATALOG])?;
    Ok(tables
        .iter()
        .map(|table| format!("DROP TABLE main.{}", identifier(table)))
        .collect())
}

pub(super) fn install(connection: &Connection) -> Result<(), Failure> {
    connection.create_scalar_function(FUNCTION, -1, PURE, check_vector)?;
    let function = TableFunction {
        name: "vector_top_k",
        declaration: c"CREATE TABLE x(id, idx HIDDEN, vector HIDDEN, k HIDDEN)",
        plan: plan_top_k,
        call: top_k,
    };
    function.install(connection)
}

fn check_vector(call: &mut Context<'_>) -> rusqlite::Result<Null> {
    let dimensions = call.len().checked_sub(1).and_then(|last| {
        call.get_raw(last)
            .as_str()
            .ok()?
            .strip_prefix("dimensions=")?
            .parse()
            .ok()
    });
    let foreign = || invalid("libSQL has created this index; drop it, and create it again");
    let dimensions = dimensions.ok_or_else(foreign)?;
    if call.get_raw(0) != ValueRef::Null {
        Vector::parse(call.get_raw(0))?.check_dimensions(dimensions)?;
    }
    Ok(Null)
}

fn plan_top_k(plan: &mut IndexInfo) -> Result<Option<c_int>, Failure> {
    // A high cost for few rows makes the function the outer loop of a join, so it runs once.
    plan.set_estimated_cost(1e9);
    plan.set_estimated_rows(10);
    Ok(plan_arguments(plan))
}

/// Runs an ordinary query, so that the limits and the cancellation of the outer statement apply.
fn top_k(
    connection: &Connection,
    plan: c_int,
    mut values: &[ValueRef<'_>],
) -> Result<Scan, Failure> {
    let arguments = take_arguments(plan, &mut values);
    let usage = || invalid("expected vector_top_k('index', vector, k), where k is a count of rows");
    let [Some(ValueRef::Text(name)), Some(target), Some(count)] = arguments else {
        return Err(usage());
    };
    let count = match count {
        ValueRef::Integer(count @ 0..) => Value::Integer(count),
        // JavaScript's clients send all numbers as reals.
        ValueRef::Real(count @ 0.0..) if count.fract() == 0.0 => Value::Real(count),
        _ => return Err(usage()),
    };
    let name = String::from_utf8_lossy(name);
    let name = name.strip_prefix("main.").unwrap_or(&name);
    let sql =
        "SELECT sql FROM main.sqlite_schema WHERE type = 'index' AND name = ?1 COLLATE NOCASE";
    let sql = strings(connection, sql, &[name])?.concat();
    let index = VectorIndex::parse(&sql)?
        .ok_or_else(|| invalid(&format!("no such vector index: {name}")))?;
    let columns = index.columns(connection, Some("main"))?;
    let target = Vector::parse(target)?;
    target.check_dimensions(index.declared_dimensions(&columns)?)?;
    let sql = format!(
        "SELECT {key} FROM main.{table} WHERE {column} NOT NULL AND ({condition}) \
         ORDER BY {distance}({column}, ?1) NULLS LAST, 1 LIMIT ?2",
        key = key_column(connection, name, &columns)?,
        table = identifier(&index.table),
        column = identifier(&index.column),
        condition = index.condition.unwrap_or("1"),
        distance = index.metric.function(),
    );
    let mut query = prepare(connection, sql)?;
    let target = Value::Blob(target.as_bytes().to_vec());
    query.bind(1, &target)?;
    query.bind(2, &count)?;
    Ok(Scan {
        arguments: [Value::Text(name.into()), target, count],
        rows: Box::new(move || Ok(query.step()?.then(|| query.value(0)))),
    })
}

/// The rowid, or the primary key of a table without one.
fn key_column(
    connection: &Connection,
    index: &str,
    columns: &[[String; 2]],
) -> Result<String, Failure> {
    let mut names = Vec::new();
    each_row(
        connection,
        format!("PRAGMA main.index_xinfo({})", identifier(index)),
        |row| {
            names.push(text_of(row, 2));
            Ok::<_, Failure>(())
        },
    )?;
    let is_rowid = |alias: &&str| {
        !columns
            .iter()
            .any(|[name, _]| name.eq_ignore_ascii_case(alias))
    };
    let key = match &names[..] {
        [_, name] if name.is_empty() => ["rowid", "_rowid_", "oid"].into_iter().find(is_rowid),
        [_, name] => Some(name.as_str()),
        _ => None,
    };
    key.map(identifier)
        .ok_or_else(|| invalid("the table needs a rowid, or a primary key of one column"))
}

fn invalid(reason: &str) -> Failure {
    Failure::new(ffi::SQLITE_ERROR, format!("vector index: {reason}"))
}
