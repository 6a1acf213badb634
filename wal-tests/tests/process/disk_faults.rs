//! Failed checkpoints, full disks, oversized transactions, and files modified while the node was
//! down.
//!
//! `WAL_CHECKPOINT_KILLS=100 cargo test-optimized --test process disk_faults` raises the number of kills from
//! the default of 8. The full-disk tests mount small tmpfs file systems, which requires root, and
//! are skipped otherwise.

use std::fs::{self, File, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime};

use wal_tests::client::{Client, Outcome};
use wal_tests::faulty_cluster::FaultyCluster;
use wal_tests::faulty_vfs::{Call, Failure, Fault};
use wal_tests::seed::{Random, seed};

const BINARY: &str = env!("CARGO_BIN_EXE_node_with_faults");

/// Triggers a checkpoint after each write of `ROWS` rows.
const SMALL: [&str; 2] = ["-raft-snap-wal-size", "65536"];
/// 40 rows of 3000 bytes exceed the WAL size in `SMALL`.
const ROWS: u64 = 40;
/// Enough rows for a checkpoint of several chunks.
const MANY_ROWS: u64 = 1000;

fn main_write(number: u32, failure: Failure) -> Fault {
    Fault {
        call: Call::MainWrite,
        number,
        failure,
        after_release: false,
    }
}

/// Waits until `/readyz` reports that the node is out of service for `reason`.
#[track_caller]
fn wait_out_of_service(nodes: &mut FaultyCluster, node: usize, reason: &str) {
    let client = Client::new(Duration::from_secs(2));
    nodes.cluster.wait("the node to stop serving", |cluster| {
        let response = client.get(cluster.address(node), "/readyz");
        let response = response.map_err(|error| error.to_string())?;
        if response.status == 503 && response.body.contains(reason) {
            Ok(())
        } else {
            Err(response.body)
        }
    });
}

#[test]
fn failed_checkpoint_reopens_without_data_loss() {
    let mut node = FaultyCluster::start(BINARY, 1, &SMALL);
    for (number, failure, rows) in [
        (1, Failure::Io, ROWS),
        (3, Failure::Full, ROWS),
        (10, Failure::Short, ROWS),
        (20, Failure::Io, ROWS),
        // Fail in a chunk of a long WAL.
        (5, Failure::Io, MANY_ROWS),
    ] {
        node.write_ok(0);
        node.arm(0, main_write(number, failure));
        // The write is acknowledged, because the checkpoint runs after the response.
        let _ = node.write(0, rows).expect_success();
        assert!(node.expect_reopening(0).contains("checkpoint failed"));
        node.check(0);
    }
}

#[test]
fn failed_truncate_reopens_without_data_loss() {
    let mut node = FaultyCluster::start(BINARY, 1, &SMALL);
    let _ = node.write(0, ROWS).expect_success();
    let address = node.cluster.address(0).to_owned();
    let client = node.cluster.client().clone();
    let fill = "CREATE TABLE junk AS SELECT randomblob(1000000) AS body";
    let _ = client.execute_sql(&address, fill).expect_success();
    let drop = "DROP TABLE junk";
    let _ = client.execute_sql(&address, drop).expect_success();
    let mut fault = main_write(1, Failure::Io);
    fault.call = Call::MainTruncate;
    node.arm(0, fault);
    let vacuum = serde_json::json!(["VACUUM"]);
    // The response waits for one more quorum round after the commit. If the node fails in between,
    // the outcome must be reported as unknown.
    let outcome = client.write(&address, "/db/execute", &vacuum);
    let is_committed = matches!(outcome, Outcome::Completed(_) | Outcome::Unknown(_));
    assert!(is_committed, "{outcome:?}");
    assert!(node.expect_reopening(0).contains("checkpoint failed"));
    node.check(0);
}

#[test]
fn leader_with_failed_checkpoint_reopens() {
    let mut nodes = FaultyCluster::start(BINARY, 3, &SMALL);
    let leader = nodes.cluster.wait_leader();
    nodes.arm(leader, main_write(2, Failure::Io));
    let _ = nodes.write(leader, ROWS).expect_success();
    assert!(nodes.expect_reopening(leader).contains("checkpoint failed"));
    nodes.cluster.wait_all_ready();
    nodes.write_ok(leader);
    nodes.check(leader);
}

#[test]
fn unwritable_checkpoint_record_stops_service_and_startup() {
    let mut node = FaultyCluster::start(BINARY, 1, &SMALL);
    let in_the_way = node.cluster.data_dir(0).join("checkpoint.tmp");
    fs::create_dir(&in_the_way).unwrap();
    let _ = node.write(0, ROWS).expect_success();
    wait_out_of_service(&mut node, 0, "cannot reopen the database");
    assert!(node.cluster.stop(0).success());
    node.cluster.start_node(0);
    assert_eq!(node.cluster.wait_end(0).code(), Some(1));
    node.cluster.wait_log(0, "checkpoint: Is a directory");
    fs::remove_dir(in_the_way).unwrap();
    node.cluster.start_node(0);
    node.cluster.wait_ready(0);
    node.check(0);
}

#[test]
fn kill_during_checkpoint_loses_nothing() {
    let kills = std::env::var("WAL_CHECKPOINT_KILLS").map_or(8, |kills| kills.parse().unwrap());
    let mut random = Random::new(seed());
    let mut node = FaultyCluster::start(BINARY, 1, &SMALL);
    for _ in 0..kills {
        let number = u32::try_from(1 + random.below(150)).unwrap();
        let mut fault = main_write(number, Failure::Kill);
        if random.below(4) == 0 {
            fault.call = Call::WalWrite;
            fault.number = 1 + number % 6;
        }
        node.arm(0, fault);
        while node.has_triggered(0) == Some(false) {
            // The last write races with the kill: it is acknowledged or its outcome is unknown.
            let rows = if random.below(4) == 0 {
                MANY_ROWS
            } else {
                ROWS
            };
            let outcome = node.write(0, rows);
            assert!(
                !matches!(&outcome, Outcome::Completed(response) if response.error().is_some()),
                "{outcome:?}"
            );
        }
        let _ = node.cluster.wait_end(0);
        node.cluster.start_node(0);
        node.cluster.wait_ready(0);
        node.check(0);
    }
}

#[test]
fn oversized_transaction_is_rejected_with_a_hint() {
    let flags = ["-max-transaction-bytes", "4000000"];
    let mut node = FaultyCluster::start(BINARY, 1, &flags);
    node.write_ok(0);
    // Hit the limit mid-statement, and at COMMIT when the transaction fits in SQLite's cache.
    for flags in [None, Some("1000000")] {
        if let Some(limit) = flags {
            assert!(node.cluster.stop(0).success());
            let arguments = node.cluster.arguments(0);
            *arguments.iter_mut().find(|it| *it == "4000000").unwrap() = limit.to_owned();
            node.cluster.start_node(0);
            node.cluster.wait_ready(0);
        }
        let rows = if flags.is_some() { 400 } else { 3000 };
        let rejected = node.write(0, rows);
        let text = format!("{rejected:?}");
        assert!(text.contains("transaction too large"), "{text}");
        assert!(text.contains("-max-transaction-bytes"), "{text}");
        node.write_ok(0);
    }
    node.check(0);
}

#[test]
fn database_modified_offline_is_verified_and_repaired() {
    let mut node = FaultyCluster::start(BINARY, 1, &SMALL);
    for _ in 0..2 {
        let _ = node.write(0, ROWS).expect_success();
        assert!(node.cluster.stop(0).success());
        node.cluster.start_node(0);
        node.cluster.wait_ready(0);
        let read_all = node.cluster.log_text(0).contains(READ_ALL);
        assert!(!read_all, "startup read the whole database");
    }
    assert!(node.cluster.stop(0).success());
    let file = node.cluster.data_dir(0).join("db.sqlite");
    let opened = OpenOptions::new()
        .read(true)
        .write(true)
        .open(&file)
        .unwrap();
    let mut byte = [0];
    let offset = 4096 * 7 + 2000;
    opened.read_exact_at(&mut byte, offset).unwrap();
    opened.write_all_at(&[byte[0] ^ 1], offset).unwrap();
    node.cluster.start_node(0);
    node.cluster.wait_ready(0);
    // The page is repaired from the log, which still has its last change.
    node.cluster.wait_log(0, "repaired page 8 ");
    let mut repaired = [0];
    opened.read_exact_at(&mut repaired, offset).unwrap();
    assert_eq!(repaired, byte);
    let log = node.cluster.log_text(0);
    let finding = log
        .lines()
        .find(|line| line.contains("checksum mismatch on page"))
        .unwrap();
    for part in ["db.sqlite", "page 8 ", "offset 28672"] {
        assert!(finding.contains(part), "{finding:?} lacks {part:?}");
    }
    assert!(node.cluster.stop(0).success());
    // Replacing the file with an identical copy is harmless.
    drop(opened);
    let copy = file.with_extension("copy");
    fs::copy(&file, &copy).unwrap();
    fs::rename(&copy, &file).unwrap();
    node.cluster.start_node(0);
    node.cluster.wait_ready(0);
    node.write_ok(0);
    assert!(node.cluster.stop(0).success());
    let touched = File::options().write(true).open(&file).unwrap();
    touched.set_modified(SystemTime::UNIX_EPOCH).unwrap();
    drop(touched);
    node.cluster.start_node(0);
    node.cluster.wait_ready(0);
    assert_eq!(node.cluster.log_text(0).matches(READ_ALL).count(), 3);
    node.check(0);
}

/// The log message that announces verification of the whole database file.
const READ_ALL: &str = "the database file was changed while the node was down";

/// A small tmpfs mounted on a directory, and unmounted on drop.
struct SmallDisk(PathBuf);

impl SmallDisk {
    /// Returns `None` if this user is not permitted to mount.
    fn mount(dir: &Path, mib: u32) -> Option<Self> {
        fs::create_dir_all(dir).unwrap();
        let size = format!("size={mib}m");
        let mount = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &size, "wallaby-test"])
            .arg(dir)
            .output();
        if mount.is_ok_and(|output| output.status.success()) {
            return Some(Self(dir.to_owned()));
        }
        println!("skipped: this user cannot mount a tmpfs");
        None
    }

    fn grow(&self, mib: u32) {
        let options = format!("remount,size={mib}m");
        let mut mount = Command::new("mount");
        let status = mount.args(["-o", &options]).arg(&self.0).status();
        assert!(status.unwrap().success());
    }

    /// Fills the file system except for `bytes_left` bytes, and returns the filler file.
    fn fill(&self, bytes_left: u64) -> PathBuf {
        let path = self.0.join("filler");
        let mut file = File::create(&path).unwrap();
        let zeros = vec![0; 64 << 10];
        // Write until the disk is full.
        while file.write_all(&zeros).is_ok() {}
        let size = file.metadata().unwrap().len();
        file.set_len(size.saturating_sub(bytes_left)).unwrap();
        path
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Unmount lazily, because the node may still have files open.
        let _ = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}

#[test]
fn node_on_full_disk_recovers_when_space_is_freed() {
    let flags = ["-raft-snap-wal-size", "1000000000"];
    let mut disk = None;
    let node = FaultyCluster::start_with(BINARY, 1, &flags, |cluster| {
        disk = SmallDisk::mount(cluster.data_dir(0), 160);
    });
    let (Some(disk), mut node) = (disk, node) else {
        return;
    };
    node.write_ok(0);
    let filler = disk.fill(0);
    // Space preallocated for the log and the WAL admits a few more writes.
    let rejected = (0..100).find_map(|_| match node.write(0, 100) {
        Outcome::Completed(response) if response.error().is_none() => None,
        other => Some(other),
    });
    let rejected = format!("{:?}", rejected.expect("the disk fills up"));
    println!("{rejected}");
    if rejected.contains("no space for ") {
        fs::remove_file(filler).unwrap();
    } else {
        wait_out_of_service(&mut node, 0, "No space left on device");
        fs::remove_file(filler).unwrap();
        node.expect_reopening(0);
    }
    node.write_ok(0);
    node.check(0);
}

#[test]
fn full_log_disk_loses_no_acknowledged_write() {
    // A log segment is 64 MiB.
    let mut disk = None;
    let node = FaultyCluster::start_with(BINARY, 1, &SMALL, |cluster| {
        disk = SmallDisk::mount(cluster.data_dir(0), 200);
    });
    let (Some(disk), mut node) = (disk, node) else {
        return;
    };
    let failed = (0..400).find_map(|_| match node.write_sized(0, 8, 500_000) {
        Outcome::Completed(response) if response.error().is_none() => None,
        other => Some(other),
    });
    println!("{:?}", failed.expect("the disk fills up"));
    if !node.cluster.has_ended(0) {
        node.cluster.kill(0);
    } else {
        let _ = node.cluster.wait_end(0);
    }
    // The disk is still full, so the node either exits with an error or keeps running.
    node.cluster.start_node(0);
    std::thread::sleep(Duration::from_secs(1));
    if !node.cluster.has_ended(0) {
        node.cluster.kill(0);
    } else {
        assert_eq!(node.cluster.wait_end(0).code(), Some(1));
    }
    disk.grow(800);
    node.cluster.start_node(0);
    node.cluster.wait_ready(0);
    node.write_ok(0);
    node.check(0);
}

#[test]
fn follower_on_full_disk_catches_up_after_resize() {
    let mut disk = None;
    let nodes = FaultyCluster::start_with(BINARY, 3, &SMALL, |cluster| {
        disk = SmallDisk::mount(cluster.data_dir(2), 160);
    });
    let (Some(disk), mut nodes) = (disk, nodes) else {
        return;
    };
    while nodes.cluster.wait_leader() == 2 {
        nodes.cluster.kill(2);
        nodes.cluster.wait_leader_other_than(2);
        nodes.cluster.start_node(2);
        nodes.cluster.wait_all_ready();
    }
    let client = Client::new(Duration::from_secs(2));
    let mut waits = false;
    for _ in 0..200 {
        // On a busy machine there may be an election.
        let written = nodes.write_sized(0, 8, 250_000);
        assert!(!matches!(written, Outcome::Unknown(_)), "{written:?}");
        let status = client.get(nodes.cluster.address(2), "/status");
        waits = status.is_ok_and(|status| status.body.contains("cannot accept writes until"));
        if waits {
            break;
        }
    }
    assert!(waits, "the follower never reported a full disk");
    nodes.write_ok(0);
    disk.grow(800);
    nodes.cluster.wait_all_ready();
    nodes.check(2);
}
