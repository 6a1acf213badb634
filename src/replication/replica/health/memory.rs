//! The check `memory`: the process or the schema is close to its limit, or memory that cannot be
//! released leaves statements too little.
//!
//! A statement that exceeds a budget fails alone, and is no problem of the node.

use wallaby_runtime::config::HealthScope;

use wallaby_runtime::health::checks::Problem;
use wallaby_runtime::memory::MemoryLimit;

/// Samples the memory of the process.
pub(super) struct MemoryMonitor {
    limit: MemoryLimit,
    /// Whether to report the problems of the process, besides those of the database.
    covers_process: bool,
    pinned_samples: u32,
}

impl MemoryMonitor {
    pub(super) fn new(limit: MemoryLimit, scope: HealthScope) -> Self {
        Self {
            limit,
            covers_process: scope == HealthScope::Node,
            pinned_samples: 0,
        }
    }

    /// Returns the current problem.
    pub(super) fn sample(&mut self, schema_bytes: u64) -> Option<Problem> {
        let is_pinned = self.covers_process && wallaby_pages::is_heap_pinned();
        self.pinned_samples = if is_pinned {
            self.pinned_samples + 1
        } else {
            0
        };
        if self.pinned_samples >= PINNED_SAMPLES_MIN {
            return Some(Problem::critical(
                "Most of SQLite's memory cannot be released, so all but small statements fail.",
                "See the checks contention and runaway, or restart with a higher --memory-limit.",
            ));
        }
        let schema_bytes_max = wallaby_sql::schema_bytes_max();
        let limit_mib = self.limit.bytes() >> 20;
        let resident_mib = self
            .covers_process
            .then(wallaby_platform::resident_bytes)
            .flatten()
            .unwrap_or(0)
            >> 20;
        let (cause, remedy) = if resident_mib > limit_mib / 20 * 19 {
            (
                format!("The process uses {resident_mib} MiB of its {limit_mib} MiB."),
                "Raise --memory-limit, or remove the flags that override its defaults.",
            )
        } else if let (bytes, Some(bytes_max)) = wallaby_pages::page_hash_bytes()
            && bytes > bytes_max
            && self.covers_process
        {
            (
                format!(
                    "The hashes of the pages take {} MiB, of which the limit covers {} MiB.",
                    bytes >> 20,
                    bytes_max >> 20
                ),
                "Raise --memory-limit to a tenth of the size of the open databases.",
            )
        } else if schema_bytes > schema_bytes_max / 10 * 9 {
            (
                format!(
                    "The schema needs {} KiB in each connection, and may need {} KiB. Few queries \
                     run at a time.",
                    schema_bytes >> 10,
                    schema_bytes_max >> 10
                ),
                "Raise --memory-limit, or drop tables, indexes, views or triggers.",
            )
        } else {
            return None;
        };
        Some(Problem::warning(cause, remedy))
    }
}

/// A large commit holds its memory for a moment after its last statement.
const PINNED_SAMPLES_MIN: u32 = 3;
