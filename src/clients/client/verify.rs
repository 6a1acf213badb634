//! `wallaby verify`: checks the recovery window of each database of an archive, and runs a trial
//! restore.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::json;
use wallaby_archive::{
    Depth, Mark, Store, Target, TimelineTree, Verified, Window, timestamp, windows_json,
};

use crate::archive_databases::{CATALOG_ID, Outcomes, Output};
use crate::archive_flags::{RestorePointFlags, print_windows, restored_json};
use crate::cluster_flags::ClusterFlags;
use crate::error::ClientError;
use crate::output::{note, warn};

/// The flags of `wallaby verify`.
#[derive(clap::Args)]
#[command(mut_args(ClusterFlags::for_archives))]
pub struct VerifyFlags {
    /// The state for the trial restore.
    #[command(flatten)]
    pub point: RestorePointFlags,
    /// Connection settings, and the database.
    #[command(flatten)]
    pub cluster: ClusterFlags,
    /// Check the recovery window only for missing objects, instead of downloading every object.
    #[arg(long)]
    pub quick: bool,
    /// The URL of the archive, as in --archive (default: the cluster's, through a node).
    pub archive: Option<String>,
}

/// Verifies the selected databases, and records the results in the archive.
///
/// # Errors
/// A database is missing, its trial restore failed, or its recovery window has a defect.
pub fn run(flags: &VerifyFlags) -> Result<(), ClientError> {
    let source = &flags.point.source;
    let verifier = Verifier {
        flags,
        target: flags.point.target()?,
        has_new_times: AtomicBool::new(false),
        write_error: OnceLock::new(),
    };
    let database = flags.cluster.database_name()?;
    let database = database.as_deref();
    let store = source.store(flags.archive.as_deref(), &flags.cluster, database)?;
    let mut outcomes = Outcomes::begin(|output, progress| {
        verifier.record(&store, verifier.verify(&store, output, progress))
    });
    if source.covers_all(&store, database) && verifier.target == Target::Newest {
        outcomes.cover_named(&store, flags.point.scratch.as_deref(), |outcomes, all| {
            outcomes.run(&all, |named, output| {
                let result = match verifier.verify(&named.store, output, &mut |_| {}) {
                    Err(ClientError::Archive(wallaby_archive::Error::Empty)) => {
                        // Only the cluster knows now which other databases are missing.
                        if named.store.database_id() == CATALOG_ID {
                            verifier.write(|| Mark::Lost(0).create(&store));
                        }
                        Err(ClientError::ArchiveLacksDatabase)
                    }
                    result => result.inspect(|()| output.lines.clear()),
                };
                if result.is_err() && !named.is_last_attempt {
                    return result;
                }
                verifier.record(&named.store, result)
            });
        });
    } else if store.is_default() && database.is_none() {
        note("With --at, --index or --timeline, only the default database is verified.");
    }
    if verifier.has_new_times.load(Ordering::Relaxed) {
        verifier.write(|| Mark::Verified.create(&store));
    }
    if let Some(error) = verifier.write_error.get() {
        warn(format_args!(
            "cannot record the result for `wallaby status`: {error}"
        ));
    }
    outcomes.finish()
}

struct Verifier<'a> {
    flags: &'a VerifyFlags,
    target: Target,
    has_new_times: AtomicBool,
    /// The first failure to record a result. A verification needs no permission to write.
    write_error: OnceLock<wallaby_archive::Error>,
}

impl Verifier<'_> {
    /// Verifies a timeline and its ancestors.
    fn verify(
        &self,
        store: &Store,
        output: &mut Output,
        progress: &mut dyn FnMut(&str),
    ) -> Result<(), ClientError> {
        let id = self.flags.point.source.id();
        let depth = if self.flags.quick {
            Depth::Listing
        } else {
            Depth::Content
        };
        progress("checking the recovery window");
        let tree = TimelineTree::load(&store.cached())?;
        let directory = self.flags.point.scratch_dir()?;
        let windows = Window::of_lineage(&tree, tree.choose(id)?, depth)?;
        let window_result = print_windows(&tree, &windows, |line| output.lines.push(line));
        let file = directory.path().join("restored.db");
        let trial = wallaby_archive::verify(&tree, id, self.target, &file, progress);
        output.json = json!({
            "timelines": windows_json(&tree, &windows),
            "trial_restore": trial.as_ref().ok().map(|trial| restored_json(&trial.restored)),
        });
        let Verified { restored, duration } = trial?;
        output.lines.push(format!(
            "Trial restore of timeline {}, index {} (last commit {}): {} bytes in {:.1} s. The \
             hash matches, and SQLite's integrity check found no corruption.",
            restored.timeline,
            restored.index,
            timestamp::text(restored.time),
            restored.bytes,
            duration.as_secs_f64()
        ));
        for warning in &restored.warnings {
            warn(format_args!("{warning} (database {})", store.database_id()));
        }
        window_result
    }

    /// Tells the cluster of a result that applies to a restore without flags, and returns it.
    fn record(&self, store: &Store, result: Result<(), ClientError>) -> Result<(), ClientError> {
        let is_plain = self.target == Target::Newest && self.flags.point.source.id().is_none();
        let is_damaged = match &result {
            Err(ClientError::Archive(error)) => is_plain && error.is_damage(),
            Err(ClientError::ArchiveDefect(_) | ClientError::ArchiveLacksDatabase) => true,
            _ => false,
        };
        if is_damaged {
            self.write(|| Mark::damaged(store).create(store));
        } else if result.is_ok() && is_plain && !self.flags.quick {
            self.has_new_times.store(true, Ordering::Relaxed);
            self.write(|| {
                // The database's own checks fail until its leader repeats them.
                if store.record_verification()? && !store.is_default() {
                    Mark::review(Some(store.database_id())).create(store)?;
                }
                Ok(())
            });
        }
        result
    }

    fn write(&self, write: impl FnOnce() -> Result<(), wallaby_archive::Error>) {
        if let Err(error) = write() {
            self.write_error.get_or_init(|| error);
        }
    }
}
