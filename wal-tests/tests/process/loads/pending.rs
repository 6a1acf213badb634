//! No node serves the empty database while `-auto-restore` is pending.

use serde_json::json;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::scratch;

use super::{FAMILY, client};

const LEVELS: [&str; 5] = ["none", "weak", "linearizable", "strong", "auto"];

#[test]
fn reads_are_rejected_until_the_restore_completes() {
    let dir = scratch::on_disk();
    let (file, fixed) = (dir.path().join("dump.sql"), dir.path().join("fixed.sql"));
    std::fs::write(&file, format!("{FAMILY} BEGIN; DELETE FROM c;")).unwrap();
    let mut cluster = ProcessCluster::prepare(2, &Formation::Join, &[]);
    cluster
        .arguments(0)
        .insert(0, format!("-auto-restore={}", file.display()));
    // The second node lacks the flag, and cannot become the leader.
    cluster.arguments(1).insert(0, "-raft-non-voter".to_owned());
    cluster.start_node(0);
    cluster.wait_log(0, "truncated");
    cluster.start_node(1);
    cluster.wait("the second node to reach the leader", |cluster| {
        let read = format!(
            "{:?}",
            client().query(cluster.address(1), "none", "SELECT 1")
        );
        read.contains("being restored").then_some(()).ok_or(read)
    });
    let mut paths = vec!["/db/backup".to_owned(), "/db/backup?noleader".to_owned()];
    for level in LEVELS {
        paths.extend(["query", "request"].map(|path| format!("/db/{path}?level={level}")));
    }
    for address in cluster.addresses() {
        for path in paths.iter().rev() {
            cluster.wait("the read to be rejected", |_| {
                let response = if path.contains("backup") {
                    client().get(&address, path)
                } else {
                    client().post(
                        &address,
                        path,
                        "application/json",
                        br#"["SELECT * FROM sqlite_schema"]"#,
                    )
                };
                let response = response.map_err(|error| error.to_string())?;
                assert_eq!(response.status, 503, "{path}: {}", response.body);
                response
                    .body
                    .contains("being restored")
                    .then_some(())
                    .ok_or(response.body)
            });
        }
    }
    std::fs::write(&fixed, format!("{FAMILY} INSERT INTO c VALUES(3);")).unwrap();
    std::fs::rename(fixed, file).unwrap();
    for address in cluster.addresses().iter().rev() {
        for level in LEVELS {
            let sql = "SELECT count(*) FROM sqlite_schema";
            let rows = cluster.wait("the restore", |_| client().query(address, level, sql));
            assert_eq!(rows, [[json!(2)]]);
        }
    }
    cluster.wait_log(0, "1 row in table c without a parent row");
}
