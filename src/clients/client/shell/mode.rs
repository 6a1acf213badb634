//! Output modes, with the same names as in `sqlite3`.

use clap::{Arg, ArgAction, ArgMatches, Command};

use crate::error::ShellError;

/// An output mode.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Mode {
    /// A table drawn with Unicode box characters.
    Box,
    /// Aligned columns with underlined headers.
    Column,
    /// Comma-separated values, quoted where necessary.
    Csv,
    /// INSERT statements.
    Insert,
    /// A JSON array of objects.
    Json,
    /// One `name = value` line per column.
    Line,
    /// Values joined by the separator.
    List,
    /// A Markdown table.
    Markdown,
    /// Values as SQL literals.
    Quote,
    /// A table drawn with ASCII characters.
    Table,
    /// Tab-separated values.
    Tabs,
}

impl Mode {
    /// Parses the name of a mode.
    ///
    /// # Errors
    /// No mode has this name.
    pub(super) fn parse(text: &str) -> Result<Self, ShellError> {
        let known = MODES.iter().find(|(name, _)| *name == text);
        known
            .map(|(_, mode)| *mode)
            .ok_or_else(|| ShellError::InvalidValue {
                name: "mode",
                value: text.to_owned(),
                expected: MODES.map(|(name, _)| name).to_vec(),
            })
    }

    /// The name that `.mode` accepts.
    pub(super) fn name(self) -> &'static str {
        let known = MODES.iter().find(|(_, mode)| *mode == self);
        known.expect("MODES lists every mode").0
    }

    /// The default column separator.
    pub(super) const fn separator(self) -> &'static str {
        match self {
            Self::Csv | Self::Quote => ",",
            Self::Tabs => "\t",
            _ => "|",
        }
    }
}

/// The flags that select a mode: `--mode csv`, or `--csv` as in `sqlite3`.
#[derive(Clone, Copy, Debug, Default)]
pub struct ModeFlags {
    /// The selected mode, if any.
    pub mode: Option<Mode>,
}

impl clap::FromArgMatches for ModeFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut flags = Self::default();
        flags.update_from_arg_matches(matches)?;
        Ok(flags)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        let mut switches = MODES.iter();
        let switched = switches.find(|(name, _)| matches.get_one(name) == Some(&true));
        let named = matches.get_one("mode").copied();
        self.mode = switched.map(|(_, mode)| *mode).or(named).or(self.mode);
        Ok(())
    }
}

impl clap::Args for ModeFlags {
    fn augment_args(command: Command) -> Command {
        let mode = Arg::new("mode")
            .long("mode")
            .value_name("MODE")
            .value_parser(Mode::parse)
            .help(
                "Output mode: box, column, csv, insert, json, line, list, markdown, quote, table \
                 or tabs. Each is also a flag, such as --csv",
            );
        let switches = MODES.map(|(name, _)| {
            let switch = Arg::new(name).long(name).hide(true);
            switch.action(ArgAction::SetTrue)
        });
        command.arg(mode).args(switches)
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

/// All modes, with their names.
pub(super) const MODES: [(&str, Mode); 11] = [
    ("box", Mode::Box),
    ("column", Mode::Column),
    ("csv", Mode::Csv),
    ("insert", Mode::Insert),
    ("json", Mode::Json),
    ("line", Mode::Line),
    ("list", Mode::List),
    ("markdown", Mode::Markdown),
    ("quote", Mode::Quote),
    ("table", Mode::Table),
    ("tabs", Mode::Tabs),
];
