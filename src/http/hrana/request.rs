//! The request bodies as they appear on the wire.
//!
//! Hrana's tagged unions are parsed as flat structs with optional fields, which
//! [`crate::hrana::plan`] validates. Serde's tagged enums would buffer every object, and cannot
//! read floats when `serde_json` keeps numbers as text. Unknown fields are ignored, and `null` is
//! the same as an absent field.

use serde::Deserialize;

use crate::encoding::request::without_lone_surrogates;
use crate::hrana::api::Api;
use crate::hrana::error::ProtocolError;
use crate::hrana::value::Argument;

/// The requests of one HTTP request.
#[derive(Debug)]
pub struct Pipeline {
    /// The baton of the previous response, or `None` for a new stream.
    pub baton: Option<String>,
    pub(super) requests: Vec<Request>,
}

/// The body of any endpoint.
#[derive(Deserialize)]
#[serde(expecting = "a JSON object")]
struct Body {
    baton: Option<String>,
    requests: Option<Vec<Request>>,
    batch: Option<Batch>,
    stmt: Option<Stmt>,
}

#[derive(Debug, Default, Deserialize)]
pub(super) struct Request {
    #[serde(rename = "type")]
    pub(super) kind: RequestType,
    pub(super) stmt: Option<Stmt>,
    pub(super) batch: Option<Batch>,
    pub(super) sql: Option<String>,
    pub(super) sql_id: Option<i32>,
}

#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq)]
#[serde(rename_all = "snake_case")]
pub(super) enum RequestType {
    Batch,
    #[default]
    Close,
    CloseSql,
    Describe,
    Execute,
    GetAutocommit,
    Sequence,
    StoreSql,
}

#[derive(Debug, Deserialize)]
pub(super) struct Stmt {
    pub(super) sql: Option<String>,
    pub(super) sql_id: Option<i32>,
    pub(super) args: Option<Vec<Argument>>,
    pub(super) named_args: Option<Vec<NamedArgument>>,
    pub(super) want_rows: Option<bool>,
}

#[derive(Debug, Deserialize)]
pub(super) struct NamedArgument {
    pub(super) name: String,
    pub(super) value: Argument,
}

#[derive(Debug, Deserialize)]
pub(super) struct Batch {
    pub(super) steps: Vec<BatchStep>,
}

#[derive(Debug, Deserialize)]
pub(super) struct BatchStep {
    pub(super) condition: Option<BatchCondition>,
    pub(super) stmt: Stmt,
}

/// A condition. `serde_json` limits its depth to less than 128.
#[derive(Debug, Deserialize)]
pub(super) struct BatchCondition {
    #[serde(rename = "type")]
    pub(super) kind: ConditionType,
    pub(super) step: Option<usize>,
    pub(super) cond: Option<Box<Self>>,
    pub(super) conds: Option<Vec<Self>>,
}

#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum ConditionType {
    And,
    Error,
    IsAutocommit,
    Not,
    Ok,
    Or,
}

impl Pipeline {
    /// Parses the body of an endpoint as the equivalent pipeline.
    ///
    /// # Errors
    /// Fails if the body is not JSON of the expected structure.
    pub fn parse(api: Api, body: &[u8]) -> Result<Self, ProtocolError> {
        // JavaScript can cut a string inside an emoji. A local file stores U+FFFD for that half.
        let body: Body = serde_json::from_slice(body).or_else(|error| {
            let repaired = std::str::from_utf8(body)
                .ok()
                .and_then(without_lone_surrogates);
            serde_json::from_str(&repaired.ok_or(error)?)
        })?;
        let only = |kind| Request {
            kind,
            stmt: body.stmt,
            batch: body.batch,
            ..Request::default()
        };
        let close = Request::default();
        let (baton, requests) = match api {
            Api::Batch => (None, vec![only(RequestType::Batch), close]),
            Api::Cursor => (body.baton, vec![only(RequestType::Batch)]),
            Api::Execute => (None, vec![only(RequestType::Execute), close]),
            Api::Pipeline => {
                let requests = body.requests.ok_or(ProtocolError::Missing("requests"))?;
                (body.baton, requests)
            }
        };
        Ok(Self { baton, requests })
    }

    /// Whether the last request closes the stream, so that the response has no baton.
    #[must_use]
    pub fn closes_stream(&self) -> bool {
        let last = self.requests.last();
        last.is_some_and(|request| request.kind == RequestType::Close)
    }

    /// Counts the places that refer to a stored SQL text.
    pub(super) fn stored_references(&self) -> usize {
        let ids = self.requests.iter().flat_map(|request| {
            let steps = request.batch.iter().flat_map(|batch| &batch.steps);
            let statements = steps.map(|step| &step.stmt).chain(&request.stmt);
            statements.map(|stmt| stmt.sql_id).chain([request.sql_id])
        });
        ids.flatten().count()
    }
}
