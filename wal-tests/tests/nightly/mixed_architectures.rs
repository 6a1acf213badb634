//! A cluster of one x86-64 node and two ARM nodes that run under `qemu-user`.
//!
//! The ARM binary is `WAL_AARCH64_BINARY`, or else the static binary that
//! `cargo run -p check --bin release -- aarch64` has built.

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{env, fs};

use serde_json::{Value, json};
use wal_tests::client::Client;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::process;
use wal_tests::third_party::Setup;

/// Small entries divide a transaction into chunks. Without a log tail, a node that was down needs a
/// snapshot. The long timeouts allow for the slow emulation.
const FLAGS: &str = "-entry-bytes 131072 -spool-bytes 1048576 -log-tail 0 -log-segment 1048576 \
    -raft-snap-wal-size 1048576 -raft-heartbeat-timeout 500ms -raft-election-timeout 5s";

/// The rows of a large transaction. Each has 4000 random bytes, so there are at least `CHUNKS_MIN`
/// chunks, and the pages need more than one log segment.
const ROWS: u64 = 600;
const CHUNKS_MIN: u64 = 18;

const X86: usize = 0;
const ARM: usize = 1;
const OTHER_ARM: usize = 2;

struct Mixed {
    cluster: ProcessCluster,
    /// The program of each node.
    programs: [PathBuf; 3],
    client: Client,
}

#[test]
fn x86_and_arm_nodes_lead_in_turn_and_stay_identical() {
    let setup = Setup::new("mixed architectures");
    let Some(mut mixed) = Mixed::start(&setup) else {
        return;
    };
    mixed.execute(
        X86,
        "CREATE TABLE t(leader INTEGER, label TEXT, ratio REAL, pad BLOB)",
    );
    mixed.execute(X86, "CREATE INDEX by_label ON t(label)");
    let rounds = [(X86, ARM), (ARM, X86), (OTHER_ARM, ARM)];
    for (leader, lagging) in rounds {
        mixed.make_leader(leader);
        // The followers forward their writes. Bytes above 127 expose the signedness of `char`.
        for node in 0..3 {
            let values = format!("{leader}, char(233, 8364, {node} + 65), 1.0 / 3, x'80ff'");
            mixed.execute(node, &format!("INSERT INTO t VALUES({values})"));
        }
        mixed.write_chunks(leader);
        mixed.cluster.assert_identical();
        mixed.transfer_snapshot(leader, lagging);
        let hash = mixed.cluster.assert_identical().hash;
        println!("node {} leads; all nodes have hash {hash}", leader + 1);
    }
    let sql =
        "SELECT count(*), sum(label LIKE char(233, 8364) || '_'), sum(ratio = 1.0 / 3) FROM t";
    let small = 3 * rounds.len() as u64;
    let expected = [
        json!(small + 2 * ROWS * rounds.len() as u64),
        json!(small),
        json!(small),
    ];
    for node in 0..3 {
        let rows = mixed.client.query(mixed.cluster.address(node), "none", sql);
        assert_eq!(rows.unwrap(), std::slice::from_ref(&expected));
        let page_bytes = mixed.get(node, "/status")["os"]["page_size"].take();
        println!("node {} has memory pages of {page_bytes} bytes", node + 1);
    }
    mixed.cluster.assert_healthy_logs();
    let architecture = |node| mixed.get(node, "/status")["runtime"]["GOARCH"].take();
    assert_eq!(
        [X86, ARM, OTHER_ARM].map(architecture),
        ["amd64", "arm64", "arm64"]
    );
}

impl Mixed {
    /// Returns `None`, and reports the test as skipped, without the emulator or the ARM binary.
    fn start(setup: &Setup) -> Option<Self> {
        let built = check::programs::root().join("target/aarch64-unknown-linux-musl/dist/wallaby");
        let binary = env::var_os("WAL_AARCH64_BINARY").map_or(built, PathBuf::from);
        if !cfg!(target_arch = "x86_64") || !binary.exists() {
            println!(
                "skipped: this test needs an x86-64 host and {}; see CONTRIBUTING.md",
                binary.display()
            );
            return None;
        }
        if !setup.has(&[&["qemu-aarch64", "-version"]]) {
            return None;
        }
        let flags: Vec<&str> = FLAGS.split(' ').collect();
        let mut mixed = Self {
            cluster: ProcessCluster::prepare(3, &Formation::Expect, &flags),
            // A Raspberry Pi 5 has memory pages of 16 KiB. Those of some servers have 64 KiB, which
            // is more than a region of the WAL-index.
            programs: [
                process::binary().to_owned(),
                emulated(setup, &binary, 16 << 10),
                emulated(setup, &binary, 64 << 10),
            ],
            client: Client::new(Duration::from_secs(120)),
        };
        (0..3).for_each(|node| mixed.start_node(node));
        mixed.cluster.wait_all_ready();
        Some(mixed)
    }

    fn start_node(&mut self, node: usize) {
        self.cluster.use_binary(&self.programs[node]);
        self.cluster.start_node(node);
    }

    fn get(&self, node: usize, path: &str) -> Value {
        self.client.json(self.cluster.address(node), path).unwrap()
    }

    /// Returns the Raft index of the write.
    #[track_caller]
    fn execute(&self, node: usize, sql: &str) -> u64 {
        let outcome = self.client.execute_sql(self.cluster.address(node), sql);
        outcome.expect_success().raft_index.unwrap()
    }

    fn make_leader(&mut self, node: usize) {
        let body = json!({ "id": format!("node{}", node + 1) }).to_string();
        self.cluster.wait("the leadership transfer", |cluster| {
            let (client, address) = (cluster.client(), cluster.address(node));
            let response =
                client.post(address, "/leader?wait", "application/json", body.as_bytes());
            let is_leader = cluster.leader() == Some(node);
            is_leader.then_some(()).ok_or(format!("{response:?}"))
        });
        self.cluster.wait_all_ready();
    }

    /// Commits a transaction that is replicated in chunks, and returns its Raft index.
    fn write_chunks(&self, leader: usize) -> u64 {
        let before = self.execute(leader, "UPDATE t SET leader = leader + 3 WHERE rowid = 1");
        let sql = format!(
            "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {ROWS}) \
             INSERT INTO t SELECT {leader}, hex(randomblob(8)), i * 0.7, randomblob(4000) FROM n"
        );
        let after = self.execute(leader, &sql);
        assert!(after - before >= CHUNKS_MIN, "{} entries", after - before);
        after
    }

    /// Kills `lagging`, purges the entries that it misses, and checks that it catches up through a
    /// snapshot from `leader`.
    fn transfer_snapshot(&mut self, leader: usize, lagging: usize) {
        self.cluster.kill(lagging);
        let missed = self.write_chunks(leader);
        let is_purged = |mixed: &Self| {
            mixed.execute(
                leader,
                "UPDATE t SET pad = randomblob(200000) WHERE rowid = 1",
            );
            mixed.get(leader, "/status")["wallaby"]["purged_index"].as_u64() > Some(missed)
        };
        assert!((0..1000).any(|_| is_purged(self)), "the log is not purged");
        self.start_node(lagging);
        self.cluster.wait_all_ready();
        let counters = self.get(lagging, "/debug/vars?key=store");
        assert!(
            counters["store"]["num_restores"].as_u64() >= Some(1),
            "{counters}"
        );
        assert_eq!(self.cluster.leader(), Some(leader), "the leader changed");
    }
}

/// Writes a script that runs `binary` on the CPU of a Raspberry Pi 3, so that an instruction newer
/// than ARMv8.0 crashes the node. Recent versions of QEMU ignore the page size.
fn emulated(setup: &Setup, binary: &Path, page_bytes: u32) -> PathBuf {
    let path = setup.path(&format!("arm-{page_bytes}"));
    let script = format!(
        "#!/bin/sh\nexport QEMU_PAGESIZE={page_bytes}\n\
         exec qemu-aarch64 -cpu cortex-a53 -L /usr/aarch64-linux-gnu '{}' \"$@\"\n",
        binary.display()
    );
    fs::write(&path, script).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
    path
}
