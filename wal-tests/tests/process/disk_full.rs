//! Disks that fill up under a running node. The node rejects writes with a clear error, never
//! acknowledges an uncommitted write, and resumes when space is available.
//!
//! These tests mount small file systems over a node's directories, which requires root, and are
//! skipped otherwise.

mod backups;
mod restores;
mod snapshots;

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use wal_tests::client::{Client, Outcome};
use wal_tests::cluster::{Formation, ProcessCluster};

use crate::health::wait_problems;

/// A tmpfs mounted on a directory, and unmounted on drop.
pub(super) struct Disk(PathBuf);

impl Disk {
    /// Returns `None` if this process is not permitted to mount.
    pub(super) fn mount(dir: &Path, bytes: u64) -> Option<Self> {
        std::fs::create_dir_all(dir).unwrap();
        let size = format!("size={bytes},mode=700");
        let mounted = run("mount", &["-t", "tmpfs", "-o", &size, "wallaby-test"], dir);
        if !mounted {
            println!("skipped: mounting a small file system requires root");
        }
        mounted.then(|| Self(dir.to_owned()))
    }

    /// Shrinks the disk of a node's log to `bytes`, once that leaves more than `free_bytes`.
    fn leave(&self, cluster: &mut ProcessCluster, bytes: u64, free_bytes: u64) {
        cluster.wait("the log to be purged", |_| {
            let disk = rustix::fs::statvfs(&self.0).unwrap();
            let used = (disk.f_blocks - disk.f_bfree) * disk.f_frsize;
            (used + free_bytes < bytes)
                .then_some(())
                .ok_or(format!("{used} bytes are used"))
        });
        self.resize(bytes);
    }

    /// Resizes the disk so that `bytes` are free now.
    pub(super) fn leave_free(&self, bytes: u64) {
        let disk = rustix::fs::statvfs(&self.0).unwrap();
        self.resize((disk.f_blocks - disk.f_bfree) * disk.f_frsize + bytes);
    }

    fn resize(&self, bytes: u64) {
        let size = format!("remount,size={bytes}");
        assert!(run("mount", &["-o", &size], &self.0), "mount -o {size}");
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // Unmount lazily, because the node still has files open.
        run("umount", &["-l"], &self.0);
    }
}

/// Runs a command and returns whether it succeeded.
fn run(program: &str, arguments: &[&str], dir: &Path) -> bool {
    let output = Command::new(program).args(arguments).arg(dir).output();
    output.is_ok_and(|output| output.status.success())
}

/// Inserts single rows until an insert fails. Returns the number of acknowledged rows and the
/// outcome of the failed insert.
fn fill(cluster: &ProcessCluster, node: usize) -> (u64, String) {
    let address = cluster.address(node);
    for rows in 0..ROWS_MAX {
        let insert = "INSERT INTO t(v) VALUES(randomblob(100000))";
        match cluster.client().execute_sql(address, insert) {
            Outcome::Completed(response) if response.error().is_none() => {}
            other => return (rows, format!("{other:?}")),
        }
    }
    panic!("the disk took {ROWS_MAX} rows and is not full");
}

/// Inserts `count` rows of 100 kB, all of which must be acknowledged, and returns `count`.
fn insert_rows(cluster: &ProcessCluster, node: usize, count: u64) -> u64 {
    for _ in 0..count {
        let insert = "INSERT INTO t(v) VALUES(randomblob(100000))";
        let _ = cluster
            .client()
            .execute_sql(cluster.address(node), insert)
            .expect_success();
    }
    count
}

/// Counts the rows with a strong read.
fn rows(cluster: &ProcessCluster, node: usize) -> u64 {
    let sql = "SELECT count(*) FROM t";
    let rows = cluster
        .client()
        .query(cluster.address(node), "strong", sql)
        .unwrap();
    rows[0][0].as_u64().unwrap()
}

/// Inserts `count` rows of 1 MB into the database at `address`. Writes that follow each other
/// closely on a small disk may have to wait for a purge.
fn insert_megabytes(cluster: &mut ProcessCluster, address: &str, count: u64) {
    for _ in 0..count {
        execute_when_it_fits(
            cluster,
            address,
            "INSERT INTO t(v) VALUES(randomblob(1000000))",
        );
    }
}

fn execute_when_it_fits(cluster: &mut ProcessCluster, address: &str, sql: &str) {
    cluster.wait(sql, |_| {
        match Client::new(TIMEOUT).execute_sql(address, sql) {
            Outcome::Completed(response) if response.error().is_none() => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
}

/// Creates the table through a node.
fn create(cluster: &ProcessCluster, node: usize) {
    let created = cluster.client().execute_sql(cluster.address(node), CREATE);
    let _ = created.expect_success();
}

/// Waits until `low_disk_space` in a node's `/status` contains `text`.
fn wait_low_disk_space(cluster: &mut ProcessCluster, node: usize, text: &str) {
    cluster.wait("the node to report low disk space", |cluster| {
        let status = cluster.client().json(cluster.address(node), "/status")?;
        let shortage = status["wallaby"]["low_disk_space"].to_string();
        shortage.contains(text).then_some(()).ok_or(shortage)
    });
}

/// Waits until a node's `/status` contains `text`, and returns it.
fn wait_status(cluster: &mut ProcessCluster, node: usize, text: &str) -> String {
    cluster.wait(text, |cluster| {
        let status = cluster
            .client()
            .json(cluster.address(node), "/status")?
            .to_string();
        status.contains(text).then(|| status.clone()).ok_or(status)
    })
}

const CREATE: &str = "CREATE TABLE t(id INTEGER PRIMARY KEY, v)";
const QUEUE_AND_WAIT: &str = "/db/execute?queue&wait";
const ROWS_MAX: u64 = 2000;
/// The long election timeout tolerates scheduling delays on a busy machine.
const FLAGS: [&str; 4] = ["-log-segment", "1048576", "-raft-election-timeout", "5s"];
const MIB: u64 = 1 << 20;
/// Holds the shortest log and the headroom of a node, but no transaction.
const TINY: u64 = 5 << 20;
const SMALL: u64 = 24 << 20;
const LARGE: u64 = 512 << 20;
const WAITS: &str = "cannot accept writes until";

/// Fills and then enlarges a small disk under `directory` of a single node. An empty name means the
/// whole data directory.
fn fill_and_enlarge(directory: &str) {
    let mut cluster = ProcessCluster::prepare(1, &Formation::Join, &[]);
    let Some(disk) = Disk::mount(&cluster.data_dir(0).join(directory), SMALL) else {
        return;
    };
    cluster.start_node(0);
    cluster.wait_ready(0);
    create(&cluster, 0);
    let mut acknowledged = 0;
    if !directory.is_empty() {
        // A disk that holds only the log never fills up by itself.
        acknowledged = insert_rows(&cluster, 0, 2 * SMALL / 100_000);
        // The log may still extend its segment and begin the next one, and the kill below may come
        // before it deletes the old one. The restart needs a third MiB.
        disk.leave(&mut cluster, TINY + 2 * MIB, 3 * MIB);
    }
    let (more, response) = fill(&cluster, 0);
    acknowledged += more;
    assert!(acknowledged > 10, "{acknowledged} rows, then {response}");
    assert!(response.contains(REJECTED), "{response}");
    assert_eq!(rows(&cluster, 0), acknowledged, "reads must still work");
    cluster.kill(0);
    cluster.start_node(0);
    cluster.wait_ready(0);
    assert_eq!(rows(&cluster, 0), acknowledged);

    disk.resize(LARGE);
    let address = cluster.address(0).to_owned();
    let _ = cluster
        .client()
        .execute_sql(&address, "INSERT INTO t(v) VALUES(1)")
        .expect_success();
    assert_eq!(rows(&cluster, 0), acknowledged + 1);
    let _ = cluster.assert_identical();
    cluster.assert_healthy_logs();
}

#[test]
fn full_log_disk_rejects_writes_until_resized() {
    fill_and_enlarge("log");
}

#[test]
fn full_data_disk_rejects_writes_until_resized() {
    fill_and_enlarge("");
}

#[test]
fn queued_write_waits_for_space_and_keeps_order() {
    // Each pair of writes forms one batch.
    let flags = ["-write-queue-batch-size=2", "-write-queue-timeout=1m"];
    let mut cluster = ProcessCluster::prepare(1, &Formation::Join, &flags);
    let Some(disk) = Disk::mount(cluster.data_dir(0), SMALL) else {
        return;
    };
    cluster.start_all(&Formation::Join);
    create(&cluster, 0);
    let (client, address) = (Client::new(TIMEOUT), cluster.address(0).to_owned());
    let queue = |wait: &str, bytes: u64| {
        let path = format!("/db/execute?queue{wait}");
        let sql = format!("[\"INSERT INTO t(v) VALUES(zeroblob({bytes}))\"]");
        let response = client.post(&address, &path, "application/json", sql.as_bytes());
        response.unwrap()
    };
    let large = SMALL / 3;
    assert_eq!([large, 1].map(|bytes| queue("", bytes).status), [200; 2]);
    // The batch is rejected, then the large write alone; the third rejection is a retry.
    cluster.wait("a second attempt", |cluster| {
        let log = cluster.log_text(0);
        let is_known = log.matches(REJECTED).count() >= 3;
        is_known.then_some(()).ok_or(log)
    });
    disk.resize(LARGE);
    assert_eq!(queue("&wait", 2).status, 200);
    let written = client.query(&address, "strong", "SELECT length(v) FROM t ORDER BY id");
    assert_eq!(written.unwrap(), [[large], [1], [2]]);

    // A write that never fits does not block the queue and is not reported as successful.
    disk.resize(2 * SMALL);
    let rejected = queue("&wait&timeout=1m", large);
    assert_eq!(rejected.status, 503, "{}", rejected.body);
    assert!(rejected.body.contains(REJECTED), "{}", rejected.body);
    assert_eq!(queue("&wait", 3).status, 200);
    assert_eq!(rows(&cluster, 0), 4);
}

#[test]
fn write_dropped_for_lack_of_space_is_never_reported_as_successful() {
    let mut cluster = ProcessCluster::prepare(1, &Formation::Join, &[]);
    let Some(disk) = Disk::mount(cluster.data_dir(0), SMALL) else {
        return;
    };
    cluster.start_all(&Formation::Join);
    create(&cluster, 0);
    let post = |query: &str, key: &str, body: &str| {
        let url = format!(
            "http://{}/db/execute?timeout=2m&{query}",
            cluster.address(0)
        );
        let request = ureq::post(url).header("Idempotency-Key", key).config();
        let request = request.proxy(None).http_status_as_error(false).build();
        let mut response = request.content_type("application/json").send(body).unwrap();
        (
            response.status().as_u16(),
            response.body_mut().read_to_string().unwrap(),
        )
    };
    let at_commit = format!("[\"INSERT INTO t(v) VALUES(zeroblob({}))\"]", SMALL / 3);
    let in_statement = format!(
        "[\"{}\"]",
        LARGE_INSERT.replace("30", "150").replace("random", "zero")
    );
    for (query, key, body) in [
        ("queue&wait", "a", &in_statement),
        // A retry with the same key must not find a cached success.
        ("queue&wait", "b", &at_commit),
        ("", "b", &at_commit),
    ] {
        let (status, body) = post(query, key, body);
        assert!(
            status == 503 && body.contains("no space"),
            "{status} {body}"
        );
    }
    assert!(cluster.log_text(0).contains("no space for the spool file"));
    assert_eq!(post("queue", "c", &at_commit).0, 200);
    let flush = || post("queue&wait", "d", "[]").1;
    assert!(flush().contains("1 earlier queued requests were dropped"));
    assert!(!flush().contains("error"));
    assert_eq!(rows(&cluster, 0), 0);
    disk.resize(LARGE);
    assert_eq!(post("queue&wait", "b", &at_commit).0, 200);
    assert_eq!(rows(&cluster, 0), 1);
}

/// The torture test's full disk under its queued writes: the suspected cause of the row that was
/// lost with seed 900752134.
#[test]
fn awaited_queued_rows_survive_a_full_disk() {
    for nodes in [1, 3] {
        let mut cluster = ProcessCluster::prepare(nodes, &Formation::Join, &FLAGS);
        let Some(disk) = Disk::mount(cluster.data_dir(0), LARGE) else {
            return;
        };
        cluster.start_all(&Formation::Join);
        assert_eq!(cluster.wait_leader(), 0, "the first node leads");
        create(&cluster, 0);
        disk.leave_free(256 << 10);
        let (client, address) = (Client::new(TIMEOUT), cluster.address(nodes - 1).to_owned());
        let insert = serde_json::json!(["INSERT INTO t(v) VALUES('row')"]);
        // Write until the leader has reacted, by rejecting a write or by transferring leadership.
        let mut acknowledged = 0;
        while acknowledged < 500 && cluster.leader() == Some(0) {
            match client.write(&address, QUEUE_AND_WAIT, &insert) {
                Outcome::Completed(response) if response.error().is_none() => acknowledged += 1,
                _ => break,
            }
        }
        disk.resize(LARGE);
        assert_eq!(rows(&cluster, nodes - 1), acknowledged, "{nodes} nodes");
        assert!(
            acknowledged < 500,
            "{nodes} nodes: the full disk had no effect"
        );
    }
}

#[test]
fn startup_waits_for_disk_space() {
    let mut cluster = ProcessCluster::prepare(1, &Formation::Join, &[]);
    let Some(disk) = Disk::mount(cluster.data_dir(0), LARGE) else {
        return;
    };
    cluster.start_node(0);
    cluster.wait_ready(0);
    create(&cluster, 0);
    cluster.kill(0);
    let filler = disk.0.join("filler");
    let mut file = std::fs::File::create(&filler).unwrap();
    // Write until the disk is full.
    while file.write_all(&[0; 4096]).is_ok() {}
    drop(file);
    cluster.start_node(0);
    cluster.wait("the node to report low disk space", |cluster| {
        let ready = cluster.client().get(cluster.address(0), "/readyz");
        let ready = ready.map_err(|error| error.to_string())?;
        let waits = ready.status == 503 && ready.body.contains("cannot start until");
        waits.then_some(()).ok_or(ready.body)
    });
    // A member that has not read its log yet must not pass for an empty node.
    let init = ["init", "--wait-seconds=0", "--host", cluster.address(0)];
    let error = String::from_utf8(wal_tests::process::run(&init).stderr).unwrap();
    assert!(error.contains("has not opened its data yet"), "{error}");
    std::fs::remove_file(filler).unwrap();
    cluster.wait_ready(0);
    assert_eq!(rows(&cluster, 0), 0);
    cluster.assert_healthy_logs();
}

#[test]
fn lack_of_inodes_is_reported_as_such() {
    let mut cluster = ProcessCluster::prepare(1, &Formation::Join, &FLAGS);
    let Some(disk) = Disk::mount(cluster.data_dir(0), LARGE) else {
        return;
    };
    assert!(run("mount", &["-o", "remount,nr_inodes=200"], &disk.0));
    cluster.start_all(&Formation::Join);
    create(&cluster, 0);
    insert_rows(&cluster, 0, 1);
    let filler = disk.0.join("filler");
    std::fs::create_dir(&filler).unwrap();
    let use_all_inodes = || {
        for name in 0..200 {
            drop(std::fs::File::create(filler.join(name.to_string())));
        }
    };
    use_all_inodes();
    wait_status(&mut cluster, 0, "free inodes");
    cluster.kill(0);
    use_all_inodes();
    cluster.start_node(0);
    let status = wait_status(&mut cluster, 0, "free inodes");
    assert!(!status.contains("delete rows"), "{status}");
    std::fs::remove_dir_all(filler).unwrap();
    cluster.wait_ready(0);
    let address = cluster.address(0).to_owned();
    insert_megabytes(&mut cluster, &address, 1);
    assert_eq!(rows(&cluster, 0), 2);
}

#[test]
fn follower_with_full_log_disk_does_not_block_cluster() {
    let mut cluster = ProcessCluster::prepare(3, &Formation::Join, &[]);
    let Some(disk) = Disk::mount(&cluster.data_dir(2).join("log"), SMALL) else {
        return;
    };
    for node in 0..3 {
        cluster.start_node(node);
        cluster.wait_ready(node);
    }
    let leader = cluster.wait_leader();
    assert_ne!(leader, 2, "the last node to join is the leader");
    create(&cluster, leader);
    disk.leave(&mut cluster, TINY, MIB);
    let written = insert_rows(&cluster, leader, 50);
    wait_low_disk_space(&mut cluster, 2, WAITS);
    disk.resize(LARGE);
    let _ = cluster.assert_identical();
    assert_eq!(rows(&cluster, 2), written);
    cluster.assert_healthy_logs();
}

#[test]
fn commits_are_exclusive_only_while_a_voter_reports_a_full_disk() {
    let mut cluster = ProcessCluster::prepare(3, &Formation::Join, &[]);
    let Some(disk) = Disk::mount(&cluster.data_dir(2).join("log"), SMALL) else {
        return;
    };
    cluster.start_all(&Formation::Join);
    let leader = cluster.wait_leader();
    create(&cluster, leader);
    let wait_exclusive = |cluster: &mut ProcessCluster, expected: bool| {
        cluster.wait("the kind of commit to change", |cluster| {
            let count = || {
                let counters = cluster
                    .client()
                    .json(cluster.address(leader), "/debug/vars");
                counters.unwrap()["replication"]["exclusive_commits"].clone()
            };
            let before = count();
            insert_rows(cluster, leader, 1);
            let is_exclusive = count() != before;
            (is_exclusive == expected)
                .then_some(())
                .ok_or(format!("exclusive: {is_exclusive}"))
        });
    };
    disk.leave(&mut cluster, TINY, MIB);
    wait_exclusive(&mut cluster, true);
    cluster.kill(2);
    wait_exclusive(&mut cluster, false);
}

/// An incompressible transaction of 30 MB.
const LARGE_INSERT: &str = "INSERT INTO t(v) WITH RECURSIVE c(x) AS (SELECT 1 UNION ALL SELECT \
                            x + 1 FROM c WHERE x < 30) SELECT randomblob(1000000) FROM c";
/// Fits `LARGE_INSERT` in the log and the WAL, but not also in the database file.
const TOO_SMALL: u64 = 64 << 20;
/// Long enough for `LARGE_INSERT` on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);
const REJECTED: &str = "no space for this transaction";

/// Starts a three-node cluster whose last `count` nodes have small disks.
fn with_small_disks(count: usize) -> Option<(ProcessCluster, Vec<Disk>)> {
    let mut cluster = ProcessCluster::prepare(3, &Formation::Join, &FLAGS);
    let mount = |node| Disk::mount(cluster.data_dir(node), TOO_SMALL);
    let disks: Option<Vec<Disk>> = (3 - count..3).map(mount).collect();
    let disks = disks?;
    cluster.start_all(&Formation::Join);
    assert_eq!(cluster.wait_leader(), 0, "the first node leads");
    create(&cluster, 0);
    Some((cluster, disks))
}

#[test]
fn transaction_is_rejected_if_majority_lacks_space() {
    let Some((mut cluster, disks)) = with_small_disks(2) else {
        return;
    };
    let address = cluster.address(0).to_owned();
    let client = Client::new(TIMEOUT);
    let rejected = format!("{:?}", client.execute_sql(&address, LARGE_INSERT));
    for part in [REJECTED, "node2 (", "MiB free) and node3 ("] {
        assert!(rejected.contains(part), "{rejected}");
    }
    let insert = "INSERT INTO t(v) VALUES(1)";
    let _ = client.execute_sql(&address, insert).expect_success();
    assert_eq!(rows(&cluster, 1), 1);
    disks.iter().for_each(|disk| disk.resize(2 * LARGE));
    let _ = client.execute_sql(&address, LARGE_INSERT).expect_success();
    assert_eq!(rows(&cluster, 2), 31);
    let _ = cluster.assert_identical();
    cluster.assert_healthy_logs();
}

#[test]
fn follower_receives_large_transaction_after_resize() {
    let Some((mut cluster, disks)) = with_small_disks(1) else {
        return;
    };
    let address = cluster.address(0).to_owned();
    let client = Client::new(TIMEOUT);
    let _ = client.execute_sql(&address, LARGE_INSERT).expect_success();
    let insert = "INSERT INTO t(v) VALUES(1)";
    let _ = client.execute_sql(&address, insert).expect_success();
    wait_low_disk_space(&mut cluster, 2, WAITS);
    let old = client.query(cluster.address(2), "none", "SELECT count(*) FROM t");
    assert_eq!(old.unwrap()[0][0], 0, "reads must still work");
    let backup = client.get(cluster.address(2), "/db/backup?vacuum&timeout=1h");
    let backup = backup.unwrap();
    assert!(
        backup.status == 503 && backup.body.contains(WAITS),
        "{backup:?}"
    );
    disks[0].resize(LARGE);
    let _ = cluster.assert_identical();
    cluster.assert_healthy_logs();
}

/// Inserts rows through a node until `is_enough` holds, and returns their number. Every insert must
/// be acknowledged.
fn fill_until(
    cluster: &mut ProcessCluster,
    through: usize,
    mut is_enough: impl FnMut(&mut ProcessCluster) -> bool,
) -> u64 {
    let mut rows = 0;
    // Check only every fifth row, because a check is slower than a write.
    while rows % 5 != 0 || !is_enough(cluster) {
        rows += 1;
        assert!(rows < ROWS_MAX, "the disk took {rows} rows");
        let insert = "INSERT INTO t(v) VALUES(randomblob(100000))";
        let address = cluster.address(through);
        let outcome = cluster.client().execute_sql(address, insert);
        let _ = outcome.expect_success();
        // Nodes exchange their free space periodically, so do not fill the disk faster than that.
        std::thread::sleep(Duration::from_millis(20));
    }
    rows
}

#[test]
fn leader_low_on_disk_transfers_leadership() {
    let mut cluster = ProcessCluster::prepare(3, &Formation::Join, &FLAGS);
    let Some(disk) = Disk::mount(&cluster.data_dir(0).join("log"), 4 * SMALL) else {
        return;
    };
    for node in 0..3 {
        cluster.start_node(node);
        cluster.wait_ready(node);
    }
    assert_eq!(cluster.wait_leader(), 0, "the first node leads");
    create(&cluster, 1);
    // Write through a follower, which forwards each write to the current leader.
    let mut written = insert_rows(&cluster, 1, 20);
    disk.leave(&mut cluster, SMALL * 2 / 3, MIB);
    written += fill_until(&mut cluster, 1, |cluster| {
        cluster.leader().is_some_and(|leader| leader != 0)
    });
    assert!(!cluster.has_ended(0), "the old leader exited");
    let status = cluster.client().json(cluster.address(0), "/status");
    let shortage = status.unwrap()["wallaby"]["low_disk_space"].clone();
    assert!(
        shortage.as_str().unwrap().contains("MiB free in"),
        "{shortage}"
    );
    let log = cluster.log_text(0);
    assert!(log.contains("the disk is almost full"), "{log}");
    assert!(log.contains("transferring leadership"), "{log}");
    cluster.wait("peers to report low disk space", |cluster| {
        let nodes = cluster.client().json(cluster.address(1), "/nodes?ver=2")?;
        let first = &nodes["nodes"][0]["wallaby"]["low_disk_space"];
        (first == true).then_some(()).ok_or(nodes.to_string())
    });
    // The old leader follows until its disk is full, and then only that node waits.
    disk.leave(&mut cluster, TINY, MIB);
    written += fill_until(&mut cluster, 1, |cluster| {
        let status = cluster.client().json(cluster.address(0), "/status");
        let shortage = &status.unwrap()["wallaby"]["low_disk_space"];
        shortage.to_string().contains(WAITS)
    });
    written += fill_until(&mut cluster, 2, {
        let mut more = 2;
        move |_| {
            more -= 1;
            more == 0
        }
    });
    disk.resize(LARGE);
    assert_eq!(rows(&cluster, 0), written);
    let _ = cluster.assert_identical();
    cluster.assert_healthy_logs();
}

/// The free space that `disk_space` reports for the first node, in MiB.
fn reported_free_mib(cluster: &ProcessCluster) -> Result<u64, String> {
    let path = "/status?key=health.problems";
    let problems = cluster.client().json(cluster.address(0), path)?.to_string();
    let text = problems
        .split("only ")
        .nth(1)
        .and_then(|it| it.split(' ').next());
    text.and_then(|it| it.parse().ok()).ok_or(problems.clone())
}

#[test]
fn full_cluster_purges_its_logs_and_recovers_by_deleting() {
    let Some((mut cluster, disks)) = with_small_disks(3) else {
        return;
    };
    let (client, address) = (Client::new(TIMEOUT), cluster.address(1).to_owned());
    let execute = |sql: &str| drop(client.execute_sql(&address, sql).expect_success());
    execute("CREATE TABLE small(id INTEGER PRIMARY KEY, v)");
    execute(
        "INSERT INTO small(v) WITH RECURSIVE c(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM c \
         WHERE x < 2000) SELECT randomblob(1000) FROM c",
    );
    let (acknowledged, response) = fill(&cluster, 1);
    for part in ["the database cannot grow", "MiB free)"] {
        assert!(response.contains(part), "{response}");
    }
    // With all its log retained, a node would be full at half of its disk.
    assert!(
        acknowledged * 100_000 > TOO_SMALL * 6 / 10,
        "{acknowledged} rows"
    );
    cluster.wait("the current free space to be reported", |cluster| {
        let disk = rustix::fs::statvfs(&disks[0].0).unwrap();
        let (free, reported) = (
            (disk.f_bavail * disk.f_frsize) >> 20,
            reported_free_mib(cluster)?,
        );
        (free == reported)
            .then_some(())
            .ok_or(format!("{free} MiB free, {reported} MiB reported"))
    });

    cluster.wait_problem(0, "disk_space", &["critical"]);

    // Together, these changes are much larger than the remaining space. So little remains on these
    // disks that a change may have to wait for a lagging follower, which delays the purge.
    let update = "UPDATE small SET v = randomblob(1000) WHERE id <= 300";
    let deletes = [
        "DELETE FROM small WHERE id % 2 = 0 AND id <= 300",
        "DELETE FROM t WHERE id <= 20",
    ];
    for sql in [update; 70].into_iter().chain(deletes) {
        execute_when_it_fits(&mut cluster, &address, sql);
    }
    insert_rows(&cluster, 1, 10);
    assert_eq!(rows(&cluster, 2), acknowledged - 10);
    execute("DROP TABLE t");
    create(&cluster, 1);
    assert_eq!(insert_rows(&cluster, 1, 100), rows(&cluster, 2));
    // Writes reuse the free pages, but a restore would have to copy them too.
    let too_small = ["node1", "node2", "node3"].map(|node| ["warning", "recoverable", node]);
    wait_problems(&mut cluster, &too_small);
    let transfers = |node| {
        cluster
            .log_text(node)
            .matches("transferring leadership because")
            .count()
    };
    assert!(
        (0..3).all(|node| transfers(node) <= 1),
        "leadership went in circles"
    );
    let _ = cluster.assert_identical();
    cluster.assert_healthy_logs();
}

#[test]
fn large_delete_on_a_full_disk_becomes_a_reset() {
    // With little memory, the statement journal is the first to run out of space.
    for memory_limit in ["-memory-limit=4GiB", "-memory-limit=256MiB"] {
        let flags = [&FLAGS[..], &[memory_limit]].concat();
        let mut cluster = ProcessCluster::prepare(1, &Formation::Join, &flags);
        let Some(disk) = Disk::mount(cluster.data_dir(0), LARGE) else {
            return;
        };
        cluster.start_all(&Formation::Join);
        let (client, address) = (Client::new(TIMEOUT), cluster.address(0).to_owned());
        let execute = |sql: &str| drop(client.execute_sql(&address, sql).expect_success());
        create(&cluster, 0);
        execute(
            "INSERT INTO t(v) WITH RECURSIVE c(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM c \
             WHERE x < 30000) SELECT zeroblob(1000) FROM c",
        );
        for path in ["/db/changes/enable", "/snapshot?trailing_logs=0"] {
            assert_eq!(client.post(&address, path, "", b"").unwrap().status, 200);
        }
        disk.leave_free(16 * MIB);
        let rejected = client.execute_sql(&address, "UPDATE t SET v = randomblob(1000)");
        assert!(format!("{rejected:?}").contains("space"), "{rejected:?}");
        execute("DELETE FROM t WHERE id = 1");
        execute("DELETE FROM t");
        execute("INSERT INTO t(v) VALUES(1)");
        assert_eq!(rows(&cluster, 0), 1);
        let feed = client.get(&address, "/db/changes?from=start").unwrap().body;
        let event = |line| serde_json::from_str::<serde_json::Value>(line).unwrap();
        let events: Vec<_> = feed.lines().map(|line| event(line)["op"].take()).collect();
        assert_eq!(events, ["d", "reset", "c", "end"], "{feed}");
        cluster.assert_healthy_logs();
    }
}

#[test]
fn log_is_purged_for_a_transaction_that_needs_its_space() {
    let Some((mut cluster, _disks)) = with_small_disks(3) else {
        return;
    };
    let (client, address) = (Client::new(TIMEOUT), cluster.address(0).to_owned());
    let execute = |sql: &str| drop(client.execute_sql(&address, sql).expect_success());
    insert_rows(&cluster, 0, 5);
    for _ in 0..60 {
        execute("UPDATE t SET v = randomblob(100000)");
    }
    // This needs 37 MiB, which is more than the nodes keep free unasked.
    execute(&LARGE_INSERT.replace("30", "9"));
    assert_eq!(rows(&cluster, 2), 14);
    let _ = cluster.assert_identical();
}

#[test]
fn retained_changes_are_purged_for_a_transaction_that_needs_their_space() {
    let mut cluster = ProcessCluster::prepare(1, &Formation::Join, &FLAGS);
    let Some(_disk) = Disk::mount(cluster.data_dir(0), 176 << 20) else {
        return;
    };
    cluster.start_all(&Formation::Join);
    let (client, address) = (Client::new(TIMEOUT), cluster.address(0).to_owned());
    let execute = |sql: &str| drop(client.execute_sql(&address, sql).expect_success());
    let enabled = client.post(&address, "/db/changes/enable", "", b"");
    assert_eq!(enabled.unwrap().status, 200);
    create(&cluster, 0);
    insert_rows(&cluster, 0, 5);
    for _ in 0..32 {
        execute("UPDATE t SET v = randomblob(100000)");
    }
    // Only checkpointed entries can be purged, and automatic checkpoints follow sampled free space.
    assert_eq!(client.post(&address, "/reap", "", b"").unwrap().status, 200);
    // This needs 125 MiB. At most 101 are free with the 46 MiB of retained log. Without them, 132
    // are free if the checkpoint has kept the WAL file for reuse, and otherwise 148.
    execute(&LARGE_INSERT.replace("30", "15"));
    assert_eq!(rows(&cluster, 0), 20);
}

#[test]
fn low_space_is_critical_only_when_writes_fail() {
    let mut cluster = ProcessCluster::prepare(1, &Formation::Join, &FLAGS);
    let Some(disk) = Disk::mount(cluster.data_dir(0), TOO_SMALL) else {
        return;
    };
    cluster.start_all(&Formation::Join);
    create(&cluster, 0);
    disk.leave_free(16 * MIB);
    cluster.wait_problem(0, "disk_space", &["warning"]);
    insert_rows(&cluster, 0, 1);
    disk.leave_free(6 * MIB);
    cluster.wait_problem(0, "disk_space", &["critical"]);
    assert_eq!(fill(&cluster, 0).0, 0);
    disk.resize(LARGE);
    wait_problems(&mut cluster, &[]);
    assert_eq!(rows(&cluster, 0), 1);
}
