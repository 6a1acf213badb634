//! Clients' writes on their way to the leader, many of them on one stream.
//!
//! A stream for each would cost both nodes more than the write itself. So what arrives at this node
//! about the same time goes in one frame, and so do the answers to a group. Each write is still
//! given up by itself when its client is gone, and nobody's answer waits for another's.
//!
//! A frame, either way, is a table and then the bodies, [`LeaderCall`] or [`LeaderAnswer`], in the
//! order of the table; integers are little-endian:
//!
//! | Size | Field | Meaning |
//! |---|---|---|
//! | 4 | count | of the parts that follow |
//! | 8 | number | of each write on this stream |
//! | 4 | length | of its body; 2^32 - 1: none, the write is given up |
//!
//! [`LeaderAnswer`]: crate::peers::leader_call::LeaderAnswer
//! [`LeaderCall`]: crate::peers::leader_call::LeaderCall

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use futures_util::StreamExt as _;
use futures_util::future::{AbortHandle, abortable};
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::task::yield_now;

use crate::peers::wire::kind;
use transport::{FrameReader, FrameWriter, Peer, Priority, TransportError};

/// One part of a frame; without a body the write is given up.
pub(super) type Part = (u64, Option<Bytes>);
type Answer = oneshot::Sender<Result<Bytes, TransportError>>;

/// What hands writes to whoever leads.
#[derive(Default)]
pub(crate) struct Relay(Mutex<Option<LeaderStream>>);

/// The stream to one leader.
#[derive(Clone)]
struct LeaderStream {
    node: u64,
    addr: String,
    orders: mpsc::UnboundedSender<Order>,
    numbers: Arc<AtomicU64>,
    places: Arc<Semaphore>,
}

enum Order {
    Send(Write),
    GiveUp(u64),
}

struct Write {
    number: u64,
    body: Bytes,
    answer: Answer,
    taken: Taken,
}

/// Who has taken a write that waits to be sent. There is one only: so whoever gives it up knows
/// whether the leader can have it.
#[derive(Clone, Default)]
struct Taken(Arc<OnceLock<By>>);

#[derive(Clone, Copy, Eq, PartialEq)]
enum By {
    /// It is on its way.
    Stream,
    /// Nobody waits for it any more.
    Client,
}

impl Taken {
    /// Takes it for `by`, unless it is taken; says who has it.
    fn take(&self, by: By) -> By {
        *self.0.get_or_init(|| by)
    }

    fn is_sent(&self) -> bool {
        self.0.get() == Some(&By::Stream)
    }
}

impl Relay {
    /// As [`Peer::request`] of kind `LEADER_CALL`, for a write.
    pub(crate) async fn request(
        &self,
        peer: &Peer,
        node: u64,
        body: Bytes,
        patience: Duration,
    ) -> Result<Bytes, TransportError> {
        // Others would have to wait behind it.
        if body.len() > BODY_BYTES_MAX {
            let request = peer.request(kind::LEADER_CALL, Priority::Data, body, patience);
            return request.await;
        }
        let stream = self.stream(peer, node);
        let taken = Taken::default();
        let exchange = async {
            let _place = stream.places.acquire().await;
            let number = stream.numbers.fetch_add(1, Ordering::Relaxed);
            let (answer, answered) = oneshot::channel();
            let mut waiting = Waiting {
                unanswered: Some(number),
                taken: &taken,
                orders: &stream.orders,
            };
            let write = Write {
                number,
                body,
                answer,
                taken: taken.clone(),
            };
            // A stream that has ended drops it, as it does what it has not sent.
            drop(stream.orders.send(Order::Send(write)));
            let answer = answered.await.ok();
            waiting.unanswered = None;
            answer
        };
        let exchanged = tokio::time::timeout(patience, exchange).await;
        match exchanged {
            Ok(Some(answer)) => answer,
            Ok(None) if taken.is_sent() => Err(closed(peer, "nobody reads its answers any more")),
            Ok(None) => Err(unreachable(peer, "the stream to it has just ended")),
            Err(_) if taken.is_sent() => {
                let (addr, after) = (peer.addr().to_owned(), patience);
                Err(TransportError::TimedOut { addr, after })
            }
            Err(_) => Err(unreachable(peer, &format!("not sent within {patience:?}"))),
        }
    }

    /// The stream to this node; the one to an earlier leader ends when nobody waits there any more.
    fn stream(&self, peer: &Peer, node: u64) -> LeaderStream {
        let mut stream = self.0.lock();
        let is_same = |stream: &&LeaderStream| {
            stream.node == node && stream.addr == peer.addr() && !stream.orders.is_closed()
        };
        if let Some(stream) = stream.as_ref().filter(is_same) {
            return stream.clone();
        }
        let (orders, ordered) = mpsc::unbounded_channel();
        tokio::spawn(hand_over(peer.clone(), ordered));
        let fresh = LeaderStream {
            node,
            addr: peer.addr().to_owned(),
            orders,
            numbers: Arc::default(),
            places: Arc::new(Semaphore::new(WRITES_MAX)),
        };
        stream.insert(fresh).clone()
    }
}

/// Whoever stops waiting for this write gives it up.
struct Waiting<'l> {
    unanswered: Option<u64>,
    taken: &'l Taken,
    orders: &'l mpsc::UnboundedSender<Order>,
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        if let Some(number) = self.unanswered
            && self.taken.take(By::Client) == By::Stream
        {
            // A stream that has ended has given up everything.
            let _ = self.orders.send(Order::GiveUp(number));
        }
    }
}

/// Those who wait for the answers to what was sent.
type Waiters = Mutex<HashMap<u64, Answer>>;

/// Runs a stream until nobody uses it, or it breaks.
async fn hand_over(peer: Peer, mut orders: mpsc::UnboundedReceiver<Order>) {
    let waiters = Waiters::default();
    let opened = peer.open_stream(kind::RELAY, Priority::Data, Bytes::new());
    let error = match opened.await {
        Ok((writer, reader)) => tokio::select! {
            error = send(&peer, &mut orders, writer, &waiters) => error,
            error = receive(&peer, reader, &waiters) => error,
        },
        Err(error) => error,
    };
    let sent = std::mem::take(&mut *waiters.lock());
    for answer in sent.into_values() {
        // Whether the leader has run it is not known.
        let _ = answer.send(Err(closed(&peer, &error.to_string())));
    }
    orders.close();
    while let Ok(order) = orders.try_recv() {
        if let Order::Send(write) = order {
            let _ = write
                .answer
                .send(Err(unreachable(&peer, &error.to_string())));
        }
    }
}

async fn send(
    peer: &Peer,
    orders: &mut mpsc::UnboundedReceiver<Order>,
    mut writer: FrameWriter,
    waiters: &Waiters,
) -> TransportError {
    while let Some(first) = orders.recv().await {
        // What other connections have received by now goes with it.
        yield_now().await;
        let (mut parts, mut bytes) = (Vec::new(), 0);
        let mut next = Some(first);
        while let Some(order) = next {
            match order {
                Order::Send(write) if write.taken.take(By::Stream) == By::Client => {}
                Order::Send(write) => {
                    bytes += write.body.len();
                    waiters.lock().insert(write.number, write.answer);
                    parts.push((write.number, Some(write.body)));
                }
                Order::GiveUp(number) => {
                    let is_unanswered = waiters.lock().remove(&number).is_some();
                    parts.extend(is_unanswered.then_some((number, None)));
                }
            }
            next = (bytes < FRAME_BYTES)
                .then(|| orders.try_recv().ok())
                .flatten();
        }
        if parts.is_empty() {
            continue;
        }
        let (table, bodies) = encode(&parts);
        if let Err(error) = writer.send(&table, &bodies).await {
            return error;
        }
    }
    writer.finish();
    closed(peer, "nobody needs it any more")
}

async fn receive(peer: &Peer, mut answers: FrameReader, waiters: &Waiters) -> TransportError {
    loop {
        let frame = match answers.next().await {
            Ok(Some(frame)) => frame,
            Ok(None) => return closed(peer, "it ended the stream"),
            Err(error) => return error,
        };
        let parts = match decode(&frame) {
            Ok(parts) => parts,
            Err(what) => return TransportError::Damaged { what },
        };
        for (number, body) in parts {
            if let (Some(answer), Some(body)) = (waiters.lock().remove(&number), body) {
                // Who has gone needs none.
                let _ = answer.send(Ok(body));
            }
        }
    }
}

/// Answers the writes that a peer hands on, until it ends the stream. What it gives up, or had
/// under way when the stream breaks, is dropped.
///
/// All of them are one task: those of a group arrive together and are answered together, and a
/// task for each would wake threads for each.
pub(crate) async fn serve<F>(
    mut frames: FrameReader,
    replies: FrameWriter,
    answer: impl Fn(Bytes) -> F,
) -> Result<(), String>
where
    F: Future<Output = Vec<u8>>,
{
    let (answered, answers) = mpsc::unbounded_channel();
    let reading = async move {
        let (mut running, mut handles) = (FuturesUnordered::new(), HashMap::new());
        let mut is_open = true;
        loop {
            tokio::select! {
                biased;
                Some((number, body)) = running.next() => {
                    handles.remove(&number);
                    if let Ok(body) = body {
                        // Without a receiver the stream has ended.
                        let _ = answered.send((number, Some(Bytes::from(body))));
                    }
                }
                frame = frames.next(), if is_open && running.len() < WRITES_MAX => {
                    let Some(frame) = frame.map_err(|error| error.to_string())? else {
                        is_open = false;
                        continue;
                    };
                    for (number, body) in decode(&frame)? {
                        let Some(body) = body else {
                            let given_up = handles.remove(&number);
                            given_up.iter().for_each(AbortHandle::abort);
                            continue;
                        };
                        let (answering, handle) = abortable(answer(body));
                        running.push(async move { (number, answering.await) });
                        handles.insert(number, handle);
                    }
                }
                else => return Ok(()),
            }
        }
    };
    tokio::try_join!(reading, reply(answers, replies)).map(drop)
}

async fn reply(
    mut answers: mpsc::UnboundedReceiver<Part>,
    mut replies: FrameWriter,
) -> Result<(), String> {
    while let Some(first) = answers.recv().await {
        // A group is answered at once; its other answers are there in a moment.
        yield_now().await;
        let length = |part: &Part| part.1.as_ref().map_or(0, Bytes::len);
        let (mut bytes, mut parts) = (length(&first), vec![first]);
        while bytes < FRAME_BYTES
            && let Ok(next) = answers.try_recv()
        {
            // A long one has a frame of its own, so that no frame is too long.
            if length(&next) > BODY_BYTES_MAX {
                let (table, bodies) = encode(&[next]);
                let sent = replies.send(&table, &bodies).await;
                sent.map_err(|error| error.to_string())?;
                continue;
            }
            bytes += length(&next);
            parts.push(next);
        }
        let (table, bodies) = encode(&parts);
        let sent = replies.send(&table, &bodies).await;
        sent.map_err(|error| error.to_string())?;
    }
    replies.finish();
    Ok(())
}

pub(super) fn encode(parts: &[Part]) -> (Vec<u8>, Vec<Bytes>) {
    let mut table = Vec::with_capacity(COUNT_BYTES + parts.len() * ROW_BYTES);
    let count = u32::try_from(parts.len()).expect("a frame has few parts");
    table.extend_from_slice(&count.to_le_bytes());
    for (number, body) in parts {
        let length = body.as_ref().map_or(GIVEN_UP, |body| {
            u32::try_from(body.len()).expect("no message is as long")
        });
        table.extend_from_slice(&number.to_le_bytes());
        table.extend_from_slice(&length.to_le_bytes());
    }
    let bodies = parts.iter().filter_map(|(_, body)| body.clone());
    (table, bodies.collect())
}

pub(super) fn decode(frame: &Bytes) -> Result<Vec<Part>, String> {
    let wrong = || "a frame of writes is not what its table says".to_owned();
    let mut rest = frame.clone();
    let count = rest.try_get_u32_le().map_err(|_| wrong())? as usize;
    let table_bytes = count
        .checked_mul(ROW_BYTES)
        .filter(|bytes| *bytes <= rest.len());
    let mut table = rest.split_to(table_bytes.ok_or_else(wrong)?);
    let mut parts = Vec::with_capacity(count);
    while table.has_remaining() {
        let (number, length) = (table.get_u64_le(), table.get_u32_le());
        let body = match length {
            GIVEN_UP => None,
            length if length as usize <= rest.len() => Some(rest.split_to(length as usize)),
            _ => return Err(wrong()),
        };
        parts.push((number, body));
    }
    if rest.is_empty() {
        Ok(parts)
    } else {
        Err(wrong())
    }
}

fn unreachable(peer: &Peer, reason: &str) -> TransportError {
    let (addr, reason) = (peer.addr().to_owned(), reason.to_owned());
    TransportError::Unreachable { addr, reason }
}

fn closed(peer: &Peer, reason: &str) -> TransportError {
    let (addr, reason) = (peer.addr().to_owned(), reason.to_owned());
    TransportError::Closed { addr, reason }
}

const COUNT_BYTES: usize = 4;
const ROW_BYTES: usize = 8 + 4;
const GIVEN_UP: u32 = u32::MAX;
/// What a frame adds to an answer that is alone in it.
pub(crate) const OVERHEAD_BYTES: usize = COUNT_BYTES + ROW_BYTES;
/// A longer write has a stream of its own.
const BODY_BYTES_MAX: usize = 64 << 10;
/// No part is added to a frame that has as many.
const FRAME_BYTES: usize = 1 << 20;
/// Writes on one stream at a time; more wait for their turn.
const WRITES_MAX: usize = 1024;

#[cfg(test)]
mod tests {
    use super::*;
    use transport::{BoxFuture, Endpoint, EndpointOptions, Handler, PeerIdentity, Security};

    fn frame(parts: &[Part]) -> Bytes {
        let (mut frame, bodies) = encode(parts);
        bodies.iter().for_each(|body| frame.extend_from_slice(body));
        Bytes::from(frame)
    }

    fn endpoint(node: u64) -> Endpoint {
        let options = EndpointOptions {
            bind: "127.0.0.1:0".parse().expect("an address"),
            security: Security::Loopback,
            node,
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
    async fn what_was_not_sent_in_time_may_be_sent_again() {
        // It takes the packets and never answers one.
        let silent = std::net::UdpSocket::bind("127.0.0.1:0").expect("a free port");
        let addr = silent.local_addr().expect("it is bound").to_string();
        let (endpoint, relay) = (endpoint(1), Relay::default());
        let peer = endpoint.peer(&addr, Some(2));
        let answer = relay.request(&peer, 2, Bytes::from_static(b"write"), SHORT);
        let error = answer.await.expect_err("nobody is there");
        assert!(error.nothing_was_delivered(), "{error}");
    }

    /// A leader that takes everything and answers nothing.
    struct Mute;

    impl Handler for Mute {
        fn request(&self, _: PeerIdentity, _: u8, _: Bytes) -> BoxFuture<'static, Bytes> {
            Box::pin(std::future::pending())
        }

        fn stream(
            &self,
            _: PeerIdentity,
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
    async fn nobody_knows_what_became_of_a_write_that_was_sent() {
        let (leader, endpoint) = (endpoint(2), endpoint(1));
        leader.serve(Arc::new(Mute));
        let peer = endpoint.peer(&leader.local_addr().to_string(), Some(2));
        peer.connect().await.expect("it answers handshakes");
        let relay = Relay::default();
        let answer = relay.request(&peer, 2, Bytes::from_static(b"write"), 10 * SHORT);
        let error = answer.await.expect_err("it answers nothing");
        assert!(!error.nothing_was_delivered(), "{error}");
    }

    #[test]
    fn a_frame_reads_as_it_was_written() {
        let body = |text: &'static str| Some(Bytes::from_static(text.as_bytes()));
        let parts = vec![(7, body("first")), (u64::MAX, None), (8, body(""))];
        assert_eq!(decode(&frame(&parts)), Ok(parts));
        assert_eq!(decode(&frame(&[])), Ok(Vec::new()));
    }

    #[test]
    fn every_truncation_is_an_error_and_no_flipped_bit_panics() {
        let bytes = frame(&[(1, Some(Bytes::from_static(b"body"))), (2, None)]);
        for length in 0..bytes.len() {
            assert!(decode(&bytes.slice(..length)).is_err(), "{length} bytes");
        }
        for bit in 0..bytes.len() * 8 {
            let mut damaged = bytes.to_vec();
            damaged[bit / 8] ^= 1 << (bit % 8);
            drop(decode(&Bytes::from(damaged)));
        }
    }
}
