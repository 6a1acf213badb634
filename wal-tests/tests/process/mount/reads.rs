//! A read on a mount sees every acknowledged commit, or waits and fails.

use std::time::Duration;

use rusqlite::{Connection, ErrorCode};
use serde_json::json;
use wal_tests::client::Outcome;
use wal_tests::databases::{create, execute};
use wal_tests::hrana::Stream;
use wal_tests::mount::Mount;

use super::fixture::{COUNTER, Fixture, INCREMENT, SCHEMA, shell, shell_at};

fn counter(connection: &Connection) -> rusqlite::Result<i64> {
    connection.query_row(COUNTER, [], |row| row.get(0))
}

#[test]
fn every_acknowledged_commit_is_visible() {
    let Some((mut fixture, relay)) = Fixture::behind_relay(&[]) else {
        return;
    };
    let address = fixture.cluster.address(0).to_owned();
    create(&address, "a");
    execute(&address, "a", SCHEMA);
    relay.set_delay(Duration::from_millis(40));
    let hosts = std::slice::from_ref(&relay.address);
    let slow = Mount::start(hosts, &["-database", "default,a"]);
    let other = fixture.mount();
    let (mut reader, mut writer) = (shell(&slow), shell(&other));
    let mut named = shell_at(&slow.file("a"));
    assert_eq!([reader.run(COUNTER), named.run(COUNTER)], ["0", "0"]);
    let client = fixture.cluster.client();
    let backup = client.download(&address, "/db/backup").unwrap().bytes;

    let mut expected = 0;
    let mut assert_visible = |what: &str| {
        expected += 1;
        assert_eq!(reader.run(COUNTER), expected.to_string(), "{what}");
    };
    let body = json!([INCREMENT]).to_string();
    for path in ["/db/execute", "/db/request", "/db/execute?queue&wait"] {
        let response = client.post(&address, path, "application/json", body.as_bytes());
        assert_eq!(response.unwrap().status, 200);
        assert_visible(path);
    }
    for script in [
        &[INCREMENT][..],
        &["BEGIN", INCREMENT, "COMMIT"],
        &["BEGIN IMMEDIATE", INCREMENT, "COMMIT"],
        &["SAVEPOINT s", INCREMENT, "RELEASE s"],
    ] {
        let mut stream = Stream::new();
        for sql in script {
            stream.execute(&address, sql).unwrap();
        }
        assert_visible(script[0]);
    }
    assert_eq!(writer.run(INCREMENT), "");
    assert_visible("another mount");
    assert_eq!(fixture.post("/db/load", INCREMENT.as_bytes()).status, 200);
    assert_visible("a load of SQL");
    assert_eq!(fixture.post("/db/load", &backup).status, 200);
    assert_eq!(reader.run(COUNTER), "0");
    execute(&address, "a", INCREMENT);
    assert_eq!(named.run(COUNTER), "1");
    fixture.assert_state(0, &[&slow, &other]);
}

#[test]
fn cut_off_mount_rejects_new_reads() {
    let Some((fixture, relay)) = Fixture::behind_relay(&[]) else {
        return;
    };
    let mount = relay.mount();
    // The second connection shares the read lock of the first, and makes no system call for it.
    let (open, new) = (mount.connect(), mount.connect());
    open.execute_batch("BEGIN").unwrap();
    assert_eq!([counter(&open), counter(&new)], [Ok(0), Ok(0)]);
    relay.cut_silently();
    fixture.write(INCREMENT);

    new.busy_timeout(Duration::ZERO).unwrap();
    let rejected = counter(&new).map_err(|error| error.sqlite_error_code());
    assert_eq!(rejected, Err(Some(ErrorCode::DatabaseBusy)));
    mount.wait_log("--allow-stale-reads");
    assert_eq!(counter(&open), Ok(0));
    mount.run_script("cp mnt/default.db copy.db").unwrap();
    assert_eq!(shell_at(&mount.dir().join("copy.db")).run(COUNTER), "0");
    mount.wait_log("may lack the latest commits");

    relay.heal();
    new.busy_timeout(Duration::from_secs(60)).unwrap();
    assert_eq!(counter(&new), Ok(1));
}

#[test]
fn frozen_mount_wakes_without_old_data() {
    let Some(fixture) = Fixture::start(1, &[]) else {
        return;
    };
    let mount = fixture.mount();
    let mut reader = shell(&mount);
    assert_eq!(reader.run(COUNTER), "0");
    mount.pause();
    fixture.write(INCREMENT);
    reader.send(COUNTER);
    assert!(reader.is_blocked_for(Duration::from_millis(100)));
    mount.resume();
    assert_eq!(reader.receive().unwrap(), "1");
}

#[test]
fn next_leader_waits_for_the_mounts_of_a_frozen_one() {
    let Some(mut fixture) = Fixture::start(3, &[]) else {
        return;
    };
    let mount = fixture.mount();
    let mut reader = shell(&mount);
    assert_eq!(reader.run(COUNTER), "0");
    let cluster = &mut fixture.cluster;
    let frozen = cluster.wait_leader();
    cluster.pause(frozen);
    let next = cluster.wait_leader_other_than(frozen);
    cluster.wait("a write", |cluster| {
        let write = json!(["UPDATE counter SET n = 1"]);
        match cluster.client().execute(cluster.address(next), &write) {
            Outcome::Completed(results) if results.error().is_none() => Ok(()),
            _ => Err("the write has failed".to_owned()),
        }
    });
    assert_eq!(reader.run(COUNTER), "1");
    cluster.resume(frozen);
}
