//! Receipts that are kept for the same time: in memory, and in journals for the next start.
//!
//! There are two generations. When the younger one has gathered receipts for the whole time, the
//! older one goes and a new one begins. So each receipt is kept for once to twice that time, and no
//! clock has to agree with another: while nothing is committed, nothing is forgotten either.

use std::collections::HashMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;

use super::journal::{self, Journal};
use super::{Note, Receipt};
use crate::api::error::Error;
use crate::api::write_key::WriteKey;

pub(super) struct Shelf {
    dir: PathBuf,
    name: &'static str,
    kept_for: Duration,
    state: Mutex<ShelfState>,
}

struct ShelfState {
    young: Generation,
    old: Generation,
    since: Instant,
}

#[derive(Default)]
struct Generation {
    number: u64,
    /// Made for the first receipt.
    journal: Option<Journal>,
    receipts: HashMap<u128, Kept>,
    bytes: usize,
}

struct Kept {
    content: u64,
    index: u64,
    answer: Box<[u8]>,
}

/// What a shelf has for a key.
pub(super) enum Found {
    Nothing,
    /// A receipt for something else that was asked for under this name.
    Other,
    Answer {
        index: u64,
        answer: Box<[u8]>,
    },
}

impl Shelf {
    pub(super) fn open(dir: &Path, name: &'static str, kept_for: Duration) -> Result<Self, Error> {
        let mut generations = Vec::new();
        for number in numbers(dir, name)? {
            let path = path(dir, name, number);
            let mut generation = Generation {
                number,
                ..Generation::default()
            };
            let recovered = journal::recover(&path, |index, note| {
                for receipt in Note(note) {
                    generation.put(index, receipt);
                }
            });
            if !recovered.map_err(Error::io(format!("read {}", path.display())))? {
                return Err(Error::Corrupt {
                    what: "answers to writes with a key are missing".to_owned(),
                    file: path,
                    advice: ADVICE,
                });
            }
            generation.journal = Some(Journal::open(path)?);
            generations.push(generation);
        }
        let young = generations.pop().unwrap_or_default();
        let old = generations.pop().unwrap_or_default();
        let shelf = Self {
            dir: dir.to_owned(),
            name,
            kept_for,
            state: Mutex::new(ShelfState {
                young,
                old,
                since: Instant::now(),
            }),
        };
        // A crash may have come before they were removed.
        generations.iter().try_for_each(Generation::remove)?;
        Ok(shelf)
    }

    pub(super) fn find(&self, key: WriteKey) -> Found {
        let state = self.state.lock();
        let generations = [&state.young, &state.old];
        let mut kept = generations
            .iter()
            .filter_map(|generation| generation.receipts.get(&key.id));
        match kept.next() {
            None => Found::Nothing,
            Some(kept) if kept.content != key.content => Found::Other,
            Some(kept) => Found::Answer {
                index: kept.index,
                answer: kept.answer.clone(),
            },
        }
    }

    /// What the last receipt with this id is about.
    pub(super) fn latest(&self, id: u128) -> Option<u64> {
        let state = self.state.lock();
        let generations = [&state.young, &state.old].into_iter();
        let mut kept = generations.filter_map(|generation| generation.receipts.get(&id));
        kept.next().map(|kept| kept.content)
    }

    /// Whether no more are taken from clients; what is committed is kept in any case.
    pub(super) fn is_full(&self) -> bool {
        let state = self.state.lock();
        state.young.bytes + state.old.bytes > BYTES_MAX
    }

    pub(super) fn keep(&self, index: u64, receipts: &[Receipt<'_>]) -> Result<(), Error> {
        if receipts.is_empty() {
            return Ok(());
        }
        let mut state = self.state.lock();
        if state.since.elapsed() > self.kept_for {
            let next = Generation {
                number: state.young.number + 1,
                ..Generation::default()
            };
            let young = std::mem::replace(&mut state.young, next);
            let old = std::mem::replace(&mut state.old, young);
            state.since = Instant::now();
            old.remove()?;
        }
        let young = &mut state.young;
        let mut note = Vec::new();
        for receipt in receipts {
            note.extend_from_slice(receipt.bytes);
            young.put(index, *receipt);
        }
        if young.journal.is_none() {
            let path = path(&self.dir, self.name, young.number);
            young.journal = Some(Journal::open(path)?);
        }
        let journal = young.journal.as_mut();
        journal.expect("opened just now").push(index, &note)
    }

    pub(super) fn sync(&self) -> Result<(), Error> {
        let mut state = self.state.lock();
        let ShelfState { young, old, .. } = &mut *state;
        let journals = [old, young]
            .into_iter()
            .filter_map(|it| it.journal.as_mut());
        journals.into_iter().try_for_each(Journal::seal)
    }

    /// All that its journals hold.
    pub(super) fn pieces(&self) -> Result<Vec<Bytes>, Error> {
        let state = self.state.lock();
        let generations = [&state.old, &state.young].into_iter();
        let journals = generations.filter_map(|it| it.journal.as_ref());
        let paths: Vec<_> = journals.map(|it| it.path().to_owned()).collect();
        drop(state);
        let mut pieces = Vec::new();
        for path in paths {
            match fs::read(&path) {
                Ok(bytes) => pieces.extend(journal::pieces(bytes.into(), PIECE_BYTES)),
                // Its time was over in this moment.
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
                Err(error) => return Err(Error::io(format!("read {}", path.display()))(error)),
            }
        }
        Ok(pieces)
    }
}

impl Generation {
    fn put(&mut self, index: u64, receipt: Receipt<'_>) {
        let kept = Kept {
            content: receipt.key.content,
            index,
            answer: receipt.answer().into(),
        };
        let bytes = ENTRY_BYTES + kept.answer.len();
        if self.receipts.insert(receipt.key.id, kept).is_none() {
            self.bytes += bytes;
        }
    }

    /// Removes its file.
    fn remove(&self) -> Result<(), Error> {
        let Some(journal) = &self.journal else {
            return Ok(());
        };
        let path = journal.path();
        fs::remove_file(path).map_err(Error::io(format!("remove {}", path.display())))
    }
}

fn path(dir: &Path, name: &str, number: u64) -> PathBuf {
    dir.join(format!("{name}.{number}"))
}

/// The numbers of the journals that are there, ascending.
fn numbers(dir: &Path, name: &str) -> Result<Vec<u64>, Error> {
    let listing = || format!("list {}", dir.display());
    let begin = format!("{name}.");
    let mut numbers = Vec::new();
    for entry in fs::read_dir(dir).map_err(Error::io(listing()))? {
        let file = entry.map_err(Error::io(listing()))?.file_name();
        let number = file.to_str().and_then(|file| file.strip_prefix(&begin));
        numbers.extend(number.and_then(|number| number.parse::<u64>().ok()));
    }
    numbers.sort_unstable();
    Ok(numbers)
}

/// Of one shelf, as they are in memory.
pub(super) const BYTES_MAX: usize = 256 << 20;
/// As long as a run of pages.
const PIECE_BYTES: usize = 512 << 10;
/// What the table takes for one, besides its answer.
const ENTRY_BYTES: usize = 100;
const ADVICE: &str = "rebuild the node from its peers; or remove this file, if no client will send \
     a write again that it sent before this moment";

#[cfg(test)]
mod tests {
    use super::super::{DIRECTORY, Past, Receipts, note};
    use super::*;
    use crate::api::Refusal;
    use sql::{Answer, Outcome, Reply, Request, Shape};
    use wal::CommitTime;

    fn reply(last_insert_id: i64) -> Reply {
        let answer = Answer::Written {
            last_insert_id,
            rows_affected: 1,
        };
        Reply {
            outcomes: vec![Outcome {
                answer,
                elapsed: Duration::ZERO,
            }],
            error: None,
        }
    }

    fn key(name: u32) -> WriteKey {
        WriteKey::new(None, &name.to_le_bytes(), &[b"content"])
    }

    fn keep(receipts: &Receipts, name: u32) {
        let note = note(&[Some(key(name))], &[], &[reply(name.into())]);
        assert!(note.len() <= 40, "{} bytes in the log", note.len());
        receipts.keep(name.into(), &note, None).unwrap();
    }

    fn is_done(receipts: &Receipts, name: u32) -> bool {
        match receipts.past(key(name)) {
            Past::None => false,
            Past::Done(answer, index) => {
                assert_eq!((answer, index), (reply(name.into()), name.into()));
                true
            }
            Past::Refused(refusal) => panic!("{refusal}"),
        }
    }

    #[test]
    fn a_long_answer_is_kept_as_done_unless_nothing_was() {
        let dir = tempfile::tempdir().unwrap();
        let receipts = Receipts::open(dir.path(), false).unwrap();
        let mut long = reply(1);
        long.outcomes = vec![long.outcomes[0].clone(); 1000];
        long.outcomes[999].answer = Answer::Failed("no such table: t".to_owned());
        let mut request = Request {
            statements: Vec::new(),
            transaction: true,
            shape: Shape::Execute,
            statement_time_max: None,
            qualify_columns: false,
        };
        let note = |request: &Request| {
            let (keys, replies) = ([Some(key(1))], [long.clone()]);
            note(&keys, std::slice::from_ref(request), &replies)
        };
        assert!(note(&request).is_empty(), "it was rolled back");
        request.transaction = false;
        receipts.keep(9, &note(&request), None).unwrap();
        let past = receipts.past(key(1));
        assert!(matches!(past, Past::Refused(Refusal::AnswerLost(9))));
    }

    #[test]
    fn the_time_of_the_last_commit_outlives_its_entry() {
        let (here, there) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let receipts = Receipts::open(here.path(), false).unwrap();
        let tomorrow = CommitTime(receipts.clock().now().0 + 86_400_000_000);
        receipts.clock().observe(tomorrow);
        receipts.sync().unwrap();
        let copied = Receipts::open(there.path(), false).unwrap();
        for piece in receipts.pieces().unwrap() {
            copied.take(&piece).unwrap();
        }
        assert_eq!(copied.clock().last(), tomorrow);
        drop(receipts);
        let receipts = Receipts::open(here.path(), false).unwrap();
        assert_eq!(receipts.clock().last(), tomorrow);
    }

    #[test]
    fn receipts_outlive_a_process_and_two_generations() {
        let dir = tempfile::tempdir().unwrap();
        let receipts = Receipts::open(dir.path(), false).unwrap();
        keep(&receipts, 2_000_000_000);
        assert!(is_done(&receipts, 2_000_000_000) && !is_done(&receipts, 1));
        let other = WriteKey::new(None, &2_000_000_000_u32.to_le_bytes(), &[b"something else"]);
        let refused = receipts.past(other);
        assert!(matches!(refused, Past::Refused(Refusal::KeyReused)));
        receipts.sync().unwrap();
        let copy = tempfile::tempdir().unwrap();
        let copied = Receipts::open(copy.path(), false).unwrap();
        for piece in receipts.pieces().unwrap() {
            copied.take(&piece).unwrap();
        }
        assert!(is_done(&copied, 2_000_000_000));
        drop(receipts);
        let receipts = Receipts::open(dir.path(), false).unwrap();
        for age in 0..3 {
            assert_eq!(is_done(&receipts, 2_000_000_000), age < 2);
            receipts.named.state.lock().since -= Duration::from_secs(601);
            keep(&receipts, age);
        }
        assert!(is_done(&receipts, 1) && is_done(&receipts, 2));
        let files = fs::read_dir(dir.path().join(DIRECTORY)).unwrap();
        assert_eq!(files.count(), 2);
    }
}
