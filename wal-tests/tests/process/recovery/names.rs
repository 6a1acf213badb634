//! `--cluster-name` keeps a copy of production away from production's archive.

use wal_tests::cluster::{Formation, ProcessCluster};

use super::fixture::{
    Archive, assert_contains, insert, rows, start, wait_healthy, wait_problem, wipe_all,
};
use super::init::{init, waiting};

const PRODUCTION: &str = "-cluster-name=production";
const STAGING: &str = "-cluster-name=staging";
const OWNER: &str = "belongs to the cluster named production";

#[test]
fn other_names_neither_restore_nor_archive() {
    let archive = Archive::new();
    let mut production = archive.start(1, &[PRODUCTION]);
    archive.extend(&mut production, 1);
    assert!(production.stop(0).success());
    let objects = archive.objects("");
    for flags in [&[STAGING][..], &[]] {
        let mut restored = archive.prepare(1, flags);
        restored.start_node(0);
        wait_problem(&mut restored, "auto_restore", OWNER);
        let mut volume_copy = archive.clone_of(&production, flags);
        start(&mut volume_copy);
        insert(&mut volume_copy, 100);
        wait_problem(&mut volume_copy, "archive", OWNER);
        assert!(volume_copy.stop(0).success());
    }
    assert_eq!(archive.objects(""), objects);
    assert_contains(
        &archive.run(&["restore", "--list"]).unwrap(),
        "name production",
    );
    assert_contains(&archive.restore(&[STAGING]).unwrap_err(), OWNER);

    wipe_all(&mut production);
    start(&mut production);
    archive.extend(&mut production, 2);
    wait_healthy(&mut production);
    let host = production.address(0);
    archive.run(&["restore", "-yes", "-host", host]).unwrap();
}

#[test]
fn copy_needs_the_name_of_the_original() {
    let (archive, own) = (Archive::new(), Archive::new());
    archive.extend(&mut archive.start(1, &[PRODUCTION]), 1);
    let mut staging = waiting(1, &["-archive", &own.url, STAGING]);
    init(&staging, &["-copy", &archive.url]).unwrap();
    own.extend(&mut staging, 2);

    let restore = ["restore", "-yes", "-host", staging.address(0)];
    assert_contains(&archive.run(&restore).unwrap_err(), OWNER);
    archive
        .run(&[&restore[..], &[PRODUCTION]].concat())
        .unwrap();
    assert_eq!(rows(&mut staging), [1]);
}

#[test]
fn existing_archive_is_named_by_its_writer_and_can_be_renamed() {
    let archive = Archive::new();
    let mut production = archive.start(1, &[]);
    archive.extend(&mut production, 1);
    let mut empty =
        ProcessCluster::prepare(1, &Formation::Join, &["-archive", &archive.url, STAGING]);
    empty.start_then_add_archive();
    wait_problem(&mut empty, "archive_timeline", "another cluster's data");

    production.kill(0);
    production.arguments(0).insert(0, PRODUCTION.to_owned());
    start(&mut production);
    wait_problem(&mut empty, "archive", OWNER);
    empty.kill(0);

    archive
        .run(&["archive", "rename", "--cluster-name=shop"])
        .unwrap();
    wait_problem(&mut production, "archive", "named shop, not to production");
    insert(&mut production, 2);
    archive.run(&["archive", "rename", PRODUCTION]).unwrap();
    archive.extend(&mut production, 3);
    wait_healthy(&mut production);
}
