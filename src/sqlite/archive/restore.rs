//! Point-in-time recovery into a new SQLite file.

use std::io;
use std::path::Path;

use wallaby_wal::{CommitTime, DatabaseHash, Settings};

use crate::error::Error;
use crate::name::TimelineId;
use crate::replay::Replay;
use crate::target::{Target, resolve};
use crate::timeline_tree::TimelineTree;

/// The result of a restore.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Restored {
    /// The timeline that holds the state: the requested one or an ancestor.
    pub timeline: TimelineId,
    /// The last Raft index included.
    pub index: u64,
    /// The last commit included, if there is one.
    pub commit: Option<wallaby_wal::Position>,
    /// The time of the last commit included.
    pub time: CommitTime,
    /// The database hash, which matches the one that the cluster recorded.
    pub hash: DatabaseHash,
    /// The settings that a restore keeps, which the file lacks.
    pub settings: Settings,
    /// The file size.
    pub bytes: u64,
    /// Messages that the operator must see: skipped objects, or doubts about a target time.
    pub warnings: Vec<String>,
}

/// Restores a state of a timeline (`None`: the default one) to a file that must not exist.
/// `progress` receives a description of each step.
///
/// # Errors
///
/// A failed restore does not create `file`. The error is:
///
/// * [`Error::File`] if `file` or a leftover WAL or journal exists, or a local write fails.
/// * [`Error::Empty`] or [`Error::Ambiguous`] if there is no single default timeline.
/// * [`Error::OutOfReach`] if the archive does not contain the requested timeline or state.
/// * A [defect](Error::is_defect) if a required object is unusable and has no substitute.
/// * [`Error::Store`] if a request to the store fails.
pub fn restore(
    tree: &TimelineTree,
    timeline: Option<TimelineId>,
    target: Target,
    file: &Path,
    progress: &mut dyn FnMut(&str),
) -> Result<Restored, Error> {
    // Fail before the download, not after it.
    let reject = |kind, reason| Err(Error::file(file)(io::Error::new(kind, reason)));
    if file.exists() {
        return reject(
            io::ErrorKind::AlreadyExists,
            "the file exists; choose another name",
        );
    }
    let directory = file
        .parent()
        .filter(|parent| !parent.as_os_str().is_empty());
    if directory.is_some_and(|directory| !directory.is_dir()) {
        return reject(io::ErrorKind::NotFound, "the directory does not exist");
    }
    check_leftovers(file)?;
    let mut warnings = Vec::new();
    let (timeline, index) = resolve(tree, tree.choose(timeline)?, target, &mut warnings)?;
    let mut replay = Replay {
        tree,
        file,
        progress,
        excluded: Vec::new(),
    };
    let mut database = replay.run(timeline, index)?;
    database.pages.remove_trailing_pages()?;
    warnings.extend(
        replay
            .excluded
            .iter()
            .map(|(.., defect)| format!("{defect}; the same data was restored from other objects")),
    );
    let state = database.state;
    let hash = database.pages.hash();
    let bytes = database.pages.bytes();
    database.pages.finish(file)?;
    Ok(Restored {
        timeline: timeline.id(),
        index,
        commit: state.data(),
        time: state.time,
        hash,
        settings: state.settings,
        bytes,
        warnings,
    })
}

/// Rejects a path that has a leftover WAL or journal, which SQLite would apply to a new database.
///
/// # Errors
///
/// Returns [`Error::File`], with the path of the leftover, if a `-wal` or `-journal` file exists.
pub fn check_leftovers(file: &Path) -> Result<(), Error> {
    for suffix in ["-wal", "-journal"] {
        let mut leftover = file.as_os_str().to_owned();
        leftover.push(suffix);
        if Path::new(&leftover).exists() {
            let reason = "this file of an earlier database would corrupt the new one; move it away";
            let error = io::Error::new(io::ErrorKind::AlreadyExists, reason);
            return Err(Error::file(leftover.as_ref())(error));
        }
    }
    Ok(())
}
