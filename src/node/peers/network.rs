//! openraft's network over our transport: three lanes to each peer.
//!
//! Heartbeats, votes and transfers are short control requests, appends share one pipelined stream
//! with a window, snapshots have a bulk stream of their own. A heartbeat never queues behind data.

use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, stream};
use openraft::OptionalSend;
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendError,
    StreamAppendResult, TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::addresses::Addresses;
use super::append_feed::{AppendFeed, Awaited, InFlight};
use super::append_frame;
use super::image_sender::ImageSender;
use super::quorum::Quorum;
use super::wire::{
    self, AppendReply, TransferMessage, TransferReply, VoteAnswer, VoteMessage, VoteMirror,
    VoteReply, kind,
};
use crate::store::apply::SnapshotData;
use crate::store::hash_chain::{HashChain, Objection};
use raft::{LeaderId, LogId, Member, Snapshot, TypeConfig, Vote, position_of};
use transport::{Endpoint, FrameReader, Peer, Priority, TransportError};

/// Says whether what members answer can be true.
pub(crate) trait Judge: Send + Sync {
    /// Looks at the vote in the answer of a member to a request under the vote `sent`.
    ///
    /// # Errors
    ///
    /// Why it cannot be true; that is logged.
    fn answer(&self, from: u64, sent: LeaderId, vote: &Vote) -> Result<(), String>;
}

/// Makes links to the members of the cluster.
#[derive(Clone)]
pub(crate) struct Network {
    pub(crate) endpoint: Endpoint,
    pub(crate) images: ImageSender,
    pub(crate) addresses: Arc<Addresses>,
    /// Who objects to what is sent.
    pub(crate) hash_chain: Arc<HashChain>,
    pub(crate) scrutiny: Arc<dyn Judge>,
    /// No acknowledgement for so long means that the peer is stuck.
    pub(crate) stall: Duration,
    /// What the peers wait for.
    pub(crate) awaited: Awaited,
    /// What they have acknowledged.
    pub(crate) quorum: Quorum,
}

impl Network {
    fn link(&self, target: u64, node: &Member, lane: Lane) -> Link {
        Link {
            endpoint: self.endpoint.clone(),
            addresses: Arc::clone(&self.addresses),
            hash_chain: Arc::clone(&self.hash_chain),
            scrutiny: Arc::clone(&self.scrutiny),
            target,
            raft_addr: node.raft_addr.clone(),
            images: self.images.clone(),
            stall: self.stall,
            awaited: self.awaited.clone(),
            quorum: self.quorum.clone(),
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

/// Which way appends of a link go.
#[derive(Clone, Copy, Eq, PartialEq)]
enum Lane {
    Append,
    Heartbeat,
}

/// A cheap handle on one peer. Raft keeps it for as long as the peer is a member, wherever that
/// peer moves to.
pub(crate) struct Link {
    endpoint: Endpoint,
    addresses: Arc<Addresses>,
    hash_chain: Arc<HashChain>,
    scrutiny: Arc<dyn Judge>,
    target: u64,
    /// Where it was when the link was made.
    raft_addr: String,
    images: ImageSender,
    stall: Duration,
    awaited: Awaited,
    quorum: Quorum,
    lane: Lane,
}

impl Link {
    fn peer(&self) -> Peer {
        let addr = self.addresses.of(self.target, &self.raft_addr);
        self.endpoint.peer(&addr, Some(self.target))
    }

    async fn ask<Q: serde::Serialize, A: serde::de::DeserializeOwned>(
        &self,
        kind: u8,
        message: &Q,
        deadline: Duration,
    ) -> Result<A, RPCError<TypeConfig>> {
        let body = Bytes::from(wire::encode(message));
        let reply = self
            .peer()
            .request(kind, Priority::Control, body, deadline)
            .await;
        let reply = reply.map_err(|error| rpc_error(&error))?;
        if reply.is_empty() {
            return Err(refused());
        }
        wire::decode(&reply).map_err(damaged)
    }

    async fn ask_vote(
        &self,
        kind: u8,
        request: VoteRequest<TypeConfig>,
        option: &RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let sent = request.vote.leader_id;
        let message = VoteMessage {
            vote: request.vote.into(),
            last_log_id: request.last_log_id.map(Into::into),
            leadership_transfer: request.leadership_transfer,
        };
        let reply: VoteReply = self.ask(kind, &message, option.hard_ttl()).await?;
        let VoteAnswer {
            vote,
            granted,
            last_log_id,
        } = reply.ok_or_else(stopped)?;
        let vote = self.credible(sent, vote)?;
        Ok(VoteResponse::new(
            vote,
            last_log_id.map(Into::into),
            granted,
        ))
    }

    /// The vote in an answer to what was sent under another one, if openraft may see it.
    fn credible(&self, sent: LeaderId, vote: VoteMirror) -> Result<Vote, RPCError<TypeConfig>> {
        credible(&self.scrutiny, self.target, sent, vote)
    }
}

impl RaftNetworkV2<TypeConfig> for Link {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<TypeConfig>, RPCError<TypeConfig>> {
        let last = append_frame::last(&request);
        let (mut frame, payloads) = append_frame::encode(&request);
        for payload in payloads {
            frame.extend_from_slice(&payload);
        }
        let sent = Instant::now();
        let reply = self
            .peer()
            .request(
                kind::HEARTBEAT,
                Priority::Control,
                Bytes::from(frame),
                option.hard_ttl(),
            )
            .await
            .map_err(|error| rpc_error(&error))?;
        let reply = wire::decode(&reply).map_err(damaged)?;
        let leader = request.vote.leader_id;
        check_acknowledged(&reply, last)?;
        if matches!(reply, AppendReply::Conflict(_) | AppendReply::Matching(_)) {
            self.quorum.acknowledged(self.target, leader, sent);
        }
        match reply {
            AppendReply::Conflict(_) => Ok(AppendEntriesResponse::Conflict),
            AppendReply::HigherVote(vote) => {
                let vote = self.credible(leader, vote)?;
                Ok(AppendEntriesResponse::HigherVote(vote))
            }
            AppendReply::Matching(upto) => {
                let upto = upto.map(Into::into);
                Ok(if upto == last {
                    AppendEntriesResponse::Success
                } else {
                    AppendEntriesResponse::PartialSuccess(upto)
                })
            }
            // Only entries are objected to, and heartbeats have none.
            AppendReply::Objects { .. } | AppendReply::Stopped => Err(stopped()),
            AppendReply::Refused => Err(refused()),
        }
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<
        's,
        Result<
            BoxStream<'s, Result<StreamAppendResult<TypeConfig>, RPCError<TypeConfig>>>,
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
            // The first request comes only when openraft has waited long enough since the last
            // failure. A peer that refuses connections would be called without a pause otherwise.
            let mut input = input.peekable();
            let _ = Pin::new(&mut input).peek().await;
            let opened = self
                .peer()
                .open_stream(kind::APPEND, Priority::Data, Bytes::new())
                .await;
            let (writer, reader) = opened.map_err(|error| rpc_error(&error))?;
            let (sent, outstanding) = mpsc::unbounded_channel();
            let feed = AppendFeed {
                writer,
                sent,
                counters: Arc::clone(&self.images.counters),
                awaited: self.awaited.clone(),
            };
            let sender = tokio::spawn(feed.run(input));
            let pipeline = Pipeline {
                reader,
                outstanding,
                sender,
                stall: self.stall,
                target: self.target,
                quorum: self.quorum.clone(),
                hash_chain: Arc::clone(&self.hash_chain),
                scrutiny: Arc::clone(&self.scrutiny),
            };
            let replies: BoxStream<'s, _> =
                Box::pin(stream::unfold(Some(pipeline), |state| async {
                    let mut pipeline = state?;
                    let reply = pipeline.next().await?;
                    let goes_on = matches!(reply, Ok(Ok(_)));
                    Some((reply, goes_on.then_some(pipeline)))
                }));
            Ok(replies)
        })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.ask_vote(kind::VOTE, request, &option).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.ask_vote(kind::PRE_VOTE, request, &option).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot<SnapshotData>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        // Raft goes on from here, even if what is sent is newer.
        let needed = snapshot.meta.last_log_id.map_or(0, |id| id.index);
        let (peer, sent_under) = (self.peer(), vote.leader_id);
        tokio::select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            sent = self.images.send(&peer, self.target, vote, needed) => match sent {
                Ok(vote) => Ok(SnapshotResponse::new(self.credible(sent_under, vote)?)),
                Err(why) => {
                    tracing::debug!(peer = peer.addr(), why, "a snapshot is not sent");
                    Err(StreamingError::Unreachable(Unreachable::from_string(why)))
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
        let reply: TransferReply = self
            .ask(kind::TRANSFER, &message, option.hard_ttl())
            .await?;
        reply
            .map(Ok)
            .map_err(|why| RPCError::Unreachable(Unreachable::from_string(why)))
    }
}

/// The receiving half of an append stream.
struct Pipeline {
    reader: FrameReader,
    outstanding: mpsc::UnboundedReceiver<InFlight>,
    sender: JoinHandle<()>,
    stall: Duration,
    target: u64,
    quorum: Quorum,
    hash_chain: Arc<HashChain>,
    scrutiny: Arc<dyn Judge>,
}

impl Pipeline {
    /// The answer to the oldest request without one; `None` when all are answered and no more come.
    async fn next(
        &mut self,
    ) -> Option<Result<StreamAppendResult<TypeConfig>, RPCError<TypeConfig>>> {
        let in_flight = self.outstanding.recv().await?;
        let patience = self.stall + transfer_time(in_flight.bytes);
        let reply = match tokio::time::timeout(patience, self.reader.next()).await {
            Ok(Ok(Some(reply))) => reply,
            Ok(Ok(None)) => return Some(Err(damaged("the append stream ended".to_owned()))),
            Ok(Err(error)) => return Some(Err(rpc_error(&error))),
            Err(_) => {
                let what = format!("no acknowledgement for {patience:?}");
                return Some(Err(RPCError::Unreachable(Unreachable::from_string(what))));
            }
        };
        let (leader, last, sent) = (in_flight.leader, in_flight.last, in_flight.sent);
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
        Some(match reply {
            Ok(AppendReply::Conflict(id)) => Ok(Err(StreamAppendError::Conflict(id.into()))),
            Ok(AppendReply::HigherVote(vote)) => {
                let vote = credible(&self.scrutiny, self.target, leader, vote);
                vote.map(|vote| Err(StreamAppendError::HigherVote(vote)))
            }
            Ok(AppendReply::Matching(upto)) => Ok(Ok(upto.map(Into::into))),
            Ok(AppendReply::Stopped) => Err(stopped()),
            Ok(AppendReply::Refused) => Err(refused()),
            Ok(AppendReply::Objects { entry, base }) => {
                let [entry, base] = [entry, base].map(|id| position_of(&LogId::from(id)));
                self.hash_chain
                    .objected(self.target, Objection { entry, base });
                let what = "the peer objects to an entry";
                Err(RPCError::Unreachable(Unreachable::from_string(what)))
            }
            Err(what) => Err(damaged(what)),
        })
    }
}

impl Drop for Pipeline {
    fn drop(&mut self) {
        self.sender.abort();
    }
}

/// How long bytes may take on the slowest link we put up with.
fn transfer_time(bytes: usize) -> Duration {
    Duration::from_secs_f64(bytes as f64 / FLOOR_BYTES_PER_SECOND)
}

/// Failures to connect back off; failures of a stream are tried again at once.
fn rpc_error(error: &TransportError) -> RPCError<TypeConfig> {
    if error.nothing_was_delivered() {
        RPCError::Unreachable(Unreachable::new(error))
    } else {
        RPCError::Network(NetworkError::new(error))
    }
}

fn damaged(what: String) -> RPCError<TypeConfig> {
    RPCError::Network(NetworkError::from_string(what))
}

/// openraft counts on from what a follower is said to have, and knows no conflict with nothing.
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
    Err(damaged(
        "the peer answers to entries that were not sent".to_owned(),
    ))
}

fn credible(
    scrutiny: &Arc<dyn Judge>,
    from: u64,
    sent: LeaderId,
    vote: VoteMirror,
) -> Result<Vote, RPCError<TypeConfig>> {
    let vote = Vote::from(vote);
    let judged = scrutiny.answer(from, sent, &vote);
    judged.map(|()| vote).map_err(damaged)
}

fn refused() -> RPCError<TypeConfig> {
    let what = "the peer refuses the message, and its log says why";
    RPCError::Unreachable(Unreachable::from_string(what))
}

fn stopped() -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::from_string("Raft does not run on the peer"))
}

/// 1 MiB/s; anything slower cannot keep up with a cluster anyway.
const FLOOR_BYTES_PER_SECOND: f64 = 1_048_576.0;
