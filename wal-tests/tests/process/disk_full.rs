//! The disk of a node fills up while it works: it takes no more writes and says why, the client is
//! never told that something is committed that is not, and with more space the node goes on.
//!
//! Small file systems are mounted over the directories of a node, which takes root; without it the
//! tests say so and prove nothing.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use wal_tests::client::{Client, Outcome};
use wal_tests::cluster::{Formation, ProcessCluster};

/// A file system of its own over a directory, gone with this value.
pub(super) struct Disk(PathBuf);

impl Disk {
    /// `None` if this process may not mount.
    pub(super) fn mount(dir: &Path, bytes: u64) -> Option<Self> {
        std::fs::create_dir_all(dir).unwrap();
        let size = format!("size={bytes},mode=700");
        let mounted = run("mount", &["-t", "tmpfs", "-o", &size, "wallaby-test"], dir);
        if !mounted {
            println!("skipped: mounting a small file system takes root");
        }
        mounted.then(|| Self(dir.to_owned()))
    }

    fn resize(&self, bytes: u64) {
        let size = format!("remount,size={bytes}");
        assert!(run("mount", &["-o", &size], &self.0), "mount -o {size}");
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // Lazily: the process still has files open.
        run("umount", &["-l"], &self.0);
    }
}

/// Whether a command succeeded.
fn run(program: &str, arguments: &[&str], dir: &Path) -> bool {
    let output = Command::new(program).args(arguments).arg(dir).output();
    output.is_ok_and(|output| output.status.success())
}

/// Inserts rows through a node, one by one, until an insert is not acknowledged; returns how many
/// were and what the last one was answered.
fn fill(cluster: &ProcessCluster, node: usize) -> (u64, String) {
    let address = cluster.address(node);
    for rows in 0..ROWS_MAX {
        let insert = "INSERT INTO t(v) VALUES(randomblob(100000))";
        match cluster.client().execute_sql(address, insert) {
            Outcome::Answered(answer) if answer.error().is_none() => {}
            other => return (rows, format!("{other:?}")),
        }
    }
    panic!("the disk took {ROWS_MAX} rows and is not full");
}

/// The number of rows, as a strong read has it.
fn rows(cluster: &ProcessCluster, node: usize) -> u64 {
    let sql = "SELECT count(*) FROM t";
    let rows = cluster
        .client()
        .query(cluster.address(node), "strong", sql)
        .unwrap();
    rows[0][0].as_u64().unwrap()
}

/// Creates the table through a node.
fn create(cluster: &ProcessCluster, node: usize) {
    let created = cluster.client().execute_sql(cluster.address(node), CREATE);
    let _ = created.expect_success();
}

/// Waits until a node says on `/status` what it waits for.
fn wait_short(cluster: &mut ProcessCluster, node: usize, text: &str) {
    cluster.wait("the node to say what is short", |cluster| {
        let status = cluster.client().json(cluster.address(node), "/status")?;
        let shortage = status["wallaby"]["shortage"].to_string();
        shortage.contains(text).then_some(()).ok_or(shortage)
    });
}

const CREATE: &str = "CREATE TABLE t(id INTEGER PRIMARY KEY, v)";
const ROWS_MAX: u64 = 2000;
/// A busy machine may not run a node for a while.
const FLAGS: [&str; 4] = ["-log-segment", "1048576", "-raft-election-timeout", "2s"];
const SMALL: u64 = 24 << 20;
const LARGE: u64 = 512 << 20;
const WAITS: &str = "takes no more writes until";

/// One node, with a small disk for this directory of its (empty: all of it).
fn fill_and_enlarge(directory: &str) {
    let mut cluster = ProcessCluster::prepare(1, &Formation::Join, &[]);
    let Some(disk) = Disk::mount(&cluster.data_dir(0).join(directory), SMALL) else {
        return;
    };
    cluster.start_node(0);
    cluster.wait_ready(0);
    create(&cluster, 0);
    let (acknowledged, answer) = fill(&cluster, 0);
    assert!(acknowledged > 10, "{acknowledged} rows, then {answer}");
    assert!(answer.contains(REFUSED), "{answer}");
    assert_eq!(rows(&cluster, 0), acknowledged, "it still answers reads");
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
fn a_node_whose_log_has_no_space_refuses_writes_until_it_has() {
    fill_and_enlarge("log");
}

#[test]
fn a_node_without_any_space_refuses_writes_until_it_has() {
    fill_and_enlarge("");
}

#[test]
fn a_queued_write_waits_a_while_for_space_and_is_not_overtaken() {
    // Both of a pair are in one batch.
    let flags = ["-write-queue-batch-size=2", "-write-queue-timeout=1m"];
    let mut cluster = ProcessCluster::prepare(1, &Formation::Join, &flags);
    let Some(disk) = Disk::mount(cluster.data_dir(0), SMALL) else {
        return;
    };
    cluster.start_all(&Formation::Join);
    create(&cluster, 0);
    let (client, address) = (Client::new(PATIENCE), cluster.address(0).to_owned());
    let queue = |wait: &str, bytes: u64| {
        let path = format!("/db/execute?queue{wait}");
        let sql = format!("[\"INSERT INTO t(v) VALUES(zeroblob({bytes}))\"]");
        let answer = client.post(&address, &path, "application/json", sql.as_bytes());
        answer.unwrap()
    };
    let large = SMALL / 3;
    assert_eq!([large, 1].map(|bytes| queue("", bytes).status), [200; 2]);
    // Once for both, once by itself; and then the queue knows.
    cluster.wait("a second attempt", |cluster| {
        let log = cluster.log_text(0);
        let is_known = log.matches(REFUSED).count() >= 3;
        is_known.then_some(()).ok_or(log)
    });
    disk.resize(LARGE);
    assert_eq!(queue("&wait", 2).status, 200);
    let written = client.query(&address, "strong", "SELECT length(v) FROM t ORDER BY id");
    assert_eq!(written.unwrap(), [[large], [1], [2]]);

    // What never fits does not block the queue, and is not taken for done.
    disk.resize(2 * SMALL);
    let refused = queue("&wait&timeout=1m", large);
    assert_eq!(refused.status, 503, "{}", refused.body);
    assert!(refused.body.contains(REFUSED), "{}", refused.body);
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

#[test]
fn a_node_without_space_waits_with_its_start() {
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
    // Until there is nothing left.
    while file.write_all(&[0; 4096]).is_ok() {}
    drop(file);
    cluster.start_node(0);
    cluster.wait("the node to say what it waits for", |cluster| {
        let ready = cluster.client().get(cluster.address(0), "/readyz");
        let ready = ready.map_err(|error| error.to_string())?;
        let waits = ready.status == 503 && ready.body.contains("does not start until");
        waits.then_some(()).ok_or(ready.body)
    });
    std::fs::remove_file(filler).unwrap();
    cluster.wait_ready(0);
    assert_eq!(rows(&cluster, 0), 0);
    cluster.assert_healthy_logs();
}

#[test]
fn a_follower_whose_log_has_no_space_waits_and_the_others_go_on() {
    let mut cluster = ProcessCluster::prepare(3, &Formation::Join, &[]);
    let Some(disk) = Disk::mount(&cluster.data_dir(2).join("log"), SMALL) else {
        return;
    };
    for node in 0..3 {
        cluster.start_node(node);
        cluster.wait_ready(node);
    }
    let leader = cluster.wait_leader();
    assert_ne!(leader, 2, "a node that joined just now leads");
    create(&cluster, leader);
    let address = cluster.address(leader).to_owned();
    for _ in 0..2 * SMALL / 100_000 {
        let insert = "INSERT INTO t(v) VALUES(randomblob(100000))";
        let _ = cluster
            .client()
            .execute_sql(&address, insert)
            .expect_success();
    }
    wait_short(&mut cluster, 2, WAITS);
    disk.resize(LARGE);
    let _ = cluster.assert_identical();
    assert_eq!(rows(&cluster, 2), 2 * SMALL / 100_000);
    cluster.assert_healthy_logs();
}

/// A transaction of 30 MB, of which nothing can be compressed.
const LARGE_INSERT: &str = "INSERT INTO t(v) WITH RECURSIVE c(x) AS (SELECT 1 UNION ALL SELECT \
                            x + 1 FROM c WHERE x < 30) SELECT randomblob(1000000) FROM c";
/// Holds it in the log and in the WAL, and not in the main file as well.
const TOO_SMALL: u64 = 64 << 20;
/// For one of these on a busy machine.
const PATIENCE: Duration = Duration::from_secs(60);
const REFUSED: &str = "no space for this transaction";

/// A cluster of three whose last nodes have small disks.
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
fn a_transaction_that_a_majority_has_no_space_for_is_refused_and_small_ones_are_not() {
    let Some((mut cluster, disks)) = with_small_disks(2) else {
        return;
    };
    let address = cluster.address(0).to_owned();
    let client = Client::new(PATIENCE);
    let refused = format!("{:?}", client.execute_sql(&address, LARGE_INSERT));
    for part in [REFUSED, "node2 and node3"] {
        assert!(refused.contains(part), "{refused}");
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
fn a_follower_that_has_no_space_for_a_transaction_gets_it_when_it_has() {
    let Some((mut cluster, disks)) = with_small_disks(1) else {
        return;
    };
    let address = cluster.address(0).to_owned();
    let client = Client::new(PATIENCE);
    let _ = client.execute_sql(&address, LARGE_INSERT).expect_success();
    let insert = "INSERT INTO t(v) VALUES(1)";
    let _ = client.execute_sql(&address, insert).expect_success();
    wait_short(&mut cluster, 2, WAITS);
    let old = client.query(cluster.address(2), "none", "SELECT count(*) FROM t");
    assert_eq!(old.unwrap()[0][0], 0, "it still answers reads");
    disks[0].resize(LARGE);
    let _ = cluster.assert_identical();
    cluster.assert_healthy_logs();
}

/// Inserts rows through a node that still runs, until this condition holds. Each must be
/// acknowledged.
fn fill_until(
    cluster: &mut ProcessCluster,
    through: usize,
    mut is_enough: impl FnMut(&mut ProcessCluster) -> bool,
) -> u64 {
    let mut rows = 0;
    // Asking costs more than writing.
    while rows % 5 != 0 || !is_enough(cluster) {
        rows += 1;
        assert!(rows < ROWS_MAX, "the disk took {rows} rows");
        let insert = "INSERT INTO t(v) VALUES(randomblob(100000))";
        let address = cluster.address(through);
        let outcome = cluster.client().execute_sql(address, insert);
        let _ = outcome.expect_success();
        // The nodes tell each other of their room now and then: not faster than that.
        std::thread::sleep(Duration::from_millis(20));
    }
    rows
}

#[test]
fn a_leader_whose_disk_fills_up_hands_over_first_and_no_write_fails() {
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
    // Through a follower, which knows where to send each write.
    let mut written = fill_until(&mut cluster, 1, |cluster| {
        cluster.leader().is_some_and(|leader| leader != 0)
    });
    assert!(written > 10, "{written} rows and the leader is gone");
    assert!(!cluster.has_ended(0), "it hands over before its log fails");
    let status = cluster.client().json(cluster.address(0), "/status");
    let shortage = status.unwrap()["wallaby"]["shortage"].clone();
    assert!(
        shortage.as_str().unwrap().contains("are left in"),
        "{shortage}"
    );
    let log = cluster.log_text(0);
    assert!(log.contains("the disk is almost full"), "{log}");
    assert!(log.contains("handing the leadership over"), "{log}");
    cluster.wait("the others to know of it", |cluster| {
        let nodes = cluster.client().json(cluster.address(1), "/nodes?ver=2")?;
        let first = &nodes["nodes"][0]["wallaby"]["lacks_room"];
        (first == true).then_some(()).ok_or(nodes.to_string())
    });
    // As a follower it goes on until there is nothing left, and then it alone waits.
    written += fill_until(&mut cluster, 1, |cluster| {
        let status = cluster.client().json(cluster.address(0), "/status");
        let shortage = &status.unwrap()["wallaby"]["shortage"];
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
