//! `wallaby import FILE`: loads rows, a SQLite database file or an SQL dump into a running cluster.

pub(crate) mod rows;

use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, Read};
use std::path::{Path, PathBuf};

use flate2::bufread::MultiGzDecoder;
use serde_json::{Value, json};
use wallaby_api::remedy::quote;
use wallaby_archive::SourceFile;
use wallaby_rows::Format;
use wallaby_wal::{ClusterId, Settings};

use crate::address::{percent_encode, split_database};
use crate::cluster::{Cluster, NodeResponse};
use crate::cluster_flags::ClusterFlags;
use crate::error::{ClientError, UsageError};
use crate::extraction::{self, Extracted};
use crate::output::{print_json, print_line};
use crate::remedy::typed_connection;
use crate::{switch, transfer};

/// The flags of `wallaby import`.
#[derive(clap::Args)]
pub struct ImportFlags {
    /// Connection settings.
    #[command(flatten)]
    pub cluster: ClusterFlags,
    /// With a file of rows, replace the rows of its table. With --tables, replace those tables.
    /// Otherwise, replace the whole database.
    #[arg(long)]
    pub replace: bool,
    /// Load only these tables (comma-separated). Other tables are not changed.
    #[arg(
        long,
        value_name = "LIST",
        value_delimiter = ',',
        conflicts_with = "RowFlags"
    )]
    pub tables: Option<Vec<String>>,
    /// Whether foreign keys are enforced.
    #[command(flatten)]
    pub foreign_keys: ForeignKeysFlag,
    /// CSV, TSV, JSON, a SQLite database or an SQL dump, optionally with gzip; `-` reads rows from
    /// stdin.
    pub file: PathBuf,
    #[command(flatten)]
    rows: rows::RowFlags,
}

/// The flag `--foreign-keys`, of the commands that load SQL or tables.
#[derive(clap::Args)]
pub struct ForeignKeysFlag {
    /// Enforce foreign keys while SQL or tables are loaded. With false, nothing cascades, and rows
    /// without a parent are only reported.
    #[arg(long, num_args = 0..=1, require_equals = true, default_value = "true",
        default_missing_value = "true", value_parser = switch, value_name = "BOOL")]
    foreign_keys: bool,
}

impl ForeignKeysFlag {
    /// Makes loads independent of `--fk`, which concerns only the clients of rqlite's API.
    pub(crate) fn apply(&self, cluster: &mut Cluster) {
        let value = if self.foreign_keys { "true" } else { "false" };
        cluster.add_header("x-wallaby-foreign-keys", value);
    }
}

/// Loads the file, and prints the outcome.
///
/// # Errors
/// The file is unusable, it would overwrite data without `--replace`, or the load failed. The
/// database is unchanged unless the error is [`ClientError::OutcomeUnknown`] or the node's message
/// says otherwise.
pub fn run(flags: &ImportFlags) -> Result<(), ClientError> {
    let file = &flags.file;
    if flags.tables.is_none() && flags.rows.concern(file) {
        return rows::run(flags);
    }
    check(file)?;
    let mut cluster = Cluster::new(&flags.cluster)?;
    flags.foreign_keys.apply(&mut cluster);
    let tables = flags.tables.as_deref();
    if flags.replace {
        guard_default(&mut cluster, &flags.cluster, tables)?;
    } else if (tables.is_some() || is_sqlite(file)?)
        && let Some(existing) = existing(&cluster, tables)?
    {
        let name = flags.cluster.database_name()?;
        let database =
            name.map_or_else(String::new, |name| format!(" --database {}", quote(&name)));
        let target = database + &typed_connection(&flags.cluster);
        let error = UsageError::WouldOverwrite { existing, target }.into();
        return Err(with_missing_database(error, &flags.cluster));
    }
    let extracted = tables.map_or(Ok(None), |names| extraction::extract(file, names, None))?;
    let sent = extracted.as_ref().map_or(&**file, Extracted::path);
    print_json(&load(&cluster, (file, sent), tables, flags.replace, None)?);
    Ok(())
}

/// Loads a SQLite file into a database that has no tables, which the leader checks.
///
/// # Errors
/// As [`run`].
pub fn load_into_empty(
    flags: &ClusterFlags,
    database: &str,
    file: &Path,
) -> Result<(), ClientError> {
    check(file)?;
    let cluster = Cluster::for_database(flags, Some(database))?;
    upload(&cluster, "/db/load?replace=false", file, false).map(drop)
}

/// Keeps a load that asks no question from overwriting the default database beside others, if that
/// is selected only because `--database` is missing.
pub(crate) fn guard_default(
    cluster: &mut Cluster,
    flags: &ClusterFlags,
    tables: Option<&[String]>,
) -> Result<(), ClientError> {
    if flags.database_name()?.is_none() && !matches!(existing(cluster, tables), Ok(None)) {
        cluster.add_header("x-wallaby-implicit", "true");
    }
    Ok(())
}

/// Extends a request for confirmation, if [`guard_default`] would reject the confirmed command.
pub(crate) fn with_missing_database(error: ClientError, flags: &ClusterFlags) -> ClientError {
    let is_ambiguous = || -> Result<bool, ClientError> {
        Ok(flags.database_name()?.is_none()
            && Cluster::new(flags)?.database_and_members()?.0.is_none()
            && !Cluster::for_admin(flags)?.database_names()?.is_empty())
    };
    // The user may lack the permission to list the databases.
    if is_ambiguous().unwrap_or(false) {
        return ClientError::AlsoNeedsDatabase(Box::new(error));
    }
    error
}

/// The names of the tables, views and indexes that the database has: all, or those in `tables`.
pub(crate) fn existing_names(
    cluster: &Cluster,
    tables: Option<&[String]>,
) -> Result<Vec<String>, ClientError> {
    let sql = "SELECT name FROM sqlite_schema WHERE name NOT GLOB 'sqlite_*' AND type != 'trigger'";
    let response = cluster.json(&format!("/db/query?q={}", percent_encode(sql)))?;
    let result = &response["results"][0];
    if let Some(message) = response["error"].as_str().or(result["error"].as_str()) {
        return Err(ClientError::Sql(message.to_owned()));
    }
    let rows = result["values"].as_array().into_iter().flatten();
    let mut names: Vec<_> = rows.filter_map(|row| row[0].as_str()).collect();
    if let Some(tables) = tables {
        names.retain(|name| {
            tables
                .iter()
                .any(|table| table.trim().eq_ignore_ascii_case(name))
        });
    }
    Ok(names.into_iter().map(str::to_owned).collect())
}

/// Describes what a load of these tables, or of a whole database, would overwrite.
pub(crate) fn existing(
    cluster: &Cluster,
    tables: Option<&[String]>,
) -> Result<Option<String>, ClientError> {
    let names = existing_names(cluster, tables)?;
    let node = cluster.node();
    // The name of a table lets the operator notice a forgotten --database.
    Ok(names.first().map(|first| match tables {
        Some(_) => format!("the existing table {} at {node}", names.join(", table ")),
        None => format!("the database at {node}, which has tables such as {first:?}"),
    }))
}

/// Uploads `sent`, which is `file` or was extracted from it, to `/db/load`. Prints the cluster's
/// notices, and returns the outcome as JSON.
pub(crate) fn load(
    cluster: &Cluster,
    (file, sent): (&Path, &Path),
    tables: Option<&[String]>,
    replace: bool,
    archived: Option<&Settings>,
) -> Result<Value, ClientError> {
    // The leader checks again, because tables may be created during the upload.
    let mut query = format!("?raft_index&replace={replace}");
    if let Some(tables) = tables {
        query = format!("{query}&tables={}", percent_encode(&tables.join(",")));
    } else if let Some(archived) = archived {
        if let Some(ClusterId(identity)) = archived.identity {
            query = format!("{query}&identity={identity}");
            if let Some(origin) = archived.restored_from {
                query = format!("{query}&origin={}", origin.cluster.0);
            }
        }
        if let Some(file) = archived.mount_file {
            query = format!("{query}&mount_file={file}");
        }
    }
    let is_additive = !replace && tables.is_none();
    let (response, notices) = upload(cluster, &format!("/db/load{query}"), sent, is_additive)?;
    let node = response.node;
    let file = file.display();
    let console = match split_database(&node) {
        (node, Some(name)) => format!("{node}/console/?database={name}"),
        (node, None) => format!("{node}/console/"),
    };
    let loaded = match tables {
        Some([table]) => format!("table {table}"),
        Some(tables) => format!("tables {}", tables.join(",")),
        None => file.to_string(),
    };
    print_line(format!("Loaded {loaded}. Browse the data at {console}"));
    let tables: Option<Vec<_>> = tables.map(|list| list.iter().map(|name| name.trim()).collect());
    Ok(json!({
        "file": file.to_string(),
        "node": node,
        "tables": tables,
        "notices": notices,
        "index": response.content["raft_index"],
    }))
}

/// Sends a file to `path`, and prints the cluster's notices. Returns the response and the notices.
pub(crate) fn upload(
    cluster: &Cluster,
    path: &str,
    file: &Path,
    is_additive: bool,
) -> Result<(NodeResponse<Value>, Value), ClientError> {
    let bytes = fs::metadata(file).map_err(ClientError::file(file))?.len();
    let bar = transfer::bar(Some(bytes));
    let response =
        transfer::with_load_progress(cluster, &bar, || cluster.upload(path, file, &bar))?;
    let results = response.content["results"].as_array().into_iter().flatten();
    let mut parts = std::iter::once(&response.content).chain(results.clone());
    if let Some(message) = parts.find_map(|part| part["error"].as_str()) {
        // A file of any other format fails with a syntax error, which alone would be puzzling.
        let message = match is_sqlite(file) {
            Ok(false) if message.contains("syntax error") => format!(
                "{}, read as SQL: {message}. If it has CSV or JSON, pass --into TABLE",
                file.display()
            ),
            Ok(false) => format!("{}, read as SQL: {message}", file.display()),
            _ => message.to_owned(),
        };
        // A dump fails on the objects that exist. For a migration, replacing would be disastrous.
        let is_additive = is_additive && message.contains(SQLITE_EXISTS_ERROR);
        return Err(ClientError::Load {
            message,
            is_additive,
        });
    }
    let notices = results.filter(|result| result["columns"][0] == "remark");
    let rows = notices
        .filter_map(|result| result["values"].as_array())
        .flatten();
    let notices: Vec<_> = rows.filter_map(|row| row[0].as_str()).collect();
    notices.iter().for_each(print_line);
    let notices = json!(notices);
    Ok((response, notices))
}

/// Rejects a file that is not a regular file, is empty, or has an unusable WAL or journal.
pub(crate) fn check(file: &Path) -> Result<(), ClientError> {
    let metadata = fs::metadata(file).map_err(ClientError::file(file))?;
    if !metadata.is_file() {
        return Err(UsageError::NotRegularFile(file.to_owned()).into());
    }
    if metadata.len() == 0 {
        return Err(UsageError::EmptyFile(file.to_owned()).into());
    }
    if Format::of_file(file).is_some() {
        return Err(UsageError::RowFile(file.to_owned()).into());
    }
    wallaby_rows::check_is_text(&head(file)?).map_err(|cause| rows::error(file, &cause))?;
    SourceFile::open(file)
        .map(drop)
        .map_err(ClientError::file(file))
}

/// Whether a file starts with the SQLite header, after gzip decompression if necessary.
///
/// # Errors
/// The file cannot be read.
pub fn is_sqlite(file: &Path) -> Result<bool, ClientError> {
    Ok(head(file)?.starts_with(MAGIC))
}

/// The first bytes of a file, after gzip decompression if necessary.
fn head(file: &Path) -> Result<Vec<u8>, ClientError> {
    let mut head = Vec::new();
    // The node reports an invalid gzip stream.
    let _ = open_plain(file)
        .map_err(ClientError::file(file))?
        .take(256)
        .read_to_end(&mut head);
    Ok(head)
}

/// Opens a regular file, and decompresses it if it has gzip.
pub(crate) fn open_plain(file: &Path) -> io::Result<Box<dyn Read>> {
    let mut file = BufReader::new(File::open(file)?);
    Ok(if file.fill_buf()?.starts_with(GZIP_MAGIC) {
        Box::new(MultiGzDecoder::new(file))
    } else {
        Box::new(file)
    })
}

const SQLITE_EXISTS_ERROR: &str = "already exists";
const MAGIC: &[u8] = b"SQLite format 3\0";
pub(crate) const GZIP_MAGIC: &[u8] = &[0x1f, 0x8b];
