//! A cluster with a counter, and shells on its mounts.

use std::path::Path;

use wal_tests::client::Response;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::mount::{Mount, wait};
use wal_tests::sqlite_shell::SqliteShell;
use wal_tests::third_party::are_installed;

use super::relay::Relay;

pub(super) const SCHEMA: &str = "CREATE TABLE counter AS SELECT 0 AS n; CREATE TABLE big(x)";
pub(super) const COUNTER: &str = "SELECT n FROM counter";
pub(super) const INCREMENT: &str = "UPDATE counter SET n = n + 1";
/// Inserts 500 rows of one page each.
pub(super) const FILL: &str = "WITH RECURSIVE n(i) AS (VALUES(1) UNION ALL \
    SELECT i + 1 FROM n WHERE i < 500) INSERT INTO big SELECT randomblob(3900) FROM n";
pub(super) const SHORT_IDLE_TIMEOUT: [&str; 2] = ["-transaction-idle-timeout", "200ms"];

pub(super) struct Fixture {
    pub(super) cluster: ProcessCluster,
}

impl Fixture {
    /// Returns `None` if the test must be skipped.
    pub(super) fn start(nodes: usize, flags: &[&str]) -> Option<Self> {
        can_run().then(|| Self::of(ProcessCluster::prepare(nodes, &Formation::Join, flags)))
    }

    /// Starts one node that advertises a relay, so that the relay's mounts cannot bypass it.
    pub(super) fn behind_relay(flags: &[&str]) -> Option<(Self, Relay)> {
        can_run().then(|| {
            let mut cluster = ProcessCluster::prepare(1, &Formation::Join, flags);
            let relay = Relay::start(cluster.address(0));
            let advertised = ["-http-adv-addr".to_owned(), relay.address.clone()];
            cluster.arguments(0).splice(0..0, advertised);
            (Self::of(cluster), relay)
        })
    }

    pub(super) fn of(mut cluster: ProcessCluster) -> Self {
        cluster.start_all(&Formation::Join);
        let fixture = Self { cluster };
        fixture.write(SCHEMA);
        fixture
    }

    pub(super) fn mount(&self) -> Mount {
        Mount::start(&self.cluster.addresses(), &[])
    }

    pub(super) fn mount_directory(&self) -> Mount {
        let mut mount = Mount::prepare_directory(&self.cluster.addresses(), &[]);
        mount.spawn();
        mount.wait_ready();
        mount
    }

    /// Writes over HTTP, and returns the log index.
    #[track_caller]
    pub(super) fn write(&self, sql: &str) -> u64 {
        let (client, address) = (self.cluster.client(), self.cluster.address(0));
        let results = client.execute_sql(address, sql).expect_success();
        results.raft_index.unwrap()
    }

    pub(super) fn post(&self, path: &str, body: &[u8]) -> Response {
        let (client, address) = (self.cluster.client(), self.cluster.address(0));
        client.post(address, path, "", body).unwrap()
    }

    pub(super) fn counter(&mut self) -> i64 {
        let rows = self.cluster.wait("a read", |cluster| {
            let client = cluster.client();
            client.query(cluster.address(0), "linearizable", COUNTER)
        });
        rows[0][0].as_i64().unwrap()
    }

    #[track_caller]
    pub(super) fn wait_counter(&mut self, expected: i64) {
        wait("the commit", || self.counter() == expected);
    }

    /// Asserts the counter's value, and that the nodes and the mounts have the same intact pages.
    #[track_caller]
    pub(super) fn assert_state(&mut self, counter: i64, mounts: &[&Mount]) {
        assert_eq!(self.counter(), counter);
        let snapshot = self.cluster.assert_identical();
        for mount in mounts {
            mount.assert_identical(&snapshot);
        }
        self.cluster.assert_healthy_logs();
    }
}

pub(super) fn can_run() -> bool {
    Mount::is_available() && are_installed(&["sqlite3"])
}

/// Returns whether the test can change users, mounts and namespaces.
pub(super) fn is_root() -> bool {
    let is_root = rustix::process::geteuid().is_root();
    if !is_root {
        println!("skipped: other users, bind mounts and namespaces need root");
    }
    is_root
}

pub(super) fn shell(mount: &Mount) -> SqliteShell {
    shell_at(&mount.database())
}

/// Opens a connection that waits for locks, and spills all but the smallest transactions.
pub(super) fn shell_at(database: &Path) -> SqliteShell {
    let mut shell = SqliteShell::open(database).unwrap();
    let settings = "PRAGMA busy_timeout = 60000; PRAGMA cache_size = 10";
    assert_eq!(shell.run(settings), "60000");
    shell
}

/// Waits until a query returns `expected`. Until then it may return old data, but no error.
#[track_caller]
pub(super) fn wait_for(program: &mut SqliteShell, sql: &str, expected: &str) {
    wait(&format!("{sql} to return {expected}"), || {
        let output = program.run(sql);
        assert!(!output.contains("error"), "{output}");
        output == expected
    });
}

#[track_caller]
pub(super) fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is missing from {text:?}");
}

/// Asserts that a commit fails, and that the mount has logged the reason and the program by then.
#[track_caller]
pub(super) fn assert_rejected(mount: &Mount, program: &mut SqliteShell, sql: &str, reason: &str) {
    let logged = mount.log_text().len();
    assert_contains(&program.run(sql), "disk I/O error");
    let log = mount.log_text().split_off(logged);
    let line = log.lines().find(|line| line.contains("commit rejected: "));
    let line = line.expect("the rejection was not logged");
    assert_contains(line, reason);
    assert_contains(line, &format!("pid={}", program.id()));
}
