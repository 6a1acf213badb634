//! Why a file of rows cannot be imported. The messages name the options of `wallaby import`.

use std::{fmt, io};

use crate::limits::{COLUMNS_MAX, DEPTH_MAX, ROW_BYTES_MAX};
use crate::value::shorten;

/// A cause, and where in the file it is.
#[derive(Debug, thiserror::Error)]
pub struct Error {
    /// The first line of the row.
    pub line: Option<u64>,
    /// What is wrong.
    pub cause: Box<Cause>,
}

/// What is wrong with a file.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Cause {
    #[error("{value} in column {column:?} can be read in two ways; pass {remedy}")]
    Ambiguous {
        column: String,
        value: Excerpt,
        remedy: &'static str,
    },
    #[error("the file is {0}")]
    Binary(&'static str),
    #[error("the file has changed while it was read")]
    Changed,
    #[error("the rows have more than {COLUMNS_MAX} columns, which is SQLite's limit")]
    Columns,
    #[error("the row is nested more than {DEPTH_MAX} levels deep, which is the limit")]
    Depth,
    #[error("the column {0:?} occurs twice; rename or remove one")]
    Duplicate(String),
    #[error("the file has no rows")]
    Empty,
    #[error(
        "the text is not {0}; name its encoding, as in `wallaby import --encoding windows-1252` \
         or `--encoding utf-16le`, or save the file as UTF-8"
    )]
    Encoding(String),
    #[error(
        "the row has {found} fields instead of {expected}; quote a field that contains the \
         separator {separator:?}, or pass --separator, or --skip N for rows above the header"
    )]
    FieldCount {
        expected: usize,
        found: usize,
        separator: char,
    },
    #[error(
        "{0} looks like data, not like the name of a column; pass --header=false if the file has \
         no header, and --header if this is one"
    )]
    HeaderIsData(Excerpt),
    #[error(
        "the header has the table's columns in another order, but the fields are taken by \
         position; use `wallaby import --into TABLE FILE`, which matches them by name"
    )]
    HeaderOrder,
    #[error("invalid JSON: {0}")]
    Json(String),
    #[error("{value} in column {column:?} is not {expected}; {remedy}")]
    Misfit {
        column: String,
        value: Excerpt,
        expected: &'static str,
        remedy: &'static str,
    },
    #[error("a row must be a JSON object, on its own or in one array")]
    NotObject,
    #[error(
        "a quoted field does not end at a separator; close it, and double each quote inside it"
    )]
    Quote,
    #[error("cannot read the file: {0}")]
    Read(io::Error),
    #[error(
        "the row is longer than {} MiB, which is the limit; a quote may be open",
        ROW_BYTES_MAX >> 20
    )]
    RowLength,
    #[error("the header contains {0:?}, which may be the separator; choose one with --separator")]
    Separator(char),
    #[error(
        "{0} may be a title, or the name of the only column; pass --skip 1 for a title, and \
         --separator , for a name"
    )]
    Title(Excerpt),
    #[error("the JSON ends in the middle, so the file is probably truncated")]
    Truncated,
    #[error(
        "the table has no column {name:?}, only {}; rename or remove it in the file, or add it to \
         the table. If the file has no header, pass --header=false",
        .known.join(", ")
    )]
    UnknownColumn { name: String, known: Vec<String> },
    #[error(
        "field {0} has a value, but the header has no name for it; name that column, or remove it"
    )]
    Unnamed(usize),
}

/// The start of a user's text, which displays in quotes and with escapes.
#[derive(Clone, Debug)]
pub struct Excerpt(String);

impl Excerpt {
    pub(crate) fn of(text: &str) -> Self {
        Self(shorten(text))
    }
}

impl fmt::Display for Excerpt {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{:?}", self.0)
    }
}

impl Cause {
    pub(crate) fn at(self, line: u64) -> Error {
        let (line, cause) = (Some(line), Box::new(self));
        Error { line, cause }
    }
}

impl From<Cause> for Error {
    fn from(cause: Cause) -> Self {
        let cause = Box::new(cause);
        Self { line: None, cause }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.line {
            Some(line) => write!(out, "line {line}: {}", self.cause),
            None => self.cause.fmt(out),
        }
    }
}
