//! Seeded, reproducible random numbers.

pub use scheduler::random::Random;

/// Returns the seed of the calling test, and prints it for a replay.
///
/// The seed depends only on the name of the test, so that a change to the code is the only new
/// cause of a failure. `WAL_SEED` sets another one, and `WAL_NEW_SEEDS` draws a random one.
///
/// # Panics
///
/// If `WAL_SEED` is not a number or the system's random source fails.
#[must_use]
pub fn seed() -> u64 {
    // libtest names the thread after the test.
    let thread = std::thread::current();
    let test = thread.name().unwrap_or_default();
    let seed = match std::env::var("WAL_SEED") {
        Ok(text) => text.parse().expect("WAL_SEED must be a number"),
        Err(_) if std::env::var_os("WAL_NEW_SEEDS").is_some() => {
            u64::from(getrandom::u32().expect("failed to get random bytes"))
        }
        Err(_) => u64::from(crc32fast::hash(test.as_bytes())),
    };
    println!("seed {seed}; to replay, run {test} with WAL_SEED={seed}");
    seed
}
