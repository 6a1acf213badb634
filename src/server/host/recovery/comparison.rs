//! Collects the copies of one database, and chooses the one that a recovery starts from.

use std::time::Duration;

use chrono::{DateTime, SecondsFormat, Utc};
use futures_util::future::try_join_all;
use tokio::time::timeout;
use xxhash_rust::xxh3::xxh3_64;

use super::survivors::Survivors;
use crate::error::{DatabaseError, Result};
use crate::history::{self, Commit, History, Mark, Relation};
use crate::operations::{ArchivedCopy, Operations};
use crate::peers::messages::{Describe, RecoverFrom, Survivor, encode};
use crate::peers::nodes::Roster;
use crate::record::GroupKey;
use wallaby_api::recover::{CopyPlan, DatabasePlan, Fate};
use wallaby_transport::GroupId;

/// The copies of one database. A copy is identified by its position: the replicas come first, and
/// the archive last.
pub(crate) struct Copies {
    replicas: Vec<(String, Survivor)>,
    archived: Result<Option<(ArchivedCopy, History)>>,
}

/// The copy that a recovery starts from.
pub(crate) struct Choice<'a> {
    copies: &'a Copies,
    source: usize,
    /// For each copy, whether the source has its commits.
    is_contained: Vec<bool>,
}

/// Why no copy can be chosen.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Obstacle {
    #[error(
        "no copy is reachable; start a node that has one. If you have named it in --lost, first \
         move everything but `databases` out of its data directory. Before you delete the \
         database instead, look for rescued copies; see `wallaby help files`"
    )]
    NoCopy,
    #[error("--from names no copy of this database")]
    NoSuchCopy,
    #[error("the archive cannot be read ({0}); repair that, or do without it with --from survivor")]
    Archive(DatabaseError),
    #[error("the copies have diverged; choose one with --from NODE or --from archive")]
    Diverged,
    #[error("no copy provably has all commits; choose one with --from NODE or --from archive")]
    Unknown,
    #[error(
        "its writes are held for the commits that only the archive has; choose --from archive, or \
         discard them as `wallaby status` says"
    )]
    Behind,
}

impl Copies {
    /// Adds the files and the archive to `replicas`, the result of [`Survivors::find`].
    pub(crate) async fn gather(
        (survivors, roster): (&Survivors, &Roster),
        operations: Option<&dyn Operations>,
        key: Option<GroupKey>,
        mut replicas: Vec<(String, Survivor)>,
        from: Option<&RecoverFrom>,
    ) -> Result<Self> {
        survivors.add_files(roster, key, &mut replicas).await?;
        let mut copies = Self {
            replicas,
            archived: Ok(None),
        };
        if let Some(operations) = operations {
            let is_behind = copies.replicas.iter().any(|(_, replica)| replica.is_behind);
            let is_optional =
                (copies.has_quorum() && !is_behind) || from == Some(&RecoverFrom::Survivor);
            let limit = if is_optional {
                OPTIONAL_STORE_TIMEOUT
            } else {
                ARCHIVE_TIMEOUT
            };
            copies.archived = read_archive(operations, key, copies.marks(), limit).await;
        }
        if history::newest(&copies.histories()).is_none() {
            copies.search_logs(survivors, roster, key).await?;
        }
        Ok(copies)
    }

    /// Has the replicas look in their logs for the ends of the other copies.
    async fn search_logs(
        &mut self,
        survivors: &Survivors,
        roster: &Roster,
        key: Option<GroupKey>,
    ) -> Result<()> {
        let request = &Describe {
            key,
            awaits_leader: false,
            sought: self.marks(),
            reads_file: false,
        };
        let logs = self.replicas.iter_mut().filter(|it| it.1.last.is_some());
        let searches = logs.map(|(node, replica)| async move {
            let searched = survivors.describe_on(roster, node, request).await?;
            let searched = searched.ok_or_else(|| super::changed(node))?;
            (replica.last, replica.history) = (searched.last, searched.history);
            Result::<()>::Ok(())
        });
        try_join_all(searches).await.map(drop)
    }

    pub(crate) fn replicas(&self) -> &[(String, Survivor)] {
        &self.replicas
    }

    fn has_quorum(&self) -> bool {
        self.replicas.iter().any(|(_, replica)| replica.has_quorum)
    }

    fn archive(&self) -> Option<&(ArchivedCopy, History)> {
        self.archived.as_ref().ok()?.as_ref()
    }

    fn histories(&self) -> Vec<Option<&History>> {
        let replicas = self.replicas.iter().map(|it| it.1.history.as_ref());
        replicas
            .chain(self.archive().map(|it| Some(&it.1)))
            .collect()
    }

    fn marks(&self) -> Vec<Mark> {
        let histories = self.histories().into_iter().flatten();
        let mut marks = Vec::from_iter(histories.flat_map(|it| [it.decided, it.end]));
        marks.sort_by_key(|mark| mark.commit);
        marks.dedup();
        marks
    }

    /// Chooses the copy that has the commits of all others. If there is none, or if `overrides` is
    /// set, `from` decides. Of equal copies, a replica saves a download.
    pub(crate) fn choose(
        &self,
        from: Option<&RecoverFrom>,
        overrides: bool,
    ) -> Result<Choice<'_>, Obstacle> {
        let histories = self.histories();
        let replicas = &histories[..self.replicas.len()];
        let newest = match &self.archived {
            // A quorum has every acknowledged write, so it does not depend on the store.
            Err(error) if !self.has_quorum() => Err(Obstacle::Archive(error.clone())),
            _ => history::newest(&histories).ok_or_else(|| disagreement(&histories)),
        };
        let source = match from.filter(|_| overrides || newest.is_err()) {
            None => newest?,
            Some(RecoverFrom::Survivor) => {
                history::newest(replicas).ok_or_else(|| disagreement(replicas))?
            }
            Some(RecoverFrom::Archive) => match &self.archived {
                Ok(Some(_)) => replicas.len(),
                Ok(None) => return Err(Obstacle::NoSuchCopy),
                Err(error) => return Err(Obstacle::Archive(error.clone())),
            },
            Some(RecoverFrom::Node(node)) => {
                let position = self.replicas.iter().position(|it| it.0 == *node);
                position.ok_or(Obstacle::NoSuchCopy)?
            }
        };
        let keeps_quorum = self.replicas.get(source).is_some_and(|it| it.1.has_quorum);
        if keeps_quorum && self.replicas.iter().any(|(_, replica)| replica.is_behind) {
            return Err(Obstacle::Behind);
        }
        Ok(Choice {
            copies: self,
            source,
            is_contained: history::contained_in(&histories, source),
        })
    }

    /// Describes the copies, and what `choice` does with them, for the operator.
    pub(crate) fn plan(&self, name: &str, choice: &Result<Choice<'_>, Obstacle>) -> DatabasePlan {
        let describe = |(position, history): (usize, Option<&History>)| {
            let replica = self.replicas.get(position);
            let time_us = history.and_then(|it| i64::try_from(it.time_us).ok());
            let time = time_us.and_then(DateTime::<Utc>::from_timestamp_micros);
            let time = time.filter(|time| *time > DateTime::UNIX_EPOCH);
            CopyPlan {
                node: replica.map(|(node, _)| node.clone()),
                lacks_log: replica.is_some_and(|(_, replica)| replica.last.is_none()),
                index: history.map_or(0, |it| it.end.commit.index()),
                time: time.map(|time| time.to_rfc3339_opts(SecondsFormat::Millis, true)),
                fate: match choice {
                    Ok(choice) if choice.source == position => Fate::Source,
                    Ok(choice) if choice.is_contained[position] => Fate::Contained,
                    Ok(_) => Fate::Discarded,
                    Err(_) => Fate::Undecided,
                },
            }
        };
        let copies = self.histories().into_iter().enumerate();
        let unread = self.archived.as_ref().err().filter(|_| choice.is_ok());
        DatabasePlan {
            name: name.to_owned(),
            copies: copies.map(describe).collect(),
            note: unread.map(|error| format!("the archive may be newer, but {error}")),
            obstacle: choice.as_ref().err().map(ToString::to_string),
            digest: choice
                .as_ref()
                .map(|it| it.digest(it.keeps_quorum()))
                .unwrap_or_default(),
        }
    }
}

impl<'a> Choice<'a> {
    /// The replica that is the source, or `None` for the archive.
    pub(crate) fn replica(&self) -> Option<&'a (String, Survivor)> {
        self.copies.replicas.get(self.source)
    }

    /// The last commit of the source.
    pub(crate) fn end(&self) -> Option<Commit> {
        self.copies.histories()[self.source].map(|history| history.end.commit)
    }

    /// The group of the catalog, according to the source of the default database.
    pub(crate) fn catalog(&self) -> Option<GroupId> {
        match self.replica() {
            Some((_, replica)) => replica.catalog,
            None => self.copies.archive()?.0.catalog,
        }
    }

    /// Whether the source is part of a group that still works, and that the others can rejoin.
    pub(crate) fn keeps_quorum(&self) -> bool {
        self.replica().is_some_and(|(_, source)| source.has_quorum)
    }

    /// The other replicas, each with whether the source has its commits.
    pub(crate) fn others(&self) -> impl Iterator<Item = (&'a (String, Survivor), bool)> {
        let replicas = self.copies.replicas.iter().zip(self.is_contained.clone());
        let source = self.source;
        let others = replicas.enumerate().filter(move |it| it.0 != source);
        others.map(|(_, other)| other)
    }

    /// Whether the choice loses no other commits than the plan with this digest.
    pub(crate) fn agrees_with(&self, digest: &str) -> bool {
        [false, true]
            .iter()
            .any(|had_quorum| self.digest(*had_quorum) == digest)
    }

    /// Covers the discarded copies, and the source unless that is still committing.
    fn digest(&self, has_quorum: bool) -> String {
        let histories = self.copies.histories().into_iter().zip(&self.is_contained);
        let discarded = histories.filter_map(|(history, is_contained)| {
            history.filter(|_| !is_contained).map(|it| it.end.commit)
        });
        let kept = self.end().filter(|_| !has_quorum);
        let content = encode(&(kept.map(|end| end.hash().0), Vec::from_iter(discarded)));
        format!("{:016x}", xxh3_64(&content))
    }
}

/// Why none of `copies` has the commits of all others.
fn disagreement(copies: &[Option<&History>]) -> Obstacle {
    let known = || copies.iter().flatten();
    if copies.is_empty() {
        Obstacle::NoCopy
    } else if known().any(|a| known().any(|b| a.compare(b) == Relation::Diverged)) {
        Obstacle::Diverged
    } else {
        Obstacle::Unknown
    }
}

async fn read_archive(
    operations: &dyn Operations,
    key: Option<GroupKey>,
    sought: Vec<Mark>,
    limit: Duration,
) -> Result<Option<(ArchivedCopy, History)>> {
    let sought = sought.iter().map(|mark| mark.commit).collect();
    let read = timeout(limit, operations.examine(key.map(|key| key.uuid), sought)).await;
    let archived = read.map_err(|_| DatabaseError::unavailable(NO_RESPONSE))??;
    // A group that has not archived yet was already chosen as the archive's successor.
    let archived = archived.filter(|copy| copy.successors.is_empty());
    Ok(archived.map(|copy| {
        let found = copy.found.iter().map(|it| Mark::exact(*it, None).state());
        let history = History {
            earlier: found.collect(),
            ..History::ending_with(Mark::exact(copy.end, copy.process), copy.time.0)
        };
        (copy, history)
    }))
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

const NO_RESPONSE: &str = "the object store does not respond";
pub(crate) const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(20);
/// The timeout of a step that a recovery can do without, so that a hung store does not hold it up.
pub(crate) const OPTIONAL_STORE_TIMEOUT: Duration = Duration::from_secs(2);
