//! Expected responses, and their comparison with actual responses.

use serde_json::Value;
use wal_tests::scratch;

use crate::conformance::pattern::{Pattern, Variables};
use crate::conformance::response::Response;

/// An expected response.
#[derive(Clone, Debug)]
pub(crate) struct Expectation {
    status: u16,
    kind: Kind,
    /// Name, value, and whether the header is optional.
    headers: Vec<(String, Pattern, bool)>,
    body: Option<Pattern>,
    checks: Vec<Check>,
}

/// The kind of a response, which implies its headers. Scripts write `Results` as "answer".
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Kind {
    Results,
    Empty,
    Error,
    Json,
    Octets,
    Sql,
    Text,
    Untyped,
}

/// A check of part of a body.
#[derive(Clone, Debug)]
pub(crate) enum Check {
    Bytes { offset: usize, bytes: Vec<u8> },
    Json { path: String, value: Pattern },
    Rows { sql: String, rows: Value },
}

/// The run-time values that a comparison needs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Context<'a> {
    pub(crate) variables: &'a Variables,
    /// The HTTP address of the node that received the request.
    pub(crate) address: &'a str,
    /// Whether the nodes have a users file.
    pub(crate) has_users: bool,
}

impl Kind {
    pub(crate) fn parse(word: &str) -> Result<Self, String> {
        Ok(match word {
            "answer" => Self::Results,
            "empty" => Self::Empty,
            "error" => Self::Error,
            "json" => Self::Json,
            "octets" => Self::Octets,
            "sql" => Self::Sql,
            "text" => Self::Text,
            "untyped" => Self::Untyped,
            _ => return Err(format!("unknown response kind `{word}`")),
        })
    }

    fn content_type(self) -> Option<&'static str> {
        match self {
            Self::Results | Self::Json => Some("application/json; charset=utf-8"),
            Self::Empty | Self::Untyped => None,
            Self::Error | Self::Text => Some("text/plain; charset=utf-8"),
            Self::Octets => Some("application/octet-stream"),
            Self::Sql => Some("application/sql"),
        }
    }
}

impl Check {
    /// Parses a line that begins with `@`, `?` or `.`.
    pub(crate) fn parse(line: &str) -> Result<Self, String> {
        let rest = line[1..].trim();
        match line.as_bytes()[0] {
            b'@' => {
                let mut words = rest.split(' ');
                let offset = words.next().and_then(|word| word.parse().ok());
                let bytes = words.map(|word| u8::from_str_radix(word, 16));
                let bytes: Result<Vec<u8>, _> = bytes.collect();
                let bytes = bytes.map_err(|_| "expected hexadecimal bytes")?;
                if bytes.is_empty() {
                    return Err("no bytes".to_owned());
                }
                let offset = offset.ok_or("invalid offset")?;
                Ok(Self::Bytes { offset, bytes })
            }
            b'?' => {
                let (sql, rows) = rest.split_once(" => ").ok_or("expected SQL => JSON")?;
                let rows = serde_json::from_str(rows).map_err(|error| error.to_string())?;
                let sql = sql.to_owned();
                Ok(Self::Rows { sql, rows })
            }
            _ => {
                let (path, value) = rest.split_once(" = ").ok_or("expected path = JSON")?;
                let (path, value) = (path.to_owned(), Pattern::parse(value)?);
                Ok(Self::Json { path, value })
            }
        }
    }

    fn holds(&self, response: &Response, variables: &Variables) -> Result<Variables, String> {
        match self {
            Self::Bytes { offset, bytes } => {
                let found = response.body.get(*offset..offset + bytes.len());
                if found == Some(bytes) {
                    return Ok(Variables::new());
                }
                Err(format!("bytes at {offset}: {bytes:x?}, found {found:x?}"))
            }
            Self::Json { path, value } => {
                let body: Value = serde_json::from_slice(&response.body)
                    .map_err(|error| format!("invalid JSON ({error}): {}", response.text()))?;
                let found = path
                    .split('.')
                    .fold(&body, |at, name| at.get(name).unwrap_or(&Value::Null));
                let found = found.to_string();
                value.matches(&found, variables).map_err(|error| {
                    format!(
                        "{path} = {}\nfound {found}: {error}",
                        value.shown(variables)
                    )
                })
            }
            Self::Rows { sql, rows } => {
                let found =
                    rows_of(&response.body, sql).map_err(|error| format!("{sql}: {error}"))?;
                if found == *rows {
                    return Ok(Variables::new());
                }
                Err(format!("{sql}\nexpected {rows}\nfound {found}"))
            }
        }
    }
}

impl Expectation {
    pub(crate) fn new(
        status: u16,
        kind: Kind,
        headers: Vec<(String, Pattern, bool)>,
        body: &[String],
        checks: Vec<Check>,
    ) -> Result<Self, String> {
        let body = if body.is_empty() {
            None
        } else {
            let end = if matches!(kind, Kind::Error | Kind::Untyped) {
                "\n"
            } else {
                ""
            };
            Some(Pattern::parse(&format!("{}{end}", body.join("\n")))?)
        };
        let has_body = body.is_some() || !checks.is_empty();
        if kind == Kind::Empty && has_body {
            return Err("an `empty` response cannot have a body".to_owned());
        }
        if matches!(kind, Kind::Results | Kind::Error | Kind::Octets | Kind::Sql) && !has_body {
            return Err("missing expectation for the body".to_owned());
        }
        Ok(Self {
            status,
            kind,
            headers,
            body,
            checks,
        })
    }

    /// Compares a whole response. Returns the captured variables, or a list of all differences.
    pub(crate) fn compare(
        &self,
        response: &Response,
        context: &Context<'_>,
    ) -> Result<Variables, String> {
        let variables = context.variables;
        let mut captured = Variables::new();
        let mut differences = Vec::new();
        if response.status != self.status {
            differences.push(format!("status {}, found {}", self.status, response.status));
        }
        self.compare_headers(response, context, &mut differences);
        let body = match &self.body {
            None if self.checks.is_empty() && response.body.is_empty() => Ok(Variables::new()),
            None if self.checks.is_empty() => Err("no body is expected".to_owned()),
            None => Ok(Variables::new()),
            Some(pattern) => pattern.matches(&response.common_text(), variables),
        };
        match body {
            Ok(found) => captured.extend(found),
            Err(why) => {
                let expected = self.body.as_ref().map(|body| body.shown(variables));
                differences.push(format!(
                    "body ({why})\nexpected: {}\nreceived: {}",
                    expected.unwrap_or_default(),
                    response.text()
                ));
            }
        }
        for check in &self.checks {
            match check.holds(response, variables) {
                Ok(found) => captured.extend(found),
                Err(why) => differences.push(why),
            }
        }
        if differences.is_empty() {
            Ok(captured)
        } else {
            Err(differences.join("\n"))
        }
    }

    fn compare_headers(
        &self,
        response: &Response,
        context: &Context<'_>,
        differences: &mut Vec<String>,
    ) {
        let mut expected = self.common(context);
        for (name, value, optional) in &self.headers {
            expected.retain(|(other, _, _)| other != name);
            expected.push((name.clone(), value.clone(), *optional));
        }
        for (name, value, optional) in &expected {
            let found = response.headers.iter().filter(|(other, _)| other == name);
            let found: Vec<&str> = found.map(|(_, value)| value.as_str()).collect();
            let fits = match found.as_slice() {
                [] => *optional,
                [one] => value.matches(one, context.variables).is_ok(),
                _ => false,
            };
            if !fits {
                let value = value.shown(context.variables);
                differences.push(format!("header {name}: {value}, found {found:?}"));
            }
        }
        for (name, value) in &response.headers {
            // Wallaby adds `Allow` to a 405 and `Retry-After` to a 503; rqlite does not.
            let is_added = matches!(
                (response.status, name.as_str()),
                (405, "allow") | (503, "retry-after")
            );
            // The headers of Wallaby's extensions have their own tests.
            let is_extension = name.starts_with("x-wallaby-");
            let known =
                is_added || is_extension || expected.iter().any(|(other, _, _)| other == name);
            if !known && !FRAMING.contains(&name.as_str()) {
                differences.push(format!("header {name} is not expected, found {value:?}"));
            }
        }
    }

    /// Returns the headers that are implied and need no line in the script.
    fn common(&self, context: &Context<'_>) -> Vec<(String, Pattern, bool)> {
        let mut headers = vec![
            ("x-rqlite-version", "<<version>>"),
            ("access-control-allow-methods", "OPTIONS, GET, POST"),
        ];
        if context.has_users {
            headers.extend([
                (
                    "access-control-allow-headers",
                    "Content-Type, Authorization",
                ),
                ("access-control-allow-credentials", "true"),
                ("www-authenticate", "Basic realm=\"rqlite\""),
            ]);
        } else {
            headers.push(("access-control-allow-headers", "Content-Type"));
        }
        if let Some(content_type) = self.kind.content_type() {
            headers.push(("content-type", content_type));
        }
        match self.kind {
            Kind::Results => headers.push(("x-rqlite-served-by", context.address)),
            Kind::Error => headers.push(("x-content-type-options", "nosniff")),
            _ => {}
        }
        let pattern = |text| Pattern::parse(text).expect("the built-in patterns are valid");
        let headers = headers.into_iter();
        headers
            .map(|(name, value)| (name.to_owned(), pattern(value), false))
            .collect()
    }
}

/// Opens a body as a database, runs `PRAGMA integrity_check`, and returns the rows of `sql`.
fn rows_of(body: &[u8], sql: &str) -> Result<Value, String> {
    let to_message = |error: rusqlite::Error| error.to_string();
    let dir = scratch::on_disk();
    let file = dir.path().join("body.db");
    std::fs::write(&file, body).map_err(|error| error.to_string())?;
    let database = rusqlite::Connection::open(file).map_err(to_message)?;
    let verdict: String = database
        .query_row("PRAGMA integrity_check", [], |row| row.get(0))
        .map_err(to_message)?;
    if verdict != "ok" {
        return Err(verdict);
    }
    let mut statement = database.prepare(sql).map_err(to_message)?;
    let columns = statement.column_count();
    let mut rows = statement.query([]).map_err(to_message)?;
    let mut found = Vec::new();
    while let Some(row) = rows.next().map_err(to_message)? {
        let cell = |column| -> Result<Value, rusqlite::Error> {
            Ok(match row.get::<_, rusqlite::types::Value>(column)? {
                rusqlite::types::Value::Null => Value::Null,
                rusqlite::types::Value::Integer(value) => value.into(),
                rusqlite::types::Value::Real(value) => value.into(),
                rusqlite::types::Value::Text(value) => value.into(),
                rusqlite::types::Value::Blob(value) => value.into(),
            })
        };
        let cells: Result<Vec<Value>, _> = (0..columns).map(cell).collect();
        found.push(Value::Array(cells.map_err(to_message)?));
    }
    Ok(Value::Array(found))
}

/// Headers that are ignored: message framing and the date.
const FRAMING: [&str; 4] = ["connection", "content-length", "date", "transfer-encoding"];
