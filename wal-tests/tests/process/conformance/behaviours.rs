//! Loads the behaviours of a section, runs them and evaluates the results.

use std::io::Write as _;
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::{Condvar, Mutex};

use crate::conformance::runner;
use crate::conformance::script::{self, Behaviour};

/// The sections and their ranges of behaviour numbers.
pub(crate) const SECTIONS: [(&str, RangeInclusive<u32>); 10] = [
    ("a", 1..=17),
    ("b", 18..=30),
    ("c", 31..=47),
    ("d", 48..=53),
    ("e", 54..=58),
    ("f", 59..=66),
    ("g", 67..=71),
    ("h", 72..=75),
    ("i", 76..=84),
    ("j", 85..=88),
];

/// The 25 most important behaviours.
pub(crate) const IMPORTANT: [u32; 25] = [
    1, 2, 6, 9, 10, 18, 23, 25, 33, 37, 40, 48, 50, 54, 59, 60, 61, 62, 64, 67, 72, 74, 76, 79, 85,
];

/// The result of one behaviour.
#[derive(Debug, Eq, PartialEq)]
pub(crate) enum Verdict {
    Failed(String),
    Passed,
    Pending(String),
}

/// Loads the behaviours of a section in file order.
pub(crate) fn section(letter: &str) -> Vec<Behaviour> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("conformance");
    let files = std::fs::read_dir(&folder).unwrap();
    let names: Vec<String> = files
        .map(|file| file.unwrap().file_name().into_string().unwrap())
        .filter(|name| name.starts_with(&format!("{letter}_")))
        .collect();
    assert_eq!(names.len(), 1, "files of section {letter}: {names:?}");
    let text = std::fs::read_to_string(folder.join(&names[0])).unwrap();
    script::parse(&names[0], &text).unwrap_or_else(|error| panic!("{error}"))
}

/// Runs a section, and panics with a list of all failures.
pub(crate) fn run(letter: &str) {
    let only = std::env::var("WAL_BEHAVIOUR").ok();
    let only: Option<u32> = only.map(|number| number.parse().unwrap());
    let mut failures = Vec::new();
    for behaviour in section(letter) {
        if only.is_some_and(|only| only != behaviour.number) {
            continue;
        }
        let location = format!("{}:{}", behaviour.file, behaviour.line);
        let name = format!("behaviour {} ({})", behaviour.number, behaviour.title);
        match evaluate(&behaviour) {
            Verdict::Passed => {}
            Verdict::Pending(why) => {
                // Bypass output capture, so that the line is visible although the test passes.
                // Print the full reason only if a single behaviour was selected.
                let lines = if only.is_some() { usize::MAX } else { 1 };
                let why: Vec<&str> = why.lines().take(lines).collect();
                let line = format!("pending: {location}: {name}: {}\n", why.join("\n"));
                let _ = std::io::stderr().write_all(line.as_bytes());
            }
            Verdict::Failed(why) => failures.push(format!("{location}: {name}\n{why}")),
        }
    }
    assert!(failures.is_empty(), "\n\n{}\n", failures.join("\n\n"));
}

fn evaluate(behaviour: &Behaviour) -> Verdict {
    let _permit = Permit::take();
    let outcome = runner::run(behaviour);
    verdict(behaviour, outcome)
}

/// Evaluates an outcome. A pending mark excuses only failures in the steps after it.
pub(crate) fn verdict(behaviour: &Behaviour, outcome: Result<(), runner::Failure>) -> Verdict {
    match (&behaviour.pending, outcome) {
        (None, Ok(())) => Verdict::Passed,
        (None, Err(failure)) => Verdict::Failed(failure.text),
        (Some(pending), Ok(())) => Verdict::Failed(format!(
            "{}:{}: marked as pending but passes; remove the mark\n  pending: {}",
            behaviour.file, pending.line, pending.reason
        )),
        // A failed set-up counts as a failure of the first step.
        (Some(pending), Err(failure)) if failure.step.unwrap_or(0) >= pending.from_step => {
            Verdict::Pending(format!("{}\n{}", pending.reason, failure.text))
        }
        (Some(_), Err(failure)) => {
            Verdict::Failed(format!("before the pending mark: {}", failure.text))
        }
    }
}

/// A semaphore permit that limits how many behaviours run nodes at once.
struct Permit;

static PERMITS: (Mutex<usize>, Condvar) = (Mutex::new(2), Condvar::new());

impl Permit {
    fn take() -> Self {
        let free = PERMITS.0.lock().unwrap();
        let mut free = PERMITS.1.wait_while(free, |free| *free == 0).unwrap();
        *free -= 1;
        Self
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        *PERMITS.0.lock().unwrap() += 1;
        PERMITS.1.notify_one();
    }
}
