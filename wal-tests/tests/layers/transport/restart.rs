//! Reconnection to peers that crash, stop responding or restart.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use wal_tests::links::{Links, Rule};
use wallaby_transport::{Endpoint, EndpointOptions, Priority, Security, TransportError};

use crate::transport::probe::{
    ALICE, BOB, ECHO, ECHO_STREAM, HANG, Observed, Probe, TIMEOUT, echo, key, options, serving,
    until,
};

/// Starts an endpoint in its own runtime. Shutting the runtime down simulates a process crash.
async fn process(options: EndpointOptions) -> (tokio::runtime::Runtime, SocketAddr, Arc<Observed>) {
    let start = move || {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let observed = Observed::new();
        let endpoint = runtime.block_on(async {
            loop {
                // The previous runtime releases its port shortly after it shuts down.
                match Endpoint::bind(&options) {
                    Err(TransportError::Bind { reason, .. }) if reason.contains("in use") => {
                        tokio::time::sleep(Duration::from_millis(5)).await;
                    }
                    bound => return bound.unwrap(),
                }
            }
        });
        endpoint.serve(Arc::new(Probe(observed.clone())));
        (runtime, endpoint.local_addr(), observed)
    };
    tokio::task::spawn_blocking(start).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn restarted_peer_is_reached_before_idle_timeout() {
    for security in [key(), Security::Loopback] {
        // With this idle timeout, only a stateless reset from the new process can end the old
        // connection.
        let with_long_idle = |node| EndpointOptions {
            idle_timeout: Duration::from_secs(3600),
            ..options(node, security.clone())
        };
        let mut bob_options = with_long_idle(BOB);
        let (runtime, addr, _) = process(bob_options.clone()).await;
        let alice = Endpoint::bind(&with_long_idle(ALICE)).unwrap();
        let peer = alice.peer(&addr.to_string(), Some(BOB));
        echo(&peer, b"before").await.unwrap();
        let before = peer.connection_number();
        runtime.shutdown_background();
        bob_options.bind = addr;
        let (runtime, _, observed) = process(bob_options).await;
        if let Err(error) = echo(&peer, b"lost with the old process").await {
            assert!(matches!(error, TransportError::Closed { .. }), "{error}");
            assert!(!error.nothing_was_delivered());
            echo(&peer, b"after").await.unwrap();
        }
        assert_eq!(observed.peers().last().unwrap().node, ALICE);
        assert_ne!(peer.connection_number(), before);
        assert_eq!(alice.reconnects(), 1);
        runtime.shutdown_background();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn reopened_peer_is_reached_through_same_handle() {
    let security = key();
    let mut bob_options = options(BOB, security.clone());
    let (bob, _) = serving(&bob_options);
    bob_options.bind = bob.local_addr();
    let alice = Endpoint::bind(&options(ALICE, security)).unwrap();
    let peer = alice.peer(&bob.local_addr().to_string(), Some(BOB));
    echo(&peer, b"before").await.unwrap();
    // `bob` is not dropped, so `close` itself must release the port.
    bob.close().await;
    bob.close().await;
    let (runtime, _, _) = process(bob_options).await;
    let mut reply = echo(&peer, b"after").await;
    if matches!(reply, Err(TransportError::Closed { .. })) {
        reply = echo(&peer, b"after").await;
    }
    assert_eq!(reply.unwrap(), "after");
    runtime.shutdown_background();

    alice.close().await;
    let error = echo(&peer, b"from a closed endpoint").await.unwrap_err();
    assert!(
        matches!(error, TransportError::Unreachable { .. }),
        "{error}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn down_peer_is_unreachable_after_connect_timeout() {
    let mut brief = options(ALICE, key());
    brief.connect_timeout = Duration::from_millis(200);
    let alice = Endpoint::bind(&brief).unwrap();
    // A bound socket that never replies acts like a dead peer, and its port cannot be reused.
    let silent = std::net::UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let peer = alice.peer(&silent.local_addr().unwrap().to_string(), Some(BOB));
    let many = (0..20).map(|_| {
        let peer = peer.clone();
        tokio::spawn(async move { echo(&peer, b"anyone?").await })
    });
    for request in many.collect::<Vec<_>>() {
        // The request deadline is `TIMEOUT`, so the connect timeout expires first.
        let error = request.await.unwrap().unwrap_err();
        assert!(
            matches!(error, TransportError::Unreachable { .. }),
            "{error}"
        );
        assert!(error.nothing_was_delivered());
        assert!(error.to_string().contains("200ms"), "{error}");
    }
    let opened = peer.open_stream(ECHO_STREAM, Priority::Data, Bytes::new());
    let error = opened.await.err().unwrap();
    assert!(
        matches!(error, TransportError::Unreachable { .. }),
        "{error}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn handshake_outlives_short_request_deadline() {
    let security = key();
    let (bob, _) = serving(&options(BOB, security.clone()));
    let alice = Endpoint::bind(&options(ALICE, security)).unwrap();
    // Hold the link, so that the handshake cannot finish before the deadline.
    let links = Links::open(&[alice.local_addr(), bob.local_addr()], 1);
    links.set(0, 1, Rule::Hold);
    let peer = alice.peer(&links.proxy_addr(1).to_string(), Some(BOB));
    let body = Bytes::new();
    let hasty = peer.request(ECHO, Priority::Control, body, Duration::from_millis(20));
    let error = hasty.await.unwrap_err();
    assert!(
        matches!(
            error,
            TransportError::Unreachable { .. } | TransportError::TimedOut { .. }
        ),
        "{error}"
    );
    assert_eq!(peer.remote(), None);
    links.set(0, 1, Rule::Open);
    until(|| peer.remote().is_some()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn silent_peer_is_dropped_after_idle_timeout() {
    let (runtime, addr, observed) = process(options(BOB, Security::Loopback)).await;
    let mut alice_options = options(ALICE, Security::Loopback);
    alice_options.idle_timeout = Duration::from_secs(1);
    let alice = Endpoint::bind(&alice_options).unwrap();
    let peer = alice.peer(&addr.to_string(), Some(BOB));
    let other = peer.clone();
    let hang = tokio::spawn(async move {
        let body = Bytes::new();
        other.request(HANG, Priority::Data, body, TIMEOUT).await
    });
    until(|| observed.hanging.load(Ordering::SeqCst) == 1).await;
    runtime.shutdown_background();
    let error = hang.await.unwrap().unwrap_err();
    assert!(matches!(error, TransportError::Closed { .. }), "{error}");
    assert_eq!(peer.remote(), None);
}
