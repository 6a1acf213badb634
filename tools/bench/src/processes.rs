//! CPU and memory usage of local processes, read from `/proc`. Reports zero on systems other than
//! Linux.

use std::fs;
use std::time::Duration;

/// The user and system CPU time of each process so far; zero for a process that has exited.
#[must_use]
pub fn times(process_ids: &[u32]) -> Vec<Duration> {
    process_ids.iter().map(|id| time(*id)).collect()
}

fn time(process_id: u32) -> Duration {
    let Ok(stat) = fs::read_to_string(format!("/proc/{process_id}/stat")) else {
        return Duration::ZERO;
    };
    // The parenthesised command name can contain anything, so count the fields after it.
    let fields = stat.rsplit_once(')').map_or("", |(_, fields)| fields);
    let ticks = fields.split_ascii_whitespace().skip(11).take(2);
    let ticks: u64 = ticks.filter_map(|field| field.parse::<u64>().ok()).sum();
    Duration::from_secs_f64(ticks as f64 / TICKS_PER_SECOND)
}

/// Resident memory in bytes; 0 for a process that has exited.
#[must_use]
pub fn resident_bytes(process_id: u32) -> u64 {
    status_bytes(process_id, "VmRSS:")
}

/// Peak resident memory in bytes; 0 for a process that has exited.
#[must_use]
pub fn peak_resident_bytes(process_id: u32) -> u64 {
    status_bytes(process_id, "VmHWM:")
}

fn status_bytes(process_id: u32, field: &str) -> u64 {
    let status = fs::read_to_string(format!("/proc/{process_id}/status")).unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix(field));
    let kib = line.and_then(|line| line.trim().trim_end_matches(" kB").parse::<u64>().ok());
    kib.unwrap_or(0) << 10
}

/// `USER_HZ`, which is 100 on all current Linux platforms.
const TICKS_PER_SECOND: f64 = 100.0;
