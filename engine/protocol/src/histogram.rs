//! A histogram with fixed buckets, which histograms of other shards and other times can be added to and taken from.

use core::time::Duration;
use serde::{Deserialize, Serialize};

/// Buckets for each doubling of the value.
const PER_OCTAVE: usize = 2;
/// The base-2 logarithm of the first bucket's upper bound.
const FIRST: u32 = 3;
/// The last bucket is unbounded. The others reach to 2²³: 8 seconds, or 8 MiB.
const BUCKETS: usize = 2 + 20 * PER_OCTAVE;

/// A histogram of microseconds or bytes. A bucket ends at most one and a half times as high as it begins, so a quantile
/// is not further off than that.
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
    /// Records a value so many times.
    #[inline]
    pub fn add(&mut self, value: u64, times: u64) {
        let below = value.saturating_sub(1);
        let at = match below.checked_ilog2() {
            Some(octave) if octave >= FIRST => {
                1 + (octave - FIRST) as usize * PER_OCTAVE + ((below >> (octave - 1)) & 1) as usize
            }
            _ => 0,
        };
        let bucket = &mut self.buckets[at.min(BUCKETS - 1)];
        *bucket = bucket.wrapping_add(times);
        self.sum = self.sum.wrapping_add(value.wrapping_mul(times));
    }

    /// Records one duration, in microseconds.
    #[inline]
    pub fn add_time(&mut self, time: Duration) {
        self.add(time.as_micros() as u64, 1);
    }

    /// The number of values.
    pub fn count(&self) -> u64 {
        self.buckets.iter().fold(0, |all, count| all.saturating_add(*count))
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

    /// The values of both histograms.
    #[must_use]
    pub fn with(&self, other: &Histogram) -> Histogram {
        self.combine(other, u64::saturating_add)
    }

    fn combine(&self, other: &Histogram, by: fn(u64, u64) -> u64) -> Histogram {
        let buckets = core::array::from_fn(|at| by(self.buckets[at], other.buckets[at]));
        Histogram { buckets, sum: by(self.sum, other.sum) }
    }

    /// Returns an upper bound for the quantile `q`, such as 0.99, or `None` if the histogram is empty. [`u64::MAX`] stands
    /// for more than 2²³.
    pub fn quantile(&self, q: f64) -> Option<u64> {
        let mut rank = (self.count() as f64 * q.clamp(0.0, 1.0)).ceil().max(1.0) as u64;
        self.buckets().find_map(|(end, count)| {
            rank = rank.saturating_sub(count);
            (rank == 0).then_some(end)
        })
    }

    /// Returns the inclusive upper bound and the count of each bucket.
    pub fn buckets(&self) -> impl Iterator<Item = (u64, u64)> {
        self.buckets.iter().enumerate().map(|(at, count)| {
            let octave = 1u64 << (FIRST as usize + at / PER_OCTAVE);
            (
                if at == BUCKETS - 1 { u64::MAX } else { octave + octave / 2 * (at % PER_OCTAVE) as u64 },
                *count,
            )
        })
    }
}

/// The form in JSON: the upper bound and the count of each bucket that is not empty.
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
        buckets.into_iter().for_each(|(end, count)| histogram.add(end, count));
        Histogram { sum, ..histogram }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quantile_is_at_most_half_too_high() {
        assert_eq!(Histogram::default().quantile(0.5), None);
        for value in [8, 9, 11, 12, 13, 15, 16, 17, 100, 1_000, 33_333, 8_000_000] {
            let mut one = Histogram::default();
            one.add(value, 1);
            let told = one.quantile(0.5).unwrap();
            assert!(told >= value && told <= value * 3 / 2, "{value} was told as {told}");
        }
        let mut many = Histogram::default();
        many.add(5, 99);
        let earlier = many;
        many.add_time(Duration::from_secs(20));
        assert_eq!((many.quantile(0.99), many.quantile(1.0)), (Some(8), Some(u64::MAX)));
        assert_eq!((many.count(), many.since(&earlier).count(), many.sum()), (100, 1, 20_000_495));
        assert_eq!(serde_json::from_str::<Histogram>(&serde_json::to_string(&many).unwrap()).unwrap(), many);
    }
}
