//! The list of shards, and the tables of `src/manual/tests.md`.

use std::collections::BTreeMap;

use check::shards::Shard;

use crate::fuzz;
use crate::record::{self, Entry, Outcome, Record, standing};

/// Each shard with its estimated duration, its state and its tests.
pub(crate) fn list(shards: &[Shard], entries: &[Entry], code: &str) -> String {
    let mut text = String::new();
    for shard in shards {
        let state = problem(entries, shard, code).unwrap_or_else(|| Outcome::Passed.to_string());
        text += &format!("{:26} {:2} min  {state}\n", shard.name, shard.minutes);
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

/// Returns the tables, and the reasons why they do not describe a complete run on `code`.
pub(crate) fn tables(shards: &[Shard], entries: &[Entry], code: &str) -> (String, Vec<String>) {
    let (mut problems, mut counts) = (Vec::new(), BTreeMap::<&str, u64>::new());
    let mut runs = header("Shard | Build | Code | Commit | Minutes | Result");
    let mut fuzzing = header(&format!("Fuzz target | {}", fuzz::COUNTS.join(" | ")));
    for shard in shards {
        let (name, build) = (&shard.name, shard.build());
        problems.extend(problem(entries, shard, code).map(|it| format!("{name}: {it}")));
        let Some(run) = standing(entries, shard, code) else {
            runs += &format!("| {name} | | | | | not run |\n");
            continue;
        };
        let Record {
            commit, outcome, ..
        } = run;
        let carried = if run.code == code {
            ""
        } else {
            ", carried over"
        };
        let (code, minutes) = (&run.code, run.seconds / 60.0);
        runs += &format!(
            "| {name} | {build:?} | {code} | {commit} | {minutes:.1} | {outcome}{carried} |\n"
        );
        if *outcome == Outcome::Failed {
            continue;
        }
        if let Some(target) = shard.fuzz_target() {
            let count = |name| run.counts.get(name).copied().unwrap_or(0);
            let cells = fuzz::COUNTS.map(count).map(with_commas).join(" | ");
            fuzzing += &format!("| {target} | {cells} |\n");
            if count(fuzz::CPU_SECONDS) < FUZZ_SECONDS_MIN {
                problems.push(format!("{name}: less than {FUZZ_SECONDS_MIN} CPU seconds"));
            }
            continue;
        }
        for (name, count) in &run.counts {
            *counts.entry(name).or_default() += count;
        }
    }
    for (name, minimum) in MINIMUMS {
        let count = *counts.entry(name).or_default();
        if count < minimum {
            problems.push(format!("{name}: {count} of at least {minimum}"));
        }
    }
    let mut totals = header("Test: what was counted | Total");
    for (name, count) in counts {
        totals += &format!("| {name} | {} |\n", with_commas(count));
    }
    let history: String = entries.iter().filter_map(history_line).collect();
    let text = format!("Results for the code {code}:\n\n{totals}\n{fuzzing}\n{runs}\n{history}");
    (text, problems)
}

fn header(titles: &str) -> String {
    format!(
        "| {titles} |\n|{}\n",
        "---|".repeat(titles.split('|').count())
    )
}

/// Describes a failure or a carry-over, whichever code it concerns.
fn history_line(entry: &Entry) -> Option<String> {
    match entry {
        Entry::Run(run) => (run.outcome == Outcome::Failed).then(|| {
            format!(
                "* {} failed on {}: {}\n",
                run.shard,
                run.code,
                run.notes.join("; ")
            )
        }),
        Entry::CarryOver(it) => {
            let repeat = it.repeat.join(", ");
            let repeat = if repeat.is_empty() { "none" } else { &repeat };
            Some(format!(
                "* Carried over from {} to {}: {} (shards to repeat: {repeat})\n",
                it.from, it.to, it.reason
            ))
        }
    }
}

/// Why a shard has not passed for `code`.
fn problem(entries: &[Entry], shard: &Shard, code: &str) -> Option<String> {
    let last = record::runs(entries).rfind(|run| run.shard == shard.name);
    match (standing(entries, shard, code), last) {
        (Some(run), _) if run.outcome == Outcome::Passed => None,
        (Some(run), _) => Some(format!("{} ({})", run.outcome, run.notes.join("; "))),
        (None, Some(run)) => Some(format!("must run again; last ran on the code {}", run.code)),
        (None, None) => Some("not run".to_owned()),
    }
}

fn with_commas(number: u64) -> String {
    match number {
        0..1000 => number.to_string(),
        _ => format!("{},{:03}", with_commas(number / 1000), number % 1000),
    }
}

/// What a complete run must reach.
const MINIMUMS: [(&str, u64); 10] = [
    ("Cluster faults: all", 3000),
    ("Cluster faults: hung disks", 25),
    ("Cluster faults: memory pressure", 25),
    ("Torture with mounts: faults", 500),
    ("Torture with many databases: faults", 500),
    ("Power cuts: cuts", 2000),
    ("Simulation seeds: all", 2000),
    ("Simulation seeds: with a minute of faults", 500),
    ("Simulation: seeds", 500),
    ("Simulation of many databases: seeds", 500),
];
const FUZZ_SECONDS_MIN: u64 = 300;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::CarryOver;

    #[test]
    fn other_code_counts_only_where_it_is_carried_over() {
        let shard = |name: &str| Shard {
            name: name.to_owned(),
            minutes: 1,
            tests: &[],
            sizes: "N=9".to_owned(),
        };
        let run = |name: &str, code: &str, sizes: &str, has_failed: bool| {
            let mut record = Record::new(name, code, "commit".to_owned(), sizes.to_owned());
            record.add("test", "count: Cluster faults: all=600", has_failed);
            Entry::Run(record)
        };
        let carry_over = |from: &str, to: &str, repeat: &str| {
            Entry::CarryOver(CarryOver {
                from: from.to_owned(),
                to: to.to_owned(),
                reason: "why".to_owned(),
                repeat: vec![repeat.to_owned()],
            })
        };
        let names = "kept fixed explained affected-1 other small flaky missing fuzz-short";
        let shards: Vec<Shard> = names.split(' ').map(shard).collect();
        let entries = [
            run("other", "x", "N=9", false),
            run("kept", "a", "N=9", false),
            run("affected-1", "a", "N=9", false),
            run("fixed", "a", "N=9", true),
            run("flaky", "a", "N=9", true),
            run("small", "a", "N=1", false),
            carry_over("a", "b", "fixed"),
            run("fixed", "b", "N=9", false),
            carry_over("b", "c", "affected"),
            run("explained", "c", "N=9", true),
            carry_over("c", "c", "explained"),
            run("explained", "c", "N=9", false),
            run("flaky", "c", "N=9", false),
            run("fuzz-short", "c", "N=9", false),
        ];
        let (text, problems) = tables(&shards, &entries, "c");
        for line in [
            "| kept | Optimized | a | commit | 0.0 | passed, carried over |",
            "* explained failed on c: test: failed",
            "* Carried over from a to b: why (shards to repeat: fixed)",
        ] {
            assert!(text.contains(line), "{text}");
        }
        let expected = [
            "affected-1: must run again; last ran on the code a",
            "other: must run again; last ran on the code x",
            "small: must run again; last ran on the code a",
            "flaky: failed (test: failed)",
            "missing: not run",
            "fuzz-short: less than 300 CPU seconds",
            "Cluster faults: all: 1800 of at least 3000",
        ];
        assert_eq!(problems[..7], expected);
    }
}
