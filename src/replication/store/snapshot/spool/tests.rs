//! Tests of resuming, verifying and finalizing a snapshot spool.

use super::*;
use wallaby_raft_log::StoredMembership;
use wallaby_wal::{DatabaseHash, PageCount, Position};

const SIZE: PageSize = PageSize::DEFAULT;

fn page(number: u32) -> PageNumber {
    PageNumber::new(number).unwrap()
}

fn image(byte: u8) -> Vec<u8> {
    vec![byte; SIZE.len()]
}

fn manifest() -> Manifest {
    let applied = Position {
        term: 2,
        node: 3,
        index: 4,
    };
    Manifest {
        settings: wallaby_wal::Settings::default(),
        version_vector: wallaby_wal::VersionVector::default(),
        applied,
        data: Some(applied),
        membership: StoredMembership::default(),
        page_size: SIZE,
        page_count: PageCount(8),
        hash: DatabaseHash(77),
    }
}

fn found(spool: &Spool) -> Vec<(u32, u8)> {
    let pages = spool.pages().map(Result::unwrap);
    pages
        .map(|(page, image)| (page.number(), image[0]))
        .collect()
}

#[test]
fn resumes_and_keeps_latest_page_version() {
    let dir = tempfile::tempdir().unwrap();
    assert!(IncomingPages::resume(dir.path()).unwrap().is_none());
    let mut incoming = IncomingPages::create(dir.path(), SIZE).unwrap();
    for (number, byte) in [(9, 9), (5, 1), (2, 2), (5, 5)] {
        incoming.put(page(number), &image(byte)).unwrap();
    }
    drop(incoming);
    let mut incoming = IncomingPages::resume(dir.path()).unwrap().unwrap();
    assert_eq!((incoming.len(), incoming.last()), (3, 9));
    assert_eq!(
        incoming.hash(page(5)).unwrap(),
        Some(PageHash::of(page(5), &image(5)))
    );
    incoming.put(page(7), &image(7)).unwrap();
    assert_eq!(
        incoming.file_bytes(),
        incoming.file.metadata().unwrap().len()
    );
    let spool = incoming.finalize(dir.path(), manifest()).unwrap();
    assert_eq!(
        found(&spool),
        [(2, 2), (5, 5), (7, 7)],
        "9 is beyond the page count"
    );
    let spool = Spool::pending(dir.path()).unwrap().unwrap();
    assert_eq!(found(&spool), [(2, 2), (5, 5), (7, 7)]);
    assert_eq!(*spool.manifest(), manifest());
    assert!(IncomingPages::resume(dir.path()).unwrap().is_none());
}

#[test]
fn pages_are_found_when_their_hashes_are_on_disk() {
    let dir = tempfile::tempdir().unwrap();
    let mut incoming = IncomingPages::create(dir.path(), PageSize::new(512).unwrap()).unwrap();
    let mut expected = std::collections::BTreeMap::new();
    let numbers = (1..9000).rev().chain([u32::MAX - 1, 8999, 128, 1]);
    for (number, byte) in numbers.zip((0..=250).cycle()) {
        incoming.put(page(number), &[byte; 512]).unwrap();
        expected.insert(page(number), PageHash::of(page(number), &[byte; 512]));
    }
    for spool in [
        incoming,
        IncomingPages::resume(dir.path()).unwrap().unwrap(),
    ] {
        let found = spool
            .contents()
            .map(|(page, _)| (page, spool.hash(page).unwrap().unwrap()));
        assert!(found.eq(expected.clone()));
        assert_eq!(spool.hash(page(9000)).unwrap(), None);
    }
}

#[test]
fn reread_detects_bit_flips() {
    let dir = tempfile::tempdir().unwrap();
    let mut incoming = IncomingPages::create(dir.path(), SIZE).unwrap();
    for number in 1..=2 {
        incoming.put(page(number), &image(7)).unwrap();
    }
    let path = dir.path().join(INCOMING);
    let whole = fs::read(&path).unwrap();
    for byte in (0..whole.len()).step_by(61) {
        let mut corrupted = whole.clone();
        corrupted[byte] ^= 16;
        fs::write(&path, &corrupted).unwrap();
        let header = incoming.check_header();
        let pages = [1, 2].map(|number| incoming.reread(page(number)).is_ok());
        let found = header.is_ok() && pages == [true, true];
        assert!(!found, "byte {byte}");
    }
    fs::write(&path, &whole).unwrap();
    incoming.check_header().unwrap();
    assert!(incoming.reread(page(1)).unwrap().is_some());
    assert_eq!(incoming.reread(page(9)).unwrap(), None);
}

#[test]
fn corrupt_spool_resumes_valid_prefix_but_is_not_installed() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join(INCOMING);
    let mut incoming = IncomingPages::create(dir.path(), SIZE).unwrap();
    for number in 1..=3 {
        incoming.put(page(number), &image(7)).unwrap();
    }
    let _ = incoming.finalize(dir.path(), manifest()).unwrap();
    let whole = fs::read(dir.path().join(INSTALLING)).unwrap();
    let record = RECORD_HEAD_BYTES + SIZE.len();
    for length in (0..whole.len()).step_by(509).chain([whole.len() - 1]) {
        fs::write(dir.path().join(INSTALLING), &whole[..length]).unwrap();
        assert!(Spool::pending(dir.path()).is_err(), "cut to {length}");
        fs::write(&path, &whole[..length]).unwrap();
        let left = IncomingPages::resume(dir.path()).unwrap();
        let expected = (length.saturating_sub(HEADER_BYTES) / record).min(3);
        assert_eq!(
            left.map_or(0, |left| left.len()),
            expected,
            "cut to {length}"
        );
    }
    for byte in (0..whole.len()).step_by(97) {
        let mut corrupted = whole.clone();
        corrupted[byte] ^= 4;
        fs::write(dir.path().join(INSTALLING), &corrupted).unwrap();
        assert!(Spool::pending(dir.path()).is_err(), "byte {byte}");
        fs::write(&path, &corrupted).unwrap();
        let left = IncomingPages::resume(dir.path()).unwrap();
        let expected = (byte.saturating_sub(HEADER_BYTES) / record).min(3);
        let header = byte < HEADER_BYTES;
        assert_eq!(
            left.map_or(0, |left| left.len()),
            if header { 0 } else { expected }
        );
    }
}

fn install(dir: &Path, spool: Spool) -> Result<(), Error> {
    let lock = wallaby_pages::StartLock::acquire(dir, std::time::Duration::ZERO)?;
    let hash = spool.manifest().hash;
    let mut installation = Installation::replace(lock, SIZE)?;
    spool.install(&mut installation, dir, 2 * u64::from(SIZE.bytes()))?;
    Ok(installation.finish(hash).map(drop)?)
}

/// Finalizes a spool whose 8 pages are filled with their number plus 1, which gives page 1 the
/// format versions of WAL mode. A ninth is left from a larger database.
fn complete(dir: &Path) -> Spool {
    let mut incoming = IncomingPages::create(dir, SIZE).unwrap();
    let mut hash = DatabaseHash::default();
    for number in [5_u8, 8, 2, 9, 4, 3, 7, 1, 6] {
        incoming
            .put(page(number.into()), &image(number + 1))
            .unwrap();
        if number < 9 {
            hash = hash.with(PageHash::of(page(number.into()), &image(number + 1)));
        }
    }
    incoming
        .finalize(dir, Manifest { hash, ..manifest() })
        .unwrap()
}

fn assert_installed(dir: &Path) {
    let expected: Vec<u8> = (2..10).flat_map(image).collect();
    assert!(fs::read(dir.join(wallaby_pages::StartLock::FILE_NAME)).unwrap() == expected);
}

#[test]
fn consumed_spool_resumes_unless_a_record_is_lost() {
    for is_lost in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let spool = complete(dir.path());
        let file = spool.pages.file.try_clone().unwrap();
        let offset = record_offset(2, SIZE) + 100;
        file.write_all_at(&[0], offset).unwrap();
        install(dir.path(), spool).unwrap_err();
        assert_eq!(file.metadata().unwrap().len(), record_offset(3, SIZE));

        if !is_lost {
            file.write_all_at(&[3], offset).unwrap();
        }
        let resumed = install(dir.path(), Spool::pending(dir.path()).unwrap().unwrap());
        if is_lost {
            assert!(crate::recovery::rebuild::is_corruption(
                &resumed.unwrap_err()
            ));
        } else {
            resumed.unwrap();
            assert_installed(dir.path());
        }
    }
}
