//! Page patches: their size for real transactions, and rejection of malformed input.

use std::collections::BTreeMap;
use std::fs;

use rusqlite::Connection;
use wal_tests::scratch;
use wal_tests::seed::{Random, seed};
use wallaby_wal::patch::{self, PAGES_MAX, PatchError};
use wallaby_wal::{PageNumber, PageSize, Transactions, VarintError};

/// Encodes and applies a patch, and returns its size in bytes.
fn round_trip(pages: &[(Vec<u8>, Vec<u8>)]) -> usize {
    let versions: Vec<(&[u8], &[u8])> = pages.iter().map(|(a, b)| (&a[..], &b[..])).collect();
    let stored = patch::encode(&versions);
    let mut applied: Vec<Vec<u8>> = pages.iter().map(|(old, _)| old.clone()).collect();
    patch::apply(&mut applied, &stored).unwrap();
    assert!(applied.iter().eq(pages.iter().map(|(_, new)| new)));
    stored.len()
}

/// Runs transactions on plain SQLite and reads the changed pages from its WAL.
struct Oracle {
    dir: scratch::Dir,
    connection: Connection,
    pages: BTreeMap<PageNumber, Vec<u8>>,
}

impl Oracle {
    fn new(setup: &str) -> Self {
        let dir = scratch::in_memory();
        let connection = Connection::open(dir.path().join("db")).unwrap();
        let set = "PRAGMA journal_mode = WAL; PRAGMA synchronous = OFF;
            PRAGMA wal_autocheckpoint = 0;";
        connection.execute_batch(set).unwrap();
        connection.execute_batch(setup).unwrap();
        let mut oracle = Self {
            dir,
            connection,
            pages: BTreeMap::new(),
        };
        let _ = oracle.changed();
        oracle
    }

    /// Returns the old and new image of each page changed since the last call.
    fn changed(&mut self) -> Vec<(Vec<u8>, Vec<u8>)> {
        let image = fs::read(self.dir.path().join("db-wal")).unwrap();
        let size = PageSize::DEFAULT.len();
        let mut now = BTreeMap::new();
        // The WAL is empty after an update that changed nothing.
        let all = (!image.is_empty()).then(|| Transactions::of(&image).unwrap());
        for frame in all.into_iter().flatten().flat_map(|one| one.frames) {
            let begin = usize::try_from(frame.offset).unwrap() + 24;
            now.insert(frame.page, image[begin..begin + size].to_vec());
        }
        let emptied = self
            .connection
            .execute_batch("PRAGMA wal_checkpoint(TRUNCATE)");
        emptied.unwrap();
        let versions = now.iter().map(|(page, new)| {
            let old = self.pages.get(page).cloned();
            (old.unwrap_or(vec![0; size]), new.clone())
        });
        let versions = versions.collect();
        self.pages.extend(now);
        versions
    }

    /// Returns the mean SQL size and the mean patch size per transaction, in bytes.
    fn measure(&mut self, mut sql: impl FnMut(&mut Random) -> String) -> (f64, f64) {
        const TRANSACTIONS: u32 = 400;
        let mut random = Random::new(1);
        let (mut text, mut stored) = (0, 0);
        for _ in 0..TRANSACTIONS {
            let sql = sql(&mut random);
            text += sql.len();
            self.connection.execute_batch(&sql).unwrap();
            let pages = self.changed();
            stored += pages.chunks(PAGES_MAX).map(round_trip).sum::<usize>();
        }
        let mean = |sum| f64::from(u32::try_from(sum).unwrap()) / f64::from(TRANSACTIONS);
        (mean(text), mean(stored))
    }
}

const TABLE: &str = "CREATE TABLE t(id INTEGER PRIMARY KEY, n INTEGER, k INTEGER, v TEXT);
    INSERT INTO t WITH RECURSIVE c(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM c LIMIT 20000)
    SELECT i, i, i * 7919 % 20000, hex(randomblob(32)) FROM c;";

fn hex(random: &mut Random, digits: usize) -> String {
    let digit = |random: &mut Random| char::from(random.pick(b"0123456789abcdef"));
    (0..digits).map(|_| digit(random)).collect()
}

fn key(random: &mut Random) -> usize {
    1 + random.below(20_000)
}

/// Workload name, measured (SQL, patch) sizes, and the largest allowed ratio of patch to SQL.
type Row = (&'static str, (f64, f64), f64);

fn updates() -> [Row; 3] {
    let mut table = Oracle::new(TABLE);
    let integer = table.measure(|random| {
        let (n, id) = (key(random), key(random));
        format!("UPDATE t SET n = {n} WHERE id = {id} /* a number */")
    });
    let text = table.measure(|random| {
        let (v, id) = (hex(random, 48), key(random));
        format!("UPDATE t SET v = '{v}' WHERE id = {id}")
    });
    let mut index = Oracle::new(&format!("{TABLE} CREATE INDEX k ON t(k);"));
    let indexed = index.measure(|random| {
        let (k, id) = (key(random), key(random));
        format!("UPDATE t SET k = {k} WHERE id = {id} /* in an index */")
    });
    [
        ("random integer update", integer, 1.1),
        ("text update", text, 1.1),
        ("indexed update", indexed, 2.2),
    ]
}

fn inserts() -> [Row; 3] {
    let sequential = Oracle::new(TABLE).measure(|random| {
        let v = hex(random, 56);
        format!("INSERT INTO t(n, k, v) VALUES ({}, 0, '{v}')", key(random))
    });
    let mut uuids = Oracle::new(
        "CREATE TABLE u(id TEXT PRIMARY KEY, n INTEGER, v TEXT);
        INSERT INTO u WITH RECURSIVE c(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM c LIMIT 20000)
        SELECT lower(hex(randomblob(16))), i, hex(randomblob(8)) FROM c;",
    );
    let uuid = uuids.measure(|random| {
        let (id, v) = (hex(random, 32), hex(random, 32));
        format!("INSERT INTO u(id, n, v) VALUES ('{id}', 1, '{v}')")
    });
    let mut orders = Oracle::new(
        "CREATE TABLE o(id INTEGER PRIMARY KEY, customer INTEGER, at TEXT);
        CREATE TABLE i(id INTEGER PRIMARY KEY, o INTEGER, product INTEGER);",
    );
    let order = orders.measure(|random| {
        let customer = key(random);
        let mut sql = format!("BEGIN; INSERT INTO o(customer, at) VALUES ({customer}, '2026');");
        for _ in 0..4 {
            let product = key(random);
            sql += &format!("INSERT INTO i(o, product) VALUES (last_insert_rowid(), {product});");
        }
        sql + "COMMIT;"
    });
    [
        ("sequential insert", sequential, 1.1),
        ("UUID key insert", uuid, 2.2),
        ("order", order, 1.1),
    ]
}

/// The size of a log entry determines network and disk usage.
#[test]
#[ignore = "long: cargo test-all"]
fn patch_size_is_close_to_sql_size() {
    for (what, (sql, stored), limit) in updates().into_iter().chain(inserts()) {
        println!("{what}: {sql:.0} bytes of SQL, {stored:.0} stored");
        assert!(stored <= limit * sql, "{what}: {sql:.0} and {stored:.0}");
    }
}

/// Returns two versions of a page, ranging from identical to very different.
fn versions(random: &mut Random, size: usize) -> (Vec<u8>, Vec<u8>) {
    let alphabet = random.pick(&[2, 16, 256]);
    let byte = |random: &mut Random| u8::try_from(random.below(alphabet)).unwrap();
    let old: Vec<u8> = (0..size).map(|_| byte(random)).collect();
    let mut new = old.clone();
    for _ in 0..random.pick(&[0, 1, 2, 30, 2_000]) {
        let at = random.below(size);
        new[at] = byte(random);
    }
    if random.below(3) == 0 {
        let (from, to) = (random.below(size), random.below(size));
        let length = random.below(size - from.max(to));
        new.copy_within(from..from + length, to);
    }
    (old, new)
}

#[test]
#[ignore = "long: cargo test-all"]
fn patches_round_trip_and_corruption_does_not_panic() {
    let seed = seed();
    let mut random = Random::new(seed);
    for round in 0..300 {
        let size = random.pick(&[512, 4096, 65_536]);
        let count = 1 + random.below(if size > 4096 { 2 } else { PAGES_MAX });
        let pages: Vec<_> = (0..count).map(|_| versions(&mut random, size)).collect();
        let _ = round_trip(&pages);
        let borrowed: Vec<(&[u8], &[u8])> = pages.iter().map(|(a, b)| (&a[..], &b[..])).collect();
        let stored = patch::encode(&borrowed);
        let olds: Vec<Vec<u8>> = pages.iter().map(|(old, _)| old.clone()).collect();
        let cut = random.below(stored.len());
        assert!(
            patch::apply(&mut olds.clone(), &stored[..cut]).is_err(),
            "{round}"
        );
        let longer = [&stored[..], &[0]].concat();
        assert!(patch::apply(&mut olds.clone(), &longer).is_err(), "{round}");
        let mut flipped = stored.clone();
        flipped[random.below(stored.len())] ^= 1 << random.below(8);
        // A flipped bit may yield a wrong page without an error. The database hash detects that.
        let _ = patch::apply(&mut olds.clone(), &flipped);
    }
}

#[test]
fn patch_layout_matches_golden_bytes() {
    let old = vec![0; 512];
    let mut new = old.clone();
    new[3] = 7;
    new[5] = 8;
    new[300..304].fill(9);
    let stored = patch::encode(&[(&old, &new)]);
    // Uncompressed, with two runs: skip 3 bytes and write 3, then skip 294 and write 4.
    let golden = [0, 2, 3, 6, 7, 0, 8, 0xa6, 2, 8, 9, 9, 9, 9];
    assert_eq!(stored, golden);
    // Cell pointers shift after an inserted pointer, and shift back after a deleted one.
    let old: Vec<u8> = (0..=250).cycle().take(512).collect();
    let mut new = old.clone();
    new.copy_within(20..40, 22);
    new[20..22].fill(0xaa);
    new.copy_within(102..200, 100);
    let golden = [0, 3, 20, 4, 0xaa, 0xaa, 0, 41, 5, 58, 197, 1, 4];
    let stored = patch::encode(&[(&old, &new)]);
    assert_eq!(stored, golden);
    let mut pages = [old];
    patch::apply(&mut pages, &stored).unwrap();
    assert!(pages[0] == new);
    let old = vec![0; 512];
    for (bytes, why) in [
        (&[][..], PatchError::Empty),
        (&[2, 0], PatchError::UnknownForm),
        (&[0], PatchError::Varint(VarintError::Truncated)),
        (&[0, 0x80, 0], PatchError::Varint(VarintError::Overlong)),
        (
            &[0, 0x80, 0x80, 0x80],
            PatchError::Varint(VarintError::Overflow),
        ),
        (&[0, 1, 0, 0], PatchError::RunOutOfBounds),
        (&[0, 1, 0, 1, 2], PatchError::RunOutOfBounds),
        (&[0, 1, 0xff, 3, 4, 1, 1], PatchError::RunOutOfBounds),
        (&[0, 1, 0, 4, 1], PatchError::TruncatedRun),
        (&[0, 1, 0, 5], PatchError::Varint(VarintError::Truncated)),
        (&[0, 1, 0, 5, 3], PatchError::MoveOutOfBounds),
        (&[0, 1, 0xfe, 3, 5, 2], PatchError::MoveOutOfBounds),
        (&[0, 0, 0], PatchError::TrailingBytes),
        (&[1, 0, 0], PatchError::Decompression),
    ] {
        let error = patch::apply(&mut [old.clone()], bytes).unwrap_err();
        assert_eq!(error, why);
    }
    // A zstd frame that expands to more than any page patch can be.
    // RFC 8878: a window of 2 MiB, and a block that is one byte repeated 128 Ki times.
    let block: u32 = (128 << 10) << 3 | 1 << 1 | 1;
    let bomb = [&[1, 0, 0x58][..], &block.to_le_bytes()[..3], &[0]].concat();
    let error = patch::apply(&mut [old], &bomb).unwrap_err();
    assert_eq!(error, PatchError::Decompression);
}
