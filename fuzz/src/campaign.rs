//! Runs targets without libFuzzer: first the corpus, then random mutations of it.
//!
//! A panic hook writes the current input to `target/fuzz/crashes`, which works whether panics
//! unwind or abort.

use std::cell::RefCell;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Once;
use std::time::{Duration, Instant};

use wal_tests::seed::Random;

use crate::mutation::mutated;
use crate::{Target, Verdict, corpus, memory};

/// Statistics from running a target.
#[derive(Clone, Copy, Debug, Default)]
pub struct Outcome {
    /// The number of inputs run.
    pub executions: u64,
    /// The number of inputs that the target accepted.
    pub accepted: u64,
    /// Wall-clock time of the run.
    pub elapsed: Duration,
    /// The peak allocation of any decoder call, in bytes.
    pub highest: usize,
}

thread_local! {
    /// The name of the target running on this thread, and its current input.
    static CURRENT: RefCell<(&'static str, Vec<u8>)> = const { RefCell::new(("", Vec::new())) };
}

/// Runs the corpus of a target, and then mutated inputs until `time` has elapsed.
///
/// # Panics
/// If the target panics.
pub fn run(target: &Target, seed: u64, time: Duration) -> Outcome {
    install_panic_hook();
    memory::take_highest();
    let begin = Instant::now();
    let mut outcome = Outcome::default();
    let mut inputs: Vec<Vec<u8>> = Vec::new();
    for (_, bytes) in corpus::inputs(target) {
        try_one(target, &bytes, &mut outcome);
        inputs.push(bytes);
    }
    let mut random = Random::new(seed);
    while begin.elapsed() < time {
        // Read the clock only once per round, because some targets take just a microsecond.
        for _ in 0..ROUNDS {
            let input = mutated(&mut random, &inputs, target.words, target.bytes_max);
            try_one(target, &input, &mut outcome);
            if outcome.executions.is_multiple_of(ROUNDS) && begin.elapsed() >= time {
                break;
            }
        }
    }
    outcome.elapsed = begin.elapsed();
    outcome.highest = memory::take_highest();
    outcome
}

fn try_one(target: &Target, input: &[u8], outcome: &mut Outcome) {
    CURRENT.with_borrow_mut(|(name, bytes)| {
        *name = target.name;
        bytes.clear();
        bytes.extend_from_slice(input);
    });
    outcome.executions += 1;
    outcome.accepted += u64::from((target.body)(input) == Verdict::Accepted);
}

/// Installs a panic hook that saves the panicking thread's input to a file.
fn install_panic_hook() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let default = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            default(info);
            let kept = CURRENT.try_with(|current| {
                let (name, bytes) = &*current.try_borrow().ok()?;
                (!name.is_empty()).then(|| save_input(name, bytes))
            });
            if let Ok(Some(Some(path))) = kept {
                eprintln!("crashing input saved to {}", path.display());
            }
        }));
    });
}

fn save_input(name: &str, bytes: &[u8]) -> Option<PathBuf> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/fuzz/crashes");
    let directory = root.join(name);
    fs::create_dir_all(&directory).ok()?;
    let path = directory.join(format!("found-{:08x}", crc32fast::hash(bytes)));
    fs::write(&path, bytes).ok()?;
    Some(path)
}

const ROUNDS: u64 = 16;
