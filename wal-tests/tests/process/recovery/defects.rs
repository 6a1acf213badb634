//! Corrupt and missing objects are bypassed where possible, and always reported.

use std::fs;
use std::process::Command;

use wal_tests::cluster::ProcessCluster;
use wal_tests::process::binary;

use super::fixture::{
    Archive, assert_contains, flip_bit, now, printed, rows, start, timeline, wait_healthy,
    wait_problem, wipe_all,
};

/// A snapshot, rows 1 to 3, another snapshot, and row 4. Also returns the time after each row.
pub(super) fn history(flags: &[&str]) -> (Archive, ProcessCluster, Vec<String>) {
    let archive = Archive::new();
    let mut cluster = archive.start(1, flags);
    wait_healthy(&mut cluster);
    let mut times = Vec::new();
    for row in 1..=4 {
        if row == 4 {
            archive.run(&["archive", "snapshot"]).unwrap();
        }
        archive.extend(&mut cluster, row);
        times.push(now());
    }
    (archive, cluster, times)
}

#[test]
fn corrupt_newest_snapshot_is_bypassed_and_replaced() {
    let (archive, mut cluster, _) = history(&[]);
    cluster.kill(0);
    let snapshot = &archive.objects("ltx/9")[1];
    let key = snapshot.to_str().unwrap();
    // The high byte of the page count.
    flip_bit(snapshot, 12);
    let (restored, output) = archive.restore(&[]).unwrap();
    assert_eq!(restored, [1, 2, 3, 4]);
    assert_contains(&output, &format!("warning: {key} is corrupt"));
    assert_contains(&archive.run(&["verify"]).unwrap_err(), key);
    assert_contains(
        &archive.run(&["archive", "acknowledge"]).unwrap_err(),
        "archive snapshot",
    );

    start(&mut cluster);
    wait_problem(&mut cluster, "archive_integrity", key);
    cluster.wait("a new snapshot", |_| {
        archive.run(&["archive", "acknowledge"])
    });
    assert!(!archive.restore(&[]).unwrap().1.contains("warning"));
    wait_healthy(&mut cluster);
}

#[test]
fn truncated_old_snapshot_does_not_stop_archiving() {
    let (archive, mut cluster, _) = history(&[]);
    cluster.kill(0);
    let snapshot = &archive.objects("ltx/9")[0];
    fs::write(snapshot, &fs::read(snapshot).unwrap()[..50]).unwrap();
    start(&mut cluster);
    archive.extend(&mut cluster, 5);
    wait_problem(
        &mut cluster,
        "archive_integrity",
        snapshot.to_str().unwrap(),
    );
}

#[test]
fn missing_old_log_object_is_a_gap() {
    let (archive, mut cluster, times) = history(&[]);
    cluster.kill(0);
    fs::remove_file(&archive.log_objects()[1]).unwrap();
    assert_contains(
        &archive.run(&["restore", "--list"]).unwrap(),
        "problem: gap between",
    );
    assert_contains(
        &archive.run(&["verify", "--quick"]).unwrap_err(),
        "gap between",
    );
    assert_contains(&archive.restore(&["--at", &times[1]]).unwrap_err(), "gap");
    assert_eq!(archive.restore(&["--at", &times[2]]).unwrap().0, [1, 2, 3]);
    start(&mut cluster);
    wait_problem(&mut cluster, "archive_integrity", "gap between");
    archive.run(&["archive", "acknowledge"]).unwrap();
    wait_healthy(&mut cluster);

    // The acknowledgement does not cover other objects, even older ones.
    archive.run(&["verify"]).unwrap();
    fs::remove_file(&archive.objects("ltx/9")[0]).unwrap();
    assert_contains(&archive.run(&["verify"]).unwrap_err(), "is missing");
}

#[test]
fn corrupt_object_fails_verify_and_is_never_restored() {
    let (archive, cluster, _) = history(&["-archive-pages-int=2s"]);
    drop(cluster);
    for object in archive.objects("") {
        let bytes = fs::read(&object).unwrap();
        flip_bit(&object, bytes.len() - 3);
        assert_contains(
            &archive.run(&["verify"]).unwrap_err(),
            object.to_str().unwrap(),
        );
        match archive.restore(&[]) {
            Ok((restored, _)) => assert_eq!(restored, [1, 2, 3, 4]),
            Err(error) => assert_eq!(archive.log_objects().last(), Some(&object), "{error}"),
        }
        fs::write(&object, bytes).unwrap();
    }
}

#[test]
fn failed_verification_is_reported_and_triggers_snapshot() {
    let (archive, mut cluster, _) = history(&["-archive-verify=1s"]);
    let object = archive.log_objects().pop().unwrap();
    archive.extend(&mut cluster, 5);
    flip_bit(&object, 110);
    wait_problem(
        &mut cluster,
        "archive_verification",
        object.to_str().unwrap(),
    );
    archive.extend(&mut cluster, 6);
    archive.run(&["archive", "acknowledge"]).unwrap();
    wait_healthy(&mut cluster);
}

#[test]
fn auto_restore_waits_for_operator_at_gap() {
    let (archive, mut cluster, _) = history(&[]);
    wipe_all(&mut cluster);
    flip_bit(&archive.log_objects().pop().unwrap(), 110);
    cluster.start_node(0);
    wait_problem(&mut cluster, "auto_restore", "has a gap");
    let error = archive.restore(&[]).unwrap_err();
    let index = error
        .split_once("--index ")
        .unwrap()
        .1
        .split(' ')
        .next()
        .unwrap();
    archive
        .run(&[
            "restore",
            "--yes",
            "--index",
            index,
            "-host",
            cluster.address(0),
        ])
        .unwrap();
    assert_eq!(rows(&mut cluster), [1, 2, 3]);
    let own = timeline(&mut cluster);
    archive
        .run(&["archive", "select", "--timeline", &own])
        .unwrap();
    wait_healthy(&mut cluster);
}

#[test]
fn verify_and_restore_need_no_temporary_directory() {
    let archive = Archive::new();
    let mut cluster = archive.start(1, &[]);
    archive.extend(&mut cluster, 1);
    for arguments in [
        &["verify"][..],
        &["restore", "--yes", "-host", cluster.address(0)],
    ] {
        let mut command = Command::new(binary());
        command.args(arguments).arg(&archive.url);
        command
            .env("TMPDIR", "/nowhere")
            .current_dir(archive.path(""));
        printed(&command.output().unwrap()).unwrap();
    }
    assert_eq!(fs::read_dir(archive.path("")).unwrap().count(), 1);
}
