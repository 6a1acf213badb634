//! `wallaby mount`: its flags, and their translation for the `mount` crate.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;

use client::{ClientError, ClusterFlags, output, switch};
use host::{DatabaseError, DatabaseName};
use mount::{DEFAULT_DATABASE, MountConfig, MountError};
use tracing::level_filters::LevelFilter;

use crate::cli::log_output;
use crate::cli::logging::{self, LogFormat, LogOptions};

/// The flags of `wallaby mount`.
#[derive(clap::Args)]
#[command(mut_arg("ca_cert", |flag| flag.help(
    "CA certificates (PEM) for verifying https:// nodes (default: the system's trust store)"
)))]
#[command(mut_arg("database", |flag| flag.value_name("LIST").help(
    "Comma-separated databases to mount (default: the database `default`)"
)))]
pub(crate) struct MountFlags {
    #[command(flatten)]
    cluster: ClusterFlags,
    /// Directory for the local copy of the database (default: one under ~/.cache/wallaby).
    #[arg(long, value_name = "DIR")]
    cache: Option<PathBuf>,
    /// Name of this mount in `wallaby status` (default: HOSTNAME:DIR).
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// Give other users access, according to the owner, group and mode of DIR.
    #[arg(long, num_args = 0..=1, require_equals = true, default_value = "false",
        default_missing_value = "true", value_parser = switch, value_name = "BOOL")]
    allow_other: bool,
    /// Mount point, created if it is missing. Each database is DIR/NAME.db.
    #[arg(value_name = "DIR")]
    directory: PathBuf,
    /// Program and arguments to run on one host at a time. The other hosts stand by.
    #[arg(last = true)]
    command: Vec<OsString>,
}

/// The reason `wallaby mount` failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MountCommandError {
    #[error(transparent)]
    Flags(#[from] ClientError),
    #[error(transparent)]
    Mount(#[from] MountError),
    #[error("`wallaby mount` needs Linux; on this system, use the HTTP API or a libSQL client")]
    Unsupported,
    #[error(transparent)]
    Name(#[from] DatabaseError),
    #[error("a mount has at most {DATABASES_MAX} databases; start another mount for the rest")]
    TooManyDatabases,
}

/// Each takes a thread, and one of the mount connections of its leader.
const DATABASES_MAX: usize = 16;

fn databases(flags: &ClusterFlags) -> Result<BTreeSet<String>, MountCommandError> {
    let list = flags.database_name()?;
    let names = list.as_deref().unwrap_or(DEFAULT_DATABASE).split(',');
    let names: BTreeSet<_> = names.map(str::to_owned).collect();
    // The names become parts of paths and URLs.
    for name in names.iter().filter(|name| *name != DEFAULT_DATABASE) {
        name.parse::<DatabaseName>()?;
    }
    if names.len() > DATABASES_MAX {
        return Err(MountCommandError::TooManyDatabases);
    }
    Ok(names)
}

/// Runs a mount until a signal stops it or its command exits.
pub(crate) fn run(flags: MountFlags) -> Result<ExitCode, MountCommandError> {
    if !platform::SUPPORTS_MOUNTS {
        return Err(MountCommandError::Unsupported);
    }
    let (nodes, authorization) = flags.cluster.nodes_and_authorization()?;
    let format = if output::is_json() {
        LogFormat::Json
    } else {
        LogFormat::Text
    };
    logging::start(LogOptions {
        format,
        level: LevelFilter::INFO,
        raft: LevelFilter::OFF,
    });
    let config = MountConfig {
        directory: flags.directory,
        databases: databases(&flags.cluster)?,
        cache: flags.cache,
        name: flags.name,
        nodes,
        authorization,
        ca_file: flags.cluster.ca_cert,
        allows_others: flags.allow_other,
        wants_lease: !flags.command.is_empty(),
    };
    let status = mount::run(config, &flags.command)?;
    log_output::flush();
    Ok(status)
}
