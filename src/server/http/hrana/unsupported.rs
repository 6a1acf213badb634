//! Tells libSQL's clients what Wallaby lacks, in the form in which each prints a reason.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::header::{
    CONNECTION, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL, UPGRADE,
};
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use ring::digest;
use tokio::io::{self, AsyncRead, AsyncWrite, AsyncWriteExt as _};

use crate::server::body::Body;
use crate::server::respond;

const WEBSOCKET: &str = "Wallaby does not support WebSocket; use an http:// or https:// URL";
const SYNC: &str = "Wallaby does not support embedded replicas or sync; give @libsql/client the \
    server's address as `url`, without `syncUrl` (see `wallaby help libsql`)";

/// The response to an embedded replica, if `path` belongs to one of their protocols.
pub(crate) fn sync_response(path: &str) -> Option<Response<Body>> {
    match path.split('/').find(|segment| !segment.is_empty())? {
        // After any error here, the client falls back to gRPC, whose errors it never prints.
        "info" => Some(respond::json(StatusCode::OK, r#"{"current_generation":1}"#)),
        "export" | "pull-updates" | "sync" | "wal_log.ReplicationLog" => {
            Some(respond::text(StatusCode::BAD_REQUEST, SYNC))
        }
        _ => None,
    }
}

/// Completes a WebSocket handshake (RFC 6455, section 4.2.2), if the request begins one. Clients
/// hide the body of a rejection, but print the reason that [`close_websocket`] sends.
pub(crate) fn accept_websocket(request: &HeaderMap) -> Option<Response<Body>> {
    const GUID: &[u8] = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11";
    let key = request.get(SEC_WEBSOCKET_KEY)?.as_bytes();
    let hash = digest::digest(&digest::SHA1_FOR_LEGACY_USE_ONLY, &[key, GUID].concat());
    let mut response = respond::empty(StatusCode::SWITCHING_PROTOCOLS);
    let headers = response.headers_mut();
    headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
    headers.insert(UPGRADE, request.get(UPGRADE)?.clone());
    headers.insert(SEC_WEBSOCKET_ACCEPT, STANDARD.encode(hash).parse().ok()?);
    if let Some(offered) = request.get(SEC_WEBSOCKET_PROTOCOL) {
        let first = offered.to_str().ok()?.split(',').next()?;
        headers.insert(SEC_WEBSOCKET_PROTOCOL, first.parse().ok()?);
    }
    Some(response)
}

/// Sends a close frame, and waits for the client, because unread data would reset the connection.
pub(crate) async fn close_websocket(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
) -> io::Result<()> {
    const CLOSE: u8 = 0x88;
    const UNSUPPORTED_DATA: [u8; 2] = 1003_u16.to_be_bytes();
    let payload = [&UNSUPPORTED_DATA, WEBSOCKET.as_bytes()].concat();
    let length = u8::try_from(payload.len()).expect("the reason fits into a control frame");
    stream
        .write_all(&[&[CLOSE, length], &payload[..]].concat())
        .await?;
    stream.shutdown().await?;
    io::copy(&mut stream, &mut io::sink()).await.map(drop)
}
