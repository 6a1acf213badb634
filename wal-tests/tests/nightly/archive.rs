//! Disaster recovery from the archive after a whole cluster is lost, and compatibility with
//! Litestream on a third-party S3 server.
//!
//! `WAL_DESTROYED=100` destroys 100 clusters instead of 2.

use std::collections::HashSet;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use wal_tests::client::{Client, Outcome};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::process::{Signal, binary, run};
use wal_tests::s3::{KEYS, serve_s3};
use wal_tests::scratch;
use wal_tests::third_party::{NO_PROXIES, Setup, command};

#[test]
fn litestream_restores_identical_database() {
    let setup = Setup::new("litestream");
    if !install_litestream(&setup) {
        return;
    }
    let Some((server, port)) = serve_s3(&setup) else {
        return;
    };
    let url = format!("s3://bucket/a/b?endpoint=http://127.0.0.1:{port}&region=us-east-1");

    let flags = [
        "-archive",
        &url,
        "-archive-pages-int=1s",
        "-archive-copy-int=5s",
    ];
    let mut cluster = ProcessCluster::prepare(3, &Formation::Join, &flags);
    for (name, value) in KEYS.into_iter().chain(NO_PROXIES) {
        cluster.set_variable(name, value);
    }
    cluster.start_all(&Formation::Join);
    let leader = cluster.wait_leader();
    let write = |sql: &str| {
        let client = cluster.client();
        let _ = client
            .execute_sql(cluster.address(leader), sql)
            .expect_success();
    };
    write("CREATE TABLE t(id INTEGER PRIMARY KEY, v)");
    for round in 0..12 {
        // Writes must not wait for an unresponsive object store.
        match round {
            4 => server.signal(Signal::STOP),
            7 => server.signal(Signal::CONT),
            _ => {}
        }
        write("INSERT INTO t(v) VALUES (hex(randomblob(9000)))");
        sleep(Duration::from_secs(1));
    }
    let expected = cluster.client().snapshot(cluster.address(leader)).unwrap();
    let file = setup.path("restored.db");
    let mut ours = Command::new(binary());
    ours.args(["restore", &url]).arg(&file);
    wait_restored(&mut cluster, ours, &file, &expected.bytes);
    // Litestream reads only the LTX files, which are uploaded slightly later.
    let mut theirs = Command::new(setup.path("bin/litestream"));
    theirs.args(["restore", "-o"]).arg(&file);
    theirs.arg(format!("{url}&forcePathStyle=true"));
    wait_restored(&mut cluster, theirs, &file, &expected.bytes);
}

/// An acknowledged row.
struct Written {
    id: u32,
    sent: Instant,
    acknowledged: Instant,
}

/// Writes rows until the first failure.
fn write_until_failure(address: &str, next: &AtomicU32) -> Vec<Written> {
    let client = Client::new(Duration::from_secs(2));
    let mut written = Vec::new();
    loop {
        let (id, sent) = (next.fetch_add(1, Ordering::Relaxed), Instant::now());
        let sql = format!("INSERT INTO t VALUES({id}, hex(randomblob(50)))");
        match client.execute_sql(address, &sql) {
            Outcome::Completed(response) if response.error().is_none() => written.push(Written {
                id,
                sent,
                acknowledged: Instant::now(),
            }),
            _ => return written,
        }
    }
}

#[test]
fn destroyed_cluster_restores_without_gaps() {
    let rounds = std::env::var("WAL_DESTROYED").map_or(2, |rounds| rounds.parse().unwrap());
    let (mut longest, mut over_a_second) = (Duration::ZERO, 0);
    for round in 0..rounds {
        let dir = scratch::on_disk();
        let url = format!("file://{}", dir.path().join("archive").display());
        let flags = ["-archive", &url, "-archive-pages-int=1s"];
        let mut cluster = ProcessCluster::start(3, &Formation::Join, &flags);
        let leader = cluster.wait_leader();
        let address = cluster.address(leader).to_owned();
        let table = "CREATE TABLE t(id INTEGER PRIMARY KEY, v)";
        let _ = cluster
            .client()
            .execute_sql(&address, table)
            .expect_success();
        cluster.wait("the first snapshot", |_| {
            let copies = std::fs::read_dir(dir.path().join("archive/ltx/9"));
            let mut names = copies.into_iter().flatten().filter_map(Result::ok);
            let is_there = names.any(|it| it.path().extension().is_some_and(|it| it == "ltx"));
            is_there.then_some(()).ok_or("none yet".to_owned())
        });
        let next = AtomicU32::new(0);
        let (written, destroyed) = std::thread::scope(|scope| {
            let writers: Vec<_> = (0..WRITERS)
                .map(|_| scope.spawn(|| write_until_failure(&address, &next)))
                .collect();
            sleep(Duration::from_millis(2500 + 370 * (round % 8)));
            let destroyed = Instant::now();
            (0..3).for_each(|node| cluster.kill(node));
            let written = writers.into_iter().flat_map(|it| it.join().unwrap());
            (written.collect::<Vec<_>>(), destroyed)
        });
        drop(cluster);
        let file = dir.path().join("restored.db");
        let restored = run(&["restore", &url, file.to_str().unwrap()]);
        let stderr = String::from_utf8_lossy(&restored.stderr).into_owned();
        assert!(restored.status.success(), "{stderr}");
        let database = rusqlite::Connection::open(&file).unwrap();
        let mut rows = database.prepare("SELECT id FROM t").unwrap();
        let rows = rows.query_map([], |row| row.get::<_, u32>(0)).unwrap();
        let rows: HashSet<u32> = rows.map(Result::unwrap).collect();
        let is_there = |row: &&Written| rows.contains(&row.id);
        let last = written.iter().filter(is_there).map(|row| row.sent).max();
        let missing = written.iter().filter(|row| !rows.contains(&row.id));
        let missing: Vec<&Written> = missing.collect();
        // No gaps: a row that was acknowledged before a restored row was sent must be restored too.
        let gap = missing.iter().find(|row| Some(row.acknowledged) < last);
        assert!(gap.is_none(), "row {:?} is missing", gap.map(|row| row.id));
        let first = missing.iter().map(|row| row.acknowledged).min();
        let lost = first.map_or(Duration::ZERO, |first| destroyed.duration_since(first));
        println!(
            "{} rows, {} of the last {lost:?} are missing",
            written.len(),
            missing.len()
        );
        longest = longest.max(lost);
        over_a_second += u32::from(lost > Duration::from_secs(1));
    }
    wal_tests::count(
        "Archive: clusters destroyed under load and restored",
        rounds,
    );
    println!("{over_a_second} of {rounds} runs lost over a second; worst loss {longest:?}");
}

/// Enough writers to saturate two CPUs.
const WRITERS: u32 = 32;

/// Installs Litestream. Returns `false` if Go or its module proxy is unavailable.
fn install_litestream(setup: &Setup) -> bool {
    if !setup.has(&[&["go", "version"]]) {
        return false;
    }
    let go = |words: &[&str]| {
        let mut go = command(&["go"]);
        go.args(words).env("GOBIN", setup.path("bin"));
        go
    };
    let module = "github.com/benbjohnson/litestream@v0.5.18";
    if !setup.can_reach_registry(go(&["list", "-m", module])) {
        return false;
    }
    let program = "github.com/benbjohnson/litestream/cmd/litestream@v0.5.18";
    setup.run(go(&["install", program]));
    true
}

/// Repeats the restore command until its output file equals `expected`.
#[track_caller]
pub(crate) fn wait_restored(
    cluster: &mut ProcessCluster,
    mut restore: Command,
    file: &Path,
    expected: &[u8],
) {
    restore.envs(KEYS).envs(NO_PROXIES);
    cluster.wait("everything to be restored", |_| {
        let _ = std::fs::remove_file(file);
        let output = restore.output().unwrap();
        let found = std::fs::read(file).unwrap_or_default();
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        (found == expected).then_some(()).ok_or(stderr)
    });
}
