//! The wire format of Hrana, libSQL's protocol. [`crate::transactions`] tests its semantics.

mod access;
mod batons;
mod cursor;
mod malformed;
mod requests;
mod weak_reads;

use serde_json::{Value, json};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::hrana::{Error, Stream};

use crate::security::raw::RawResponse;

/// Keeps a stall on a busy machine from ending a transaction.
const GENEROUS_LIMITS: [&str; 4] = ["-transaction-idle-timeout", "10m", "-libsql-timeout", "80s"];

fn start(nodes: usize, flags: &[&str]) -> ProcessCluster {
    let flags = [flags, &GENEROUS_LIMITS].concat();
    ProcessCluster::start(nodes, &Formation::Join, &flags)
}

/// A batch step without a condition.
fn step(sql: &str) -> Value {
    json!({"stmt": {"sql": sql}})
}

/// Runs a query on a new stream and returns its rows.
#[track_caller]
fn rows(address: &str, sql: &str) -> Value {
    json!(Stream::new().execute(address, sql).unwrap().rows)
}

/// Expects that a request was rejected as a whole, and returns the status and the error's code.
#[track_caller]
fn rejection<T: std::fmt::Debug>(result: Result<T, Error>) -> (u16, String) {
    let Err(Error::Status { status, body }) = result else {
        panic!("the request was not rejected: {result:?}");
    };
    let body: Value = serde_json::from_str(&body).unwrap();
    (status, body["code"].as_str().unwrap().to_owned())
}

/// Checks that an error response has the form that clients display, and returns its message.
#[track_caller]
fn error_message(response: &RawResponse, status: u16, code: &str) -> String {
    assert_eq!(response.status, status, "{}", response.text());
    assert_eq!(response.header("content-type"), Some("application/json"));
    let body: Value = serde_json::from_slice(&response.body).unwrap();
    assert_eq!(body["code"], code, "{body}");
    assert_eq!(body["error"], body["message"]);
    body["message"].as_str().unwrap().to_owned()
}
