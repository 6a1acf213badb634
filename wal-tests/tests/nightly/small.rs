//! Small machines: one processor and 256 MiB of memory are enough for a node with a database of
//! `WAL_SMALL_MIB` MiB, or 160.
//!
//! Where there are control groups and this process may make one, the kernel sees to the limits.
//! Elsewhere the node has all processors, and only what it keeps in memory is looked at.

use std::fs::Permissions;
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use serde_json::json;
use wal_tests::client::Client;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::control_group::ControlGroup;
use wal_tests::process;

const MIB: u64 = 1 << 20;
/// All that the machine has.
const MEMORY_BYTES: u64 = 256 * MIB;
/// What the node may take of it for itself: the rest is for its files, and for the system.
const OWN_BYTES_MAX: u64 = 192 * MIB;

/// Bytes that the node keeps in memory and has no file for.
fn own_bytes(cluster: &ProcessCluster) -> u64 {
    let path = format!("/proc/{}/status", cluster.process_id(0));
    let status = std::fs::read_to_string(path).unwrap();
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("RssAnon:"));
    let kib = line.unwrap().split_whitespace().next().unwrap();
    kib.parse::<u64>().unwrap() * 1024
}

/// Has the node enter the group before it does anything else.
fn confine(cluster: &mut ProcessCluster, group: &ControlGroup) {
    let script = cluster.data_dir(0).with_file_name("start");
    let steps = group
        .entrances()
        .map(|it| format!("echo $$ >{}", it.display()));
    let (steps, binary) = (
        steps.collect::<Vec<_>>().join(" && "),
        process::binary().display(),
    );
    let text = format!("#!/bin/sh\n{steps} && exec {binary} \"$@\"\n");
    std::fs::write(&script, text).unwrap();
    std::fs::set_permissions(&script, Permissions::from_mode(0o755)).unwrap();
    cluster.use_binary(&script);
}

#[test]
fn a_small_machine_bears_a_large_database() {
    let mib = std::env::var("WAL_SMALL_MIB").map_or(160, |mib| mib.parse().unwrap());
    let group = ControlGroup::create(MEMORY_BYTES);
    // What the node finds out by itself in a group.
    let heap = (MEMORY_BYTES / 2).to_string();
    let told = ["-db-max-heap", &heap];
    let flags = if group.is_ok() { &[][..] } else { &told };
    let mut cluster = ProcessCluster::prepare(1, &Formation::Join, flags);
    match &group {
        Ok(group) => confine(&mut cluster, group),
        // Past the harness, which keeps what tests print that pass.
        Err(why) => drop(writeln!(
            std::io::stderr(),
            "skipped: a group of 256 MiB: {why}"
        )),
    }
    cluster.start_all(&Formation::Join);
    let address = cluster.address(0).to_owned();
    let client = Client::new(Duration::from_secs(600));
    let table = "CREATE TABLE large(id INTEGER PRIMARY KEY, number, payload BLOB)";
    let _ = client.execute_sql(&address, table).expect_success();
    let mut most = 0;
    // 16 rows are a MiB.
    for _ in 0..mib / 8 {
        let insert = "INSERT INTO large(number, payload) WITH RECURSIVE n(i) AS \
                      (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 128) \
                      SELECT random(), randomblob(65536) FROM n";
        let _ = client.execute_sql(&address, insert).expect_success();
        most = own_bytes(&cluster).max(most);
    }
    let work = json!([
        "CREATE INDEX numbers ON large(number)",
        "UPDATE large SET number = number / 2 WHERE id % 10 = 0",
    ]);
    let _ = client.execute(&address, &work).expect_success();
    let sql = "SELECT count(*), sum(length(payload)) FROM large";
    let expected = vec![vec![json!(mib * 16), json!(mib * MIB)]];
    for _ in 0..2 {
        assert_eq!(client.query(&address, "strong", sql), Ok(expected.clone()));
        most = own_bytes(&cluster).max(most);
        cluster.kill(0);
        cluster.start_node(0);
        cluster.wait_ready(0);
    }
    println!("{mib} MiB: {} MiB of its own at most", most / MIB);
    assert!(most < OWN_BYTES_MAX, "{most} bytes");
    if let Ok(group) = &group {
        assert_eq!(group.kills(), 0);
    }
    cluster.assert_healthy_logs();
    // Before the group.
    drop(cluster);
}

/// Apart from the program itself, whose size is that of the build: `release` looks at the whole of
/// what is shipped.
#[test]
fn an_idle_node_takes_little_memory() {
    let cluster = ProcessCluster::start(1, &Formation::Join, &[]);
    std::thread::sleep(Duration::from_secs(2));
    let own = own_bytes(&cluster);
    assert!(own < 6 * MIB, "{own} bytes");
}
