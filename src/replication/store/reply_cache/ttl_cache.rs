//! A cache of replies with a common time to live (TTL), held in memory and persisted in journals.
//!
//! The cache has two generations. Once the young generation is older than the TTL, the next insert
//! drops the old generation and starts a new one. A reply is therefore kept for one to two TTLs
//! under continuous writes, and nothing expires while nothing commits, unless the cache is full. No
//! clocks need to agree.
//!
//! A database that sleeps may never be open for a whole TTL. Its generations are therefore numbered
//! by the Unix time of their start, from which the next opening learns their age.
//!
//! Only [`TtlCache::sync`] writes to the journals. Until then the Raft log has the replies, so
//! inserts and lookups never wait for the disk.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::{Duration, Instant, UNIX_EPOCH};

use bytes::Bytes;
use parking_lot::Mutex;

use super::generation::{Generation, frames};
use super::journal::{self, Journal};
use super::{CachedReply, MetadataReader};
use crate::data_dir::identity::write_durably;
use wallaby_pages::{DiskTarget, disk_call};
use wallaby_runtime::error::Error;
use wallaby_runtime::memory::pool::{Pool, Share};
use wallaby_runtime::requests::idempotency_key::IdempotencyKey;

pub(super) struct TtlCache {
    dir: PathBuf,
    name: &'static str,
    ttl: Duration,
    is_dated: bool,
    share: OnceLock<Share>,
    state: Mutex<Generations>,
    /// The journals by generation number. Locked before `state`, and during disk I/O.
    journals: Mutex<BTreeMap<u64, Journal>>,
}

struct Generations {
    young: Generation,
    old: Generation,
    since: Instant,
    /// The cache has every reply that was committed after this log index.
    horizon: u64,
}

/// The result of a lookup.
pub(super) enum Found {
    Miss,
    /// The key was used for a different request.
    KeyReused,
    Hit {
        index: u64,
        reply: Box<[u8]>,
    },
}

impl TtlCache {
    pub(super) fn open(dir: &Path, name: &'static str, ttl: Duration) -> Result<Self, Error> {
        let mut generations = Vec::new();
        let mut journals = BTreeMap::new();
        for number in numbers(dir, name)? {
            let path = path(dir, name, number);
            let mut generation = Generation::new(number);
            let recovered = recover(&path, |index, metadata| {
                for cached in MetadataReader(metadata) {
                    generation.put(index, cached);
                }
            });
            // An idle database keeps its journals long after their replies have expired.
            if matches!(recovered, Err(Error::Corrupt { .. })) && age(&path) > Some(2 * ttl) {
                tracing::warn!(file = %path.display(), "discarded corrupt, expired cached replies");
                fs::remove_file(&path).map_err(Error::io(format!("remove {}", path.display())))?;
                continue;
            }
            recovered?;
            generation.written_bytes = generation.records.len();
            journals.insert(number, Journal::open(path)?);
            generations.push(generation);
        }
        let young = generations.pop().unwrap_or_default();
        let old = generations.pop().unwrap_or_default();
        Ok(Self {
            dir: dir.to_owned(),
            name,
            ttl,
            is_dated: false,
            share: OnceLock::new(),
            state: Mutex::new(Generations {
                young,
                old,
                since: Instant::now(),
                horizon: 0,
            }),
            journals: Mutex::new(journals),
        })
    }

    /// Counts the time for which the cache was closed, and spares its journals needless syncs.
    pub(super) fn resume_after_sleep(&mut self) {
        self.is_dated = true;
        let state = self.state.get_mut();
        let journals = self.journals.get_mut();
        if journals.is_empty() {
            state.young.number = unix_seconds() + 1;
        }
        let age = Duration::from_secs(unix_seconds().saturating_sub(state.young.number));
        state.since = state.since.checked_sub(age).unwrap_or(state.since);
        journals.values_mut().for_each(Journal::trust_final_marker);
    }

    pub(super) fn share(&self, pool: &Pool) {
        self.share.get_or_init(|| pool.share());
        self.publish(&self.state.lock());
    }

    fn publish(&self, state: &Generations) {
        if let Some(share) = self.share.get() {
            share.set(state.young.bytes() + state.old.bytes());
        }
    }

    /// The bytes that this cache may fill.
    pub(super) fn limit(&self) -> usize {
        self.share.get().map_or(usize::MAX, Share::limit)
    }

    /// Empties the cache if every reply has expired. The last one is from the young generation's
    /// first TTL.
    pub(super) fn drop_expired(&self) {
        let mut state = self.state.lock();
        if state.since.elapsed() > 2 * self.ttl {
            self.rotate(&mut state);
            self.rotate(&mut state);
        }
    }

    pub(super) fn find(&self, key: IdempotencyKey) -> Found {
        let state = self.state.lock();
        match state.young.get(key.id).or_else(|| state.old.get(key.id)) {
            None => Found::Miss,
            Some((_, cached)) if cached.key != key => Found::KeyReused,
            Some((index, cached)) => Found::Hit {
                index,
                reply: cached.reply().into(),
            },
        }
    }

    pub(super) fn horizon(&self) -> u64 {
        self.state.lock().horizon
    }

    pub(super) fn raise_horizon(&self, index: u64) {
        let mut state = self.state.lock();
        state.horizon = state.horizon.max(index);
    }

    /// The number of replies with a log index after `after`, up to `last`.
    pub(super) fn count(&self, after: u64, last: u64) -> usize {
        let state = self.state.lock();
        let indexes = state.old.indexes().chain(state.young.indexes());
        indexes
            .filter(|index| after < *index && *index <= last)
            .count()
    }

    /// Drops the old generation when it expires, or once the young one has half of the limit.
    pub(super) fn evict(&self) {
        let mut state = self.state.lock();
        match state.young.bytes() {
            0 if state.old.bytes() == 0 => {}
            bytes if bytes > self.limit() / 2 => self.rotate(&mut state),
            _ => self.expire(&mut state),
        }
    }

    /// Whether new keys must be rejected. Committed replies are inserted regardless.
    pub(super) fn is_full(&self, bytes_max: usize) -> bool {
        if self.bytes() <= bytes_max {
            return false;
        }
        // A full cache gets no inserts, so it would otherwise stay full for ever.
        self.expire(&mut self.state.lock());
        self.bytes() > bytes_max
    }

    /// Drops the old generation and starts a new one, if the young one is older than the TTL.
    fn expire(&self, state: &mut Generations) {
        if state.since.elapsed() > self.ttl {
            self.rotate(state);
        }
    }

    fn rotate(&self, state: &mut Generations) {
        let date = if self.is_dated { unix_seconds() } else { 0 };
        let next = Generation::new(state.young.number.max(date) + 1);
        state.horizon = state.horizon.max(state.old.last_index);
        state.old = std::mem::replace(&mut state.young, next);
        state.since = Instant::now();
        self.publish(state);
    }

    /// The memory that the entries use.
    pub(super) fn bytes(&self) -> usize {
        let state = self.state.lock();
        state.young.bytes() + state.old.bytes()
    }

    /// Like [`Self::bytes`], without the entries that have outlived the TTL but are not dropped
    /// yet.
    pub(super) fn unexpired_bytes(&self) -> usize {
        let state = self.state.lock();
        match state.since.elapsed() {
            age if age <= self.ttl => state.young.bytes() + state.old.bytes(),
            age if age / 2 <= self.ttl => state.young.bytes(),
            _ => 0,
        }
    }

    pub(super) fn insert(&self, index: u64, replies: &[CachedReply<'_>]) {
        if replies.is_empty() {
            return;
        }
        let mut state = self.state.lock();
        self.expire(&mut state);
        for cached in replies {
            state.young.put(index, *cached);
        }
        self.publish(&state);
    }

    /// Makes all inserts durable, and deletes the journals of expired generations. Blocks.
    pub(super) fn sync(&self) -> Result<(), Error> {
        let mut journals = self.journals.lock();
        let unwritten = self.unwritten();
        for (&number, records) in unwritten.iter().filter(|(_, records)| !records.is_empty()) {
            let frames = &frames(records, &[]).collect::<Vec<_>>().concat();
            disk_call(DiskTarget::Checkpoint, || match journals.entry(number) {
                Entry::Occupied(open) => open.into_mut().append(frames),
                Entry::Vacant(missing) => {
                    let journal = Journal::open(path(&self.dir, self.name, number))?;
                    missing.insert(journal).append(frames)
                }
            })?;
            let Generations { young, old, .. } = &mut *self.state.lock();
            if let Some(written) = [young, old]
                .into_iter()
                .find(|generation| generation.number == number)
            {
                written.written_bytes += records.len();
            }
        }
        let live = journals.iter_mut();
        for (_, journal) in live.filter(|(number, _)| unwritten.contains_key(*number)) {
            disk_call(DiskTarget::Checkpoint, || journal.sync())?;
        }
        let numbers = journals.keys().copied();
        let expired: Vec<_> = numbers
            .filter(|number| !unwritten.contains_key(number))
            .collect();
        for journal in expired.iter().filter_map(|number| journals.remove(number)) {
            let context = format!("remove {}", journal.path().display());
            let remove = move || fs::remove_file(journal.path());
            disk_call(DiskTarget::Checkpoint, remove).map_err(Error::io(context))?;
        }
        Ok(())
    }

    /// Writes missing and corrupt journals again, and returns whether there were any. Blocks.
    pub(super) fn repair(&self) -> Result<bool, Error> {
        let mut has_repaired = false;
        for (number, journal) in &mut *self.journals.lock() {
            if journal::is_intact(journal.path()) {
                continue;
            }
            let records = self.records(|generation| generation.number == *number);
            let frames = frames(&records, &[]).collect::<Vec<_>>().concat();
            write_durably(&self.dir, &format!("{}.{number}", self.name), &frames)?;
            *journal = Journal::open(journal.path().to_owned())?;
            journal.sync()?;
            has_repaired = true;
        }
        Ok(has_repaired)
    }

    /// Returns the replies of both generations as chunks of frames. They come from memory, because
    /// a journal may have become corrupt since it was read.
    pub(super) fn export_chunks(&self, prefix: &[u8]) -> Vec<Bytes> {
        frames(&self.records(|_| true), prefix)
            .map(Bytes::from)
            .collect()
    }

    /// Copies the records of the selected generations, so that commits need not wait for their
    /// encoding.
    fn records(&self, is_selected: impl Fn(&&Generation) -> bool) -> Vec<u8> {
        let state = self.state.lock();
        let selected = [&state.old, &state.young].into_iter().filter(is_selected);
        let records = selected.map(|generation| &generation.records[..]);
        records.collect::<Vec<_>>().concat()
    }

    /// Copies the records that are not in a journal yet, by the number of their generation.
    fn unwritten(&self) -> BTreeMap<u64, Vec<u8>> {
        let state = self.state.lock();
        let copy = |of: &Generation| (of.number, of.records[of.written_bytes..].to_vec());
        let mut unwritten = BTreeMap::new();
        // Before the first expiry, the empty old generation has the number of the young one.
        unwritten.extend([&state.old, &state.young].map(copy));
        unwritten
    }
}

/// Calls `each` with the index and metadata of every frame in a journal.
fn recover(path: &Path, each: impl FnMut(u64, &[u8])) -> Result<(), Error> {
    if journal::recover(path, each).map_err(Error::io(format!("read {}", path.display())))? {
        return Ok(());
    }
    Err(corrupt(path))
}

pub(super) fn corrupt(path: &Path) -> Error {
    Error::Corrupt {
        what: "cached replies for idempotency keys are missing".to_owned(),
        file: path.to_owned(),
        advice: ADVICE,
    }
}

fn path(dir: &Path, name: &str, number: u64) -> PathBuf {
    dir.join(format!("{name}.{number}"))
}

/// The generation numbers of the existing journals, in ascending order.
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

/// The time since a file was last written.
fn age(path: &Path) -> Option<Duration> {
    fs::metadata(path).ok()?.modified().ok()?.elapsed().ok()
}

fn unix_seconds() -> u64 {
    UNIX_EPOCH.elapsed().map_or(0, |time| time.as_secs())
}

const ADVICE: &str = "rebuild the node from its peers, or remove this file if no client will \
     retry an earlier write";

#[cfg(test)]
mod tests {
    use super::super::{CacheLookup, DIRECTORY, ReplyCache};
    use super::*;
    use wallaby_runtime::requests::RequestError;
    use wallaby_sql::{Outcome, Reply, StatementResult};

    fn reply(last_insert_id: i64) -> Reply {
        let result = StatementResult::Written {
            last_insert_id,
            rows_affected: 1,
        };
        Reply {
            outcomes: vec![Outcome {
                result,
                elapsed: Duration::ZERO,
            }],
            error: None,
        }
    }

    #[test]
    fn replies_age_while_database_sleeps() {
        let dir = tempfile::tempdir().unwrap();
        let reply_cache = ReplyCache::open(dir.path()).unwrap();
        let metadata = |name| reply_cache.batch_metadata([(Some(key(name)), false, &reply(1))]);
        for (name, age) in [(1, 2000), (2, 1000)] {
            let path = path(dir.path(), "named", unix_seconds() - age);
            fs::write(path, journal::frame(1, &metadata(name))).unwrap();
        }
        for name in [3, 4] {
            let mut cache = TtlCache::open(dir.path(), "named", Duration::from_secs(600)).unwrap();
            cache.resume_after_sleep();
            cache.insert(2, &MetadataReader(&metadata(name)).collect::<Vec<_>>());
            cache.sync().unwrap();
            let is_cached =
                [1, 2, 3].map(|name| matches!(cache.find(key(name)), Found::Hit { .. }));
            assert_eq!(is_cached, [false, true, true]);
        }
    }

    fn key(name: u32) -> IdempotencyKey {
        IdempotencyKey::new(None, &name.to_le_bytes(), &[b"content"])
    }

    fn insert(reply_cache: &ReplyCache, name: u32) {
        let metadata = reply_cache.batch_metadata([(Some(key(name)), false, &reply(name.into()))]);
        assert!(metadata.len() <= 40, "{} bytes in the log", metadata.len());
        reply_cache.insert(name.into(), &metadata);
    }

    fn is_done(reply_cache: &ReplyCache, name: u32) -> bool {
        match reply_cache.lookup(key(name)) {
            CacheLookup::Miss => false,
            CacheLookup::Hit(found, index) => {
                assert_eq!((found, index), (reply(name.into()), name.into()));
                true
            }
            CacheLookup::Rejected(rejection) => panic!("{rejection}"),
        }
    }

    #[test]
    fn full_cache_expires_without_inserts() {
        let dir = tempfile::tempdir().unwrap();
        let ttl = Duration::from_secs(2);
        let cache = TtlCache::open(dir.path(), "named", ttl).unwrap();
        cache.state.lock().young.records = vec![0; 1001];
        for is_full in [true, false] {
            cache.state.lock().since -= 2 * ttl;
            assert_eq!(cache.is_full(1000), is_full);
        }
    }

    #[test]
    fn long_replies_take_at_most_a_quarter() {
        let dir = tempfile::tempdir().unwrap();
        let reply_cache = ReplyCache::open(dir.path()).unwrap();
        reply_cache.share(&[Pool::new(0).reserving(400_000), Pool::new(0), Pool::new(0)]);
        let mut long = reply(1);
        long.outcomes[0].result = StatementResult::Failed("x".repeat(30_000).into());
        for batch in [0..2, 2..9] {
            let writes = batch.map(|name| (Some(key(name)), false, &long));
            reply_cache.insert(1, &reply_cache.batch_metadata(writes));
        }
        let is_kept = |name: &u32| matches!(reply_cache.lookup(key(*name)), CacheLookup::Hit(..));
        assert!((0..9).filter(is_kept).eq(0..4));
        insert(&reply_cache, 9);
        assert!(is_done(&reply_cache, 9));
    }

    #[test]
    fn oversized_reply_is_recorded_unless_rolled_back() {
        let dir = tempfile::tempdir().unwrap();
        let reply_cache = ReplyCache::open(dir.path()).unwrap();
        let mut long = reply(1);
        long.outcomes = vec![long.outcomes[0].clone(); 10_000];
        long.outcomes[999].result = StatementResult::Failed("no such table: t".to_owned().into());
        let metadata = |is_atomic| reply_cache.batch_metadata([(Some(key(1)), is_atomic, &long)]);
        assert!(metadata(true).is_empty(), "it was rolled back");
        reply_cache.insert(9, &metadata(false));
        let lookup = reply_cache.lookup(key(1));
        assert!(matches!(
            lookup,
            CacheLookup::Rejected(RequestError::ReplyNotCached(9))
        ));
    }

    /// Caches a reply, and flips a bit in its journal.
    fn with_corrupt_journal(dir: &Path) -> (ReplyCache, PathBuf) {
        let reply_cache = ReplyCache::open(dir).unwrap();
        insert(&reply_cache, 1);
        reply_cache.sync().unwrap();
        let journal = path(&dir.join(DIRECTORY), "named", 0);
        let mut bytes = fs::read(&journal).unwrap();
        bytes[30] ^= 1;
        fs::write(&journal, bytes).unwrap();
        (reply_cache, journal)
    }

    #[test]
    fn export_is_complete_despite_corrupt_journal() {
        let [dir, copy] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let (reply_cache, _) = with_corrupt_journal(dir.path());
        (2..20_000).for_each(|name| insert(&reply_cache, name));
        let copied = ReplyCache::open(copy.path()).unwrap();
        for chunk in reply_cache.export_chunks() {
            copied.import_chunk(&chunk);
        }
        assert!((1..20_000).all(|name| is_done(&copied, name)));
    }

    #[test]
    fn corrupt_journal_is_discarded_only_after_it_has_expired() {
        let dir = tempfile::tempdir().unwrap();
        let (_, journal) = with_corrupt_journal(dir.path());
        assert!(matches!(
            ReplyCache::open(dir.path()),
            Err(Error::Corrupt { .. })
        ));
        fs::File::open(&journal)
            .unwrap()
            .set_modified(UNIX_EPOCH)
            .unwrap();
        assert!(!is_done(&ReplyCache::open(dir.path()).unwrap(), 1));
        assert!(!journal.exists());
    }

    #[test]
    fn replies_survive_restart_and_expire_after_two_generations() {
        let dir = tempfile::tempdir().unwrap();
        let reply_cache = ReplyCache::open(dir.path()).unwrap();
        insert(&reply_cache, 2_000_000_000);
        assert!(is_done(&reply_cache, 2_000_000_000) && !is_done(&reply_cache, 1));
        let other =
            IdempotencyKey::new(None, &2_000_000_000_u32.to_le_bytes(), &[b"something else"]);
        let rejected = reply_cache.lookup(other);
        assert!(matches!(
            rejected,
            CacheLookup::Rejected(RequestError::KeyReused)
        ));
        reply_cache.sync().unwrap();
        drop(reply_cache);
        let reply_cache = ReplyCache::open(dir.path()).unwrap();
        for age in 0..3 {
            assert_eq!(is_done(&reply_cache, 2_000_000_000), age < 2);
            reply_cache.named.state.lock().since -= Duration::from_secs(601);
            insert(&reply_cache, age);
        }
        assert!(is_done(&reply_cache, 1) && is_done(&reply_cache, 2));
        reply_cache.sync().unwrap();
        let files = fs::read_dir(dir.path().join(DIRECTORY)).unwrap();
        assert_eq!(files.count(), 2);
    }
}
