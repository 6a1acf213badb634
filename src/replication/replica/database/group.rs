//! What a host needs to manage the Raft group of a database: founding it, electing its leader
//! after a wake, and changing its members.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use crate::forwarding::router::Route;
use crate::scrub::{ScrubError, ScrubMode};
use crate::settings_leader::WRITE_TIMEOUT;
use crate::slot::Slot;
use wallaby_raft_log::{Member, Role};
use wallaby_runtime::health::checks::Problem;
use wallaby_runtime::requests::{LeaderError, RequestError};
use wallaby_runtime::start::{Start, Successor};
use wallaby_runtime::status::MemberStatus;
use wallaby_runtime::tasks::Tasks;
use wallaby_runtime::tasks::timers::Timers;
use wallaby_store::settings::Change;
use wallaby_store::transaction::lost;
use wallaby_transport::BoxFuture;
use wallaby_wal::{CatalogLocation, Position};

/// The Raft group of a database, as this node's replica sees it. No method checks a permission.
#[derive(Clone, Copy)]
pub struct Group<'a> {
    pub(super) slot: &'a Slot,
}

impl<'a> Group<'a> {
    /// The Raft id of this replica.
    #[must_use]
    pub fn raft_id(self) -> u64 {
        self.slot.membership.raft_id()
    }

    /// The members, or none while the replica is not open. `reachable` is known only to a leader.
    #[must_use]
    pub fn members(self) -> Vec<MemberStatus> {
        let Some(replica) = self.slot.cell.get() else {
            return Vec::new();
        };
        let mut members = replica.group.consensus.known_members();
        for member in &mut members {
            member.reachable =
                member.leader || replica.group.consensus.is_responsive(member.raft_id);
        }
        members
    }

    /// The names of the voters by Raft ID. A joint configuration has two sets.
    #[must_use]
    pub fn voter_sets(self) -> Vec<BTreeMap<u64, String>> {
        let Some(replica) = self.slot.cell.get() else {
            return Vec::new();
        };
        let config = wallaby_consensus::raft::membership(replica.group.consensus.raft());
        let named = |id: &u64| Some((*id, config.get_node(id)?.name.clone()));
        let sets = config.get_joint_config().iter();
        sets.map(|set| set.iter().filter_map(named).collect())
            .collect()
    }

    /// For the default database: the most voters that the cluster has had, less those that an
    /// operator has removed. 0 while the replica is not open.
    #[must_use]
    pub fn intended_size(self) -> usize {
        let replica = self.slot.cell.get();
        replica.map_or(0, |replica| replica.intended_size.census().size)
    }

    /// The voters that were reaped or have left, while the cluster is below its intended size.
    /// Removing one by this name lowers that size. A long name is abbreviated.
    #[must_use]
    pub fn departed_voters(self) -> Vec<String> {
        let replica = self.slot.cell.get();
        replica.map_or_else(Vec::new, |replica| replica.intended_size.census().departed)
    }

    /// The owner of the decision whether this replica serves.
    #[must_use]
    pub fn start(self) -> &'a Start {
        &self.slot.health.start
    }

    /// On the leader, waits briefly until [`Self::start`] knows whether the archive is ahead.
    pub async fn compare_with_archive(self) {
        if let Some(replica) = self.slot.cell.get()
            && replica.group.consensus.leading().is_some()
        {
            self.start()
                .settle(replica.store.settings.clock.last())
                .await;
        }
    }

    /// Lets this node serve again in spite of `successor`.
    ///
    /// # Errors
    ///
    /// `Failed` if that cannot be recorded.
    pub async fn resume(self, successor: Successor) -> Result<(), RequestError> {
        let Some(lookout) = self.slot.lookout() else {
            return Ok(());
        };
        let resumed = lookout.resume(successor).await;
        resumed.map_err(|error| RequestError::Failed(error.to_string()))
    }

    /// Whether this replica is in service, and has a vote.
    #[must_use]
    pub fn is_voter(self) -> bool {
        self.slot.replica().is_ok_and(|replica| {
            let config = replica.group.consensus.last_membership();
            let own = self.raft_id();
            config.membership().voter_ids().any(|id| id == own)
        })
    }

    /// Why this node is no member of its cluster any more, if it was removed.
    #[must_use]
    pub fn removal_reason(self) -> Option<String> {
        self.slot.health.removal_reason()
    }

    /// Whether a request would reach a leader without waiting.
    #[must_use]
    pub fn has_route(self) -> bool {
        (self.slot.replica()).is_ok_and(|replica| match replica.router.route() {
            Some(Route::Local) => replica.group.consensus.leading().is_some(),
            route => route.is_some(),
        })
    }

    /// Whether this replica leads a quorum, or has heard from a leader within its lease.
    #[must_use]
    pub fn has_leader(self) -> bool {
        let replica = self.slot.cell.get();
        replica.is_some_and(|replica| replica.group.elections.has_leader())
    }

    /// Whether this replica has accepted a leader's history since it opened.
    #[must_use]
    pub fn has_followed(self) -> bool {
        let replica = self.slot.cell.get();
        replica.is_some_and(|replica| replica.group.rollback_guard.has_followed())
    }

    /// The problem of a replica that keeps its own history instead of the leader's.
    #[must_use]
    pub fn divergence(self) -> Option<Problem> {
        self.slot.cell.get()?.group.rollback_guard.divergence()
    }

    /// Whether this replica has failed, and has not been reopened since.
    #[must_use]
    pub fn has_failed(self) -> bool {
        self.slot.health.failure().is_some() || self.slot.cell.state().has_failed()
    }

    /// Whether this replica has won an election, even if it has committed nothing since.
    #[must_use]
    pub fn is_elected(self) -> bool {
        let replica = self.slot.cell.get();
        replica.is_some_and(|replica| replica.group.consensus.is_acting_leader())
    }

    /// Whether the member with this Raft id is known to have a slow disk.
    #[must_use]
    pub fn has_slow_disk(self, raft_id: u64) -> bool {
        if raft_id == self.raft_id() {
            return self.slot.health.disk.is_slow();
        }
        let replica = self.slot.cell.get();
        replica.is_some_and(|replica| replica.group.progress.is_disk_slow(raft_id))
    }

    /// The term in which this replica is the leader and ready for writes.
    #[must_use]
    pub fn leading_term(self) -> Option<u64> {
        Some(self.slot.cell.get()?.group.consensus.leading()?.term)
    }

    /// Whether this replica holds an interactive transaction.
    #[must_use]
    pub fn has_transactions(self) -> bool {
        let replica = self.slot.cell.get();
        replica.is_some_and(|replica| !replica.store.transactions.all().is_empty())
    }

    /// Whether this node is preparing or committing a load.
    #[must_use]
    pub fn is_loading(self) -> bool {
        let replica = self.slot.cell.get();
        replica.is_some_and(|replica| replica.loads.is_running())
    }

    /// For how long all transactions have been idle. Zero while a statement waits for its turn.
    /// `None` during a load.
    #[must_use]
    pub fn quiet_for(self) -> Option<Duration> {
        let replica = self
            .slot
            .cell
            .get()
            .filter(|replica| !replica.loads.is_running())?;
        let has_queries = replica
            .store
            .watches
            .readers()
            .is_ok_and(|readers| readers.load().waiting > 0);
        if has_queries || replica.writes.activity().waiting_since.is_some() {
            return Some(Duration::ZERO);
        }
        let transactions = replica.store.transactions.all().into_iter();
        transactions
            .map(|transaction| transaction.idle().unwrap_or_default())
            .min()
            .or(Some(Duration::MAX))
    }

    /// Rolls back the transactions that run no statement, so that the replica can sleep.
    pub fn abort_idle_transactions(self) {
        let all = self
            .slot
            .cell
            .get()
            .map(|replica| replica.store.transactions.all());
        for transaction in all.iter().flatten().filter(|open| open.idle().is_some()) {
            transaction.abort(lost(
                "other databases needed its place (--database-max-open)",
            ));
        }
    }

    /// Whether writes or a checkpoint are waiting, possibly for clients of other nodes.
    #[must_use]
    pub fn has_waiting_work(self) -> bool {
        self.slot.cell.get().is_some_and(|replica| {
            replica.writes.activity().waiting_since.is_some()
                || replica.store.watches.blocked.borrow().is_some()
        })
    }

    /// The timers of this replica.
    #[must_use]
    pub fn timers(self) -> &'a Timers {
        &self.slot.health.timers
    }

    /// The index of the last applied entry, or 0 while the replica is not open.
    #[must_use]
    pub fn applied_index(self) -> u64 {
        self.slot.applied_index()
    }

    /// The end of this replica's log, whether committed or not. `None` without a database.
    #[must_use]
    pub fn last_position(self) -> Option<Position> {
        let replica = self.slot.cell.get()?;
        let reached = replica.store.applied_state.positions();
        reached
            .data
            .and(replica.store.log.last().or(reached.applied))
    }

    /// Waits until an entry after `index` is applied, but at most for `timeout`.
    pub fn wait_applied_after(self, index: u64, timeout: Duration) -> BoxFuture<'a, ()> {
        let watch = (self.slot.cell.get()).map(|replica| replica.store.applied_state.watch());
        Box::pin(async move {
            let applied = async {
                watch?
                    .wait_for(|applied| applied.index() > index)
                    .await
                    .ok()
                    .map(drop)
            };
            tokio::select! {
                Some(()) = applied => {}
                () = tokio::time::sleep(timeout) => {}
            }
        })
    }

    /// Starts the group with these members. Only one replica may ever do that for a group.
    ///
    /// # Errors
    ///
    /// The replica is closed, or has a log already.
    pub fn initialize(self, members: &[MemberStatus]) -> BoxFuture<'a, Result<(), RequestError>> {
        let members = by_raft_id(members);
        Box::pin(async move {
            let initialized = self
                .slot
                .replica()?
                .group
                .consensus
                .raft()
                .initialize(members)
                .await;
            initialized.map_err(|error| RequestError::NotCommitted(error.to_string()))
        })
    }

    /// Lets a replica that has just opened vote at once. Weak reads require that no leader still
    /// counts on a heartbeat that the replica acknowledged before it closed.
    pub fn end_lease(self) {
        if let Some(replica) = self.slot.cell.get() {
            replica.group.elections.end_lease();
        }
    }

    /// Shortens the lease behind the weak reads of all databases to that of another voter.
    pub fn set_shortest_election_timeout(self, timeout: Option<Duration>) {
        self.slot.health.host.set_shortest_election_timeout(timeout);
    }

    /// Stands for election after `delay`, unless a leader appears. Returns at once.
    pub fn campaign(self, delay: Duration) {
        if let Some(replica) = self.slot.cell.get() {
            replica.group.elections.begin_after(delay);
        }
    }

    /// Notes that a client waits for a leader.
    pub fn hurry_election(self) {
        if let Some(replica) = self.slot.cell.get() {
            replica.group.elections.hurry();
        }
    }

    /// Makes `members` the only members, once the new voters have caught up. Every step is taken
    /// in `term` or not at all, and the call can be repeated.
    ///
    /// # Errors
    ///
    /// `LeaderNotFound` if the next leader must continue, as when this one loses its vote.
    pub fn set_members(
        self,
        term: u64,
        members: &[MemberStatus],
    ) -> BoxFuture<'a, Result<(), RequestError>> {
        let members = by_raft_id(members);
        Box::pin(async move {
            let replica = self.slot.replica()?;
            let changing = replica.group.member_admin.set_members(term, members);
            let changed = replica.env.tasks.adopt("set the members", changing).await;
            let changed = changed.map_err(Into::into).and_then(|changed| changed);
            changed.map_err(|error| LeaderError::from(error).into_request_error())
        })
    }

    /// Reaches each member at the addresses that the node of the same name has in `nodes`. A
    /// leader also records them in the membership.
    pub fn follow_addresses(self, nodes: &[MemberStatus]) {
        let Some(replica) = self.slot.cell.get() else {
            return;
        };
        let current = |name: &str| nodes.iter().find(|node| node.name == name).map(member_of);
        replica.group.member_admin.follow_addresses(current);
    }

    /// Tries to transfer leadership to the named member, or before a shutdown to any.
    pub fn transfer_leadership(self, to: Option<String>) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            match (self.slot.cell.get(), to) {
                (None, _) => {}
                (Some(replica), None) => {
                    replica
                        .group
                        .leadership_transfer
                        .step_down_for_shutdown()
                        .await;
                }
                (Some(replica), to) => drop(
                    replica
                        .group
                        .leadership_transfer
                        .step_down(to, true, WRITE_TIMEOUT)
                        .await,
                ),
            }
        })
    }

    /// Transfers leadership to the named member if that member is current, and no work is lost.
    /// Returns whether it has done so.
    ///
    /// # Errors
    ///
    /// Writes were paused, but the member has not become the leader.
    pub fn offer_leadership(self, to: String) -> BoxFuture<'a, Result<bool, RequestError>> {
        Box::pin(async move {
            let Some(replica) = self.slot.cell.get() else {
                return Ok(false);
            };
            let writers = replica.store.transactions.all().into_iter();
            let writers = writers.filter_map(|open| open.locked_at());
            let oldest = writers.chain(replica.writes.activity().batch_since).min();
            if replica.loads.is_running() || oldest.is_some_and(|at| at.elapsed() > LONG_WRITE) {
                return Ok(false);
            }
            let transfer = Arc::clone(&replica.group.leadership_transfer);
            // A transfer that was dropped halfway would leave the writes paused.
            let offering = async move { transfer.offer(&to).await };
            let offered = replica.env.tasks.run("offer leadership", offering).await;
            offered
                .unwrap_or(Ok(false))
                .map_err(|error| LeaderError::from(error).into_request_error())
        })
    }

    /// The term that began when an operator last moved the leadership away from this replica.
    #[must_use]
    pub fn moved_term(self) -> Option<u64> {
        self.slot.cell.get()?.group.leadership_transfer.moved_term()
    }

    /// Verifies and repairs the files of this replica, and adds what was wrong to `found`.
    ///
    /// # Errors
    ///
    /// The replica is not known to be intact.
    pub fn scrub(
        self,
        mode: ScrubMode,
        found: &'a mut Vec<String>,
    ) -> BoxFuture<'a, Result<(), ScrubError>> {
        Box::pin(async move {
            let rate = match (mode, self.slot.options.scrub_rate) {
                (ScrubMode::Background, 0) => return Ok(()),
                (ScrubMode::Background, rate) => rate,
                (ScrubMode::Requested, _) => u64::MAX,
            };
            let replica = self.slot.cell.get().ok_or(ScrubError::NotOpen)?;
            let scrubbing = replica.scrubber.once(rate, found);
            let scrubbed = replica.env.tasks.adopt("scrub", scrubbing).await;
            scrubbed.map_err(|_| ScrubError::NotOpen)?
        })
    }

    /// When a scrub last left this replica intact.
    #[must_use]
    pub fn scrubbed_at(self) -> Option<SystemTime> {
        self.slot.cell.get()?.store.repairs.scrub_state().completed
    }

    /// Where the catalog of the named databases is, according to the default database.
    #[must_use]
    pub fn catalog(self) -> Option<CatalogLocation> {
        self.slot.cell.get()?.store.settings.get().catalog
    }

    /// Waits until there is a [`Self::catalog`] other than `known`. Uses no timer.
    pub fn wait_catalog(self, known: Option<CatalogLocation>) -> BoxFuture<'a, CatalogLocation> {
        Box::pin(self.slot.cell.wait_for(move |replica| {
            let mut settings = replica.store.settings.watch();
            async move {
                let is_new = |settings: &wallaby_wal::Settings| {
                    settings.catalog.is_some() && settings.catalog != known
                };
                settings.wait_for(is_new).await.ok()?.catalog
            }
        }))
    }

    /// On the leader, replaces [`Self::catalog`] if it is still `from`.
    ///
    /// # Errors
    ///
    /// See [`RequestError`].
    pub fn set_catalog(
        self,
        from: Option<CatalogLocation>,
        to: CatalogLocation,
    ) -> BoxFuture<'a, Result<(), RequestError>> {
        Box::pin(async move {
            let replica = self.slot.replica()?;
            let change = Change::Catalog { from, to };
            replica.restore.check_restored()?;
            let committed = replica.settings_leader.commit(change, WRITE_TIMEOUT).await;
            committed.map_err(LeaderError::into_request_error)
        })
    }

    /// A new set of tasks on the current runtime. A panic in one fails the database for good.
    #[must_use]
    pub fn new_tasks(self) -> Tasks {
        Tasks::new(&self.slot.health)
    }
}

fn by_raft_id(members: &[MemberStatus]) -> BTreeMap<u64, Member> {
    let members = members.iter();
    members
        .map(|member| (member.raft_id, member_of(member)))
        .collect()
}

fn member_of(status: &MemberStatus) -> Member {
    Member {
        name: status.name.clone(),
        raft_addr: status.raft_addr.clone(),
        http_addr: status.http_addr.clone(),
        role: if status.voter {
            Role::Voter
        } else {
            Role::Replica
        },
    }
}

/// A write that has been open for this long is unlikely to end during a brief pause.
const LONG_WRITE: Duration = Duration::from_secs(1);
