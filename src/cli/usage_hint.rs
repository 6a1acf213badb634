//! Detects a mistyped command, or a database file given as the data directory.
//!
//! `serve` is the default command, so such an argument would otherwise be taken for a data
//! directory.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use wallaby_api::remedy::{quote, quote_path};
use wallaby_client::import::is_sqlite;
use wallaby_replica::has_other_files;

use crate::cli::arguments::{closest, has_name};

/// A likely mistake, with the command to run instead.
#[derive(Debug, Eq, PartialEq, thiserror::Error)]
pub(crate) enum UsageHint {
    #[error(
        "{path} is {}, not a data directory. Start a node with `wallaby serve data`, and load the \
         file into it with `wallaby import {quoted}`.",
        if *is_database { "a SQLite database" } else { "a file" },
        path = file.display(),
        quoted = quote_path(file)
    )]
    NotADirectory { file: PathBuf, is_database: bool },
    #[error("unknown command {word:?}; did you mean `wallaby {nearest}`?")]
    MisspeltCommand { word: String, nearest: String },
    #[error(
        "unknown command {0:?}; see `wallaby --help`. If you meant a new data directory, run \
         `wallaby serve {word}`",
        word = quote(.0)
    )]
    UnknownCommand(String),
    #[error(
        "unknown command {0:?}, and the directory of this name has other files than a node's; to \
         start a node in it anyway, run `wallaby serve {word}`",
        word = quote(.0)
    )]
    ForeignDirectory(String),
    #[error("flags follow the command; start with `wallaby {0}`")]
    FlagBeforeCommand(String),
    #[error("the console is a web page of every node, such as http://localhost:4001/console/")]
    Console,
}

/// Checks a command line that names no command first. Yields `None` for those of rqlited: flags of
/// `serve`, a path, or the name of a directory that is empty or a node's.
pub(crate) fn explain(arguments: &[OsString], program: &clap::Command) -> Option<UsageHint> {
    let text = arguments.first()?.to_str()?;
    if program.find_subcommand(text).is_some() {
        return None;
    }
    if text.starts_with('-') {
        return explain_flag(text, &arguments[1..], program);
    }
    let path = Path::new(text);
    if let Some(hint) = explain_file(path) {
        return Some(hint);
    }
    // A shell's completion adds the slash.
    let word = text.trim_end_matches('/');
    let is_foreign = !word.contains('/') && has_other_files(path).unwrap_or(false);
    if !is_foreign && (path.is_dir() || text.contains(['/', '.', '~'])) {
        return None;
    }
    let word = word.to_owned();
    Some(match nearest_command(&word, program) {
        Some(nearest) => UsageHint::MisspeltCommand { word, nearest },
        None if word == "console" => UsageHint::Console,
        None if is_foreign => UsageHint::ForeignDirectory(word),
        // `wallaby data -fk` gets rqlited's error about the order.
        None if arguments.len() > 1 && arguments[1].as_encoded_bytes().starts_with(b"-") => {
            return None;
        }
        None => UsageHint::UnknownCommand(word),
    })
}

/// Recognizes `wallaby --host a status`, whose flag belongs to the command and not to `serve`.
fn explain_flag(flag: &str, rest: &[OsString], program: &clap::Command) -> Option<UsageHint> {
    let name = flag.trim_start_matches('-').split('=').next()?;
    let has_flag =
        |command: &clap::Command| command.get_arguments().any(|known| has_name(known, name));
    let (index, command) = (rest.iter().enumerate())
        .find_map(|(index, word)| Some((index, program.find_subcommand(word)?)))?;
    // `serve` has `--config` too, but no command line of rqlited does.
    let follows_config = name == "config" && index == usize::from(!flag.contains('='));
    (has_flag(command) && (follows_config || !has_flag(program.find_subcommand("serve")?)))
        .then(|| UsageHint::FlagBeforeCommand(command.get_name().to_owned()))
}

fn nearest_command(word: &str, program: &clap::Command) -> Option<String> {
    let synonym = SYNONYMS.iter().find(|(other, _)| *other == word);
    let commands = program.get_subcommands().filter(|it| !it.is_hide_set());
    let names = commands.map(clap::Command::get_name);
    // The limit is stricter than for flags, because the word may be meant as a directory.
    let nearest = synonym.map(|(_, name)| *name);
    nearest.or_else(|| closest(word, names, 3)).map(Into::into)
}

/// What other programs call our commands.
const SYNONYMS: [(&str, &str); 7] = [
    ("db", "database"),
    ("dump", "backup"),
    ("load", "import"),
    ("nodes", "members"),
    ("run", "serve"),
    ("sql", "shell"),
    ("start", "serve"),
];

/// Returns a hint if the data directory `path` is a regular file.
pub(crate) fn explain_file(path: &Path) -> Option<UsageHint> {
    path.is_file().then(|| UsageHint::NotADirectory {
        file: path.to_owned(),
        is_database: is_sqlite(path).unwrap_or(false),
    })
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::cli::flags::CommandLine;

    fn explained(words: &[&str]) -> Option<String> {
        let words: Vec<_> = words.iter().map(OsString::from).collect();
        explain(&words, &CommandLine::command()).map(|hint| hint.to_string())
    }

    #[test]
    fn hints_unless_rqlited_would_accept_the_line() {
        let mistakes: [(&[&str], &str); 7] = [
            (&["console"], "/console/"),
            (&["--config", "a", "status"], "start with `wallaby status`"),
            (&["data"], "`wallaby serve data`"),
            (&["stauts"], "did you mean `wallaby status`?"),
            (&["databases", "list"], "did you mean `wallaby database`?"),
            (&["sql", "--host", "a"], "did you mean `wallaby shell`?"),
            (&["--host", "a", "status"], "start with `wallaby status`"),
        ];
        for (words, expected) in mistakes {
            let hint = explained(words).unwrap();
            assert!(hint.contains(expected), "{hint}");
        }
        let file = concat!(env!("CARGO_MANIFEST_DIR"), "/Cargo.toml");
        let file = explained(&[file]).unwrap();
        assert!(file.contains("wallaby import "), "{file}");
        let known: [&[&str]; 7] = [
            &["--config", "a", "--node-id", "status", "data"],
            &[],
            &["-node-id", "1", "backup"],
            &["demo"],
            &["./data"],
            &["--version"],
            &["--fk", "data"],
        ];
        for words in known {
            assert_eq!(explained(words), None, "{words:?}");
        }
    }
}
