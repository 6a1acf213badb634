//! Detects a mistyped command, or a database file given as the data directory.
//!
//! `serve` is the default command, so such an argument would otherwise be taken for a data
//! directory.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use wallaby_client::import::is_sqlite;

/// A likely mistake, with the command to run instead.
#[derive(Debug, Eq, PartialEq, thiserror::Error)]
pub(crate) enum UsageHint {
    #[error(
        "{path} is {}, not a data directory. Start a node with `wallaby serve data`, and load the \
         file into it with `wallaby import {path}`.",
        if *is_database { "a SQLite database" } else { "a file" },
        path = file.display()
    )]
    NotADirectory { file: PathBuf, is_database: bool },
    #[error(
        "unknown command {0:?}, and no directory has this name. To create a new data directory, \
         run `wallaby serve {0}`."
    )]
    UnknownCommand(String),
}

/// Checks a command line that consists of one argument. Flags, an existing directory, or a path to
/// a new one are a valid rqlited command line, and yield `None`.
pub(crate) fn explain(arguments: &[OsString], program: &clap::Command) -> Option<UsageHint> {
    let [word] = arguments else { return None };
    let text = word.to_str()?;
    let path = Path::new(word);
    if program.find_subcommand(text).is_some() || text.starts_with('-') || path.is_dir() {
        return None;
    }
    if let Some(hint) = explain_file(path) {
        return Some(hint);
    }
    let is_word = !text.contains(['/', '.', '~']);
    is_word.then(|| UsageHint::UnknownCommand(text.to_owned()))
}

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
    fn hints_only_for_a_single_unknown_argument() {
        let unknown = explained(&["start"]).unwrap();
        assert!(unknown.contains("`wallaby serve start`"), "{unknown}");
        let file = concat!(env!("CARGO_MANIFEST_DIR"), "/Cargo.toml");
        let file = explained(&[file]).unwrap();
        assert!(file.contains("wallaby import "), "{file}");
        let known: [&[&str]; 5] = [
            &[],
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
