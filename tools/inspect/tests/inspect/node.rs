//! Tests against real nodes: inspection under write load, comparison after corruption, and
//! extraction of earlier states.

use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{self, TryRecvError};

use serde_json::json;
use wal_tests::client::{Client, Outcome, Snapshot};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::scratch;

use crate::samples::{SEGMENT, copy, flip};
use crate::{inspect, objects, process, text};

fn write(client: &Client, address: &str, sql: &str) {
    let outcome = client.execute_sql(address, sql);
    let error = match &outcome {
        Outcome::Completed(answer) => answer.error(),
        _ => None,
    };
    assert_eq!(error, None, "{sql}");
    assert!(
        matches!(outcome, Outcome::Completed(_)),
        "{sql}: {outcome:?}"
    );
}

/// A cluster with an archive starts its log with an entry that has an empty payload.
#[test]
#[ignore = "real time: cargo test-all"]
fn reads_log_of_archiving_node() {
    let archive = scratch::on_disk();
    let flag = format!("-archive=file://{}", archive.path().display());
    let mut cluster = ProcessCluster::start(1, &Formation::Expect, &[&flag]);
    write(cluster.client(), cluster.address(0), "CREATE TABLE t(v)");
    cluster.stop(0);
    let dir = text(cluster.data_dir(0));
    for command in ["summary", "verify"] {
        let (status, out, errors) = inspect(&[command, dir]);
        assert_eq!(status, 0, "{out}{errors}");
    }
    let (_, out, _) = inspect(&["list", dir, "--json"]);
    let entries = objects(&out, "entry");
    assert!(
        entries.iter().any(|entry| entry["content"] == "mark"),
        "{out}"
    );
}

#[test]
#[ignore = "real time: cargo test-all"]
fn extracts_every_state_of_running_node() {
    // Small limits force checkpoints, new segments and chunked transactions between the states.
    let flags = [
        "-entry-bytes=131072",
        "-log-segment=1048576",
        "-raft-snap-wal-size=65536",
    ];
    let mut cluster = ProcessCluster::start(1, &Formation::Expect, &flags);
    let images = states(&cluster);
    let dir = cluster.data_dir(0).to_owned();
    for image in &images {
        assert_extracted(&dir, image);
    }
    assert_interval_shown(&dir, &images[0], &images[images.len() - 1]);
    let (_, out, _) = inspect(&["list", text(&dir), "--json"]);
    let entries = objects(&out, "entry");
    let timed = entries.iter().filter(|entry| entry["time"].is_string());
    let deltas = entries.iter().filter(|entry| entry["content"] == "delta");
    assert_eq!(timed.count(), deltas.count());
    let staged = entries
        .iter()
        .filter(|entry| entry["effect"] == "staged")
        .count();
    assert!(staged > 0, "expected some chunked transactions");
    assert_rows_shown(&dir, &entries);
    cluster.stop(0);
    let copied = scratch::on_disk();
    copy(&dir, copied.path());
    assert_unreachable(copied.path(), &images);
    // Without a retained log tail, entries covered by a checkpoint are purged.
    cluster
        .arguments(0)
        .splice(0..0, ["-log-tail", "0"].map(str::to_owned));
    cluster.start_node(0);
    cluster.wait_ready(0);
    let address = cluster.address(0).to_owned();
    let client = cluster.client().clone();
    cluster.wait("the first segment to be purged", |_| {
        write(
            &client,
            &address,
            "INSERT INTO t(v) VALUES (hex(randomblob(20000)))",
        );
        if dir.join("log").join(SEGMENT).with_extension("seg").exists() {
            Err("the segment still exists".to_owned())
        } else {
            Ok(())
        }
    });
    assert_extracted(&dir, &client.snapshot(&address).unwrap());
    let oldest = images[0].data_index.to_string();
    let out = copied.path().join("oldest.db");
    let (code, _, errors) = inspect(&["extract", text(&dir), "--index", &oldest, "-o", text(&out)]);
    assert_eq!(code, 2);
    assert!(
        errors.contains("is not reachable: the log contains entries"),
        "{errors}"
    );
    assert_eq!(inspect(&["verify", text(&dir)]).0, 0);
}

/// Executes a series of statements and returns a snapshot of the database after each.
fn states(cluster: &ProcessCluster) -> Vec<Snapshot> {
    let address = cluster.address(0);
    let client = cluster.client();
    let mut images: Vec<Snapshot> = Vec::new();
    for sql in [
        "CREATE TABLE t(id INTEGER PRIMARY KEY, v)",
        "CREATE INDEX by_v ON t(v)",
        "CREATE TABLE other(v)",
        "WITH RECURSIVE n(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM n WHERE i < 400)
         INSERT INTO t SELECT i, hex(randomblob(20)) FROM n",
        "UPDATE t SET v = zeroblob(9000) WHERE id % 50 = 0",
        "UPDATE t SET v = hex(randomblob(2500)) WHERE id % 2 = 1",
        "DELETE FROM t WHERE id > 100",
        "VACUUM",
        "INSERT INTO t(v) VALUES ('the last row')",
        "INSERT INTO other VALUES ('elsewhere')",
    ] {
        // The log then has chunked transactions both without and with captured rows.
        if sql.starts_with("DELETE") {
            let enabled = client.post(address, "/db/changes/enable", "text/plain", b"");
            assert_eq!(enabled.unwrap().status, 200);
        }
        write(client, address, sql);
        images.push(client.snapshot(address).unwrap());
    }
    assert!(
        images
            .windows(2)
            .all(|pair| pair[0].data_index < pair[1].data_index)
    );
    images
}

/// Asserts that `show` reports the captured rows of a chunk that has no pages.
fn assert_rows_shown(dir: &Path, entries: &[serde_json::Value]) {
    let entry = entries.iter().find(|entry| entry["pages"] == 0);
    let index = entry.expect("a chunk with only rows")["index"].to_string();
    let (code, out, _) = inspect(&["show", text(dir), "--entry", &index, "--json"]);
    assert_eq!(code, 0, "{out}");
    let rows_bytes = objects(&out, "delta")[0]["rows_bytes"].as_u64();
    assert!(rows_bytes > Some(0), "{out}");
}

fn assert_extracted(dir: &Path, image: &Snapshot) {
    let out = scratch::on_disk();
    let file = out.path().join("then.db");
    let index = image.data_index.to_string();
    let arguments = [
        "extract",
        text(dir),
        "--index",
        &index,
        "-o",
        text(&file),
        "--json",
    ];
    let run = process(&arguments);
    let stdout = String::from_utf8(run.stdout).unwrap();
    assert_eq!(run.status.code(), Some(0), "{stdout}{:?}", run.stderr);
    let facts = objects(&stdout, "extracted");
    assert_eq!(facts[0]["database_hash"], json!(image.hash));
    assert!(
        fs::read(&file).unwrap() == image.bytes,
        "the bytes at index {index}"
    );
    // An existing output file is not overwritten.
    assert_eq!(process(&arguments).status.code(), Some(2));
}

/// Asserts that `diff` reports every page that differs between two snapshots, with its cells.
fn assert_interval_shown(dir: &Path, before: &Snapshot, after: &Snapshot) {
    let from = before.data_index.to_string();
    let to = after.data_index.to_string();
    let (code, out, _) = inspect(&["diff", text(dir), "--from", &from, "--to", &to, "--json"]);
    assert_eq!(code, 1);
    let differing = objects(&out, "page_difference");
    let pages = |image: &Snapshot| -> Vec<Vec<u8>> {
        image
            .bytes
            .chunks(image.page_bytes)
            .map(<[u8]>::to_vec)
            .collect()
    };
    let before = pages(before);
    let after = pages(after);
    for (index, page) in after.iter().enumerate() {
        let shown = differing.iter().any(|row| row["page"] == json!(index + 1));
        let is_new = before.get(index) != Some(page);
        assert!(
            shown || !is_new,
            "page {} has changed and is not shown",
            index + 1
        );
    }
    assert!(out.contains("the last row"), "cell contents must be shown");
}

/// Corrupts the log entry of the VACUUM. Its pages then survive only in the database file, where
/// the last write has already overwritten the page of table `other`.
fn assert_unreachable(dir: &Path, images: &[Snapshot]) {
    let [.., vacuum, last_row, elsewhere] = images else {
        panic!("expected at least three snapshots");
    };
    let (_, out, _) = inspect(&["list", text(dir), "--json"]);
    let entries = objects(&out, "entry");
    let of_vacuum = entries
        .iter()
        .find(|entry| entry["index"] == json!(vacuum.data_index));
    let offset = usize::try_from(of_vacuum.unwrap()["offset"].as_u64().unwrap()).unwrap();
    let segment = of_vacuum.unwrap()["segment"].as_u64().unwrap();
    let name = format!("{segment:016x}-");
    let files = fs::read_dir(dir.join("log"))
        .unwrap()
        .map(|entry| entry.unwrap());
    let mut files = files.filter(|file| file.file_name().to_str().unwrap().starts_with(&name));
    flip(&files.next().unwrap().path(), offset + 60);
    let out = scratch::on_disk();
    let file = out.path().join("then.db");
    let extract = |index: u64| {
        let index = index.to_string();
        inspect(&["extract", text(dir), "--index", &index, "-o", text(&file)])
    };
    let (code, _, errors) = extract(last_row.data_index);
    assert_eq!(code, 2, "{errors}");
    let by = format!("by entry {}", elsewhere.data_index);
    assert!(
        errors.contains("is not reachable") && errors.contains(&by),
        "{errors}"
    );
    assert!(!file.exists(), "the output file must be removed");
    let (code, _, errors) = extract(vacuum.data_index);
    assert_eq!(code, 2, "{errors}");
    let (code, out, errors) = extract(elsewhere.data_index);
    assert_eq!(code, 0, "{out}{errors}");
    assert!(fs::read(&file).unwrap() == elsewhere.bytes);
    assert_eq!(inspect(&["verify", text(dir)]).0, 1);
}

#[test]
#[ignore = "real time: cargo test-all"]
fn verifies_busy_cluster_and_locates_corruption() {
    let mut cluster = ProcessCluster::start(3, &Formation::Expect, &[]);
    let leader = cluster.wait_leader();
    let address = cluster.address(leader).to_owned();
    write(
        cluster.client(),
        &address,
        "CREATE TABLE t(id INTEGER PRIMARY KEY, v TEXT)",
    );
    inspect_while_writing(&cluster, &address);
    // The marker row gets its own page, so the last entry that wrote the page is known.
    let mark = "INSERT INTO marked VALUES ('the mark')";
    write(cluster.client(), &address, "CREATE TABLE marked(v TEXT)");
    write(cluster.client(), &address, mark);
    let image = cluster.assert_identical();
    let page = image.bytes.len() / image.page_bytes;
    for node in 0..3 {
        cluster.stop(node);
    }
    let entry = image.data_index;
    let left = cluster.data_dir(0).to_owned();
    let right = cluster.data_dir(1).to_owned();
    let (code, out, errors) = inspect(&["diff", text(&left), text(&right), "--json"]);
    assert_eq!(code, 0, "{out}{errors}");
    let corrupt = right.join("db.sqlite");
    let bytes = fs::read(&corrupt).unwrap();
    let at = bytes
        .windows(8)
        .rposition(|window| window == b"the mark")
        .unwrap();
    assert_eq!(
        at / image.page_bytes + 1,
        page,
        "the mark is in the last page"
    );
    flip(&corrupt, at);
    let (code, out, _) = inspect(&["diff", text(&left), text(&right), "--json"]);
    assert_eq!(code, 1);
    let rows = objects(&out, "page_difference");
    assert_eq!(rows.len(), 1, "{out}");
    assert_eq!(rows[0]["page"], json!(page));
    assert_eq!(rows[0]["tree"], "marked");
    assert_eq!(rows[0]["last_entry"], json!(entry));
    assert_eq!(rows[0]["left"], json!(format!("written by entry {entry}")));
    assert_eq!(rows[0]["right"], "corrupt");
    let cells = objects(&out, "cell_change");
    assert_eq!(cells[0]["values"], json!(["the mark"]));
    let (code, out, _) = inspect(&["verify", text(&right)]);
    assert_eq!(code, 1);
    let wanted =
        format!("checksum mismatch on page {page} of the database; last written by entry {entry}");
    assert!(out.contains(&wanted), "{out}");
    assert_eq!(inspect(&["verify", text(&left)]).0, 0);
}

/// Inspects the data directories of all nodes while a client writes to the cluster.
fn inspect_while_writing(cluster: &ProcessCluster, address: &str) {
    let writes = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        // A failed assertion also drops the sender, and so ends the writer.
        let (running, stop) = mpsc::channel::<()>();
        let writes = &writes;
        let writer = scope.spawn(move || {
            while stop.try_recv() == Err(TryRecvError::Empty) {
                let sql =
                    "INSERT INTO t(v) SELECT hex(randomblob(300)) FROM (VALUES (1), (2), (3))";
                write(cluster.client(), address, sql);
                writes.fetch_add(1, Ordering::Relaxed);
            }
        });
        for round in 0..ROUNDS {
            // Ensure that writes happen between rounds, even on a slow machine.
            let before = writes.load(Ordering::Relaxed);
            while writes.load(Ordering::Relaxed) < before + 2 && !writer.is_finished() {
                std::thread::sleep(std::time::Duration::from_millis(1));
            }
            for node in 0..cluster.size() {
                let dir = text(cluster.data_dir(node));
                let (code, out, errors) = inspect(&["verify", dir]);
                assert_eq!(
                    code,
                    0,
                    "round {round} on node {}:\n{out}{errors}",
                    node + 1
                );
                assert!(out.contains("is in use by"), "{out}");
                for command in ["summary", "list"] {
                    let (code, out, errors) = inspect(&[command, dir, "--json"]);
                    assert!(code < 2, "{out}{errors}");
                }
            }
        }
        drop(running);
        writer.join().expect("the writer has not panicked");
    });
}

/// The number of times each node is inspected under load.
const ROUNDS: usize = 3;
