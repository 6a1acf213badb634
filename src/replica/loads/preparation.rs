//! Validates and converts an upload before it is loaded, without touching the live database.
//!
//! | Upload | Loaded as |
//! |---|---|
//! | SQL | one transaction on the live database |
//! | SQL that replaces the database, writes the schema table or supplies tables | a SQLite file |
//! | a SQLite file | a replacement for the database, if the file is valid |
//! | a SQLite file with a selection of tables | one transaction that copies those tables |

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::OwnedSemaphorePermit;

use runtime::requests::{LoadOptions, RequestError};
use sql::{CancelToken, Extensions, Import, Script, Tables, ValidationError};
use store::scratch::{Scratch, check_space, free_bytes};
use store::upload::{Content, Upload, failed};
use store::writer_thread::{Load, LoadKind};

/// An upload and the context needed to prepare it for loading.
pub(crate) struct Preparation {
    pub(crate) upload: Arc<Upload>,
    pub(crate) options: LoadOptions,
    /// Whether the cluster enforces foreign keys.
    pub(crate) foreign_keys: bool,
    /// Whether the database has no user-defined objects that a load could replace.
    pub(crate) is_empty: bool,
    pub(crate) page_bytes: u32,
    /// The maximum size of a transaction.
    pub(crate) bytes_max: u64,
    /// The disk space that must remain free for other uses.
    pub(crate) reserve_bytes: u64,
    pub(crate) extensions: Extensions,
    pub(crate) time_max: Duration,
    /// Interrupts the SQL of the upload, here and on the writer.
    pub(crate) cancel_token: CancelToken,
}

impl Preparation {
    /// Returns the job for the writer thread, and warnings about the loaded data. Blocks.
    pub(crate) fn run(
        self,
        permit: OwnedSemaphorePermit,
    ) -> Result<(Load, Vec<String>), RequestError> {
        let dir = self.upload.dir();
        let scratch = || Scratch::name(dir).map_err(|error| failed(&error));
        let LoadOptions { tables, replace } = &self.options;
        let is_script = self.upload.content()? == Content::Script;
        let may_replace = replace.unwrap_or(!is_script || !tables.is_empty());
        let only_if_empty = !may_replace && tables.is_empty();
        let mut files = Vec::new();
        let mut notices = Vec::new();
        let source = if is_script {
            let script = Script::scan(self.upload.path()).map_err(validation_error)?;
            if !may_replace && tables.is_empty() && !script.writes_schema {
                let kind = LoadKind::Import(Import::Script(script), self.cancel_token.clone());
                return Ok((self.into_load(kind, files, permit), notices));
            }
            if only_if_empty && !self.is_empty {
                return Err(RequestError::InvalidInput(WRITES_SCHEMA.to_owned()));
            }
            let built = scratch()?;
            let free = free_bytes(dir)?;
            let available = free.saturating_sub(self.reserve_bytes) / (COPIES + 1);
            let size = (self.page_bytes, self.bytes_max.min(available));
            let into = built.path().to_owned();
            let extensions = &self.extensions;
            let result = sql::build(
                &script,
                &into,
                size,
                self.foreign_keys,
                extensions,
                self.time_max,
                &self.cancel_token,
            );
            notices = result.map_err(validation_error)?;
            files.push(built);
            into
        } else if only_if_empty && !self.is_empty {
            return Err(RequestError::InvalidInput(NOT_EMPTY.to_owned()));
        } else {
            check_space(dir, self.upload.bytes())?;
            self.upload.path().to_owned()
        };
        let converted = scratch()?;
        let fit = sql::validate(
            &source,
            converted.path(),
            self.page_bytes,
            &self.extensions,
            self.time_max,
        );
        let fit = fit.map_err(validation_error)?;
        files.push(converted);
        check_space(dir, fit.bytes.saturating_mul(COPIES))?;
        let kind = if tables.is_empty() {
            LoadKind::Database {
                path: fit.path,
                only_if_empty,
            }
        } else {
            // The foreign keys of these tables are checked against the live database instead.
            notices.clear();
            let tables = Tables::select(&fit.path, tables, may_replace, &self.extensions);
            LoadKind::Import(
                Import::Tables(tables.map_err(validation_error)?),
                self.cancel_token.clone(),
            )
        };
        notices.extend(fit.notices);
        Ok((self.into_load(kind, files, permit), notices))
    }

    fn into_load(self, kind: LoadKind, files: Vec<Scratch>, permit: OwnedSemaphorePermit) -> Load {
        Load {
            kind,
            archived: None,
            files: (self.upload, files),
            _permit: permit,
        }
    }
}

fn validation_error(validation_error: ValidationError) -> RequestError {
    match validation_error {
        ValidationError::Internal(error) => failed(&error),
        other => RequestError::InvalidInput(other.to_string()),
    }
}

const NOT_EMPTY: &str = "the database is not empty, and replacing it was not requested";
const WRITES_SCHEMA: &str = "this SQL writes the schema table, as dumps with full-text or R-tree \
     tables do, so it cannot be added to a database that is not empty. Name the tables to load \
     (/db/load?tables=a,b or wallaby import -tables a,b), or replace the whole database \
     (/db/load?replace or wallaby import -replace)";
/// A load needs disk space for the captured pages, the log, the WAL and the database file.
pub(crate) const COPIES: u64 = 4;
