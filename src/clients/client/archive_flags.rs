//! Flags and output shared by the commands that read an archive.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use indicatif::ProgressBar;
use serde_json::{Value, json};
use tempfile::TempDir;
use wallaby_archive::{
    ArchiveKey, ClusterName, Restored, Store, Target, TimelineId, TimelineTree, Window, timestamp,
};

use crate::cluster_flags::ClusterFlags;
use crate::error::{ClientError, UsageError};
use crate::relay;

/// Flags that identify a timeline of an archive.
#[derive(clap::Args)]
pub struct TimelineFlags {
    /// The archive's timeline, as `wallaby restore --list` shows it (default: the latest).
    #[arg(long, value_name = "N")]
    pub timeline: Option<u32>,
    /// The key file of the encrypted archive at a URL.
    #[arg(long, value_name = "FILE")]
    pub archive_key: Option<PathBuf>,
    /// The --cluster-name that the archive must have or, for `wallaby archive rename`, receives.
    #[arg(long, value_name = "NAME")]
    pub cluster_name: Option<ClusterName>,
}

impl TimelineFlags {
    /// Finds a named database, or the default one: at `url`, or else in the cluster's archive.
    pub(crate) fn store(
        &self,
        url: Option<&str>,
        cluster: &ClusterFlags,
        database: Option<&str>,
    ) -> Result<Store, ClientError> {
        let key = self.archive_key.as_deref();
        let store = match url {
            Some(url) => {
                let key = key.map(ArchiveKey::read).transpose()?;
                Store::open_database(url)?.with_key(key)
            }
            None if key.is_some() => return Err(UsageError::KeyWithoutUrl.into()),
            None => relay::open(cluster)?,
        };
        with_spinner(|progress| {
            progress("finding the database");
            if let Some(name) = self.cluster_name.as_ref().filter(|_| store.is_default()) {
                ClusterName::check(ClusterName::of(&store)?.as_ref(), Some(name))?;
            }
            Ok(match database {
                None | Some("" | "default") => store,
                Some(name) if url.is_none() => relay::find_database(cluster, &store, name)?,
                Some(name) => store.find_database(name)?,
            })
        })
    }

    /// Whether neither the flags nor the URL of `store` select one database.
    pub(crate) fn covers_all(&self, store: &Store, database: Option<&str>) -> bool {
        store.is_default() && self.timeline.is_none() && database.is_none_or(str::is_empty)
    }

    pub(crate) fn are_given(&self) -> bool {
        self.timeline.is_some() || self.archive_key.is_some() || self.cluster_name.is_some()
    }

    pub(crate) fn id(&self) -> Option<TimelineId> {
        self.timeline.map(TimelineId)
    }
}

/// Flags that identify an archived state.
#[derive(clap::Args)]
pub struct RestorePointFlags {
    /// The archived state at this time, such as "10 minutes ago" or 2026-12-20T14:32, which is UTC
    /// unless it has an offset.
    #[arg(long, value_name = "TIME", conflicts_with = "index")]
    pub at: Option<String>,
    /// The archived state after this Raft index.
    #[arg(long, value_name = "N")]
    pub index: Option<u64>,
    /// The timeline.
    #[command(flatten)]
    pub source: TimelineFlags,
    /// Directory for a temporary copy of the database (default: the system's temporary directory
    /// or, if that is not writable, the current directory).
    #[arg(long, value_name = "DIR")]
    pub scratch: Option<PathBuf>,
}

impl RestorePointFlags {
    /// Whether any flag is set that applies only to an archive.
    pub(crate) fn are_given(&self) -> bool {
        self.at.is_some() || self.index.is_some() || self.source.are_given()
    }

    pub(crate) fn target(&self) -> Result<Target, ClientError> {
        let Some(text) = &self.at else {
            return Ok(self.index.map_or(Target::Newest, Target::Index));
        };
        let time = past_time(text)?;
        Ok(Target::Time(time))
    }

    pub(crate) fn scratch_dir(&self) -> Result<TempDir, ClientError> {
        scratch_dir(self.scratch.as_deref())
    }
}

/// Reads the timelines of a database.
pub(crate) fn load_timelines(store: &Store) -> Result<TimelineTree, ClientError> {
    with_spinner(|progress| {
        progress("reading the archive's timelines");
        Ok(TimelineTree::load(&store.cached())?)
    })
}

/// Creates a temporary directory, by default in the system's or else in the current one.
pub(crate) fn scratch_dir(parent: Option<&Path>) -> Result<TempDir, ClientError> {
    let create = |parent: &Path| {
        let mut builder = tempfile::Builder::new();
        // It will hold rows that the archive may have encrypted.
        builder.permissions(Permissions::from_mode(0o700));
        builder.prefix("wallaby-restore-").tempdir_in(parent)
    };
    let created = match parent {
        Some(parent) => create(parent),
        None => create(&std::env::temp_dir()).or_else(|_| create(Path::new("."))),
    };
    Ok(created.map_err(UsageError::ScratchDir)?)
}

/// Prints the recovery windows of timelines. Fails if one has a defect that is not acknowledged.
pub(crate) fn print_windows(
    tree: &TimelineTree,
    windows: &[Window],
    mut print_line: impl FnMut(String),
) -> Result<(), ClientError> {
    let default = tree.choose(None).ok().map(wallaby_archive::Timeline::id);
    for window in windows {
        let mark = if default == Some(window.timeline) {
            " (default)"
        } else {
            ""
        };
        print_line(format!("{}{mark}", tree.choose(Some(window.timeline))?));
        for span in &window.spans {
            let [first, last] = [span.first, span.last]
                .map(|point| format!("{} (index {})", timestamp::text(point.time), point.index));
            print_line(format!("  restorable from {first} to {last}"));
        }
        if window.snapshot.is_none() {
            print_line("  no usable snapshot".to_owned());
        }
        for defect in &window.defects {
            let label = if defect.is_acknowledged {
                "acknowledged"
            } else {
                "problem"
            };
            print_line(format!("  {label}: {}", defect.description));
        }
    }
    let mut defects = windows.iter().flat_map(|window| &window.defects);
    match defects.find(|defect| !defect.is_acknowledged) {
        Some(defect) => Err(ClientError::ArchiveDefect(defect.description.clone())),
        None => Ok(()),
    }
}

/// A restored state as JSON.
pub(crate) fn restored_json(restored: &Restored) -> Value {
    json!({
        "timeline": restored.timeline.0,
        "index": restored.index,
        "time": timestamp::text(restored.time),
        "bytes": restored.bytes,
        "hash": restored.hash.to_string(),
        "settings": {
            "foreign_keys": restored.settings.foreign_keys,
            "change_capture": restored.settings.capture_index.is_some(),
        },
    })
}

/// Runs a long operation, and shows its current step next to a spinner.
pub(crate) fn with_spinner<T>(work: impl FnOnce(&mut dyn FnMut(&str)) -> T) -> T {
    let bar = ProgressBar::new_spinner();
    bar.enable_steady_tick(Duration::from_millis(200));
    let result = work(&mut |step| bar.set_message(step.to_owned()));
    bar.finish_and_clear();
    result
}

/// Parses the value of `--at`.
pub(crate) fn past_time(text: &str) -> Result<wallaby_wal::CommitTime, UsageError> {
    let time = match text.trim().strip_suffix("ago") {
        Some(age) => humantime::parse_duration(age.trim())
            .ok()
            .and_then(|age| SystemTime::now().checked_sub(age))
            .filter(|time| *time > SystemTime::UNIX_EPOCH)
            .map(timestamp::of),
        None => timestamp::parse(text),
    };
    let time = time.ok_or_else(|| UsageError::InvalidTime(text.to_owned()))?;
    // Most likely a local time. The newest state would include the mistake that is being undone.
    if time > timestamp::now() {
        return Err(UsageError::FutureTime(text.to_owned()));
    }
    Ok(time)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relative_times_count_back_from_now() {
        for (text, seconds) in [
            ("10 minutes ago", 600),
            ("10m ago", 600),
            (" 1h 30m ago ", 5400),
            ("1 day ago", 86_400),
        ] {
            let before = timestamp::now();
            let shifted = past_time(text).unwrap().0 + seconds * 1_000_000;
            assert!((before.0..=timestamp::now().0).contains(&shifted), "{text}");
        }
        for text in ["ago", "10 ago", "10m", "-10m ago", "999 years ago"] {
            assert!(matches!(past_time(text), Err(UsageError::InvalidTime(_))));
        }
    }
}
