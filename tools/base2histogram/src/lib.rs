//! A log-linear histogram for openraft's batch statistics, replacing the upstream crate.
//!
//! The upstream crate computes lookup tables for sixteen resolutions when the first histogram is
//! created. They occupy 25 MiB for the life of the process, although openraft uses only one
//! resolution. This crate implements the API that openraft calls, at that resolution, without
//! tables.
//!
//! | Values | Buckets |
//! |---|---|
//! | 0 to 3 | one each |
//! | from 2^n to 2^(n+1), n >= 2 | four of equal width |

use std::fmt;
use std::marker::PhantomData;

/// The number of buckets needed to cover all 64-bit values.
const BUCKETS: usize = 4 + 62 * 4;

/// A histogram of `u64` values. `T` is unused and exists only to match openraft's signatures.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Histogram<T = ()> {
    counts: Vec<u64>,
    total: u64,
    of: PhantomData<T>,
}

impl<T> Default for Histogram<T> {
    fn default() -> Self {
        Self {
            counts: Vec::new(),
            total: 0,
            of: PhantomData,
        }
    }
}

impl<T> Histogram<T> {
    /// Creates an empty histogram.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Records a value once.
    pub fn record(&mut self, value: u64) {
        self.record_n(value, 1);
    }

    /// Records a value `times` times.
    pub fn record_n(&mut self, value: u64, times: u64) {
        if self.counts.is_empty() {
            self.counts = vec![0; BUCKETS];
        }
        self.counts[bucket_of(value)] += times;
        self.total += times;
    }

    /// Returns the lower bound of the bucket that contains the given quantile (0 to 1), or 0 if the
    /// histogram is empty.
    #[must_use]
    pub fn percentile(&self, quantile: f64) -> u64 {
        let wanted = quantile * self.total as f64;
        let mut seen = 0;
        let reached = self.counts.iter().position(|count| {
            seen += count;
            seen > 0 && seen as f64 >= wanted
        });
        reached.map_or(0, lower_bound)
    }

    /// Returns the sample count and the standard percentiles.
    #[must_use]
    pub fn percentile_stats(&self) -> PercentileStats {
        PercentileStats {
            samples: self.total,
            p0_1: self.percentile(0.001),
            p1: self.percentile(0.01),
            p5: self.percentile(0.05),
            p10: self.percentile(0.1),
            p50: self.percentile(0.5),
            p90: self.percentile(0.9),
            p99: self.percentile(0.99),
            p99_9: self.percentile(0.999),
        }
    }
}

/// The highest set bit selects the power of two, and the next two bits select one of its four
/// buckets.
fn bucket_of(value: u64) -> usize {
    let Some(power) = value.checked_ilog2().filter(|power| *power >= 2) else {
        return usize::try_from(value).expect("below 4");
    };
    let quarter = (value >> (power - 2)) & 3;
    power as usize * 4 - 4 + usize::try_from(quarter).expect("below 4")
}

fn lower_bound(bucket: usize) -> u64 {
    if bucket < 4 {
        return bucket as u64;
    }
    let (power, quarter) = (bucket / 4 + 1, bucket as u64 % 4);
    (4 + quarter) << (power - 2)
}

/// The sample count and standard percentiles of a histogram.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[allow(missing_docs)] // The field names are self-explanatory.
pub struct PercentileStats {
    pub samples: u64,
    pub p0_1: u64,
    pub p1: u64,
    pub p5: u64,
    pub p10: u64,
    pub p50: u64,
    pub p90: u64,
    pub p99: u64,
    pub p99_9: u64,
}

impl fmt::Display for PercentileStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            samples,
            p50,
            p90,
            p99,
            p99_9,
            ..
        } = self;
        write!(f, "{samples}: p50 {p50} p90 {p90} p99 {p99} p99.9 {p99_9}")
    }
}

/// Displays named histograms, one per line.
#[derive(Clone, Debug)]
pub struct AsciiChart<T = ()>(Vec<(String, Histogram<T>)>);

impl<T> Default for AsciiChart<T> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<T> AsciiChart<T> {
    /// Creates an empty chart.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a named histogram.
    #[must_use]
    #[allow(clippy::should_implement_trait)] // openraft requires this name.
    pub fn add(mut self, name: &str, histogram: Histogram<T>) -> Self {
        self.0.push((name.to_owned(), histogram));
        self
    }

    /// Returns the chart itself, because there is only one display format.
    #[must_use]
    pub fn detailed(&self) -> &Self {
        self
    }
}

impl<T> fmt::Display for AsciiChart<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut lines = self.0.iter();
        lines.try_for_each(|(name, histogram)| {
            writeln!(f, "{name}: {}", histogram.percentile_stats())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_boundaries_are_consistent() {
        for bucket in 0..BUCKETS {
            assert_eq!(bucket_of(lower_bound(bucket)), bucket);
            if bucket > 0 {
                assert_eq!(bucket_of(lower_bound(bucket) - 1), bucket - 1);
            }
        }
        assert_eq!(bucket_of(u64::MAX), BUCKETS - 1);
    }

    #[test]
    fn percentiles_match_recorded_values() {
        let mut histogram = Histogram::<()>::new();
        assert_eq!(histogram.percentile_stats().p50, 0);
        (1..=1000).for_each(|value| histogram.record(value));
        let stats = histogram.percentile_stats();
        assert_eq!((stats.samples, stats.p0_1), (1000, 1));
        // The lower bounds of the buckets that contain 500 and 990.
        assert_eq!((stats.p50, stats.p99), (448, 896));
    }
}
