//! Quoting for the commands in remedies and hints, which operators paste into a POSIX shell.

use std::path::Path;

/// Quotes a name as one argument, if it needs that.
#[must_use]
pub fn quote(word: &str) -> String {
    let quoted = shlex::Quoter::new().allow_nul(true).quote(word);
    quoted.expect("only a NUL can fail").into_owned()
}

/// Like [`quote`], for a path.
#[must_use]
pub fn quote_path(path: &Path) -> String {
    quote(&path.to_string_lossy())
}

/// Quotes names as one comma-separated argument.
#[must_use]
pub fn quote_list(words: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    let quoted = words.into_iter().map(|word| quote(word.as_ref()));
    Vec::from_iter(quoted).join(",")
}

/// Splits a remedy at the backticks around its commands. A backtick in a quoted name is part of its
/// command, so the commands are at the odd positions.
#[must_use]
pub fn split(remedy: &str) -> Vec<String> {
    let mut parts: Vec<String> = Vec::new();
    for part in remedy.split('`') {
        let is_command = parts.len().is_multiple_of(2);
        match parts.last_mut() {
            Some(last) if is_command && shlex::split(last).is_none() => last.extend(["`", part]),
            _ => parts.push(part.to_owned()),
        }
    }
    parts
}
