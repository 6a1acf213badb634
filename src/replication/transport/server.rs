//! The server side of the transport: accepts connections, performs the hello handshake and
//! dispatches requests to the handler.

use std::sync::Arc;

use bytes::Bytes;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::endpoint::{EndpointState, RELEASE_EXCLUDED, Registration};
use super::error::{CloseCode, TransportError};
use super::frame::{Header, Role};
use super::hello::{self, HelloReply, HelloVerdict};
use super::limits::{
    CONNECTIONS_ACCEPTED_MAX, CONNECTIONS_BEFORE_RETRY, LINGER, long_streams_accepted, streams,
};
use super::misdirected::MisdirectedDial;
use super::peer_identity::PeerIdentity;
use super::sockets::BoxFuture;
use super::stream::{FrameReader, FrameWriter};
use super::stream_header::{GroupId, PeerReplica, StreamHeader, StreamRejection};
use super::trust::Side;

/// Handles incoming requests and streams. Each runs in its own task and is cancelled at its next
/// `await` if the peer cancels or the connection closes.
pub trait Handler: Send + Sync + 'static {
    /// Handles a request and returns the reply.
    fn request(&self, peer: PeerReplica, kind: u8, body: Bytes) -> BoxFuture<'static, Bytes>;

    /// Handles a long-lived stream whose opening payload is `first`. The stream is reset when the
    /// future completes, so call [`FrameWriter::finish`] to ensure that sent frames are delivered.
    fn stream(
        &self,
        peer: PeerReplica,
        kind: u8,
        first: Bytes,
        frames: FrameReader,
        replies: FrameWriter,
    ) -> BoxFuture<'static, ()>;
}

/// Keeps the work of `handler` on the caller's runtime, if the endpoint runs on another.
pub(super) fn on_current_runtime(handler: Arc<dyn Handler>, endpoint: &Handle) -> Arc<dyn Handler> {
    match Handle::try_current() {
        Ok(runtime) if runtime.id() != endpoint.id() => Arc::new(OnRuntime { handler, runtime }),
        _ => handler,
    }
}

struct OnRuntime {
    handler: Arc<dyn Handler>,
    runtime: Handle,
}

impl OnRuntime {
    /// Dropping the future cancels the work. If its runtime stops, the reply is empty, which no
    /// peer can decode.
    fn run<T: Default + Send + 'static>(
        &self,
        work: BoxFuture<'static, T>,
    ) -> BoxFuture<'static, T> {
        let mut task = JoinSet::new();
        task.spawn_on(work, &self.runtime);
        Box::pin(async move {
            task.join_next()
                .await
                .and_then(Result::ok)
                .unwrap_or_default()
        })
    }
}

impl Handler for OnRuntime {
    fn request(&self, peer: PeerReplica, kind: u8, body: Bytes) -> BoxFuture<'static, Bytes> {
        self.run(self.handler.request(peer, kind, body))
    }

    fn stream(
        &self,
        peer: PeerReplica,
        kind: u8,
        first: Bytes,
        frames: FrameReader,
        replies: FrameWriter,
    ) -> BoxFuture<'static, ()> {
        self.run(self.handler.stream(peer, kind, first, frames, replies))
    }
}

/// Drops the handlers of an endpoint that no longer serves. They hold the endpoint in turn.
struct ServedReplicas<'a>(&'a EndpointState);

impl Drop for ServedReplicas<'_> {
    fn drop(&mut self) {
        let handlers = std::mem::take(&mut *self.0.replicas.write());
        drop(handlers);
    }
}

/// Accepts connections until the endpoint is closed.
pub(super) async fn accept(endpoint: Arc<EndpointState>, handler: Arc<dyn Handler>) {
    let Some(socket) = endpoint.socket() else {
        return;
    };
    let _replicas = ServedReplicas(&endpoint);
    let permits = Arc::new(Semaphore::new(CONNECTIONS_ACCEPTED_MAX));
    while let Some(incoming) = socket.accept().await {
        let taken = CONNECTIONS_ACCEPTED_MAX - permits.available_permits();
        if taken >= CONNECTIONS_BEFORE_RETRY && incoming.may_retry() {
            // Fails only if the address is already validated, which `may_retry` has ruled out.
            let _ = incoming.retry();
            continue;
        }
        let Ok(permit) = permits.clone().try_acquire_owned() else {
            let addr = incoming.remote_address().to_string();
            endpoint.log_rejection(&addr, "too many connections");
            incoming.refuse();
            continue;
        };
        let acceptor = Acceptor {
            endpoint: endpoint.clone(),
            handler: handler.clone(),
        };
        tokio::spawn(acceptor.run(incoming, permit));
    }
}

/// The reason a hello handshake failed.
enum HandshakeError {
    /// The hello was rejected. Retries fail until the configuration changes.
    Rejected(HelloVerdict),
    /// The connection failed, for example because the peer stopped or was too slow.
    Lost(TransportError),
}

/// Serves one accepted connection.
struct Acceptor {
    endpoint: Arc<EndpointState>,
    handler: Arc<dyn Handler>,
}

impl Acceptor {
    async fn run(self, incoming: quinn::Incoming, _permit: OwnedSemaphorePermit) {
        let addr: Arc<str> = incoming.remote_address().to_string().into();
        let limit = self.endpoint.connect_timeout;
        let connection = match timeout(limit, incoming).await {
            Ok(Ok(connection)) => connection,
            Ok(Err(error)) => {
                let error = TransportError::connecting(&addr, &error);
                if matches!(error, TransportError::Security { .. }) {
                    self.endpoint.log_rejection(&addr, &error.to_string());
                }
                return;
            }
            Err(_) => return,
        };
        match timeout(limit.max(LINGER), self.handshake(&connection, &addr)).await {
            Ok(Ok((peer, _registration))) => self.serve(&connection, peer, &addr).await,
            Ok(Err(HandshakeError::Rejected(verdict))) => {
                connection.close(CloseCode::Rejected.into(), verdict.reason().as_bytes());
            }
            Ok(Err(HandshakeError::Lost(error))) => {
                tracing::debug!(%addr, %error, "connection closed during the hello handshake");
                connection.close(CloseCode::Rejected.into(), error.to_string().as_bytes());
            }
            Err(_) => connection.close(CloseCode::Rejected.into(), b"hello timed out"),
        }
    }

    /// Performs the acceptor's side of the hello handshake and registers the connection.
    async fn handshake(
        &self,
        connection: &quinn::Connection,
        addr: &Arc<str>,
    ) -> Result<(PeerIdentity, Registration), HandshakeError> {
        let (hello, writer) = hello::receive(connection, addr)
            .await
            .map_err(HandshakeError::Lost)?;
        let node = self.endpoint.node;
        let versions = self.endpoint.versions();
        let certified = self.endpoint.certified(connection);
        let peer_cluster = hello.ok().and_then(|hello| hello.cluster);
        let mut validated = Err(HelloVerdict::Malformed);
        let (cluster, registration) = self.endpoint.register(connection, peer_cluster, |cluster| {
            validated = hello.and_then(|hello| hello.validate(certified, node, cluster, versions));
            validated.is_ok()
        });
        let mut verdict = validated.err().unwrap_or(HelloVerdict::Accepted);
        if verdict == HelloVerdict::ClusterMismatch
            && let Some(peer_cluster) = peer_cluster
            && (self.endpoint.predecessors.lock()).contains(&peer_cluster.fingerprint())
        {
            verdict = HelloVerdict::ClusterReplaced;
        }
        if let Ok(hello) = &hello
            && verdict != HelloVerdict::CertificateMismatch
            && let Some(dial) =
                MisdirectedDial::of(hello, verdict, node, hello::canonical(connection))
        {
            *self.endpoint.misdirected.lock() = Some(dial);
        }
        match (hello, verdict) {
            (_, HelloVerdict::Accepted) => {}
            (Ok(hello), HelloVerdict::VersionUnsupported) => {
                let error = TransportError::VersionMismatch {
                    addr: hello::canonical(connection).to_string(),
                    ours: versions,
                    theirs: hello.versions,
                };
                self.endpoint.report_version_mismatch(addr, error);
            }
            _ => self.endpoint.log_rejection(addr, verdict.reason()),
        }
        let reply = HelloReply {
            versions,
            verdict,
            cluster,
            node,
        };
        let sent = hello::send_reply(writer, reply).await;
        let (Ok(hello), Ok(version), Some(registration)) = (hello, validated, registration) else {
            return Err(HandshakeError::Rejected(verdict));
        };
        sent.map_err(HandshakeError::Lost)?;
        // The trusted CAs may have been reloaded before the connection was registered.
        let trusted = self.endpoint.verify_peer(connection, addr, Side::Client);
        trusted.map_err(HandshakeError::Lost)?;
        let peer = PeerIdentity {
            node: hello.node,
            cluster: hello.cluster.and(cluster),
            addr: hello::canonical(connection),
            version,
        };
        Ok((peer, registration))
    }

    /// Serves streams until the connection closes, then cancels any handlers still running.
    async fn serve(&self, connection: &quinn::Connection, peer: PeerIdentity, addr: &Arc<str>) {
        let databases = self.endpoint.databases_max();
        connection.set_max_concurrent_bi_streams(streams(databases).into());
        let long_streams = Arc::new(Semaphore::new(long_streams_accepted(databases) as usize));
        let mut tasks = JoinSet::new();
        loop {
            tokio::select! {
                accepted = connection.accept_bi() => {
                    let Ok((send, recv)) = accepted else { break };
                    if !self.endpoint.versions().contains(peer.version) {
                        return connection.close(CloseCode::Reassigned.into(), RELEASE_EXCLUDED);
                    }
                    let exchange = Exchange {
                        endpoint: self.endpoint.clone(),
                        handler: self.handler.clone(),
                        peer,
                        long_streams: long_streams.clone(),
                    };
                    let writer = FrameWriter::new(send, addr.clone());
                    let expected = &[Role::Request, Role::Open];
                    let reader = FrameReader::new(recv, addr.clone(), expected);
                    tasks.spawn(exchange.run(writer, reader));
                }
                Some(_) = tasks.join_next(), if !tasks.is_empty() => {}
            }
        }
    }
}

/// Serves one stream.
struct Exchange {
    endpoint: Arc<EndpointState>,
    handler: Arc<dyn Handler>,
    peer: PeerIdentity,
    long_streams: Arc<Semaphore>,
}

impl Exchange {
    async fn run(self, writer: FrameWriter, mut reader: FrameReader) {
        match reader.next_header().await {
            Ok(Some(header)) => {
                writer.set_priority(header.priority);
                if header.role == Role::Open {
                    self.stream(header, writer, reader).await;
                } else {
                    self.request(header, writer, reader).await;
                }
            }
            Ok(None) => {}
            Err(error) => writer.reset(self.failed(&error)),
        }
    }

    async fn request(&self, header: Header, mut writer: FrameWriter, mut reader: FrameReader) {
        let Some(_counted) = self.endpoint.count_request(header.payload_bytes) else {
            reader.stop(CloseCode::Overloaded);
            writer.reset(CloseCode::Overloaded);
            return;
        };
        let (handler, peer, body) = match self.read_first(&mut reader).await {
            Ok(accepted) => accepted,
            Err(code) => return writer.reset(code),
        };
        let abandoned = writer.abandoned();
        let reply = tokio::select! {
            reply = handler.request(peer, header.kind, body) => reply,
            () = abandoned => return,
        };
        let sent = writer
            .send_as(
                Role::Reply,
                0,
                super::frame::Priority::Control,
                &[],
                &[reply],
            )
            .await;
        match sent {
            Ok(()) => writer.finish(),
            Err(error @ TransportError::TooLong { .. }) => {
                let node = self.peer.node;
                let kind = header.kind;
                tracing::error!(node, kind, %error, "cannot send the reply");
            }
            // The peer cancelled or disconnected, and has its own error for the request.
            Err(_) => {}
        }
    }

    async fn stream(&self, header: Header, writer: FrameWriter, mut reader: FrameReader) {
        let Ok(_permit) = self.long_streams.clone().try_acquire_owned() else {
            reader.stop(CloseCode::Overloaded);
            writer.reset(CloseCode::Overloaded);
            return;
        };
        let (handler, peer, first) = match self.read_first(&mut reader).await {
            Ok(accepted) => accepted,
            Err(code) => {
                reader.stop(code);
                return writer.reset(code);
            }
        };
        reader.expect_body();
        let abandoned = writer.abandoned();
        tokio::select! {
            () = handler.stream(peer, header.kind, first, reader, writer) => {}
            () = abandoned => {}
            () = self.endpoint.wait_suspended() => {}
        }
    }

    /// Reads the first frame and validates its stream header. Returns the handler, the sender and
    /// the rest of the payload, or the code with which to reset the stream.
    async fn read_first(
        &self,
        reader: &mut FrameReader,
    ) -> Result<(Arc<dyn Handler>, PeerReplica, Bytes), CloseCode> {
        let payload = reader.next().await.map_err(|error| self.failed(&error))?;
        let mut payload = payload.unwrap_or_default();
        let header = StreamHeader::take(&mut payload).map_err(|error| self.failed(&error))?;
        if self.endpoint.suspends(header.database) {
            return Err(StreamRejection::UnknownDatabase.into());
        }
        let replica = match header.database {
            GroupId::DEFAULT => Some((self.endpoint.node, Arc::clone(&self.handler))),
            database => self.endpoint.replicas.read().get(&database).cloned(),
        };
        let replica = replica.ok_or(StreamRejection::UnknownDatabase);
        match replica.and_then(|(own, handler)| Ok((handler, header.validate(self.peer, own)?))) {
            Ok((handler, peer)) => Ok((handler, peer, payload)),
            // The replica sleeps, or has been replaced.
            Err(rejection) if header.database != GroupId::DEFAULT => Err(rejection.into()),
            Err(rejection) => {
                let reason = format!("invalid stream header: {rejection}");
                self.endpoint
                    .log_rejection(&self.peer.addr.to_string(), &reason);
                Err(rejection.into())
            }
        }
    }

    /// Handles a failure to read the first frame. Returns the code with which to reset the stream.
    fn failed(&self, error: &TransportError) -> CloseCode {
        if !matches!(error, TransportError::Corrupt { .. }) {
            return CloseCode::Cancelled;
        }
        self.endpoint
            .log_rejection(&self.peer.addr.to_string(), &error.to_string());
        CloseCode::Corrupt
    }
}
