//! A mount of a database of `WAL_MOUNT_MIB` MiB (default 64) starts, falls behind the retained log,
//! and recovers, in bounded memory.

use std::time::{Duration, Instant};

use wal_tests::client::Client;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::mount::Mount;
use wal_tests::usage::Usage;

use crate::torture::setting;

const TIMEOUT: Duration = Duration::from_secs(600);
/// A row fills a page.
const ROWS_PER_MIB: usize = 256;
const BATCH_ROWS: usize = 8 * ROWS_PER_MIB;
const PEAK_MIB_MAX: u64 = 96;
const DIGEST: &str = "SELECT count(*) || ' ' || sum(mark * rowid % 1000003) FROM t";

#[test]
fn large_mount_recovers_in_bounded_memory() {
    if !Mount::is_available() {
        return;
    }
    let mib = setting("WAL_MOUNT_MIB", 64);
    let flags = ["-log-tail", "0", "-log-segment", "1048576"];
    let mut cluster = ProcessCluster::start(1, &Formation::Join, &flags);
    let (client, address) = (Client::new(TIMEOUT), cluster.address(0).to_owned());
    let write = |sql: &str| client.execute_sql(&address, sql).expect_success();
    let digest = || client.query(&address, "weak", DIGEST).unwrap()[0][0].clone();
    write("CREATE TABLE t(mark, pad)");
    let fill = format!(
        "WITH RECURSIVE n(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM n WHERE i < {BATCH_ROWS}) \
         INSERT INTO t SELECT random() % 1000000, randomblob(3900) FROM n"
    );
    for _ in 0..mib * ROWS_PER_MIB / BATCH_ROWS {
        write(&fill);
    }
    let mut mount = Mount::prepare(&cluster.addresses(), &[], &[]);
    mount.spawn();
    measure(&mut mount, "start", Mount::is_ready);
    assert_eq!(read(&mount, DIGEST), digest());

    mount.pause();
    // The restart ends the mount's stream, so the node retains nothing for it.
    cluster.stop(0);
    cluster.start_node(0);
    cluster.wait_ready(0);
    let missed = write("UPDATE t SET mark = mark + 1 WHERE rowid % 10 = 0").raft_index;
    write(&fill);
    write("CREATE TABLE last(x)");
    client.post(&address, "/snapshot", "", b"").unwrap();
    cluster.wait_purged_beyond(0, missed.unwrap());
    let logged = mount.log_text().len();
    mount.resume();
    measure(&mut mount, "recovery", |mount| {
        mount.log_text()[logged..].contains("caught up by comparing pages")
            && read(mount, "SELECT min(name) FROM sqlite_schema") == "last"
    });
    let update = "UPDATE t SET mark = 7 WHERE rowid % 10 = 1";
    measure(&mut mount, "update of a tenth", |mount| {
        mount.connect().execute(update, []).unwrap() > 0
    });
    measure(&mut mount, "verification", |mount| {
        assert_eq!(read(mount, DIGEST), digest());
        assert_eq!(read(mount, "PRAGMA integrity_check"), "ok");
        true
    });
    print!("{}", mount.log_text());
    wal_tests::count("Large mount: MiB", mib);
    cluster.assert_healthy_logs();
}

fn read(mount: &Mount, sql: &str) -> String {
    let connection = mount.connect();
    connection.query_row(sql, [], |row| row.get(0)).unwrap()
}

/// Waits for the end of a step, and checks the peak memory so far.
fn measure(mount: &mut Mount, step: &str, is_done: impl Fn(&Mount) -> bool) {
    let begin = Instant::now();
    while !is_done(mount) {
        assert!(!mount.has_ended() && begin.elapsed() < TIMEOUT, "{step}");
        std::thread::sleep(Duration::from_millis(50));
    }
    let peak_mib = Usage::of(mount.process_id()).peak_bytes >> 20;
    println!("{step}: {:.1?}, peak {peak_mib} MiB", begin.elapsed());
    assert!(peak_mib <= PEAK_MIB_MAX);
}
