//! The command line of `wallaby`: `serve` runs a node, the others are for those who run clusters.
//!
//! Exit codes: 0 done, 1 failed while running, 2 the command line makes no sense (nothing was
//! touched).

mod address;
mod arguments;
mod backup_file;
mod backup_settings;
mod completions;
mod config;
mod demo;
mod discovery_flags;
mod extensions;
mod flag_values;
mod flags;
mod hash_password;
mod http_config;
mod http_flags;
mod join;
mod keygen;
mod logging;
mod manual;
mod member_flags;
mod mistaken;
mod node_flags;
mod otlp_flags;
mod pace;
mod rqlited;
mod serve;
mod store_flags;
mod stores;
mod version;

use std::ffi::OsString;
use std::io::{IsTerminal as _, Write};
use std::process::ExitCode;

use clap::{CommandFactory, Parser};

use config::ServeConfig;
use flags::{Command, CommandLine};

/// Reads the arguments (the program's name first) and does what they say.
pub(crate) fn run(arguments: impl IntoIterator<Item = OsString>) -> ExitCode {
    let mut arguments = arguments.into_iter();
    let program = arguments.next().unwrap_or_else(|| "wallaby".into());
    let arguments: Vec<_> = arguments.collect();
    // It has flags of its own.
    if arguments.first().is_some_and(|first| first == "inspect") {
        return inspect(arguments);
    }
    if let Some(meant) = mistaken::explain(&arguments, &CommandLine::command()) {
        return misused(&meant);
    }
    let normalised = match arguments::normalise(arguments, &CommandLine::command()) {
        Ok(normalised) => normalised,
        Err(error) => return misused(&error),
    };
    let backups = backup_settings::from_arguments(&normalised);
    let line = match CommandLine::try_parse_from(std::iter::once(program).chain(normalised)) {
        Ok(line) => line,
        Err(error) => error.exit(),
    };
    match line.command {
        Command::Archive(flags) => finished(client::archive_admin::run(&flags)),
        Command::Backup(flags) => finished(client::backup::run(&flags)),
        Command::Completions { shell } => finished(completions::run(shell)),
        Command::Demo(flags) => demo::run(&flags),
        Command::HashPassword => finished(hash_password::run()),
        Command::Help { page } => finished(manual::run(&page)),
        Command::Import(flags) => finished(client::import::run(&flags)),
        Command::Inspect { arguments } => inspect(arguments),
        Command::Keygen { file } => finished(keygen::run(&file)),
        Command::Leader(flags) => finished(client::leader::run(&flags)),
        Command::ManPages { directory } => finished(completions::write_man_pages(&directory)),
        Command::Members(flags) => finished(client::members::run(&flags)),
        Command::Restore(flags) => finished(client::restore::run(&flags)),
        Command::Serve(flags) if flags.version => finished(version::run()),
        Command::Serve(flags) => match ServeConfig::from_flags(*flags) {
            Ok(mut config) => {
                config.node.backups = backups;
                finished(serve::run(config))
            }
            Err(error) => misused(&error),
        },
        Command::Shell(flags) => finished(client::shell::run(&flags)),
        Command::Status(flags) => finished(client::status::run(&flags)),
        Command::Verify(flags) => finished(client::verify::run(&flags)),
        Command::Version => finished(version::run()),
    }
}

/// `wal-inspect`; the first argument is the program's name.
fn inspect(arguments: Vec<OsString>) -> ExitCode {
    let stdout = std::io::stdout();
    let is_terminal = stdout.is_terminal();
    let mut out = std::io::BufWriter::new(stdout.lock());
    let mut errors = std::io::stderr().lock();
    ExitCode::from(inspect::run(arguments, &mut out, &mut errors, is_terminal))
}

/// The end of a command that was understood.
fn finished<E: std::fmt::Display>(result: Result<(), E>) -> ExitCode {
    let Err(error) = result else {
        return ExitCode::SUCCESS;
    };
    // Nobody is left to be told if stderr is gone; the exit code still says it.
    let _ = writeln!(logging::Stderr, "wallaby: {error}");
    ExitCode::FAILURE
}

/// The end of a command that makes no sense.
fn misused(error: &dyn std::fmt::Display) -> ExitCode {
    let _ = writeln!(std::io::stderr(), "wallaby: {error}\nSee `wallaby -help`.");
    ExitCode::from(2)
}
