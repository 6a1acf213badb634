//! A client for libSQL's protocol, Hrana 3, which keeps a transaction open between requests.
//!
//! Statements and responses have the format of `/db/request`, so that the rest of the shell handles
//! both APIs alike.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use serde_json::{Value, json};

use crate::cluster::Cluster;
use crate::error::ClientError;

/// A connection to the database, which any node can continue. The default is a new one.
#[derive(Default)]
pub(super) struct Stream {
    baton: Value,
}

/// The response to [`Stream::run`].
pub(super) struct Reply {
    /// `results`, which end at the first error, and `time`.
    pub(super) content: Value,
    /// Whether a statement failed.
    pub(super) has_failed: bool,
    /// Whether the cluster cannot tell if the failed statement committed.
    pub(super) is_outcome_unknown: bool,
    /// Whether the stream has a transaction, which the cluster may have aborted.
    pub(super) is_in_transaction: bool,
}

impl Stream {
    /// Runs statements until one fails. Each is an SQL text, or an array of an SQL text and its
    /// parameters, which are strings or null.
    ///
    /// # Errors
    /// The request failed as a whole.
    pub(super) fn run(
        &mut self,
        cluster: &Cluster,
        parameters: &str,
        statements: &[Value],
    ) -> Result<Reply, ClientError> {
        let steps: Vec<Value> = statements.iter().enumerate().map(step).collect();
        let requests = json!([
            { "type": "batch", "batch": { "steps": steps } },
            { "type": "get_autocommit" },
        ]);
        let responses = self.send(cluster, parameters, &requests)?;
        if let Some(message) = responses[0]["error"]["message"].as_str() {
            return Err(ClientError::Sql(message.to_owned()));
        }
        let batch = &responses[0]["response"]["result"];
        let executed = elements(&batch["step_results"]).take_while(|result| !result.is_null());
        let milliseconds = |result: &Value| result["query_duration_ms"].as_f64();
        let milliseconds: f64 = executed.clone().filter_map(milliseconds).sum();
        let mut results: Vec<Value> = executed.map(result).collect();
        let error = elements(&batch["step_errors"]).find(|error| !error.is_null());
        if error.is_none() && results.len() != statements.len() {
            return Err(ClientError::UnexpectedResponse(cluster.node()));
        }
        results.extend(error.map(|error| json!({ "error": error["message"] })));
        let mut content = json!({ "time": milliseconds / 1000.0 });
        content["results"] = Value::Array(results);
        Ok(Reply {
            content,
            has_failed: error.is_some(),
            is_outcome_unknown: error.is_some_and(|error| error["code"] == "OUTCOME_UNKNOWN"),
            is_in_transaction: responses[1]["response"]["is_autocommit"] != true,
        })
    }

    /// Closes the stream, which rolls back its transaction.
    pub(super) fn close(mut self, cluster: &Cluster) {
        if !self.baton.is_null() {
            // If this fails, the cluster rolls the transaction back when it exceeds a time limit.
            let _ = self.send(cluster, CLOSE_TIMEOUT, &json!([{ "type": "close" }]));
        }
    }

    /// Sends a pipeline, and returns its results.
    fn send(
        &mut self,
        cluster: &Cluster,
        parameters: &str,
        requests: &Value,
    ) -> Result<Value, ClientError> {
        let path = format!("/v3/pipeline?{parameters}");
        let body = json!({ "baton": self.baton, "requests": requests });
        // No request takes effect twice: the cluster repeats its response to a COMMIT, and rejects
        // any other request that reuses the baton of a transaction.
        let mut response = cluster.post_idempotent(&path, &body)?;
        let Some(results) = response.get_mut("results").map(Value::take) else {
            return Err(ClientError::UnexpectedResponse(cluster.node()));
        };
        self.baton = response["baton"].take();
        Ok(results)
    }
}

/// Encodes the statement at `index` as a step that runs only if the previous one succeeded.
fn step((index, statement): (usize, &Value)) -> Value {
    let argument = |value: &Value| match value {
        Value::Null => json!({ "type": "null" }),
        text => json!({ "type": "text", "value": text }),
    };
    let arguments: Vec<Value> = elements(statement).skip(1).map(argument).collect();
    let sql = statement.get(0).unwrap_or(statement);
    let condition = index
        .checked_sub(1)
        .map(|step| json!({ "type": "ok", "step": step }));
    json!({ "condition": condition, "stmt": { "sql": sql, "args": arguments } })
}

fn result(result: &Value) -> Value {
    let columns: Vec<&Value> = elements(&result["cols"])
        .map(|column| &column["name"])
        .collect();
    let row = |row| elements(row).map(value).collect::<Value>();
    let mut converted = json!({
        // Each value keeps its storage class, so the types are not needed.
        "types": vec![""; columns.len()],
        "columns": columns,
        "rows_affected": result["affected_row_count"],
    });
    converted["values"] = elements(&result["rows"]).map(row).collect();
    converted
}

fn value(value: &Value) -> Value {
    let content = &value["value"];
    match value["type"].as_str() {
        Some("integer") => json!(content.as_str().and_then(|text| text.parse::<i64>().ok())),
        // Only the text of a number can hold infinity.
        Some("float") => content
            .as_f64()
            .map_or_else(|| content.clone(), Value::from),
        Some("blob") => {
            let encoded = value["base64"].as_str().unwrap_or_default();
            json!(STANDARD_NO_PAD.decode(encoded.trim_end_matches('=')).ok())
        }
        _ => content.clone(),
    }
}

fn elements(array: &Value) -> std::slice::Iter<'_, Value> {
    array.as_array().map_or(&[][..], Vec::as_slice).iter()
}

/// How long closing a stream waits for a leader.
const CLOSE_TIMEOUT: &str = "timeout=5s";
