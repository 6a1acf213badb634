//! `POST /db/load` and `POST /boot`: a SQLite file in place of the database, or SQL. What it is
//! shows in its first bytes, whatever its content type says; gzip is undone.

use std::time::{Duration, Instant};

use http::header::CONTENT_TYPE;
use http::{Request, Response, StatusCode};
use http_body_util::BodyExt as _;

use node::{Content, Credentials, LoadOptions, Refusal, Shape, Upload, WriteKey};

use crate::encoding::response::{self, Envelope, Form};
use crate::handlers::write_key;
use crate::server::activity::Visit;
use crate::server::body::{self, BodyError, Pace};
use crate::server::body::{Body, BodyStream};
use crate::server::budget::Share;
use crate::server::parameters::Parameters;
use crate::server::redirect;
use crate::server::refusal;
use crate::server::state::Server;

/// What `/boot` looks at before it takes anything: rqlite's length of a header.
const BOOT_HEADER_BYTES: usize = 32;
/// How a SQLite file begins, as far as rqlite looks.
const BOOT_MAGIC: &[u8] = b"SQLite format 3";
/// The unit in which room on the disk is given out.
const UNIT_BYTES: usize = 1 << 20;

/// Answers `/db/load`.
pub(crate) async fn answer(
    server: &Server,
    parameters: &Parameters,
    caller: Option<Credentials>,
    request: Request<Body>,
) -> Response<Body> {
    let started = Instant::now();
    let uri = request.uri().clone();
    let name = match write_key::name(request.headers()) {
        Ok(name) => name,
        Err(error) => {
            body::ignore(request).await;
            return refusal::text(StatusCode::BAD_REQUEST, &error.to_string());
        }
    };
    let options = match options(parameters) {
        Ok(options) => options,
        Err(why) => {
            body::ignore(request).await;
            return refusal::text(StatusCode::BAD_REQUEST, why);
        }
    };
    let visit = Visit::of(&request);
    let room = server
        .uploads
        .share(server.guest(&request), visit.standing());
    let mut stream = request.into_body().into_data_stream();
    if parameters.flag("redirect")
        && let Some(elsewhere) = redirect::to_leader(server, &uri)
    {
        body::discard(&mut stream).await;
        return elsewhere;
    }
    let pace = Pace::new(&visit, server.options.body_pause_max);
    let (upload, _room) = match receive(server, &mut stream, pace, room, Vec::new()).await {
        Ok(received) => received,
        Err(response) => return response,
    };
    let mut envelope = Envelope {
        shape: Shape::Execute,
        elapsed: Duration::ZERO,
        raft_index: None,
        form: Form {
            pretty: parameters.flag("pretty"),
            timings: parameters.flag("timings"),
            ..Form::default()
        },
    };
    let content = upload.digest();
    let key = name.map(|name| WriteKey::new(caller.as_ref(), name.as_bytes(), &[&content]));
    let loading = server
        .node
        .load(upload, options, key, parameters.timeout, caller);
    let served = loading.await;
    envelope.elapsed = started.elapsed();
    match served {
        Ok(served) => sniffed(response::render(&served.reply, &envelope)),
        Err(refusal) => refusal::refused(&refusal, &envelope),
    }
}

fn options(parameters: &Parameters) -> Result<LoadOptions, &'static str> {
    let tables = parameters.tables();
    if parameters.flag("tables") && tables.is_empty() {
        return Err("`tables` names none; without it the whole database is replaced");
    }
    let replace = match parameters.text("replace") {
        None => None,
        Some("" | "true") => Some(true),
        Some("false") => Some(false),
        Some(_) => return Err("`replace` must be true or false"),
    };
    Ok(LoadOptions { tables, replace })
}

/// rqlite leaves the content type of this one to be guessed, and JSON is guessed to be text.
fn sniffed(body: Vec<u8>) -> Response<Body> {
    let mut response = refusal::json(StatusCode::OK, body);
    response.headers_mut().insert(CONTENT_TYPE, refusal::PLAIN);
    response
}

/// Answers `/boot`: rqlite's way to fill a node that is alone, without its log. Here it is a load
/// that accepts nothing but a SQLite file, and only on such a node.
pub(crate) async fn boot(
    server: &Server,
    parameters: &Parameters,
    caller: Option<Credentials>,
    request: Request<Body>,
) -> Response<Body> {
    let visit = Visit::of(&request);
    let room = server
        .uploads
        .share(server.guest(&request), visit.standing());
    let mut stream = request.into_body().into_data_stream();
    let mut pace = Pace::new(&visit, server.options.body_pause_max);
    let head = match head(&mut stream, &mut pace).await {
        Ok(head) => head,
        Err(error) => return refusal::text(error.status(), &error.to_string()),
    };
    if head.len() < BOOT_HEADER_BYTES {
        return refusal::text(StatusCode::SERVICE_UNAVAILABLE, "EOF");
    }
    let refused = if head.starts_with(BOOT_MAGIC) {
        let alone = server.node.leads_alone();
        alone.map_err(|why| refusal::text(StatusCode::SERVICE_UNAVAILABLE, &why))
    } else {
        let why = "invalid SQLite data";
        Err(refusal::text(StatusCode::BAD_REQUEST, why))
    };
    if let Err(response) = refused {
        body::discard(&mut stream).await;
        return response;
    }
    let (upload, _room) = match receive(server, &mut stream, pace, room, head).await {
        Ok(received) => received,
        Err(response) => return response,
    };
    if upload.content() != Ok(Content::Database) {
        return refusal::text(StatusCode::BAD_REQUEST, "invalid SQLite data");
    }
    let loading = server.node.load(
        upload,
        LoadOptions::default(),
        None,
        parameters.timeout,
        caller,
    );
    match loading.await {
        Ok(_) => refusal::empty(StatusCode::OK),
        Err(refusal) => refusal::plain(&refusal),
    }
}

/// The first bytes of a body, as they arrive, until there are enough for a header.
async fn head(stream: &mut BodyStream, pace: &mut Pace<'_>) -> Result<Vec<u8>, BodyError> {
    let mut head = Vec::new();
    while head.len() < BOOT_HEADER_BYTES {
        match pace.next(stream).await? {
            Some(chunk) => head.extend_from_slice(&chunk),
            None => break,
        }
    }
    Ok(head)
}

/// Receives a body into a file, and returns it with its share of the disk. What comes after an
/// error is read and thrown away for a while, so that the client gets to see the answer.
async fn receive(
    server: &Server,
    stream: &mut BodyStream,
    mut pace: Pace<'_>,
    mut room: Share,
    head: Vec<u8>,
) -> Result<(Upload, Share), Response<Body>> {
    let received = async {
        let refused = |refusal| refusal::plain(&refusal);
        let mut upload = server.node.upload().await.map_err(refused)?;
        upload = upload.push(&head).await.map_err(refused)?;
        let mut bytes = head.len();
        loop {
            let chunk = pace.next(stream).await;
            let broken = |error: BodyError| refusal::text(error.status(), &error.to_string());
            let Some(chunk) = chunk.map_err(broken)? else {
                return upload.finish().await.map_err(refused);
            };
            bytes += chunk.len();
            take(server, &mut room, bytes).await.map_err(refused)?;
            upload = upload.push(&chunk).await.map_err(refused)?;
        }
    };
    match received.await {
        Ok(upload) => Ok((upload, room)),
        Err(refused) => {
            drop(room);
            body::discard(stream).await;
            Err(refused)
        }
    }
}

/// Has a share of the disk cover so much of an upload.
async fn take(server: &Server, room: &mut Share, bytes: usize) -> Result<(), Refusal> {
    // Little data is in nobody's way.
    if bytes <= UNIT_BYTES || room.covers(bytes) {
        return Ok(());
    }
    server.uploads.measured(server.node.upload_room().await?);
    let taken = room.cover(bytes, UNIT_BYTES).await;
    taken.map_err(|_| {
        let why = "the disk has no room for further data to be loaded; load it again later, or \
                   make room in the data directory";
        Refusal::Busy(why.to_owned())
    })
}
