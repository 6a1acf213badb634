//! Recovers the default database, and with it the cluster.
//!
//! One survivor, the *founder*, starts a new cluster with its own copy or with the archive's:
//!
//! 1. If the archive is the source, the founder downloads it.
//! 2. Every other survivor restarts, and sets its copy aside. It has a new Raft ID from then on,
//!    and so has stopped voting.
//! 3. When all have done so, the founder restarts, and forms a cluster whose members are itself
//!    and the others, under their new Raft IDs.
//! 4. They find that their cluster was replaced, move to the new one, and elect the founder.
//!
//! An interruption before step 3 leaves a cluster that still needs a recovery, and that still has
//! every copy. After step 3, the recovery completes without the operator. The founder needs a
//! majority of the surviving voters, so it cannot write alone if it is given up for lost and then
//! returns, unless it was the only one.
//!
//! A node acts only at its start, before it runs Raft. Its [`Order`] carries its part across the
//! restart, and `recovery.archive` has the download.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use tokio::time::{Instant, sleep};

use super::roll_call::ask;
use super::survivors::Survivors;
use crate::config::HostConfig;
use crate::error::{DatabaseError, Result};
use crate::history::Commit;
use crate::operations::Operations;
use crate::peers::messages::{Describe, Follow, Presence, Refound, Resume, Standing, Survivor};
use crate::peers::nodes::Nodes;
use wallaby_pages::CheckpointRecord;
use wallaby_replica::order::{Follower, Order, Recovered, Refounding};
use wallaby_replica::{Database, rebuild};
use wallaby_runtime::config::bootstrap::{Recovery, RecoveryMember};
use wallaby_runtime::error::Error;
use wallaby_runtime::health::host::HostHealth;
use wallaby_runtime::status::MemberRole;
use wallaby_runtime::tasks::Tasks;
use wallaby_runtime::tasks::blocking::blocking;

/// This node's part in a recovery of the default database.
pub(crate) struct Refounder {
    default: Database,
    nodes: Arc<Nodes>,
    survivors: Arc<Survivors>,
    operations: Option<Arc<dyn Operations>>,
    health: Arc<HostHealth>,
    tasks: Tasks,
    /// Held while this node works on an order.
    turn: tokio::sync::Mutex<()>,
}

impl Refounder {
    pub(crate) fn new(
        default: &Database,
        nodes: &Arc<Nodes>,
        survivors: &Arc<Survivors>,
        operations: Option<Arc<dyn Operations>>,
        health: &Arc<HostHealth>,
        tasks: &Tasks,
    ) -> Arc<Self> {
        Arc::new(Self {
            default: default.clone(),
            nodes: Arc::clone(nodes),
            survivors: Arc::clone(survivors),
            operations,
            health: Arc::clone(health),
            tasks: tasks.clone(),
            turn: tokio::sync::Mutex::default(),
        })
    }

    /// Serves `GetPresence`.
    pub(crate) async fn presence(&self) -> Presence {
        let (config, group) = (self.default.config(), self.default.group());
        let dir = config.data_dir.clone();
        let saved = blocking(move || Some(rebuild::members(&rebuild::quarantine(&dir)?))).await;
        let mut members = group.members();
        members.retain(|member| member.role != MemberRole::Removed);
        let own = members.iter().find(|it| it.raft_id == self.nodes.own_id());
        let is_read_replica = own.map_or(config.replica, |own| own.role == MemberRole::Replica);
        let members = members.into_iter().map(|it| (it.raft_addr, it.name));
        let voter_sets = group.voter_sets().into_iter();
        Presence {
            name: self.nodes.own().clone(),
            raft_id: self.nodes.own_id(),
            raft_addr: self.default.monitor().status().raft_addr,
            log_index: group.last_position().map(|last| last.index),
            awaits_rebuild: saved.is_some(),
            has_diverged: group.divergence().is_some(),
            is_read_replica,
            is_recovering: self.turn.try_lock().is_err() || self.health.is_restarting(),
            members: saved.into_iter().flatten().chain(members).collect(),
            voter_sets: voter_sets.map(|set| set.into_keys().collect()).collect(),
            join: config.join.clone(),
            standing: self.standing().await,
        }
    }

    async fn standing(&self) -> Standing {
        let (dir, group) = (self.default.config().data_dir.clone(), self.default.group());
        let order = blocking(move || Order::load(&dir).ok()?.recovered).await;
        let applied = self.default.archiving().applied_state().ok();
        let voters = group.members().into_iter().filter(|member| member.voter);
        let voters = voters.map(|it| it.name).chain(group.departed_voters());
        let mut voters = BTreeSet::from_iter(voters);
        let order = order.zip(applied);
        // The record of an interrupted recovery still names the voters that it has left behind.
        let order = order.filter(|(order, applied)| order.from != applied.cluster.0);
        voters.extend(order.iter().flat_map(|(order, _)| order.voters.clone()));
        Standing {
            voters: voters.into_iter().collect(),
            is_behind: group.start().is_behind(),
            has_named_behind: self.health.has_named_behind(),
            is_recovered: applied.is_some_and(|it| it.settings.predecessors[0] != 0),
            awaits_record: order.is_some() && self.default.restoring().check_restored().is_ok(),
        }
    }

    /// Serves [`Resume`].
    pub(crate) async fn resume(&self, Resume(successor): Resume) -> Result<()> {
        Ok(self.default.group().resume(successor).await?)
    }

    /// Serves [`Follow`].
    pub(crate) async fn follow(&self, request: Follow) -> Result<()> {
        let following = async {
            let _turn = self.take_turn()?;
            let order = Refounding {
                last_index: self.check_unchanged(request.end).await?,
                aside: request.aside,
                others: request.others,
                founder: None,
            };
            self.restart_with(order, request.voters).await
        };
        following.await.map_err(|error| self.refusal(error))
    }

    /// Serves [`Refound`]. The work continues without its client.
    pub(crate) async fn refound(self: &Arc<Self>, request: Refound) -> Result<()> {
        let this = Arc::clone(self);
        let refounding = async move {
            let _turn = this.take_turn()?;
            let result = this.found(request).await;
            if result.is_err() {
                let staged = this.default.config().data_dir.join(STAGED);
                drop(blocking(|| fs::remove_dir_all(staged)).await);
            }
            result
        };
        let result = self.tasks.run("refound", Box::pin(refounding)).await?;
        result.map_err(|error| self.refusal(error))
    }

    /// A caller takes `Unavailable` for this node's restart, so a failure must look different.
    fn refusal(&self, error: DatabaseError) -> DatabaseError {
        tracing::warn!(%error, "cancelling the recovery");
        match error {
            DatabaseError::Invalid(_) => error,
            _ => DatabaseError::Invalid(format!("node {}: {error}", self.nodes.own())),
        }
    }

    async fn found(&self, request: Refound) -> Result<()> {
        let Refound {
            own,
            archived,
            followers,
        } = request;
        self.check_unchanged(own.end).await?;
        if let Some(end) = archived {
            self.download(end).await?;
        }
        let roster = &self
            .nodes
            .roster_at(own.others.iter().map(|it| (&it.0, &it.1)));
        let ordered = followers.iter().map(|(name, follow)| async move {
            match roster.call(name, follow, ORDER_TIMEOUT).await {
                Err(error @ DatabaseError::Invalid(_)) => Err(error),
                // The node may have restarted before its response has left.
                _ => Ok(()),
            }
        });
        Result::<()>::from_iter(join_all(ordered).await)?;
        let others = own.others.iter();
        let others = try_join_all(others.map(|it| self.wait_set_aside(&it.0, &it.1))).await?;
        let order = Refounding {
            last_index: self.check_unchanged(own.end).await?,
            aside: own.aside,
            others: own.others,
            founder: Some((self.nodes.own().clone(), others)),
        };
        self.restart_with(order, own.voters).await
    }

    fn take_turn(&self) -> Result<tokio::sync::MutexGuard<'_, ()>> {
        let turn = self.turn.try_lock().ok();
        let turn = turn.filter(|_| !self.health.is_restarting());
        turn.ok_or_else(|| super::in_progress(self.nodes.own()))
    }

    /// Fails unless the last commit in this node's log is `end`. Returns the index of that log's
    /// last entry.
    async fn check_unchanged(&self, end: Option<Commit>) -> Result<Option<u64>> {
        let request = Describe {
            key: None,
            awaits_leader: false,
            sought: Vec::new(),
            reads_file: false,
        };
        let own = self.survivors.describe(request).await?;
        if own.as_ref().and_then(Survivor::log_end) != end {
            return Err(super::changed(self.nodes.own()));
        }
        Ok(own.and_then(|own| own.last).map(|(_, _, index)| index))
    }

    /// Turns the archive's newest state, which must end with `end`, into the files of a replica.
    async fn download(&self, end: Commit) -> Result<()> {
        let lacks_archive = || DatabaseError::Invalid("this node has no --archive".to_owned());
        let operations = self.operations.as_ref().ok_or_else(lacks_archive)?;
        let staged = self.default.config().data_dir.join(STAGED);
        let dir = staged.clone();
        let emptied = blocking(move || {
            drop(fs::remove_dir_all(&dir));
            fs::create_dir(dir)
        });
        emptied.await.map_err(DatabaseError::unavailable)?;
        let file = staged.join(wallaby_pages::StartLock::FILE_NAME);
        let mut state = operations.download_default(file).await?;
        // The archive does not keep the version.
        let own = self.default.archiving().applied_state()?.settings;
        state.settings.cluster_version = own.cluster_version;
        if (state.data.index, state.data.term) != (end.index(), end.term()) {
            return Err(DatabaseError::Invalid(ARCHIVE_CHANGED.to_owned()));
        }
        let adopted = blocking(move || rebuild::adopt_file(&staged, &state)).await;
        adopted.map_err(DatabaseError::unavailable)
    }

    async fn wait_set_aside(&self, name: &str, addr: &str) -> Result<Follower> {
        let deadline = Instant::now() + RESTART_TIMEOUT;
        let mut failures = 0;
        while Instant::now() < deadline {
            let reply = ask(&self.nodes, addr).await;
            failures += u32::from(reply.is_err());
            // A node responds with an error while it shuts down.
            let reply = if failures > FAILURES_MAX {
                reply?
            } else {
                reply.unwrap_or(None)
            };
            match reply {
                // It has restarted already, so another operator has made it a founder too.
                Some(node) if node.is_recovering && node.awaits_rebuild => {
                    return Err(super::in_progress(name));
                }
                Some(node) if node.is_recovering => {}
                Some(node) if node.awaits_rebuild && node.log_index.is_none() => {
                    return Ok(Follower {
                        name: node.name,
                        raft_id: node.raft_id,
                        raft_addr: node.raft_addr,
                        is_read_replica: node.is_read_replica,
                    });
                }
                Some(_) => return Err(super::changed(name)),
                None => {}
            }
            sleep(POLL_INTERVAL).await;
        }
        Err(DatabaseError::Invalid(format!(
            "node {name} has not come back from its restart; start it, and repeat the command"
        )))
    }

    async fn restart_with(&self, part: Refounding, voters: Option<Vec<String>>) -> Result<()> {
        let dir = self.default.config().data_dir.clone();
        let from = self.default.archiving().applied_state()?.cluster.0;
        let give = move |order: &mut Order| {
            order.recovery = Some(part);
            // An earlier recovery that was never recorded is completed by this one.
            let from = order.recovered.as_ref().map_or(from, |it| it.from);
            order.recovered = voters.map(|voters| Recovered { from, voters });
        };
        let saved = blocking(move || Order::update(&dir, give)).await;
        saved.map_err(DatabaseError::unavailable)?;
        self.health.restart("an operator is recovering the cluster");
        Ok(())
    }
}

/// Carries out the order of this node's last run, if there is one. Idempotent. A founder's order is
/// completed when the database opens, through `config`.
pub(crate) async fn resume(config: &mut HostConfig) -> Result<(), Error> {
    let dir = config.database.data_dir.clone();
    let Order {
        recovery,
        recovered,
        ..
    } = Order::load(&dir)?;
    let Some(mut order) = recovery else {
        return cancel(&dir);
    };
    if let Some(index) = order.last_index.take() {
        let offline = wallaby_replica::recover_offline(&config.node, &config.database).await;
        let has_changed = |offline: Option<wallaby_replica::Offline>| {
            offline.map_or(Ok(true), |offline| offline.close_and_check(index))
        };
        if !matches!(offline.and_then(has_changed), Ok(false)) {
            tracing::warn!("the database has changed since the plan; cancelling the recovery");
            return cancel(&dir);
        }
        Order::update(&dir, |saved| saved.recovery = Some(order.clone()))?;
    }
    let (node, mut options) = (&config.node, config.database.clone());
    rebuild::resume(node, &mut options)?;
    let has_download = dir.join(STAGED).join(CheckpointRecord::FILE_NAME).exists();
    if (order.founder.is_none() || has_download) && rebuild::quarantine(&dir).is_none() {
        let peers = order.others.iter().map(|(_, addr)| addr.clone()).collect();
        rebuild::set_aside(node, &mut options, order.aside, peers)?;
    }
    let Some((name, others)) = order.founder else {
        config.database.awaits_successor = recovered.is_some();
        return cancel(&dir);
    };
    if has_download {
        rebuild::take_back(&dir, &dir.join(STAGED))?;
    }
    let member = |name, raft_addr, voter| RecoveryMember {
        name,
        raft_addr,
        voter,
    };
    let joining = others.into_iter().map(|it| {
        let is_voter = !it.is_read_replica;
        (it.raft_id, member(it.name, it.raft_addr, is_voter))
    });
    config.database.recovery = Some(Recovery {
        members: vec![member(name, node.advertised_raft_addr().to_owned(), true)],
        joining: BTreeMap::from_iter(joining),
        file: dir.join(Order::FILE),
    });
    Ok(())
}

/// Whether `config` has a recovery that comes from an order, and not from `peers.json`.
pub(crate) fn is_ordered(config: &HostConfig) -> bool {
    let recovery = config.database.recovery.as_ref();
    recovery.is_some_and(|recovery| recovery.file.ends_with(Order::FILE))
}

/// Removes the order and the download, if there are any.
pub(crate) fn cancel(dir: &Path) -> Result<(), Error> {
    Order::update(dir, |order| order.recovery = None)?;
    if dir.join(STAGED).exists() {
        let removed = fs::remove_dir_all(dir.join(STAGED));
        removed.map_err(Error::io("remove the download of a recovery"))?;
    }
    Ok(())
}

const STAGED: &str = "recovery.archive";
const ARCHIVE_CHANGED: &str = "the archive has changed since the plan, so a node that seems lost \
    still writes to it; stop that node, and repeat the command";
const ORDER_TIMEOUT: Duration = Duration::from_secs(30);
/// A node copies its old database while it starts, so that it need not fetch the same pages again.
const RESTART_TIMEOUT: Duration = Duration::from_secs(60 * 60);
/// The polls during the longest shutdown.
const FAILURES_MAX: u32 = 50;
const POLL_INTERVAL: Duration = Duration::from_millis(200);
