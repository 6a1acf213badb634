//! Decides from which copy a group without a quorum is recovered.
//!
//! A copy *continues* another if its history has the other's last commit, at the same position and
//! with the same database hash. Among the replicas of one group, Raft guarantees that of the
//! longest log. No clock is involved; times are only shown to the operator.

use std::time::Duration;

use chrono::{DateTime, SecondsFormat, Utc};
use tokio::time::timeout;

use super::survivors::Survivors;
use crate::error::{DatabaseError, Result};
use crate::operations::{ArchivedCopy, Commit, Operations};
use crate::peers::messages::{Examine, History, RecoverFrom, Survivor};
use crate::record::{DatabaseId, GroupKey, Source};
use wallaby_replica::Reach;

/// The copy that a recovery starts from.
pub(crate) struct Choice {
    pub(crate) source: Source,
    /// Names the copy and what may be lost. The text follows the words "Recovered NAME from".
    pub(crate) explanation: String,
}

/// Whether the archive has any named database.
pub(crate) async fn has_archived_databases(operations: Option<&dyn Operations>) -> Result<bool> {
    let Some(operations) = operations else {
        return Ok(false);
    };
    let listed = timeout(ARCHIVE_TIMEOUT, operations.list()).await;
    Ok(!listed
        .map_err(|_| DatabaseError::unavailable(NO_RESPONSE))??
        .is_empty())
}

/// Chooses the copy that the operator has named, or else the one that continues all others.
/// `found` is the result of [`Survivors::find`]. An error describes every copy.
pub(crate) async fn choose(
    survivors: &Survivors,
    operations: Option<&dyn Operations>,
    name: &str,
    key: GroupKey,
    found: &[(String, Survivor)],
    from: Option<RecoverFrom>,
) -> Result<Choice> {
    // A quorum has every acknowledged write, so it does not depend on the store.
    let has_quorum = found.iter().any(|(_, survivor)| survivor.has_quorum);
    let limit = if has_quorum || from.is_some() {
        OPTIONAL_STORE_TIMEOUT
    } else {
        ARCHIVE_TIMEOUT
    };
    let archived = read_archive(operations, key.uuid, found, limit).await;
    let newest = match &archived {
        Ok(archived) => newest(survivors, key, found, archived.as_ref()).await?,
        Err(_) => has_quorum.then_some(RecoverFrom::Survivor),
    };
    let copies = describe(found, &archived);
    let reject = |why: &str| {
        Err(DatabaseError::Invalid(format!(
            "cannot recover {name:?}, and nothing was changed: {copies}. {why}"
        )))
    };
    let (origin, source) = match (from.or(newest), found.first()) {
        (Some(RecoverFrom::Archive), _) => ("the archive".to_owned(), Source::Archive),
        (Some(RecoverFrom::Survivor), Some((node, _))) => (
            format!("the replica on node {node}"),
            Source::Survivor {
                group: key.id,
                node: node.clone(),
            },
        ),
        (_, None) => {
            return reject(
                "Start a node that has a replica, or use the archive. Before you delete the \
                     database instead, look for rescued copies; see `wallaby help files`",
            );
        }
        (None, Some(_)) => {
            return reject(&format!(
                "No copy provably continues the others; choose one with `wallaby database \
                     recover {name} --from survivor` or `--from archive`"
            ));
        }
    };
    let loss = if from.is_some() && from != newest {
        "Writes that only the other copies or the missing nodes have are lost"
    } else if found.iter().any(|(_, survivor)| survivor.file.is_some()) {
        "Later writes that only the lost logs or the missing nodes had are lost"
    } else {
        "Later writes that only the missing nodes had are lost"
    };
    Ok(Choice {
        source,
        explanation: format!("{origin}: {copies}. {loss}."),
    })
}

async fn read_archive(
    operations: Option<&dyn Operations>,
    uuid: DatabaseId,
    found: &[(String, Survivor)],
    limit: Duration,
) -> Result<Option<ArchivedCopy>> {
    let Some(operations) = operations else {
        return Ok(None);
    };
    let histories = found.iter().filter_map(|(_, survivor)| survivor.history);
    let mut sought: Vec<Commit> = histories
        .flat_map(|history| [history.applied, history.end])
        .collect();
    sought.dedup();
    let read = timeout(limit, operations.examine(uuid, sought)).await;
    read.map_err(|_| DatabaseError::unavailable(NO_RESPONSE))?
}

/// The copy that continues all others. Of two equal copies, the replica saves a download.
async fn newest(
    survivors: &Survivors,
    key: GroupKey,
    found: &[(String, Survivor)],
    archived: Option<&ArchivedCopy>,
) -> Result<Option<RecoverFrom>> {
    let Some((node, best)) = found.first() else {
        return Ok(archived.map(|_| RecoverFrom::Archive));
    };
    let logs = found.iter().filter(|(_, survivor)| survivor.file.is_none());
    let mut histories = logs.filter_map(|(_, survivor)| survivor.history);
    if best
        .history
        .filter(|_| best.file.is_none())
        .is_some_and(|best| histories.any(|other| contradicts(other, best)))
    {
        return Ok(None);
    }
    // A group that has not archived yet was already chosen as the archive's successor.
    let Some(archived) = archived.filter(|copy| !copy.successors.contains(&key.id)) else {
        return Ok(Some(RecoverFrom::Survivor));
    };
    let Some(history) = best.history else {
        return Ok(best.has_quorum.then_some(RecoverFrom::Survivor));
    };
    let has_archived =
        |file: &Reach| archived.end.group() == key.id && file.includes(&archived.end.reach());
    if history.end == archived.end || best.file.as_ref().is_some_and(has_archived) {
        return Ok(Some(RecoverFrom::Survivor));
    }
    // An entry that was never applied, and that a later leader lacks, was never acknowledged.
    let is_tail_void = archived.end.has_later_leader_than(history.end)
        && archived.found.contains(&history.applied);
    if is_tail_void || archived.found.contains(&history.end) {
        return Ok(Some(RecoverFrom::Archive));
    }
    let request = Examine {
        key,
        is_alone: true,
        sought: Some(archived.end),
        reads_file: false,
    };
    let examined = survivors.examine_on(node, &request).await?;
    let history = examined.and_then(|survivor| survivor.history);
    Ok(history
        .filter(|history| history.has_sought)
        .map(|_| RecoverFrom::Survivor))
}

/// Whether a replica has applied a commit that the longest log cannot have, as happens after data
/// directories were copied or rolled back.
fn contradicts(other: History, longest: History) -> bool {
    let differs = |own: Commit| own.index() == other.applied.index() && own != other.applied;
    other.applied.index() > longest.end.index() || differs(longest.applied) || differs(longest.end)
}

fn describe(found: &[(String, Survivor)], archived: &Result<Option<ArchivedCopy>>) -> String {
    let end = |commit: Commit, time_us: u64| {
        let time = i64::try_from(time_us).ok().filter(|time| *time > 0);
        let time = time.and_then(DateTime::<Utc>::from_timestamp_micros);
        let time =
            time.map(|time| format!(" of {}", time.to_rfc3339_opts(SecondsFormat::Millis, true)));
        format!("ends with {commit}{}", time.unwrap_or_default())
    };
    let replicas = found.iter().map(|(node, survivor)| match survivor.history {
        _ if survivor.file.is_some() => format!(
            "node {node} has no log, and a database file up to index {}",
            survivor.last.2
        ),
        Some(history) => format!("node {node} {}", end(history.end, history.time_us)),
        None => format!(
            "node {node} ends at index {} and reports no hash",
            survivor.last.2
        ),
    });
    let mut parts: Vec<String> = replicas.collect();
    if parts.is_empty() {
        parts.push("no intact replica is reachable".to_owned());
    }
    parts.push(match archived {
        Ok(Some(copy)) => format!(
            "timeline {} of the archive {}",
            copy.timeline,
            end(copy.end, copy.time.0)
        ),
        Ok(None) => "nothing is archived".to_owned(),
        Err(error) => format!("the archive cannot be read ({error})"),
    });
    parts.join("; ")
}

const NO_RESPONSE: &str = "the object store does not respond";
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(20);
/// The timeout of a step that a recovery can do without, so that a hung store does not hold it up.
pub(crate) const OPTIONAL_STORE_TIMEOUT: Duration = Duration::from_secs(2);
