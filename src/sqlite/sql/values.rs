//! Values and statements.

use serde::{Deserialize, Serialize};

/// A SQLite value in one of the five storage classes.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub enum Value {
    /// A BLOB.
    Blob(Vec<u8>),
    /// A signed 64-bit integer.
    Integer(i64),
    /// SQL NULL.
    Null,
    /// An IEEE 754 double.
    Real(f64),
    /// Text as SQLite stores it, which is not necessarily valid UTF-8.
    Text(Vec<u8>),
}

/// A value to bind, by position or by name.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub struct Parameter {
    /// The name without its prefix: `name` binds `:name`, `@name` and `$name`. `None` binds by
    /// position.
    pub name: Option<String>,
    /// The value to bind.
    pub value: Value,
}

/// A SQL text with its parameters. The text may contain several statements separated by semicolons.
/// They run in order, consume parameters left to right, and produce a single result: that of the
/// last statement.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub struct Statement {
    /// The SQL text.
    pub sql: String,
    /// The parameters, in order.
    pub parameters: Vec<Parameter>,
}

/// The API endpoint of a request, which determines the form of its results and whether it may
/// write.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum RequestKind {
    /// `/db/execute`: returns change counters, or rows for a statement with RETURNING.
    Execute,
    /// `/db/query`: always returns rows. The statements must not write.
    Query,
    /// `/db/request`: returns rows or change counters, depending on the statement.
    Unified,
}

impl Statement {
    /// Returns the approximate memory use of the statement in bytes.
    pub(crate) fn weight(&self) -> usize {
        let parameters = self
            .parameters
            .iter()
            .map(|parameter| match &parameter.value {
                Value::Blob(bytes) | Value::Text(bytes) => 64 + bytes.len(),
                _ => 64,
            });
        let names = self.parameters.iter().flat_map(|parameter| &parameter.name);
        128 + self.sql.len() + parameters.chain(names.map(String::len)).sum::<usize>()
    }
}
