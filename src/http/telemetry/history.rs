//! `GET /wallaby/history`: the last quarter of an hour as this node saw it, for charts.
//!
//! | Field | Meaning |
//! |---|---|
//! | `every_s` | seconds from one point to the next |
//! | `points` | the oldest first |
//! | `at` | the end of those seconds, since 1970 |
//! | `writes` | transactions of the whole cluster; writes that arrive together share one |
//! | `write_ms_p50`, `write_ms_p99` | of this node's clients; null without any |
//! | `lag_entries` | of the member that is furthest behind, of those that answer |

use std::array;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use serde_json::{Value, json};

use node::NodeStatus;

/// From one point to the next.
pub(crate) const EVERY: Duration = Duration::from_secs(10);
const POINTS_MAX: usize = 90;
/// Writes are counted by how long they took: four buckets to each doubling of the microseconds, so
/// a bound is at most a quarter too high.
const BUCKETS: usize = 72;
/// 2 to this power are the microseconds where the first bucket begins.
const FIRST_OCTAVE: u32 = 6;

/// What the points are made of.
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
    /// A write was answered.
    pub(crate) fn wrote(&self, took: Duration) {
        self.writes[bucket(took)].fetch_add(1, Ordering::Relaxed);
    }

    /// What `/wallaby/history` answers.
    pub(crate) fn shown(&self) -> Vec<u8> {
        let points = self.points.lock().clone();
        let shown = json!({ "every_s": EVERY.as_secs(), "points": points });
        shown.to_string().into_bytes()
    }

    /// Adds a point. `writes`: the transactions since the last one.
    pub(crate) fn add(&self, status: &NodeStatus, writes: u64) {
        let took = array::from_fn(|at| self.writes[at].swap(0, Ordering::Relaxed));
        let lags = status.members.iter().filter_map(|member| {
            let progress = member.progress.as_ref()?;
            progress
                .silent_since
                .is_none()
                .then_some(progress.lag_entries)
        });
        let at = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default();
        let point = json!({
            "at": at.as_secs(),
            "writes": writes,
            "write_ms_p50": quantile(&took, 50),
            "write_ms_p99": quantile(&took, 99),
            "lag_entries": lags.max().unwrap_or(0),
        });
        let mut points = self.points.lock();
        if points.len() == POINTS_MAX {
            points.pop_front();
        }
        points.push_back(point);
    }
}

fn bucket(took: Duration) -> usize {
    let micros = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
    let micros = micros.max(1 << FIRST_OCTAVE);
    let octave = micros.ilog2();
    let quarter = (micros >> (octave - 2)) & 3;
    let bucket = u64::from(octave - FIRST_OCTAVE) * 4 + quarter;
    usize::try_from(bucket).map_or(BUCKETS - 1, |bucket| bucket.min(BUCKETS - 1))
}

/// The milliseconds within which so many percent of the writes were done.
fn quantile(took: &[u32; BUCKETS], percent: u64) -> Option<f64> {
    let all: u64 = took.iter().map(|count| u64::from(*count)).sum();
    let wanted = (all * percent).div_ceil(100);
    let mut seen = 0;
    let bucket = took.iter().position(|count| {
        seen += u64::from(*count);
        all > 0 && seen >= wanted
    })?;
    let micros = (5 + bucket as u64 % 4) << (bucket as u64 / 4 + u64::from(FIRST_OCTAVE) - 2);
    Some(micros as f64 / 1000.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_are_a_quarter_too_high_at_most() {
        let mut took = [0; BUCKETS];
        assert_eq!(quantile(&took, 50), None);
        for ms in 1..=100 {
            took[bucket(Duration::from_millis(ms))] += 1;
        }
        for (percent, ms) in [(50, 50.0), (99, 99.0), (1, 1.0)] {
            let found = quantile(&took, percent).unwrap();
            assert!((ms..=ms * 1.25).contains(&found), "{percent}: {found}");
        }
        assert_eq!(bucket(Duration::ZERO), 0);
        assert_eq!(bucket(Duration::from_secs(3600)), BUCKETS - 1);
    }
}
