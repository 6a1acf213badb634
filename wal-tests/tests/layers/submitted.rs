//! Pages that a mount submits. The fuzz target `mount` covers arbitrary ones.

use rusqlite::{Connection, MAIN_DB};
use wal_tests::scratch;
use wal_tests::test_database::{TestDatabase, changed_pages, run};
use wallaby_pages::{AutoVacuum, CommitDecision, DatabaseOptions, FullReason, SubmitError};
use wallaby_wal::{DatabaseHash, Delta, PageCount, PageNumber, PageSize};

fn create(dir: &scratch::Dir, size: PageSize, auto_vacuum: AutoVacuum) -> TestDatabase {
    TestDatabase::create(dir.path(), size, auto_vacuum, DatabaseOptions::default())
}

#[test]
fn transactions_of_plain_sqlite_are_accepted() {
    for (size, auto_vacuum) in [
        (512, AutoVacuum::Full),
        (4096, AutoVacuum::None),
        (65536, AutoVacuum::Incremental),
    ] {
        let (size, dirs) = (
            PageSize::new(size).unwrap(),
            [(); 2].map(|()| scratch::in_memory()),
        );
        let [mut leader, mut follower] = dirs.each_ref().map(|it| create(it, size, auto_vacuum));
        leader.decisions.patches(true);
        let [path, backup] = ["plain", "backup"].map(|name| dirs[0].path().join(name));
        std::fs::write(&path, leader.pages().concat()).unwrap();
        let mut plain = Connection::open(path).unwrap();
        let mut submit = |plain: &mut Connection| {
            let after = plain.serialize(MAIN_DB).unwrap();
            let (pages, count) = changed_pages(&leader.pages().concat(), &after, size);
            for (discards, decision) in [
                (true, CommitDecision::Discard),
                (false, CommitDecision::Release),
            ] {
                leader.decisions.discard(discards);
                assert_eq!(leader.submit(&pages, count, None).unwrap(), decision);
            }
            let delta = Delta::decode(leader.decisions.take().remove(0)).unwrap();
            follower.inject(&delta).unwrap();
            for node in [&mut leader, &mut follower] {
                assert!(*node.reader().serialize(MAIN_DB).unwrap() == *after);
                node.checkpoint(wallaby_pages::Checkpoint::Passive).unwrap();
            }
        };
        for sql in [
            "PRAGMA user_version = 1",
            "CREATE TABLE t(a)",
            "INSERT INTO t VALUES (1)",
            &format!(
                "INSERT INTO t VALUES (randomblob(300000)); VACUUM INTO '{}'",
                backup.display()
            ),
            "DELETE FROM t",
            "VACUUM",
        ] {
            plain.execute_batch(sql).unwrap();
            submit(&mut plain);
        }
        plain.restore(MAIN_DB, backup, None::<fn(_)>).unwrap();
        submit(&mut plain);
    }
}

#[test]
fn invalid_pages_are_not_proposed() {
    let (dir, size) = (scratch::in_memory(), PageSize::new(512).unwrap());
    let mut leader = create(&dir, size, AutoVacuum::None);
    run(
        &leader,
        "BEGIN; CREATE TABLE t(a); CREATE TABLE u(a); COMMIT",
    );
    let before = leader.pages();
    let mut rejects = |numbers: &[u32], image: &[u8], count, hash, reason: &str| {
        let pages = numbers
            .iter()
            .map(|it| (PageNumber::new(*it).unwrap(), image));
        let rejected = leader.submit(&pages.collect::<Vec<_>>(), PageCount(count), hash);
        let message = rejected.unwrap_err().to_string();
        assert!(message.contains(reason), "{message}");
    };
    for (offset, value, reason) in [
        (0, 0, "magic"),
        (16, 4, "page size"),
        (18, 3, "journal_mode"),
        (19, 1, "journal_mode"),
        (20, 33, "reserved"),
        (23, 0, "fractions"),
        (24, 1, "change counter"),
        (31, 2, "page count"),
        (47, 5, "schema format"),
        (59, 2, "UTF-8"),
    ] {
        let mut first = before[0].clone();
        first[offset] = value;
        rejects(&[1], &first, 3, None, reason);
    }
    for (numbers, count, reason) in [
        (&[][..], 3, "no pages"),
        (&[2, 2], 3, "ascending"),
        (&[1], 0, "exceeds"),
        (&[1], u32::MAX, "missing"),
        (&[2], 2, "header does not"),
        (&[4], 4, "header does not"),
        (&[size.lock_byte_page().number()], 3, "lock-byte"),
    ] {
        rejects(numbers, &before[0], count, None, reason);
    }
    rejects(&[1], &[0; 99], 3, None, "one page long");
    rejects(&[2], &before[0], 3, Some(DatabaseHash(1)), "hash mismatch");
    assert_eq!(leader.decisions.asked(), 1);
    assert_eq!(leader.pages(), before);

    let spool = wallaby_pages::SpooledBytes::new(dir.path().join("spool"), 4096);
    let pushed =
        wallaby_pages::SubmittedPages::new(size, spool, 500).push(PageNumber::FIRST, &before[0]);
    assert!(matches!(
        pushed,
        Err(SubmitError::Full(FullReason::TooLarge { .. }))
    ));
}
