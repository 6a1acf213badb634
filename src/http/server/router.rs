//! Every call starts here: headers that all answers carry, where it comes from, query parameters,
//! path, permission, method.
//!
//! Where a path leads, by which methods and for whom is in [`crate::server::routes`].
//!
//! Any path answers OPTIONS with 200 and no body. Callers without permission get 401, before their
//! method is looked at; other methods get 405 and other paths 404. All three have no body.

use std::sync::Arc;
use std::time::Instant;

use http::header::{
    ACCESS_CONTROL_ALLOW_CREDENTIALS, ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS,
    ACCESS_CONTROL_ALLOW_ORIGIN, CONTENT_TYPE, WWW_AUTHENTICATE,
};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode};

use node::{Credentials, Refusal};

use crate::auth::caller;
use crate::console::web;
use crate::handlers::backup;
use crate::handlers::image;
use crate::handlers::leader;
use crate::handlers::load;
use crate::handlers::nodes;
use crate::handlers::promotion;
use crate::handlers::readiness;
use crate::handlers::removal;
use crate::handlers::statements;
use crate::handlers::syntax;
use crate::handlers::under_way;
use crate::handlers::upkeep;
use crate::server::activity::Visit;
use crate::server::body;
use crate::server::body::Body;
use crate::server::destructive;
use crate::server::parameters::{self, Parameters};
use crate::server::refusal::{self, JSON};
use crate::server::routes::{self, Endpoint, Route};
use crate::server::state::Server;
use crate::telemetry::counters::HttpCounter;
use crate::telemetry::metrics;
use crate::telemetry::status;
use crate::telemetry::variables;

/// Where there are users, every answer asks for one, as in rqlite.
const CHALLENGE: &str = "Basic realm=\"rqlite\"";
const VERSION: HeaderName = HeaderName::from_static("x-rqlite-version");

/// Answers one call, at the latest when the server stops.
pub(crate) async fn answer(server: &Arc<Server>, mut request: Request<Body>) -> Response<Body> {
    let is_get = request.method() == Method::GET;
    let only_reads = is_get || request.uri().path().starts_with("/db/query");
    let mut visit = Visit::of(&request);
    let (uri, begun) = (request.uri().clone(), Instant::now());
    if let Some(traced) = &server.traced {
        visit.traced = traced.begin(&request);
        request.extensions_mut().insert(visit.clone());
    }
    if only_reads {
        // It changes nothing, so it can end at any time.
        visit.rest_to_the_end();
    }
    let mut response = tokio::select! {
        // Most answers are there at once, and then nothing else needs a look.
        biased;
        response = dispatch(server, request) => response,
        () = visit.ended(), if is_get => {
            refusal::text(StatusCode::SERVICE_UNAVAILABLE, refusal::NEEDED)
        }
        () = visit.late() => refusal::plain(&stopped(only_reads)),
    };
    let (status, took) = (response.status(), begun.elapsed());
    server.calls.answered(uri.path(), status, took);
    if let (Some(traced), Some(call)) = (&server.traced, &visit.traced) {
        traced.answered(call, status, took);
    }
    common(response.headers_mut(), server);
    response
}

/// Why a call was not finished. A connection that just ends would be taken for one that never
/// reached the server, and what it asked for would be written twice.
fn stopped(only_reads: bool) -> Refusal {
    let why = "this node is shutting down".to_owned();
    if only_reads {
        Refusal::OutOfService(why)
    } else {
        Refusal::Unknown(why)
    }
}

fn common(headers: &mut HeaderMap, server: &Server) {
    headers.insert(VERSION, HeaderValue::from_static(env!("CARGO_PKG_VERSION")));
    let methods = HeaderValue::from_static("OPTIONS, GET, POST");
    headers.insert(ACCESS_CONTROL_ALLOW_METHODS, methods);
    let allow_origin = server.options.allow_origin.as_deref();
    let allow_headers = if server.node.has_authority() {
        headers.insert(WWW_AUTHENTICATE, HeaderValue::from_static(CHALLENGE));
        // Never together with `*`: any page could then use what the browser remembers.
        if allow_origin != Some("*") {
            let yes = HeaderValue::from_static("true");
            headers.insert(ACCESS_CONTROL_ALLOW_CREDENTIALS, yes);
        }
        "Content-Type, Authorization"
    } else {
        "Content-Type"
    };
    let allow_headers = HeaderValue::from_static(allow_headers);
    headers.insert(ACCESS_CONTROL_ALLOW_HEADERS, allow_headers);
    if let Some(origin) = allow_origin.and_then(|origin| HeaderValue::from_str(origin).ok()) {
        headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    }
}

async fn dispatch(server: &Arc<Server>, request: Request<Body>) -> Response<Body> {
    let call = match found(server, &request) {
        Ok(call) => call,
        Err((status, why)) => {
            body::ignore(request).await;
            return why.map_or_else(|| refusal::empty(status), |why| refusal::text(status, &why));
        }
    };
    let (route, caller) = (call.route, call.caller.as_ref());
    let refusal = if !server.node.permits(caller, route.permissions).await {
        Some(StatusCode::UNAUTHORIZED)
    } else if !route.methods.is_empty() && !route.methods.contains(&request.method().as_str()) {
        Some(StatusCode::METHOD_NOT_ALLOWED)
    } else {
        None
    };
    if let Some(status) = refusal {
        body::ignore(request).await;
        return refused(route, status);
    }
    if let Err(error) = destructive::validate(route, request.method(), &call.path, &call.parameters)
    {
        body::ignore(request).await;
        let message = format!("request rejected, nothing was changed: {error}");
        return refusal::text(StatusCode::BAD_REQUEST, &message);
    }
    if let Some(counter) = HttpCounter::of(route.endpoint) {
        server.counters.count(counter);
    }
    let request = if route.reads_body() {
        request
    } else {
        body::ignore(request).await
    };
    if let Endpoint::Statements(shape) = route.endpoint {
        return statements::answer(server, shape, call.parameters, call.caller, request).await;
    }
    // On the heap: else each call would carry as many bytes around as the largest of them takes.
    Box::pin(others(server, call, request)).await
}

/// A call that leads somewhere.
struct Found {
    path: String,
    route: &'static Route,
    parameters: Parameters,
    caller: Option<Credentials>,
}

/// Where a call leads; or what it is answered, if that is nowhere.
fn found(server: &Server, request: &Request<Body>) -> Result<Found, (StatusCode, Option<String>)> {
    let path = parameters::unescape(request.uri().path(), false);
    let route = path.as_ref().ok().and_then(|path| routes::find(path));
    let is_page = route.is_some_and(Route::is_page);
    let caller = caller::credentials(request.headers());
    let is_user = || {
        let users = server.options.users.as_ref().zip(caller.as_ref());
        users.is_some_and(|(users, caller)| users.know(caller))
    };
    if let Err(foreign) = server.origins.check(request, is_page, is_user) {
        return Err((foreign.status(), Some(foreign.to_string())));
    }
    if request.method() == Method::OPTIONS {
        return Err((StatusCode::OK, None));
    }
    let parameters = Parameters::parse(request.uri().query().unwrap_or_default())
        .map(|parameters| parameters.within(server.options.timeout_max));
    let (path, parameters) = match (path, parameters) {
        (Ok(path), Ok(parameters)) => (path, parameters),
        (Err(error), _) | (_, Err(error)) => {
            return Err((StatusCode::BAD_REQUEST, Some(error.to_string())));
        }
    };
    let Some(route) = route else {
        let paths = routes::ROUTES.map(|route| route.path).join(" ");
        let why = format!("there is nothing at {path}; there are {paths}");
        return Err((StatusCode::NOT_FOUND, Some(why)));
    };
    Ok(Found {
        path,
        route,
        parameters,
        caller,
    })
}

/// Answers what is asked for now and then, and not thousands of times a second.
async fn others(server: &Arc<Server>, call: Found, request: Request<Body>) -> Response<Body> {
    let (parameters, caller) = (&call.parameters, call.caller);
    match call.route.endpoint {
        Endpoint::Backup => {
            backup::answer(server, parameters, request.uri(), request.version(), caller).await
        }
        Endpoint::Boot => load::boot(server, parameters, caller, request).await,
        Endpoint::Console => web::console(&call.path, request.method()),
        Endpoint::History => refusal::json(StatusCode::OK, server.history.shown()),
        Endpoint::Image => image::answer(server).await,
        Endpoint::Leader => leader::answer(server, parameters, request, caller).await,
        Endpoint::Licenses => web::licences(),
        Endpoint::Load => load::answer(server, parameters, caller, request).await,
        Endpoint::Metrics => metrics::answer(server).await,
        Endpoint::Nodes => nodes::answer(server, parameters).await,
        Endpoint::Profile => web::profile(),
        Endpoint::Promote => promotion::answer(server, parameters, request, caller).await,
        Endpoint::Ready => readiness::answer(server, parameters).await,
        Endpoint::Reap => upkeep::reap(server).await,
        Endpoint::Remove => removal::answer(server, parameters, request, caller).await,
        Endpoint::Root => web::root(request.method()),
        Endpoint::Snapshot => upkeep::snapshot(server, parameters).await,
        Endpoint::Sql => syntax::answer(server, parameters, request).await,
        Endpoint::Statements(shape) => {
            statements::answer(server, shape, call.parameters, caller, request).await
        }
        Endpoint::Status => status::answer(server, parameters).await,
        Endpoint::UnderWay => {
            let asked = (request.method(), call.path.as_str());
            under_way::answer(server, parameters, asked, caller).await
        }
        Endpoint::Variables => variables::answer(server, parameters).await,
    }
}

/// A refusal without a body, which says what the content would have been as rqlite does.
fn refused(route: &Route, status: StatusCode) -> Response<Body> {
    let mut response = refusal::empty(status);
    if route.is_json {
        response.headers_mut().insert(CONTENT_TYPE, JSON);
    }
    response
}
