//! A model of a cluster that elects leaders, commits, and is sometimes put back to old volumes. Its
//! copies forget in the ways that real ones do, and every comparison is checked against the truth.

use super::*;

const GROUP: ClusterId = ClusterId(1);

#[derive(Clone, Copy, Debug, PartialEq)]
struct Entry {
    commit: Commit,
    process: u32,
}

/// The commits in one leader's log, and how many of them have been acknowledged.
#[derive(Clone, Default)]
struct Line {
    entries: Vec<Entry>,
    acknowledged: usize,
    term: u64,
    process: u32,
}

/// A copy: the start of a line, and what it reports.
struct Copy {
    entries: Vec<Entry>,
    history: History,
}

struct Model {
    random: fastrand::Rng,
    /// The last line is the current one.
    lines: Vec<Line>,
    acknowledged: Vec<Entry>,
    has_gone_back: bool,
}

impl Model {
    fn new(seed: u64) -> Self {
        let mut model = Self {
            random: fastrand::Rng::with_seed(seed),
            lines: vec![Line::default()],
            acknowledged: Vec::new(),
            has_gone_back: false,
        };
        model.commit(true);
        let may_go_back = model.random.bool();
        for _ in 0..model.random.usize(..30) {
            match model.random.u32(..1000) {
                0..600 => model.commit(true),
                600..800 => model.commit(false),
                800..900 if may_go_back => model.go_back(),
                999 => model.crash_loop(),
                _ => model.elect(),
            }
        }
        model
    }

    fn commit(&mut self, is_acknowledged: bool) {
        // Chunks and blank entries lie between the commits.
        let step = self.random.u64(1..4);
        let hash = DatabaseHash(self.random.u128(..));
        let line = self.lines.last_mut().unwrap();
        let position = Position {
            term: line.term,
            node: 1,
            index: line.entries.last().map_or(0, |last| last.commit.index) + step,
        };
        line.entries.push(Entry {
            commit: Commit::new(GROUP, position, hash),
            process: line.process,
        });
        if is_acknowledged {
            self.acknowledged.extend(&line.entries[line.acknowledged..]);
            line.acknowledged = line.entries.len();
        }
    }

    /// The new leader has all acknowledged commits, and may be a process that has led before.
    fn elect(&mut self) {
        let mut line = self.lines.last().unwrap().clone();
        let kept = self.random.usize(line.acknowledged..=line.entries.len());
        line.entries.truncate(kept);
        line.term += 1;
        if self.random.bool() {
            line.process = self.random.u32(..);
        }
        self.lines.push(line);
    }

    /// A majority starts from old volumes, and may use a term again.
    fn go_back(&mut self) {
        let mut line = self.lines.last().unwrap().clone();
        line.acknowledged = self.random.usize(1..=line.acknowledged);
        line.entries.truncate(line.acknowledged);
        line.term = line.entries.last().unwrap().commit.term + self.random.u64(1..3);
        line.process = self.random.u32(..);
        self.lines.push(line);
        self.has_gone_back = true;
    }

    /// More processes lead than a version vector remembers.
    fn crash_loop(&mut self) {
        for _ in 0..1010 {
            let line = self.lines.last_mut().unwrap();
            (line.term, line.process) = (line.term + 1, self.random.u32(..));
            self.commit(true);
        }
    }

    fn start_of_a_line(&mut self) -> Vec<Entry> {
        let line = &self.lines[self.random.usize(..self.lines.len())];
        line.entries[..self.random.usize(1..=line.entries.len())].to_vec()
    }

    /// A replica with its log. Its vector lacks the first `salvaged` commits.
    fn log(&mut self, entries: Vec<Entry>, salvaged: usize) -> Copy {
        let known = self.acknowledged_count(&entries);
        // After a rollback, nothing can protect a commit that no copy knows to be decided.
        let least = if self.has_gone_back { known } else { 1 };
        let decided = entries[self.random.usize(least..=known) - 1];
        let history = History {
            decided: mark(decided),
            vector: vector(&entries, salvaged),
            ..History::ending_with(mark(*entries.last().unwrap()), 0)
        };
        Copy { entries, history }
    }

    /// A database file, whose WAL has the commits after a checkpoint.
    fn file(&mut self, mut entries: Vec<Entry>) -> Copy {
        entries.truncate(self.acknowledged_count(&entries));
        let (saved, wal) = entries.split_at(self.random.usize(1..=entries.len()));
        let mut end = mark(*saved.last().unwrap());
        let mut earlier = Vec::new();
        for entry in wal {
            earlier.push(State {
                index: None,
                hash: end.commit.hash,
            });
            (end.commit.index, end.commit.hash) = (end.commit.index + 1, entry.commit.hash);
            (end.is_exact, end.process) = (false, None);
        }
        let history = History {
            earlier,
            vector: vector(saved, 0),
            ..History::ending_with(end, 0)
        };
        Copy { entries, history }
    }

    /// An archive, which knows the states in its recovery window.
    fn archive(&mut self, mut entries: Vec<Entry>) -> Copy {
        entries.truncate(self.acknowledged_count(&entries));
        let window = &entries[self.random.usize(..entries.len())..];
        let end = Mark::exact(entries.last().unwrap().commit, None);
        let history = History {
            earlier: window.iter().map(|entry| mark(*entry).state()).collect(),
            ..History::ending_with(end, 0)
        };
        Copy { entries, history }
    }

    fn any_copy(&mut self) -> Copy {
        let entries = self.start_of_a_line();
        let salvaged = self.random.usize(..entries.len());
        match self.random.u8(..4) {
            0 => self.log(entries, 0),
            1 => self.log(entries, salvaged),
            2 => self.file(entries),
            _ => self.archive(entries),
        }
    }

    /// The acknowledged commits of a copy are a prefix, which is never empty.
    fn acknowledged_count(&self, entries: &[Entry]) -> usize {
        entries.partition_point(|entry| self.acknowledged.contains(entry))
    }

    fn has_all(&self, copy: &Copy, other: &Copy) -> bool {
        let acknowledged = &other.entries[..self.acknowledged_count(&other.entries)];
        copy.entries.starts_with(acknowledged)
    }
}

fn mark(entry: Entry) -> Mark {
    Mark::exact(entry.commit, Some(entry.process))
}

fn vector(entries: &[Entry], skipped: usize) -> VersionVector {
    let mut vector = VersionVector::default();
    let bases = [0]
        .into_iter()
        .chain(entries.iter().map(|it| it.commit.index));
    for (base, entry) in bases.zip(entries).skip(skipped) {
        vector.record_of(entry.process, base, entry.commit.index);
    }
    vector
}

#[test]
fn copy_that_is_ahead_has_every_acknowledged_commit() {
    for seed in 0..5000 {
        let mut model = Model::new(seed);
        let copies = [(); 4].map(|()| model.any_copy());
        for (a, b) in copies.iter().zip(copies.iter().cycle().skip(1)) {
            let is_true = match a.history.compare(&b.history) {
                Relation::Same => a.entries == b.entries,
                Relation::Ahead => model.has_all(a, b),
                Relation::Behind => model.has_all(b, a),
                Relation::Diverged | Relation::Unknown => true,
            };
            assert!(is_true, "seed {seed}: {:?}, {:?}", a.history, b.history);
        }
        if let Some(source) = newest(&copies.each_ref().map(|copy| Some(&copy.history))) {
            let has_all = |other| model.has_all(&copies[source], other);
            assert!(copies.iter().all(has_all), "seed {seed}");
        }
    }
}

#[test]
fn logs_need_a_choice_only_if_they_have_diverged() {
    for seed in 0..5000 {
        let mut model = Model::new(seed);
        let [a, b] = [(); 2].map(|()| {
            let entries = model.start_of_a_line();
            model.log(entries, 0)
        });
        let is_prefix = a.entries.starts_with(&b.entries) || b.entries.starts_with(&a.entries);
        let remembers_all = a.entries.len().max(b.entries.len()) < 1000;
        let relation = a.history.compare(&b.history);
        let needs_choice = matches!(relation, Relation::Diverged | Relation::Unknown);
        if remembers_all && (is_prefix || !model.has_gone_back) {
            assert!(
                !needs_choice,
                "seed {seed}: {:?}, {:?}",
                a.history, b.history
            );
        } else if !model.has_all(&a, &b) && !model.has_all(&b, &a) {
            assert_eq!(relation, Relation::Diverged, "seed {seed}");
        }
    }
}

#[test]
fn file_is_ahead_of_a_log_whose_end_its_wal_has_passed() {
    let at = |index, hash| {
        let (term, node) = (1, 1);
        Commit::new(GROUP, Position { term, node, index }, DatabaseHash(hash))
    };
    let log = History::ending_with(Mark::exact(at(20, 7), None), 0);
    let mut file = History::ending_with(Mark::exact(at(12, 8), None), 0);
    (file.end.is_exact, file.decided.is_exact) = (false, false);
    assert_eq!(file.compare(&log), Relation::Unknown);
    file.earlier.push(State {
        index: None,
        hash: 7,
    });
    assert_eq!(newest(&[None, Some(&log), Some(&file)]), Some(2));

    // An update and its reversal leave the same pages.
    let mut returned = log;
    returned.earlier.push(Mark::exact(at(15, 8), None).state());
    assert_eq!(file.compare(&returned), Relation::Unknown);
}
