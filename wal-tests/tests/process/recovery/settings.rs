//! A restore keeps the settings that were made at run time.

use std::fs;

use serde_json::{Value, json};
use wal_tests::client::Outcome;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::process::run;

use super::fixture::{Archive, assert_contains, insert, printed, rows, start, wipe_all};

const SCHEMA: &str = "CREATE TABLE IF NOT EXISTS child(v REFERENCES t)";

/// Returns the statement's error, and the index of its commit.
fn execute(cluster: &mut ProcessCluster, sql: &str) -> (Option<String>, Option<u64>) {
    cluster.wait(sql, |cluster| {
        match cluster.client().execute_sql(cluster.address(0), sql) {
            Outcome::Completed(it) => Ok((it.error().map(String::from), it.raft_index)),
            other => Err(format!("{other:?}")),
        }
    })
}

fn changes(cluster: &mut ProcessCluster, action: &str) -> String {
    cluster.wait(action, |cluster| {
        printed(&run(&["changes", action, "-host", cluster.address(0)]))
    })
}

/// Whether an orphan is rejected, and whether the feed has a new row.
fn in_effect(cluster: &mut ProcessCluster) -> (bool, bool) {
    let (error, _) = execute(cluster, "INSERT INTO child VALUES(999)");
    let _ = execute(cluster, "INSERT INTO child VALUES(NULL)");
    let is_captured = changes(cluster, "status").contains("capture: on");
    if is_captured {
        let path = "/db/changes?from=start";
        let feed = cluster.client().get(cluster.address(0), path).unwrap();
        assert_contains(&feed.body, "\"child\"");
    }
    (error.is_some(), is_captured)
}

/// The settings of an archived state, as `wallaby restore` reports them.
fn archived(archive: &Archive, flags: &[&str]) -> Result<Value, String> {
    let file = archive.path("settings.db");
    drop(fs::remove_file(&file));
    let arguments = ["restore", "-json", &archive.url, file.to_str().unwrap()];
    let output = run(&[&arguments, flags].concat());
    printed(&output)?;
    let output: Value = serde_json::from_slice(&output.stdout).unwrap();
    Ok(output["restored"]["settings"].clone())
}

fn wait_archived(archive: &Archive, cluster: &mut ProcessCluster, expected: &Value) {
    cluster.wait("the settings to be archived", |_| {
        let found = archived(archive, &[])?;
        (found == *expected).then_some(()).ok_or(found.to_string())
    });
}

#[test]
fn node_without_its_settings_file_does_not_start() {
    let archive = Archive::new();
    let mut cluster = archive.start(1, &[]);
    insert(&mut cluster, 1);
    assert!(cluster.stop(0).success());
    fs::remove_file(cluster.data_dir(0).join("settings")).unwrap();
    cluster.start_node(0);
    assert!(!cluster.wait_end(0).success());
    assert_contains(&cluster.log_text(0), "settings are missing");
}

#[test]
fn auto_restore_keeps_foreign_keys_and_capture() {
    let archive = Archive::new();
    let mut cluster = archive.start(1, &["-archive-pages-int=1s"]);
    insert(&mut cluster, 1);
    let _ = execute(&mut cluster, SCHEMA);
    changes(&mut cluster, "enable");
    // The second restore reads a timeline whose log starts after the settings were made.
    for row in [2, 3] {
        archive.extend(&mut cluster, row);
        wipe_all(&mut cluster);
        start(&mut cluster);
        assert_eq!(rows(&mut cluster), Vec::from_iter(1..=row));
        assert_eq!(in_effect(&mut cluster), (true, true));
    }
    // This commit changes no data.
    changes(&mut cluster, "disable");
    let off = json!({"foreign_keys": true, "change_capture": false});
    wait_archived(&archive, &mut cluster, &off);
    wipe_all(&mut cluster);
    start(&mut cluster);
    assert_eq!(in_effect(&mut cluster), (true, false));
    cluster.assert_healthy_logs();
}

#[test]
fn point_in_time_restore_turns_on_the_settings_of_that_time() {
    let archive = Archive::new();
    let mut source = archive.start(1, &[]);
    archive.extend(&mut source, 1);
    let earlier = execute(&mut source, SCHEMA).1.unwrap();
    changes(&mut source, "enable");
    let both = json!({"foreign_keys": true, "change_capture": true});
    wait_archived(&archive, &mut source, &both);
    drop(source);
    assert_contains(&archive.restore(&[]).unwrap().1, "wallaby changes enable");

    let mut cluster = ProcessCluster::start(1, &Formation::Join, &[]);
    let earlier = format!("--index={earlier}");
    let host = cluster.address(0).to_owned();
    for (flags, expected) in [
        (&[&*earlier][..], (true, false)),
        (&["--tables=t,child"], (true, false)),
        (&[], (true, true)),
        // The consumers of a running cluster are never turned off.
        (&[&*earlier], (true, true)),
    ] {
        let restore = ["restore", "--yes", "-host", &host];
        archive.run(&[&restore, flags].concat()).unwrap();
        assert_eq!(in_effect(&mut cluster), expected, "{flags:?}");
    }
}
