//! The interactive shell: the read-eval-print loop, with line editing and history.

use std::env;
use std::path::PathBuf;

use rustyline::error::ReadlineError;
use rustyline::history::FileHistory;
use rustyline::{CompletionType, Config, Editor};
use signal_hook::consts::SIGINT;

use super::completion::Completion;
use super::script::Script;
use super::session::Session;
use super::transaction::State;
use super::{input, schema};
use crate::error::{ClientError, ShellError};

const HELP: &str = "\
This is Wallaby's SQL shell. End each SQL statement with a semicolon.
  .tables   lists the tables
  .schema   shows their definitions
  .help     lists all commands
  .quit     exits
Outside the shell, `wallaby help WORDS` searches the manual.";

/// Reads and runs input until the user exits.
///
/// # Errors
/// The terminal cannot be read, or the Ctrl-C handler cannot be installed.
pub(super) fn run(session: &mut Session) -> Result<(), ClientError> {
    let failed = |error| ClientError::Shell(ShellError::Terminal(error));
    // While a line is being edited the terminal is in raw mode, and Ctrl-C arrives as a character.
    let handled = signal_hook::flag::register(SIGINT, session.cluster.cancel_flag().clone());
    handled.map_err(ShellError::SignalHandler)?;
    let config = Config::builder()
        .completion_type(CompletionType::List)
        .history_ignore_space(true)
        .build();
    let mut editor = Editor::<Completion, FileHistory>::with_config(config).map_err(failed)?;
    editor.set_helper(Some(Completion::default()));
    let history = history();
    if let Some(file) = &history {
        // The file does not exist on first use.
        let _ = editor.load_history(file);
    }
    let mut script = Script::default();
    let mut typed = String::new();
    let mut is_exit_pending = false;
    let mut is_skipping = false;
    while !session.should_exit {
        if !is_skipping
            && std::mem::take(&mut session.is_schema_stale)
            && let Some(completion) = editor.helper_mut()
        {
            completion.names = schema::names(session);
        }
        match editor.readline(prompt(session, &script)) {
            Ok(line) => {
                is_exit_pending = false;
                let word = line.trim().split([' ', ';']).next().unwrap_or_default();
                if word.eq_ignore_ascii_case("help") {
                    if !script.has_partial_statement() {
                        session.hint(HELP);
                        continue;
                    }
                    // Inside a statement, the word may be a name or a part of a string.
                    session.hint("For help, discard the statement with Ctrl-C and enter .help");
                }
                typed.push_str(if typed.is_empty() { "" } else { "\n" });
                typed.push_str(&line);
                is_skipping = run_or_skip(session, &mut script, &line, is_skipping);
                if script.has_partial_statement() {
                    continue;
                }
                // History is optional, so errors are ignored.
                let is_new = editor
                    .add_history_entry(std::mem::take(&mut typed))
                    .unwrap_or(false);
                if let (true, Some(file)) = (is_new, &history) {
                    let _ = editor.append_history(file);
                }
            }
            Err(ReadlineError::Interrupted)
                if script.has_partial_statement() || !is_exit_pending =>
            {
                script.clear();
                typed.clear();
                is_exit_pending = true;
                is_skipping = false;
                session.hint("To exit, press Ctrl-C again or Ctrl-D, or enter .quit");
            }
            Err(ReadlineError::Interrupted | ReadlineError::Eof) => break,
            Err(error) => return Err(failed(error)),
        }
    }
    Ok(())
}

/// Adds the entered `text` to `script`, and runs its complete items unless the shell `is_skipping`.
/// Returns whether the next text is skipped: an error stops all input that was sent before it.
fn run_or_skip(session: &mut Session, script: &mut Script, text: &str, is_skipping: bool) -> bool {
    let mut items = Vec::new();
    // A paste has several lines.
    for line in text.split('\n') {
        script.push(line);
        items.extend(std::iter::from_fn(|| script.next()));
    }
    if is_skipping {
        // The rest of a partial statement must not run as one of its own.
        return script.has_partial_statement() || session.has_typeahead();
    }
    session.reset_abort();
    input::run_all(session, &items);
    let skips = session.is_aborted && session.has_typeahead();
    if session.is_aborted && !skips {
        script.clear();
    }
    if skips {
        session.hint("The lines that were entered before this error are skipped.");
    }
    skips
}

fn prompt(session: &Session, script: &Script) -> &'static str {
    match (script.has_partial_statement(), session.state()) {
        (true, _) => "    ...> ",
        (false, State::Open) => "wallaby*> ",
        (false, State::Aborted) => "wallaby!> ",
        (false, State::Autocommit) => "wallaby> ",
    }
}

/// The path of the history file.
fn history() -> Option<PathBuf> {
    let named = env::var_os("WALLABY_HISTORY").map(PathBuf::from);
    named.or_else(|| Some(PathBuf::from(env::var_os("HOME")?).join(".wallaby_history")))
}
