//! Peers that say what no node says. Between nodes without a key anybody may call himself any node;
//! with one, so may whoever holds the key of that node.
//!
//! None of it may end a node, now or at its next start: each test ends with writes, and with
//! restarts of all nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use node::files::Manifest;
use raft::{Member, Membership, StoredMembership, log_id_of};
use transport::{Endpoint, EndpointOptions, Priority, Security};
use wal::{ClusterId, DatabaseHash, PageCount, PageSize, Position};
use wal_tests::apart::simulated;
use wal_tests::linked::LinkedCluster;
use wal_tests::seed::{Random, seed};

/// The kinds of requests and streams; see `peers/wire.rs`.
const VOTE: u8 = 1;
const PRE_VOTE: u8 = 2;
const TRANSFER: u8 = 3;
const HEARTBEAT: u8 = 4;
const APPEND: u8 = 5;
const SNAPSHOT: u8 = 6;
/// The answer to entries that are refused.
const REFUSED: &[u8] = &[5];
/// Nobody has this Raft id.
const NOBODY: u64 = 77;
/// In simulated time.
const PATIENCE: Duration = Duration::from_secs(1);

/// Somebody who speaks like a node.
struct Stranger {
    endpoint: Endpoint,
    /// Who he says he is.
    node: u64,
}

impl Stranger {
    fn new(cluster: &LinkedCluster, node: u64) -> Self {
        let id = u128::from_str_radix(&cluster.status(0).cluster_id, 16).unwrap();
        let options = EndpointOptions {
            bind: SocketAddr::from(([127, 0, 0, 1], 0)),
            security: Security::Loopback,
            node,
            cluster: Some(ClusterId(id)),
            keep_alive: Duration::from_millis(200),
            idle_timeout: Duration::from_secs(2),
            connect_timeout: Duration::from_secs(1),
        };
        let bound = cluster.spawn(async move { Endpoint::bind(&options).unwrap() });
        Self {
            endpoint: cluster.join(bound),
            node,
        }
    }

    /// Sends a request and waits for the answer; `None`: there is none.
    fn ask(
        &self,
        cluster: &mut LinkedCluster,
        to: usize,
        kind: u8,
        body: Vec<u8>,
    ) -> Option<Bytes> {
        let peer = self.endpoint.peer(&cluster.options(to).raft_addr, None);
        let body = Bytes::from(body);
        let asked = async move { peer.request(kind, Priority::Control, body, PATIENCE).await };
        cluster.join(cluster.spawn(asked)).ok()
    }

    /// Sends frames on a stream, and returns the answers.
    fn tell(
        &self,
        cluster: &mut LinkedCluster,
        to: usize,
        (kind, first): (u8, Vec<u8>),
        frames: Vec<Vec<u8>>,
    ) -> Vec<Bytes> {
        let peer = self.endpoint.peer(&cluster.options(to).raft_addr, None);
        let told = async move {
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
            let mut answers = Vec::new();
            while let Ok(Ok(Some(answer))) = tokio::time::timeout(PATIENCE, reader.next()).await {
                answers.push(answer);
            }
            answers
        };
        cluster.join(cluster.spawn(told))
    }
}

/// A number as bincode writes it.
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

/// Under which vote somebody speaks.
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

    /// The request for a vote, which goes on as after a transfer: no lease is in its way.
    fn request(self, last: Option<Position>) -> Vec<u8> {
        let mut out = self.message();
        mirror(last, &mut out);
        out.push(1);
        out
    }

    fn transfer(self, to: u64, last: Option<Position>) -> Vec<u8> {
        let mut out = self.message();
        number(to, &mut out);
        mirror(last, &mut out);
        out
    }

    /// An append frame; `None` among the entries is a blank one.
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
            place(position.unwrap_or(none), &mut head);
        }
        let mut payloads = Vec::new();
        for (position, payload) in entries {
            let kind = u8::from(payload.is_some());
            let length = payload.map_or(32, <[u8]>::len);
            head.push(kind);
            head.extend_from_slice(&u32::try_from(length).unwrap().to_le_bytes());
            place(*position, &mut head);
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

fn place(position: Position, out: &mut Vec<u8>) {
    for part in [position.term, position.node, position.index] {
        out.extend_from_slice(&part.to_le_bytes());
    }
}

fn mirror(position: Option<Position>, out: &mut Vec<u8>) {
    out.push(u8::from(position.is_some()));
    if let Some(position) = position {
        number(position.term, out);
        number(position.node, out);
        number(position.index, out);
    }
}

/// A cluster with a table, its leader, and the end of all logs.
fn start() -> (LinkedCluster, usize, Position) {
    let cluster = LinkedCluster::start(3, 0, |_| {});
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

/// The nodes write, each can be started again, and they are equal.
fn assert_alive(cluster: &mut LinkedCluster) {
    let insert = |cluster: &LinkedCluster| {
        // Somebody may have stirred up the elections a moment ago.
        cluster.wait("a write", |cluster| {
            let leader = cluster.wait_leader();
            let sql = "INSERT INTO t VALUES('written')";
            let written = cluster.execute(leader, &[sql], Duration::from_secs(10));
            written.map(drop).map_err(|refusal| refusal.to_string())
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
        "one before the restarts, and one after each"
    );
}

#[test]
fn a_heartbeat_with_the_highest_term_ends_nobody() {
    simulated(|| {
        let (mut cluster, leader, last) = start();
        let follower = cluster.status((leader + 1) % 3).raft_id;
        // By a stranger, and in the name of a member.
        for node in [NOBODY, follower] {
            let somebody = Stranger::new(&cluster, node);
            for term in [u64::MAX, u64::MAX - 1, 1 << 63] {
                let body = Vote::leader(term, node).append(Some(last), &[], Some(last));
                for to in 0..3 {
                    let answer = somebody.ask(&mut cluster, to, HEARTBEAT, body.clone());
                    assert_eq!(answer.as_deref(), Some(REFUSED), "by node {}", to + 1);
                }
            }
        }
        assert_eq!(cluster.status(leader).term, last.term);
        assert_alive(&mut cluster);
    });
}

#[test]
fn a_request_for_a_vote_with_the_highest_term_ends_nobody() {
    simulated(|| {
        let (mut cluster, leader, last) = start();
        let follower = cluster.status((leader + 1) % 3).raft_id;
        for node in [NOBODY, follower] {
            let somebody = Stranger::new(&cluster, node);
            let vote = Vote {
                committed: false,
                ..Vote::leader(u64::MAX, node)
            };
            for kind in [VOTE, PRE_VOTE] {
                for to in 0..3 {
                    let body = vote.request(Some(last));
                    let answer = somebody.ask(&mut cluster, to, kind, body);
                    assert_eq!(answer.as_deref(), Some(&[][..]), "by node {}", to + 1);
                }
            }
        }
        assert_eq!(cluster.status(leader).term, last.term);
        assert_alive(&mut cluster);
    });
}

#[test]
fn an_entry_that_is_no_transaction_is_not_appended() {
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
        let member = Stranger::new(&cluster, node);
        let answers = member.tell(&mut cluster, other, (APPEND, Vec::new()), vec![frame]);
        assert_eq!(answers, [REFUSED]);
        assert_eq!(cluster.status(other).last_log_index, last.index);
        assert_alive(&mut cluster);
    });
}

const EDGES: [u64; 8] = [
    0,
    1,
    1 << 31,
    1 << 32,
    1 << 62,
    1 << 63,
    u64::MAX - 1,
    u64::MAX,
];

/// Draws what is said. Numbers are at the edges, or near those that are true.
struct Talk {
    random: Random,
    last: Position,
    nodes: Vec<u64>,
}

impl Talk {
    fn number(&mut self, near: u64) -> u64 {
        if self.random.chance(50) {
            self.random.pick(&EDGES)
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

    /// Some append frames. A member that speaks of entries as they are is believed, and may well
    /// write what the others do not have, or take away what they have; so that is for strangers.
    fn appends(&mut self, node: u64, sound: bool) -> Vec<Vec<u8>> {
        let mut frames = Vec::new();
        for _ in 0..=self.random.below(3) {
            let (vote, mut prev) = (self.vote(node), self.position());
            if let Some(prev) = prev.as_mut().filter(|_| !sound) {
                prev.index = self.random.pick(&EDGES);
            }
            let mut index = prev.map_or(0, |prev| prev.index.wrapping_add(1));
            let mut entries = Vec::new();
            for _ in 0..self.random.below(4) {
                let position = Position {
                    term: vote.term,
                    node: vote.node,
                    index,
                };
                let payload = if sound && self.random.chance(50) {
                    None
                } else {
                    Some(&b"\x89WALLD\n\x1a and nothing behind it"[..])
                };
                entries.push((position, payload));
                index = index.wrapping_add(1);
            }
            let commit = if sound { self.position() } else { None };
            frames.push(vote.append(prev, &entries, commit));
        }
        frames
    }

    fn image(&mut self) -> Vec<Vec<u8>> {
        let applied = self.position().unwrap_or(self.last);
        let nodes = BTreeMap::from([(NOBODY, Member::default())]);
        let members = Membership::new(vec![BTreeSet::from([NOBODY])], nodes).unwrap();
        let manifest = Manifest {
            applied,
            data: self.position(),
            membership: StoredMembership::new(self.position().map(log_id_of), members),
            page_size: PageSize::DEFAULT,
            page_count: PageCount(self.random.pick(&[1, 2, u32::MAX - 1, u32::MAX])),
            hash: DatabaseHash(u128::from(self.random.bits())),
        };
        // The tags of `peers/snapshot_frame.rs`: a manifest, damaged pages, the end.
        let mut frames = vec![[&[4], &manifest.encode()[..]].concat()];
        if self.random.chance(50) {
            frames.push([&[5, 0, 0, 0], &self.random.bits().to_le_bytes()[..]].concat());
        }
        frames.push(vec![6]);
        frames
    }
}

/// Says something to one of the nodes.
fn say(cluster: &mut LinkedCluster, talk: &mut Talk, somebody: &Stranger, sound: bool) {
    let (to, node) = (talk.random.below(3), somebody.node);
    let vote = talk.vote(node);
    match talk
        .random
        .pick(&[VOTE, PRE_VOTE, TRANSFER, HEARTBEAT, APPEND, SNAPSHOT])
    {
        kind @ (VOTE | PRE_VOTE) => {
            let body = vote.request(talk.position());
            let _ = somebody.ask(cluster, to, kind, body);
        }
        TRANSFER => {
            let successor = talk.nodes[talk.random.below(talk.nodes.len())];
            let body = vote.transfer(successor, talk.position());
            let _ = somebody.ask(cluster, to, TRANSFER, body);
        }
        HEARTBEAT => {
            for frame in talk.appends(node, sound) {
                let _ = somebody.ask(cluster, to, HEARTBEAT, frame);
            }
        }
        SNAPSHOT => {
            let frames = talk.image();
            let _ = somebody.tell(cluster, to, (SNAPSHOT, vote.message()), frames);
        }
        kind => {
            let frames = talk.appends(node, sound);
            let _ = somebody.tell(cluster, to, (kind, Vec::new()), frames);
        }
    }
}

#[test]
fn whole_conversations_with_strangers_and_lying_members_end_nobody() {
    simulated(|| {
        let rounds = std::env::var("WAL_ROUNDS").map_or(120, |rounds| rounds.parse().unwrap());
        let (mut cluster, _, last) = start();
        let members: Vec<u64> = (0..3).map(|node| cluster.status(node).raft_id).collect();
        let mut talk = Talk {
            random: Random::new(seed()),
            last,
            nodes: [&members[..], &[NOBODY, u64::MAX]].concat(),
        };
        let strangers = [NOBODY, 1, u64::MAX].map(|node| Stranger::new(&cluster, node));
        for round in 0..rounds {
            say(&mut cluster, &mut talk, &strangers[round % 3], true);
        }
        // Nothing of it was so much as noticed.
        for node in 0..3 {
            let status = cluster.status(node);
            assert_eq!(
                (status.term, status.last_log_index),
                (last.term, last.index)
            );
        }
        assert_alive(&mut cluster);
        // Members may cause elections, and no more than that.
        let liars: Vec<_> = members
            .iter()
            .map(|node| Stranger::new(&cluster, *node))
            .collect();
        for round in 0..rounds {
            say(&mut cluster, &mut talk, &liars[round % 3], false);
        }
        assert_alive(&mut cluster);
    });
}
