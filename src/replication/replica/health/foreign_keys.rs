//! The checks of the schema's foreign keys. `dangling_keys`: one refers to a table that does not
//! exist. `foreign_keys`: an older database has some, and rqlite's API does not enforce them.
//!
//! DROP TABLE is not blocked by such references, and libSQL's protocol cannot carry a warning. A
//! rebuild leaves them for a moment, so only a schema that has stopped changing is checked.

use crate::own_queries::read;
use wallaby_consensus::Consensus;
use wallaby_runtime::health::Health;
use wallaby_runtime::health::checks::{Check, Problem};
use wallaby_runtime::tasks::timers::Timer;
use wallaby_sql::Value;
use wallaby_store::settings::SettingsStore;
use wallaby_store::writer_thread::watches::Watches;

pub(super) async fn monitor(
    health: &Health,
    watches: &Watches,
    consensus: &Consensus,
    settings: &SettingsStore,
) {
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
            health.reported.set(Check::ForeignKeys, None);
            continue;
        };
        let version = read(readers, &["PRAGMA schema_version"]).await.ok();
        let is_legacy = settings.has_legacy_foreign_keys();
        let version = version.map(|version| (version, is_legacy));
        let is_settled = version == std::mem::replace(&mut seen, version.clone());
        if is_settled
            && version != checked
            && let Ok(found) = read(readers, &[FIRST_DANGLING]).await
            && let Ok(any_key) = read(readers, &[ANY_KEY]).await
        {
            let problem = (is_legacy && any_key.is_some()).then(not_enforced);
            health.reported.set(Check::ForeignKeys, problem);
            let problem = found.as_ref().and_then(dangling);
            health.reported.set(Check::DanglingKeys, problem);
            checked = version;
        }
    }
}

fn not_enforced() -> Problem {
    Problem::warning(
        "The schema has foreign keys, but rqlite's API does not enforce them, because an earlier \
         release has created the database.",
        "In each database, correct the rows that PRAGMA foreign_key_check lists, and make sure \
         that no REPLACE would cascade. Then add --fk to the flags of all nodes. To leave foreign \
         keys off, add --fk=false.",
    )
}

fn dangling(found: &Value) -> Option<Problem> {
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

const ANY_KEY: &str = "SELECT 1 FROM sqlite_schema AS child, pragma_foreign_key_list(child.name) \
    WHERE child.type = 'table' LIMIT 1";
const FIRST_DANGLING: &str = "SELECT \
    printf('%.64s refers to table %.64s', child.name, fk.\"table\") \
    FROM sqlite_schema AS child, pragma_foreign_key_list(child.name) AS fk \
    WHERE child.type = 'table' \
    AND lower(fk.\"table\") NOT IN (SELECT lower(name) FROM sqlite_schema WHERE type = 'table') \
    LIMIT 1";
