//! Replays the corpus of each target, followed by a few seconds of mutated inputs.
//!
//! `FUZZ_SECONDS=n` sets the time per target. `FUZZ_PART=2/3` runs every third target,
//! starting with the second, on one thread.

use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use fuzz::campaign::run;
use fuzz::{TARGETS, Verdict, corpus};
use wal_tests::count;

/// Two targets at a time, as CI has two cores.
const THREADS: usize = 2;

#[test]
fn every_target_survives_corpus_and_mutations() {
    let seconds = std::env::var("FUZZ_SECONDS").map_or(1, |seconds| {
        seconds
            .parse()
            .expect("FUZZ_SECONDS is a number of seconds")
    });
    let (part, parts, threads) = match std::env::var("FUZZ_PART") {
        Ok(text) => {
            let numbers = text.split_once('/');
            let numbers = numbers.and_then(|(a, b)| a.parse().ok().zip(b.parse().ok()));
            let (part, parts): (usize, usize) = numbers.expect("FUZZ_PART has the form 2/3");
            (part, parts, 1)
        }
        Err(_) => (1, 1, THREADS),
    };
    let targets: Vec<_> = TARGETS.iter().skip(part - 1).step_by(parts).collect();
    let seed = wal_tests::seed::seed();
    let next = AtomicUsize::new(0);
    let lines = Mutex::new(Vec::new());
    thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                while let Some(target) = targets.get(next.fetch_add(1, Ordering::Relaxed)) {
                    let outcome = run(target, seed, Duration::from_secs(seconds));
                    let inputs = corpus::inputs(target).len();
                    assert!(outcome.executions >= inputs as u64, "{}", target.name);
                    count("Fuzzing: executions", outcome.executions);
                    let is_long = u8::from(outcome.elapsed >= Duration::from_secs(120));
                    count("Fuzzing: targets that ran for 2 minutes or more", is_long);
                    let mut lines = lines.lock().expect("the lock is not poisoned");
                    lines.push(format!("{}: {outcome:?}", target.name));
                }
            });
        }
    });
    let lines = lines.into_inner().expect("nothing panicked");
    println!("{}", lines.join("\n"));
    assert_eq!(lines.len(), targets.len());
}

#[test]
fn each_corpus_has_accepted_and_rejected_inputs() {
    let mut bytes = 0;
    for target in &TARGETS {
        let inputs = corpus::inputs(target);
        bytes += inputs.iter().map(|(_, input)| input.len()).sum::<usize>();
        let verdict: Vec<Verdict> = inputs
            .iter()
            .map(|(name, input)| {
                assert!(input.len() <= target.bytes_max + 1, "{name} is too long");
                (target.body)(input)
            })
            .collect();
        for wanted in [Verdict::Accepted, Verdict::Rejected] {
            assert!(
                verdict.contains(&wanted),
                "{}: no input is {wanted:?}",
                target.name
            );
        }
    }
    assert!(bytes < 1 << 20, "the corpus has grown to {bytes} bytes");
}

#[test]
fn every_target_has_binary_and_samples() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let manifest = std::fs::read_to_string(root.join("Cargo.toml")).expect("the manifest");
    let programs = fuzz::dirs::names(&root.join("fuzz_targets"));
    let folders = fuzz::dirs::names(&root.join("corpus"));
    let mut names: Vec<&str> = TARGETS.iter().map(|target| target.name).collect();
    names.sort_unstable();
    assert_eq!(folders, names);
    assert_eq!(
        programs,
        names
            .iter()
            .map(|name| format!("{name}.rs"))
            .collect::<Vec<_>>()
    );
    for target in &TARGETS {
        let name = target.name;
        let program = std::fs::read_to_string(root.join(format!("fuzz_targets/{name}.rs")));
        let call = format!("fuzz::{name}(data)");
        assert!(program.is_ok_and(|text| text.contains(&call)), "{name}");
        assert!(
            manifest.contains(&format!("path = \"fuzz_targets/{name}.rs\"")),
            "{name}"
        );
        let inputs = corpus::inputs(target);
        for sample in (target.samples)() {
            let name = format!("sample-{}", sample.name);
            assert!(inputs.iter().any(|(input, _)| *input == name), "{name}");
        }
    }
}
