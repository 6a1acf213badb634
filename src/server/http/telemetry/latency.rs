//! Request latency histograms by route and status.

use std::sync::OnceLock;
use std::time::Duration;

use http::StatusCode;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};

use crate::server::routes::{self, ROUTES};

/// Histograms of the time from the arrival of a request to the start of its response.
pub(crate) struct RequestLatency {
    all: Family<Labels, Histogram, fn() -> Histogram>,
    /// The histograms for status 200, by route index. Nearly all requests succeed, and a lookup by
    /// label costs more than recording the observation.
    succeeded: [OnceLock<Histogram>; ROUTES.len()],
}

#[derive(Clone, Debug, EncodeLabelSet, Eq, Hash, PartialEq)]
pub(crate) struct Labels {
    route: &'static str,
    status: u32,
}

impl RequestLatency {
    pub(crate) fn record(&self, path: &str, status: StatusCode, elapsed: Duration) {
        let position = routes::position(path);
        let histogram = || {
            let labels = Labels {
                route: position.map_or("other", |position| ROUTES[position].path),
                status: status.as_u16().into(),
            };
            self.all.get_or_create(&labels).clone()
        };
        match position.filter(|_| status == StatusCode::OK) {
            Some(position) => {
                let succeeded = self.succeeded[position].get_or_init(histogram);
                succeeded.observe(elapsed.as_secs_f64());
            }
            None => histogram().observe(elapsed.as_secs_f64()),
        }
    }

    /// Returns a live handle to all histograms.
    pub(crate) fn histograms(&self) -> Family<Labels, Histogram, fn() -> Histogram> {
        self.all.clone()
    }
}

impl Default for RequestLatency {
    fn default() -> Self {
        // From a quarter of a millisecond to eight seconds.
        let seconds: fn() -> Histogram = || Histogram::new(exponential_buckets(2.5e-4, 2.0, 16));
        Self {
            all: Family::new_with_constructor(seconds),
            succeeded: std::array::from_fn(|_| OnceLock::new()),
        }
    }
}
