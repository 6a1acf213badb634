//! `POST /promote` with `{"id":"node4"}`: gives a replica a vote, through any node.
//!
//! | Case | Status | Body |
//! |---|---|---|
//! | it has a vote | 200 | none |
//! | any other body | 400 | what is expected |
//! | no such member, or it is too far behind | 500 | why, and what to do |
//! | nobody leads | 503 | `leader not found` |

use http::{Request, Response, StatusCode};

use node::Credentials;

use crate::handlers::leader::BODY_BYTES_MAX;
use crate::handlers::removal;
use crate::server::body::{self, Body};
use crate::server::parameters::Parameters;
use crate::server::refusal;
use crate::server::state::Server;

pub(crate) async fn answer(
    server: &Server,
    parameters: &Parameters,
    request: Request<Body>,
    caller: Option<Credentials>,
) -> Response<Body> {
    let (body, _share) = match body::read(server, request, BODY_BYTES_MAX).await {
        Ok(read) => read,
        Err(error) => return refusal::text(error.status(), &error.to_string()),
    };
    let Some((name, _)) = removal::target(&body) else {
        let why = "name the member: {\"id\":\"node4\"}";
        return refusal::text(StatusCode::BAD_REQUEST, why);
    };
    let promoted = server.node.promote_member(name, parameters.timeout, caller);
    match promoted.await {
        Ok(()) => refusal::empty(StatusCode::OK),
        Err(refusal) => refusal::plain(&refusal),
    }
}
