//! A minimal HTTP/1.1 client that gives tests full control over headers and TLS.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, StreamOwned};

/// A response with lowercased header names and an undecoded body.
#[derive(Debug)]
pub(crate) struct RawResponse {
    pub(crate) status: u16,
    pub(crate) headers: Vec<(String, String)>,
    pub(crate) body: Vec<u8>,
}

impl RawResponse {
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        let found = self.headers.iter().find(|(key, _)| key == name);
        found.map(|(_, value)| value.as_str())
    }

    pub(crate) fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }
}

/// Opens a plaintext connection with a long read timeout.
pub(crate) fn connect(address: &str) -> TcpStream {
    let stream = TcpStream::connect(address).unwrap();
    let timeout = Some(Duration::from_secs(60));
    stream.set_read_timeout(timeout).unwrap();
    stream
}

/// Opens a TLS connection that expects a certificate for 127.0.0.1. The handshake happens on first
/// use.
pub(crate) fn connect_tls(
    address: &str,
    config: &Arc<ClientConfig>,
) -> StreamOwned<ClientConnection, TcpStream> {
    let name = ServerName::try_from("127.0.0.1").unwrap();
    let connection = ClientConnection::new(Arc::clone(config), name).unwrap();
    StreamOwned::new(connection, connect(address))
}

/// Returns an `Authorization` header line for HTTP basic authentication.
pub(crate) fn basic(username: &str, password: &str) -> String {
    let encoded = STANDARD.encode(format!("{username}:{password}"));
    format!("Authorization: Basic {encoded}")
}

/// Sends one request, such as `GET /path`, and reads the response until the stream closes. `host`
/// is used unless `headers` has a `Host` header.
pub(crate) fn exchange(
    mut stream: impl Read + Write,
    host: &str,
    line: &str,
    headers: &[&str],
    body: &[u8],
) -> std::io::Result<RawResponse> {
    let mut head = format!("{line} HTTP/1.1\r\nConnection: close\r\n");
    if !headers.iter().any(|header| header.starts_with("Host:")) {
        head.push_str(&format!("Host: {host}\r\n"));
    }
    if !body.is_empty() {
        head.push_str(&format!("Content-Length: {}\r\n", body.len()));
    }
    for header in headers {
        head.push_str(header);
        head.push_str("\r\n");
    }
    head.push_str("\r\n");
    stream.write_all(head.as_bytes())?;
    // A server that rejects the headers may close the connection before reading the body.
    let _ = stream.write_all(body);
    let mut response = Vec::new();
    stream.read_to_end(&mut response)?;
    parse(&response)
}

fn parse(response: &[u8]) -> std::io::Result<RawResponse> {
    let odd = || std::io::Error::other(String::from_utf8_lossy(response).into_owned());
    let end = response.windows(4).position(|window| window == b"\r\n\r\n");
    let end = end.ok_or_else(odd)?;
    let head = String::from_utf8(response[..end].to_vec()).map_err(|_| odd())?;
    let mut lines = head.lines();
    let status = lines.next().and_then(|line| line.split(' ').nth(1));
    let status = status.and_then(|status| status.parse().ok());
    let split = |line: &str| {
        let (name, value) = line.split_once(':').unwrap_or((line, ""));
        (name.to_ascii_lowercase(), value.trim().to_owned())
    };
    Ok(RawResponse {
        status: status.ok_or_else(odd)?,
        headers: lines.map(split).collect(),
        body: response[end + 4..].to_vec(),
    })
}

/// Sends a plaintext request without a body.
pub(crate) fn send(address: &str, line: &str, headers: &[&str]) -> RawResponse {
    exchange(connect(address), address, line, headers, b"").unwrap()
}

/// Sends a plaintext POST request with a JSON body.
pub(crate) fn post(address: &str, path: &str, headers: &[&str], body: &str) -> RawResponse {
    let headers = [headers, &["Content-Type: application/json"]].concat();
    let line = format!("POST {path}");
    exchange(connect(address), address, &line, &headers, body.as_bytes()).unwrap()
}
