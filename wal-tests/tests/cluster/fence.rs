//! The fence accepts and rejects the same deltas on every node, whether the node kept running,
//! restarted, or installed a snapshot.
//!
//! A leader normally avoids proposing a delta that the fence would reject. The test therefore
//! appends such entries to the logs of stopped nodes, identically on each, as if a leader had
//! replicated them.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use openraft::EntryPayload;
use openraft::storage::{IOFlushed, RaftLogStorage};
use wal_tests::in_process::{InProcessCluster, WAIT_TIMEOUT};
use wal_tests::links::Rule;
use wal_tests::seed::{Random, seed};
use wal_tests::subprocess::simulated;
use wallaby_host::HostConfig;
use wallaby_raft_log::log::{Log, LogIdentity, LogOptions, RealFiles};
use wallaby_raft_log::{Entry, Membership, Payload, log_id_of, position_of};
use wallaby_runtime::requests::Level;
use wallaby_wal::{
    Chunk, ClusterId, CommitTime, DatabaseHash, Delta, DeltaHeader, DeltaWriter, Encoding,
    PageCount, PageNumber, PageSize, Position,
};

type Content = EntryPayload<Payload, Membership>;

const SEGMENT_BYTES: u64 = 1 << 20;

fn tune(options: &mut HostConfig) {
    options.database.log_segment_bytes = SEGMENT_BYTES;
    options.database.log_tail_bytes = 64 << 10;
    options.database.checkpoint_wal_bytes = 256 << 10;
}

/// Forges entries that look like a leader's but must have no effect.
struct Forger {
    cluster: ClusterId,
    sequence: u64,
    /// The database hash after each of the last data entries. A delta that is based on one of them
    /// but carries a different hash is rejected before it reaches the fence.
    hashes: BTreeMap<Position, DatabaseHash>,
    /// The kinds of entry not yet used in this cycle. Drawing without replacement covers every kind
    /// within four rounds, for any seed.
    kinds_left: Vec<usize>,
    random: Random,
}

impl Forger {
    /// Generates a few payloads. `base` is the base position that the fence would accept now.
    fn payloads(&mut self, base: Position) -> Vec<Content> {
        let whole = Chunk::WHOLE;
        let mut payloads = Vec::new();
        for _ in 0..2 + self.random.below(3) {
            self.sequence += 1;
            let stale = Position {
                index: base.index - 1,
                ..base
            };
            let future = Position {
                index: base.index + 1000,
                ..base
            };
            match self.next_kind() {
                0 => payloads.push(self.delta(None, whole)),
                1 => payloads.push(self.delta(Some(stale), whole)),
                2 => payloads.push(self.delta(Some(future), whole)),
                // Chunks without their predecessors, and transactions that are never completed.
                3 => payloads.push(self.delta(Some(base), Chunk { number: 2, of: 2 })),
                4 => payloads.push(self.delta(Some(base), Chunk { number: 1, of: 2 })),
                5 => {
                    payloads.push(self.delta(Some(base), Chunk { number: 1, of: 3 }));
                    payloads.push(EntryPayload::Normal(Payload::noop()));
                    payloads.push(self.delta(Some(base), Chunk { number: 3, of: 3 }));
                }
                6 => payloads.push(EntryPayload::Blank),
                _ => payloads.push(EntryPayload::Normal(Payload::noop())),
            }
        }
        payloads
    }

    fn next_kind(&mut self) -> usize {
        if self.kinds_left.is_empty() {
            self.kinds_left.extend(0..8);
        }
        let index = self.random.below(self.kinds_left.len());
        self.kinds_left.swap_remove(index)
    }

    fn delta(&mut self, base: Option<Position>, chunk: Chunk) -> Content {
        let size = PageSize::DEFAULT;
        let header = DeltaHeader {
            cluster: self.cluster,
            origin: 1,
            epoch: 1,
            sequence: self.sequence,
            base,
            page_size: size,
            page_count: PageCount(1),
            hash_before: match base.filter(|_| chunk.is_first()) {
                Some(base) => self.hashes.get(&base).copied().unwrap_or_default(),
                None => DatabaseHash(0),
            },
            hash_after: DatabaseHash(0),
            chunk,
            time: CommitTime::default(),
        };
        let mut delta = DeltaWriter::new(header, Encoding::Raw);
        // Applying this page would destroy the database.
        delta.push(PageNumber::FIRST, &vec![0xee; size.len()]);
        EntryPayload::Normal(Payload(delta.finish()))
    }
}

/// Appends entries to the log of a stopped node, and marks them committed if `committed` is set.
fn append(
    cluster: &InProcessCluster,
    dir: &Path,
    identity: LogIdentity,
    entries: Vec<Entry>,
    committed: bool,
) {
    let mut log = open(dir, identity);
    let last = entries.last().unwrap().log_id;
    let task = cluster.spawn(async move {
        let count = entries.len();
        log.append(entries, IOFlushed::noop()).await.unwrap();
        if committed {
            log.save_committed(Some(last)).await.unwrap();
        }
        tokio::task::spawn_blocking(move || log.close())
            .await
            .unwrap();
        count
    });
    assert!(cluster.join(task) > 0);
}

fn open(dir: &Path, identity: LogIdentity) -> Log {
    let files = RealFiles::open(&dir.join("log")).unwrap();
    let sizes = LogOptions {
        segment_bytes: SEGMENT_BYTES,
        ..LogOptions::default()
    };
    Log::open(Arc::new(files), identity, sizes).unwrap()
}

/// Returns the positions of a stopped node's last entry and last data entry.
fn ends(dir: &Path, identity: LogIdentity, data_index: u64) -> (Position, Position) {
    let log = open(dir, identity);
    let data = log.read_blocking(data_index, data_index, 1).unwrap();
    let ends = (log.last().unwrap(), position_of(&data[0].log_id));
    log.close();
    ends
}

/// Returns the database hash after a stopped node's last data entry, and after the preceding entry
/// if that is also a data entry.
fn hashes(dir: &Path, identity: LogIdentity, data_index: u64) -> BTreeMap<Position, DatabaseHash> {
    let log = open(dir, identity);
    let entries = [data_index - 1, data_index]
        .into_iter()
        .filter_map(|index| log.read_blocking(index, index, 1).ok())
        .flatten();
    let after = |entry: &Entry| match &entry.payload {
        EntryPayload::Normal(payload) if !payload.0.is_empty() => {
            let delta = Delta::decode(payload.0.clone()).unwrap();
            Some((position_of(&entry.log_id), delta.header().hash_after))
        }
        _ => None,
    };
    let hashes = entries.filter_map(|entry| after(&entry)).collect();
    log.close();
    hashes
}

/// Stops all nodes at the same index, appends the same forged entries to each log, and restarts
/// them.
fn forge(cluster: &mut InProcessCluster, forger: &mut Forger) {
    cluster.wait_converged();
    // Prevent an election while the nodes stop one by one.
    cluster.links().set_all(Rule::Cut);
    let data_index = cluster.status(0).data_index;
    let identities: Vec<LogIdentity> = (0..3)
        .map(|node| LogIdentity {
            cluster: forger.cluster,
            node: cluster.status(node).raft_id,
        })
        .collect();
    for node in 0..3 {
        cluster.stop(node);
    }
    let dirs: Vec<_> = (0..3)
        .map(|node| cluster.options(node).database.data_dir.clone())
        .collect();
    let (last, base) = ends(&dirs[0], identities[0], data_index);
    forger.hashes = hashes(&dirs[0], identities[0], data_index);
    let entry = |(index, payload)| {
        let position = Position {
            index: last.index + 1 + index,
            ..last
        };
        Entry {
            log_id: log_id_of(position),
            payload,
        }
    };
    let entries: Vec<Entry> = (0..).zip(forger.payloads(base)).map(entry).collect();
    for node in 0..3 {
        let found = ends(&dirs[node], identities[node], data_index);
        assert_eq!(found, (last, base), "node {}", node + 1);
        // Entries marked committed are applied at startup; the others when Raft commits them.
        let committed = forger.random.below(2) == 0;
        append(
            cluster,
            &dirs[node],
            identities[node],
            entries.clone(),
            committed,
        );
    }
    cluster.heal();
    for node in 0..3 {
        cluster.start_node(node);
    }
    let _ = cluster.wait_leader();
    cluster.wait_converged();
    for node in 0..3 {
        let status = cluster.status(node);
        assert_eq!(status.out_of_service, None);
        assert_eq!(status.data_index, data_index, "a forged entry was applied");
        assert!(status.applied_index > last.index);
    }
}

/// Restarts three nodes with a second copy of these entries at the end of their logs.
pub(crate) fn append_copies(cluster: &mut InProcessCluster, indexes: RangeInclusive<u64>) {
    cluster.wait_converged();
    cluster.links().set_all(Rule::Cut);
    let statuses = [0, 1, 2].map(|node| cluster.status(node));
    (0..3).for_each(|node| cluster.stop(node));
    for (node, status) in statuses.iter().enumerate() {
        let identity = LogIdentity {
            cluster: ClusterId(u128::from_str_radix(&status.cluster_id, 16).unwrap()),
            node: status.raft_id,
        };
        let dir = cluster.options(node).database.data_dir.clone();
        let log = open(&dir, identity);
        let mut last = log.last().unwrap();
        let read = log.read_blocking(*indexes.start(), *indexes.end(), usize::MAX);
        let mut entries = read.unwrap();
        log.close();
        drop(log);
        for entry in &mut entries {
            last.index += 1;
            entry.log_id = log_id_of(last);
        }
        append(cluster, &dir, identity, entries, node == 0);
    }
    cluster.heal();
    (0..3).for_each(|node| cluster.start_node(node));
    cluster.wait_leader();
    cluster.wait_converged();
}

/// Stops a follower until it needs a snapshot. A partition is not enough, because entries in
/// transit could still arrive later.
fn force_snapshot(cluster: &mut InProcessCluster) {
    let leader = cluster.wait_leader();
    let slow = (leader + 1) % 3;
    let end = cluster.status(slow).last_log_index;
    cluster.stop(slow);
    cluster.wait("the log to be purged", |cluster| {
        let leader = cluster.wait_leader();
        let _ = cluster.commit(leader, &["INSERT INTO t(v) VALUES(hex(randomblob(8000)))"]);
        // Either of the other nodes may be the leader when the follower returns.
        let others = (0..3).filter(|&node| node != slow);
        let purged = others.map(|node| cluster.status(node).purged_index);
        match purged.min() {
            Some(purged) if purged > end + 10 => Ok(()),
            purged => Err(format!("purged up to {purged:?}")),
        }
    });
    cluster.start_node(slow);
    cluster.wait_converged();
    cluster.wait("the snapshot to be installed", |cluster| {
        match cluster.status(slow).purged_index {
            purged if purged > end => Ok(()),
            purged => Err(format!("last index was {end}, log starts at {purged}")),
        }
    });
}

#[test]
#[ignore = "long: cargo test-all"]
fn fence_is_consistent_across_restarts_and_snapshots() {
    simulated(|| {
        let mut random = Random::new(seed());
        let rounds = std::env::var("WAL_ROUNDS").map_or(4, |rounds| rounds.parse().unwrap());
        let mut cluster = InProcessCluster::start(3, 1, tune);
        let leader = cluster.wait_leader();
        let _ = cluster.commit(leader, &["CREATE TABLE t(id INTEGER PRIMARY KEY, v TEXT)"]);
        let id = u128::from_str_radix(&cluster.status(leader).cluster_id, 16).unwrap();
        let mut forger = Forger {
            cluster: ClusterId(id),
            sequence: 1000,
            hashes: BTreeMap::new(),
            kinds_left: Vec::new(),
            random: random.fork(),
        };
        for round in 0..rounds {
            let leader = cluster.wait_leader();
            let sql = format!("INSERT INTO t(v) VALUES('round {round}')");
            let _ = cluster.commit(leader, &[&sql]);
            forge(&mut cluster, &mut forger);
            for _ in 0..random.below(3) {
                let leader = cluster.wait_leader();
                let read = cluster.query(
                    leader,
                    Level::Strong,
                    "SELECT count(*) FROM t",
                    WAIT_TIMEOUT,
                );
                assert!(read.is_ok(), "{read:?}");
            }
            match random.below(3) {
                0 => force_snapshot(&mut cluster),
                1 => {
                    let node = random.below(3);
                    cluster.stop(node);
                    cluster.start_node(node);
                }
                _ => {
                    let old = cluster.wait_leader();
                    cluster.cut_off(old);
                    let _ = cluster.wait_leader_other_than(old);
                    cluster.heal();
                }
            }
            // The base of the next delta predates the forged entries and the fault.
            let leader = cluster.wait_leader();
            let _ = cluster.commit(leader, &["INSERT INTO t(v) VALUES('after')"]);
            let _ = cluster.assert_identical();
        }
        // Finish with a membership change that adds a node that never saw the rejected entries.
        cluster.start_node(3);
        let leader = cluster.wait_leader();
        cluster.wait("the fourth node to become a voter", |cluster| {
            let members = cluster.status(leader).members;
            let voters = members.iter().filter(|member| member.voter).count();
            (voters == 4)
                .then_some(())
                .ok_or_else(|| format!("{voters}"))
        });
        let _ = cluster.execute(
            leader,
            &["DELETE FROM t WHERE v = 'round 0'"],
            Duration::from_secs(30),
        );
        let database = cluster.assert_identical();
        let count = |sql: &str| -> i64 { database.query_row(sql, [], |row| row.get(0)).unwrap() };
        assert_eq!(count("SELECT count(*) FROM t WHERE v = 'after'"), rounds);
        assert_eq!(
            count("SELECT count(*) FROM t WHERE v GLOB 'round *'"),
            rounds - 1
        );
    });
}
