//! Extracts the tables of `--tables` before the upload, so that the nodes need disk space only for
//! those tables.

use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use flate2::read::MultiGzDecoder;
use tempfile::{NamedTempFile, TempDir};
use wallaby_archive::SourceFile;
use wallaby_sql::{
    CancelToken, Extensions, ExtractError, MAGIC, Script, ValidationError, extract_copies,
    extract_tables,
};

use crate::archive_flags::{scratch_dir, with_spinner};
use crate::error::ClientError;
use crate::import::{GZIP_MAGIC, is_sqlite};
use crate::output::warn;

/// A temporary SQLite file.
pub(crate) struct Extracted {
    file: PathBuf,
    _directory: TempDir,
}

impl Extracted {
    pub(crate) fn path(&self) -> &Path {
        &self.file
    }
}

/// Returns a file with only these tables, or `None` if the whole file must be uploaded.
///
/// # Errors
/// The file lacks one of the tables, or is corrupt.
pub(crate) fn extract(
    file: &Path,
    tables: &[String],
    scratch: Option<&Path>,
) -> Result<Option<Extracted>, ClientError> {
    let names = trimmed(tables);
    // A dump may need the cluster's extensions, and the node also explains an empty list.
    if names.is_empty() || !is_sqlite(file)? {
        return Ok(None);
    }
    match extract_with(file, scratch, |from, into| {
        extract_tables(from, &names, into)
    }) {
        Err(ExtractError::Failed(cause)) => {
            warn(format_args!(
                "cannot extract the tables on this machine ({cause}); uploading the whole \
                 database, for which the leader needs disk space"
            ));
            Ok(None)
        }
        extracted => extracted.map(Some).map_err(|error| explain(error, file)),
    }
}

/// Returns a file with a plain copy of each table, under the name at its position in `copies`.
///
/// # Errors
/// The file lacks one of the tables, is corrupt, or cannot be read on this machine.
pub(crate) fn extract_as(
    file: &Path,
    names: (&[String], &[String]),
    scratch: Option<&Path>,
) -> Result<Extracted, ClientError> {
    let extracted = extract_with(file, scratch, |from, into| {
        extract_copies(from, names, into)
    });
    extracted.map_err(|error| explain(error, file))
}

/// The names of a comma-separated flag, as a node reads them.
pub(crate) fn trimmed(names: &[String]) -> Vec<String> {
    let names = names.iter().map(|name| name.trim().to_owned());
    names.filter(|name| !name.is_empty()).collect()
}

fn explain(error: ExtractError, file: &Path) -> ClientError {
    match error {
        ExtractError::Invalid(ValidationError::NoSuchTable { name, available }) => {
            ClientError::NoSuchTable {
                origin: file.display().to_string(),
                name,
                available,
            }
        }
        error => ClientError::Load {
            message: error.to_string(),
            is_additive: false,
        },
    }
}

/// Calls `work` with a plain SQLite file that has the data of `file`, and the path for its result.
fn extract_with(
    file: &Path,
    scratch: Option<&Path>,
    work: impl FnOnce(&Path, &Path) -> Result<(), ExtractError>,
) -> Result<Extracted, ExtractError> {
    let directory = scratch_dir(scratch).map_err(failed)?;
    let into = directory.path().join("tables.db");
    with_spinner(|progress| {
        progress("extracting the tables");
        let mut source = SourceFile::open(file).map_err(failed)?;
        let mut start = Vec::new();
        let read = (&mut source)
            .take(MAGIC.len() as u64)
            .read_to_end(&mut start);
        read.map_err(failed)?;
        if start == MAGIC && !source.has_wal() {
            let extracted = work(file, &into);
            source.check_unchanged().map_err(failed)?;
            return extracted;
        }
        let mut copy = NamedTempFile::new_in(&directory).map_err(failed)?;
        let mut content = start.chain(source);
        let copied = if start.starts_with(GZIP_MAGIC) {
            io::copy(&mut MultiGzDecoder::new(content), &mut copy)
        } else {
            io::copy(&mut content, &mut copy)
        };
        copied.map_err(failed)?;
        if !is_sqlite(copy.path()).map_err(failed)? {
            copy = run_dump(copy.path(), directory.path())?;
        }
        work(copy.path(), &into)
    })?;
    Ok(Extracted {
        file: into,
        _directory: directory,
    })
}

/// Builds the database of an SQL dump in `directory`.
fn run_dump(dump: &Path, directory: &Path) -> Result<NamedTempFile, ExtractError> {
    let built = NamedTempFile::new_in(directory).map_err(failed)?;
    wallaby_sql::build(
        &Script::scan(dump)?,
        built.path(),
        (PAGE_BYTES, u64::MAX),
        false,
        &Extensions::default(),
        Duration::MAX,
        &CancelToken::default(),
    )?;
    Ok(built)
}

fn failed(error: impl std::error::Error) -> ExtractError {
    ExtractError::Failed(error.to_string())
}

/// SQLite's default.
const PAGE_BYTES: u32 = 4096;
