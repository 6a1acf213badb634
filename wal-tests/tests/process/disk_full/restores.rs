//! A database that fills most of its volumes is restored onto volumes of the same size.

use std::io::Write as _;
use std::path::Path;

use flate2::Compression;
use flate2::write::GzEncoder;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::process::run;
use wal_tests::{databases, marked, scratch};

use super::{Disk, MIB};

/// The file has 64 MiB, and the reserve is 20 MiB.
const ROWS: u64 = 8 << 10;
const VOLUME_BYTES: u64 = 104 * MIB;
const SMALL_TABLE: &str = "CREATE TABLE small AS SELECT 7 AS v";

fn prepare(flags: &[&str]) -> Option<(ProcessCluster, Vec<Disk>)> {
    let limits = [
        "-log-segment=1MiB",
        "-max-transaction-bytes=4194304",
        "-raft-election-timeout=2500ms",
    ];
    let cluster = ProcessCluster::prepare(3, &Formation::Expect, &[&limits, flags].concat());
    let disks = (0..3).map(|node| Disk::mount(cluster.data_dir(node), VOLUME_BYTES));
    let disks = disks.collect::<Option<_>>()?;
    Some((cluster, disks))
}

fn start(flags: &[&str]) -> Option<(ProcessCluster, Vec<Disk>)> {
    let (mut cluster, disks) = prepare(flags)?;
    cluster.start_all(&Formation::Expect);
    Some((cluster, disks))
}

fn free_mib(cluster: &ProcessCluster, node: usize) -> u64 {
    let disk = rustix::fs::statvfs(cluster.data_dir(node)).unwrap();
    disk.f_bavail * disk.f_frsize / MIB
}

fn wait_complete(cluster: &mut ProcessCluster, name: &str, file: &[u8]) {
    for address in cluster.addresses() {
        cluster.wait("the restored database", |cluster| {
            let address = databases::at(&address, name);
            cluster
                .client()
                .query(&address, "linearizable", "SELECT 1 FROM b LIMIT 1")?;
            assert!(cluster.client().snapshot(&address)?.bytes[100..] == file[100..]);
            Ok(())
        });
    }
}

/// No node has space for an upload of the whole database.
fn restore_small_table(cluster: &ProcessCluster, name: &str, source: &str) {
    let host = cluster.address(0);
    let table = ["-tables=small", "-yes", "-database", name, "-host", host];
    let restored = run(&[&["restore", source], &table[..]].concat());
    assert!(restored.status.success(), "{restored:?}");
    assert_eq!(databases::query(host, name, "SELECT v FROM small")[0][0], 7);
}

/// Waits until the archive has the current pages, and returns them.
fn wait_archived(cluster: &mut ProcessCluster, name: &str, url: &str, copy: &Path) -> Vec<u8> {
    cluster.wait("the archive", |cluster| {
        let address = databases::at(cluster.address(0), name);
        cluster
            .client()
            .query(&address, "linearizable", "SELECT 1")?;
        let live = cluster.client().snapshot(&address)?.bytes;
        drop(std::fs::remove_file(copy));
        let output = run(&["restore", "-database", name, url, copy.to_str().unwrap()]);
        let is_current = std::fs::read(copy).is_ok_and(|it| it[100..] == live[100..]);
        is_current.then_some(live).ok_or(format!("{output:?}"))
    })
}

fn restore_with_one_copy(name: &str) {
    let dir = scratch::in_memory();
    let url = format!("file://{}", dir.path().join("archive").display());
    let Some((mut cluster, disks)) = start(&["-archive", &url]) else {
        return;
    };
    let small = rusqlite::Connection::open(dir.path().join("1.db")).unwrap();
    small.execute_batch(SMALL_TABLE).unwrap();
    let file = marked::file(dir.path(), 1, ROWS);
    let backup = dir.path().join("backup.gz");
    let mut gzip = GzEncoder::new(std::fs::File::create(&backup).unwrap(), Compression::none());
    gzip.write_all(&file)
        .and_then(|()| gzip.try_finish())
        .unwrap();
    let follower = (cluster.wait_leader() + 1) % 3;
    let host = cluster.address(follower);
    let backup = backup.to_str().unwrap();
    let restored = match name {
        "default" => run(&["restore", "-host", host, backup]),
        _ => run(&["database", "create", name, "-host", host, "-from", backup]),
    };
    assert!(restored.status.success(), "{restored:?}");
    wait_complete(&mut cluster, name, &file);
    let copy = dir.path().join("copy.db");
    wait_archived(&mut cluster, name, &url, &copy);
    for source in [&url, backup] {
        restore_small_table(&cluster, name, source);
    }
    let file = wait_archived(&mut cluster, name, &url, &copy);
    let at = "-at=2020-01-01T00:00:00Z";
    let in_place = run(&["database", "restore", name, at, "-host", cluster.address(0)]);
    assert!(
        format!("{in_place:?}").contains("needs a second copy"),
        "{in_place:?}"
    );
    assert!((0..3).all(|node| !cluster.log_text(node).contains("reason=Gap")));
    (0..3).for_each(|node| cluster.kill(node));
    let beside = format!("{}/copy.db", cluster.data_dir(0).display());
    let download = run(&["restore", "-database", name, &url, &beside]);
    assert!(
        format!("{download:?}").contains("does not fit on the disk"),
        "{download:?}"
    );
    drop((disks, cluster));

    let (mut cluster, _disks) = prepare(&["-archive", &url, "-auto-restore", &url]).unwrap();
    (0..3).for_each(|node| cluster.start_node(node));
    if name != "default" {
        // At other addresses, the nodes cannot tell a recovery of named databases from a copy.
        let host = cluster.address(0).to_owned();
        let init = std::thread::spawn(move || run(&["init", "-recover", "-yes", "-host", &host]));
        // The files of the interrupted attempt must not keep their space.
        let fullest = cluster.wait("the first steps", |cluster| {
            let mut nodes = [0, 1, 2].map(|node| (free_mib(cluster, node), node));
            nodes.sort_unstable();
            (nodes[2].0 < 80)
                .then_some(nodes[0].1)
                .ok_or(format!("{nodes:?}"))
        });
        cluster.kill(fullest);
        cluster.start_node(fullest);
        let output = init.join().unwrap();
        assert!(output.status.success(), "{output:?}");
    }
    wait_complete(&mut cluster, name, &file);
    crate::health::wait_problems(&mut cluster, &[]);
    cluster.assert_healthy_logs();
}

#[test]
fn default_database_is_restored_with_one_copy() {
    restore_with_one_copy("default");
}

#[test]
fn named_database_is_restored_with_one_copy() {
    restore_with_one_copy("acme");
}

#[test]
fn followers_do_not_keep_archived_entries_in_their_reserve() {
    let dir = scratch::in_memory();
    let url = format!("-archive=file://{}", dir.path().display());
    let Some((mut cluster, _disks)) = start(&[&url, "-database-sleep-after=1h"]) else {
        return;
    };
    databases::create(cluster.address(0), "acme");
    for table in 0..41 {
        let sql = format!("CREATE TABLE t{table} AS SELECT randomblob({MIB})");
        databases::execute(cluster.address(0), "acme", &sql);
    }
    for node in 0..3 {
        cluster.wait("the log to be purged", |cluster| {
            let free_mib = free_mib(cluster, node);
            (free_mib >= 25)
                .then_some(())
                .ok_or(format!("{free_mib} MiB"))
        });
    }
}

fn fail_over_on_full_disks(name: &str) {
    let dir = scratch::in_memory();
    let [archive, away, copy] = ["archive", "away", "copy.db"].map(|name| dir.path().join(name));
    let url = format!("file://{}", archive.display());
    let Some((mut cluster, disks)) = start(&["-archive", &url, "-database-sleep-after=1h"]) else {
        return;
    };
    std::fs::write(&away, "not a directory").unwrap();
    let toggle_outage = || renameat_with(CWD, &archive, CWD, &away, RenameFlags::EXCHANGE).unwrap();
    let wait_archived = |cluster: &mut ProcessCluster, megabytes: u64| {
        cluster.wait("the archive", |_| {
            drop(std::fs::remove_file(&copy));
            let output = run(&["restore", "-database", name, &url, copy.to_str().unwrap()]);
            let bytes = copy.metadata().map_or(0, |file| file.len());
            (bytes > megabytes * 1_000_000)
                .then_some(())
                .ok_or(format!("{output:?}"))
        });
    };
    if name != "default" {
        databases::create(cluster.address(0), name);
    }
    databases::execute(cluster.address(0), name, super::CREATE);
    let address = databases::at(cluster.address(0), name);
    // A named database checkpoints after 8 MiB, which must let it purge unarchived entries.
    super::insert_megabytes(&mut cluster, &address, 7);
    wait_archived(&mut cluster, 7);

    // The next leader cannot learn what is archived before it has to purge.
    toggle_outage();
    super::insert_megabytes(&mut cluster, &address, 3);
    for node in cluster.addresses() {
        cluster.wait("the last rows", |cluster| {
            let (address, sql) = (databases::at(&node, name), "SELECT count(*) FROM t");
            cluster.client().query(&address, "linearizable", sql)
        });
    }
    let leader = databases::wait_leader(&mut cluster, name, None);
    cluster.kill(leader);
    databases::wait_leader(&mut cluster, name, Some(leader));
    let survivors = [(leader + 1) % 3, (leader + 2) % 3];
    for node in survivors {
        disks[node].leave_free(5 * MIB);
    }
    for node in survivors {
        cluster.wait("the log to be purged", |cluster| {
            let path = "/status?key=wallaby.log_bytes";
            let address = databases::at(cluster.address(node), name);
            let bytes = cluster.client().json(&address, path)?;
            bytes
                .as_u64()
                .filter(|bytes| *bytes < 8 * MIB)
                .ok_or(bytes.to_string())
        });
    }
    toggle_outage();
    wait_archived(&mut cluster, 10);
    assert!((0..3).all(|node| !cluster.log_text(node).contains("reason=Gap")));
}

#[test]
fn failover_on_full_disks_leaves_no_gap_in_the_archive() {
    fail_over_on_full_disks("default");
}

#[test]
fn failover_on_full_disks_leaves_no_gap_in_the_archive_of_a_named_database() {
    fail_over_on_full_disks("acme");
}

#[test]
fn emptied_database_makes_room_for_its_replacement() {
    let Some((mut cluster, _disks)) = start(&["-database-sleep-after=1h"]) else {
        return;
    };
    databases::create(cluster.address(0), "acme");
    let dir = scratch::in_memory();
    for (mark, rows) in [(1, ROWS * 3 / 4), (2, 1), (3, ROWS * 3 / 4)] {
        let file = marked::file(dir.path(), mark, rows);
        let path = format!("{}/{mark}.db", dir.path().display());
        let output = run(&[
            "restore",
            "-yes",
            "-database=acme",
            "-host",
            cluster.address(0),
            &path,
        ]);
        assert!(output.status.success(), "{output:?}");
        wait_complete(&mut cluster, "acme", &file);
    }
}

#[test]
fn upload_that_cannot_fit_is_rejected() {
    let Some((cluster, _disks)) = start(&[]) else {
        return;
    };
    let host = cluster.address(0);
    let dir = scratch::on_disk();
    let path = dir.path().join("large.sql");
    let mut file = std::fs::File::create(&path).unwrap();
    file.write_all(&b"SELECT 1;".repeat(1000)).unwrap();
    file.set_len(100 << 30).unwrap();
    let output = run(&["restore", "-host", host, path.to_str().unwrap()]);
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(error.contains("it has 102400 MiB"), "{error}");

    // A gzip file does not tell its size.
    let mut gzip = GzEncoder::new(Vec::new(), Compression::fast());
    gzip.write_all(&vec![b' '; 1 << 20]).unwrap();
    let bomb = gzip.finish().unwrap().repeat(200);
    let response = cluster.client().post(host, "/db/load", "", &bomb).unwrap();
    assert_eq!(response.status, 503, "{}", response.body);
    databases::execute(
        host,
        "default",
        "CREATE TABLE t AS SELECT zeroblob(3000000)",
    );
}

#[test]
fn volume_that_is_too_small_for_a_restore_is_reported() {
    let Some((mut cluster, disks)) = start(&[]) else {
        return;
    };
    let host = cluster.address(0).to_owned();
    let answer = |node| {
        let output = run(&[
            "status",
            "-host",
            &host,
            "-stop",
            node,
            "-wait-seconds",
            "30",
        ]);
        String::from_utf8(output.stdout).unwrap()
    };
    assert!(answer("node3").contains("can be stopped or wiped"));
    disks[2].resize(24 * MIB);
    super::wait_status(&mut cluster, 0, r#""recoverable":"no""#);
    let text = answer("node3");
    assert!(
        text.contains("must return with its data: the volume"),
        "{text}"
    );
}

#[test]
fn volume_without_holes_is_recoverable_only_with_space_for_two_copies() {
    for name in ["default", "acme"] {
        let mut cluster = ProcessCluster::prepare(1, &Formation::Join, &["-log-segment=1MiB"]);
        let disk = Disk::mount(cluster.data_dir(0), VOLUME_BYTES);
        let Some(disk) = disk.filter(|_| cluster.use_stalling_disks()) else {
            return;
        };
        cluster.disk(0).disable_fallocate();
        cluster.start_all(&Formation::Join);
        if name != "default" {
            databases::create(cluster.address(0), name);
        }
        databases::execute(cluster.address(0), name, super::CREATE);
        let address = databases::at(cluster.address(0), name);
        super::insert_megabytes(&mut cluster, &address, 48);
        super::wait_status(&mut cluster, 0, "MiB for restoring its databases");
        disk.resize(2 * VOLUME_BYTES);
        super::wait_status(&mut cluster, 0, r#""recoverable":"none""#);
    }
}
