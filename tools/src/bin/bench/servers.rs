//! The servers that a cluster is compared with, in processes of their own.

use std::io::{self, BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use clap::Subcommand;
use tools::bench::connection::Endpoint;
use tools::bench::workload::Level;
use tools::bench::{Load, Measurement, Workload, echo, kept_echo, plain_server, run};

/// What such a process does. It prints its address first.
#[derive(Subcommand)]
pub(crate) enum Kind {
    /// Answer HTTP requests with their bodies.
    Echo,
    /// Keep what it is sent on the disk.
    Keep { node: u64 },
    /// Answer HTTP requests once one of these has them on its disk, too.
    KeptEcho { keepers: Vec<String> },
    /// The same, after they were run in plain SQLite.
    KeptPlain { keepers: Vec<String> },
    /// Answer SQL from plain SQLite.
    Plain,
}

impl Kind {
    pub(crate) async fn serve(&self) -> io::Result<()> {
        match self {
            Self::Echo => echo::serve().await,
            Self::Keep { node } => kept_echo::keep(*node).await,
            Self::KeptEcho { keepers } => kept_echo::serve(keepers, false).await,
            Self::KeptPlain { keepers } => kept_echo::serve(keepers, true).await,
            Self::Plain => plain_server::serve().await,
        }
    }
}

/// Such a process; ends with the value.
struct Server {
    child: Child,
    addr: String,
    /// Where it keeps its files.
    _dir: wal_tests::scratch::Dir,
}

impl Server {
    fn start(arguments: &[&str]) -> Result<Self, String> {
        let me = std::env::current_exe().map_err(|error| error.to_string())?;
        let dir = wal_tests::scratch::on_disk();
        let mut command = Command::new(me);
        let command = command.arg("serve").args(arguments).stdin(Stdio::null());
        let child = command
            .current_dir(dir.path())
            .stdout(Stdio::piped())
            .spawn();
        let mut server = Self {
            child: child.map_err(|error| error.to_string())?,
            addr: String::new(),
            _dir: dir,
        };
        let output = server.child.stdout.take().ok_or("the server is mute")?;
        let read = BufReader::new(output).read_line(&mut server.addr);
        read.map_err(|error| error.to_string())?;
        server.addr.truncate(server.addr.trim_end().len());
        Ok(server)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // It may have ended by itself.
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

/// Single-row inserts that are only sent back.
pub(crate) async fn echo(connections: usize, time: Duration) -> Result<Measurement, String> {
    let server = Server::start(&["echo"])?;
    load(&[&server], Workload::Insert, connections, time, 0).await
}

/// The same if each is on two of three disks before it is answered.
pub(crate) async fn kept_echo(connections: usize, time: Duration) -> Result<Measurement, String> {
    kept("kept-echo", Workload::Insert, connections, time).await
}

/// The same if they are run in plain SQLite before that.
pub(crate) async fn kept_plain(
    workload: Workload,
    connections: usize,
    time: Duration,
) -> Result<Measurement, String> {
    kept("kept-plain", workload, connections, time).await
}

async fn kept(
    server: &str,
    workload: Workload,
    connections: usize,
    time: Duration,
) -> Result<Measurement, String> {
    let keepers = [
        Server::start(&["keep", "2"])?,
        Server::start(&["keep", "3"])?,
    ];
    let addresses = keepers.each_ref().map(|keeper| keeper.addr.as_str());
    let server = Server::start(&[&[server], &addresses[..]].concat())?;
    let servers = [&server, &keepers[0], &keepers[1]];
    load(&servers, workload, connections, time, 0).await
}

/// Reads by key from plain SQLite, of a table with so many rows.
pub(crate) async fn plain_reads(
    connections: usize,
    time: Duration,
    rows: u64,
) -> Result<Measurement, String> {
    let server = Server::start(&["plain"])?;
    let workload = Workload::Read(Level::None);
    load(&[&server], workload, connections, time, rows).await
}

/// Sent to the first; the processor time is that of all.
async fn load(
    servers: &[&Server],
    workload: Workload,
    connections: usize,
    time: Duration,
    table_rows: u64,
) -> Result<Measurement, String> {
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
