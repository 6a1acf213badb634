//! A minimal client for the rqlite API that distinguishes the three outcomes of a write.

use std::time::Duration;

use serde_json::Value;

/// The outcome of a write request.
#[derive(Clone, Debug)]
pub enum Outcome {
    /// The server returned results. Individual statements may still have failed.
    Completed(SqlResults),
    /// The write is known not to be committed.
    NotCommitted(String),
    /// The write may or may not be committed.
    Unknown(String),
}

/// The results of an SQL request.
#[derive(Clone, Debug)]
pub struct SqlResults {
    /// One result per statement, in rqlite's JSON format.
    pub results: Vec<Value>,
    /// The Raft log index, if it was requested and the response has one.
    pub raft_index: Option<u64>,
}

/// An HTTP response with a text body.
#[derive(Clone, Debug)]
pub struct Response {
    /// The status code.
    pub status: u16,
    /// The body.
    pub body: String,
}

/// An HTTP response with a binary body.
#[derive(Clone, Debug)]
pub struct Download {
    /// The status code.
    pub status: u16,
    /// The `Content-Type` header, or an empty string if it is absent.
    pub content_type: String,
    /// The body.
    pub bytes: Vec<u8>,
}

/// A snapshot of a node's database.
#[derive(Clone)]
pub struct Snapshot {
    /// Index of the last entry applied.
    pub applied_index: u64,
    /// Index of the last data entry included.
    pub data_index: u64,
    /// The node's database hash, as 32 hex digits.
    pub hash: String,
    /// Bytes per page.
    pub page_bytes: usize,
    /// All pages.
    pub bytes: Vec<u8>,
}

/// An HTTP client. Every request opens a new connection, because an error on a reused connection
/// would not reveal whether the request was sent.
#[derive(Clone)]
pub struct Client {
    agent: ureq::Agent,
    timeout: Duration,
}

impl Response {
    /// The body as JSON.
    ///
    /// # Panics
    ///
    /// If the status is not 200, or the body is not JSON.
    #[must_use]
    #[track_caller]
    pub fn expect_json(&self) -> Value {
        assert_eq!(self.status, 200, "{}", self.body);
        serde_json::from_str(&self.body).expect("the body is not JSON")
    }
}

impl SqlResults {
    /// The error of the first failed statement.
    #[must_use]
    pub fn error(&self) -> Option<&str> {
        self.results
            .iter()
            .find_map(|result| result["error"].as_str())
    }

    /// The rows of one result.
    #[must_use]
    pub fn rows(&self, result: usize) -> Vec<Vec<Value>> {
        let cells = |row: &Value| row.as_array().cloned().unwrap_or_default();
        let values = self.results[result]["values"].as_array();
        values.into_iter().flatten().map(cells).collect()
    }
}

impl Outcome {
    /// Returns the results.
    ///
    /// # Panics
    ///
    /// If the request or any statement failed.
    #[must_use]
    #[track_caller]
    pub fn expect_success(self) -> SqlResults {
        match self {
            Self::Completed(answer) if answer.error().is_none() => answer,
            other => panic!("expected success, got {other:?}"),
        }
    }
}

impl Client {
    /// Creates a client that passes `timeout` to the server and waits one second longer itself.
    #[must_use]
    pub fn new(timeout: Duration) -> Self {
        let config = ureq::Agent::config_builder()
            .http_status_as_error(false)
            .max_idle_connections(0)
            // Tests need the response of the addressed node.
            .max_redirects(0)
            .timeout_global(Some(timeout + Duration::from_secs(1)))
            // Allow for a retransmitted SYN on a busy machine.
            .timeout_connect(Some(Duration::from_secs(4)))
            .build();
        Self {
            agent: config.into(),
            timeout,
        }
    }

    /// Runs statements in a transaction through `/db/execute`. Each statement is an SQL string or
    /// an array of SQL and parameters.
    #[must_use]
    pub fn execute(&self, address: &str, statements: &Value) -> Outcome {
        self.write(address, "/db/execute?transaction&raft_index", statements)
    }

    /// Executes one SQL string without `transaction`, so statements such as `VACUUM` are allowed.
    #[must_use]
    pub fn execute_sql(&self, address: &str, sql: &str) -> Outcome {
        self.write(address, "/db/execute?raft_index", &serde_json::json!([sql]))
    }

    /// Posts statements to `endpoint`, which may include query parameters.
    #[must_use]
    pub fn write(&self, address: &str, endpoint: &str, statements: &Value) -> Outcome {
        let separator = if endpoint.contains('?') { '&' } else { '?' };
        let timeout = self.timeout.as_millis();
        let url = format!("{endpoint}{separator}timeout={timeout}ms");
        match self.post(
            address,
            &url,
            "application/json",
            statements.to_string().as_bytes(),
        ) {
            Ok(response) => outcome(&response),
            Err(error) if never_sent(&error) => Outcome::NotCommitted(error.to_string()),
            Err(error) => Outcome::Unknown(error.to_string()),
        }
    }

    /// Runs a query at the given consistency level and returns its rows.
    ///
    /// # Errors
    ///
    /// Returns a description of the failure if the request or the statement fails.
    pub fn query(&self, address: &str, level: &str, sql: &str) -> Result<Vec<Vec<Value>>, String> {
        let timeout = self.timeout.as_millis();
        let url = format!("/db/query?level={level}&timeout={timeout}ms");
        let body = serde_json::json!([sql]).to_string();
        let response = self
            .post(address, &url, "application/json", body.as_bytes())
            .map_err(|error| error.to_string())?;
        match outcome(&response) {
            Outcome::Completed(answer)
                if answer.error().is_none() && !answer.results.is_empty() =>
            {
                Ok(answer.rows(0))
            }
            other => Err(format!("{other:?}")),
        }
    }

    /// Sends a POST request.
    ///
    /// # Errors
    ///
    /// Fails if no response is received.
    pub fn post(
        &self,
        address: &str,
        path: &str,
        content_type: &str,
        body: &[u8],
    ) -> Result<Response, ureq::Error> {
        let request = self.agent.post(format!("http://{address}{path}"));
        read(request.header("Content-Type", content_type).send(body)?)
    }

    /// Sends a request with any method and headers. `body` is sent as JSON unless it is null.
    ///
    /// # Errors
    ///
    /// Fails if no response is received.
    pub fn send(
        &self,
        method: &str,
        address: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &Value,
    ) -> Result<Response, ureq::Error> {
        let request = ureq::http::Request::builder().method(method);
        let mut request = request.uri(format!("http://{address}{path}"));
        for &(name, value) in headers {
            request = request.header(name, value);
        }
        if body.is_null() {
            return read(self.agent.run(request.body(())?)?);
        }
        let request = request.header("Content-Type", "application/json");
        read(self.agent.run(request.body(body.to_string())?)?)
    }

    /// Removes a node from the cluster.
    ///
    /// # Errors
    ///
    /// Fails if no response is received.
    pub fn remove(&self, address: &str, name: &str) -> Result<Response, ureq::Error> {
        let request = self.agent.delete(format!("http://{address}/remove"));
        let body = serde_json::json!({ "id": name }).to_string();
        let request = request.header("Content-Type", "application/json");
        read(request.force_send_body().send(body)?)
    }

    /// Sends a GET request and returns the body as text.
    ///
    /// # Errors
    ///
    /// Fails if no response is received.
    pub fn get(&self, address: &str, path: &str) -> Result<Response, ureq::Error> {
        read(self.agent.get(format!("http://{address}{path}")).call()?)
    }

    /// Sends a GET request and returns the body as bytes.
    ///
    /// # Errors
    ///
    /// Fails if the response is missing or incomplete.
    pub fn download(&self, address: &str, path: &str) -> Result<Download, ureq::Error> {
        let mut response = self.agent.get(format!("http://{address}{path}")).call()?;
        let content_type = response.headers().get("Content-Type");
        let content_type = content_type.and_then(|value| value.to_str().ok());
        Ok(Download {
            status: response.status().as_u16(),
            content_type: content_type.unwrap_or_default().to_owned(),
            bytes: response
                .body_mut()
                .with_config()
                .limit(BODY_BYTES_MAX)
                .read_to_vec()?,
        })
    }

    /// Sends a GET request and parses the body as JSON.
    ///
    /// # Errors
    ///
    /// Fails if no response is received, the status is not 200, or the body is not JSON.
    pub fn json(&self, address: &str, path: &str) -> Result<Value, String> {
        let response = self.get(address, path).map_err(|error| error.to_string())?;
        if response.status != 200 {
            return Err(format!("status {}: {}", response.status, response.body));
        }
        serde_json::from_str(&response.body).map_err(|error| format!("{path}: {error}"))
    }

    /// Downloads a snapshot of a node's database.
    ///
    /// # Errors
    ///
    /// Fails if the request fails, or if the headers or the length of the response are invalid.
    pub fn snapshot(&self, address: &str) -> Result<Snapshot, String> {
        let request = self.agent.get(format!("http://{address}/wallaby/image"));
        let request = request
            .config()
            .timeout_global(Some(Duration::from_secs(60)))
            .build();
        let mut response = request.call().map_err(|error| error.to_string())?;
        if response.status() != 200 {
            let body = response.body_mut().read_to_string().unwrap_or_default();
            return Err(format!("status {}: {body}", response.status()));
        }
        let header = |name: &str| {
            let value = response
                .headers()
                .get(name)
                .and_then(|value| value.to_str().ok());
            value
                .map(str::to_owned)
                .ok_or_else(|| format!("missing header {name}"))
        };
        let number = |name: &str| {
            header(name)?
                .parse::<u64>()
                .map_err(|error| format!("{name}: {error}"))
        };
        let applied_index = number("X-Wallaby-Applied-Index")?;
        let data_index = number("X-Wallaby-Data-Index")?;
        let page_bytes = usize::try_from(number("X-Wallaby-Page-Size")?).unwrap_or(0);
        let page_count = usize::try_from(number("X-Wallaby-Page-Count")?).unwrap_or(0);
        let hash = header("X-Wallaby-Database-Hash")?;
        let body = response
            .body_mut()
            .with_config()
            .limit(BODY_BYTES_MAX)
            .read_to_vec();
        let bytes = body.map_err(|error| error.to_string())?;
        if bytes.len() != page_bytes * page_count {
            return Err(format!(
                "{} bytes for {page_count} pages of {page_bytes}",
                bytes.len()
            ));
        }
        Ok(Snapshot {
            applied_index,
            data_index,
            hash,
            page_bytes,
            bytes,
        })
    }
}

/// Reads the complete response.
fn read(mut response: ureq::http::Response<ureq::Body>) -> Result<Response, ureq::Error> {
    let body = response
        .body_mut()
        .with_config()
        .limit(BODY_BYTES_MAX)
        .read_to_vec()?;
    let body = String::from_utf8_lossy(&body).into_owned();
    Ok(Response {
        status: response.status().as_u16(),
        body,
    })
}

/// Returns whether no connection was established, so the request cannot have reached the server.
pub(crate) fn never_sent(error: &ureq::Error) -> bool {
    match error {
        ureq::Error::Io(error) => error.kind() == std::io::ErrorKind::ConnectionRefused,
        ureq::Error::ConnectionFailed | ureq::Error::HostNotFound => true,
        ureq::Error::Timeout(which) => {
            matches!(which, ureq::Timeout::Connect | ureq::Timeout::Resolve)
        }
        _ => false,
    }
}

/// Classifies the response to a write. Any failure that is not a known rejection counts as unknown,
/// for which the checkers accept both a committed and an uncommitted write.
fn outcome(response: &Response) -> Outcome {
    let parsed: Value = serde_json::from_str(&response.body).unwrap_or_default();
    let rejection = parsed["error"].as_str().unwrap_or(&response.body);
    if response.status == 200 && parsed["results"].is_array() && parsed["error"].is_null() {
        let results = parsed["results"].as_array().cloned().unwrap_or_default();
        return Outcome::Completed(SqlResults {
            results,
            raft_index: parsed["raft_index"].as_u64(),
        });
    }
    let certain = response.status == 400
        || response.status == 413
        || REJECTIONS.iter().any(|known| rejection.contains(known));
    let text = format!("status {}: {}", response.status, rejection.trim_end());
    if certain && !rejection.contains("unknown") {
        Outcome::NotCommitted(text)
    } else {
        Outcome::Unknown(text)
    }
}

/// Fragments of the `wallaby_runtime::requests::RequestError` messages that guarantee that nothing was appended.
const REJECTIONS: [&str; 9] = [
    "disallowed pragma",
    "leader not found",
    "no space for the WAL",
    "no space for this transaction",
    "not ready: ",
    "safe to send the request again",
    "stopped serving",
    "too many writes are waiting",
    "transaction too large",
];

/// Larger than any database or response in the tests.
pub(crate) const BODY_BYTES_MAX: u64 = 2 << 30;

#[cfg(test)]
mod tests {
    use super::*;

    fn kind(status: u16, body: &str) -> &'static str {
        match outcome(&Response {
            status,
            body: body.to_owned(),
        }) {
            Outcome::Completed(_) => "completed",
            Outcome::NotCommitted(_) => "not committed",
            Outcome::Unknown(_) => "unknown",
        }
    }

    #[test]
    fn only_known_rejections_count_as_not_committed() {
        assert_eq!(
            kind(200, r#"{"results":[{"rows_affected":1}]}"#),
            "completed"
        );
        assert_eq!(
            kind(200, r#"{"results":[{"error":"no such table: t"}]}"#),
            "completed"
        );
        assert_eq!(kind(503, "leader not found\n"), "not committed");
        assert_eq!(kind(400, "invalid JSON body\n"), "not committed");
        let rejected = "not committed: x; it is safe to send the request again";
        assert_eq!(
            kind(200, &format!(r#"{{"results":[],"error":"{rejected}"}}"#)),
            "not committed"
        );
        assert_eq!(
            kind(200, r#"{"results":[],"error":"outcome unknown: x"}"#),
            "unknown"
        );
        assert_eq!(kind(500, "something new"), "unknown");
        assert_eq!(kind(200, "not JSON"), "unknown");
    }
}
