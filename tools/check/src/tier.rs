//! The tiers of tests, and the rule that assigns each test to one.

use crate::shards;
use crate::test::Test;

/// The first command that runs a test.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Tier {
    /// `cargo test`, which is unoptimized and needs no root, network, FUSE or other program.
    Quick,
    /// `cargo test-all`, which adds real processes, real time and long repetitions.
    All,
    /// CI, which adds third-party software and short versions of the nightly tests.
    Ci,
    /// `cargo nightly`.
    Nightly,
}

impl Tier {
    /// A test has the tier of its program, and `#[ignore]` moves it to the next one.
    #[must_use]
    pub fn of(test: &Test) -> Self {
        if shards::is_nightly_only(test) {
            return Self::Nightly;
        }
        if test.program.name == shards::NIGHTLY_PROGRAM {
            return Self::Ci;
        }
        match (test.program.is_default, test.is_ignored) {
            (true, false) => Self::Quick,
            (true, true) | (false, false) => Self::All,
            (false, true) => Self::Ci,
        }
    }
}

/// The runner sets this variable for the tests below [`Tier::Ci`]. The harness then fails a test
/// that tries to reach a package registry.
pub const NO_REGISTRY_VARIABLE: &str = "WAL_NO_REGISTRY";
