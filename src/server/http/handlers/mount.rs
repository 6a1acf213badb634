//! `POST /wallaby/mount`: the connection of a mount. `wallaby-mount-protocol` describes it.

use std::convert::Infallible;
use std::future::ready;

use futures_util::StreamExt as _;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Request, Response, StatusCode};
use http_body_util::BodyExt as _;

use wallaby_mount_protocol::{CONTROL_VERSION, READ_LEASE_HEADER, VERSION};
use wallaby_replica::MountRequest;
use wallaby_runtime::auth::client::Client;

use crate::server::activity::RequestContext;
use crate::server::body::{Body, streamed};
use crate::server::parameters::Parameters;
use crate::server::state::Server;
use crate::server::{redirect, respond};

pub(crate) async fn handle(
    server: &Server,
    parameters: &Parameters,
    client: Client,
    request: Request<Body>,
) -> Response<Body> {
    let is_control = parameters.text("version") == Some(CONTROL_VERSION);
    let has_version = is_control || parameters.text("version") == Some(VERSION);
    if !has_version || !parameters.flag("describe") {
        let message = format!(
            "this node needs version {VERSION} of the mount protocol; run `wallaby mount` of the \
             same release as the nodes"
        );
        return respond::text(StatusCode::BAD_REQUEST, &message);
    }
    let context = RequestContext::of(&request);
    let uri = request.uri().clone();
    let knows_read_leases = request.headers().contains_key(READ_LEASE_HEADER);
    let input = request.into_body().into_data_stream();
    let request = MountRequest {
        client,
        is_control,
        reclaims: parameters.flag("reclaim"),
        rebinds: parameters.flag("rebind"),
        knows_read_leases,
        application: parameters.text("file").and_then(|id| id.parse().ok()),
        uuid: server.record.as_ref().map(|record| record.uuid.into()),
        input: input.scan((), |(), bytes| ready(bytes.ok())).boxed(),
        stop: Box::pin(async move {
            tokio::select! {
                () = context.shutdown_started() => {}
                () = context.evicted() => {}
            }
        }),
    };
    match server.database.serve_mount(request).await {
        Ok(frames) => {
            let mut response = Response::new(streamed(frames.map(Ok::<_, Infallible>)));
            let binary = HeaderValue::from_static("application/octet-stream");
            response.headers_mut().insert(CONTENT_TYPE, binary);
            response
        }
        Err(error) => {
            redirect::to_leader(server, &uri).unwrap_or_else(|| respond::plain_error(&error))
        }
    }
}
