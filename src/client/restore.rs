//! `wallaby restore`: a backup, or a state from an archive, in the place of the database or in a
//! new file.

use std::path::{Path, PathBuf};

use archive::{Restored, Store, Target, moment};

use crate::archived::{ArchivedFlags, with_steps};
use crate::import;
use crate::out::say;
use crate::prompt::agree;
use crate::switch::switch;
use crate::{ClientError, Cluster, ClusterFlags};

/// The flags of `wallaby restore`.
#[derive(clap::Args)]
pub struct RestoreFlags {
    /// Which cluster.
    #[command(flatten)]
    pub cluster: ClusterFlags,
    /// Restore without a question.
    #[arg(long, num_args = 0..=1, require_equals = true, default_value = "false",
        default_missing_value = "true", value_parser = switch, value_name = "BOOL")]
    pub yes: bool,
    /// Which state.
    #[command(flatten)]
    pub archived: ArchivedFlags,
    /// Of an archive: show from when on one can go back, and restore nothing.
    #[arg(long, num_args = 0..=1, require_equals = true, default_value = "false",
        default_missing_value = "true", value_parser = switch, value_name = "BOOL")]
    pub list: bool,
    /// Restore only these tables (comma-separated), with their indexes and triggers, into the
    /// running cluster. Other tables are not changed.
    #[arg(long, value_name = "LIST", conflicts_with_all = ["to", "list"])]
    pub tables: Option<String>,
    /// The backup, a SQLite file or a dump; or the URL of an archive, as in -archive.
    pub from: String,
    /// New file for what comes from an archive, or a directory, where it is called restored.db
    /// (default: it takes the place of the database).
    pub to: Option<PathBuf>,
}

/// Puts the backup in place, on all nodes, or writes what the archive has to a file.
///
/// # Errors
/// The database is as it was, unless the text says otherwise.
pub fn run(flags: &RestoreFlags) -> Result<(), ClientError> {
    if !flags.from.contains("://") {
        if flags.archived.are_given() || flags.list || flags.to.is_some() {
            let why = format!(
                "{} is a backup, which has one state only, and restoring it needs no other file; \
                 an archive is named by a URL",
                flags.from
            );
            return Err(ClientError::Flag(why));
        }
        return put(
            &Cluster::new(&flags.cluster)?,
            Path::new(&flags.from),
            flags.tables.as_deref(),
            flags.yes,
        );
    }
    let store = flags.archived.open(&flags.from)?;
    if flags.list {
        return list(&store);
    }
    let target = flags.archived.target()?;
    if let Some(to) = &flags.to {
        let file = if to.is_dir() {
            &to.join("restored.db")
        } else {
            to
        };
        return fetch(&store, target, file).map(drop);
    }
    let cluster = Cluster::new(&flags.cluster)?;
    let directory = tempfile::tempdir().map_err(ClientError::file(&std::env::temp_dir()))?;
    let file = directory.path().join("restored.db");
    fetch(&store, target, &file)?;
    put(&cluster, &file, flags.tables.as_deref(), flags.yes)
}

fn fetch(store: &Store, target: Target, file: &Path) -> Result<Restored, ClientError> {
    let restored = with_steps(|told| archive::restore(store, target, file, told))?;
    say(format_args!(
        "{}: the database after entry {}, committed {}, {} bytes; its hash is the one that the log \
         recorded, {}",
        file.display(),
        restored.index,
        moment::text(restored.time),
        restored.bytes,
        restored.hash
    ));
    Ok(restored)
}

/// From when to when one can go.
pub(crate) fn list(store: &Store) -> Result<(), ClientError> {
    let spans = archive::spans(store)?;
    if spans.is_empty() {
        let why = "there is no archive of a database here".to_owned();
        return Err(ClientError::Flag(why));
    }
    for span in spans {
        say(format_args!(
            "from entry {}, {}, to entry {}, {}",
            span.first.index,
            moment::text(span.first.time),
            span.last.index,
            moment::text(span.last.time)
        ));
    }
    Ok(())
}

/// Asks, unless that is agreed or there is nothing to lose, and puts the backup in place.
///
/// # Errors
/// As [`run`].
pub(crate) fn put(
    cluster: &Cluster,
    file: &Path,
    tables: Option<&str>,
    is_agreed: bool,
) -> Result<(), ClientError> {
    import::check(file)?;
    let mut replace = is_agreed;
    if !replace && let Some(existing) = import::existing(cluster, tables)? {
        agree(false, &format!("The restore will overwrite {existing}."))?;
        replace = true;
    }
    import::load(cluster, file, tables, replace)
}
