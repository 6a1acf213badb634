//! Validates an uploaded SQLite file in isolation, before it can affect the live database.
//!
//! | Check | Rejected if |
//! |---|---|
//! | file size | shorter than the header, one page, or the size that the header specifies |
//! | page size | not a power of two from 512 to 65536 |
//! | content | the b-tree structure is corrupt |
//! | schema | it is too large, or an object has an invalid type or would break a virtual table |
//!
//! An index that contradicts its table is rebuilt. Other findings of `PRAGMA integrity_check` are
//! returned as notices, as are objects that need an application-defined function or collation.
//! SQLite also opens such files, and only some statements fail.
//!
//! A file with a different page size or in UTF-16 is converted. Both journal modes and all
//! `auto_vacuum` modes are accepted.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rusqlite::{Connection, ErrorCode, ffi};

use crate::dump::DumpError;
use crate::failure::Failure;
use crate::functions::extensions::Extensions;
use crate::guard::wide_calls;
use crate::load::build;
use crate::load::integrity::{self, IntegrityError, Report};
use crate::load::private::{self, JournalMode, Origin};
use crate::load::reindex;
use crate::load::violations::ForeignKeyError;
use crate::schema::schema_size::{self, SchemaTooLarge};
use crate::schema::shadow_dependents;
use crate::schema::strings;
use wallaby_pages::{Error, LargeCachePermit};

/// The first 16 bytes of every SQLite database.
pub const MAGIC: &[u8; 16] = b"SQLite format 3\0";

const HEADER_BYTES: usize = 100;

/// Why an uploaded database or script cannot be loaded. Every variant except [`Self::Internal`] is
/// caused by the input.
#[derive(Debug, thiserror::Error)]
pub enum ValidationError {
    /// SQLite found corruption. Holds SQLite's message.
    #[error("the SQLite file is corrupt: {0}")]
    Corrupt(String),
    /// The database header is invalid or contradicts the file size.
    #[error("the SQLite file is corrupt: {0}")]
    InvalidHeader(#[from] HeaderError),
    /// The file must be converted, and the caller has no space for the result.
    #[error(
        "not enough disk space to convert the SQLite file, which needs a second copy; enlarge the \
         leader's disk, or give the file UTF-8 and the page size of the database first"
    )]
    NoSpace,
    /// Validation exceeded its timeout.
    #[error("the SQLite file took too long to check; load it as several smaller SQL files")]
    Timeout,
    /// The schema needs too much memory.
    #[error(transparent)]
    SchemaTooLarge(#[from] SchemaTooLarge),
    /// An object of the schema would break a virtual table. Holds the error message.
    #[error("{0}")]
    UnsafeSchema(String),
    /// The `type` of this object in `sqlite_schema` is not one that SQLite writes.
    #[error(
        "the type of {0:?} in sqlite_schema must be exactly 'table', 'index', 'view' or 'trigger'; \
         correct it in sqlite3 with PRAGMA writable_schema"
    )]
    ObjectType(String),
    /// A UTF-16 database could not be converted to UTF-8.
    #[error(transparent)]
    Conversion(DumpError),
    /// A selected table does not exist in the file.
    #[error("the file has no table {name}; it has {}", list_tables(.available))]
    NoSuchTable {
        /// The selected table.
        name: String,
        /// The tables that the file contains, sorted by name.
        available: Vec<String>,
    },
    /// The input is not UTF-8 text, or contains a statement that is too long.
    #[error(transparent)]
    InvalidScript(std::io::Error),
    /// The script failed or is incomplete. Holds the error message.
    #[error("{0}")]
    ScriptFailed(String),
    /// The script does not create a database.
    #[error("the SQL creates nothing; the database was not changed")]
    EmptyScript,
    /// The script enforces foreign keys and violates them.
    #[error(transparent)]
    ForeignKeys(#[from] ForeignKeyError),
    /// Validation failed because of a local problem, such as an I/O error.
    #[error(transparent)]
    Internal(Error),
}

fn list_tables(names: &[String]) -> String {
    if names.is_empty() {
        "no tables".to_owned()
    } else {
        names.join(", ")
    }
}

/// A defect in the header of a SQLite file (SQLite: "Database File Format", section 1.3).
#[derive(Debug, thiserror::Error)]
pub enum HeaderError {
    /// The file is shorter than the header. Holds the file size in bytes.
    #[error("the file has {0} bytes and is shorter than the {HEADER_BYTES}-byte header")]
    TooShort(u64),
    /// The file does not start with [`MAGIC`].
    #[error("the file does not start with the SQLite magic string")]
    BadMagic,
    /// The page size is not a power of two from 512 to 65536.
    #[error("invalid page size {0}")]
    PageSize(u32),
    /// The read or write format version is neither 1 nor 2, or the schema format is above 4.
    #[error("unknown file format version")]
    FormatVersion,
    /// The text encoding is neither UTF-8 nor UTF-16.
    #[error("unknown text encoding")]
    TextEncoding,
    /// The file size does not match the page count and page size.
    #[error(
        "the file has {file_bytes} bytes, but its header specifies {pages} pages of {page_bytes} \
         bytes; the file may be truncated"
    )]
    SizeMismatch {
        /// The size of the file.
        file_bytes: u64,
        /// The page count.
        pages: u64,
        /// The page size.
        page_bytes: u32,
    },
}

/// A database that passed validation.
#[derive(Debug)]
pub struct ValidatedFile {
    /// The path of the original file, or of the converted copy.
    pub path: PathBuf,
    /// The size of the database in bytes.
    pub bytes: u64,
    /// Warnings for the client, one line each.
    pub notices: Vec<String>,
}

/// Validates the database at `path`, which must not be in use, and normalizes it to rollback
/// journal mode, UTF-8 and pages of `page_bytes`. If conversion is necessary, the result is written
/// to `converted`, which must not exist. Blocks while reading the file. `timeout` applies
/// separately to the check and to the conversion.
///
/// # Errors
///
/// See [`ValidationError`].
pub fn validate(
    path: &Path,
    converted: Option<&Path>,
    page_bytes: u32,
    extensions: &Extensions,
    timeout: Duration,
) -> Result<ValidatedFile, ValidationError> {
    let mut header = Header::read(path)?;
    private::set_journal_mode(path, JournalMode::Delete).map_err(ValidationError::Internal)?;
    // The check looks each row up in each index.
    let large_cache = wallaby_pages::permit_large_cache();
    let open = || open_upload(path, large_cache.as_ref(), extensions, timeout);
    let connection = open()?;
    schema_size::check(&connection)?;
    check_object_types(&connection)?;
    shadow_dependents::check(&connection, "main")
        .and_then(|()| wide_calls::check_schema(&connection))
        .map_err(|failure| match failure.code {
            ffi::SQLITE_ERROR => ValidationError::UnsafeSchema(failure.message),
            _ => failure.into(),
        })?;
    let mut report = integrity::check(connection)?;
    let mut repairs = reindex::repair(&open()?, &report)?;
    if !repairs.notices.is_empty() {
        // An index that could not be evaluated may have hidden the findings about others.
        report = integrity::check(open()?)?;
        if !report.inconsistencies.is_empty() {
            repairs
                .notices
                .extend(reindex::repair(&open()?, &report)?.notices);
            repairs.notices.sort();
            repairs.notices.dedup();
            report = integrity::check(open()?)?;
        }
        header = Header::read(path)?;
    }
    let mut notices = [repairs.notices, notices(report)].concat();
    if !header.needs_conversion(page_bytes) && !repairs.has_dropped_tables {
        return Ok(ValidatedFile {
            path: path.to_owned(),
            bytes: header.bytes,
            notices,
        });
    }
    let converted = converted.ok_or(ValidationError::NoSpace)?;
    if header.is_utf16 {
        let skipped = build::convert_to_utf8(path, converted, page_bytes, extensions, timeout)?;
        notices.extend(skipped);
    } else {
        private::vacuum_into(&open()?, converted, page_bytes).map_err(from_database_error)?;
    }
    let bytes = std::fs::metadata(converted).map(|metadata| metadata.len());
    Ok(ValidatedFile {
        path: converted.to_owned(),
        bytes: bytes
            .map_err(|source| ValidationError::Internal(Error::io("read", converted, source)))?,
        notices,
    })
}

fn open_upload(
    path: &Path,
    large_cache: Option<&LargeCachePermit>,
    extensions: &Extensions,
    timeout: Duration,
) -> Result<Connection, ValidationError> {
    let open = || {
        let connection = private::open(path, Origin::Received, extensions, timeout)?;
        if let Some(permit) = large_cache {
            private::enlarge_cache(&connection, permit)?;
        }
        Ok(connection)
    };
    // Opening parses the schema.
    match open() {
        Err(Error::Sqlite(error)) if error.sqlite_error_code() == Some(ErrorCode::OutOfMemory) => {
            Err(SchemaTooLarge.into())
        }
        opened => opened.map_err(from_database_error),
    }
}

/// Whether a database with pages of `page_bytes` cannot take the pages of this file as they are.
///
/// # Errors
///
/// The header is invalid, or cannot be read.
pub fn needs_conversion(path: &Path, page_bytes: u32) -> Result<bool, ValidationError> {
    Ok(Header::read(path)?.needs_conversion(page_bytes))
}

/// SQLite ignores the case of a type when it reads the schema, but not in its own queries. A table
/// of the type `TABLE` therefore works until VACUUM, or a change of the page size, drops it.
fn check_object_types(connection: &Connection) -> Result<(), ValidationError> {
    let sql = "SELECT substr(name, 1, 64) FROM sqlite_schema \
               WHERE type NOT IN ('table', 'index', 'view', 'trigger') LIMIT 1";
    let invalid = strings(connection, sql, &[])?.pop();
    invalid.map_or(Ok(()), |name| Err(ValidationError::ObjectType(name)))
}

fn notices(report: Report) -> Vec<String> {
    let mut notices = report.inconsistencies;
    if report.unused_pages > 0 {
        notices.push("the file has pages that are never used; VACUUM reclaims them".to_owned());
    }
    notices.extend(report.unchecked.into_iter().map(|line| {
        format!(
            "{line}; statements that need a missing function, collation or module fail until all \
             nodes load an extension that defines it (--extensions-path)"
        )
    }));
    notices
}

impl From<Failure> for ValidationError {
    fn from(failure: Failure) -> Self {
        if failure.code == ffi::SQLITE_INTERRUPT {
            return Self::Timeout;
        }
        let code = ffi::Error::new(failure.code);
        match failure.into() {
            IntegrityError::Corrupt(message) => Self::Corrupt(message),
            IntegrityError::Io(message) => {
                Self::Internal(rusqlite::Error::SqliteFailure(code, Some(message)).into())
            }
        }
    }
}

/// Classifies a SQLite error by its result code. Any other error is internal.
pub(crate) fn from_database_error(error: Error) -> ValidationError {
    match error {
        Error::Sqlite(error @ rusqlite::Error::SqliteFailure(..)) => Failure::from(error).into(),
        other => ValidationError::Internal(other),
    }
}

/// The header fields that validation needs.
struct Header {
    page_bytes: u32,
    is_utf16: bool,
    bytes: u64,
}

impl Header {
    const fn needs_conversion(&self, page_bytes: u32) -> bool {
        self.page_bytes != page_bytes || self.is_utf16
    }

    fn read(path: &Path) -> Result<Self, ValidationError> {
        let fail = |source| ValidationError::Internal(Error::io("read", path, source));
        let file = File::open(path).map_err(fail)?;
        let length = file.metadata().map_err(fail)?.len();
        if length < HEADER_BYTES as u64 {
            return Err(HeaderError::TooShort(length).into());
        }
        let mut header = [0; HEADER_BYTES];
        file.read_exact_at(&mut header, 0).map_err(fail)?;
        Ok(Self::parse(&header, length)?)
    }

    fn parse(header: &[u8; HEADER_BYTES], length: u64) -> Result<Self, HeaderError> {
        if !header.starts_with(MAGIC) {
            return Err(HeaderError::BadMagic);
        }
        let page_bytes = match u16::from_be_bytes([header[16], header[17]]) {
            1 => 65536,
            bytes => u32::from(bytes),
        };
        if !(512..=65536).contains(&page_bytes) || !page_bytes.is_power_of_two() {
            return Err(HeaderError::PageSize(page_bytes));
        }
        // SQLite checks only the lowest byte of the schema format, but the switch checks all four.
        if !matches!(header[18..20], [1 | 2, 1 | 2]) || read_u32(header, 44) > 4 {
            return Err(HeaderError::FormatVersion);
        }
        let is_utf16 = match read_u32(header, 56) {
            0 | 1 => false,
            2 | 3 => true,
            _ => return Err(HeaderError::TextEncoding),
        };
        // SQLite trusts the page count only if the two change counters match, because old versions
        // did not update it.
        let page_count = read_u32(header, 28);
        let is_count_valid = page_count > 0 && read_u32(header, 24) == read_u32(header, 92);
        let pages = if is_count_valid {
            u64::from(page_count)
        } else {
            length / u64::from(page_bytes)
        };
        let bytes = pages * u64::from(page_bytes);
        if pages == 0 || length < bytes || !length.is_multiple_of(u64::from(page_bytes)) {
            return Err(HeaderError::SizeMismatch {
                file_bytes: length,
                pages,
                page_bytes,
            });
        }
        Ok(Self {
            page_bytes,
            is_utf16,
            bytes,
        })
    }
}

fn read_u32(bytes: &[u8], offset: usize) -> u32 {
    let mut read_u32 = [0; 4];
    read_u32.copy_from_slice(&bytes[offset..offset + 4]);
    u32::from_be_bytes(read_u32)
}
