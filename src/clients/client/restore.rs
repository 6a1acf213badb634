//! `wallaby restore`: restores a backup or an archived state into the cluster, or an archived state
//! into a new file. `wallaby database restore NAME` is the same command.

use std::io::{self, IsTerminal as _};
use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use wallaby_archive::{
    ClusterName, Depth, Restored, Store, Target, TimelineId, TimelineTree, Window, timestamp,
    windows_json,
};
use wallaby_wal::Settings;

use crate::archive_flags::{
    RestorePointFlags, load_timelines, past_time, print_windows, restored_json, with_spinner,
};
use crate::cluster::Cluster;
use crate::cluster_flags::ClusterFlags;
use crate::error::{ClientError, UsageError};
use crate::escape::escape_line;
use crate::output::{print_json, print_line, warn};
use crate::prompt::confirm;
use crate::remedy::typed_connection;
use crate::repair::Repair;
use crate::transfer::await_load;
use crate::{database, import};

/// The flags of `wallaby restore`.
#[derive(clap::Args)]
pub struct RestoreFlags {
    /// Connection settings.
    #[command(flatten)]
    pub cluster: ClusterFlags,
    /// What to restore.
    #[command(flatten)]
    pub options: RestoreOptions,
}

/// The flags that `wallaby restore` and `wallaby database restore` share.
#[derive(clap::Args)]
pub struct RestoreOptions {
    /// Overwrite existing data without asking for confirmation.
    #[arg(long)]
    pub yes: bool,
    /// The archived state to restore.
    #[command(flatten)]
    pub point: RestorePointFlags,
    /// Undo the restore that has printed this position.
    #[arg(long, conflicts_with_all = ["at", "index", "timeline", "archive_key", "cluster_name",
        "list", "tables", "output", "from"])]
    pub position: Option<String>,
    /// List an archive's timelines, recovery windows and gaps instead of restoring.
    #[arg(long)]
    pub list: bool,
    /// Restore only these tables (comma-separated), with their indexes and triggers, into the
    /// running cluster. Other tables are not changed.
    #[arg(long, value_name = "LIST", value_delimiter = ',', conflicts_with_all = ["to", "list"])]
    pub tables: Option<Vec<String>>,
    /// Restore the tables beside the live ones, under these new names, and change nothing else.
    #[arg(
        long = "as",
        value_name = "LIST",
        value_delimiter = ',',
        requires = "tables"
    )]
    pub copies: Option<Vec<String>>,
    /// Whether foreign keys are enforced.
    #[command(flatten)]
    pub foreign_keys: import::ForeignKeysFlag,
    /// Write the archived state to this file, or to restored.db in this directory, instead of
    /// overwriting the live database.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["to", "list", "tables"])]
    pub output: Option<PathBuf>,
    /// Backup file (SQLite database or SQL dump), or archive URL as in --archive (default: the
    /// cluster's archive, through a node).
    pub from: Option<String>,
    /// The same as --output.
    pub to: Option<PathBuf>,
}

impl RestoreOptions {
    fn output(&self) -> Option<&Path> {
        self.output.as_deref().or(self.to.as_deref())
    }

    /// The checked restore of `--tables`, if that is given.
    fn repair<'a>(
        &'a self,
        cluster: &'a Cluster,
        connection: &'a ClusterFlags,
    ) -> Result<Option<Repair<'a>>, ClientError> {
        let repair = self.tables.as_deref().map(|tables| Repair {
            cluster,
            connection,
            tables,
            copies: self.copies.as_deref(),
            is_confirmed: self.yes,
            scratch: self.point.scratch.as_deref(),
        });
        repair.iter().try_for_each(Repair::check)?;
        Ok(repair)
    }

    /// Whether something may be overwritten without a question.
    fn overwrites_unasked(&self) -> bool {
        self.yes && self.copies.is_none()
    }

    /// Whether the leader can do the restore by itself, from its own archive.
    fn is_in_place(&self) -> bool {
        let has_time = self.point.at.is_some() && !self.point.source.are_given();
        let is_whole = self.tables.is_none() && self.output().is_none() && !self.list;
        self.position.is_some() || (has_time && is_whole && self.from.is_none())
    }
}

/// Restores into the cluster or into a file, or lists the archive.
///
/// # Errors
/// The source is unusable, the restore is not confirmed, or the load failed. The database is
/// unchanged unless the message says otherwise.
pub fn run(flags: &RestoreFlags) -> Result<(), ClientError> {
    let RestoreFlags { cluster, options } = flags;
    match restore(cluster, options, options.yes) {
        Err(error @ ClientError::ConfirmationRequired(_)) => {
            Err(import::with_missing_database(error, cluster))
        }
        restored => restored.map(|outcome| print_json(&outcome)),
    }
}

/// `wallaby database restore NAME`, which asks no question about a restore that can be undone.
pub(crate) fn run_for_database(
    connection: &ClusterFlags,
    name: &str,
    options: &RestoreOptions,
) -> Result<(), ClientError> {
    let is_confirmed = options.yes || options.is_in_place();
    let outcome = restore(&connection.for_admin_of(name), options, is_confirmed)?;
    print_json(&outcome);
    Ok(())
}

/// Prints the outcome as text, and returns it as JSON, as the functions below do.
fn restore(
    connection: &ClusterFlags,
    flags: &RestoreOptions,
    is_confirmed: bool,
) -> Result<Value, ClientError> {
    let url = flags.from.as_deref();
    if let Some(file) = url.filter(|from| !from.contains("://")) {
        return restore_backup(connection, flags, file);
    }
    let database = connection.database_name()?;
    let database = database.as_deref();
    if database.is_none() && connection.token.is_some() {
        return Err(UsageError::MissingDatabase.into());
    }
    if flags.is_in_place() {
        return restore_in_place(connection, flags, database, is_confirmed);
    }
    if url.is_none() && !flags.point.are_given() && !flags.list && flags.output().is_none() {
        return Err(UsageError::MissingState.into());
    }
    let target = flags.point.target()?;
    let store = flags.point.source.store(url, connection, database)?;
    let mut tree = load_timelines(&store)?;
    let timeline = flags.point.source.id();
    // A running cluster archives a commit within seconds.
    if let (Target::Index(index), None) = (target, url) {
        await_index(&mut tree, timeline, index)?;
    }
    if flags.list {
        return list(&store, &tree, timeline);
    }
    if let Some(output) = flags.output() {
        return download(&tree, timeline, target, output);
    }
    if database.is_none() && !store.is_default() {
        return Err(UsageError::MissingTarget.into());
    }
    let (mut cluster, tables) = (connect(connection, database)?, flags.tables.as_deref());
    flags.foreign_keys.apply(&mut cluster);
    if flags.overwrites_unasked() {
        import::guard_default(&mut cluster, connection, tables)?;
    }
    if let Some(url) = url.filter(|_| flags.point.source.cluster_name.is_none()) {
        // Only the status of the default database has the cluster's name.
        let default = Cluster::for_database(connection, Some("default"))?;
        check_name(url, &default)?;
    }
    let repair = flags.repair(&cluster, connection)?;
    // A person is asked after the download, which shows the state. A script would only fail then,
    // but it does get the counts of a repair.
    if !flags.yes && repair.is_none() && !io::stdin().is_terminal() {
        confirm_overwrite(&cluster)?;
    }
    let directory = flags.point.scratch_dir()?;
    let file = directory.path().join("restored.db");
    let restored = restore_to_file(&tree, timeline, target, &file)?;
    let archived = tree.with_origin(restored.settings);
    let mut loaded = match repair {
        Some(repair) => repair.run(&file),
        None => load_backup(&cluster, &file, flags.yes, Some(&archived)),
    };
    if let Err(ClientError::NoSuchTable { origin, .. }) = &mut loaded {
        let name = database.unwrap_or("default");
        *origin = format!("the archived state of database {name:?}");
    }
    let mut loaded = loaded?;
    if flags.tables.is_none() {
        restore_capture(&cluster, &restored)?;
    }
    // The temporary file is about to be deleted.
    loaded["file"] = Value::Null;
    loaded["restored"] = restored_json(&restored);
    Ok(loaded)
}

fn restore_backup(
    connection: &ClusterFlags,
    flags: &RestoreOptions,
    file: &str,
) -> Result<Value, ClientError> {
    if let Ok(path) = std::fs::canonicalize(file)
        && path.is_dir()
    {
        return Err(UsageError::SourceIsDirectory(path).into());
    }
    if flags.point.are_given() || flags.list || flags.output().is_some() {
        return Err(UsageError::ArchiveOnly(file.to_owned()).into());
    }
    let (mut cluster, tables) = (Cluster::new(connection)?, flags.tables.as_deref());
    flags.foreign_keys.apply(&mut cluster);
    if flags.overwrites_unasked() {
        import::guard_default(&mut cluster, connection, tables)?;
    }
    match flags.repair(&cluster, connection)? {
        Some(repair) => repair.run(Path::new(file)),
        None => load_backup(&cluster, Path::new(file), flags.yes, None),
    }
}

/// Has the leader restore the database from its archive, and prints how to undo that.
fn restore_in_place(
    connection: &ClusterFlags,
    flags: &RestoreOptions,
    database: Option<&str>,
    is_confirmed: bool,
) -> Result<Value, ClientError> {
    let at = flags.point.at.as_deref().map(past_time).transpose()?;
    let at = at.map(timestamp::text);
    let cluster = Cluster::for_admin(connection)?;
    // Without a question, nothing would reveal a forgotten --database.
    if database.is_none() && is_confirmed && !cluster.database_names()?.is_empty() {
        return Err(UsageError::SeveralDatabases.into());
    }
    let name = database.unwrap_or("default");
    let state = at
        .as_deref()
        .or(flags.position.as_deref())
        .unwrap_or_default();
    let node = cluster.node();
    let warning =
        format!("The restore will return the whole database {name} at {node} to {state}.");
    confirm(is_confirmed, &warning)?;
    let point = json!({ "timestamp": at, "position": flags.position });
    let path = database::path(name, "/restore")?;
    let reply = await_load(&cluster, || cluster.post_once(&path, &point))?;
    let restored: wallaby_api::databases::Restored = cluster.decode(&reply)?;
    let position = escape_line(&restored.undo.position);
    print_line(format_args!(
        "Restored database {name}. To undo that, run:\nwallaby database restore {name}{} \
         --position {position}",
        typed_connection(connection)
    ));
    Ok(reply)
}

fn download(
    tree: &TimelineTree,
    timeline: Option<TimelineId>,
    target: Target,
    output: &Path,
) -> Result<Value, ClientError> {
    let file = if output.is_dir() {
        &output.join("restored.db")
    } else {
        output
    };
    let restored = restore_to_file(tree, timeline, target, file)?;
    if restored.settings.capture_index.is_some() {
        print_line(format_args!(
            "{CAPTURE} was on; after loading this file, run `{ENABLE_CAPTURE}`"
        ));
    }
    let file = file.display().to_string();
    Ok(json!({ "file": file, "restored": restored_json(&restored) }))
}

/// Connects to the database whose archive is read, whatever the user or the host name selects.
fn connect(flags: &ClusterFlags, database: Option<&str>) -> Result<Cluster, ClientError> {
    if database.is_none() && Cluster::new(flags)?.database_and_members()?.0.is_some() {
        return Err(UsageError::MissingDatabase.into());
    }
    Cluster::for_database(flags, database.or(Some("default")))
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
    tree: &TimelineTree,
    timeline: Option<TimelineId>,
    target: Target,
    file: &Path,
) -> Result<Restored, ClientError> {
    let restored =
        with_spinner(|progress| wallaby_archive::restore(tree, timeline, target, file, progress))?;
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
    Ok(restored)
}

/// Waits a little for the archive to reach `index`. The restore reports it if that does not happen.
fn await_index(
    tree: &mut TimelineTree,
    timeline: Option<TimelineId>,
    index: u64,
) -> Result<(), ClientError> {
    for _ in 0..UPLOAD_POLLS {
        let end = tree.choose(timeline).ok().and_then(|it| it.head);
        if end.is_none_or(|end| end.index >= index) {
            break;
        }
        std::thread::sleep(UPLOAD_POLL_INTERVAL);
        tree.refresh()?;
    }
    Ok(())
}

const UPLOAD_POLLS: usize = 12;
const UPLOAD_POLL_INTERVAL: std::time::Duration = std::time::Duration::from_millis(250);
const CAPTURE: &str = "Change data capture";
const ENABLE_CAPTURE: &str = "wallaby changes enable";

/// Turns change data capture on if it was on in the archive. A database file lacks that setting.
fn restore_capture(cluster: &Cluster, restored: &Restored) -> Result<(), ClientError> {
    // The user needs no further permission if the setting is known to be on.
    let is_on = || cluster.json("/status?key=changes.enabled");
    if restored.settings.capture_index.is_none() || is_on().is_ok_and(|is_on| is_on == true) {
        return Ok(());
    }
    let cause = match cluster.post_idempotent("/db/changes/enable", &json!([])) {
        Ok(reply) => reply["error"].as_str().map(str::to_owned),
        Err(error) => Some(error.to_string()),
    };
    if let Some(cause) = cause {
        return Err(ClientError::SettingNotRestored {
            name: CAPTURE,
            cause,
            command: ENABLE_CAPTURE,
        });
    }
    print_line(format_args!(
        "{CAPTURE} is on, as it was in the archived state"
    ));
    Ok(())
}

/// Lists one timeline, or all that have not expired. Problems are warnings here; `verify` fails.
fn list(
    store: &Store,
    tree: &TimelineTree,
    timeline: Option<TimelineId>,
) -> Result<Value, ClientError> {
    let conflict = match tree.choose(timeline) {
        Err(conflict @ wallaby_archive::Error::Ambiguous(_)) => Some(conflict),
        chosen => chosen.map(|_| None)?,
    };
    let wanted = tree
        .timelines()
        .filter(|candidate| timeline.map_or(!candidate.is_expired(), |id| id == candidate.id()));
    let windows = wanted.map(|timeline| Window::of(timeline, u64::MAX, Depth::Listing));
    let windows = windows.collect::<Result<Vec<_>, _>>()?;
    let name = ClusterName::of(store).unwrap_or_else(|error| {
        warn(error);
        None
    });
    let name = name.map(|name| name.to_string());
    if let Some(name) = &name {
        print_line(format_args!("cluster name {name}"));
    }
    print_windows(tree, &windows, print_line).unwrap_or_else(warn);
    conflict.iter().for_each(warn);
    Ok(json!({ "cluster_name": name, "timelines": windows_json(tree, &windows) }))
}

/// Loads a backup into the cluster. Asks for confirmation first if that would overwrite data.
///
/// # Errors
/// See [`run`].
pub(crate) fn load_backup(
    cluster: &Cluster,
    file: &Path,
    is_confirmed: bool,
    archived: Option<&Settings>,
) -> Result<Value, ClientError> {
    import::check(file)?;
    let replace = is_confirmed || confirm_overwrite(cluster)?;
    import::load(cluster, (file, file), None, replace, archived)
}

/// Returns whether a load would overwrite data, and fails unless the user agrees to that.
fn confirm_overwrite(cluster: &Cluster) -> Result<bool, ClientError> {
    let existing = match import::existing(cluster, None) {
        // A cluster that awaits --auto-restore rejects queries, but accepts a load.
        Err(error) if error.is_error_response() => Some(format!("any existing data ({error})")),
        result => result?,
    };
    if let Some(existing) = &existing {
        confirm(false, &format!("The restore will overwrite {existing}."))?;
    }
    Ok(existing.is_some())
}
