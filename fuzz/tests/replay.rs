//! Replays the corpus of each target, which includes the inputs of past failures.

use std::panic::catch_unwind;

use check::corpus;
use fuzz::{TARGETS, Verdict};

#[test]
fn every_target_survives_its_corpus() {
    for target in &TARGETS {
        let replay = |(name, input): (String, Vec<u8>)| {
            assert!(input.len() <= target.bytes_max + 1, "{name} is too long");
            let verdict = catch_unwind(|| (target.body)(&input));
            verdict.unwrap_or_else(|_| panic!("{} failed on the input {name}", target.name))
        };
        let inputs = corpus::inputs(target.name).unwrap();
        let verdicts: Vec<Verdict> = inputs.into_iter().map(replay).collect();
        for wanted in [Verdict::Accepted, Verdict::Rejected] {
            let name = target.name;
            assert!(verdicts.contains(&wanted), "{name}: no input is {wanted:?}");
        }
    }
}

/// `cargo nightly` has a shard for each corpus.
#[test]
fn every_target_has_a_corpus_with_its_samples() {
    let mut names: Vec<&str> = TARGETS.iter().map(|target| target.name).collect();
    names.sort_unstable();
    assert_eq!(corpus::targets().unwrap(), names);
    for target in &TARGETS {
        let inputs = corpus::inputs(target.name).unwrap();
        for sample in (target.samples)() {
            let name = format!("sample-{}", sample.name);
            assert!(inputs.contains_key(&name), "{name}");
        }
    }
}
