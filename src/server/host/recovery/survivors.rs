//! Finds and describes the remaining replicas of a group that may have lost its quorum, and sets
//! aside those that a recovery does not keep.

use std::cmp::Reverse;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use futures_util::future::{join_all, try_join_all};
use tokio::sync::OnceCell;

use crate::error::{DatabaseError, Result};
use crate::history::{Commit, History, Mark, State};
use crate::lifecycle::directory::Directory;
use crate::lifecycle::machine::{Condition, Event, IfBroken, Need, Rejection};
use crate::lifecycle::table::ReplicaTable;
use crate::peers::messages::{COPY_TIMEOUT, Describe, HasReplica, SetAside, Survivor};
use crate::peers::nodes::{Nodes, Roster};
use crate::record::GroupKey;
use wallaby_pages::{Salvage, StartLock};
use wallaby_replica::order::Order;
use wallaby_replica::{Database, rebuild, scrub_files};
use wallaby_runtime::health::host::HostHealth;
use wallaby_runtime::requests::RequestError;
use wallaby_runtime::tasks::blocking::blocking;
use wallaby_transport::GroupId;
use wallaby_wal::{ClusterId, DeltaHeader, Fence, FenceDecision};

/// Inspects the replicas of a group, on this node and on the others. A key of `None` stands for the
/// default database.
pub(crate) struct Survivors {
    default: Database,
    nodes: Arc<Nodes>,
    table: Arc<ReplicaTable>,
    directory: Directory,
    health: Arc<HostHealth>,
    /// The default database in the quarantine. It does not change, and takes long to verify.
    default_file: OnceCell<Option<Survivor>>,
}

impl Survivors {
    pub(crate) fn new(
        default: &Database,
        nodes: &Arc<Nodes>,
        table: &Arc<ReplicaTable>,
        directory: &Directory,
        health: &Arc<HostHealth>,
    ) -> Arc<Self> {
        Arc::new(Self {
            default: default.clone(),
            nodes: Arc::clone(nodes),
            table: Arc::clone(table),
            directory: directory.clone(),
            health: Arc::clone(health),
            default_file: OnceCell::new(),
        })
    }

    /// Returns the intact replicas with the names of their nodes, the most suitable source first.
    /// Every node is asked, because a recovered catalog may not know of the last moves.
    pub(crate) async fn find(
        &self,
        roster: &Roster,
        key: Option<GroupKey>,
    ) -> Result<Vec<(String, Survivor)>> {
        let mut holders = Vec::from_iter(roster.names());
        if let Some(key) = key {
            let asked = holders
                .iter()
                .map(|it| self.has_replica_on(roster, it, key));
            let mut replies = join_all(asked).await.into_iter();
            holders.retain(|_| replies.next() != Some(Ok(false)));
        }
        let request = &Describe {
            key,
            awaits_leader: key.is_some() && holders.len() > 1,
            sought: Vec::new(),
            reads_file: false,
        };
        let calls = holders
            .iter()
            .map(|it| self.describe_on(roster, it, request));
        let found = try_join_all(calls).await?.into_iter().zip(holders);
        let found = found.filter_map(|(survivor, name)| Some((name.clone(), survivor?)));
        let mut found = Vec::from_iter(found);
        found.sort_by_key(|(_, survivor)| Reverse((survivor.has_quorum, survivor.last)));
        Ok(found)
    }

    /// Adds to the result of [`Self::find`] the database files of the nodes without a log, unless a
    /// quorum makes them irrelevant.
    pub(crate) async fn add_files(
        &self,
        roster: &Roster,
        key: Option<GroupKey>,
        found: &mut Vec<(String, Survivor)>,
    ) -> Result<()> {
        if found.iter().any(|(_, survivor)| survivor.has_quorum) {
            return Ok(());
        }
        let mut names = Vec::from_iter(roster.names());
        names.retain(|name| found.iter().all(|(node, _)| node != *name));
        let request = &Describe {
            key,
            awaits_leader: false,
            sought: Vec::new(),
            reads_file: true,
        };
        let calls = names.iter().map(|it| self.describe_on(roster, it, request));
        let files = try_join_all(calls).await?.into_iter().zip(names);
        found.extend(files.filter_map(|(file, name)| Some((name.clone(), file?))));
        Ok(())
    }

    /// Whether a majority of `names` has a replica that is not known to be corrupt. Wakes none.
    pub(crate) async fn has_majority(
        &self,
        roster: &Roster,
        key: GroupKey,
        names: &[String],
    ) -> bool {
        let nodes = &self.nodes.list();
        let asked = names.iter().map(|name| async move {
            let report = nodes.0.get(name).map(|node| &node.report);
            report.is_none_or(|report| !report.broken.contains(&key.id))
                && self.has_replica_on(roster, name, key).await == Ok(true)
        });
        let replies = join_all(asked).await;
        replies.iter().filter(|is_intact| **is_intact).count() * 2 > names.len()
    }

    async fn has_replica_on(&self, roster: &Roster, name: &str, key: GroupKey) -> Result<bool> {
        let (request, local) = (HasReplica(key), Box::pin(self.has_replica(key)));
        roster.call_or(name, &request, QUORUM_TIMEOUT, local).await
    }

    /// Serves [`HasReplica`].
    pub(crate) async fn has_replica(&self, key: GroupKey) -> Result<bool> {
        let directory = self.directory.clone();
        let found = blocking(move || directory.has_replica(key.id)).await;
        found.map_err(DatabaseError::unavailable)
    }

    /// The groups whose replica on this node does not follow its leader. Serves `ListDiverged`.
    pub(crate) async fn diverged(&self) -> Result<Vec<GroupId>> {
        let directory = self.directory.clone();
        let listed = blocking(move || {
            let is_marked = |id: &GroupId| {
                let marker = wallaby_replica::files::divergence_marker(ClusterId(id.0));
                directory.replica(*id).join(marker).exists()
            };
            let groups = directory.replicas()?.into_iter();
            std::io::Result::Ok(groups.filter(is_marked).collect())
        });
        listed.await.map_err(DatabaseError::unavailable)
    }

    pub(crate) async fn describe_on(
        &self,
        roster: &Roster,
        name: &str,
        request: &Describe,
    ) -> Result<Option<Survivor>> {
        let local = Box::pin(self.describe(request.clone()));
        let limit = if request.reads_file || !request.sought.is_empty() {
            COPY_TIMEOUT
        } else {
            DESCRIBE_TIMEOUT
        };
        roster.call_or(name, request, limit, local).await
    }

    /// Describes this node's replica, if it is intact. Serves [`Describe`].
    pub(crate) async fn describe(&self, request: Describe) -> Result<Option<Survivor>> {
        let described = match (request.key, request.reads_file) {
            (None, false) => describe_log(&self.default, request.sought, false).await,
            (None, true) => self.describe_default_file().await,
            (Some(key), false) => self.describe_named_log(key, request).await,
            (Some(key), true) => self.describe_named_file(key).await,
        };
        described.map_err(|cause| {
            DatabaseError::Unavailable(format!(
                "node {} cannot read its replica ({cause}); repair or stop that node",
                self.nodes.own()
            ))
        })
    }

    async fn describe_named_log(
        &self,
        key: GroupKey,
        request: Describe,
    ) -> Result<Option<Survivor>> {
        let guard = match self.table.open(key, IfBroken::Retry).await {
            Err(Rejection::Broken) => return Ok(None),
            opened => opened?,
        };
        let members = guard.group().members();
        let may_have_quorum = request.awaits_leader
            || guard.group().has_leader()
            || members.iter().filter(|member| member.voter).count() == 1;
        let has_quorum = may_have_quorum
            && guard.group().divergence().is_none()
            && guard.catch_up(QUORUM_TIMEOUT).await.is_ok();
        if has_quorum {
            guard.group().compare_with_archive().await;
        }
        let survivor = describe_log(&guard, request.sought, has_quorum).await?;
        if !guard.group().has_leader() {
            // No leader will close the replica, and the next recovery may need the capacity.
            let replica = guard.into_replica();
            self.table
                .abandon_if(&replica, || !replica.has_guards())
                .await;
        }
        Ok(survivor)
    }

    async fn describe_named_file(&self, key: GroupKey) -> Result<Option<Survivor>> {
        let lock = self.table.lock(key, Need::Takeover).await?;
        let dir = self.directory.replica(key.id);
        blocking(move || {
            let _lock = lock;
            describe_file(&dir, ClusterId(key.id.0))
        })
        .await
    }

    async fn describe_default_file(&self) -> Result<Option<Survivor>> {
        let dir = self.default.config().data_dir.clone();
        let Some(quarantine) = blocking(move || rebuild::quarantine(&dir)).await else {
            return Ok(None);
        };
        let own = self.default.archiving().applied_state()?.cluster;
        let dir = self.default.config().data_dir.clone();
        let read = || {
            blocking(move || {
                // The node may have moved to a successor that has never sent it a copy.
                let recovered = Order::load(&dir).ok().and_then(|order| order.recovered);
                describe_file(&quarantine, recovered.map_or(own, |it| ClusterId(it.from)))
            })
        };
        self.default_file.get_or_try_init(read).await.cloned()
    }

    /// Closes a named replica for good, and moves it where nothing deletes it. Serves [`SetAside`].
    pub(crate) async fn set_aside(&self, request: SetAside) -> Result<()> {
        let key = request.key;
        let lock = self.table.lock(key, Need::Takeover).await?;
        let (directory, table) = (self.directory.clone(), Arc::clone(&self.table));
        let changed = super::changed(self.nodes.own());
        // Nothing holds the writes of this replica any more.
        self.health.forget_start(key.id);
        blocking(move || {
            let _lock = lock;
            let dir = directory.replica(key.id);
            // Closing one replica makes the others elect a leader, so only a delta is a change.
            let has_changed = |last| {
                scrub_files::log_end(&dir, key.id).is_ok_and(|end| end > last)
                    && scrub_files::has_delta_after(&dir, key.id, last).unwrap_or(true)
            };
            if request.last_index.is_some_and(has_changed) {
                return Err(changed);
            }
            let moved = directory.set_aside(key.id, &request.aside.to_string());
            moved.map_err(DatabaseError::unavailable)?;
            table.handle(key, Event::Scanned(Condition::Broken));
            Ok(())
        })
        .await
    }
}

async fn describe_log(
    database: &Database,
    sought: Vec<Mark>,
    has_quorum: bool,
) -> Result<Option<Survivor>> {
    let state = database.archiving().applied_state()?;
    // This is read first, so that a later commit never seems to be part of the history.
    let Some(last) = database.group().last_position() else {
        return Ok(None);
    };
    let history = match state.data {
        Some(_) => read_history(database.clone(), sought).await?,
        None if database.config().shares_heartbeats => None,
        // The default database's files may be in the quarantine.
        None => return Ok(None),
    };
    Ok(Some(Survivor {
        last: Some((last.term, last.node, last.index)),
        has_quorum,
        has_diverged: database.group().divergence().is_some(),
        is_behind: database.group().start().is_behind(),
        catalog: state.settings.catalog.map(|it| GroupId(it.group.0)),
        history,
    }))
}

/// Follows the log to its end as a salvage would, and notes the states that are `sought`.
async fn read_history(
    database: Database,
    sought: Vec<Mark>,
) -> Result<Option<History>, RequestError> {
    let manifest = database.snapshot_reader().await?.manifest().clone();
    let state = database.archiving().applied_state()?;
    let Some(data) = manifest.data else {
        return Ok(None);
    };
    let commit = move |position, hash| Commit::new(state.cluster, position, hash);
    let process = manifest.version_vector.process_at(data.index);
    let decided = Mark::exact(commit(data, manifest.hash), process);
    let mut history = History {
        vector: manifest.version_vector,
        ..History::ending_with(decided, state.time.0)
    };
    let applied = manifest.applied.index;
    let mut fence = Fence::at(Some(manifest.applied), Some(data));
    let first = sought.iter().map(|mark| mark.commit.index()).min();
    let mut after = first.map_or(applied, |first| first.max(state.purged).min(applied));
    blocking(move || {
        while let Some(deltas) = database.archiving().logged_after(after, READ_BYTES)? {
            if deltas.last == after {
                return Ok(Some(history));
            }
            for (position, delta) in deltas.entries {
                let Some(header) = DeltaHeader::peek(&delta) else {
                    continue;
                };
                // A delta names the commit that it follows, which may have been purged itself.
                let base = header.base.map(|base| State {
                    index: Some(base.index),
                    hash: header.hash_before.0,
                });
                let is_new = |base: &State| {
                    sought.iter().any(|mark| base.matches(mark.state()))
                        && history.earlier.len() < FOUND_MAX
                };
                history.earlier.extend(base.filter(is_new));
                if position.index > applied
                    && fence.evaluate(&header, position) == FenceDecision::Accept
                {
                    let end = commit(position, header.hash_after);
                    history.end = Mark::exact(end, Some(header.process()));
                    history.time_us = header.time.0;
                    history.vector.record(&header, position.index);
                }
            }
            after = deltas.last;
        }
        Err(RequestError::Busy(
            "its log was purged meanwhile".to_owned(),
        ))
    })
    .await
}

/// Verifies and describes a database whose log is lost. Blocks.
fn describe_file(dir: &Path, group: ClusterId) -> Result<Option<Survivor>> {
    let file = match Salvage::read(dir) {
        Err(wallaby_pages::Error::Corrupt { .. }) => None,
        read => read.map_err(DatabaseError::unavailable)?,
    };
    let Some((file, (at, hash))) = file
        .as_ref()
        .zip(file.as_ref().and_then(Salvage::last_commit))
    else {
        return Ok(None);
    };
    let (settings, vector) = wallaby_replica::files::settings(dir).unwrap_or_default();
    let passed = file.earlier_hashes().map(|hash| State {
        index: None,
        hash: hash.0,
    });
    let earlier = Vec::from_iter(passed);
    let is_exact = earlier.is_empty();
    let end = Mark {
        commit: Commit::new(group, at, hash),
        is_exact,
        process: vector.process_at(at.index).filter(|_| is_exact),
    };
    let wal = dir.join(StartLock::FILE_NAME).with_extension("sqlite-wal");
    let written = wal.metadata().and_then(|wal| wal.modified()).ok();
    let written_us = written.and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    let written_us = written_us.and_then(|time| u64::try_from(time.as_micros()).ok());
    let time_us = written_us.filter(|_| !is_exact);
    Ok(Some(Survivor {
        last: None,
        has_quorum: false,
        has_diverged: false,
        is_behind: false,
        catalog: settings.catalog.map(|it| GroupId(it.group.0)),
        history: Some(History {
            earlier,
            vector,
            ..History::ending_with(end, time_us.unwrap_or(settings.last_commit.0))
        }),
    }))
}

const QUORUM_TIMEOUT: Duration = Duration::from_secs(5);
const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(30);
const READ_BYTES: usize = 256 << 10;
/// A state matches several times if the database returns to it, or if a commit has many chunks.
const FOUND_MAX: usize = 4096;
