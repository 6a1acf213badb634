//! `GET /wallaby/history`: each node's metrics for the last 15 minutes, for the console's charts.
//! `/openapi.yaml` describes the fields.

use std::array;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use serde_json::{Value, json};

use wallaby_replica::Recent;
use wallaby_runtime::memory::MemoryUsage;
use wallaby_runtime::requests::SqlResponse;
use wallaby_runtime::status::NodeStatus;
use wallaby_sql::RequestKind;

/// The sampling interval.
pub(crate) const INTERVAL: Duration = Duration::from_secs(10);
const POINTS_MAX: usize = 90;
/// The latency histogram has four buckets per doubling, so a quantile is at most 25% too high.
const BUCKETS: usize = 72;
/// The first bucket starts at 2 to this power, in microseconds.
const FIRST_OCTAVE: u32 = 6;

/// The latency histograms and the errors of the current interval, for all databases.
pub(crate) struct History {
    reads: [AtomicU32; BUCKETS],
    writes: [AtomicU32; BUCKETS],
    errors: AtomicU32,
}

impl Default for History {
    fn default() -> Self {
        Self {
            reads: array::from_fn(|_| AtomicU32::new(0)),
            writes: array::from_fn(|_| AtomicU32::new(0)),
            errors: AtomicU32::new(0),
        }
    }
}

impl History {
    /// Records a request of rqlite's API. `served` is `None` if it failed as a whole.
    pub(crate) fn record(
        &self,
        kind: RequestKind,
        latency: Duration,
        served: Option<&SqlResponse>,
    ) {
        let Some(served) = served else {
            return self.record_error();
        };
        match (kind, served.raft_index) {
            (RequestKind::Query, _) | (RequestKind::Unified, None) => self.record_read(latency),
            _ => self.record_write(latency),
        }
        if served.reply.errors().next().is_some() {
            self.record_error();
        }
    }

    pub(crate) fn record_read(&self, latency: Duration) {
        self.reads[bucket(latency)].fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn record_write(&self, latency: Duration) {
        self.writes[bucket(latency)].fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn record_error(&self) {
        self.errors.fetch_add(1, Ordering::Relaxed);
    }
}

/// Renders the body of `/wallaby/history`.
pub(crate) async fn to_json(recent: Recent<'_>) -> String {
    let parse = |samples: Vec<String>| -> Value {
        let samples = samples.iter().take(POINTS_MAX);
        samples
            .filter_map(|sample| sample.parse::<Value>().ok())
            .collect()
    };
    let nodes = recent.samples().await.into_iter();
    let mut nodes = nodes.map(|(id, samples)| json!({ "id": id, "points": samples.map(parse) }));
    let mut history = nodes.next().unwrap_or_default();
    history["every_s"] = json!(INTERVAL.as_secs());
    history["others"] = nodes.collect();
    history.to_string()
}

/// Ends the current interval, in which the node has applied this many log `entries`.
pub(crate) fn sample(history: &History, recent: Recent<'_>, status: &NodeStatus, entries: u64) {
    let [reads, writes] = [&history.reads, &history.writes].map(|counts| {
        counts
            .each_ref()
            .map(|count| count.swap(0, Ordering::Relaxed))
    });
    let progress = status
        .members
        .iter()
        .filter_map(|member| member.progress.as_ref());
    let reachable = progress.filter(|progress| progress.unreachable_since.is_none());
    let point = json!({
        "at": UNIX_EPOCH.elapsed().unwrap_or_default().as_secs(),
        "read_requests": total(&reads),
        "read_ms_p50": quantile(&reads, 50),
        "read_ms_p99": quantile(&reads, 99),
        "write_requests": total(&writes),
        "write_ms_p50": quantile(&writes, 50),
        "write_ms_p99": quantile(&writes, 99),
        "errors": history.errors.swap(0, Ordering::Relaxed),
        "writes": entries,
        "lag_entries": reachable.map(|progress| progress.lag_entries).max().unwrap_or(0),
        "memory_bytes": MemoryUsage::now().resident_bytes,
        "data_bytes": status.disk_usage.dir_bytes,
        "free_bytes": status.disk_usage.free_and_total_bytes.map(|(free, _)| free),
    });
    recent.add_sample(point.to_string(), POINTS_MAX);
}

fn total(latency: &[u32; BUCKETS]) -> u64 {
    latency.iter().map(|count| u64::from(*count)).sum()
}

fn bucket(latency: Duration) -> usize {
    let micros = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX);
    let micros = micros.max(1 << FIRST_OCTAVE);
    let octave = micros.ilog2();
    let quarter = (micros >> (octave - 2)) & 3;
    let bucket = u64::from(octave - FIRST_OCTAVE) * 4 + quarter;
    usize::try_from(bucket).map_or(BUCKETS - 1, |bucket| bucket.min(BUCKETS - 1))
}

/// Returns the latency in milliseconds at a percentile, or `None` if there were no requests.
fn quantile(latency: &[u32; BUCKETS], percent: u64) -> Option<f64> {
    let all = total(latency);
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
