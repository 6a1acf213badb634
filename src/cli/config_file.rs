//! Reads the file of `--config`, and adds its settings to the command line as flags.
//!
//! The file is TOML without tables. Each key is the name of a flag of the command, and its value is
//! a string, a number, a boolean, or an array for a flag that takes a list. The keys, and which of
//! them are paths, come from the definitions of the flags.
//!
//! The command line outranks the environment, and so does a file that it names. A file that the
//! environment names ranks with the other variables, so it must not contradict them.

use std::any::TypeId;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::{env, io};

use clap::{Arg, Command};
use toml::{Table, Value};

use crate::cli::arguments::{has_name, nearest};

/// A configuration file cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("{}: {cause}", file.display())]
pub(crate) struct ConfigFileError {
    file: PathBuf,
    cause: Cause,
}

#[derive(Debug, thiserror::Error)]
enum Cause {
    #[error("cannot read the configuration file: {0}")]
    Read(#[from] io::Error),
    /// Has no excerpt of the line, which may contain a password.
    #[error("invalid TOML in line {line}: {message}")]
    Syntax { line: usize, message: String },
    #[error("unknown key {key:?}; did you mean {nearest:?}?")]
    MisspeltKey { key: String, nearest: String },
    #[error("unknown key {key:?}; the keys are the flags that `wallaby {command} --help` lists")]
    UnknownKey { key: String, command: String },
    #[error(
        "{key:?} is a setting of `wallaby {other}`, not of `wallaby {command}`; a node and a \
         command need different files, such as wallaby.toml and admin.toml"
    )]
    MisplacedKey {
        key: String,
        command: String,
        other: &'static str,
    },
    /// Has neither value, because they may be passwords.
    #[error(
        "{VARIABLE} names this file, but its {key:?} contradicts {variable}; unset one of the two \
         variables, or pass --{key} to override both"
    )]
    Contradiction { key: String, variable: String },
    #[error("{0} must be a string, a whole number, true or false")]
    WrongType(String),
    #[error("{0} takes one value, not a list")]
    UnexpectedList(String),
}

/// Adds the settings of the configuration file, if the command has one, to the normalised
/// `arguments`. A setting is left out if the arguments have its flag.
pub(crate) fn expand(
    arguments: &mut Vec<OsString>,
    program: &Command,
) -> Result<(), ConfigFileError> {
    let command = arguments.first().and_then(|it| program.find_subcommand(it));
    let Some((command, end)) = command.zip(arguments.iter().position(|it| it == "--")) else {
        return Ok(());
    };
    let given = &arguments[1..end];
    let action = given.iter().find_map(|word| command.find_subcommand(word));
    let commands = Vec::from_iter(std::iter::once(command).chain(action));
    let flags = Vec::from_iter(given.iter().filter_map(split_flag));
    let wants_help = given.iter().any(|word| word == "-h" || word == "--help");
    if wants_help || find_flag(&commands, FLAG).is_none() {
        return Ok(());
    }
    let named = flags.iter().rfind(|(name, _)| *name == FLAG);
    let file = named.map(|(_, file)| file.into());
    let file = file.or_else(|| env::var_os(VARIABLE));
    let Some(file) = file.filter(|file| !file.is_empty()).map(PathBuf::from) else {
        return Ok(());
    };
    let is_given = |flag: &Arg| flags.iter().any(|(name, _)| has_name(flag, name));
    let read = read(&file, program, &commands, is_given).and_then(|settings| {
        if named.is_none() {
            check_variables(&settings, &commands, is_given)?;
        }
        Ok(settings)
    });
    let settings = read.map_err(|cause| ConfigFileError { file, cause })?;
    arguments.splice(end..end, settings);
    Ok(())
}

/// Fails if one of the file's `settings` would silently take the place of a variable.
fn check_variables(
    settings: &[OsString],
    commands: &[&Command],
    is_given: impl Fn(&Arg) -> bool,
) -> Result<(), Cause> {
    let values_of = |flag: &Arg| {
        let settings = settings.iter().filter_map(split_flag);
        let own = settings.filter(|(key, _)| has_name(flag, key));
        Vec::from_iter(own.map(|(_, value)| value)).join(",")
    };
    let flags = commands.iter().flat_map(|command| command.get_arguments());
    for flag in flags.filter(|flag| !is_given(flag)) {
        let Some((name, variable)) = flag.get_long().zip(flag.get_env()) else {
            continue;
        };
        let Some(wanted) = env::var_os(variable).filter(|value| !value.is_empty()) else {
            continue;
        };
        let own = Some(values_of(flag)).filter(|values| wanted != values.as_str());
        let rivals = OUTRANKED.iter().filter(|(loser, _)| *loser == name);
        let rivals =
            rivals.filter_map(|(_, key)| Some((*key, values_of(find_flag(commands, key)?))));
        let mut winners = own.map(|values| (name, values)).into_iter().chain(rivals);
        if let Some((key, _)) = winners.find(|(_, values)| !values.is_empty()) {
            return Err(Cause::Contradiction {
                key: key.to_owned(),
                variable: variable.display().to_string(),
            });
        }
    }
    Ok(())
}

/// Splits `--name=value`. The value of a switch may be absent.
fn split_flag(argument: &OsString) -> Option<(&str, &str)> {
    let flag = argument.to_str()?.strip_prefix("--")?;
    Some(flag.split_once('=').unwrap_or((flag, "")))
}

fn find_flag<'a>(commands: &[&'a Command], name: &str) -> Option<&'a Arg> {
    let mut flags = commands.iter().flat_map(|command| command.get_arguments());
    flags.find(|flag| has_name(flag, name))
}

fn read(
    file: &Path,
    program: &Command,
    commands: &[&Command],
    is_given: impl Fn(&Arg) -> bool,
) -> Result<Vec<OsString>, Cause> {
    let text = wallaby_text::read(file)?;
    let table = text.parse::<Table>().map_err(|error| {
        let before = &text.as_bytes()[..error.span().map_or(0, |span| span.start)];
        Cause::Syntax {
            line: before.split(|byte| *byte == b'\n').count(),
            message: error.message().to_owned(),
        }
    })?;
    let file = std::path::absolute(file)?;
    let dir = file.parent().unwrap_or(&file);
    let mut arguments = Vec::new();
    for (key, value) in table {
        let flag = find_flag(commands, &key).filter(|_| key != FLAG);
        let flag = flag.ok_or_else(|| unknown_key(&key, program, commands))?;
        let values = match value {
            Value::Array(values) if flag.get_value_delimiter().is_some() => values,
            Value::Array(_) => return Err(Cause::UnexpectedList(key)),
            value => vec![value],
        };
        for value in values {
            let mut argument = OsString::from(format!("--{key}="));
            match value {
                Value::String(text) if is_path(flag, &text) => argument.push(dir.join(text)),
                Value::String(text) => argument.push(text),
                Value::Integer(number) => argument.push(number.to_string()),
                Value::Boolean(is_on) => argument.push(is_on.to_string()),
                _ => return Err(Cause::WrongType(key)),
            }
            arguments.extend((!is_given(flag)).then_some(argument));
        }
    }
    Ok(arguments)
}

fn unknown_key(key: &str, program: &Command, commands: &[&Command]) -> Cause {
    let (key, command) = (key.to_owned(), commands[0].get_name().to_owned());
    let other = if command == "serve" {
        "status"
    } else {
        "serve"
    };
    let flags = Vec::from_iter(program.find_subcommand(other));
    if key != FLAG && find_flag(&flags, &key).is_some() {
        return Cause::MisplacedKey {
            key,
            command,
            other,
        };
    }
    let nearest = commands.iter().find_map(|command| nearest(&key, command));
    match nearest.filter(|nearest| nearest != FLAG) {
        Some(nearest) => Cause::MisspeltKey { key, nearest },
        None => Cause::UnknownKey { key, command },
    }
}

/// Whether `text` names a file. Some flags also take a keyword, a URL or JSON in place of one.
fn is_path(flag: &Arg, text: &str) -> bool {
    let names = flag.get_value_names().unwrap_or_default();
    let takes_path = flag.get_value_parser().type_id() == TypeId::of::<PathBuf>()
        || names.iter().any(|name| name.contains("FILE"));
    let is_other = KEYWORDS.contains(&text) || text.contains("://") || text.starts_with('{');
    takes_path && !is_other
}

const FLAG: &str = "config";
/// The environment variable that stands in for the flag.
pub(crate) const VARIABLE: &str = "WALLABY_CONFIG";
/// Pairs of a flag, and another flag that takes precedence over it.
const OUTRANKED: [(&str, &str); 3] = [
    ("user", "token"),
    ("user", "user-file"),
    ("token", "user-file"),
];
const KEYWORDS: [&str; 3] = ["", "off", "stdout"];

#[cfg(test)]
mod tests {
    use clap::{CommandFactory as _, Parser as _};

    use super::*;
    use crate::cli::arguments::normalise;
    use crate::cli::flags::CommandLine;

    /// The flags that `text` adds to a command line, with its directory written as `DIR`.
    fn added(text: &str, words: &[&str]) -> Result<Vec<String>, String> {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("a.toml");
        std::fs::write(&file, text).unwrap();
        let mut arguments = Vec::from_iter(words.iter().map(OsString::from));
        arguments.insert(1, format!("-config={}", file.display()).into());
        let given = normalise(arguments, &CommandLine::command()).unwrap();
        let mut all = given.clone();
        let shown = |text: String| text.replace(dir.path().to_str().unwrap(), "DIR");
        expand(&mut all, &CommandLine::command()).map_err(|error| shown(error.to_string()))?;
        let resolved = crate::cli::switches::resolve(&all, &CommandLine::command()).unwrap();
        let line = std::iter::once("wallaby".into()).chain(resolved);
        CommandLine::try_parse_from(line).unwrap_or_else(|error| panic!("{error}"));
        all.retain(|word| !given.contains(word));
        all.sort();
        Ok(all
            .iter()
            .map(|it| shown(it.display().to_string()))
            .collect())
    }

    #[test]
    fn keys_become_flags_unless_the_command_line_has_them() {
        let text = "fk = true\nleader-priority = 3\nnode-id = 'a'\njoin = ['b:1', 'c:2']";
        let all = [
            "--fk=true",
            "--join=b:1",
            "--join=c:2",
            "--leader-priority=3",
            "--node-id=a",
        ];
        assert_eq!(added(text, &["serve", "data"]).unwrap(), all);
        let overridden = added(text, &["serve", "-join", "d:3", "-fk=false", "data"]);
        assert_eq!(overridden.unwrap(), all[3..]);
        let by_alias = added("host = ['a:1']", &["status", "--to", "b:2"]);
        assert_eq!(by_alias.unwrap(), [""; 0]);
    }

    #[test]
    fn only_paths_are_relative_to_the_file() {
        for (key, value, expected) in [
            ("auth", "users.json", "DIR/users.json"),
            ("auth", "/etc/users.json", "/etc/users.json"),
            ("auth", "off", "off"),
            ("auto-restore", "first.db", "DIR/first.db"),
            ("auto-restore", "s3://bucket/path", "s3://bucket/path"),
            ("cdc-config", "stdout", "stdout"),
            ("disco-config", "dns.json", "DIR/dns.json"),
            ("disco-config", "{}", "{}"),
            ("extensions-path", "vec.so", "DIR/vec.so"),
            ("node-id", "users.json", "users.json"),
        ] {
            let found = added(&format!("{key} = '{value}'"), &["serve", "data"]);
            assert_eq!(found.unwrap(), [format!("--{key}={expected}")]);
        }
    }

    #[test]
    fn actions_and_mounts_read_the_connection() {
        let commands: [&[&str]; 3] = [
            &["database", "list"],
            &["mount", "app.db", "--", "app", "--host"],
            &["shell", "SELECT 1"],
        ];
        for words in commands {
            let found = added("host = 'a:1'\nca-cert = 'ca.pem'", words);
            assert_eq!(found.unwrap(), ["--ca-cert=DIR/ca.pem", "--host=a:1"]);
        }
    }

    #[test]
    fn errors_name_the_file_and_the_key_but_no_value() {
        for (text, expected) in [
            (
                "raft_addr = 'secret'",
                r#"unknown key "raft_addr"; did you mean "raft-addr"?"#,
            ),
            (
                "[zzzzzzzzzzzz]",
                "the flags that `wallaby serve --help` lists",
            ),
            ("ca-cert = 'secret'", "a setting of `wallaby status`"),
            ("config = 'secret'", r#"unknown key "config""#),
            (
                "node-id = ['secret']",
                "node-id takes one value, not a list",
            ),
            ("node-id = 1.5", "node-id must be a string"),
            ("fk = true\n\nnode-id = 'secret", "invalid TOML in line 3"),
        ] {
            let error = added(text, &["serve", "-node-id=1", "data"]).unwrap_err();
            assert!(error.starts_with("DIR/a.toml: "), "{error}");
            assert!(
                error.contains(expected) && !error.contains("secret"),
                "{error}"
            );
        }
    }
}
