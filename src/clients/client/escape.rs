//! Makes control characters visible. Database content is untrusted, and could otherwise move the
//! cursor, reorder text or send commands to the terminal.

use std::borrow::Cow;
use std::io::{self, Write};

/// Replaces control characters, except for newlines and tabs, with escapes such as `\u{1b}`.
pub(crate) fn escape(text: &str) -> Cow<'_, str> {
    if !text.contains(is_unsafe) {
        return text.into();
    }
    let mut escaped = String::new();
    for c in text.chars() {
        if is_unsafe(c) {
            escaped.extend(c.escape_default());
        } else {
            escaped.push(c);
        }
    }
    escaped.into()
}

/// Like [`escape`], for a value that must not start a line of its own.
pub(crate) fn escape_line(text: &str) -> String {
    escape(text).replace('\n', "\\n")
}

fn is_unsafe(c: char) -> bool {
    let sets_direction = matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    sets_direction || (c.is_control() && c != '\n' && c != '\t')
}

/// Escapes a stream on its way to stdout.
#[derive(Default)]
pub(crate) struct EscapedStdout {
    /// The start of a character whose other bytes are in the next write.
    partial: Vec<u8>,
}

impl Write for EscapedStdout {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut whole = [&self.partial, bytes].concat();
        let last = whole.utf8_chunks().last();
        self.partial = whole.split_off(whole.len() - last.map_or(0, |chunk| chunk.invalid().len()));
        io::stdout().write_all(escape(&String::from_utf8_lossy(&whole)).as_bytes())?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stdout().flush()
    }
}
