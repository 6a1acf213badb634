//! Seeded, reproducible random numbers.

pub use scheduler::random::Random;

/// Returns `WAL_SEED`, or a random seed if it is unset. Prints the command that replays the run,
/// which is shown if the test fails.
///
/// # Panics
///
/// If `WAL_SEED` is not a number or the system's random source fails.
#[must_use]
pub fn seed() -> u64 {
    let seed = match std::env::var("WAL_SEED") {
        Ok(text) => text.parse().expect("WAL_SEED must be a number"),
        Err(_) => getrandom::u64().expect("failed to get random bytes") >> 32,
    };
    // The binary is target/debug/deps/PROGRAM-HASH, and the thread is named after the test.
    let program = std::env::current_exe().unwrap_or_default();
    let program = program.file_stem().unwrap_or_default().to_string_lossy();
    let program = program.split('-').next().unwrap_or_default();
    let thread = std::thread::current();
    let test = thread.name().unwrap_or_default();
    let command = format!("cargo test --workspace --test {program} {test} -- --include-ignored");
    println!("seed {seed}; to replay: WAL_SEED={seed} {command}");
    seed
}
