//! Hrana's errors, each of which has a message and a code.
//!
//! A failed statement is part of a 200 response, and the stream remains usable. Clients abandon the
//! stream after any other status, which is therefore reserved for requests that they must not have
//! sent.
//!
//! Any request may repeat a COMMIT that has succeeded. `SQLITE_BUSY` and `TRANSACTION_TIMEOUT` say
//! that nothing was committed, so they can only come from the [`StepError`] of code that has
//! consulted the transaction, or its state in the baton (`Stream::unreached_code`). All other code
//! must use `rejection`, which takes no error code.

use http::header::CONTENT_TYPE;
use http::{HeaderValue, Response, StatusCode};

use wallaby_runtime::requests::session::StaleSession;
use wallaby_sql::{ErrorCode, StepError, StepOutcome, StepResult};

use crate::encoding::json;
use crate::hrana::baton::{STORED_BYTES_MAX, STORED_TEXTS_MAX};
use crate::server::body::Body;
use crate::server::respond;

/// Why a request is rejected before any of its statements runs.
#[derive(Debug, thiserror::Error)]
pub enum ProtocolError {
    /// A request follows `close`.
    #[error("`close` must be the last request of a pipeline")]
    AfterClose,
    /// The baton cannot be used.
    #[error("the baton is malformed; open a new connection")]
    Baton,
    /// Stored SQL texts and sequences expand to more than this number of bytes.
    #[error(
        "the statements of the request expand to more than {0} bytes; raise --http-max-body or \
         send smaller batches"
    )]
    Expansion(usize),
    /// The body is not JSON of the expected structure.
    #[error("invalid request body: {0}")]
    Json(#[from] serde_json::Error),
    /// A condition refers to a step that does not precede it.
    #[error("a condition refers to step {0}, which is not an earlier step of its batch")]
    LaterStep(usize),
    /// A required field is absent.
    #[error("invalid request body: missing field `{0}`")]
    Missing(&'static str),
    /// `store_sql` names an id that is in use.
    #[error("sql_id {0} is already in use; release it with `close_sql` first")]
    SqlIdInUse(i32),
    /// A statement names an id that is not in use.
    #[error("no SQL text is stored under sql_id {0}")]
    SqlIdUnknown(i32),
    /// A statement has both `sql` and `sql_id`, or neither.
    #[error("a statement needs exactly one of `sql` and `sql_id`")]
    SqlSource,
    /// A later response has replaced the baton.
    #[error(transparent)]
    Stale(StaleSession),
}

impl ProtocolError {
    pub(super) fn response(&self) -> Response<Body> {
        let message = self.to_string();
        match self {
            Self::Baton => response(StatusCode::BAD_REQUEST, "BATON_INVALID", &message),
            Self::Expansion(_) => rejection(StatusCode::PAYLOAD_TOO_LARGE, &message),
            Self::Stale(_) => response(StatusCode::BAD_REQUEST, "BATON_REUSED", &message),
            _ => rejection(StatusCode::BAD_REQUEST, &message),
        }
    }
}

/// Why `store_sql` failed. The other requests of the pipeline still run.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub(super) enum StoreError {
    #[error("a stream can store {STORED_BYTES_MAX} bytes of SQL; release texts with `close_sql`")]
    TooLarge,
    #[error("a stream can store {STORED_TEXTS_MAX} SQL texts; release some with `close_sql`")]
    TooMany,
}

impl StoreError {
    pub(super) const fn code(self) -> &'static str {
        match self {
            Self::TooLarge => "SQL_STORE_TOO_LARGE",
            Self::TooMany => "SQL_STORE_TOO_MANY",
        }
    }
}

/// The names of SQLite's primary result codes, starting with code 1.
const SQLITE_CODES: [&str; 26] = [
    "SQLITE_ERROR",
    "SQLITE_INTERNAL",
    "SQLITE_PERM",
    "SQLITE_ABORT",
    "SQLITE_BUSY",
    "SQLITE_LOCKED",
    "SQLITE_NOMEM",
    "SQLITE_READONLY",
    "SQLITE_INTERRUPT",
    "SQLITE_IOERR",
    "SQLITE_CORRUPT",
    "SQLITE_NOTFOUND",
    "SQLITE_FULL",
    "SQLITE_CANTOPEN",
    "SQLITE_PROTOCOL",
    "SQLITE_EMPTY",
    "SQLITE_SCHEMA",
    "SQLITE_TOOBIG",
    "SQLITE_CONSTRAINT",
    "SQLITE_MISMATCH",
    "SQLITE_MISUSE",
    "SQLITE_NOLFS",
    "SQLITE_AUTH",
    "SQLITE_FORMAT",
    "SQLITE_RANGE",
    "SQLITE_NOTADB",
];

/// The names of the extended codes of `SQLITE_CONSTRAINT`, starting with 1 in the second byte.
const CONSTRAINT_CODES: [&str; 12] = [
    "SQLITE_CONSTRAINT_CHECK",
    "SQLITE_CONSTRAINT_COMMITHOOK",
    "SQLITE_CONSTRAINT_FOREIGNKEY",
    "SQLITE_CONSTRAINT_FUNCTION",
    "SQLITE_CONSTRAINT_NOTNULL",
    "SQLITE_CONSTRAINT_PRIMARYKEY",
    "SQLITE_CONSTRAINT_TRIGGER",
    "SQLITE_CONSTRAINT_UNIQUE",
    "SQLITE_CONSTRAINT_VTAB",
    "SQLITE_CONSTRAINT_ROWID",
    "SQLITE_CONSTRAINT_PINNED",
    "SQLITE_CONSTRAINT_DATATYPE",
];
const SQLITE_CONSTRAINT: i32 = 19;

/// Reduces the codes of failed constraints to `SQLITE_CONSTRAINT`, which libSQL's server sends and
/// applications compare with. An error has only one code that clients pass on.
pub(super) fn reduce_constraint_codes(results: &mut [StepResult]) {
    for result in results {
        if let StepOutcome::Failed(error) = &mut result.outcome
            && matches!(error.code, ErrorCode::Sqlite(code) if code & 0xff == SQLITE_CONSTRAINT)
        {
            error.code = ErrorCode::Sqlite(SQLITE_CONSTRAINT);
        }
    }
}

/// The name of an error code. Clients compare it with the names of SQLite's primary codes, so only
/// a constraint keeps its extended code; see [`reduce_constraint_codes`].
pub(crate) fn code_name(code: ErrorCode) -> &'static str {
    match code {
        ErrorCode::Arguments => "ARGS_INVALID",
        ErrorCode::ManyStatements => "SQL_MANY_STATEMENTS",
        ErrorCode::NoStatement => "SQL_NO_STATEMENT",
        ErrorCode::OutcomeUnknown => "OUTCOME_UNKNOWN",
        ErrorCode::Sqlite(extended) => {
            let (names, number) = match extended & 0xff {
                SQLITE_CONSTRAINT if extended > 0xff => (&CONSTRAINT_CODES[..], extended >> 8),
                primary => (&SQLITE_CODES[..], primary),
            };
            let position = usize::try_from(number - 1).ok();
            let name = position.and_then(|position| names.get(position));
            name.copied().unwrap_or("SQLITE_ERROR")
        }
        ErrorCode::TemporaryObjectLost => "TEMPORARY_OBJECT_LOST",
        ErrorCode::TooLarge => "RESPONSE_TOO_LARGE",
        ErrorCode::TransactionTimeout => "TRANSACTION_TIMEOUT",
    }
}

/// Appends an error object.
pub(super) fn write(out: &mut Vec<u8>, code: &str, message: &str) {
    out.extend_from_slice(br#"{"message":"#);
    json::string(out, message);
    out.extend_from_slice(br#","code":"#);
    json::string(out, code);
    out.push(b'}');
}

/// The code and message of a failed step. Go's client discards the code, so the message repeats
/// each code that tells an application whether it may retry.
pub(super) fn code_and_message(error: &StepError) -> (&'static str, String) {
    let code = code_name(error.code);
    let repeated = [
        ErrorCode::BUSY,
        ErrorCode::OutcomeUnknown,
        ErrorCode::TransactionTimeout,
    ];
    if repeated.map(code_name).contains(&code) {
        return (code, format!("{error} ({code})"));
    }
    (code, error.message.clone())
}

/// Appends the error object of a failed step.
pub(super) fn write_step(out: &mut Vec<u8>, error: &StepError) {
    let (code, message) = code_and_message(error);
    write(out, code, &message);
}

/// The response to a request that fails as a whole. It says nothing about the client's transaction.
pub(crate) fn rejection(status: StatusCode, message: &str) -> Response<Body> {
    let code = match status {
        StatusCode::UNAUTHORIZED => "UNAUTHORIZED",
        StatusCode::NOT_FOUND => "DATABASE_NOT_FOUND",
        StatusCode::CONFLICT => code_name(ErrorCode::OutcomeUnknown),
        StatusCode::PAYLOAD_TOO_LARGE => "REQUEST_TOO_LARGE",
        StatusCode::SERVICE_UNAVAILABLE => "UNAVAILABLE",
        _ => "PROTOCOL_ERROR",
    };
    response(status, code, message)
}

/// An error response in the form that clients display. JavaScript's client reads the body only if
/// the content type has no parameters, and Go's client reads only the field `error`.
fn response(status: StatusCode, code: &str, message: &str) -> Response<Body> {
    let body = serde_json::json!({ "message": message, "code": code, "error": message });
    let mut response = respond::json(status, body.to_string());
    let content_type = HeaderValue::from_static("application/json");
    response.headers_mut().insert(CONTENT_TYPE, content_type);
    response
}

/// The response for an error where the protocol has no place for it in a 200 response. The statuses
/// are those of [`crate::server::respond`].
pub(super) fn step_response(error: &StepError) -> Response<Body> {
    let status = match error.code {
        ErrorCode::BUSY | ErrorCode::TransactionTimeout => StatusCode::SERVICE_UNAVAILABLE,
        ErrorCode::DENIED => StatusCode::UNAUTHORIZED,
        ErrorCode::OutcomeUnknown => StatusCode::CONFLICT,
        _ => StatusCode::BAD_REQUEST,
    };
    response(status, code_name(error.code), &error.message)
}
