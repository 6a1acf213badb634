//! Verification: a trial restore, followed by SQLite's integrity check.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use crate::error::Error;
use crate::name::TimelineId;
use crate::restore::{Restored, restore};
use crate::target::Target;
use crate::timeline_tree::TimelineTree;

/// The result of a successful trial restore.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Verified {
    /// The restored state. Its warnings include what SQLite could not check.
    pub restored: Restored,
    /// How long the restore took, without the integrity check.
    pub duration: Duration,
}

/// Runs [`restore`] into the file `scratch`, checks the database, and deletes the file.
/// [`Window`](crate::Window) checks the objects that this restore does not read.
///
/// # Errors
///
/// Fails whenever [`restore`] does. Also returns [`Error::Integrity`] if the restored database
/// fails SQLite's integrity check, and [`Error::File`] if `scratch` cannot be removed.
pub fn verify(
    tree: &TimelineTree,
    timeline: Option<TimelineId>,
    target: Target,
    scratch: &Path,
    progress: &mut dyn FnMut(&str),
) -> Result<Verified, Error> {
    let started = Instant::now();
    let mut restored = restore(tree, timeline, target, scratch, progress)?;
    let duration = started.elapsed();
    progress("integrity check");
    let unchecked = wallaby_sql::check_integrity(scratch);
    fs::remove_file(scratch).map_err(Error::file(scratch))?;
    restored.warnings.extend(unchecked?);
    Ok(Verified { restored, duration })
}
