//! A raw HTTP response.

/// The status, the headers with lower-case names, and the body without its framing.
#[derive(Clone, Debug, Default)]
pub(crate) struct Response {
    pub(crate) status: u16,
    pub(crate) headers: Vec<(String, String)>,
    pub(crate) body: Vec<u8>,
}

impl Response {
    /// Parses a response that was read until the connection closed.
    pub(crate) fn parse(bytes: &[u8]) -> Result<Self, String> {
        let end = bytes.windows(4).position(|at| at == b"\r\n\r\n");
        let end = end.ok_or_else(|| format!("no HTTP response in {} bytes", bytes.len()))?;
        let head = std::str::from_utf8(&bytes[..end]).map_err(|error| error.to_string())?;
        let mut lines = head.split("\r\n");
        let status = lines.next().and_then(|line| line.split(' ').nth(1));
        let status = status.and_then(|status| status.parse().ok());
        let status = status.ok_or_else(|| format!("no status in {head:?}"))?;
        let header = |line: &str| {
            let (name, value) = line.split_once(':')?;
            Some((name.to_ascii_lowercase(), value.trim().to_owned()))
        };
        let headers: Option<Vec<_>> = lines.map(header).collect();
        let headers = headers.ok_or_else(|| format!("malformed header in {head:?}"))?;
        let mut response = Self {
            status,
            headers,
            body: bytes[end + 4..].to_vec(),
        };
        if response.header("transfer-encoding") == Some("chunked") {
            response.body = unchunked(&response.body)?;
        } else if let Some(length) = response.header("content-length")
            && length.parse() != Ok(response.body.len())
        {
            return Err(format!(
                "{} bytes, but Content-Length is {length}",
                response.body.len()
            ));
        }
        Ok(response)
    }

    /// Returns the value of a header that occurs exactly once.
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        let mut found = self.headers.iter().filter(|(key, _)| key == name);
        let value = found.next().map(|(_, value)| value.as_str());
        value.filter(|_| found.next().is_none())
    }

    /// The body as text.
    pub(crate) fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// Returns the body without Wallaby's extensions, which appear under a trailing `wallaby` key
    /// of an object.
    pub(crate) fn common_text(&self) -> String {
        let mut text = self.text();
        while let Some(begin) = text.find(ADDITIONS) {
            let mut depth = 0;
            let end = text[begin..].find(|c| {
                depth += i32::from(c == '{') - i32::from(c == '}');
                c == '}' && depth == 0
            });
            let Some(end) = end else {
                break;
            };
            text.replace_range(begin..=begin + end, "");
        }
        text
    }
}

const ADDITIONS: &str = ",\"wallaby\":{";

#[test]
fn wallaby_fields_are_excluded_from_comparison() {
    let text = r#"{"1":{"id":"1","wallaby":{"a":{"b":1},"c":"d"}},"2":{"wallaby":"x"}}"#;
    let response = Response {
        body: text.into(),
        ..Response::default()
    };
    let common = r#"{"1":{"id":"1"},"2":{"wallaby":"x"}}"#;
    assert_eq!(response.common_text(), common);
}

/// Decodes a chunked body. Truncation is an error, because it is how a server signals a failure
/// after sending the status.
fn unchunked(mut rest: &[u8]) -> Result<Vec<u8>, String> {
    let mut body = Vec::new();
    loop {
        let line = rest.windows(2).position(|at| at == b"\r\n");
        let line = line.ok_or("truncated body")?;
        let size = String::from_utf8_lossy(&rest[..line]).into_owned();
        let size = usize::from_str_radix(size.trim(), 16).map_err(|_| "invalid chunk size")?;
        let data = &rest[line + 2..];
        if size == 0 {
            return Ok(body);
        }
        if data.len() < size + 2 {
            return Err("truncated body".to_owned());
        }
        body.extend_from_slice(&data[..size]);
        rest = &data[size + 2..];
    }
}

#[test]
fn truncated_body_is_an_error() {
    let head = "HTTP/1.1 200 OK\r\nA: b\r\n";
    let parse = |rest: &str| Response::parse(format!("{head}{rest}").as_bytes());
    let whole = parse("Transfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n1\r\nd\r\n0\r\n\r\n").unwrap();
    assert_eq!((whole.status, whole.text()), (200, "abcd".to_owned()));
    assert!(parse("Transfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n").is_err());
    assert!(parse("Transfer-Encoding: chunked\r\n\r\n3\r\nab").is_err());
    assert!(parse("Content-Length: 3\r\n\r\nabc").is_ok());
    assert!(parse("Content-Length: 3\r\n\r\nab").is_err());
    assert!(parse("").is_err());
}
