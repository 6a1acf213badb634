//! Nothing that a mount sends can crash a node or keep it from starting. These tests speak the
//! protocol themselves, and need no FUSE.

mod raw_mount;

use std::time::Duration;

use serde_json::json;
use wal_tests::client::{Client, Snapshot};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::scratch;
use wal_tests::seed::{Random, seed};
use wallaby_mount_protocol::{MountMessage, Page, Submission, frame};

use raw_mount::{RawMount, hello};

const PAGE: usize = 4096;
/// The table has page 2, and the statistics have page 3.
const SCHEMA: &str = "CREATE TABLE t(a); INSERT INTO t VALUES (7); ANALYZE;
    CREATE INDEX i ON t(a); CREATE VIRTUAL TABLE f USING fts5(x)";

/// Starts a cluster, and returns it with a sound copy of its database.
fn start(nodes: usize) -> (ProcessCluster, Vec<u8>) {
    let flags = ["-memory-limit", "128MiB"];
    let mut cluster = ProcessCluster::start(nodes, &Formation::Join, &flags);
    assert_eq!(execute(&cluster, SCHEMA), None);
    let sound = cluster.assert_identical().bytes;
    (cluster, sound)
}

/// Returns the response if it has an error.
fn post(cluster: &ProcessCluster, path: &str, kind: &str, body: &[u8]) -> Option<String> {
    let (client, path) = (
        Client::new(Duration::from_secs(90)),
        format!("{path}timeout=80s"),
    );
    let response = client.post(cluster.address(0), &path, kind, body).unwrap();
    (response.status != 200 || response.body.contains("\"error\"")).then_some(response.body)
}

fn execute(cluster: &ProcessCluster, sql: &str) -> Option<String> {
    let body = json!([sql]).to_string();
    post(cluster, "/db/execute?", "application/json", body.as_bytes())
}

fn converged(cluster: &mut ProcessCluster) -> Snapshot {
    let mut snapshots = cluster.wait_converged();
    assert!(snapshots.iter().all(|it| it.bytes == snapshots[0].bytes));
    snapshots.remove(0)
}

/// Submits an edit of the database file. Returns the reason if the leader rejects it.
fn submit(cluster: &mut ProcessCluster, edit: impl FnOnce(&mut Vec<u8>)) -> Option<String> {
    let before = converged(cluster);
    let mut after = before.bytes.clone();
    edit(&mut after);
    let rejection = cluster.wait("the outcome of the submission", |cluster| {
        let address = cluster.address(cluster.leader().ok_or("no leader")?);
        let outcome = RawMount::connect(address).and_then(|mut mount| {
            mount.send(&hello(1, "hostile"))?;
            mount.commit(&before, &after)
        });
        outcome.map_err(|error| error.to_string())
    });
    let expected = rejection.as_ref().map_or(&after, |_| &before.bytes);
    assert!(converged(cluster).bytes == *expected);
    rejection
}

/// Edits the file with plain SQLite.
fn run_sql(file: &mut Vec<u8>, sql: &str) {
    let dir = scratch::in_memory();
    let path = dir.path().join("db");
    std::fs::write(&path, &file).unwrap();
    let connection = rusqlite::Connection::open(&path).unwrap();
    connection.execute_batch(sql).unwrap();
    drop(connection);
    *file = std::fs::read(path).unwrap();
}

/// Tells the connections of the nodes that the schema has changed.
fn change_cookie(file: &mut [u8]) {
    file[41] += 1;
}

/// Restarts the nodes, all but the first after a crash. Then backs them up and loads `sound`.
fn assert_recovers(cluster: &mut ProcessCluster, sound: &[u8]) {
    let hostile = converged(cluster).bytes;
    assert!(cluster.stop(0).success());
    (1..cluster.size()).for_each(|node| cluster.kill(node));
    (0..cluster.size()).for_each(|node| cluster.start_node(node));
    cluster.wait_all_ready();
    for address in cluster.addresses() {
        let backup = cluster.client().download(&address, "/db/backup?noleader");
        assert!(backup.unwrap().bytes[100..] == hostile[100..]);
    }
    assert_replaceable(cluster, sound);
}

fn assert_replaceable(cluster: &mut ProcessCluster, sound: &[u8]) {
    assert_eq!(
        post(cluster, "/db/load?replace&", "text/plain", sound),
        None
    );
    assert_eq!(execute(cluster, "INSERT INTO t VALUES (8)"), None);
    assert_rows(cluster, "SELECT * FROM t", &json!([[7], [8]]));
}

fn assert_rows(cluster: &mut ProcessCluster, sql: &str, expected: &serde_json::Value) {
    let _ = cluster.assert_identical();
    for address in cluster.addresses() {
        let rows = cluster.wait("a reader", |it| it.client().query(&address, "none", sql));
        assert_eq!(json!(rows), *expected);
        let metrics = cluster.client().get(&address, "/metrics").unwrap().body;
        assert!(
            !metrics.contains("check=\"reopened\""),
            "a replica has failed"
        );
    }
    cluster.assert_healthy_logs();
}

fn random_message(random: &mut Random, index: u64) -> MountMessage {
    let long = random.pick(&[0, 1, 2, index - 1, index, index, index + 1, u64::MAX]);
    let number = random.pick(&[0, 1, 2, 10, 262_145, u32::MAX]);
    let image = vec![0xff; random.pick(&[0, 100, PAGE, PAGE, PAGE + 1])];
    match random.below(19) {
        0 => hello(long, ""),
        1 | 2 => MountMessage::Follow(random.chance(70).then_some(long)),
        3 => MountMessage::Pause,
        4 => MountMessage::Hashes(vec![0; random.below(12)]),
        5 => MountMessage::Applied(long),
        6 => MountMessage::Lock { reclaims: true },
        7 => MountMessage::Unlock,
        8 => MountMessage::Renew(Duration::from_secs(long)),
        9 => MountMessage::Release,
        12 => MountMessage::Yield(None),
        13 => MountMessage::Move(None),
        14 => MountMessage::Report(wallaby_mount_protocol::Report {
            command: Some(wallaby_mount_protocol::CommandState::Standby),
            failure: Some("\u{1b}".repeat(image.len())),
        }),
        15 => MountMessage::RenewReadLease(long),
        16 => MountMessage::ReturnReadLease,
        10 | 11 => MountMessage::Pages(vec![Page { number, image }; random.below(3)]),
        _ => MountMessage::Submit(Submission {
            sequence: random.pick(&[0, u64::MAX]),
            base_index: long,
            page_count: number,
            hash: 0,
            lease_epoch: random.chance(20).then_some(long),
        }),
    }
}

#[test]
fn malformed_and_misplaced_messages_change_no_data() {
    let (mut random, (mut cluster, sound)) = (Random::new(seed()), start(1));
    let rejection = submit(&mut cluster, |file| file[19] = 1).unwrap();
    assert!(rejection.contains("journal_mode=WAL"), "{rejection}");
    for _ in 0..150 {
        let index = converged(&mut cluster).data_index;
        let connect = |it: &ProcessCluster| RawMount::connect(it.address(0));
        let mut mount = cluster.wait("a connection", |it| connect(it).map_err(|e| e.to_string()));
        let name = "\u{1b}\n\u{e9}".repeat(random.below(500));
        let mut messages = vec![
            hello(random.number_below(2), &name),
            MountMessage::Lock { reclaims: false },
        ];
        messages.retain(|_| random.chance(85));
        messages.extend((0..6).map(|_| random_message(&mut random, index)));
        for message in messages {
            let mut bytes = frame(&message).to_vec();
            if random.chance(5) {
                let at = random.below(bytes.len().min(12));
                bytes[at] = random.pick(&[0, 1, 127, 253, 255]);
            }
            // The leader may have closed the connection. Otherwise, give it time to act.
            let _ = mount.send_bytes(&bytes);
            std::thread::sleep(Duration::from_millis(1));
        }
        let _ = mount.send_bytes(&[]);
        while mount.receive().is_ok() {}
    }
    // A change of the lease rewrites the header.
    assert!(converged(&mut cluster).bytes[100..] == sound[100..]);
    assert_replaceable(&mut cluster, &sound);
}

#[test]
fn nodes_survive_garbage_and_unreadable_schemas() {
    let (mut random, (mut cluster, sound)) = (Random::new(seed()), start(2));
    let mut survives = |edit: &mut dyn FnMut(&mut Vec<u8>)| {
        assert_eq!(submit(&mut cluster, edit), None);
        for sql in [
            "INSERT INTO t VALUES (zeroblob(9000))",
            "DROP TABLE f",
            "VACUUM",
        ] {
            execute(&cluster, sql);
        }
        for address in cluster.addresses() {
            let _ = cluster.client().query(&address, "none", "SELECT * FROM t");
        }
        assert_recovers(&mut cluster, &sound);
    };
    for range in [PAGE..sound.len(), 101..PAGE] {
        survives(&mut |file| {
            file[range.clone()].fill_with(|| random.pick(&[0, 0, 0, 1, 2, 5, 13, 255]));
            change_cookie(file);
        });
    }
    // These leave the cookie, so the open connections keep a schema that is wrong.
    for change in ["sql = 'CREATE TABLE t('", "rootpage = 1"] {
        let update = format!("UPDATE sqlite_schema SET {change} WHERE name = 't'");
        survives(&mut |file| run_sql(file, &format!("PRAGMA writable_schema = ON; {update}")));
    }
}

#[test]
fn node_survives_a_schema_that_exceeds_its_memory() {
    let (mut cluster, sound) = start(1);
    // The first nearly fills SQLite's heap, and the second exceeds the memory of the whole node.
    for views in [300, 3000] {
        let sql = format!(
            "PRAGMA writable_schema = ON;
             WITH s(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s WHERE i < {views})
             INSERT INTO sqlite_schema SELECT 'view', 'v' || i, 'v' || i, 0,
             'CREATE VIEW v' || i || ' AS SELECT {}1' FROM s",
            "1,".repeat(999)
        );
        let edit = |file: &mut Vec<u8>| {
            run_sql(file, &sql);
            change_cookie(file);
        };
        for restarts in [false, true] {
            assert_eq!(submit(&mut cluster, edit), None);
            if let Some(error) = execute(&cluster, "INSERT INTO t VALUES (1)") {
                assert!(
                    error.contains("memory") || error.contains("schema"),
                    "{error}"
                );
            }
            if restarts {
                assert_recovers(&mut cluster, &sound);
            } else {
                assert_replaceable(&mut cluster, &sound);
            }
        }
    }
}

/// Makes the leaf `root` a b-tree of 10^12 leaves, which are all the same page.
fn make_endless(file: &mut Vec<u8>, root: usize) {
    let (start, offset) = ((root - 1) * PAGE, if root == 1 { 100 } else { 0 });
    let mut page = file[start..start + PAGE].to_vec();
    page.copy_within(offset..offset + 100, 0);
    for _ in 0..6 {
        file.extend(&page);
        let child = u32::try_from(file.len() / PAGE).unwrap().to_be_bytes();
        file[28..32].copy_from_slice(&child);
        // An interior page whose 99 cells are all at offset 2048.
        page = [&[5, 0, 0, 0, 99, 8, 0, 0], &child[..], &[8, 0].repeat(99)].concat();
        page.resize(PAGE, 0);
        page[2048..2052].copy_from_slice(&child);
    }
    page.copy_within(..300, offset);
    file[start + offset..start + PAGE].copy_from_slice(&page[offset..]);
    change_cookie(file);
}

#[test]
fn node_survives_a_schema_that_never_ends() {
    let (mut cluster, sound) = start(1);
    assert_eq!(submit(&mut cluster, |file| make_endless(file, 1)), None);
    let error = execute(&cluster, "INSERT INTO t VALUES (1)").unwrap();
    assert!(error.contains("schema"), "{error}");
    assert_recovers(&mut cluster, &sound);
    assert_eq!(submit(&mut cluster, |file| make_endless(file, 3)), None);
    assert_recovers(&mut cluster, &sound);
}

#[test]
fn leader_follows_schema_changes_of_mounts() {
    let (mut cluster, _) = start(1);
    let (insert, select) = ("INSERT INTO t(a) VALUES (1)", "SELECT * FROM t");
    // Repetition fills the statement caches and enables the fast path.
    assert_eq!(execute(&cluster, insert), None);
    (0..5).for_each(|_| assert_rows(&mut cluster, select, &json!([[7], [1]])));
    let migration = "ALTER TABLE t RENAME TO old; CREATE TABLE t(b DEFAULT 5, a UNIQUE);
        CREATE VIRTUAL TABLE g USING fts5(x);
        CREATE TRIGGER copy AFTER INSERT ON t BEGIN INSERT INTO g VALUES ('word'); END";
    assert_eq!(submit(&mut cluster, |file| run_sql(file, migration)), None);
    assert_eq!(execute(&cluster, insert), None);
    assert!(execute(&cluster, insert).unwrap().contains("UNIQUE"));
    assert_rows(&mut cluster, select, &json!([[5, 1]]));
    let error = execute(&cluster, "DELETE FROM g_data").unwrap();
    assert!(error.contains("may not be modified"), "{error}");

    // FTS5 caches the structure of its index, and would overflow the stack on these objects.
    let insert = "INSERT INTO g VALUES ('word')";
    for (kind, definition) in [
        ("INDEX", "ON g_data(block)"),
        (
            "TRIGGER",
            "AFTER INSERT ON g_data BEGIN INSERT INTO old VALUES (1); END",
        ),
    ] {
        let sql = format!("{insert}; CREATE {kind} unsafe {definition}");
        assert_eq!(submit(&mut cluster, |file| run_sql(file, &sql)), None);
        let error = execute(&cluster, insert).unwrap();
        assert!(error.contains("may not depend on g_data"), "{error}");
        assert_eq!(
            execute(&cluster, &format!("DROP {kind} unsafe; {insert}")),
            None
        );
    }
    assert_rows(
        &mut cluster,
        "SELECT count(*) FROM g('word')",
        &json!([[5]]),
    );
}
