//! Sends one heartbeat per pair of hosts, in place of the heartbeats of all named groups.
//!
//! Each interval, a host collects a `Claim` from every replica that leads, and sends each peer
//! those that concern it. The peer shows each claim to its own replica, and answers. That takes a
//! few reads of memory per group, and wakes none of its tasks; see `crate::leadership::liveness`.
//!
//! The messages travel in order on one stream, so a [`Heartbeat`] has only the claims that have
//! changed. A new stream starts with none. An [`Answer`] lists only the exceptions. A group sends
//! its own heartbeats while a member's host is connected but has not answered on the stream.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, mpsc, watch};

use crate::leadership::liveness::{Claim, Liveness, Verdict};
use crate::peers::quorum::Quorum;
use wallaby_runtime::peers::call::Rejection;
use wallaby_runtime::peers::message::{decode, encode};
use wallaby_runtime::tasks::Tasks;
use wallaby_runtime::tasks::timers::wait_for_multiple;
use wallaby_transport::{
    BoxFuture, FrameReader, FrameWriter, GroupId, Handler, Peer, PeerReplica, Priority,
};

/// The reserved group ID under which a host serves the heartbeats of others.
pub const SERVICE: GroupId = GroupId(u128::MAX - 2);

/// The claims that are new or have changed, and with `None` those that have ended.
#[derive(Deserialize, Serialize)]
pub struct Heartbeat(Vec<(GroupId, Option<Claim>)>);

/// The verdicts on the current claims, except for `Verdict::Follows`.
#[derive(Deserialize, Serialize)]
pub struct Answer(BTreeMap<GroupId, Verdict>);

/// The named replicas of a host. Clones share their state.
#[derive(Clone, Default)]
pub struct HostHeartbeats {
    replicas: Arc<Mutex<BTreeMap<GroupId, Liveness>>>,
    registered: Arc<Notify>,
}

/// Removes a replica when it is dropped.
pub(crate) struct Registration(HostHeartbeats, GroupId);

impl Drop for Registration {
    fn drop(&mut self) {
        // The replica may hold the last handle of its log, which must not close under the lock.
        let removed = self.0.replicas.lock().remove(&self.1);
        drop(removed);
    }
}

/// The claims for one peer in the order of their groups, each with the recipient of its verdict.
type Claims = Vec<(GroupId, Claim, Quorum)>;

/// The heartbeats to one peer. Dropping the link ends its task.
#[derive(Default)]
struct Link {
    next: Claims,
    published: watch::Sender<Arc<Claims>>,
    /// Whether the groups can omit their own heartbeats to this peer. That is so if the peer
    /// responds on the heartbeat stream, or is down, so that no heartbeat would reach it.
    is_sufficient: Arc<AtomicBool>,
}

impl HostHeartbeats {
    pub(crate) fn register(&self, group: GroupId, replica: Liveness) -> Registration {
        self.replicas.lock().insert(group, replica);
        self.registered.notify_one();
        Registration(self.clone(), group)
    }

    /// Sends the heartbeats until `tasks` is closed. `peer` finds the [`SERVICE`] of a named node.
    pub async fn run(
        self,
        interval: Duration,
        lease: Duration,
        tasks: Tasks,
        peer: impl Fn(&str) -> Option<Peer> + Clone + Send + 'static,
    ) {
        let mut links = BTreeMap::<String, Link>::new();
        self.registered.notified().await;
        loop {
            let is_crowded = self.replicas.lock().len() > CROWD;
            wait_for_multiple(if is_crowded {
                interval.max(lease / 4)
            } else {
                interval
            })
            .await;
            let now = Instant::now();
            for (group, replica) in &mut *self.replicas.lock() {
                replica.beat(now, |node, claim, quorum| {
                    let link = match links.get_mut(node) {
                        Some(link) => link,
                        None => links.entry(node.to_owned()).or_default(),
                    };
                    // While a node replaces its replica, the old and the new one are both members.
                    // A heartbeat carries only one claim per group, so Raft must send its own
                    // heartbeats.
                    if link.next.last().is_some_and(|(last, ..)| last == group) {
                        return false;
                    }
                    link.next.push((*group, claim, quorum.clone()));
                    link.is_sufficient.load(Ordering::Relaxed)
                });
            }
            links.retain(|_, link| !link.next.is_empty());
            for (node, link) in &mut links {
                if link.published.is_closed() {
                    let (peer, node) = (peer.clone(), node.clone());
                    let sending = keep_sending(
                        move || peer(&node),
                        link.published.subscribe(),
                        Arc::clone(&link.is_sufficient),
                    );
                    tasks.spawn("send heartbeats", sending);
                }
                let empty = Vec::with_capacity(link.next.len());
                link.published
                    .send_replace(Arc::new(std::mem::replace(&mut link.next, empty)));
            }
        }
    }

    /// Answers the heartbeats of one stream until it fails.
    async fn answer(self, mut frames: FrameReader, mut replies: FrameWriter) -> Option<()> {
        let mut claims = BTreeMap::new();
        while claims.len() <= CLAIMS_MAX {
            let Heartbeat(changes) = decode(&frames.next().await.ok()??).ok()?;
            for (group, claim) in changes {
                match claim {
                    Some(claim) => claims.insert(group, claim),
                    None => claims.remove(&group),
                };
            }
            replies
                .send(&encode(&self.judge(&claims)), &[])
                .await
                .ok()?;
        }
        None
    }

    fn judge(&self, claims: &BTreeMap<GroupId, Claim>) -> Answer {
        let now = Instant::now();
        let mut replicas = self.replicas.lock();
        let verdicts = claims.iter().map(|(group, claim)| {
            let replica = replicas.get_mut(group);
            (
                *group,
                replica.map_or(Verdict::Absent, |replica| replica.judge(claim, now)),
            )
        });
        Answer(
            verdicts
                .filter(|(_, verdict)| *verdict != Verdict::Follows)
                .collect(),
        )
    }
}

impl Handler for HostHeartbeats {
    fn request(&self, _: PeerReplica, _: u8, _: Bytes) -> BoxFuture<'static, Bytes> {
        Box::pin(async { Rejection::UnknownKind.encode().into() })
    }

    fn stream(
        &self,
        _: PeerReplica,
        _: u8,
        _: Bytes,
        frames: FrameReader,
        replies: FrameWriter,
    ) -> BoxFuture<'static, ()> {
        let answering = self.clone().answer(frames, replies);
        Box::pin(async { answering.await.unwrap_or_default() })
    }
}

async fn keep_sending(
    peer: impl Fn() -> Option<Peer>,
    mut claims: watch::Receiver<Arc<Claims>>,
    is_sufficient: Arc<AtomicBool>,
) {
    while claims.changed().await.is_ok() {
        let peer = peer();
        if let Some(peer) = &peer {
            exchange(peer, &mut claims, &is_sufficient).await;
        }
        let is_down = peer.is_some_and(|peer| peer.remote().is_none());
        is_sufficient.store(is_down, Ordering::Relaxed);
    }
}

/// Sends heartbeats on one stream until it fails, without waiting for each answer.
async fn exchange(
    peer: &Peer,
    claims: &mut watch::Receiver<Arc<Claims>>,
    is_sufficient: &AtomicBool,
) -> Option<()> {
    let (mut writer, mut reader) = peer
        .open_stream(0, Priority::Control, Bytes::new())
        .await
        .ok()?;
    let (in_flight, mut unanswered) = mpsc::channel(UNANSWERED_MAX);
    let sending = async {
        let mut last = Arc::default();
        loop {
            let slot = in_flight.reserve().await.ok()?;
            let next = Arc::clone(&claims.borrow_and_update());
            slot.send((Instant::now(), Arc::clone(&next)));
            writer
                .send(&encode(&difference(&last, &next)), &[])
                .await
                .ok()?;
            last = next;
            claims.changed().await.ok()?;
        }
    };
    let receiving = async {
        loop {
            let Answer(exceptions) = decode(&reader.next().await.ok()??).ok()?;
            let (sent, claims): (_, Arc<Claims>) = unanswered.try_recv().ok()?;
            is_sufficient.store(true, Ordering::Relaxed);
            for (group, claim, quorum) in claims.iter() {
                claim.conclude(
                    *exceptions.get(group).unwrap_or(&Verdict::Follows),
                    sent,
                    quorum,
                );
            }
        }
    };
    tokio::select! {
        biased;
        ended = receiving => ended,
        ended = sending => ended,
    }
}

fn difference(old: &Claims, new: &Claims) -> Heartbeat {
    let mut changes = Vec::new();
    let mut old = old.iter().peekable();
    for (group, claim, _) in new {
        while let Some((ended, ..)) = old.next_if(|(other, ..)| other < group) {
            changes.push((*ended, None));
        }
        if old
            .next_if(|(other, ..)| other == group)
            .is_none_or(|(_, known, _)| known != claim)
        {
            changes.push((*group, Some(*claim)));
        }
    }
    changes.extend(old.map(|(ended, ..)| (*ended, None)));
    Heartbeat(changes)
}

/// With more replicas than this, the host sends at most four heartbeats per lease, because
/// collecting the claims becomes expensive.
const CROWD: usize = 256;
/// The maximum number of heartbeats that await a response on one stream. It is enough for a round
/// trip that lasts several leases.
const UNANSWERED_MAX: usize = 32;
/// More groups than a host can have open.
const CLAIMS_MAX: usize = 1 << 17;
