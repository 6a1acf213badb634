//! Reads the files in `wal-tests/hostile` and expands their lines into raw HTTP requests.

use serde_json::json;
use wal_tests::raw_socket;

/// The expected response; see `wal-tests/hostile/README.md`.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Class {
    Closed,
    Harmless,
    Limited,
    Rejected,
    Status(u16),
}

/// How a request is terminated.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Termination {
    /// The request must finish on its own.
    Normal,
    /// The client disconnects.
    Disconnect,
    /// `db_timeout` expires.
    StatementTimeout,
    /// `timeout` expires.
    RequestTimeout,
}

/// One hostile request.
#[derive(Clone, Debug)]
pub(crate) struct Input {
    /// The file, line and endpoint, for failure messages.
    pub(crate) name: String,
    pub(crate) bytes: Vec<u8>,
    pub(crate) class: Class,
    pub(crate) termination: Termination,
}

/// The values of the placeholders for one node.
pub(crate) struct Placeholders {
    pub(crate) address: String,
    pub(crate) out: String,
    pub(crate) data: String,
}

/// The endpoint, and for queries the consistency level, that receives a statement.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Endpoint {
    Execute,
    Request,
    Query(&'static str),
    Get,
}

const WRITING: [Endpoint; 2] = [Endpoint::Execute, Endpoint::Request];
const READING: [Endpoint; 5] = [
    Endpoint::Query("none"),
    Endpoint::Query("weak"),
    Endpoint::Query("linearizable"),
    Endpoint::Query("strong"),
    Endpoint::Get,
];

const PATHS: &str = include_str!("../../../hostile/paths.txt");
const SQL: &str = include_str!("../../../hostile/sql.txt");
const ENDLESS: &str = include_str!("../../../hostile/endless.txt");
const BODIES: &str = include_str!("../../../hostile/bodies.txt");
const HTTP: &str = include_str!("../../../hostile/http.txt");
const HOSTS: &str = include_str!("../../../hostile/hosts.txt");

/// Returns every input in file order.
pub(crate) fn all(placeholders: &Placeholders) -> Vec<Input> {
    let mut inputs = paths(placeholders);
    inputs.extend(sql(placeholders));
    inputs.extend(endless(placeholders));
    inputs.extend(bodies(placeholders));
    inputs.extend(http(placeholders));
    inputs.extend(hosts(placeholders));
    inputs
}

/// Combines every verb with every path, alternating between write and read endpoints.
fn paths(placeholders: &Placeholders) -> Vec<Input> {
    let of = |prefix: &str| -> Vec<String> {
        let lines = lines(PATHS).filter_map(|(_, line)| line.strip_prefix(prefix));
        lines.map(|line| expand(line, placeholders)).collect()
    };
    let (verbs, paths) = (of("verb: "), of("path: "));
    assert!(verbs.len() > 20 && paths.len() > 20);
    let mut inputs = Vec::new();
    for (number, verb) in verbs.iter().enumerate() {
        for (turn, path) in paths.iter().enumerate() {
            let sql = verb.replace("{p}", path);
            let turn = number + turn;
            let endpoint = if turn.is_multiple_of(2) {
                WRITING[turn / 2 % WRITING.len()]
            } else {
                READING[turn / 2 % READING.len()]
            };
            let name = format!("paths.txt {endpoint:?} {sql}");
            inputs.push(statement(
                &name,
                endpoint,
                &sql,
                "",
                Class::Rejected,
                placeholders,
            ));
        }
    }
    inputs
}

fn sql(placeholders: &Placeholders) -> Vec<Input> {
    let mut inputs = Vec::new();
    for (number, line) in lines(SQL) {
        let [class, targets, sql] = fields(line, number);
        let sql = expand(sql, placeholders);
        for endpoint in endpoints(targets, number) {
            let name = format!("sql.txt:{number} {endpoint:?}");
            inputs.push(statement(
                &name,
                endpoint,
                &sql,
                "",
                class_of(class),
                placeholders,
            ));
        }
    }
    inputs
}

fn endless(placeholders: &Placeholders) -> Vec<Input> {
    let mut inputs = Vec::new();
    for (number, line) in lines(ENDLESS) {
        let [targets, sql] = fields(line, number);
        for endpoint in endpoints(targets, number) {
            let writes = endpoint == Endpoint::Execute
                || (endpoint == Endpoint::Request && targets == "write");
            for (termination, parameter) in [
                (Termination::RequestTimeout, "&timeout=250ms"),
                (Termination::StatementTimeout, "&db_timeout=150ms"),
                (Termination::Disconnect, ""),
            ] {
                let class = match termination {
                    Termination::RequestTimeout if writes => Class::Status(503),
                    Termination::RequestTimeout => Class::Status(504),
                    _ => Class::Limited,
                };
                let name = format!("endless.txt:{number} {endpoint:?} {termination:?}");
                let input = statement(&name, endpoint, sql, parameter, class, placeholders);
                inputs.push(Input {
                    termination,
                    ..input
                });
            }
        }
    }
    inputs
}

fn bodies(placeholders: &Placeholders) -> Vec<Input> {
    let mut inputs = Vec::new();
    for (number, line) in lines(BODIES) {
        let [class, content_type, body] = fields(line, number);
        let body = unescape_controls(&expand(body, placeholders));
        for path in ["/db/execute", "/db/query?level=none", "/db/request"] {
            let mut bytes = format!(
                "POST {path} HTTP/1.1\r\nHost: {}\r\nConnection: close\r\n\
                 Content-Type: {content_type}\r\nContent-Length: {}\r\n\r\n",
                placeholders.address,
                body.len()
            )
            .into_bytes();
            bytes.extend_from_slice(&body);
            inputs.push(Input {
                name: format!("bodies.txt:{number} {path}"),
                bytes,
                class: class_of(class),
                termination: Termination::Normal,
            });
        }
    }
    inputs
}

fn http(placeholders: &Placeholders) -> Vec<Input> {
    let input = |(number, line)| {
        let [class, text] = fields(line, number);
        Input {
            name: format!("http.txt:{number}"),
            bytes: unescape(&expand(text, placeholders)),
            class: class_of(class),
            termination: Termination::Normal,
        }
    };
    lines(HTTP).map(input).collect()
}

fn hosts(placeholders: &Placeholders) -> Vec<Input> {
    let mut inputs = Vec::new();
    for (number, line) in lines(HOSTS) {
        let [class, headers] = fields(line, number);
        let headers = expand(headers, placeholders);
        for request in [
            "GET /db/query?q=SELECT%201 HTTP/1.1\r\n",
            "POST /db/execute HTTP/1.1\r\nContent-Type: text/plain\r\nContent-Length: 8\r\n",
        ] {
            let body = if request.starts_with("POST") {
                "SELECT 1"
            } else {
                ""
            };
            let text = format!("{request}{headers}\r\nConnection: close\r\n\r\n{body}");
            inputs.push(Input {
                name: format!("hosts.txt:{number} {request}"),
                bytes: unescape(&text),
                class: class_of(class),
                termination: Termination::Normal,
            });
        }
    }
    inputs
}

/// Returns the endpoints for `targets`. To save time, each line uses only two read endpoints,
/// chosen by its line number.
fn endpoints(targets: &str, number: usize) -> Vec<Endpoint> {
    let reading = [0, 2].map(|turn| READING[(number + turn) % READING.len()]);
    match targets {
        "all" => [&WRITING[..], &reading].concat(),
        "write" => WRITING.to_vec(),
        "read" => reading.to_vec(),
        "execute" => vec![Endpoint::Execute],
        "request" => vec![Endpoint::Request],
        "query" => vec![Endpoint::Query("weak")],
        other => panic!("unknown target {other}"),
    }
}

fn statement(
    name: &str,
    endpoint: Endpoint,
    sql: &str,
    parameters: &str,
    class: Class,
    placeholders: &Placeholders,
) -> Input {
    let path = match endpoint {
        Endpoint::Execute => "/db/execute?".to_owned(),
        Endpoint::Request => "/db/request?".to_owned(),
        Endpoint::Query(level) => format!("/db/query?level={level}"),
        Endpoint::Get => format!("/db/query?level=none&q={}", escape(sql)),
    };
    let path = format!("{path}{parameters}");
    // URLs have their own length limit, which http.txt tests.
    let bytes = if endpoint == Endpoint::Get && path.len() < 60_000 {
        format!(
            "GET {path} HTTP/1.1\r\nHost: {}\r\nConnection: close\r\n\r\n",
            placeholders.address
        )
        .into_bytes()
    } else {
        let path = path.split("&q=").next().unwrap_or_default();
        let body = json!([sql]).to_string();
        raw_socket::post_bytes(&placeholders.address, &format!("{path}{parameters}"), &body)
    };
    Input {
        name: name.to_owned(),
        bytes,
        class,
        termination: Termination::Normal,
    }
}

pub(crate) fn class_of(text: &str) -> Class {
    match text {
        "closed" => Class::Closed,
        "harmless" => Class::Harmless,
        "limited" => Class::Limited,
        "refused" => Class::Rejected,
        number => Class::Status(
            number
                .parse()
                .unwrap_or_else(|_| panic!("unknown class {text}")),
        ),
    }
}

/// Returns the numbered lines, without comments and empty lines.
pub(crate) fn lines(text: &'static str) -> impl Iterator<Item = (usize, &'static str)> {
    let lines = text
        .lines()
        .enumerate()
        .map(|(index, line)| (index + 1, line));
    lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#'))
}

pub(crate) fn fields<const N: usize>(line: &'static str, number: usize) -> [&'static str; N] {
    let fields: Vec<&str> = line.splitn(N, '|').map(str::trim).collect();
    fields
        .try_into()
        .unwrap_or_else(|fields| panic!("line {number} does not have {N} fields: {fields:?}"))
}

/// Expands placeholders and `<<N*text>>` repetitions.
fn expand(text: &str, placeholders: &Placeholders) -> String {
    let text = text
        .replace("{host}", &placeholders.address)
        .replace("{out}", &placeholders.out)
        .replace("{data}", &placeholders.data);
    let mut out = String::new();
    let mut rest = text.as_str();
    while let Some((before, after)) = rest.split_once("<<") {
        out.push_str(before);
        let (count, after) = after.split_once('*').expect("<<N*text>>");
        let (repeated, after) = after.split_once(">>").expect("<<N*text>>");
        out.push_str(&repeated.repeat(count.parse().expect("<<N*text>>")));
        rest = after;
    }
    out + rest
}

/// Decodes `\r`, `\n`, `\t` and `\xNN`.
fn unescape(text: &str) -> Vec<u8> {
    let text = text
        .replace("\\r", "\r")
        .replace("\\n", "\n")
        .replace("\\t", "\t");
    unescape_controls(&text)
}

/// Decodes only `\xNN`, because JSON has the other escapes itself.
fn unescape_controls(text: &str) -> Vec<u8> {
    let mut out = Vec::with_capacity(text.len());
    let mut rest = text;
    while let Some((before, after)) = rest.split_once("\\x") {
        out.extend_from_slice(before.as_bytes());
        let (digits, after) = after.split_at(2);
        out.push(u8::from_str_radix(digits, 16).expect("\\xNN"));
        rest = after;
    }
    out.extend_from_slice(rest.as_bytes());
    out
}

/// Percent-encodes every byte that is not alphanumeric.
fn escape(text: &str) -> String {
    let one = |byte: &u8| match byte {
        b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' => char::from(*byte).to_string(),
        _ => format!("%{byte:02x}"),
    };
    text.as_bytes().iter().map(one).collect()
}
