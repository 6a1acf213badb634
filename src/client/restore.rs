//! `wallaby restore`: a backup, or a state from an archive, in the place of the database or in a
//! new file.

use std::path::{Path, PathBuf};

use archive::{Catalog, Depth, Target, TimelineId, Window, timestamp};

use crate::archived::{ArchivedFlags, print_windows, with_steps};
use crate::import;
use crate::out::{say, warn};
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
    /// List an archive's timelines, recovery windows and gaps instead of restoring.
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
    let catalog = flags.archived.source.open(&flags.from)?;
    let timeline = flags.archived.source.id();
    if flags.list {
        return list(&catalog, timeline);
    }
    let target = flags.archived.target()?;
    if let Some(to) = &flags.to {
        let file = if to.is_dir() {
            &to.join("restored.db")
        } else {
            to
        };
        return fetch(&catalog, timeline, target, file);
    }
    let cluster = Cluster::new(&flags.cluster)?;
    let directory = flags.archived.scratch_dir()?;
    let file = directory.path().join("restored.db");
    fetch(&catalog, timeline, target, &file)?;
    put(&cluster, &file, flags.tables.as_deref(), flags.yes)
}

fn fetch(
    catalog: &Catalog,
    timeline: Option<TimelineId>,
    target: Target,
    file: &Path,
) -> Result<(), ClientError> {
    let restored =
        with_steps(|progress| archive::restore(catalog, timeline, target, file, progress))?;
    say(format_args!(
        "{}: timeline {}, index {}, last commit {}, {} bytes, verified hash {}",
        file.display(),
        restored.timeline,
        restored.index,
        timestamp::text(restored.time),
        restored.bytes,
        restored.hash
    ));
    restored.warnings.iter().for_each(warn);
    Ok(())
}

/// Lists one timeline, or all that have not expired. Problems are warnings here; `verify` fails.
fn list(catalog: &Catalog, timeline: Option<TimelineId>) -> Result<(), ClientError> {
    let conflict = match catalog.choose(timeline) {
        Err(conflict @ archive::Error::Ambiguous(_)) => Some(conflict),
        chosen => chosen.map(|_| None)?,
    };
    let wanted = catalog
        .timelines()
        .filter(|it| timeline.map_or(!it.is_expired(), |id| id == it.id()));
    let windows = wanted.map(|it| Window::of(it, u64::MAX, Depth::Listing));
    print_windows(catalog, &windows.collect::<Result<Vec<_>, _>>()?).unwrap_or_else(warn);
    conflict.iter().for_each(warn);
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
    let existing = || match import::existing(cluster, tables) {
        // A cluster that awaits -auto-restore rejects queries, but accepts a load.
        Err(ClientError::Refused(why)) => Ok(Some(format!("any existing data ({why})"))),
        result => result,
    };
    if !replace && let Some(existing) = existing()? {
        agree(false, &format!("The restore will overwrite {existing}."))?;
        replace = true;
    }
    import::load(cluster, file, tables, replace)
}
