//! A man-in-the-middle proxy in front of one node, which can modify or hold transport frames.
//!
//! The tap terminates the peer's QUIC connection and opens its own connection to the node, so TLS
//! and the packet and frame checksums stay valid for modified frames.
//!
//! ```text
//!   peer  --- dials the advertised address --->  tap  --- as that peer --->  node
//! ```
//!
//! Only requests and streams that peers initiate pass through the tap. It relies on the absence of
//! a cluster key, without which any endpoint can claim any node ID.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;
use wallaby_transport::{
    BoxFuture, Endpoint, EndpointOptions, FrameReader, FrameWriter, Handler, Peer, PeerReplica,
    Priority, Security, TransportError,
};
use wallaby_wal::ClusterId;

/// The direction of a frame.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Direction {
    /// From a peer to the node.
    In,
    /// From the node to a peer.
    Out,
}

/// A frame in transit. A request and its reply count as a stream with one frame per direction.
#[derive(Debug)]
pub struct InterceptedFrame<'a> {
    /// The direction of the frame.
    pub direction: Direction,
    /// The kind of the request or stream. See `Kind` in `src/replication/runtime/peers/call.rs`.
    pub kind: u8,
    /// The number of earlier frames in the same direction on this stream.
    pub number: usize,
    /// The payload, which the filter may modify.
    pub bytes: &'a mut Vec<u8>,
}

/// A filter's decision for a frame.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum FrameAction {
    /// Forward the frame with its current payload.
    Pass,
    /// Hold the frame until the filter is replaced, then pass it to the new filter.
    Hold,
}

/// A function that inspects each frame and may modify it.
pub type Filter = dyn FnMut(&mut InterceptedFrame<'_>) -> FrameAction + Send;

/// A running tap, which stops on drop.
pub struct Tap {
    proxy: Arc<Proxy>,
    addr: SocketAddr,
    _runtime: tokio::runtime::Runtime,
}

struct Proxy {
    cluster: ClusterId,
    node: u64,
    to: String,
    filter: Mutex<Box<Filter>>,
    /// Incremented whenever the filter is replaced.
    filter_version: watch::Sender<u64>,
    /// One endpoint per peer, which impersonates that peer towards the node.
    endpoints: Mutex<BTreeMap<u64, Endpoint>>,
}

impl Tap {
    /// Starts a tap for the node with Raft ID `node`, which listens, or will listen, on `to`.
    ///
    /// # Panics
    ///
    /// If the socket cannot be bound.
    #[must_use]
    pub fn open(cluster: ClusterId, node: u64, to: &str) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("tap")
            .enable_all()
            .build()
            .expect("failed to start the runtime");
        let inside = runtime.enter();
        let endpoint = endpoint(cluster, node);
        let proxy = Arc::new(Proxy {
            cluster,
            node,
            to: to.to_owned(),
            filter: Mutex::new(Box::new(|_| FrameAction::Pass)),
            filter_version: watch::Sender::new(0),
            endpoints: Mutex::default(),
        });
        endpoint.serve(Arc::new(ProxyHandler(Arc::clone(&proxy))));
        let addr = endpoint.local_addr();
        drop(inside);
        Self {
            proxy,
            addr,
            _runtime: runtime,
        }
    }

    /// The address that the node must advertise.
    #[must_use]
    pub const fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// Replaces the filter. Held frames are passed to the new filter.
    pub fn set(
        &self,
        filter: impl FnMut(&mut InterceptedFrame<'_>) -> FrameAction + Send + 'static,
    ) {
        let mut current = self
            .proxy
            .filter
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        *current = Box::new(filter);
        drop(current);
        self.proxy.filter_version.send_modify(|count| *count += 1);
    }
}

struct ProxyHandler(Arc<Proxy>);

impl Handler for ProxyHandler {
    fn request(&self, peer: PeerReplica, kind: u8, body: Bytes) -> BoxFuture<'static, Bytes> {
        let proxy = Arc::clone(&self.0);
        Box::pin(async move {
            let body = proxy.pass(Direction::In, kind, 0, body).await;
            let to = proxy.as_peer(peer.raft_id);
            match to.request(kind, priority(kind), body, TIMEOUT).await {
                Ok(reply) => proxy.pass(Direction::Out, kind, 0, reply).await,
                // Never reply, so that the peer sees an unresponsive node.
                Err(_) => std::future::pending().await,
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
        let proxy = Arc::clone(&self.0);
        Box::pin(async move {
            let to = proxy.as_peer(peer.raft_id);
            let Ok((writer, reader)) = to.open_stream(kind, priority(kind), first).await else {
                return;
            };
            // If one direction fails, the other is dropped, which notifies both ends.
            let _ = tokio::try_join!(
                proxy.pump(Direction::In, kind, frames, writer),
                proxy.pump(Direction::Out, kind, reader, replies),
            );
        })
    }
}

impl Proxy {
    async fn pump(
        &self,
        direction: Direction,
        kind: u8,
        mut from: FrameReader,
        mut to: FrameWriter,
    ) -> Result<(), TransportError> {
        let mut number = 0;
        while let Some(frame) = from.next().await? {
            let frame = self.pass(direction, kind, number, frame).await;
            to.send(&frame, &[]).await?;
            number += 1;
        }
        to.finish();
        Ok(())
    }

    /// Runs the filter on a frame and waits until the frame may be forwarded.
    async fn pass(&self, direction: Direction, kind: u8, number: usize, frame: Bytes) -> Bytes {
        let mut bytes = frame.to_vec();
        let mut filter_version = self.filter_version.subscribe();
        loop {
            let action = {
                let mut filter = self.filter.lock().unwrap_or_else(PoisonError::into_inner);
                let _ = filter_version.borrow_and_update();
                filter(&mut InterceptedFrame {
                    direction,
                    kind,
                    number,
                    bytes: &mut bytes,
                })
            };
            if action == FrameAction::Pass {
                return Bytes::from(bytes);
            }
            // The sender is owned by `self`, so the channel cannot close.
            let _ = filter_version.changed().await;
        }
    }

    /// Returns a handle that connects to the node with the identity of `peer`.
    fn as_peer(&self, peer: u64) -> Peer {
        let mut endpoints = self
            .endpoints
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let endpoint = endpoints
            .entry(peer)
            .or_insert_with(|| endpoint(self.cluster, peer));
        endpoint.peer(&self.to, Some(self.node))
    }
}

fn endpoint(cluster: ClusterId, node: u64) -> Endpoint {
    let options = EndpointOptions {
        bind: SocketAddr::from(([127, 0, 0, 1], 0)),
        security: Security::Loopback,
        node,
        cluster: Some(cluster),
        versions: wallaby_transport::VersionRange::SUPPORTED,
        keep_alive: Duration::from_millis(200),
        idle_timeout: Duration::from_secs(2),
        connect_timeout: Duration::from_secs(1),
    };
    Endpoint::bind(&options).expect("failed to bind a UDP socket")
}

/// Mirrors the priorities that nodes use. Snapshots and loads have the lowest.
const fn priority(kind: u8) -> Priority {
    match kind {
        SNAPSHOT | LOAD => Priority::Bulk,
        APPEND => Priority::Data,
        _ => Priority::Control,
    }
}

/// The stream kind for log replication.
pub const APPEND: u8 = 5;
/// The stream kind for snapshot transfer.
pub const SNAPSHOT: u8 = 6;
const LOAD: u8 = 7;
/// Longer than the request timeout of any peer.
const TIMEOUT: Duration = Duration::from_secs(60);
