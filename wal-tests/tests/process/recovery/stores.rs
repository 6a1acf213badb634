//! The quirks of the stores that people use, in an imitation of their documented behaviour.

use std::fs;
use std::process::Command;

use serde_json::{Value, json};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::databases::{self, wait_asleep};
use wal_tests::process::binary;
use wal_tests::s3_imitation::{Imitation, Object, Quirk};

use super::databases::{create_archived, expect_rows};
use super::fixture::{self, Archive, assert_contains, printed, start, wait_healthy, wipe_all};
use super::mistakes::command;

/// One node that archives to the store.
fn archiving(store: &Imitation, flags: &[&str]) -> (Archive, ProcessCluster) {
    let mut archive = Archive::new();
    archive.url = format!("s3://key:secret@bucket/a?endpoint={}", store.endpoint());
    let cluster = archive.start(1, flags);
    (archive, cluster)
}

/// Writes a file for `--auto-backup`, with `fields` among those of the bucket.
fn backup_file(archive: &Archive, store: &Imitation, fields: &Value) -> String {
    let mut sub = json!({"endpoint": store.endpoint(), "bucket": "bucket", "path": "backups/db",
                         "access_key_id": "key", "secret_access_key": "secret"});
    let all = sub.as_object_mut().unwrap();
    all.extend(fields.as_object().unwrap().clone());
    let config = json!({"version": 1, "type": "s3", "interval": "1s", "sub": sub});
    let file = archive.path("backup.json");
    fs::write(&file, config.to_string()).unwrap();
    file.display().to_string()
}

fn backing_up(file: &str) -> ProcessCluster {
    let mut cluster = ProcessCluster::start(1, &Formation::Join, &["-auto-backup", file]);
    databases::execute(
        cluster.address(0),
        "default",
        "CREATE TABLE t AS SELECT 1 AS v",
    );
    cluster.wait_leader();
    cluster
}

#[track_caller]
fn wait_recoverable(cluster: &mut ProcessCluster) -> String {
    cluster.wait("a stored backup", |cluster| {
        let output = fixture::status(cluster)?;
        let is_recoverable = output.contains("Recoverable: yes");
        is_recoverable.then(|| output.clone()).ok_or(output)
    })
}

#[track_caller]
fn assert_restores(file: &str) {
    let mut copy = ProcessCluster::start(1, &Formation::Join, &["-auto-restore", file]);
    assert_eq!(fixture::rows(&mut copy), [1]);
}

#[test]
fn archive_needs_no_setting_for_r2_locks_regions_or_conflicts() {
    use Quirk::{Conflicts, ObjectLock, R2, Region};
    let store = Imitation::start(&[R2, ObjectLock, Region("eu-north-1"), Conflicts]);
    let (archive, mut cluster) = archiving(&store, &[]);
    for row in 1..=2 {
        archive.extend(&mut cluster, row);
    }
    let status = wait_recoverable(&mut cluster);
    assert_contains(&status, &format!("Store: endpoint {},", store.endpoint()));
    archive.run(&["verify"]).unwrap();
    assert!(store.state().conflicts > 2);
    assert_eq!(fixture::timeline(&mut cluster), "1");
    assert!(!cluster.log_text(0).contains("another writer"));
}

#[test]
fn permanent_error_is_reported_at_once_with_its_remedy() {
    let store = Imitation::start(&[Quirk::NoParts]);
    let (archive, mut cluster) = archiving(&store, &[]);
    fixture::insert(&mut cluster, 1);
    let texts = ["501", "lacks a feature of S3"];
    cluster.wait_problem(0, "archive", &texts);
    let mut other = backing_up(&backup_file(&archive, &store, &json!({})));
    other.wait("the failure", |other| {
        let output = fixture::status(other).unwrap_err();
        assert!(!output.contains("Recoverable: yes"), "{output}");
        output.contains("501").then_some(()).ok_or(output)
    });
    other.wait_problem(0, "auto_backup", &texts);
    store.state().quirks.clear();
    wait_recoverable(&mut other);
    archive.extend(&mut cluster, 2);
}

#[test]
fn automatic_backup_needs_no_right_to_list_or_delete() {
    let store = Imitation::start(&[Quirk::NoListing, Quirk::NoDeletion, Quirk::NoReading]);
    let archive = Archive::new();
    let file = backup_file(&archive, &store, &json!({}));
    let mut cluster = backing_up(&file);
    // It must not take a backup that it may not read for a missing one.
    cluster.wait_problem(0, "auto_backup", &["403", "permissions"]);
    assert!(!store.state().objects.contains_key("backups/db"));
    store.state().quirks.pop();
    wait_recoverable(&mut cluster);
    assert_restores(&file);
    fixture::insert(&mut cluster, 2);
    cluster.wait("a generation", |_| {
        let keys = Vec::from_iter(store.state().objects.keys().cloned());
        let is_kept = keys.iter().any(|key| key.starts_with("backups/day"));
        is_kept.then_some(()).ok_or(format!("{keys:?}"))
    });
}

#[test]
fn fields_of_a_file_for_rqlite_take_effect() {
    let store = Imitation::start(&[Quirk::VirtualHosts]);
    let archive = Archive::new();
    let fields = json!({
        "endpoint": format!("http://localhost:{}", store.port()), "force_path_style": false,
        "path": "/backups/db", "server_side_encryption": "aws:kms", "sse_kms_key_id": "alias/db",
    });
    let file = backup_file(&archive, &store, &fields);
    wait_recoverable(&mut backing_up(&file));
    assert_restores(&file);
    let Object { bytes, headers, .. } = store.state().objects.remove("backups/db").unwrap();
    assert_eq!(headers["x-amz-server-side-encryption"], "aws:kms");
    let key = &headers["x-amz-server-side-encryption-aws-kms-key-id"];
    assert_eq!(key, "alias/db");

    // rqlite keeps the slash in the key. A name with dots cannot be part of a host name.
    let object = Object {
        bytes,
        ..Object::default()
    };
    store.state().objects.insert("/backups/db".into(), object);
    assert_restores(&file);
    store.state().quirks.clear();
    let dotted = json!({"bucket": "my.bucket", "path": "/backups/db", "force_path_style": false});
    assert_restores(&backup_file(&archive, &store, &dotted));
}

#[test]
fn endpoint_of_a_variable_never_overrides_the_location() {
    let (store, other) = (Imitation::start(&[]), Imitation::start(&[]));
    let archive = Archive::new();
    let data = archive.path("data").display().to_string();
    let url = format!("s3://bucket/a?endpoint={}", store.endpoint());
    let file = backup_file(&archive, &store, &json!({}));
    let serve = |flags: &[&str], variables: &[(&str, &str)]| {
        let mut command = Command::new(binary());
        command.arg("serve").args(flags).arg(&data);
        command
            .env("HOME", archive.path(""))
            .envs(variables.to_vec());
        printed(&command.output().unwrap())
    };
    let key = [("AWS_ACCESS_KEY_ID", "a"), ("AWS_SECRET_ACCESS_KEY", "b")];
    let elsewhere = other.endpoint();
    let variables = [key[0], key[1], ("AWS_ENDPOINT_URL_S3", &elsewhere)];
    for location in [["-archive", &url], ["-auto-backup", &file]] {
        for mode in ["-check-config=true", "-check-config=false"] {
            let error = serve(&[location[0], location[1], mode], &variables).unwrap_err();
            assert_contains(&error, &store.endpoint());
            assert_contains(&error, &format!("AWS_ENDPOINT_URL_S3 is {elsewhere}"));
        }
    }
    let shown = serve(&["-check-config", "-archive=s3://bucket/a"], &variables).unwrap();
    assert_contains(&shown, &format!("--archive uses endpoint {elsewhere}"));

    fs::create_dir(archive.path(".aws")).unwrap();
    fs::write(
        archive.path(".aws/config"),
        "[default]\ncredential_process = a",
    )
    .unwrap();
    let error = serve(&["-check-config", "-archive", &url], &[]).unwrap_err();
    assert_contains(&error, "`credential_process`, which Wallaby cannot use");
    assert!(other.state().requests.is_empty());
}

#[test]
fn purge_that_the_bucket_denies_stays_in_the_status() {
    let store = Imitation::start(&[Quirk::NoDeletion]);
    let (archive, mut cluster) = archiving(&store, &[]);
    let record = create_archived(&archive, &mut cluster, "acme", 1);
    command(&cluster, &["database", "delete", "acme", "-purge", "-yes"]);
    cluster.wait_problem(0, "archive_retention", &["purged database acme"]);
    store.state().quirks.clear();
    let id = record["DbId"].as_str().unwrap();
    cluster.wait("the purge", |cluster| {
        let problems = fixture::problems(cluster)?;
        let remains = store.state().objects.keys().any(|key| key.contains(id));
        let is_done = problems.is_empty() && !remains;
        is_done.then_some(()).ok_or(format!("{problems:?}"))
    });
}

#[test]
fn status_is_healthy_only_once_a_cold_archive_can_be_restored() {
    let store = Imitation::start(&[]);
    let flags = ["-database-sleep-after=300ms", "-cluster-name=production"];
    let (archive, mut cluster) = archiving(&store, &flags);
    archive.extend(&mut cluster, 1);
    create_archived(&archive, &mut cluster, "acme", 1);
    // The second timeline is the default only as long as its record can be read.
    wait_healthy(&mut cluster);
    wipe_all(&mut cluster);
    start(&mut cluster);
    archive.extend(&mut cluster, 2);
    expect_rows(&mut cluster, "acme", &[1]);
    let record = databases::record(cluster.address(0), "acme");
    wait_asleep(&mut cluster, &record);
    wait_healthy(&mut cluster);
    // A rule by age spares only the newest log objects.
    for (key, object) in &mut store.state().objects {
        object.is_cold = !key.ends_with(".log");
    }
    let is_warm = |key: &str| !store.state().objects[key].is_cold;
    cluster.wait("new snapshots", |cluster| {
        let status = fixture::status(cluster)?;
        archive.restore(&[])?;
        archive.restore(&["-database=acme"])?;
        let records = ["a/timelines/1.history", "a/timelines/2.history"];
        records.into_iter().all(is_warm).then_some(()).ok_or(status)
    });
    wipe_all(&mut cluster);
    start(&mut cluster);
    assert_eq!(fixture::rows(&mut cluster), [1, 2]);
    expect_rows(&mut cluster, "acme", &[1]);
}

#[test]
fn proxy_gets_only_the_requests_of_its_scheme_and_none_for_loopback() {
    let (store, unused) = (Imitation::start(&[]), Imitation::start(&[]));
    // Only the proxy knows this name.
    let flags = [
        "-archive=s3://key:secret@bucket/a?endpoint=http://store.invalid",
        "-cdc-config=http://hook.invalid/bucket/events",
    ];
    let mut cluster = ProcessCluster::prepare(1, &Formation::Join, &flags);
    let (proxy, other) = (store.endpoint(), unused.endpoint());
    let variables = [
        ("http_proxy", &*proxy),
        ("HTTPS_PROXY", &other),
        ("ALL_PROXY", &other),
        ("no_proxy", "example"),
    ];
    for (name, value) in variables {
        cluster.set_variable(name, value);
    }
    start(&mut cluster);
    fixture::insert(&mut cluster, 1);
    wait_healthy(&mut cluster);
    cluster.wait("the webhook", |_| {
        let requests = store.state().requests.join("\n");
        let has_posted = requests.contains("POST http://hook.invalid/bucket/events");
        has_posted.then_some(()).ok_or(requests)
    });
    let mut status = Command::new(binary());
    status.args(["status", "-wait", "-host", cluster.address(0)]);
    printed(&status.envs(variables).output().unwrap()).unwrap();
    assert!(!store.state().requests.concat().contains("/status"));
    assert!(unused.state().requests.is_empty());
}
