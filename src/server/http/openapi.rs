//! `GET /openapi.yaml`: the OpenAPI 3.1 description of the HTTP API.
//!
//! The description is written by hand, because the handlers write their JSON without types from
//! which it could be derived. Tests compare it with the routing table and with real responses.

use http::header::CONTENT_TYPE;
use http::{HeaderValue, Response};

use crate::server::body::{self, Body};

const DOCUMENT: &str = concat!(
    include_str!("openapi/paths.yaml"),
    include_str!("openapi/components.yaml")
);

pub(crate) fn handle() -> Response<Body> {
    let mut response = Response::new(body::full(DOCUMENT));
    let yaml = HeaderValue::from_static("application/yaml");
    response.headers_mut().insert(CONTENT_TYPE, yaml);
    response
}
