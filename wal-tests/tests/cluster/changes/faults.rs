//! A database that is built only from a backup and the feed equals the cluster's, under faults.
//!
//! The mirror is compared with the cluster every few faults, and before each fault that may force
//! it to start from a new backup, so that a new backup cannot hide an error.
//!
//! `WAL_FEED_FAULTS` sets the number of faults. By default each kind is injected once.

use std::collections::BTreeMap;
use std::time::Duration;

use wal_tests::in_process::{InProcessCluster, WAIT_TIMEOUT};
use wal_tests::links::Rule;
use wal_tests::seed::{Random, seed};
use wal_tests::subprocess::simulated;
use wallaby_replica::Database;
use wallaby_runtime::requests::{LoadOptions, RequestError};

use super::consumer::Consumer;
use super::fixture::{purge, set_capture, small_log};
use super::workload::{COUNT, MANY_PAGES, MANY_ROWS, SCHEMA, write};
use crate::in_flight::catch_up::wait_for_snapshot;

#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
enum Fault {
    KillLeader,
    KillLeaderBetweenChunks,
    Restart,
    Pause,
    IsolateLeader,
    IsolateLeaderBetweenChunks,
    DegradeLinks,
    MoveConsumer,
    PurgeOne,
    PurgeAll,
    InstallSnapshot,
    LoadFile,
    LoadTable,
    LoadScript,
    Vacuum,
}

const FAULTS: [Fault; 15] = [
    Fault::KillLeader,
    Fault::KillLeaderBetweenChunks,
    Fault::Restart,
    Fault::Pause,
    Fault::IsolateLeader,
    Fault::IsolateLeaderBetweenChunks,
    Fault::DegradeLinks,
    Fault::MoveConsumer,
    Fault::PurgeOne,
    Fault::PurgeAll,
    Fault::InstallSnapshot,
    Fault::LoadFile,
    Fault::LoadTable,
    Fault::LoadScript,
    Fault::Vacuum,
];

/// The minimum number of compared events for each new backup that the mirror starts from.
const EVENTS_PER_BACKUP: u64 = 100;

struct Trial {
    cluster: InProcessCluster,
    consumer: Consumer,
    random: Random,
}

impl Trial {
    fn inject(&mut self, fault: Fault) {
        let (leader, node) = (self.cluster.wait_leader(), self.random.below(3));
        match fault {
            Fault::KillLeader => self.kill(leader),
            Fault::KillLeaderBetweenChunks => {
                self.begin_chunks(leader);
                self.kill(leader);
            }
            Fault::Restart => {
                self.cluster.stop(node);
                self.consume();
                self.cluster.start_node(node);
            }
            Fault::Pause => {
                self.cluster.pause(node);
                self.consume();
                self.cluster.resume(node);
            }
            Fault::IsolateLeader => self.cluster.cut_off(leader),
            Fault::IsolateLeaderBetweenChunks => {
                self.begin_chunks(leader);
                self.cluster.cut_off(leader);
            }
            Fault::DegradeLinks => match self.random.below(3) {
                0 => self.cluster.links().set_all(Rule::Lossy(10)),
                1 => self.cluster.links().set_around(node, Rule::Hold),
                _ => self.cluster.links().set(node, (node + 1) % 3, Rule::Cut),
            },
            Fault::MoveConsumer => self.consumer.must_move = true,
            Fault::PurgeOne => self.purge(&[node]),
            Fault::PurgeAll => self.with_comparisons(|trial| trial.purge(&[0, 1, 2])),
            Fault::InstallSnapshot => self.with_comparisons(|trial| trial.install_snapshot(node)),
            Fault::LoadFile => self.with_comparisons(|trial| trial.load_backup(node, &[])),
            Fault::LoadTable => self.with_comparisons(|trial| trial.load_backup(node, &["hot"])),
            Fault::LoadScript => {
                let script =
                    format!("{COUNT}; REPLACE INTO imported VALUES(random() % 20, random());");
                let (script, options) = (script.repeat(20).into_bytes(), LoadOptions::default());
                self.cluster.at(node, |node| load(node, script, options));
            }
            Fault::Vacuum => self.with_comparisons(|trial| {
                drop(trial.cluster.execute(node, &["VACUUM"], WAIT_TIMEOUT));
            }),
        }
        self.consume();
        self.cluster.heal();
    }

    /// Lets the clients and the consumer run for a random time.
    fn consume(&mut self) {
        let time = Duration::from_millis(100 + self.random.number_below(1400));
        self.consumer.run(&self.cluster, time);
    }

    fn kill(&mut self, node: usize) {
        self.cluster.kill(node);
        self.consume();
        self.cluster.start_node(node);
    }

    /// Starts a large transaction, and returns when some of its chunks are committed.
    fn begin_chunks(&mut self, leader: usize) {
        let sql = [COUNT, self.random.pick(&[MANY_PAGES, MANY_ROWS]), MANY_ROWS];
        let goal = self.cluster.status(leader).last_log_index + 1 + self.random.number_below(5);
        let pending = self.cluster.begin(leader, &sql, Duration::from_secs(5));
        while self.cluster.status(leader).committed_index < goal && !pending.is_finished() {
            std::thread::sleep(Duration::from_micros(200));
        }
    }

    /// Purges the whole log of these nodes while the consumer is away, and lets it catch up.
    fn purge(&mut self, nodes: &[usize]) {
        self.consumer.disconnect();
        std::thread::sleep(Duration::from_millis(500));
        let index = self.cluster.status(self.cluster.wait_leader()).data_index;
        for &node in nodes {
            purge(&self.cluster, node, 0, index);
        }
        if nodes.len() == 3 {
            let purged = nodes
                .iter()
                .map(|&node| self.cluster.status(node).purged_index);
            self.consumer.purged_index = purged.min().unwrap();
        }
        self.consumer.compare(&self.cluster);
    }

    /// Has a node install a snapshot while the consumer is away. Afterwards only one node has the
    /// commits that the consumer needs.
    fn install_snapshot(&mut self, node: usize) {
        self.consumer.disconnect();
        self.cluster.stop(node);
        let leader = self.cluster.wait_leader();
        let end = self.cluster.status(leader).last_log_index;
        purge(&self.cluster, leader, 0, end + 2);
        self.cluster.start_node(node);
        wait_for_snapshot(&self.cluster, node, end);
    }

    /// Loads a recent backup. Sometimes the leader is killed meanwhile.
    fn load_backup(&mut self, node: usize, tables: &[&str]) {
        let backup = self.consumer.backup.clone();
        let tables = tables.iter().map(|&table| table.to_owned()).collect();
        self.consume();
        self.consumer.compare(&self.cluster);
        let (leader, options) = (
            self.cluster.wait_leader(),
            LoadOptions {
                tables,
                ..LoadOptions::default()
            },
        );
        let pending = self.cluster.at(node, |node| load(node, backup, options));
        if self.random.chance(25) {
            std::thread::sleep(Duration::from_micros(self.random.number_below(20_000)));
            self.kill(leader);
        } else {
            println!("load: {:?}", self.cluster.join(pending));
        }
    }

    /// Injects a fault between two comparisons, after enough events.
    fn with_comparisons(&mut self, fault: impl FnOnce(&mut Self)) {
        let goal = self.consumer.counts.compared_events + EVENTS_PER_BACKUP;
        for attempt in 0.. {
            self.consumer.compare(&self.cluster);
            if self.consumer.counts.compared_events >= goal {
                break;
            }
            assert!(attempt < 100, "the clients do not make progress");
            self.consume();
        }
        fault(self);
        self.consumer.compare(&self.cluster);
    }
}

async fn load(node: Database, bytes: Vec<u8>, options: LoadOptions) -> Result<(), RequestError> {
    let upload = node.upload().await?.push(&bytes).await?.finish().await?;
    node.load(upload, options, None, Duration::from_secs(10), None)
        .await
        .map(drop)
}

#[test]
#[ignore = "long: cargo test-all"]
fn mirror_equals_cluster_after_faults() {
    simulated(|| {
        let faults =
            std::env::var("WAL_FEED_FAULTS").map_or(FAULTS.len(), |it| it.parse().unwrap());
        let mut random = Random::new(seed());
        let cluster = InProcessCluster::start(3, 0, |options| {
            small_log(options);
            options.database.spool_bytes_max = 256 << 10;
            options.database.transactions.idle_timeout = Duration::from_secs(1);
        });
        let _ = cluster.commit(cluster.wait_leader(), &SCHEMA[..1]);
        let _ = cluster.commit(cluster.wait_leader(), &SCHEMA[1..]);
        set_capture(&cluster, true);
        let consumer = Consumer::new(&cluster, random.fork());
        let nodes: Vec<_> = (0..3).map(|node| cluster.shared(node)).collect();
        let clients = [(); 4].map(|()| cluster.spawn(write(nodes.clone(), random.fork())));
        let mut trial = Trial {
            cluster,
            consumer,
            random,
        };
        let (mut left, mut injected) = (Vec::new(), BTreeMap::<Fault, u64>::new());
        for number in 0..faults {
            // Drawing without replacement covers every kind of fault, for any seed.
            if left.is_empty() {
                left.extend(FAULTS);
            }
            let fault = left.swap_remove(trial.random.below(left.len()));
            println!("fault {number}: {fault:?}");
            *injected.entry(fault).or_default() += 1;
            trial.inject(fault);
            if trial.consumer.needs_backup() || trial.random.chance(20) {
                trial.consumer.compare(&trial.cluster);
            }
        }
        trial.with_comparisons(|_| clients.iter().for_each(tokio::task::JoinHandle::abort));
        let _ = trial.cluster.assert_identical();
        let counts = &trial.consumer.counts;
        println!("{faults} faults: {injected:?}\n{counts:?}");
        wal_tests::count("Change feed: faults under a mirror", faults);
        wal_tests::count(
            "Change feed: events checked by the mirror",
            counts.compared_events,
        );
        let count = |fault| injected.get(&fault).copied().unwrap_or(0);
        assert!(counts.load_resets <= count(Fault::LoadFile) + count(Fault::LoadTable));
        assert!(counts.vacuum_resets <= count(Fault::Vacuum));
        assert!(counts.compared_events >= EVENTS_PER_BACKUP * counts.resynchronizations);
        assert!(counts.compared_events > counts.events / 2);
        assert!(counts.moves_within_transaction >= count(Fault::MoveConsumer));
    });
}
