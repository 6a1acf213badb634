//! Point-in-time recovery: every archived state is restored byte for byte after the cluster is
//! gone.
//!
//! `WAL_RESTORES=1000` sets the number of random indexes and timestamps to restore (default 60).

use std::fs;
use std::path::Path;
use std::process::Output;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant, UNIX_EPOCH};

use wal_tests::client::{Client, Outcome, Snapshot};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::process::run;
use wal_tests::scratch;
use wal_tests::seed::{Random, seed};
use wallaby_archive::{ArchiveKey, Store, Target, TimelineTree};
use wallaby_wal::CommitTime;

/// The workload: schema changes, small and large writes, `VACUUM` and a load.
const HISTORY: [&str; 11] = [
    "CREATE TABLE t(id INTEGER PRIMARY KEY, v)",
    "INSERT INTO t(v) VALUES (hex(randomblob(300)))",
    "WITH RECURSIVE n(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM n WHERE i < 3000)
     INSERT INTO t(v) SELECT hex(randomblob(200)) FROM n",
    "CREATE INDEX by_v ON t(v)",
    "UPDATE t SET v = 'x' WHERE id % 7 = 0",
    "DELETE FROM t WHERE id > 500",
    "VACUUM",
    LOAD,
    "DROP INDEX by_v",
    "INSERT INTO t(v) VALUES (zeroblob(100000))",
    "DELETE FROM t WHERE id = 1",
];
/// Marks the step that replaces the database with an earlier state through `/db/load`.
const LOAD: &str = "";
/// The steps before which the leader is killed and restarted.
const KILLS: [usize; 3] = [3, 5, 8];

/// A database state and the interval in which it was current, in Unix microseconds.
struct State {
    snapshot: Snapshot,
    begin: u64,
    end: u64,
}

fn now() -> u64 {
    u64::try_from(UNIX_EPOCH.elapsed().unwrap().as_micros()).unwrap()
}

fn restore(arguments: &[&str]) -> Output {
    run(&[&["restore"], arguments].concat())
}

fn write(client: &Client, address: &str, sql: &str) -> Snapshot {
    match client.execute_sql(address, sql) {
        Outcome::Completed(response) => assert_eq!(response.error(), None, "{sql}"),
        other => panic!("{sql}: {other:?}"),
    }
    client.snapshot(address).unwrap()
}

fn url_of(dir: &Path) -> String {
    format!("file://{}", dir.join("archive").display())
}

fn wait_restored(cluster: &mut ProcessCluster, url: &str, file: &Path) {
    cluster.wait("the archive to be restorable", |_| {
        let restored = restore(&[url, file.to_str().unwrap()]);
        let message = String::from_utf8_lossy(&restored.stderr).into_owned();
        restored.status.success().then_some(()).ok_or(message)
    });
    fs::remove_file(file).unwrap();
}

/// Runs `HISTORY` with a second between steps, and returns the state after each step.
fn run_history(cluster: &mut ProcessCluster) -> Vec<State> {
    let mut leader = cluster.wait_leader();
    let mut states: Vec<State> = Vec::new();
    for (step, sql) in HISTORY.iter().enumerate() {
        if KILLS.contains(&step) {
            cluster.kill(leader);
            let next = cluster.wait_leader_other_than(leader);
            cluster.start_node(leader);
            cluster.wait_ready(leader);
            leader = next;
        }
        let (address, client) = (cluster.address(leader), cluster.client());
        if let Some(last) = states.last_mut() {
            last.end = now();
        }
        let snapshot = if *sql == LOAD {
            let earlier = &states[4].snapshot.bytes;
            let loaded = client.post(address, "/db/load", "application/octet-stream", earlier);
            assert_eq!(loaded.unwrap().status, 200);
            client.snapshot(address).unwrap()
        } else {
            write(client, address, sql)
        };
        let (begin, end) = (now(), u64::MAX);
        states.push(State {
            snapshot,
            begin,
            end,
        });
        sleep(Duration::from_millis(1100));
    }
    states
}

#[test]
fn every_state_is_restorable_after_cluster_loss() {
    let mut random = Random::new(seed());
    let dir = scratch::on_disk();
    let (url, key) = (url_of(dir.path()), dir.path().join("archive.key"));
    assert!(
        run(&["archive", "keygen", key.to_str().unwrap()])
            .status
            .success()
    );
    let key_flag = format!("--archive-key={}", key.display());
    // Exercise transaction chunks, files of changed pages and several snapshots.
    let flags = [
        "-archive",
        &url,
        &key_flag,
        "-archive-pages-int=1s",
        "-archive-copy-int=6s",
        "-entry-bytes=131072",
    ];
    let mut cluster = ProcessCluster::start(3, &Formation::Join, &flags);
    cluster.wait_log(0, "started a new archive timeline");
    let states = run_history(&mut cluster);
    let last = states.last().unwrap().snapshot.data_index;
    let file = dir.path().join("restored.db");
    let name = file.to_str().unwrap();
    cluster.wait("the archive to catch up", |_| {
        let output = restore(&[&key_flag, "--index", &last.to_string(), &url, name]);
        let message = String::from_utf8_lossy(&output.stderr).into_owned();
        output.status.success().then_some(()).ok_or(message)
    });
    drop(cluster);
    fs::remove_file(&file).unwrap();

    let store = Store::open(&url).unwrap();
    let store = store.with_key(Some(ArchiveKey::read(&key).unwrap()));
    let tree = TimelineTree::load(&store).unwrap();
    let expect = |target: Target, state: &State| {
        let restored = wallaby_archive::restore(&tree, None, target, &file, &mut |_| {});
        let restored = restored.unwrap_or_else(|error| panic!("{target:?}: {error}"));
        assert!(
            fs::read(&file).unwrap() == state.snapshot.bytes,
            "{target:?}"
        );
        assert_eq!(restored.hash.to_string(), state.snapshot.hash);
        fs::remove_file(&file).unwrap();
    };
    for state in &states {
        expect(Target::Index(state.snapshot.data_index), state);
        expect(Target::Time(CommitTime(state.begin)), state);
    }
    let restores = std::env::var("WAL_RESTORES").map_or(60, |number| number.parse().unwrap());
    let first = states[0].snapshot.data_index;
    for _ in 0..restores {
        if random.chance(50) {
            let index = first + random.number_below(last - first + 1);
            let state = states
                .iter()
                .rfind(|state| state.snapshot.data_index <= index);
            expect(Target::Index(index), state.unwrap());
        } else {
            let state = &states[random.below(states.len())];
            let lasted = state.end.min(now()) - state.begin;
            let time = state.begin + random.number_below(lasted);
            expect(Target::Time(CommitTime(time)), state);
        }
    }
    expect(Target::Newest, states.last().unwrap());
    assert_invalid_targets_fail(&url, &key_flag, name);
}

/// Asserts that an invalid restore target fails with a clear error and leaves no output file.
fn assert_invalid_targets_fail(url: &str, key_flag: &str, name: &str) {
    let listed = restore(&["--list", key_flag, url]);
    let listed = String::from_utf8(listed.stdout).unwrap();
    assert_eq!(
        listed.lines().count(),
        2,
        "expected one timeline with one span: {listed}"
    );
    for (target, message) in [
        (
            ["--index", "999999", key_flag],
            "does not reach index 999999",
        ),
        (
            ["--at", "2001-01-01", key_flag],
            "before the recovery window",
        ),
        (["--at", "yesterday", key_flag], "invalid time"),
        (["--at", "2001-01-01", "--list=0"], "is encrypted"),
    ] {
        let rejected = restore(&[&target[..], &[url, name]].concat());
        let text = String::from_utf8_lossy(&rejected.stderr).into_owned();
        assert!(
            !rejected.status.success() && text.contains(message),
            "{text}"
        );
        assert!(!Path::new(name).exists());
    }
}

#[test]
fn page_upload_waits_for_last_transaction_chunk() {
    let dir = scratch::on_disk();
    let url = url_of(dir.path());
    let flags = [
        "-archive",
        &url,
        "-archive-pages-int=1s",
        "-entry-bytes=131072",
        // Longer than the pause below, so that the follower does not start an election.
        "-raft-election-timeout=7s",
    ];
    let mut cluster = ProcessCluster::start(2, &Formation::Join, &flags);
    let leader = cluster.wait_leader();
    let address = cluster.address(leader).to_owned();
    let client = Client::new(Duration::from_secs(60));
    write(&client, &address, HISTORY[0]);
    sleep(Duration::from_secs(2));
    let large = "WITH RECURSIVE n(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM n WHERE i < 2000)
                 INSERT INTO t(v) SELECT hex(randomblob(4000)) FROM n";
    let snapshot = std::thread::scope(|scope| {
        let writing = scope.spawn(|| write(&client, &address, large));
        // Pause the follower while some chunks are committed and the rest wait for the quorum.
        for _ in 0..4 {
            sleep(Duration::from_millis(150));
            cluster.pause(1 - leader);
            sleep(Duration::from_millis(1200));
            cluster.resume(1 - leader);
        }
        writing.join().unwrap()
    });
    let file = dir.path().join("restored.db");
    cluster.wait("the archive to catch up", |_| {
        let _ = fs::remove_file(&file);
        let output = restore(&[&url, file.to_str().unwrap()]);
        let message = String::from_utf8_lossy(&output.stderr).into_owned();
        let found = fs::read(&file).unwrap_or_default();
        (found == snapshot.bytes).then_some(()).ok_or(message)
    });
}

/// Under constant writes, the WAL outgrows its limit before the upload of a frozen state ends.
#[test]
fn snapshot_completes_when_writes_outpace_the_store() {
    let dir = scratch::on_disk();
    let url = url_of(dir.path());
    let flags = [
        "-archive",
        &url,
        "-archive-rate=2000000",
        "-archive-pages-int=1s",
        "-archive-copy-int=1s",
        "-raft-snap-wal-size=65536",
        "-snapshot-wal-max=1048576",
    ];
    let mut cluster = ProcessCluster::start(1, &Formation::Join, &flags);
    let address = cluster.address(0).to_owned();
    let client = cluster.client().clone();
    write(&client, &address, HISTORY[0]);
    write(
        &client,
        &address,
        "INSERT INTO t VALUES (1, randomblob(8000000))",
    );
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            // The deadline stops the writer even if the test panics.
            let begun = Instant::now();
            while !is_done.load(Ordering::Relaxed) && begun.elapsed() < Duration::from_secs(40) {
                let sql = "INSERT OR REPLACE INTO t VALUES (2, randomblob(100000))";
                let _ = client.execute_sql(&address, sql).expect_success();
            }
        });
        cluster.wait("a snapshot to be archived", |_| {
            let copies = fs::read_dir(dir.path().join("archive/ltx/9"));
            let copies = copies.into_iter().flatten().map(Result::unwrap);
            // An incomplete upload has a different extension.
            let copies = copies.filter(|it| it.path().extension().is_some_and(|it| it == "ltx"));
            let sizes: Vec<_> = copies.map(|copy| copy.metadata().unwrap().len()).collect();
            let has_all = sizes.iter().any(|size| *size > 8_000_000);
            has_all.then_some(()).ok_or(format!("{sizes:?}"))
        });
        is_done.store(true, Ordering::Relaxed);
    });
    let file = dir.path().join("restored.db");
    let restored = restore(&[&url, file.to_str().unwrap()]);
    let message = String::from_utf8_lossy(&restored.stderr).into_owned();
    assert!(restored.status.success(), "{message}");
}

/// Reads the status, because the log has only the first cause of a check that keeps failing.
#[track_caller]
fn wait_reported(cluster: &mut ProcessCluster, cause: &str) {
    cluster.wait(&format!("a check to report {cause:?}"), |cluster| {
        let (client, address) = (cluster.client(), cluster.address(0));
        let problems = client
            .json(address, "/status?key=health.problems")?
            .to_string();
        problems.contains(cause).then_some(()).ok_or(problems)
    });
}

/// A node restored from an old copy of its data directory diverges from the archived history.
#[test]
fn rolled_back_cluster_preserves_old_timeline() {
    let dir = scratch::on_disk();
    let url = url_of(dir.path());
    let mut cluster = ProcessCluster::start(1, &Formation::Join, &["-archive", &url]);
    let address = cluster.address(0).to_owned();
    write(cluster.client(), &address, HISTORY[0]);
    let file = dir.path().join("restored.db");
    wait_restored(&mut cluster, &url, &file);
    assert!(cluster.stop(0).success());
    let (data, old) = (cluster.data_dir(0).to_owned(), dir.path().join("old"));
    let copy = |from: &Path, to: &Path| {
        drop(fs::remove_dir_all(to));
        let copied = std::process::Command::new("cp")
            .arg("-a")
            .args([from, to])
            .status();
        assert!(copied.unwrap().success());
    };
    copy(&data, &old);
    cluster.start_node(0);
    cluster.wait_ready(0);
    let kept = write(cluster.client(), &address, HISTORY[1]);
    assert!(cluster.stop(0).success());
    copy(&old, &data);
    // A node that sees the newer commits at its start holds its writes.
    let archived = cluster.arguments(0).clone();
    let unarchived = archived
        .iter()
        .filter(|it| *it != "-archive" && **it != url);
    let another = "INSERT INTO t(v) VALUES ('another history')";
    *cluster.arguments(0) = unarchived.cloned().collect();
    cluster.start_node(0);
    cluster.wait_ready(0);
    write(cluster.client(), &address, another);
    assert!(cluster.stop(0).success());
    *cluster.arguments(0) = archived;
    cluster.start_node(0);
    cluster.wait_ready(0);
    for _ in 0..5 {
        write(cluster.client(), &address, another);
    }
    wait_reported(&mut cluster, "timelines diverge");
    assert!(
        restore(&["--timeline=1", &url, file.to_str().unwrap()])
            .status
            .success()
    );
    assert!(fs::read(&file).unwrap() == kept.bytes);
}

/// The archive is deleted while in use, and the node is stopped right after a commit.
#[test]
fn deleted_archive_is_recreated_with_last_commit() {
    let dir = scratch::on_disk();
    let url = url_of(dir.path());
    let flags = ["-archive", &url, "-archive-pages-int=1s"];
    let mut cluster = ProcessCluster::prepare(1, &Formation::Join, &flags);
    // As in the container image.
    cluster.set_variable("TMPDIR", "/nowhere");
    cluster.start_all(&Formation::Join);
    let address = cluster.address(0).to_owned();
    write(cluster.client(), &address, HISTORY[0]);
    let file = dir.path().join("restored.db");
    let name = file.to_str().unwrap();
    wait_restored(&mut cluster, &url, &file);
    fs::rename(dir.path().join("archive"), dir.path().join("gone")).unwrap();
    wait_reported(&mut cluster, "deleted from the store");
    wait_restored(&mut cluster, &url, &file);
    let last = write(
        cluster.client(),
        &address,
        "INSERT INTO t(v) VALUES ('last')",
    );
    assert!(cluster.stop(0).success());
    fs::write(file.with_extension("db-wal"), "of another database").unwrap();
    let rejected = restore(&[&url, name]);
    assert!(String::from_utf8_lossy(&rejected.stderr).contains("restored.db-wal"));
    fs::remove_file(file.with_extension("db-wal")).unwrap();
    assert!(restore(&[&url, name]).status.success());
    assert!(fs::read(&file).unwrap() == last.bytes);
}

#[test]
fn litestream_replica_is_named() {
    let dir = scratch::on_disk();
    let level = dir.path().join("archive/ltx/9");
    fs::create_dir_all(&level).unwrap();
    fs::write(
        level.join("0000000000000001-0000000000000001.ltx"),
        [&b"LTX1"[..], &[0; 200]].concat(),
    )
    .unwrap();
    let (url, file) = (url_of(dir.path()), dir.path().join("restored.db"));
    for output in [
        restore(&[&url, file.to_str().unwrap()]),
        run(&["verify", &url]),
    ] {
        let text = format!("{output:?}");
        assert!(
            !output.status.success() && text.contains("litestream restore"),
            "{text}"
        );
    }
}
