//! Sends arbitrary bytes to the HTTP port, for requests that no client library would send.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

/// The status of the first response on a connection and all bytes after its headers.
#[derive(Clone, Debug, Default)]
pub struct SocketResponse {
    /// The status code, or `None` if the connection closed without a response.
    pub status: Option<u16>,
    /// Everything after the headers of the first response.
    pub body: String,
}

/// Connects and sets the read and write timeouts.
///
/// # Panics
///
/// If the connection fails.
#[must_use]
pub fn connect(address: &str, timeout: Duration) -> TcpStream {
    let stream = TcpStream::connect(address);
    let stream = stream.unwrap_or_else(|error| panic!("connecting to {address}: {error}"));
    stream
        .set_read_timeout(Some(timeout))
        .and_then(|()| stream.set_write_timeout(Some(timeout)))
        .expect("the timeout must be nonzero");
    stream
}

/// Encodes a POST request with a JSON body and `Connection: close`.
#[must_use]
pub fn post_bytes(address: &str, path: &str, body: &str) -> Vec<u8> {
    format!(
        "POST {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\
         Content-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    )
    .into_bytes()
}

/// Sends `bytes` and reads until the server closes the connection or the timeout expires. If the
/// server closes the connection before all bytes are sent, its response is still read.
#[must_use]
pub fn exchange(address: &str, bytes: &[u8], timeout: Duration) -> SocketResponse {
    let mut stream = connect(address, timeout);
    let _ = stream.write_all(bytes);
    read_response(&mut stream)
}

/// Reads a response until the connection closes.
#[must_use]
pub fn read_response(stream: &mut TcpStream) -> SocketResponse {
    let mut response = Vec::new();
    // A connection reset after the response is treated as end of stream.
    let _ = stream.take(RESPONSE_BYTES_MAX).read_to_end(&mut response);
    let text = String::from_utf8_lossy(&response);
    let status = text
        .strip_prefix("HTTP/1.1 ")
        .or_else(|| text.strip_prefix("HTTP/1.0 "))
        .and_then(|rest| rest.get(..3)?.parse().ok());
    let body = text.split_once("\r\n\r\n").map_or("", |(_, body)| body);
    SocketResponse {
        status,
        body: body.to_owned(),
    }
}

/// Larger than any response that a test inspects.
const RESPONSE_BYTES_MAX: u64 = 64 << 20;
