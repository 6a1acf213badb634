//! Error responses for requests that no handler has answered, in the form of each route's API.

use http::{Response, StatusCode};
use serde_json::json;

use wallaby_host::DatabaseError;
use wallaby_runtime::requests::RequestError;

use crate::hrana::error;
use crate::server::body::Body;
use crate::server::respond;
use crate::server::routes::{Endpoint, Route};

/// The response if a named database cannot be found, reached or changed.
pub(crate) fn of_database(route: &Route, cause: &DatabaseError) -> Response<Body> {
    let status = match cause {
        DatabaseError::InvalidName(_) | DatabaseError::Invalid(_) => StatusCode::BAD_REQUEST,
        DatabaseError::NotFound(_) => StatusCode::NOT_FOUND,
        DatabaseError::Exists(_) => StatusCode::CONFLICT,
        DatabaseError::Draining { .. }
        | DatabaseError::Unavailable(_)
        | DatabaseError::Pending(_) => StatusCode::SERVICE_UNAVAILABLE,
    };
    response(route, status, &cause.to_string())
}

/// The response if a request has failed outside its handler.
pub(crate) fn of_request(route: &Route, cause: &RequestError) -> Response<Body> {
    let status = match (route.endpoint, respond::status(cause)) {
        // In the platform API, status 409 says that the database exists.
        (Endpoint::Databases, StatusCode::CONFLICT) => StatusCode::SERVICE_UNAVAILABLE,
        (_, status) => status,
    };
    response(route, status, &cause.message())
}

/// The response to a request that was interrupted, and may have taken effect.
pub(crate) fn of_interruption(route: Option<&Route>, reason: String) -> Response<Body> {
    let cause = RequestError::Unknown(reason);
    match route {
        Some(route) if route.is_hrana() || route.endpoint == Endpoint::Databases => {
            of_request(route, &cause)
        }
        _ => respond::plain_error(&cause),
    }
}

/// A response with this status and message.
pub(crate) fn response(route: &Route, status: StatusCode, message: &str) -> Response<Body> {
    let body = match route.endpoint {
        Endpoint::Hrana(_) => return error::rejection(status, message),
        Endpoint::Statements(_) | Endpoint::Load => json!({ "results": [], "error": message }),
        _ if route.is_json => json!({ "error": message }),
        _ => return respond::text(status, message),
    };
    respond::json(status, body.to_string())
}
