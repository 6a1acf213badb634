//! Runs a release binary as a node on free ports.

use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use check::BoxError;

use super::files::run;

/// A running node, which is killed when it is dropped.
pub(crate) struct Node {
    process: Child,
    pub(crate) http: SocketAddr,
    pub(crate) raft: SocketAddr,
}

impl Node {
    /// Starts `command` on the data directory `data`, and waits until it reports readiness.
    pub(crate) fn start(command: &mut Command, data: &Path) -> Result<Self, BoxError> {
        let notices = data.with_extension("notices");
        let socket = UnixDatagram::bind(&notices);
        let socket = socket.map_err(|error| format!("{}: {error}", notices.display()))?;
        socket.set_read_timeout(Some(START_MAX))?;
        let http = TcpListener::bind("127.0.0.1:0")?.local_addr()?;
        let raft = UdpSocket::bind("127.0.0.1:0")?.local_addr()?;
        let process = command
            .args(["-http-addr", &http.to_string()])
            .args(["-raft-addr", &raft.to_string()])
            .args(["-log-level", "error"])
            .arg(data)
            .env("NOTIFY_SOCKET", &notices)
            .stdin(Stdio::null())
            .spawn();
        let process = process.map_err(|error| format!("{command:?}: {error}"))?;
        let node = Self {
            process,
            http,
            raft,
        };
        let ready = socket.recv(&mut [0; 64]);
        ready.map_err(|error| format!("the node did not report readiness: {error}"))?;
        Ok(node)
    }

    /// Sends SIGTERM, and returns how long the node took to exit. It must exit cleanly.
    pub(crate) fn stop(mut self, time_max: Duration) -> Result<Duration, BoxError> {
        run(Command::new("kill").arg(self.process.id().to_string()))?;
        let started = Instant::now();
        while self.process.try_wait()?.is_none() {
            if started.elapsed() > time_max {
                return Err(format!("the node did not stop within {time_max:?}").into());
            }
            thread::sleep(Duration::from_millis(10));
        }
        let status = self.process.wait()?;
        if !status.success() {
            return Err(format!("the node failed with {status}").into());
        }
        Ok(started.elapsed())
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        // The node has already exited, unless something has failed.
        drop(self.process.kill());
        drop(self.process.wait());
    }
}

const START_MAX: Duration = Duration::from_secs(60);
