//! How long calls take, by route and status.

use std::sync::OnceLock;
use std::time::Duration;

use http::StatusCode;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};

use crate::server::routes::{self, ROUTES};

/// How long calls have taken until their answer began.
pub(crate) struct Calls {
    all: Family<Call, Histogram, fn() -> Histogram>,
    /// Those that went well, by the place of their route in the table: nearly all are, and looking
    /// for them by their labels takes longer than counting them.
    well: [OnceLock<Histogram>; ROUTES.len()],
}

#[derive(Clone, Debug, EncodeLabelSet, Eq, Hash, PartialEq)]
pub(crate) struct Call {
    route: &'static str,
    status: u32,
}

impl Calls {
    pub(crate) fn answered(&self, path: &str, status: StatusCode, took: Duration) {
        let place = routes::place(path);
        let measured = || {
            let call = Call {
                route: place.map_or("other", |place| ROUTES[place].path),
                status: status.as_u16().into(),
            };
            self.all.get_or_create(&call).clone()
        };
        match place.filter(|_| status == StatusCode::OK) {
            Some(place) => {
                let well = self.well[place].get_or_init(measured);
                well.observe(took.as_secs_f64());
            }
            None => measured().observe(took.as_secs_f64()),
        }
    }

    /// What was measured until now, and will be.
    pub(crate) fn measured(&self) -> Family<Call, Histogram, fn() -> Histogram> {
        self.all.clone()
    }
}

impl Default for Calls {
    fn default() -> Self {
        // From a quarter of a millisecond to eight seconds.
        let seconds: fn() -> Histogram = || Histogram::new(exponential_buckets(2.5e-4, 2.0, 16));
        Self {
            all: Family::new_with_constructor(seconds),
            well: std::array::from_fn(|_| OnceLock::new()),
        }
    }
}
