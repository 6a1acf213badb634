//! `wallaby verify`: checks an archive's whole recovery window, and runs a trial restore.

use archive::{Depth, Verified, Window, timestamp, windows_json};
use serde_json::json;

use crate::archive_flags::{RestorePointFlags, print_windows, restored_json, with_spinner};
use crate::error::ClientError;
use crate::output::{print_json, print_line, warn};
use crate::switch::switch;

/// The flags of `wallaby verify`.
#[derive(clap::Args)]
pub struct VerifyFlags {
    /// The state for the trial restore.
    #[command(flatten)]
    pub point: RestorePointFlags,
    /// The named database in the archive (default: the default database).
    #[arg(
        long,
        env = "WALLABY_DATABASE",
        hide_env_values = true,
        value_name = "NAME"
    )]
    pub database: Option<String>,
    /// Check the recovery window only for missing objects, instead of downloading every object.
    #[arg(long, num_args = 0..=1, require_equals = true, default_value = "false",
        default_missing_value = "true", value_parser = switch, value_name = "BOOL")]
    pub quick: bool,
    /// The URL of the archive, as in -archive.
    pub archive: String,
}

/// Verifies a timeline and its ancestors.
///
/// # Errors
/// The trial restore failed, or the recovery window has a defect.
pub fn run(flags: &VerifyFlags) -> Result<(), ClientError> {
    let target = flags.point.target()?;
    let id = flags.point.source.id();
    let database = flags.database.as_deref();
    let catalog = flags.point.source.open(&flags.archive, database)?;
    let directory = flags.point.scratch_dir()?;
    let depth = if flags.quick {
        Depth::Listing
    } else {
        Depth::Content
    };
    let windows = with_spinner(|progress| {
        progress("checking the recovery window");
        Window::of_lineage(&catalog, catalog.choose(id)?, depth)
    })?;
    let window_result = print_windows(&catalog, &windows);
    let file = directory.path().join("restored.db");
    let trial = with_spinner(|progress| archive::verify(&catalog, id, target, &file, progress));
    print_json(&json!({
        "timelines": windows_json(&catalog, &windows),
        "trial_restore": trial.as_ref().ok().map(|trial| restored_json(&trial.restored)),
    }));
    let Verified { restored, duration } = trial?;
    print_line(format_args!(
        "Trial restore of timeline {}, index {} (last commit {}): {} bytes in {:.1} s. The hash \
         matches, and SQLite's integrity check found no corruption.",
        restored.timeline,
        restored.index,
        timestamp::text(restored.time),
        restored.bytes,
        duration.as_secs_f64()
    ));
    restored.warnings.iter().for_each(warn);
    window_result
}
