//! The checks `contention` and `runaway`, which name the databases that burden a node.

use std::collections::BTreeSet;
use std::time::Duration;

use wallaby_pages::Shortage;
use wallaby_runtime::health::checks::Problem;

pub(super) fn contention() -> Option<Problem> {
    let shortages = Shortage::recent(SHOWN_FOR);
    let flags = if shortages.contains_key(&Shortage::Places) {
        "--memory-limit and, if it is set, --database-max-open"
    } else {
        "--memory-limit"
    };
    let shortages = shortages.into_iter();
    let shortages = shortages.map(|(shortage, names)| format!("{shortage} ({})", names.join(", ")));
    let list = shortages.reduce(|list, next| format!("{list}; {next}"))?;
    Some(Problem::warning(
        format!("The databases that held the most had to give up {list}."),
        format!(
            "Look at the clients of those databases, or raise {flags}. This warning ends after \
             25 seconds."
        ),
    ))
}

pub(super) fn runaway() -> Option<Problem> {
    let runaways = wallaby_sql::watchdog::runaways();
    let names = runaways
        .iter()
        .map(|runaway| runaway.tenant.name().unwrap_or("default"));
    let names = names.collect::<BTreeSet<_>>().into_iter().take(NAMES_MAX);
    let list = names
        .map(str::to_owned)
        .reduce(|list, next| format!("{list}, {next}"))?;
    Some(Problem::warning(
        format!(
            "Cancelled statements keep running ({} in all), in the databases: {list}.",
            runaways.len()
        ),
        "See /d/NAME/statements. SQLite cannot interrupt them, so wait for them or restart the \
         node. Revoke the access of their clients if they recur.",
    ))
}

const SHOWN_FOR: Duration = Duration::from_secs(25);
const NAMES_MAX: usize = 10;
