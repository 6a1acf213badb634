//! Command-line arguments.

use std::path::PathBuf;

use clap::{Parser, Subcommand, ValueEnum};

use super::kind::Kind;

/// Inspect SQLite databases, WAL files and Wallaby data directories.
///
/// Inputs are opened read-only and no locks are taken, so a running node can be inspected. A path
/// can be a data directory, a log directory or a single file. The file type is detected from the
/// file header.
///
/// Exit codes: 0 if no problems were found; 1 if corruption or a difference was found; 2 on a usage
/// error or if the requested data is unavailable.
#[derive(Debug, Parser)]
#[command(name = "wal-inspect", version)]
pub(super) struct Arguments {
    /// Print one JSON object per line instead of text
    #[arg(long, global = true)]
    pub(super) json: bool,
    /// When to use colours; `auto` uses them on a terminal unless NO_COLOR is set
    #[arg(long, global = true, default_value = "auto", value_name = "WHEN")]
    pub(super) color: Colour,
    #[command(subcommand)]
    pub(super) command: Command,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(super) enum Colour {
    Always,
    Auto,
    Never,
}

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Print an overview of each path
    Summary {
        #[arg(required = true)]
        paths: Vec<PathBuf>,
        /// Override the detected file type
        #[arg(long = "as", value_name = "KIND")]
        kind: Option<Kind>,
    },
    /// List the frames, pages or records of a file, or the log entries of a data directory
    List {
        path: PathBuf,
        /// Override the detected file type
        #[arg(long = "as", value_name = "KIND")]
        kind: Option<Kind>,
    },
    /// Show one log entry, frame, record or page in detail
    Show {
        path: PathBuf,
        /// Override the detected file type
        #[arg(long = "as", value_name = "KIND")]
        kind: Option<Kind>,
        /// Index of the log entry
        #[arg(long, value_name = "INDEX")]
        entry: Option<u64>,
        /// WAL frame number, starting at 1
        #[arg(long)]
        frame: Option<u32>,
        /// Byte offset of the record in a log segment
        #[arg(long)]
        offset: Option<u64>,
        /// Page number in the database, or in the entry selected with --entry
        #[arg(long)]
        page: Option<u32>,
    },
    /// Compare two databases, data directories or files, or the states at two log indexes
    ///
    /// For two data directories, the output names the entry that wrote each differing page and the
    /// side on which the page is corrupt.
    Diff {
        left: PathBuf,
        right: Option<PathBuf>,
        /// Log index of the earlier state (data directory only)
        #[arg(long, value_name = "INDEX")]
        from: Option<u64>,
        /// Log index of the later state (data directory only)
        #[arg(long, value_name = "INDEX")]
        to: Option<u64>,
        /// List the differing pages without their contents
        #[arg(long)]
        brief: bool,
    },
    /// Verify checksums, page hashes and b-tree structure
    Verify {
        #[arg(required = true)]
        paths: Vec<PathBuf>,
        /// Override the detected file type
        #[arg(long = "as", value_name = "KIND")]
        kind: Option<Kind>,
    },
    /// Write an earlier state of the database to a new file
    ///
    /// For a data directory, writes the state after a log entry and verifies it against the
    /// database hash in the log. For a database with a WAL, writes the state after the last
    /// transaction that ends at or before a frame.
    Extract {
        path: PathBuf,
        /// Index of the last log entry to include
        #[arg(long)]
        index: Option<u64>,
        /// Last WAL frame to include, starting at 1; 0 ignores the WAL
        #[arg(long)]
        frame: Option<u32>,
        /// Output file, which must not exist
        #[arg(long, short)]
        output: PathBuf,
    },
}
