//! What a replica's directory records about scrubs, and the scrub of a replica that is closed. All
//! functions block.
//!
//! | File | Content |
//! |---|---|
//! | `scrubbed` | the Unix time, in seconds, of the last scrub that left the replica intact |
//! | `needs-repair` | corruption that was found and not repaired, as text |

use std::fs;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::data_dir::identity::{self, Identity, write_durably};
use crate::recovery::check_log_end;
use crate::{reply_cache, settings};
use wallaby_pages::{CheckpointRecord, DiskTarget, disk_call};
use wallaby_raft_log::log::{Log, LogIdentity, LogOptions, RealFiles};
use wallaby_runtime::error::Error;
use wallaby_transport::GroupId;
use wallaby_wal::ClusterId;

/// When the replica in `dir` was last found intact. A time in the future proves nothing.
pub fn scrubbed_at(dir: &Path) -> Option<SystemTime> {
    let read = || fs::read_to_string(dir.join(SCRUBBED));
    let seconds = disk_call(DiskTarget::Directory, read).ok()?.parse().ok()?;
    let time = UNIX_EPOCH.checked_add(Duration::from_secs(seconds))?;
    time.elapsed().is_ok().then_some(time)
}

/// Records that the replica is intact now. Losing the file only makes the next scrub due, so it is
/// not synced.
pub fn record_scrub(dir: &Path) {
    let seconds = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    let write = || fs::write(dir.join(SCRUBBED), seconds.to_string());
    if let Err(error) = disk_call(DiskTarget::Directory, write) {
        tracing::debug!(%error, "cannot record the time of a scrub");
    }
}

/// The corruption that awaits its repair. While there is any, recovery verifies every page.
pub fn finding(dir: &Path) -> Option<String> {
    let text = disk_call(DiskTarget::Directory, || fs::read(dir.join(NEEDS_REPAIR))).ok()?;
    Some(String::from_utf8_lossy(&text).into_owned())
}

/// Records corruption, so that a restart does not hide it.
pub fn record_finding(dir: &Path, finding: &str) {
    if let Err(error) = write_durably(dir, NEEDS_REPAIR, finding.as_bytes()) {
        tracing::warn!(%error, "cannot record corruption; scrub again after the next restart");
    }
}

/// Forgets the finding of a replica that has opened, and has no corrupt page.
pub(crate) fn clear_finding(dir: &Path) {
    let remove = || fs::remove_file(dir.join(NEEDS_REPAIR));
    match disk_call(DiskTarget::Directory, remove) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            tracing::warn!(%error, "cannot remove the file {NEEDS_REPAIR}");
        }
        _ => {}
    }
}

/// How much of a closed replica is read.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Depth {
    /// Everything except the pages.
    SmallFiles,
    /// Every file.
    Pages,
}

/// The highest index that a closed replica has, or knows to be committed.
///
/// # Errors
///
/// The identity or the log is missing, unreadable or corrupt.
pub fn log_end(dir: &Path, group: GroupId) -> Result<u64, Error> {
    Ok(Log::verify(&dir.join("log"), log_identity(dir, group)?)?)
}

/// Whether a closed replica has a delta after `index`.
///
/// # Errors
///
/// As for [`log_end`], or the checkpoint record is corrupt.
pub fn has_delta_after(dir: &Path, group: GroupId, index: u64) -> Result<bool, Error> {
    let data = CheckpointRecord::load(dir)?.and_then(|record| record.data);
    let files = RealFiles::open(&dir.join("log")).map_err(Error::io("open the log"))?;
    let identity = log_identity(dir, group)?;
    let log = Log::open(Arc::new(files), identity, LogOptions::default())?;
    let is_logged = log.has_delta_after(index);
    log.close();
    Ok(is_logged? || data.is_some_and(|data| data.index > index))
}

fn log_identity(dir: &Path, group: GroupId) -> Result<LogIdentity, Error> {
    let path = dir.join(identity::FILE);
    let bytes = fs::read(&path).map_err(Error::io(format!("read {}", path.display())))?;
    Ok(LogIdentity {
        cluster: ClusterId(group.0),
        node: Identity::decode(&bytes, &path)?.raft_id,
    })
}

/// Verifies a sleeping replica without changing it. Returns `false` if its pages were not read,
/// as when it needs recovery, or is so large that a client would wait for the reading to end.
///
/// # Errors
///
/// The first file that is missing, unreadable or corrupt.
pub fn verify_closed(dir: &Path, group: GroupId, depth: Depth) -> Result<bool, Error> {
    let record = CheckpointRecord::verify(dir)?;
    settings::verify(dir)?;
    reply_cache::verify(dir)?;
    let file = dir.join(wallaby_pages::StartLock::FILE_NAME);
    let metadata = file
        .metadata()
        .map_err(Error::io(format!("read {}", file.display())))?;
    if record.is_closed && metadata.len() < record.stamp.bytes {
        return Err(Error::Corrupt {
            what: "it is truncated".to_owned(),
            file,
            advice: "the other replicas repair it",
        });
    }
    // A log of any size is read, because a replica without its log cannot vote.
    check_log_end(dir, &record, log_end(dir, group)?)?;
    if depth == Depth::SmallFiles || !record.is_closed || record.stamp.bytes > CLOSED_BYTES_MAX {
        return Ok(false);
    }
    match record.verify_pages(dir) {
        Err(wallaby_pages::Error::InUse { .. }) => Ok(false),
        verified => Ok(verified.map(|()| true)?),
    }
}

pub(crate) const SCRUBBED: &str = "scrubbed";
pub(crate) const NEEDS_REPAIR: &str = "needs-repair";
const CLOSED_BYTES_MAX: u64 = 16 << 20;
