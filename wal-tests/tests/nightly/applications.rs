//! Unmodified third-party applications, run against a three-node cluster whose leader is killed
//! during the run. Their scripts and dependencies are in `wal-tests/clients`.

use std::process::{Child, Command};
use std::thread;
use std::time::Duration;

use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::ports;
use wal_tests::third_party::{NO_PROXIES, Setup, command, copy, sources};

#[test]
fn mailpit_keeps_accepted_mail() {
    let setup = Setup::new("mailpit");
    if !setup.has(&[&["go", "version"], &["python3", "--version"]]) {
        return;
    }
    let go = |words: &[&str]| {
        let mut go = command(&["go"]);
        go.args(words).env("GOBIN", setup.path("bin"));
        go
    };
    let module = "github.com/axllent/mailpit@v1.33.1";
    if !setup.can_reach_registry(go(&["list", "-m", module])) {
        return;
    }
    setup.run(go(&["install", module]));
    with_leader_crash(|addresses| {
        let ports = ports::reserve(2);
        let [smtp, http] = [0, 1].map(|index| ports[index].to_string());
        let mut server = command(&[setup.path("bin/mailpit").to_str().unwrap()]);
        server.args(["--database", &format!("http://{}", addresses[0])]);
        server.args(["--smtp", &format!("127.0.0.1:{smtp}")]);
        server.args(["--listen", &format!("127.0.0.1:{http}")]);
        let _server = KillOnDrop(server.envs(NO_PROXIES).spawn().unwrap());
        let mut mails = command(&["python3", "-B"]);
        mails.arg(sources("mailpit").join("mail.py"));
        mails.args([smtp, http]).envs(NO_PROXIES);
        setup.run(mails)
    });
}

#[test]
fn sqlalchemy_dialect_suite_passes() {
    run_dialect_suite("sqlalchemy", "rqlite+pyrqlite");
}

#[test]
fn sqlalchemy_dialect_suite_passes_over_libsql() {
    run_dialect_suite("python-libsql", "sqlite+libsql");
}

/// Runs SQLAlchemy's suite with the dialect that is pinned in `folder`.
#[track_caller]
fn run_dialect_suite(folder: &'static str, dialect: &str) {
    let setup = Setup::new(folder);
    let Some(python) = setup.python(&sources(folder).join("requirements.txt")) else {
        return;
    };
    let project = setup.path("suite");
    copy(&sources("sqlalchemy"), &project);
    with_leader_crash(|addresses| {
        let mut suite = Command::new(&python);
        suite.args(["-B", "compare.py", dialect, &addresses[0]]);
        suite.current_dir(&project).env("PYTHONPATH", &project);
        suite.envs(NO_PROXIES);
        setup.run(suite)
    });
}

#[test]
fn drizzle_and_knex_work() {
    let setup = Setup::new("drizzle and knex");
    let Some(project) = setup.javascript(&sources("builders")) else {
        return;
    };
    with_leader_crash(|addresses| {
        let mut builders = command(&["node", "builders.js"]);
        builders.args(addresses).current_dir(&project);
        builders.envs(NO_PROXIES);
        setup.run(builders)
    });
}

#[test]
fn sqlite_vec_survives_dump_and_load() {
    let setup = Setup::new("sqlite-vec");
    if !setup.has(&[&["python3", "-m", "pip", "--version"]]) {
        return;
    }
    let words = "python3 -m pip download --no-deps --disable-pip-version-check --retries 1 \
                 --timeout 10 --only-binary=:all: sqlite-vec==0.1.9 --dest";
    let mut download = command(&words.split_whitespace().collect::<Vec<_>>());
    download.arg(setup.path("wheel"));
    if !setup.can_reach_registry(download) {
        return;
    }
    let wheel = std::fs::read_dir(setup.path("wheel")).unwrap().next();
    let mut unpack = command(&["python3", "-m", "zipfile", "-e"]);
    unpack.arg(wheel.unwrap().unwrap().path());
    unpack.arg(setup.path("unpacked"));
    setup.run(unpack);
    let extension = setup.path("unpacked/sqlite_vec/vec0.so");
    let flags = ["-extensions-path", extension.to_str().unwrap()];
    let [one, other] = [(); 2].map(|()| ProcessCluster::start(1, &Formation::Join, &flags));
    let client = one.client();
    for sql in [
        "CREATE VIRTUAL TABLE v USING vec0(id INTEGER PRIMARY KEY, e FLOAT[3], +label TEXT)",
        "INSERT INTO v(id, e, label) VALUES(1, '[1,2,3]', 'near'), (2, '[9,9,9]', 'far')",
        "INSERT INTO v(id, e, label) VALUES(3, '[1,2,4]', 'nearest')",
        "DELETE FROM v WHERE id = 2",
    ] {
        let _ = client.execute_sql(one.address(0), sql).expect_success();
    }
    let dump = client
        .download(one.address(0), "/db/backup?fmt=sql")
        .unwrap();
    let loaded = client.post(other.address(0), "/db/load", "text/plain", &dump.bytes);
    assert_eq!(loaded.unwrap().body, "{\"results\":[]}");
    let query = "SELECT label, vec_to_json(e) FROM v WHERE e MATCH '[1,2,5]' AND k = 5";
    let [before, after] =
        [&one, &other].map(|node| client.query(node.address(0), "strong", query).unwrap());
    assert_eq!(before.len(), 2);
    assert_eq!(before[0][0], "nearest");
    assert_eq!(before, after);
}

/// Calls `run` with the addresses of three nodes, a follower first. Once the application has
/// written for a while, kills and restarts the leader.
#[track_caller]
fn with_leader_crash(run: impl FnOnce(&[String]) -> String + Send) {
    let mut cluster = ProcessCluster::start(3, &Formation::Join, &[]);
    let leader = cluster.wait_leader();
    let mut addresses = cluster.addresses();
    addresses.rotate_left(leader + 1);
    let begun = last_log_index(&cluster, &addresses[0]);
    let output = thread::scope(|scope| {
        let running = scope.spawn(|| run(&addresses));
        while last_log_index(&cluster, &addresses[0]) < begun + ENTRIES_BEFORE {
            assert!(!running.is_finished(), "the application exited too early");
            thread::sleep(Duration::from_millis(20));
        }
        cluster.kill(leader);
        cluster.wait_leader_other_than(leader);
        cluster.start_node(leader);
        running
            .join()
            .expect("the application failed; see its output")
    });
    assert!(output.contains("ok: "), "{output}");
    println!("{output}");
    let _ = cluster.assert_identical();
}

/// Returns a node's last log index.
fn last_log_index(cluster: &ProcessCluster, address: &str) -> u64 {
    let shown = "/status?key=store.raft.last_log_index";
    let index = cluster.client().json(address, shown).unwrap();
    index.as_str().unwrap().parse().unwrap()
}

/// A child process that is killed on drop.
struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

/// Entries to wait for before killing the leader: after schema creation, but early in the workload.
const ENTRIES_BEFORE: u64 = 100;
