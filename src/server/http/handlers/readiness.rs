//! `GET /readyz`: the readiness probe. The body has one line per check, up to the first failure.

use http::header::{ACCESS_CONTROL_REQUEST_METHOD, CONTENT_TYPE};
use http::{Method, Request, Response, StatusCode};

use crate::server::body::{self, Body};
use crate::server::parameters::Parameters;
use crate::server::respond::{self, PLAIN};
use crate::server::routes::{self, Endpoint};
use crate::server::state::Server;

/// Turns the other methods that load balancers probe with into GET, except for a CORS preflight.
pub(crate) fn treat_as_get<B>(request: &mut Request<B>) {
    let is_preflight = || {
        request
            .headers()
            .contains_key(ACCESS_CONTROL_REQUEST_METHOD)
    };
    let method = request.method();
    if (method == Method::HEAD || (method == Method::OPTIONS && !is_preflight()))
        && routes::find(request.uri().path()).is_some_and(|it| it.endpoint == Endpoint::Ready)
    {
        *request.method_mut() = Method::GET;
    }
}

pub(crate) async fn handle(server: &Server, parameters: &Parameters) -> Response<Body> {
    let mut lines = vec!["[+]node ok".to_owned()];
    let failure = if parameters.flag("noleader") {
        server
            .database
            .monitor()
            .is_join_overdue()
            .then(|| NOT_JOINED.to_owned())
    } else {
        let failure = failure(server, parameters, &mut lines).await;
        if failure.is_none() {
            lines.push("[+]db ok".to_owned());
        }
        failure
    };
    let status = if failure.is_none() {
        StatusCode::OK
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    };
    lines.extend(failure);
    let mut response = respond::empty(status);
    *response.body_mut() = body::full(lines.join("\n"));
    response.headers_mut().insert(CONTENT_TYPE, PLAIN);
    response
}

/// Appends a line for each check that passes, and returns the line of the first that fails.
async fn failure(
    server: &Server,
    parameters: &Parameters,
    lines: &mut Vec<String>,
) -> Option<String> {
    let status = server.status().await;
    // Checked first: an out-of-service node has left Raft and would only report a missing leader.
    if let Some(reason) = status.out_of_service {
        return Some(format!("[+]db not ok: ({reason})"));
    }
    if let Some(reason) = status.disk_hung {
        return Some(format!("[+]db not ok: ({reason})"));
    }
    if let Some(reason) = status.removed {
        return Some(format!("[+]not a member: {reason}"));
    }
    if let Some(reason) = status.start_blocked {
        return Some(format!("[+]store not ready: {reason}"));
    }
    let monitor = server.database.monitor();
    if let Some(limit) = parameters.freshness {
        // This waits for no other node, so a balancer cannot take an election for a dead host.
        if monitor.is_stale(limit) {
            return Some("[+]leader not contactable: freshness exceeded".to_owned());
        }
    } else if status.leader.is_none() {
        return Some("[+]leader does not exist".to_owned());
    } else if let Err(error) = monitor.check_leader_reachable(parameters.timeout).await {
        return Some(format!("[+]leader not contactable: {error}"));
    }
    lines.push("[+]leader ok".to_owned());
    if !status.ready {
        return Some("[+]store not ready".to_owned());
    }
    lines.push("[+]store ok".to_owned());
    if parameters.flag("sync") {
        if let Err(error) = server.database.catch_up(parameters.timeout).await {
            return Some(format!("[+]sync {error}"));
        }
        lines.push("[+]sync ok".to_owned());
    }
    None
}

const NOT_JOINED: &str = "[+]not a member: the time allowed for joining a cluster has passed; \
    check --join or discovery, and that the cluster has a leader";
