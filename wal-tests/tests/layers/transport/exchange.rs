//! Requests and streams: delivery, backpressure and cancellation.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use wallaby_transport::{
    FRAME_BYTES_MAX, PeerIdentity, Priority, Security, TransportError, VersionRange,
};

use crate::transport::probe::{
    ABORT_STREAM, ALICE, BOB, CLUSTER, ECHO, ECHO_STREAM, HANG, TIMEOUT, UNREAD_STREAM, echo, key,
    pair, until,
};

#[tokio::test(flavor = "multi_thread")]
async fn request_gets_reply_and_peers_are_identified() {
    for security in [key(), Security::Loopback, Security::Insecure] {
        let (alice, bob, observed, peer) = pair(&security);
        assert_eq!(peer.remote(), None);
        assert_eq!(echo(&peer, b"hello").await.unwrap(), "hello");
        assert_eq!(echo(&peer, b"").await.unwrap(), "");
        let remote = PeerIdentity {
            node: BOB,
            cluster: Some(CLUSTER),
            addr: bob.local_addr(),
            version: VersionRange::SUPPORTED.newest(),
        };
        assert_eq!(peer.remote(), Some(remote));
        let seen = PeerIdentity {
            node: ALICE,
            cluster: Some(CLUSTER),
            addr: alice.local_addr(),
            version: VersionRange::SUPPORTED.newest(),
        };
        assert_eq!(observed.peers(), [seen, seen]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn handles_share_connection_and_resolve_host_names() {
    let (alice, bob, observed, peer) = pair(&key());
    let again = alice.peer(&bob.local_addr().to_string(), Some(BOB));
    let requests: Vec<_> = (0..50)
        .map(|number| {
            let peer = if number % 2 == 0 { &peer } else { &again }.clone();
            tokio::spawn(async move {
                echo(&peer, b"x").await.unwrap();
                peer.connection_number().unwrap()
            })
        })
        .collect();
    let mut connections = Vec::new();
    for request in requests {
        connections.push(request.await.unwrap());
    }
    connections.dedup();
    assert_eq!(connections.len(), 1, "one connection for all");
    assert_eq!(observed.peers().len(), 50);
    let named = alice.peer(&format!("localhost:{}", bob.local_addr().port()), None);
    assert_eq!(echo(&named, b"by name").await.unwrap(), "by name");
    let nowhere = alice.peer("no-such-host.invalid:4002", None);
    let error = echo(&nowhere, b"").await.unwrap_err();
    assert!(
        matches!(error, TransportError::Unreachable { .. }),
        "{error}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn oversized_body_is_rejected_before_sending() {
    let (_alice, _bob, observed, peer) = pair(&Security::Loopback);
    let greatest = Bytes::from(vec![7; FRAME_BYTES_MAX as usize]);
    let reply = peer
        .request(ECHO, Priority::Bulk, greatest.clone(), TIMEOUT)
        .await
        .unwrap();
    assert!(reply == greatest);
    let longer = Bytes::from(vec![7; FRAME_BYTES_MAX as usize + 1]);
    let error = peer
        .request(ECHO, Priority::Bulk, longer, TIMEOUT)
        .await
        .unwrap_err();
    assert!(matches!(error, TransportError::TooLong { .. }), "{error}");
    assert!(error.nothing_was_delivered());
    assert_eq!(observed.peers().len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn stream_delivers_frames_in_order_both_ways() {
    let (_alice, _bob, _witness, peer) = pair(&key());
    let (mut writer, mut reader) = peer
        .open_stream(ECHO_STREAM, Priority::Data, Bytes::from_static(b"open"))
        .await
        .unwrap();
    assert_eq!(reader.next().await.unwrap().unwrap(), "first: open");
    let large = Bytes::from(
        (0..8_u32 << 20)
            .map(|n| n.to_le_bytes()[1])
            .collect::<Vec<_>>(),
    );
    let sent = large.clone();
    let sender = tokio::spawn(async move {
        for number in 0..2000_u32 {
            let body = [Bytes::from_static(b""), Bytes::from_static(b"-body")];
            writer.send(&number.to_le_bytes(), &body).await.unwrap();
            if number % 1000 == 0 {
                let (left, right) = (sent.slice(..100), sent.slice(100..));
                writer.send(&[], &[left, right]).await.unwrap();
            }
        }
        writer.finish();
    });
    for number in 0..2000_u32 {
        let frame = reader.next().await.unwrap().unwrap();
        assert_eq!(frame[..4], number.to_le_bytes());
        assert_eq!(frame[4..], *b"-body");
        if number % 1000 == 0 {
            assert!(reader.next().await.unwrap().unwrap() == large);
        }
    }
    assert_eq!(reader.next().await, Ok(None));
    assert_eq!(reader.next().await, Ok(None));
    sender.await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn dropped_reply_stream_is_an_error() {
    let (_alice, _bob, _witness, peer) = pair(&Security::Loopback);
    let (_writer, mut reader) = peer
        .open_stream(ABORT_STREAM, Priority::Data, Bytes::new())
        .await
        .unwrap();
    let end = loop {
        match reader.next().await {
            Ok(Some(frame)) => assert_eq!(frame, "one frame"),
            end => break end,
        }
    };
    let error = end.expect_err("the handler never finished the stream");
    assert!(matches!(error, TransportError::Closed { .. }), "{error}");
    assert_eq!(reader.next().await, Err(error));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: cargo test-all"]
async fn blocked_bulk_streams_do_not_block_control_requests() {
    let (_alice, _bob, observed, peer) = pair(&key());
    // Open the maximum number of streams, each sending more than its flow-control window.
    let (streams, frames) = (16, 20);
    let mut senders = Vec::new();
    let mut readers = Vec::new();
    let sent = Arc::new(AtomicUsize::new(0));
    for _ in 0..streams {
        let (mut writer, reader) = peer
            .open_stream(UNREAD_STREAM, Priority::Bulk, Bytes::new())
            .await
            .unwrap();
        readers.push(reader);
        let sent = sent.clone();
        senders.push(tokio::spawn(async move {
            let piece = Bytes::from(vec![1; 512 << 10]);
            for _ in 0..frames {
                writer
                    .send(b"head", std::slice::from_ref(&piece))
                    .await
                    .unwrap();
                sent.fetch_add(1, Ordering::SeqCst);
            }
            writer.finish();
        }));
    }
    let more = peer
        .open_stream(UNREAD_STREAM, Priority::Bulk, Bytes::new())
        .await;
    assert!(matches!(
        more.err(),
        Some(TransportError::Overloaded { .. })
    ));
    // The window is 8 MiB per stream, so 15 frames fit and the 16th blocks.
    until(|| sent.load(Ordering::SeqCst) >= streams * 15).await;
    for _ in 0..100 {
        let vote = Bytes::from_static(b"vote");
        peer.request(ECHO, Priority::Control, vote, TIMEOUT)
            .await
            .unwrap();
        assert!(senders.iter().all(|sender| !sender.is_finished()));
    }
    echo(&peer, b"a data request as well").await.unwrap();
    assert_eq!(observed.frames_read.load(Ordering::SeqCst), 0);
    observed.gate.add_permits(streams);
    for sender in senders {
        sender.await.unwrap();
    }
    for reader in &mut readers {
        assert_eq!(reader.next().await, Ok(None));
    }
    assert_eq!(
        observed.frames_read.load(Ordering::SeqCst),
        streams * frames
    );
    drop(readers);
    // The stream slots are free again.
    let again = peer
        .open_stream(ECHO_STREAM, Priority::Bulk, Bytes::new())
        .await;
    assert!(again.is_ok());
}

#[tokio::test(flavor = "multi_thread")]
async fn handler_is_cancelled_with_its_request() {
    let (_alice, _bob, observed, peer) = pair(&Security::Loopback);
    let (body, brief) = (Bytes::from_static(b"x"), Duration::from_millis(300));
    let hanging = || observed.hanging.load(Ordering::SeqCst);
    let cancelled = || observed.cancelled.load(Ordering::SeqCst);
    echo(&peer, b"connect first").await.unwrap();
    let request = peer.request(HANG, Priority::Data, body.clone(), brief);
    let error = request.await.unwrap_err();
    assert!(matches!(error, TransportError::TimedOut { .. }), "{error}");
    assert!(!error.nothing_was_delivered());
    until(|| hanging() == 1 && cancelled() == 1).await;

    let other = peer.clone();
    let task = tokio::spawn(async move {
        let _ = other.request(HANG, Priority::Data, body, TIMEOUT).await;
    });
    until(|| hanging() == 2).await;
    assert_eq!(cancelled(), 1);
    task.abort();
    until(|| cancelled() == 2).await;

    let stream = peer
        .open_stream(UNREAD_STREAM, Priority::Data, Bytes::new())
        .await
        .unwrap();
    until(|| hanging() == 3).await;
    assert_eq!(cancelled(), 2);
    drop(stream);
    until(|| cancelled() == 3).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: cargo test-all"]
async fn memory_limit_rejects_only_large_requests() {
    let (_alice, _bob, observed, peer) = pair(&Security::Loopback);
    let large = Bytes::from(vec![3; 60 << 20]);
    let mut held = Vec::new();
    for count in 1..=3 {
        let (peer, body) = (peer.clone(), large.clone());
        held.push(tokio::spawn(async move {
            peer.request(HANG, Priority::Data, body, TIMEOUT).await
        }));
        until(|| observed.hanging.load(Ordering::SeqCst) == count).await;
    }
    let fourth = peer.request(HANG, Priority::Data, large.clone(), TIMEOUT);
    let error = fourth.await.unwrap_err();
    assert!(
        matches!(error, TransportError::Overloaded { .. }),
        "{error}"
    );
    assert!(error.nothing_was_delivered());
    echo(&peer, b"small").await.unwrap();
    let medium = peer.request(ECHO, Priority::Data, large.slice(..16 << 20), TIMEOUT);
    medium
        .await
        .expect("the last quarter is kept for smaller requests");
    for task in held {
        task.abort();
    }
    until(|| observed.cancelled.load(Ordering::SeqCst) == 3).await;
    peer.request(ECHO, Priority::Data, large, TIMEOUT)
        .await
        .unwrap();
}
