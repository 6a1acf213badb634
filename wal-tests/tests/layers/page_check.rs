//! Page verification on reads: every page is checked against its recorded hash, on each of SQLite's
//! read paths. `WAL_SEED=n` replays the bit flips.

use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use wal_tests::scratch;
use wal_tests::seed::{Random, seed};
use wal_tests::test_database::{TestDatabase, replicate, run};
use wallaby_pages::{AutoVacuum, Checkpoint, DatabaseOptions, Error, PageCheck, PageLocation};
use wallaby_sql::{
    CancelToken, Extensions, Limits, Program, ReaderThreads, Readers, ReadersOptions, Reply,
    RequestKind, Statement,
};
use wallaby_wal::{PageNumber, PageSize, Stored};

const ALL: &str = "SELECT sum(length(v)), sum(instr(v, 'z')) FROM t";

/// Creates a table of `rows` values of `value_bytes` each, checkpointed into the main file.
fn filled(dir: &Path, rows: u32, value_bytes: u32) -> TestDatabase {
    let options = DatabaseOptions::default();
    let mut node = TestDatabase::create(dir, PageSize::DEFAULT, AutoVacuum::None, options);
    node.sql()
        .execute_batch(&format!(
            "CREATE TABLE t(id INTEGER PRIMARY KEY, v TEXT);
             WITH RECURSIVE n(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM n WHERE i < {rows})
             INSERT INTO t SELECT i, hex(randomblob({value_bytes} / 2)) FROM n"
        ))
        .unwrap();
    checkpoint(&mut node);
    node
}

fn checkpoint(node: &mut TestDatabase) {
    let kind = Checkpoint::Restart {
        wait: Duration::from_secs(1),
    };
    assert!(node.checkpoint(kind).unwrap().complete);
}

/// Checkpoints all frames and truncates the WAL.
fn truncate_wal(node: &mut TestDatabase) {
    let kind = Checkpoint::Truncate {
        wait: Duration::from_secs(1),
    };
    assert!(node.checkpoint(kind).unwrap().complete);
}

fn readers(path: &Path, page_check: Option<&Arc<PageCheck>>) -> Readers {
    let options = ReadersOptions {
        path: path.to_owned(),
        threads: ReaderThreads::start(1, || ()).unwrap(),
        queue_max: 10,
        secure_delete: Arc::default(),
        foreign_keys: Arc::default(),
        last_commit: Arc::default(),
        limits: Limits::default(),
        extensions: Extensions::default(),
        statistics: Arc::default(),
    };
    Readers::open_verified(options, page_check.cloned()).unwrap()
}

fn query(readers: &Readers, sql: &str) -> Result<Reply, wallaby_pages::CorruptPage> {
    let request = Program::new(
        RequestKind::Query,
        [Statement {
            sql: sql.to_owned(),
            parameters: Vec::new(),
        }],
    );
    let (send, receive) = mpsc::channel();
    let done = Box::new(move |read| send.send(read).unwrap());
    readers
        .submit_read(
            Arc::new(request),
            None,
            CancelToken::default(),
            Duration::ZERO,
            done,
        )
        .unwrap();
    let read: wallaby_sql::ReadResult = receive.recv().unwrap();
    read.map(|(reply, _)| reply)
}

fn flip(path: &Path, offset: usize, bit: usize) {
    let file = OpenOptions::new().read(true).write(true).open(path);
    let (file, mut byte) = (file.unwrap(), [0]);
    file.read_exact_at(&mut byte, offset as u64).unwrap();
    byte[0] ^= 1 << bit;
    file.write_all_at(&byte, offset as u64).unwrap();
}

/// SQLite reads overflow pages without its page cache, and reads only the used part of the last
/// one. A flipped bit in any of them must still be detected.
#[test]
fn flipped_bit_never_reaches_a_result() {
    let mut random = Random::new(seed());
    let dir = scratch::on_disk();
    let node = filled(dir.path(), 200, 30_000);
    let page_check = Arc::clone(node.database.page_check());
    let path = node.path().to_owned();
    let bytes = usize::try_from(path.metadata().unwrap().len()).unwrap();
    let readers = readers(&path, Some(&page_check));
    let good = query(&readers, ALL).unwrap().outcomes[0].result.clone();
    let mut detected = 0;
    for _ in 0..60 {
        let (offset, bit) = (4096 + random.below(bytes - 4096), random.below(8));
        flip(&path, offset, bit);
        page_check.forget_cached();
        let page = u32::try_from(offset / 4096 + 1).unwrap();
        let location = PageLocation::Main(PageNumber::new(page).unwrap());
        match query(&readers, ALL) {
            Err(error) => {
                assert_eq!(error.location, location);
                detected += 1;
            }
            // SQLite still has the page in its cache.
            Ok(reply) => {
                assert_eq!(reply.outcomes[0].result, good);
                assert!(!page_check.recheck(location));
            }
        }
        let corruption = page_check.corrupt_pages()[0];
        // Repair accepts only the correct page image.
        let mut image = vec![0; 4096];
        let file = std::fs::File::open(&path).unwrap();
        let begin = (offset / 4096 * 4096) as u64;
        file.read_exact_at(&mut image, begin).unwrap();
        assert!(!page_check.repair(corruption, &image).unwrap());
        image[offset % 4096] ^= 1 << bit;
        assert!(page_check.repair(corruption, &image).unwrap());
        assert_eq!(query(&readers, ALL).unwrap().outcomes[0].result, good);
    }
    assert_eq!(
        (page_check.detected_count(), page_check.repaired_count()),
        (60, 60)
    );
    assert!(detected > 30, "{detected}");
    readers.close();
}

/// Readers and the scrub run while transactions and checkpoints of every kind change the database.
#[test]
fn concurrent_checkpoints_cause_no_false_positives() {
    let mut random = Random::new(seed());
    let dir = scratch::on_disk();
    let mut node = filled(dir.path(), 100, 3000);
    let page_check = Arc::clone(node.database.page_check());
    let path = node.path().to_owned();
    let readers = readers(&path, Some(&page_check));
    let scrubbed = Arc::clone(&page_check);
    let (stop, stopped) = mpsc::channel::<()>();
    let scrub = std::thread::spawn(move || {
        let mut passes = 0;
        while matches!(stopped.try_recv(), Err(mpsc::TryRecvError::Empty)) {
            let mut next = 1;
            loop {
                let at = scrubbed.scrub(next, 16);
                next = at.next;
                if at.next > at.pages {
                    break;
                }
            }
            passes += 1;
        }
        passes
    });
    for _ in 0..300 {
        let id = random.below(200);
        let sql = match random.below(6) {
            0 => format!("DELETE FROM t WHERE id > {id}"),
            1 => format!("INSERT OR REPLACE INTO t VALUES({id}, hex(randomblob(9000)))"),
            2 => "VACUUM".to_owned(),
            _ => format!("UPDATE t SET v = hex(randomblob(2000)) WHERE id % 7 = {id} % 7"),
        };
        node.sql().execute_batch(&sql).unwrap();
        let kind = match random.below(4) {
            0 => Checkpoint::Passive,
            1 => Checkpoint::Truncate {
                wait: Duration::from_millis(5),
            },
            _ => Checkpoint::Restart {
                wait: Duration::from_millis(5),
            },
        };
        if random.below(2) == 0 {
            node.checkpoint(kind).unwrap();
        }
        query(&readers, ALL).unwrap();
    }
    drop(stop);
    println!("{} concurrent scrub passes", scrub.join().unwrap());
    assert_eq!(page_check.detected_count(), 0);
    readers.close();
}

/// Prints the cost of page verification. Asserts nothing about it.
#[test]
fn print_verification_overhead() {
    let dir = scratch::on_disk();
    let node = filled(dir.path(), 4000, 3000);
    let page_check = Arc::clone(node.database.page_check());
    let pages = f64::from(node.database.page_count().0);
    for (what, page_check) in [("plain", None), ("verified", Some(&page_check))] {
        let readers = readers(node.path(), page_check);
        let mut best = Duration::MAX;
        for _ in 0..5 {
            let begun = Instant::now();
            query(&readers, "SELECT sum(length(v)) FROM t").unwrap();
            best = best.min(begun.elapsed());
        }
        let each = best.as_secs_f64() * 1e9 / pages;
        println!("{what}: {each:.0} ns per page, {pages} pages");
        readers.close();
    }
}

/// A patch is only valid for the exact base page. A follower with a corrupt base rejects the patch
/// until the page is repaired, and a leader with a corrupt base stores the full page.
#[test]
fn corrupt_page_is_not_used_as_patch_base() {
    let (one, other) = (scratch::on_disk(), scratch::on_disk());
    let options = DatabaseOptions::default();
    let create =
        |dir: &Path| TestDatabase::create(dir, PageSize::DEFAULT, AutoVacuum::None, options);
    let (mut leader, mut follower) = (create(one.path()), create(other.path()));
    replicate(
        &leader,
        &mut follower,
        "CREATE TABLE t(id INTEGER PRIMARY KEY, v TEXT)",
    );
    let fill = "WITH RECURSIVE n(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM n WHERE i < 200) \
         INSERT INTO t SELECT i, hex(randomblob(20)) FROM n";
    replicate(&leader, &mut follower, fill);
    truncate_wal(&mut leader);
    truncate_wal(&mut follower);
    leader.decisions.patches(true);

    let update = "UPDATE t SET v = 'short' WHERE id IN (1, 200)";
    let intact = run(&leader, "UPDATE t SET v = 'sound' WHERE id IN (1, 200)");
    assert!(
        intact[0].len() == 2
            && intact[0]
                .page_table()
                .all(|entry| entry.stored == Stored::Patch)
    );
    let page = intact[0].page_numbers().max().unwrap();
    let offset = usize::try_from(page.offset(PageSize::DEFAULT)).unwrap() + 4000;
    let good = std::fs::read(follower.path()).unwrap();
    flip(follower.path(), offset, 3);
    let (before, hash) = (follower.database.hash(), intact[0].header().hash_after);
    let Err(Error::CorruptPage(corruption)) = follower.inject(&intact[0]) else {
        panic!("a patch was applied to a corrupt page");
    };
    assert_eq!(
        (corruption.location, follower.database.hash()),
        (PageLocation::Main(page), before)
    );
    let image = &good[offset - 4000..offset + 96];
    assert!(
        follower
            .database
            .page_check()
            .repair(corruption, image)
            .unwrap()
    );
    follower.inject(&intact[0]).unwrap();
    assert_eq!(follower.database.hash(), hash);

    // The page is in the leader's SQLite cache, so the leader rewrites it without reading the file.
    truncate_wal(&mut leader);
    leader
        .sql()
        .query_row("SELECT count(*), max(v) FROM t", [], |_| Ok(()))
        .unwrap();
    flip(leader.path(), offset, 3);
    let changed = run(&leader, update);
    for entry in changed[0].page_table() {
        let is_corrupt = entry.first == page;
        assert_eq!(entry.stored != Stored::Patch, is_corrupt, "{entry:?}");
    }
    follower.inject(&changed[0]).unwrap();
    assert!(leader.pages() == follower.pages());
}
