//! `GET /statistics` lists what each normalized statement has cost on all nodes together, and
//! `DELETE /statistics` resets that.

use std::time::Duration;

use http::{Method, Response, StatusCode};
use serde_json::json;

use wallaby_api::statistics::{LastWrite, Statement, Statistics};
use wallaby_host::{DatabaseId, StatisticsAction, StatisticsScope};
use wallaby_runtime::auth::Permission;
use wallaby_runtime::auth::client::Client;
use wallaby_sql::StatementTotals;

use crate::encoding::{date, json, platform};
use crate::server::body::Body;
use crate::server::parameters::Parameters;
use crate::server::respond;
use crate::server::state::Server;

pub(crate) async fn handle(
    server: &Server,
    parameters: &Parameters,
    (method, database): (&Method, Option<DatabaseId>),
    client: &Client,
) -> Response<Body> {
    let invalid = |message: &str| error(StatusCode::BAD_REQUEST, message);
    let scope = match platform::switch("all", parameters.text("all")) {
        Err(cause) => return invalid(&cause.to_string()),
        Ok(false) => StatisticsScope::One(database),
        Ok(true) if database.is_some() => {
            return invalid("the request or its user selects one database; omit `all`");
        }
        Ok(true) if client.permits(&[Permission::Databases]) => StatisticsScope::All,
        Ok(true) => {
            let message = "the statistics of all databases need the `databases` permission";
            return error(StatusCode::UNAUTHORIZED, message);
        }
    };
    let Ok(order) = serde_json::from_value(json!(parameters.text("sort").unwrap_or("total")))
    else {
        return invalid("sort must be total, calls, mean, p99, rows, errors, scans, lock or last");
    };
    let Ok(limit @ 1..=1000) = parameters.text("limit").unwrap_or("50").parse::<usize>() else {
        return invalid("limit must be a number from 1 to 1000");
    };
    let action = if method == Method::GET {
        StatisticsAction::List(order)
    } else {
        StatisticsAction::Reset
    };
    let timeout = match parameters.text("timeout") {
        Some(_) => parameters.timeout.min(MEMBER_TIMEOUT_MAX),
        None => MEMBER_TIMEOUT,
    };
    let found = server
        .host
        .databases()
        .statistics(scope, action, timeout)
        .await;
    let statements = found.statements.into_iter().take(limit);
    let statistics = Statistics {
        statements: statements.map(statement).collect(),
        missing_nodes: found.missing_nodes,
    };
    let mut body = json!(statistics).to_string().into_bytes();
    if parameters.flag("pretty") {
        body = json::indent(&body);
    }
    respond::json(StatusCode::OK, body)
}

fn error(status: StatusCode, message: &str) -> Response<Body> {
    respond::json(status, json!({ "error": message }).to_string())
}

fn statement((database, totals): (String, StatementTotals)) -> Statement {
    let milliseconds = |ns: u64| ns.div_ceil(1000) as f64 / 1000.0;
    Statement {
        database,
        sql: totals.sql.clone(),
        calls: totals.calls,
        total_ms: milliseconds(totals.total_ns),
        mean_ms: milliseconds(totals.mean_ns()),
        p99_ms: milliseconds(totals.p99_ns()),
        max_ms: milliseconds(totals.max_ns),
        rows: totals.rows,
        errors: totals.errors,
        scan_steps: totals.scan_steps,
        lock_ms: milliseconds(totals.lock_ns),
        conflicts: totals.conflicts.unwrap_or(0),
        fallbacks: totals.fallbacks,
        last_write: totals.last_write.map(|write| LastWrite {
            time: date::timestamp(write.time),
            user: write.user,
            raft_index: write.index,
        }),
    }
}

/// Keeps an unreachable member from delaying the statistics of the others.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(2);
/// Only a few requests are served at a time, so a client must not choose to wait for long.
const MEMBER_TIMEOUT_MAX: Duration = Duration::from_secs(10);
