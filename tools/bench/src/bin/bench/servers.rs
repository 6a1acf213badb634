//! Starts and measures the baseline servers, each in its own process.

use std::io::{self, BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use bench::BoxError;
use bench::connection::Endpoint;
use bench::workload::Level;
use bench::{Load, Measurement, Workload, echo, plain_server, replicated_echo, run};
use clap::Subcommand;

/// The role of a baseline server process. Each prints its address on startup.
#[derive(Subcommand)]
pub(crate) enum Kind {
    /// Echo the body of each HTTP request.
    Echo,
    /// Persist the batches received from a leader.
    Follower { node: u64 },
    /// Echo each HTTP request once it is durable locally and on one follower.
    ReplicatedEcho { followers: Vec<String> },
    /// Execute each HTTP request in plain SQLite and respond once it is replicated.
    ReplicatedPlain { followers: Vec<String> },
    /// Execute SQL in plain SQLite, without replication.
    Plain,
}

impl Kind {
    pub(crate) async fn serve(&self) -> io::Result<()> {
        match self {
            Self::Echo => echo::serve().await,
            Self::Follower { node } => replicated_echo::serve_follower(*node).await,
            Self::ReplicatedEcho { followers } => replicated_echo::serve(followers, false).await,
            Self::ReplicatedPlain { followers } => replicated_echo::serve(followers, true).await,
            Self::Plain => plain_server::serve().await,
        }
    }
}

/// A baseline server process, which is killed on drop.
struct Server {
    child: Child,
    addr: String,
    /// The working directory of the server.
    _dir: wal_tests::scratch::Dir,
}

impl Server {
    fn start(arguments: &[&str]) -> Result<Self, BoxError> {
        let me = std::env::current_exe()?;
        let dir = wal_tests::scratch::on_disk();
        let mut command = Command::new(me);
        let command = command.arg("serve").args(arguments).stdin(Stdio::null());
        let child = command
            .current_dir(dir.path())
            .stdout(Stdio::piped())
            .spawn();
        let mut server = Self {
            child: child?,
            addr: String::new(),
            _dir: dir,
        };
        let output = server
            .child
            .stdout
            .take()
            .ok_or("the server has no stdout")?;
        let read = BufReader::new(output).read_line(&mut server.addr);
        read?;
        server.addr.truncate(server.addr.trim_end().len());
        Ok(server)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // The process may have exited already.
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

/// Sends single-row inserts to the echo server.
pub(crate) async fn echo(connections: usize, time: Duration) -> Result<Measurement, BoxError> {
    let server = Server::start(&["echo"])?;
    load(&[&server], Workload::Insert, connections, time, 0).await
}

/// Sends single-row inserts to the replicated echo server.
pub(crate) async fn replicated_echo(
    connections: usize,
    time: Duration,
) -> Result<Measurement, BoxError> {
    replicated("replicated-echo", Workload::Insert, connections, time).await
}

/// Sends a workload to the replicated server that executes requests in plain SQLite.
pub(crate) async fn replicated_plain(
    workload: Workload,
    connections: usize,
    time: Duration,
) -> Result<Measurement, BoxError> {
    replicated("replicated-plain", workload, connections, time).await
}

async fn replicated(
    server: &str,
    workload: Workload,
    connections: usize,
    time: Duration,
) -> Result<Measurement, BoxError> {
    let followers = [
        Server::start(&["follower", "2"])?,
        Server::start(&["follower", "3"])?,
    ];
    let addresses = followers.each_ref().map(|follower| follower.addr.as_str());
    let server = Server::start(&[&[server], &addresses[..]].concat())?;
    let servers = [&server, &followers[0], &followers[1]];
    load(&servers, workload, connections, time, 0).await
}

/// Measures primary-key lookups in plain SQLite on a table with `rows` rows.
pub(crate) async fn plain_reads(
    connections: usize,
    time: Duration,
    rows: u64,
) -> Result<Measurement, BoxError> {
    let server = Server::start(&["plain"])?;
    let workload = Workload::Read(Level::None);
    load(&[&server], workload, connections, time, rows).await
}

/// Sends the load to the first server and measures the CPU time of all servers.
async fn load(
    servers: &[&Server],
    workload: Workload,
    connections: usize,
    time: Duration,
    table_rows: u64,
) -> Result<Measurement, BoxError> {
    let load = Load {
        endpoints: vec![Endpoint::parse(&servers[0].addr, false, None, None)?],
        workload,
        connections,
        warm_up: time.min(Duration::from_secs(1)) / 2,
        time,
        rate: None,
        table_rows,
        seed: 1,
        process_ids: servers.iter().map(|server| server.child.id()).collect(),
    };
    run(&load).await
}
