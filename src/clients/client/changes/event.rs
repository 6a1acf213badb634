//! Formats an event of the change feed as one line for a terminal.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;
use wallaby_archive::timestamp;
use wallaby_wal::CommitTime;

use crate::status::text;

/// The commit time, the position and the change. `None` for a line that reports only a position.
pub(super) fn describe(event: &Value) -> Option<String> {
    let source = &event["source"];
    let change = match event["op"].as_str()? {
        "heartbeat" | "end" => return None,
        "c" => row("INSERT", event),
        "u" => row("UPDATE", event),
        "d" => row("DELETE", event),
        "ddl" => event["ddl"].as_str().unwrap_or_default().to_owned(),
        "reset" => {
            let tables: Vec<_> = elements(&event["tables"]).map(text).collect();
            let tables = match tables.join(", ") {
                tables if tables.is_empty() => "all tables".to_owned(),
                tables => tables,
            };
            format!("RESET {tables} ({})", text(&event["reason"]))
        }
        // An event of a newer version.
        _ => event.to_string(),
    };
    let time_ms = source["ts_ms"].as_u64().unwrap_or_default();
    let time = timestamp::text(CommitTime(time_ms.saturating_mul(1000)));
    let position = text(&source["position"]);
    Some(escape(&format!("{time} {position} {change}")))
}

/// All columns of an inserted or deleted row; the key and the changed columns of an updated one.
fn row(verb: &str, event: &Value) -> String {
    let source = &event["source"];
    let before = &event["before"];
    let after = &event["after"];
    let mut words = vec![verb.to_owned(), text(&source["table"])];
    let is_update = before.is_object() && after.is_object();
    let mut add = |name: &str, old: &Value, new: &Value, is_key: bool| {
        if is_update && old != new {
            words.push(format!("{name}={}->{}", literal(old), literal(new)));
        } else if is_key || !is_update {
            let value = if after.is_object() { new } else { old };
            words.push(format!("{name}={}", literal(value)));
        }
    };
    if elements(&source["key"]).next().is_none() {
        add("rowid", &source["old_rowid"], &source["new_rowid"], true);
    }
    let columns = after.as_object().or(before.as_object());
    for name in columns.into_iter().flat_map(serde_json::Map::keys) {
        let is_key = elements(&source["key"]).any(|key| key == name);
        add(name, &before[name], &after[name], is_key);
    }
    words.join(" ")
}

fn elements(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

/// Formats a value like an SQL literal. Three dots after the quotes mark a shortened value.
fn literal(value: &Value) -> String {
    let quote = |text: &str| {
        let start: String = text.chars().take(VALUE_CHARS_MAX).collect();
        let rest = if start.len() < text.len() { "..." } else { "" };
        format!("'{}'{rest}", start.replace('\'', "''"))
    };
    let blob = |encoded: &Value| {
        let bytes = STANDARD.decode(text(encoded)).unwrap_or_default();
        let shown = bytes.iter().take(VALUE_CHARS_MAX);
        let digits: String = shown.map(|byte| format!("{byte:02x}")).collect();
        format!("X{}", quote(&digits))
    };
    match value {
        Value::Null => "NULL".to_owned(),
        Value::String(text) => quote(text),
        _ if value["base64"].is_string() => blob(&value["base64"]),
        _ if value["text_base64"].is_string() => {
            format!("CAST({} AS TEXT)", blob(&value["text_base64"]))
        }
        number => number.to_string(),
    }
}

/// Escapes the characters with which stored data could control the terminal, break the line, or
/// reverse the direction of the text.
fn escape(line: &str) -> String {
    let mut escaped = String::with_capacity(line.len());
    for character in line.chars() {
        let is_layout = matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
        if character.is_control() || is_layout {
            escaped.extend(character.escape_default());
        } else {
            escaped.push(character);
        }
    }
    escaped
}

/// The number of characters or hexadecimal digits that are shown of a value.
const VALUE_CHARS_MAX: usize = 80;
