//! What is done to data before it is loaded, away from the cluster's database.
//!
//! | content | becomes |
//! |---|---|
//! | SQL | one transaction on the live database |
//! | SQL that replaces the database, writes the schema table or supplies tables | a SQLite file |
//! | a SQLite file | a database in the place of the present one, if it is fit |
//! | a SQLite file of which only some tables are wanted | one transaction that copies these |

use std::sync::Arc;
use std::time::Duration;

use crate::api::{LoadOptions, Refusal};
use crate::store::owner::{Load, LoadKind};
use crate::store::scratch::{Scratch, check_room, free_bytes};
use crate::store::upload::{Content, Upload, failed};
use sql::{self, Extensions, Import, Interest, Request, Script, Shape, Statement, Tables, Unfit};

/// Data that is about to be loaded.
pub(super) struct Preparation {
    pub(super) upload: Arc<Upload>,
    pub(super) options: LoadOptions,
    /// Whether the cluster enforces foreign keys.
    pub(super) foreign_keys: bool,
    /// Whether the database has nothing yet that a load could replace.
    pub(super) is_empty: bool,
    pub(super) page_bytes: u32,
    /// What one transaction may change.
    pub(super) bytes_max: u64,
    /// What the disk has to keep for others.
    pub(super) reserve_bytes: u64,
    pub(super) extensions: Extensions,
    pub(super) time_max: Duration,
}

impl Preparation {
    /// Says what the owner has to do, and what will not work afterwards. Blocks.
    pub(super) fn run(self) -> Result<(Load, Vec<String>), Refusal> {
        let dir = self.upload.dir();
        let scratch = || Scratch::name(dir).map_err(|error| failed(&error));
        let LoadOptions { tables, replace } = &self.options;
        let is_script = self.upload.content()? == Content::Script;
        let may_replace = replace.unwrap_or(!is_script || !tables.is_empty());
        let only_if_empty = !may_replace && tables.is_empty();
        let (mut files, mut remarks) = (Vec::new(), Vec::new());
        let source = if is_script {
            let script = Script::scan(self.upload.path()).map_err(unfit)?;
            if !may_replace && tables.is_empty() && !script.writes_schema {
                let kind = LoadKind::Import(Import::Script(script), Interest::default());
                return Ok((self.into_load(kind, files), remarks));
            }
            if only_if_empty && !self.is_empty {
                return Err(Refusal::Unfit(WRITES_SCHEMA.to_owned()));
            }
            let built = scratch()?;
            let free = free_bytes(dir).map_err(Refusal::Busy)?;
            let room = free.saturating_sub(self.reserve_bytes) / (COPIES + 1);
            let size = (self.page_bytes, self.bytes_max.min(room));
            let (into, extensions) = (built.path().to_owned(), &self.extensions);
            let result = sql::build(
                &script,
                &into,
                size,
                self.foreign_keys,
                extensions,
                self.time_max,
            );
            remarks = result.map_err(unfit)?;
            files.push(built);
            into
        } else if only_if_empty && !self.is_empty {
            return Err(Refusal::Unfit(NOT_EMPTY.to_owned()));
        } else {
            check_room(dir, self.upload.bytes()).map_err(Refusal::Busy)?;
            self.upload.path().to_owned()
        };
        let converted = scratch()?;
        let fit = sql::vet(
            &source,
            converted.path(),
            self.page_bytes,
            &self.extensions,
            self.time_max,
        );
        let fit = fit.map_err(unfit)?;
        files.push(converted);
        check_room(dir, fit.bytes.saturating_mul(COPIES)).map_err(Refusal::Busy)?;
        let kind = if tables.is_empty() {
            LoadKind::Database {
                path: fit.path,
                only_if_empty,
            }
        } else {
            // The foreign keys of these tables are checked against the live database instead.
            remarks.clear();
            let tables = Tables::select(&fit.path, tables, may_replace, &self.extensions);
            LoadKind::Import(Import::Tables(tables.map_err(unfit)?), Interest::default())
        };
        remarks.extend(fit.remarks);
        Ok((self.into_load(kind, files), remarks))
    }

    fn into_load(self, kind: LoadKind, files: Vec<Scratch>) -> Load {
        Load {
            kind,
            _files: (self.upload, files),
        }
    }
}

fn unfit(unfit: Unfit) -> Refusal {
    match unfit {
        Unfit::Damaged(_) | Unfit::Unsupported(_) => Refusal::Unfit(unfit.to_string()),
        Unfit::Failed(error) => failed(&error),
    }
}

/// A request of one text.
pub(super) fn alone(sql: String, shape: Shape) -> Request {
    let statement = Statement {
        sql,
        parameters: Vec::new(),
    };
    Request {
        statements: vec![statement],
        transaction: false,
        shape,
        statement_time_max: None,
        qualify_columns: false,
    }
}

const NOT_EMPTY: &str = "the database is not empty, and replacing it was not requested";
const WRITES_SCHEMA: &str = "this SQL writes the schema table, as dumps with full-text or R-tree \
     tables do, so it cannot be added to a database that is not empty. Name the tables to load \
     (/db/load?tables=a,b or wallaby import -tables a,b), or replace the whole database \
     (/db/load?replace or wallaby import -replace)";
/// The captured pages, the log, the WAL, and the main file once they are checkpointed.
const COPIES: u64 = 4;
