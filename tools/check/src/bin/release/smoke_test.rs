//! Smoke test for a release binary.

use std::net::{TcpListener, UdpSocket};
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use std::{fs, thread};

use check::BoxError;

use super::binary::Architecture;
use super::files::run;

/// Checks that the binary has symbols, and that a node becomes ready and stops promptly on SIGTERM.
pub(crate) fn check(
    architecture: Architecture,
    binary: &Path,
    directory: &Path,
) -> Result<(), BoxError> {
    let failed = |error: std::io::Error| format!("cannot test {}: {error}", binary.display());
    let bytes = fs::read(binary).map_err(failed)?;
    if !bytes.windows(MANGLED.len()).any(|it| it == MANGLED) {
        let binary = binary.display();
        return Err(format!("{binary} has no symbols, so a panic would print no backtrace").into());
    }
    let (notices, data) = (directory.join("notices"), directory.join("data"));
    let socket = UnixDatagram::bind(&notices).map_err(failed)?;
    socket.set_read_timeout(Some(START_MAX)).map_err(failed)?;
    let http = TcpListener::bind("127.0.0.1:0").and_then(|it| it.local_addr());
    let raft = UdpSocket::bind("127.0.0.1:0").and_then(|it| it.local_addr());
    let mut node = architecture
        .command(binary)
        .args(["-http-addr", &http.map_err(failed)?.to_string()])
        .args(["-raft-addr", &raft.map_err(failed)?.to_string()])
        .args(["-log-level", "error"])
        .arg(&data)
        .env("NOTIFY_SOCKET", &notices)
        .stdin(Stdio::null())
        .spawn()
        .map_err(failed)?;
    let result = watch(&mut node, &socket);
    // The node has already exited unless the test failed.
    drop(node.kill());
    drop(node.wait());
    drop((fs::remove_dir_all(data), fs::remove_file(notices)));
    result
}

fn watch(node: &mut Child, socket: &UnixDatagram) -> Result<(), BoxError> {
    let mut message = [0; 64];
    let ready = socket.recv(&mut message);
    ready.map_err(|error| format!("the node did not report readiness: {error}"))?;
    // Let the node settle, so that the shutdown of an idle node is measured.
    thread::sleep(Duration::from_secs(3));
    run(Command::new("kill").arg(node.id().to_string()))?;
    let started = Instant::now();
    while node.try_wait()?.is_none() {
        if started.elapsed() > STOP_MAX {
            return Err(format!("the node did not stop within {STOP_MAX:?}").into());
        }
        thread::sleep(Duration::from_millis(10));
    }
    println!(
        "== smoke test passed; stopped after {:.2?}",
        started.elapsed()
    );
    Ok(())
}

/// A crate name with its length in front, as it occurs only in mangled symbols.
const MANGLED: &[u8] = b"15wallaby_replica";
const START_MAX: Duration = Duration::from_secs(60);
const STOP_MAX: Duration = Duration::from_secs(5);
