//! `wallaby restore`: restores a backup or an archived state into the cluster, or an archived state
//! into a new file.

use std::path::{Path, PathBuf};

use archive::{Catalog, ClusterName, Depth, Store, Target, TimelineId, Window, timestamp};
use serde_json::{Value, json};

use crate::archive_flags::{
    RestorePointFlags, print_windows, restored_json, windows_json, with_spinner,
};
use crate::import;
use crate::output::{print_json, print_line, warn};
use crate::prompt::confirm;
use crate::switch::switch;
use crate::{ClientError, Cluster, ClusterFlags, UsageError};

/// The flags of `wallaby restore`.
#[derive(clap::Args)]
pub struct RestoreFlags {
    /// Connection settings.
    #[command(flatten)]
    pub cluster: ClusterFlags,
    /// Overwrite existing data without asking for confirmation.
    #[arg(long, num_args = 0..=1, require_equals = true, default_value = "false",
        default_missing_value = "true", value_parser = switch, value_name = "BOOL")]
    pub yes: bool,
    /// The archived state to restore.
    #[command(flatten)]
    pub point: RestorePointFlags,
    /// List an archive's timelines, recovery windows and gaps instead of restoring.
    #[arg(long, num_args = 0..=1, require_equals = true, default_value = "false",
        default_missing_value = "true", value_parser = switch, value_name = "BOOL")]
    pub list: bool,
    /// Restore only these tables (comma-separated), with their indexes and triggers, into the
    /// running cluster. Other tables are not changed.
    #[arg(long, value_name = "LIST", conflicts_with_all = ["to", "list"])]
    pub tables: Option<String>,
    /// Backup file (SQLite database or SQL dump), or archive URL as in -archive.
    pub from: String,
    /// Output file for a restore from an archive, or a directory to write restored.db into. Without
    /// it, restore overwrites the live database after asking for confirmation.
    pub to: Option<PathBuf>,
}

/// Restores into the cluster or into a file, or lists the archive.
///
/// # Errors
/// The source is unusable, the restore is not confirmed, or the load failed. The database is
/// unchanged unless the message says otherwise.
pub fn run(flags: &RestoreFlags) -> Result<(), ClientError> {
    restore(flags).map(|outcome| print_json(&outcome))
}

/// Prints the outcome as text, and returns it as JSON, as the functions below do.
fn restore(flags: &RestoreFlags) -> Result<Value, ClientError> {
    if !flags.from.contains("://") {
        if flags.point.are_given() || flags.list || flags.to.is_some() {
            return Err(UsageError::ArchiveOnly(flags.from.clone()).into());
        }
        return load_backup(
            &Cluster::new(&flags.cluster)?,
            Path::new(&flags.from),
            flags.tables.as_deref(),
            flags.yes,
        );
    }
    let catalog = flags.point.source.open(&flags.from)?;
    let timeline = flags.point.source.id();
    if flags.list {
        return list(&flags.from, &catalog, timeline);
    }
    let target = flags.point.target()?;
    if let Some(to) = &flags.to {
        let file = if to.is_dir() {
            &to.join("restored.db")
        } else {
            to
        };
        return restore_to_file(&catalog, timeline, target, file);
    }
    let cluster = Cluster::new(&flags.cluster)?;
    if flags.point.source.cluster_name.is_none() {
        check_name(&flags.from, &cluster)?;
    }
    let directory = flags.point.scratch_dir()?;
    let file = directory.path().join("restored.db");
    let mut restored = restore_to_file(&catalog, timeline, target, &file)?;
    let mut loaded = load_backup(&cluster, &file, flags.tables.as_deref(), flags.yes)?;
    // The temporary file is about to be deleted.
    loaded["file"] = Value::Null;
    loaded["restored"] = restored["restored"].take();
    Ok(loaded)
}

/// Rejects the archive of a cluster with another name than the live one.
fn check_name(url: &str, cluster: &Cluster) -> Result<(), ClientError> {
    let Some(recorded) = ClusterName::of(&Store::open(url)?)? else {
        return Ok(());
    };
    let flags = match cluster.json("/status?key=health.backup_flags") {
        // The user may have the permission to load, and not to read the status.
        Err(error) if error.is_error_response() => Value::Null,
        flags => flags?,
    };
    let words = flags.as_array().into_iter().flatten();
    let own = words.skip_while(|word| *word != "-cluster-name").nth(1);
    let own = own.and_then(|name| name.as_str()?.parse().ok());
    ClusterName::check(Some(&recorded), own.as_ref()).map_err(UsageError::OtherCluster)?;
    Ok(())
}

fn restore_to_file(
    catalog: &Catalog,
    timeline: Option<TimelineId>,
    target: Target,
    file: &Path,
) -> Result<Value, ClientError> {
    let restored =
        with_spinner(|progress| archive::restore(catalog, timeline, target, file, progress))?;
    print_line(format_args!(
        "{}: timeline {}, index {}, last commit {}, {} bytes, verified hash {}",
        file.display(),
        restored.timeline,
        restored.index,
        timestamp::text(restored.time),
        restored.bytes,
        restored.hash
    ));
    restored.warnings.iter().for_each(warn);
    Ok(json!({ "file": file.display().to_string(), "restored": restored_json(&restored) }))
}

/// Lists one timeline, or all that have not expired. Problems are warnings here; `verify` fails.
fn list(url: &str, catalog: &Catalog, timeline: Option<TimelineId>) -> Result<Value, ClientError> {
    let conflict = match catalog.choose(timeline) {
        Err(conflict @ archive::Error::Ambiguous(_)) => Some(conflict),
        chosen => chosen.map(|_| None)?,
    };
    let wanted = catalog
        .timelines()
        .filter(|it| timeline.map_or(!it.is_expired(), |id| id == it.id()));
    let windows = wanted.map(|it| Window::of(it, u64::MAX, Depth::Listing));
    let windows = windows.collect::<Result<Vec<_>, _>>()?;
    let name = ClusterName::of(&Store::open(url)?).unwrap_or_else(|error| {
        warn(error);
        None
    });
    let name = name.map(|name| name.to_string());
    if let Some(name) = &name {
        print_line(format_args!("cluster name {name}"));
    }
    print_windows(catalog, &windows).unwrap_or_else(warn);
    conflict.iter().for_each(warn);
    Ok(json!({ "cluster_name": name, "timelines": windows_json(catalog, &windows) }))
}

/// Loads a backup into the cluster. Asks for confirmation first if that would overwrite data.
///
/// # Errors
/// See [`run`].
pub(crate) fn load_backup(
    cluster: &Cluster,
    file: &Path,
    tables: Option<&str>,
    is_confirmed: bool,
) -> Result<Value, ClientError> {
    import::check(file)?;
    let mut replace = is_confirmed;
    let existing = || match import::existing(cluster, tables) {
        // A cluster that awaits -auto-restore rejects queries, but accepts a load.
        Err(error) if error.is_error_response() => Ok(Some(format!("any existing data ({error})"))),
        result => result,
    };
    if !replace && let Some(existing) = existing()? {
        confirm(false, &format!("The restore will overwrite {existing}."))?;
        replace = true;
    }
    import::load(cluster, file, tables, replace)
}
