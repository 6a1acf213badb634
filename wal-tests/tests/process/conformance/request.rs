//! A raw HTTP request on its own connection. Redirects are not followed, and headers and body are
//! returned unmodified.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use crate::conformance::response::Response;

/// An HTTP request to send.
#[derive(Clone, Debug)]
pub(crate) struct HttpRequest {
    pub(crate) method: String,
    pub(crate) target: String,
    pub(crate) headers: Vec<(String, String)>,
    pub(crate) body: Option<Vec<u8>>,
}

impl HttpRequest {
    /// Creates a GET request.
    pub(crate) fn get(target: &str) -> Self {
        Self {
            method: "GET".to_owned(),
            target: target.to_owned(),
            headers: Vec::new(),
            body: None,
        }
    }

    /// Adds basic authentication for `user:password`, if given.
    pub(crate) fn with_credentials(mut self, credentials: Option<&str>) -> Self {
        if let Some(credentials) = credentials {
            let value = format!("Basic {}", STANDARD.encode(credentials));
            self.headers.push(("Authorization".to_owned(), value));
        }
        self
    }

    /// Sends the request and reads the whole response.
    pub(crate) fn send(&self, address: &str) -> Result<Response, String> {
        let mut stream = TcpStream::connect(address).map_err(|error| error.to_string())?;
        stream
            .set_read_timeout(Some(TIMEOUT))
            .map_err(|error| error.to_string())?;
        stream
            .write_all(&self.head(address))
            .map_err(|error| error.to_string())?;
        // A server that rejects the request may close the connection before reading the body.
        let _ = stream.write_all(self.body.as_deref().unwrap_or_default());
        let mut bytes = Vec::new();
        stream
            .read_to_end(&mut bytes)
            .map_err(|error| format!("{error} after {} bytes", bytes.len()))?;
        Response::parse(&bytes)
    }

    fn head(&self, address: &str) -> Vec<u8> {
        let Self { method, target, .. } = self;
        let mut head = format!("{method} {target} HTTP/1.1\r\nHost: {address}\r\n");
        head.push_str("Connection: close\r\n");
        for (name, value) in &self.headers {
            head.push_str(&format!("{name}: {value}\r\n"));
        }
        if let Some(body) = &self.body {
            head.push_str(&format!("Content-Length: {}\r\n", body.len()));
        }
        head.push_str("\r\n");
        head.into_bytes()
    }
}

/// Longer than any server-side timeout.
const TIMEOUT: Duration = Duration::from_secs(90);
