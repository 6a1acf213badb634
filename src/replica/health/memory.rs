//! The check `memory`: requests have recently failed for lack of memory or spill space, or the
//! process or the schema is close to its limit.

use std::time::{Duration, Instant};

use pages::SpillUsage;
use runtime::config::HealthScope;

use runtime::checks::Problem;
use runtime::memory::MemoryLimit;

/// Samples the memory of the process.
pub(super) struct MemoryMonitor {
    limit: MemoryLimit,
    /// Whether to report the problems of the process, besides those of the database.
    covers_process: bool,
    heap_failures: RecentCount,
    spill_failures: RecentCount,
}

/// A counter, with the time at which it last rose.
struct RecentCount(u64, Option<Instant>);

impl RecentCount {
    /// Records the current count, and returns whether it has risen within [`RECENT`].
    fn has_risen(&mut self, count: u64) -> bool {
        if count > self.0 {
            *self = Self(count, Some(Instant::now()));
        }
        self.1.is_some_and(|at| at.elapsed() < RECENT)
    }
}

impl MemoryMonitor {
    pub(super) fn new(limit: MemoryLimit, scope: HealthScope) -> Self {
        Self {
            limit,
            covers_process: scope == HealthScope::Node,
            heap_failures: RecentCount(pages::heap_failures(), None),
            spill_failures: RecentCount(SpillUsage::now().failures, None),
        }
    }

    /// Returns the current problem. `is_crowded` says whether the cache of replies is nearly full.
    pub(super) fn sample(&mut self, is_crowded: bool, schema_bytes: u64) -> Option<Problem> {
        let lacks_memory = self.heap_failures.has_risen(pages::heap_failures());
        let lacks_space = self.spill_failures.has_risen(SpillUsage::now().failures);
        let schema_bytes_max = sql::schema_bytes_max();
        let limit_mib = self.limit.bytes() >> 20;
        let resident_mib = self
            .covers_process
            .then(platform::resident_bytes)
            .flatten()
            .unwrap_or(0)
            >> 20;
        let (cause, remedy) = if resident_mib > limit_mib / 20 * 19 {
            (
                format!("The process uses {resident_mib} MiB of its {limit_mib} MiB."),
                "Raise -memory-limit, or remove the flags that override its defaults.",
            )
        } else if schema_bytes > schema_bytes_max / 10 * 9 {
            (
                format!(
                    "The schema needs {} KiB in each connection, and may need {} KiB. Few queries \
                     run at a time.",
                    schema_bytes >> 10,
                    schema_bytes_max >> 10
                ),
                "Raise -memory-limit, or drop tables, indexes, views or triggers.",
            )
        } else if lacks_space && self.covers_process {
            (
                "Statements have failed because their temporary data did not fit on the disk."
                    .to_owned(),
                "Have the clients process fewer rows, or enlarge what their error names: the disk \
                 or -max-spill-bytes.",
            )
        } else if lacks_memory && self.covers_process {
            (
                format!("Statements have failed for lack of memory; the limit is {limit_mib} MiB."),
                "Raise -memory-limit, or have the clients process shorter values.",
            )
        } else if is_crowded {
            (
                "The cache of replies is nearly full, so a forwarded write that meets a failover \
                 is reported with an unknown outcome instead of being retried."
                    .to_owned(),
                "Raise -memory-limit, or send writes to the leader.",
            )
        } else {
            return None;
        };
        Some(Problem::warning(cause, remedy))
    }
}

/// How long a failure is reported.
const RECENT: Duration = Duration::from_secs(30);
