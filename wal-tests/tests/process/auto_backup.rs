//! `--auto-backup` and `--auto-restore` with rqlite's configuration files.

use std::fs;
use std::time::Duration;

use serde_json::json;
use wal_tests::client::Client;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::process::run;
use wal_tests::scratch;

#[test]
fn backup_runs_on_change_and_seeds_new_cluster() {
    let dir = scratch::on_disk();
    let config = json!({
        "version": 1, "type": "file", "interval": "1s", "vacuum": true,
        "sub": {"dir": dir.path(), "name": "db.gz"},
    });
    let file = dir.path().join("backup.json");
    fs::write(&file, config.to_string()).unwrap();
    let file = file.to_str().unwrap();

    let mut cluster = ProcessCluster::start(3, &Formation::Join, &["-auto-backup", file]);
    let leader = cluster.wait_leader();
    let client = Client::new(Duration::from_secs(30));
    let write = |sql: &str| {
        let _ = client
            .execute_sql(cluster.address(leader), sql)
            .expect_success();
    };
    write("CREATE TABLE t(v)");
    write("INSERT INTO t VALUES(1), (2), (3)");
    let expected = client.snapshot(cluster.address(leader)).unwrap();
    let uploads = |cluster: &ProcessCluster, name: &str| {
        let all = client.json(cluster.address(leader), "/debug/vars").unwrap();
        all["uploader"][name].as_u64().unwrap()
    };
    // After two skipped uploads, the latest backup contains every write.
    let skipped = uploads(&cluster, "num_uploads_skipped");
    cluster.wait("the backup", |cluster| {
        let now = uploads(cluster, "num_uploads_skipped");
        (now > skipped + 1)
            .then_some(())
            .ok_or("none yet".to_owned())
    });
    assert!(uploads(&cluster, "num_uploads_ok") > 0);
    assert_eq!(uploads(&cluster, "num_uploads_fail"), 0);
    assert!(expected.data_index > 0);
    drop(cluster);

    let select = "SELECT v FROM t ORDER BY v";
    let backup = dir.path().join("db.gz");
    for from in [file, backup.to_str().unwrap()] {
        let mut cluster = ProcessCluster::start(1, &Formation::Join, &["-auto-restore", from]);
        cluster.wait("the restore", |cluster| {
            let rows = client.query(cluster.address(0), "strong", select)?;
            (json!(rows) == json!([[1], [2], [3]]))
                .then_some(())
                .ok_or(format!("{rows:?}"))
        });
    }

    fs::remove_file(&backup).unwrap();
    let data = dir.path().join("data");
    let rejected = run(&["serve", "-auto-restore", file, data.to_str().unwrap()]);
    let message = String::from_utf8_lossy(&rejected.stderr).into_owned();
    assert!(
        !rejected.status.success() && message.contains("db.gz"),
        "{message}"
    );
    assert!(!data.exists(), "the data directory was created");
}

#[test]
fn paused_leader_does_not_mistake_the_work_of_its_successor_for_a_fault() {
    let dir = scratch::on_disk();
    let config = json!({
        "version": 1, "type": "file", "interval": "1s", "no_compress": true,
        "sub": {"dir": dir.path(), "name": "db"},
    });
    let file = dir.path().join("backup.json");
    fs::write(&file, config.to_string()).unwrap();
    let archive = format!("file://{}/archive", dir.path().display());
    let flags = ["-auto-backup", file.to_str().unwrap(), "-archive", &archive];
    let mut cluster = ProcessCluster::start(3, &Formation::Join, &flags);
    let write_and_back_up = |cluster: &mut ProcessCluster, leader: usize, table: &str| {
        cluster.wait("the backup", |cluster| {
            let sql = format!("CREATE TABLE IF NOT EXISTS {table}(v)");
            let _ = cluster.client().execute_sql(cluster.address(leader), &sql);
            let backup = fs::read(dir.path().join("db")).unwrap_or_default();
            let has_table = String::from_utf8_lossy(&backup).contains(table);
            has_table.then_some(()).ok_or(format!("no table {table}"))
        });
    };
    let old = cluster.wait_leader();
    write_and_back_up(&mut cluster, old, "before_pause");
    cluster.pause(old);
    let new = cluster.wait_leader_other_than(old);
    write_and_back_up(&mut cluster, new, "during_pause");
    cluster.resume(old);
    write_and_back_up(&mut cluster, old, "after_pause");
    let names = fs::read_dir(dir.path())
        .unwrap()
        .map(|it| it.unwrap().file_name());
    let strays: Vec<_> = names
        .filter(|it| it.to_string_lossy().starts_with("cluster-"))
        .collect();
    assert!(strays.is_empty(), "{strays:?}");
    let log = cluster.log_text(old);
    assert!(!log.contains("fails: leader not found"), "{log}");
}

/// The source archive is missing at first.
#[test]
fn writes_are_rejected_until_restore_completes() {
    let dir = scratch::on_disk();
    let url = |name| format!("file://{}", dir.path().join(name).display());
    let mut old = ProcessCluster::start(1, &Formation::Join, &["-archive", &url("away")]);
    let client = old.client().clone();
    let table = "CREATE TABLE t AS SELECT 7 AS v";
    let _ = client.execute_sql(old.address(0), table).expect_success();
    old.wait("the first snapshot", |_| {
        let is_there = run(&["verify", &url("away")]).status.success();
        is_there.then_some(()).ok_or("none yet".to_owned())
    });
    assert!(old.stop(0).success());

    fs::create_dir(dir.path().join("old")).unwrap();
    let (from, to) = (url("old"), url("new"));
    let flags = ["-auto-restore", &from, "-archive", &to];
    let mut cluster = ProcessCluster::prepare(3, &Formation::Expect, &flags);
    (0..3).for_each(|node| cluster.start_node(node));
    for address in cluster.addresses() {
        for path in ["/db/execute", "/db/request", "/db/execute?queue"] {
            cluster.wait("the write to be rejected", |_| {
                let body = br#"["CREATE TABLE t(v)"]"#;
                let response = client.post(&address, path, "application/json", body);
                let response = response.map_err(|error| format!("{error:?}"))?;
                assert!(response.status >= 500, "{}", response.body);
                let is_reported = response.body.contains("being restored");
                is_reported.then_some(()).ok_or(response.body)
            });
        }
        for path in ["/readyz", "/db/backup"] {
            assert_eq!(client.get(&address, path).unwrap().status, 503, "{path}");
        }
    }
    cluster.kill(0);
    cluster.start_node(0);
    fs::rename(dir.path().join("away"), dir.path().join("old")).unwrap();
    cluster.wait_all_ready();
    let leader = cluster.wait_leader();
    let address = cluster.address(leader);
    let _ = client
        .execute_sql(address, "UPDATE t SET v = v + 1")
        .expect_success();
    let rows = client.query(address, "strong", "SELECT v FROM t");
    assert_eq!(rows.unwrap(), [[json!(8)]]);
}

#[test]
fn backup_without_tables_is_restored_only_once() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let backup = rusqlite::Connection::open(file.path()).unwrap();
    backup.execute_batch("PRAGMA user_version = 3").unwrap();
    let flags = ["-auto-restore", file.path().to_str().unwrap()];
    let mut cluster = ProcessCluster::start(3, &Formation::Expect, &flags);
    drop((backup, file));
    cluster.kill(0);
    cluster.start_node(0);
    cluster.wait_ready(0);
}

/// The first leader is paused while it verifies the file, and a new leader restores the file.
#[test]
fn deposed_leader_does_not_restore_over_acknowledged_writes() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let rows = "CREATE TABLE old(v UNIQUE);
        WITH RECURSIVE n(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM n WHERE i < 200000)
        INSERT INTO old SELECT randomblob(8) FROM n";
    let backup = rusqlite::Connection::open(file.path()).unwrap();
    backup.execute_batch(rows).unwrap();
    let bytes = file.path().metadata().unwrap().len();
    let flags = ["-auto-restore", file.path().to_str().unwrap()];
    let mut cluster = ProcessCluster::prepare(3, &Formation::Expect, &flags);
    (0..3).for_each(|node| cluster.start_node(node));
    let first = cluster.wait("a node to open the backup", |cluster| {
        let has_it = |node: &usize| {
            let open = fs::read_dir(format!("/proc/{}/fd", cluster.process_id(*node))).unwrap();
            let mut open = open.flatten().filter_map(|it| it.path().read_link().ok());
            // On a busy machine the poll may miss the open file.
            cluster.log_text(*node).contains("is restored")
                || open
                    .any(|it| it != file.path() && it.metadata().is_ok_and(|it| it.len() == bytes))
        };
        (0..3).find(has_it).ok_or("none yet".to_owned())
    });
    std::thread::sleep(Duration::from_millis(20));
    cluster.pause(first);
    let next = cluster.wait_leader_other_than(first);
    cluster.wait_ready(next);
    let (client, address) = (cluster.client().clone(), cluster.address(next).to_owned());
    let _ = client
        .execute_sql(&address, "CREATE TABLE new(v)")
        .expect_success();
    cluster.resume(first);
    cluster.wait_ready(first);
    cluster.wait_converged();
    assert_eq!(
        client.query(&address, "none", "SELECT * FROM new"),
        Ok(Vec::new())
    );
}

#[test]
fn failed_sql_restore_is_rolled_back_and_retried() {
    for begin in ["", "BEGIN;"] {
        let file = tempfile::NamedTempFile::new().unwrap();
        let sql = format!("{begin} CREATE TABLE t(v); INSERT INTO missing VALUES(1);");
        fs::write(file.path(), sql).unwrap();
        let flags = ["-auto-restore", file.path().to_str().unwrap()];
        let mut cluster = ProcessCluster::prepare(1, &Formation::Join, &flags);
        cluster.start_node(0);
        cluster.wait_log(0, "no such table: missing");
        // This would fail if the first attempt had left its table behind.
        fs::write(file.path(), "CREATE TABLE t AS SELECT 7;").unwrap();
        cluster.wait_ready(0);
        let rows = cluster
            .client()
            .query(cluster.address(0), "weak", "SELECT * FROM t");
        assert_eq!(rows.unwrap(), [[json!(7)]]);
    }
}
