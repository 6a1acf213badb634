//! The list of shards, and the tables of `src/manual/tests.md`.

use std::collections::BTreeMap;

use check::shards::Shard;

use crate::record::{Outcome, Record, Tree, latest};

/// Each shard with its estimated duration, its state and its tests.
pub(crate) fn list(shards: &[Shard], records: &[Record], tree: &Tree) -> String {
    let mut text = String::new();
    for shard in shards {
        let problem = problem(shard, latest(records, shard, tree), tree);
        let state = problem.unwrap_or_else(|| Outcome::Passed.to_string());
        text += &format!("{:16} {:2} min  {state}\n", shard.name, shard.minutes);
        for line in shard.tests.iter().chain([&shard.sizes.as_str()]) {
            if !line.is_empty() {
                text += &format!("    {line}\n");
            }
        }
    }
    let minutes: u32 = shards.iter().map(|shard| shard.minutes).sum();
    text + &format!(
        "{} shards, about {minutes} minutes in total\n",
        shards.len()
    )
}

/// Returns the tables, and the reasons why they do not describe a complete run on `tree`.
pub(crate) fn tables(shards: &[Shard], records: &[Record], tree: &Tree) -> (String, Vec<String>) {
    let mut problems = Vec::new();
    if tree.dirty.is_some() {
        problems.push("the tree has uncommitted changes".to_owned());
    }
    let mut counts = BTreeMap::<&str, u64>::new();
    let mut runs =
        "| Shard | Commit | Seed | Minutes | Result |\n|---|---|---|---:|---|\n".to_owned();
    for shard in shards {
        let (name, record) = (&shard.name, latest(records, shard, tree));
        problems.extend(problem(shard, record, tree).map(|it| format!("{name}: {it}")));
        let Some(record) = record else {
            runs += &format!("| {name} | | | | not run |\n");
            continue;
        };
        let seed = record.seeds.values().next().map(u64::to_string);
        let more = if record.seeds.len() > 1 { ", ..." } else { "" };
        let (seed, minutes) = (seed.unwrap_or_default(), record.seconds / 60.0);
        let Record { tree, outcome, .. } = record;
        runs += &format!("| {name} | {tree} | {seed}{more} | {minutes:.1} | {outcome} |\n");
        for (name, count) in record.counts.iter().filter(|_| *outcome != Outcome::Failed) {
            *counts.entry(name).or_default() += count;
        }
    }
    // Passing with a new seed does not explain an earlier failure of the same code.
    for record in records
        .iter()
        .filter(|it| it.tree == *tree && it.outcome == Outcome::Failed)
    {
        problems.push(format!(
            "{} had a failure: {}",
            record.shard,
            record.notes.join("; ")
        ));
    }
    for (name, minimum) in MINIMUMS {
        let count = *counts.entry(name).or_default();
        if count < minimum {
            problems.push(format!("{name}: {count} of at least {minimum}"));
        }
    }
    let mut totals = "| Test: what was counted | Total |\n|---|---:|\n".to_owned();
    for (name, count) in counts {
        totals += &format!("| {name} | {} |\n", with_commas(count));
    }
    (format!("{totals}\n{runs}"), problems)
}

/// Why a shard's run does not count for `tree`.
fn problem(shard: &Shard, record: Option<&Record>, tree: &Tree) -> Option<String> {
    let Some(record) = record else {
        return Some("not run".to_owned());
    };
    let mut problems = Vec::new();
    if record.outcome != Outcome::Passed {
        problems.push(format!("{} ({})", record.outcome, record.notes.join("; ")));
    }
    if record.tree != *tree {
        problems.push(format!("ran on {}, not on {tree}", record.tree));
    }
    if record.sizes != shard.sizes {
        problems.push(format!("ran with other sizes ({})", record.sizes));
    }
    (!problems.is_empty()).then(|| problems.join("; "))
}

fn with_commas(number: u64) -> String {
    match number {
        0..1000 => number.to_string(),
        _ => format!("{},{:03}", with_commas(number / 1000), number % 1000),
    }
}

/// What a complete run must reach.
const MINIMUMS: [(&str, u64); 6] = [
    ("Torture: faults", 2000),
    ("Power cuts: cuts", 2000),
    ("Simulation: seeds", 2000),
    ("Simulation of many databases: seeds", 2000),
    ("Torture with many databases: faults", 1000),
    ("Fuzzing: targets that ran for 2 minutes or more", 19),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_names_every_shard_that_does_not_count() {
        let tree = |commit: &str| Tree {
            commit: commit.to_owned(),
            dirty: None,
        };
        let shard = |name: &str| Shard {
            name: name.to_owned(),
            minutes: 1,
            tests: &[],
            sizes: "N=9".to_owned(),
        };
        let run = |name: &str, commit: &str, sizes: &str, has_failed: bool| {
            let mut record = Record::new(name, tree(commit), sizes.to_owned());
            record.add("test", "count: Torture: faults=600", has_failed);
            record
        };
        let shards = ["good", "old", "small", "flaky", "bad", "missing"].map(shard);
        let records = [
            run("good", "new", "N=9", false),
            run("good", "old", "N=9", true),
            run("old", "old", "N=9", false),
            run("small", "new", "N=1", false),
            run("flaky", "new", "N=9", true),
            run("flaky", "new", "N=9", false),
            run("bad", "old", "N=9", true),
        ];
        let (text, problems) = tables(&shards, &records, &tree("new"));
        assert!(text.contains("| Torture: faults | 2,400 |"), "{text}");
        let expected = [
            "old: ran on old, not on new",
            "small: ran with other sizes (N=1)",
            "bad: failed (test: failed); ran on old, not on new",
            "missing: not run",
            "flaky had a failure: test: failed",
            "Power cuts: cuts: 0 of at least 2000",
        ];
        assert_eq!(problems[..6], expected);
    }
}
