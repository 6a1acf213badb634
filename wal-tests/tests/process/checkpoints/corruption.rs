//! A WAL frame that is corrupted before its chunk is backfilled.

use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;

use wal_tests::scratch;
use wal_tests::seed::{Random, seed};
use wal_tests::test_database::TestDatabase;
use wallaby_pages::{AutoVacuum, Checkpoint, Database, DatabaseOptions, PageLocation};
use wallaby_wal::PageSize;

const FRAME_BYTES: u64 = 24 + 4096;
const CHUNK_FRAMES: u32 = 32;

/// Backfills until at most one chunk is left. Returns `false` on error.
fn backfill_all(database: &mut Database) -> bool {
    loop {
        match database.backfill(u32::MAX, CHUNK_FRAMES) {
            Ok(at) if at.left() <= CHUNK_FRAMES => return true,
            Ok(_) => {}
            Err(_) => return false,
        }
    }
}

#[test]
fn corrupt_frame_never_reaches_the_database_file() {
    let mut random = Random::new(seed());
    let dir = scratch::in_memory();
    let options = DatabaseOptions::default();
    let mut node = TestDatabase::create(dir.path(), PageSize::DEFAULT, AutoVacuum::None, options);
    node.sql()
        .execute_batch(
            "CREATE TABLE t(id INTEGER PRIMARY KEY, v);
             WITH RECURSIVE n(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM n WHERE i < 400)
             INSERT INTO t SELECT i, randomblob(3000) FROM n",
        )
        .unwrap();
    let expected = node.pages();
    let wal = node.path().with_file_name("db.sqlite-wal");
    let file = OpenOptions::new().read(true).write(true).open(&wal);
    let file = file.unwrap();
    // Pick a frame that is the latest for its page, as every frame of the large transaction is.
    let frame = 100 + random.number_below(200);
    let offset = 32 + (frame - 1) * FRAME_BYTES + 24 + random.number_below(4096);
    let (mut byte, bit) = ([0], random.below(8));
    file.read_exact_at(&mut byte, offset).unwrap();
    let original = byte;
    byte[0] ^= 1 << bit;
    file.write_all_at(&byte, offset).unwrap();
    println!("bit {bit} of byte {offset} flipped, in frame {frame}");

    node.save_overlay_record(2);
    assert!(!backfill_all(&mut node.database));
    let corruption = node.database.take_corruption().unwrap();
    let PageLocation::Frame { frame: found, page } = corruption.location else {
        panic!("{corruption:?}");
    };
    assert_eq!(u64::from(found), frame);
    assert_eq!(node.database.page_check().detected_count(), 1);
    let at = node.database.backfilled().unwrap();
    assert!(u64::from(at.backfilled) < frame && at.backfilled >= CHUNK_FRAMES);
    let main = std::fs::metadata(node.path()).unwrap().len();
    assert!(
        main <= (u64::from(page.number()) - 1) * 4096,
        "page {page} was written"
    );

    // Repair the frame as a peer's copy would. The backfill then resumes where it stopped.
    file.write_all_at(&original, offset).unwrap();
    assert!(node.database.page_check().recheck(corruption.location));
    assert!(backfill_all(&mut node.database));
    let end = node.checkpoint(Checkpoint::Passive).unwrap();
    assert!(end.complete);
    assert!(node.pages() == expected);
    assert_eq!(node.database.page_check().corrupt_pages(), []);
}
