//! A histogram with fixed buckets, so that the histograms of a node's threads can be summed, and two readings of one
//! histogram can be subtracted to get the values of an interval.

use core::time::Duration;
use serde::{Deserialize, Serialize};

/// The number of buckets per octave, which is a doubling of the value.
const BUCKETS_PER_OCTAVE: usize = 2;
/// The base-2 logarithm of the first bucket's upper bound.
const FIRST_BOUND_LOG2: u32 = 3;
/// The number of buckets: one for the values up to 2³, then 20 octaves that reach up to 2²³ (about 8 seconds, or 8
/// MiB), and an unbounded last bucket.
const BUCKETS: usize = 2 + 20 * BUCKETS_PER_OCTAVE;

/// A histogram of microseconds or bytes. A bucket's upper bound is at most 1.5 times its lower bound, so a quantile is
/// overestimated by at most 50%.
///
/// # Examples
/// ```
/// let mut sizes = tidelog_protocol::Histogram::default();
/// sizes.add(4096, 99);
/// sizes.add(60_000, 1);
/// assert_eq!((sizes.quantile(0.99), sizes.quantile(1.0)), (Some(4096), Some(65_536)));
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(from = "SparseHistogram", into = "SparseHistogram")]
pub struct Histogram {
    buckets: [u64; BUCKETS],
    sum: u64,
}

impl Default for Histogram {
    fn default() -> Histogram {
        Histogram { buckets: [0; BUCKETS], sum: 0 }
    }
}

impl Histogram {
    /// Records `count` occurrences of `value`.
    #[inline]
    pub fn add(&mut self, value: u64, count: u64) {
        // Upper bounds are inclusive, so subtract 1 to keep a power of two in the bucket that ends with it.
        let predecessor = value.saturating_sub(1);
        let index = match predecessor.checked_ilog2() {
            Some(octave) if octave >= FIRST_BOUND_LOG2 => {
                // Skip the first bucket and the lower octaves. The bit after the leading one selects the half of the
                // octave.
                1 + (octave - FIRST_BOUND_LOG2) as usize * BUCKETS_PER_OCTAVE
                    + ((predecessor >> (octave - 1)) & 1) as usize
            }
            _ => 0,
        };
        let bucket = &mut self.buckets[index.min(BUCKETS - 1)];
        *bucket = bucket.wrapping_add(count);
        self.sum = self.sum.wrapping_add(value.wrapping_mul(count));
    }

    /// Records one duration, in microseconds.
    #[inline]
    pub fn add_time(&mut self, time: Duration) {
        self.add(time.as_micros() as u64, 1);
    }

    /// The number of values.
    pub fn count(&self) -> u64 {
        self.buckets.iter().fold(0, |total, count| total.saturating_add(*count))
    }

    /// The sum of the values.
    pub fn sum(&self) -> u64 {
        self.sum
    }

    /// The values that were added since `earlier` was taken from the same histogram.
    #[must_use]
    pub fn since(&self, earlier: &Histogram) -> Histogram {
        self.combine(earlier, u64::saturating_sub)
    }

    /// Returns the sum of both histograms.
    #[must_use]
    pub fn merged(&self, other: &Histogram) -> Histogram {
        self.combine(other, u64::saturating_add)
    }

    fn combine(&self, other: &Histogram, op: fn(u64, u64) -> u64) -> Histogram {
        let buckets = core::array::from_fn(|i| op(self.buckets[i], other.buckets[i]));
        Histogram { buckets, sum: op(self.sum, other.sum) }
    }

    /// Returns an upper bound for the quantile `q`, such as 0.99, or `None` if the histogram is empty. [`u64::MAX`]
    /// means that the quantile is above 2²³.
    pub fn quantile(&self, q: f64) -> Option<u64> {
        let mut remaining_rank = (self.count() as f64 * q.clamp(0.0, 1.0)).ceil().max(1.0) as u64;
        self.buckets().find_map(|(upper_bound, count)| {
            remaining_rank = remaining_rank.saturating_sub(count);
            (remaining_rank == 0).then_some(upper_bound)
        })
    }

    /// Returns the inclusive upper bound and the count of each bucket.
    pub fn buckets(&self) -> impl Iterator<Item = (u64, u64)> {
        self.buckets.iter().enumerate().map(|(index, count)| {
            let octave_start = 1u64 << (FIRST_BOUND_LOG2 as usize + index / BUCKETS_PER_OCTAVE);
            (
                if index == BUCKETS - 1 {
                    u64::MAX
                } else {
                    octave_start + octave_start / 2 * (index % BUCKETS_PER_OCTAVE) as u64
                },
                *count,
            )
        })
    }
}

/// The JSON representation: the upper bound and the count of each non-empty bucket.
#[derive(Serialize, Deserialize)]
struct SparseHistogram {
    sum: u64,
    buckets: Vec<(u64, u64)>,
}

impl From<Histogram> for SparseHistogram {
    fn from(histogram: Histogram) -> SparseHistogram {
        SparseHistogram {
            sum: histogram.sum,
            buckets: histogram.buckets().filter(|(_, count)| *count > 0).collect(),
        }
    }
}

impl From<SparseHistogram> for Histogram {
    fn from(SparseHistogram { sum, buckets }: SparseHistogram) -> Histogram {
        let mut histogram = Histogram::default();
        buckets.into_iter().for_each(|(upper_bound, count)| histogram.add(upper_bound, count));
        Histogram { sum, ..histogram }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantile_overestimates_by_at_most_half() {
        assert_eq!(Histogram::default().quantile(0.5), None);
        for value in [8, 9, 11, 12, 13, 15, 16, 17, 100, 1_000, 33_333, 8_000_000] {
            let mut single_value = Histogram::default();
            single_value.add(value, 1);
            let estimate = single_value.quantile(0.5).unwrap();
            assert!(estimate >= value && estimate <= value * 3 / 2, "{value} was estimated as {estimate}");
        }
        let mut histogram = Histogram::default();
        histogram.add(5, 99);
        let earlier = histogram;
        // 20 seconds fall into the unbounded last bucket.
        histogram.add_time(Duration::from_secs(20));
        assert_eq!((histogram.quantile(0.99), histogram.quantile(1.0)), (Some(8), Some(u64::MAX)));
        assert_eq!(
            (histogram.count(), histogram.since(&earlier).count(), histogram.sum()),
            (100, 1, 20_000_495)
        );
        assert_eq!(
            serde_json::from_str::<Histogram>(&serde_json::to_string(&histogram).unwrap()).unwrap(),
            histogram
        );
    }
}
