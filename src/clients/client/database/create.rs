//! `wallaby database create`.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytesize::ByteSize;
use serde_json::{Value, json};
use signal_hook::consts::{SIGINT, SIGTERM};
use ureq::http::Method;
use wallaby_api::databases::Database;
use wallaby_archive::timestamp;

use super::{DATABASES, fetch, path};
use crate::archive_flags::past_time;
use crate::cluster::Cluster;
use crate::error::ClientError;
use crate::escape::escape_line;
use crate::import;
use crate::output::warn;
use crate::transfer::await_load;

#[derive(clap::Args)]
pub(super) struct CreateFlags {
    /// Name of the database: 1 to 64 lowercase letters, digits and dashes.
    name: String,
    /// Start with this SQLite database file or SQL dump, optionally compressed with gzip.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["fork", "at"])]
    from: Option<PathBuf>,
    /// Start with a copy of this database, which may be `default`.
    #[arg(long, value_name = "SOURCE")]
    fork: Option<String>,
    /// Fork the archived state at this time, such as "10 minutes ago" or 2026-12-20T14:32 (UTC).
    #[arg(long, value_name = "TIME", requires = "fork")]
    at: Option<String>,
    /// Reject writes that would grow the database beyond this size, such as 500MB.
    #[arg(long, value_name = "SIZE")]
    size_limit: Option<ByteSize>,
}

/// Creates the database, and describes it as text and as JSON.
pub(super) fn run(cluster: &Cluster, flags: &CreateFlags) -> Result<(String, Value), ClientError> {
    let name = &flags.name;
    let mut request = json!({ "name": name, "size_limit": flags.size_limit.map(|size| size.0) });
    if let Some(file) = &flags.from {
        import::check(file)?;
        request["seed"] = json!({ "type": "database_upload" });
    } else if let Some(source) = &flags.fork {
        let at = flags
            .at
            .as_deref()
            .map(past_time)
            .transpose()?
            .map(timestamp::text);
        request["seed"] = json!({ "type": "database", "name": source, "timestamp": at });
    }
    let mut json = await_load(cluster, || {
        cluster.exchange(Method::POST, DATABASES, &request)
    })?["database"]
        .take();
    let database: Database = cluster.decode(&json)?;
    if let Some(file) = &flags.from {
        upload(cluster, name, &database.id, file)?;
        json["state"] = json!("ready");
    }
    let url = escape_line(&database.url);
    Ok((format!("Created database {name} at {url}"), json))
}

/// Loads the file. If that fails or is interrupted, removes the database again.
fn upload(cluster: &Cluster, name: &str, id: &str, file: &Path) -> Result<(), ClientError> {
    for signal in [SIGINT, SIGTERM] {
        // Without the handler, a signal merely leaves a database that awaits its upload.
        let _ = signal_hook::flag::register(signal, Arc::clone(cluster.cancel_flag()));
    }
    let Err(error) = import::upload(cluster, &format!("/d/{name}/db/load"), file, false) else {
        return Ok(());
    };
    let removed = fetch(cluster, name).and_then(|json| {
        let found: Database = cluster.decode(&json)?;
        // If only the response was lost, the database is complete and may be in use.
        if found.id == id && found.state == "awaiting_upload" {
            cluster.send_once(Method::DELETE, &path(name, "?purge")?)?;
        }
        Ok(())
    });
    if let Err(cause) = removed {
        warn(format_args!(
            "cannot remove the incomplete database: {cause}; run `wallaby database delete {name}`"
        ));
    }
    Err(error)
}
