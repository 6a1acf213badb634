//! The archive of a cluster that captures changes.

use serde_json::json;
use wal_tests::client::Outcome;

use super::fixture::{Archive, insert, kill_all, start};

/// Changes a few pages so often that most chunks of the transaction contain only row changes.
const MANY_ROWS: &str = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 1000) \
     REPLACE INTO padding SELECT i % 10, randomblob(500) FROM n";
const MANY_PAGES: &str = "REPLACE INTO padding VALUES(10, randomblob(500000))";

#[test]
fn archive_restores_captured_chunks() {
    let archive = Archive::new();
    let mut cluster = archive.start(1, &["-entry-bytes", "131072"]);
    // From here on, a restore depends on the archived log.
    archive.extend(&mut cluster, 1);
    cluster.wait("capture to be enabled", |cluster| {
        match cluster.client().post(
            cluster.address(0),
            "/db/changes/enable",
            "application/json",
            b"",
        ) {
            Ok(response) if response.status == 200 => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    let mut last = 0;
    for (row, large) in [(2, "DELETE FROM padding"), (3, MANY_ROWS), (4, MANY_PAGES)] {
        let statements = json!([
            "CREATE TABLE IF NOT EXISTS padding(id INTEGER PRIMARY KEY, v)",
            ["REPLACE INTO t VALUES(?)", row],
            large
        ]);
        let index = cluster.wait("a commit", |cluster| {
            match cluster.client().execute(cluster.address(0), &statements) {
                Outcome::Completed(results) if results.error().is_none() => {
                    results.raft_index.ok_or_else(String::new)
                }
                other => Err(format!("{other:?}")),
            }
        });
        assert!(
            row == 2 || index > last + 2,
            "row {row} was not replicated in chunks"
        );
        last = index;
        archive.wait_rows(&mut cluster, &[], &Vec::from_iter(1..=row));
    }
    insert(&mut cluster, 5);
    kill_all(&mut cluster);
    start(&mut cluster);
    archive.extend(&mut cluster, 6);
    archive.wait_rows(&mut cluster, &["--index", &last.to_string()], &[1, 2, 3, 4]);
    cluster.assert_healthy_logs();
}
