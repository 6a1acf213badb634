//! Errors that stop a command.
//!
//! These errors result in exit code 2. Corruption in the inspected files is not an error of the
//! command: it is reported in the output and results in exit code 1.

use std::io;
use std::path::{Path, PathBuf};

use wallaby_wal::{DeltaError, PageNumber, Position};

use crate::pages::ReadError;

pub(crate) type CommandResult<T> = Result<T, CommandError>;

/// The reason why a command stopped early.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CommandError {
    #[error(transparent)]
    Usage(#[from] UsageError),
    #[error(transparent)]
    Inspect(#[from] InspectError),
    #[error("cannot write the output: {0}")]
    Output(#[from] io::Error),
}

/// An invalid combination of arguments.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UsageError {
    #[error("diff needs two paths, or one data directory with --from and --to")]
    DiffArguments,
    #[error("cannot compare inputs of different kinds")]
    DifferentKinds,
    #[error("extract needs a data directory with --index, or a database with --frame")]
    ExtractArguments,
    #[error("page numbers start at 1")]
    PageZero,
    #[error("--from and --to require a data directory")]
    RangeNeedsDirectory,
    #[error("--from must not be greater than --to")]
    RangeReversed,
    #[error(
        "specify what to show: --entry (optionally with --page) for a data directory or log, \
         --page for a data directory or database, --frame for a WAL, or --offset for a segment"
    )]
    ShowArguments,
}

/// A failure to read an input, find the requested object or write an extracted database.
#[derive(Debug, thiserror::Error)]
pub(crate) enum InspectError {
    #[error("cannot {operation} {}: {source}", path.display())]
    Io {
        operation: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    #[error("cannot create or write a temporary file: {0}")]
    TempFile(#[source] io::Error),
    #[error("{} is not a regular file", .0.display())]
    NotAFile(PathBuf),
    #[error("{} no longer exists", .0.display())]
    FileRemoved(PathBuf),
    #[error("cannot detect the file type of {}; specify it with --as", .0.display())]
    UnknownFileType(PathBuf),
    #[error("{} is neither a data directory nor a log directory", .0.display())]
    UnknownDirectory(PathBuf),
    #[error("the data directory has no log")]
    NoLog,
    #[error("the segment that contains entry {0} is missing")]
    SegmentMissing(Position),
    #[error("entry {0} not found: the log is empty")]
    EmptyLog(u64),
    #[error("entry {index} not found: the log contains entries {first} to {last}")]
    EntryNotFound { index: u64, first: u64, last: u64 },
    #[error("entry {0}: {1}")]
    InvalidDelta(Position, #[source] DeltaError),
    #[error(
        "the entry stores page {0} as a patch; to show the full page, specify a data directory \
         that contains the previous version of the page"
    )]
    PageIsPatch(PageNumber),
    #[error("the entry does not contain page {0}")]
    PageNotInEntry(PageNumber),
    #[error("no record starts at offset {0}; use `list` to find record offsets")]
    NoRecordAt(u64),
    #[error("the WAL has no readable frames")]
    NoFrames,
    #[error("frame {frame} not found: the WAL contains frames 1 to {frames}")]
    FrameNotFound { frame: u32, frames: u32 },
    #[error(transparent)]
    Page(#[from] ReadError),
    #[error("index {0} is not reachable: {1}")]
    Unreachable(u64, UnreachableReason),
}

impl InspectError {
    /// Returns a `map_err` closure that adds the operation and the path to an I/O error.
    pub(crate) fn io(operation: &'static str, path: &Path) -> impl Copy + Fn(io::Error) -> Self {
        move |source| Self::Io {
            operation,
            path: path.to_owned(),
            source,
        }
    }
}

/// The reason why the database state at a log index cannot be reconstructed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UnreachableReason {
    #[error("the log contains entries {first} to {last}")]
    OutsideLog { first: u64, last: u64 },
    #[error("the log is empty and the database is at entry {0}")]
    EmptyLog(u64),
    #[error("there are no log entries and no checkpoint record")]
    NoHistory,
    #[error(
        "the database file contains later transactions, and the log does not reach back to the \
         last transaction before that index"
    )]
    LogTooShort,
    /// Each page is listed with the first later entry that overwrote it.
    #[error(
        "later entries overwrote pages whose earlier versions are not in the log ({}); \
         no output file was written",
        abbreviated_list(.0.iter().map(|(page, entry)| format!("page {page} by entry {entry}")))
    )]
    Overwritten(Vec<(PageNumber, u64)>),
}

/// Joins the first few items with commas and appends the number of omitted items.
pub(crate) fn abbreviated_list(items: impl ExactSizeIterator<Item = String>) -> String {
    let omitted = items.len().saturating_sub(LIST_ITEMS_MAX);
    let shown = items.take(LIST_ITEMS_MAX).collect::<Vec<_>>().join(", ");
    match omitted {
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}

const LIST_ITEMS_MAX: usize = 10;
