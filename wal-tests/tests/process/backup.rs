//! `/db/backup`: every format, from every node, under concurrent writes, with a stalled client and
//! with bounded memory.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use flate2::read::GzDecoder;
use rusqlite::Connection;
use serde_json::json;
use wal_tests::client::{Client, Download};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::scratch;

fn client() -> Client {
    Client::new(Duration::from_secs(60))
}

fn download(cluster: &ProcessCluster, node: usize, query: &str) -> Download {
    let path = format!("/db/backup{query}");
    let response = client().download(cluster.address(node), &path).unwrap();
    assert_eq!(response.status, 200, "{path}");
    response
}

/// Writes a backup to a file, opens it and runs `PRAGMA integrity_check`.
fn open(bytes: &[u8], dir: &Path) -> Connection {
    let path = dir.join(format!("{:08x}.db", crc32fast::hash(bytes)));
    std::fs::write(&path, bytes).unwrap();
    let database = Connection::open(path).unwrap();
    let verdict: String = database
        .query_row("PRAGMA integrity_check", (), |row| row.get(0))
        .unwrap();
    assert_eq!(verdict, "ok");
    database
}

fn count(database: &Connection, table: &str) -> u64 {
    let sql = format!("SELECT count(*) FROM {table}");
    let count: i64 = database.query_row(&sql, (), |row| row.get(0)).unwrap();
    count.unsigned_abs()
}

fn scratch_files(dir: &Path) -> Vec<String> {
    let names = std::fs::read_dir(dir).unwrap();
    let names = names.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    names.filter(|name| name.starts_with("scratch-")).collect()
}

#[test]
fn every_backup_format_is_valid() {
    let cluster = ProcessCluster::start(1, &Formation::Join, &[]);
    let dir = scratch::on_disk();
    let (address, client) = (cluster.address(0), client());
    let statements = json!(["CREATE TABLE foo (name text)", "CREATE TABLE big(x)",]);
    let _ = client.execute(address, &statements).expect_success();
    let rows = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i+1 FROM n WHERE i < 300) \
         INSERT INTO big SELECT randomblob(2000) FROM n";
    let _ = client.execute_sql(address, rows).expect_success();
    let delete = "DELETE FROM big WHERE rowid % 3 > 0";
    let _ = client.execute_sql(address, delete).expect_success();

    let plain = download(&cluster, 0, "");
    assert_eq!(plain.content_type, "application/octet-stream");
    assert!(plain.bytes.starts_with(b"SQLite format 3\0"));
    assert_eq!(plain.bytes[18..20], [2, 2]);
    assert_eq!(count(&open(&plain.bytes, dir.path()), "big"), 100);
    let named = download(&cluster, 0, "?fmt=binary");
    assert_eq!(named.bytes, plain.bytes);

    let rollback = download(&cluster, 0, "?fmt=delete");
    assert_eq!(rollback.bytes[18..20], [1, 1]);
    assert_eq!(rollback.bytes.len(), plain.bytes.len());
    assert_eq!(count(&open(&rollback.bytes, dir.path()), "big"), 100);

    let vacuumed = download(&cluster, 0, "?vacuum");
    assert_eq!(vacuumed.bytes[18..20], [1, 1]);
    assert!(vacuumed.bytes.len() < plain.bytes.len() / 2, "compacted");
    assert_eq!(count(&open(&vacuumed.bytes, dir.path()), "big"), 100);

    let compressed = download(&cluster, 0, "?compress");
    assert_eq!(compressed.content_type, "application/octet-stream");
    assert_eq!(compressed.bytes[..2], [0x1f, 0x8b]);
    let mut uncompressed = Vec::new();
    let mut gzip = GzDecoder::new(&compressed.bytes[..]);
    gzip.read_to_end(&mut uncompressed).unwrap();
    assert_eq!(uncompressed, plain.bytes);

    let sql = download(&cluster, 0, "?fmt=sql&tables=foo");
    assert_eq!(sql.content_type, "application/sql");
    let expected = "-- Partial dump. Tables: foo\nPRAGMA foreign_keys=OFF;\nBEGIN TRANSACTION;\n\
         CREATE TABLE foo (name text);\nCOMMIT;\n";
    assert_eq!(String::from_utf8(sql.bytes).unwrap(), expected);
    let all = download(&cluster, 0, "?fmt=sql");
    let loaded = Connection::open_in_memory().unwrap();
    let sql = String::from_utf8(all.bytes).unwrap();
    loaded.execute_batch(&sql).unwrap();
    assert_eq!(count(&loaded, "big"), 100);

    let rejected = client.get(address, "/db/backup?fmt=sql&vacuum").unwrap();
    assert_eq!(rejected.status, 400, "{}", rejected.body);
    let posted = client.post(address, "/db/backup", "", b"").unwrap();
    assert_eq!(posted.status, 405);
    assert_eq!(scratch_files(cluster.data_dir(0)), Vec::<String>::new());
}

#[test]
fn follower_backup_includes_acknowledged_writes() {
    let mut cluster = ProcessCluster::start(3, &Formation::Expect, &[]);
    let leader = cluster.wait_leader();
    let followers: Vec<_> = (0..3).filter(|&node| node != leader).collect();
    let dir = scratch::on_disk();
    let client = client();
    let table = "CREATE TABLE t(id INTEGER PRIMARY KEY)";
    let address = cluster.address(leader).to_owned();
    let _ = client.execute_sql(&address, table).expect_success();
    for round in 1..=20 {
        let insert = "INSERT INTO t DEFAULT VALUES";
        let _ = client.execute_sql(&address, insert).expect_success();
        let node = followers[usize::try_from(round).unwrap() % 2];
        let backup = download(&cluster, node, "");
        assert_eq!(count(&open(&backup.bytes, dir.path()), "t"), round);
    }
    // Without a leader, only a local backup is available.
    cluster.kill(leader);
    cluster.kill(followers[0]);
    let alone = cluster.address(followers[1]);
    let rejected = client.get(alone, "/db/backup?timeout=2s").unwrap();
    let rejected = (rejected.status, rejected.body.as_str());
    assert_eq!(rejected, (503, "leader not found\n"));
    let local = download(&cluster, followers[1], "?noleader");
    assert_eq!(count(&open(&local.bytes, dir.path()), "t"), 20);
    cluster.assert_healthy_logs();
}

#[test]
fn backup_is_consistent_under_concurrent_writes() {
    let flags = ["-raft-snap-wal-size", "262144"];
    let mut cluster = ProcessCluster::start(3, &Formation::Expect, &flags);
    let leader = cluster.wait_leader();
    let address = cluster.address(leader).to_owned();
    let client = client();
    let tables = json!([
        "CREATE TABLE a(n INTEGER, pad)",
        "CREATE TABLE b(n INTEGER, pad)"
    ]);
    let _ = client.execute(&address, &tables).expect_success();
    let (stop, done) = (
        Arc::new(AtomicBool::new(false)),
        Arc::new(AtomicU64::new(0)),
    );
    let writer = {
        let (stop, done, client) = (Arc::clone(&stop), Arc::clone(&done), client.clone());
        std::thread::spawn(move || {
            let pair = json!([
                "INSERT INTO a SELECT coalesce(max(n), 0) + 1, randomblob(3000) FROM a",
                "INSERT INTO b SELECT coalesce(max(n), 0) + 1, randomblob(3000) FROM b"
            ]);
            while !stop.load(Ordering::Relaxed) {
                let _ = client.execute(&address, &pair).expect_success();
                done.fetch_add(1, Ordering::Relaxed);
            }
        })
    };
    let dir = scratch::on_disk();
    for (round, form) in ["", "?vacuum", "?fmt=delete", "", "?fmt=delete", ""]
        .iter()
        .enumerate()
    {
        let least = done.load(Ordering::Relaxed);
        let copy = open(&download(&cluster, round % 3, form).bytes, dir.path());
        let found = count(&copy, "a");
        assert_eq!(found, count(&copy, "b"), "both tables or neither");
        assert!(
            found >= least,
            "{found} rows, but {least} were acknowledged"
        );
    }
    stop.store(true, Ordering::Relaxed);
    writer.join().unwrap();
    cluster.assert_identical();
    cluster.assert_healthy_logs();
}

/// Returns the peak (since the last reset) and current resident memory of a process in KiB.
fn memory(process: u32) -> (u64, u64) {
    let status = std::fs::read_to_string(format!("/proc/{process}/status")).unwrap();
    let field = |name: &str| {
        let line = status.lines().find(|line| line.starts_with(name)).unwrap();
        line.split_whitespace().nth(1).unwrap().parse().unwrap()
    };
    (field("VmHWM:"), field("VmRSS:"))
}

#[test]
fn backup_bounds_memory_and_does_not_block_checkpoints() {
    const MIB: u64 = 64;
    let mut cluster = ProcessCluster::start(1, &Formation::Join, &[]);
    let (address, client) = (&*cluster.address(0).to_owned(), client());
    let table = "CREATE TABLE t(pad)";
    let _ = client.execute_sql(address, table).expect_success();
    for _ in 0..MIB / 4 {
        let sql = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i+1 FROM n WHERE i < 1024) \
             INSERT INTO t SELECT randomblob(4000) FROM n";
        let _ = client.execute_sql(address, sql).expect_success();
    }
    let process = cluster.process_id(0);
    // Compression is left out because it takes a minute in a debug build.
    for form in ["", "?vacuum", "?fmt=sql", "?fmt=delete"] {
        std::fs::write(format!("/proc/{process}/clear_refs"), "5").unwrap();
        let (_, before) = memory(process);
        let bytes = download(&cluster, 0, form).bytes.len() as u64;
        assert!(bytes > MIB << 20, "{form}: {bytes} bytes");
        let grown = memory(process).0.saturating_sub(before);
        assert!(grown < 24 << 10, "{form}: {grown} KiB for {MIB} MiB");
    }

    let stall = || {
        let mut slow = TcpStream::connect(address).unwrap();
        let request = format!("GET /db/backup HTTP/1.1\r\nHost: {address}\r\n\r\n");
        slow.write_all(request.as_bytes()).unwrap();
        slow.read_exact(&mut [0]).unwrap();
        slow
    };
    let mut slow = vec![stall()];
    assert_eq!(scratch_files(cluster.data_dir(0)).len(), 1);
    let insert = "INSERT INTO t VALUES('while it is sent')";
    let _ = client.execute_sql(address, insert).expect_success();
    let reaped = client.post(address, "/reap", "", b"").unwrap();
    let expected = "{\"snapshots_reaped\":0,\"wals_checkpointed\":1}\n";
    assert_eq!((reaped.status, reaped.body.as_str()), (200, expected));
    slow.resize_with(4, stall);
    cluster.wait_problem(0, "backup", &["rejected while 4 are in progress"]);
    let promise = client.json(address, "/status?key=health.promises.recoverable");
    assert_eq!(promise.unwrap(), "no");
    drop(slow);
    let deadline = std::time::Instant::now() + Duration::from_secs(60);
    while !scratch_files(cluster.data_dir(0)).is_empty() {
        assert!(
            std::time::Instant::now() < deadline,
            "scratch file not removed"
        );
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn leftover_backup_file_is_removed_at_startup() {
    let mut cluster = ProcessCluster::start(1, &Formation::Join, &[]);
    cluster.kill(0);
    let litter = cluster.data_dir(0).join("scratch-0123456789abcdef");
    std::fs::write(&litter, "half a backup").unwrap();
    cluster.start_node(0);
    cluster.wait_ready(0);
    assert!(!litter.exists());
}
