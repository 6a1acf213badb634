//! A tunnel: an HTTP/1 connection for one forwarded request, inside a stream between two nodes.
//!
//! | Frame | Content |
//! |---|---|
//! | the first, from the sender | an [`Opening`] in JSON |
//! | the first, from the receiver | `null` if it serves the database, or else the reason in JSON |
//! | later, in both directions | [`DATA`] and bytes of the connection, or [`CREDIT`] |
//!
//! The request is sent only after the receiver has accepted. That costs a round trip, but a node
//! that is down or has lost its replica never leaves an outcome unknown, and no body is buffered
//! for a second attempt.
//!
//! QUIC would buffer megabytes for each client that stops reading, and take them from the window
//! that replication needs. Each side therefore has at most [`WINDOW_FRAMES`] frames in flight, and
//! gets a credit for each that the other side has passed on.

use std::future::{pending, ready};
use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};
use tokio::sync::{Mutex, Semaphore, mpsc};

use wallaby_host::{DatabaseId, Databases};
use wallaby_transport::{BoxFuture, Endpoint, FrameReader, FrameWriter, GroupId, Handler};
use wallaby_transport::{PeerReplica, Priority, TransportError};

/// The most tunnels that a node opens, which leaves enough of the transport's streams for Raft.
pub(crate) const TUNNELS_MAX: usize = 1000;

const SERVICE: GroupId = GroupId(u128::MAX - 1);
const DATA: u8 = 0;
const CREDIT: u8 = 1;
const FRAME_BYTES: usize = 16 << 10;
const WINDOW_FRAMES: usize = 8;

/// What a tunnel is for.
#[derive(Clone, Copy, Deserialize, Serialize)]
pub(crate) struct Opening {
    pub(crate) database: DatabaseId,
    pub(crate) client: IpAddr,
}

/// Why a tunnel was not opened.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TunnelError {
    #[error("it is not a member")]
    NotMember,
    #[error(transparent)]
    Transport(#[from] TransportError),
    #[error("its reply is invalid: {0}")]
    InvalidReply(#[from] serde_json::Error),
    #[error("{0}")]
    Refused(String),
    #[error("it did not reply in time")]
    TimedOut,
}

/// One end of a tunnel. Dropping it cancels the work at the other end.
pub(crate) struct Tunnel {
    reader: FrameReader,
    writer: FrameWriter,
}

impl Tunnel {
    /// Opens a tunnel to a node, which wakes its replica first.
    pub(crate) async fn open(
        databases: &Databases,
        node: &str,
        opening: Opening,
    ) -> Result<Self, TunnelError> {
        let peer = databases.peer(node, SERVICE);
        let peer = peer.ok_or(TunnelError::NotMember)?;
        let first = json!(opening).to_string().into();
        let (writer, mut reader) = peer.open_stream(0, Priority::Data, first).await?;
        match serde_json::from_slice(&reader.next().await?.unwrap_or_default())? {
            None => Ok(Self { reader, writer }),
            Some(reason) => Err(TunnelError::Refused(reason)),
        }
    }

    /// Accepts the tunnel if `admission` succeeds, and otherwise tells the sender why not.
    pub(crate) async fn accept<T>(
        mut self,
        admission: impl Future<Output = Result<T, impl ToString>>,
    ) -> Option<(Self, T)> {
        let admitted = tokio::select! {
            admitted = admission => admitted.map_err(|error| error.to_string()),
            // The sender is silent until the reply, unless it gives up.
            _ = self.reader.next() => return None,
        };
        let reply = json!(admitted.as_ref().err()).to_string();
        self.writer.send(reply.as_bytes(), &[]).await.ok()?;
        let Ok(admitted) = admitted else {
            self.writer.finish();
            return None;
        };
        Some((self, admitted))
    }

    /// Returns the connection, and a future that moves its bytes until either side closes it.
    pub(crate) fn connect(self) -> (DuplexStream, impl Future<Output = ()>) {
        let (connection, relayed) = tokio::io::duplex(FRAME_BYTES);
        (connection, self.relay(relayed))
    }

    async fn relay(self, connection: DuplexStream) {
        let mut reader = self.reader;
        let writer = Mutex::new(self.writer);
        let (mut source, mut sink) = tokio::io::split(connection);
        let credits = &Semaphore::new(WINDOW_FRAMES);
        let (received, mut undelivered) = mpsc::channel(WINDOW_FRAMES);
        // Never waits for the connection, so that credits and a cancellation always arrive.
        let receiving = async move {
            while let Some(frame) = reader.next().await.ok()? {
                match *frame.first()? {
                    DATA => received.try_send(frame.slice(1..)).ok()?,
                    CREDIT if credits.available_permits() < WINDOW_FRAMES => credits.add_permits(1),
                    _ => return None,
                }
            }
            drop(received);
            pending::<Option<()>>().await
        };
        // Errors are ignored: a side that no longer reads may still have a response under way.
        let delivering = async {
            while let Some(bytes) = undelivered.recv().await {
                let _ = sink.write_all(&bytes).await;
                let _ = writer.lock().await.send(&[CREDIT], &[]).await;
            }
        };
        let sending = async {
            let mut frame = vec![DATA; 1 + FRAME_BYTES];
            while let Ok(length @ 1..) = source.read(&mut frame[1..]).await {
                credits.acquire().await.expect("never closed").forget();
                let _ = writer.lock().await.send(&frame[..=length], &[]).await;
            }
            // A credit that was sent only in part would turn the clean end into a reset.
            drop(writer.lock().await);
        };
        tokio::select! {
            biased;
            _ = receiving => return,
            () = delivering => {}
            () = sending => {}
        }
        writer.into_inner().finish();
    }
}

/// Receives the tunnels of other nodes until the endpoint is closed.
pub(crate) fn listen(databases: &Databases) -> (Endpoint, mpsc::Receiver<(Opening, Tunnel)>) {
    let (sender, tunnels) = mpsc::channel(TUNNELS_MAX);
    let endpoint = databases.endpoint(SERVICE);
    endpoint.serve(Arc::new(Listener(sender)));
    (endpoint, tunnels)
}

/// Passes tunnels from Raft's runtime to that of the HTTP server.
struct Listener(mpsc::Sender<(Opening, Tunnel)>);

impl Handler for Listener {
    fn request(&self, _: PeerReplica, _: u8, _: Bytes) -> BoxFuture<'static, Bytes> {
        Box::pin(ready(Bytes::new()))
    }

    fn stream(
        &self,
        _: PeerReplica,
        _: u8,
        first: Bytes,
        reader: FrameReader,
        writer: FrameWriter,
    ) -> BoxFuture<'static, ()> {
        if let Ok(opening) = serde_json::from_slice(&first) {
            // A dropped tunnel is reset, and its sender tries another node.
            drop(self.0.try_send((opening, Tunnel { reader, writer })));
        }
        Box::pin(ready(()))
    }
}
