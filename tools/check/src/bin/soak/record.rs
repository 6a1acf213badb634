//! The results file, which has one JSON object per run of a shard. Lines are only appended, so a
//! failure stays on record after the shard has passed with another seed.

use std::collections::BTreeMap;
use std::fmt;
use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io::{ErrorKind, Write as _};
use std::path::Path;
use std::process::Command;
use std::time::SystemTime;

use check::BoxError;
use check::programs;
use check::shards::Shard;
use check::test::COUNT_PREFIX;
use serde_json::{Value, json};

/// The state of the source tree.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Tree {
    pub(crate) commit: String,
    /// A hash of the uncommitted changes, if there are any.
    pub(crate) dirty: Option<String>,
}

impl Tree {
    pub(crate) fn current() -> Result<Self, BoxError> {
        let mut changes = git(&["diff", "HEAD", "--binary"])?.into_bytes();
        let untracked = git(&["ls-files", "--others", "--exclude-standard", "-z"])?;
        for path in untracked.split_terminator('\0') {
            changes.extend(path.bytes());
            changes.extend(fs::read(programs::root().join(path)).unwrap_or_default());
        }
        let mut hasher = DefaultHasher::new();
        changes.hash(&mut hasher);
        Ok(Self {
            commit: git(&["rev-parse", "HEAD"])?.trim().to_owned(),
            dirty: (!changes.is_empty()).then(|| format!("{:016x}", hasher.finish())),
        })
    }
}

impl fmt::Display for Tree {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.7}", self.commit)?;
        match &self.dirty {
            Some(hash) => write!(f, " (dirty {hash:.4})"),
            None => Ok(()),
        }
    }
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
    pub(crate) tree: Tree,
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
    pub(crate) fn new(shard: &str, tree: Tree, sizes: String) -> Self {
        Self {
            shard: shard.to_owned(),
            tree,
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
            self.outcome = Outcome::Failed;
        }
    }

    pub(crate) fn append(&self, dir: &Path) -> Result<(), BoxError> {
        let path = dir.join(FILE);
        let file = File::options().create(true).append(true).open(&path);
        // A single write, because other shards append to the file too.
        let line = format!("{}\n", self.encode());
        let written = file.and_then(|mut file| file.write_all(line.as_bytes()));
        Ok(written.map_err(|error| format!("{}: {error}", path.display()))?)
    }

    fn encode(&self) -> Value {
        json!({
            "shard": self.shard,
            "result": self.outcome.to_string(),
            "commit": self.tree.commit,
            "dirty": self.tree.dirty,
            "sizes": self.sizes,
            "started_at": self.started_at,
            "seconds": self.seconds.round(),
            "cpu_seconds": self.cpu_seconds.round(),
            "seeds": self.seeds,
            "counts": self.counts,
            "notes": self.notes,
        })
    }

    fn decode(line: &str) -> Option<Self> {
        let mut value: Value = serde_json::from_str(line).ok()?;
        let text = |key: &str| value[key].as_str().map(str::to_owned);
        let mut outcomes = [Outcome::Passed, Outcome::Partial, Outcome::Failed].into_iter();
        Some(Self {
            shard: text("shard")?,
            tree: Tree {
                commit: text("commit")?,
                dirty: text("dirty"),
            },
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

/// All records, oldest first.
pub(crate) fn read(dir: &Path) -> Result<Vec<Record>, BoxError> {
    let path = dir.join(FILE);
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
        Record::decode(line).ok_or_else(|| error().into())
    };
    (1_u32..).zip(text.lines()).map(decode).collect()
}

/// The run that stands for a shard: the last one on `tree`, or else the last one on any tree. A
/// resized trial run counts only if there is no other.
pub(crate) fn latest<'a>(records: &'a [Record], shard: &Shard, tree: &Tree) -> Option<&'a Record> {
    let runs = records.iter().filter(|it| it.shard == shard.name);
    runs.max_by_key(|it| (it.sizes == shard.sizes, it.tree == *tree))
}

const FILE: &str = "results.jsonl";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_keeps_seed_counts_and_worst_outcome() {
        let tree = Tree {
            commit: "abc".to_owned(),
            dirty: Some("def".to_owned()),
        };
        let mut record = Record::new("power-1", tree, "WAL_POWER_CUTS=9".to_owned());
        record.add("a", "count: power cuts=9\nskipped: no root", false);
        assert_eq!(record.outcome, Outcome::Partial);
        let output = "seed 7; to replay: WAL_SEED=7 cargo test\ncount: power cuts=2";
        record.add("b", output, true);
        record.add("c", "skipped: no root", false);
        assert_eq!(record.outcome, Outcome::Failed);
        assert_eq!((record.counts["power cuts"], record.seeds["b"]), (11, 7));
        assert_eq!(Record::decode(&record.encode().to_string()), Some(record));
    }
}
