//! What runs on a node that has nothing to do.

use std::fs;
use std::sync::Arc;

use wal_tests::in_process::InProcessCluster;
use wal_tests::simulation::disk::Disk;
use wal_tests::subprocess::simulated;
use wallaby_runtime::status::counters::{Counted as _, NodeCounter};

use crate::in_flight::fixture::three_nodes;

pub(crate) fn counter(cluster: &InProcessCluster, node: usize, counter: NodeCounter) -> u64 {
    cluster.node(node).counters().all()[counter.index()].value
}

fn threads_named(name: &str) -> usize {
    let threads = fs::read_dir("/proc/self/task").unwrap().flatten();
    let names = threads.filter_map(|it| fs::read_to_string(it.path().join("comm")).ok());
    names.filter(|it| it.trim_end() == name).count()
}

#[test]
fn recorder_thread_ends_after_checkpoint() {
    simulated(|| {
        let cluster = three_nodes(|_| {});
        cluster.wait("a checkpoint, and the end of its thread", |cluster| {
            let records = counter(cluster, 0, NodeCounter::CheckpointRecords);
            match (records, threads_named("writer"), threads_named("recorder")) {
                (1.., 3, 0) => Ok(()),
                found => Err(format!("{found:?}")),
            }
        });
    });
}

#[test]
fn wait_for_election_survives_reopening() {
    simulated(|| {
        let mut cluster = InProcessCluster::prepare(3, 0, |_| {});
        let disks = [(); 3].map(|()| Disk::new(false));
        for (node, disk) in disks.iter().enumerate() {
            cluster.options(node).database.log_files = Some(Arc::new(disk.clone()));
            cluster.start_node(node);
        }
        cluster.wait_ready();
        let old = cluster.wait_leader();
        let waits = [0, 1, 2].map(|it| cluster.at(it, |it| async move { it.wait_elected().await }));
        for node in (0..3).filter(|&node| node != old) {
            disks[node].fail_next_sync(true);
            let _ = cluster.commit(old, &[&format!("CREATE TABLE t{node}(v)")]);
            cluster.wait("a reopening", |cluster| {
                let has_reopened = counter(cluster, node, NodeCounter::Reopenings) == 1;
                has_reopened.then_some(()).ok_or_else(String::new)
            });
            cluster.wait_ready();
        }
        let finished = || (0..3).filter(|&it| waits[it].is_finished());
        assert_eq!(finished().collect::<Vec<_>>(), [old]);
        cluster.cut_off(old);
        let new = cluster.wait_leader_other_than(old);
        cluster.wait("the wait to end", |_| {
            let has_ended = finished().any(|node| node == new);
            has_ended.then_some(()).ok_or_else(String::new)
        });
    });
}
