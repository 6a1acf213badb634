//! Translates rqlited's Go-style command line into the syntax that clap parses.
//!
//! Go-style flags have one or two dashes and are written `-flag value` or `-flag=value`. A boolean
//! flag takes a value only after `=`. The data directory is the last argument.

use std::ffi::{OsStr, OsString};

use wallaby_api::remedy::quote;

/// A syntax error in the command line. The process exits with status 2.
#[derive(Debug, Eq, PartialEq, thiserror::Error)]
pub(crate) enum ArgumentError {
    /// rqlited's rule and wording. A flag after the data directory would be silently ignored.
    #[error("arguments after data directory ({0}) are not accepted; put the directory last")]
    AfterDataDirectory(String),
    /// Without the separator, the flags of a mount's command would be taken for the mount's own.
    #[error(
        "unexpected argument {0}; write NAME={word} for another database, or `wallaby mount PATH \
         -- {word} ...` for a command",
        word = quote(.0)
    )]
    CommandWithoutSeparator(String),
    /// An unset shell variable must not turn a standby into a mount that always writes.
    #[error("no command follows `--`; name the command, or omit `--`")]
    EmptyCommand,
    /// The value of a switch is neither true nor false.
    #[error("--{name} takes true or false, not {value:?}")]
    InvalidSwitch { name: String, value: String },
    /// A flag that needs a value is the last argument.
    #[error("flag needs an argument: --{0}")]
    NoValue(String),
    /// A flag is not valid UTF-8.
    #[error("flag is not valid UTF-8: {0}")]
    NotUtf8(String),
    /// The subcommand has no such flag.
    #[error(
        "unknown flag --{name} for `wallaby {command}`; {}",
        suggestion(command, nearest)
    )]
    UnknownFlag {
        /// The subcommand.
        command: String,
        /// The flag as given, without dashes.
        name: String,
        /// The most similar known flag, if any is similar enough.
        nearest: Option<String>,
    },
}

/// Converts the arguments, without the program name, to clap's syntax. Inserts `serve` if no
/// subcommand is named, so that an rqlited command line works unchanged.
pub(crate) fn normalise(
    arguments: Vec<OsString>,
    program: &clap::Command,
) -> Result<Vec<OsString>, ArgumentError> {
    let mut rest = arguments.into_iter().peekable();
    let Some(first) = rest.peek().and_then(|first| first.to_str()) else {
        return Ok(rest.collect());
    };
    if HELP.contains(&first) {
        return Ok(vec!["--help".into()]);
    }
    if ["-version", "--version", "-V"].contains(&first) {
        let json = rest.filter(|each| json_value(each) == Some(true));
        let json = json.map(|_| OsString::from("--json"));
        return Ok(std::iter::once("version".into()).chain(json).collect());
    }
    let named = program.find_subcommand(first);
    if named.is_some() {
        rest.next();
    }
    let command = named
        .or_else(|| program.find_subcommand("serve"))
        .expect("serve is declared");
    let is_serve = command.get_name() == "serve";
    let is_mount = command.get_name() == "mount";
    let mut normalised = vec![OsString::from(command.get_name())];
    let mut positional = Vec::new();
    let mut has_mount_point = false;
    let mut action = None;
    while let Some(argument) = rest.next() {
        let text = argument.to_string_lossy().into_owned();
        if text == "--" {
            if is_mount && rest.peek().is_none() {
                return Err(ArgumentError::EmptyCommand);
            }
            positional.extend(rest);
            break;
        }
        if !text.starts_with('-') || text == "-" || is_search_word(command, &argument) {
            if command.has_subcommands() && action.is_none() {
                action = command.find_subcommand(&text);
                normalised.push(argument);
                continue;
            }
            if is_mount {
                // clap expects the paths before `--`, and only the command after it.
                if std::mem::replace(&mut has_mount_point, true) && !text.contains('=') {
                    return Err(ArgumentError::CommandWithoutSeparator(text));
                }
                normalised.push(argument);
                continue;
            }
            positional.push(argument);
            if is_serve {
                positional.extend(rest);
                break;
            }
            // Only `serve` requires flags to come first, as rqlited does.
            continue;
        }
        if argument.to_str().is_none() {
            return Err(ArgumentError::NotUtf8(text));
        }
        normalised.push(flag(&text, (program, command, action), &mut rest)?);
    }
    if is_serve && positional.len() > 1 {
        let trailing = positional[1..].join(OsStr::new(" ")).display().to_string();
        return Err(ArgumentError::AfterDataDirectory(trailing));
    }
    normalised.push("--".into());
    normalised.extend(positional);
    Ok(normalised)
}

/// `wallaby help` searches the manual for every flag other than its own.
fn is_search_word(command: &clap::Command, argument: &OsString) -> bool {
    command.get_name() == "help"
        && json_value(argument).is_none()
        && !HELP.iter().any(|help| argument == help)
}

/// Whether the arguments ask for JSON. Decides the format of errors that prevent parsing them.
pub(crate) fn asks_for_json(arguments: &[OsString]) -> bool {
    let flags = arguments.iter().take_while(|each| *each != "--");
    flags.filter_map(json_value).last().unwrap_or(false)
}

/// The arguments other than `--json`.
pub(crate) fn without_json(arguments: &[OsString]) -> Vec<OsString> {
    let others = arguments.iter().filter(|each| json_value(each).is_none());
    others.cloned().collect()
}

/// Moves a leading `--json` behind the command, which would otherwise be taken for a data
/// directory.
pub(crate) fn put_command_first(arguments: &mut [OsString], program: &clap::Command) {
    let first = arguments.iter().position(|each| json_value(each).is_none());
    let Some(first) = first else { return };
    let word = &arguments[first];
    if program.find_subcommand(word).is_some() || HELP.iter().any(|help| word == help) {
        arguments[..=first].rotate_right(1);
    }
}

/// The value of the argument if it is a valid `--json` flag.
fn json_value(argument: &OsString) -> Option<bool> {
    let flag = argument.to_str()?.strip_prefix('-')?;
    match flag.trim_start_matches('-').strip_prefix("json")? {
        "" => Some(true),
        rest => wallaby_client::switch(rest.strip_prefix('=')?).ok(),
    }
}

const HELP: [&str; 3] = ["-h", "-help", "--help"];

/// Converts one flag to `--name=value`, or to `--name` for a boolean flag without a value. A
/// separate value is taken from `rest`, even if it starts with a dash.
fn flag(
    text: &str,
    (program, command, action): (&clap::Command, &clap::Command, Option<&clap::Command>),
    rest: &mut impl Iterator<Item = OsString>,
) -> Result<OsString, ArgumentError> {
    let bare = text
        .strip_prefix("--")
        .or_else(|| text.strip_prefix('-'))
        .unwrap_or(text);
    let (name, value) = match bare.split_once('=') {
        Some((name, value)) => (name, Some(OsString::from(value))),
        None => (bare, None),
    };
    if name == "h" && command.get_name() == "serve" {
        return Ok("-h".into());
    }
    if name == "h" || name == "help" {
        return Ok("--help".into());
    }
    let own = || std::iter::once(command).chain(action);
    let mut flags = own()
        .chain([program])
        .flat_map(clap::Command::get_arguments);
    let Some(known) = flags.find(|each| has_name(each, name)) else {
        return Err(ArgumentError::UnknownFlag {
            command: own()
                .map(clap::Command::get_name)
                .collect::<Vec<_>>()
                .join(" "),
            name: name.to_owned(),
            nearest: own().rev().find_map(|command| nearest(name, command)),
        });
    };
    let value = match value {
        None if !known.get_action().takes_values() || known.is_require_equals_set() => None,
        None => Some(
            rest.next()
                .ok_or_else(|| ArgumentError::NoValue(name.to_owned()))?,
        ),
        given => given,
    };
    let mut normalised = OsString::from(format!("--{name}"));
    if let Some(value) = value {
        normalised.push("=");
        normalised.push(value);
    }
    Ok(normalised)
}

/// Whether `name` is the flag's name or one of its aliases.
pub(crate) fn has_name(flag: &clap::Arg, name: &str) -> bool {
    let others = flag.get_all_aliases().unwrap_or_default();
    flag.get_long() == Some(name) || others.contains(&name)
}

/// The known flag with the smallest edit distance to `name`, unless more than half of it differs.
pub(crate) fn nearest(name: &str, command: &clap::Command) -> Option<String> {
    let flags = command.get_arguments().filter(|each| !each.is_hide_set());
    closest(name, flags.filter_map(clap::Arg::get_long), 2).map(str::to_owned)
}

/// The name with the smallest edit distance to `word`, if at most one in `ratio` letters differs.
pub(crate) fn closest<'a>(
    word: &str,
    names: impl Iterator<Item = &'a str>,
    ratio: usize,
) -> Option<&'a str> {
    let distances = names.map(|name| (strsim::osa_distance(word, name), name));
    let (distance, name) = distances.min()?;
    (distance * ratio <= name.len()).then_some(name)
}

/// The remedy for an unknown flag.
fn suggestion(command: &str, nearest: &Option<String>) -> String {
    match nearest {
        Some(known) => format!("did you mean --{known}?"),
        None => format!("`wallaby {command} --help` lists the flags"),
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::cli::flags::CommandLine;

    fn check(given: &[&str], expected: Result<&[&str], &str>) {
        let arguments = given.iter().map(OsString::from).collect();
        let found = normalise(arguments, &CommandLine::command());
        let expected: Result<Vec<OsString>, String> = expected
            .map(|words| words.iter().map(OsString::from).collect())
            .map_err(str::to_owned);
        assert_eq!(
            found.map_err(|error| error.to_string()),
            expected,
            "given {given:?}"
        );
    }

    #[test]
    fn accepts_one_or_two_dashes() {
        let expected: &[&str] = &["serve", "--node-id=1", "--", "data"];
        check(&["serve", "-node-id", "1", "data"], Ok(expected));
        check(&["serve", "--node-id", "1", "data"], Ok(expected));
        check(&["serve", "-node-id=1", "data"], Ok(expected));
        check(&["serve", "--node-id=1", "data"], Ok(expected));
    }

    #[test]
    fn serve_is_the_default_command() {
        check(
            &["-node-id", "1", "data"],
            Ok(&["serve", "--node-id=1", "--", "data"]),
        );
        check(&["data"], Ok(&["serve", "--", "data"]));
    }

    #[test]
    fn boolean_value_requires_equals_sign() {
        check(&["-fk", "data"], Ok(&["serve", "--fk", "--", "data"]));
        check(
            &["-fk=true", "data"],
            Ok(&["serve", "--fk=true", "--", "data"]),
        );
        check(
            &["--fk=false", "data"],
            Ok(&["serve", "--fk=false", "--", "data"]),
        );
        let trailing =
            "arguments after data directory (data) are not accepted; put the directory last";
        check(&["-fk", "false", "data"], Err(trailing));
    }

    #[test]
    fn data_directory_must_be_last() {
        let trailing =
            "arguments after data directory (-fk more) are not accepted; put the directory last";
        check(&["data", "-fk", "more"], Err(trailing));
        check(&["--", "-data"], Ok(&["serve", "--", "-data"]));
    }

    #[test]
    fn other_commands_take_flags_anywhere() {
        check(
            &["demo", "x", "-port-base", "2000", "y"],
            Ok(&["demo", "--port-base=2000", "--", "x", "y"]),
        );
    }

    #[test]
    fn mount_command_follows_the_separator() {
        check(
            &["mount", "db", "-name", "a", "--", "app", "-help", "--"],
            Ok(&["mount", "db", "--name=a", "--", "app", "-help", "--"]),
        );
        let message = "unexpected argument app; write NAME=app for another database, or `wallaby \
            mount PATH -- app ...` for a command";
        check(&["mount", "db", "app", "-x"], Err(message));
        let message = "no command follows `--`; name the command, or omit `--`";
        check(&["mount", "db", "--"], Err(message));
    }

    #[test]
    fn unknown_flag_gets_a_suggestion() {
        let message = "unknown flag --raft-adr for `wallaby serve`; did you mean --raft-addr?";
        check(&["-raft-adr", "x", "data"], Err(message));
        check(&["-raft-adr=x", "data"], Err(message));
        check(
            &["demo", "--onse"],
            Err("unknown flag --onse for `wallaby demo`; did you mean --once?"),
        );
        check(
            &["-zzzzzzzzzzzzzz", "data"],
            Err(
                "unknown flag --zzzzzzzzzzzzzz for `wallaby serve`; `wallaby serve --help` lists \
                 the flags",
            ),
        );
    }

    #[test]
    fn rejects_missing_value() {
        check(&["-node-id"], Err("flag needs an argument: --node-id"));
    }

    #[test]
    fn value_may_start_with_a_dash() {
        check(
            &["-node-id", "-1", "data"],
            Ok(&["serve", "--node-id=-1", "--", "data"]),
        );
    }
}
