//! Data directories and archives of earlier versions. `stored/README.md` describes the examples.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use wal_tests::client::Outcome;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::process::{self, run};
use wal_tests::third_party::copy;
use wal_tests::{databases, hrana, scratch};

use super::fixture::{
    Archive, assert_contains, insert, kill_all, printed, rows, start, wait_healthy,
};
use super::init::{assert_waiting, init};
use crate::security::cluster_users::{admin, wallaby};
use crate::security::raw;
use crate::security::users::user;

#[test]
fn data_directories_of_0_5_0_open() {
    open_data_directories("0.5.0");
}

#[test]
fn archives_of_0_5_0_restore_and_continue() {
    continue_archives("0.5.0");
}

#[test]
fn named_databases_and_interrupted_joins_of_0_5_0_continue() {
    continue_cluster("0.5.0-cluster");
}

#[test]
fn data_directories_of_0_6_0_open() {
    open_data_directories("0.6.0");
}

#[test]
fn archives_of_0_6_0_restore_and_continue() {
    continue_archives("0.6.0");
}

#[test]
fn named_databases_and_interrupted_joins_of_0_6_0_continue() {
    continue_cluster("0.6.0-cluster");
}

#[test]
fn data_directories_of_0_7_0_open() {
    open_data_directories("0.7.0");
}

#[test]
fn archives_of_0_7_0_restore_and_continue() {
    continue_archives("0.7.0");
}

#[test]
fn named_databases_and_interrupted_joins_of_0_7_0_continue() {
    continue_cluster("0.7.0-cluster");
}

#[test]
fn data_directories_of_format_6_open() {
    open_data_directories("format-6");
}

/// `versions.md` promises that a stopped cluster's data opens in every later release.
#[test]
fn examples_of_every_earlier_release_are_opened() {
    let changelog = include_str!("../../../../CHANGELOG.md");
    let tests = include_str!("upgrade.rs");
    // The first section is that of the current code.
    for section in changelog.split("\n## ").skip(2) {
        let version = section.lines().next().unwrap();
        for call in [
            format!("open_data_directories(\"{version}\")"),
            format!("continue_archives(\"{version}\")"),
            format!("continue_cluster(\"{version}-cluster\")"),
        ] {
            assert!(tests.contains(&call), "no test calls {call}");
        }
    }
}

#[test]
fn upgrade_that_skips_a_version_can_be_finalized() {
    let example = unpack("0.5.0");
    let mut cluster = ProcessCluster::prepare(1, &Formation::Join, &["-confirm-move"]);
    copy(&example.path().join("stopped"), cluster.data_dir(0));
    start(&mut cluster);
    let finalize = ["members", "finalize", "-yes", "-host", cluster.address(0)];
    printed(&run(&finalize)).unwrap();
    assert!(cluster.stop(0).success());
    start(&mut cluster);
    check_and_write(&mut cluster, 3);
}

fn continue_cluster(name: &str) {
    let example = unpack(name);
    let archive = Archive::new();
    copy(&example.path().join("archive"), &archive.path("archive"));
    for name in NAMED {
        assert_eq!(archive.restore(&["-database", name]).unwrap().0, [1]);
    }
    let flags = ["-confirm-move", "-archive", &archive.url];
    let mut cluster = ProcessCluster::prepare(3, &Formation::Join, &flags);
    for (node, folder) in MEMBERS.iter().enumerate() {
        copy(&example.path().join(folder), cluster.data_dir(node));
    }
    cluster.start_all(&Formation::Join);
    insert(&mut cluster, 2);
    assert_eq!(rows(&mut cluster), [1, 2]);
    for name in NAMED {
        databases::execute(cluster.address(1), name, "INSERT INTO t VALUES(2)");
        let found = databases::query(cluster.address(2), name, "SELECT v FROM t");
        assert_eq!(found, json!([[1], [2]]));
        archive.wait_rows(&mut cluster, &["-database", name], &[1, 2]);
    }
    let _ = cluster.assert_identical();
    for node in 0..3 {
        // A rebuild would hide that a file could not be read.
        assert!(!cluster.log_text(node).contains("new Raft ID"));
        assert!(!has_segment(cluster.data_dir(node), "log"));
    }
    let resumed = (cluster.log_text(2).lines())
        .any(|line| line.contains("receiving snapshot") && !line.contains("kept=0"));
    assert!(resumed, "{}", cluster.log_text(2));
}

#[test]
fn only_finalizing_ends_the_way_back_to_0_6_0() {
    let example = unpack("0.6.0");
    let mut cluster = ProcessCluster::prepare(1, &Formation::Join, &["-confirm-move"]);
    copy(&example.path().join("stopped"), cluster.data_dir(0));
    // The version of the identity file, the cluster version, and whether the status reminds.
    let state = |cluster: &mut ProcessCluster| {
        start(cluster);
        databases::execute(cluster.address(0), "default", "UPDATE bulk SET n = n + 1");
        let status = cluster.client().get(cluster.address(0), "/status").unwrap();
        assert!(cluster.stop(0).success());
        let read = |name| fs::read(cluster.data_dir(0).join(name)).unwrap();
        let settings = read("settings");
        let settings = wallaby_wal::Settings::decode(&settings[4..settings.len() - 4]).unwrap();
        let reminds = status.body.contains("members finalize");
        (
            read("identity")[8],
            settings.cluster_version.unwrap().0,
            reminds,
        )
    };
    assert_eq!(state(&mut cluster), (3, 5, true));
    start(&mut cluster);
    printed(&run(&[
        "members",
        "finalize",
        "-yes",
        "-host",
        cluster.address(0),
    ]))
    .unwrap();
    cluster.kill(0);
    assert_eq!(state(&mut cluster), (4, 6, false));
}

#[test]
fn users_in_the_cluster_need_a_finalized_upgrade() {
    let example = unpack("0.6.0");
    let flags = ["-confirm-move", databases::OPEN_USERS];
    let mut cluster = ProcessCluster::prepare(1, &Formation::Join, &flags);
    copy(&example.path().join("stopped"), cluster.data_dir(0));
    start(&mut cluster);
    let address = cluster.address(0);
    admin(address, "database create acme");
    let lines = [
        "user add app --perms query --generate",
        "token create default",
        "token create acme -p t:data_read",
    ];
    for line in lines {
        let error = wallaby(address, "admin", line).unwrap_err();
        assert_contains(&error, "members finalize");
    }
    admin(address, "token create acme");
    admin(address, "members finalize --yes");
    for line in lines {
        admin(address, line);
    }
}

#[test]
fn stored_users_keep_their_passwords_and_permissions() {
    let example = unpack("users");
    let flags = ["-confirm-move", databases::OPEN_USERS];
    let mut cluster = ProcessCluster::prepare(1, &Formation::Join, &flags);
    copy(&example.path().join("stopped"), cluster.data_dir(0));
    start(&mut cluster);
    let address = cluster.address(0);
    let token = fs::read_to_string(example.path().join("token.txt")).unwrap();
    let token = format!("any:{}", token.trim());
    for login in ["ann:ann-secret", "ann:new", &token] {
        let shell = |sql| printed(&run(&["shell", "-host", address, "-user", login, sql]));
        shell("SELECT * FROM t").unwrap();
        assert_contains(&shell("SELECT * FROM u").unwrap_err(), "u:data_read");
    }
    assert!(!admin(address, "user list").contains("bob"));
}

#[test]
#[ignore = "writes a new example; see stored/README.md"]
fn store_users_example_by_hand() {
    let mut cluster = ProcessCluster::start(1, &Formation::Join, &[databases::OPEN_USERS]);
    let address = cluster.address(0);
    databases::execute(address, "default", "CREATE TABLE t(v); CREATE TABLE u(v)");
    let send = |method, path, body| {
        let response = cluster.client().send(method, address, path, &[], &body);
        response.unwrap().expect_json()
    };
    send("POST", "/users", user("ann", &["query"]));
    send("POST", "/users", user("bob", &["query"]));
    send(
        "PATCH",
        "/users/ann",
        json!({"password": "new", "grace": "36500d"}),
    );
    admin(address, "user grant ann -p t:data_read");
    admin(address, "user remove bob");
    let example = scratch::on_disk();
    let token = admin(address, "token create default -p t:data_read");
    fs::write(example.path().join("token.txt"), token).unwrap();
    assert!(cluster.stop(0).success());
    copy(cluster.data_dir(0), &example.path().join("stopped"));
    pack(example.path(), &std::env::var("WAL_EXAMPLE").unwrap());
}

#[test]
fn older_database_keeps_foreign_keys_off_until_the_nodes_have_the_flag() {
    let example = unpack("0.6.0-cluster");
    let mut dir = example.path().join("leader");
    let schema = "CREATE TABLE p(id INTEGER PRIMARY KEY); CREATE TABLE c(p REFERENCES p)";
    let mut earlier = Vec::new();
    for (flag, is_enforced) in [("-fk=false", false), ("", false), ("-fk", true), ("", true)] {
        let flags = Vec::from_iter(
            ["-confirm-move", flag]
                .into_iter()
                .filter(|it| !it.is_empty()),
        );
        let mut cluster = ProcessCluster::prepare(1, &Formation::Join, &flags);
        copy(&dir, cluster.data_dir(0));
        start(&mut cluster);
        for name in ["default", "asleep"] {
            if earlier.is_empty() {
                databases::execute(cluster.address(0), name, schema);
            }
            let address = databases::at(cluster.address(0), name);
            let orphan = "INSERT INTO c VALUES(9)";
            let outcome = cluster.client().execute_sql(&address, orphan);
            let is_rejected = format!("{outcome:?}").contains("FOREIGN KEY");
            assert_eq!(is_rejected, is_enforced, "{name} {flag}: {outcome:?}");
            assert!(hrana::Stream::new().execute(&address, orphan).is_err());
            databases::execute(cluster.address(0), name, "INSERT INTO p VALUES(NULL)");
        }
        if flag.is_empty() && !is_enforced {
            cluster.wait("the warning", |cluster| {
                let problems = cluster
                    .client()
                    .json(cluster.address(0), "/status?key=health")?;
                let problems = problems.to_string();
                problems
                    .contains("add --fk to the flags")
                    .then_some(())
                    .ok_or(problems)
            });
        }
        assert!(cluster.stop(0).success());
        dir = cluster.data_dir(0).to_owned();
        earlier.push(cluster);
    }
}

#[test]
fn recovered_older_database_keeps_foreign_keys_off() {
    let example = unpack("0.6.0-cluster");
    let archive = Archive::new();
    copy(&example.path().join("archive"), &archive.path("archive"));
    let mut cluster = archive.prepare(1, &[]);
    cluster.start_node(0);
    assert_waiting(&mut cluster);
    init(&cluster, &["-recover", &archive.url, "-yes"]).unwrap();
    databases::wait_settled(&mut cluster);
    databases::create(cluster.address(0), "new");
    for (name, is_on) in [("default", 0), ("asleep", 0), ("new", 1)] {
        let setting = databases::query(cluster.address(0), name, "PRAGMA foreign_keys");
        assert_eq!(setting, json!([[is_on]]), "{name}");
    }
}

#[test]
fn finalizing_needs_every_member() {
    let mut cluster = ProcessCluster::start(3, &Formation::Expect, &[]);
    let host = cluster.address(1).to_owned();
    let finalize = || printed(&run(&["members", "finalize", "-yes", "-host", &host]));
    assert_contains(&finalize().unwrap(), "The upgrade is finalized.");
    assert!(cluster.stop(2).success());
    assert_contains(&finalize().unwrap_err(), "node3 does not respond");
}

#[test]
fn directory_of_an_unknown_version_is_rejected_unchanged() {
    for version in [1, 9] {
        let example = unpack("0.5.0");
        let original = example.path().join("killed");
        rewrite(&original.join("identity"), |bytes| bytes[8] = version);
        // With a peer to copy from, corruption would start a rebuild.
        let mut cluster = ProcessCluster::prepare(1, &Formation::Join, &["-join", "127.0.0.1:1"]);
        copy(&original, cluster.data_dir(0));
        cluster.start_node(0);
        assert!(!cluster.wait_end(0).success());
        assert_contains(&cluster.log_text(0), "unsupported format version");
        assert_same_files(&original, cluster.data_dir(0));
    }
}

/// Upgrades three nodes in place: one that was stopped, and two that were killed.
#[test]
fn cluster_of_previous_binary_upgrades() {
    let Some(old) = std::env::var_os("WAL_OLD_BINARY").map(PathBuf::from) else {
        println!("skipped: set WAL_OLD_BINARY to the binary of the previous version");
        return;
    };
    let archive = Archive::new();
    let mut cluster = archive.prepare(3, &SMALL_ENTRIES);
    populate(&mut cluster, &archive, &old);
    let _ = cluster.wait_converged();
    assert!(cluster.stop(2).success());
    cluster.use_binary(process::binary());
    insert(&mut cluster, 3);
    kill_all(&mut cluster);
    start(&mut cluster);
    check_and_write(&mut cluster, 3);
    archive.wait_rows(&mut cluster, &[], &[1, 2, 3, 4]);
    let _ = cluster.assert_identical();
}

#[test]
#[ignore = "writes a new example; see stored/README.md"]
fn store_example_by_hand() {
    let [old, file] = ["WAL_OLD_BINARY", "WAL_EXAMPLE"].map(|it| std::env::var(it).expect(it));
    let example = scratch::on_disk();
    let path = |name: &str| example.path().join(name);
    let key = path("key.txt").display().to_string();
    printed(&run(&["archive", "keygen", &key])).unwrap();
    for (folder, flags) in [("plain", &[][..]), ("encrypted", &["-archive-key", &key])] {
        let archive = Archive::new();
        let mut cluster = archive.prepare(1, &[flags, &SMALL_ENTRIES].concat());
        populate(&mut cluster, &archive, Path::new(&old));
        for (state, last) in STATES {
            if !cluster.serving(0) {
                start(&mut cluster);
                insert(&mut cluster, last);
            }
            archive.wait_rows(&mut cluster, flags, &Vec::from_iter(1..=last));
            match state {
                "stopped" => assert!(cluster.stop(0).success()),
                _ => cluster.kill(0),
            }
            if flags.is_empty() {
                copy(cluster.data_dir(0), &path(state));
            }
        }
        copy(&archive.path("archive"), &path(folder));
    }
    pack(example.path(), &file);
}

#[test]
#[ignore = "writes a new example; see stored/README.md"]
fn store_cluster_example_by_hand() {
    let [old, file] = ["WAL_OLD_BINARY", "WAL_EXAMPLE"].map(|it| std::env::var(it).expect(it));
    let archive = Archive::new();
    let flags = ["-archive", &archive.url, "-database-sleep-after=2s"];
    let mut cluster = ProcessCluster::prepare(3, &Formation::Join, &flags);
    cluster.use_binary(Path::new(&old));
    cluster.start_node(0);
    cluster.wait_ready(0);
    insert(&mut cluster, 1);
    let leader = cluster.address(0).to_owned();
    let large = "CREATE TABLE large AS SELECT zeroblob(20000000)";
    databases::execute(&leader, "default", large);
    for name in NAMED {
        databases::create(&leader, name);
        databases::execute(&leader, name, "CREATE TABLE t(v); INSERT INTO t VALUES(1)");
        archive.wait_rows(&mut cluster, &["-database", name], &[1]);
    }
    databases::wait_asleep(&mut cluster, &databases::record(&leader, "asleep"));
    // A new member can only catch up from a snapshot.
    cluster.wait("a purge", |cluster| {
        let client = cluster.client();
        drop(client.post(&leader, "/snapshot?trailing_logs=0", "", b""));
        let purged = client.json(&leader, "/status?key=wallaby.purged_index")?;
        (purged.as_u64() > Some(0))
            .then_some(())
            .ok_or_else(String::new)
    });
    kill_when(&mut cluster, 1, |dir| has_segment(dir, "seg"));
    kill_when(&mut cluster, 2, |dir| {
        fs::metadata(dir.join("incoming-pages")).is_ok_and(|it| it.len() > 1 << 20)
    });
    databases::execute(&leader, "awake", "UPDATE t SET v = 1");
    cluster.kill(0);
    let example = scratch::on_disk();
    for (node, folder) in MEMBERS.iter().enumerate() {
        copy(cluster.data_dir(node), &example.path().join(folder));
    }
    copy(&archive.path("archive"), &example.path().join("archive"));
    pack(example.path(), &file);
}

/// Starts a node, and kills it as soon as its data directory is in a state that passes quickly.
fn kill_when(cluster: &mut ProcessCluster, node: usize, is_in_state: impl Fn(&Path) -> bool) {
    cluster.start_node(node);
    let deadline = Instant::now() + Duration::from_secs(30);
    while !is_in_state(cluster.data_dir(node)) && Instant::now() < deadline {}
    cluster.kill(node);
    assert!(
        is_in_state(cluster.data_dir(node)),
        "too late; run this again"
    );
}

/// Whether the default database has a segment with this extension. Release 0.5.0 also used `log`.
fn has_segment(dir: &Path, extension: &str) -> bool {
    let mut files = fs::read_dir(dir.join("log"))
        .into_iter()
        .flatten()
        .flatten();
    files.any(|file| file.path().extension().is_some_and(|it| it == extension))
}

/// Changes a file that ends with its CRC-32.
fn rewrite(file: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(file).unwrap();
    bytes.truncate(bytes.len() - 4);
    change(&mut bytes);
    bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
    fs::write(file, bytes).unwrap();
}

/// The data directories and the named databases of the example of a cluster.
const MEMBERS: [&str; 3] = ["leader", "joining", "receiving"];
const NAMED: [&str; 2] = ["asleep", "awake"];
/// The data directories of an example, each with the last row of its table `t`.
const STATES: [(&str, i64); 3] = [("killed", 2), ("stopped", 3), ("restarted", 4)];
const SMALL_ENTRIES: [&str; 2] = ["-entry-bytes", "131072"];

/// Starts the cluster with `binary`, changes its settings, and writes each version of the delta.
fn populate(cluster: &mut ProcessCluster, archive: &Archive, binary: &Path) {
    cluster.use_binary(binary);
    start(cluster);
    let execute = |cluster: &ProcessCluster, sql| {
        let outcome = cluster.client().execute_sql(cluster.address(0), sql);
        let _ = outcome.expect_success();
    };
    execute(cluster, "CREATE TABLE child(parent REFERENCES t)");
    // A restore must replay the rest from the archived log.
    cluster.wait("the first snapshot", |_| {
        archive.objects("ltx/9").pop().ok_or_else(String::new)
    });
    execute(
        cluster,
        "CREATE TABLE bulk AS WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n \
         WHERE i < 100) SELECT i, i AS n, zeroblob(3000) AS padding FROM n",
    );
    cluster.wait("capture to be enabled", |cluster| {
        let response = raw::send(cluster.address(0), "POST /db/changes/enable", &[]);
        (response.status == 200)
            .then_some(())
            .ok_or(response.text())
    });
    // Up to 0.6.0, this changes the stored setting.
    execute(cluster, "PRAGMA foreign_keys = ON");
    insert(cluster, 1);
    assert_eq!(keyed_insert(cluster), 2);
    execute(cluster, "UPDATE bulk SET n = n + 1000");
}

/// Sends a write that adds another row each time that it is executed. Returns the row.
fn keyed_insert(cluster: &ProcessCluster) -> Value {
    let body = r#"["INSERT INTO t SELECT max(v) + 1 FROM t"]"#;
    let key = "Idempotency-Key: example";
    let response = raw::post(cluster.address(0), "/db/execute", &[key], body);
    assert_eq!(response.status, 200, "{}", response.text());
    let response: Value = serde_json::from_slice(&response.body).unwrap();
    response["results"][0]["last_insert_id"].clone()
}

/// Checks the data of [`populate`], whose table `t` has since grown to the row `last`.
fn check_data(cluster: &mut ProcessCluster, last: i64) {
    assert_eq!(rows(cluster), Vec::from_iter(1..=last));
    let sql = "SELECT count(*) FROM bulk WHERE n = i + 1000 AND padding = zeroblob(3000)";
    let count = cluster.client().query(cluster.address(0), "weak", sql);
    assert_eq!(count, Ok(vec![vec![json!(100)]]));
}

/// Checks the data, the cached reply and the settings, and adds the row after `last`.
fn check_and_write(cluster: &mut ProcessCluster, last: i64) {
    check_data(cluster, last);
    assert_eq!(keyed_insert(cluster), 2, "the cached reply");
    let orphan = "INSERT INTO child VALUES(99)";
    match cluster.client().execute_sql(cluster.address(0), orphan) {
        Outcome::Completed(it) => assert_contains(it.error().unwrap_or_default(), "FOREIGN KEY"),
        other => panic!("{other:?}"),
    }
    insert(cluster, last + 1);
    check_data(cluster, last + 1);

    let path = "/db/changes?from=start&tables=t";
    let feed = cluster.client().get(cluster.address(0), path).unwrap();
    let events = feed.body.lines().map(serde_json::from_str::<Value>);
    let inserted = events.filter_map(|event| event.ok()?["after"]["v"].as_i64());
    assert!(inserted.eq(1..=last + 1), "{feed:?}");
    cluster.assert_healthy_logs();
}

fn open_data_directories(version: &str) {
    let example = unpack(version);
    for (state, last) in STATES {
        println!("{state}");
        let mut cluster = ProcessCluster::prepare(1, &Formation::Join, &["-confirm-move"]);
        copy(&example.path().join(state), cluster.data_dir(0));
        start(&mut cluster);
        check_and_write(&mut cluster, last);
        // What the first start has converted must last too.
        match state {
            "stopped" => cluster.kill(0),
            _ => assert!(cluster.stop(0).success()),
        }
        start(&mut cluster);
        check_and_write(&mut cluster, last + 1);
    }
}

fn continue_archives(version: &str) {
    for_each_archive(version, |archive, flags| {
        assert_eq!(archive.restore(flags).unwrap().0, [1, 2, 3, 4]);
        let mut cluster = archive.start(1, flags);
        check_data(&mut cluster, 4);
        insert(&mut cluster, 5);
        archive.wait_rows(&mut cluster, flags, &[1, 2, 3, 4, 5]);
        wait_healthy(&mut cluster);
        archive.run(&[&["verify"], flags].concat()).unwrap();
    });
}

/// Calls `check` with the plain and the encrypted archive of an example, and the flags of each.
fn for_each_archive(version: &str, check: impl Fn(&Archive, &[&str])) {
    let example = unpack(version);
    let key = format!("--archive-key={}", example.path().join("key.txt").display());
    for (folder, flags) in [("plain", &[][..]), ("encrypted", &[&*key])] {
        let archive = Archive::new();
        copy(&example.path().join(folder), &archive.path("archive"));
        check(&archive, flags);
    }
}

#[track_caller]
fn assert_same_files(expected: &Path, found: &Path) {
    let output = Command::new("diff")
        .arg("-r")
        .args([expected, found])
        .output();
    printed(&output.unwrap()).unwrap();
}

fn pack(dir: &Path, file: &str) {
    tar(dir, &["--owner=0", "--group=0", "-czf", file, "."]);
}

fn unpack(version: &str) -> scratch::Dir {
    let dir = scratch::on_disk();
    let file = format!("{}/stored/{version}.tar.gz", env!("CARGO_MANIFEST_DIR"));
    tar(dir.path(), &["-xzf", &file]);
    dir
}

fn tar(dir: &Path, arguments: &[&str]) {
    let output = Command::new("tar")
        .current_dir(dir)
        .args(arguments)
        .output();
    printed(&output.unwrap()).unwrap();
}
