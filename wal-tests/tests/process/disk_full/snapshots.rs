//! A follower receives a snapshot on a disk that is too small for three copies, or for two.

use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::databases;

use super::{CREATE, Disk, FLAGS, LARGE, MIB, execute_when_it_fits, insert_megabytes, wait_status};
use crate::health::wait_problems;

const ROWS: u64 = 16;

/// Starts a cluster whose third node has a small disk. Returns the addresses of the database too.
fn start(name: Option<&str>) -> Option<(ProcessCluster, Disk, Vec<String>)> {
    let flags = [&FLAGS[..2], &["-log-tail=0"]].concat();
    let mut cluster = ProcessCluster::prepare(3, &Formation::Join, &flags);
    let disk = Disk::mount(cluster.data_dir(2), LARGE)?;
    cluster.start_all(&Formation::Join);
    let mut addresses = cluster.addresses();
    if let Some(name) = name {
        databases::create(&addresses[0], name);
        databases::wait_settled(&mut cluster);
        addresses = addresses.iter().map(|it| databases::at(it, name)).collect();
    }
    execute_when_it_fits(&mut cluster, &addresses[0], CREATE);
    Some((cluster, disk, addresses))
}

fn wait_identical(cluster: &mut ProcessCluster, addresses: &[String]) {
    cluster.wait("the follower to catch up", |cluster| {
        let sql = "SELECT id, hex(substr(v, 1, 8)), hex(substr(v, -8)) FROM t";
        let expected = cluster.client().query(&addresses[0], "strong", sql)?;
        let found = cluster.client().query(&addresses[2], "none", sql)?;
        (found == expected)
            .then_some(())
            .ok_or(format!("{found:?}"))
    });
}

fn purge(cluster: &mut ProcessCluster, address: &str) {
    cluster.wait("the log to be purged", |cluster| {
        let client = cluster.client();
        drop(client.post(address, "/snapshot?trailing_logs=0", "", b""));
        let status = client.json(address, "/status?key=wallaby")?;
        let is_purged = status["purged_index"].as_u64() >= status["data_index"].as_u64();
        is_purged.then_some(()).ok_or(status.to_string())
    });
}

/// The third node has `old_rows` of 1 MB, and misses a change to all of them and the other inserts.
/// A disk of `tight` bytes holds its old and its new rows, but not the headroom beside them.
fn catch_up(name: Option<&str>, old_rows: u64, tight: u64) {
    let Some((mut cluster, disk, addresses)) = start(name) else {
        return;
    };
    disk.resize(tight);
    insert_megabytes(&mut cluster, &addresses[0], old_rows);
    wait_identical(&mut cluster, &addresses);
    assert!(cluster.stop(2).success());
    execute_when_it_fits(
        &mut cluster,
        &addresses[0],
        "UPDATE t SET v = randomblob(1000000)",
    );
    insert_megabytes(&mut cluster, &addresses[0], ROWS - old_rows);
    purge(&mut cluster, &addresses[0]);
    purge(&mut cluster, &addresses[1]);
    if name.is_none() {
        wait_status(&mut cluster, 0, r#""redundant":"no""#);
    }

    cluster.start_node(2);
    let status = wait_status(&mut cluster, 0, "cannot catch up");
    let missing = status.split("needs up to ").nth(1).unwrap();
    let missing_mib: u64 = missing.split(' ').next().unwrap().parse().unwrap();

    disk.resize(tight + missing_mib * MIB);
    wait_identical(&mut cluster, &addresses);
    cluster.wait_log(2, "installed in place");
    disk.resize(LARGE);
    insert_megabytes(&mut cluster, &addresses[0], 1);
    wait_identical(&mut cluster, &addresses);
    let log = cluster.log_text(2);
    assert!(!log.contains("what=raft stopped"), "{log}");
    wait_problems(&mut cluster, &[]);
    let _ = cluster.assert_identical();
    cluster.assert_healthy_logs();
}

#[test]
fn changed_database_is_installed_in_the_reported_space() {
    catch_up(None, ROWS, 36 * MIB);
}

#[test]
fn grown_named_database_is_installed_in_the_reported_space() {
    catch_up(Some("acme"), 0, 20 * MIB);
}

#[test]
fn wiped_node_rejoins_with_one_copy() {
    for name in [None, Some("acme")] {
        let Some((mut cluster, disk, addresses)) = start(name) else {
            return;
        };
        insert_megabytes(&mut cluster, &addresses[0], 48);
        wait_identical(&mut cluster, &addresses);
        cluster.kill(2);
        drop(disk);
        let _empty = Disk::mount(cluster.data_dir(2), 84 * MIB).unwrap();
        purge(&mut cluster, &addresses[0]);
        purge(&mut cluster, &addresses[1]);

        cluster.start_node(2);
        cluster.wait_log(2, "finished receiving and installing a snapshot");
        insert_megabytes(&mut cluster, &addresses[0], 1);
        wait_identical(&mut cluster, &addresses);
        wait_problems(&mut cluster, &[]);
        cluster.assert_healthy_logs();
    }
}
