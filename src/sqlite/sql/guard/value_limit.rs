//! The limit on the values of one statement, which is decided before the statement runs.
//!
//! SQLite cannot interrupt a function call, and the time of a call grows with its arguments. The
//! costlier the functions of a statement are, the shorter must its values be.

use rusqlite::limits::Limit;
use rusqlite::{Connection, ffi};

use crate::failure::Failure;
use crate::functions::POLYGON_BYTES_MAX;
use crate::guard::authorizer::{Guard, Mode};
use crate::guard::limits::Limits;
use crate::guard::wide_calls::{self, ARGUMENTS_MAX};
use crate::schema::{each_row, text_of};
use crate::text::tokens::{self, Keyword, Token, Tokens};
use crate::values::Value;

/// SQLite's built-in limit on the size of a value.
pub(crate) const VALUE_BYTES_MAX: i32 = 1_000_000_000;
/// SQLite's built-in limit on function arguments.
const MANY_ARGUMENTS_MAX: i32 = 1000;
/// The maximum product of the lengths of a pattern and a value for SQLite's own LIKE and GLOB. At a
/// measured 5 ns per comparison, the worst case takes about twelve seconds.
const PRODUCT_MAX: i64 = 50_000 * 50_000;

/// The costliest work of a statement, which determines its limit.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum ValueLimit {
    /// The statement only copies and compares values, which may be as long as a result.
    Copying,
    /// The statement calls a function. A connection has this limit between statements.
    Functions,
    /// The statement may make a [wide call](wide_calls).
    WideCall,
    /// The statement compares polygons. For a column of a geopoly table, SQLite calls the table's
    /// own functions, so the cost of a single call cannot be checked.
    Polygons,
    /// The statement adds a CHECK with LIKE or GLOB. SQLite tests the existing rows with its own
    /// functions, which cannot be cancelled. No literal pattern is longer than the statement.
    NewCheck { pattern_bytes: i32 },
}

impl ValueLimit {
    /// The limit for the statement `sql`, which has just been compiled.
    pub(crate) fn decide(
        connection: &Connection,
        guard: &Guard,
        sql: &str,
        keyword: Keyword,
    ) -> Result<Self, Failure> {
        let reported = Self::reported(guard);
        let is_wide = wide_calls::are_possible(connection, guard, sql, keyword)?;
        Ok(match reported {
            Self::Copying | Self::Functions if is_wide => Self::WideCall,
            Self::Functions if keyword == Keyword::Define && adds_pattern_check(sql) => {
                let pattern_bytes = i32::try_from(sql.len()).unwrap_or(i32::MAX);
                Self::NewCheck {
                    pattern_bytes: pattern_bytes.min(50_000),
                }
            }
            limit => limit,
        })
    }

    /// The limit for the functions that SQLite has reported since the guard's mode was set.
    pub(crate) fn reported(guard: &Guard) -> Self {
        if guard.compares_polygons() {
            Self::Polygons
        } else if guard.calls_functions() {
            Self::Functions
        } else {
            Self::Copying
        }
    }

    /// Whether the limit is below the one under which statements are compiled.
    pub(crate) fn is_lowered(self) -> bool {
        !matches!(self, Self::Copying | Self::Functions)
    }

    fn bytes(self, limits: &Limits) -> i32 {
        let usual = limits.value_bytes_max;
        match self {
            Self::Copying => {
                let longest = i32::try_from(limits.result_bytes_max).unwrap_or(i32::MAX);
                longest.min(VALUE_BYTES_MAX).max(usual)
            }
            Self::Functions => usual,
            Self::WideCall => usual / (MANY_ARGUMENTS_MAX / ARGUMENTS_MAX),
            Self::Polygons => usual.min(POLYGON_BYTES_MAX),
            Self::NewCheck { pattern_bytes } => {
                i32::try_from(PRODUCT_MAX / i64::from(pattern_bytes))
                    .map_or(usual, |it| it.min(usual))
            }
        }
    }

    /// Rejects a statement with a BLOB literal above the limit, which SQLite would silently read as
    /// NULL. The compiled program also has the literals of views, triggers and defaults.
    pub(crate) fn check_literals(
        self,
        connection: &Connection,
        guard: &Guard,
        limits: &Limits,
        sql: &str,
    ) -> Result<(), Failure> {
        guard.set_mode(Mode::Describe);
        let sql = tokens::skip_semicolons(sql);
        let bytes_max = i64::from(self.bytes(limits));
        each_row(connection, format!("EXPLAIN {sql}"), |row| {
            match row.value(2) {
                Value::Integer(bytes) if bytes > bytes_max && text_of(row, 1) == "Blob" => {
                    Err(self.explain(limits, Failure::new(ffi::SQLITE_TOOBIG, TOO_BIG)))
                }
                _ => Ok(()),
            }
        })
    }

    /// Calls `run` under this limit, and then restores the usual one.
    pub(crate) fn apply<T>(
        self,
        connection: &Connection,
        limits: &Limits,
        run: impl FnOnce() -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        connection.set_limit(Limit::SQLITE_LIMIT_LENGTH, self.bytes(limits))?;
        let result = if let Self::NewCheck { pattern_bytes } = self {
            let limit = Limit::SQLITE_LIMIT_LIKE_PATTERN_LENGTH;
            let before = connection.set_limit(limit, pattern_bytes)?;
            let result = run();
            connection.set_limit(limit, before)?;
            result
        } else {
            run()
        };
        connection.set_limit(Limit::SQLITE_LIMIT_LENGTH, limits.value_bytes_max)?;
        result.map_err(|failure| self.explain(limits, failure))
    }

    /// Adds the limit and its remedy to SQLite's message.
    fn explain(self, limits: &Limits, failure: Failure) -> Failure {
        let (work, remedy) = match self {
            Self::NewCheck { pattern_bytes }
                if [TOO_BIG, TOO_COMPLEX].contains(&&*failure.message) =>
            {
                let message = format!(
                    "{failure}: this CHECK can be added to rows with patterns of at most \
                     {pattern_bytes} bytes and values of at most {} bytes; create a new table \
                     with the CHECK, and copy the rows",
                    self.bytes(limits)
                );
                return Failure::new(failure.code, message);
            }
            _ if failure.code != ffi::SQLITE_TOOBIG || failure.message != TOO_BIG => {
                return failure;
            }
            Self::Copying | Self::Functions | Self::NewCheck { .. } => return failure,
            Self::WideCall => (
                format!("calls a function with over {ARGUMENTS_MAX} arguments"),
                "nest several calls",
            ),
            Self::Polygons => (
                "compares polygons".to_owned(),
                "use polygons with fewer vertices",
            ),
        };
        let message = format!(
            "{TOO_BIG}: a statement that {work} may not use values of more than {} bytes; \
             {remedy}, or handle large values in a separate statement",
            self.bytes(limits)
        );
        Failure::new(failure.code, message)
    }
}

/// Whether `sql` is an ALTER TABLE with a CHECK that may use LIKE or GLOB.
fn adds_pattern_check(sql: &str) -> bool {
    let mut tokens = Tokens::new(tokens::skip_semicolons(sql));
    let is_operator = |name: &str| {
        ["like", "glob"]
            .iter()
            .any(|it| name.eq_ignore_ascii_case(it))
    };
    tokens.skip_word("ALTER")
        && tokens.any(|token| token.is_word("CHECK"))
        && tokens.any(
            |token| matches!(token, Token::Word(name) | Token::Quoted(name) if is_operator(name)),
        )
}

/// SQLite's message for a pattern above the limit.
const TOO_COMPLEX: &str = "LIKE or GLOB pattern too complex";
/// SQLite's message for a value above the limit.
const TOO_BIG: &str = "string or blob too big";
