//! `GET /wallaby/history`: this node's metrics for the last 15 minutes, for the console's charts.
//!
//! | Field | Meaning |
//! |---|---|
//! | `every_s` | the sampling interval in seconds |
//! | `points` | the samples, oldest first |
//! | `at` | the end of the interval, as Unix time |
//! | `writes` | transactions in the whole cluster; a batch of writes counts as one |
//! | `write_ms_p50`, `write_ms_p99` | write latency for this node's clients; null without writes |
//! | `lag_entries` | the largest replication lag among the reachable members |

use std::array;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use serde_json::{Value, json};

use replica::NodeStatus;

/// The sampling interval.
pub(crate) const INTERVAL: Duration = Duration::from_secs(10);
const POINTS_MAX: usize = 90;
/// The latency histogram has four buckets per doubling, so a quantile is at most 25% too high.
const BUCKETS: usize = 72;
/// The first bucket starts at 2 to this power, in microseconds.
const FIRST_OCTAVE: u32 = 6;

/// The recorded points, and the write latency histogram of the current interval.
pub(crate) struct History {
    writes: [AtomicU32; BUCKETS],
    points: Mutex<VecDeque<Value>>,
}

impl Default for History {
    fn default() -> Self {
        Self {
            writes: array::from_fn(|_| AtomicU32::new(0)),
            points: Mutex::default(),
        }
    }
}

impl History {
    /// Records the latency of a write.
    pub(crate) fn record_write(&self, latency: Duration) {
        self.writes[bucket(latency)].fetch_add(1, Ordering::Relaxed);
    }

    /// Renders the body of `/wallaby/history`.
    pub(crate) fn to_json(&self) -> Vec<u8> {
        let points = self.points.lock().clone();
        let history = json!({ "every_s": INTERVAL.as_secs(), "points": points });
        history.to_string().into_bytes()
    }

    /// Adds a point. `writes` is the number of transactions since the previous point.
    pub(crate) fn add(&self, status: &NodeStatus, writes: u64) {
        let latency = array::from_fn(|at| self.writes[at].swap(0, Ordering::Relaxed));
        let lags = status.members.iter().filter_map(|member| {
            let progress = member.progress.as_ref()?;
            progress
                .unreachable_since
                .is_none()
                .then_some(progress.lag_entries)
        });
        let at = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default();
        let point = json!({
            "at": at.as_secs(),
            "writes": writes,
            "write_ms_p50": quantile(&latency, 50),
            "write_ms_p99": quantile(&latency, 99),
            "lag_entries": lags.max().unwrap_or(0),
        });
        let mut points = self.points.lock();
        if points.len() == POINTS_MAX {
            points.pop_front();
        }
        points.push_back(point);
    }
}

fn bucket(latency: Duration) -> usize {
    let micros = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX);
    let micros = micros.max(1 << FIRST_OCTAVE);
    let octave = micros.ilog2();
    let quarter = (micros >> (octave - 2)) & 3;
    let bucket = u64::from(octave - FIRST_OCTAVE) * 4 + quarter;
    usize::try_from(bucket).map_or(BUCKETS - 1, |bucket| bucket.min(BUCKETS - 1))
}

/// Returns the latency in milliseconds at a percentile, or `None` if there were no writes.
fn quantile(latency: &[u32; BUCKETS], percent: u64) -> Option<f64> {
    let all: u64 = latency.iter().map(|count| u64::from(*count)).sum();
    let rank = (all * percent).div_ceil(100);
    let mut seen = 0;
    let bucket = latency.iter().position(|count| {
        seen += u64::from(*count);
        all > 0 && seen >= rank
    })?;
    let micros = (5 + bucket as u64 % 4) << (bucket as u64 / 4 + u64::from(FIRST_OCTAVE) - 2);
    Some(micros as f64 / 1000.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantile_error_is_at_most_25_percent() {
        let mut latency = [0; BUCKETS];
        assert_eq!(quantile(&latency, 50), None);
        for ms in 1..=100 {
            latency[bucket(Duration::from_millis(ms))] += 1;
        }
        for (percent, ms) in [(50, 50.0), (99, 99.0), (1, 1.0)] {
            let found = quantile(&latency, percent).unwrap();
            assert!((ms..=ms * 1.25).contains(&found), "{percent}: {found}");
        }
        assert_eq!(bucket(Duration::ZERO), 0);
        assert_eq!(bucket(Duration::from_secs(3600)), BUCKETS - 1);
    }
}
