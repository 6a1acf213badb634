//! Runs statements and dot commands from files, pipes and arguments.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::Path;

use super::commands;
use super::script::{Item, Script};
use super::session::Session;
use crate::{ClientError, ShellError};

/// Runs the script in a file, for `.read`.
///
/// # Errors
/// The file cannot be read, or `.read` is nested too deeply. Errors in the script are printed and
/// counted, not returned.
pub(super) fn file(session: &mut Session, path: &Path) -> Result<(), ClientError> {
    if session.depth == DEPTH_MAX {
        let (file, limit) = (path.to_owned(), DEPTH_MAX);
        return Err(ShellError::ReadDepth { file, limit }.into());
    }
    let file = File::open(path).map_err(ClientError::file(path))?;
    session.depth += 1;
    let read = lines(session, BufReader::new(file));
    session.depth -= 1;
    read.map_err(ClientError::file(path))
}

/// Runs the script in `input`, including a final statement without a semicolon.
///
/// # Errors
/// The input cannot be read.
pub(super) fn lines(session: &mut Session, input: impl BufRead) -> std::io::Result<()> {
    let mut script = Script::default();
    for line in input.lines() {
        script.push(&line?);
        run_pending(session, &mut script);
        if session.should_exit || session.is_aborted {
            return Ok(());
        }
    }
    if let Some(item) = script.rest() {
        run(session, &item);
    }
    Ok(())
}

/// Runs the complete statements and commands that `script` has buffered.
pub(super) fn run_pending(session: &mut Session, script: &mut Script) {
    while let Some(item) = script.next() {
        run(session, &item);
        if session.should_exit || session.is_aborted {
            script.clear();
        }
    }
}

fn run(session: &mut Session, item: &Item) {
    let (result, line) = match item {
        Item::Command(line) => (commands::run(session, line), None),
        Item::Statement(text, line) => (session.run(text), Some(*line)),
    };
    session.finish_item(result, line);
}

/// The maximum nesting of `.read`, as in `sqlite3`.
const DEPTH_MAX: usize = 25;
