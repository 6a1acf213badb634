//! The time zone that SQLite's `localtime` and `utc` modifiers use on this node.
//!
//! Names say little: two names can have the same rules, and the C library takes a name for which it
//! has no data as UTC. This module therefore asks SQLite for the offsets.

use std::env;
use std::path::PathBuf;

use rusqlite::Connection;

/// 2026 to 2037, the last year for which SQLite asks the C library. Nodes that start at different
/// times, or run different releases, must examine the same period.
const PERIOD_SECONDS: std::ops::Range<i64> = 1_767_225_600..2_145_916_800;
/// No zone changes its offset twice within a week.
const STEP_SECONDS: i64 = 7 * 24 * 3600;

/// Every offset from UTC, in seconds, with the Unix time from which it applies.
pub(crate) struct TimeZone(Vec<(i64, i64)>);

impl TimeZone {
    pub(crate) fn local() -> rusqlite::Result<Self> {
        let connection = Connection::open_in_memory()?;
        let mut query =
            connection.prepare("SELECT unixepoch(?1, 'unixepoch', 'localtime') - ?1")?;
        let mut offset_at = |time: i64| query.query_row([time], |row| row.get::<_, i64>(0));
        let mut time = PERIOD_SECONDS.start;
        let mut offset = offset_at(time)?;
        let mut offsets = vec![(time, offset)];
        let mut step = STEP_SECONDS;
        while PERIOD_SECONDS.contains(&(time + step)) {
            let next = offset_at(time + step)?;
            if next == offset {
                time += step;
            } else if step > 1 {
                // Approach the change until its second is known.
                step /= 2;
            } else {
                (time, offset, step) = (time + 1, next, STEP_SECONDS);
                offsets.push((time, offset));
            }
        }
        Ok(Self(offsets))
    }

    /// A short text that is equal on nodes whose local time is the same.
    pub(crate) fn fingerprint(&self) -> String {
        let mut hasher = crc32fast::Hasher::new();
        for (time, offset) in &self.0 {
            hasher.update(&time.to_le_bytes());
            hasher.update(&offset.to_le_bytes());
        }
        format!("{:08x}", hasher.finalize())
    }

    /// Warns if `TZ` has no effect. That is no error, because such nodes have always started.
    pub(crate) fn check_variable(&self) {
        let value = env::var_os("TZ").unwrap_or_default();
        let value = value.to_string_lossy();
        let name = value.trim_start_matches(':');
        let is_utc = self.0.iter().all(|&(_, offset)| offset == 0);
        if is_utc && !names_utc(name) && !data_dir().join(name).is_file() {
            tracing::warn!(
                tz = name,
                "TZ names no time zone for which this machine has data, so 'localtime' in SQL is \
                 UTC; correct the name, or install the package tzdata"
            );
        }
    }
}

/// Accepts spellings such as `Etc/UTC`, `UTC0` and `GMT+00:00`.
fn names_utc(name: &str) -> bool {
    let name = name.trim_start_matches("Etc/");
    let name = name.trim_end_matches(['0', ':', '+', '-']);
    ["", "GMT", "UCT", "UTC", "Universal", "Zulu"].contains(&name)
}

/// Where the C library looks for a zone. musl ignores `TZDIR`.
fn data_dir() -> PathBuf {
    let chosen = env::var_os("TZDIR").filter(|_| cfg!(target_env = "gnu"));
    chosen
        .unwrap_or_else(|| "/usr/share/zoneinfo".into())
        .into()
}
