//! Serves the requests and streams that this node receives from its peers.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::{StreamExt as _, pin_mut, stream};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, StreamAppendError, TransferLeaderRequest,
    VoteRequest,
};
use tokio::sync::mpsc;

use super::forward_stream;
use super::install_snapshot::install;
use super::node::Inner;
use super::peer_error::PeerError;
use super::slot::Slot;
use crate::api::LeaderError;
use crate::api::RequestError;
use crate::api::auth::Permission;
use crate::api::blocking::blocking;
use crate::api::counters::{Counters, NodeCounter};
use crate::cluster::join_auth::JoinAuthorizer;
use crate::cluster::membership::Membership;
use crate::cluster::progress::{ProgressWithHealth, purge_request};
use crate::peers::append_frame;
use crate::peers::forward::{ForwardedReply, ForwardedRequest, Operation, SqlMode, encode_reply};
use crate::peers::snapshot_error::SnapshotReceiveError;
use crate::peers::snapshot_frame::ReceiverFrame;
use crate::peers::snapshot_receiver::SnapshotReceiver;
use crate::peers::transfers::Transfer;
use crate::peers::wire::{
    self, AdoptReply, AdoptRequest, AppendReply, Greeting, GreetingReply, JoinReply, JoinRequest,
    TransferMessage, TransferReply, VoteMessage, VoteReply, VoteResult, WireVote, kind,
};
use crate::store::hash_chain::HashConflict;
use crate::store::manifest::Manifest;
use crate::store::members::leader_addr;
use crate::store::repair::RepairRequest;
use raft::{TypeConfig, Vote, log_id_of};
use transport::{BoxFuture, FRAME_BYTES_MAX, FrameReader, FrameWriter, Handler, PeerReplica};

/// The state behind the transport's handler. It is created before Raft starts.
pub(crate) struct Peers {
    pub(crate) gate: JoinAuthorizer,
    pub(crate) membership: Arc<Membership>,
    pub(crate) counters: Arc<Counters<NodeCounter>>,
    pub(crate) snapshots: Arc<SnapshotReceiver>,
    pub(crate) slot: Arc<Slot>,
}

impl Handler for Shared {
    fn request(&self, peer: PeerReplica, kind: u8, body: Bytes) -> BoxFuture<'static, Bytes> {
        let peers = Arc::clone(&self.0);
        Box::pin(async move {
            match peers.serve_request(&peer, kind, body).await {
                Ok(reply) => Bytes::from(reply),
                // A peer that has just started sends requests too early, and retries them.
                Err(error) if peer.host.cluster.is_none() => {
                    tracing::debug!(peer = %peer.host.addr, kind, %error, "rejected a peer's request");
                    Bytes::new()
                }
                Err(error) => {
                    tracing::warn!(peer = %peer.host.addr, kind, %error, "rejected a peer's request");
                    Bytes::new()
                }
            }
        })
    }

    fn stream(
        &self,
        peer: PeerReplica,
        kind: u8,
        first: Bytes,
        frames: FrameReader,
        replies: FrameWriter,
    ) -> BoxFuture<'static, ()> {
        let peers = Arc::clone(&self.0);
        Box::pin(async move {
            let outcome = match (kind, peer.host.cluster, peers.slot.get()) {
                (kind::APPEND, Some(_), Some(inner)) => append(&inner, peer, frames, replies).await,
                (kind::SNAPSHOT, Some(_), Some(inner)) => {
                    receive_snapshot(&inner, &peer, &first, frames, replies).await
                }
                (kind::LOAD, Some(_), Some(inner)) => {
                    receive_load(&inner, &first, frames, replies).await
                }
                (kind::FORWARD_STREAM, Some(_), Some(_)) => {
                    forward_stream::serve(frames, replies, |body| {
                        let peers = Arc::clone(&peers);
                        async move {
                            match wire::decode(&body) {
                                Ok(forwarded) => peers.serve_forwarded(forwarded).await,
                                Err(error) => {
                                    rejection(RequestError::InvalidInput(error.to_string()))
                                }
                            }
                        }
                    })
                    .await
                }
                _ => Err(PeerError::StreamRejected),
            };
            if let Err(error) = outcome {
                tracing::debug!(peer = %peer.host.addr, kind, %error, "a peer's stream ended early");
            }
        })
    }
}

/// Implements the transport's [`Handler`], whose futures must own their state.
pub(crate) struct Shared(pub(crate) Arc<Peers>);

impl Peers {
    fn inner(&self) -> Result<Arc<Inner>, PeerError> {
        self.slot.get().ok_or(PeerError::Starting)
    }

    async fn serve_request(
        &self,
        peer: &PeerReplica,
        kind: u8,
        body: Bytes,
    ) -> Result<Vec<u8>, PeerError> {
        match kind {
            kind::GREETING => {
                let greeting: Greeting = wire::decode(&body)?;
                self.counters.count(NodeCounter::GreetingsReceived);
                return Ok(wire::encode(&self.handle_greeting(&greeting).await));
            }
            kind::ADOPT => {
                let adoption: AdoptRequest = wire::decode(&body)?;
                let caller = adoption.caller.as_ref();
                let addr = peer.host.addr.to_string();
                let admitted = self.gate.admit(&addr, caller, &[Permission::Join]).await;
                let adopt = |()| to_wire(self.membership.adopt(adoption.cluster));
                let adopted: AdoptReply = to_wire(admitted).and_then(adopt);
                return Ok(wire::encode(&adopted));
            }
            _ if peer.host.cluster.is_none() => return Err(PeerError::NoCluster),
            _ => {}
        }
        self.serve_member_request(peer, kind, body).await
    }

    /// Serves the requests that are accepted only from a peer that belongs to a cluster.
    async fn serve_member_request(
        &self,
        peer: &PeerReplica,
        kind: u8,
        body: Bytes,
    ) -> Result<Vec<u8>, PeerError> {
        match kind {
            kind::VOTE | kind::PRE_VOTE => {
                let message: VoteMessage = wire::decode(&body)?;
                let last = message.last_log_id.map(Into::into);
                let Some(inner) = self.slot.get() else {
                    return Ok(wire::encode(&VoteReply::None));
                };
                match inner
                    .validator
                    .candidate(&inner.cluster, peer, &message.vote.into(), last)
                {
                    Ok(()) => Ok(wire::encode(&Self::vote(&inner, kind, message).await)),
                    Err(_) => Ok(REJECTED),
                }
            }
            kind::TRANSFER => {
                let message: TransferMessage = wire::decode(&body)?;
                Ok(wire::encode(&self.transfer(peer, message).await))
            }
            kind::HEARTBEAT => Ok(wire::encode(&self.heartbeat(peer, &body).await?)),
            kind::FORWARD => {
                let forwarded = wire::decode(&body)?;
                drop(body);
                Ok(self.serve_forwarded(forwarded).await)
            }
            kind::RESULT_ROWS => {
                let (request, inner) = (wire::decode(&body)?, self.inner()?);
                Ok(inner.large_results.serve(request).await)
            }
            kind::PROGRESS => Ok(self.progress(&body).await),
            kind::LOG_PAGE => {
                let (request, inner) = (wire::decode(&body)?, self.inner()?);
                let page = blocking(move || inner.read_log_page(request)).await;
                Ok(page.map_or(REJECTED, |page| wire::encode(&page)))
            }
            kind::ACTIVE_REQUESTS => {
                let inner = self.inner()?;
                Ok(wire::encode(
                    &inner.report_active_requests(wire::decode(&body)?).await,
                ))
            }
            kind::PAGES => {
                let wanted: RepairRequest = wire::decode(&body)?;
                let inner = self.inner()?;
                Ok(
                    blocking(move || inner.cluster.repairs.serve(&inner.cluster.raft, &wanted))
                        .await,
                )
            }
            kind::JOIN => {
                let joining: JoinRequest = wire::decode(&body)?;
                self.counters.count(NodeCounter::JoinsReceived);
                if joining.raft_id != peer.raft_id {
                    return Err(PeerError::JoinIdMismatch);
                }
                Ok(wire::encode(&self.handle_join(joining).await))
            }
            _ => Err(PeerError::UnknownKind),
        }
    }

    /// This node's progress and health.
    async fn progress(&self, body: &[u8]) -> Vec<u8> {
        let inner = self.slot.get();
        if let Some(inner) = &inner {
            if let Some(needed_bytes) = purge_request(body) {
                inner.cluster.disk_space.purge_for(needed_bytes).await;
            }
            inner.cluster.disk_space.refresh().await;
        }
        let reply: ProgressWithHealth =
            inner.map(|it| (it.cluster.progress_report(), it.health_report()));
        wire::encode(&reply)
    }

    /// Serves a forwarded request and encodes the reply, or an error if the reply exceeds a frame.
    async fn serve_forwarded(&self, forwarded: ForwardedRequest) -> Vec<u8> {
        let is_idempotent = forwarded.work.is_idempotent();
        if let Operation::Run { mode, .. } = &forwarded.work {
            self.counters.count(received(*mode));
        }
        let result: ForwardedReply = match self.slot.get() {
            Some(inner) => inner.serve_forwarded(forwarded).await,
            None => Err(LeaderError::NotLeader),
        };
        let bytes_max = FRAME_BYTES_MAX as usize - forward_stream::OVERHEAD_BYTES;
        if let Some(reply) = encode_reply(result, bytes_max).await {
            return reply;
        }
        let reason = "too many results to forward; send the request to the leader".to_owned();
        rejection(if is_idempotent {
            RequestError::Overloaded(reason)
        } else {
            RequestError::Unknown(reason)
        })
    }

    /// Replies to a greeting. A peer needs the `join` permission only if it wants to bootstrap a
    /// cluster with this node.
    async fn handle_greeting(&self, greeting: &Greeting) -> GreetingReply {
        let rejected = if greeting.bootstrap_expect > 0 {
            let addr = &greeting.member.raft_addr;
            let caller = greeting.caller.as_ref();
            let admitted = self.gate.admit(addr, caller, &[Permission::Join]).await;
            let checked = to_wire(admitted).and_then(|()| to_wire(greeting.member.check()));
            checked.err()
        } else {
            None
        };
        GreetingReply {
            leader: self.slot.get().and_then(|it| leader_addr(&it.cluster.raft)),
            catch_up: self.snapshots.transfers.catch_up(),
            ..self.membership.handle_greeting(greeting, rejected)
        }
    }

    /// Handles a join request. Only the leader adds members, and only its credential store applies.
    async fn handle_join(&self, joining: JoinRequest) -> JoinReply {
        if let Err(reason) = joining.member.check() {
            return JoinReply::Rejected(reason.to_string());
        }
        let Some(inner) = self.slot.get() else {
            return JoinReply::NotLeader(None);
        };
        let member_changes = &inner.cluster.member_changes;
        if let Some(addr) = member_changes.find_original(&joining).await {
            // Only the leader's membership is current enough to stop a node.
            let elsewhere = member_changes.redirect_to_leader();
            return elsewhere.unwrap_or(JoinReply::Duplicate(addr));
        }
        inner
            .cluster
            .addresses
            .record(joining.raft_id, &joining.member.raft_addr);
        if let Some(elsewhere) = member_changes.redirect_to_leader() {
            return elsewhere;
        }
        // An existing member was authorized when it joined, and is already trusted with votes and
        // the log. It needs no permission to update its address or check its membership.
        if !joining.is_returning && !member_changes.is_member(joining.raft_id) {
            let addr = &joining.member.raft_addr;
            let caller = joining.caller.as_ref();
            let one_of: &[Permission] = if joining.member.replica {
                &[Permission::JoinReadOnly, Permission::Join]
            } else {
                &[Permission::Join]
            };
            if let Err(reason) = self.gate.admit(addr, caller, one_of).await {
                return JoinReply::Unauthorized(reason.to_string());
            }
        }
        Arc::clone(member_changes).handle_join(joining).await
    }

    async fn vote(inner: &Inner, kind: u8, message: VoteMessage) -> VoteReply {
        let raft = &inner.cluster.raft;
        // A pre-vote would promise a vote that this node cannot store.
        if inner.cluster.health.disk.is_log_hung() {
            return None;
        }
        let mut request: VoteRequest<TypeConfig> =
            VoteRequest::new(message.vote.into(), message.last_log_id.map(Into::into));
        request.leadership_transfer = message.leadership_transfer;
        let result = if kind == kind::VOTE {
            raft.vote(request).await
        } else {
            raft.pre_vote(request).await
        };
        let result = result.ok()?;
        Some(VoteResult {
            vote: result.vote.into(),
            granted: result.vote_granted,
            last_log_id: result.last_log_id.map(Into::into),
        })
    }

    async fn transfer(&self, peer: &PeerReplica, message: TransferMessage) -> TransferReply {
        let inner = self.slot.get().ok_or("Raft is not running on this node")?;
        inner
            .validator
            .leader(&inner.cluster, peer, &message.from.into())
            .map_err(|error| error.to_string())?;
        inner.cluster.contact.record_transfer();
        if let Some(reason) = inner.cluster.health.disk.describe() {
            return Err(reason);
        }
        let last = message.last_log_id.map(Into::into);
        let request = TransferLeaderRequest::new(message.from.into(), message.to, last);
        match inner.cluster.raft.handle_transfer_leader(request).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(rejected)) => Err(rejected.to_string()),
            Err(fatal) => Err(fatal.to_string()),
        }
    }

    /// Decodes and validates an append or heartbeat frame. Returns the reply to send instead if the
    /// request must not reach openraft.
    async fn validate_append(
        inner: &Inner,
        peer: &PeerReplica,
        frame: &Bytes,
    ) -> Result<AppendEntriesRequest<TypeConfig>, AppendReply> {
        let mut request = append_frame::decode(frame).map_err(|error| {
            tracing::warn!(peer = %peer.host.addr, %error, "rejected a malformed append frame");
            AppendReply::Rejected
        })?;
        let cluster = &inner.cluster;
        let validated = inner.validator.append(cluster, peer, &mut request);
        validated.map_err(|_| AppendReply::Rejected)?;
        if let Some(HashConflict { entry, base }) = inner.hash_chain.find_conflict(&request) {
            return Err(AppendReply::BaseMismatch {
                entry: log_id_of(entry).into(),
                base: log_id_of(base).into(),
            });
        }
        // Raft could not reply, and the leader's repeated requests would pile up in its queue.
        if cluster.health.disk.is_log_hung() {
            let leader = request.vote.leader_id;
            cluster.contact.record_contact(Instant::now(), leader);
            return Err(AppendReply::Rejected);
        }
        if !cluster.reserve_disk_space(&request.entries).await {
            return Err(AppendReply::Rejected);
        }
        Ok(request)
    }

    async fn heartbeat(&self, peer: &PeerReplica, body: &Bytes) -> Result<AppendReply, PeerError> {
        let Some(inner) = self.slot.get() else {
            return Ok(AppendReply::Stopped);
        };
        let request = match Self::validate_append(&inner, peer, body).await {
            Ok(request) => request,
            Err(reply) => return Ok(reply),
        };
        let (last, prev) = (append_frame::last(&request), request.prev_log_id);
        let message = LeaderMessage::now(&request, &inner);
        let Ok(response) = inner.cluster.raft.append_entries(request).await else {
            return Ok(AppendReply::Stopped);
        };
        let reply = match response {
            AppendEntriesResponse::Success => AppendReply::Matching(last.map(Into::into)),
            AppendEntriesResponse::PartialSuccess(upto) => {
                AppendReply::Matching(upto.map(Into::into))
            }
            AppendEntriesResponse::Conflict => {
                AppendReply::Conflict(prev.ok_or(PeerError::ConflictWithoutLogId)?.into())
            }
            AppendEntriesResponse::HigherVote(vote) => AppendReply::HigherVote(vote.into()),
        };
        message.accepted(&inner, reply);
        Ok(reply)
    }
}

/// The arrival time of a leader's message and the commit index that it carries.
#[derive(Clone, Copy)]
struct LeaderMessage {
    at: Instant,
    committed: u64,
}

impl LeaderMessage {
    fn now(request: &AppendEntriesRequest<TypeConfig>, inner: &Inner) -> Self {
        let at = Instant::now();
        inner
            .cluster
            .contact
            .record_contact(at, request.vote.leader_id);
        Self {
            at,
            committed: request.leader_commit.map_or(0, |id| id.index),
        }
    }

    /// Records contact with the leader, unless Raft rejected the sender as leader.
    fn accepted(self, inner: &Inner, reply: AppendReply) {
        let from_leader = matches!(reply, AppendReply::Conflict(_) | AppendReply::Matching(_));
        if from_leader {
            let applied = inner.cluster.applied_state.positions().index();
            inner
                .cluster
                .contact
                .record_accepted(self.at, self.committed, applied);
        }
    }
}

/// The counter for a forwarded request of this kind.
fn received(mode: SqlMode) -> NodeCounter {
    match mode {
        SqlMode::Execute => NodeCounter::ExecutesReceived,
        SqlMode::Query(_) => NodeCounter::QueriesReceived,
        SqlMode::Request(_) => NodeCounter::RequestsReceived,
    }
}

/// Serves one append stream until either side closes it.
async fn append(
    inner: &Arc<Inner>,
    peer: PeerReplica,
    frames: FrameReader,
    mut replies: FrameWriter,
) -> Result<(), PeerError> {
    let arriving = Arc::clone(inner);
    // The reply to a rejected frame. It ends the stream, after the replies to all earlier frames.
    let rejected = Arc::<OnceLock<AppendReply>>::default();
    let rejecting = Arc::clone(&rejected);
    // Holds one item per outstanding request. Raft replies in request order.
    let (note, mut messages) = mpsc::unbounded_channel();
    let requests = stream::unfold(
        (frames, note, arriving, rejecting),
        move |state| async move {
            let (mut frames, note, arriving, rejecting) = state;
            let frame = frames.next().await.ok().flatten()?;
            match Peers::validate_append(&arriving, &peer, &frame).await {
                Ok(request) => {
                    // If the receiver is gone, no more replies are sent.
                    let _ = note.send(LeaderMessage::now(&request, &arriving));
                    Some((request, (frames, note, arriving, rejecting)))
                }
                Err(reply) => {
                    rejecting.get_or_init(|| reply);
                    None
                }
            }
        },
    );
    let results = inner.cluster.raft.stream_append(requests);
    pin_mut!(results);
    while let Some(result) = results.next().await {
        let reply = match result {
            Ok(Ok(upto)) => AppendReply::Matching(upto.map(Into::into)),
            Ok(Err(StreamAppendError::Conflict(id))) => AppendReply::Conflict(id.into()),
            Ok(Err(StreamAppendError::HigherVote(vote))) => AppendReply::HigherVote(vote.into()),
            Err(_fatal) => AppendReply::Stopped,
        };
        if let Ok(message) = messages.try_recv() {
            message.accepted(inner, reply);
        }
        replies.send(&wire::encode(&reply), &[]).await?;
    }
    if let Some(reply) = rejected.get() {
        replies.send(&wire::encode(reply), &[]).await?;
    }
    replies.finish();
    Ok(())
}

/// Receives the pages of a snapshot that differ from the local database, installs the snapshot
/// through Raft, and sends the result to the leader.
async fn receive_snapshot(
    inner: &Inner,
    peer: &PeerReplica,
    first: &Bytes,
    mut frames: FrameReader,
    mut replies: FrameWriter,
) -> Result<(), PeerError> {
    let vote: WireVote = wire::decode(first)?;
    let transfer = inner.snapshots.transfers.begin(peer.raft_id, false);
    let vote = vote.into();
    let reply = receive_and_install(inner, peer, vote, &transfer, &mut frames, &mut replies).await;
    match &reply {
        Ok(_) => {
            let bytes = transfer.bytes();
            tracing::info!(bytes, "finished receiving and installing a snapshot");
            // The spool is left over if Raft already had everything that the snapshot contains.
            inner.snapshots.remove_stale_spool(Duration::ZERO).await;
        }
        Err(what) => tracing::warn!(%what, "failed to receive or install a snapshot"),
    }
    let result = ReceiverFrame::Result(to_wire(reply)).encode();
    replies.send(&result, &[]).await?;
    replies.finish();
    Ok(())
}

async fn receive_and_install(
    inner: &Inner,
    peer: &PeerReplica,
    vote: Vote,
    transfer: &Transfer,
    frames: &mut FrameReader,
    replies: &mut FrameWriter,
) -> Result<WireVote, SnapshotReceiveError> {
    inner.validator.leader(&inner.cluster, peer, &vote)?;
    let validate = |manifest: &Manifest| inner.validator.snapshot(peer, &vote, manifest);
    let arriving = inner.snapshots.receive(
        (&inner.writer_thread, &inner.reply_cache),
        transfer,
        frames,
        replies,
        validate,
    );
    install(&inner.cluster.raft, vote, arriving.await?).await
}

/// Serves a load that another node forwards on behalf of its client.
async fn receive_load(
    inner: &Arc<Inner>,
    first: &Bytes,
    frames: FrameReader,
    mut replies: FrameWriter,
) -> Result<(), PeerError> {
    let forwarded = wire::decode(first)?;
    let reply = Arc::clone(inner).receive_load(forwarded, frames).await?;
    replies.send(&wire::encode(&reply), &[]).await?;
    replies.finish();
    Ok(())
}

/// Encodes an error as the reply to a forwarded request.
fn rejection(error: RequestError) -> Vec<u8> {
    let result: ForwardedReply = Err(LeaderError::Rejected(error));
    wire::encode(&result)
}

/// The reply to a rejected request of any kind. No valid message is empty.
const REJECTED: Vec<u8> = Vec::new();

/// Converts an error to the text that a reply carries on the wire.
fn to_wire<T>(result: Result<T, impl std::error::Error>) -> Result<T, String> {
    result.map_err(|error| error.to_string())
}
