//! Peer authentication: cluster keys, cluster ids, node ids, stream headers, protocol versions,
//! and nodes without a cluster.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use bytes::Bytes;
use wallaby_transport::{
    DialerRole, Endpoint, EndpointOptions, GroupId, Peer, Priority, ProtocolVersion, Security,
    StreamHeader, StreamRejection, TransportError, VersionRange,
};

use crate::transport::probe::{
    ALICE, BOB, CLUSTER, ECHO, ECHO_STREAM, OTHER_CLUSTER, TIMEOUT, echo, key, options, pair,
    serving, until,
};

async fn rejection(peer: &Peer) -> TransportError {
    let error = echo(peer, b"let me in").await.unwrap_err();
    assert!(error.nothing_was_delivered(), "{error}");
    error
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_or_missing_key_is_rejected() {
    let combinations = [
        (key(), key()),
        (Security::Loopback, key()),
        (key(), Security::Loopback),
    ];
    for (dialing, accepting) in combinations {
        let (bob, observed) = serving(&options(BOB, accepting));
        let alice = Endpoint::bind(&options(ALICE, dialing)).unwrap();
        let peer = alice.peer(&bob.local_addr().to_string(), None);
        let error = rejection(&peer).await;
        assert!(matches!(error, TransportError::Security { .. }), "{error}");
        assert!(error.to_string().contains("cluster key"), "{error}");
        assert_eq!(observed.peers(), []);
        assert_eq!(peer.remote(), None);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn node_of_another_cluster_is_rejected() {
    for security in [key(), Security::Loopback] {
        let (bob, observed) = serving(&options(BOB, security.clone()));
        let mut foreign = options(ALICE, security);
        foreign.cluster = Some(OTHER_CLUSTER);
        let alice = Endpoint::bind(&foreign).unwrap();
        let error = rejection(&alice.peer(&bob.local_addr().to_string(), Some(BOB))).await;
        assert!(matches!(error, TransportError::Rejected { .. }), "{error}");
        assert!(error.to_string().contains("different clusters"), "{error}");
        assert_eq!(observed.peers(), []);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unexpected_node_id_is_rejected() {
    for security in [key(), Security::Loopback] {
        let (bob, observed) = serving(&options(BOB, security.clone()));
        let alice = Endpoint::bind(&options(ALICE, security)).unwrap();
        let error = rejection(&alice.peer(&bob.local_addr().to_string(), Some(BOB + 1))).await;
        assert!(matches!(error, TransportError::Rejected { .. }), "{error}");
        assert!(error.to_string().contains("another node"), "{error}");
        assert!(error.to_string().contains("b0b"), "{error}");
        assert_eq!(observed.peers(), []);
        let anyone = alice.peer(&bob.local_addr().to_string(), None);
        echo(&anyone, b"whoever is there").await.unwrap();
        assert_eq!(anyone.remote().unwrap().node, BOB);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rejected_node_pauses_between_handshakes() {
    let (bob, _observed) = serving(&options(BOB, Security::Loopback));
    let alice = Endpoint::bind(&options(ALICE, Security::Loopback)).unwrap();
    alice.set_role(DialerRole::Leader);
    let replaced = alice.peer(&bob.local_addr().to_string(), Some(BOB + 1));
    let mut dials = Vec::new();
    for _ in 0..3 {
        rejection(&replaced).await;
        dials.push(bob.last_misdirected_dial().unwrap().at);
    }
    for pair in dials.windows(2) {
        let pause = pair[1] - pair[0];
        assert!(pause >= Duration::from_millis(250), "{pause:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_stream_is_validated_on_a_shared_connection() {
    use StreamRejection::{UnknownDatabase, WrongReplica, WrongSender};
    let (_alice, bob, observed, peer) = pair(&key());
    peer.connect().await.unwrap();
    let connection = peer.connection_number();
    let (default, other) = (GroupId::DEFAULT, GroupId(7));
    for (database, from, to, reason) in [
        (other, ALICE, Some(BOB), UnknownDatabase),
        (other, ALICE, None, UnknownDatabase),
        (default, ALICE, Some(BOB + 1), WrongReplica),
        (default, ALICE + 1, Some(BOB), WrongSender),
        (default, BOB, None, WrongSender),
    ] {
        let wrong = peer
            .clone()
            .with_header(StreamHeader { database, from, to });
        let addr = bob.local_addr().to_string();
        let expected = TransportError::StreamRejected { addr, reason };
        assert_eq!(rejection(&wrong).await, expected);
        let opened = wrong.open_stream(ECHO_STREAM, Priority::Data, Bytes::new());
        let (mut writer, mut reader) = opened.await.unwrap();
        assert_eq!(reader.next().await, Err(expected.clone()));
        // The sending half fails likewise, at the latest when the stream's window is full.
        let error = loop {
            if let Err(error) = writer.send(&[0; 1024], &[]).await {
                break error;
            }
        };
        assert_eq!(error, expected);
    }
    assert_eq!(observed.peers(), []);
    echo(&peer, b"still connected").await.unwrap();
    assert_eq!(peer.connection_number(), connection);
}

fn offering(node: u64, (oldest, newest): (u8, u8)) -> EndpointOptions {
    EndpointOptions {
        versions: VersionRange::new(newest.into(), newest - oldest).unwrap(),
        ..options(node, Security::Loopback)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn highest_common_version_is_used() {
    for (one, other, common) in [
        ((5, 5), (5, 5), 5),
        ((5, 6), (5, 5), 5),
        ((5, 6), (6, 7), 6),
        ((5, 11), (7, 8), 8),
    ] {
        for (dialing, accepting) in [(one, other), (other, one)] {
            let (bob, observed) = serving(&offering(BOB, accepting));
            let alice = Endpoint::bind(&offering(ALICE, dialing)).unwrap();
            let peer = alice.peer(&bob.local_addr().to_string(), Some(BOB));
            let body = |version: ProtocolVersion| Bytes::from(version.0.to_string());
            let reply = peer.request_with(ECHO, Priority::Data, body, TIMEOUT).await;
            let common = ProtocolVersion(common);
            assert_eq!(reply, Ok((body(common), common)));
            assert_eq!(observed.peers()[0].version, common);
            assert_eq!(peer.version(), common);
            assert_eq!(alice.version_mismatch().or(bob.version_mismatch()), None);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_version_ends_the_connections_of_an_older_release() {
    let (old, new) = ((5, 5), (5, 6));
    for (dialing, accepting) in [(old, new), (new, old), (new, new)] {
        let (bob, _observed) = serving(&offering(BOB, accepting));
        let alice = Endpoint::bind(&offering(ALICE, dialing)).unwrap();
        let peer = alice.peer(&bob.local_addr().to_string(), Some(BOB));
        echo(&peer, b"before").await.unwrap();
        let finalized = if dialing == new { &alice } else { &bob };
        finalized.set_cluster_version(wallaby_wal::ClusterVersion(6));
        for attempt in [b"on the connection", b"on a new one, too"] {
            assert_eq!(echo(&peer, attempt).await.is_ok(), dialing == accepting);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn disjoint_versions_are_reported_on_both_sides() {
    let (old, new) = (((5, 5), "version 5"), ((6, 7), "versions 6 to 7"));
    for (dialing, accepting) in [(old, new), (new, old)] {
        let (bob, observed) = serving(&offering(BOB, accepting.0));
        let alice = Endpoint::bind(&offering(ALICE, dialing.0)).unwrap();
        let error = rejection(&alice.peer(&bob.local_addr().to_string(), Some(BOB))).await;
        assert_eq!(alice.version_mismatch(), Some(error));
        until(|| bob.version_mismatch().is_some()).await;
        for (endpoint, peer, ours, theirs) in [
            (&alice, &bob, dialing.1, accepting.1),
            (&bob, &alice, accepting.1, dialing.1),
        ] {
            let message = endpoint.version_mismatch().unwrap().to_string();
            let versions = format!("it uses protocol {theirs}, and this node uses {ours}");
            assert!(message.ends_with(&versions), "{message}");
            assert!(
                message.contains(&peer.local_addr().to_string()),
                "{message}"
            );
        }
        assert_eq!(observed.peers(), []);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn node_has_no_cluster_id_until_assigned() {
    let security = key();
    let (bob, observed) = serving(&options(BOB, security.clone()));
    let mut unassigned = options(ALICE, security);
    unassigned.cluster = None;
    let (alice, observed_by_alice) = serving(&unassigned);
    let to_bob = alice.peer(&bob.local_addr().to_string(), Some(BOB));
    let to_alice = bob.peer(&alice.local_addr().to_string(), Some(ALICE));
    echo(&to_bob, b"join").await.unwrap();
    echo(&to_alice, b"found you").await.unwrap();
    assert_eq!(observed.cluster_ids(), [None]);
    assert_eq!(observed_by_alice.cluster_ids(), [None]);
    assert_eq!(to_bob.remote().unwrap().cluster, None);

    alice.assign(CLUSTER).unwrap();
    assert_eq!(alice.cluster(), Some(CLUSTER));
    echo(&to_bob, b"append").await.unwrap();
    // Bob sees the connection close slightly later, and a request sent meanwhile is lost.
    while let Err(error) = echo(&to_alice, b"append").await {
        assert!(matches!(error, TransportError::Closed { .. }), "{error}");
    }
    assert_eq!(observed.cluster_ids().last(), Some(&Some(CLUSTER)));
    assert_eq!(observed_by_alice.cluster_ids().last(), Some(&Some(CLUSTER)));
    assert_eq!(to_bob.remote().unwrap().cluster, Some(CLUSTER));

    alice.assign(CLUSTER).unwrap();
    let error = alice.assign(OTHER_CLUSTER).unwrap_err();
    assert!(matches!(error, TransportError::Rejected { .. }), "{error}");
    assert_eq!(alice.cluster(), Some(CLUSTER));
}

#[tokio::test(flavor = "multi_thread")]
async fn assignment_does_not_interrupt_reply_to_unassigned_peer() {
    let unassigned = |node| EndpointOptions {
        cluster: None,
        ..options(node, Security::Loopback)
    };
    let (bob, observed) = serving(&unassigned(BOB));
    let alice = Endpoint::bind(&unassigned(ALICE)).unwrap();
    let peer = alice.peer(&bob.local_addr().to_string(), None);
    let notify = Bytes::from_static(b"notify");
    let (mut writer, mut reader) = peer
        .open_stream(ECHO_STREAM, Priority::Control, notify)
        .await
        .unwrap();
    assert_eq!(reader.next().await.unwrap().unwrap(), "first: notify");
    bob.assign(CLUSTER).unwrap();
    writer.send(b"which cluster?", &[]).await.unwrap();
    assert_eq!(reader.next().await.unwrap().unwrap(), "which cluster?");
    alice.assign(CLUSTER).unwrap();
    assert!(reader.next().await.is_err());
    echo(&peer, b"append").await.unwrap();
    assert_eq!(observed.cluster_ids().last(), Some(&Some(CLUSTER)));
}

#[tokio::test(flavor = "multi_thread")]
async fn binding_without_key_requires_loopback_or_insecure() {
    let mut open = options(BOB, Security::Loopback);
    open.bind = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0));
    let error = Endpoint::bind(&open).err().unwrap();
    assert!(matches!(error, TransportError::Security { .. }), "{error}");
    assert!(error.to_string().contains("-cluster-key FILE"), "{error}");
    assert!(error.to_string().contains("-insecure-cluster"), "{error}");
    for security in [Security::Insecure, key()] {
        open.security = security;
        Endpoint::bind(&open).unwrap();
    }
    open.node = 0;
    let error = Endpoint::bind(&open).err().unwrap();
    assert!(matches!(error, TransportError::Bind { .. }), "{error}");
}
