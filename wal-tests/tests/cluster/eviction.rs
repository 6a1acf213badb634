//! Which named databases sleep when places are few. All times are simulated.

use std::thread::sleep;
use std::time::Duration;

use wal_tests::in_process::InProcessCluster;
use wal_tests::subprocess::simulated;
use wallaby_host::DatabaseId;
use wallaby_runtime::status::counters::NodeCounter;

use crate::idle::counter;
use crate::named::{create, write};

const PLACES: usize = 16;

/// Writes to each database in turn, and returns how many replicas have opened meanwhile.
fn wakes_to_write(cluster: &InProcessCluster, uuids: &[DatabaseId]) -> u64 {
    let wakes = || (0..3).map(|node| counter(cluster, node, NodeCounter::Wakes));
    let before: u64 = wakes().sum();
    for uuid in uuids {
        write(cluster, *uuid, "INSERT INTO t VALUES(1)").unwrap();
    }
    sleep(Duration::from_millis(500));
    wakes().sum::<u64>() - before
}

#[test]
#[ignore = "long: cargo test-all"]
fn databases_in_use_stay_open_up_to_the_limit() {
    simulated(|| {
        let cluster = InProcessCluster::start(3, 0, |options| {
            options.databases.open_max = Some(PLACES);
            options.databases.sleep_after = Duration::from_secs(3600);
        });
        cluster.wait_leader();
        let add = |number| {
            let uuid = create(&cluster, &format!("db{number}"));
            write(&cluster, uuid, "CREATE TABLE t(v)").unwrap();
            uuid
        };
        let uuids = Vec::from_iter((0..=PLACES).map(add));
        let (used, unused) = uuids.split_at(PLACES);
        // Idle databases are evicted to keep spare places.
        sleep(Duration::from_secs(10));
        assert!(wakes_to_write(&cluster, used) > 0);
        for _ in 0..3 {
            sleep(Duration::from_secs(1));
            wakes_to_write(&cluster, used);
        }
        for _ in 0..3 {
            sleep(Duration::from_secs(2));
            assert_eq!(wakes_to_write(&cluster, used), 0);
        }
        // A new database takes the place of another than the one that has just woken.
        assert_eq!(wakes_to_write(&cluster, unused), 3);
        let new = add(PLACES + 1);
        // A majority commits, so the third replica of the new database may still be opening.
        wakes_to_write(&cluster, &[new]);
        assert_eq!(wakes_to_write(&cluster, unused), 0);
    });
}
