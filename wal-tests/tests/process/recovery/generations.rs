//! What `--auto-backup` keeps, and what the status says about it.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::databases::execute;
use wal_tests::process::run;

use super::fixture::{self, Archive, Clock, assert_contains, printed, rows_in, start};

/// One node that backs up to `dir/db`.
fn prepare(archive: &Archive, dir: &Path, fields: &Value) -> ProcessCluster {
    let mut config = json!({"version": 1, "type": "file", "interval": "1s", "no_compress": true,
                            "sub": {"dir": dir, "name": "db"}});
    let all = config.as_object_mut().unwrap();
    all.extend(fields.as_object().unwrap().clone());
    let file = archive.path("backup.json");
    fs::write(&file, config.to_string()).unwrap();
    fs::create_dir_all(dir).unwrap();
    ProcessCluster::prepare(
        1,
        &Formation::Join,
        &["-auto-backup", file.to_str().unwrap()],
    )
}

/// Replaces the rows with one, and waits for its backup.
#[track_caller]
fn back_up(cluster: &mut ProcessCluster, dir: &Path, row: i64) {
    let sql = format!("DROP TABLE IF EXISTS t; CREATE TABLE t AS SELECT {row} AS v");
    execute(cluster.address(0), "default", &sql);
    cluster.wait("the backup", |_| {
        let rows = dir
            .join("db")
            .exists()
            .then(|| rows_in(&dir.join("db"), "t"));
        (rows == Some(vec![row]))
            .then_some(())
            .ok_or(format!("{rows:?}"))
    });
}

/// The rows of all earlier generations.
fn kept_rows(dir: &Path) -> Vec<i64> {
    let files = (1..=7).map(|day| dir.join(format!("day{day}_db")));
    let files = files.filter(|file| file.exists());
    let mut rows = Vec::from_iter(files.flat_map(|file| rows_in(&file, "t")));
    rows.sort_unstable();
    rows
}

#[test]
fn last_good_backup_survives_a_mistake_after_two_idle_weeks_and_24_backups() {
    let archive = Archive::new();
    let dir = archive.path("backups");
    let mut cluster = prepare(&archive, &dir, &json!({}));
    let Some(clock) = Clock::install(&mut cluster, archive.path("clock")) else {
        return;
    };
    // Each day begins when the test says so.
    let now = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs();
    let set_day = |day: u64| clock.set(&format!("+{}", (day + 1) * 86_400 - now % 86_400 + 60));
    set_day(0);
    start(&mut cluster);
    back_up(&mut cluster, &dir, 1);
    back_up(&mut cluster, &dir, 2);
    assert_eq!(kept_rows(&dir), [1]);
    cluster.stop(0);
    set_day(14);
    start(&mut cluster);
    for backup in 1..=24 {
        set_day(14 + backup / 13);
        back_up(&mut cluster, &dir, 100 + i64::try_from(backup).unwrap());
    }
    assert_eq!(kept_rows(&dir), [2, 112]);
}

#[test]
fn recoverable_needs_a_stored_backup() {
    let archive = Archive::new();
    let dir = archive.path("backups");
    let mut cluster = prepare(&archive, &dir, &json!({"interval": "1h", "generations": 0}));
    // An interrupted upload has left this.
    fs::write(dir.join("db#1"), "part").unwrap();
    start(&mut cluster);
    let empty = cluster.wait("a healthy status", fixture::status);
    assert_contains(&empty, "starts with its first write");
    assert!(!empty.contains("Recoverable: yes") && !dir.join("db").exists());
    fixture::insert(&mut cluster, 1);
    cluster.wait("the first backup", |cluster| {
        let output = fixture::status(cluster)?;
        output
            .contains("Recoverable: yes")
            .then_some(())
            .ok_or(output)
    });
    assert!(dir.join("db").exists() && !dir.join("db#1").exists());

    cluster.stop(0);
    let inside = cluster.data_dir(0).join("backups");
    drop(prepare(&archive, &inside, &json!({})));
    start(&mut cluster);
    cluster.wait_problem(0, "auto_backup", &["inside the data directory"]);
    assert_contains(&fixture::status(&cluster).unwrap_err(), "Recoverable: no");
}

#[test]
fn interrupted_upload_to_an_archive_is_removed() {
    let archive = Archive::new();
    let mut cluster = archive.start(1, &[]);
    archive.extend(&mut cluster, 1);
    cluster.kill(0);
    let left = archive.path("archive/ltx/9/0000000000000001-0000000000000099.ltx#1");
    fs::write(&left, "part").unwrap();
    start(&mut cluster);
    cluster.wait("the removal", |_| {
        (!left.exists()).then_some(()).ok_or_else(String::new)
    });
    archive.run(&["verify"]).unwrap();
}

#[test]
fn retention_that_could_be_months_is_rejected() {
    let data = Archive::new().path("data").display().to_string();
    let check = |keep| {
        printed(&run(&[
            "serve",
            "-check-config",
            "-archive-keep",
            keep,
            &data,
        ]))
    };
    assert_contains(&check("6m").unwrap_err(), "write 180d or 0h6m");
    for keep in ["180d", "0h6m", "1h30m"] {
        check(keep).unwrap();
    }
}
