//! A bare HTTP/1.1 client for tests that inspect headers. It follows no redirects and adds no
//! default headers.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

/// An HTTP response, including its headers.
#[derive(Clone, Debug)]
pub struct RawResponse {
    /// The status code.
    pub status: u16,
    /// The headers in the order received, with lower-case names.
    pub headers: Vec<(String, String)>,
    /// The body.
    pub body: String,
}

impl RawResponse {
    /// The value of the first header called `name`, which must be in lower case.
    #[must_use]
    pub fn header(&self, name: &str) -> Option<&str> {
        let found = self.headers.iter().find(|(found, _)| found == name);
        found.map(|(_, value)| value.as_str())
    }
}

/// Sends a request and reads until the connection closes. `line` holds the method and the target.
/// An empty `content_type` omits the header.
///
/// # Panics
///
/// If the connection fails or the response is not valid HTTP.
#[must_use]
#[track_caller]
pub fn send(address: &str, line: &str, content_type: &str, body: &str) -> RawResponse {
    let mut stream = TcpStream::connect(address).expect("failed to connect");
    stream
        .set_read_timeout(Some(Duration::from_secs(60)))
        .expect("failed to set the timeout");
    let mut head = format!("{line} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n");
    if !content_type.is_empty() {
        head.push_str(&format!("Content-Type: {content_type}\r\n"));
    }
    if !body.is_empty() {
        head.push_str(&format!("Content-Length: {}\r\n", body.len()));
    }
    let text = format!("{head}\r\n{body}");
    stream.write_all(text.as_bytes()).expect("failed to send");
    let mut response = Vec::new();
    stream
        .read_to_end(&mut response)
        .expect("failed to receive");
    let response = String::from_utf8(response).expect("the response is not UTF-8");
    let (head, body) = response.split_once("\r\n\r\n").expect("incomplete headers");
    let mut lines = head.lines();
    let status = lines.next().and_then(|line| line.split(' ').nth(1));
    let headers = lines.filter_map(|line| line.split_once(": "));
    RawResponse {
        status: status
            .and_then(|status| status.parse().ok())
            .expect("invalid status line"),
        headers: headers
            .map(|(name, value)| (name.to_ascii_lowercase(), value.to_owned()))
            .collect(),
        body: body.to_owned(),
    }
}
