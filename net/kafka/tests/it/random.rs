//! Seeded random numbers for the randomized tests.

use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::{Rng, SeedableRng};

/// Returns the factor by which `TIDELOG_TEST_ROUNDS` lengthens the randomized tests. The default is 1.
pub(crate) fn rounds() -> u64 {
    std::env::var("TIDELOG_TEST_ROUNDS").map_or(1, |it| it.parse().unwrap())
}

pub(crate) struct Random(Xoshiro256PlusPlus);

impl Random {
    pub(crate) fn new(seed: u64) -> Random {
        Random(Xoshiro256PlusPlus::seed_from_u64(seed))
    }
    /// Returns a random number in `0..bound`.
    pub(crate) fn below(&mut self, bound: usize) -> usize {
        self.0.next_u32() as usize % bound
    }
}
