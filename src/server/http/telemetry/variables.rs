//! `GET /debug/vars`: counters since process start, in the format of Go's `expvar`.
//!
//! Maps and names match rqlite's where rqlite has the same counter. The `wallaby` map holds the
//! stages of a write. Go's memory statistics have no counterpart. `?key=http` selects one entry.

use std::collections::BTreeMap;

use http::{Response, StatusCode};

use wallaby_runtime::status::counters::Count;

use crate::encoding::json;
use crate::server::body::Body;
use crate::server::parameters::Parameters;
use crate::server::respond;
use crate::server::state::Server;

pub(crate) async fn handle(server: &Server, parameters: &Parameters) -> Response<Body> {
    let mut entries = maps(&server.counts(&server.status().await));
    entries.insert("cmdline".to_owned(), command_line(std::env::args_os()));
    if let Some(key) = parameters.text("key") {
        entries.retain(|name, _| name == key);
    }
    respond::json(StatusCode::OK, render(&entries))
}

/// Groups the counters by map and renders each map.
fn maps(counts: &[Count]) -> BTreeMap<String, Vec<u8>> {
    let mut maps: BTreeMap<&str, BTreeMap<String, u64>> = BTreeMap::new();
    for count in counts {
        let map = maps.entry(count.map).or_default();
        map.insert(count.name.to_ascii_lowercase(), count.value);
    }
    let rendered = maps.into_iter();
    rendered
        .map(|(name, map)| (name.to_owned(), counters(&map)))
        .collect()
}

/// A map of counters as `expvar.Map` prints it.
fn counters(map: &BTreeMap<String, u64>) -> Vec<u8> {
    let mut out = vec![b'{'];
    for (position, (name, value)) in map.iter().enumerate() {
        if position > 0 {
            out.extend_from_slice(b", ");
        }
        json::string(&mut out, name);
        out.extend_from_slice(b": ");
        json::unsigned(&mut out, *value);
    }
    out.push(b'}');
    out
}

fn command_line(arguments: impl Iterator<Item = std::ffi::OsString>) -> Vec<u8> {
    let mut out = vec![b'['];
    let mut follows_webhook_flag = false;
    for (position, argument) in arguments.enumerate() {
        if position > 0 {
            out.push(b',');
        }
        let mut argument = argument.to_string_lossy().into_owned();
        let is_webhook = follows_webhook_flag || argument.contains("-cdc-config=");
        follows_webhook_flag = argument.ends_with("-cdc-config");
        if let Some(scheme_end) = argument.find("://") {
            argument = wallaby_archive::redact(&argument);
            // The path of a webhook's URL often contains a token.
            let host = scheme_end + "://".len();
            let path = argument
                .get(host..)
                .and_then(|rest| rest.find(['/', '?', '#']));
            if let Some(path) = path.filter(|_| is_webhook) {
                argument.truncate(host + path);
            }
        }
        json::string(&mut out, &argument);
    }
    out.push(b']');
    out
}

/// Renders all entries, one per line.
fn render(entries: &BTreeMap<String, Vec<u8>>) -> Vec<u8> {
    let mut out = b"{\n".to_vec();
    for (position, (name, value)) in entries.iter().enumerate() {
        if position > 0 {
            out.extend_from_slice(b",\n");
        }
        json::string(&mut out, name);
        out.extend_from_slice(b": ");
        out.extend_from_slice(value);
    }
    out.extend_from_slice(b"\n}\n");
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_matches_go_expvar() {
        let map = BTreeMap::from([("b".to_owned(), 2), ("a".to_owned(), 1)]);
        let words = ["wallaby", "a<b"].into_iter().map(Into::into);
        let entries = BTreeMap::from([
            ("http".to_owned(), counters(&map)),
            ("cmdline".to_owned(), command_line(words)),
        ]);
        let expected = "{\n\"cmdline\": [\"wallaby\",\"a\\u003cb\"],\n\
                        \"http\": {\"a\": 1, \"b\": 2}\n}\n";
        assert_eq!(String::from_utf8(render(&entries)).unwrap(), expected);
        assert_eq!(render(&BTreeMap::new()), b"{\n\n}\n");
    }
}
