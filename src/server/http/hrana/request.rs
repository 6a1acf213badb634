//! The request bodies as they appear on the wire.
//!
//! Hrana's tagged unions are parsed as flat structs with optional fields, which
//! [`crate::hrana::plan`] validates. Serde's tagged enums would buffer every object, and cannot
//! read floats when `serde_json` keeps numbers as text. Unknown fields are ignored, and `null` is
//! the same as an absent field.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::value::RawValue;

use crate::encoding::keys;
use crate::encoding::request::without_lone_surrogates;
use crate::hrana::api::Api;
use crate::hrana::error::ProtocolError;
use crate::hrana::value::{Argument, PlainArgument};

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
    statements: Option<Vec<Box<RawValue>>>,
}

/// An element of `statements`, unless that is only the SQL text.
#[derive(Deserialize)]
struct PlainStatement {
    q: String,
    params: Option<Box<RawValue>>,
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

#[derive(Debug, Default, Deserialize)]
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

impl Stmt {
    fn of_sql(sql: impl Into<String>) -> Self {
        Self {
            sql: Some(sql.into()),
            ..Self::default()
        }
    }

    fn parse_plain(json: &str) -> serde_json::Result<Self> {
        if json.starts_with('"') {
            return serde_json::from_str::<String>(json).map(Self::of_sql);
        }
        let PlainStatement { q, params } = serde_json::from_str(json)?;
        let params = params.as_deref().map_or("[]", RawValue::get);
        let mut stmt = Self::of_sql(q);
        if params.starts_with('{') {
            let named: BTreeMap<String, PlainArgument> = serde_json::from_str(params)?;
            let named = named.into_iter().map(|(name, plain)| NamedArgument {
                name,
                value: plain.0,
            });
            stmt.named_args = Some(named.collect());
        } else {
            let args: Vec<PlainArgument> = serde_json::from_str(params)?;
            stmt.args = Some(args.into_iter().map(|plain| plain.0).collect());
        }
        Ok(stmt)
    }
}

impl Batch {
    /// Runs `statements` until one fails. Several are enclosed in BEGIN and COMMIT.
    fn atomic(statements: &[Box<RawValue>]) -> serde_json::Result<Self> {
        let parsed = statements.iter().map(|json| Stmt::parse_plain(json.get()));
        let mut stmts = parsed.collect::<Result<Vec<_>, _>>()?;
        if stmts.len() > 1 {
            stmts.insert(0, Stmt::of_sql("BEGIN"));
            stmts.push(Stmt::of_sql("COMMIT"));
        }
        let after = |step| BatchCondition {
            kind: ConditionType::Ok,
            step: Some(step),
            cond: None,
            conds: None,
        };
        let steps = stmts
            .into_iter()
            .enumerate()
            .map(|(index, stmt)| BatchStep {
                condition: index.checked_sub(1).map(after),
                stmt,
            });
        Ok(Self {
            steps: steps.collect(),
        })
    }
}

impl Pipeline {
    /// Parses the body of an endpoint as the equivalent pipeline.
    ///
    /// # Errors
    /// Fails if the body is not JSON of the expected structure.
    pub fn parse(api: Api, body: &[u8]) -> Result<Self, ProtocolError> {
        // JavaScript can cut a string inside an emoji. A local file stores U+FFFD for that half.
        let body: Body = keys::from_slice(body).or_else(|error| {
            let repaired = std::str::from_utf8(body)
                .ok()
                .and_then(without_lone_surrogates);
            keys::from_slice(repaired.ok_or(error)?.as_bytes())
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
            Api::Statements => {
                let statements = body
                    .statements
                    .ok_or(ProtocolError::Missing("statements"))?;
                let batch = Some(Batch::atomic(&statements)?);
                (
                    None,
                    vec![
                        Request {
                            batch,
                            ..only(RequestType::Batch)
                        },
                        close,
                    ],
                )
            }
        };
        Ok(Self { baton, requests })
    }

    /// Whether the last request closes the stream, so that the response has no baton.
    #[must_use]
    pub(crate) fn closes_stream(&self) -> bool {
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
