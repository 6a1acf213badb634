//! Accepts the rqlited flags that Wallaby has no equivalent for, so that rqlited command lines work
//! unchanged.
//!
//! A flag that does not apply to Wallaby is ignored with a warning. A flag for a feature that is
//! not implemented is accepted only with its default value, so that an operator who relies on the
//! feature finds out at startup. [`COMPAT_FLAGS`] classifies the flags.

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command};
use client::{InvalidSwitch, switch};

use crate::cli::config_error::{ConfigError, ValueError};
use crate::cli::flag_values::{DurationError, parse_duration, parse_timeout};

/// The compatibility flags on the command line, with their values.
#[derive(Clone, Debug, Default)]
pub(crate) struct RqlitedFlags {
    given: Vec<(&'static CompatFlag, String)>,
}

/// A flag that was accepted but has no effect.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct IgnoredFlag {
    /// The flag's name, without dashes.
    pub(crate) flag: &'static str,
    /// Why the flag has no effect.
    pub(crate) reason: &'static str,
}

/// The definition of a compatibility flag.
#[derive(Debug)]
struct CompatFlag {
    name: &'static str,
    default: &'static str,
    kind: Kind,
    class: Class,
}

/// The type of a flag's value.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Kind {
    Duration,
    Switch,
    Text,
}

/// How a flag is treated.
#[derive(Clone, Copy, Debug)]
enum Class {
    /// Accepted and ignored, for this reason.
    NoEffect(&'static str),
    /// Rejected unless it has its default value, because this feature is not implemented.
    Unimplemented(&'static str),
}

impl RqlitedFlags {
    /// Rejects the combinations that rqlited also rejects, in its wording, and then the features
    /// that are not implemented. `has_bootstrap_expect` is whether `-bootstrap-expect` is set.
    pub(crate) fn check(
        &self,
        has_bootstrap_expect: bool,
        is_voter: bool,
    ) -> Result<(), ConfigError> {
        let contradictions = [
            (
                has_bootstrap_expect && !is_voter,
                "bootstrapping only applicable to voting nodes",
            ),
            (
                self.value("cdc-config").is_some() && !is_voter,
                "CDC cannot be enabled on non-voting nodes",
            ),
        ];
        if let Some((_, rule)) = contradictions.into_iter().find(|(holds, _)| *holds) {
            return Err(ConfigError::Conflict(rule));
        }
        let unimplemented = self.non_default().find_map(|(row, _)| match row.class {
            Class::Unimplemented(feature) => Some((row.name, feature)),
            Class::NoEffect(_) => None,
        });
        match unimplemented {
            Some((flag, feature)) => Err(ConfigError::invalid(
                flag,
                ValueError::NotImplemented(feature),
            )),
            None => Ok(()),
        }
    }

    /// The value of a flag, if it differs from the default.
    fn value(&self, name: &str) -> Option<&str> {
        let mut non_default = self.non_default().filter(|(row, _)| row.name == name);
        non_default.next().map(|(_, value)| value.as_str())
    }

    /// The flags that were given but have no effect.
    pub(crate) fn ignored_flags(&self) -> Vec<IgnoredFlag> {
        let given = self.given.iter().filter_map(|(row, _)| match row.class {
            Class::NoEffect(reason) => Some(IgnoredFlag {
                flag: row.name,
                reason,
            }),
            Class::Unimplemented(_) => None,
        });
        given.collect()
    }

    fn non_default(&self) -> impl Iterator<Item = &(&'static CompatFlag, String)> {
        self.given.iter().filter(|(row, value)| row.differs(value))
    }
}

impl CompatFlag {
    /// Whether `value`, once parsed, differs from the default.
    fn differs(&self, value: &str) -> bool {
        match self.kind {
            Kind::Duration => parse_duration(value) != parse_duration(self.default),
            Kind::Switch => switch(value) != switch(self.default),
            Kind::Text => value != self.default,
        }
    }

    fn argument(&self) -> Arg {
        let (heading, help) = match self.class {
            Class::NoEffect(reason) => (IGNORED_HEADING, format!("Ignored: {reason}")),
            Class::Unimplemented(feature) => (
                UNIMPLEMENTED_HEADING,
                format!("{feature} is not implemented"),
            ),
        };
        let argument = Arg::new(self.name).long(self.name).help(help);
        let argument = argument.help_heading(heading);
        let argument = match self.kind {
            Kind::Duration => argument.value_name("DURATION").value_parser(duration),
            Kind::Switch => argument
                .value_name("BOOL")
                .num_args(0..=1)
                .require_equals(true)
                .default_missing_value("true")
                .value_parser(boolean),
            Kind::Text => argument.value_name("TEXT"),
        };
        if self.default.is_empty() {
            argument
        } else {
            argument.default_value(self.default)
        }
    }
}

impl clap::Args for RqlitedFlags {
    fn augment_args(command: Command) -> Command {
        command.args(COMPAT_FLAGS.iter().map(CompatFlag::argument))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl clap::FromArgMatches for RqlitedFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut flags = Self::default();
        flags.update_from_arg_matches(matches)?;
        Ok(flags)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        for row in &COMPAT_FLAGS {
            if matches.value_source(row.name) == Some(ValueSource::CommandLine)
                && let Some(value) = matches.get_one::<String>(row.name)
            {
                self.given.push((row, value.clone()));
            }
        }
        Ok(())
    }
}

fn duration(text: &str) -> Result<String, DurationError> {
    parse_timeout(text).map(|_| text.to_owned())
}

fn boolean(text: &str) -> Result<String, InvalidSwitch> {
    switch(text).map(|_| text.to_owned())
}

const fn row(name: &'static str, default: &'static str, kind: Kind, class: Class) -> CompatFlag {
    CompatFlag {
        name,
        default,
        kind,
        class,
    }
}

const IGNORED_HEADING: &str = "Ignored, for compatibility with rqlited";
const UNIMPLEMENTED_HEADING: &str = "Not implemented, rejected if set";

const CDC: Class = Class::Unimplemented("change data capture");

const PROFILES: Class =
    Class::NoEffect("there is no Go runtime to profile; use perf or a similar profiler");

#[rustfmt::skip]
static COMPAT_FLAGS: [CompatFlag; 9] = [
    row("cdc-config", "", Kind::Text, CDC),
    row("cluster-connect-timeout", "30s", Kind::Duration, Class::NoEffect(
        "connection attempts are short, and are retried for as long as necessary")),
    row("compress-snap-transport", "false", Kind::Switch, Class::NoEffect(
        "a lagging node receives only the pages that differ")),
    row("cpu-profile", "", Kind::Text, PROFILES),
    row("mem-profile", "", Kind::Text, PROFILES),
    row("raft-apply-timeout", "10s", Kind::Duration, Class::NoEffect(
        "each request sets its own timeout with the `timeout` parameter")),
    row("raft-commit-timeout", "50ms", Kind::Duration, Class::NoEffect(
        "followers learn of a commit with the next entry or heartbeat")),
    row("raft-leader-lease-timeout", "0s", Kind::Duration, Class::NoEffect(
        "the leader lease is derived from -raft-election-timeout")),
    row("trace-profile", "", Kind::Text, PROFILES),
];
