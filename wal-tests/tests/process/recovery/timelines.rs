//! Restores, `peers.json` recoveries and clones each get a timeline, and never mix their data.

use std::fs;
use std::path::PathBuf;

use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::process::run;
use wallaby_archive::{Store, Tag, TagKind};
use wallaby_wal::ClusterId;

use super::fixture::{
    Archive, assert_contains, insert, kill_all, now, printed, rows, start, timeline, wait_healthy,
    wait_problem, wipe_all, write_peers_file,
};

const FAST: &[&str] = &["-archive-pages-int=1s"];

#[test]
fn one_configuration_survives_repeated_cluster_loss() {
    let archive = Archive::new();
    let mut cluster = archive.start(3, &["-archive-keep=30d"]);
    let mut times = Vec::new();
    for row in 1..=3 {
        archive.extend(&mut cluster, row);
        wait_healthy(&mut cluster);
        assert_eq!(timeline(&mut cluster), row.to_string());
        times.push(now());
        wipe_all(&mut cluster);
        start(&mut cluster);
        assert_eq!(rows(&mut cluster), Vec::from_iter(1..=row));
    }
    wait_healthy(&mut cluster);
    for (row, time) in (1..).zip(&times) {
        let (restored, _) = archive.restore(&["--at", time]).unwrap();
        assert_eq!(restored, Vec::from_iter(1..=row));
    }
    assert_contains(
        &archive.run(&["verify"]).unwrap(),
        "branched from timeline 3",
    );
}

#[test]
fn archiving_continues_after_peers_json_recovery() {
    let archive = Archive::new();
    let mut cluster = archive.start(3, &[]);
    archive.extend(&mut cluster, 1);
    let before = now();
    archive.extend(&mut cluster, 2);
    cluster.wait_converged();
    kill_all(&mut cluster);
    write_peers_file(&cluster);
    cluster.start_node(0);
    wait_healthy(&mut cluster);
    archive.extend(&mut cluster, 3);
    assert_contains(
        &archive.run(&["verify"]).unwrap(),
        "after a recovery of the quorum",
    );
    assert_eq!(archive.restore(&["--at", &before]).unwrap().0, [1]);

    // The parent substitutes for the new timeline's only snapshot.
    kill_all(&mut cluster);
    fs::write(&archive.objects("timelines/2/ltx/9")[0], "corrupt").unwrap();
    assert_eq!(archive.restore(&[]).unwrap().0, [1, 2, 3]);
}

/// A running node with row 1, and a stopped copy of it.
fn production_and_clone(archive: &Archive) -> (ProcessCluster, ProcessCluster) {
    let mut production = archive.start(1, FAST);
    archive.extend(&mut production, 1);
    production.pause(0);
    let clone = archive.clone_of(&production, FAST);
    production.resume(0);
    (production, clone)
}

#[test]
fn stale_clone_gets_own_timeline_and_reports_conflict() {
    let archive = Archive::new();
    let (mut production, mut staging) = production_and_clone(&archive);
    archive.extend(&mut production, 2);
    start(&mut staging);
    wait_problem(&mut staging, "start", "writes are held");
    // A commit after the clone's start shows that the original is running.
    archive.extend(&mut production, 3);

    insert(&mut staging, 100);
    wait_problem(&mut staging, "archive_timeline", "diverge");
    wait_problem(&mut production, "archive_timeline", "diverge");
    assert_contains(&archive.restore(&[]).unwrap_err(), "--timeline N");
    assert_contains(&archive.run(&["verify"]).unwrap_err(), "timeline 2");
    archive.wait_rows(&mut staging, &["--timeline=2"], &[1, 100]);

    wipe_all(&mut production);
    production.start_node(0);
    wait_problem(&mut production, "auto_restore", "diverging timelines");
    archive.run(&["archive", "select", "--timeline=1"]).unwrap();
    insert(&mut staging, 101);
    archive.extend(&mut production, 4);
    wait_healthy(&mut production);
    wait_problem(&mut staging, "archive_timeline", "another cluster's data");
}

#[test]
fn restored_copy_that_archives_later_hides_no_commit() {
    let archive = Archive::new();
    let mut production = archive.start(1, &[]);
    archive.extend(&mut production, 1);
    let mut copy = ProcessCluster::start(1, &Formation::Join, &["-auto-restore", &archive.url]);
    insert(&mut copy, 100);
    archive.extend(&mut production, 2);
    copy.kill(0);
    copy.arguments(0)
        .insert(0, format!("-archive={}", archive.url));
    start(&mut copy);
    copy.wait_problem(
        0,
        "archive_timeline",
        &["diverge", "branched from timeline 1"],
    );
}

#[test]
fn health_is_never_ok_before_a_conflict_is_found() {
    let archive = Archive::new();
    let (mut production, mut staging) = production_and_clone(&archive);
    archive.extend(&mut production, 2);
    staging.start_node(0);
    staging.wait("the conflict to be reported", |staging| {
        let health = staging
            .client()
            .json(staging.address(0), "/status?key=health")?;
        assert_ne!(health["status"], "ok", "{health}");
        let problems = health["problems"].to_string();
        problems
            .contains("archive_timeline")
            .then_some(())
            .ok_or(problems)
    });
    let output = run(&["status", "-wait", "-host", production.address(0)]);
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn clone_does_not_silently_replace_idle_production() {
    let archive = Archive::new();
    let (mut production, mut staging) = production_and_clone(&archive);
    start(&mut staging);
    insert(&mut staging, 100);
    wait_problem(&mut production, "archive_timeline", "diverge");
    assert_contains(&archive.restore(&[]).unwrap_err(), "--timeline N");
    let own = timeline(&mut production);
    archive
        .run(&["archive", "select", "--timeline", &own])
        .unwrap();
    archive.extend(&mut production, 2);
    production.kill(0);
    start(&mut production);
    archive.extend(&mut production, 3);
    assert_eq!(timeline(&mut production), own);
}

#[test]
fn new_clusters_started_together_each_get_a_timeline() {
    let archive = Archive::new();
    let flags = ["-archive", &archive.url];
    let mut clusters = [(); 3].map(|()| ProcessCluster::prepare(1, &Formation::Join, &flags));
    clusters
        .iter_mut()
        .for_each(|cluster| cluster.start_node(0));
    (1..)
        .zip(&mut clusters)
        .for_each(|(row, cluster)| insert(cluster, row));
    for (row, cluster) in (1..).zip(&mut clusters) {
        wait_problem(cluster, "archive_timeline", "diverge");
        let own = timeline(cluster);
        archive.wait_rows(cluster, &["--timeline", &own], &[row]);
    }
}

#[test]
fn empty_cluster_never_becomes_the_default() {
    let archive = Archive::new();
    archive.extend(&mut archive.start(1, &[]), 1);
    let flags = [
        "-archive",
        &archive.url,
        "-archive-keep=1s",
        FAST[0],
        "-archive-copy-int=1s",
    ];
    let mut empty = ProcessCluster::prepare(1, &Formation::Join, &flags);
    empty.start_then_add_archive();
    wait_problem(&mut empty, "archive_timeline", "another cluster's data");
    assert_eq!(archive.restore(&[]).unwrap().0, [1]);
    insert(&mut empty, 100);
    wait_problem(&mut empty, "archive_timeline", "diverge");
    assert_contains(&archive.restore(&[]).unwrap_err(), "--timeline N");
    assert_eq!(archive.restore(&["--timeline=1"]).unwrap().0, [1]);
}

#[test]
fn retention_expires_ancestors_and_keeps_valid_window() {
    let archive = Archive::new();
    let mut cluster = archive.start(1, &["-archive-keep=1s", FAST[0], "-archive-copy-int=1s"]);
    archive.extend(&mut cluster, 1);
    wipe_all(&mut cluster);
    start(&mut cluster);
    let mut row = 1;
    while !archive.objects("wallaby").is_empty() {
        row += 1;
        assert!(row < 60, "timeline 1 does not expire");
        archive.extend(&mut cluster, row);
    }
    wait_healthy(&mut cluster);
    wipe_all(&mut cluster);
    archive.run(&["verify"]).unwrap();
    start(&mut cluster);
    archive.extend(&mut cluster, row + 1);
}

#[test]
fn peers_json_recovery_with_unarchived_commits_finds_its_parent() {
    let archive = Archive::new();
    let mut cluster = archive.start(3, &[]);
    move_leader(&mut cluster, "node2");
    archive.extend(&mut cluster, 1);
    archive.toggle_outage();
    insert(&mut cluster, 2);
    cluster.wait_converged();
    // The survivor checkpoints, so its recovered log starts after the end of the archive.
    assert!(cluster.stop(0).success());
    kill_all(&mut cluster);
    archive.toggle_outage();
    write_peers_file(&cluster);
    cluster.start_node(0);
    archive.extend(&mut cluster, 3);
    wait_healthy(&mut cluster);
}

#[test]
fn replacement_node_in_idle_cluster_continues_timeline() {
    let archive = Archive::new();
    let mut cluster = archive.start(3, &["-log-tail=0", "-log-catch-up=0"]);
    archive.extend(&mut cluster, 1);
    move_leader(&mut cluster, "node2");
    move_leader(&mut cluster, "node1");
    cluster.kill(2);
    fs::remove_dir_all(cluster.data_dir(2)).unwrap();
    let index = cluster
        .client()
        .snapshot(cluster.address(0))
        .unwrap()
        .data_index;
    cluster
        .client()
        .post(cluster.address(0), "/snapshot", "", b"")
        .unwrap();
    cluster.wait_purged_beyond(0, index);
    cluster.start_node(2);
    cluster.wait_ready(2);
    move_leader(&mut cluster, "node3");
    archive.extend(&mut cluster, 2);
    wait_healthy(&mut cluster);
    assert_eq!(timeline(&mut cluster), "1");
}

#[test]
fn abandoned_auto_restore_does_not_change_default_timeline() {
    let archive = Archive::new();
    archive.extend(&mut archive.start(1, &[]), 1);
    let mut empty = ProcessCluster::start(1, &Formation::Join, &[]);
    let id = empty
        .client()
        .json(empty.address(0), "/status?key=wallaby.cluster_id")
        .unwrap();
    let id = ClusterId(u128::from_str_radix(id.as_str().unwrap(), 16).unwrap());
    // What --auto-restore leaves behind if the node is killed before the load commits.
    Tag::create(
        &Store::open(&archive.url).unwrap(),
        100,
        TagKind::Restored(id),
    )
    .unwrap();
    empty.kill(0);
    empty
        .arguments(0)
        .insert(0, format!("-archive={}", archive.url));
    start(&mut empty);
    wait_problem(&mut empty, "archive_timeline", "another cluster's data");
    assert_eq!(archive.restore(&[]).unwrap().0, [1]);
}

/// Rewinds a timeline to the moment at which only its record existed. Returns the first uploads of
/// its creator: the anchor, one log object and the snapshot.
fn withhold_uploads(archive: &Archive, number: i64) -> Vec<(PathBuf, Vec<u8>)> {
    let root = match number {
        1 => String::new(),
        _ => format!("timelines/{number}/"),
    };
    let mut uploads = Vec::new();
    for (folder, count) in [("wallaby", 2), ("ltx", 1)] {
        let folder = format!("{root}{folder}");
        let objects = archive.objects(&folder).into_iter().take(count);
        uploads.extend(objects.map(|path| (path.clone(), fs::read(path).unwrap())));
        fs::remove_dir_all(archive.path("archive").join(folder)).unwrap();
    }
    for entry in fs::read_dir(archive.path("archive/timelines")).unwrap() {
        let (entry, prefix) = (entry.unwrap(), format!("{number}-"));
        if entry.file_name().to_str().unwrap().starts_with(&prefix) {
            fs::remove_file(entry.path()).unwrap();
        }
    }
    uploads
}

/// Objects are created conditionally, so a late upload never replaces one.
fn deliver(uploads: Vec<(PathBuf, Vec<u8>)>) {
    for (path, bytes) in uploads.into_iter().filter(|(path, _)| !path.exists()) {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        let staged = path.with_extension("staged");
        fs::write(&staged, bytes).unwrap();
        fs::rename(staged, path).unwrap();
    }
}

/// Timeline 1 is for a new database, and timeline 2 follows a restore.
#[test]
fn late_uploads_of_a_deposed_leader_do_not_split_a_new_timeline() {
    let archive = Archive::new();
    let key = archive.path("key");
    wallaby_archive::ArchiveKey::generate(&key).unwrap();
    let flags = ["--archive-key", key.to_str().unwrap()];
    let mut cluster = archive.prepare(3, &flags);
    let extend = |cluster: &mut ProcessCluster, row| {
        insert(cluster, row);
        archive.wait_rows(cluster, &flags, &Vec::from_iter(1..=row));
        wait_healthy(cluster);
    };
    for number in 1..=2 {
        start(&mut cluster);
        extend(&mut cluster, 3 * number - 2);
        kill_all(&mut cluster);
        let late = withhold_uploads(&archive, number);
        start(&mut cluster);
        extend(&mut cluster, 3 * number - 1);
        deliver(late);
        extend(&mut cluster, 3 * number);
        assert_eq!(timeline(&mut cluster), number.to_string());
        wipe_all(&mut cluster);
        archive.run(&["verify", flags[0], flags[1]]).unwrap();
    }
}

#[test]
fn timeline_reserved_by_another_cluster_is_left_alone() {
    let archive = Archive::new();
    archive.extend(&mut archive.start(1, &[]), 1);
    let late = withhold_uploads(&archive, 1);
    let mut other = ProcessCluster::prepare(1, &Formation::Join, &["-archive", &archive.url]);
    other.start_then_add_archive();
    insert(&mut other, 100);
    archive.wait_rows(&mut other, &[], &[100]);
    deliver(late);
    assert_contains(&archive.restore(&[]).unwrap_err(), "--timeline N");
}

fn move_leader(cluster: &mut ProcessCluster, name: &str) {
    cluster.wait("a leadership transfer", |cluster| {
        let output = printed(&run(&["leader", "move", name, "-host", cluster.address(0)]));
        let leader = cluster.leader().map(|node| cluster.flag(node, "-node-id"));
        (leader == Some(name))
            .then_some(())
            .ok_or(format!("{output:?}"))
    });
}

/// The receiver has no log of those commits, so it could not archive them as the next leader.
#[test]
fn snapshot_is_installed_only_once_its_commits_are_archived() {
    let archive = Archive::new();
    let flags = [
        "-archive",
        &archive.url,
        "-log-segment=1048576",
        "-log-tail=0",
    ];
    let mut cluster = ProcessCluster::prepare(2, &Formation::Join, &flags);
    cluster.start_node(0);
    insert(&mut cluster, 1);
    let client = cluster.client().clone();
    let address = cluster.address(0).to_owned();
    let filler = "CREATE TABLE filler AS SELECT randomblob(4000000)";
    let _ = client.execute_sql(&address, filler).expect_success();
    let _ = client
        .execute_sql(&address, "DROP TABLE filler")
        .expect_success();
    archive.extend(&mut cluster, 2);
    assert!(client.post(&address, "/snapshot", "", b"").unwrap().status < 300);
    cluster.wait_purged_beyond(0, 1);
    // The next upload is now as far away as it can be.
    archive.extend(&mut cluster, 3);
    insert(&mut cluster, 4);
    cluster.start_node(1);
    cluster.wait_log(0, "all snapshot pages sent");
    cluster.kill(0);
    assert_eq!(archive.restore(&[]).unwrap().0, [1, 2, 3, 4]);
}
