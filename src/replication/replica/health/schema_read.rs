//! The check `schema_read`: reads the schema as a client's query would.
//!
//! The read runs on the reader pool, and the next one starts only when it has ended. A hung disk
//! therefore occupies one reader thread, and never a thread of the runtime.

use std::pin::pin;
use std::time::Duration;

use crate::own_queries::read;
use wallaby_runtime::health::Health;
use wallaby_runtime::health::checks::{Check, Problem};
use wallaby_runtime::tasks::timers::Timer;
use wallaby_sql::Value;
use wallaby_store::disk::space::DiskSpace;
use wallaby_store::writer_thread::watches::Watches;

pub(super) async fn monitor(health: &Health, watches: &Watches, disk_space: &DiskSpace) {
    let mut failures = 0_u32;
    let report = |error: Option<&str>| {
        let problem = error.map(problem);
        health.reported.set(Check::SchemaRead, problem);
    };
    while health.failure().is_none() {
        // The check is pending until the database exists.
        let Ok(readers) = watches.readers() else {
            tokio::time::sleep(Timer::Health.period() / 10).await;
            continue;
        };
        let mut reading = pin!(read(readers, &STATEMENTS));
        let result = match tokio::time::timeout(TIMEOUT, &mut reading).await {
            Ok(result) => result,
            Err(_) => {
                report(Some(&format!(
                    "the query has not finished within {TIMEOUT:?}"
                )));
                reading.await
            }
        };
        match result {
            Ok(free_pages) => {
                let free_pages = match free_pages {
                    Some(Value::Integer(pages)) => pages.unsigned_abs(),
                    _ => 0,
                };
                let page_size = watches.db_stats.borrow().page_size;
                disk_space.set_reusable_bytes(free_pages * u64::from(page_size));
                failures = 0;
                report(None);
            }
            Err(error) => {
                failures = failures.saturating_add(1);
                if failures >= FAILURES_MIN {
                    report(Some(&error));
                }
            }
        }
        if failures == 0 {
            health.timers.wait(Timer::SchemaRead).await;
        } else {
            Timer::Health.wait().await;
        }
    }
}

fn problem(error: &str) -> Problem {
    Problem::critical(
        format!("The node cannot read the schema of its database: {error}."),
        "Cancel slow queries (see /statements), and check the node's memory, its disk and its \
         limit on open files. If the schema is malformed, replace the database with a backup \
         (wallaby import --replace).",
    )
}

const STATEMENTS: [&str; 2] = [
    "SELECT count(sql) FROM sqlite_schema",
    "PRAGMA freelist_count",
];
const TIMEOUT: Duration = Duration::from_secs(5);
/// A page may be under repair, or memory short for a moment.
const FAILURES_MIN: u32 = 3;
