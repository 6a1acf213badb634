//! Extracts the tables of `--tables` before the upload, so that the nodes need disk space only for
//! those tables.

use std::io::{self, Read as _};
use std::path::Path;

use flate2::read::MultiGzDecoder;
use tempfile::TempDir;
use wallaby_archive::SourceFile;
use wallaby_sql::{ExtractError, MAGIC, ValidationError, extract_tables};

use crate::archive_flags::{scratch_dir, with_spinner};
use crate::error::ClientError;
use crate::import::is_sqlite;
use crate::output::warn;

/// The name of the extracted database in its directory.
pub(crate) const FILE: &str = "tables.db";

/// Returns a temporary directory with [`FILE`], or `None` if the whole file must be uploaded.
///
/// # Errors
/// The file lacks one of the tables, or is corrupt.
pub(crate) fn extract(
    file: &Path,
    tables: &[String],
    scratch: Option<&Path>,
) -> Result<Option<TempDir>, ClientError> {
    let names = tables.iter().map(|name| name.trim().to_owned());
    let names: Vec<_> = names.filter(|name| !name.is_empty()).collect();
    // Only a node can run a dump, and it also explains an empty list.
    if names.is_empty() || !is_sqlite(file)? {
        return Ok(None);
    }
    let directory = scratch_dir(scratch).map_err(|error| ExtractError::Failed(error.to_string()));
    let extracted = directory.and_then(|directory| {
        with_spinner(|progress| {
            progress("extracting the tables");
            extract_into(directory.path(), file, &names)
        })?;
        Ok(directory)
    });
    match extracted {
        Ok(directory) => Ok(Some(directory)),
        Err(ExtractError::Invalid(ValidationError::NoSuchTable { name, available })) => {
            Err(ClientError::NoSuchTable {
                origin: file.display().to_string(),
                name,
                available,
            })
        }
        Err(ExtractError::Invalid(error)) => Err(ClientError::Load {
            message: error.to_string(),
            is_additive: false,
        }),
        Err(ExtractError::Failed(cause)) => {
            warn(format_args!(
                "cannot extract the tables on this machine ({cause}); uploading the whole \
                 database, for which the leader needs disk space"
            ));
            Ok(None)
        }
    }
}

fn extract_into(directory: &Path, file: &Path, names: &[String]) -> Result<(), ExtractError> {
    let failed = |error: io::Error| ExtractError::Failed(error.to_string());
    let mut source = SourceFile::open(file).map_err(failed)?;
    let mut start = [0; MAGIC.len()];
    source.read_exact(&mut start).map_err(failed)?;
    let is_compressed = start != *MAGIC;
    if !is_compressed && !source.has_wal() {
        let extracted = extract_tables(file, names, &directory.join(FILE));
        source.check_unchanged().map_err(failed)?;
        return extracted;
    }
    let mut copy = tempfile::NamedTempFile::new_in(directory).map_err(failed)?;
    let mut content = start.chain(source);
    let copied = if is_compressed {
        io::copy(&mut MultiGzDecoder::new(content), &mut copy)
    } else {
        io::copy(&mut content, &mut copy)
    };
    copied.map_err(failed)?;
    extract_tables(copy.path(), names, &directory.join(FILE))
}
