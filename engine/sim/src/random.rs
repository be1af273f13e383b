//! The random number generator of the simulation: xoshiro256++, seeded by SplitMix64. All random numbers of a run are
//! drawn from it in a fixed order, so the seed determines the run.

use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::{Rng, SeedableRng};

/// A probability in millionths.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Rate(pub u32);

impl Rate {
    /// Probability 0.
    pub const NEVER: Rate = Rate(0);
    /// Probability 1.
    pub const ALWAYS: Rate = Rate(1_000_000);
    /// A probability of `n` in a hundred.
    pub const fn percent(n: u32) -> Rate {
        Rate(n * 10_000)
    }
    /// A probability of `n` in a million.
    pub const fn per_million(n: u32) -> Rate {
        Rate(n)
    }
}

/// A seeded stream of random numbers.
#[derive(Clone, Debug)]
pub struct Random(Xoshiro256PlusPlus);

impl Random {
    /// Creates the stream for `seed`.
    pub fn new(seed: u64) -> Random {
        Random(Xoshiro256PlusPlus::seed_from_u64(seed))
    }

    /// Returns 64 random bits.
    pub fn bits(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// Returns a number in `0..bound`, or 0 if `bound` is 0.
    pub fn below(&mut self, bound: u64) -> u64 {
        // Scaling 64 random bits to the bound is slightly biased, but far less than a simulation could notice.
        ((u128::from(self.bits()) * u128::from(bound)) >> 64) as u64
    }

    /// Returns a number in `low..=high`.
    pub fn between(&mut self, (low, high): (u64, u64)) -> u64 {
        low + self.below(high.saturating_sub(low).saturating_add(1))
    }

    /// Returns true with a probability of one half.
    pub fn coin(&mut self) -> bool {
        self.bits() >> 63 == 1
    }

    /// Returns true with probability `rate`. A rate of zero consumes no random number, so a disabled fault does not
    /// alter the run.
    pub fn chance(&mut self, rate: Rate) -> bool {
        rate != Rate::NEVER && self.below(1_000_000) < u64::from(rate.0)
    }

    /// Returns a random element of `items`, or `None` if there is none.
    pub fn pick<'a, T>(&mut self, items: &'a [T]) -> Option<&'a T> {
        items.get(usize::try_from(self.below(items.len() as u64)).unwrap_or(0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seed_determines_stream() {
        let draw = |seed| {
            let mut random = Random::new(seed);
            (0..10).map(|_| random.bits()).collect::<Vec<_>>()
        };
        assert_eq!(draw(7), draw(7));
        assert_ne!(draw(7), draw(8));
    }

    /// An update of `rand_xoshiro` must not change the run that a seed produces.
    #[test]
    fn stream_matches_pinned_values() {
        let mut random = Random::new(7);
        assert_eq!(
            [random.bits(), random.bits(), random.bits()],
            [0x0E2C_1A00_2AAE_913D, 0x2C0F_C8DD_FA4E_9E14, 0xB7B3_11B3_B0D4_5872]
        );
    }

    #[test]
    fn draws_stay_within_their_bounds_and_reach_them() {
        let mut random = Random::new(1);
        let mut seen = [false; 4];
        for _ in 0..200 {
            seen[usize::try_from(random.between((3, 6)) - 3).unwrap()] = true;
        }
        assert_eq!(seen, [true; 4]);
        assert_eq!(random.below(0), 0);
        assert_eq!(random.between((5, 5)), 5);
        assert_eq!(random.pick::<u8>(&[]), None);
    }

    #[test]
    fn chance_approximates_its_rate() {
        let mut random = Random::new(2);
        let hits = (0..100_000).filter(|_| random.chance(Rate::percent(10))).count();
        assert!((9_000..11_000).contains(&hits), "{hits}");
        assert!(!(0..1000).any(|_| random.chance(Rate::NEVER)));
        assert!((0..1000).all(|_| random.chance(Rate::ALWAYS)));
    }
}
