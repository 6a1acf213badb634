//! `wallaby backup FILE`: downloads an online backup of the database.
//!
//! The download goes to `FILE.part`, which is renamed only once it is complete and synced. A file
//! with the final name is therefore always a complete backup.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use indicatif::ProgressBar;
use serde_json::{Value, json};
use ureq::Body;
use ureq::http::Response;

use crate::address::percent_encode;
use crate::cluster::Cluster;
use crate::cluster_flags::ClusterFlags;
use crate::error::{ClientError, UsageError};
use crate::output::report;
use crate::transfer;

/// The flags of `wallaby backup`.
#[derive(clap::Args)]
pub struct BackupFlags {
    /// Connection settings.
    #[command(flatten)]
    pub cluster: ClusterFlags,
    /// Write an SQL dump instead of a SQLite database file.
    #[arg(long)]
    pub sql: bool,
    /// Back up only these tables (comma-separated). Implies --sql.
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    pub tables: Option<Vec<String>>,
    /// Compact the backup with VACUUM, which removes free pages.
    #[arg(long)]
    pub vacuum: bool,
    /// Compress the backup with gzip.
    #[arg(long)]
    pub compress: bool,
    /// Overwrite the output file if it exists.
    #[arg(long)]
    pub replace: bool,
    /// Output file, or `-` for stdout.
    pub file: PathBuf,
}

/// Downloads the backup.
///
/// # Errors
/// The output file exists, or the download or a write failed. No new file is left behind, and an
/// existing file is unchanged.
pub fn run(flags: &BackupFlags) -> Result<(), ClientError> {
    let file = &flags.file;
    let mut path = "/db/backup?".to_owned();
    let is_sql = flags.sql || flags.tables.is_some();
    let is_implicit = flags.cluster.database_name()?.is_none();
    let options = [
        (is_sql, "fmt=sql&"),
        (flags.vacuum, "vacuum&"),
        (flags.compress, "compress&"),
        (is_implicit, "implicit&"),
    ];
    path.extend(
        options
            .iter()
            .filter(|(is_set, _)| *is_set)
            .map(|(_, text)| *text),
    );
    if let Some(tables) = &flags.tables {
        path = format!("{path}tables={}", percent_encode(&tables.join(",")));
    }
    let cluster = Cluster::new(&flags.cluster)?;
    if file == Path::new("-") {
        return transfer::print(&cluster, &path, io::stdout());
    }
    let (mut summary, json) = save(&cluster, &path, file, flags.replace)?;
    if is_implicit {
        summary += "\nThe file holds one database; back up any others with --database NAME";
    }
    report(summary, &json);
    Ok(())
}

/// Downloads the backup at the URL path `path` to `file`, and returns a summary as text and JSON.
///
/// # Errors
/// See [`run`].
pub(crate) fn save(
    cluster: &Cluster,
    path: &str,
    file: &Path,
    may_replace: bool,
) -> Result<(String, Value), ClientError> {
    if file.exists() && !may_replace {
        return Err(UsageError::FileExists(file.to_owned()).into());
    }
    wallaby_archive::check_leftovers(file)?;
    let mut partial = file.to_owned().into_os_string();
    partial.push(".part");
    let partial = PathBuf::from(partial);
    let bar = transfer::bar(None);
    let to = partial.clone();
    let progress = bar.clone();
    let download = cluster.download(path, move |response| {
        let position = last_commit(&response);
        Ok((write(&to, &progress, response)?, position))
    });
    bar.finish_and_clear();
    let saved = download.and_then(|response| {
        let (written, position) = response.content;
        let bytes = written.map_err(ClientError::file(file))?;
        fs::rename(&partial, file).map_err(ClientError::file(file))?;
        let file = file.display().to_string();
        let node = response.node;
        let mut summary = format!("Wrote {file}: backup from {node}, {bytes} bytes");
        let mut json = json!({ "file": file, "node": node, "bytes": bytes });
        if let Some((index, position)) = position {
            summary += &format!(
                "\nRaft index {index}; for later changes, use `wallaby changes --from {position}`"
            );
            json["index"] = json!(index);
            json["changes_position"] = json!(position);
        }
        Ok((summary, json))
    });
    if saved.is_err() {
        // Best effort: the original error is the one to report.
        let _ = fs::remove_file(&partial);
    }
    saved
}

/// The Raft index and the feed position of the backup's last commit.
fn last_commit(response: &Response<Body>) -> Option<(u64, String)> {
    let header = |name: &str| response.headers().get(name)?.to_str().ok();
    let index = header("X-Wallaby-Raft-Index")?.parse().ok()?;
    Some((index, header("X-Wallaby-Changes-Position")?.to_owned()))
}

/// Writes the body to a private file and syncs it. The errors are those of `transfer::copy`.
fn write(
    path: &Path,
    bar: &ProgressBar,
    response: Response<Body>,
) -> Result<io::Result<u64>, ureq::Error> {
    // A leftover would keep its mode, or be a link. If it cannot be removed, the creation fails.
    let _ = fs::remove_file(path);
    let mut file = match File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)
    {
        Ok(file) => file,
        Err(error) => return Ok(Err(error)),
    };
    let copied = transfer::copy(response, bar, &mut file)?;
    Ok(copied.and_then(|bytes| file.sync_all().map(|()| bytes)))
}
