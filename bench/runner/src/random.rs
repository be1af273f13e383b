//! Deterministic random numbers for arrival times and payloads, using SplitMix64 (Steele, Lea, Flood 2014).

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};

/// SplitMix64 adds this to its state before each number.
const INCREMENT: u64 = 0x9E37_79B9_7F4A_7C15;

/// The finaliser of SplitMix64: a bijection that spreads every bit over all others.
pub(crate) fn mix(value: u64) -> u64 {
    Random::new(value.wrapping_sub(INCREMENT)).next()
}

/// A seeded stream of numbers.
#[derive(Clone, Debug)]
pub(crate) struct Random(SplitMix64);

impl Random {
    pub(crate) fn new(seed: u64) -> Random {
        Random(SplitMix64::seed_from_u64(seed))
    }

    pub(crate) fn next(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// Returns a uniform value in (0, 1]. Zero is excluded so that the logarithm is finite.
    pub(crate) fn unit_interval(&mut self) -> f64 {
        // Use the top 53 bits, which is the precision of an `f64`.
        (((self.next() >> 11) + 1) as f64) / (1u64 << 53) as f64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_matches_published_sequence() {
        let mut random = Random::new(1_234_567);
        let first: Vec<u64> = (0..3).map(|_| random.next()).collect();
        assert_eq!(first, [6_457_827_717_110_365_317, 3_203_168_211_198_807_973, 9_817_491_932_198_370_423]);
    }

    /// Payloads stored on disk are verified with `mix`, so its output must not change.
    #[test]
    fn finaliser_output_is_stable() {
        assert_eq!([0, 1, u64::MAX].map(mix), [0, 0x5692_161D_100B_05E5, 0xB4D0_55FC_F2CB_BD7B]);
    }

    #[test]
    fn unit_interval_excludes_zero() {
        let mut random = Random::new(7);
        assert!((0..10_000).map(|_| random.unit_interval()).all(|u| u > 0.0 && u <= 1.0));
    }
}
