//! Checks `Cargo.lock` against the RustSec advisory database, with the exceptions in `.deny.toml`.
//!
//! The result needs the network and changes without a commit, so the soak and a release run this
//! check, and CI does not.

use crate::{BoxError, programs};

/// Returns a line that says whether the check has passed, or was skipped and why.
///
/// # Errors
///
/// If an advisory applies, or if cargo-deny fails although it has the database.
pub fn check() -> Result<&'static str, BoxError> {
    let deny = |arguments: &str| {
        programs::cargo(&Vec::from_iter(
            ["deny"].into_iter().chain(arguments.split(' ')),
        ))
        .output()
    };
    if !deny("--version")?.status.success() {
        return Ok("Advisories: skipped, because cargo-deny is not installed.");
    }
    let is_current = deny("fetch db")?.status.success();
    // This accepts an earlier download that is at most 90 days old.
    let output = deny("--color=never --locked check --disable-fetch advisories")?;
    let report = String::from_utf8_lossy(&[output.stderr, output.stdout].concat()).into_owned();
    match (output.status.success(), is_current) {
        (true, true) => Ok("Advisories: none applies."),
        (true, false) => Ok("Advisories: none applies, but their database could not be updated."),
        // Both a finding and a missing database exit with status 1.
        (false, false) if !report.contains("advisories FAILED") => {
            Ok("Advisories: skipped, because their database could not be downloaded.")
        }
        (false, _) => Err(format!(
            "{report}\nupdate the dependency, or record in .deny.toml why the advisory does not apply"
        )
        .into()),
    }
}
