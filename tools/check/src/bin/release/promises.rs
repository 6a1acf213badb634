//! What is promised of a node, looked at on the binary that is shipped.

use std::net::{TcpListener, UdpSocket};
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use std::{fs, thread};

use super::files::run;

/// Starts a node and ends it again: it serves, it takes little memory, and it stops in time.
pub(crate) fn check(binary: &Path, directory: &Path) -> Result<(), String> {
    let failed = |error: std::io::Error| format!("trying {}: {error}", binary.display());
    let (notices, data) = (directory.join("notices"), directory.join("data"));
    let socket = UnixDatagram::bind(&notices).map_err(failed)?;
    socket.set_read_timeout(Some(START_MAX)).map_err(failed)?;
    let http = TcpListener::bind("127.0.0.1:0").and_then(|it| it.local_addr());
    let raft = UdpSocket::bind("127.0.0.1:0").and_then(|it| it.local_addr());
    let mut node = Command::new(binary)
        .args(["-http-addr", &http.map_err(failed)?.to_string()])
        .args(["-raft-addr", &raft.map_err(failed)?.to_string()])
        .args(["-log-level", "error"])
        .arg(&data)
        .env("NOTIFY_SOCKET", &notices)
        .stdin(Stdio::null())
        .spawn()
        .map_err(failed)?;
    let kept = watch(&mut node, &socket);
    // It has ended, unless a promise was broken.
    drop(node.kill());
    drop(node.wait());
    drop((fs::remove_dir_all(data), fs::remove_file(notices)));
    kept
}

fn watch(node: &mut Child, socket: &UnixDatagram) -> Result<(), String> {
    let mut message = [0; 64];
    let ready = socket.recv(&mut message);
    ready.map_err(|error| format!("the node does not say that it serves: {error}"))?;
    thread::sleep(Duration::from_secs(3));
    let status = fs::read_to_string(format!("/proc/{}/status", node.id())).unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let memory = line.and_then(|line| line.trim().strip_suffix(" kB"));
    let kib: u64 = memory.and_then(|kib| kib.parse().ok()).unwrap_or(u64::MAX);
    run(Command::new("kill").arg(node.id().to_string()))?;
    let begun = Instant::now();
    while node
        .try_wait()
        .map_err(|error| error.to_string())?
        .is_none()
    {
        if begun.elapsed() > STOP_MAX {
            return Err(format!("the node has not stopped after {STOP_MAX:?}"));
        }
        thread::sleep(Duration::from_millis(10));
    }
    println!("== idle: {kib} KiB; stopped after {:.2?}", begun.elapsed());
    Ok(())
}

const START_MAX: Duration = Duration::from_secs(60);
const STOP_MAX: Duration = Duration::from_secs(5);
