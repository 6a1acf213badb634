//! Parses and validates URL query parameters. As in rqlite, this happens before routing.
//!
//! | Parameter | Kind | Default | Meaning |
//! |---|---|---|---|
//! | `transaction`, `atomic` | flag | off | run all statements in one transaction |
//! | `level` | one of five | `linearizable` | read consistency level; case-insensitive |
//! | `fmt` | one of three | `binary` | `/db/backup` |
//! | `tables` | list | all | `/db/backup` as SQL, `/db/load`: these only; every value counts |
//! | `replace` | flag | by content | `/db/load`: whether existing data is replaced |
//! | `strict_quotes` | flag | by API | double quotes enclose only names |
//! | `errors` | `v1` or `v2` | both | the fields of a failed statement |
//! | `qualify_columns` | flag | off | `table.column` for columns that come from a table |
//! | `timings`, `pretty`, `associative` | flag | off | response format |
//! | `raft_index`, `blob_array`, `raw_values` | flag | off | response format |
//! | `raft_index` | number | 0 | a read waits until this log index is applied |
//! | `timeout` | duration | 30 s | request timeout; the statements are then cancelled |
//! | `linearizable_timeout` | duration | 10 s | timeout for confirming the leader |
//! | `db_timeout` | duration | none | timeout for each statement; zero means none |
//! | `freshness` | duration | none | maximum time since leader contact: level `none`, `/readyz` |
//! | `freshness_strict` | flag | off | also limit the age of the data to `freshness` |
//! | `redirect` | flag | off | redirect to the leader instead of forwarding the request |
//! | `retries` | integer | 0 | no effect: see below |
//! | `trailing_logs` | integer | | `/snapshot`: log entries to keep |
//! | `queue`, `wait` | flag | off | `/db/execute`: respond before, or after, the write is sent |
//! | `wait` | flag | off | `POST /leader`: respond once another node is the leader |
//! | `q` | text | | the statement of a GET |
//! | `noparse`, `norwrandom`, `norwtime` | flag | | accepted: no statement is rewritten |
//! | `sync` | flag | off | `/readyz` |
//! | `noleader` | flag | off | `/readyz` and queued writes: do not require a leader |
//! | `nonvoters`, `ver` | flag, text | | `/nodes` |
//! | `key` | text | | `/status`: the dot-separated path of one section |
//!
//! rqlite forwards a request once and retries it `retries` times. Wallaby retries until `timeout`,
//! as long as there is a leader and the request was certainly not applied or has an idempotency
//! key. `retries` is therefore unnecessary.
//!
//! Timeouts are clamped to `--http-max-timeout`.
//!
//! An unknown value of `level` or `fmt` is rejected. rqlite falls back to the default, so a client
//! that misspells `linearizable` silently reads stale data.
//!
//! A flag is on if it has no value, and otherwise needs a Boolean. Keys are case-sensitive, and a
//! repeated parameter must repeat its value, except that the first `timeout` counts. A request that
//! writes rejects unknown parameters (see `strict_url`), and any other ignores them.

use std::time::Duration;

use percent_encoding::percent_decode_str;

use wallaby_runtime::requests::{Freshness, Level};

use crate::encoding::response::ErrorFormat;
use crate::encoding::{boolean, duration};

const TIMEOUT_DEFAULT: Duration = Duration::from_secs(30);
const LINEARIZABLE_TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);

/// The read consistency level that a client requested.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum RequestedLevel {
    /// No level: `linearizable`.
    Unspecified,
    /// `none` on a non-voter, and like `Unspecified` on a voter.
    Auto,
    /// An explicit level.
    Fixed(Level),
}

/// Why a query string is invalid. The status is 400, and the messages match rqlite's where rqlite
/// has the same error.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum ParameterError {
    /// A percent sign is not followed by two hexadecimal digits. Holds the offending characters.
    #[error("invalid URL escape \"{0}\"")]
    Escape(String),
    /// The decoded bytes are not text.
    #[error("the URL is not valid UTF-8; encode its text as UTF-8 before percent-encoding it")]
    Encoding,
    /// The named parameter is repeated with another value.
    #[error("{0} is given more than once, with different values; pass it once")]
    Contradiction(&'static str),
    /// `freshness_strict` is set without `freshness`.
    #[error("freshness_strict requires freshness")]
    FreshnessMissing,
    /// The named parameter is not a duration with a unit.
    #[error("{0} is not a valid duration")]
    NotDuration(&'static str),
    /// The named parameter is not an integer.
    #[error("{0} is not a valid integer")]
    NotInteger(&'static str),
    /// The named parameter or header is not a log index.
    #[error("{0} is not a log index; pass the raft_index from the response to a write")]
    NotIndex(&'static str),
    /// A value is not allowed. Holds the parameter's name, the value and the allowed values.
    #[error("{0} cannot be \"{1}\"; valid values are {2}")]
    Unknown(&'static str, String, String),
    /// `q` is present but empty.
    #[error("query parameter not set")]
    QueryEmpty,
    /// The query contains a `;`, but only `&` may separate parameters.
    #[error("invalid semicolon separator in query")]
    Semicolon,
}

/// The query parameters of one request.
#[derive(Clone, Debug)]
pub struct Parameters {
    /// A list, because there are usually few or none. The first value of a name wins.
    values: Vec<(String, String)>,
    /// `timeout`.
    pub timeout: Duration,
    /// `linearizable_timeout`.
    pub linearizable_timeout: Duration,
    /// `db_timeout`.
    pub statement_timeout: Option<Duration>,
    /// `freshness` and `freshness_strict`; zero means none.
    pub freshness: Option<Freshness>,
    /// The value of `raft_index`; 0 if it is only a flag.
    pub index_min: u64,
}

impl Parameters {
    /// Parses and validates a query string.
    ///
    /// # Errors
    /// Returns the first violation found; see [`ParameterError`].
    pub fn parse(query: &str) -> Result<Self, ParameterError> {
        let values = pairs(query)?;
        check_known(&values)?;
        let read = |name: &'static str| -> Result<Option<Duration>, ParameterError> {
            match value_of(&values, name) {
                None => Ok(None),
                Some(text) => {
                    let value = duration::parse(text);
                    value.map(Some).ok_or(ParameterError::NotDuration(name))
                }
            }
        };
        let timeout = read("timeout")?.unwrap_or(TIMEOUT_DEFAULT);
        let freshness = read("freshness")?.filter(|max| !max.is_zero());
        let statement_timeout = read("db_timeout")?.filter(|time| !time.is_zero());
        let linearizable_timeout =
            read("linearizable_timeout")?.unwrap_or(LINEARIZABLE_TIMEOUT_DEFAULT);
        for name in ["retries", "trailing_logs"] {
            if value_of(&values, name).is_some_and(|text| text.parse::<i64>().is_err()) {
                return Err(ParameterError::NotInteger(name));
            }
        }
        let index_min = match value_of(&values, "raft_index").unwrap_or_default() {
            text if is_index_flag(text) => 0,
            text => index(text, "raft_index")?,
        };
        let strict = value_of(&values, "freshness_strict").and_then(boolean::parse) == Some(true);
        if strict && value_of(&values, "freshness").is_none() {
            return Err(ParameterError::FreshnessMissing);
        }
        for (name, known) in [
            ("level", &LEVELS[..]),
            ("fmt", &["binary", "delete", "sql"]),
            ("errors", &["v1", "v2"]),
        ] {
            let value = value_of(&values, name).unwrap_or_default();
            let is_known = |known: &&str| known.eq_ignore_ascii_case(value);
            if !value.is_empty() && !known.iter().any(is_known) {
                let value = value.to_owned();
                let known = known.join(", ");
                return Err(ParameterError::Unknown(name, value, known));
            }
        }
        if value_of(&values, "q").is_some_and(str::is_empty) {
            return Err(ParameterError::QueryEmpty);
        }
        Ok(Self {
            freshness: freshness.map(|max| Freshness { max, strict }),
            values,
            timeout,
            linearizable_timeout,
            statement_timeout,
            index_min,
        })
    }

    /// Clamps the timeouts to `timeout_max`, because a waiting request holds shared resources.
    #[must_use]
    pub fn within(self, timeout_max: Duration) -> Self {
        Self {
            timeout: self.timeout.min(timeout_max),
            linearizable_timeout: self.linearizable_timeout.min(timeout_max),
            ..self
        }
    }

    /// All names and values, in order.
    pub(crate) fn all(&self) -> &[(String, String)] {
        &self.values
    }

    /// Whether a flag is on.
    #[must_use]
    pub fn flag(&self, name: &str) -> bool {
        self.switch(name) == Some(true)
    }

    /// Whether a flag is on, if the request has it.
    #[must_use]
    pub fn switch(&self, name: &str) -> Option<bool> {
        let text = self.text(name)?;
        // Any log index turns `raft_index` on, even 0.
        if name == "raft_index" && !is_index_flag(text) {
            return Some(true);
        }
        boolean::parse(text)
    }

    /// Returns the value of a parameter, if present.
    #[must_use]
    pub fn text(&self, name: &str) -> Option<&str> {
        value_of(&self.values, name)
    }

    /// Whether an unknown name in double quotes is an error, if the request says so.
    #[must_use]
    pub fn has_strict_quotes(&self) -> Option<bool> {
        self.switch("strict_quotes")
    }

    /// Returns the format in `errors`.
    #[must_use]
    pub(crate) fn error_format(&self) -> ErrorFormat {
        match self.text("errors") {
            Some("v1" | "V1") => ErrorFormat::V1,
            Some("v2" | "V2") => ErrorFormat::V2,
            _ => ErrorFormat::Both,
        }
    }

    /// Returns the comma-separated names in all values of `tables`. Many HTTP libraries encode a
    /// list by repeating its key, and a backup or a feed must not omit the later tables.
    #[must_use]
    pub fn tables(&self) -> Vec<String> {
        let lists = self.values.iter().filter(|(name, _)| name == "tables");
        let names = lists.flat_map(|(_, list)| list.split(','));
        let names = names.map(str::trim).filter(|name| !name.is_empty());
        names.map(str::to_owned).collect()
    }

    /// Returns the consistency level in `level`.
    #[must_use]
    pub fn level(&self) -> RequestedLevel {
        match self
            .text("level")
            .unwrap_or_default()
            .to_ascii_lowercase()
            .as_str()
        {
            "auto" => RequestedLevel::Auto,
            "linearizable" => RequestedLevel::Fixed(Level::Linearizable),
            "none" => RequestedLevel::Fixed(Level::None),
            "strong" => RequestedLevel::Fixed(Level::Strong),
            "weak" => RequestedLevel::Fixed(Level::Weak),
            _ => RequestedLevel::Unspecified,
        }
    }
}

const LEVELS: [&str; 5] = ["none", "weak", "linearizable", "strong", "auto"];

/// The flags that Wallaby or rqlite has on any endpoint.
#[rustfmt::skip]
const FLAGS: [&str; 37] = [
    "all", "allow_missing", "associative", "blob_array", "bypass", "compress", "deleted",
    "describe", "dry_run", "follow", "freshness_strict", "implicit", "libsql_concurrent",
    "libsql_foreign_keys", "login", "noleader", "nonvoters", "noparse", "norwrandom", "norwtime",
    "pretty", "probe", "purge", "qualify_columns", "queue", "raw_values", "rebind", "reclaim",
    "redirect", "replace", "replicas", "strict_quotes", "sync", "timings", "transaction", "vacuum",
    "wait",
];

/// The other parameters of Wallaby and rqlite, except `tables`, which may have several values.
#[rustfmt::skip]
const VALUED: [&str; 38] = [
    "after", "at", "authorization", "children", "database", "db_timeout", "errors", "expiration",
    "file", "fmt", "freshness", "from", "get", "grace", "group", "head", "identity", "int64", "key",
    "level", "libsql_level", "libsql_timeout", "limit", "linearizable_timeout", "list",
    "mount_file", "origin", "q", "raft_index", "reports", "retries", "search", "since", "sort",
    "timeout", "trailing_logs", "ver", "version",
];

/// Whether Wallaby or rqlite has this parameter on any endpoint. Client libraries add parameters
/// such as `level` and `wait` to every request.
pub(crate) fn is_known(name: &str) -> bool {
    FLAGS.contains(&name) || VALUED.contains(&name) || name == "tables"
}

/// Rejects a flag whose value is not a Boolean, and a parameter with two different values.
fn check_known(values: &[(String, String)]) -> Result<(), ParameterError> {
    let mut flags = [None; FLAGS.len()];
    let mut texts = [None; VALUED.len()];
    for (name, value) in values {
        if let Some(at) = FLAGS.iter().position(|flag| flag == name) {
            let is_on = boolean::parse(value).ok_or_else(|| {
                ParameterError::Unknown(FLAGS[at], value.clone(), "true, false".to_owned())
            })?;
            if *flags[at].get_or_insert(is_on) != is_on {
                return Err(ParameterError::Contradiction(FLAGS[at]));
            }
        } else if let Some(at) = VALUED.iter().position(|known| known == name)
            // Wrappers append a default timeout to the caller's, and either one is only a limit.
            && name != "timeout"
            && *texts[at].get_or_insert(value) != value
        {
            return Err(ParameterError::Contradiction(VALUED[at]));
        }
    }
    Ok(())
}

/// Whether the value of `raft_index` is that of a flag, and not a log index.
fn is_index_flag(text: &str) -> bool {
    text.parse::<u64>().is_err() && boolean::parse(text).is_some()
}

/// Parses a log index. `name` is the parameter or header that it came from.
///
/// # Errors
/// [`ParameterError::NotIndex`] if `text` is not an unsigned integer.
pub(crate) fn index(text: &str, name: &'static str) -> Result<u64, ParameterError> {
    text.parse().map_err(|_| ParameterError::NotIndex(name))
}

/// Returns the first value of a parameter.
fn value_of<'a>(values: &'a [(String, String)], name: &str) -> Option<&'a str> {
    let mut named = values.iter().filter(|(known, _)| known == name);
    named.next().map(|(_, value)| value.as_str())
}

/// Splits a query string into names and values.
fn pairs(query: &str) -> Result<Vec<(String, String)>, ParameterError> {
    let mut values = Vec::new();
    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        if pair.contains(';') {
            return Err(ParameterError::Semicolon);
        }
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        let mut name = unescape(name, true)?;
        // rqlite-js has this name for it.
        if name == "atomic" {
            "transaction".clone_into(&mut name);
        }
        values.push((name, unescape(value, true)?));
    }
    Ok(values)
}

/// Decodes percent-encoding and, if `plus_is_space`, `+` as a space.
///
/// # Errors
/// [`ParameterError::Escape`] if a percent sign is not followed by two hexadecimal digits, and
/// [`ParameterError::Encoding`] if the result is not UTF-8.
pub fn unescape(text: &str, plus_is_space: bool) -> Result<String, ParameterError> {
    // Go rejects malformed escapes, whereas `percent_decode_str` passes them through.
    for (at, _) in text.match_indices('%') {
        let after = &text.as_bytes()[at + 1..];
        let digits = &after[..after.len().min(2)];
        if digits.len() < 2 || !digits.iter().all(u8::is_ascii_hexdigit) {
            let quoted = String::from_utf8_lossy(digits)
                .replace('\\', "\\\\")
                .replace('"', "\\\"");
            return Err(ParameterError::Escape(format!("%{quoted}")));
        }
    }
    let decode = |text: &str| match percent_decode_str(text).decode_utf8() {
        Ok(decoded) => Ok(decoded.into_owned()),
        Err(_) => Err(ParameterError::Encoding),
    };
    if plus_is_space && text.contains('+') {
        decode(&text.replace('+', " "))
    } else {
        decode(text)
    }
}
