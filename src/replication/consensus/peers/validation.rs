//! Validates incoming Raft messages.
//!
//! openraft trusts its peers. It increments any term or index that they send, and an overflow
//! aborts the process. By then the value is stored in the vote or the log, so the node would crash
//! again after a restart. Each message is therefore validated before openraft or the log sees it,
//! and is rejected if a correct node could not have sent it:
//!
//! * **Terms** must not exceed the local term by more than [`TERM_STEP`]. The term may have been
//!   driven up while this node was offline, so a term reported by a majority of the voters is
//!   accepted too. Only replies to this node's own requests count, because a reply comes from a
//!   member's address, whereas a request can come from anywhere. A node without a membership has no
//!   reference and accepts any term that is far enough from overflow.
//! * **Log ids** must be consistent with a single log: with each other, with earlier messages from
//!   the same leader, and with the local commit index.
//! * **Entries** must be well-formed, because a committed entry can no longer be rejected. Each
//!   delta is decoded, including its checksum and page table, which costs one pass over its bytes.
//!   Its pages are not decompressed or hashed, because they can be checked against the database
//!   only after all earlier entries are applied. A correct leader's entries always pass, because
//!   they come from the matching encoder.
//! * **Senders** must be known voters while this node has a leader. Without a leader any sender is
//!   accepted, because the local membership may be out of date and a new member may need this
//!   node's vote.
//!
//! Validation does not protect against a malicious member that sends plausible messages.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use openraft::EntryPayload;
use openraft::async_runtime::WatchReceiver as _;
use openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;

use crate::consensus::Consensus;
use crate::peers::append_frame;
use crate::peers::invalid_message::{InvalidMessage, Violation};
use crate::peers::network::ReplyValidator;
use crate::raft::agree;
use wallaby_raft_log::{
    Entry, LeaderId, LogId, Membership, StoredMembership, TypeConfig, Vote, log_id_of,
};
use wallaby_store::apply::members::MembershipView;
use wallaby_store::data_dir::identity::own_cluster;
use wallaby_store::reply_cache::is_valid_metadata;
use wallaby_store::snapshot::manifest::Manifest;
use wallaby_transport::PeerReplica;
use wallaby_wal::{ClusterId, Delta};

/// Validates incoming Raft requests and replies.
pub(crate) struct MessageValidator {
    raft_id: u64,
    view: MembershipView,
    /// The term in the last reply from each member.
    reply_terms: Mutex<BTreeMap<u64, u64>>,
    leader_log: Mutex<LeaderLog>,
    /// When each kind of violation was last logged.
    last_logged: Mutex<BTreeMap<Violation, Instant>>,
}

/// The log ids that the most recent leader has sent.
#[derive(Clone, Copy, Default)]
struct LeaderLog {
    leader: Option<LeaderId>,
    last: Option<LogId>,
    committed: Option<LogId>,
}

/// The local Raft state that a message is validated against.
#[derive(Default)]
struct LocalState {
    raft_id: u64,
    /// This node's current vote, or `None` before Raft has started.
    vote: Option<LeaderId>,
    committed: Option<LogId>,
    config: Arc<StoredMembership>,
    /// Whether the sender is not a voter, while this node has a leader.
    rejects_sender: bool,
}

impl MessageValidator {
    pub(crate) fn new(raft_id: u64, view: &MembershipView) -> Arc<Self> {
        Arc::new(Self {
            raft_id,
            view: view.clone(),
            reply_terms: Mutex::default(),
            leader_log: Mutex::default(),
            last_logged: Mutex::default(),
        })
    }

    /// Validates a vote request from a candidate whose log ends at `last`.
    ///
    /// # Errors
    ///
    /// Returns the violated rule and logs it, as do the other validation methods.
    pub(crate) fn candidate(
        &self,
        consensus: &Consensus,
        peer: &PeerReplica,
        vote: &Vote,
        last: Option<LogId>,
    ) -> Result<(), InvalidMessage> {
        let local = LocalState::of(consensus, peer);
        let check = || {
            self.check_sender(&local, peer, vote)?;
            if vote.committed {
                return invalid(Violation::CommittedCandidate, vote);
            }
            last.map_or(Ok(()), |last| log_id(vote.leader_id, &last))
        };
        self.log_failure(peer.raft_id, check())
    }

    /// Validates the vote of a peer that claims to be the leader.
    pub(crate) fn leader(
        &self,
        consensus: &Consensus,
        peer: &PeerReplica,
        vote: &Vote,
    ) -> Result<(), InvalidMessage> {
        self.log_failure(
            peer.raft_id,
            self.check_leader(&LocalState::of(consensus, peer), peer, vote),
        )
    }

    /// Validates an append request or heartbeat. A request from a stale leader is stripped of its
    /// entries and commit index, and openraft replies to it with the higher vote.
    /// `page_bytes` is the page size of the database, or 0 if there is none yet.
    pub(crate) fn append(
        &self,
        consensus: &Consensus,
        peer: &PeerReplica,
        request: &mut AppendEntriesRequest<TypeConfig>,
        page_bytes: u32,
    ) -> Result<(), InvalidMessage> {
        let local = LocalState::of(consensus, peer);
        if Some(request.vote.leader_id) < local.vote {
            // openraft would accept the commit index even though it rejects the request.
            request.leader_commit = None;
            request.entries.clear();
        }
        self.log_failure(
            peer.raft_id,
            self.check_append(&local, peer, request, page_bytes),
        )
    }

    fn check_append(
        &self,
        local: &LocalState,
        peer: &PeerReplica,
        request: &AppendEntriesRequest<TypeConfig>,
        page_bytes: u32,
    ) -> Result<(), InvalidMessage> {
        self.check_leader(local, peer, &request.vote)?;
        if Some(request.vote.leader_id) < local.vote {
            return Ok(());
        }
        let cluster = own_cluster(peer.database).or(peer.host.cluster);
        // Decoding reads every entry, so it runs before the lock is taken.
        let mut entries = request.entries.iter();
        entries.try_for_each(|entry| check_entry(entry, cluster, page_bytes))?;
        self.leader_log
            .lock()
            .check_and_record(request, local.committed)
    }

    /// Validates the manifest of an incoming snapshot.
    pub(crate) fn snapshot(
        &self,
        peer: &PeerReplica,
        vote: &Vote,
        manifest: &Manifest,
    ) -> Result<(), InvalidMessage> {
        let check = || {
            let applied = log_id_of(manifest.applied);
            log_id(vote.leader_id, &applied)?;
            if let Some(data) = manifest.data.filter(|data| *data != manifest.applied) {
                let data = log_id_of(data);
                if data.index >= applied.index || !agree(&data, &applied) {
                    return invalid(Violation::SnapshotDataPosition, data);
                }
            }
            // SQLite's maximum page count is lower than this.
            if manifest.page_count.0 == u32::MAX {
                return invalid(Violation::SnapshotTooLarge, manifest.page_count.0);
            }
            check_membership(manifest.membership.membership())
        };
        self.log_failure(peer.raft_id, check())
    }

    /// Checks that the sender is valid and that its vote is committed.
    fn check_leader(
        &self,
        local: &LocalState,
        peer: &PeerReplica,
        vote: &Vote,
    ) -> Result<(), InvalidMessage> {
        self.check_sender(local, peer, vote)?;
        if !vote.committed {
            return invalid(Violation::UnelectedLeader, vote);
        }
        Ok(())
    }

    /// Checks that the vote is the sender's own, its term is plausible, and the sender may vote.
    fn check_sender(
        &self,
        local: &LocalState,
        peer: &PeerReplica,
        vote: &Vote,
    ) -> Result<(), InvalidMessage> {
        let leader = vote.leader_id;
        if leader.node_id != peer.raft_id || leader.node_id == self.raft_id {
            return invalid(Violation::WrongSender, vote);
        }
        self.term(local, leader.term)?;
        // A stale vote passes, so that openraft replies with the higher vote.
        let is_late = Some(leader) < local.vote;
        if !is_late && local.rejects_sender {
            return invalid(Violation::NotAVoter, vote);
        }
        Ok(())
    }

    fn term(&self, local: &LocalState, term: u64) -> Result<(), InvalidMessage> {
        if term <= TERM_MAX {
            let own = local.vote.map_or(0, |vote| vote.term);
            if term <= own.saturating_add(TERM_STEP)
                || term
                    <= local
                        .majority_term(&self.reply_terms.lock())
                        .saturating_add(TERM_STEP)
            {
                return Ok(());
            }
        }
        invalid(Violation::TermTooHigh, term)
    }

    /// Logs a validation failure, rate-limited per kind of violation, and returns it.
    fn log_failure(
        &self,
        peer: u64,
        result: Result<(), InvalidMessage>,
    ) -> Result<(), InvalidMessage> {
        result.inspect_err(|InvalidMessage { violation, found }| {
            let mut last_logged = self.last_logged.lock();
            let last = last_logged.get(violation);
            if last.is_none_or(|last| last.elapsed() >= LOG_INTERVAL) {
                last_logged.insert(*violation, Instant::now());
                tracing::warn!(
                    peer,
                    %violation,
                    found,
                    "rejected invalid Raft message; if the sender is not one of your nodes, secure \
                     the cluster with --cluster-key"
                );
            }
        })
    }
}

impl ReplyValidator for MessageValidator {
    fn validate_reply(&self, from: u64, sent: LeaderId, vote: &Vote) -> Result<(), InvalidMessage> {
        let known = self.view.get();
        let local = LocalState {
            raft_id: self.raft_id,
            vote: known.vote,
            config: known.config,
            ..LocalState::default()
        };
        let leader = vote.leader_id;
        if leader.term <= TERM_MAX {
            self.reply_terms.lock().insert(from, leader.term);
        }
        let check = || {
            self.term(&local, leader.term)?;
            // openraft would conclude that this node is the leader.
            if leader.node_id == self.raft_id && Some(leader) > local.vote.max(Some(sent)) {
                return invalid(Violation::UnrequestedVote, vote);
            }
            Ok(())
        };
        self.log_failure(from, check())
    }
}

impl LocalState {
    fn of(consensus: &Consensus, sender: &PeerReplica) -> Self {
        let mut local = {
            let metrics = consensus.raft().metrics();
            let metrics = metrics.borrow_watched();
            Self {
                raft_id: metrics.id,
                vote: Some(metrics.vote.leader_id),
                committed: metrics.local_committed,
                config: Arc::clone(&metrics.membership_config),
                rejects_sender: false,
            }
        };
        local.rejects_sender = local.is_non_voter(sender.raft_id) && local.has_leader(consensus);
        local
    }

    /// Returns whether this node is an acknowledged leader or has heard from its leader within an
    /// election timeout. In both cases it would not grant a vote.
    fn has_leader(&self, consensus: &Consensus) -> bool {
        let since_contact = match self.vote.filter(|vote| vote.node_id == self.raft_id) {
            Some(own) => consensus.since_quorum(own, &self.config),
            None => consensus.contact().since_contact(),
        };
        since_contact.is_some_and(|elapsed| elapsed < consensus.election_timeout())
    }

    /// Returns the highest term that a majority of the voters has reported in replies.
    fn majority_term(&self, reply_terms: &BTreeMap<u64, u64>) -> u64 {
        let own = self.vote.map_or(0, |vote| vote.term);
        let of = |id| {
            if id == self.raft_id {
                return own;
            }
            reply_terms.get(&id).copied().unwrap_or(0)
        };
        let mut terms: Vec<u64> = self.config.membership().voter_ids().map(of).collect();
        terms.sort_unstable();
        match terms.len() {
            // No membership yet: accept any term that leaves room for future elections.
            0 => TERM_MAX / 2,
            voters => terms[(voters - 1) / 2],
        }
    }

    fn is_non_voter(&self, peer: u64) -> bool {
        // Fast path: almost every message comes from the node that this node voted for.
        if self.vote.is_some_and(|vote| vote.node_id == peer) {
            return false;
        }
        let mut voters = self.config.membership().voter_ids().peekable();
        voters.peek().is_some() && !voters.any(|voter| voter == peer)
    }
}

impl LeaderLog {
    /// Checks the log ids of a request against each other, earlier requests and the local commit
    /// index, then records them.
    ///
    /// openraft assumes that the lesser of the last sent log id and the leader's commit id is in
    /// the local log, which holds only if both belong to the same log.
    fn check_and_record(
        &mut self,
        request: &AppendEntriesRequest<TypeConfig>,
        committed: Option<LogId>,
    ) -> Result<(), InvalidMessage> {
        let leader = request.vote.leader_id;
        let leader_log = if self.leader == Some(leader) {
            *self
        } else {
            Self::default()
        };
        let commit = request.leader_commit;
        let others = [committed, leader_log.last, leader_log.committed, commit];
        let mut before: Option<LogId> = None;
        let entries = request.entries.iter().map(|entry| entry.log_id);
        for id in request.prev_log_id.into_iter().chain(entries).chain(commit) {
            log_id(leader, &id)?;
            let mut others = others.into_iter().chain(before.map(Some)).flatten();
            if let Some(other) = others.find(|other| !agree(&id, other)) {
                return invalid(
                    Violation::InconsistentLogIds,
                    format_args!("{id} and {other}"),
                );
            }
            before = Some(id);
        }
        let further = |one: Option<LogId>, other: Option<LogId>| {
            let both = [one, other].into_iter().flatten();
            both.max_by_key(|id| id.index)
        };
        *self = Self {
            leader: Some(leader),
            last: further(leader_log.last, append_frame::last(request)),
            committed: further(leader_log.committed, commit),
        };
        Ok(())
    }
}

/// Checks that `id` can be in the log of the given leader or candidate.
fn log_id(leader: LeaderId, id: &LogId) -> Result<(), InvalidMessage> {
    if id.index > INDEX_MAX {
        return invalid(Violation::IndexTooHigh, id);
    }
    if id.leader_id > leader {
        return invalid(Violation::FutureLeader, id);
    }
    Ok(())
}

/// Checks that an entry can be applied in `cluster`, whose page size is `page_bytes`.
fn check_entry(
    entry: &Entry,
    cluster: Option<ClusterId>,
    page_bytes: u32,
) -> Result<(), InvalidMessage> {
    let payload = match &entry.payload {
        EntryPayload::Blank => return Ok(()),
        EntryPayload::Membership(config) => return check_membership(config),
        EntryPayload::Normal(payload) if payload.is_noop() => return Ok(()),
        EntryPayload::Normal(payload) => payload.0.clone(),
    };
    match Delta::decode(payload) {
        Ok(delta) if Some(delta.header().cluster) != cluster => {
            invalid(Violation::WrongCluster, entry.log_id)
        }
        Ok(delta) if ![0, delta.header().page_size.bytes()].contains(&page_bytes) => {
            invalid(Violation::WrongPageSize, entry.log_id)
        }
        Ok(delta) if !is_valid_metadata(delta.metadata()) => {
            invalid(Violation::InvalidMetadata, entry.log_id)
        }
        Ok(_) => Ok(()),
        Err(error) => {
            let id = entry.log_id;
            invalid(Violation::InvalidDelta, format_args!("{id}: {error}"))
        }
    }
}

/// Checks that a membership is usable. Decoding has already verified that every voter is a member
/// and that no voter set is empty.
fn check_membership(config: &Membership) -> Result<(), InvalidMessage> {
    if config.get_joint_config().is_empty() || config.get_node(&0).is_some() {
        return invalid(Violation::InvalidMembership, config);
    }
    Ok(())
}

fn invalid<T>(violation: Violation, found: impl fmt::Display) -> Result<T, InvalidMessage> {
    let found = found.to_string();
    Err(InvalidMessage { violation, found })
}

/// More than a century of elections at one per second. An attacker with a node's key would still
/// need months to exhaust the terms.
const TERM_STEP: u64 = 1 << 32;
/// The term and index limits leave ample room before overflow.
const TERM_MAX: u64 = 1 << 62;
const INDEX_MAX: u64 = 1 << 62;
const LOG_INTERVAL: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests;
