//! A TCP proxy that adds a fixed delay in each direction.
//!
//! The proxy terminates TCP and buffers without limit. Unlike on a real link, the delay does not
//! slow the sender's congestion window, so bulk transfers look better than they would be.

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

/// Starts a proxy for `target` and returns its address. It listens until the process exits.
///
/// # Errors
///
/// Fails if no port can be bound.
pub fn start(target: SocketAddr, delay: Duration) -> io::Result<SocketAddr> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            // If the target is not listening yet, the client sees a closed connection and retries.
            drop(TcpStream::connect(target).and_then(|server| {
                forward(client.try_clone()?, server.try_clone()?, delay)?;
                forward(server, client, delay)
            }));
        }
    });
    Ok(address)
}

/// Copies one direction. Uses threads, because Tokio's timers would add up to a millisecond.
fn forward(mut from: TcpStream, mut to: TcpStream, delay: Duration) -> io::Result<()> {
    to.set_nodelay(true)?;
    let (queue, delayed) = mpsc::channel();
    thread::spawn(move || {
        let mut buffer = vec![0; 64 << 10];
        while let Ok(length @ 1..) = from.read(&mut buffer) {
            let chunk = (Instant::now() + delay, buffer[..length].to_vec());
            if queue.send(chunk).is_err() {
                break;
            }
        }
    });
    thread::spawn(move || {
        for (arrival, bytes) in delayed {
            thread::sleep(arrival.saturating_duration_since(Instant::now()));
            to.write_all(&bytes)?;
        }
        to.shutdown(Shutdown::Write)
    });
    Ok(())
}
