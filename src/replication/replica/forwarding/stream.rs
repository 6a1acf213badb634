//! Forwards many client writes to the leader over one multiplexed stream.
//!
//! A stream per write would cost both nodes more than the write itself. Writes that arrive at about
//! the same time therefore share a frame, and so do the replies to a batch. Each write is still
//! cancelled individually when its client disconnects, and no reply waits for another.
//!
//! In both directions, a frame is a table followed by the bodies ([`ForwardedRequest`] or
//! [`ForwardedReply`]) in table order. Integers are little-endian:
//!
//! | Size | Field | Meaning |
//! |---|---|---|
//! | 4 | count | number of table rows, each with the next two fields |
//! | 8 | number | identifies the write on this stream |
//! | 4 | length | length of the body; 2^32 - 1 cancels the write and has no body |
//!
//! [`ForwardedReply`]: crate::forwarding::messages::ForwardedReply
//! [`ForwardedRequest`]: crate::forwarding::messages::ForwardedRequest

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use futures_util::StreamExt as _;
use futures_util::future::{AbortHandle, abortable};
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::task::yield_now;

use crate::forwarding::peer_error::{MalformedFrame, PeerError};
use wallaby_runtime::auth::client::ClientKey;
use wallaby_runtime::peers::call::{Call, CallError, open, receive as decode_response};
use wallaby_runtime::request;
use wallaby_runtime::tasks::Tasks;
use wallaby_transport::{FrameReader, FrameWriter, Peer, ProtocolVersion, TransportError};

/// Opens the stream.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct ForwardStream;
request!(ForwardStream, Data, ForwardStream);

/// A write's number and its request or reply body. An item without a body cancels the write.
pub(crate) type Item = (u64, Option<Bytes>);
type ReplySender = oneshot::Sender<Result<Bytes, TransportError>>;

/// Forwards writes to the current leader.
pub(crate) struct WriteForwarder {
    tasks: Tasks,
    stream: Mutex<Option<LeaderStream>>,
    /// The permits of each client that has outstanding writes. Without them, one client could fill
    /// the stream, and the writes of others would never reach the leader's fair queue.
    shares: Mutex<BTreeMap<ClientKey, Weak<Semaphore>>>,
}

/// The stream to one leader.
#[derive(Clone)]
struct LeaderStream {
    node: u64,
    addr: String,
    /// The version in which the writes are encoded.
    version: ProtocolVersion,
    commands: mpsc::UnboundedSender<Command>,
    numbers: Arc<AtomicU64>,
    permits: Arc<Semaphore>,
}

enum Command {
    Send(Write),
    Cancel(u64),
}

struct Write {
    number: u64,
    body: Bytes,
    reply: ReplySender,
    race: SendRace,
}

/// Decides the race between sending a queued write and cancelling it. Only one side can take the
/// write, so a cancelling client knows whether the leader may have received it.
#[derive(Clone, Default)]
struct SendRace(Arc<OnceLock<Side>>);

#[derive(Clone, Copy, Eq, PartialEq)]
enum Side {
    /// The write is being sent.
    Stream,
    /// The write was cancelled before it was sent.
    Client,
}

impl SendRace {
    /// Takes the write for `by` unless the other side has it, and returns the winner.
    fn take(&self, by: Side) -> Side {
        *self.0.get_or_init(|| by)
    }

    fn is_sent(&self) -> bool {
        self.0.get() == Some(&Side::Stream)
    }
}

impl WriteForwarder {
    pub(crate) fn new(tasks: &Tasks) -> Self {
        Self {
            tasks: tasks.clone(),
            stream: Mutex::default(),
            shares: Mutex::default(),
        }
    }

    /// Forwards a write. Equivalent to [`wallaby_runtime::peers::call::call`].
    pub(crate) async fn call<C: Call>(
        &self,
        peer: &Peer,
        node: u64,
        request: &C,
        timeout: Duration,
    ) -> Result<C::Response, CallError> {
        let version = peer.version();
        let body = Bytes::from(request.encode(version));
        // A large write would delay the others on the shared stream.
        let (response, version) = if body.len() > BODY_BYTES_MAX {
            let body = |used| {
                if used == version {
                    body
                } else {
                    request.encode(used).into()
                }
            };
            peer.request_with(C::KIND as u8, C::PRIORITY, body, timeout)
                .await?
        } else {
            (
                self.request(peer, node, version, body, timeout).await?,
                version,
            )
        };
        decode_response::<C>(response, version).await
    }

    async fn request(
        &self,
        peer: &Peer,
        node: u64,
        version: ProtocolVersion,
        body: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, TransportError> {
        let stream = self.stream(peer, node, version);
        let race = SendRace::default();
        let exchange = async {
            let share = self.share(ClientKey::current());
            let _own_permit = share.acquire().await;
            let _permit = stream.permits.acquire().await;
            let number = stream.numbers.fetch_add(1, Ordering::Relaxed);
            let (reply, reply_channel) = oneshot::channel();
            let mut waiting = CancelOnDrop {
                outstanding: Some(number),
                race: &race,
                commands: &stream.commands,
            };
            let write = Write {
                number,
                body,
                reply,
                race: race.clone(),
            };
            // A closed stream drops the write, like any other write that it has not sent.
            drop(stream.commands.send(Command::Send(write)));
            let reply = reply_channel.await.ok();
            waiting.outstanding = None;
            reply
        };
        let exchanged = tokio::time::timeout(timeout, exchange).await;
        match exchanged {
            Ok(Some(reply)) => reply,
            Ok(None) if race.is_sent() => Err(closed(peer, "the forwarding task has stopped")),
            Ok(None) => Err(unreachable(peer, "the forwarding stream is closed")),
            Err(_) if race.is_sent() => {
                let addr = peer.addr().to_owned();
                let after = timeout;
                Err(TransportError::TimedOut { addr, after })
            }
            Err(_) => Err(unreachable(peer, &format!("not sent within {timeout:?}"))),
        }
    }

    fn share(&self, client: ClientKey) -> Arc<Semaphore> {
        let mut shares = self.shares.lock();
        shares
            .get(&client)
            .and_then(Weak::upgrade)
            .unwrap_or_else(|| {
                shares.retain(|_, share| share.strong_count() > 0);
                let share = Arc::new(Semaphore::new(CLIENT_WRITES_MAX));
                shares.insert(client, Arc::downgrade(&share));
                share
            })
    }

    /// Returns the stream to `node`, opening it if necessary. The stream to a previous leader
    /// closes once its outstanding writes are done.
    fn stream(&self, peer: &Peer, node: u64, version: ProtocolVersion) -> LeaderStream {
        let mut stream = self.stream.lock();
        let is_same = |stream: &&LeaderStream| {
            (stream.node, &*stream.addr, stream.version) == (node, peer.addr(), version)
                && !stream.commands.is_closed()
        };
        if let Some(stream) = stream.as_ref().filter(is_same) {
            return stream.clone();
        }
        let (commands, receiver) = mpsc::unbounded_channel();
        // On the clients' runtime, the stream wakes no other thread for each write.
        let run = run_stream(peer.clone(), version, receiver);
        tokio::spawn(self.tasks.adopt("forward writes", run));
        let fresh = LeaderStream {
            node,
            addr: peer.addr().to_owned(),
            version,
            commands,
            numbers: Arc::default(),
            permits: Arc::new(Semaphore::new(WRITES_MAX)),
        };
        stream.insert(fresh).clone()
    }
}

/// Cancels an outstanding write when dropped.
struct CancelOnDrop<'l> {
    outstanding: Option<u64>,
    race: &'l SendRace,
    commands: &'l mpsc::UnboundedSender<Command>,
}

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        if let Some(number) = self.outstanding
            && self.race.take(Side::Client) == Side::Stream
        {
            // A closed stream has already cancelled all its writes.
            let _ = self.commands.send(Command::Cancel(number));
        }
    }
}

/// The reply channels of the writes that have been sent, by number.
type Waiters = Mutex<HashMap<u64, ReplySender>>;

/// Drives a stream until it fails or all its handles are dropped.
async fn run_stream(
    peer: Peer,
    version: ProtocolVersion,
    mut commands: mpsc::UnboundedReceiver<Command>,
) {
    let waiters = Waiters::default();
    let error = match open(&peer, &ForwardStream).await {
        // The writes were encoded before the connection existed. Their retries use its version.
        Ok((_, _, used)) if used != version => closed(&peer, "the protocol version has changed"),
        Ok((writer, reader, _)) => tokio::select! {
            error = send(&peer, &mut commands, writer, &waiters) => error,
            error = receive(&peer, reader, &waiters) => error,
        },
        Err(error) => error,
    };
    let sent = std::mem::take(&mut *waiters.lock());
    for reply in sent.into_values() {
        let _ = reply.send(Err(match error {
            TransportError::StreamRejected { .. } => error.clone(),
            // The leader may or may not have executed the write.
            _ => closed(&peer, &error.to_string()),
        }));
    }
    commands.close();
    while let Ok(command) = commands.try_recv() {
        if let Command::Send(write) = command {
            let _ = write
                .reply
                .send(Err(unreachable(&peer, &error.to_string())));
        }
    }
}

async fn send(
    peer: &Peer,
    commands: &mut mpsc::UnboundedReceiver<Command>,
    mut writer: FrameWriter,
    waiters: &Waiters,
) -> TransportError {
    while let Some(first) = commands.recv().await {
        // Let other connections add their pending writes to this frame.
        yield_now().await;
        let mut items = Vec::new();
        let mut bytes = 0;
        let mut next = Some(first);
        while let Some(command) = next {
            match command {
                Command::Send(write) if write.race.take(Side::Stream) == Side::Client => {}
                Command::Send(write) => {
                    bytes += write.body.len();
                    let earlier = waiters.lock().insert(write.number, write.reply);
                    assert!(earlier.is_none(), "each forwarded write has its own number");
                    items.push((write.number, Some(write.body)));
                }
                Command::Cancel(number) => {
                    let is_outstanding = waiters.lock().remove(&number).is_some();
                    items.extend(is_outstanding.then_some((number, None)));
                }
            }
            next = (bytes < FRAME_BYTES)
                .then(|| commands.try_recv().ok())
                .flatten();
        }
        if items.is_empty() {
            continue;
        }
        let (table, bodies) = encode(&items);
        if let Err(error) = writer.send(&table, &bodies).await {
            return error;
        }
    }
    writer.finish();
    closed(peer, "the forwarding stream is no longer in use")
}

async fn receive(peer: &Peer, mut reply_queue: FrameReader, waiters: &Waiters) -> TransportError {
    loop {
        let frame = match reply_queue.next().await {
            Ok(Some(frame)) => frame,
            Ok(None) => return closed(peer, "the peer closed the stream"),
            Err(error) => return error,
        };
        let items = match decode(&frame) {
            Ok(items) => items,
            Err(error) => {
                return TransportError::Corrupt {
                    what: error.to_string(),
                };
            }
        };
        for (number, body) in items {
            if let (Some(reply), Some(body)) = (waiters.lock().remove(&number), body) {
                // The client may have disconnected.
                let _ = reply.send(Ok(body));
            }
        }
    }
}

/// Serves the writes that a peer forwards until the peer closes the stream. A write is dropped if
/// the peer cancels it or the stream fails.
///
/// All writes run in one task. The writes of a batch arrive and complete together, and a task per
/// write would cause a thread wakeup for each.
pub(crate) async fn serve<F>(
    mut frames: FrameReader,
    replies: FrameWriter,
    handle_write: impl Fn(Bytes) -> F,
) -> Result<(), PeerError>
where
    F: Future<Output = Vec<u8>>,
{
    let (reply_channel, reply_queue) = mpsc::unbounded_channel();
    let reading = async move {
        let mut running = FuturesUnordered::new();
        let mut handles = HashMap::new();
        let mut is_open = true;
        loop {
            tokio::select! {
                biased;
                Some((number, body)) = running.next() => {
                    handles.remove(&number);
                    if let Ok(body) = body {
                        // The receiver is gone only if the stream has ended.
                        let _ = reply_channel.send((number, Some(Bytes::from(body))));
                    }
                }
                frame = frames.next(), if is_open && running.len() < WRITES_MAX => {
                    let Some(frame) = frame? else {
                        is_open = false;
                        continue;
                    };
                    for (number, body) in decode(&frame)? {
                        let Some(body) = body else {
                            let cancelled = handles.remove(&number);
                            cancelled.iter().for_each(AbortHandle::abort);
                            continue;
                        };
                        let (serving, handle) = abortable(handle_write(body));
                        running.push(async move { (number, serving.await) });
                        handles.insert(number, handle);
                    }
                }
                else => return Ok(()),
            }
        }
    };
    tokio::try_join!(reading, reply(reply_queue, replies)).map(drop)
}

async fn reply(
    mut reply_queue: mpsc::UnboundedReceiver<Item>,
    mut replies: FrameWriter,
) -> Result<(), PeerError> {
    while let Some(first) = reply_queue.recv().await {
        // The writes of a batch complete together, so let the other replies arrive.
        yield_now().await;
        let length = |item: &Item| item.1.as_ref().map_or(0, Bytes::len);
        let mut bytes = length(&first);
        let mut items = vec![first];
        while bytes < FRAME_BYTES
            && let Ok(next) = reply_queue.try_recv()
        {
            // A large reply gets its own frame, so that no frame exceeds the size limit.
            if length(&next) > BODY_BYTES_MAX {
                let (table, bodies) = encode(&[next]);
                replies.send(&table, &bodies).await?;
                continue;
            }
            bytes += length(&next);
            items.push(next);
        }
        let (table, bodies) = encode(&items);
        replies.send(&table, &bodies).await?;
    }
    replies.finish();
    Ok(())
}

pub(crate) fn encode(items: &[Item]) -> (Vec<u8>, Vec<Bytes>) {
    let mut table = Vec::with_capacity(COUNT_BYTES + items.len() * ROW_BYTES);
    let count = u32::try_from(items.len()).expect("the item count fits in 32 bits");
    table.extend_from_slice(&count.to_le_bytes());
    for (number, body) in items {
        let length = body.as_ref().map_or(CANCELLED, |body| {
            u32::try_from(body.len()).expect("the message length fits in 32 bits")
        });
        table.extend_from_slice(&number.to_le_bytes());
        table.extend_from_slice(&length.to_le_bytes());
    }
    let bodies = items.iter().filter_map(|(_, body)| body.clone());
    (table, bodies.collect())
}

pub(crate) fn decode(frame: &Bytes) -> Result<Vec<Item>, MalformedFrame> {
    let mut rest = frame.clone();
    let count = rest.try_get_u32_le().map_err(|_| MalformedFrame)? as usize;
    let table_bytes = count
        .checked_mul(ROW_BYTES)
        .filter(|bytes| *bytes <= rest.len());
    let mut table = rest.split_to(table_bytes.ok_or(MalformedFrame)?);
    let mut items = Vec::with_capacity(count);
    while table.has_remaining() {
        let number = table.get_u64_le();
        let length = table.get_u32_le();
        let body = match length {
            CANCELLED => None,
            length if length as usize <= rest.len() => Some(rest.split_to(length as usize)),
            _ => return Err(MalformedFrame),
        };
        items.push((number, body));
    }
    if rest.is_empty() {
        Ok(items)
    } else {
        Err(MalformedFrame)
    }
}

fn unreachable(peer: &Peer, reason: &str) -> TransportError {
    let addr = peer.addr().to_owned();
    let reason = reason.to_owned();
    TransportError::Unreachable { addr, reason }
}

fn closed(peer: &Peer, reason: &str) -> TransportError {
    let addr = peer.addr().to_owned();
    let reason = reason.to_owned();
    TransportError::Closed { addr, reason }
}

const COUNT_BYTES: usize = 4;
const ROW_BYTES: usize = 8 + 4;
const CANCELLED: u32 = u32::MAX;
/// The framing overhead of a reply that is alone in its frame.
pub(crate) const OVERHEAD_BYTES: usize = COUNT_BYTES + ROW_BYTES;
/// A larger write is sent on its own stream.
const BODY_BYTES_MAX: usize = 64 << 10;
/// No more items are added to a frame of this size.
const FRAME_BYTES: usize = 1 << 20;
/// The maximum number of outstanding writes per stream. Further writes wait.
const WRITES_MAX: usize = 4 * CLIENT_WRITES_MAX;
/// The same for one client: enough for a full batch.
const CLIENT_WRITES_MAX: usize = 1024;

#[cfg(test)]
mod tests {
    use super::*;
    use wallaby_transport::{BoxFuture, Endpoint, EndpointOptions, Handler, PeerReplica, Security};

    fn frame(items: &[Item]) -> Bytes {
        let (mut frame, bodies) = encode(items);
        bodies.iter().for_each(|body| frame.extend_from_slice(body));
        Bytes::from(frame)
    }

    fn forwarder() -> WriteForwarder {
        WriteForwarder::new(&Tasks::new(&Arc::default()))
    }

    fn endpoint(node: u64) -> Endpoint {
        let options = EndpointOptions {
            bind: "127.0.0.1:0".parse().expect("an address"),
            security: Security::Loopback,
            node,
            versions: wallaby_transport::VersionRange::SUPPORTED,
            cluster: None,
            keep_alive: LONG,
            idle_timeout: LONG,
            connect_timeout: LONG,
        };
        Endpoint::bind(&options).expect("a free port")
    }

    /// Far longer than any test.
    const LONG: Duration = Duration::from_secs(600);
    const SHORT: Duration = Duration::from_millis(100);

    #[tokio::test]
    async fn unsent_write_is_reported_as_undelivered() {
        // This socket receives packets but never replies.
        let unresponsive = std::net::UdpSocket::bind("127.0.0.1:0").expect("a free port");
        let addr = unresponsive
            .local_addr()
            .expect("the socket is bound")
            .to_string();
        let endpoint = endpoint(1);
        let forwarder = forwarder();
        let peer = endpoint.peer(&addr, Some(2));
        let reply = forwarder.request(
            &peer,
            2,
            peer.version(),
            Bytes::from_static(b"write"),
            SHORT,
        );
        let error = reply.await.expect_err("the peer is unreachable");
        assert!(error.nothing_was_delivered(), "{error}");
    }

    /// A leader that accepts every request and never replies.
    struct UnresponsiveLeader;

    impl Handler for UnresponsiveLeader {
        fn request(&self, _: PeerReplica, _: u8, _: Bytes) -> BoxFuture<'static, Bytes> {
            Box::pin(std::future::pending())
        }

        fn stream(
            &self,
            _: PeerReplica,
            _: u8,
            _: Bytes,
            frames: FrameReader,
            replies: FrameWriter,
        ) -> BoxFuture<'static, ()> {
            Box::pin(async {
                let _open = (frames, replies);
                std::future::pending::<()>().await;
            })
        }
    }

    #[tokio::test]
    async fn sent_write_without_reply_has_unknown_outcome() {
        let leader = endpoint(2);
        let endpoint = endpoint(1);
        leader.serve(Arc::new(UnresponsiveLeader));
        let peer = endpoint.peer(&leader.local_addr().to_string(), Some(2));
        peer.connect().await.expect("the handshake succeeds");
        let forwarder = forwarder();
        let reply = forwarder.request(
            &peer,
            2,
            peer.version(),
            Bytes::from_static(b"write"),
            10 * SHORT,
        );
        let error = reply.await.expect_err("the leader never replies");
        assert!(!error.nothing_was_delivered(), "{error}");
    }

    #[tokio::test]
    async fn write_to_a_replaced_replica_is_reported_as_undelivered() {
        let leader = endpoint(2);
        let endpoint = endpoint(1);
        leader.serve(Arc::new(UnresponsiveLeader));
        let peer = endpoint.peer(&leader.local_addr().to_string(), Some(2));
        let peer = peer.with_header(wallaby_transport::StreamHeader {
            database: wallaby_transport::GroupId::DEFAULT,
            from: 1,
            to: Some(3),
        });
        let forwarder = forwarder();
        let reply = forwarder.request(&peer, 3, peer.version(), Bytes::from_static(b"write"), LONG);
        let error = reply.await.expect_err("the leader has no such replica");
        assert!(error.nothing_was_delivered(), "{error}");
    }

    #[test]
    fn frame_round_trips() {
        let body = |text: &'static str| Some(Bytes::from_static(text.as_bytes()));
        let items = vec![(7, body("first")), (u64::MAX, None), (8, body(""))];
        assert_eq!(decode(&frame(&items)), Ok(items));
        assert_eq!(decode(&frame(&[])), Ok(Vec::new()));
    }

    #[test]
    fn truncated_frames_fail_and_bit_flips_do_not_panic() {
        let bytes = frame(&[(1, Some(Bytes::from_static(b"body"))), (2, None)]);
        for length in 0..bytes.len() {
            assert!(decode(&bytes.slice(..length)).is_err(), "{length} bytes");
        }
        for bit in 0..bytes.len() * 8 {
            let mut corrupted = bytes.to_vec();
            corrupted[bit / 8] ^= 1 << (bit % 8);
            drop(decode(&Bytes::from(corrupted)));
        }
    }
}
