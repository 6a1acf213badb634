//! The results file, which has one JSON object per line and is tracked by Git. Lines are only
//! appended, so a failure stays on record after the shard has passed with another seed.

use std::collections::BTreeMap;
use std::fmt;
use std::fs::{self, File};
use std::io::{ErrorKind, Write as _};
use std::process::Command;
use std::time::SystemTime;

use check::BoxError;
use check::programs;
use check::shards::Shard;
use check::test::COUNT_PREFIX;
use serde_json::{Value, json};

/// The ID of the code under test: a hash of all tracked files except prose, the corpus and the
/// results. Fails if the code has uncommitted changes, because no other clone could reproduce it.
pub(crate) fn code() -> Result<String, BoxError> {
    let results = format!(":!{FILE}");
    let paths = [":!*.md", ":!src/manual", ":!fuzz/corpus", &results];
    let of_code = |arguments: &[&str]| git(&[arguments, &["--"], &paths].concat());
    let changed = of_code(&["status", "--porcelain", "--untracked-files=no"])?;
    if !changed.is_empty() {
        return Err(format!("results need committed code; commit or revert:\n{changed}").into());
    }
    // FNV-1a, because the standard library's hash may differ between compilers.
    let step = |hash: u64, byte| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
    let files = of_code(&["ls-files", "--stage", "-z"])?;
    let hash = files.bytes().fold(0xcbf2_9ce4_8422_2325, step);
    Ok(format!("{:010x}", hash >> 24))
}

pub(crate) fn commit() -> Result<String, BoxError> {
    Ok(git(&["rev-parse", "--short", "HEAD"])?.trim().to_owned())
}

fn git(arguments: &[&str]) -> Result<String, BoxError> {
    let mut git = Command::new("git");
    let output = git.args(arguments).current_dir(programs::root()).output();
    let output = output.map_err(|error| format!("cannot start git: {error}"))?;
    if !output.status.success() {
        let error = String::from_utf8_lossy(&output.stderr);
        return Err(format!("results need a commit, so use a Git checkout: {error}").into());
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// How a shard ended, from best to worst.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum Outcome {
    Passed,
    /// No test failed, but this machine could not run some checks.
    Partial,
    Failed,
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Passed => "passed",
            Self::Partial => "partly skipped",
            Self::Failed => "failed",
        })
    }
}

/// One run of a shard.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Record {
    pub(crate) shard: String,
    pub(crate) code: String,
    /// A commit that has this code.
    pub(crate) commit: String,
    pub(crate) sizes: String,
    /// In seconds since the Unix epoch.
    pub(crate) started_at: u64,
    pub(crate) seconds: f64,
    pub(crate) cpu_seconds: f64,
    pub(crate) outcome: Outcome,
    /// The value of `WAL_SEED` that replays a test, by the test's title.
    pub(crate) seeds: BTreeMap<String, u64>,
    /// The sums of what the tests have [counted](check::test::count).
    pub(crate) counts: BTreeMap<String, u64>,
    /// The failed tests and the skipped checks.
    pub(crate) notes: Vec<String>,
}

impl Record {
    pub(crate) fn new(shard: &str, code: &str, commit: String, sizes: String) -> Self {
        Self {
            shard: shard.to_owned(),
            code: code.to_owned(),
            commit,
            sizes,
            started_at: SystemTime::UNIX_EPOCH
                .elapsed()
                .map_or(0, |it| it.as_secs()),
            seconds: 0.0,
            cpu_seconds: 0.0,
            outcome: Outcome::Passed,
            seeds: BTreeMap::new(),
            counts: BTreeMap::new(),
            notes: Vec::new(),
        }
    }

    /// Adds what a test has printed.
    pub(crate) fn add(&mut self, title: &str, output: &str, has_failed: bool) {
        let number = |text: &str| text.split(' ').next()?.parse::<u64>().ok();
        for line in output.lines() {
            let count = line.strip_prefix(COUNT_PREFIX);
            let count = count.and_then(|count| count.split_once('='));
            if let Some((name, Some(value))) = count.map(|(name, value)| (name, number(value))) {
                *self.counts.entry(name.to_owned()).or_default() += value;
            } else if let Some(seed) = line.split_once("WAL_SEED=").and_then(|it| number(it.1)) {
                self.seeds.entry(title.to_owned()).or_insert(seed);
            } else if line.starts_with("skipped: ") {
                self.notes.push(format!("{title}: {line}"));
                self.outcome = self.outcome.max(Outcome::Partial);
            }
        }
        if has_failed {
            let seed = self.seeds.get(title).map(|it| format!(" with seed {it}"));
            self.notes
                .push(format!("{title}: failed{}", seed.unwrap_or_default()));
            // The log stays on this machine, so keep what another one needs to find the cause.
            let signs = ["panicked at", "--bin simulate", "Test unit written"];
            let clues = output
                .lines()
                .filter(|it| signs.iter().any(|sign| it.contains(sign)));
            let root = format!("{}/", programs::root().display());
            self.notes
                .extend(clues.take(3).map(|it| it.trim().replace(&root, "")));
            self.outcome = Outcome::Failed;
        }
    }

    fn encode(&self) -> Value {
        json!({
            "shard": self.shard,
            "result": self.outcome.to_string(),
            "code": self.code,
            "commit": self.commit,
            "sizes": self.sizes,
            "started_at": self.started_at,
            "seconds": self.seconds.round(),
            "cpu_seconds": self.cpu_seconds.round(),
            "seeds": self.seeds,
            "counts": self.counts,
            "notes": self.notes,
        })
    }

    fn decode(mut value: Value) -> Option<Self> {
        let text = |key: &str| value[key].as_str().map(str::to_owned);
        let mut outcomes = [Outcome::Passed, Outcome::Partial, Outcome::Failed].into_iter();
        Some(Self {
            shard: text("shard")?,
            code: text("code")?,
            commit: text("commit")?,
            sizes: text("sizes")?,
            started_at: value["started_at"].as_u64()?,
            seconds: value["seconds"].as_f64()?,
            cpu_seconds: value["cpu_seconds"].as_f64()?,
            outcome: outcomes.find(|it| value["result"] == it.to_string())?,
            seeds: serde_json::from_value(value["seeds"].take()).ok()?,
            counts: serde_json::from_value(value["counts"].take()).ok()?,
            notes: serde_json::from_value(value["notes"].take()).ok()?,
        })
    }
}

/// A maintainer's statement that the earlier runs on the code `from` count for the code `to`,
/// except those of the shards and groups in `repeat`.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct CarryOver {
    pub(crate) from: String,
    pub(crate) to: String,
    pub(crate) reason: String,
    pub(crate) repeat: Vec<String>,
}

/// A line of the results file.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Entry {
    Run(Record),
    CarryOver(CarryOver),
}

impl Entry {
    pub(crate) fn append(&self) -> Result<(), BoxError> {
        let path = programs::root().join(FILE);
        let file = File::options().create(true).append(true).open(&path);
        // A single write, because other shards append to the file too.
        let line = format!("{}\n", self.encode());
        let written = file.and_then(|mut file| file.write_all(line.as_bytes()));
        Ok(written.map_err(|error| format!("{}: {error}", path.display()))?)
    }

    fn encode(&self) -> Value {
        match self {
            Self::Run(record) => record.encode(),
            Self::CarryOver(it) => {
                json!({"from": it.from, "to": it.to, "reason": it.reason, "repeat": it.repeat})
            }
        }
    }

    fn decode(line: &str) -> Option<Self> {
        let value: Value = serde_json::from_str(line).ok()?;
        let text = |key: &str| value[key].as_str().map(str::to_owned);
        let Some(from) = text("from") else {
            return Record::decode(value).map(Self::Run);
        };
        Some(Self::CarryOver(CarryOver {
            from,
            to: text("to")?,
            reason: text("reason")?,
            repeat: serde_json::from_value(value["repeat"].clone()).ok()?,
        }))
    }
}

/// All entries, oldest first.
pub(crate) fn read() -> Result<Vec<Entry>, BoxError> {
    let path = programs::root().join(FILE);
    let text = match fs::read_to_string(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
        text => text.map_err(|error| format!("{}: {error}", path.display()))?,
    };
    let decode = |(number, line)| {
        let error = || {
            format!(
                "{}:{number}: invalid record; delete the line",
                path.display()
            )
        };
        Entry::decode(line).ok_or_else(|| error().into())
    };
    (1_u32..).zip(text.lines()).map(decode).collect()
}

/// All runs, oldest first.
pub(crate) fn runs(entries: &[Entry]) -> impl DoubleEndedIterator<Item = &Record> {
    entries.iter().filter_map(|entry| match entry {
        Entry::Run(record) => Some(record),
        Entry::CarryOver(_) => None,
    })
}

/// The run that stands for a shard, among those on `code` or carried over to it. That is the last
/// one unless one has failed, because passing with a new seed does not explain a failure.
pub(crate) fn standing<'a>(entries: &'a [Entry], shard: &Shard, code: &str) -> Option<&'a Record> {
    let (mut accepted, mut last) = (BTreeMap::from([(code, true)]), None);
    for entry in entries.iter().rev() {
        let is_accepted = |code: &str| accepted.get(code) == Some(&true);
        match entry {
            Entry::CarryOver(it) if is_accepted(&it.to) => {
                let is_repeated = it.repeat.iter().any(|name| shard.is_named(name));
                *accepted.entry(&it.from).or_insert(true) &= !is_repeated;
            }
            Entry::Run(run) if run.shard == shard.name && is_accepted(&run.code) => {
                if run.outcome == Outcome::Failed {
                    return Some(run);
                }
                last = last.or((run.sizes == shard.sizes).then_some(run));
            }
            _ => {}
        }
    }
    last
}

const FILE: &str = "wal-tests/nightly.jsonl";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_keeps_seed_counts_and_worst_outcome() {
        let mut record = Record::new("power-1", "abc", "def".to_owned(), "N=9".to_owned());
        record.add("a", "count: power cuts=9\nskipped: no root", false);
        assert_eq!(record.outcome, Outcome::Partial);
        let output = "seed 7; to replay: WAL_SEED=7 cargo test\ncount: power cuts=2";
        record.add("b", output, true);
        record.add("c", "skipped: no root", false);
        assert_eq!(record.outcome, Outcome::Failed);
        assert_eq!((record.counts["power cuts"], record.seeds["b"]), (11, 7));
        let entry = Entry::Run(record);
        assert_eq!(Entry::decode(&entry.encode().to_string()), Some(entry));
    }
}
