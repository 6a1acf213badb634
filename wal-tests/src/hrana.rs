//! A minimal blocking client for Hrana 3, libSQL's protocol, as JSON over HTTP.
//!
//! Values are plain JSON: null, integers, floats and strings. A blob is `{"base64": "..."}`.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use crate::client::{BODY_BYTES_MAX, never_sent};

/// One client connection, identified by its baton.
///
/// Every request names its node and opens a new TCP connection. A clone has the same baton, so it
/// can resend a request. A request that fails as a whole leaves the baton unchanged.
#[derive(Clone)]
pub struct Stream {
    /// The baton for the next request. `None` opens a new stream.
    pub baton: Option<String>,
    authorization: Option<String>,
    /// The query string of every request, including the `?`.
    query: String,
    agent: ureq::Agent,
}

/// The result of a statement.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Rows {
    /// The column names.
    pub columns: Vec<String>,
    /// The values, row by row.
    pub rows: Vec<Vec<Value>>,
    /// The number of rows that the statement changed.
    pub affected_row_count: u64,
    /// The stream's `last_insert_rowid()`, if the server reported it.
    pub last_insert_rowid: Option<i64>,
}

/// Why a request or a statement failed.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Error {
    /// The server returned an error for this statement. The stream remains usable.
    Step {
        /// For example `SQLITE_BUSY`.
        code: String,
        /// The server's description.
        message: String,
    },
    /// The server rejected the whole request.
    Status {
        /// The HTTP status code.
        status: u16,
        /// The response body.
        body: String,
    },
    /// No complete response arrived.
    Transport {
        /// False if no connection was established, so that the request had no effect.
        may_have_arrived: bool,
        /// The HTTP client's description.
        message: String,
    },
}

impl Error {
    /// The code of a [`Self::Step`] error.
    #[must_use]
    pub fn code(&self) -> Option<&str> {
        match self {
            Self::Step { code, .. } => Some(code),
            Self::Status { .. } | Self::Transport { .. } => None,
        }
    }

    /// Converts the protocol's `{code, message}` object.
    #[must_use]
    pub fn from_json(error: &Value) -> Self {
        let text = |key: &str| error[key].as_str().unwrap_or_default().to_owned();
        Self::Step {
            code: text("code"),
            message: text("message"),
        }
    }
}

impl From<ureq::Error> for Error {
    fn from(error: ureq::Error) -> Self {
        Self::Transport {
            may_have_arrived: !never_sent(&error),
            message: error.to_string(),
        }
    }
}

impl Default for Stream {
    fn default() -> Self {
        Self::new()
    }
}

impl Stream {
    /// Creates an anonymous stream that uses the server's default timeout.
    #[must_use]
    pub fn new() -> Self {
        Self {
            baton: None,
            authorization: None,
            query: String::new(),
            agent: agent(Duration::from_secs(90)),
        }
    }

    /// Passes `timeout` to the server. The client itself waits one second longer.
    #[must_use]
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.query = format!("?timeout={}ms", timeout.as_millis());
        self.agent = agent(timeout + Duration::from_secs(1));
        self
    }

    /// Disconnects if a response takes longer than `timeout`, without telling the server.
    #[must_use]
    pub fn with_client_timeout(mut self, timeout: Duration) -> Self {
        self.agent = agent(timeout);
        self
    }

    /// Authenticates with HTTP Basic authentication.
    #[must_use]
    pub fn with_user(mut self, user: &str, password: &str) -> Self {
        let encoded = STANDARD.encode(format!("{user}:{password}"));
        self.authorization = Some(format!("Basic {encoded}"));
        self
    }

    /// Authenticates with a Bearer token.
    #[must_use]
    pub fn with_token(mut self, token: &str) -> Self {
        self.authorization = Some(format!("Bearer {token}"));
        self
    }

    /// Runs one statement without arguments.
    pub fn execute(&mut self, address: &str, sql: &str) -> Result<Rows, Error> {
        self.execute_with(address, sql, &[])
    }

    /// Runs one statement with positional arguments.
    pub fn execute_with(
        &mut self,
        address: &str,
        sql: &str,
        arguments: &[Value],
    ) -> Result<Rows, Error> {
        let response = self.request(address, &execute_request(sql, arguments))?;
        Ok(Rows::from_json(&response["result"]))
    }

    /// Runs statements in one pipeline. Each one runs even if an earlier one fails.
    pub fn execute_all(
        &mut self,
        address: &str,
        statements: &[&str],
    ) -> Result<Vec<Result<Rows, Error>>, Error> {
        let request = |sql: &&str| execute_request(sql, &[]);
        let requests: Vec<Value> = statements.iter().map(request).collect();
        let responses = self.pipeline(address, &requests)?.into_iter();
        let rows = |response: Value| Rows::from_json(&response["result"]);
        Ok(responses.map(|response| response.map(rows)).collect())
    }

    /// Runs a batch of `{condition, stmt}` steps. The result of a skipped step is `None`.
    pub fn batch(
        &mut self,
        address: &str,
        steps: &[Value],
    ) -> Result<Vec<Option<Result<Rows, Error>>>, Error> {
        let request = json!({"type": "batch", "batch": {"steps": steps}});
        Ok(batch_results(&self.request(address, &request)?["result"]))
    }

    /// Returns whether no transaction is open.
    pub fn is_autocommit(&mut self, address: &str) -> Result<bool, Error> {
        let response = self.request(address, &json!({"type": "get_autocommit"}))?;
        Ok(response["is_autocommit"].as_bool().expect("invalid flag"))
    }

    /// Closes the stream, which rolls back an open transaction.
    pub fn close(&mut self, address: &str) -> Result<(), Error> {
        self.request(address, &json!({"type": "close"})).map(drop)
    }

    /// Sends a pipeline of one request and returns its `response` object.
    pub fn request(&mut self, address: &str, request: &Value) -> Result<Value, Error> {
        self.pipeline(address, std::slice::from_ref(request))?
            .remove(0)
    }

    /// Sends requests to `/v3/pipeline` and returns the `response` object or the error of each.
    pub fn pipeline(
        &mut self,
        address: &str,
        requests: &[Value],
    ) -> Result<Vec<Result<Value, Error>>, Error> {
        let body = json!({"baton": self.baton, "requests": requests});
        let text = self.post(address, "/v3/pipeline", &body)?;
        let response: Value = serde_json::from_str(&text).expect("the response is not JSON");
        self.continue_from(&response);
        let results = elements(&response["results"]);
        assert_eq!(results.len(), requests.len(), "{text}");
        let result = |result: &Value| match result["type"].as_str() {
            Some("ok") => Ok(result["response"].clone()),
            _ => Err(Error::from_json(&result["error"])),
        };
        Ok(results.iter().map(result).collect())
    }

    /// Sends a batch to `/v3/cursor` and returns all entries as the server encoded them.
    pub fn cursor(&mut self, address: &str, steps: &[Value]) -> Result<Vec<Value>, Error> {
        let body = json!({"baton": self.baton, "batch": {"steps": steps}});
        let text = self.post(address, "/v3/cursor", &body)?;
        let parse = |line| serde_json::from_str::<Value>(line).expect("an entry is not JSON");
        let mut entries = text.lines().map(parse);
        self.continue_from(&entries.next().expect("the response is empty"));
        Ok(entries.collect())
    }

    /// Posts JSON with the stream's credentials and returns the body of a 200 response.
    pub fn post(&self, address: &str, path: &str, body: &Value) -> Result<String, Error> {
        let url = format!("http://{address}{path}{}", self.query);
        let mut request = self.agent.post(url);
        if let Some(authorization) = &self.authorization {
            request = request.header("Authorization", authorization);
        }
        let request = request.header("Content-Type", "application/json");
        let mut response = request.send(body.to_string())?;
        let status = response.status().as_u16();
        let reader = response.body_mut().with_config().limit(BODY_BYTES_MAX);
        let body = reader.read_to_string()?;
        if status == 200 {
            Ok(body)
        } else {
            Err(Error::Status { status, body })
        }
    }

    fn continue_from(&mut self, response: &Value) {
        self.baton = response["baton"].as_str().map(str::to_owned);
    }
}

impl Rows {
    /// Converts the protocol's statement result.
    #[must_use]
    pub fn from_json(result: &Value) -> Self {
        let name = |column: &Value| column["name"].as_str().unwrap_or_default().to_owned();
        let row = |row: &Value| elements(row).iter().map(decode).collect();
        let rowid = result["last_insert_rowid"].as_str();
        Self {
            columns: elements(&result["cols"]).iter().map(name).collect(),
            rows: elements(&result["rows"]).iter().map(row).collect(),
            affected_row_count: result["affected_row_count"].as_u64().unwrap_or(0),
            last_insert_rowid: rowid.map(|rowid| rowid.parse().expect("invalid rowid")),
        }
    }

    /// The first value of the first row.
    ///
    /// # Panics
    ///
    /// If there is no such value or it is not an integer.
    #[must_use]
    #[track_caller]
    pub fn integer(&self) -> i64 {
        let value = self.rows.first().and_then(|row| row.first()?.as_i64());
        value.unwrap_or_else(|| panic!("expected an integer, got {:?}", self.rows))
    }
}

/// Builds the protocol's statement object, for the `stmt` of a request or a batch step.
#[must_use]
pub fn statement(sql: &str, arguments: &[Value]) -> Value {
    let arguments: Vec<Value> = arguments.iter().map(encode).collect();
    json!({"sql": sql, "args": arguments, "want_rows": true})
}

/// Builds an `execute` request for [`Stream::pipeline`].
#[must_use]
pub fn execute_request(sql: &str, arguments: &[Value]) -> Value {
    json!({"type": "execute", "stmt": statement(sql, arguments)})
}

/// Converts the protocol's batch result. The result of a skipped step is `None`.
#[must_use]
pub fn batch_results(result: &Value) -> Vec<Option<Result<Rows, Error>>> {
    let (results, errors) = (&result["step_results"], &result["step_errors"]);
    let step = |step: (&Value, &Value)| match step {
        (Value::Null, Value::Null) => None,
        (result, Value::Null) => Some(Ok(Rows::from_json(result))),
        (_, error) => Some(Err(Error::from_json(error))),
    };
    let steps = elements(results).iter().zip(elements(errors));
    steps.map(step).collect()
}

/// Converts a value of the protocol to plain JSON.
#[must_use]
pub fn decode(value: &Value) -> Value {
    match (value["type"].as_str(), &value["value"]) {
        (Some("integer"), Value::String(digits)) => {
            json!(digits.parse::<i64>().expect("invalid integer"))
        }
        (Some("float"), number) => json!(number.as_f64()),
        (Some("blob"), _) => json!({"base64": value["base64"]}),
        (Some("text" | "null"), plain) => plain.clone(),
        _ => panic!("invalid value: {value}"),
    }
}

fn encode(value: &Value) -> Value {
    match value {
        Value::Null => json!({"type": "null"}),
        Value::Number(number) if number.is_f64() => json!({"type": "float", "value": number}),
        Value::Number(number) => json!({"type": "integer", "value": number.to_string()}),
        Value::String(text) => json!({"type": "text", "value": text}),
        Value::Object(blob) => json!({"type": "blob", "base64": blob["base64"]}),
        Value::Bool(_) | Value::Array(_) => panic!("not an SQL value: {value}"),
    }
}

fn elements(array: &Value) -> &[Value] {
    array.as_array().map_or(&[], Vec::as_slice)
}

fn agent(timeout: Duration) -> ureq::Agent {
    let config = ureq::Agent::config_builder()
        .http_status_as_error(false)
        // An error on a reused connection would not reveal whether the request was sent.
        .max_idle_connections(0)
        .max_redirects(0)
        .timeout_global(Some(timeout))
        // Allow for a retransmitted SYN on a busy machine.
        .timeout_connect(Some(Duration::from_secs(4)));
    config.build().into()
}
