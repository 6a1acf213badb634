//! One ordinary mistake of an operator: each is refused or reported, and the remedy loses nothing.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::PathBuf;
use std::process::Command;

use rustix::fs::{CWD, RenameFlags, renameat_with};
use serde_json::json;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::databases::{
    OPEN_USERS, at, client, create, execute, record, token, wait_asleep, wait_settled,
};
use wal_tests::process::run;
use wal_tests::third_party::copy;

use super::databases::{create_archived, expect_rows, insert, wait_catalog};
use super::fixture::{self, Archive, assert_contains, kill_all, printed, start, wipe_all};
use super::init::{assert_waiting, init, start_nodes, waiting};
use crate::disk_full::Disk;
use crate::health::{restart_with, set_flag};

const SLEEPY: &str = "-database-sleep-after=300ms";

#[track_caller]
pub(super) fn command(cluster: &ProcessCluster, arguments: &[&str]) -> String {
    printed(&run(&[arguments, &["-host", cluster.address(0)]].concat())).unwrap()
}

/// Waits until the status fails with `cause`, and returns the next text in backticks.
#[track_caller]
pub(super) fn remedy(cluster: &mut ProcessCluster, cause: &str) -> String {
    cluster.wait(cause, |cluster| {
        let output = fixture::status(cluster).err().ok_or("the status passes")?;
        let quoted = output
            .split_once(cause)
            .and_then(|(_, rest)| rest.split('`').nth(1));
        quoted.map(str::to_owned).ok_or(output)
    })
}

fn find(cluster: &ProcessCluster, node: usize, pattern: &str) -> Vec<PathBuf> {
    let found = Command::new("find")
        .arg(cluster.data_dir(node))
        .args(["-name", pattern])
        .output();
    printed(&found.unwrap())
        .unwrap()
        .lines()
        .map(PathBuf::from)
        .collect()
}

/// Kills a node, so that its last commits are only in its WALs, and deletes all its logs.
pub(super) fn lose_logs(cluster: &mut ProcessCluster, node: usize) {
    cluster.kill(node);
    assert_eq!(find(cluster, node, "*.log"), [] as [PathBuf; 0]);
    for segment in find(cluster, node, "*.seg") {
        fs::remove_file(segment).unwrap();
    }
}

#[track_caller]
fn assert_refuses_to_start(cluster: &mut ProcessCluster, node: usize, reason: &str) {
    cluster.start_node(node);
    assert!(!cluster.wait_end(node).success());
    cluster.wait_log(node, reason);
}

#[test]
fn file_with_a_corrupt_log_wins_over_a_stale_survivor() {
    let mut cluster = ProcessCluster::start(3, &Formation::Expect, &[]);
    create(cluster.address(0), "acme");
    insert(&mut cluster, "acme", 1);
    // This commit has several entries, which the files cannot count.
    execute(
        cluster.address(0),
        "acme",
        "CREATE TABLE large AS SELECT randomblob(2000000)",
    );
    command(&cluster, &["status", "-wait"]);
    let group = record(cluster.address(0), "acme")["group_id"].take();
    cluster.stop(2);
    insert(&mut cluster, "acme", 2);
    for node in 0..2 {
        cluster.kill(node);
        let mut segments = find(&cluster, node, "*.seg");
        segments.retain(|it| it.to_string_lossy().contains(group.as_str().unwrap()));
        fixture::flip_bit(segments.iter().max().unwrap(), 20);
    }
    start(&mut cluster);
    cluster.wait_problem(0, "available", &["acme", "wallaby recover"]);
    command(&cluster, &["recover", "-yes", "acme"]);
    expect_rows(&mut cluster, "acme", &[1, 2]);
}

#[test]
fn recovery_without_space_for_a_copy_can_be_repeated() {
    let mut cluster = ProcessCluster::prepare(1, &Formation::Join, &["-log-segment=1MiB"]);
    let Some(disk) = Disk::mount(cluster.data_dir(0), 256 << 20) else {
        return;
    };
    start(&mut cluster);
    create(cluster.address(0), "acme");
    let fill = "CREATE TABLE large AS SELECT zeroblob(30000000)";
    execute(cluster.address(0), "acme", fill);
    insert(&mut cluster, "acme", 1);
    lose_logs(&mut cluster, 0);
    fixture::write_peers_file(&cluster);
    disk.leave_free(36 << 20);
    start(&mut cluster);
    let recover = ["recover", "-yes"];
    let output = run(&[&recover[..], &["-host", cluster.address(0)]].concat());
    let error = printed(&output).unwrap_err();
    assert_contains(&error, "node1 is unchanged");
    assert_contains(&error, "enlarge it, and repeat");
    cluster.kill(0);
    start(&mut cluster);
    assert_contains(&fixture::status(&cluster).unwrap_err(), "acme");
    disk.leave_free(200 << 20);
    command(&cluster, &recover);
    expect_rows(&mut cluster, "acme", &[1]);
}

#[test]
fn single_node_without_its_log_keeps_the_commits_in_its_wal() {
    let archive = Archive::new();
    let mut cluster = archive.start(1, &[SLEEPY]);
    archive.extend(&mut cluster, 1);
    let acme = create_archived(&archive, &mut cluster, "acme", 1);
    wait_asleep(&mut cluster, &acme);
    // The WAL cannot count the chunks of this commit, so the archive seems to be ahead of it.
    execute(
        cluster.address(0),
        "default",
        "CREATE TABLE large AS SELECT randomblob(6000000)",
    );
    archive.extend(&mut cluster, 2);
    insert(&mut cluster, "acme", 2);
    lose_logs(&mut cluster, 0);
    assert_refuses_to_start(&mut cluster, 0, "raft/peers.json");
    fixture::write_peers_file(&cluster);
    start(&mut cluster);
    archive.extend(&mut cluster, 3);
    cluster.kill(0);
    start(&mut cluster);
    assert_eq!(fixture::rows(&mut cluster), [1, 2, 3]);
    command(&cluster, &["recover", "-yes"]);
    expect_rows(&mut cluster, "acme", &[1, 2]);
    fixture::wait_healthy(&mut cluster);
    archive.run(&["verify"]).unwrap();

    lose_logs(&mut cluster, 0);
    for file in ["checkpoint", "db.sqlite"] {
        fs::remove_file(cluster.data_dir(0).join(file)).unwrap();
    }
    assert_refuses_to_start(&mut cluster, 0, "its files are missing");
}

#[test]
fn outdated_source_of_a_restore_does_not_replace_the_archive() {
    let (former, archive) = (Archive::new(), Archive::new());
    let mut cluster = former.start(1, &[]);
    former.extend(&mut cluster, 1);
    let seed = former.path("seed.db").display().to_string();
    command(&cluster, &["backup", &seed]);
    restart_with(&mut cluster, 0, "-archive", Some(&archive.url));
    archive.extend(&mut cluster, 2);
    for source in [&former.url, &seed] {
        wipe_all(&mut cluster);
        set_flag(&mut cluster, 0, "-auto-restore", Some(source));
        cluster.start_node(0);
        assert_waiting(&mut cluster);
    }
    restart_with(&mut cluster, 0, "-auto-restore", Some(&archive.url));
    assert_eq!(fixture::rows(&mut cluster), [1, 2]);
    fixture::wait_healthy(&mut cluster);
}

/// The first status other than 503 of a query with this token.
pub(super) fn status_with(cluster: &mut ProcessCluster, token: &str) -> u16 {
    let address = format!("token:{token}@{}", at(cluster.address(0), "acme"));
    cluster.wait("a response", |_| {
        match client().get(&address, "/db/query?q=SELECT+1") {
            Ok(response) if response.status != 503 => Ok(response.status),
            other => Err(format!("{other:?}")),
        }
    })
}

#[test]
fn tokens_follow_a_rotation_and_a_replacement_but_no_copy() {
    let archive = Archive::new();
    let mut cluster = archive.start(1, &[OPEN_USERS]);
    create_archived(&archive, &mut cluster, "acme", 1);
    let old = token(cluster.address(0), "acme");
    command(&cluster, &["token", "rotate", "-grace=1h", "-yes"]);
    let new = token(cluster.address(0), "acme");
    assert_ne!(old, new);
    wait_catalog(&archive, &mut cluster, &[], "marker");
    for object in archive.objects("") {
        assert_eq!(
            object.metadata().unwrap().permissions().mode() & 0o777,
            0o600
        );
    }
    for (purpose, expected) in [("-copy", 401), ("-recover", 200)] {
        let mut copy = waiting(1, &[OPEN_USERS]);
        // A recovery is refused beside the original.
        cluster.stop(0);
        init(&copy, &[purpose, &archive.url, "-yes"]).unwrap();
        start(&mut cluster);
        expect_rows(&mut copy, "acme", &[1]);
        assert_eq!(
            [&old, &new].map(|it| status_with(&mut copy, it)),
            [expected; 2]
        );
        assert_eq!(
            status_with(&mut cluster, &token(copy.address(0), "acme")),
            expected
        );
    }

    command(&cluster, &["token", "rotate", "-grace=1s", "-yes"]);
    // The period is rounded up to the next second.
    std::thread::sleep(std::time::Duration::from_secs(2));
    assert_eq!(
        [&old, &new].map(|it| status_with(&mut cluster, it)),
        [401; 2]
    );
    let last = token(cluster.address(0), "acme");
    assert_eq!(status_with(&mut cluster, &last), 200);
    command(&cluster, &["token", "rotate", "-yes"]);
    assert_eq!(status_with(&mut cluster, &last), 401);
}

/// Lets a clone write to a tenant that sleeps in production. Returns both, and the remedy.
fn run_stray_clone(archive: &Archive, copies_volume: bool) -> ([ProcessCluster; 2], String) {
    let mut cluster = archive.start(1, &[SLEEPY]);
    let acme = create_archived(archive, &mut cluster, "acme", 1);
    wait_catalog(archive, &mut cluster, &[], "marker");
    wait_asleep(&mut cluster, &acme);
    cluster.stop(0);
    let mut clone = if copies_volume {
        archive.clone_of(&cluster, &[])
    } else {
        archive.prepare(1, &[])
    };
    start_nodes(&mut clone);
    if !copies_volume {
        init(&clone, &["-recover", "-yes"]).unwrap();
    }
    clone.wait_ready(0);
    archive.extend(&mut clone, 1);
    insert(&mut clone, "acme", 9);
    archive.wait_rows(&mut clone, &["-database", "acme"], &[1, 9]);
    create_archived(archive, &mut clone, "stray", 9);
    wait_catalog(archive, &mut clone, &[], "strayer");
    clone.stop(0);
    start(&mut cluster);
    // Nothing tells the commits on a copied volume from those that an old volume lacks.
    let cause = if copies_volume {
        "Only to discard them"
    } else {
        "If this cluster has the right data"
    };
    let select = remedy(&mut cluster, cause);
    cluster.wait_problem(0, "archive_timeline", &["wallaby token rotate"]);
    // With the URL in place of the host, the command also works while the cluster is down.
    let (select, _) = select.split_once(" --host").unwrap();
    ([cluster, clone], format!("{select} {}", archive.url))
}

#[test]
fn selection_takes_the_tenants_back_from_a_restored_clone_without_a_cluster() {
    let archive = Archive::new();
    let ([mut cluster, _], select) = run_stray_clone(&archive, false);
    cluster.stop(0);
    printed(&run(&Vec::from_iter(select.split(' ').skip(1)))).unwrap();
    wipe_all(&mut cluster);
    start(&mut cluster);
    expect_rows(&mut cluster, "acme", &[1]);
    assert!(!command(&cluster, &["database", "list"]).contains("stray"));
    create_archived(&archive, &mut cluster, "stray", 1);
    fixture::wait_healthy(&mut cluster);
}

#[test]
fn selection_takes_the_tenants_back_from_a_copied_volume() {
    let archive = Archive::new();
    let ([mut cluster, mut clone], select) = run_stray_clone(&archive, true);
    let select = Vec::from_iter(select.split(' ').skip(1));
    cluster.stop(0);
    for _ in 0..2 {
        let error = printed(&run(&[&select[..], &["-wait=0"]].concat())).unwrap_err();
        assert_contains(&error, "Start the selected cluster");
    }
    start(&mut cluster);
    printed(&run(&select)).unwrap();
    assert_eq!(archive.restore(&["-database", "acme"]).unwrap().0, [1]);
    fixture::wait_healthy(&mut cluster);

    start(&mut clone);
    clone.wait_problem(0, "archive_timeline", &["another cluster"]);
    command(&clone, &["database", "delete", "acme", "-purge", "-yes"]);
    insert(&mut clone, "marker", 9);
    clone.wait_problem(0, "archive", &["marker", "another cluster was selected"]);
    for (name, rows) in [("acme", &[1][..]), ("marker", &[])] {
        assert_eq!(archive.restore(&["-database", name]).unwrap().0, rows);
    }
}

#[test]
fn purge_leaves_a_disputed_archive_alone() {
    let archive = Archive::new();
    let ([mut cluster, mut clone], _) = run_stray_clone(&archive, false);
    fixture::insert(&mut cluster, 2);
    cluster.wait_problem(0, "archive_timeline", &["diverge"]);
    start(&mut clone);
    command(&clone, &["database", "delete", "acme", "-purge", "-yes"]);
    // The purge continues in the background, and nothing announces that it has been put off.
    std::thread::sleep(std::time::Duration::from_secs(4));
    let restored = archive.restore(&["-database=acme", "-timeline=1"]);
    assert_eq!(restored.unwrap().0, [1]);
}

#[test]
fn dropped_archive_key_is_reported_while_a_sleeper_needs_it() {
    let archive = Archive::new();
    let [old, new] = ["old", "new"].map(|name| {
        printed(&run(&[
            "archive",
            "keygen",
            archive.path(name).to_str().unwrap(),
        ]))
        .unwrap();
        fs::read_to_string(archive.path(name)).unwrap()
    });
    let file = archive.path("old");
    let flag = format!("-archive-key={}", file.display());
    let restart = |cluster: &mut ProcessCluster, keys: &[&str]| {
        cluster.stop(0);
        fs::write(&file, keys.concat()).unwrap();
        start(cluster);
    };
    let mut cluster = archive.start(1, &[&flag, SLEEPY]);
    create(cluster.address(0), "acme");
    insert(&mut cluster, "acme", 1);
    let acme = record(cluster.address(0), "acme");
    wait_asleep(&mut cluster, &acme);
    restart(&mut cluster, &[&new, &old]);
    for name in ["default", "_catalog"] {
        archive
            .run(&["archive", "snapshot", &flag, "-database", name])
            .unwrap();
    }
    // A replaced node does not remember its keys.
    fs::remove_file(cluster.data_dir(0).join("archive-keys")).unwrap();
    restart(&mut cluster, &[&new]);
    cluster.wait_problem(0, "archive", &["acme", "earlier keys"]);
    assert_contains(&fixture::status(&cluster).unwrap_err(), "Recoverable: no");
    restart(&mut cluster, &[&new, &old]);
    archive.run(&["archive", "snapshot", &flag]).unwrap();
    fixture::wait_healthy(&mut cluster);
    restart(&mut cluster, &[&new]);
    assert_eq!(
        archive.restore(&[&flag, "-database", "acme"]).unwrap().0,
        [1]
    );
}

#[test]
fn archive_on_separate_disks_is_reported_without_named_databases() {
    let archive = Archive::new();
    let mut cluster = archive.prepare(2, &["-archive-pages-int=1s"]);
    // Each node resolves the link when it starts.
    let start_on = |cluster: &mut ProcessCluster, node, disk: &str| {
        fs::create_dir_all(archive.path(disk)).unwrap();
        drop(fs::remove_file(archive.path("archive")));
        symlink(archive.path(disk), archive.path("archive")).unwrap();
        cluster.start_node(node);
    };
    start_on(&mut cluster, 0, "one");
    cluster.wait_log(0, "starting");
    start_on(&mut cluster, 1, "other");
    cluster.wait_problem(0, "archive_config", &["shared file system"]);
    assert_contains(&fixture::status(&cluster).unwrap_err(), "Recoverable: no");

    // Copying the directory does not share it either.
    let mut disks = ["one", "other"].map(|disk| archive.path(disk));
    disks.sort_by_key(|disk| disk.join("wallaby").exists());
    kill_all(&mut cluster);
    fs::remove_dir_all(&disks[0]).unwrap();
    copy(&disks[1], &disks[0]);
    start_on(&mut cluster, 0, "one");
    cluster.wait("the node to listen", fixture::problems);
    start_on(&mut cluster, 1, "other");
    fixture::insert(&mut cluster, 1);
    cluster.wait_problem(
        0,
        "archive",
        &["lacks commits that the leader has archived"],
    );
}

#[test]
fn log_objects_that_a_cleanup_deletes_are_uploaded_again() {
    let archive = Archive::new();
    let mut cluster = archive.start(1, &[SLEEPY, "-archive-pages-int=1s"]);
    archive.extend(&mut cluster, 1);
    let acme = create_archived(&archive, &mut cluster, "acme", 1);
    insert(&mut cluster, "acme", 2);
    wait_asleep(&mut cluster, &acme);
    for object in archive.objects("") {
        if object.extension().is_some_and(|suffix| suffix == "log") {
            fs::remove_file(object).unwrap();
        }
    }
    archive.wait_rows(&mut cluster, &[], &[1]);
    archive.wait_rows(&mut cluster, &["-database", "acme"], &[1, 2]);
}

#[test]
fn nodes_must_agree_on_users_and_settings() {
    let mut cluster = ProcessCluster::prepare(
        3,
        &Formation::Join,
        &["-join-attempts=2", "-join-interval=500ms"],
    );
    let files = [0, 1, 2].map(|node| cluster.data_dir(node).with_extension("users"));
    let write = |node: usize, name: &str, password: &str| {
        let users = json!([
            {"username": "*", "perms": ["join", "ready", "status"]},
            {"username": name, "password": password, "perms": ["all"]},
        ]);
        fs::write(&files[node], users.to_string()).unwrap();
    };
    for (node, file) in files.iter().enumerate() {
        write(node, "ann", "secret");
        set_flag(&mut cluster, node, "-auth", file.to_str());
    }
    cluster.start_all(&Formation::Join);
    for (name, password, setting) in [
        ("bob", "secret", "-auth (users"),
        ("ann", "other", "password of ann"),
    ] {
        write(2, name, password);
        cluster.wait_problem(0, "flags", &["node3", setting]);
        assert_contains(&fixture::status(&cluster).unwrap_err(), "Redundant: no");
        command(&cluster, &["status", "-stop=node2", "-wait"]);
    }
    // Each hash has its own salt, and only the first node gets a login.
    let hash = |password| wallaby_http::auth::password::hash(password).unwrap();
    let wait_status = |cluster: &mut ProcessCluster, text| {
        cluster.wait(text, |it| {
            let login = [("Authorization", "Basic Ym9iOnNlY3JldA==")];
            drop(client().send("GET", it.address(0), "/readyz", &login, &json!(null)));
            let output = fixture::status(it).unwrap_or_else(|output| output);
            output.contains(text).then_some(()).ok_or(output)
        });
    };
    for (node, password) in ["secret", "secret", "other"].into_iter().enumerate() {
        write(node, "bob", &hash(password));
    }
    wait_status(
        &mut cluster,
        "node3 differs from the voters in --auth (the password of bob",
    );
    write(2, "bob", &hash("secret"));
    wait_status(&mut cluster, "Redundant: yes");
    for flag in ["-libsql-timeout", "-archive-keep"] {
        restart_with(&mut cluster, 2, flag, Some("1s"));
        cluster.wait_problem(0, "flags", &["node3", flag]);
    }

    cluster.stop(2);
    set_flag(&mut cluster, 2, "-auth", None);
    assert_refuses_to_start(&mut cluster, 2, "-auth is missing");
    fs::remove_dir_all(cluster.data_dir(2)).unwrap();
    assert_refuses_to_start(&mut cluster, 2, "the cluster requires a login");
    set_flag(&mut cluster, 2, "-auth", Some("off"));
    cluster.start_node(2);
    cluster.wait_problem(0, "flags", &["node3 has no --auth"]);
}

#[test]
fn restored_cluster_needs_the_users_of_the_original() {
    let archive = Archive::new();
    let users = archive.path("users");
    fs::write(&users, r#"[{"username": "*", "perms": ["all"]}]"#).unwrap();
    let mut cluster = archive.prepare(1, &[]);
    set_flag(&mut cluster, 0, "-auth", users.to_str());
    start(&mut cluster);
    archive.extend(&mut cluster, 1);
    wipe_all(&mut cluster);
    set_flag(&mut cluster, 0, "-auth", None);
    cluster.start_node(0);
    fixture::wait_problem(&mut cluster, "auto_restore", "-auth is missing");
    restart_with(&mut cluster, 0, "-auth", Some("off"));
    expect_rows(&mut cluster, "default", &[1]);
}

#[test]
fn volume_that_returns_after_its_replacement_counts_only_when_repaired() {
    let mut cluster = ProcessCluster::start(3, &Formation::Expect, &[SLEEPY]);
    create(cluster.address(0), "acme");
    insert(&mut cluster, "acme", 1);
    let acme = record(cluster.address(0), "acme");
    let dir = cluster.data_dir(2).to_owned();
    let other = dir.with_extension("other");
    fs::create_dir(&other).unwrap();
    for is_returning in [false, true] {
        wait_asleep(&mut cluster, &acme);
        cluster.stop(2);
        renameat_with(CWD, &dir, CWD, &other, RenameFlags::EXCHANGE).unwrap();
        cluster.start_node(2);
        if is_returning {
            cluster.wait_log(2, "rejoining");
            cluster.wait_ready(2);
            cluster.kill(2);
            cluster.start_node(2);
        }
        command(&cluster, &["status", "-wait-seconds=50"]);
    }
    cluster.kill(1);
    insert(&mut cluster, "acme", 2);
    expect_rows(&mut cluster, "acme", &[1, 2]);
}

#[test]
fn deleted_archive_of_a_sleeper_is_uploaded_again() {
    let archive = Archive::new();
    // A small database must be verified even if the disk has no space for the largest log.
    let mut cluster = archive.start(1, &[SLEEPY, "-log-catch-up=1024GiB"]);
    let acme = create_archived(&archive, &mut cluster, "acme", 1);
    let own = format!("archive/databases/{}", acme["DbId"].as_str().unwrap());
    // The open catalog knows that it has lost its history, which an operator must acknowledge.
    for (folder, has_gap) in [(&*own, false), ("archive/databases", true)] {
        wait_asleep(&mut cluster, &acme);
        fixture::wait_healthy(&mut cluster);
        if has_gap {
            archive.toggle_outage_of_databases();
            remedy(&mut cluster, "or its folder");
            archive.toggle_outage_of_databases();
            fixture::wait_healthy(&mut cluster);
        }
        cluster.while_paused(0, |_| fs::remove_dir_all(archive.path(folder)).unwrap());
        wait_unrecoverable(&mut cluster);
        archive.wait_rows(&mut cluster, &["-database", "acme"], &[1]);
        if has_gap {
            remedy(&mut cluster, "gap before");
        }
    }
}

#[track_caller]
fn wait_unrecoverable(cluster: &mut ProcessCluster) {
    cluster.wait("the promise to break", |cluster| {
        let output = fixture::status(cluster).err().ok_or("the status passes")?;
        output
            .contains("Recoverable: no")
            .then_some(())
            .ok_or(output)
    });
}

#[test]
fn restore_without_the_named_databases_is_not_healthy() {
    let archive = Archive::new();
    let mut cluster = archive.start(1, &[SLEEPY]);
    create_archived(&archive, &mut cluster, "acme", 1);
    archive.extend(&mut cluster, 1);
    wipe_all(&mut cluster);
    fs::rename(archive.path("archive/databases"), archive.path("away")).unwrap();
    start(&mut cluster);
    assert_eq!(remedy(&mut cluster, "the archive has none"), "databases");
    fs::rename(archive.path("away"), archive.path("archive/databases")).unwrap();
    expect_rows(&mut cluster, "acme", &[1]);

    wipe_all(&mut cluster);
    fs::remove_dir_all(archive.path("archive/databases")).unwrap();
    start(&mut cluster);
    let printed = remedy(&mut cluster, "give them up with");
    let arguments = printed.split_whitespace().skip(1).chain(["-yes"]);
    command(&cluster, &Vec::from_iter(arguments));
    fixture::wait_healthy(&mut cluster);
}

/// Writes a second row, and then puts back the replicas that these nodes had before. The other
/// nodes are cut off while these start.
fn go_back_in_time(cluster: &mut ProcessCluster, nodes: &[usize], is_dirty: bool) {
    create(cluster.address(0), "acme");
    let acme = record(cluster.address(0), "acme");
    let snapshot = |cluster: &ProcessCluster, node| cluster.data_dir(node).with_extension("old");
    for row in [1, 2] {
        insert(cluster, "acme", row);
        wait_asleep(cluster, &acme);
        wait_settled(cluster);
        for &node in nodes {
            cluster.stop(node);
            if row == 1 {
                copy(cluster.data_dir(node), &snapshot(cluster, node));
            } else {
                // The default database would give the node away, unless that was idle meanwhile.
                let [own, old] = [cluster.data_dir(node), &snapshot(cluster, node)].map(|dir| {
                    dir.join("databases")
                        .join(acme["group_id"].as_str().unwrap())
                });
                renameat_with(CWD, &own, CWD, &old, RenameFlags::EXCHANGE).unwrap();
                let name = ["DbId", "group_id"].map(|key| acme[key].as_str().unwrap());
                if is_dirty {
                    let marks = own.with_file_name("unsettled");
                    fs::write(marks.join(name.join(".")), "").unwrap();
                }
            }
        }
        let cut_off = (0..cluster.size()).find(|node| row == 2 && !nodes.contains(node));
        cut_off.inspect(|node| cluster.pause(*node));
        for &node in nodes {
            cluster.start_node(node);
        }
        if let Some(node) = cut_off {
            // The first attempt to compare the replicas has then failed.
            cluster.wait("the examination", |it| {
                let output = run(&["status", "-stop=node1", "-host", it.address(nodes[0])]);
                printed(&output)
            });
            cluster.resume(node);
        }
        cluster.wait_all_ready();
    }
}

#[test]
fn sleepers_that_went_back_in_time_never_outvote_the_current_one() {
    let mut cluster = ProcessCluster::start(3, &Formation::Expect, &[SLEEPY]);
    go_back_in_time(&mut cluster, &[1, 2], false);
    let printed = remedy(&mut cluster, "No majority");
    assert_contains(&printed, "wallaby recover --host");
    command(&cluster, &["recover", "-yes"]);
    expect_rows(&mut cluster, "acme", &[1, 2]);
}

#[test]
fn lagging_sleeper_counts_although_its_peer_could_not_mark_itself() {
    let flag = "-database-sleep-after";
    let mut cluster = ProcessCluster::start(3, &Formation::Expect, &[flag, "300ms"]);
    create(cluster.address(0), "acme");
    insert(&mut cluster, "acme", 1);
    let acme = record(cluster.address(0), "acme");
    wait_asleep(&mut cluster, &acme);
    wait_settled(&mut cluster);
    for node in [0, 1] {
        restart_with(&mut cluster, node, flag, Some("1h"));
    }
    cluster.stop(2);
    let name = ["DbId", "group_id"].map(|key| acme[key].as_str().unwrap());
    let marks = cluster.data_dir(0).join("databases/unsettled");
    let mark = marks.join(name.join("."));
    symlink("/missing/directory", &mark).unwrap();
    insert(&mut cluster, "acme", 2);
    fs::remove_file(&mark).unwrap();
    cluster.wait("the mark", |_| {
        fs::metadata(&mark).map_err(|error| error.to_string())
    });
    cluster.stop(0);
    cluster.kill(1);
    [0, 2].into_iter().for_each(|node| cluster.start_node(node));
    expect_rows(&mut cluster, "acme", &[1, 2]);
}

#[test]
fn archive_that_is_ahead_of_a_sleeper_is_reported() {
    for is_dirty in [false, true] {
        let archive = Archive::new();
        let mut cluster = archive.start(1, &[SLEEPY]);
        go_back_in_time(&mut cluster, &[0], is_dirty);
        cluster.wait_problem(0, "archive_timeline", &["acme"]);
        assert_eq!(archive.restore(&["-database", "acme"]).unwrap().0, [1, 2]);
        super::relay::follow_remedy(&mut cluster, "wallaby archive select").unwrap();
        archive.wait_rows(&mut cluster, &["-database", "acme"], &[1]);
    }
}

#[test]
fn commands_without_a_database_spare_the_default_one() {
    let archive = Archive::new();
    let mut cluster = archive.start(1, &[]);
    let acme = create_archived(&archive, &mut cluster, "acme", 1);
    let file = archive.path("backup.db");
    let url = format!(
        "{}/databases/{}",
        archive.url,
        acme["DbId"].as_str().unwrap()
    );
    let users = archive.path("users");
    let cron = r#"[{"username": "*", "perms": ["ready", "status"]},
        {"username": "cron", "password": "secret", "perms": ["backup"]}]"#;
    fs::write(&users, cron).unwrap();
    restart_with(&mut cluster, 0, "-auth", users.to_str());
    cluster.wait_ready(0);
    let backup = ["backup", "-user=cron:secret", file.to_str().unwrap()];
    for arguments in [&backup[..], &["restore", &url, "-yes"]] {
        let output = run(&[arguments, &["-host", cluster.address(0)]].concat());
        assert_contains(&printed(&output).unwrap_err(), "-database NAME");
    }
    assert!(!file.exists());
    command(&cluster, &[&backup[..], &["-database=default"]].concat());
}

#[test]
fn one_of_several_databases_is_overwritten_only_if_it_is_named() {
    let archive = Archive::new();
    let mut cluster = archive.start(1, &[]);
    let file = archive.path("acme.db");
    let file = file.to_str().unwrap();
    create(cluster.address(0), "acme");
    insert(&mut cluster, "acme", 1);
    insert(&mut cluster, "default", 2);
    archive.wait_rows(&mut cluster, &[], &[2]);
    command(&cluster, &["backup", "-database=acme", file]);
    let users = archive.path("users");
    let loader = r#"[{"username": "*", "perms": ["ready", "status", "query", "load"]}]"#;
    fs::write(&users, loader).unwrap();
    restart_with(&mut cluster, 0, "-auth", users.to_str());
    expect_rows(&mut cluster, "default", &[2]);
    for arguments in [
        &["import", "-replace", file][..],
        &["import", "-replace", "-tables=t", file],
        &["restore", "-yes", file],
        &["restore", "-yes", &archive.url],
    ] {
        let output = run(&[arguments, &["-host", cluster.address(0)]].concat());
        assert_contains(&printed(&output).unwrap_err(), "-database default");
    }
    let script = format!(".restore {file}");
    let output = run(&["shell", "-host", cluster.address(0), &script]);
    assert_contains(&printed(&output).unwrap_err(), "wallaby restore --yes");
    expect_rows(&mut cluster, "default", &[2]);
    command(&cluster, &["import", "-replace", "-database=default", file]);
    expect_rows(&mut cluster, "default", &[1]);
}

#[test]
fn archive_inside_the_data_directory_is_reported() {
    let mut cluster = ProcessCluster::start(1, &Formation::Join, &[]);
    let url = format!("file://{}/archive", cluster.data_dir(0).display());
    cluster.stop(0);
    cluster.arguments(0).insert(0, format!("-archive={url}"));
    cluster.start_node(0);
    cluster.wait_problem(0, "archive_location", &["inside the data directory"]);
    wait_unrecoverable(&mut cluster);
}
