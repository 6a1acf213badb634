//! Buckets as companies configure them: with locks, policies, lifecycle rules and rotating keys.
//!
//! The tests that begin with `s3_` need SeaweedFS, and run in the nightly shard `object-stores`.

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use serde_json::{Value, json};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::databases::{self, wait_asleep};
use wal_tests::process::run;
use wal_tests::seaweed::Seaweed;
use wal_tests::third_party::{NO_PROXIES, Setup, command as program};
use wallaby_host::DatabaseId;

use super::databases::{create_archived, expect_rows, insert};
use super::fixture::{self, Archive, assert_contains, printed, start, wait_healthy, wipe_all};
use super::mistakes::command;
use crate::health::set_flag;

/// One node that archives to `a` in a locked bucket, and backs up to `backups/db`.
struct Company {
    cluster: ProcessCluster,
    store: Seaweed,
    /// The archive with the operator's key.
    archive: Archive,
}

impl Company {
    fn start(flags: &[&str], is_timestamped: bool) -> Option<Self> {
        let fixed = ["-database-sleep-after=300ms", "-archive-pages-int=1s"];
        let mut cluster = ProcessCluster::prepare(1, &Formation::Join, &[&fixed, flags].concat());
        let store = Seaweed::start(&mut cluster)?;
        let mut archive = Archive::new();
        let location = format!("bucket/a?endpoint={}", store.endpoint());
        archive.url = format!("s3://operator:secret@{location}");
        let [profile, backup] = ["credentials", "backup.json"].map(|name| archive.path(name));
        for flag in [
            format!("-archive=s3://{location}"),
            format!("-auto-restore=s3://{location}"),
            format!("-auto-backup={}", backup.display()),
        ] {
            cluster.arguments(0).insert(0, flag);
        }
        let profile = ("AWS_SHARED_CREDENTIALS_FILE", profile.to_str().unwrap());
        for (name, value) in NO_PROXIES.into_iter().chain([profile]) {
            cluster.set_variable(name, value);
        }
        let mut company = Self {
            cluster,
            store,
            archive,
        };
        company.write_key("node", is_timestamped);
        start(&mut company.cluster);
        company.archive.extend(&mut company.cluster, 1);
        Some(company)
    }

    fn write_key(&self, id: &str, is_timestamped: bool) {
        let profile = format!("[default]\naws_access_key_id={id}\naws_secret_access_key=secret\n");
        fs::write(self.archive.path("credentials"), profile).unwrap();
        let backup = json!({
            "version": 1, "type": "s3", "interval": "1s", "timestamp": is_timestamped,
            "sub": {"endpoint": self.store.endpoint(), "bucket": "bucket", "path": "backups/db",
                    "access_key_id": id, "secret_access_key": "secret"},
        });
        fs::write(self.archive.path("backup.json"), backup.to_string()).unwrap();
    }

    /// Creates a database with one row, and returns its folder once it sleeps.
    fn create_sleeper(&mut self, name: &str) -> String {
        let record = create_archived(&self.archive, &mut self.cluster, name, 1);
        wait_asleep(&mut self.cluster, &record);
        format!("a/databases/{}", record["DbId"].as_str().unwrap())
    }

    /// Waits until the keys with a prefix are as expected. The status starts the inspections.
    #[track_caller]
    fn wait_keys(&mut self, prefix: &str, expected: impl Fn(&[String]) -> bool) -> Vec<String> {
        self.cluster.wait(prefix, |cluster| {
            let status = fixture::status(cluster);
            let keys = self.store.list(prefix);
            expected(&keys)
                .then(|| keys.clone())
                .ok_or(format!("{keys:?}: {status:?}"))
        })
    }

    /// Waits until the backup has been found up to date twice, so that it has every write.
    fn wait_backup(&mut self) {
        let skipped = |cluster: &ProcessCluster| {
            let all = cluster
                .client()
                .json(cluster.address(0), "/debug/vars")
                .unwrap();
            all["uploader"]["num_uploads_skipped"].as_u64().unwrap()
        };
        let before = skipped(&self.cluster);
        self.cluster.wait("the backup", |cluster| {
            (skipped(cluster) > before + 1)
                .then_some(())
                .ok_or_else(String::new)
        });
    }

    /// Asserts that the automatic backup has the rows from 1 to `last`.
    fn assert_backup(&mut self, last: i64) {
        self.wait_backup();
        let file = self.archive.path("backup.json");
        let mut copy = ProcessCluster::prepare(
            1,
            &Formation::Join,
            &["-auto-restore", file.to_str().unwrap()],
        );
        for (name, value) in NO_PROXIES {
            copy.set_variable(name, value);
        }
        start(&mut copy);
        assert_eq!(fixture::rows(&mut copy), Vec::from_iter(1..=last));
    }

    /// Writes to the default database and to `acme` until `is_done`. Returns the last row.
    #[track_caller]
    fn write_until(&mut self, mut row: i64, is_done: impl Fn(&Self) -> bool) -> i64 {
        while !is_done(self) {
            row += 1;
            assert!(row < 100, "{:?}", fixture::status(&self.cluster));
            insert(&mut self.cluster, "acme", row);
            self.archive.extend(&mut self.cluster, row);
        }
        row
    }
}

const SHORT_RETENTION: [&str; 2] = ["-archive-copy-int=1s", "-archive-keep=1s"];

#[test]
#[ignore = "third party: cargo test-all --ci"]
fn s3_locked_bucket_takes_uploads_of_any_size_and_hides_what_expires() {
    let Some(mut company) = Company::start(&SHORT_RETENTION, false) else {
        return;
    };
    company.create_sleeper("acme");
    let gone = company.create_sleeper("gone");
    let first = company.store.list("a/0009/").remove(0);
    let last = company.write_until(1, |it| !it.store.list("a/0009/").contains(&first));
    command(
        &company.cluster,
        &["database", "delete", "gone", "-purge", "-yes"],
    );
    company.wait_keys(&gone, <[_]>::is_empty);
    // Page files and backups now have two parts.
    let filler = "CREATE TABLE filler AS SELECT randomblob(6000000)";
    databases::execute(company.cluster.address(0), "default", filler);
    company
        .archive
        .run(&["archive", "snapshot", "--wait=60"])
        .unwrap();
    company.assert_backup(last);
    company.archive.run(&["verify"]).unwrap();
    wait_healthy(&mut company.cluster);
    wipe_all(&mut company.cluster);
    start(&mut company.cluster);
    for name in ["default", "acme"] {
        expect_rows(&mut company.cluster, name, &Vec::from_iter(1..=last));
    }

    // The switch for stores without checksums, which this bucket then rejects.
    company.cluster.kill(0);
    company
        .cluster
        .set_variable("AWS_REQUEST_CHECKSUM_CALCULATION", "when_required");
    start(&mut company.cluster);
    fixture::insert(&mut company.cluster, 0);
    company
        .cluster
        .wait_problem(0, "archive", &["InvalidRequest"]);
}

#[test]
#[ignore = "third party: cargo test-all --ci"]
fn s3_bucket_that_rejects_deletions_stays_recoverable() {
    let Some(mut company) = Company::start(&SHORT_RETENTION, false) else {
        return;
    };
    company.cluster.stop(0);
    company
        .cluster
        .set_variable("AWS_DISABLE_BULK_DELETE", "true");
    start(&mut company.cluster);
    let acme = company.create_sleeper("acme");
    let gone = company.create_sleeper("gone");
    let label = format!("{acme}/name");
    company
        .store
        .deny(&[("DeleteObject", "a/*"), ("PutObject", &label)]);
    command(
        &company.cluster,
        &["database", "delete", "gone", "-purge", "-yes"],
    );
    let warns = |company: &Company| {
        let problems = fixture::problems(&company.cluster).unwrap();
        problems
            .iter()
            .any(|(check, _)| check == "archive_retention")
    };
    let last = company.write_until(1, warns);
    // The command waits until the cluster has withdrawn its request, which is an object.
    company
        .archive
        .run(&["archive", "snapshot", "--wait=60"])
        .unwrap();
    company.archive.run(&["verify"]).unwrap();
    wait_healthy(&mut company.cluster);

    // A snapshot that is still locked does not keep the log from expiring.
    company.store.deny(&[("DeleteObject", "a/0009/*")]);
    let first = company.store.list("a/wallaby/").remove(0);
    let last = company.write_until(last, |it| !it.store.list("a/wallaby/").contains(&first));
    assert!(warns(&company));
    company.store.deny(&[("DeleteObject", "other/*")]);
    company.write_until(last, |it| !warns(it));
    company.wait_keys(&gone, <[_]>::is_empty);
}

#[test]
#[ignore = "third party: cargo test-all --ci"]
fn s3_rotated_key_is_used_without_a_restart() {
    let Some(mut company) = Company::start(&[], false) else {
        return;
    };
    for file in ["credentials", "backup.json"] {
        fs::write(company.archive.path(file), "").unwrap();
    }
    company.archive.extend(&mut company.cluster, 2);
    company.wait_backup();
    company.cluster.wait_log(0, "keeping the last credentials");
    company.store.revoke("node");
    for check in ["archive", "auto_backup"] {
        company.cluster.wait_problem(0, check, &["403"]);
    }
    company.write_key("successor", false);
    company.archive.extend(&mut company.cluster, 3);
    company.assert_backup(3);
    wait_healthy(&mut company.cluster);
}

#[test]
#[ignore = "third party: cargo test-all --ci"]
fn s3_cold_page_files_are_replaced_without_an_operator() {
    let Some(mut company) = Company::start(&[], true) else {
        return;
    };
    let acme = company.create_sleeper("acme");
    company.wait_backup();
    let catalog = format!("a/databases/{}", DatabaseId::CATALOG);
    // The default database's first snapshot is empty, and a rule by size would spare it.
    let incremental = company
        .wait_keys("a/0000/", |keys| !keys.is_empty())
        .remove(0);
    company.store.freeze(&incremental);
    let backups = company.store.list("backups/");
    company.store.freeze(backups.last().unwrap());
    company.cluster.while_paused(0, |_| {
        for folder in [&acme, &catalog] {
            company
                .store
                .freeze(&company.store.list(&format!("{folder}/0009/"))[0]);
        }
        let error = company.archive.restore(&["-database=acme"]).unwrap_err();
        assert_contains(&error, "is in cold storage");
    });
    for folder in [&*acme, &catalog, "a"] {
        company.wait_keys(&format!("{folder}/0009/"), |keys| keys.len() > 1);
    }
    company.wait_keys("backups/", |keys| keys.len() > backups.len());
    wait_healthy(&mut company.cluster);
    wipe_all(&mut company.cluster);
    start(&mut company.cluster);
    for name in ["default", "acme"] {
        expect_rows(&mut company.cluster, name, &[1]);
    }
}

#[test]
#[ignore = "third party: cargo test-all --ci"]
fn s3_expired_objects_are_reported_and_uploaded_again() {
    let Some(mut company) = Company::start(&[], true) else {
        return;
    };
    let acme = company.create_sleeper("acme");
    let deleted = company.create_sleeper("deleted");
    databases::delete(company.cluster.address(0), "deleted");
    company.wait_backup();
    let snapshots = [acme, deleted].map(|folder| format!("{folder}/0009/"));
    let prefixes = [&*snapshots[0], &snapshots[1], "backups/"];
    for key in prefixes
        .iter()
        .flat_map(|prefix| company.store.list(prefix))
    {
        company.store.expire(&key);
    }
    company.cluster.wait("the promise to break", |cluster| {
        let output = fixture::status(cluster).err().ok_or("the status passes")?;
        output
            .contains("Recoverable: no")
            .then_some(())
            .ok_or(output)
    });
    for prefix in prefixes {
        company.wait_keys(prefix, |keys| !keys.is_empty());
    }
    company
        .archive
        .wait_rows(&mut company.cluster, &["-database=acme"], &[1]);
    company
        .cluster
        .wait_problem(0, "archive_verification", &["lifecycle rule"]);
    company.archive.run(&["archive", "acknowledge"]).unwrap();
    wait_healthy(&mut company.cluster);
}

/// After the restart, no database has a reason of its own to read the store.
#[test]
fn expired_snapshots_of_idle_databases_are_replaced() {
    let archive = Archive::new();
    let mut cluster = archive.start(1, &["-database-sleep-after=300ms"]);
    archive.extend(&mut cluster, 1);
    let acme = create_archived(&archive, &mut cluster, "acme", 1);
    wait_asleep(&mut cluster, &acme);
    wait_healthy(&mut cluster);
    cluster.stop(0);
    let snapshots = || {
        let objects = archive.objects("").into_iter();
        Vec::from_iter(objects.filter(|path| path.parent().unwrap().ends_with("ltx/9")))
    };
    assert_eq!(snapshots().len(), 3);
    snapshots()
        .iter()
        .for_each(|path| fs::remove_file(path).unwrap());
    start(&mut cluster);
    cluster.wait("new snapshots", |cluster| {
        let status = fixture::status(cluster);
        let folders =
            BTreeSet::from_iter(snapshots().into_iter().map(|path| path.with_file_name("")));
        (folders.len() == 3)
            .then_some(())
            .ok_or(format!("{folders:?}: {status:?}"))
    });
    wipe_all(&mut cluster);
    start(&mut cluster);
    for name in ["default", "acme"] {
        expect_rows(&mut cluster, name, &[1]);
    }

    // Without its record, the timeline of the restored database seems to rival the first one.
    insert(&mut cluster, "acme", 2);
    archive.run(&["archive", "acknowledge"]).unwrap();
    archive.run(&["verify"]).unwrap();
    let acme = databases::record(cluster.address(0), "acme");
    wait_healthy(&mut cluster);
    cluster.wait("the reviews to end", |_| {
        let marks = fs::read_dir(archive.path("archive/timelines")).unwrap();
        let names = Vec::from_iter(marks.map(|it| it.unwrap().file_name()));
        let has_mark = names
            .iter()
            .any(|it| it.to_string_lossy().ends_with(".mark"));
        (!has_mark).then_some(()).ok_or(format!("{names:?}"))
    });
    wait_asleep(&mut cluster, &acme);
    cluster.stop(0);
    let objects = archive.objects(&format!("databases/{}", acme["DbId"].as_str().unwrap()));
    let is_record = |path: &&std::path::PathBuf| path.extension().unwrap() == "history";
    fs::write(objects.iter().rfind(is_record).unwrap(), "lost").unwrap();
    archive.restore(&["-database=acme"]).unwrap_err();
    start(&mut cluster);
    cluster.wait("the promise to break", |cluster| {
        let output = fixture::status(cluster).err().unwrap_or_default();
        let is_reported = output.contains("Recoverable: no") && output.contains("--timeline");
        is_reported.then_some(()).ok_or(output)
    });
}

/// Google's client signs its tokens itself, so each request shows the account that it has used.
#[test]
fn rotated_service_accounts_are_used_without_a_restart() {
    let setup = Setup::new("openssl");
    if !setup.has(&[&["openssl", "version"]]) {
        return;
    }
    let key = setup.run(program(&["openssl", "genrsa", "2048"]));
    let path = |name: &str| setup.path(name).to_str().unwrap().to_owned();
    let issue = |generation: u32| {
        BTreeSet::from(["archive", "backup"].map(|name| {
            let email = format!("{name}{generation}");
            let account = json!({"type": "service_account", "client_email": email,
                                 "private_key_id": "1", "private_key": key});
            fs::write(path(name), account.to_string()).unwrap();
            email
        }))
    };
    let backup = json!({"version": 1, "type": "gcs", "interval": "1s",
        "sub": {"bucket": "b", "name": "db", "credentials_path": path("backup")}});
    fs::write(path("backup.json"), backup.to_string()).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let flags = ["-archive=gs://b/a", "-auto-backup", &path("backup.json")];
    let mut cluster = ProcessCluster::prepare(1, &Formation::Join, &flags);
    cluster.set_variable(
        "GOOGLE_BASE_URL",
        &format!("http://{}", listener.local_addr().unwrap()),
    );
    cluster.set_variable("GOOGLE_APPLICATION_CREDENTIALS", &path("archive"));
    for (name, value) in NO_PROXIES {
        cluster.set_variable(name, value);
    }
    for generation in [1, 2] {
        let mut awaited = issue(generation);
        if generation == 1 {
            cluster.start_then_add_archive();
        }
        cluster.wait("requests of both accounts", |_| {
            awaited.remove(&reject_request(&listener).unwrap_or_default());
            awaited
                .is_empty()
                .then_some(())
                .ok_or(format!("{awaited:?}"))
        });
    }
}

/// Responds to a waiting request with status 403, and returns the issuer of its token.
fn reject_request(listener: &TcpListener) -> Option<String> {
    let (mut stream, _) = listener.accept().ok()?;
    stream.set_nonblocking(false).ok()?;
    let lines = BufReader::new(&stream).lines().map_while(Result::ok);
    let head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
    let response = "HTTP/1.1 403 Forbidden\r\nconnection: close\r\ncontent-length: 0\r\n\r\n";
    stream.write_all(response.as_bytes()).ok()?;
    let (_, token) = head.iter().find_map(|line| line.split_once("Bearer "))?;
    let claims = BASE64_URL_SAFE_NO_PAD
        .decode(token.split('.').nth(1)?)
        .ok()?;
    Some(
        serde_json::from_slice::<Value>(&claims).ok()?["iss"]
            .as_str()?
            .to_owned(),
    )
}

#[test]
fn unknown_parameter_stops_all_but_a_node_that_has_data() {
    let archive = Archive::new();
    let mut cluster = archive.start(1, &[]);
    archive.extend(&mut cluster, 1);
    let url = &format!("{}?sse=hunter2", archive.url);
    let new = archive.path("new");
    let (new, old) = (new.to_str().unwrap(), cluster.data_dir(0).to_str().unwrap());
    for (arguments, name) in [
        (&["verify", "s3://b/a?region=a&regoin=b"][..], "regoin"),
        (&["restore", "gs://b/a?region=a", "-list"], "region"),
        (&["serve", "-archive", url, new], "sse"),
        (&["serve", "-auto-restore", url, new], "sse"),
        (&["serve", "-check-config", "-archive", url, old], "sse"),
    ] {
        let error = printed(&run(arguments)).unwrap_err();
        assert_contains(&error, &format!("unknown parameter `{name}`"));
        assert!(!error.contains("hunter2") && !archive.path("new").exists());
    }
    cluster.stop(0);
    set_flag(&mut cluster, 0, "-archive", Some(url));
    start(&mut cluster);
    cluster.wait_problem(0, "archive_url", &["`sse`"]);
    archive.extend(&mut cluster, 2);
    wait_healthy(&mut cluster);
    // A rolling upgrade can continue.
    command(&cluster, &["status", "-stop=node1"]);
}

#[test]
fn archive_key_inside_the_data_directory_is_reported() {
    let archive = Archive::new();
    let mut cluster = ProcessCluster::start(1, &Formation::Join, &[]);
    let (inside, outside) = (cluster.data_dir(0).join("key"), archive.path("key"));
    let mut restart_with_key = |file: &std::path::Path| {
        cluster.stop(0);
        set_flag(&mut cluster, 0, "-archive", Some(&archive.url));
        set_flag(&mut cluster, 0, "-archive-key", file.to_str());
        start(&mut cluster);
        cluster.wait("the checks", |cluster| {
            let output = fixture::status(cluster).unwrap_or_else(|output| output);
            let is_reported =
                output.contains("key is inside") && output.contains("Recoverable: no");
            let is_decided = is_reported || output.contains("Recoverable: yes");
            is_decided.then_some(is_reported).ok_or(output)
        })
    };
    printed(&run(&["archive", "keygen", inside.to_str().unwrap()])).unwrap();
    std::os::unix::fs::symlink(&inside, &outside).unwrap();
    assert!(restart_with_key(&outside));
    fs::remove_file(&outside).unwrap();
    fs::copy(&inside, &outside).unwrap();
    assert!(!restart_with_key(&outside));
}
