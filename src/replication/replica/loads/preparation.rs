//! Validates and converts an upload before it is loaded, without touching the live database.
//!
//! | Upload | Loaded as |
//! |---|---|
//! | SQL | one transaction on the live database |
//! | SQL that replaces the database, writes the schema table or supplies tables | a SQLite file |
//! | a SQLite file | a replacement for the database, if the file is valid |
//! | a SQLite file with a selection of tables | one transaction that copies those tables |

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::OwnedSemaphorePermit;

use wallaby_runtime::requests::{LoadOptions, RequestError};
use wallaby_sql::{
    CancelToken, Extensions, Import, ImportContent, Script, Tables, ValidationError,
};
use wallaby_store::data_dir::scratch::{Scratch, check_space, free_bytes};
use wallaby_store::data_dir::upload::{Content, Upload, failed};
use wallaby_store::writer_thread::LoadSource;
use wallaby_wal::Settings;

/// An upload and the context needed to prepare it for loading.
pub(crate) struct Preparation {
    pub(crate) upload: Arc<Upload>,
    pub(crate) options: LoadOptions,
    pub(crate) archived: Option<Settings>,
    /// Whether rqlite's API enforces foreign keys.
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

/// What is to be loaded.
pub(crate) enum Prepared {
    /// A valid SQLite file replaces the database.
    File {
        path: PathBuf,
        only_if_empty: bool,
    },
    Import(Import),
}

impl Preparation {
    /// Returns what to load, its files, and warnings about the loaded data. Blocks.
    pub(crate) fn run(
        self,
        permit: OwnedSemaphorePermit,
    ) -> Result<(Prepared, LoadSource, Vec<String>), RequestError> {
        let mut files = Vec::new();
        let (prepared, notices) = self.prepare(&mut files)?;
        if matches!(&prepared, Prepared::File { path, .. } if path != self.upload.path()) {
            self.upload.consume();
        }
        let source = LoadSource {
            upload: self.upload,
            _converted: files,
            archived: self.archived,
            _permit: permit,
        };
        Ok((prepared, source, notices))
    }

    fn prepare(&self, files: &mut Vec<Scratch>) -> Result<(Prepared, Vec<String>), RequestError> {
        let dir = self.upload.dir();
        let mut scratch = || {
            let file = Scratch::name(dir).map_err(|error| failed(&error))?;
            let path = file.path().to_owned();
            files.push(file);
            Ok::<_, RequestError>(path)
        };
        let LoadOptions {
            tables, replace, ..
        } = &self.options;
        let is_script = self.upload.content()? == Content::Script;
        let may_replace = replace.unwrap_or(!is_script || !tables.is_empty());
        let only_if_empty = !may_replace && tables.is_empty();
        let whole = |path| Prepared::File {
            path,
            only_if_empty,
        };
        let mut path = self.upload.path().to_owned();
        let mut notices = Vec::new();
        if is_script {
            let script = Script::scan(&path).map_err(validation_error)?;
            if only_if_empty && !script.writes_schema {
                return Ok((self.import(ImportContent::Script(script)), notices));
            }
            if only_if_empty && !self.is_empty {
                return Err(RequestError::InvalidInput(WRITES_SCHEMA.to_owned()));
            }
            path = scratch()?;
            let available = free_bytes(dir)?.saturating_sub(self.reserve_bytes);
            let built = wallaby_sql::build(
                &script,
                &path,
                (self.page_bytes, self.bytes_max.min(available)),
                self.enforces_foreign_keys(),
                &self.extensions,
                self.time_max,
                &self.cancel_token,
            );
            notices = built.map_err(validation_error)?;
        } else if only_if_empty && !self.is_empty {
            return Err(RequestError::InvalidInput(NOT_EMPTY.to_owned()));
        } else if self.upload.is_verified()
            && !wallaby_sql::needs_conversion(&path, self.page_bytes).map_err(validation_error)?
        {
            return Ok((whole(path), notices));
        }
        let converted = scratch()?;
        let bytes = path.metadata().map_err(|error| failed(&error))?.len();
        let valid = wallaby_sql::validate(
            &path,
            check_space(dir, bytes).is_ok().then_some(&converted),
            self.page_bytes,
            &self.extensions,
            self.time_max,
        );
        let valid = valid.map_err(validation_error)?;
        if tables.is_empty() {
            return Ok((whole(valid.path), [notices, valid.notices].concat()));
        }
        // The foreign keys of these tables are checked against the live database instead.
        let tables = Tables::select(&valid.path, tables, may_replace, &self.extensions);
        let content = ImportContent::Tables(tables.map_err(validation_error)?);
        Ok((self.import(content), valid.notices))
    }

    fn enforces_foreign_keys(&self) -> bool {
        self.options.foreign_keys.unwrap_or(self.foreign_keys)
    }

    fn import(&self, content: ImportContent) -> Prepared {
        Prepared::Import(Import {
            content,
            foreign_keys: self.enforces_foreign_keys(),
        })
    }
}

fn validation_error(validation_error: ValidationError) -> RequestError {
    match validation_error {
        ValidationError::Internal(error) => failed(&error),
        error @ ValidationError::NoSpace => RequestError::Busy(error.to_string()),
        other => RequestError::InvalidInput(other.to_string()),
    }
}

const NOT_EMPTY: &str = "the database is not empty, and replacing it was not requested";
const WRITES_SCHEMA: &str = "this SQL writes the schema table, as dumps with full-text or R-tree \
     tables do, so it cannot be added to a database that is not empty. Name the tables to load \
     (/db/load?tables=a,b or wallaby import --tables a,b), or replace the whole database \
     (/db/load?replace or wallaby import --replace)";
