//! One attempt to connect to a peer: name resolution, the QUIC handshake, and the hello.
//!
//! QUIC retransmits a lost handshake with exponential backoff, so it would notice a restarted peer
//! late. The attempt therefore starts another handshake at short intervals, on the next address of
//! the name, while the earlier ones continue (as in RFC 8305). A distant peer is not cut short.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};

use super::error::TransportError;
use super::peer_identity::PeerIdentity;
use super::sockets::Resolver;

/// A connection whose hello was accepted.
pub(super) type Dialed = (quinn::Connection, PeerIdentity);

/// Returns the addresses of `addr` that satisfy `can_reach`. There is at least one.
pub(super) async fn resolve(
    resolver: &Resolver,
    addr: &str,
    can_reach: impl Fn(&SocketAddr) -> bool,
) -> Result<VecDeque<SocketAddr>, TransportError> {
    let failed = |reason: String| unreachable(addr, format!("the DNS lookup {reason}"));
    let found = timeout(LOOKUP_TIMEOUT, resolver(addr.to_owned()))
        .await
        .map_err(|_| failed(format!("timed out after {LOOKUP_TIMEOUT:?}")))?
        .map_err(|error| failed(format!("failed: {error}")))?;
    let usable = found.into_iter().filter(can_reach);
    let usable: VecDeque<_> = usable.take(ADDRESSES_MAX).collect();
    if usable.is_empty() {
        return Err(failed(
            "found no address of this node's address family".to_owned(),
        ));
    }
    Ok(usable)
}

/// Returns the first connection that one of `addresses` accepts within `limit`. `dial` makes one
/// handshake, and returns `None` if there is no reply.
pub(super) async fn dial_any<F>(
    addr: &str,
    mut addresses: VecDeque<SocketAddr>,
    limit: Duration,
    dial: impl Fn(SocketAddr) -> F,
) -> Result<Dialed, TransportError>
where
    F: Future<Output = Result<Option<Dialed>, TransportError>> + Send + 'static,
{
    let mut next_at = Instant::now();
    let end = next_at + limit;
    let mut handshakes = JoinSet::new();
    let mut rejection = None;
    while let Some(&next) = addresses.front() {
        tokio::select! {
            biased;
            Some(Ok((found, dialed))) = handshakes.join_next() => match dialed {
                Ok(Some(dialed)) => return Ok(dialed),
                Ok(None) => {}
                Err(error) => {
                    addresses.retain(|address| *address != found);
                    rejection = Some(error);
                    next_at = Instant::now();
                }
            },
            () = sleep_until(end) => break,
            () = sleep_until(next_at) => {
                let handshake = dial(next);
                handshakes.spawn(async move { (next, handshake.await) });
                addresses.rotate_left(1);
                next_at = Instant::now() + HANDSHAKE_INTERVAL;
            }
        }
    }
    Err(rejection.unwrap_or_else(|| {
        let tried: Vec<_> = addresses.iter().map(SocketAddr::to_string).collect();
        no_handshake(addr, &tried.join(", "), limit)
    }))
}

/// The error for a peer that has not replied to the handshake.
pub(super) fn no_handshake(addr: &str, tried: &str, within: Duration) -> TransportError {
    let reason =
        format!("no reply from {tried} to the QUIC handshake within {within:?}; {UDP_ADVICE}");
    unreachable(addr, reason)
}

pub(super) fn unreachable(addr: &str, reason: String) -> TransportError {
    TransportError::Unreachable {
        addr: addr.to_owned(),
        reason,
    }
}

/// rqlite uses TCP on the same port, so a firewall that was set up for it blocks this traffic.
pub(super) const UDP_ADVICE: &str =
    "check that the node is running, and that firewalls allow UDP (not only TCP) on its Raft port";

const ADDRESSES_MAX: usize = 8;
/// The delay between two handshakes that RFC 8305 recommends.
pub(super) const HANDSHAKE_INTERVAL: Duration = Duration::from_millis(250);
/// The system's resolver waits 5 s for an unresponsive name server before it tries the next one.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(15);
