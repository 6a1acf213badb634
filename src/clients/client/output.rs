//! Terminal output of the commands, as text or, with `--json`, as one JSON value per line.
//!
//! Results go to stdout. Notes, warnings and errors go to stderr, so that they do not mix with the
//! data. Write errors, such as a pipe that `head` has closed, are ignored.

use std::borrow::Cow;
use std::fmt::Display;
use std::io::{self, IsTerminal, Write as _};
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::{Value, json};

use crate::escape::escape;

/// The format belongs to the process, like the streams that it describes.
static IS_JSON: AtomicBool = AtomicBool::new(false);

/// Selects the format of all later output.
pub fn set_json(is_json: bool) {
    IS_JSON.store(is_json, Ordering::Relaxed);
}

/// Whether the output is JSON.
pub fn is_json() -> bool {
    IS_JSON.load(Ordering::Relaxed)
}

/// Returns the form of a message that matches the selected format.
pub fn select(text: impl Display, json: &Value) -> String {
    if is_json() {
        json.to_string()
    } else {
        text.to_string()
    }
}

/// Escapes the control characters of `text` if `stream` is a terminal. Messages quote names and
/// values from the database.
pub fn printable<'a>(text: &'a str, stream: &impl IsTerminal) -> Cow<'a, str> {
    if stream.is_terminal() {
        escape(text)
    } else {
        text.into()
    }
}

/// Prints a result in the selected format.
pub fn report(text: impl Display, json: &Value) {
    let _ = writeln!(
        io::stdout().lock(),
        "{}",
        printable(&select(text, json), &io::stdout())
    );
}

/// Prints a line of a result, unless the output is JSON.
pub(crate) fn print_line(text: impl Display) {
    if !is_json() {
        report(text, &Value::Null);
    }
}

/// Prints a whole result, if the output is JSON.
pub fn print_json(json: &Value) {
    if is_json() {
        report("", json);
    }
}

/// Prints a message on stderr in the selected format.
pub fn diagnose(text: impl Display, json: &Value) {
    let _ = writeln!(
        io::stderr().lock(),
        "{}",
        printable(&select(text, json), &io::stderr())
    );
}

/// Prints a note on stderr.
pub(crate) fn note(text: impl Display) {
    diagnose(&text, &json!({ "note": text.to_string() }));
}

/// Prints a warning on stderr.
pub fn warn(text: impl Display) {
    let json = json!({ "warning": text.to_string() });
    diagnose(format_args!("warning: {text}"), &json);
}
