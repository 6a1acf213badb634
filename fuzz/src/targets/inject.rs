//! Fuzzes page injection with valid and invalid changes, interleaved with checkpoints and readers.
//! The database must match a simple map of pages, as seen by the writer, by SQLite and in the WAL.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use rusqlite::Connection;
use wal_tests::test_database::TestDatabase;
use wallaby_pages::{AutoVacuum, Change, Checkpoint, DatabaseOptions, Error, genesis_page};
use wallaby_wal::{DatabaseHash, PageCount, PageHash, PageNumber, PageSize, Transactions};

use crate::script::Script;
use crate::{Sample, Verdict, dirs};

const SIZE: usize = 512;

/// The expected pages of the database.
#[derive(Clone, Debug, PartialEq)]
struct Model {
    pages: BTreeMap<u32, Vec<u8>>,
}

impl Model {
    fn count(&self) -> u32 {
        u32::try_from(self.pages.len()).expect("few pages")
    }

    fn hash(&self) -> DatabaseHash {
        let pages = self.pages.iter();
        pages.fold(DatabaseHash::default(), |sum, (number, image)| {
            sum.with(PageHash::of(page(*number), image))
        })
    }

    fn bytes(&self) -> Vec<u8> {
        self.pages.values().flatten().copied().collect()
    }

    /// Returns the model after writing `pages` and resizing to `count`, or `None` if pages are
    /// missing.
    fn changed(&self, count: u32, pages: &BTreeMap<u32, Vec<u8>>) -> Option<Self> {
        let mut changed = self.clone();
        changed.pages.extend(pages.clone());
        changed.pages.retain(|number, _| *number <= count);
        (changed.count() == count).then_some(changed)
    }
}

fn page_size() -> PageSize {
    PageSize::new(512).expect("a power of two")
}

fn page(number: u32) -> PageNumber {
    PageNumber::new(number).expect("pages are counted from 1")
}

/// Runs the sequence of operations that `data` describes.
///
/// # Panics
/// If the database differs from the model.
pub fn inject(data: &[u8]) -> Verdict {
    let dir = dirs::empty_directory("inject");
    let options = DatabaseOptions::default();
    let mut db = TestDatabase::create(&dir, page_size(), AutoVacuum::None, options);
    let genesis = genesis_page(page_size(), AutoVacuum::None);
    let mut model = Model {
        pages: BTreeMap::from([(1, genesis)]),
    };
    // Open read transactions, each with the content that it must keep seeing.
    let mut readers: Vec<(Connection, Vec<u8>)> = Vec::new();
    let mut script = Script::new(data);
    let mut injected = 0;
    for _ in 0..CALLS_MAX {
        if script.is_empty() {
            break;
        }
        match script.byte() {
            0..=15 => checkpoint(&mut db, Checkpoint::Passive),
            16..=31 => {
                let wait = Duration::ZERO;
                checkpoint(&mut db, Checkpoint::Restart { wait });
            }
            32..=47 if readers.len() < READERS_MAX => {
                let reader = db.reader();
                reader
                    .execute_batch("BEGIN; PRAGMA page_count;")
                    .expect("a reader");
                readers.push((reader, model.bytes()));
            }
            48..=63 => readers.truncate(script.below(READERS_MAX + 1)),
            64..=79 => assert_matches_model(&mut db, &model, &mut readers),
            choice => {
                injected += u32::from(change(&mut db, &mut model, &mut script, choice));
            }
        }
    }
    assert_matches_model(&mut db, &model, &mut readers);
    drop(readers);
    let path = db.path().to_owned();
    // Close the database first: closing another descriptor of the file would drop its locks.
    drop(db);
    let main = fs::read(&path).expect("the main file");
    let wal = fs::read(path.with_file_name("db.sqlite-wal")).unwrap_or_default();
    assert!(overlaid(main, &wal, &model) == model.bytes(), "on disk");
    Verdict::accepted(injected > 0)
}

fn checkpoint(db: &mut TestDatabase, kind: Checkpoint) {
    db.checkpoint(kind).expect("a checkpoint");
}

/// A change to inject, which may be invalid.
struct Attempt {
    /// The model after the valid form of the change.
    expected: Model,
    pages: Vec<(PageNumber, Vec<u8>)>,
    count: PageCount,
    before: DatabaseHash,
    after: DatabaseHash,
    is_invalid: bool,
}

impl Attempt {
    fn new(model: &Model, script: &mut Script<'_>, choice: u8) -> Self {
        let old = model.count();
        let step = u32::from(script.byte());
        let count = match choice % 8 {
            0 => old.saturating_sub(step % 9).max(1),
            1..=3 => (old + step % 20).min(PAGES_MAX),
            _ => old,
        };
        let mut pages: BTreeMap<u32, Vec<u8>> = BTreeMap::new();
        for _ in 0..script.below(6) {
            let number = 1 + u32::from(script.byte()) % count;
            pages.insert(number, vec![script.byte(); SIZE]);
        }
        for number in old + 1..=count {
            pages
                .entry(number)
                .or_insert_with(|| vec![script.byte(); SIZE]);
        }
        // Page 1 must have a valid database header whose page count matches the WAL's.
        let mut first = genesis_page(page_size(), AutoVacuum::None);
        first[28..32].copy_from_slice(&count.to_be_bytes());
        first[60..64].copy_from_slice(&script.word().to_be_bytes());
        pages.insert(1, first);
        let expected = model.changed(count, &pages);
        let expected = expected.expect("all new pages are present");
        let mut attempt = Self {
            pages: pages
                .into_iter()
                .map(|(number, image)| (page(number), image))
                .collect(),
            count: PageCount(count),
            before: model.hash(),
            after: expected.hash(),
            is_invalid: false,
            expected,
        };
        attempt.is_invalid = attempt.corrupt(script.byte());
        attempt
    }

    /// Invalidates the change in the way that `way` selects, if any. Returns whether it did.
    fn corrupt(&mut self, way: u8) -> bool {
        match way {
            0 => self.before.0 ^= 1,
            1 => self.after.0 ^= 1,
            2 => drop(self.pages.pop()),
            3 => {
                self.pages.reverse();
                return self.pages.len() > 1;
            }
            4 => self.count.0 += 1,
            5 => {
                let last = self.pages.last_mut().expect("page 1 is always present");
                last.1.pop();
            }
            6 => self.pages.push((page(self.count.0 + 1), vec![1; SIZE])),
            _ => return false,
        }
        true
    }

    /// Returns the model after this change, or `None` if pages would be missing.
    fn made(&self, model: &Model) -> Option<Model> {
        let pages = self.pages.iter();
        let pages = pages.map(|(page, image)| (page.number(), image.clone()));
        model.changed(self.count.0, &pages.collect())
    }
}

/// Injects one possibly invalid change. Returns whether the database accepted it.
fn change(db: &mut TestDatabase, model: &mut Model, script: &mut Script<'_>, choice: u8) -> bool {
    let attempt = Attempt::new(model, script, choice);
    let given = attempt.pages.iter();
    let mut given = given.map(|(page, image)| Ok((*page, Cow::Borrowed(&image[..]))));
    let result = db.database.inject(Change {
        page_count: attempt.count,
        hash_before: attempt.before,
        hash_after: attempt.after,
        pages: &mut given,
    });
    match result {
        Ok(()) => {
            // Omitting a page that did not change is valid.
            let made = attempt.made(model);
            assert!(
                made.as_ref() == Some(&attempt.expected),
                "invalid change accepted"
            );
            *model = attempt.expected;
            true
        }
        Err(error) => {
            assert!(attempt.is_invalid, "valid change rejected: {error}");
            let known = matches!(
                error,
                Error::HashMismatch { .. } | Error::InvalidChange { .. }
            );
            assert!(
                known,
                "invalid change rejected with the wrong error: {error}"
            );
            false
        }
    }
}

/// Asserts that every view of the database matches the model, and that open read transactions still
/// see their original state.
fn assert_matches_model(
    db: &mut TestDatabase,
    model: &Model,
    readers: &mut [(Connection, Vec<u8>)],
) {
    assert_eq!(db.database.hash(), model.hash());
    assert_eq!(db.database.page_count().0, model.count());
    assert!(db.pages().concat() == model.bytes(), "the writer's view");
    let mut fresh = db.reader();
    assert!(read(&mut fresh) == model.bytes(), "a new reader's view");
    for (reader, expected) in readers {
        assert!(
            read(reader) == *expected,
            "a read transaction saw two states"
        );
    }
    // SQLite holds no locks on the WAL file, so opening it here is safe.
    let wal = fs::read(db.path().with_file_name("db.sqlite-wal")).expect("a WAL");
    let published = db.database.wal_bytes().expect("an open database");
    let mut last: BTreeMap<u32, Vec<u8>> = BTreeMap::new();
    if published > 0
        && let Ok(transactions) = Transactions::of(&wal)
    {
        for transaction in transactions {
            for frame in transaction.frames {
                let at = usize::try_from(frame.offset).expect("short") + 24;
                last.insert(frame.page.number(), wal[at..at + SIZE].to_vec());
            }
        }
    }
    for (number, image) in last {
        let expected = model.pages.get(&number);
        assert!(
            expected.is_none_or(|expected| *expected == image),
            "in the WAL"
        );
    }
}

/// Reads all pages through SQLite.
fn read(reader: &mut Connection) -> Vec<u8> {
    reader.serialize("main").expect("pages").to_vec()
}

/// Applies the WAL to the main file, as recovery would.
fn overlaid(main: Vec<u8>, wal: &[u8], model: &Model) -> Vec<u8> {
    let mut bytes = main;
    if let Ok(transactions) = Transactions::of(wal) {
        for transaction in transactions {
            bytes.resize(transaction.page_count.0 as usize * SIZE, 0);
            for frame in transaction.frames {
                let from = usize::try_from(frame.offset).expect("short") + 24;
                let to = (frame.page.number() as usize - 1) * SIZE;
                if to < bytes.len() {
                    bytes[to..to + SIZE].copy_from_slice(&wal[from..from + SIZE]);
                }
            }
        }
    }
    // The main file may legitimately be longer than the database.
    bytes.truncate(model.pages.len() * SIZE);
    bytes
}

pub(crate) fn samples() -> Vec<Sample> {
    // Scripts that grow, checkpoint, verify, change and shrink. A final 255 keeps a change valid.
    let grow = [
        81, 12, 2, 3, 9, 4, 9, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 0, 0, 0, 1, 255,
    ];
    let change = [84, 3, 2, 40, 5, 41, 7, 42, 0, 0, 0, 2, 255];
    let shrink = [80, 7, 1, 0, 9, 0, 0, 0, 3, 255];
    let wrong: Vec<u8> = (0..7)
        .flat_map(|kind| [84, 2, 1, 4, 2, 6, 0, 0, 0, 9, kind])
        .collect();
    vec![
        Sample::new("grow", grow.to_vec()),
        Sample::new(
            "grow-and-shrink",
            [&grow[..], &change, &shrink, &[64]].concat(),
        ),
        Sample::new("wrong", [&grow[..], &wrong, &[64]].concat()),
        Sample::new(
            "restart",
            [
                &grow[..],
                &[0],
                &change,
                &[16, 64],
                &change,
                &[16],
                &grow,
                &[64],
            ]
            .concat(),
        ),
        Sample::new(
            "readers",
            [
                &grow[..],
                &[32],
                &change,
                &[32, 16],
                &shrink,
                &[64, 48, 1],
                &change,
                &[16],
            ]
            .concat(),
        ),
        Sample::new("nothing", vec![]),
    ]
}

const CALLS_MAX: usize = 60;
const READERS_MAX: usize = 3;
const PAGES_MAX: u32 = 200;
