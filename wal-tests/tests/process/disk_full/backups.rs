//! Backups on a disk that has no space for a copy of the database.

use std::io::Read as _;

use flate2::read::GzDecoder;
use serde_json::json;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::{databases, scratch};

use super::{
    CREATE, Disk, FLAGS, LARGE, MIB, TOO_SMALL, create, execute_when_it_fits, insert_megabytes,
    insert_rows, rows,
};

/// A dump checks these indexes in write transactions.
const TEXT_INDEXES: &str = "CREATE TABLE words(w); INSERT INTO words VALUES('wallaby'); \
    CREATE VIRTUAL TABLE f4 USING fts4(w, content=words); INSERT INTO f4(f4) VALUES('rebuild'); \
    CREATE VIRTUAL TABLE f5 USING fts5(w, content=words); INSERT INTO f5(f5) VALUES('rebuild')";

fn download(address: &str, query: &str) -> Vec<u8> {
    let path = format!("/db/backup?{query}");
    let backup = databases::client().download(address, &path).unwrap();
    assert_eq!(
        backup.status,
        200,
        "{}",
        String::from_utf8_lossy(&backup.bytes)
    );
    if !query.contains("compress") {
        return backup.bytes;
    }
    let mut plain = Vec::new();
    GzDecoder::new(&backup.bytes[..])
        .read_to_end(&mut plain)
        .unwrap();
    plain
}

#[test]
fn streamed_backups_equal_copied_ones() {
    let dir = scratch::on_disk();
    let config = json!({
        "version": 1, "type": "file", "interval": "1s", "no_compress": true,
        "sub": {"dir": dir.path(), "name": "db"},
    });
    let file = dir.path().join("backup.json");
    std::fs::write(&file, config.to_string()).unwrap();
    let flags = [&FLAGS[..], &["-auto-backup", file.to_str().unwrap()]].concat();
    let mut cluster = ProcessCluster::prepare(1, &Formation::Join, &flags);
    let Some(disk) = Disk::mount(cluster.data_dir(0), LARGE) else {
        return;
    };
    cluster.start_all(&Formation::Join);
    let node = cluster.address(0).to_owned();
    databases::create(&node, "acme");
    let addresses = [node.clone(), databases::at(&node, "acme")];
    for address in &addresses {
        execute_when_it_fits(&mut cluster, address, &format!("{CREATE}; {TEXT_INDEXES}"));
        insert_megabytes(&mut cluster, address, 1);
    }
    let queries = ["", "fmt=delete&compress", "fmt=sql", "fmt=sql&tables=words"];
    let all = || {
        addresses
            .each_ref()
            .map(|it| queries.map(|query| download(it, query)))
    };
    let copied = all();
    disk.leave_free(60 * MIB);
    let fork = json!({ "name": "fork", "seed": { "type": "database", "name": "acme" } });
    let fork = databases::api(&node, "POST", "", &fork);
    let vacuum = cluster.client().get(&node, "/db/backup?vacuum").unwrap();
    for rejected in [fork, vacuum] {
        let is_explained = ["MiB needed", "enlarge"].map(|it| rejected.body.contains(it));
        assert!(
            rejected.status >= 400 && is_explained == [true; 2],
            "{rejected:?}"
        );
    }
    disk.leave_free(10 * MIB);
    assert!(all() == copied, "the backups differ");
    let missing = cluster.client().get(&node, "/db/backup?fmt=sql&tables=x");
    assert!(missing.unwrap().body.contains("no such table: x"));

    execute_when_it_fits(&mut cluster, &node, "INSERT INTO t(v) VALUES(1)");
    let expected = Some(download(&node, "fmt=delete"));
    cluster.wait("the automatic backup", |_| {
        let is_current = std::fs::read(dir.path().join("db")).ok() == expected;
        is_current.then_some(()).ok_or("outdated".to_owned())
    });
    cluster.assert_healthy_logs();
}

#[test]
fn streamed_backup_is_consistent_and_fails_before_writes_do() {
    let mut cluster = ProcessCluster::prepare(1, &Formation::Join, &FLAGS);
    let Some(_disk) = Disk::mount(cluster.data_dir(0), TOO_SMALL) else {
        return;
    };
    cluster.start_all(&Formation::Join);
    create(&cluster, 0);
    let node = cluster.address(0).to_owned();
    // The socket buffers must not hold the whole backup.
    insert_megabytes(&mut cluster, &node, 24);
    let begin = |query: &str| {
        let request = ureq::get(format!("http://{node}/db/backup?{query}"));
        let response = request.config().proxy(None).build().call().unwrap();
        response.into_body().into_reader()
    };
    let expected = cluster.client().snapshot(&node).unwrap().bytes;
    let (mut backup, mut bytes) = (begin(""), Vec::new());
    execute_when_it_fits(&mut cluster, &node, "DELETE FROM t WHERE id = 24");
    insert_rows(&cluster, 0, 5);
    backup.read_to_end(&mut bytes).unwrap();
    assert!(bytes == expected, "the backup has later changes");

    let stalled = ["", "fmt=sql"].map(begin);
    // Without checkpoints, the WAL and the log of these writes would not fit.
    for _ in 0..40 {
        let update = "UPDATE t SET v = randomblob(100000) WHERE id >= 24";
        execute_when_it_fits(&mut cluster, &node, update);
    }
    for mut backup in stalled {
        assert!(backup.read_to_end(&mut Vec::new()).is_err());
    }
    cluster.wait_problem(0, "backup", &["the WAL reached its limit"]);
    assert_eq!(rows(&cluster, 0), 28);
    cluster.assert_healthy_logs();
}
