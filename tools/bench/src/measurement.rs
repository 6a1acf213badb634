//! The results of a load run.

use std::time::Duration;

use hdrhistogram::Histogram;
use serde_json::{Value, json};

/// Latencies, request counts and CPU time, excluding the warm-up period.
#[derive(Clone, Debug)]
pub struct Measurement {
    /// Latencies of successful requests, in microseconds.
    pub latencies: Histogram<u64>,
    /// The number of successful responses in each [`INTERVAL`] of the measured period.
    pub responses: Vec<u64>,
    /// The time from the end of the warm-up to the last response or the end of the load, whichever
    /// is later.
    pub time: Duration,
    /// Rows that each request writes or reads.
    pub rows: u64,
    /// The number of successful requests during the warm-up, which no other field includes.
    pub warm_up_successes: u64,
    /// How often the measured transactions were retried after a conflict.
    pub conflicts: u64,
    /// The number of failed requests.
    pub failed: u64,
    /// The error message of the first failed request.
    pub first_failure: Option<String>,
    /// The CPU time of each measured process, in the configured order.
    pub cpu_times: Vec<Duration>,
}

impl Measurement {
    /// Creates an empty measurement.
    ///
    /// # Panics
    ///
    /// Never: the histogram bounds are valid constants.
    #[must_use]
    pub fn new(rows: u64, time: Duration) -> Self {
        let latencies = Histogram::new_with_bounds(1, LATENCY_MAX, 3);
        Self {
            latencies: latencies.expect("valid histogram bounds"),
            responses: vec![0; whole(time.as_secs_f64() / INTERVAL.as_secs_f64()).max(1)],
            time,
            rows,
            warm_up_successes: 0,
            conflicts: 0,
            failed: 0,
            first_failure: None,
            cpu_times: Vec::new(),
        }
    }

    /// Records a successful response that arrived `at` after the end of the warm-up.
    pub fn record_success(&mut self, at: Duration, latency: Duration) {
        let micros = u64::try_from(latency.as_micros()).unwrap_or(LATENCY_MAX);
        self.latencies.saturating_record(micros.max(1));
        self.time = self.time.max(at);
        let index = whole(at.as_secs_f64() / INTERVAL.as_secs_f64());
        if index >= self.responses.len() {
            self.responses.resize(index + 1, 0);
        }
        self.responses[index] += 1;
    }

    /// Records a failed request.
    pub fn record_failure(&mut self, error: String) {
        self.failed += 1;
        self.first_failure.get_or_insert(error);
    }

    /// Merges the measurement of another connection into this one.
    ///
    /// # Panics
    ///
    /// Never: all histograms have the same bounds.
    pub fn add(&mut self, other: Self) {
        self.latencies
            .add(&other.latencies)
            .expect("the same bounds");
        self.time = self.time.max(other.time);
        let intervals = self.responses.len().max(other.responses.len());
        self.responses.resize(intervals, 0);
        for (sum, more) in self.responses.iter_mut().zip(&other.responses) {
            *sum += more;
        }
        self.warm_up_successes += other.warm_up_successes;
        self.conflicts += other.conflicts;
        self.failed += other.failed;
        self.first_failure = self.first_failure.take().or(other.first_failure);
    }

    /// The number of successful requests, including those of the warm-up.
    #[must_use]
    pub fn successes(&self) -> u64 {
        self.latencies.len() + self.warm_up_successes
    }

    /// Successful requests per second.
    #[must_use]
    pub fn rate(&self) -> f64 {
        self.latencies.len() as f64 / self.time.as_secs_f64().max(1e-9)
    }

    /// A latency in microseconds; `quantile` of 0.5 is the median.
    #[must_use]
    pub fn latency(&self, quantile: f64) -> u64 {
        self.latencies.value_at_quantile(quantile)
    }

    /// The CPU time per request of each measured process, in microseconds.
    #[must_use]
    pub fn cpu_per_request(&self) -> Vec<f64> {
        let requests = self.latencies.len().max(1) as f64;
        let each = self.cpu_times.iter();
        each.map(|time| time.as_secs_f64() * 1e6 / requests)
            .collect()
    }

    /// Formats a one-line summary.
    #[must_use]
    pub fn line(&self) -> String {
        let mut line = format!(
            "{:>9.0}/s  p50 {:>7} us  p90 {:>7}  p99 {:>7}  p99.9 {:>7}  max {:>7}",
            self.rate(),
            self.latency(0.5),
            self.latency(0.9),
            self.latency(0.99),
            self.latency(0.999),
            self.latencies.max(),
        );
        if self.rows > 1 {
            line += &format!("  {:.0} rows/s", self.rate() * self.rows as f64);
        }
        let cpu_times = self.cpu_per_request();
        if !cpu_times.is_empty() {
            let each: Vec<String> = cpu_times.iter().map(|us| format!("{us:.0}")).collect();
            line += &format!("  cpu us/request {}", each.join(" "));
        }
        if let Some(error) = &self.first_failure {
            line += &format!("  {} FAILED, first error: {error}", self.failed);
        }
        line
    }

    /// Formats the results as JSON.
    #[must_use]
    pub fn json(&self) -> Value {
        json!({
            "requests": self.latencies.len(),
            "failed": self.failed,
            "first_failure": self.first_failure,
            "seconds": self.time.as_secs_f64(),
            "requests_per_second": self.rate(),
            "rows_per_second": self.rate() * self.rows as f64,
            "latency_us": {
                "p50": self.latency(0.5), "p90": self.latency(0.9), "p99": self.latency(0.99),
                "p99_9": self.latency(0.999), "max": self.latencies.max(),
                "mean": self.latencies.mean(),
            },
            "cpu_us_per_request": self.cpu_per_request(),
            "responses_per_interval": self.responses,
            "interval_seconds": INTERVAL.as_secs_f64(),
        })
    }
}

/// Truncates a number to an integer, clamping negative values to 0.
#[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)]
fn whole(number: f64) -> usize {
    number.max(0.0) as usize
}

/// Returns the median. For an even count, returns the upper of the two middle values.
#[must_use]
pub fn median(values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    sorted.get(sorted.len() / 2).copied().unwrap_or(f64::NAN)
}

/// The bucket width for throughput over time.
pub const INTERVAL: Duration = Duration::from_millis(250);
/// One minute in microseconds.
const LATENCY_MAX: u64 = 60_000_000;
