//! `wallaby import FILE`: a SQLite file, or SQL text, into the database of a running cluster.

use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};

use flate2::read::GzDecoder;

use crate::address::escaped;
use crate::out::say;
use crate::switch::switch;
use crate::{ClientError, Cluster, ClusterFlags, transfer};

/// The flags of `wallaby import`.
#[derive(clap::Args)]
pub struct ImportFlags {
    /// Which cluster.
    #[command(flatten)]
    pub cluster: ClusterFlags,
    /// Replace the whole database by the file; with -tables, replace only those tables.
    #[arg(long, num_args = 0..=1, require_equals = true, default_value = "false",
        default_missing_value = "true", value_parser = switch, value_name = "BOOL")]
    pub replace: bool,
    /// Load only these tables (comma-separated), and leave the others alone.
    #[arg(long, value_name = "LIST")]
    pub tables: Option<String>,
    /// What to load.
    pub file: PathBuf,
}

/// Sends the file, and says what came of it.
///
/// # Errors
/// Nothing was changed, except as the text says.
pub fn run(flags: &ImportFlags) -> Result<(), ClientError> {
    let file = &flags.file;
    check(file)?;
    let cluster = Cluster::new(&flags.cluster)?;
    let tables = flags.tables.as_deref();
    if !flags.replace
        && (tables.is_some() || is_sqlite(file)?)
        && let Some(existing) = existing(&cluster, tables)?
    {
        return Err(ClientError::NotAgreed(format!(
            "the import would overwrite {existing}; to do that, keep a copy (wallaby backup \
             before.db) and add -replace"
        )));
    }
    load(&cluster, file, tables, flags.replace)
}

/// Describes what a load of these tables, or of a whole database, would overwrite.
pub(crate) fn existing(
    cluster: &Cluster,
    tables: Option<&str>,
) -> Result<Option<String>, ClientError> {
    let sql = "SELECT name FROM sqlite_schema WHERE name NOT GLOB 'sqlite_*' AND type != 'trigger'";
    let response = cluster.json(&format!("/db/query?q={}", escaped(sql)))?;
    let result = &response["results"][0];
    if let Some(why) = response["error"].as_str().or(result["error"].as_str()) {
        return Err(ClientError::Refused(why.to_owned()));
    }
    let rows = result["values"].as_array().into_iter().flatten();
    let mut names: Vec<_> = rows.filter_map(|row| row[0].as_str()).collect();
    let node = cluster.node();
    let description = if let Some(tables) = tables {
        names.retain(|name| {
            tables
                .split(',')
                .any(|it| it.trim().eq_ignore_ascii_case(name))
        });
        format!("the existing table {} at {node}", names.join(", table "))
    } else {
        format!(
            "the database at {node}, which has {} tables and indexes",
            names.len()
        )
    };
    Ok((!names.is_empty()).then_some(description))
}

/// Sends a file, and prints what the cluster remarks about it.
pub(crate) fn load(
    cluster: &Cluster,
    file: &Path,
    tables: Option<&str>,
    replace: bool,
) -> Result<(), ClientError> {
    // The leader checks again, because tables may be created during the upload.
    let mut query = format!("?replace={replace}");
    if let Some(tables) = tables {
        query = format!("{query}&tables={}", escaped(tables));
    }
    let bytes = fs::metadata(file).map_err(ClientError::file(file))?.len();
    let bar = transfer::bar(Some(bytes));
    let answer = cluster.send(&format!("/db/load{query}"), file, &bar);
    bar.finish_and_clear();
    let answer = answer?;
    let results = answer.content["results"].as_array().into_iter().flatten();
    let mut parts = std::iter::once(&answer.content).chain(results.clone());
    if let Some(why) = parts.find_map(|part| part["error"].as_str()) {
        let hint = if replace || tables.is_some() {
            ""
        } else {
            "\nThe database is unchanged. SQL is added to the existing data; to replace the whole \
             database instead, add -replace."
        };
        return Err(ClientError::Refused(format!("{why}{hint}")));
    }
    let remarks = results.filter(|result| result["columns"][0] == "remark");
    let rows = remarks
        .filter_map(|result| result["values"].as_array())
        .flatten();
    for remark in rows {
        say(remark[0].as_str().unwrap_or_default());
    }
    let (file, node) = (file.display(), answer.node);
    let loaded = match tables {
        Some(tables) if tables.contains(',') => format!("tables {tables} are"),
        Some(table) => format!("table {table} is"),
        None => format!("{file} is"),
    };
    say(format!(
        "{loaded} loaded, on all nodes. Look at it: {node}/console/"
    ));
    Ok(())
}

/// Refuses a file that is empty, or whose last changes are in another one.
pub(crate) fn check(file: &Path) -> Result<(), ClientError> {
    let partial = |why: String| Err(ClientError::Flag(format!("{}: {why}", file.display())));
    let metadata = fs::metadata(file).map_err(ClientError::file(file))?;
    if !metadata.is_file() {
        return partial("not a regular file; save the data to a file, and load that".to_owned());
    }
    if metadata.len() == 0 {
        return partial("the file is empty".to_owned());
    }
    let mut wal = file.to_owned().into_os_string();
    wal.push("-wal");
    let wal = PathBuf::from(wal);
    if fs::metadata(&wal).is_ok_and(|found| found.len() > 0) {
        let (file, wal) = (file.display(), wal.display());
        return partial(format!(
            "some of its changes are only in {wal}; end the program that uses it, or bring them \
             into the file: sqlite3 {file} 'PRAGMA wal_checkpoint(TRUNCATE)'"
        ));
    }
    Ok(())
}

/// Whether a file begins as SQLite's do, or would without its compression.
///
/// # Errors
/// It cannot be read.
pub fn is_sqlite(file: &Path) -> Result<bool, ClientError> {
    let begin = |reader: &mut dyn Read| {
        let mut begin = Vec::new();
        let read = reader.take(MAGIC.len() as u64).read_to_end(&mut begin);
        read.map(|_| begin)
    };
    let open = || File::open(file).map_err(ClientError::file(file));
    let found = begin(&mut open()?).map_err(ClientError::file(file))?;
    if found.starts_with(GZIP_MAGIC) {
        // What is no gzip after all is no database either.
        return Ok(begin(&mut GzDecoder::new(open()?)).is_ok_and(|found| found == MAGIC));
    }
    Ok(found == MAGIC)
}

const MAGIC: &[u8] = b"SQLite format 3\0";
const GZIP_MAGIC: &[u8] = &[0x1f, 0x8b];
