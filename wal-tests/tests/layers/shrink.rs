//! A follower's database shrinks when the leader's does.

use std::path::Path;
use std::time::Duration;

use wal_tests::scratch;
use wal_tests::test_database::{TestDatabase, replicate};
use wallaby_pages::{AutoVacuum, Checkpoint, DatabaseOptions};
use wallaby_wal::PageSize;

const WAIT: Duration = Duration::from_millis(2);

fn create(dir: &Path) -> TestDatabase {
    std::fs::create_dir_all(dir).unwrap();
    let page_size = PageSize::new(512).unwrap();
    TestDatabase::create(dir, page_size, AutoVacuum::None, DatabaseOptions::default())
}

#[test]
fn follower_shrinks_with_its_leader() {
    let dir = scratch::in_memory();
    let mut leader = create(&dir.path().join("a"));
    let mut follower = create(&dir.path().join("b"));
    replicate(&leader, &mut follower, "CREATE TABLE t(v)");
    let pages = |replica: &TestDatabase| -> u32 {
        let connection = replica.reader();
        let intact = connection.query_row("PRAGMA integrity_check", [], |row| row.get(0));
        assert_eq!(intact, Ok("ok".to_owned()));
        let count = connection.query_row("PRAGMA page_count", [], |row| row.get(0));
        count.unwrap()
    };
    let fill = "INSERT INTO t WITH RECURSIVE n(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM n \
                WHERE i < 200) SELECT randomblob(400) FROM n";
    replicate(&leader, &mut follower, fill);
    let full = pages(&follower);
    replicate(&leader, &mut follower, "DELETE FROM t");
    replicate(&leader, &mut follower, "VACUUM");
    let empty = pages(&follower);
    assert!(empty < full / 10, "{empty} of {full} pages are left");
    assert_eq!(empty, pages(&leader));
    assert_eq!(follower.pages().len(), empty as usize);
    let file = |node: &mut TestDatabase| {
        let moved = node.checkpoint(Checkpoint::Restart { wait: WAIT });
        assert!(moved.unwrap().complete);
        std::fs::metadata(node.path()).unwrap().len()
    };
    assert_eq!(file(&mut leader), u64::from(empty) * 512);
    assert_eq!(file(&mut follower), u64::from(empty) * 512);
    // Pages that were truncated and are allocated again must not keep their old content.
    replicate(&leader, &mut follower, fill);
    assert_eq!(pages(&follower), pages(&leader));
}
