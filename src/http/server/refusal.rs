//! How a call that was not served is answered.
//!
//! | Refusal | Status | Body |
//! |---|---|---|
//! | `NotPermitted` | 401 | `remote ... not authorized`, plain text, as rqlite |
//! | `Busy` | 503 | why, plain text |
//! | `Failed` | 500 | why, plain text |
//! | `LeaderNotFound` | 503 | `leader not found`, plain text, as rqlite |
//! | `Damaged`, `NotCommitted`, `NotReady` | 503 | results and error |
//! | `Overloaded`, `OutOfService` | 503 | results and error |
//! | `TooLarge`, `Unfit` | 413, 400 | why, plain text |
//! | `TimedOut` | 504 | results and error |
//! | `KeyReused` | 422 | results and error |
//! | `AnswerLost`, `Unknown` | 409 | results and error |
//!
//! So a write has three ends: 200, it is done; 503, certainly nothing of it is, and `Retry-After`
//! says when to send it again; 409, it may be done or not, and the text says so. That is not one of
//! those that clients repeat by themselves: rqlite-js sends a write again after 408, 413, 429, 500,
//! 502, 503 and 504, others after any 5xx, and then it would be done twice. With an
//! `Idempotency-Key` it would not, and the end is `TimedOut`.
//!
//! "results and error" is `{"results":[],"error":"..."}`, the error being the refusal's text.
//!
//! rqlite answers 200 with a top-level `error` to most of these. A client that looks only at the
//! status would take a write that failed for a success, so the status says it here.

use std::time::Duration;

use bytes::Bytes;
use http::header::{CONTENT_TYPE, RETRY_AFTER, X_CONTENT_TYPE_OPTIONS};
use http::{HeaderValue, Response, StatusCode};

use node::{Refusal, Reply, Shape};

use crate::encoding::response::{self, Envelope, Form};
use crate::server::body::{self, Body};

pub(crate) const JSON: HeaderValue = HeaderValue::from_static("application/json; charset=utf-8");
pub(crate) const PLAIN: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");

/// An answer without a body.
pub(crate) fn empty(status: StatusCode) -> Response<Body> {
    let mut response = Response::new(body::whole(Bytes::new()));
    *response.status_mut() = status;
    response
}

/// An answer with a JSON body.
pub(crate) fn json(status: StatusCode, body: impl Into<Bytes>) -> Response<Body> {
    answer(status, body::whole(body), JSON)
}

/// An answer with a JSON body that is made while it is sent.
pub(crate) fn json_of(body: Body) -> Response<Body> {
    answer(StatusCode::OK, body, JSON)
}

/// An error as one line of text.
pub(crate) fn text(status: StatusCode, message: &str) -> Response<Body> {
    let mut response = answer(status, body::whole(format!("{message}\n")), PLAIN);
    response
        .headers_mut()
        .insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

fn answer(status: StatusCode, body: Body, content_type: HeaderValue) -> Response<Body> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, content_type);
    if status == StatusCode::SERVICE_UNAVAILABLE {
        // An election takes about as long, and so does a share of something to become free.
        headers.insert(RETRY_AFTER, HeaderValue::from_static("1"));
    }
    response
}

/// The answer to a call whose answers are no results.
pub(crate) fn plain(refusal: &Refusal) -> Response<Body> {
    let envelope = Envelope {
        shape: Shape::Execute,
        elapsed: Duration::ZERO,
        raft_index: None,
        form: Form::default(),
    };
    let refused = refused(refusal, &envelope);
    text(refused.status(), &refusal.to_string())
}

/// The answer to a call that was not served, by the table above.
pub(crate) fn refused(refusal: &Refusal, envelope: &Envelope) -> Response<Body> {
    let status = match refusal {
        Refusal::NotPermitted(_) => return text(StatusCode::UNAUTHORIZED, &refusal.to_string()),
        Refusal::Busy(_) | Refusal::LeaderNotFound => {
            return text(StatusCode::SERVICE_UNAVAILABLE, &refusal.to_string());
        }
        Refusal::Failed(_) => {
            return text(StatusCode::INTERNAL_SERVER_ERROR, &refusal.to_string());
        }
        Refusal::TooLarge(_) => {
            return text(StatusCode::PAYLOAD_TOO_LARGE, &refusal.to_string());
        }
        Refusal::Unfit(_) => return text(StatusCode::BAD_REQUEST, &refusal.to_string()),
        Refusal::Damaged(_)
        | Refusal::NotCommitted(_)
        | Refusal::NotReady(_)
        | Refusal::Overloaded(_)
        | Refusal::OutOfService(_) => StatusCode::SERVICE_UNAVAILABLE,
        Refusal::TimedOut(_) => StatusCode::GATEWAY_TIMEOUT,
        Refusal::AnswerLost(_) | Refusal::Unknown(_) => StatusCode::CONFLICT,
        Refusal::KeyReused => StatusCode::UNPROCESSABLE_ENTITY,
    };
    let reply = Reply {
        outcomes: Vec::new(),
        error: Some(refusal.to_string()),
    };
    json(status, response::render(&reply, envelope))
}

/// What a call is told that has waited for long when others needed what it held.
pub(crate) const NEEDED: &str = "this node has too many calls at a time, and this one took the \
    longest; send it again later, or give it a shorter `timeout`";

#[cfg(test)]
mod tests {
    use super::*;
    use crate::encoding::response::Form;
    use node::Shape;
    use std::time::Duration;

    #[test]
    fn a_write_that_is_certainly_not_done_and_one_that_may_be_are_told_apart() {
        let envelope = Envelope {
            shape: Shape::Execute,
            elapsed: Duration::ZERO,
            raft_index: None,
            form: Form::default(),
        };
        let status = |refusal| {
            let response = refused(&refusal, &envelope);
            let is_for_repeating = response.headers().contains_key(RETRY_AFTER);
            (response.status().as_u16(), is_for_repeating)
        };
        assert_eq!(status(Refusal::Unknown(String::new())), (409, false));
        assert_eq!(status(Refusal::NotCommitted(String::new())), (503, true));
        assert_eq!(status(Refusal::LeaderNotFound), (503, true));
        assert_eq!(status(Refusal::TimedOut(String::new())), (504, false));
    }
}
