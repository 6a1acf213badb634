//! Read-only inspection of SQLite databases, WAL files and Wallaby data directories, available as
//! `wallaby inspect` and `wal-inspect`.
//!
//! No locks are taken, so a running node can be inspected. Its files may then be read at different
//! points in time, and the output includes a note about that. Corrupt files are decoded as far as
//! possible, and the output reports where and why decoding stopped. The file formats are documented
//! and decoded in the crates that define them; this crate adds only a decoder for the contents of
//! database pages ([`crate::pages`]).
//!
//! | Exit code | Meaning |
//! |---|---|
//! | 0 | no corruption and no difference |
//! | 1 | corruption or a difference was found |
//! | 2 | usage error, or the requested data is unavailable |

mod arguments;
mod auxiliary;
mod database;
mod diff;
mod directory;
mod entries;
mod error;
mod extract;
mod history;
mod image;
mod kind;
mod log;
mod output;
mod page;
pub mod pages;
mod source;
mod summary;
mod verify;
mod wal_file;
mod wal_index;

use std::ffi::OsString;
use std::io::{self, Write};
use std::path::Path;

use arguments::{Arguments, Colour, Command};
use clap::Parser as _;
use error::{CommandError, CommandResult, InspectError, UsageError};
use kind::Input;
use output::{Format, Printer};
use wallaby_wal::PageNumber;

use crate::pages::Pages as _;

/// Runs the tool and returns its exit code. The first argument is the program name, and
/// `is_terminal` indicates whether `out` is a terminal.
pub fn run<A: Into<OsString> + Clone>(
    arguments: impl IntoIterator<Item = A>,
    out: &mut dyn Write,
    errors: &mut dyn Write,
    is_terminal: bool,
) -> u8 {
    let arguments: Vec<OsString> = arguments.into_iter().map(Into::into).collect();
    let is_json = arguments.iter().any(|argument| argument == "--json");
    let format_as = |key: &str, text: String| {
        if is_json {
            format!("{}\n", serde_json::json!({ key: text.trim_end() }))
        } else {
            text
        }
    };
    let parsed = match Arguments::try_parse_from(arguments) {
        Ok(parsed) => parsed,
        Err(error) => {
            let is_help = !error.use_stderr();
            // Write errors are ignored because there is nowhere left to report them.
            if is_help {
                drop(write!(out, "{}", format_as("help", error.to_string())));
            } else {
                drop(write!(errors, "{}", format_as("error", error.to_string())));
            }
            return if is_help { EXIT_OK } else { EXIT_ERROR };
        }
    };
    let colour = match parsed.color {
        Colour::Always => true,
        Colour::Auto => is_terminal && std::env::var_os("NO_COLOR").is_none_or(|no| no.is_empty()),
        Colour::Never => false,
    };
    let format = if parsed.json {
        Format::Json
    } else {
        Format::Text { colour }
    };
    let mut printer = Printer::new(out, format);
    let shown = command(&mut printer, &parsed.command);
    let code = if printer.found() { EXIT_FOUND } else { EXIT_OK };
    match shown.and_then(|()| printer.finish()) {
        Ok(()) => code,
        // The reader closed the pipe early, as `head` does.
        Err(CommandError::Output(error)) if error.kind() == io::ErrorKind::BrokenPipe => code,
        Err(error) => {
            drop(printer.finish());
            let text = format!("wal-inspect: {error}\n");
            drop(write!(errors, "{}", format_as("error", text)));
            EXIT_ERROR
        }
    }
}

fn command(printer: &mut Printer<'_>, command: &Command) -> CommandResult<()> {
    match command {
        Command::Summary { paths, kind } => {
            for path in paths {
                summary::show(printer, &Input::open(path, *kind)?)?;
            }
            Ok(())
        }
        Command::List { path, kind } => list(printer, &Input::open(path, *kind)?),
        Command::Show {
            path,
            kind,
            entry,
            frame,
            offset,
            page,
        } => {
            let page = page.map(number).transpose()?;
            let input = Input::open(path, *kind)?;
            show(printer, &input, (*entry, *frame, *offset, page))
        }
        Command::Diff {
            left,
            right,
            from,
            to,
            brief,
        } => difference(printer, left, right.as_deref(), (*from, *to), *brief),
        Command::Verify { paths, kind } => {
            for path in paths {
                verify_one(printer, &Input::open(path, *kind)?)?;
            }
            if !printer.found() {
                printer.note("no corruption found")?;
            }
            Ok(())
        }
        Command::Extract {
            path,
            index: Some(index),
            frame: None,
            output,
        } => extract::extract(printer, path, *index, output),
        Command::Extract {
            path,
            index: None,
            frame: Some(frame),
            output,
        } => extract::extract_frame(printer, path, *frame, output),
        Command::Extract { .. } => Err(UsageError::ExtractArguments.into()),
    }
}

fn difference(
    printer: &mut Printer<'_>,
    left: &Path,
    right: Option<&Path>,
    interval: (Option<u64>, Option<u64>),
    brief: bool,
) -> CommandResult<()> {
    match (right, interval) {
        (Some(right), (None, None)) => {
            let inputs = [Input::open(left, None)?, Input::open(right, None)?];
            compare(printer, inputs, brief)
        }
        (None, (Some(from), Some(to))) => match Input::open(left, None)? {
            Input::Directory(directory) => {
                summary::note_if_running(printer, &directory)?;
                diff::indexes(printer, &directory, from, to, brief)
            }
            _ => Err(UsageError::RangeNeedsDirectory.into()),
        },
        _ => Err(UsageError::DiffArguments.into()),
    }
}

fn number(page: u32) -> Result<PageNumber, UsageError> {
    PageNumber::new(page).ok_or(UsageError::PageZero)
}

fn list(printer: &mut Printer<'_>, input: &Input) -> CommandResult<()> {
    match input {
        Input::Database(image) => database::list(printer, image),
        Input::Directory(directory) => {
            summary::note_if_running(printer, directory)?;
            match &directory.log {
                Some(log) => entries::list(printer, log),
                None => printer.note("the data directory has no log"),
            }
        }
        Input::Log(log) => entries::list(printer, log),
        Input::Segment(segment, log_identity) => {
            entries::segment_list(printer, segment, *log_identity)
        }
        Input::Auxiliary(kind, path, bytes) => auxiliary::show(printer, *kind, path, bytes, true),
        Input::Wal(wal) => wal.list(printer),
        Input::WalIndex(index) => index.list(printer),
    }
}

/// The values of `--entry`, `--frame`, `--offset` and `--page`.
type Selection = (Option<u64>, Option<u32>, Option<u64>, Option<PageNumber>);

fn show(printer: &mut Printer<'_>, input: &Input, item: Selection) -> CommandResult<()> {
    match (input, item) {
        (Input::Directory(directory), (Some(entry), None, None, page)) => {
            summary::note_if_running(printer, directory)?;
            match &directory.log {
                Some(log) => entries::show(printer, (log, Some(directory)), entry, page),
                None => Err(InspectError::NoLog.into()),
            }
        }
        (Input::Log(log), (Some(entry), None, None, page)) => {
            entries::show(printer, (log, None), entry, page)
        }
        (Input::Directory(directory), (None, None, None, Some(page))) => {
            summary::note_if_running(printer, directory)?;
            database::show(printer, &directory.image()?, page)
        }
        (Input::Database(image), (None, None, None, Some(page))) => {
            database::show(printer, image, page)
        }
        (Input::Wal(wal), (None, Some(frame), None, None)) => wal.show(printer, frame),
        (Input::Segment(segment, log_identity), (None, None, Some(offset), None)) => {
            entries::show_record(printer, segment, *log_identity, offset)
        }
        (Input::Auxiliary(kind, path, bytes), (None, None, None, None)) => {
            auxiliary::show(printer, *kind, path, bytes, true)
        }
        _ => Err(UsageError::ShowArguments.into()),
    }
}

fn compare(printer: &mut Printer<'_>, inputs: [Input; 2], brief: bool) -> CommandResult<()> {
    match inputs {
        [Input::Database(left), Input::Database(right)] => {
            diff::databases(printer, [&left, &right], brief)
        }
        [Input::Directory(left), Input::Directory(right)] => {
            summary::note_if_running(printer, &left)?;
            summary::note_if_running(printer, &right)?;
            diff::directories(printer, [&left, &right], brief)
        }
        [left, right] => {
            if std::mem::discriminant(&left) != std::mem::discriminant(&right) {
                return Err(UsageError::DifferentKinds.into());
            }
            let mut rows = |input| {
                printer.start_capture();
                let listed = list(printer, input);
                let rows = printer.finish_capture();
                listed.map(|()| rows)
            };
            let rows = [rows(&left)?, rows(&right)?];
            diff::rows(printer, rows)
        }
    }
}

fn verify_one(printer: &mut Printer<'_>, input: &Input) -> CommandResult<()> {
    match input {
        Input::Database(image) => {
            if let Err(error) = &image.header
                && image.page_count().0 > 0
            {
                printer.corruption(error)?;
            }
            let path = image.path();
            summary::note_if_open(printer, image)?;
            verify::database(printer, || image::Image::open(path, None, None))
        }
        Input::Directory(directory) => {
            summary::note_if_running(printer, directory)?;
            verify::directory(printer, directory)
        }
        Input::Log(log) => verify::log(printer, log),
        Input::Segment(segment, log_identity) => {
            entries::segment_summary(printer, segment, *log_identity)
        }
        Input::Auxiliary(kind, path, bytes) => auxiliary::show(printer, *kind, path, bytes, false),
        Input::Wal(wal) => verify::wal(printer, wal),
        Input::WalIndex(index) => index.verify(printer, None),
    }
}

const EXIT_OK: u8 = 0;
const EXIT_FOUND: u8 = 1;
const EXIT_ERROR: u8 = 2;
