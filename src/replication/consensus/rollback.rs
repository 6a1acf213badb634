//! Protects the commits of one replica from a majority that was started from old volumes.
//!
//! Raft assumes that no voter forgets an entry. Voters that start from old snapshots could elect
//! one of their own, which would then overwrite the only current replica. Two rules prevent that:
//!
//! * In the first election after a start, a voter lets a longer log win. If the current replica
//!   runs, the others therefore just catch up.
//! * Before a replica follows its first leader, or receives a snapshot, it asks whether the leader
//!   has its last commit. If not, the replica keeps its data, and an operator chooses a history.
//!
//! The leader answers from its log, or else from its [`VersionVector`](wallaby_wal::VersionVector).
//! The vector has a gap where commits were salvaged from a WAL. A leader that cannot tell for that
//! reason is followed. The empty file `diverged-CLUSTER` therefore preserves a finding, until a
//! leader has the commit.
//!
//! No rule can protect an entry that the replica does not know to be committed.

use std::fs;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use openraft::EntryPayload;
use serde::{Deserialize, Serialize};

use crate::consensus::Consensus;
use crate::peers::addresses::Addresses;
use crate::peers::wire::{WireLogId, WireVote};
use crate::raft::agree;
use wallaby_mutants::Bug;
use wallaby_pages::{DiskTarget, disk_call};
use wallaby_raft_log::log::Log;
use wallaby_raft_log::{Entry, LogId, Vote, log_id_of};
use wallaby_runtime::environment::Environment;
use wallaby_runtime::health::Health;
use wallaby_runtime::health::checks::{Check, Problem};
use wallaby_runtime::peers::call::{CallError, Rejection, call};
use wallaby_runtime::request;
use wallaby_runtime::tasks::blocking::blocking;
use wallaby_store::apply::applied_state::AppliedStateTracker;
use wallaby_store::apply::hash_chain::HashChain;
use wallaby_store::data_dir::identity::write_durably;
use wallaby_store::open::Store;
use wallaby_store::settings::SettingsStore;
use wallaby_transport::{Endpoint, Peer, PeerReplica};
use wallaby_wal::{ClusterId, DeltaHeader};

/// Asks a voter for the last entry of its log. The response is `None` if the voter cannot stand for
/// election, so that other voters do not wait for it.
#[derive(Deserialize, Serialize)]
pub struct LogEndRequest;
request!(LogEnd, Control, LogEndRequest => Option<WireLogId>);

/// Asks a leader whether its history has a commit. The response is `None` if it cannot tell.
#[derive(Deserialize, Serialize)]
pub struct HasCommitRequest {
    commit: Commit,
    /// The sender's last applied entry, which the leader must have too. Raft cannot reconcile logs
    /// whose applied entries differ, even if they differ only in the leader that wrote them.
    applied: WireLogId,
    leader: WireVote,
    /// Whether the sender has seen a later term than the leader's. The commit may be from that
    /// term, so the leader must confirm its leadership before it responds.
    may_be_deposed: bool,
}
request!(HasCommit, Control, HasCommitRequest => Option<bool>);

/// Identifies a commit by its log ID, database hash and time. The log ID alone is not enough: a
/// leader that was started from an old copy can win the same term again, and reuse log IDs.
#[derive(Clone, Copy, Deserialize, Serialize)]
struct Commit {
    id: WireLogId,
    hash: u128,
    time_us: u64,
    /// The process that has made the commit, if the sender's version vector or log has it.
    process: Option<u32>,
}

impl Commit {
    /// Whether the given commit is this one. The log IDs must match, and so must the hash or the
    /// time. The same time with another hash indicates a corrupt copy of this commit rather than a
    /// different history, and `HashChain` handles that case.
    fn is(self, id: LogId, hash: u128, time_us: u64) -> bool {
        LogId::from(self.id) == id && (self.hash == hash || self.time_us == time_us)
    }
}

/// Applies the module's two rules to one replica, and serves the same checks for its peers.
pub struct RollbackGuard {
    consensus: Arc<Consensus>,
    endpoint: Endpoint,
    addresses: Arc<Addresses>,
    health: Arc<Health>,
    log: Log,
    applied_state: Arc<AppliedStateTracker>,
    hash_chain: Arc<HashChain>,
    settings: Arc<SettingsStore>,
    dir: PathBuf,
    /// Whether the replica has followed a leader since the process started, or had no commit.
    is_compared: AtomicBool,
    has_diverged: AtomicBool,
    /// The comparisons in a row that got no response.
    failures: AtomicU32,
    first_candidacy: OnceLock<Instant>,
}

impl RollbackGuard {
    pub(crate) async fn open(
        env: &Environment,
        store: &Store,
        consensus: &Arc<Consensus>,
        addresses: &Arc<Addresses>,
    ) -> Arc<Self> {
        let has_commit = store.applied_state.positions().data.is_some();
        let guard = Self {
            consensus: Arc::clone(consensus),
            endpoint: env.endpoint.clone(),
            addresses: Arc::clone(addresses),
            health: Arc::clone(&env.health),
            log: store.log.clone(),
            applied_state: Arc::clone(&store.applied_state),
            hash_chain: Arc::clone(&store.hash_chain),
            settings: Arc::clone(&store.settings),
            dir: env.options.data_dir.clone(),
            is_compared: AtomicBool::new(env.options.has_had_leader || !has_commit),
            has_diverged: AtomicBool::new(false),
            failures: AtomicU32::new(0),
            first_candidacy: OnceLock::new(),
        };
        let marker = guard.dir.join(guard.marker_name());
        let is_marked = move || {
            // A replica that was rebuilt in the same directory has nothing left to protect.
            if !has_commit && marker.exists() {
                drop(fs::remove_file(&marker));
            }
            has_commit && marker.exists()
        };
        let is_marked = blocking(move || disk_call(DiskTarget::Directory, is_marked)).await;
        guard.set_diverged(is_marked).await;
        Arc::new(guard)
    }

    /// Whether this voter may stand for election now.
    pub(crate) async fn may_stand(&self) -> bool {
        if self.has_diverged.load(Ordering::Relaxed) {
            return false;
        }
        let waited = self.first_candidacy.get_or_init(Instant::now).elapsed();
        if self.is_compared.load(Ordering::Relaxed) || waited > LONGER_LOG_WAIT {
            return true;
        }
        let mut voters = self.consensus.known_members();
        voters.retain(|member| member.voter && member.raft_id != self.consensus.raft_id());
        let peers = voters
            .iter()
            .map(|voter| self.peer(voter.raft_id, &voter.raft_addr));
        // A named group skips the voters that are not connected. Otherwise one node that is down
        // would delay the first election of every named database that wakes.
        let peers =
            peers.filter(|peer| peer.remote().is_some() || !self.consensus.shares_heartbeats());
        let may_be_longer = peers.map(|peer| async move {
            match call(&peer, &LogEndRequest, CALL_TIMEOUT).await {
                Ok(end) => end.map(LogId::from) > self.log.last().map(log_id_of),
                Err(CallError::Rejected(Rejection::NotRunning)) => true,
                Err(_) => waited < OPENING_WAIT,
            }
        });
        !join_all(may_be_longer).await.contains(&true)
    }

    /// Whether a message from `leader` must wait for [`Self::compare_with`].
    ///
    /// That is so while `is_compared` is unset. It is also so for a new stream whose leader is no
    /// newer than that of the last local commit: the leader may have been started from an old copy,
    /// and have won the same term again.
    pub(crate) fn must_compare(&self, leader: Vote, opens_stream: bool) -> bool {
        let has_led_before = || {
            let commit = self.applied_state.positions().data;
            commit.is_some_and(|commit| log_id_of(commit).leader_id >= leader.leader_id)
        };
        !self.is_compared.load(Ordering::Relaxed) || (opens_stream && has_led_before())
    }

    /// Asks `leader` whether it has this replica's last commit, and returns whether the replica may
    /// follow it.
    pub(crate) async fn compare_with(&self, sender: &PeerReplica, leader: Vote) -> bool {
        // The vote is read last, so that it is no older than the term that decided the commit.
        let commit = self.last_commit();
        let applied = self.applied_state.positions().applied;
        let may_be_deposed = self.log.vote().map(|own| own.leader_id) > Some(leader.leader_id);
        if let Some((mut commit, applied)) = commit.zip(applied) {
            // The vector may already have a later commit of the same process in place of this one.
            if commit.process.is_none() {
                let entry = self.read(LogId::from(commit.id).index).await;
                commit.process = entry.as_ref().and_then(header_of).map(|it| it.process());
            }
            let request = HasCommitRequest {
                commit,
                applied: log_id_of(applied).into(),
                leader: leader.into(),
                may_be_deposed,
            };
            match self.ask(sender, &request).await {
                Ok(Some(has_commit)) => self.set_diverged(!has_commit).await,
                Ok(None) => {}
                // Raft rejects a deposed leader by itself, and tells it the later term.
                Err(_) if may_be_deposed => {}
                Err(error) => {
                    self.report_failure(&error);
                    return false;
                }
            }
            self.failures.store(0, Ordering::Relaxed);
        }
        let may_follow = !self.has_diverged.load(Ordering::Relaxed);
        self.is_compared
            .fetch_or(may_follow && !may_be_deposed, Ordering::Relaxed);
        may_follow
    }

    async fn ask(
        &self,
        leader: &PeerReplica,
        request: &HasCommitRequest,
    ) -> Result<Option<bool>, CallError> {
        let timeout = self.consensus.election_timeout();
        let recorded = self.peer(leader.raft_id, &leader.host.addr.to_string());
        match call(&recorded, request, timeout).await {
            Err(_) if wallaby_mutants::is(Bug::SilentLeaderTrusted) => Ok(None),
            // The leader may have joined or moved while this replica was away.
            Err(CallError::Transport(_)) if recorded.remote().is_none() => {
                call(&self.endpoint.sender(leader), request, timeout).await
            }
            response => response,
        }
    }

    /// A single failure is normal when the leader changes.
    fn report_failure(&self, error: &CallError) {
        if self.failures.fetch_add(1, Ordering::Relaxed) == FAILURES_REPORTED {
            tracing::warn!(
                %error,
                "this node does not follow the leader until it can connect to it; check that UDP \
                 passes in both directions, and that --join names a running member"
            );
        }
    }

    /// The problem of a replica that keeps its own history instead of the leader's.
    pub fn divergence(&self) -> Option<Problem> {
        let has_diverged = self.has_diverged.load(Ordering::Relaxed);
        has_diverged.then(|| Problem::critical(CAUSE, REMEDY))
    }

    /// Whether the replica has accepted a leader's history since it opened. Until then, its indexes
    /// cannot be compared with the leader's.
    pub fn has_followed(&self) -> bool {
        !self.has_diverged.load(Ordering::Relaxed)
            && self.consensus.contact().last_sender().is_some()
    }

    /// Serves [`LogEndRequest`].
    pub fn log_end(&self) -> Option<WireLogId> {
        let can_stand =
            self.health.disk.hung().is_none() && !self.has_diverged.load(Ordering::Relaxed);
        self.log
            .last()
            .filter(|_| can_stand)
            .map(|last| log_id_of(last).into())
    }

    /// Serves [`HasCommitRequest`]. Only the latest leader must have every commit.
    pub async fn has_commit(&self, request: HasCommitRequest) -> Result<Option<bool>, Rejection> {
        let consensus = &self.consensus;
        if !consensus.is_leader(Vote::from(request.leader).leader_id)
            || (request.may_be_deposed && consensus.confirm(CALL_TIMEOUT).await.is_none())
        {
            return Err(Rejection::declined("the node is not the leader"));
        }
        let applied = LogId::from(request.applied);
        let last = self.log.last().map(log_id_of);
        let has_applied = match last {
            Some(last) if last.index > applied.index => {
                let entry = self.read(applied.index).await;
                entry.map_or(agree(&last, &applied), |entry| entry.log_id == applied)
            }
            last => last == Some(applied),
        };
        if !has_applied {
            return Ok(Some(false));
        }
        Ok(self.find(request.commit).await)
    }

    async fn find(&self, sought: Commit) -> Option<bool> {
        let id = LogId::from(sought.id);
        let has_applied = self.applied_state.positions().index() >= id.index;
        let last = self.last_commit()?;
        let last_id = LogId::from(last.id);
        if has_applied && (last_id.index <= id.index || !agree(&last_id, &id)) {
            return Some(sought.is(last_id, last.hash, last.time_us));
        }
        let Some(entry) = self.read(id.index).await else {
            let vector = self.settings.version_vector();
            let has_commit = vector.has_commit(sought.process?, id.index);
            return has_commit.filter(|_| !wallaby_mutants::is(Bug::PurgedHistoryTrusted));
        };
        let header = header_of(&entry);
        Some(
            header
                .is_some_and(|header| sought.is(entry.log_id, header.hash_after.0, header.time.0)),
        )
    }

    async fn read(&self, index: u64) -> Option<Entry> {
        let log = self.log.clone();
        blocking(move || log.read_blocking(index, index, 1).ok()?.pop()).await
    }

    fn peer(&self, id: u64, fallback_addr: &str) -> Peer {
        self.endpoint
            .peer(&self.addresses.of(id, fallback_addr), Some(id))
    }

    fn last_commit(&self) -> Option<Commit> {
        let position = self.applied_state.positions().data?;
        Some(Commit {
            id: log_id_of(position).into(),
            hash: self.hash_chain.hash_after(position)?.0,
            time_us: self.applied_state.clock.last().0,
            process: self.settings.version_vector().process_at(position.index),
        })
    }

    fn marker_name(&self) -> String {
        divergence_marker(self.consensus.cluster_id().unwrap_or(ClusterId(0)))
    }

    async fn set_diverged(&self, has_diverged: bool) {
        if self.has_diverged.swap(has_diverged, Ordering::Relaxed) == has_diverged {
            return;
        }
        self.is_compared.store(false, Ordering::Relaxed);
        self.health
            .reported
            .set(Check::Divergence, self.divergence());
        let (dir, name) = (self.dir.clone(), self.marker_name());
        let record = move || {
            if !has_diverged {
                drop(fs::remove_file(dir.join(name)));
            } else if let Err(error) = write_durably(&dir, &name, &[]) {
                tracing::warn!(%error, "cannot record the divergence; do not restart this node");
            }
        };
        blocking(move || disk_call(DiskTarget::Directory, record)).await;
    }
}

/// The name of the file that records a divergence. It includes the cluster ID, so the record no
/// longer applies after a recovery, which changes that ID.
#[must_use]
pub fn divergence_marker(cluster: ClusterId) -> String {
    format!("diverged-{:032x}", cluster.0)
}

fn header_of(entry: &Entry) -> Option<DeltaHeader> {
    match &entry.payload {
        EntryPayload::Normal(payload) => DeltaHeader::peek(&payload.0),
        EntryPayload::Blank | EntryPayload::Membership(_) => None,
    }
}

const CAUSE: &str = "The node and its leader have different histories, so the node does not \
    follow. A majority of the voters was probably started from old copies of their volumes.";
const REMEDY: &str = "Wipe no node. Stop the applications, and run `wallaby recover`, which shows \
    both histories and asks which one to keep.";
/// The longest time for which a voter defers to one with a longer log. The wait is limited because
/// that voter may be unable to win, for example in a partial partition.
const LONGER_LOG_WAIT: Duration = Duration::from_secs(3);
/// How long a voter that does not respond is assumed to have a longer log. This can be short,
/// because the nodes of a group that wakes begin to open their replicas at almost the same time.
const OPENING_WAIT: Duration = Duration::from_millis(250);
const FAILURES_REPORTED: u32 = 20;
const CALL_TIMEOUT: Duration = Duration::from_millis(500);
