//! Checks the names in `tables`, because the feed of a mistyped name would be silent for ever.
//!
//! A name is valid if the table exists, or if the feed has an event for it: a consumer that starts
//! at an old position must be able to read a table that has been dropped or renamed since.

use http::{Response, StatusCode};
use serde_json::json;

use wallaby_replica::Database;
use wallaby_runtime::requests::changes::{FeedError, FeedRequest};
use wallaby_runtime::requests::{Level, RequestError, SqlRequest};
use wallaby_sql::{Change, Parameter, Program, RequestKind, Statement, StatementResult, Value};

use super::{error_response, message, status};
use crate::server::body::Body;
use crate::server::budget::Lease;

/// For each name: 1 if the feed has the rows of that table, 0 if it omits them, and otherwise NULL.
const LOOKUP: &str = "SELECT (SELECT rootpage > 0 AND lower(substr(name, 1, 7)) <> 'sqlite_' \
    FROM sqlite_schema WHERE type IN ('table', 'view') AND name = value COLLATE NOCASE) \
    FROM json_each(?)";

/// Why a selection of tables is rejected.
#[derive(Debug, thiserror::Error)]
pub(super) enum SelectionError {
    #[error(
        "no such table: {0:?}; correct `tables`, or wait for the table to be created with the \
         parameter `allow_missing` (wallaby changes --allow-missing)"
    )]
    Missing(String),
    #[error(
        "the feed has no rows of {0:?}, which is a view, a virtual table or one of SQLite's own; \
         remove it from `tables`, or get only its schema changes with the parameter \
         `allow_missing` (wallaby changes --allow-missing)"
    )]
    NotCaptured(String),
    #[error(transparent)]
    Feed(#[from] FeedError),
}

impl SelectionError {
    pub(super) fn response(&self, database: &Database) -> Response<Body> {
        match self {
            Self::Feed(error) => error_response(status(error), &message(database, error)),
            _ => error_response(StatusCode::BAD_REQUEST, &self.to_string()),
        }
    }
}

/// Checks the tables of a feed that has been opened, so that this node is up to date. The memory
/// for reading the feed is charged to `lease`.
pub(super) async fn check(
    database: &Database,
    mut request: FeedRequest,
    lease: &mut Lease,
) -> Result<(), SelectionError> {
    if request.tables.is_empty() {
        return Ok(());
    }
    let rows = look_up(database, &request).await.map_err(FeedError::from)?;
    let mut missing = Vec::new();
    for (name, row) in request.tables.drain(..).zip(rows) {
        match row.first() {
            Some(Value::Integer(1)) => {}
            Some(Value::Integer(_)) => return Err(SelectionError::NotCaptured(name)),
            _ => missing.push(name),
        }
    }
    if !missing.is_empty() {
        let timeout = request.timeout;
        let search = remove_reported(database, request, &mut missing, lease);
        // A log that is too long to search counts as having no event.
        tokio::time::timeout(timeout, search)
            .await
            .unwrap_or(Ok(()))?;
    }
    let first = missing.into_iter().next();
    first.map_or(Ok(()), |name| Err(SelectionError::Missing(name)))
}

/// Returns a row of [`LOOKUP`] for each selected table.
async fn look_up(
    database: &Database,
    request: &FeedRequest,
) -> Result<Vec<Vec<Value>>, RequestError> {
    let statement = Statement {
        sql: LOOKUP.to_owned(),
        parameters: vec![Parameter {
            name: None,
            value: Value::Text(json!(request.tables).to_string().into_bytes()),
        }],
    };
    let program = Program::new(RequestKind::Query, [statement]);
    let read = SqlRequest::read(program, Level::None, request.timeout);
    let reply = database.run(read).await?.reply;
    if let Some(StatementResult::Rows(rows)) = reply.outcomes.first().map(|it| &it.result) {
        return Ok(rows.values.to_vec());
    }
    let cause = reply.errors().next().map(ToString::to_string);
    let reason = format!("cannot read the schema: {}", cause.unwrap_or_default());
    Err(RequestError::Failed(reason))
}

/// Reads the feed up to now, and removes from `missing` the tables for which it has an event.
async fn remove_reported(
    database: &Database,
    request: FeedRequest,
    missing: &mut Vec<String>,
    lease: &mut Lease,
) -> Result<(), FeedError> {
    let request = FeedRequest {
        tables: missing.clone(),
        follows: false,
        ..request
    };
    let mut feed = database.changes(request).await?;
    while !missing.is_empty()
        && let Some(events) = feed.next().await?
    {
        super::charge(lease, &feed, &events)?;
        for event in &events {
            let names = match &event.change {
                Change::Row { table, .. } => std::slice::from_ref(&table.name),
                Change::Reset { tables, .. } | Change::Schema { tables, .. } => tables,
            };
            missing.retain(|name| !names.iter().any(|it| it.eq_ignore_ascii_case(name)));
        }
    }
    Ok(())
}
