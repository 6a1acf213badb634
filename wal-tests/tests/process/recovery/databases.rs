//! Archiving and restoring named databases.
//!
//! `WAL_RESTORED_DATABASES=200` sets the number of databases in the destroyed cluster (default 3).

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::mem::MaybeUninit;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::Duration;

use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use serde_json::{Value, json};
use wal_tests::client::Outcome;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::databases::{
    self, OPEN_USERS, api, at, create, delete, record, wait_asleep, wait_settled,
};
use wal_tests::process::{binary, run};
use wal_tests::third_party::{are_installed, copy};

use super::fixture::{self, Archive, assert_contains, now, printed, start, wipe_all};
use super::init::{init, waiting};
use crate::health::restart_with;

const SLEEPY: [&str; 2] = ["-database-sleep-after", "1s"];

/// Inserts a row. The request is idempotent, so it is retried across elections.
#[track_caller]
pub(super) fn insert(cluster: &mut ProcessCluster, name: &str, row: i64) {
    let statements = json!([
        "CREATE TABLE IF NOT EXISTS t(v INTEGER PRIMARY KEY)",
        ["INSERT OR IGNORE INTO t VALUES(?)", row]
    ]);
    let address = at(cluster.address(0), name);
    cluster.wait("an insert", |it| {
        match it.client().execute(&address, &statements) {
            Outcome::Completed(response) if response.error().is_none() => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
}

/// Creates a database with one row, and waits until the archive has it.
#[track_caller]
pub(super) fn create_archived(
    archive: &Archive,
    cluster: &mut ProcessCluster,
    name: &str,
    row: i64,
) -> Value {
    create(cluster.address(0), name);
    insert(cluster, name, row);
    archive.wait_rows(cluster, &["-database", name], &[row]);
    record(cluster.address(0), name)
}

/// Asserts that the first response other than 503 has exactly these rows.
#[track_caller]
pub(super) fn expect_rows_at(cluster: &mut ProcessCluster, address: &str, expected: &[i64]) {
    let response = cluster.wait("a response other than 503", |_| {
        let path = "/db/query?level=linearizable&q=SELECT+v+FROM+t";
        match databases::client().get(address, path) {
            Ok(response) if response.status != 503 => Ok(response.expect_json()),
            other => Err(format!("{other:?}")),
        }
    });
    let rows = json!(Vec::from_iter(expected.chunks(1)));
    assert_eq!(
        response["results"][0]["values"], rows,
        "{address}: {response}"
    );
}

#[track_caller]
pub(super) fn expect_rows(cluster: &mut ProcessCluster, name: &str, expected: &[i64]) {
    let address = at(cluster.address(0), name);
    expect_rows_at(cluster, &address, expected);
}

#[track_caller]
fn undelete(cluster: &ProcessCluster, name: &str) {
    let path = format!("/{name}/undelete");
    let _ = api(cluster.address(0), "POST", &path, &json!({})).expect_json();
}

fn folder(record: &Value) -> String {
    format!("databases/{}", record["DbId"].as_str().unwrap())
}

pub(super) fn directory(archive: &Archive, record: &Value) -> PathBuf {
    archive.path("archive").join(folder(record))
}

/// Waits until the archive has the catalog's earlier changes, by creating the database `marker`.
#[track_caller]
pub(super) fn wait_catalog(
    archive: &Archive,
    cluster: &mut ProcessCluster,
    flags: &[&str],
    marker: &str,
) {
    create(cluster.address(0), marker);
    let url = format!(
        "{}/databases/{}",
        archive.url,
        wallaby_host::DatabaseId::CATALOG
    );
    let file = archive.path("catalog.db");
    cluster.wait("the catalog to be archived", |_| {
        drop(fs::remove_file(&file));
        printed(&run(
            &[&["restore", &url, file.to_str().unwrap()], flags].concat()
        ))?;
        let has_marker = String::from_utf8_lossy(&fs::read(&file).unwrap()).contains(marker);
        has_marker.then_some(()).ok_or("no marker".to_owned())
    });
    archive.wait_rows(cluster, &[flags, &["-database", marker]].concat(), &[]);
}

/// The default database is never written.
#[test]
fn destroyed_cluster_returns_with_all_databases_and_tokens() {
    let count = std::env::var("WAL_RESTORED_DATABASES").map_or(3, |it| it.parse().unwrap());
    let archive = Archive::new();
    let key = archive.path("key").display().to_string();
    printed(&run(&["archive", "keygen", &key])).unwrap();
    let flags = ["-archive-key", &key, "-cluster-name", "production"];
    let mut cluster = archive.start(3, &[&flags[..], &SLEEPY, &[OPEN_USERS]].concat());
    let address = cluster.address(0).to_owned();
    let wait_rows = |cluster: &mut ProcessCluster, name: &str, rows: &[i64]| {
        archive.wait_rows(cluster, &[&flags[..], &["-database", name]].concat(), rows);
    };
    create(&address, "gone");
    insert(&mut cluster, "gone", -1);
    let label = directory(&archive, &record(&address, "gone")).join("name");
    delete(&address, "gone");
    wait_rows(&mut cluster, "gone", &[-1]);
    assert!(fs::read(label).unwrap().starts_with(b"age-encryption"));
    let mut tenants = Vec::from_iter((0..count).map(|number| {
        let name = format!("tenant-{number}");
        create(&address, &name);
        (databases::token(&address, &name), name, Vec::new())
    }));
    let mut next_row = 0;
    for round in 0..2 {
        for (_, name, rows) in &mut tenants {
            next_row += 1;
            insert(&mut cluster, name, next_row);
            rows.push(next_row);
        }
        for (_, name, rows) in &tenants {
            wait_rows(&mut cluster, name, rows);
        }
        wait_catalog(&archive, &mut cluster, &flags, &format!("marker-{round}"));
        wipe_all(&mut cluster);
        (0..3).for_each(|node| cluster.start_node(node));
        for (number, (token, name, rows)) in tenants.iter().enumerate() {
            let address = format!("token:{token}@{}", at(cluster.address(number % 3), name));
            expect_rows_at(&mut cluster, &address, rows);
        }
        wait_settled(&mut cluster);
        assert_eq!(api(&address, "GET", "/gone", &Value::Null).status, 404);
    }
    undelete(&cluster, "gone");
    expect_rows(&mut cluster, "gone", &[-1]);
    fixture::wait_healthy(&mut cluster);
    let verify = [&["verify", "-database", "tenant-0"], &flags[..]].concat();
    cluster.wait("verification", |_| archive.run(&verify));
    cluster.assert_healthy_logs();
}

#[test]
fn database_that_the_archived_catalog_lacks_is_restored() {
    let archive = Archive::new();
    let mut cluster = archive.start(1, &[]);
    create_archived(&archive, &mut cluster, "early", 1);
    wait_catalog(&archive, &mut cluster, &[], "marker");
    let catalog = archive.path(&format!(
        "archive/databases/{}",
        wallaby_host::DatabaseId::CATALOG
    ));
    cluster.stop(0);
    copy(&catalog, &archive.path("stale"));
    start(&mut cluster);
    expect_rows(&mut cluster, "early", &[1]);
    create_archived(&archive, &mut cluster, "late", 2);
    cluster.wait("the recovery window of that database", |it| {
        let status = run(&["status", "-host", it.address(0), "-database=late"]);
        let text = String::from_utf8(status.stdout).unwrap();
        let is_shown = text.contains("Recovery window of database late: ");
        is_shown.then_some(()).ok_or(text)
    });
    for has_catalog in [true, false] {
        wipe_all(&mut cluster);
        fs::remove_dir_all(&catalog).unwrap();
        if has_catalog {
            copy(&archive.path("stale"), &catalog);
        } else {
            // The default database's pointer to the catalog is missing too.
            for folder in ["ltx", "timelines", "wallaby"] {
                fs::remove_dir_all(archive.path("archive").join(folder)).unwrap();
            }
        }
        cluster.start_node(0);
        if !has_catalog {
            assert_contains(&init(&cluster, &[]).unwrap_err(), "has data");
            init(&cluster, &["-recover", "-yes"]).unwrap();
        }
        expect_rows(&mut cluster, "late", &[2]);
        expect_rows(&mut cluster, "early", &[1]);
    }
}

#[test]
fn copy_restores_from_another_archive_also_after_a_restart() {
    let (original, own) = (Archive::new(), Archive::new());
    let mut cluster = original.start(1, &[]);
    create_archived(&original, &mut cluster, "kept", 1);
    create_archived(&original, &mut cluster, "gone", 2);
    delete(cluster.address(0), "gone");
    wait_catalog(&original, &mut cluster, &[], "marker");
    cluster.stop(0);
    let objects = original.objects("");

    let mut cluster = waiting(1, &["-archive", &own.url]);
    init(&cluster, &["-copy", &original.url]).unwrap();
    own.wait_rows(&mut cluster, &["-database", "kept"], &[1]);
    cluster.kill(0);
    start(&mut cluster);
    expect_rows(&mut cluster, "kept", &[1]);
    undelete(&cluster, "gone");
    expect_rows(&mut cluster, "gone", &[2]);
    assert_eq!(original.objects(""), objects);
}

#[test]
fn restore_from_a_read_only_archive_continues_its_timelines() {
    let is_root = rustix::process::geteuid().is_root();
    if is_root && !are_installed(&["setpriv"]) {
        return;
    }
    let archive = Archive::new();
    let chmod = |mode, name| {
        let mut command = Command::new("chmod");
        command.args(["-R", mode]).arg(archive.path(name));
        assert!(command.status().unwrap().success());
    };
    let mut cluster = archive.start(1, &[]);
    archive.extend(&mut cluster, 1);
    create_archived(&archive, &mut cluster, "acme", 1);
    wait_catalog(&archive, &mut cluster, &[], "marker");
    wipe_all(&mut cluster);

    chmod("a-w", "archive");
    if is_root {
        let restrict = "setpriv --bounding-set=-dac_override --inh-caps=-all";
        let script = format!("#!/bin/sh\nexec {restrict} '{}' \"$@\"", binary().display());
        fs::write(archive.path("restricted"), script).unwrap();
        chmod("u+x", "restricted");
        cluster.use_binary(&archive.path("restricted"));
    }
    cluster.start_node(0);
    fixture::insert(&mut cluster, 2);
    insert(&mut cluster, "acme", 2);
    fixture::wait_problem(&mut cluster, "archive", "Permission denied");
    cluster.stop(0);

    chmod("u+w", "archive");
    cluster.start_node(0);
    archive.wait_rows(&mut cluster, &[], &[1, 2]);
    archive.wait_rows(&mut cluster, &["-database", "acme"], &[1, 2]);
    fixture::wait_healthy(&mut cluster);
    assert_contains(
        &archive.run(&["verify", "-database=default"]).unwrap(),
        "after a restore, branched from timeline 1",
    );
}

#[test]
fn fork_and_restore_return_to_a_time() {
    let archive = Archive::new();
    let mut cluster = archive.start(1, &["-cluster-name", "production"]);
    let address = cluster.address(0).to_owned();
    let fork = |name: &str, source: &str, time: &str| {
        let seed = json!({ "type": "database", "name": source, "timestamp": time });
        api(&address, "POST", "", &json!({ "name": name, "seed": seed }))
    };
    let too_early = now();
    create_archived(&archive, &mut cluster, "acme", 1);
    let between = now();
    insert(&mut cluster, "acme", 2);
    let _ = fork("present", "acme", &now()).expect_json();
    let _ = fork("past", "acme", &between).expect_json();
    fixture::insert(&mut cluster, 7);
    let _ = fork("main", "default", &now()).expect_json();
    expect_rows(&mut cluster, "present", &[1, 2]);
    expect_rows(&mut cluster, "past", &[1]);
    expect_rows(&mut cluster, "main", &[7]);
    let rejected = fork("never", "acme", &too_early);
    assert_contains(&rejected.body, "before the recovery window");
    assert_eq!(rejected.status, 400);
    let rejected = fork("never", "acme", "2200-01-01T00:00:00Z");
    assert_contains(&rejected.body, "in the future");

    let restore = [
        "restore",
        "-yes",
        "-host",
        &address,
        "-database",
        "acme",
        "-at",
        &between,
    ];
    archive.run(&restore).unwrap();
    expect_rows(&mut cluster, "acme", &[1]);
    assert_eq!(fixture::rows(&mut cluster), [7]);
}

#[test]
fn only_writes_use_the_store_and_they_continue_the_timeline() {
    let archive = Archive::new();
    let mut cluster = archive.start(1, &[&SLEEPY[..], &["-archive-pages-int", "1s"]].concat());
    let acme = create_archived(&archive, &mut cluster, "acme", 1);
    for row in 2..=3 {
        // More than the log that a sleeping database keeps.
        let filler = format!("CREATE TABLE filler{row} AS SELECT randomblob(300000)");
        databases::execute(cluster.address(0), "acme", &filler);
        wait_asleep(&mut cluster, &acme);
        insert(&mut cluster, "acme", row);
    }
    wait_asleep(&mut cluster, &acme);

    // Attaching, probing and auditing all list the timelines.
    let timelines = directory(&archive, &acme).join("timelines");
    let events = inotify::init(CreateFlags::NONBLOCK | CreateFlags::CLOEXEC).unwrap();
    inotify::add_watch(&events, &timelines, WatchFlags::ALL_EVENTS).unwrap();
    let was_used = || {
        inotify::Reader::new(&events, &mut [MaybeUninit::uninit(); 512])
            .next()
            .is_ok()
    };
    expect_rows(&mut cluster, "acme", &[1, 2, 3]);
    wait_asleep(&mut cluster, &acme);
    sleep(Duration::from_secs(2));
    assert!(!was_used());

    insert(&mut cluster, "acme", 4);
    wait_asleep(&mut cluster, &acme);
    assert!(was_used());
    assert_eq!(
        archive.restore(&["-database", "acme"]).unwrap().0,
        [1, 2, 3, 4]
    );
    assert_eq!(
        archive.objects(&format!("{}/ltx/9", folder(&acme))).len(),
        1
    );
    assert!(!timelines.join("2.history").exists());
}

#[test]
fn status_follows_the_archive_through_an_outage() {
    let archive = Archive::new();
    let mut cluster = archive.start(1, &[]);
    create_archived(&archive, &mut cluster, "acme", 1);
    // Returns the end of the recovery window, once it differs from `old_end`.
    let wait_status = |cluster: &mut ProcessCluster, lags: bool, old_end: &Value| {
        cluster.wait("the status of the archive", |cluster| {
            let address = at(cluster.address(0), "acme");
            let status = cluster
                .client()
                .json(&address, "/status?key=health.archive")?;
            let end = &status["recovery_window"]["to"];
            let has_lag = status["oldest_unarchived_seconds"].is_number();
            (has_lag == lags && end != old_end)
                .then(|| end.clone())
                .ok_or(status.to_string())
        })
    };
    wait_status(&mut cluster, false, &Value::Null);
    archive.toggle_outage();
    insert(&mut cluster, "acme", 2);
    let end = wait_status(&mut cluster, true, &Value::Null);
    archive.toggle_outage();
    wait_status(&mut cluster, false, &end);
    archive.wait_rows(&mut cluster, &["-database", "acme"], &[1, 2]);
}

/// The new replica starts from a snapshot, and leads a moment later.
#[test]
fn moving_a_busy_database_leaves_no_gap() {
    let archive = Archive::new();
    let mut cluster = archive.start(3, &[&SLEEPY[..], &["-database-replicas=1"]].concat());
    // Requests go to the first node, which must stay.
    let mut names = (0..).map(|number| format!("tenant{number}"));
    let (name, tenant, holder) = loop {
        let name = names.next().unwrap();
        let tenant = create_archived(&archive, &mut cluster, &name, 1);
        if let holder @ 1.. = databases::holders(&tenant)[0] {
            break (name, tenant, format!("node{}", holder + 1));
        }
    };
    // More than the log that a sleeping database keeps.
    let filler = "CREATE TABLE filler AS SELECT randomblob(300000)";
    databases::execute(cluster.address(0), &name, filler);
    wait_asleep(&mut cluster, &tenant);

    let (host, mut row) = (cluster.address(0).to_owned(), 2);
    insert(&mut cluster, &name, row);
    let remove = move || run(&["members", "remove", &holder, "-yes", "-host", &host]);
    let removal = std::thread::spawn(remove);
    while !removal.is_finished() {
        row += 1;
        insert(&mut cluster, &name, row);
    }
    printed(&removal.join().unwrap()).unwrap();
    archive.wait_rows(
        &mut cluster,
        &["-database", &name],
        &Vec::from_iter(1..=row),
    );
    archive.run(&["verify", "-database", &name]).unwrap();
    let timelines = directory(&archive, &tenant).join("timelines");
    assert!(!timelines.join("2.history").exists());
}

#[test]
fn retention_expires_history_but_not_the_last_state() {
    let archive = Archive::new();
    let flags = [
        "-archive-pages-int=1s",
        "-archive-copy-int=1s",
        "-archive-keep=1s",
    ];
    let mut cluster = archive.start(1, &[&flags[..], &["-database-sleep-after=2s"]].concat());
    let acme = create_archived(&archive, &mut cluster, "acme", 1);
    let first = archive
        .objects(&format!("{}/ltx/9", folder(&acme)))
        .remove(0);
    let mut rows = vec![1];
    for row in (2..120).take_while(|_| first.exists()) {
        insert(&mut cluster, "acme", row);
        rows.push(row);
        sleep(Duration::from_millis(500));
    }
    assert!(!first.exists());
    wait_asleep(&mut cluster, &acme);
    wipe_all(&mut cluster);
    cluster.start_node(0);
    expect_rows(&mut cluster, "acme", &rows);
}

#[test]
fn recovered_databases_continue_their_archives() {
    let archive = Archive::new();
    let mut cluster = archive.start(3, &[]);
    // Each database is named after the source that it is recovered from.
    let names = ["archive", "survivor"];
    for name in names {
        create_archived(&archive, &mut cluster, name, 1);
        let address = at(cluster.address(0), name);
        cluster.wait("the survivor to have the row", |it| {
            let mut rows = it.client().query(&address, "none", "SELECT v FROM t")?;
            rows.pop().ok_or_else(String::new)
        });
    }
    fixture::kill_all(&mut cluster);
    fixture::write_peers_file(&cluster);
    cluster.start_node(0);
    cluster.wait_ready(0);
    for name in names {
        // A survivor needs no archive, which then cannot learn of the recovery.
        let toggle_outage = || (name == "survivor").then(|| archive.toggle_outage());
        toggle_outage();
        cluster.wait("the recovery", |it| {
            super::recover::recover(it, &["-yes", "-from", name, name])
        });
        expect_rows(&mut cluster, name, &[1]);
        toggle_outage();
        insert(&mut cluster, name, 2);
        archive.wait_rows(&mut cluster, &["-database", name], &[1, 2]);
    }
    wait_catalog(&archive, &mut cluster, &[], "marker");
    fixture::wait_healthy(&mut cluster);
}

#[test]
fn emptied_archive_is_refilled_with_the_sleeping_databases() {
    let archive = Archive::new();
    let flags = [&SLEEPY[..], &["-archive-pages-int=1s"]].concat();
    let mut cluster = archive.start(3, &flags);
    let tenants = Vec::from_iter((0..3).map(|row| (format!("tenant{row}"), row)));
    for (name, row) in &tenants {
        create_archived(&archive, &mut cluster, name, *row);
    }
    for follows_manual in [false, true] {
        for (name, _) in &tenants {
            let tenant = record(cluster.address(0), name);
            wait_asleep(&mut cluster, &tenant);
        }
        fs::rename(
            archive.path("archive"),
            archive.path(&follows_manual.to_string()),
        )
        .unwrap();
        fs::create_dir_all(archive.path("archive")).unwrap();
        if follows_manual {
            archive.run(&["archive", "snapshot", "--wait=60"]).unwrap();
            archive.run(&["archive", "acknowledge"]).unwrap();
            assert_contains(&archive.run(&["verify"]).unwrap(), "all 5 databases");
        } else {
            for (name, row) in &tenants {
                archive.wait_rows(&mut cluster, &["-database", name], &[*row]);
            }
            cluster.wait("the catalog", |_| archive.run(&["archive", "acknowledge"]));
        }
        fixture::wait_healthy(&mut cluster);
    }
    wipe_all(&mut cluster);
    (0..3).for_each(|node| cluster.start_node(node));
    for (name, row) in &tenants {
        expect_rows(&mut cluster, name, &[*row]);
    }
}

#[test]
fn damage_of_sleeping_databases_is_reported_until_it_is_repaired() {
    let archive = Archive::new();
    let mut cluster = archive.start(1, &[&SLEEPY[..], &["-archive-pages-int=1s"]].concat());
    let [missing, corrupt] =
        ["missing", "corrupt"].map(|name| create_archived(&archive, &mut cluster, name, 1));
    wait_asleep(&mut cluster, &missing);
    wait_asleep(&mut cluster, &corrupt);
    cluster.stop(0);
    fs::remove_dir_all(directory(&archive, &missing)).unwrap();
    fixture::flip_bit(
        &archive.objects(&format!("{}/ltx/9", folder(&corrupt)))[0],
        120,
    );
    let output = archive.run(&["verify"]).unwrap_err();
    for part in [
        "missing: FAILED",
        "corrupt: FAILED",
        "_catalog: ok",
        "2 of 4",
    ] {
        assert_contains(&output, part);
    }
    start(&mut cluster);
    for name in ["missing", "corrupt"] {
        archive.wait_rows(&mut cluster, &["-database", name], &[1]);
    }
    cluster.kill(0);
    start(&mut cluster);
    fixture::wait_problem(&mut cluster, "archive_verification", "1 of the databases");
    archive.run(&["archive", "acknowledge"]).unwrap();
    fixture::wait_healthy(&mut cluster);
    let wait_unverified = |cluster: &mut ProcessCluster, expected: u64| {
        cluster.wait("the times of the verifications", |cluster| {
            let path = "/status?key=health.archive.never_verified";
            let count = cluster.client().json(cluster.address(0), path)?;
            (count == expected).then_some(()).ok_or(count.to_string())
        });
    };
    create_archived(&archive, &mut cluster, "new", 1);
    wait_unverified(&mut cluster, 1);
    archive.run(&["verify"]).unwrap();
    wait_unverified(&mut cluster, 0);
}

#[test]
fn database_that_is_purged_during_a_verification_does_not_fail_it() {
    let archive = Archive::new();
    let mut cluster = archive.start(1, &[]);
    let acme = create_archived(&archive, &mut cluster, "acme", 1);
    cluster.stop(0);
    // The first copy is the archive between the purge and its arrival in the archived catalog.
    copy(&archive.path("archive"), &archive.path("away"));
    fs::remove_dir_all(archive.path("away").join(folder(&acme))).unwrap();
    start(&mut cluster);
    let host = ["-host", cluster.address(0)];
    printed(&run(&[
        &["database", "delete", "acme", "-purge", "-yes"],
        &host[..],
    ]
    .concat()))
    .unwrap();
    wait_catalog(&archive, &mut cluster, &[], "marker");
    cluster.stop(0);
    archive.toggle("archive");
    let mut verify = Command::new(binary());
    verify.args(["verify", &archive.url]);
    let mut verify = verify
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut notes = BufReader::new(verify.stderr.take().unwrap()).lines();
    let is_retrying = notes.any(|line| line.unwrap().contains("Trying again"));
    archive.toggle("archive");
    assert!(verify.wait().unwrap().success() && is_retrying);
}

#[test]
fn loss_of_the_archived_catalog_has_the_sleeping_databases_reviewed() {
    let archive = Archive::new();
    let mut cluster = archive.start(1, &SLEEPY);
    let acme = create_archived(&archive, &mut cluster, "acme", 1);
    wait_asleep(&mut cluster, &acme);
    cluster.stop(0);
    fs::remove_dir_all(archive.path("archive/databases")).unwrap();
    start(&mut cluster);
    create(cluster.address(0), "other");
    archive.wait_rows(&mut cluster, &["-database", "acme"], &[1]);
}

#[test]
fn reused_name_is_ambiguous_until_one_database_is_purged() {
    let archive = Archive::new();
    let mut cluster = archive.start(1, &[]);
    let address = cluster.address(0).to_owned();
    let old = create_archived(&archive, &mut cluster, "acme", 1);
    delete(&address, "acme");
    create(&address, "acme");
    let new = directory(&archive, &record(&address, "acme"));
    let restore = |name| archive.restore(&["-database", name]);
    let error = cluster.wait("a second label", |_| {
        restore("acme").err().ok_or_else(String::new)
    });
    assert_contains(&error, &format!("{}/{}", archive.url, folder(&old)));

    let _ = api(&address, "DELETE", "/acme?purge", &Value::Null).expect_json();
    cluster.wait("the purge", |_| {
        (!new.exists()).then_some(()).ok_or_else(String::new)
    });
    assert_eq!(restore("acme").unwrap().0, [1]);
    assert_contains(&restore("other").unwrap_err(), "no database named other");
}

#[test]
fn auto_backup_warns_until_an_archive_covers_the_sleeping_databases() {
    let archive = Archive::new();
    let (file, sub) = (
        archive.path("backup.json"),
        json!({ "dir": archive.path(""), "name": "b" }),
    );
    let config = json!({ "version": 1, "type": "file", "interval": "1s", "sub": sub });
    fs::write(&file, config.to_string()).unwrap();
    let flags = [&["-auto-backup", file.to_str().unwrap()], &SLEEPY[..]].concat();
    let mut cluster = ProcessCluster::start(1, &Formation::Join, &flags);
    create(cluster.address(0), "acme");
    let acme = record(cluster.address(0), "acme");
    fixture::wait_problem(
        &mut cluster,
        "auto_backup",
        "named databases have no backup",
    );
    for row in 1..=2 {
        if row == 2 {
            // This time the archive has the database, but will lack its last commit.
            cluster.stop(0);
            cluster.arguments(0).remove(0);
            start(&mut cluster);
        }
        insert(&mut cluster, "acme", row);
        wait_asleep(&mut cluster, &acme);
        cluster.stop(0);
        let flag = format!("-archive={}", archive.url);
        cluster.arguments(0).insert(0, flag);
        start(&mut cluster);
        archive.wait_rows(
            &mut cluster,
            &["-database", "acme"],
            &Vec::from_iter(1..=row),
        );
        fixture::wait_healthy(&mut cluster);
    }
}

/// A node resolves the link when it starts, so the last one writes to a directory of its own.
#[test]
fn another_store_behind_the_same_url_is_reported_and_made_up_for() {
    let archive = Archive::new();
    let link_to = |name: &str| {
        fs::create_dir_all(archive.path(name)).unwrap();
        drop(fs::remove_file(archive.path("archive")));
        std::os::unix::fs::symlink(archive.path(name), archive.path("archive")).unwrap();
    };
    link_to("shared");
    let mut cluster = archive.start(3, &SLEEPY);
    let restart_on = |cluster: &mut ProcessCluster, name: &str| {
        assert!(cluster.stop(2).success());
        link_to(name);
        cluster.start_node(2);
        cluster.wait_all_ready();
    };
    fixture::wait_healthy(&mut cluster);
    restart_on(&mut cluster, "private");
    let mut names = (0..60).map(|number| format!("db{number}"));
    let misplaced = names.find(|name| {
        create(cluster.address(0), name);
        insert(&mut cluster, name, 1);
        let record = record(cluster.address(0), name);
        wait_asleep(&mut cluster, &record);
        directory(&archive, &record).exists()
    });
    cluster.wait_problem(0, "archive_config", &["node3", "shared file system"]);
    cluster.wait_problem(0, "archive_timeline", &["may lack named databases"]);

    restart_on(&mut cluster, "shared");
    fixture::wait_healthy(&mut cluster);
    let restored = archive.restore(&["-database", &misplaced.unwrap()]);
    assert_eq!(restored.unwrap().0, [1]);
}

#[test]
fn voter_with_its_own_key_or_without_the_archive_is_critical() {
    let archive = Archive::new();
    let [key, new] = ["key", "new"].map(|name| archive.path(name).display().to_string());
    let [old_text, new_text] = [&key, &new].map(|file| {
        printed(&run(&["archive", "keygen", file])).unwrap();
        fs::read_to_string(file).unwrap()
    });
    let mut cluster = archive.start(3, &["-archive-key", &key]);
    create(cluster.address(0), "acme");
    assert!(cluster.stop(2).success());
    fs::write(&key, new_text + &old_text).unwrap();
    cluster.start_node(2);
    cluster.wait_problem(0, "archive_config", &["node3", "-archive-key"]);
    restart_with(&mut cluster, 2, "-archive", None);
    cluster.wait_problem(0, "archive_config", &["node3", "critical"]);
}

#[test]
fn node_without_the_key_archives_no_new_database() {
    let archive = Archive::new();
    let key = archive.path("key").display().to_string();
    printed(&run(&["archive", "keygen", &key])).unwrap();
    let mut cluster = archive.start(1, &["-archive-key", &key]);
    fixture::wait_healthy(&mut cluster);
    restart_with(&mut cluster, 0, "-archive-key", None);
    create(cluster.address(0), "acme");
    insert(&mut cluster, "acme", 1);
    cluster.wait_problem(0, "archive", &["acme", "-archive-key"]);
    restart_with(&mut cluster, 0, "-archive-key", Some(&key));
    archive.wait_rows(
        &mut cluster,
        &["-database", "acme", "-archive-key", &key],
        &[1],
    );
}

#[test]
fn restore_in_place_keeps_tokens_and_can_be_undone() {
    let archive = Archive::new();
    let mut cluster = archive.start(3, &[&SLEEPY[..], &[OPEN_USERS]].concat());
    let record = create_archived(&archive, &mut cluster, "acme", 1);
    let token = databases::token(cluster.address(0), "acme");
    let tenant = format!("token:{token}@{}", at(cluster.address(1), "acme"));
    // The load then takes several log entries.
    databases::execute(
        cluster.address(0),
        "acme",
        "CREATE TABLE large AS SELECT randomblob(2000000)",
    );
    let before = now();
    let mut rows = vec![1];
    for (row, address) in (2..).zip(cluster.addresses()) {
        let restore = |point: [&str; 2]| {
            printed(&run(&[
                &["database", "restore", "acme", "-host", &address],
                &point[..],
            ]
            .concat()))
        };
        // This commit is not archived yet.
        insert(&mut cluster, "acme", row);
        rows.push(row);
        let output = restore(["-at", &before]).unwrap();
        expect_rows_at(&mut cluster, &tenant, &[1]);
        if row == 2 {
            wait_asleep(&mut cluster, &record);
            restore(["-at", "2001-01-01T00:00:00Z"]).unwrap_err();
            restore(["-position", &format!("{:032x}-3", 1)]).unwrap_err();
        }
        restore(["-position", output.split_whitespace().last().unwrap()]).unwrap();
        expect_rows_at(&mut cluster, &tenant, &rows);
    }
    archive.wait_rows(&mut cluster, &["-database", "acme"], &rows);
}

#[test]
fn restore_in_place_is_refused_if_it_cannot_be_undone() {
    let archive = Archive::new();
    let mut cluster = archive.start(1, &[]);
    let record = create_archived(&archive, &mut cluster, "acme", 1);
    let point = json!({ "timestamp": now() });
    for rows in [&[1, 2][..], &[1, 2, 3]] {
        insert(&mut cluster, "acme", rows[rows.len() - 1]);
        archive.wait_rows(&mut cluster, &["-database", "acme"], rows);
    }
    let objects = archive.objects(&format!("{}/wallaby", folder(&record)));
    let newest = objects
        .iter()
        .max_by_key(|it| it.metadata().unwrap().modified().unwrap())
        .unwrap();
    let mut bytes = fs::read(newest).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    fs::write(newest, bytes).unwrap();
    let response = api(cluster.address(0), "POST", "/acme/restore", &point);
    assert_contains(&response.body, "could not undo");
    expect_rows(&mut cluster, "acme", &[1, 2, 3]);
}
