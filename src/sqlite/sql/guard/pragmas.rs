//! The pragmas that clients may use, and the scope of their effect.
//!
//! All clients share the connections of a node, so a setting that SQLite keeps per connection is
//! kept per request here, or per session if the request belongs to one.
//!
//! | Pragmas | Treatment |
//! |---|---|
//! | [`READ_ONLY`], [`READ_ONLY_WITH_ARGUMENT`] | returns a result |
//! | [`WRITING`], [`STORED`] | changes the database on all nodes |
//! | [`REQUEST_SCOPED`] | applies until the end of the request |
//! | `foreign_keys` | applies until the end of the request, except between BEGIN and COMMIT |
//! | `secure_delete` | changes the database's [setting](crate::statement::secure_delete) |
//! | `request_foreign_keys` | Wallaby only: the same, also between BEGIN and COMMIT |
//! | [`REJECTED`] | rejected: is not supported, or affects other files or clients |
//! | any other | ignored: tunes a connection, or is unknown to SQLite |
//!
//! As in rqlite, five more pragmas cause the whole request to be rejected: see
//! [`has_disallowed_pragma`](crate::text::tokens::has_disallowed_pragma).

use serde::{Deserialize, Serialize};

use crate::guard::denial::Denial;
use crate::text::tokens::{self, Token, Tokens};

/// How a pragma is handled.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) enum Treatment {
    /// SQLite runs the pragma.
    Run,
    /// SQLite runs the pragma, which counts as a write even if SQLite reports it as read-only.
    Change,
    /// SQLite runs the pragma, and Wallaby resets it at the end of the request.
    Flag { flag: Flags, is_default: bool },
    /// Wallaby switches foreign key enforcement itself, because SQLite ignores the pragma inside a
    /// transaction.
    ForeignKeys(ForeignKeysPragma),
    /// The pragma has no effect and returns no error.
    Ignore,
    /// The pragma is rejected.
    Reject(Denial),
}

/// A pragma that turns foreign key enforcement on or off.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct ForeignKeysPragma {
    pub(crate) is_on: bool,
    /// Whether it is `request_foreign_keys`.
    pub(crate) works_in_transaction: bool,
}

/// Returns the treatment of `PRAGMA name=value`. `is_read_only` is set for query requests.
pub(crate) fn treat(name: &str, value: Option<&str>, is_read_only: bool) -> Treatment {
    let name = name.to_ascii_lowercase();
    let name = name.as_str();
    let is_writing = WRITING.contains(&name) || (value.is_some() && STORED.contains(&name));
    if is_writing && is_read_only {
        return Treatment::Reject(Denial::WriteInQuery);
    }
    if is_writing {
        return Treatment::Change;
    }
    if READ_ONLY_WITH_ARGUMENT.contains(&name) {
        return Treatment::Run;
    }
    let Some(value) = value else {
        return if READ_ONLY.contains(&name) || STORED.contains(&name) {
            Treatment::Run
        } else {
            Treatment::Ignore
        };
    };
    if let "foreign_keys" | "request_foreign_keys" = name {
        return Treatment::ForeignKeys(ForeignKeysPragma {
            is_on: is_on(value),
            works_in_transaction: name != "foreign_keys",
        });
    }
    let is_utf8 = || ["utf8", "utf-8"].contains(&value.to_ascii_lowercase().as_str());
    if (name == "writable_schema" && !is_on(value)) || (name == "encoding" && is_utf8()) {
        return Treatment::Ignore;
    }
    if let Some(&(name, reason)) = REJECTED.iter().find(|(rejected, _)| *rejected == name) {
        // A key must not reach the logs.
        let value = if name.ends_with("key") { "..." } else { value }.to_owned();
        return Treatment::Reject(Denial::Pragma {
            name,
            value,
            reason,
        });
    }
    let bit = REQUEST_SCOPED.iter().position(|(flag, _)| *flag == name);
    bit.map_or(Treatment::Ignore, |bit| Treatment::Flag {
        flag: Flags(1 << bit),
        is_default: is_on(value) == REQUEST_SCOPED[bit].1,
    })
}

/// A set of [`REQUEST_SCOPED`] pragmas, one bit each. The highest bits are state of a session.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Flags(u16);

impl Flags {
    /// `case_sensitive_like`.
    pub(crate) const CASE_SENSITIVE_LIKE: Self = Self(1);
    /// `count_changes`.
    pub(crate) const COUNT_CHANGES: Self = Self(1 << 1);
    /// `defer_foreign_keys`, which ends with its transaction.
    pub(crate) const DEFER_FOREIGN_KEYS: Self = Self(1 << 2);
    /// The session has turned `secure_delete` on, which another client cannot undo for it.
    pub(crate) const SECURE_DELETE: Self = Self(1 << 12);
    /// The session has turned foreign keys off, and has run only pragmas since.
    pub(crate) const UNUSED_PRAGMA: Self = Self(1 << 13);
    /// [`Quotes::Checked`](crate::Quotes::Checked). Only rqlite's API has it, so it shares a bit.
    pub(crate) const CHECKED_QUOTES: Self = Self::UNUSED_PRAGMA;
    /// `query_only`, which would also stop the server's statements if SQLite enforced it.
    pub(crate) const QUERY_ONLY: Self = Self(1 << 14);
    /// Result columns need different names. Only rqlite's API has it, so it shares a bit.
    pub(crate) const UNIQUE_COLUMNS: Self = Self::QUERY_ONLY;
    /// An unknown name in double quotes is an error, and not a string.
    pub(crate) const STRICT_QUOTES: Self = Self(1 << 15);

    /// Returns whether all of `flags` are in the set.
    pub(crate) fn contains(self, flags: Self) -> bool {
        self.0 & flags.0 == flags.0
    }

    /// Adds or removes `flags`.
    pub(crate) fn set(&mut self, flags: Self, is_member: bool) {
        self.0 = if is_member {
            self.0 | flags.0
        } else {
            self.0 & !flags.0
        };
    }

    /// The statements that give each pragma of the set its default value, or the opposite one.
    pub(crate) fn statements(self, is_default: bool) -> impl Iterator<Item = String> {
        let pragmas = REQUEST_SCOPED.iter().enumerate();
        pragmas
            .filter(move |(bit, _)| self.0 & (1 << bit) != 0)
            .map(move |(_, (name, default))| format!("PRAGMA {name}={}", *default == is_default))
    }
}

/// The lower-case name of the pragma with which `sql` begins, and the value that it assigns.
pub(crate) fn parse(sql: &str) -> Option<(String, Option<&str>)> {
    let mut tokens = Tokens::new(sql);
    let first = tokens.find(|token| *token != Token::Symbol(b';'))?;
    let (name, next, mut rest) = first.is_word("PRAGMA").then(|| tokens::pragma(tokens))??;
    let is_assigned = matches!(next, Some(Token::Symbol(b'=' | b'(')));
    let value = match rest.find(|token| *token != Token::Symbol(b'+')) {
        Some(Token::Word(value) | Token::Quoted(value)) => Some(value),
        // As in SQLite, a negative number is false, and no timeout.
        Some(Token::Symbol(b'-')) => Some("0"),
        _ => None,
    };
    Some((name, value.filter(|_| is_assigned)))
}

/// The name and the value of the setting that the first statement of `sql` assigns.
#[must_use]
pub fn assignment(sql: &str) -> Option<(String, &str)> {
    let (name, value) = parse(sql)?;
    (!READ_ONLY_WITH_ARGUMENT.contains(&name.as_str())).then_some((name, value?))
}

/// The mode of `auto_vacuum` that the first statement of `sql` turns on.
pub(crate) fn auto_vacuum(sql: &str) -> Option<u8> {
    let (_, value) = assignment(sql).filter(|(name, _)| name == "auto_vacuum")?;
    match value.to_ascii_lowercase().as_str() {
        "1" | "full" => Some(1),
        "2" | "incremental" => Some(2),
        _ => None,
    }
}

/// The error for the first statement of `sql`, in a request that has nothing but assignments and
/// ends its session, if later requests would rely on it in vain. `foreign_keys` is the current
/// setting.
pub(crate) fn check_lasts(sql: &str, foreign_keys: bool) -> Result<(), Denial> {
    const CHANGING_RESULTS: [&str; 5] = [
        "case_sensitive_like",
        "ignore_check_constraints",
        "legacy_alter_table",
        "query_only",
        "recursive_triggers",
    ];
    let Some((name, value)) = assignment(sql) else {
        return Ok(());
    };
    match treat(&name, Some(value), false) {
        Treatment::ForeignKeys(pragma) if pragma.is_on != foreign_keys => {
            Err(Denial::UnusedForeignKeys(pragma.is_on))
        }
        _ if CHANGING_RESULTS.contains(&name.as_str()) && is_on(value) => {
            Err(Denial::UnusedPragma(name))
        }
        _ => Ok(()),
    }
}

/// If `sql` begins with `PRAGMA optimize`, returns the same pragma for all tables. SQLite would
/// consider only those that the write connection has queried.
pub(crate) fn optimize_all_tables(sql: &str) -> Option<String> {
    const ANALYZE: i32 = 0x2;
    const ALL_TABLES: i32 = 0x1_0000;
    const DEFAULT: i32 = 0xfffe;
    let (_, value) = parse(sql).filter(|(name, _)| name == "optimize")?;
    let mask = value.map_or(Some(DEFAULT), |value| {
        leading_integer(&value.to_ascii_lowercase())
    })?;
    (mask & ANALYZE != 0).then(|| format!("PRAGMA optimize({})", mask | ALL_TABLES))
}

/// Parses a boolean as SQLite does: the low byte of a leading unsigned integer, or a keyword.
pub(crate) fn is_on(value: &str) -> bool {
    let value = value.trim_matches(['\'', '"']).to_ascii_lowercase();
    match leading_integer(&value) {
        Some(number) => number & 0xff != 0,
        None => ["on", "yes", "true"].contains(&value.as_str()),
    }
}

fn leading_integer(value: &str) -> Option<i32> {
    let (digits, radix) = value
        .strip_prefix("0x")
        .map_or((value, 10), |hex| (hex, 16));
    let digits = digits
        .split(|character: char| !character.is_digit(radix))
        .next();
    i32::from_str_radix(digits?, radix).ok()
}

/// Pragmas that only return a result when given no value. FTS and R-Tree also use some of them.
const READ_ONLY: [&str; 46] = [
    "analysis_limit",
    "automatic_index",
    "busy_timeout",
    "cache_size",
    "cache_spill",
    "cell_size_check",
    "checkpoint_fullfsync",
    "collation_list",
    "compile_options",
    "count_changes",
    "data_version",
    "database_list",
    "default_cache_size",
    "defer_foreign_keys",
    "empty_result_callbacks",
    "encoding",
    "foreign_keys",
    "freelist_count",
    "full_column_names",
    "fullfsync",
    "function_list",
    "hard_heap_limit",
    "ignore_check_constraints",
    "journal_mode",
    "journal_size_limit",
    "legacy_alter_table",
    "locking_mode",
    "max_page_count",
    "mmap_size",
    "module_list",
    "page_count",
    "page_size",
    "pragma_list",
    "query_only",
    "read_uncommitted",
    "recursive_triggers",
    "reverse_unordered_selects",
    "schema_version",
    "short_column_names",
    "soft_heap_limit",
    "synchronous",
    "temp_store",
    "threads",
    "trusted_schema",
    "wal_autocheckpoint",
    "writable_schema",
];

/// Pragmas that only return a result, with or without an argument.
const READ_ONLY_WITH_ARGUMENT: [&str; 10] = [
    "foreign_key_check",
    "foreign_key_list",
    "index_info",
    "index_list",
    "index_xinfo",
    "integrity_check",
    "quick_check",
    "table_info",
    "table_list",
    "table_xinfo",
];

/// Pragmas that change the database, with or without an argument.
const WRITING: [&str; 2] = ["incremental_vacuum", "optimize"];

/// Pragmas whose value is stored with the database. `auto_vacuum` may need a `VACUUM` to apply.
const STORED: [&str; 4] = [
    "application_id",
    "auto_vacuum",
    "secure_delete",
    "user_version",
];

/// Boolean pragmas that change the behavior of the connection, each with its default. The order is
/// part of the wire format: see [`Flags`].
const REQUEST_SCOPED: [(&str, bool); 12] = [
    ("case_sensitive_like", false),
    ("count_changes", false),
    ("defer_foreign_keys", false),
    ("empty_result_callbacks", false),
    ("full_column_names", false),
    ("ignore_check_constraints", false),
    ("legacy_alter_table", false),
    ("recursive_triggers", false),
    ("reverse_unordered_selects", false),
    ("short_column_names", true),
    ("trusted_schema", true),
    ("automatic_index", true),
];

/// Pragmas that clients may not set, each with the reason.
const REJECTED: [(&str, &str); 13] = [
    ("data_store_directory", OUTSIDE_DATABASE),
    ("encoding", "every database is in UTF-8"),
    ("hard_heap_limit", SHARED_LIMIT),
    ("hexkey", NO_ENCRYPTION),
    ("hexrekey", NO_ENCRYPTION),
    ("key", NO_ENCRYPTION),
    ("lock_proxy_file", OUTSIDE_DATABASE),
    ("max_page_count", SHARED_LIMIT),
    ("rekey", NO_ENCRYPTION),
    (
        "schema_version",
        "connections could keep an outdated schema; use user_version",
    ),
    ("soft_heap_limit", SHARED_LIMIT),
    ("temp_store_directory", OUTSIDE_DATABASE),
    (
        "writable_schema",
        "a mistake could make the database unreadable; use /db/load for a dump that needs it",
    ),
];
const NO_ENCRYPTION: &str =
    "the database is not encrypted; encrypt the volumes, and use --archive-key";
const OUTSIDE_DATABASE: &str = "this would let the server write files outside the database";
const SHARED_LIMIT: &str = "this limit would apply to all clients";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reset_statements_restore_connection_defaults() {
        let connection = rusqlite::Connection::open_in_memory().unwrap();
        let resets = Flags(u16::MAX).statements(true);
        for ((name, _), end) in REQUEST_SCOPED.into_iter().zip(resets) {
            let query = format!("PRAGMA {name}");
            let value = |sql: &str| connection.query_row(sql, (), |row| row.get::<_, i64>(0));
            // Some pragmas return no row.
            let before = value(&query).ok();
            connection.execute_batch(&end).unwrap();
            assert_eq!(value(&query).ok(), before, "{end}");
        }
    }
}
