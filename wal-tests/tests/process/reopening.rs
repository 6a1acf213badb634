//! A panic or an I/O error fails the database, and the same process recovers and reopens it.
//! `wal_faults` and `disk_faults` inject errors into every write of a commit and a checkpoint.

use std::fs;
use std::process::Command;

use wal_tests::client::Outcome;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::faulty_cluster::{FaultyCluster, control};
use wal_tests::faulty_vfs::{Call, Failure, Fault};
use wal_tests::halt::{self, Halt};
use wal_tests::hrana::Stream;
use wal_tests::process::binary;
use wal_tests::scratch;
use wallaby_pages::CheckpointRecord;

const BINARY: &str = env!("CARGO_BIN_EXE_node_with_faults");

/// A write of [`ROWS`] rows has several chunks, and triggers a checkpoint.
const FLAGS: [&str; 4] = ["-entry-bytes", "131072", "-raft-snap-wal-size", "65536"];
const ROWS: u64 = 100;

const WAL_WRITE: Fault = Fault {
    call: Call::WalWrite,
    number: 1,
    failure: Failure::Io,
    after_release: false,
};

/// Log lines of the gate, the writer thread, the recorder, a task, and the two tasks of Raft.
const IN_GATE: &str = "waiting for the quorum";
const ON_WRITER: &str = "published a commit";
const ON_RECORDER: &str = "saving a checkpoint record";
const IN_TASK: &str = "proposing a chunk";
const IN_RAFT: &str = "appending entries";
const IN_APPLY: &str = "applying an entry";

#[track_caller]
fn command(nodes: &FaultyCluster, node: usize, line: &str) {
    assert_eq!(control(&nodes.cluster, node, line).as_deref(), Some("ok"));
}

#[test]
fn panic_reopens_database() {
    for size in [1, 3] {
        let mut nodes = FaultyCluster::start(BINARY, size, &FLAGS);
        for point in [IN_GATE, ON_WRITER, ON_RECORDER, IN_TASK, IN_RAFT, IN_APPLY] {
            let leader = nodes.cluster.wait_leader();
            nodes.write_ok(leader);
            command(&nodes, leader, &format!("panic {point}"));
            let outcome = nodes.write(leader, ROWS);
            if point == ON_WRITER {
                assert!(matches!(outcome, Outcome::Unknown(_)), "{outcome:?}");
                nodes.last_is_committed();
            }
            let status = nodes.expect_reopening(leader);
            assert!(status.contains("has panicked at"), "{point}: {status}");
            nodes.cluster.wait_all_ready();
            nodes.check_data(leader);
        }
    }
}

#[test]
fn panic_outside_replica_stays_visible() {
    let mut node = FaultyCluster::start(BINARY, 1, &[]);
    node.write_ok(0);
    command(&node, 0, "panic");
    let mut status = Command::new(binary());
    status.args(["status", "-host", node.cluster.address(0)]);
    let text = node.cluster.wait("the warning", |_| {
        let text = String::from_utf8(status.output().unwrap().stdout).unwrap();
        if text.contains("may have stopped") {
            Ok(text)
        } else {
            Err(text)
        }
    });
    assert!(!text.contains("was reopened"), "{text}");
    node.write_ok(0);
    node.check_data(0);
}

#[test]
#[cfg(target_os = "linux")]
fn failed_log_sync_reopens_database_and_leaks_no_file() {
    let record = |cluster: &mut ProcessCluster| cluster.set_variable("WAL_TRACE", "1");
    let mut nodes = FaultyCluster::start_with(BINARY, 3, &[], record);
    for offset in [0, 1, 0, 2] {
        let leader = nodes.cluster.wait_leader();
        let failing = (leader + offset) % 3;
        nodes.write_ok(leader);
        command(&nodes, failing, "fail-sync");
        let _ = nodes.write(leader, 3);
        nodes.expect_reopening(failing);
        nodes.cluster.wait_all_ready();
        nodes.check(failing);
        // Recovery deletes the WAL, so a descriptor of the old replica would name a deleted file.
        let descriptors = format!("/proc/{}/fd", nodes.cluster.process_id(failing));
        nodes.cluster.wait("the old files to be closed", |_| {
            let links = fs::read_dir(&descriptors).unwrap().flatten();
            let files = links.filter_map(|link| fs::read_link(link.path()).ok());
            let files: Vec<_> = files.map(|file| file.display().to_string()).collect();
            let is_old = |it: &String| it.contains("db.sqlite") && it.ends_with("(deleted)");
            let is_twice = |it: &String| {
                it.contains("/log/") && files.iter().filter(|other| *other == it).count() > 1
            };
            let leaked = files.iter().find(|it| is_old(it) || is_twice(it));
            leaked.cloned().map_or(Ok(()), Err)
        });
    }
}

#[test]
fn failed_leader_is_replaced_and_stops_as_if_it_had_crashed() {
    let mut nodes = FaultyCluster::start(BINARY, 3, &[]);
    let leader = nodes.cluster.wait_leader();
    let halt = Halt::at(1, "reopening the database");
    halt::arm_running(&nodes.cluster, leader, &halt);
    nodes.arm(leader, WAL_WRITE);
    let outcome = nodes.write(leader, 3);
    assert!(matches!(outcome, Outcome::Unknown(_)), "{outcome:?}");
    nodes.last_is_committed();
    halt::wait(&mut nodes.cluster, leader, &halt);
    let record = CheckpointRecord::load(nodes.cluster.data_dir(leader));
    assert!(!record.unwrap().unwrap().is_closed);
    let next = nodes.cluster.wait_leader_other_than(leader);
    nodes.write_ok(next);
    nodes.cluster.resume(leader);
    nodes.expect_reopening(leader);
    nodes.check(leader);
}

#[test]
fn failing_database_reports_its_cause_and_can_be_stopped() {
    let mut node = FaultyCluster::start(BINARY, 1, &["-reopen-backoff-max", "600s"]);
    // The backoff doubles, so a request eventually arrives during one.
    loop {
        node.arm(0, WAL_WRITE);
        let outcome = node.write(0, 3);
        assert!(matches!(outcome, Outcome::Unknown(_)), "{outcome:?}");
        node.last_is_committed();
        if let Outcome::NotCommitted(error) = node.write(0, 3)
            && error.contains("being reopened: failed to write a committed transaction")
        {
            break;
        }
        node.expect_reopening(0);
    }
    assert!(node.cluster.stop(0).success());
    node.cluster.start_node(0);
    node.cluster.wait_ready(0);
    node.check(0);
}

#[test]
fn reopening_keeps_the_files_of_running_transfers() {
    let mut node = FaultyCluster::start(BINARY, 1, &[]);
    let upload = node.cluster.data_dir(0).join("scratch-upload");
    fs::write(&upload, "").unwrap();
    let _ = node.write_with_fault(WAL_WRITE, 3, 3000);
    node.write_ok(0);
    assert!(upload.exists());
    node.cluster.kill(0);
    node.cluster.start_node(0);
    node.cluster.wait_ready(0);
    assert!(!upload.exists());
}

#[test]
fn reopening_waits_for_an_external_reader() {
    let mut node = FaultyCluster::start(BINARY, 1, &[]);
    node.write_ok(0);
    let reader = rusqlite::Connection::open(node.cluster.data_dir(0).join("db.sqlite")).unwrap();
    reader.execute_batch("BEGIN").unwrap();
    reader
        .query_row("SELECT count(*) FROM t", (), |_| Ok(()))
        .unwrap();
    node.arm(0, WAL_WRITE);
    let _ = node.write(0, 3);
    node.last_is_committed();
    node.cluster
        .wait("the status to name the reader", |cluster| {
            let status = cluster.client().get(cluster.address(0), "/status").unwrap();
            status
                .body
                .contains("is in use by")
                .then_some(())
                .ok_or(status.body)
        });
    drop(reader);
    node.expect_reopening(0);
    node.check_data(0);
}

#[test]
fn transactions_end_with_their_replica() {
    let mut node = FaultyCluster::start(BINARY, 1, &[]);
    let address = node.cluster.address(0).to_owned();
    let count = "SELECT count(*) FROM other";
    let mut writer = Stream::new();
    writer.execute(&address, "CREATE TABLE other(a)").unwrap();
    for (committed, fault) in (1..).zip([WAL_WRITE.to_string(), format!("panic {ON_WRITER}")]) {
        let (mut reader, mut writer) = (Stream::new(), Stream::new());
        reader.execute(&address, "BEGIN READONLY").unwrap();
        reader.execute(&address, count).unwrap();
        writer.execute(&address, "BEGIN IMMEDIATE").unwrap();
        writer
            .execute(&address, "INSERT INTO other VALUES(1)")
            .unwrap();
        command(&node, 0, &fault);
        let commit = format!("{:?}", writer.execute(&address, "COMMIT"));
        assert!(!commit.contains("rolled back"), "{commit}");
        node.expect_reopening(0);
        assert!(reader.execute(&address, count).is_err());
        let rows = Stream::new().execute(&address, count).unwrap();
        assert_eq!(rows.integer(), committed);
    }
    node.check_data(0);
}

#[test]
fn archive_continues_after_reopening() {
    let dir = scratch::on_disk();
    let url = format!("file://{}", dir.path().join("archive").display());
    let archive = |cluster: &mut ProcessCluster| cluster.set_variable("WAL_ARCHIVE", &url);
    let mut node = FaultyCluster::start_with(BINARY, 1, &[], archive);
    let file = dir.path().join("restored.db");
    for round in 1..=2 {
        let _ = node.write_with_fault(WAL_WRITE, 3, 3000);
        node.write_ok(0);
        node.cluster.wait("the archive to have every row", |_| {
            let _ = fs::remove_file(&file);
            let mut restore = Command::new(binary());
            let output = restore.args(["restore", &url]).arg(&file).output();
            let restored = rusqlite::Connection::open(&file).unwrap();
            let rows = restored.query_row("SELECT count(*) FROM t", (), |row| row.get(0));
            let is_complete = rows == Ok(9 * round);
            is_complete
                .then_some(())
                .ok_or(format!("{rows:?} {output:?}"))
        });
    }
}

#[test]
fn program_exits_if_its_database_cannot_reopen() {
    let mut cluster = ProcessCluster::start(1, &Formation::Join, &[]);
    fs::create_dir(cluster.data_dir(0).join("checkpoint.tmp")).unwrap();
    let create = "CREATE TABLE t(a)";
    let _ = cluster.client().execute_sql(cluster.address(0), create);
    assert_eq!(cluster.wait_end(0).code(), Some(1));
    cluster.wait_log(0, "out of service: cannot reopen the database");
}
