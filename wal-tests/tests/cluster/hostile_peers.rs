//! Hostile peers that send invalid Raft messages. Without a cluster key, any peer can claim any
//! node id. With a key, any holder of that node's key can.
//!
//! No such message may crash a node, immediately or at its next start, so each test ends with
//! writes and a restart of every node.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use wal_tests::in_process::InProcessCluster;
use wal_tests::seed::{Random, seed};
use wal_tests::subprocess::simulated;
use wallaby_raft_log::{Member, Membership, StoredMembership, log_id_of};
use wallaby_replica::files::Manifest;
use wallaby_transport::{Endpoint, EndpointOptions, Priority, Security, VersionRange};
use wallaby_wal::{ClusterId, DatabaseHash, PageCount, PageSize, Position};

/// Request and stream kinds; see `runtime/peers/call.rs`.
const VOTE: u8 = 1;
const PRE_VOTE: u8 = 2;
const TRANSFER: u8 = 3;
const HEARTBEAT: u8 = 4;
const APPEND: u8 = 5;
const SNAPSHOT: u8 = 6;
const GREETING: u8 = 0;
const ADOPT: u8 = 11;
const INIT: u8 = 28;
/// The start of a response that is a `Rejection`, by variant.
const UNKNOWN_KIND: &[u8] = &[1, 0];
const MALFORMED: &[u8] = &[1, 1];
const NO_CLUSTER: &[u8] = &[1, 2];
const DECLINED: &[u8] = &[1, 5];
/// The encoded reply to a rejected append.
const REJECTED: &[u8] = &[5];
/// A Raft id that belongs to no member.
const UNKNOWN_ID: u64 = 77;
/// In simulated time.
const TIMEOUT: Duration = Duration::from_secs(1);

/// A peer that speaks the node protocol.
struct Attacker {
    endpoint: Endpoint,
    /// The Raft id that the attacker claims.
    node: u64,
}

impl Attacker {
    fn new(cluster: &InProcessCluster, node: u64) -> Self {
        Self::with(cluster, node, |_| {})
    }

    fn with(cluster: &InProcessCluster, node: u64, tune: impl Fn(&mut EndpointOptions)) -> Self {
        let id = u128::from_str_radix(&cluster.status(0).cluster_id, 16).unwrap();
        let mut options = EndpointOptions {
            bind: SocketAddr::from(([127, 0, 0, 1], 0)),
            security: Security::Loopback,
            node,
            cluster: Some(ClusterId(id)),
            versions: VersionRange::SUPPORTED,
            keep_alive: Duration::from_millis(200),
            idle_timeout: Duration::from_secs(2),
            connect_timeout: Duration::from_secs(1),
        };
        tune(&mut options);
        let bound = cluster.spawn(async move { Endpoint::bind(&options).unwrap() });
        Self {
            endpoint: cluster.join(bound),
            node,
        }
    }

    /// Sends a request and returns the reply, or `None` if the request fails or times out.
    fn call(
        &self,
        cluster: &mut InProcessCluster,
        to: usize,
        kind: u8,
        body: Vec<u8>,
    ) -> Option<Bytes> {
        let peer = self
            .endpoint
            .peer(&cluster.options(to).node.raft_addr, None);
        let body = Bytes::from(body);
        let request = async move { peer.request(kind, Priority::Control, body, TIMEOUT).await };
        cluster.join(cluster.spawn(request)).ok()
    }

    /// Sends frames on a stream and returns the replies.
    fn stream(
        &self,
        cluster: &mut InProcessCluster,
        to: usize,
        (kind, first): (u8, Vec<u8>),
        frames: Vec<Vec<u8>>,
    ) -> Vec<Bytes> {
        let peer = self
            .endpoint
            .peer(&cluster.options(to).node.raft_addr, None);
        let exchange = async move {
            let opened = peer.open_stream(kind, Priority::Data, Bytes::from(first));
            let Ok((mut writer, mut reader)) = opened.await else {
                return Vec::new();
            };
            for frame in frames {
                if writer.send(&frame, &[]).await.is_err() {
                    break;
                }
            }
            writer.finish();
            let mut replies = Vec::new();
            while let Ok(Ok(Some(reply))) = tokio::time::timeout(TIMEOUT, reader.next()).await {
                replies.push(reply);
            }
            replies
        };
        cluster.join(cluster.spawn(exchange))
    }
}

/// Appends `value` in bincode's variable-length encoding.
fn number(value: u64, out: &mut Vec<u8>) {
    match value {
        0..=250 => out.push(value.to_le_bytes()[0]),
        251..=0xffff => {
            out.push(251);
            out.extend_from_slice(&value.to_le_bytes()[..2]);
        }
        0x1_0000..=0xffff_ffff => {
            out.push(252);
            out.extend_from_slice(&value.to_le_bytes()[..4]);
        }
        _ => {
            out.push(253);
            out.extend_from_slice(&value.to_le_bytes());
        }
    }
}

fn heartbeat(append_frame: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    number(append_frame.len() as u64, &mut out);
    out.extend_from_slice(append_frame);
    out
}

/// The vote that a message claims.
#[derive(Clone, Copy, Debug)]
struct Vote {
    term: u64,
    node: u64,
    committed: bool,
}

impl Vote {
    fn leader(term: u64, node: u64) -> Self {
        let committed = true;
        Self {
            term,
            node,
            committed,
        }
    }

    fn message(self) -> Vec<u8> {
        let mut out = Vec::new();
        number(self.term, &mut out);
        number(self.node, &mut out);
        out.push(u8::from(self.committed));
        out
    }

    /// Encodes a vote request with the leadership transfer flag, which bypasses the lease check.
    fn request(self, last: Option<Position>) -> Vec<u8> {
        let mut out = self.message();
        encode_optional_position(last, &mut out);
        out.push(1);
        out
    }

    fn transfer(self, to: u64, last: Option<Position>) -> Vec<u8> {
        let mut out = self.message();
        number(to, &mut out);
        encode_optional_position(last, &mut out);
        out
    }

    /// Encodes an append frame. A payload of `None` makes a blank entry.
    fn append(
        self,
        prev: Option<Position>,
        entries: &[(Position, Option<&[u8]>)],
        commit: Option<Position>,
    ) -> Vec<u8> {
        let mut head = vec![0; 4];
        head.extend_from_slice(&u32::try_from(entries.len()).unwrap().to_le_bytes());
        head.extend_from_slice(&self.term.to_le_bytes());
        head.extend_from_slice(&self.node.to_le_bytes());
        head.push(u8::from(self.committed));
        for position in [prev, commit] {
            head.push(u8::from(position.is_some()));
            let none = Position {
                term: 0,
                node: 0,
                index: 0,
            };
            encode_position(position.unwrap_or(none), &mut head);
        }
        let mut payloads = Vec::new();
        for (position, payload) in entries {
            let kind = u8::from(payload.is_some());
            let length = payload.map_or(32, <[u8]>::len);
            head.push(kind);
            head.extend_from_slice(&u32::try_from(length).unwrap().to_le_bytes());
            encode_position(*position, &mut head);
            match payload {
                Some(payload) => payloads.extend_from_slice(payload),
                None => head.extend_from_slice(&[0; 8]),
            }
        }
        let length = u32::try_from(head.len()).unwrap();
        head[..4].copy_from_slice(&length.to_le_bytes());
        head.extend_from_slice(&payloads);
        head
    }
}

fn encode_position(position: Position, out: &mut Vec<u8>) {
    for part in [position.term, position.node, position.index] {
        out.extend_from_slice(&part.to_le_bytes());
    }
}

fn encode_optional_position(position: Option<Position>, out: &mut Vec<u8>) {
    out.push(u8::from(position.is_some()));
    if let Some(position) = position {
        number(position.term, out);
        number(position.node, out);
        number(position.index, out);
    }
}

/// Starts a cluster with a table. Also returns the leader and the last log position.
fn start() -> (InProcessCluster, usize, Position) {
    let cluster = InProcessCluster::start(3, 0, |_| {});
    let leader = cluster.wait_leader();
    let _ = cluster.commit(leader, &["CREATE TABLE t(v)"]);
    cluster.wait_converged();
    let status = cluster.status(leader);
    let last = Position {
        term: status.term,
        node: status.raft_id,
        index: status.last_log_index,
    };
    (cluster, leader, last)
}

/// Asserts that the cluster accepts writes, that every node can restart, and that all nodes are
/// identical.
fn assert_alive(cluster: &mut InProcessCluster) {
    let insert = |cluster: &InProcessCluster| {
        // Retry, because the attacker may just have triggered an election.
        cluster.wait("a write", |cluster| {
            let leader = cluster.wait_leader();
            let sql = "INSERT INTO t VALUES('written')";
            let written = cluster.execute(leader, &[sql], Duration::from_secs(10));
            written.map(drop).map_err(|error| error.to_string())
        });
    };
    insert(cluster);
    for node in 0..cluster.size() {
        cluster.stop(node);
        cluster.start_node(node);
        insert(cluster);
    }
    let database = cluster.assert_identical();
    let count = database.query_row("SELECT count(*) FROM t", [], |row| row.get::<_, i64>(0));
    assert!(
        count.unwrap() >= 4,
        "expected one row before the restarts and one after each"
    );
}

#[test]
fn heartbeat_with_max_term_is_rejected() {
    simulated(|| {
        let (mut cluster, leader, last) = start();
        let follower = cluster.status((leader + 1) % 3).raft_id;
        // First as an unknown peer, then impersonating a member.
        for node in [UNKNOWN_ID, follower] {
            let attacker = Attacker::new(&cluster, node);
            for term in [u64::MAX, u64::MAX - 1, 1 << 63] {
                let body = Vote::leader(term, node).append(Some(last), &[], Some(last));
                for to in 0..3 {
                    let reply = attacker.call(&mut cluster, to, HEARTBEAT, heartbeat(&body));
                    assert_eq!(
                        reply.unwrap(),
                        [&[0], REJECTED].concat(),
                        "by node {}",
                        to + 1
                    );
                }
            }
        }
        assert_eq!(cluster.status(leader).term, last.term);
        assert_alive(&mut cluster);
    });
}

#[test]
fn vote_request_with_max_term_is_rejected() {
    simulated(|| {
        let (mut cluster, leader, last) = start();
        let follower = cluster.status((leader + 1) % 3).raft_id;
        for node in [UNKNOWN_ID, follower] {
            let attacker = Attacker::new(&cluster, node);
            let vote = Vote {
                committed: false,
                ..Vote::leader(u64::MAX, node)
            };
            for kind in [VOTE, PRE_VOTE] {
                for to in 0..3 {
                    let body = vote.request(Some(last));
                    let reply = attacker.call(&mut cluster, to, kind, body);
                    assert!(reply.unwrap().starts_with(DECLINED), "by node {}", to + 1);
                }
            }
        }
        assert_eq!(cluster.status(leader).term, last.term);
        assert_alive(&mut cluster);
    });
}

#[test]
fn malformed_entry_is_not_appended() {
    simulated(|| {
        let (mut cluster, leader, last) = start();
        let [one, other] = [1, 2].map(|distance| (leader + distance) % 3);
        let node = cluster.status(one).raft_id;
        let vote = Vote::leader(last.term + 1, node);
        let next = Position {
            term: vote.term,
            node,
            index: last.index + 1,
        };
        let entries = [(next, Some(&b"no transaction"[..]))];
        let frame = vote.append(Some(last), &entries, Some(next));
        let member = Attacker::new(&cluster, node);
        let replies = member.stream(&mut cluster, other, (APPEND, Vec::new()), vec![frame]);
        assert_eq!(replies, [REJECTED]);
        assert_eq!(cluster.status(other).last_log_index, last.index);
        assert_alive(&mut cluster);
    });
}

#[test]
fn peer_without_cluster_can_only_greet_and_start_one() {
    simulated(|| {
        let (mut cluster, leader, last) = start();
        let outsider = Attacker::with(&cluster, UNKNOWN_ID, |it| it.cluster = None);
        let mut kinds = 0;
        for kind in 0..=u8::MAX {
            // No request accepts these bytes, so an admitted one is reported as malformed.
            let reply = outsider
                .call(&mut cluster, leader, kind, vec![255])
                .unwrap();
            if reply == UNKNOWN_KIND {
                continue;
            }
            kinds += 1;
            let expected = match kind {
                GREETING | ADOPT | INIT => MALFORMED,
                _ => NO_CLUSTER,
            };
            assert!(reply.starts_with(expected), "kind {kind}: {reply:?}");
        }
        assert!(kinds > ADOPT);
        let frame = Vote::leader(last.term, UNKNOWN_ID).append(Some(last), &[], None);
        let replies = outsider.stream(&mut cluster, leader, (APPEND, Vec::new()), vec![frame]);
        assert!(replies.is_empty(), "{replies:?}");
    });
}

#[test]
fn incompatible_peer_fails_a_health_check() {
    simulated(|| {
        let (mut cluster, leader, _) = start();
        let finding = |cluster: &InProcessCluster| {
            let mut findings = cluster.node(leader).monitor().health().findings.into_iter();
            findings.find(|finding| finding.check.name() == "protocol_version")
        };
        assert!(finding(&cluster).is_none());
        let old = Attacker::with(&cluster, UNKNOWN_ID, |it| {
            it.versions = VersionRange::new(99, 1).unwrap();
        });
        assert_eq!(old.call(&mut cluster, leader, VOTE, Vec::new()), None);
        let cause = finding(&cluster).unwrap().problem.cause;
        assert!(
            cause.contains("it uses protocol versions 98 to 99,"),
            "{cause}"
        );
        assert!(
            cause.contains(&old.endpoint.local_addr().to_string()),
            "{cause}"
        );
        cluster.wait("the check to recover", |cluster| match finding(cluster) {
            Some(finding) => Err(finding.problem.cause),
            None => Ok(()),
        });
    });
}

const BOUNDARY_VALUES: [u64; 8] = [
    0,
    1,
    1 << 31,
    1 << 32,
    1 << 62,
    1 << 63,
    u64::MAX - 1,
    u64::MAX,
];

/// Generates random messages whose numbers are boundary values or close to the real ones.
struct Generator {
    random: Random,
    last: Position,
    nodes: Vec<u64>,
}

impl Generator {
    fn number(&mut self, near: u64) -> u64 {
        if self.random.chance(50) {
            self.random.pick(&BOUNDARY_VALUES)
        } else {
            near.wrapping_add(self.random.number_below(5))
                .wrapping_sub(2)
        }
    }

    fn position(&mut self) -> Option<Position> {
        let nodes = self.nodes.clone();
        self.random.chance(80).then(|| Position {
            term: self.number(self.last.term),
            node: self.random.pick(&nodes),
            index: self.number(self.last.index),
        })
    }

    fn vote(&mut self, node: u64) -> Vote {
        let nodes = self.nodes.clone();
        Vote {
            term: self.number(self.last.term),
            node: if self.random.chance(80) {
                node
            } else {
                self.random.pick(&nodes)
            },
            committed: self.random.chance(60),
        }
    }

    /// Generates append frames. Raft trusts plausible entries from a member, which could add or
    /// truncate data. `plausible` is therefore set only for unknown peers.
    fn appends(&mut self, node: u64, plausible: bool) -> Vec<Vec<u8>> {
        let mut frames = Vec::new();
        for _ in 0..=self.random.below(3) {
            let (vote, mut prev) = (self.vote(node), self.position());
            if let Some(prev) = prev.as_mut().filter(|_| !plausible) {
                prev.index = self.random.pick(&BOUNDARY_VALUES);
            }
            let mut index = prev.map_or(0, |prev| prev.index.wrapping_add(1));
            let mut entries = Vec::new();
            for _ in 0..self.random.below(4) {
                let position = Position {
                    term: vote.term,
                    node: vote.node,
                    index,
                };
                let payload = if plausible && self.random.chance(50) {
                    None
                } else {
                    Some(&b"\x89WALLD\n\x1a and nothing behind it"[..])
                };
                entries.push((position, payload));
                index = index.wrapping_add(1);
            }
            let commit = if plausible { self.position() } else { None };
            frames.push(vote.append(prev, &entries, commit));
        }
        frames
    }

    fn snapshot_frames(&mut self) -> Vec<Vec<u8>> {
        let applied = self.position().unwrap_or(self.last);
        let nodes = BTreeMap::from([(UNKNOWN_ID, Member::default())]);
        let members = Membership::new(vec![BTreeSet::from([UNKNOWN_ID])], nodes).unwrap();
        let manifest = Manifest {
            settings: wallaby_wal::Settings::default(),
            version_vector: wallaby_wal::VersionVector::default(),
            applied,
            data: self.position(),
            membership: StoredMembership::new(self.position().map(log_id_of), members),
            page_size: PageSize::DEFAULT,
            page_count: PageCount(self.random.pick(&[1, 2, u32::MAX - 1, u32::MAX])),
            hash: DatabaseHash(u128::from(self.random.bits())),
        };
        // Frame tags from `peers/snapshot_frame.rs`: manifest, (corrupt) pages, end.
        let mut frames = vec![[&[4], &manifest.encode()[..]].concat()];
        if self.random.chance(50) {
            frames.push([&[5, 0, 0, 0], &self.random.bits().to_le_bytes()[..]].concat());
        }
        frames.push(vec![6]);
        frames
    }
}

/// Sends a random message to a random node.
fn send_random_message(
    cluster: &mut InProcessCluster,
    generator: &mut Generator,
    attacker: &Attacker,
    plausible: bool,
) {
    let (to, node) = (generator.random.below(3), attacker.node);
    let vote = generator.vote(node);
    match generator
        .random
        .pick(&[VOTE, PRE_VOTE, TRANSFER, HEARTBEAT, APPEND, SNAPSHOT])
    {
        kind @ (VOTE | PRE_VOTE) => {
            let body = vote.request(generator.position());
            let _ = attacker.call(cluster, to, kind, body);
        }
        TRANSFER => {
            let successor = generator.nodes[generator.random.below(generator.nodes.len())];
            let body = vote.transfer(successor, generator.position());
            let _ = attacker.call(cluster, to, TRANSFER, body);
        }
        HEARTBEAT => {
            for frame in generator.appends(node, plausible) {
                let _ = attacker.call(cluster, to, HEARTBEAT, heartbeat(&frame));
            }
        }
        SNAPSHOT => {
            let frames = generator.snapshot_frames();
            let _ = attacker.stream(cluster, to, (SNAPSHOT, vote.message()), frames);
        }
        kind => {
            let frames = generator.appends(node, plausible);
            let _ = attacker.stream(cluster, to, (kind, Vec::new()), frames);
        }
    }
}

#[test]
fn random_hostile_messages_crash_no_node() {
    simulated(|| {
        let rounds = std::env::var("WAL_ROUNDS").map_or(120, |rounds| rounds.parse().unwrap());
        let (mut cluster, _, last) = start();
        let members: Vec<u64> = (0..3).map(|node| cluster.status(node).raft_id).collect();
        let mut generator = Generator {
            random: Random::new(seed()),
            last,
            nodes: [&members[..], &[UNKNOWN_ID, u64::MAX]].concat(),
        };
        let outsiders = [UNKNOWN_ID, 1, u64::MAX].map(|node| Attacker::new(&cluster, node));
        for round in 0..rounds {
            send_random_message(&mut cluster, &mut generator, &outsiders[round % 3], true);
        }
        // Unknown peers have changed neither the term nor the log.
        for node in 0..3 {
            let status = cluster.status(node);
            assert_eq!(
                (status.term, status.last_log_index),
                (last.term, last.index)
            );
        }
        assert_alive(&mut cluster);
        // Members can trigger elections, but nothing worse.
        let impostors: Vec<_> = members
            .iter()
            .map(|node| Attacker::new(&cluster, *node))
            .collect();
        for round in 0..rounds {
            send_random_message(&mut cluster, &mut generator, &impostors[round % 3], false);
        }
        assert_alive(&mut cluster);
    });
}
