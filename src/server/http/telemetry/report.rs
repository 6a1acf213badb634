//! Additional `/status` sections, supplied by components outside the node such as discovery.

use std::fmt;
use std::sync::Arc;

use serde_json::Value;

use wallaby_runtime::status::counters::Count;

/// One section of `/status`, computed for each request.
#[derive(Clone)]
pub struct Report {
    pub(crate) key: &'static str,
    pub(crate) value: Arc<dyn Fn() -> Value + Send + Sync>,
    pub(crate) counts: Arc<dyn Fn() -> Vec<Count> + Send + Sync>,
}

impl Report {
    /// Creates a section under the top-level `key`.
    pub fn new(key: &'static str, value: impl Fn() -> Value + Send + Sync + 'static) -> Self {
        Self {
            key,
            value: Arc::new(value),
            counts: Arc::new(Vec::new),
        }
    }

    /// Adds the component's counters to `/debug/vars` and the metrics.
    #[must_use]
    pub fn with_counts(mut self, counts: impl Fn() -> Vec<Count> + Send + Sync + 'static) -> Self {
        self.counts = Arc::new(counts);
        self
    }
}

impl fmt::Debug for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Report").field(&self.key).finish()
    }
}
