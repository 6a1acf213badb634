//! Starting and resuming a feed: every position is either continued exactly or rejected.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use serde_json::Value;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::{process, scratch};
use wallaby_archive::timestamp;

use super::{Feed, TABLE, capturing, ids, position, read, rejection, set_capture};
use super::{response, wait_status, write};
use crate::security::raw;

#[test]
fn feed_resumes_inside_a_transaction_on_any_node() {
    let mut cluster = capturing(3, &["-raft-election-timeout", "2500ms"]);
    let (_, mut from) = read(&mut cluster, 1, "from=now");
    write(&mut cluster, &["INSERT INTO t(id) VALUES(1), (2), (3)"]);
    write(
        &mut cluster,
        &["INSERT INTO t(id) VALUES(4)", "INSERT INTO t(id) VALUES(5)"],
    );
    let (all, _) = read(&mut cluster, 0, &format!("from={from}"));
    assert_eq!(ids(&all), [1, 2, 3, 4, 5]);
    for consumed in 0..all.len() {
        let (events, _) = read(&mut cluster, consumed % 3, &format!("from={from}"));
        assert_eq!(ids(&events), ids(&all[consumed..]));
        for field in ["source", "transaction"] {
            assert_eq!(events[0][field], all[consumed][field]);
        }
        from = position(&events[0]).to_owned();
    }
    assert_eq!(
        read(&mut cluster, 2, &format!("from={from}")).0,
        [Value::Null; 0]
    );
    let (events, _) = read(
        &mut cluster,
        2,
        &format!("from={}", all[0]["source"]["index"]),
    );
    assert_eq!(ids(&events), [4, 5]);
}

/// Downloads a backup, and returns its two positions and the number of rows in `t`.
fn backup(address: &str, format: &str) -> Result<([String; 2], u64), String> {
    let mut response = ureq::get(format!("http://{address}/db/backup?{format}"))
        .call()
        .map_err(|error| error.to_string())?;
    let positions = ["x-wallaby-changes-position", "x-wallaby-raft-index"]
        .map(|name| response.headers()[name].to_str().unwrap().to_owned());
    let (bytes, dir) = (
        response.body_mut().read_to_vec().unwrap(),
        scratch::in_memory(),
    );
    let file = dir.path().join("backup.db");
    let dump = bytes
        .starts_with(b"PRAGMA")
        .then(|| String::from_utf8_lossy(&bytes));
    if dump.is_none() {
        std::fs::write(&file, &bytes).unwrap();
    }
    let copy = rusqlite::Connection::open(file).unwrap();
    copy.execute_batch(&dump.unwrap_or_default()).unwrap();
    let rows = copy.query_row("SELECT count(*) FROM t", [], |row| row.get::<_, u32>(0));
    Ok((positions, rows.unwrap().into()))
}

/// Sets the flag when dropped, so that a failing test stops its writer too.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
fn feed_continues_a_backup_without_gap_or_overlap() {
    let mut cluster = capturing(2, &["-raft-election-timeout", "2500ms"]);
    let (client, address) = (cluster.client().clone(), cluster.address(0).to_owned());
    let is_stopped = AtomicBool::new(false);
    let mut backups = Vec::new();
    thread::scope(|scope| {
        let _stop = StopOnDrop(&is_stopped);
        scope.spawn(|| {
            while !is_stopped.load(Ordering::Relaxed) {
                // The IDs are consecutive whether or not a write commits.
                drop(client.execute_sql(&address, "INSERT INTO t(v) VALUES(0)"));
            }
        });
        for format in ["", "vacuum", "fmt=sql", "noleader"] {
            for node in 0..2 {
                backups.push(cluster.wait("a backup", |it| backup(it.address(node), format)));
            }
        }
    });
    write(&mut cluster, &["INSERT INTO t(v) VALUES(0)"]);
    for (at, (positions, rows)) in backups.into_iter().enumerate() {
        for from in positions {
            let (events, _) = read(&mut cluster, at % 2, &format!("from={from}"));
            assert_eq!(ids(&events)[0], rows + 1, "backup {at} at {from}");
        }
    }
}

#[test]
fn period_without_capture_is_never_skipped() {
    let mut cluster = ProcessCluster::start(1, &Formation::Join, &[]);
    write(&mut cluster, &[TABLE]);
    assert!(rejection(&mut cluster, 0, "from=now", 409).contains("enable"));
    set_capture(&mut cluster, 0, "enable");
    set_capture(&mut cluster, 0, "enable");
    let mut feed = Feed::follow(cluster.address(0), "from=now", &[]);
    write(&mut cluster, &["INSERT INTO t(id) VALUES(1)"]);
    let from = format!("from={}", position(&feed.event()));
    set_capture(&mut cluster, 0, "disable");
    let error = feed.event();
    assert_eq!(
        (&error["op"], &error["status"]),
        (&"error".into(), &409.into()),
        "{error}"
    );
    assert_eq!(feed.rest(), [Value::Null; 0]);
    rejection(&mut cluster, 0, &from, 409);

    write(&mut cluster, &["INSERT INTO t(id) VALUES(2)"]);
    set_capture(&mut cluster, 0, "enable");
    write(&mut cluster, &["INSERT INTO t(id) VALUES(3)"]);
    // The feed advances over the commit that disabled capture, and fails at the gap.
    let (_, messages) = response(&mut cluster, 0, &from);
    assert!(
        messages.len() == 1 && messages[0]["status"] == 410,
        "{messages:?}"
    );
    let from = format!("from={}", position(&messages[0]));
    assert!(rejection(&mut cluster, 0, &from, 410).contains("backup"));
    assert_eq!(ids(&read(&mut cluster, 0, "from=start").0), [3]);
}

#[test]
fn positions_of_another_history_are_gone() {
    // The clusters reach the same indexes with the same statements.
    let [mut ours, mut theirs] = [(); 2].map(|()| capturing(1, &[]));
    write(&mut theirs, &["INSERT INTO t(id) VALUES(1), (2)"]);
    for id in 1..=3 {
        write(
            &mut ours,
            &[&format!("INSERT INTO t(id) VALUES({id}), ({id}0)")],
        );
    }
    let (events, end) = read(&mut theirs, 0, "from=start");
    for from in [
        position(&events[1]),
        &end,
        "1000000",
        "18446744073709551615",
    ] {
        assert!(rejection(&mut ours, 0, &format!("from={from}"), 410).contains("backup"));
    }
}

/// Writes rows, and purges the log of the first node beyond the commits that it had before.
fn purge(cluster: &mut ProcessCluster) {
    let (events, _) = read(cluster, 0, "from=start");
    let last = events.last().unwrap()["source"]["index"].as_u64();
    cluster.wait("the log to be purged", |cluster| {
        let (client, address) = (cluster.client(), cluster.address(0));
        drop(client.execute_sql(address, "CREATE TABLE IF NOT EXISTS filler(v)"));
        drop(client.execute_sql(address, "INSERT INTO filler VALUES(0)"));
        raw::send(address, "POST /snapshot?trailing_logs=1", &[]);
        let retained = client.json(address, "/status?key=changes.retained_index")?;
        (retained.as_u64() > last)
            .then_some(())
            .ok_or(retained.to_string())
    });
}

#[test]
fn purged_position_is_gone() {
    let mut cluster = capturing(1, &[]);
    let (_, from) = read(&mut cluster, 0, "from=now");
    write(&mut cluster, &["INSERT INTO t(id) VALUES(1)"]);
    purge(&mut cluster);
    write(&mut cluster, &["INSERT INTO t(id) VALUES(2)"]);
    assert_eq!(ids(&read(&mut cluster, 0, "from=start&tables=t").0), [2]);

    let (events, _) = read(&mut cluster, 0, "from=start");
    let address = cluster.address(0).to_owned();
    let status = cluster.client().json(&address, "/status?key=changes");
    let status = status.unwrap();
    let oldest = status["oldest_change_time"].as_str().unwrap();
    let oldest_ms = timestamp::parse(oldest).unwrap().0 / 1000;
    assert_eq!(events[0]["source"]["ts_ms"], oldest_ms);
    let message = rejection(&mut cluster, 0, &format!("from={from}"), 410);
    assert!(
        message.contains("backup") && message.ends_with(oldest),
        "{message}"
    );
    for command in [&["status"][..], &["changes", "status"]] {
        let output = process::run(&[command, &["-host", &address]].concat());
        let output = String::from_utf8(output.stdout).unwrap();
        let line = format!("\nOldest available change: {oldest}\n");
        assert!(output.contains(&line), "{output}");
    }
}

#[test]
fn retention_is_a_time_or_a_size_within_bounds() {
    for (flags, shown) in [
        (&[][..], "24h, up to 1024 MiB or 81000 entries"),
        (&["-cdc-retention=64MiB"][..], "64 MiB, up to 81000 entries"),
        (
            &["-cdc-retention=90m", "-cdc-max-backlog=2GiB"][..],
            "90m, up to 2048 MiB or 81000 entries",
        ),
    ] {
        let cluster = capturing(1, &[flags, &["-memory-limit=256MiB"]].concat());
        let output = process::run(&["changes", "status", "-host", cluster.address(0)]);
        let output = String::from_utf8(output.stdout).unwrap();
        assert!(output.contains(&format!("Retention: {shown}")), "{output}");
    }
}

/// A VACUUM logs the whole database, so the default bound grows with the database.
#[test]
fn default_retention_has_space_for_a_vacuum() {
    let mut cluster = capturing(1, &[]);
    write(
        &mut cluster,
        &["INSERT INTO t(v) VALUES(zeroblob(5000000))"],
    );
    wait_status(&mut cluster, 0, |status| {
        status["backlog_bytes_max"].as_u64() > Some((1 << 30) + 10_000_000)
    });
}

#[test]
fn node_filled_by_a_snapshot_serves_from_a_peer() {
    // With one voter, the node that purges its log is certainly the one that fills the new node.
    let mut cluster = ProcessCluster::prepare(3, &Formation::Join, &[]);
    for node in 1..3 {
        cluster
            .arguments(node)
            .insert(0, "-raft-non-voter".to_owned());
    }
    for node in 0..2 {
        cluster.start_node(node);
        cluster.wait_ready(node);
    }
    set_capture(&mut cluster, 0, "enable");
    write(&mut cluster, &[TABLE]);
    write(&mut cluster, &["INSERT INTO t(id) VALUES(1), (2), (3)"]);
    let (events, _) = read(&mut cluster, 1, "from=start");
    let (from, index) = (position(&events[1]), events[1]["source"]["index"].as_u64());
    cluster.wait_converged();
    purge(&mut cluster);
    cluster.start_node(2);
    cluster.wait_ready(2);
    wait_status(&mut cluster, 2, |status| {
        status["retained_index"].as_u64() > index
    });
    write(&mut cluster, &["INSERT INTO t(id) VALUES(4)"]);
    let query = format!("from={from}&tables=t");
    assert_eq!(ids(&read(&mut cluster, 2, &query).0), [2, 3, 4]);
}
