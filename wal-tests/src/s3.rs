//! Runs moto, a third-party S3 server, with one bucket named `bucket`.

use std::net::TcpStream;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use crate::ports;
use crate::third_party::{NO_PROXIES, Setup, sources};

/// Credentials for the server. Litestream fails if a CA bundle is set without TLS.
pub const KEYS: [(&str, &str); 3] = [
    ("AWS_ACCESS_KEY_ID", "a"),
    ("AWS_SECRET_ACCESS_KEY", "b"),
    ("AWS_CA_BUNDLE", ""),
];

/// Installs and starts the server, and returns its port. `None` means that the test is skipped.
///
/// # Panics
///
/// If the server does not start.
#[must_use]
pub fn serve_s3(setup: &Setup) -> Option<(Server, u16)> {
    let python = setup.python(&sources("s3").join("requirements.txt"))?;
    let port = ports::reserve(1)[0];
    let mut command = Command::new(python);
    command.args([
        "-m",
        "moto.server",
        "-H",
        "127.0.0.1",
        "-p",
        &port.to_string(),
    ]);
    let server = Server::start(command.envs(NO_PROXIES).stderr(Stdio::null()), port);
    let agent: ureq::Agent = ureq::Agent::config_builder().proxy(None).build().into();
    let bucket = agent.put(format!("http://127.0.0.1:{port}/bucket"));
    bucket.send_empty().expect("the server creates the bucket");
    Some((server, port))
}

/// A server process that is killed when this is dropped.
pub struct Server(pub Child);

impl Server {
    /// Runs a command, and waits until it listens on a loopback port.
    ///
    /// # Panics
    ///
    /// If it does not listen within two minutes.
    #[must_use]
    pub fn start(command: &mut Command, port: u16) -> Self {
        let server = Self(command.spawn().expect("the server is installed"));
        let started = Instant::now();
        while let Err(error) = TcpStream::connect(("127.0.0.1", port)) {
            assert!(started.elapsed() < Duration::from_secs(120), "{error}");
            std::thread::sleep(Duration::from_millis(100));
        }
        server
    }

    /// Sends a signal.
    ///
    /// # Panics
    ///
    /// If the process has been reaped.
    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.0), signal).expect("the child exists");
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}
