//! The `summary` command: prints an overview of an input.

use super::directory::Directory;
use super::error::CommandResult;
use super::image::Image;
use super::kind::Input;
use super::output::{Printer, Row};
use super::source::Source;
use super::wal_file::WalFile;
use super::wal_index::WalIndex;
use super::{auxiliary, database, entries};

pub(super) fn show(printer: &mut Printer<'_>, input: &Input) -> CommandResult<()> {
    match input {
        Input::Database(image) => {
            note_if_open(printer, image)?;
            database::summary(printer, image)
        }
        Input::Directory(directory) => self::directory(printer, directory),
        Input::Log(log) => entries::summary(printer, log),
        Input::Segment(segment, log_identity) => {
            entries::segment_summary(printer, segment, *log_identity)
        }
        Input::Auxiliary(kind, path, bytes) => auxiliary::show(printer, *kind, path, bytes, false),
        Input::Wal(wal) => wal.summary(printer),
        Input::WalIndex(index) => index.summary(printer),
    }
}

/// Prints a note if another process has the database open.
pub(super) fn note_if_open(printer: &mut Printer<'_>, image: &Image) -> CommandResult<()> {
    match image.lock_holder() {
        None => Ok(()),
        Some(process) => printer.note(format!(
            "{} is in use by {process}; it is read without locks, so the WAL and the \
             database file may be inconsistent with each other",
            image.path().display()
        )),
    }
}

/// Prints a note if the node is running, because its files may change while they are read.
pub(super) fn note_if_running(
    printer: &mut Printer<'_>,
    directory: &Directory,
) -> CommandResult<()> {
    match &directory.lock_holder {
        None => Ok(()),
        Some(process) => printer.note(format!(
            "{} is in use by {process}; files are read one at a time without locks, so \
             the WAL, the WAL-index and the log tail may be partially written or newer than the \
             other files",
            directory.path.display()
        )),
    }
}

fn directory(printer: &mut Printer<'_>, directory: &Directory) -> CommandResult<()> {
    note_if_running(printer, directory)?;
    match &directory.identity {
        None => printer.note("there is no identity file")?,
        Some(Ok(identity)) => printer.details(&auxiliary::identity_row(identity))?,
        Some(Err(error)) => printer.corruption(error)?,
    }
    match &directory.record {
        None => printer.note("there is no checkpoint record")?,
        Some(Ok(record)) => auxiliary::show_checkpoint_record(printer, record)?,
        Some(Err(error)) => printer.corruption(error)?,
    }
    match directory.hashes() {
        None => {}
        Some(Ok(hashes)) => auxiliary::show_hashes(printer, &hashes, false)?,
        Some(Err(error)) => printer.corruption(error)?,
    }
    if let Some(Err(error)) = &directory.installing {
        printer.corruption(error)?;
    }
    if let Some(installing) = directory.installing() {
        printer.details(
            &Row::new("installing")
                .with("applied", installing.manifest.applied.to_string())
                .with("pages_received", installing.pages.contents().count())
                .with("database_pages", installing.manifest.page_count.0),
        )?;
    }
    if directory.incoming().exists() {
        auxiliary::spool(printer, &directory.incoming(), false)?;
    }
    if let Some(log) = &directory.log {
        entries::summary(printer, log)?;
    }
    if directory.main().exists() {
        database::summary(printer, &directory.image()?)?;
    }
    if directory.is_closed() && directory.wal().exists() {
        printer.note("the node was shut down cleanly; the next startup does not need the WAL")?;
    }
    if let Some(source) = Source::find(&directory.wal())? {
        WalFile::open(source)?.summary(printer)?;
    }
    if let Some(source) = Source::find(&directory.wal_index())? {
        WalIndex::open(source)?.summary(printer)?;
    }
    Ok(())
}
