//! The check `dangling_keys`: a foreign key refers to a table that does not exist.
//!
//! DROP TABLE is not blocked by such references, and libSQL's protocol cannot carry a warning. A
//! rebuild leaves them for a moment, so only a schema that has stopped changing is checked.

use crate::own_queries::read;
use wallaby_consensus::Consensus;
use wallaby_runtime::health::Health;
use wallaby_runtime::health::checks::{Check, Problem};
use wallaby_runtime::tasks::timers::Timer;
use wallaby_sql::Value;
use wallaby_store::writer_thread::watches::Watches;

pub(super) async fn monitor(health: &Health, watches: &Watches, consensus: &Consensus) {
    let mut seen = None;
    let mut checked = None;
    while health.failure().is_none() {
        if seen == checked {
            health.timers.wait(Timer::DanglingKeys).await;
        } else {
            Timer::DanglingKeys.wait().await;
        }
        // The schema is the same everywhere, and `schema_read` reports failures.
        let (Ok(readers), Some(_)) = (watches.readers(), consensus.leading()) else {
            (seen, checked) = (None, None);
            health.reported.set(Check::DanglingKeys, None);
            continue;
        };
        let version = read(readers, &["PRAGMA schema_version"]).await.ok();
        let is_settled = version == std::mem::replace(&mut seen, version.clone());
        if is_settled
            && version != checked
            && let Ok(found) = read(readers, &[FIRST_DANGLING]).await
        {
            let problem = found.as_ref().and_then(problem);
            health.reported.set(Check::DanglingKeys, problem);
            checked = version;
        }
    }
}

fn problem(found: &Value) -> Option<Problem> {
    let Value::Text(tables) = found else {
        return None;
    };
    Some(Problem::warning(
        format!(
            "A foreign key of table {}, which does not exist. Writes to the former fail while \
             foreign keys are on.",
            String::from_utf8_lossy(tables).escape_debug()
        ),
        "Create the missing table, or change the reference with ALTER TABLE ... ALTER COLUMN.",
    ))
}

const FIRST_DANGLING: &str = "SELECT \
    printf('%.64s refers to table %.64s', child.name, fk.\"table\") \
    FROM sqlite_schema AS child, pragma_foreign_key_list(child.name) AS fk \
    WHERE child.type = 'table' \
    AND lower(fk.\"table\") NOT IN (SELECT lower(name) FROM sqlite_schema WHERE type = 'table') \
    LIMIT 1";
