//! openraft's network interface, implemented on the QUIC transport.
//!
//! Traffic to each peer uses three lanes, so that a heartbeat never queues behind data. Heartbeats,
//! votes and leadership transfers are short control requests. Appends share one pipelined stream
//! with flow control. Snapshots use a separate bulk stream.
//!
//! A node whose disk hangs requests no votes, and a leader that has resigned sends no heartbeats or
//! entries. Both are enforced here, because Raft's core may itself be waiting for the disk.

use std::fmt;
use std::future::pending;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::{Stream, StreamExt as _, stream};
use openraft::OptionalSend;
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use tokio::sync::mpsc;
use tokio::task::AbortHandle;

use super::addresses::Addresses;
use super::append_feed::{AppendFeed, AwaitedIndex, InFlight};
use super::append_frame;
use super::commit_notice::CommitNotices;
use super::heartbeats::{HeartbeatResult, Heartbeats};
use super::invalid_message::InvalidMessage;
use super::quorum::Quorum;
use super::snapshot_sender::SnapshotSender;
use super::wire::{
    self, AppendReply, AppendStream, Heartbeat, PreVote, TransferMessage, VoteMessage, VoteResult,
    WireVote,
};
use wallaby_raft_log::log::Log;
use wallaby_raft_log::{LeaderId, LogId, Member, Snapshot, TypeConfig, Vote, position_of};
use wallaby_runtime::health::Health;
use wallaby_runtime::peers::call::{Blob, Call, CallError, call, open};
use wallaby_runtime::tasks::Tasks;
use wallaby_store::apply::SnapshotData;
use wallaby_store::apply::hash_chain::{HashChain, HashConflict};
use wallaby_transport::{Endpoint, FrameReader, Peer, TransportError};

/// Validates Raft replies from peers before openraft sees them.
pub(crate) trait ReplyValidator: Send + Sync {
    /// Validates the vote in a reply from member `from` to a request sent under the vote `sent`.
    ///
    /// # Errors
    ///
    /// Returns the violated rule if a correct peer could not have sent the vote. The validator logs
    /// the error.
    fn validate_reply(&self, from: u64, sent: LeaderId, vote: &Vote) -> Result<(), InvalidMessage>;
}

/// Creates a [`Link`] to each member of the cluster.
#[derive(Clone)]
pub(crate) struct Network {
    pub(crate) endpoint: Endpoint,
    pub(crate) snapshots: SnapshotSender,
    pub(crate) addresses: Arc<Addresses>,
    /// Records the entries that peers reject because of a database hash mismatch.
    pub(crate) hash_chain: Arc<HashChain>,
    pub(crate) validator: Arc<dyn ReplyValidator>,
    pub(crate) heartbeat_interval: Duration,
    /// The duration of the leader's lease.
    pub(crate) lease: Duration,
    pub(crate) commit_notices: Arc<CommitNotices>,
    pub(crate) window_bytes: usize,
    pub(crate) log: Log,
    /// The highest index that a follower is waiting for.
    pub(crate) awaited: AwaitedIndex,
    /// The latest acknowledgement from each peer.
    pub(crate) quorum: Quorum,
    pub(crate) health: Arc<Health>,
    pub(crate) tasks: Tasks,
}

impl Network {
    fn link(&self, target: u64, node: &Member, lane: Lane) -> Link {
        Link {
            endpoint: self.endpoint.clone(),
            addresses: Arc::clone(&self.addresses),
            hash_chain: Arc::clone(&self.hash_chain),
            validator: Arc::clone(&self.validator),
            target,
            raft_addr: node.raft_addr.clone(),
            snapshots: self.snapshots.clone(),
            lease: self.lease,
            commit_notices: Arc::clone(&self.commit_notices),
            window_bytes: self.window_bytes,
            log: self.log.clone(),
            heartbeats: Heartbeats::new(self.heartbeat_interval, self.lease),
            awaited: self.awaited.clone(),
            quorum: self.quorum.clone(),
            health: Arc::clone(&self.health),
            tasks: self.tasks.clone(),
            lane,
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Link;

    async fn new_client(&mut self, target: u64, node: &Member) -> Link {
        self.link(target, node, Lane::Append)
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &Member) -> Link {
        self.link(target, node, Lane::Heartbeat)
    }
}

/// The lane that carries a link's append requests.
#[derive(Clone, Copy, Eq, PartialEq)]
enum Lane {
    Append,
    Heartbeat,
}

/// A cheap handle to one peer. Raft replaces it when the peer's address or role changes.
pub(crate) struct Link {
    endpoint: Endpoint,
    addresses: Arc<Addresses>,
    hash_chain: Arc<HashChain>,
    validator: Arc<dyn ReplyValidator>,
    target: u64,
    /// The peer's address when the link was created.
    raft_addr: String,
    snapshots: SnapshotSender,
    lease: Duration,
    commit_notices: Arc<CommitNotices>,
    window_bytes: usize,
    log: Log,
    heartbeats: Heartbeats,
    awaited: AwaitedIndex,
    quorum: Quorum,
    health: Arc<Health>,
    tasks: Tasks,
    lane: Lane,
}

impl Link {
    fn peer(&self) -> Peer {
        let addr = self.addresses.of(self.target, &self.raft_addr);
        self.endpoint.peer(&addr, Some(self.target))
    }

    /// Requests a vote or a pre-vote, depending on `wrap`.
    async fn request_vote<C: Call<Response = VoteResult>>(
        &self,
        wrap: fn(VoteMessage) -> C,
        request: VoteRequest<TypeConfig>,
        timeout: Duration,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        if self.health.disk.hung().is_some() {
            return Err(disk_hung());
        }
        let sent = request.vote.leader_id;
        let message = wrap(VoteMessage {
            vote: request.vote.into(),
            last_log_id: request.last_log_id.map(Into::into),
            leadership_transfer: request.leadership_transfer_from.is_some(),
        });
        let reply = call(&self.peer(), &message, timeout).await;
        let VoteResult {
            vote,
            granted,
            last_log_id,
        } = reply.map_err(call_error)?;
        let vote = self.validated_vote(sent, vote)?;
        Ok(VoteResponse::new(
            vote,
            last_log_id.map(Into::into),
            granted,
        ))
    }

    /// Returns the exchange of one heartbeat.
    fn heartbeat(
        &self,
        request: &AppendEntriesRequest<TypeConfig>,
    ) -> impl Future<Output = HeartbeatResult> + use<> {
        let last = append_frame::last(request);
        let leader = request.vote.leader_id;
        let (frame, _no_entries) = append_frame::encode(request);
        let peer = self.peer();
        let target = self.target;
        let timeout = self.lease * 2;
        let quorum = self.quorum.clone();
        let validator = Arc::clone(&self.validator);
        async move {
            let sent = Instant::now();
            let reply = call(&peer, &Heartbeat(Blob(frame)), timeout).await;
            let reply = reply.map_err(call_error)?;
            check_acknowledged(&reply, last)?;
            if matches!(reply, AppendReply::Conflict(_) | AppendReply::Matching(_)) {
                quorum.acknowledged(target, leader, sent);
            }
            match reply {
                AppendReply::Conflict(id) => Ok(Err(conflict(id.into()))),
                AppendReply::HigherVote(vote) => validated_vote(&validator, target, leader, vote)
                    .map(|vote| Err(AppendError::HigherVote(vote))),
                AppendReply::Matching(_) => Ok(Ok(last)),
                // A base mismatch refers to an entry, and heartbeats carry no entries.
                AppendReply::BaseMismatch { .. } | AppendReply::Stopped => Err(stopped()),
                AppendReply::Rejected => Err(rejected()),
            }
        }
    }

    /// Validates the vote in a reply to a request that was sent under the vote `sent`.
    fn validated_vote(&self, sent: LeaderId, vote: WireVote) -> Result<Vote, RPCError<TypeConfig>> {
        validated_vote(&self.validator, self.target, sent, vote)
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        self.health.fail_if_panicking("Raft");
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.health.fail_if_panicking("replication");
    }
}

impl RaftNetworkV2<TypeConfig> for Link {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> HeartbeatResult {
        if self.health.disk.has_resigned(request.vote.leader_id.term) {
            return Err(disk_hung());
        }
        let leader = request.vote.leader_id;
        if self.quorum.is_muted(leader) {
            return Err(RPCError::Unreachable(Unreachable::from_string(
                "this leader has lost its quorum",
            )));
        }
        if self.quorum.answers_locally(self.target, leader, self.lease) {
            return Ok(Ok(request.prev_log_id));
        }
        let request = self.commit_notices.restrict(request);
        let previous = request.prev_log_id;
        let exchange = self.tasks.adopt("heartbeat", self.heartbeat(&request));
        let exchange = async { exchange.await.map_err(protocol_error)? };
        self.heartbeats.send(previous, exchange).await
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<
        's,
        Result<
            BoxStream<'s, Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>>,
            RPCError<TypeConfig>,
        >,
    >
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        if self.lane == Lane::Heartbeat {
            return stream_append_sequential(self, input, option);
        }
        Box::pin(async move {
            // openraft yields the first request only after its backoff. Waiting for it prevents a
            // tight reconnect loop when the peer rejects connections.
            let mut input = input.peekable();
            let first = Pin::new(&mut input).peek().await;
            if first
                .is_some_and(|request| self.health.disk.has_resigned(request.vote.leader_id.term))
            {
                return Err(disk_hung());
            }
            // openraft keeps waiting for this stream even after Raft has stopped, which keeps the
            // log open. Opening the stream and awaiting its replies are therefore tied to the
            // replica's tasks, and are cancelled when the replica closes.
            let peer = self.peer();
            let opened = self
                .tasks
                .adopt("open a stream", open(&peer, &AppendStream));
            let opened = opened.await.map_err(protocol_error)?;
            let closed = self.tasks.adopt("await replies", pending::<()>());
            let (writer, reader, _) = opened.map_err(|error| rpc_error(&error))?;
            let (sent, outstanding) = mpsc::unbounded_channel();
            let feed = AppendFeed {
                window_bytes: self.window_bytes,
                log: self.log.clone(),
                writer,
                sent,
                counters: Arc::clone(&self.snapshots.counters),
                awaited: self.awaited.clone(),
                health: Arc::clone(&self.health),
            };
            let notices = Arc::clone(&self.commit_notices);
            let input = input.map(move |request| notices.restrict(request));
            let sender = tokio::spawn(self.tasks.adopt("send entries", feed.run(input)));
            let pipeline = Pipeline {
                reader,
                outstanding,
                sender: sender.abort_handle(),
                target: self.target,
                quorum: self.quorum.clone(),
                hash_chain: Arc::clone(&self.hash_chain),
                validator: Arc::clone(&self.validator),
            };
            let replies = stream::unfold(Some(pipeline), |state| async {
                let mut pipeline = state?;
                let reply = pipeline.next().await?;
                let continues = matches!(reply, Ok(Ok(_)));
                Some((reply, continues.then_some(pipeline)))
            });
            Ok(replies.take_until(closed).boxed())
        })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        // The voter replies only after it has saved the vote.
        let timeout = option.hard_ttl() + APPEND_TIMEOUT;
        self.request_vote(|message| message, request, timeout).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.request_vote(PreVote, request, option.hard_ttl()).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot<SnapshotData>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        // Raft resumes replication from this index even if a newer snapshot is sent.
        let needed = snapshot.meta.last_log_id.map_or(0, |id| id.index);
        let peer = self.peer();
        let sent_under = vote.leader_id;
        tokio::select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            sent = self.snapshots.send(&peer, self.target, vote, needed) => match sent {
                Ok(vote) => Ok(SnapshotResponse::new(self.validated_vote(sent_under, vote)?)),
                Err(error) => {
                tracing::debug!(peer = peer.addr(), %error, "failed to send snapshot");
                Err(StreamingError::Unreachable(Unreachable::from_string(error)))
                }
            },
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        let message = TransferMessage {
            from: (*request.from_leader()).into(),
            to: *request.to_node_id(),
            last_log_id: request.last_log_id().copied().map(Into::into),
        };
        let reply = call(&self.peer(), &message, option.hard_ttl()).await;
        reply.map(Ok).map_err(call_error)
    }
}

/// The receiving half of an append stream.
struct Pipeline {
    reader: FrameReader,
    outstanding: mpsc::UnboundedReceiver<InFlight>,
    sender: AbortHandle,
    target: u64,
    quorum: Quorum,
    hash_chain: Arc<HashChain>,
    validator: Arc<dyn ReplyValidator>,
}

impl Pipeline {
    /// Returns the reply to the oldest outstanding request, or `None` once the input has ended and
    /// every request has its reply.
    async fn next(&mut self) -> Option<Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>> {
        let in_flight = self.outstanding.recv().await?;
        let timeout = APPEND_TIMEOUT + transfer_time(in_flight.bytes);
        let reply = match tokio::time::timeout(timeout, self.reader.next()).await {
            Ok(Ok(Some(reply))) => reply,
            Ok(Ok(None)) => return Some(Err(protocol_error("peer closed the append stream"))),
            Ok(Err(error)) => return Some(Err(rpc_error(&error))),
            Err(_) => {
                let what = format!("timed out after {timeout:?} waiting for an acknowledgement");
                return Some(Err(RPCError::Unreachable(Unreachable::from_string(what))));
            }
        };
        let leader = in_flight.leader;
        let last = in_flight.last;
        let sent = in_flight.sent;
        let has_entries = in_flight.has_entries;
        drop(in_flight);
        let reply = wire::decode(&reply);
        if let Ok(reply) = &reply
            && let Err(error) = check_acknowledged(reply, last)
        {
            return Some(Err(error));
        }
        if let Ok(AppendReply::Conflict(_) | AppendReply::Matching(_)) = reply {
            self.quorum.acknowledged(self.target, leader, sent);
        }
        if has_entries && matches!(reply, Ok(AppendReply::Matching(_))) {
            self.quorum.record_append_time(self.target, sent.elapsed());
        }
        Some(match reply {
            Ok(AppendReply::Conflict(id)) => Ok(Err(conflict(id.into()))),
            Ok(AppendReply::HigherVote(vote)) => {
                let vote = validated_vote(&self.validator, self.target, leader, vote);
                vote.map(|vote| Err(AppendError::HigherVote(vote)))
            }
            Ok(AppendReply::Matching(upto)) => Ok(Ok(upto.map(Into::into))),
            Ok(AppendReply::Stopped) => Err(stopped()),
            Ok(AppendReply::Rejected) => Err(rejected()),
            Ok(AppendReply::BaseMismatch { entry, base }) => {
                let [entry, base] = [entry, base].map(|id| position_of(&LogId::from(id)));
                self.hash_chain
                    .report_conflict(self.target, HashConflict { entry, base });
                let what = "peer rejected an entry: database hash mismatch";
                Err(RPCError::Unreachable(Unreachable::from_string(what)))
            }
            Err(what) => Err(protocol_error(what)),
        })
    }
}

impl Drop for Pipeline {
    fn drop(&mut self) {
        self.sender.abort();
    }
}

/// Returns the time needed to send `bytes` over the slowest supported link.
fn transfer_time(bytes: usize) -> Duration {
    Duration::from_secs_f64(bytes as f64 / FLOOR_BYTES_PER_SECOND)
}

/// Maps a transport error so that openraft backs off after a connection failure, but retries
/// immediately after a stream failure.
fn rpc_error(error: &TransportError) -> RPCError<TypeConfig> {
    if error.nothing_was_delivered() {
        RPCError::Unreachable(Unreachable::new(error))
    } else {
        RPCError::Network(NetworkError::new(error))
    }
}

fn call_error(error: CallError) -> RPCError<TypeConfig> {
    match error {
        CallError::Transport(error) => rpc_error(&error),
        CallError::Decode(error) => protocol_error(error),
        error @ CallError::Rejected(_) => RPCError::Unreachable(Unreachable::from_string(error)),
    }
}

fn protocol_error(what: impl fmt::Display) -> RPCError<TypeConfig> {
    RPCError::Network(NetworkError::from_string(what))
}

/// Rejects a reply that refers to an entry beyond `last`, the last log id of the request. openraft
/// trusts the acknowledged log id, and cannot handle a conflict for a request without any log id.
fn check_acknowledged(
    reply: &AppendReply,
    last: Option<LogId>,
) -> Result<(), RPCError<TypeConfig>> {
    let (AppendReply::Conflict(upto) | AppendReply::Matching(Some(upto))) = reply else {
        return Ok(());
    };
    let upto = LogId::from(*upto);
    if last.is_some_and(|last| upto.index <= last.index && upto <= last) {
        return Ok(());
    }
    Err(protocol_error(
        "peer acknowledged entries that were not sent",
    ))
}

fn validated_vote(
    validator: &Arc<dyn ReplyValidator>,
    from: u64,
    sent: LeaderId,
    vote: WireVote,
) -> Result<Vote, RPCError<TypeConfig>> {
    let vote = Vote::from(vote);
    let validated = validator.validate_reply(from, sent, &vote);
    validated.map(|()| vote).map_err(protocol_error)
}

/// The protocol carries no hint, so the leader searches for the last matching entry.
fn conflict(log_id: LogId) -> AppendError<TypeConfig> {
    AppendError::Conflict { log_id, hint: None }
}

fn rejected() -> RPCError<TypeConfig> {
    let what = "peer rejected the message; see the peer's log for the reason";
    RPCError::Unreachable(Unreachable::from_string(what))
}

fn disk_hung() -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::from_string("this node's disk is hung"))
}

fn stopped() -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::from_string("Raft is not running on the peer"))
}

/// QUIC detects a dead peer much sooner. This only ends a stream that a live peer abandoned.
const APPEND_TIMEOUT: Duration = Duration::from_secs(10);
/// The slowest supported link, 8 KiB/s. The limit is this low because an entry that times out is
/// sent again from its start, so on a slower link it would never arrive.
const FLOOR_BYTES_PER_SECOND: f64 = 8192.0;
