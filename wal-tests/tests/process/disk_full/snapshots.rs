//! A follower receives a snapshot on a disk that is too small for three copies, or for two.

use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::databases;

use super::{CREATE, Disk, FLAGS, LARGE, MIB, execute_when_it_fits, insert_megabytes, wait_status};
use crate::health::wait_problems;

const ROWS: u64 = 16;
/// Holds the rows twice, but not the headroom beside them.
const TIGHT: u64 = 36 * MIB;

/// The third node has `old_rows` of 1 MB, and misses a change to all of them and the other inserts.
fn catch_up(name: Option<&str>, old_rows: u64) {
    let flags = [&FLAGS[..2], &["-log-tail=0"]].concat();
    let mut cluster = ProcessCluster::prepare(3, &Formation::Join, &flags);
    let Some(disk) = Disk::mount(cluster.data_dir(2), LARGE) else {
        return;
    };
    cluster.start_all(&Formation::Join);
    let mut addresses = cluster.addresses();
    if let Some(name) = name {
        databases::create(&addresses[0], name);
        databases::wait_settled(&mut cluster);
        addresses = addresses.iter().map(|it| databases::at(it, name)).collect();
    }
    let wait_identical = |cluster: &mut ProcessCluster| {
        cluster.wait("the follower to catch up", |cluster| {
            let sql = "SELECT id, hex(substr(v, 1, 8)), hex(substr(v, -8)) FROM t";
            let expected = cluster.client().query(&addresses[0], "strong", sql)?;
            let found = cluster.client().query(&addresses[2], "none", sql)?;
            (found == expected)
                .then_some(())
                .ok_or(format!("{found:?}"))
        });
    };
    let purge = |cluster: &mut ProcessCluster, node: usize| {
        cluster.wait("the log to be purged", |cluster| {
            let (client, address) = (cluster.client(), &addresses[node]);
            drop(client.post(address, "/snapshot?trailing_logs=0", "", b""));
            let status = client.json(address, "/status?key=wallaby")?;
            let is_purged = status["purged_index"].as_u64() >= status["data_index"].as_u64();
            is_purged.then_some(()).ok_or(status.to_string())
        });
    };
    execute_when_it_fits(&mut cluster, &addresses[0], CREATE);
    disk.resize(TIGHT);
    insert_megabytes(&mut cluster, &addresses[0], old_rows);
    wait_identical(&mut cluster);
    assert!(cluster.stop(2).success());
    execute_when_it_fits(
        &mut cluster,
        &addresses[0],
        "UPDATE t SET v = randomblob(1000000)",
    );
    insert_megabytes(&mut cluster, &addresses[0], ROWS - old_rows);
    purge(&mut cluster, 0);
    purge(&mut cluster, 1);
    if name.is_none() {
        wait_status(&mut cluster, 0, r#""redundant":"no""#);
    }

    cluster.start_node(2);
    let status = wait_status(&mut cluster, 0, "cannot catch up");
    let missing = status.split("needs up to ").nth(1).unwrap();
    let missing_mib: u64 = missing.split(' ').next().unwrap().parse().unwrap();

    disk.resize(TIGHT + missing_mib * MIB);
    wait_identical(&mut cluster);
    cluster.wait_log(2, "installed in place");
    insert_megabytes(&mut cluster, &addresses[0], 1);
    wait_identical(&mut cluster);
    let log = cluster.log_text(2);
    assert!(!log.contains("what=raft stopped"), "{log}");
    wait_problems(&mut cluster, &[]);
    let _ = cluster.assert_identical();
    cluster.assert_healthy_logs();
}

#[test]
fn changed_database_is_installed_in_the_reported_space() {
    catch_up(None, ROWS);
}

#[test]
fn grown_named_database_is_installed_in_the_reported_space() {
    catch_up(Some("acme"), 0);
}
