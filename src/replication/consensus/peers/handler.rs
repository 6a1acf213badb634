//! Serves the Raft messages of peers: votes, heartbeats, entries and snapshots.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::{StreamExt as _, pin_mut, stream};
use openraft::raft::{AppendEntriesRequest, TransferLeaderRequest, VoteRequest};
use tokio::sync::mpsc;

use crate::consensus::Consensus;
use crate::leadership::election::Elections;
use crate::peers::install_snapshot::install;
use crate::peers::invalid_message::Violation;
use crate::peers::snapshot_error::SnapshotReceiveError;
use crate::peers::snapshot_frame::ReceiverFrame;
use crate::peers::snapshot_receiver::{SnapshotReceiver, with_progress};
use crate::peers::transfers::Transfer;
use crate::peers::validation::MessageValidator;
use crate::peers::wire::{
    AppendReply, Heartbeat, SnapshotStream, TransferMessage, VoteMessage, VoteResult, WireVote,
};
use crate::peers::{append_frame, wire};
use crate::rollback::RollbackGuard;
use wallaby_mutants::Bug;
use wallaby_raft_log::log::Log;
use wallaby_raft_log::{Entry, LeaderId, TypeConfig, Vote, log_id_of};
use wallaby_runtime::environment::Environment;
use wallaby_runtime::health::Health;
use wallaby_runtime::peers::call::Rejection;
use wallaby_store::apply::applied_state::AppliedStateTracker;
use wallaby_store::apply::hash_chain::{HashChain, HashConflict};
use wallaby_store::disk::space::DiskSpace;
use wallaby_store::open::Store;
use wallaby_store::reply_cache::ReplyCache;
use wallaby_store::snapshot::manifest::Manifest;
use wallaby_store::writer_thread::WriterHandle;
use wallaby_store::writer_thread::watches::Watches;
use wallaby_transport::{FrameReader, FrameWriter, PeerReplica, TransportError};

/// Validates each message, and passes it to Raft.
pub struct RaftHandler {
    consensus: Arc<Consensus>,
    elections: Arc<Elections>,
    rollback_guard: Arc<RollbackGuard>,
    health: Arc<Health>,
    log: Log,
    applied_state: Arc<AppliedStateTracker>,
    watches: Watches,
    disk_space: Arc<DiskSpace>,
    writer_thread: Arc<WriterHandle>,
    reply_cache: Arc<ReplyCache>,
    hash_chain: Arc<HashChain>,
    validator: Arc<MessageValidator>,
    snapshots: Arc<SnapshotReceiver>,
}

impl RaftHandler {
    pub(crate) fn new(
        env: &Environment,
        store: &Store,
        consensus: &Arc<Consensus>,
        elections: &Arc<Elections>,
        rollback_guard: &Arc<RollbackGuard>,
        validator: &Arc<MessageValidator>,
        snapshots: &Arc<SnapshotReceiver>,
    ) -> Arc<Self> {
        Arc::new(Self {
            consensus: Arc::clone(consensus),
            elections: Arc::clone(elections),
            rollback_guard: Arc::clone(rollback_guard),
            health: Arc::clone(&env.health),
            log: store.log.clone(),
            applied_state: Arc::clone(&store.applied_state),
            watches: store.watches.clone(),
            disk_space: Arc::clone(&store.disk_space),
            writer_thread: Arc::clone(&store.writer_thread),
            reply_cache: Arc::clone(&store.reply_cache),
            hash_chain: Arc::clone(&store.hash_chain),
            validator: Arc::clone(validator),
            snapshots: Arc::clone(snapshots),
        })
    }

    /// Serves a request for a vote or a pre-vote.
    pub async fn vote(
        &self,
        peer: &PeerReplica,
        message: VoteMessage,
        is_pre_vote: bool,
    ) -> Result<VoteResult, Rejection> {
        let vote = message.vote.into();
        let last = message.last_log_id.map(Into::into);
        let validated = self.validator.candidate(&self.consensus, peer, &vote, last);
        validated.map_err(Rejection::declined)?;
        let raft = self.consensus.raft();
        // A pre-vote would promise a vote that this node cannot store.
        if self.health.disk.is_log_hung() {
            return Err(Rejection::declined("the node's disk is hung"));
        }
        let mut request: VoteRequest<TypeConfig> = VoteRequest::new(vote, last);
        // The message does not name the leader that is handing over. Its successor stands in the
        // next term, so a delayed request cannot override the lease of a later term's leader.
        request.leadership_transfer_from = self.log.vote().filter(|own| {
            message.leadership_transfer
                && own.leader_id.term.checked_add(1) == Some(vote.leader_id.term)
        });
        let is_free = if is_pre_vote {
            !self.elections.is_leased()
        } else {
            self.elections.leave_leader()
        };
        if request.leadership_transfer_from.is_none()
            && !is_free
            && !wallaby_mutants::is(Bug::QuietFollowerVotes)
        {
            return Err(Rejection::declined("the node follows a leader"));
        }
        let result = if is_pre_vote {
            raft.pre_vote(request).await
        } else {
            raft.vote(request).await
        };
        let result = result.map_err(|_| Rejection::NotRunning)?;
        // The candidate cannot win this vote, because this node's log is more recent. A client may
        // be waiting on the candidate, so give this node's own election priority.
        if !result.vote_granted && result.last_log_id > last {
            self.elections.hurry();
        }
        Ok(VoteResult {
            vote: result.vote.into(),
            granted: result.vote_granted,
            last_log_id: result.last_log_id.map(Into::into),
        })
    }

    /// Serves the leader's announcement of a leadership transfer.
    pub async fn transfer(
        &self,
        peer: &PeerReplica,
        message: TransferMessage,
    ) -> Result<(), Rejection> {
        let validated = self
            .validator
            .leader(&self.consensus, peer, &message.from.into());
        validated.map_err(Rejection::declined)?;
        self.consensus.contact().record_transfer();
        if let Some(reason) = self.health.disk.describe() {
            return Err(Rejection::Declined(reason));
        }
        let last = message.last_log_id.map(Into::into);
        let request = TransferLeaderRequest::new(message.from.into(), message.to, last);
        let transferred = self.consensus.raft().handle_transfer_leader(request).await;
        transferred
            .map_err(Rejection::declined)?
            .map_err(Rejection::declined)
    }

    /// Serves a heartbeat.
    pub async fn heartbeat(
        &self,
        peer: &PeerReplica,
        Heartbeat(frame): Heartbeat,
    ) -> Result<AppendReply, Rejection> {
        let request = match self.validate_append(peer, &frame.0.into(), false).await {
            Ok(request) => request,
            Err(reply) => return Ok(reply),
        };
        let message = self.record_arrival(&request);
        let result = self.consensus.raft().append_entries(request).await;
        let reply = result.map_or(AppendReply::Stopped, AppendReply::from);
        self.record_reply(message, reply);
        Ok(reply)
    }

    /// Serves one append stream until either side closes it.
    pub async fn append(
        self: &Arc<Self>,
        peer: PeerReplica,
        frames: FrameReader,
        mut replies: FrameWriter,
    ) -> Result<(), TransportError> {
        let arriving = Arc::clone(self);
        // The reply to a rejected frame. It ends the stream, after the replies to all earlier
        // frames.
        let rejected = Arc::<OnceLock<AppendReply>>::default();
        let rejecting = Arc::clone(&rejected);
        // Holds one item per outstanding request. Raft replies in request order.
        let (note, mut messages) = mpsc::unbounded_channel();
        let requests = stream::unfold(
            (frames, note, arriving, rejecting, true),
            move |state| async move {
                let (mut frames, note, arriving, rejecting, is_first) = state;
                let frame = frames.next().await.ok().flatten()?;
                match arriving.validate_append(&peer, &frame, is_first).await {
                    Ok(request) => {
                        // If the receiver is gone, no more replies are sent.
                        let _ = note.send(arriving.record_arrival(&request));
                        Some((request, (frames, note, arriving, rejecting, false)))
                    }
                    Err(reply) => {
                        rejecting.get_or_init(|| reply);
                        None
                    }
                }
            },
        );
        let results = self.consensus.raft().stream_append(requests);
        pin_mut!(results);
        while let Some(result) = results.next().await {
            let reply = result.map_or(AppendReply::Stopped, AppendReply::from);
            if let Ok(message) = messages.try_recv() {
                self.record_reply(message, reply);
            }
            replies.send(&wire::encode(&reply), &[]).await?;
        }
        if let Some(reply) = rejected.get() {
            replies.send(&wire::encode(reply), &[]).await?;
        }
        replies.finish();
        Ok(())
    }

    /// Decodes and validates an append or heartbeat frame. Returns the reply to send instead if the
    /// request must not reach openraft.
    async fn validate_append(
        &self,
        peer: &PeerReplica,
        frame: &Bytes,
        opens_stream: bool,
    ) -> Result<AppendEntriesRequest<TypeConfig>, AppendReply> {
        let mut request = append_frame::decode(frame).map_err(|error| {
            tracing::warn!(peer = %peer.host.addr, %error, "rejected a malformed append frame");
            AppendReply::Rejected
        })?;
        if self.rollback_guard.must_compare(request.vote, opens_stream) {
            self.compare_history(peer, request.vote).await?;
        }
        let page_bytes = self.watches.db_stats.borrow().page_size;
        let validated = self
            .validator
            .append(&self.consensus, peer, &mut request, page_bytes);
        if let Err(invalid) = validated {
            // Inconsistent log ids can mean that a majority was started from old copies of their
            // data while this node was cut off. Compare the histories to detect and report that.
            if invalid.violation == Violation::InconsistentLogIds {
                self.compare_history(peer, request.vote).await?;
            }
            return Err(AppendReply::Rejected);
        }
        if let Some(HashConflict { entry, base }) = self.hash_chain.find_conflict(&request) {
            return Err(AppendReply::BaseMismatch {
                entry: log_id_of(entry).into(),
                base: log_id_of(base).into(),
            });
        }
        // With a hung log, Raft could not reply, and the leader's retries would pile up in its
        // queue. Reject the request here, but still record that the leader is alive.
        if self.health.disk.is_log_hung() {
            let leader = request.vote.leader_id;
            self.consensus
                .contact()
                .record_contact(Instant::now(), leader);
            return Err(AppendReply::Rejected);
        }
        if !self.reserve_disk_space(&request.entries).await {
            return Err(AppendReply::Rejected);
        }
        Ok(request)
    }

    async fn compare_history(&self, peer: &PeerReplica, vote: Vote) -> Result<(), AppendReply> {
        let may_follow = self.validator.leader(&self.consensus, peer, &vote).is_ok()
            && Box::pin(self.rollback_guard.compare_with(peer, vote)).await;
        may_follow.then_some(()).ok_or(AppendReply::Rejected)
    }

    /// Receives the pages of a snapshot that differ from the local database, installs the snapshot
    /// through Raft, and sends the result to the leader.
    pub async fn receive_snapshot(
        &self,
        peer: &PeerReplica,
        SnapshotStream(vote): SnapshotStream,
        mut frames: FrameReader,
        mut replies: FrameWriter,
    ) -> Result<(), TransportError> {
        let transfer = self.snapshots.transfers.begin(peer.raft_id, false);
        let vote = vote.into();
        let reply = self
            .receive_and_install(peer, vote, &transfer, &mut frames, &mut replies)
            .await;
        match &reply {
            Ok(_) => {
                let bytes = transfer.bytes();
                tracing::info!(bytes, "finished receiving and installing a snapshot");
                // The spool is left over if Raft already had everything that the snapshot contains.
                self.snapshots.remove_stale_spool(Duration::ZERO).await;
            }
            // The leader keeps retrying, and the shortage has been logged.
            Err(SnapshotReceiveError::DiskSpace(_)) => {}
            Err(what) => tracing::warn!(%what, "failed to receive or install a snapshot"),
        }
        let result = ReceiverFrame::Result(reply.map_err(|error| error.to_string())).encode();
        replies.send(&result, &[]).await?;
        replies.finish();
        Ok(())
    }

    async fn receive_and_install(
        &self,
        peer: &PeerReplica,
        vote: Vote,
        transfer: &Transfer,
        frames: &mut FrameReader,
        replies: &mut FrameWriter,
    ) -> Result<WireVote, SnapshotReceiveError> {
        self.validator.leader(&self.consensus, peer, &vote)?;
        if !self.rollback_guard.compare_with(peer, vote).await {
            return Err(SnapshotReceiveError::ConflictsWithCommitted);
        }
        let admit = |manifest: &Manifest| Ok(self.validator.snapshot(peer, &vote, manifest)?);
        let arriving = self.snapshots.receive(
            (&self.writer_thread, &self.reply_cache),
            transfer,
            frames,
            replies,
            admit,
        );
        let mut received = arriving.await?;
        transfer.phase("installing");
        let done = received.pages.count_reads();
        let all = received.pages.len() as u64;
        let health = &self.health;
        let was_serving = health.failure().is_none();
        let installing = install(self.consensus.raft(), vote, received);
        match with_progress(installing, (&done, all), transfer, replies).await {
            // Raft has stopped on purpose: the snapshot is durable, and is installed while the
            // replica reopens. Report success, because after an error the leader would send another
            // snapshot instead of the log entries that follow it.
            Err(_) if was_serving && health.is_reopening_planned() => Ok(vote.into()),
            result => result,
        }
    }

    /// Reserves the disk space to store and apply `entries`. Returns `false` if there is not
    /// enough.
    async fn reserve_disk_space(&self, entries: &[Entry]) -> bool {
        if !entries.is_empty() {
            self.disk_space.refresh().await;
        }
        let applied = self.applied_state.positions().index();
        self.disk_space
            .try_reserve(entries, applied, self.watches.database_bytes())
    }

    fn record_arrival(&self, request: &AppendEntriesRequest<TypeConfig>) -> LeaderMessage {
        let at = Instant::now();
        self.consensus
            .contact()
            .record_contact(at, request.vote.leader_id);
        LeaderMessage {
            at,
            leader: request.vote.leader_id,
            committed: request.leader_commit.map(|id| id.index),
        }
    }

    /// Records contact with the leader, unless Raft rejected the sender as leader.
    fn record_reply(&self, message: LeaderMessage, reply: AppendReply) {
        if matches!(reply, AppendReply::Conflict(_) | AppendReply::Matching(_)) {
            let applied = self.applied_state.positions().index();
            let contact = self.consensus.contact();
            contact.record_followed(message.at, message.leader);
            contact.record_accepted(message.at, message.committed, applied);
        }
    }
}

/// The arrival time of a leader's message and the commit index that it carries.
#[derive(Clone, Copy)]
struct LeaderMessage {
    at: Instant,
    leader: LeaderId,
    committed: Option<u64>,
}
