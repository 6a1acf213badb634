//! An echo that answers once a request is on the disks of two out of three processes: the least
//! that a replicated server has to do, on the libraries that Wallaby uses. Nothing is parsed,
//! executed or agreed on. What Wallaby's rate lacks to this one is Wallaby's; what this one lacks to
//! the echo is the machine's: its disk, its network stack and its scheduler.
//!
//! All requests that wait when a group has ended are the next group, which costs each process one
//! write and one sync.
//!
//! It can run the requests in plain SQLite as well, a transaction for each group, before they are
//! kept: the least that a replicated database has to do. Nobody but the first process runs them, and
//! nothing of what they changed is looked at, checked or sent.

use std::fs::File;
use std::io::{self, Seek as _, SeekFrom, Write as _};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use transport::{
    BoxFuture, Endpoint, EndpointOptions, FrameReader, FrameWriter, Handler, Peer, PeerIdentity,
    Priority, Security,
};

use super::plain_server::Database;

/// Keeps what it is sent, until the process ends; prints its address first.
///
/// # Errors
///
/// There is no file or no port to be had.
pub async fn keep(node: u64) -> io::Result<()> {
    let endpoint = endpoint(node)?;
    endpoint.serve(Arc::new(Keeper(Disk::open()?)));
    println!("{}", endpoint.local_addr());
    std::future::pending().await
}

/// Serves as the first of the processes; the others are at these addresses. Prints its own first. Runs
/// the requests if it is to execute them, and sends them back otherwise.
///
/// # Errors
///
/// There is no file or no port to be had, or a group could not be kept.
pub async fn serve(keepers: &[String], executes: bool) -> io::Result<()> {
    let database = executes.then(Database::open).transpose();
    let database = database.map_err(io::Error::other)?;
    let endpoint = endpoint(1)?;
    let peers = keepers.iter().zip(2..);
    let peers = peers.map(|(addr, node)| endpoint.peer(addr, Some(node)));
    let (requests, waiting) = mpsc::unbounded_channel();
    let serving = super::echo::serve_answers(move |body| {
        let (done, kept) = oneshot::channel();
        // Without a receiver the process is about to end.
        drop(requests.send((body, done)));
        async { kept.await.unwrap_or_default() }
    });
    let groups = run_groups(waiting, database, Disk::open()?, peers.collect());
    tokio::try_join!(serving, groups)?;
    Ok(())
}

type Waiting = (Bytes, oneshot::Sender<Bytes>);

async fn run_groups(
    mut waiting: mpsc::UnboundedReceiver<Waiting>,
    database: Option<Database>,
    disk: Disk,
    peers: Vec<Peer>,
) -> io::Result<()> {
    let (mut group, mut sending) = (Vec::new(), JoinSet::new());
    while waiting.recv_many(&mut group, GROUP_MAX).await > 0 {
        let bodies: Vec<&[u8]> = group.iter().map(|(body, _)| &body[..]).collect();
        let answers = match &database {
            Some(database) => database.answer_group(bodies.iter().copied()),
            None => Ok(group.iter().map(|(body, _)| body.clone()).collect()),
        };
        let answers = answers.map_err(io::Error::other)?;
        let bodies = Bytes::from(bodies.concat());
        // Nobody waits for the slower one, which may still have the group before.
        sending.detach_all();
        for peer in peers.clone() {
            let bodies = bodies.clone();
            sending.spawn(async move { peer.request(0, Priority::Data, bodies, PATIENCE).await });
        }
        let (own, first) = tokio::join!(disk.keep(bodies), sending.join_next());
        own?;
        let first = first
            .map(|sent| sent.map_err(io::Error::other))
            .transpose()?;
        first.transpose().map_err(io::Error::other)?;
        for ((_, done), answer) in group.drain(..).zip(answers) {
            // Who has gone needs no answer.
            drop(done.send(answer));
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
        keep_alive: Duration::from_millis(100),
        idle_timeout: PATIENCE,
        connect_timeout: PATIENCE,
    };
    Endpoint::bind(&options).map_err(io::Error::other)
}

/// A file that is laid out ahead, as a log is.
#[derive(Clone)]
struct Disk(Arc<Mutex<File>>);

impl Disk {
    fn open() -> io::Result<Self> {
        let mut file = tempfile::tempfile()?;
        file.write_all(&vec![1; FILE_BYTES])?;
        file.sync_all()?;
        Ok(Self(Arc::new(Mutex::new(file))))
    }

    async fn keep(&self, bytes: Bytes) -> io::Result<()> {
        let file = Arc::clone(&self.0);
        let keeping = tokio::task::spawn_blocking(move || {
            let mut file = file.lock().unwrap_or_else(PoisonError::into_inner);
            if file.stream_position()? + bytes.len() as u64 > FILE_BYTES as u64 {
                file.seek(SeekFrom::Start(0))?;
            }
            file.write_all(&bytes)?;
            file.sync_data()
        });
        keeping.await.map_err(io::Error::other)?
    }
}

struct Keeper(Disk);

impl Handler for Keeper {
    fn request(&self, _: PeerIdentity, _: u8, body: Bytes) -> BoxFuture<'static, Bytes> {
        let disk = self.0.clone();
        Box::pin(async move {
            // An answer would say that it is kept.
            match disk.keep(body).await {
                Ok(()) => Bytes::new(),
                Err(_) => std::future::pending().await,
            }
        })
    }

    fn stream(
        &self,
        _: PeerIdentity,
        _: u8,
        _: Bytes,
        _: FrameReader,
        _: FrameWriter,
    ) -> BoxFuture<'static, ()> {
        Box::pin(std::future::ready(()))
    }
}

const GROUP_MAX: usize = 1024;
const FILE_BYTES: usize = 16 << 20;
const PATIENCE: Duration = Duration::from_secs(10);
