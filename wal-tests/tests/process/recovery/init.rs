//! `wallaby init`: nodes wait until an operator says whether they are new, a recovery or a copy.

use std::fs;
use std::process::{Command, Stdio};
use std::sync::mpsc::RecvTimeoutError::Timeout;
use std::time::Duration;

use serde_json::{Value, json};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::databases::{self, OPEN_USERS, token};
use wal_tests::process::{binary, run};
use wal_tests::seed::{Random, seed};
use wal_tests::third_party::copy;

use super::databases::{create_archived, wait_catalog};
use super::fixture::{Archive, assert_contains, insert, kill_all, printed, rows, wipe_all};
use super::mistakes::status_with;
use crate::health::set_flag;

/// Starts the nodes that are not running, and does not wait for them.
pub(super) fn start_nodes(cluster: &mut ProcessCluster) {
    for node in 0..cluster.size() {
        if !cluster.serving(node) {
            cluster.start_node(node);
        }
    }
}

pub(super) fn waiting(nodes: usize, flags: &[&str]) -> ProcessCluster {
    let mut cluster = ProcessCluster::prepare(nodes, &Formation::Init, flags);
    start_nodes(&mut cluster);
    cluster
}

pub(super) fn init(cluster: &ProcessCluster, arguments: &[&str]) -> Result<String, String> {
    printed(&run(
        &[&["init", "-host", cluster.address(0)], arguments].concat()
    ))
}

/// Checks that no running node has a cluster, and that each says what it waits for.
#[track_caller]
pub(super) fn assert_waiting(cluster: &mut ProcessCluster) {
    for node in Vec::from_iter((0..cluster.size()).filter(|node| cluster.serving(*node))) {
        let ready = cluster.wait("a response", |it| {
            let response = it.client().get(it.address(node), "/readyz");
            response.map_err(|error| error.to_string())
        });
        assert_eq!(ready.status, 503);
        cluster.wait("the advice", |it| {
            let status = printed(&run(&["status", "-host", it.address(node)])).unwrap_err();
            status.contains("wallaby init").then_some(()).ok_or(status)
        });
        assert!(!cluster.data_dir(node).join("log").exists());
    }
}

/// A cluster with row 1 in the default database and in `acme`, and a token for that.
fn production(archive: &Archive, nodes: usize) -> (ProcessCluster, String) {
    let flags = [
        "-archive",
        &archive.url,
        "-cluster-name=production",
        OPEN_USERS,
    ];
    let mut cluster = ProcessCluster::start(nodes, &Formation::Init, &flags);
    archive.extend(&mut cluster, 1);
    create_archived(archive, &mut cluster, "acme", 1);
    let token = token(cluster.address(0), "acme");
    wait_catalog(archive, &mut cluster, &[], "marker");
    (cluster, token)
}

#[track_caller]
fn assert_restored(cluster: &mut ProcessCluster) {
    assert_eq!(rows(cluster), [1]);
    let named = databases::query(cluster.address(0), "acme", "SELECT v FROM t");
    assert_eq!(named, json!([[1]]));
}

#[test]
fn nodes_wait_for_all_founders_and_never_start_empty_again() {
    let flags = ["-join-attempts=1", "-join-interval=100ms"];
    let mut cluster = ProcessCluster::prepare(3, &Formation::Init, &flags);
    cluster.start_node(0);
    cluster.start_node(1);
    assert_waiting(&mut cluster);
    let missing = format!(
        "the node at {} does not respond",
        cluster.flag(2, "-raft-addr")
    );
    assert_contains(&init(&cluster, &["-wait-seconds=0"]).unwrap_err(), &missing);
    assert_waiting(&mut cluster);

    let alone = ["-nodes", cluster.flag(0, "-raft-addr")];
    assert_contains(&init(&cluster, &alone).unwrap_err(), "most of the 3 nodes");
    let founders = [0, 1]
        .map(|node| cluster.flag(node, "-raft-addr"))
        .join(",");
    assert_contains(
        &init(&cluster, &["-nodes", &founders]).unwrap(),
        "has started",
    );
    insert(&mut cluster, 1);
    // The same flags serve a node that joins later.
    cluster.start_node(2);
    cluster.wait_ready(2);
    assert_contains(&init(&cluster, &[]).unwrap(), "already exists");
    let _ = cluster.assert_identical();
    assert_eq!(rows(&mut cluster), [1]);

    wipe_all(&mut cluster);
    start_nodes(&mut cluster);
    assert_waiting(&mut cluster);
}

#[test]
fn concurrent_and_interrupted_calls_create_one_cluster() {
    let mut random = Random::new(seed());
    let mut cluster = waiting(3, &[]);
    let spawn = |address: &String| {
        let mut command = Command::new(binary());
        command.args(["init", "-json", "-host", address]);
        command.stdout(Stdio::piped()).spawn().unwrap()
    };
    let outcomes = |cluster: &ProcessCluster| {
        let calls = Vec::from_iter(cluster.addresses().iter().map(spawn));
        let outputs = calls
            .into_iter()
            .map(|call| call.wait_with_output().unwrap());
        let outcomes = outputs.map(|output| {
            assert!(output.status.success(), "{output:?}");
            serde_json::from_slice::<Value>(&output.stdout).unwrap()["outcome"].take()
        });
        outcomes.filter(|outcome| outcome == "created").count()
    };
    assert_eq!(outcomes(&cluster), 1);
    for _ in 0..3 {
        wipe_all(&mut cluster);
        start_nodes(&mut cluster);
        assert_waiting(&mut cluster);
        let mut call = spawn(&cluster.addresses()[random.below(3)]);
        // The bootstrap has begun once a node has a cluster ID.
        let has_id =
            |node| fs::read(cluster.data_dir(node).join("identity")).unwrap()[24..40] != [0; 16];
        while !(0..3).any(has_id) && call.try_wait().unwrap().is_none() {}
        std::thread::sleep(Duration::from_millis(random.pick(&[0, 0, 3, 20, 200])));
        call.kill().unwrap();
        call.wait().unwrap();
        match random.below(3) {
            0 => kill_all(&mut cluster),
            1 => cluster.kill(random.below(3)),
            _ => {}
        }
        start_nodes(&mut cluster);
        assert!(outcomes(&cluster) <= 1);
        insert(&mut cluster, 1);
        let _ = cluster.assert_identical();
    }
}

#[test]
fn founders_must_be_known_and_have_one_archive() {
    let (former, archive) = (Archive::new(), Archive::new());
    for archive in [&former, &archive] {
        archive.extend(&mut archive.start(1, &[]), 1);
    }
    let mut cluster = ProcessCluster::prepare(2, &Formation::Init, &["-archive", &archive.url]);
    set_flag(&mut cluster, 1, "-archive", Some(&former.url));
    start_nodes(&mut cluster);
    let recover = ["-recover", "-yes"];
    assert_contains(&init(&cluster, &recover).unwrap_err(), "different archives");
    kill_all(&mut cluster);
    let other = format!("http://{}", cluster.address(1));
    set_flag(&mut cluster, 0, "-join", Some(&other));
    cluster.start_node(0);
    assert_contains(&init(&cluster, &recover).unwrap_err(), "with --nodes");
}

#[test]
fn lost_cluster_starts_only_as_a_recovery_and_keeps_its_tokens() {
    let archive = Archive::new();
    let (mut cluster, token) = production(&archive, 3);
    let error = init(&cluster, &["-recover", "-yes"]).unwrap_err();
    assert_contains(&error, "was not started from this source");
    wipe_all(&mut cluster);
    start_nodes(&mut cluster);
    let objects = archive.objects("");
    let empty = Archive::new();
    for (arguments, expected) in [
        (&[][..], "run `wallaby init --recover`"),
        (&["-copy", &archive.url], "has data"),
        (&["-recover", "-yes", &empty.url], "has data"),
        (&["-recover"], "the cluster production, last changed at 2"),
    ] {
        assert_contains(&init(&cluster, arguments).unwrap_err(), expected);
    }
    assert_waiting(&mut cluster);
    assert_eq!(archive.objects(""), objects);

    assert_contains(
        &init(&cluster, &["-recover", "-yes"]).unwrap(),
        "has started",
    );
    assert_contains(&init(&cluster, &["-recover"]).unwrap(), "already exists");
    assert_restored(&mut cluster);
    assert_eq!(status_with(&mut cluster, &token), 200);
    archive.extend(&mut cluster, 2);
}

#[test]
fn unattended_nodes_never_start_empty_beside_an_archive_with_data() {
    for (nodes, formation) in [(1, Formation::Join), (3, Formation::Expect)] {
        let archive = Archive::new();
        let mut cluster = ProcessCluster::start(nodes, &formation, &["-archive", &archive.url]);
        archive.extend(&mut cluster, 1);
        wipe_all(&mut cluster);
        start_nodes(&mut cluster);
        cluster.wait_log(0, "has data. To replace the cluster that wrote it");
        assert_waiting(&mut cluster);
        init(&cluster, &["-recover", "-yes"]).unwrap();
        assert_eq!(rows(&mut cluster), [1]);
    }
}

#[test]
fn unattended_restore_does_not_guess_whether_tokens_stay_valid() {
    let archive = Archive::new();
    let (mut lost, token) = production(&archive, 1);
    kill_all(&mut lost);
    let replicated = Archive::new();
    copy(&archive.path("archive"), &replicated.path("archive"));
    let objects = archive.objects("");
    let name = "-cluster-name=production";
    let rehearsal = archive.prepare(1, &[name, OPEN_USERS]);
    let other = ProcessCluster::prepare(
        1,
        &Formation::Join,
        &["-auto-restore", &archive.url, name, OPEN_USERS],
    );
    for flag in ["-archive", "-auto-restore"] {
        set_flag(&mut lost, 0, flag, Some(&replicated.url));
    }
    set_flag(&mut lost, 0, "-join", None);
    wipe_all(&mut lost);
    for (mut cluster, arguments, status) in [
        (rehearsal, &[][..], 0),
        (other, &["-copy", &archive.url], 401),
        (lost, &["-recover", "-yes"], 200),
    ] {
        start_nodes(&mut cluster);
        cluster.wait_log(0, "cannot tell whether it is to replace");
        assert_waiting(&mut cluster);
        if !arguments.is_empty() {
            init(&cluster, arguments).unwrap();
            assert_restored(&mut cluster);
            assert_eq!(status_with(&mut cluster, &token), status);
        }
    }
    assert_eq!(archive.objects(""), objects);
}

#[test]
fn interrupted_recovery_does_not_continue_from_an_empty_archive() {
    let archive = Archive::new();
    let mut cluster = ProcessCluster::start(2, &Formation::Expect, &["-archive", &archive.url]);
    archive.extend(&mut cluster, 1);
    wipe_all(&mut cluster);
    start_nodes(&mut cluster);
    assert_waiting(&mut cluster);
    // The state after the nodes have saved the source, and before they have a log.
    kill_all(&mut cluster);
    let saved = json!({"purpose": "recover", "location": archive.url, "key": "own"});
    for dir in [0, 1].map(|node| cluster.data_dir(node)) {
        fs::write(dir.join("init.json"), saved.to_string()).unwrap();
        fs::write(dir.join("auto-restore.pending"), "").unwrap();
    }
    fs::create_dir(archive.path("away")).unwrap();
    archive.toggle("archive");
    start_nodes(&mut cluster);
    assert_waiting(&mut cluster);
    let recover = ["-recover", "-yes"];
    assert_contains(&init(&cluster, &recover).unwrap_err(), "has no data");
    archive.toggle("archive");
    init(&cluster, &recover).unwrap();
    assert_eq!(rows(&mut cluster), [1]);
}

#[test]
fn recovery_from_a_replicated_bucket_keeps_the_tokens() {
    let archive = Archive::new();
    let (mut lost, token) = production(&archive, 1);
    kill_all(&mut lost);
    let [replicated, new] = [(); 2].map(|()| Archive::new());
    copy(&archive.path("archive"), &replicated.path("archive"));
    for (own, source) in [(&new, &[&*replicated.url][..]), (&replicated, &[])] {
        let mut cluster = waiting(
            1,
            &["-archive", &own.url, "-cluster-name=production", OPEN_USERS],
        );
        init(&cluster, &[&["-recover", "-yes"], source].concat()).unwrap();
        assert_restored(&mut cluster);
        assert_eq!(status_with(&mut cluster, &token), 200);
        own.extend(&mut cluster, 2);
    }
}

#[test]
fn rehearsal_does_not_take_over_a_running_cluster() {
    let archive = Archive::new();
    let (mut cluster, _) = production(&archive, 1);
    let mut rehearsal = waiting(
        1,
        &[
            "-archive",
            &archive.url,
            "-cluster-name=production",
            OPEN_USERS,
        ],
    );
    let error = init(&rehearsal, &["-recover", "-yes"]).unwrap_err();
    assert_contains(&error, "stop it, or make a copy with --copy");
    assert_waiting(&mut rehearsal);
    archive.extend(&mut cluster, 2);
}

/// The rehearsal cannot greet production, and only a named database is being written.
#[test]
fn rehearsal_notices_the_commits_of_a_cluster_that_it_cannot_reach() {
    let archive = Archive::new();
    let (cluster, _) = production(&archive, 1);
    let key = archive.path("cluster.key").display().to_string();
    printed(&run(&["keygen", &key])).unwrap();
    let mut rehearsal = archive.prepare(
        1,
        &["-cluster-name=production", OPEN_USERS, "-cluster-key", &key],
    );
    let address = cluster.address(0).to_owned();
    let (done, is_done) = std::sync::mpsc::channel::<()>();
    let writer = std::thread::spawn(move || {
        while is_done.recv_timeout(Duration::from_millis(100)) == Err(Timeout) {
            databases::execute(&address, "acme", "INSERT INTO t VALUES(random())");
        }
    });
    start_nodes(&mut rehearsal);
    rehearsal.wait_log(0, "still writes to");
    let error = init(&rehearsal, &["-recover", "-yes"]).unwrap_err();
    assert_contains(&error, "still writes to");
    drop(done);
    writer.join().unwrap();
}

#[test]
fn copy_needs_no_archive_and_has_tokens_of_its_own() {
    let archive = Archive::new();
    let (mut cluster, token) = production(&archive, 1);
    let mut staging = ProcessCluster::prepare(2, &Formation::Init, &[OPEN_USERS]);
    for _ in 0..2 {
        start_nodes(&mut staging);
        init(&staging, &["-copy", &archive.url]).unwrap();
        assert_restored(&mut staging);
        assert_eq!(status_with(&mut staging, &token), 401);
        let own = databases::token(staging.address(0), "acme");
        assert_eq!(status_with(&mut cluster, &own), 401);
        insert(&mut staging, 100);
        wipe_all(&mut staging);
    }
    archive.extend(&mut cluster, 2);

    let backup = archive.path("backup.db").display().to_string();
    printed(&run(&["backup", &backup, "-host", cluster.address(0)])).unwrap();
    start_nodes(&mut staging);
    init(&staging, &["-copy", &backup]).unwrap();
    fs::remove_file(&backup).unwrap();
    kill_all(&mut staging);
    start_nodes(&mut staging);
    assert_eq!(rows(&mut staging), [1, 2]);
}

#[test]
fn unusable_source_is_found_first_and_a_restore_outlasts_restarts() {
    let (archive, empty) = (Archive::new(), Archive::new());
    let [key, other] = ["key", "other"].map(|name| archive.path(name).display().to_string());
    for file in [&key, &other] {
        printed(&run(&["archive", "keygen", file])).unwrap();
    }
    let mut original = archive.start(1, &["-archive-key", &key]);
    insert(&mut original, 1);
    archive.wait_rows(&mut original, &["-archive-key", &key], &[1]);
    kill_all(&mut original);
    fs::create_dir(empty.path("archive")).unwrap();
    let mut cluster = waiting(2, &[]);
    for (arguments, expected) in [
        (&["-copy", &archive.url][..], "pass it with --source-key"),
        (
            &["-copy", &archive.url, "-source-key", &other],
            "a key that the node lacks",
        ),
        (&["-copy", &empty.url], "has no data"),
        (&["-copy", "/no/such/backup.db"], "/no/such/backup.db"),
        (&["-copy", "backup.db"], "an absolute path"),
        (&["-recover", "-yes"], "has no --archive"),
    ] {
        assert_contains(&init(&cluster, arguments).unwrap_err(), expected);
    }
    assert_waiting(&mut cluster);

    // The response precedes the restore, so the nodes are killed before it is complete.
    let key_text = fs::read_to_string(&key).unwrap();
    let body = json!({"source": {"purpose": "copy", "location": archive.url, "key": key_text}});
    let body = body.to_string();
    let client = cluster.client();
    let response = client.post(
        cluster.address(0),
        "/init",
        "application/json",
        body.as_bytes(),
    );
    assert_eq!(response.unwrap().expect_json()["outcome"], "created");
    kill_all(&mut cluster);
    start_nodes(&mut cluster);
    init(&cluster, &["-copy", &archive.url, "-source-key", &key]).unwrap();
    assert_eq!(rows(&mut cluster), [1]);
}
