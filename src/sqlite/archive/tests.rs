//! Tests of restore and retention, on archives of a two-page database.

use std::time::Duration;

use bytes::Bytes;
use tempfile::TempDir;
use wallaby_wal::{
    Chunk, ClusterId, CommitTime, DatabaseHash, Delta, DeltaHeader, DeltaWriter, Encoding,
    PageCount, PageHash, PageNumber, PageSize, Position,
};

use crate::{
    Batch, Branch, Depth, Error, Name, PageFile, Reason, Record, Retention, Span, State, Store,
    Tag, TagKind, Target, TimelineId, TimelineTree, Window, expire, restore, timestamp,
};

const SIZE: PageSize = PageSize::DEFAULT;

/// A database of two pages, its log, and an archive that begins with the first entry.
struct History {
    dir: TempDir,
    store: Store,
    pages: [Vec<u8>; 2],
    state: State,
    index: u64,
}

impl History {
    fn new() -> Self {
        Self::with_first_snapshot(1, 1)
    }

    /// An archive that starts at `index`, of a database that last changed at `data_index`.
    fn with_first_snapshot(data_index: u64, index: u64) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let store = format!("file://{}", dir.path().join("archive").display());
        let store = Store::create(&store).unwrap();
        let pages = [vec![1; SIZE.len()], vec![2; SIZE.len()]];
        let data = Some(position(data_index));
        let time = CommitTime(1_000_000);
        let state = State::at(ClusterId(7), index, data, hash(&pages), time);
        let history = Self {
            dir,
            store,
            pages,
            state,
            index,
        };
        history.snapshot();
        history
    }

    /// Uploads a snapshot and its anchor.
    fn snapshot(&self) {
        let file = PageFile {
            name: Name::Snapshot(self.index),
            page_size: SIZE,
            page_count: PageCount(2),
            time: self.state.time,
        };
        let read = |page: PageNumber, into: &mut [u8]| {
            into.copy_from_slice(&self.pages[page.number() as usize - 1]);
            Ok(())
        };
        file.upload(&self.store, None, self.dir.path(), read)
            .unwrap();
        self.archive(self.state, self.index, Vec::new());
    }

    /// Changes both pages in a transaction of `chunks` entries. Unless `is_accepted`, the entries
    /// have a wrong base, like those of a deposed leader, and the fence rejects them.
    fn commit(&mut self, chunks: u32, time: u64, is_accepted: bool) -> Vec<(Position, Bytes)> {
        let before = self.pages.clone();
        for page in &mut self.pages {
            page[100] += 1;
        }
        let base = DeltaHeader {
            cluster: self.state.cluster,
            origin: 1,
            epoch: u64::from(is_accepted),
            sequence: self.index,
            base: if is_accepted {
                self.state.data()
            } else {
                Some(position(99))
            },
            page_size: SIZE,
            page_count: PageCount(2),
            hash_before: hash(&before),
            hash_after: hash(&self.pages),
            chunk: Chunk::WHOLE,
            time: CommitTime(time),
        };
        let mut entries = Vec::new();
        for number in 1..=chunks {
            let chunk = Chunk { number, of: chunks };
            let carried = |hash, is_carried: bool| {
                if is_carried {
                    hash
                } else {
                    DatabaseHash::default()
                }
            };
            let header = DeltaHeader {
                chunk,
                hash_before: carried(base.hash_before, chunk.is_first()),
                hash_after: carried(base.hash_after, chunk.is_last()),
                ..base
            };
            let mut delta = DeltaWriter::new(header, Encoding::Zstd);
            let pages = (1..).zip(&self.pages);
            for (page, image) in pages.filter(|(page, _)| chunks == 1 || *page == number) {
                let old = &before[page as usize - 1];
                let page = PageNumber::new(page).unwrap();
                // The first chunk has a full image, and the second a patch.
                match number {
                    1 => delta.push(page, image),
                    _ => delta.push_patches(&[(page, old, image)]),
                }
            }
            self.index += 1;
            entries.push((position(self.index), delta.finish()));
        }
        if !is_accepted {
            self.pages = before;
        }
        entries
    }

    /// Continues on a new timeline, whose parent ended at the index `branch`.
    fn branch(&mut self, reason: Reason, branch: u64) {
        let record = Record {
            reason,
            parent: Some(Branch {
                timeline: TimelineId::FIRST,
                index: branch,
            }),
            start_index: self.index,
            starts_ahead: self.index > branch,
            continues_parent: reason == Reason::Gap,
            retention_seconds: 0,
            created_by: String::new(),
            created_at: timestamp::text(self.state.time),
            anchor: crate::EmbeddedAnchor::new(&self.store, self.state).unwrap(),
        };
        self.store = TimelineTree::load(&self.store)
            .unwrap()
            .create(&record)
            .unwrap();
        self.archive(self.state, self.index, Vec::new());
    }

    /// Archives each entry in a batch of its own.
    fn archive_each(&mut self, entries: Vec<(Position, Bytes)>) {
        for (position, delta) in entries {
            let begin = self.state;
            let header = *Delta::decode(delta.clone()).unwrap().header();
            self.state.follow(position, &header);
            self.archive(begin, position.index, vec![(position, delta)]);
        }
    }

    fn archive(&self, begin: State, last: u64, entries: Vec<(Position, Bytes)>) {
        let batch = Batch {
            begin,
            last,
            entries,
        };
        let name = match begin.index {
            after if after < last => Name::Log { after, sequence: 0 },
            _ => Name::Anchor(last),
        };
        self.store.put(name, &batch.encode()).unwrap();
        // The store shares the leader's clock, which is the worst case for retention.
        let file = std::fs::File::open(self.store.key_of(name)).unwrap();
        let time = timestamp::system_time(batch.state_at(last).time);
        file.set_modified(time).unwrap();
    }

    fn spans(&self) -> Vec<Span> {
        let tree = TimelineTree::load(&self.store).unwrap();
        Window::of(tree.choose(None).unwrap(), u64::MAX, Depth::Content)
            .unwrap()
            .spans
    }

    fn expire(&self, retention_seconds: u64, interval_seconds: u64) {
        let tree = TimelineTree::load(&self.store).unwrap();
        let retention = Retention {
            period: Duration::from_secs(retention_seconds),
            snapshot_interval: Duration::from_secs(interval_seconds),
        };
        let failure = expire(&tree, tree.choose(None).unwrap(), retention).unwrap();
        assert!(failure.is_none(), "{failure:?}");
    }

    fn commit_and_snapshot(&mut self, second: u64) {
        let entries = self.commit(1, second * 1_000_000, true);
        self.archive_each(entries);
        self.snapshot();
    }

    fn restored(&self, target: Target) -> Result<Vec<u8>, Error> {
        let file = self.dir.path().join("restored");
        restore(
            &TimelineTree::load(&self.store)?,
            None,
            target,
            &file,
            &mut |_| {},
        )?;
        let bytes = std::fs::read(&file).unwrap();
        std::fs::remove_file(&file).unwrap();
        Ok(bytes)
    }
}

fn position(index: u64) -> Position {
    Position {
        term: 1,
        node: 1,
        index,
    }
}

fn hash(pages: &[Vec<u8>; 2]) -> DatabaseHash {
    let hashes = (1..).zip(pages).map(|(page, image)| {
        let page = PageNumber::new(page).unwrap();
        PageHash::of(page, image)
    });
    hashes.fold(DatabaseHash::default(), DatabaseHash::with)
}

#[test]
fn chunked_transaction_is_restored_atomically() {
    let mut history = History::new();
    let before = history.pages.concat();
    let chunks = history.commit(2, 2_000_000, true);
    history.archive_each(chunks);
    let after = history.pages.concat();
    for (target, expected) in [
        (Target::Index(1), &before),
        (Target::Index(2), &before),
        (Target::Index(3), &after),
        (Target::Time(CommitTime(1_999_999)), &before),
        (Target::Time(CommitTime(2_000_000)), &after),
        (Target::Newest, &after),
    ] {
        assert!(history.restored(target).unwrap() == *expected, "{target:?}");
    }
}

#[test]
fn last_commit_before_the_first_snapshot_is_restorable() {
    let history = History::with_first_snapshot(3, 5);
    for index in 3..=5 {
        assert!(history.restored(Target::Index(index)).unwrap() == history.pages.concat());
    }
    let earlier = history.restored(Target::Index(2));
    assert!(matches!(earlier, Err(Error::OutOfReach(_))));
}

#[test]
fn rejected_delta_timestamp_is_ignored() {
    let mut history = History::new();
    // A deposed leader with a fast clock.
    let lost = history.commit(1, 9_000_000, false);
    history.archive_each(lost);
    let next = history.commit(1, 2_000_000, true);
    history.archive_each(next);
    let expected = history.pages.concat();
    let found = history.restored(Target::Time(CommitTime(3_000_000)));
    assert!(found.unwrap() == expected);
}

#[test]
fn states_after_a_gap_are_not_restorable() {
    let mut history = History::new();
    let first = history.commit(1, 2_000_000, true);
    history.archive_each(first);
    let known = history.pages.concat();
    let mut missing = history.commit(1, 3_000_000, true);
    let (position, delta) = missing.remove(0);
    let header = *Delta::decode(delta).unwrap().header();
    history.state.follow(position, &header);
    let last = history.commit(1, 4_000_000, true);
    history.archive_each(last);
    for target in [Target::Newest, Target::Time(CommitTime(5_000_000))] {
        let error = history.restored(target).unwrap_err().to_string();
        assert!(error.contains("a gap after index 2"), "{error}");
    }
    assert!(history.restored(Target::Index(2)).unwrap() == known);
    assert!(history.restored(Target::Index(4)).is_err());
    let spans = history.spans();
    assert_eq!((spans.len(), spans[0].last.index), (1, 2));
}

#[test]
fn entries_of_another_cluster_are_rejected() {
    let mut history = History::new();
    let cluster = history.state.cluster;
    let state = history.state;
    history.state = State::at(ClusterId(8), 1, state.data(), state.hash, state.time);
    let foreign = history.commit(1, 2_000_000, true);
    history.archive_each(foreign);
    assert_ne!(history.state.cluster, cluster);
    let error = history.restored(Target::Newest).unwrap_err().to_string();
    assert!(error.contains("different history"), "{error}");
}

#[test]
fn retention_expires_only_old_states() {
    let mut history = History::new();
    let mut states = Vec::new();
    for second in 2..=9 {
        history.commit_and_snapshot(second);
        states.push((history.index, history.pages.concat()));
    }
    for start in [3, 5, 5] {
        history.expire(3, 1);
        assert_eq!(history.spans()[0].first.index, start);
    }
    for (index, expected) in &states {
        let found = history.restored(Target::Index(*index));
        if *index < 5 {
            assert!(found.is_err(), "entry {index} has not expired");
        } else {
            assert!(found.unwrap() == *expected, "entry {index}");
        }
    }
}

#[test]
fn entry_without_delta_restores_previous_state() {
    let mut history = History::new();
    let begin = history.state;
    let mut entries = history.commit(1, 2_000_000, true);
    let before = history.pages.concat();
    let (position, delta) = entries[0].clone();
    let header = *Delta::decode(delta).unwrap().header();
    history.state.follow(position, &header);
    // Two entries of a new leader.
    history.index += 2;
    entries.extend(history.commit(1, 3_000_000, true));
    history.archive(begin, history.index, entries);
    assert_eq!(history.index, 5);
    for index in 2..5 {
        assert!(history.restored(Target::Index(index)).unwrap() == before);
    }
    let after = history.pages.concat();
    assert!(history.restored(Target::Index(5)).unwrap() == after);
    assert!(history.restored(Target::Index(6)).is_err());
}

#[test]
fn clock_jumps_expire_nothing() {
    const YEAR: u64 = 365 * 86_400;
    let mut history = History::new();
    for second in [2, YEAR, YEAR + 1, YEAR + 2, 6, YEAR + 4, YEAR + 5, 9] {
        history.commit_and_snapshot(second);
        history.expire(3600, 86_400);
        assert_eq!(history.spans()[0].first.index, 1, "at second {second}");
    }
}

#[test]
fn retention_keeps_the_fallback_for_a_corrupt_snapshot() {
    let mut history = History::new();
    (2..=9).for_each(|second| history.commit_and_snapshot(second));
    std::fs::write(history.store.key_of(Name::Snapshot(5)), "corrupt").unwrap();
    (0..3).for_each(|_| history.expire(3, 1));
    assert_eq!(history.spans()[0].first.index, 3);
}

#[test]
fn exactly_one_of_several_writers_creates_an_object() {
    let history = History::new();
    let store = &history.store;
    for after in 1..20 {
        let name = Name::Log { after, sequence: 0 };
        let results = std::thread::scope(|scope| {
            let writers = [0, 1, 2].map(|id| scope.spawn(move || store.put(name, &[id; 8])));
            writers.map(|writer| writer.join().unwrap().is_ok())
        });
        let winner = store.get(name).unwrap()[0];
        assert_eq!(results, [0, 1, 2].map(|id| id == winner));
        store.put(name, &[winner; 8]).unwrap();
    }
}

#[test]
fn lost_first_snapshot_is_no_gap() {
    let mut history = History::new();
    history.branch(Reason::Recovery, 1);
    let mut states = Vec::new();
    for time in [2_000_000, 3_000_000] {
        states.push((time - 1, history.pages.concat()));
        let entries = history.commit(1, time, true);
        history.archive_each(entries);
    }
    history.snapshot();
    Tag::create(&history.store, history.index, TagKind::WindowStart).unwrap();
    let tree = TimelineTree::load(&history.store).unwrap();
    for (time, pages) in states {
        let file = history.dir.path().join(time.to_string());
        let target = Target::Time(CommitTime(time));
        restore(&tree, None, target, &file, &mut |_| {}).unwrap();
        assert!(std::fs::read(file).unwrap() == pages);
    }
}

#[test]
fn late_upload_before_a_gap_is_no_conflict() {
    for (time, is_conflict) in [(2_000_000, false), (4_000_000, true)] {
        let mut history = History::new();
        let begin = history.state;
        let late = history.commit(1, time, true);
        let hash = hash(&history.pages);
        history.state = State::at(
            begin.cluster,
            2,
            Some(position(2)),
            hash,
            CommitTime(3_000_000),
        );
        history.branch(Reason::Gap, 1);
        history.snapshot();
        history.store = history.store.on(TimelineId::FIRST);
        history.archive(begin, 2, late);
        let tree = TimelineTree::load(&history.store).unwrap();
        let chosen = tree.choose(None).ok().map(|timeline| timeline.id().0);
        assert_eq!(chosen, (!is_conflict).then_some(2));
    }
}
