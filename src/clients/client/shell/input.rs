//! Runs statements and dot commands from files, pipes and arguments.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, ErrorKind, Read};
use std::path::Path;

use wallaby_text::TextReader;

use super::commands;
use super::script::{Item, Script};
use super::session::Session;
use crate::error::{ClientError, ShellError};

/// Runs the script in a file, for `.read`.
///
/// # Errors
/// The file cannot be read, or `.read` is nested too deeply. Errors in the script are printed and
/// counted, not returned.
pub(super) fn file(session: &mut Session, path: &Path) -> Result<(), ClientError> {
    if session.depth == DEPTH_MAX {
        let file = path.to_owned();
        let limit = DEPTH_MAX;
        return Err(ShellError::ReadDepth { file, limit }.into());
    }
    let file = File::open(path).map_err(ClientError::file(path))?;
    session.depth += 1;
    let read = lines(session, file);
    session.depth -= 1;
    read.map_err(ClientError::file(path))
}

/// Whether `first_line` is a whole script with CR line ends. A CR may also be part of a string, so
/// the script must end with one, or have a comment or a dot command that would hide later lines.
fn has_only_cr_line_ends(first_line: &str) -> bool {
    let is_swallowed = |line: &str| line.contains("--") || line.trim_start().starts_with('.');
    match first_line.strip_suffix('\r') {
        Some(text) => text.contains('\r'),
        None => {
            let is_whole = !first_line.ends_with('\n');
            is_whole && first_line.contains('\r') && first_line.split('\r').any(is_swallowed)
        }
    }
}

/// Runs the script in `input`, including a final statement without a semicolon.
///
/// # Errors
/// The input cannot be read.
pub(super) fn lines(session: &mut Session, input: impl Read) -> io::Result<()> {
    let mut input = BufReader::with_capacity(BUFFER_BYTES, TextReader::new(input));
    let mut script = Script::default();
    let mut items = Vec::new();
    let mut line = String::new();
    for number in 1.. {
        line.clear();
        let read = input.read_line(&mut line);
        // Such a file is one line, which its first comment or dot command would swallow.
        if number == 1 && has_only_cr_line_ends(&line) {
            return Err(io::Error::new(
                ErrorKind::InvalidData,
                ShellError::CrLineEnds,
            ));
        }
        if matches!(read, Ok(1..)) {
            // A CR stays, because it may be part of a string. Elsewhere it is whitespace.
            script.push(line.strip_suffix('\n').unwrap_or(&line));
            items.extend(std::iter::from_fn(|| script.next()));
        }
        // Collect the lines that have arrived, but never wait for more: the program that writes
        // them may be waiting for a result.
        if read.is_err() || !input.buffer().contains(&b'\n') {
            run_all(session, &std::mem::take(&mut items));
            if session.should_exit || session.is_aborted {
                return Ok(());
            }
        }
        match read {
            Ok(0) => break,
            Ok(_) => {}
            Err(error) if error.kind() == ErrorKind::InvalidData => {
                let error = ShellError::NotUtf8(number);
                return Err(io::Error::new(ErrorKind::InvalidData, error));
            }
            Err(error) => return Err(error),
        }
    }
    run_all(session, script.rest().as_slice());
    Ok(())
}

/// Runs items until the session stops. The statements of a transaction share requests, because a
/// dump would otherwise hold the write lock for one round trip per row.
pub(super) fn run_all(session: &mut Session, mut items: &[Item]) {
    while let [first, ..] = items
        && !session.should_exit
        && !session.is_aborted
    {
        let batch = items.iter().take(BATCH_MAX).map_while(|item| match item {
            Item::Statement(text, line) if session.can_batch(text) => Some((text.as_str(), *line)),
            _ => None,
        });
        let batch: Vec<_> = batch.collect();
        let finished = if batch.is_empty() {
            run(session, first, items.len() == 1);
            1
        } else {
            session.run_batch(&batch)
        };
        items = &items[finished..];
    }
}

fn run(session: &mut Session, item: &Item, is_last: bool) {
    let (result, line) = match item {
        Item::Command(line) => (commands::run(session, line), None),
        Item::Statement(text, line) => (session.run(text), Some(*line)),
    };
    session.finish_item(result, line, is_last);
}

/// The maximum nesting of `.read`, as in `sqlite3`.
const DEPTH_MAX: usize = 25;
/// The amount of input that is read at once, which also limits the size of a batch.
const BUFFER_BYTES: usize = 256 << 10;
/// The maximum number of statements in one request.
const BATCH_MAX: usize = 1000;
