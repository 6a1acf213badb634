//! The source of every random choice in a test.

/// A deterministic pseudorandom number generator (splitmix64).
#[derive(Clone, Debug)]
pub struct Random(u64);

impl Random {
    /// Creates a generator from a seed.
    #[must_use]
    pub const fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// The next 64 bits.
    pub const fn bits(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// A number below `limit`, which must not be zero.
    pub fn below(&mut self, limit: usize) -> usize {
        let limit = u64::try_from(limit).expect("a usize has at most 64 bits");
        usize::try_from(self.bits() % limit).expect("the value is below a usize limit")
    }

    /// A number below `limit`, which must not be zero.
    pub const fn number_below(&mut self, limit: u64) -> u64 {
        self.bits() % limit
    }

    /// Returns `true` with a probability of `percent` percent.
    pub const fn chance(&mut self, percent: u64) -> bool {
        self.number_below(100) < percent
    }

    /// Picks a random element of `choices`.
    pub fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())]
    }

    /// Derives an independent generator, for example for another thread.
    #[must_use]
    pub fn fork(&mut self) -> Self {
        Self(self.bits())
    }
}
