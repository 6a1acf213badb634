//! A replicated echo server, which responds once a request is durable on two of three processes.
//!
//! This is the minimum work of a replicated server, built on the same libraries as Wallaby, without
//! parsing, execution or consensus. The gap to Wallaby is Wallaby's overhead. The gap to the plain
//! echo server is the cost of the machine's disk, network stack and scheduler.
//!
//! The server uses group commit: all requests that are waiting when a batch finishes form the next
//! batch, which costs each process one write and one sync.
//!
//! Optionally, the leader first executes each batch in plain SQLite as one transaction, which is
//! the minimum work of a replicated database. The resulting page changes are not captured, verified
//! or replicated.

use std::fs::File;
use std::io::{self, Seek as _, SeekFrom, Write as _};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use wallaby_transport::{
    BoxFuture, Endpoint, EndpointOptions, FrameReader, FrameWriter, Handler, Peer, PeerReplica,
    Priority, Security,
};

use super::plain_server::Database;

/// Runs a follower, which prints its address and then persists every batch that it receives.
///
/// # Errors
///
/// Fails if the log file cannot be created or the port cannot be bound.
pub async fn serve_follower(node: u64) -> io::Result<()> {
    let endpoint = endpoint(node)?;
    endpoint.serve(Arc::new(Follower(Disk::open()?)));
    println!("{}", endpoint.local_addr());
    std::future::pending().await
}

/// Prints the HTTP address and runs the leader, replicating to the given follower addresses.
/// Requests are executed in SQLite if `executes` is set, and echoed otherwise.
///
/// # Errors
///
/// Fails if a file or port cannot be opened, or if a batch cannot be executed or persisted.
pub async fn serve(followers: &[String], executes: bool) -> io::Result<()> {
    let database = executes.then(Database::open).transpose();
    let database = database.map_err(io::Error::other)?;
    let endpoint = endpoint(1)?;
    let peers = followers.iter().zip(2..);
    let peers = peers.map(|(addr, node)| endpoint.peer(addr, Some(node)));
    let (requests, waiting) = mpsc::unbounded_channel();
    let serving = super::echo::serve_with(move |body| {
        let (done, replicated) = oneshot::channel();
        // The receiver is dropped only when the process is about to exit.
        drop(requests.send((body, done)));
        async { replicated.await.unwrap_or_default() }
    });
    let batches = run_batches(waiting, database, Disk::open()?, peers.collect());
    tokio::try_join!(serving, batches)?;
    Ok(())
}

type Waiting = (Bytes, oneshot::Sender<Bytes>);

async fn run_batches(
    mut waiting: mpsc::UnboundedReceiver<Waiting>,
    database: Option<Database>,
    disk: Disk,
    peers: Vec<Peer>,
) -> io::Result<()> {
    let (mut batch, mut sending) = (Vec::new(), JoinSet::new());
    while waiting.recv_many(&mut batch, BATCH_MAX).await > 0 {
        let bodies: Vec<&[u8]> = batch.iter().map(|(body, _)| &body[..]).collect();
        let responses = match &database {
            Some(database) => database.execute_batch(bodies.iter().copied()),
            None => Ok(batch.iter().map(|(body, _)| body.clone()).collect()),
        };
        let responses = responses.map_err(io::Error::other)?;
        let bodies = Bytes::from(bodies.concat());
        // Do not wait for the slower follower, which may still be writing the previous batch.
        sending.detach_all();
        for peer in peers.clone() {
            let bodies = bodies.clone();
            sending.spawn(async move { peer.request(0, Priority::Data, bodies, TIMEOUT).await });
        }
        let (own, first) = tokio::join!(disk.persist(bodies), sending.join_next());
        own?;
        let first = first
            .map(|sent| sent.map_err(io::Error::other))
            .transpose()?;
        first.transpose().map_err(io::Error::other)?;
        for ((_, done), response) in batch.drain(..).zip(responses) {
            // The client may have disconnected.
            drop(done.send(response));
        }
    }
    Ok(())
}

fn endpoint(node: u64) -> io::Result<Endpoint> {
    let options = EndpointOptions {
        bind: SocketAddr::from(([127, 0, 0, 1], 0)),
        security: Security::Loopback,
        node,
        cluster: None,
        versions: wallaby_transport::VersionRange::SUPPORTED,
        keep_alive: Duration::from_millis(100),
        idle_timeout: TIMEOUT,
        connect_timeout: TIMEOUT,
    };
    Endpoint::bind(&options).map_err(io::Error::other)
}

/// A preallocated file, like a log segment.
#[derive(Clone)]
struct Disk(Arc<Mutex<File>>);

impl Disk {
    fn open() -> io::Result<Self> {
        let mut file = tempfile::tempfile()?;
        file.write_all(&vec![1; FILE_BYTES])?;
        file.sync_all()?;
        Ok(Self(Arc::new(Mutex::new(file))))
    }

    async fn persist(&self, bytes: Bytes) -> io::Result<()> {
        let file = Arc::clone(&self.0);
        let write = tokio::task::spawn_blocking(move || {
            let mut file = file.lock().unwrap_or_else(PoisonError::into_inner);
            if file.stream_position()? + bytes.len() as u64 > FILE_BYTES as u64 {
                file.seek(SeekFrom::Start(0))?;
            }
            file.write_all(&bytes)?;
            file.sync_data()
        });
        write.await.map_err(io::Error::other)?
    }
}

struct Follower(Disk);

impl Handler for Follower {
    fn request(&self, _: PeerReplica, _: u8, body: Bytes) -> BoxFuture<'static, Bytes> {
        let disk = self.0.clone();
        Box::pin(async move {
            // Never reply after a failed write, because a reply acknowledges durability.
            match disk.persist(body).await {
                Ok(()) => Bytes::new(),
                Err(_) => std::future::pending().await,
            }
        })
    }

    fn stream(
        &self,
        _: PeerReplica,
        _: u8,
        _: Bytes,
        _: FrameReader,
        _: FrameWriter,
    ) -> BoxFuture<'static, ()> {
        Box::pin(std::future::ready(()))
    }
}

const BATCH_MAX: usize = 1024;
const FILE_BYTES: usize = 16 << 20;
const TIMEOUT: Duration = Duration::from_secs(10);
