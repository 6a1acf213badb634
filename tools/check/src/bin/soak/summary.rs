//! What the shards of one run have counted, as a table for `src/manual/tests.md`.

use std::collections::BTreeMap;
use std::fmt;

use check::test::COUNT_PREFIX;

/// The results of some tests.
#[derive(Default)]
pub(crate) struct Summary {
    /// The sums of what the tests have [counted](check::test::count).
    counts: BTreeMap<String, u64>,
    /// The failed tests and the skipped checks.
    problems: Vec<String>,
}

impl Summary {
    /// Adds what a test has printed.
    pub(crate) fn add(&mut self, title: &str, output: &str, has_failed: bool) {
        for line in output.lines() {
            let count = line
                .strip_prefix(COUNT_PREFIX)
                .and_then(|count| count.split_once('='));
            if let Some((name, Ok(value))) = count.map(|(name, value)| (name, value.parse::<u64>()))
            {
                *self.counts.entry(name.to_owned()).or_default() += value;
            } else if line.starts_with("skipped: ") {
                self.problems.push(format!("{title}: {line}"));
            }
        }
        if has_failed {
            self.problems.push(format!("{title}: failed"));
        }
    }

    /// Whether every check has run and passed.
    pub(crate) fn has_passed(&self) -> bool {
        self.problems.is_empty()
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "| Test: what was counted | Total |\n|---|---:|")?;
        for (name, count) in &self.counts {
            writeln!(f, "| {name} | {count} |")?;
        }
        self.problems
            .iter()
            .try_for_each(|problem| write!(f, "\n* {problem}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_are_summed_and_a_skipped_check_is_no_pass() {
        for (output, has_failed) in [("skipped: needs root", false), ("", true)] {
            let mut summary = Summary::default();
            summary.add("first", "count: Power: cuts=3\nother", false);
            summary.add("second", "count: Power: cuts=4", false);
            assert!(summary.has_passed());
            summary.add("third", output, has_failed);
            assert!(!summary.has_passed());
            assert!(
                summary
                    .to_string()
                    .contains("| Power: cuts | 7 |\n\n* third: ")
            );
        }
    }
}
