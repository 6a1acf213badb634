//! The requests that an idle cluster sends to its archive, counted on a simulated clock.

use std::fs;
use std::thread::sleep;
use std::time::Duration;

use wal_tests::in_process::InProcessCluster;
use wal_tests::scratch;
use wal_tests::subprocess::simulated;
use wallaby_archive::{Retention, Store};
use wallaby_host::HostConfig;
use wallaby_ops::ArchiveOptions;
use wallaby_runtime::health::checks::Check;

/// The prices of S3 Standard in us-east-1, in dollars per request.
const LIST_PRICE: f64 = 0.005 / 1000.0;
const READ_PRICE: f64 = 0.0004 / 1000.0;
const DAY: Duration = Duration::from_secs(24 * 3600);

/// Rare heartbeats make simulated time cheap.
fn tune(options: &mut HostConfig) {
    options.database.heartbeat = Some(Duration::from_secs(1));
    options.database.election = Some(Duration::from_secs(4));
    options.database.is_archived = true;
}

/// Starts the archiver of a node with the default flags. It runs until the node is killed.
fn start_archiver(cluster: &InProcessCluster, node: usize, store: Store) {
    let options = ArchiveOptions {
        cluster_name: Some("production".parse().unwrap()),
        retention: Retention {
            period: 30 * DAY,
            snapshot_interval: DAY,
        },
        incremental_interval: Duration::from_secs(300),
        verify_interval: None,
    };
    drop(cluster.at(node, |node| async move {
        let _archiver = wallaby_ops::archive(&node, store, options);
        std::future::pending::<()>().await;
    }));
}

fn failing_checks(cluster: &InProcessCluster, node: usize) -> Vec<String> {
    let findings = cluster.node(node).monitor().health().findings.into_iter();
    findings.map(|finding| finding.check.into()).collect()
}

/// The intervals still grow after the `WAL_IDLE_SECONDS` that are measured, so the result is an
/// upper bound.
#[test]
#[ignore = "long: cargo test-all"]
fn idle_cluster_costs_little_and_reports_an_outage_after_a_write() {
    simulated(|| {
        let seconds = std::env::var("WAL_IDLE_SECONDS").map_or(720, |it| it.parse().unwrap());
        let (dir, idle) = (scratch::in_memory(), Duration::from_secs(seconds));
        let path = dir.path().join("archive");
        let store = Store::create(&format!("file://{}", path.display())).unwrap();
        let cluster = InProcessCluster::start(3, 0, tune);
        (0..3).for_each(|node| start_archiver(&cluster, node, store.clone()));
        let leader = cluster.wait_leader();
        cluster.commit(leader, &["CREATE TABLE t(v)"]);
        // The last page file is uploaded in this time.
        sleep(Duration::from_secs(600));
        let before = store.request_counts();
        sleep(idle);
        let after = store.request_counts();
        let (listings, reads) = (
            after.listings - before.listings,
            after.others - before.others,
        );
        let dollars = listings as f64 * LIST_PRICE + reads as f64 * READ_PRICE;
        let monthly = dollars * (30 * DAY).div_duration_f64(idle);
        println!("{listings} listings and {reads} reads in {idle:?}: ${monthly:.2} a month");
        assert!(listings > 0 && monthly < 0.5, "${monthly:.2} a month");
        assert_eq!(failing_checks(&cluster, leader), [""; 0]);

        let away = dir.path().join("away");
        fs::rename(&path, &away).unwrap();
        fs::write(&path, "not a directory").unwrap();
        cluster.commit(leader, &["INSERT INTO t VALUES(1)"]);
        sleep(Duration::from_secs(10));
        assert!(failing_checks(&cluster, leader).contains(&Check::Archive.name().to_owned()));
        fs::remove_file(&path).unwrap();
        fs::rename(away, &path).unwrap();
        sleep(Duration::from_secs(20));
        assert_eq!(failing_checks(&cluster, leader), [""; 0]);
    });
}
