//! Reserves loopback ports for the duration of a test process.
//!
//! A released ephemeral port can be assigned to any outgoing connection, which would prevent a node
//! from binding it. Ports are therefore chosen below the ephemeral range. A cross-process lock
//! named after the port marks it as reserved for all test processes.

use std::net::{TcpListener, UdpSocket};
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::sync::Mutex;

/// Above the well-known ports, and below the ephemeral ranges of Linux (32768) and IANA (49152).
const RANGE: Range<u16> = 12_000..32_000;

/// Reservations last until the process exits, because a node may restart on its port at any time.
static TAKEN: Mutex<Vec<OwnedFd>> = Mutex::new(Vec::new());

/// Reserves `count` distinct ports that are free for both TCP and UDP.
///
/// # Panics
///
/// If no free port is found.
#[must_use]
pub fn reserve(count: usize) -> Vec<u16> {
    (0..count).map(|_| reserve_consecutive(1)).collect()
}

/// Like [`reserve`], for `count` consecutive ports. Returns the first.
///
/// # Panics
///
/// If no such ports are found.
#[must_use]
pub fn reserve_consecutive(count: u16) -> u16 {
    let take_free = |port| take(&format!("port-{port}")).filter(|_| is_free(port));
    for _ in 0..1000 {
        let port = random_port();
        if let Some(taken) = (port..port + count)
            .map(take_free)
            .collect::<Option<Vec<_>>>()
        {
            let mut all = TAKEN.lock().expect("the port list is poisoned");
            all.extend(taken);
            return port;
        }
    }
    panic!("no free port in {RANGE:?}");
}

/// Takes a cross-process lock named `what` until the descriptor is dropped. Returns `None` if the
/// lock is held. Unlike a lock file, an abstract socket disappears with its process.
#[cfg(target_os = "linux")]
pub(crate) fn take(what: &str) -> Option<OwnedFd> {
    use std::os::linux::net::SocketAddrExt as _;
    use std::os::unix::net::{SocketAddr, UnixListener};

    let name = SocketAddr::from_abstract_name(format!("wallaby-test-{what}"));
    let socket = UnixListener::bind_addr(&name.expect("the socket name is too long"));
    socket.ok().map(OwnedFd::from)
}

/// Only Linux has abstract sockets. The path is fixed because each test has its own `TMPDIR`.
#[cfg(not(target_os = "linux"))]
pub(crate) fn take(what: &str) -> Option<OwnedFd> {
    let file = std::fs::File::create(format!("/tmp/wallaby-test-{what}.lock")).ok()?;
    file.try_lock().ok().map(|()| file.into())
}

fn random_port() -> u16 {
    let mut bytes = [0; 2];
    getrandom::fill(&mut bytes).expect("failed to get random bytes");
    RANGE.start + u16::from_le_bytes(bytes) % (RANGE.end - RANGE.start)
}

fn is_free(port: u16) -> bool {
    TcpListener::bind(("127.0.0.1", port)).is_ok() && UdpSocket::bind(("127.0.0.1", port)).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserved_ports_are_free_and_distinct() {
        let mut ports = reserve(50);
        assert!(
            ports
                .iter()
                .all(|port| RANGE.contains(port) && is_free(*port))
        );
        ports.sort_unstable();
        ports.dedup();
        assert_eq!(ports.len(), 50);
    }
}
