//! What this node does with the requests and streams of its peers.

use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::{StreamExt as _, pin_mut, stream};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, StreamAppendError, TransferLeaderRequest,
    VoteRequest,
};
use tokio::sync::mpsc;

use super::relay;
use super::running::Inner;
use crate::api::Refusal;
use crate::api::blocking::blocking;
use crate::api::caller::Permission;
use crate::api::counters::{Counters, NodeCounter};
use crate::cluster::add_member::MemberChanges;
use crate::cluster::join_gate::JoinGate;
use crate::cluster::membership::Membership;
use crate::cluster::progress::{ProgressWithHealth, WITH_HEALTH};
use crate::cluster::scrutiny::{Scrutiny, agree};
use crate::peers::addresses::Addresses;
use crate::peers::append_frame;
use crate::peers::image_receiver::ImageReceiver;
use crate::peers::leader_call::{Call, LeaderAnswer, LeaderCall, Work};
use crate::peers::snapshot_frame::Reply;
use crate::peers::transfers::Transfer;
use crate::peers::wire::{
    self, Adopted, Adoption, AppendReply, Greeting, Introduction, Joined, Joining, SnapshotReply,
    TransferMessage, TransferReply, VoteAnswer, VoteMessage, VoteMirror, VoteReply, kind,
};
use crate::store::Raft;
use crate::store::apply::SnapshotData;
use crate::store::arrival::Arrival;
use crate::store::hash_chain::{HashChain, Objection};
use crate::store::manifest::Manifest;
use crate::store::repair::Wanted;
use raft::{Snapshot, SnapshotMeta, TypeConfig, Vote, log_id_of};
use transport::{BoxFuture, FRAME_BYTES_MAX, FrameReader, FrameWriter, Handler, PeerIdentity};

/// The handler behind the transport; it exists before Raft does.
pub(crate) struct Peers {
    pub(crate) gate: JoinGate,
    pub(crate) membership: Arc<Membership>,
    pub(crate) member_changes: Arc<MemberChanges>,
    pub(crate) addresses: Arc<Addresses>,
    pub(crate) hash_chain: Arc<HashChain>,
    pub(crate) scrutiny: Arc<Scrutiny>,
    pub(crate) raft: Arc<OnceLock<Raft>>,
    pub(crate) counters: Arc<Counters<NodeCounter>>,
    pub(crate) images: Arc<ImageReceiver>,
    /// Filled when the node is complete; weak, because the node owns the endpoint that owns us.
    pub(crate) node: Arc<OnceLock<Weak<Inner>>>,
}

impl Handler for Shared {
    fn request(&self, peer: PeerIdentity, kind: u8, body: Bytes) -> BoxFuture<'static, Bytes> {
        let peers = Arc::clone(&self.0);
        Box::pin(async move {
            match peers.answer(&peer, kind, body).await {
                Ok(reply) => Bytes::from(reply),
                // One that has just been started asks too early, and once more.
                Err(what) if peer.cluster.is_none() => {
                    tracing::debug!(peer = %peer.addr, kind, what, "a peer's request was refused");
                    Bytes::new()
                }
                Err(what) => {
                    tracing::warn!(peer = %peer.addr, kind, what, "a peer's request was refused");
                    Bytes::new()
                }
            }
        })
    }

    fn stream(
        &self,
        peer: PeerIdentity,
        kind: u8,
        first: Bytes,
        frames: FrameReader,
        replies: FrameWriter,
    ) -> BoxFuture<'static, ()> {
        let peers = Arc::clone(&self.0);
        Box::pin(async move {
            let outcome = match (kind, peer.cluster, peers.raft.get()) {
                (kind::APPEND, Some(_), Some(raft)) => {
                    append(&peers, peer, raft, frames, replies).await
                }
                (kind::SNAPSHOT, Some(_), Some(_)) => {
                    receive_snapshot(&peers, &peer, &first, frames, replies).await
                }
                (kind::LOAD, Some(_), Some(_)) => {
                    let node = peers.node.get().and_then(Weak::upgrade);
                    receive_load(node, &first, frames, replies).await
                }
                (kind::RELAY, Some(_), Some(_)) => {
                    relay::serve(frames, replies, |body| {
                        let peers = Arc::clone(&peers);
                        async move {
                            match wire::decode(&body) {
                                Ok(call) => peers.passed_on(call).await,
                                Err(what) => refused(Refusal::Unfit(what)),
                            }
                        }
                    })
                    .await
                }
                _ => Err("not served to this peer".to_owned()),
            };
            if let Err(what) = outcome {
                tracing::debug!(peer = %peer.addr, kind, what, "a peer's stream ended early");
            }
        })
    }
}

/// The handler in the form the transport wants it.
pub(crate) struct Shared(pub(crate) Arc<Peers>);

impl Peers {
    async fn answer(&self, peer: &PeerIdentity, kind: u8, body: Bytes) -> Result<Vec<u8>, String> {
        match kind {
            kind::GREETING => {
                let greeting: Greeting = wire::decode(&body)?;
                self.counters.count(NodeCounter::GreetingsReceived);
                return Ok(wire::encode(&self.greeted(&greeting).await));
            }
            kind::ADOPT => {
                let adoption: Adoption = wire::decode(&body)?;
                let caller = adoption.caller.as_ref();
                let addr = peer.addr.to_string();
                let admitted = self.gate.admit(&addr, caller, &[Permission::Join]).await;
                let adopted: Adopted =
                    admitted.and_then(|()| self.membership.adopt(adoption.cluster));
                return Ok(wire::encode(&adopted));
            }
            _ if peer.cluster.is_none() => return Err("it belongs to no cluster yet".to_owned()),
            _ => {}
        }
        match kind {
            kind::VOTE | kind::PRE_VOTE => {
                let message: VoteMessage = wire::decode(&body)?;
                let last = message.last_log_id.map(Into::into);
                match self.scrutiny.candidate(peer, &message.vote.into(), last) {
                    Ok(()) => Ok(wire::encode(&self.vote(kind, message).await)),
                    Err(_) => Ok(REFUSED),
                }
            }
            kind::TRANSFER => {
                let message: TransferMessage = wire::decode(&body)?;
                Ok(wire::encode(&self.transfer(peer, message).await))
            }
            kind::HEARTBEAT => Ok(wire::encode(&self.heartbeat(peer, &body).await?)),
            kind::LEADER_CALL => Ok(self.passed_on(wire::decode(&body)?).await),
            kind::PROGRESS => Ok(self.progress(&body)),
            kind::FOREIGN_KEYS => {
                let inner = self.node.get().and_then(Weak::upgrade);
                let is_set =
                    inner.is_some_and(|it| it.receipts.foreign_keys().is_set_since_start());
                Ok(wire::encode(&is_set))
            }
            kind::CALLS => {
                let inner = self.node.get().and_then(Weak::upgrade);
                let inner = inner.ok_or("the node is not complete yet")?;
                Ok(wire::encode(
                    &inner.report_calls(wire::decode(&body)?).await,
                ))
            }
            kind::PAGES => {
                let wanted: Wanted = wire::decode(&body)?;
                let inner = self.node.get().and_then(Weak::upgrade);
                let inner = inner.ok_or("the node is not complete yet")?;
                Ok(blocking(move || inner.cluster.repairs.serve(&wanted)).await)
            }
            kind::JOIN => {
                let joining: Joining = wire::decode(&body)?;
                self.counters.count(NodeCounter::JoinsReceived);
                if joining.raft_id != peer.node {
                    return Err("it asks to join as another node".to_owned());
                }
                Ok(wire::encode(&self.joins(joining).await))
            }
            _ => Err("unknown kind of request".to_owned()),
        }
    }

    /// This node's progress, with its health if the peer's version asks for it.
    fn progress(&self, body: &[u8]) -> Vec<u8> {
        let inner = self.node.get().and_then(Weak::upgrade);
        if body != WITH_HEALTH {
            return wire::encode(&inner.map(|inner| inner.cluster.stand()));
        }
        let reply: ProgressWithHealth = inner.map(|it| (it.cluster.stand(), it.health_report()));
        wire::encode(&reply)
    }

    /// The answer to what another node hands on, if it fits a frame.
    async fn passed_on(&self, call: LeaderCall) -> Vec<u8> {
        let is_repeatable = call.work.is_repeatable();
        if let Work::Run { call, .. } = &call.work {
            self.counters.count(received(*call));
        }
        let answer: LeaderAnswer = match self.node.get().and_then(Weak::upgrade) {
            Some(inner) => inner.answer(call).await,
            None => Err(None),
        };
        let reply = wire::encode(&answer);
        if reply.len() + relay::OVERHEAD_BYTES <= FRAME_BYTES_MAX as usize {
            return reply;
        }
        let why = "the answer is too large to be passed on; ask the leader itself".to_owned();
        refused(if is_repeatable {
            Refusal::Overloaded(why)
        } else {
            Refusal::Unknown(why)
        })
    }

    /// To start a cluster with us needs a permission; to know us does not.
    async fn greeted(&self, greeting: &Greeting) -> Introduction {
        let refused = if greeting.bootstrap_expect > 0 {
            let addr = &greeting.member.raft_addr;
            let caller = greeting.caller.as_ref();
            let admitted = self.gate.admit(addr, caller, &[Permission::Join]).await;
            admitted.and_then(|()| greeting.member.check()).err()
        } else {
            None
        };
        Introduction {
            catch_up: self.images.transfers.catch_up(),
            ..self.membership.introduce(greeting, refused)
        }
    }

    /// Only the leader takes nodes in, and only the leader's users count.
    async fn joins(&self, joining: Joining) -> Joined {
        if let Err(why) = joining.member.check() {
            return Joined::Refused(why);
        }
        self.addresses
            .note(joining.raft_id, &joining.member.raft_addr);
        if let Some(elsewhere) = self.member_changes.leads_elsewhere() {
            return elsewhere;
        }
        // A member was let in once, and is trusted with votes and with the log; that it tells where
        // it is now, or asks whether it still is one, needs nothing more.
        if !joining.returns && !self.member_changes.knows(joining.raft_id) {
            let addr = &joining.member.raft_addr;
            let caller = joining.caller.as_ref();
            let one_of: &[Permission] = if joining.member.replica {
                &[Permission::JoinReadOnly, Permission::Join]
            } else {
                &[Permission::Join]
            };
            if let Err(why) = self.gate.admit(addr, caller, one_of).await {
                return Joined::Unauthorized(why);
            }
        }
        Arc::clone(&self.member_changes).welcome(joining).await
    }

    async fn vote(&self, kind: u8, message: VoteMessage) -> VoteReply {
        let raft = self.raft.get()?;
        let mut request: VoteRequest<TypeConfig> =
            VoteRequest::new(message.vote.into(), message.last_log_id.map(Into::into));
        request.leadership_transfer = message.leadership_transfer;
        let answer = if kind == kind::VOTE {
            raft.vote(request).await
        } else {
            raft.pre_vote(request).await
        };
        let answer = answer.ok()?;
        Some(VoteAnswer {
            vote: answer.vote.into(),
            granted: answer.vote_granted,
            last_log_id: answer.last_log_id.map(Into::into),
        })
    }

    async fn transfer(&self, peer: &PeerIdentity, message: TransferMessage) -> TransferReply {
        self.scrutiny.leader(peer, &message.from.into())?;
        let raft = self.raft.get().ok_or("Raft does not run here")?;
        let last = message.last_log_id.map(Into::into);
        let request = TransferLeaderRequest::new(message.from.into(), message.to, last);
        match raft.handle_transfer_leader(request).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(refused)) => Err(refused.to_string()),
            Err(fatal) => Err(fatal.to_string()),
        }
    }

    /// What came as entries or as a heartbeat, or the answer to it if openraft must not see it.
    fn appended(
        &self,
        peer: &PeerIdentity,
        frame: &Bytes,
    ) -> Result<AppendEntriesRequest<TypeConfig>, AppendReply> {
        let mut request = append_frame::decode(frame).map_err(|what| {
            tracing::warn!(peer = %peer.addr, what, "an append frame is refused");
            AppendReply::Refused
        })?;
        let judged = self.scrutiny.append(peer, &mut request);
        judged.map_err(|_| AppendReply::Refused)?;
        if let Some(Objection { entry, base }) = self.hash_chain.objection(&request) {
            return Err(AppendReply::Objects {
                entry: log_id_of(entry).into(),
                base: log_id_of(base).into(),
            });
        }
        let node = self.node.get().and_then(Weak::upgrade);
        if node.is_some_and(|node| !node.cluster.takes(&request.entries)) {
            return Err(AppendReply::Refused);
        }
        Ok(request)
    }

    async fn heartbeat(&self, peer: &PeerIdentity, body: &Bytes) -> Result<AppendReply, String> {
        let Some(raft) = self.raft.get() else {
            return Ok(AppendReply::Stopped);
        };
        let request = match self.appended(peer, body) {
            Ok(request) => request,
            Err(reply) => return Ok(reply),
        };
        let (last, prev) = (append_frame::last(&request), request.prev_log_id);
        let told = Told::now(&request, &self.node);
        let Ok(response) = raft.append_entries(request).await else {
            return Ok(AppendReply::Stopped);
        };
        let reply = match response {
            AppendEntriesResponse::Success => AppendReply::Matching(last.map(Into::into)),
            AppendEntriesResponse::PartialSuccess(upto) => {
                AppendReply::Matching(upto.map(Into::into))
            }
            AppendEntriesResponse::Conflict => {
                AppendReply::Conflict(prev.ok_or("a conflict with nothing")?.into())
            }
            AppendEntriesResponse::HigherVote(vote) => AppendReply::HigherVote(vote.into()),
        };
        told.accepted(&self.node, reply);
        Ok(reply)
    }
}

/// What a message from the leader tells besides its entries: that the leader was there, and what it
/// knew to be committed.
#[derive(Clone, Copy)]
struct Told {
    at: Instant,
    committed: u64,
}

impl Told {
    fn now(request: &AppendEntriesRequest<TypeConfig>, node: &OnceLock<Weak<Inner>>) -> Self {
        let at = Instant::now();
        if let Some(inner) = node.get().and_then(Weak::upgrade) {
            inner
                .cluster
                .contact
                .arrived(at, request.vote.leader_id.node_id);
        }
        Self {
            at,
            committed: request.leader_commit.map_or(0, |id| id.index),
        }
    }

    /// Takes note of it, unless the message was refused: then it was not from the leader.
    fn accepted(self, node: &OnceLock<Weak<Inner>>, reply: AppendReply) {
        let from_leader = matches!(reply, AppendReply::Conflict(_) | AppendReply::Matching(_));
        let inner = node.get().and_then(Weak::upgrade);
        if let Some(inner) = inner.filter(|_| from_leader) {
            let applied = inner.cluster.frontier.reached().index();
            inner
                .cluster
                .contact
                .heard(self.at, self.committed, applied);
        }
    }
}

/// What a call from another node counts as.
fn received(call: Call) -> NodeCounter {
    match call {
        Call::Execute => NodeCounter::ExecutesReceived,
        Call::Query(_) => NodeCounter::QueriesReceived,
        Call::Request(_) => NodeCounter::RequestsReceived,
    }
}

/// Serves one append stream until either side ends it.
async fn append(
    peers: &Arc<Peers>,
    peer: PeerIdentity,
    raft: &Raft,
    frames: FrameReader,
    mut replies: FrameWriter,
) -> Result<(), String> {
    let (arriving, node) = (Arc::clone(peers), &peers.node);
    // What ends the stream, if this node does not take it; all before that is answered first.
    let refused = Arc::<OnceLock<AppendReply>>::default();
    let refusing = Arc::clone(&refused);
    // One for each request that is not answered yet; they are answered in order.
    let (note, mut told) = mpsc::unbounded_channel();
    let requests = stream::unfold(
        (frames, note, arriving, refusing),
        move |state| async move {
            let (mut frames, note, arriving, refusing) = state;
            let frame = frames.next().await.ok().flatten()?;
            match arriving.appended(&peer, &frame) {
                Ok(request) => {
                    // Without a receiver there are no answers any more.
                    let _ = note.send(Told::now(&request, &arriving.node));
                    Some((request, (frames, note, arriving, refusing)))
                }
                Err(reply) => {
                    refusing.get_or_init(|| reply);
                    None
                }
            }
        },
    );
    let answers = raft.stream_append(requests);
    pin_mut!(answers);
    while let Some(answer) = answers.next().await {
        let reply = match answer {
            Ok(Ok(upto)) => AppendReply::Matching(upto.map(Into::into)),
            Ok(Err(StreamAppendError::Conflict(id))) => AppendReply::Conflict(id.into()),
            Ok(Err(StreamAppendError::HigherVote(vote))) => AppendReply::HigherVote(vote.into()),
            Err(_fatal) => AppendReply::Stopped,
        };
        if let Ok(told) = told.try_recv() {
            told.accepted(node, reply);
        }
        let sent = replies.send(&wire::encode(&reply), &[]).await;
        sent.map_err(|error| error.to_string())?;
    }
    if let Some(reply) = refused.get() {
        let sent = replies.send(&wire::encode(reply), &[]).await;
        sent.map_err(|error| error.to_string())?;
    }
    replies.finish();
    Ok(())
}

/// Receives a database as far as it differs, installs it through Raft, and answers.
async fn receive_snapshot(
    peers: &Peers,
    peer: &PeerIdentity,
    first: &Bytes,
    mut frames: FrameReader,
    mut replies: FrameWriter,
) -> Result<(), String> {
    let vote: VoteMirror = wire::decode(first)?;
    let transfer = peers.images.transfers.begin(peer.node, false);
    let vote = vote.into();
    let reply = receive_image(peers, peer, vote, &transfer, &mut frames, &mut replies).await;
    match &reply {
        Ok(_) => {
            let bytes = transfer.bytes();
            tracing::info!(bytes, "the received database is installed");
            // It is left if Raft had all of it already.
            peers.images.forget(Duration::ZERO).await;
        }
        Err(what) => tracing::warn!(what, "the database is not received to its end"),
    }
    let verdict = Reply::Verdict(reply).encode();
    let sent = replies.send(&verdict, &[]).await;
    sent.map_err(|error| error.to_string())?;
    replies.finish();
    Ok(())
}

async fn receive_image(
    peers: &Peers,
    peer: &PeerIdentity,
    vote: Vote,
    transfer: &Transfer,
    frames: &mut FrameReader,
    replies: &mut FrameWriter,
) -> SnapshotReply {
    let raft = peers.raft.get().ok_or("Raft does not run here")?;
    peers.scrutiny.leader(peer, &vote)?;
    let node = peers.node.get().and_then(Weak::upgrade);
    let node = node.ok_or("the node is not complete yet")?;
    let (owner, receipts) = (Arc::clone(&node.owner), Arc::clone(&node.receipts));
    drop(node);
    let judge = |manifest: &Manifest| peers.scrutiny.image(peer, &vote, manifest);
    let arriving = peers
        .images
        .receive((&owner, &receipts), transfer, frames, replies, judge);
    install(raft, vote, arriving.await?).await
}

/// Receives data for the database on behalf of the node that a client sent it to.
async fn receive_load(
    node: Option<Arc<Inner>>,
    first: &Bytes,
    frames: FrameReader,
    mut replies: FrameWriter,
) -> Result<(), String> {
    let call = wire::decode(first)?;
    let reply = match node {
        Some(inner) => inner.receive_load(call, frames).await?,
        None => Err(None),
    };
    let sent = replies.send(&wire::encode(&reply), &[]).await;
    sent.map_err(|error| error.to_string())?;
    replies.finish();
    Ok(())
}

/// The answer to a call that nobody was asked to do.
fn refused(refusal: Refusal) -> Vec<u8> {
    let answer: LeaderAnswer = Err(Some(refusal));
    wire::encode(&answer)
}

/// The answer to a request that is refused, whatever its kind: no message is empty.
const REFUSED: Vec<u8> = Vec::new();

async fn install(raft: &Raft, vote: Vote, arrival: Arrival) -> SnapshotReply {
    let manifest = &arrival.manifest;
    // A leader that was deposed meanwhile may have applied entries of its successor; openraft takes
    // a snapshot beyond the leader's own term for a broken promise.
    let (applied, leader) = (manifest.applied, vote.leader_id);
    if (applied.term, applied.node) > (leader.term, leader.node_id) {
        return Err("the image is newer than the leadership it was sent under".to_owned());
    }
    let applied = log_id_of(applied);
    // openraft ends the process if an image contradicts what is committed here. Once it has taken
    // the vote no other leader can have more committed before the image is looked at.
    let heartbeat = AppendEntriesRequest {
        vote,
        prev_log_id: None,
        entries: Vec::new(),
        leader_commit: None,
    };
    let followed = raft.append_entries(heartbeat).await;
    if let AppendEntriesResponse::HigherVote(higher) =
        followed.map_err(|fatal| fatal.to_string())?
    {
        return Ok(higher.into());
    }
    let committed = raft.with_raft_state(|state| state.local_committed().copied());
    let committed = committed.await.map_err(|fatal| fatal.to_string())?;
    if committed.is_some_and(|committed| !agree(&applied, &committed)) {
        return Err("the image contradicts what is committed here".to_owned());
    }
    let meta = SnapshotMeta {
        last_log_id: Some(applied),
        last_membership: manifest.membership.clone(),
    };
    let snapshot = Snapshot {
        meta,
        snapshot: SnapshotData::Incoming(Box::new(arrival)),
    };
    let response = raft.install_full_snapshot(vote, snapshot).await;
    response
        .map(|response| response.vote.into())
        .map_err(|fatal| fatal.to_string())
}
