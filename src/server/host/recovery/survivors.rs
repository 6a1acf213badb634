//! Finds and describes the remaining replicas of a group that may have lost its quorum.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};

use crate::error::{DatabaseError, Result};
use crate::lifecycle::directory::Directory;
use crate::lifecycle::machine::{IfBroken, Need, Rejection};
use crate::lifecycle::reporter::Reporter;
use crate::lifecycle::table::ReplicaTable;
use crate::operations::Commit;
use crate::peers::messages::{COPY_TIMEOUT, Examine, HasReplica, History, Survivor};
use crate::peers::nodes::Nodes;
use crate::record::GroupKey;
use wallaby_pages::Salvage;
use wallaby_replica::{Database, Reach};
use wallaby_runtime::requests::RequestError;
use wallaby_runtime::tasks::blocking::blocking;
use wallaby_wal::{ClusterId, DeltaHeader, Fence, FenceDecision};

/// Inspects the replicas of a group, on this node and on the others.
pub(crate) struct Survivors {
    nodes: Arc<Nodes>,
    reporter: Arc<Reporter>,
    table: Arc<ReplicaTable>,
    directory: Directory,
}

impl Survivors {
    pub(crate) fn new(
        nodes: &Arc<Nodes>,
        reporter: &Arc<Reporter>,
        table: &Arc<ReplicaTable>,
        directory: &Directory,
    ) -> Arc<Self> {
        Arc::new(Self {
            nodes: Arc::clone(nodes),
            reporter: Arc::clone(reporter),
            table: Arc::clone(table),
            directory: directory.clone(),
        })
    }

    /// Returns the intact replicas with the names of their nodes, the longest log first. Every
    /// reachable node is asked, because a recovered catalog may not know of the last moves.
    pub(crate) async fn find(&self, key: GroupKey) -> Result<Vec<(String, Survivor)>> {
        let nodes = self.reporter.poll().await;
        let names = nodes.0.keys().filter(|name| nodes.is_reachable(name));
        let asked = names.map(|name| async move { (name, self.has_replica_on(name, key).await) });
        let mut holders = join_all(asked).await;
        holders.retain(|(_, has_replica)| *has_replica != Ok(false));
        let request = &Examine {
            key,
            is_alone: holders.len() == 1,
            sought: None,
            reads_file: false,
        };
        let calls = holders
            .iter()
            .map(|(name, _)| self.examine_on(name, request));
        let found = try_join_all(calls).await?.into_iter().zip(holders);
        let found = found.filter_map(|(survivor, (name, _))| Some((name.clone(), survivor?)));
        let mut found: Vec<_> = found.collect();
        found.sort_by_key(|(_, survivor)| Reverse((survivor.has_quorum, survivor.last)));
        Ok(found)
    }

    /// Adds the database files of the replicas that have lost their logs to the result of
    /// [`Self::find`]. All that a file has was committed, so one that reaches further comes first.
    pub(crate) async fn add_files(
        &self,
        key: GroupKey,
        found: &mut Vec<(String, Survivor)>,
    ) -> Result<()> {
        if found.iter().any(|(_, survivor)| survivor.has_quorum) {
            return Ok(());
        }
        let nodes = self.nodes.list();
        let mut names = Vec::from_iter(nodes.0.keys());
        names
            .retain(|name| nodes.is_reachable(name) && found.iter().all(|(node, _)| node != *name));
        let request = &Examine {
            key,
            is_alone: true,
            sought: None,
            reads_file: true,
        };
        let files = try_join_all(names.iter().map(|name| self.examine_on(name, request))).await?;
        let reach = |copy: &Survivor| match (&copy.file, copy.history) {
            (Some(file), _) => file.clone(),
            (None, Some(history)) => history.end.reach(),
            (None, None) => Reach::of_log(copy.last.2, None),
        };
        for (name, file) in names.into_iter().zip(files) {
            let Some(file) = file else { continue };
            let is_best = found
                .first()
                .is_none_or(|(_, best)| reach(&file).exceeds(&reach(best)));
            found.insert(if is_best { 0 } else { found.len() }, (name.clone(), file));
        }
        Ok(())
    }

    /// Whether a majority of `names` has a replica that is not known to be corrupt. Wakes none.
    pub(crate) async fn has_majority(&self, key: GroupKey, names: &[String]) -> bool {
        let nodes = &self.nodes.list();
        let asked = names.iter().map(|name| async move {
            nodes.is_reachable(name)
                && !nodes.has_lost(name, key.id)
                && self.has_replica_on(name, key).await == Ok(true)
        });
        let replies = join_all(asked).await;
        replies.iter().filter(|is_intact| **is_intact).count() * 2 > names.len()
    }

    async fn has_replica_on(&self, name: &str, key: GroupKey) -> Result<bool> {
        let local = Box::pin(self.has_replica(key));
        self.nodes
            .call_or(name, &HasReplica(key), QUORUM_TIMEOUT, local)
            .await
    }

    /// Serves [`HasReplica`].
    pub(crate) async fn has_replica(&self, key: GroupKey) -> Result<bool> {
        let directory = self.directory.clone();
        let found = blocking(move || directory.has_replica(key.id)).await;
        found.map_err(DatabaseError::unavailable)
    }

    pub(crate) async fn examine_on(
        &self,
        name: &str,
        request: &Examine,
    ) -> Result<Option<Survivor>> {
        let local = Box::pin(self.examine(request.clone()));
        let limit = if request.reads_file {
            COPY_TIMEOUT
        } else {
            EXAMINE_TIMEOUT
        };
        self.nodes.call_or(name, request, limit, local).await
    }

    /// Opens and describes this node's replica, if it is intact. Serves [`Examine`].
    pub(crate) async fn examine(&self, request: Examine) -> Result<Option<Survivor>> {
        let key = request.key;
        let unusable = |cause: DatabaseError| {
            DatabaseError::Unavailable(format!(
                "node {} cannot read its replica ({cause}); repair or stop that node",
                self.nodes.own()
            ))
        };
        if request.reads_file {
            return self.examine_file(key).await.map_err(unusable);
        }
        let guard = match self.table.open(key, IfBroken::Retry).await {
            Err(Rejection::Broken) => return Ok(None),
            opened => opened.map_err(|why| unusable(why.into()))?,
        };
        let members = guard.group().members();
        let may_have_quorum = !request.is_alone
            || guard.group().has_leader()
            || members.iter().filter(|member| member.voter).count() == 1;
        let has_quorum = may_have_quorum && guard.catch_up(QUORUM_TIMEOUT).await.is_ok();
        guard
            .archiving()
            .applied_state()
            .map_err(|error| unusable(error.into()))?;
        let Some(last) = guard.group().last_position() else {
            return Ok(None);
        };
        let history = read_history(Database::clone(&guard), request.sought).await;
        let history = history.map_err(|error| unusable(error.into()))?;
        if !may_have_quorum {
            // No leader will close the replica, and the next recovery may need the capacity.
            let replica = guard.into_replica();
            self.table
                .abandon_if(&replica, || !replica.has_guards())
                .await;
        }
        Ok(Some(Survivor {
            last: (last.term, last.node, last.index),
            has_quorum,
            file: None,
            history,
        }))
    }

    async fn examine_file(&self, key: GroupKey) -> Result<Option<Survivor>> {
        let lock = self.table.lock(key, Need::Takeover).await?;
        let dir = self.directory.replica(key.id);
        let read = blocking(move || {
            let _lock = lock;
            let describe = |file: Salvage| Some((file.last_commit()?, Reach::of_file(&file)));
            Salvage::read(&dir).map(|file| file.and_then(describe))
        });
        let last = match read.await {
            Err(wallaby_pages::Error::Corrupt { .. }) => None,
            read => read.map_err(DatabaseError::unavailable)?,
        };
        Ok(last.map(|((at, hash), file)| {
            let end = Commit::new(ClusterId(key.id.0), at, hash);
            Survivor {
                last: (at.term, at.node, at.index),
                has_quorum: false,
                file,
                history: Some(History {
                    applied: end,
                    end,
                    time_us: 0,
                    has_sought: false,
                }),
            }
        }))
    }
}

/// Follows the log to its end as a salvage would. Returns `None` if the log is purged meanwhile.
async fn read_history(
    database: Database,
    sought: Option<Commit>,
) -> Result<Option<History>, RequestError> {
    let snapshot = database.snapshot_reader().await?;
    let manifest = snapshot.manifest();
    let state = database.archiving().applied_state()?;
    let Some(data) = manifest.data else {
        return Ok(None);
    };
    let commit = move |position, hash| Commit::new(state.cluster, position, hash);
    let applied = commit(data, manifest.hash);
    let applied_index = manifest.applied.index;
    let mut fence = Fence::at(Some(manifest.applied), Some(data));
    drop(snapshot);
    let mut history = History {
        applied,
        end: applied,
        time_us: state.time.0,
        has_sought: false,
    };
    blocking(move || {
        let mut after = sought.map_or(applied_index, |sought| {
            sought.index().max(state.purged).min(applied_index)
        });
        while let Some(deltas) = database.archiving().logged_after(after, READ_BYTES)? {
            if deltas.last == after {
                return Ok(Some(history));
            }
            for (position, delta) in deltas.entries {
                let Some(header) = DeltaHeader::peek(&delta) else {
                    continue;
                };
                // A delta names the commit that it follows, which may have been purged itself.
                history.has_sought |= header
                    .base
                    .is_some_and(|base| Some(commit(base, header.hash_before)) == sought);
                if position.index > applied_index
                    && fence.evaluate(&header, position) == FenceDecision::Accept
                {
                    history.end = commit(position, header.hash_after);
                    history.time_us = header.time.0;
                }
            }
            after = deltas.last;
            if history.has_sought {
                after = after.max(applied_index);
            }
        }
        Ok(None)
    })
    .await
}

const QUORUM_TIMEOUT: Duration = Duration::from_secs(5);
const EXAMINE_TIMEOUT: Duration = Duration::from_secs(30);
const READ_BYTES: usize = 256 << 10;
