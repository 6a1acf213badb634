//! Lets every switch take a value, as in Go: `--yes=true` is `--yes`, and `--yes=false` omits it.
//!
//! clap knows a switch as a plain flag, so its help, errors and completions show no value. The few
//! flags for which `=false` differs from leaving them out declare that value themselves.

use std::ffi::OsString;

use clap::{Arg, Command};
use wallaby_client::switch;

use crate::cli::arguments::{ArgumentError, has_name};

/// Removes the values of the switches from normalised `arguments`. The last value counts.
pub(crate) fn resolve(
    arguments: &[OsString],
    program: &Command,
) -> Result<Vec<OsString>, ArgumentError> {
    let end = arguments.iter().position(|word| word == "--");
    let (flags, positional) = arguments.split_at(end.unwrap_or(arguments.len()));
    let command = flags.first().and_then(|name| program.find_subcommand(name));
    let mut words = flags.iter().skip(1);
    let action = words.find_map(|word| command?.find_subcommand(word));
    let commands = command.into_iter().chain(action).chain([program]);
    let known = Vec::from_iter(commands.flat_map(Command::get_arguments));
    let mut resolved = Vec::new();
    for word in flags {
        let Some((name, value)) = valued_switch(word, &known) else {
            resolved.push(word.clone());
            continue;
        };
        let is_on = switch(value).map_err(|_| ArgumentError::InvalidSwitch {
            name: name.to_owned(),
            value: value.to_owned(),
        })?;
        let plain = OsString::from(format!("--{name}"));
        resolved.retain(|earlier| *earlier != plain);
        resolved.extend(is_on.then_some(plain));
    }
    resolved.extend_from_slice(positional);
    Ok(resolved)
}

/// Splits `--name=value`, if it names a switch.
fn valued_switch<'a>(word: &'a OsString, known: &[&Arg]) -> Option<(&'a str, &'a str)> {
    let (name, value) = word.to_str()?.strip_prefix("--")?.split_once('=')?;
    let flag = known.iter().find(|flag| has_name(flag, name))?;
    let has_own_value = flag.get_action().takes_values() || flag.is_require_equals_set();
    (!has_own_value).then_some((name, value))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::cli::flags::CommandLine;

    fn resolved(line: &str) -> String {
        let words = Vec::from_iter(line.split(' ').map(OsString::from));
        match resolve(&words, &CommandLine::command()) {
            Ok(words) => words.join(std::ffi::OsStr::new(" ")).display().to_string(),
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn last_value_of_a_switch_counts() {
        for (given, expected) in [
            ("status --wait=1 --host=true", "status --wait --host=true"),
            ("status --wait --wait=false --json=F", "status"),
            ("status --wait=false --wait", "status --wait"),
            ("serve --rejoin=false", "serve --rejoin=false"),
            ("database delete a --yes=false", "database delete a"),
            ("mount a -- b --json=0", "mount a -- b --json=0"),
            (
                "status --json=no",
                r#"--json takes true or false, not "no""#,
            ),
        ] {
            assert_eq!(resolved(given), expected);
        }
    }

    #[test]
    fn no_command_declares_a_value_for_a_switch_that_is_off() {
        let mut commands = vec![CommandLine::command()];
        while let Some(mut command) = commands.pop() {
            commands.extend(command.get_subcommands().cloned());
            let help = command.render_long_help().to_string();
            assert!(!help.contains("[default: false]"), "{help}");
        }
    }
}
