//! Which pragmas clients may send, and how far their effect reaches. All clients share the
//! connections of a node, so what SQLite keeps for a connection is kept for a request here.
//!
//! | kind | what becomes of it |
//! |---|---|
//! | [`ANSWERING`], [`WITH_ARGUMENT`] | it answers |
//! | [`CHANGING`], [`STORED`] | it changes the database, on all nodes |
//! | [`LASTING`] | it holds to the end of the request |
//! | `foreign_keys` | on the writer it changes the cluster's setting |
//! | `request_foreign_keys` | our own: overrides that setting until the end of the request |
//! | [`REFUSED`] | refused: it would reach beyond the database, or harm others |
//! | any other | accepted and left out: it tunes a connection, or SQLite does not know it |
//!
//! Five more are refused together with their request, as rqlite does it: see
//! [`has_disallowed_pragma`](super::tokens::has_disallowed_pragma).

use super::authorizer::WRITE_IN_QUERY;

/// What is done about a pragma.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) enum Treatment {
    /// SQLite runs it.
    Run,
    /// The same, and it changes the database, whatever SQLite says of the statement.
    Change,
    /// SQLite runs it, and at the end of the request this, which takes it back.
    RunUntil(&'static str),
    /// The enforcement of foreign keys, which SQLite would not change inside a transaction.
    ForeignKeys(ForeignKeysPragma),
    /// Nothing, and no error.
    LeaveOut,
    /// Refused, for this reason.
    Refuse(String),
}

/// A pragma that turns foreign key enforcement on or off.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum ForeignKeysPragma {
    /// `foreign_keys`.
    Cluster(bool),
    /// `request_foreign_keys`.
    Request(bool),
}

/// What to do about `PRAGMA name=value`, for a client that only reads or for any other.
pub(crate) fn treat(name: &str, value: Option<&str>, only_reads: bool) -> Treatment {
    let name = name.to_ascii_lowercase();
    let name = name.as_str();
    let is_writing = CHANGING.contains(&name) || (value.is_some() && STORED.contains(&name));
    if is_writing && only_reads {
        return Treatment::Refuse(WRITE_IN_QUERY.to_owned());
    }
    if is_writing {
        return Treatment::Change;
    }
    if WITH_ARGUMENT.contains(&name) {
        return Treatment::Run;
    }
    let Some(value) = value else {
        return if ANSWERING.contains(&name) || STORED.contains(&name) {
            Treatment::Run
        } else {
            Treatment::LeaveOut
        };
    };
    if name == "foreign_keys" {
        return Treatment::ForeignKeys(ForeignKeysPragma::Cluster(is_on(value)));
    }
    if name == "request_foreign_keys" {
        return Treatment::ForeignKeys(ForeignKeysPragma::Request(is_on(value)));
    }
    if let Some((_, why)) = REFUSED.iter().find(|(refused, _)| *refused == name) {
        return Treatment::Refuse(format!("not authorized: PRAGMA {name}={value}: {why}"));
    }
    let lasting = LASTING.iter().find(|(lasting, _)| *lasting == name);
    lasting.map_or(Treatment::LeaveOut, |(_, end)| Treatment::RunUntil(end))
}

/// Parses a boolean as SQLite does: the low byte of a leading unsigned integer, or a keyword.
pub(crate) fn is_on(value: &str) -> bool {
    let value = value.trim_matches(['\'', '"']).to_ascii_lowercase();
    let (digits, radix) = value
        .strip_prefix("0x")
        .map_or((&*value, 10), |hex| (hex, 16));
    let digits = digits.split(|it: char| !it.is_digit(radix)).next();
    match i32::from_str_radix(digits.unwrap_or_default(), radix) {
        Ok(number) => number & 0xff != 0,
        Err(_) => ["on", "yes", "true"].contains(&value.as_str()),
    }
}

/// They only answer, when they are not given a value. (They come from FTS and R-Tree, too.)
const ANSWERING: [&str; 47] = [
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
    "secure_delete",
    "short_column_names",
    "soft_heap_limit",
    "synchronous",
    "temp_store",
    "threads",
    "trusted_schema",
    "wal_autocheckpoint",
    "writable_schema",
];

/// They only answer, with or without an argument.
const WITH_ARGUMENT: [&str; 10] = [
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

/// They change the database, with or without an argument.
const CHANGING: [&str; 2] = ["incremental_vacuum", "optimize"];

/// Their value is stored in the database file. That of `auto_vacuum` may need a `VACUUM`.
const STORED: [&str; 3] = ["application_id", "auto_vacuum", "user_version"];

/// They change what the connection does, and what takes them back.
const LASTING: [(&str, &str); 11] = [
    ("case_sensitive_like", "PRAGMA case_sensitive_like=OFF"),
    ("count_changes", "PRAGMA count_changes=OFF"),
    ("defer_foreign_keys", "PRAGMA defer_foreign_keys=OFF"),
    (
        "empty_result_callbacks",
        "PRAGMA empty_result_callbacks=OFF",
    ),
    ("full_column_names", "PRAGMA full_column_names=OFF"),
    (
        "ignore_check_constraints",
        "PRAGMA ignore_check_constraints=OFF",
    ),
    ("legacy_alter_table", "PRAGMA legacy_alter_table=OFF"),
    ("recursive_triggers", "PRAGMA recursive_triggers=OFF"),
    (
        "reverse_unordered_selects",
        "PRAGMA reverse_unordered_selects=OFF",
    ),
    ("short_column_names", "PRAGMA short_column_names=ON"),
    ("trusted_schema", "PRAGMA trusted_schema=ON"),
];

/// They are refused a value, with the reason.
const REFUSED: [(&str, &str); 7] = [
    ("data_store_directory", ELSEWHERE),
    ("hard_heap_limit", EVERYBODY),
    ("lock_proxy_file", ELSEWHERE),
    ("max_page_count", EVERYBODY),
    ("soft_heap_limit", EVERYBODY),
    ("temp_store_directory", ELSEWHERE),
    (
        "writable_schema",
        "a slip would make the database unreadable; a dump that needs it goes to /db/load",
    ),
];
const ELSEWHERE: &str = "this would have the server write elsewhere";
const EVERYBODY: &str = "this would be the limit of all clients";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_lasts_is_what_a_connection_begins_with() {
        let connection = rusqlite::Connection::open_in_memory().unwrap();
        for (name, end) in LASTING {
            let ask = format!("PRAGMA {name}");
            let value = |sql: &str| connection.query_row(sql, (), |row| row.get::<_, i64>(0));
            // Some have no answer.
            let before = value(&ask).ok();
            connection.execute_batch(end).unwrap();
            assert_eq!(value(&ask).ok(), before, "{end}");
        }
    }
}
