//! Receipts: the answers to writes that have a key, kept for whoever sends one of them again.
//!
//! A client that was not answered cannot know whether its write was done. With a key it may send
//! it again, to any node: the leader finds the receipt and answers with what it says. The delta of
//! a group carries the receipts of its writes as its note, so each node that has the pages has them
//! too, and whoever leads has applied everything that was committed before. Receipts only say what
//! is committed: it does no harm if a node has some of them early, or twice.
//!
//! They are kept for ten minutes at least, and those of keys that a node drew by itself for one
//! ([`Shelf`]). A note is one receipt after the other, integers little-endian:
//!
//! | Size | Field | Meaning |
//! |---|---|---|
//! | 16 | id | hash of the client's name for the write, or drawn by a node ([`WriteKey`]) |
//! | 8 | content | hash of what was asked for; zero: the id was drawn for this write alone |
//! | 2 | length | of the answer; 2^16 - 1: it was too long to be kept, and nothing follows |
//! | | answer | a [`Reply`] without times, as in control messages |
//!
//! What a client sets for the cluster (`PRAGMA foreign_keys`) travels the same way and is kept for
//! good: a receipt with an id of its own, the value as its content, and no answer. So is the time
//! of the last commit, but that is in no note: a node adds it to what it keeps and sends, for when
//! the entry is not in the log any more.
//!
//! A group that changes nothing has an entry nevertheless if a client has given one of its writes a
//! key: what changed nothing then might do so when it is sent again.

mod journal;
mod shelf;

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use shelf::{Found, Shelf};

use crate::api::Refusal;
use crate::api::error::Error;
use crate::api::message;
use crate::api::write_key::WriteKey;
use crate::store::commit_clock::CommitClock;
use crate::store::foreign_keys::ForeignKeys;
use sql::{Answer, Outcome, Reply, Request, Writer};
use wal::{ClusterId, CommitTime, Delta};

/// What became of a write with a key, as far as this node knows.
#[derive(Debug)]
pub(crate) enum Past {
    /// Nothing is known of it.
    None,
    /// It is committed: the answer, and the index of its entry.
    Done(Reply, u64),
    /// It cannot be run, for this reason.
    Refused(Refusal),
}

/// All receipts of a node.
pub(crate) struct Receipts {
    named: Shelf,
    drawn: Shelf,
    /// What clients have set for the cluster.
    settings: Shelf,
    foreign_keys: ForeignKeys,
    clock: Arc<CommitClock>,
}

impl Receipts {
    /// Those in a data directory. `foreign_keys`: whether they are enforced where no client has
    /// said anything about it. Blocks.
    ///
    /// # Errors
    ///
    /// `Corrupt`, `Io`.
    pub(crate) fn open(data_dir: &Path, foreign_keys: bool) -> Result<Self, Error> {
        let dir = data_dir.join(DIRECTORY);
        fs::create_dir_all(&dir).map_err(Error::io(format!("create {}", dir.display())))?;
        let settings = Shelf::open(&dir, "settings", Duration::MAX)?;
        let foreign_keys = ForeignKeys::new(foreign_keys, settings.latest(FOREIGN_KEYS).map(is_on));
        let drawn = Shelf::open(&dir, "drawn", DRAWN_KEPT)?;
        let clock = Arc::<CommitClock>::default();
        clock.observe(CommitTime(drawn.latest(TIME).unwrap_or(0)));
        Ok(Self {
            named: Shelf::open(&dir, "named", NAMED_KEPT)?,
            drawn,
            settings,
            foreign_keys,
            clock,
        })
    }

    /// Whether the cluster enforces foreign keys.
    pub(crate) fn foreign_keys(&self) -> &ForeignKeys {
        &self.foreign_keys
    }

    /// The time of the last commit.
    pub(crate) fn clock(&self) -> &Arc<CommitClock> {
        &self.clock
    }

    /// Adds a batch's `PRAGMA foreign_keys` to its note. Returns whether anything was added.
    pub(crate) fn note_foreign_keys(&self, note: &mut Vec<u8>, requested: Option<bool>) -> bool {
        let Some(is_on) = requested.filter(|is_on| self.foreign_keys.request(*is_on)) else {
            return false;
        };
        let key = WriteKey {
            id: FOREIGN_KEYS,
            content: if is_on { ON } else { OFF },
        };
        put(note, key, Some(&[]));
        true
    }

    /// Whether `cluster` created its database empty, and has never loaded data into it.
    pub(crate) fn started_empty(&self, cluster: ClusterId) -> bool {
        self.settings.latest(ORIGIN) == Some(origin(cluster))
    }

    /// Whether the database was created for `-auto-restore`, and nothing has been loaded since.
    pub(crate) fn awaits_restore(&self) -> bool {
        let created = self.settings.latest(RESTORE);
        created.is_some() && created == self.settings.latest(ORIGIN)
    }

    /// Adds to the note of a load that the database now contains data from elsewhere.
    pub(crate) fn note_load(&self, note: &mut Vec<u8>) {
        let (id, content) = (ORIGIN, LOADED);
        if self.settings.latest(id) != Some(content) {
            put(note, WriteKey { id, content }, Some(&[]));
        }
    }

    /// What is known of a write. Certain only on the leader: it has applied all that is committed.
    pub(crate) fn past(&self, key: WriteKey) -> Past {
        let shelf = self.shelf(key);
        match shelf.find(key) {
            Found::Nothing if shelf.is_full() => Past::Refused(Refusal::Overloaded(format!(
                "the answers to writes with a key take more than {} MiB",
                shelf::BYTES_MAX >> 20
            ))),
            Found::Nothing => Past::None,
            Found::Other => Past::Refused(Refusal::KeyReused),
            Found::Answer { index, answer } => match message::decode(&answer) {
                Ok(reply) => Past::Done(reply, index),
                // Too long, or written by another version.
                Err(_) => Past::Refused(Refusal::AnswerLost(index)),
            },
        }
    }

    /// The same of a request that is about to be run.
    pub(crate) fn past_of(&self, key: WriteKey, request: &Request) -> Past {
        if Writer::runs_alone(request) {
            let why = "a request with a VACUUM is no transaction, so it cannot be known whether it \
                       was done before; send it without Idempotency-Key";
            return Past::Refused(Refusal::Unfit(why.to_owned()));
        }
        self.past(key)
    }

    /// Keeps what the entry at `index` says, which is committed.
    pub(crate) fn keep_those_of(&self, index: u64, delta: &Delta) -> Result<(), Error> {
        self.clock.observe(delta.header().time);
        self.keep(index, delta.note(), Some(delta.header().time))
    }

    /// Keeps receipts of the entry at `index`, or of all before it.
    fn keep(&self, index: u64, note: &[u8], time: Option<CommitTime>) -> Result<(), Error> {
        if note.is_empty() {
            return Ok(());
        }
        let (mut named, mut drawn) = (Vec::new(), Vec::new());
        for receipt in Note(note) {
            match receipt.key {
                WriteKey { id, content } if id == FOREIGN_KEYS => {
                    self.settings.keep(index, &[receipt])?;
                    self.foreign_keys.apply(is_on(content), index, time);
                }
                WriteKey {
                    id: ORIGIN | RESTORE,
                    ..
                } => self.settings.keep(index, &[receipt])?,
                WriteKey { id, content } if id == TIME => {
                    self.clock.observe(CommitTime(content));
                    drawn.push(receipt);
                }
                key if key.is_drawn() => drawn.push(receipt),
                _ => named.push(receipt),
            }
        }
        self.named.keep(index, &named)?;
        self.drawn.keep(index, &drawn)
    }

    /// Makes everything durable that was kept until now. Blocks.
    pub(crate) fn sync(&self) -> Result<(), Error> {
        self.keep_time()?;
        self.named.sync()?;
        self.settings.sync()?;
        self.drawn.sync()
    }

    /// All of them, in pieces of a size that a frame carries. Blocks.
    pub(crate) fn pieces(&self) -> Result<Vec<Bytes>, Error> {
        self.keep_time()?;
        let mut pieces = self.named.pieces()?;
        pieces.extend(self.settings.pieces()?);
        pieces.extend(self.drawn.pieces()?);
        Ok(pieces)
    }

    /// The next start reads the time of the last commit here if nothing follows it in the log. The
    /// receipt may go as soon as something does.
    fn keep_time(&self) -> Result<(), Error> {
        let time = self.clock.last().0;
        if self.drawn.latest(TIME).unwrap_or(0) == time {
            return Ok(());
        }
        let (id, content) = (TIME, time);
        let mut note = Vec::new();
        put(&mut note, WriteKey { id, content }, Some(&[]));
        // Bypasses the clock, which may have advanced in the meantime.
        self.drawn.keep(NO_ENTRY, &Note(&note).collect::<Vec<_>>())
    }

    /// Keeps a piece that another node has sent. Blocks.
    pub(crate) fn take(&self, piece: &[u8]) -> Result<(), Error> {
        let mut kept = Ok(());
        journal::read(piece, |index, note| {
            if kept.is_ok() {
                kept = self.keep(index, note, None);
            }
        });
        kept
    }

    fn shelf(&self, key: WriteKey) -> &Shelf {
        if key.is_drawn() {
            &self.drawn
        } else {
            &self.named
        }
    }
}

/// A receipt in a note.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
struct Receipt<'a> {
    key: WriteKey,
    /// All of it, as it stands there.
    bytes: &'a [u8],
}

impl<'a> Receipt<'a> {
    fn answer(&self) -> &'a [u8] {
        &self.bytes[HEAD_BYTES..]
    }
}

/// Reads a note, up to its end or to what is no receipt.
struct Note<'a>(&'a [u8]);

impl<'a> Iterator for Note<'a> {
    type Item = Receipt<'a>;

    fn next(&mut self) -> Option<Receipt<'a>> {
        let head = self.0.first_chunk::<HEAD_BYTES>()?;
        let (id, rest) = head.split_first_chunk::<16>()?;
        let (content, length) = rest.split_first_chunk::<8>()?;
        let length = match u16::from_le_bytes(length.try_into().ok()?) {
            TOO_LONG => 0,
            length => usize::from(length),
        };
        let (bytes, rest) = self.0.split_at_checked(HEAD_BYTES + length)?;
        self.0 = rest;
        let key = WriteKey {
            id: u128::from_le_bytes(*id),
            content: u64::from_le_bytes(*content),
        };
        Some(Receipt { key, bytes })
    }
}

/// Whether a note of a peer is one.
pub(crate) fn is_note(bytes: &[u8]) -> bool {
    let mut note = Note(bytes);
    note.by_ref().for_each(drop);
    note.0.is_empty()
}

/// Whether the group with this note is traced: one of its writes is.
pub(crate) fn is_traced(note: &[u8]) -> bool {
    Note(note).any(|receipt| receipt.key.is_traced())
}

/// The note of a group: the receipts for those of its writes that have a key. One that was refused
/// as a whole has none, because nothing of it was run. Nor has a transaction that failed, if its
/// answer is too long: without that, a receipt says that something is done.
pub(crate) fn note(keys: &[Option<WriteKey>], requests: &[Request], replies: &[Reply]) -> Vec<u8> {
    let mut note = Vec::new();
    for (number, (key, reply)) in keys.iter().zip(replies).enumerate() {
        let (Some(key), None) = (key, &reply.error) else {
            continue;
        };
        let failed = |outcome: &Outcome| matches!(outcome.answer, Answer::Failed(_));
        let is_transaction = requests.get(number).is_some_and(|it| it.transaction);
        match answer(reply) {
            None if is_transaction && reply.outcomes.iter().any(failed) => {}
            answer => put(&mut note, *key, answer.as_deref()),
        }
    }
    note
}

/// A reply without times, as it is kept; `None`: it is too long.
fn answer(reply: &Reply) -> Option<Vec<u8>> {
    // The fields of a `Reply`, in their order.
    let outcomes = reply.outcomes.iter().map(|it| (&it.answer, Duration::ZERO));
    let timeless = (outcomes.collect::<Vec<_>>(), &reply.error);
    message::encode_within(&timeless, ANSWER_BYTES_MAX)
}

fn put(note: &mut Vec<u8>, key: WriteKey, answer: Option<&[u8]>) {
    let length = answer.map_or(TOO_LONG, |answer| {
        u16::try_from(answer.len()).expect("no longer than the longest")
    });
    note.extend_from_slice(&key.id.to_le_bytes());
    note.extend_from_slice(&key.content.to_le_bytes());
    note.extend_from_slice(&length.to_le_bytes());
    note.extend_from_slice(answer.unwrap_or_default());
}

/// The note of the entry that creates an empty database.
pub(crate) fn genesis_note(cluster: ClusterId, awaits_restore: bool) -> Vec<u8> {
    let (content, mut note) = (origin(cluster), Vec::new());
    for id in std::iter::once(ORIGIN).chain(awaits_restore.then_some(RESTORE)) {
        put(&mut note, WriteKey { id, content }, Some(&[]));
    }
    note
}

/// Always odd, and so neither zero nor [`LOADED`].
fn origin(cluster: ClusterId) -> u64 {
    xxhash_rust::xxh3::xxh3_64(&cluster.0.to_le_bytes()) | 1
}

fn is_on(content: u64) -> bool {
    content == ON
}

/// The id of the receipt that says whether foreign keys are enforced. No client's key is this one:
/// theirs are hashes, and drawn ones have no content.
const FOREIGN_KEYS: u128 = 1;
/// The same of the one with the time of the last commit.
const TIME: u128 = 2;
/// The id of the setting that records where the database came from: a hash of the id of the cluster
/// that created it empty, or [`LOADED`]. Databases of earlier versions have none.
const ORIGIN: u128 = 4;
const LOADED: u64 = 2;
/// The id of the setting that records that the database was created for `-auto-restore`. Its value
/// is the initial value of [`ORIGIN`].
const RESTORE: u128 = 5;
/// The index of a receipt that belongs to no entry; zero is a journal's own.
const NO_ENTRY: u64 = 1;
const OFF: u64 = 1;
const ON: u64 = 2;

/// In the data directory.
pub(crate) const DIRECTORY: &str = "receipts";
/// Key, content and length.
const HEAD_BYTES: usize = 26;
const TOO_LONG: u16 = u16::MAX;
/// Clients repeat what they wrote, and that returns a row at most.
const ANSWER_BYTES_MAX: usize = 4096;
const NAMED_KEPT: Duration = Duration::from_secs(600);
/// A node asks the next leader as soon as there is one.
const DRAWN_KEPT: Duration = Duration::from_secs(60);
