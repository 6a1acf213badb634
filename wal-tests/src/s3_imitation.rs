//! An imitation of S3 on loopback, with a mode for each documented quirk of a real store.
//!
//! It has one bucket, `bucket`, in the path or in the host name. It checks no signature; the tests
//! with [SeaweedFS](crate::seaweed) do. It also serves as an HTTP proxy for itself, under any name.

use std::collections::BTreeMap;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use md5::{Digest as _, Md5};

/// A way in which a store differs from a plain bucket at Amazon.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Quirk {
    /// Cloudflare R2 responds with 501 to a part that has a SHA-256 checksum.
    R2,
    /// With Object Lock, an upload needs some checksum.
    ObjectLock,
    /// Without `s3:ListBucket`, a listing and a missing key get 403.
    NoListing,
    /// The credentials may not read.
    NoReading,
    /// The credentials may not delete.
    NoDeletion,
    /// Every other conditional write gets 409, and is not performed.
    Conflicts,
    /// A request that is signed for another region gets 400, which names this one.
    Region(&'static str),
    /// The bucket must be in the host name.
    VirtualHosts,
    /// Every part gets 501.
    NoParts,
}

/// A stored object.
#[derive(Clone, Debug, Default)]
pub struct Object {
    /// The content.
    pub bytes: Vec<u8>,
    /// The headers of the request that has created it, with names in lower case.
    pub headers: BTreeMap<String, String>,
    /// Whether it is in cold storage, where only its metadata can be read.
    pub is_cold: bool,
}

/// All that the store holds.
#[derive(Default)]
pub struct State {
    /// The active quirks.
    pub quirks: Vec<Quirk>,
    /// The objects by key.
    pub objects: BTreeMap<String, Object>,
    /// The first line of each request so far.
    pub requests: Vec<String>,
    /// The number of responses with status 409.
    pub conflicts: usize,
    has_just_conflicted: bool,
    uploads: Vec<(Object, BTreeMap<u32, Vec<u8>>)>,
}

/// A running store. It serves until the process ends.
pub struct Imitation {
    port: u16,
    state: Arc<Mutex<State>>,
}

struct Request {
    method: String,
    /// Empty for the bucket itself.
    key: String,
    is_virtual: bool,
    query: BTreeMap<String, String>,
    object: Object,
}

/// A status, lines of headers, and a body.
type Response = (u16, String, Vec<u8>);

impl Imitation {
    /// Starts an empty store.
    ///
    /// # Panics
    ///
    /// If no port is free.
    #[must_use]
    pub fn start(quirks: &[Quirk]) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("failed to listen");
        let port = listener.local_addr().expect("the socket is bound").port();
        let state = Arc::new(Mutex::new(State {
            quirks: quirks.to_vec(),
            ..State::default()
        }));
        let shared = Arc::clone(&state);
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let state = Arc::clone(&shared);
                thread::spawn(move || serve(&stream, &state));
            }
        });
        Self { port, state }
    }

    /// The URL of the store.
    #[must_use]
    pub fn endpoint(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }

    /// The store's port on loopback.
    #[must_use]
    pub const fn port(&self) -> u16 {
        self.port
    }

    /// Gives access to the objects and the quirks. Requests wait meanwhile.
    ///
    /// # Panics
    ///
    /// If the server has panicked.
    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("the server has panicked")
    }
}

fn serve(mut stream: &TcpStream, state: &Mutex<State>) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let mut reader = BufReader::new(stream);
    while let Some((line, request)) = read_request(&mut reader)? {
        let mut state = state.lock().expect("a test has panicked");
        state.requests.push(line);
        let is_head = request.method == "HEAD";
        let (status, headers, body) = state.respond(request);
        drop(state);
        let length = body.len();
        let head = format!("HTTP/1.1 {status} S3\r\n{headers}content-length: {length}\r\n\r\n");
        stream.write_all(&[head.as_bytes(), if is_head { &[] } else { &body }].concat())?;
    }
    Ok(())
}

fn read_request(reader: &mut BufReader<&TcpStream>) -> io::Result<Option<(String, Request)>> {
    let lines = reader.lines().map_while(Result::ok);
    let mut lines = Vec::from_iter(lines.take_while(|line| !line.is_empty())).into_iter();
    let Some(line) = lines.next() else {
        return Ok(None);
    };
    let header = |line: String| {
        let (name, value) = line.split_once(": ")?;
        Some((name.to_lowercase(), value.to_owned()))
    };
    let headers = BTreeMap::from_iter(lines.filter_map(header));
    let length = headers.get("content-length").and_then(|it| it.parse().ok());
    let mut bytes = vec![0; length.unwrap_or(0)];
    reader.read_exact(&mut bytes)?;
    let words = Vec::from_iter(line.split(' '));
    // A request to a proxy has the whole URL.
    let base = if words[1].starts_with('/') {
        "http://store"
    } else {
        ""
    };
    let url = url::Url::parse(&format!("{base}{}", words[1])).map_err(io::Error::other)?;
    let is_virtual = headers["host"].starts_with("bucket.");
    let segments = url.path_segments().into_iter().flatten();
    let segments = segments.skip(usize::from(!is_virtual));
    let request = Request {
        method: words[0].to_owned(),
        key: Vec::from_iter(segments).join("/"),
        is_virtual,
        query: url.query_pairs().into_owned().collect(),
        object: Object {
            bytes,
            headers,
            is_cold: false,
        },
    };
    Ok(Some((line, request)))
}

fn error(status: u16, code: &str) -> Response {
    let body = format!("<Error><Code>{code}</Code></Error>");
    (status, String::new(), body.into())
}

fn success(body: impl Into<Vec<u8>>) -> Response {
    (200, "etag: \"1\"\r\n".to_owned(), body.into())
}

impl State {
    fn respond(&mut self, request: Request) -> Response {
        if let Some(rejection) = self.reject(&request) {
            return rejection;
        }
        let upload = request.query.get("uploadId");
        let upload: Option<usize> = upload.and_then(|id| id.parse().ok());
        match (&*request.method, upload) {
            ("GET", _) if request.key.is_empty() => self.list(&request.query),
            ("GET" | "HEAD", _) => self.read(&request),
            ("POST", None) if request.key.is_empty() => self.delete_all(&request.object.bytes),
            ("POST", None) => {
                self.uploads.push((request.object, BTreeMap::new()));
                let id = self.uploads.len() - 1;
                success(format!("<Result><UploadId>{id}</UploadId></Result>"))
            }
            ("PUT", Some(id)) => {
                let number = request.query["partNumber"].parse().expect("a number");
                self.uploads[id].1.insert(number, request.object.bytes);
                success("")
            }
            ("POST", Some(id)) => {
                let (mut object, parts) = std::mem::take(&mut self.uploads[id]);
                object.bytes = parts.into_values().flatten().collect();
                self.objects.insert(request.key, object);
                success("<Result><ETag>1</ETag></Result>")
            }
            ("PUT", None) => self.put(request),
            (_, Some(_)) => success(""),
            (_, None) if self.quirks.contains(&Quirk::NoDeletion) => error(403, "AccessDenied"),
            (_, None) => {
                self.objects.remove(&request.key);
                success("")
            }
        }
    }

    fn reject(&self, request: &Request) -> Option<Response> {
        let header = |name: &str| request.object.headers.get(name);
        let md5 = header("content-md5");
        let sha256 = header("x-amz-checksum-sha256");
        if md5.is_some_and(|it| *it != BASE64_STANDARD.encode(Md5::digest(&request.object.bytes))) {
            return Some(error(400, "BadDigest"));
        }
        let is_put = request.method == "PUT";
        let is_part = is_put && request.query.contains_key("partNumber");
        let is_read = matches!(&*request.method, "GET" | "HEAD");
        let is_missing = !self.objects.contains_key(&request.key);
        self.quirks.iter().find_map(|quirk| match quirk {
            Quirk::R2 if is_part && sha256.is_some() => Some(error(501, "NotImplemented")),
            Quirk::NoParts if is_part => Some(error(501, "NotImplemented")),
            Quirk::ObjectLock if is_put && md5.or(sha256).is_none() => {
                Some(error(400, "InvalidRequest"))
            }
            Quirk::NoListing if is_read && is_missing => Some(error(403, "AccessDenied")),
            Quirk::NoReading if is_read => Some(error(403, "AccessDenied")),
            Quirk::VirtualHosts if !request.is_virtual => Some(error(403, "AccessDenied")),
            Quirk::Region(region) if !header("authorization")?.contains(region) => {
                let (status, _, body) = error(400, "AuthorizationHeaderMalformed");
                Some((status, format!("x-amz-bucket-region: {region}\r\n"), body))
            }
            _ => None,
        })
    }

    fn put(&mut self, request: Request) -> Response {
        if request.object.headers.contains_key("if-none-match") {
            self.has_just_conflicted ^= self.quirks.contains(&Quirk::Conflicts);
            if self.has_just_conflicted {
                self.conflicts += 1;
                return error(409, "ConditionalRequestConflict");
            } else if self.objects.contains_key(&request.key) {
                return error(412, "PreconditionFailed");
            }
        }
        self.objects.insert(request.key, request.object);
        success("")
    }

    fn read(&self, request: &Request) -> Response {
        let Some(object) = self.objects.get(&request.key) else {
            return error(404, "NoSuchKey");
        };
        if object.is_cold && request.method == "GET" {
            return error(403, "InvalidObjectState");
        }
        let (mut status, mut headers, mut body) = success(object.bytes.clone());
        headers += &format!("last-modified: {}\r\n", stored_at(object, HTTP_DATE));
        for (name, value) in &object.headers {
            if name.starts_with("x-amz-meta-") {
                headers += &format!("{name}: {value}\r\n");
            }
        }
        if request
            .object
            .headers
            .get("range")
            .is_some_and(|it| it == "bytes=0-0")
        {
            headers += &format!("content-range: bytes 0-0/{}\r\n", body.len());
            body.truncate(1);
            status = 206;
        }
        (status, headers, body)
    }

    fn list(&self, query: &BTreeMap<String, String>) -> Response {
        let parameter = |name: &str| query.get(name).map_or("", String::as_str);
        let (prefix, after) = (parameter("prefix"), parameter("start-after"));
        let mut entries = Vec::new();
        for (key, object) in &self.objects {
            let Some(rest) = key.strip_prefix(prefix).filter(|_| key.as_str() > after) else {
                continue;
            };
            let folder = rest
                .split_once('/')
                .filter(|_| query.contains_key("delimiter"));
            entries.push(match folder {
                Some((name, _)) => {
                    format!("<CommonPrefixes><Prefix>{prefix}{name}/</Prefix></CommonPrefixes>")
                }
                None => format!(
                    "<Contents><Key>{key}</Key><Size>{}</Size><LastModified>{}</LastModified>\
                     </Contents>",
                    object.bytes.len(),
                    stored_at(object, "%FT%TZ")
                ),
            });
        }
        entries.sort();
        entries.dedup();
        success(format!("<Result>{}</Result>", entries.concat()))
    }

    fn delete_all(&mut self, body: &[u8]) -> Response {
        let body = String::from_utf8_lossy(body);
        let keys = body.split("<Key>").skip(1);
        let results = keys.filter_map(|it| it.split('<').next()).map(|key| {
            if self.quirks.contains(&Quirk::NoDeletion) {
                let code = "<Code>AccessDenied</Code><Message>Access Denied</Message>";
                return format!("<Error><Key>{key}</Key>{code}</Error>");
            }
            self.objects.remove(key);
            format!("<Deleted><Key>{key}</Key></Deleted>")
        });
        let results: String = results.collect();
        success(format!("<DeleteResult>{results}</DeleteResult>"))
    }
}

/// The time at which the request that created an object was signed, or else the start of 1970.
fn stored_at(object: &Object, format: &str) -> String {
    let signed = object.headers.get("x-amz-date");
    let time = signed.map(|it| chrono::NaiveDateTime::parse_from_str(it, "%Y%m%dT%H%M%SZ"));
    let time = time.and_then(Result::ok).unwrap_or_default();
    time.format(format).to_string()
}

const HTTP_DATE: &str = "%a, %d %b %Y %T GMT";
