//! The way of results to their client. Long ones are rendered as the client takes them, and stand
//! for as much in the budget of answers until all is sent: whoever asks for much and takes nothing
//! is cut off when others need that memory.

use std::convert::Infallible;
use std::iter;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream;
use http::{Response, StatusCode};

use node::blocking;
use node::{Answer, Reply, Shape, Value};

use crate::encoding::response::{self, Envelope, PIECE_BYTES, Pieces};
use crate::server::body::{Body, streamed};
use crate::server::budget::Share;
use crate::server::refusal;
use crate::server::state::Server;

/// Results that take more than this are rendered on a blocking thread, or piece by piece: they
/// would hold up every other call on this worker for milliseconds.
const INLINE_BYTES_MAX: usize = 512 << 10;

/// The answer to a call that was served. `call` is any share of whoever made it.
pub(crate) async fn answer(
    server: &Server,
    call: &Share,
    reply: Reply,
    envelope: Envelope,
) -> Response<Body> {
    let bytes_max = server.options.response_bytes_max;
    let weight = weight(&reply);
    if weight <= INLINE_BYTES_MAX {
        return match response::render_within(&reply, &envelope, bytes_max) {
            Ok(body) => refusal::json(StatusCode::OK, body),
            Err(error) => refusal::text(StatusCode::INTERNAL_SERVER_ERROR, &error.to_string()),
        };
    }
    let mut room = server.answers.share_beside(call);
    let taken = room.take_soon(weight.min(bytes_max)).await;
    // What a write answers is said in any case: it is done.
    if taken.is_err() && envelope.shape == Shape::Query {
        return refusal::text(StatusCode::SERVICE_UNAVAILABLE, CROWDED);
    }
    if !envelope.form.pretty {
        let pieces = Pieces::new(reply, envelope).map(Bytes::from);
        return refusal::json_of(held(pieces, room));
    }
    match blocking(move || response::render_within(&reply, &envelope, bytes_max)).await {
        Ok(body) => {
            let mut rest = Bytes::from(body);
            let pieces = iter::from_fn(move || {
                let piece = rest.split_to(rest.len().min(PIECE_BYTES));
                (!piece.is_empty()).then_some(piece)
            });
            refusal::json_of(held(pieces, room))
        }
        Err(error) => refusal::text(StatusCode::INTERNAL_SERVER_ERROR, &error.to_string()),
    }
}

/// A body that keeps its share until the last piece is sent.
fn held(pieces: impl Iterator<Item = Bytes> + Send + 'static, room: Share) -> Body {
    let pieces = pieces.zip(iter::repeat(Arc::new(room)));
    streamed(stream::iter(
        pieces.map(|(piece, _)| Ok::<_, Infallible>(piece)),
    ))
}

/// What results hold in memory, in bytes, roughly.
fn weight(reply: &Reply) -> usize {
    let outcomes = reply.outcomes.iter();
    let rows = outcomes.filter_map(|outcome| match &outcome.answer {
        Answer::Rows(rows) => Some(&rows.values),
        Answer::Failed(_) | Answer::Written { .. } => None,
    });
    let bytes = rows.flatten().flatten().map(|value| match value {
        Value::Blob(bytes) | Value::Text(bytes) => size_of::<Value>() + bytes.len(),
        Value::Integer(_) | Value::Null | Value::Real(_) => size_of::<Value>(),
    });
    bytes.sum()
}

const CROWDED: &str = "too many long answers wait for clients that have not taken them yet; send \
    the request again later, or select less at a time";
