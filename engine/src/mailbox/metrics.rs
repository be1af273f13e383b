//! A node's counters and gauges, as a plain value for any thread.
//!
//! Each shard publishes its metrics at the end of each turn, alternating between two copies. A reader takes the newest
//! complete copy. Neither waits for the other: a reader retries only if the shard has published meanwhile. The cost to
//! a turn is one store for each number.

use std::sync::atomic::{AtomicU64, Ordering, fence};
use std::time::Duration;

/// Declares each metric once, as a field and as a word of the shared copy.
macro_rules! metrics {
    ($($(#[$doc:meta])* $field:ident,)*) => {
        /// Counters and gauges of a node, from [`crate::Engine::metrics`]. All are from one moment, the end of the
        /// node's last turn.
        ///
        /// Counters begin at 0 when the node is opened, and only rise. Each record that was acknowledged
        /// before the call is counted.
        #[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
        #[non_exhaustive]
        pub struct Metrics {
            $($(#[$doc])* pub $field: u64,)*
            /// Durations of durable writes to the WAL, from submission to completion.
            pub durable_writes: Latencies,
        }

        const FIELDS: usize = [$(stringify!($field)),*].len();

        impl Metrics {
            /// Stores the values in the order that [`Self::from_words`] reads.
            fn store(&self, copy: &Words) {
                let (fields, buckets) = copy;
                for (word, value) in fields.iter().zip([$(self.$field),*]) {
                    word.store(value, Ordering::Relaxed);
                }
                for (word, value) in buckets.iter().zip(&self.durable_writes.buckets) {
                    word.store(*value, Ordering::Relaxed);
                }
            }

            /// Combines the metrics of two shards.
            pub(crate) fn with(&self, other: &Metrics) -> Metrics {
                let buckets = |at: usize| {
                    self.durable_writes.buckets[at] + other.durable_writes.buckets[at]
                };
                Metrics {
                    $($field: self.$field.saturating_add(other.$field),)*
                    durable_writes: Latencies { buckets: std::array::from_fn(buckets) },
                }
                .sharing_a_disk(self, other)
            }

            fn from_words(words: &mut impl Iterator<Item = u64>) -> Metrics {
                let mut next = || words.next().unwrap_or(0);
                Metrics {
                    $($field: next(),)*
                    durable_writes: Latencies { buckets: std::array::from_fn(|_| next()) },
                }
            }
        }
    };
}

metrics! {
    /// Records written to the WAL, including those received from a leader and the node's own control records.
    records,
    /// Payload bytes of the written records.
    payload_bytes,
    /// Bytes written to the WAL, with headers and padding.
    log_bytes,
    /// Batches submitted: records that come together are written together.
    batches,
    /// Durable writes completed.
    syncs,
    /// Gauge: batches submitted to the disk and not yet completed.
    batches_in_flight,
    /// Gauge: requests of this process that the node has not taken yet.
    requests_waiting,
    /// Gauge: callers that wait for room ([`crate::Partition::reserve`]).
    reservations_waiting,
    /// Gauge: reads that wait for their turn, or for the disk.
    reads_waiting,
    /// Gauge: bytes of records from peers that wait for room in the WAL.
    peer_bytes_waiting,
    /// Changes of a partition's leader, or of this node's role, that this node has seen.
    leadership_changes,
    /// Elections that this node has won.
    elections_won,
    /// How often the disk has stalled without an error.
    stalls,
    /// Gauge: the duration of the current disk stall in milliseconds, or 0 if there is none.
    stalled_ms,
    /// How often a write or a sync failed, so that the WAL was opened again.
    wal_failures,
    /// How often this process was found to have been paused.
    pauses,
    /// Entries that scrubbing found damaged and that were repaired from a peer or rewritten.
    repaired,
    /// Gauge: free bytes of the disk, as far as they are known.
    free_bytes,
    /// Gauge: bytes that the WAL takes on the disk, its prepared segments included.
    disk_bytes,
}

impl Metrics {
    /// Corrects the metrics of the shared disk and process, which must not be summed over shards.
    fn sharing_a_disk(self, one: &Metrics, other: &Metrics) -> Metrics {
        Metrics {
            free_bytes: if one.free_bytes == 0 { other.free_bytes } else { one.free_bytes },
            stalled_ms: one.stalled_ms.max(other.stalled_ms),
            pauses: one.pauses.max(other.pauses),
            ..self
        }
    }
}

/// Buckets for each doubling of the duration.
const PER_OCTAVE: usize = 2;
/// The base-2 logarithm of the first bucket's upper bound, 8 microseconds.
const FIRST: u32 = 3;
/// The last bucket is unbounded. The others reach to 8 seconds.
const BUCKETS: usize = 2 + 20 * PER_OCTAVE;
/// A word for each field, and one for each bucket.
type Words = ([AtomicU64; FIELDS], [AtomicU64; BUCKETS]);

/// A histogram of durations. A bucket ends at most one and a half times as high as it begins, so a quantile
/// is not further off than that.
///
/// # Examples
/// ```
/// # let dir = tempfile::tempdir()?;
/// # let engine = tidelog::Engine::open(tidelog::config::Config::single(dir.path()))?;
/// let before = engine.metrics();
/// engine.partition_by_id(tidelog::PartitionId(0)).append("two apples").wait()?;
/// let writes = engine.metrics().durable_writes.since(&before.durable_writes);
/// println!("{} writes, 99% within {:?}", writes.count(), writes.quantile(0.99));
/// # engine.close()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Latencies {
    buckets: [u64; BUCKETS],
}

impl Default for Latencies {
    fn default() -> Latencies {
        Latencies { buckets: [0; BUCKETS] }
    }
}

impl Latencies {
    /// Records one duration.
    pub(crate) fn add(&mut self, time: Duration) {
        let micros = u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        let at = match micros.checked_ilog2() {
            Some(octave) if octave >= FIRST => {
                let upper_half = (micros >> (octave - 1)) & 1;
                1 + (octave - FIRST) as usize * PER_OCTAVE + upper_half as usize
            }
            _ => 0,
        };
        self.buckets[at.min(BUCKETS - 1)] += 1;
    }

    /// The number of durations.
    pub fn count(&self) -> u64 {
        self.buckets.iter().sum()
    }

    /// The durations that were added since `earlier` was taken from the same node.
    pub fn since(&self, earlier: &Latencies) -> Latencies {
        Latencies { buckets: std::array::from_fn(|at| self.buckets[at].saturating_sub(earlier.buckets[at])) }
    }

    /// Returns an upper bound for the quantile `q`, such as 0.99, or `None` if the histogram is empty.
    /// [`Duration::MAX`] stands for more than 8 seconds.
    pub fn quantile(&self, q: f64) -> Option<Duration> {
        let rank = (self.count() as f64 * q.clamp(0.0, 1.0)).ceil().max(1.0) as u64;
        let mut seen = 0;
        self.buckets().find_map(|(end, count)| {
            seen += count;
            (seen >= rank).then_some(end)
        })
    }

    /// Returns the upper bound and count of each bucket, for systems that keep histograms themselves.
    pub fn buckets(&self) -> impl Iterator<Item = (Duration, u64)> {
        self.buckets.iter().enumerate().map(|(at, count)| {
            let end = match at {
                _ if at == BUCKETS - 1 => Duration::MAX,
                _ => {
                    let octave = 1u64 << (FIRST as usize + at / PER_OCTAVE);
                    Duration::from_micros(octave + octave / 2 * (at % PER_OCTAVE) as u64)
                }
            };
            (end, *count)
        })
    }
}

/// Two copies of the metrics, written by the shard and read by any thread.
#[derive(Debug)]
pub(crate) struct SharedMetrics {
    /// The number of publications. Its parity selects the newest copy.
    published: AtomicU64,
    copies: [Words; 2],
}

impl Default for SharedMetrics {
    fn default() -> SharedMetrics {
        let copy =
            || (std::array::from_fn(|_| AtomicU64::new(0)), std::array::from_fn(|_| AtomicU64::new(0)));
        SharedMetrics { published: AtomicU64::new(0), copies: [copy(), copy()] }
    }
}

impl SharedMetrics {
    /// Publishes the metrics. Only one thread may call this.
    #[inline]
    pub(crate) fn publish(&self, metrics: &Metrics) {
        let next = self.published.load(Ordering::Relaxed) + 1;
        // A reader that sees any word written below also sees the previous publication.
        fence(Ordering::Release);
        metrics.store(&self.copies[(next % 2) as usize]);
        self.published.store(next, Ordering::Release);
    }

    /// Returns the newest metrics.
    pub(crate) fn load(&self) -> Metrics {
        loop {
            let published = self.published.load(Ordering::Acquire);
            let (fields, buckets) = &self.copies[(published % 2) as usize];
            let mut words = fields.iter().chain(buckets).map(|word| word.load(Ordering::Relaxed));
            let metrics = Metrics::from_words(&mut words);
            fence(Ordering::Acquire);
            // This copy is overwritten only after the next publication.
            if self.published.load(Ordering::Relaxed) == published {
                return metrics;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_is_of_one_moment() {
        let shared = SharedMetrics::default();
        let all = |n: u64| Metrics::from_words(&mut std::iter::repeat_n(n, FIELDS + BUCKETS));
        std::thread::scope(|scope| {
            scope.spawn(|| (1..=300_000).for_each(|n| shared.publish(&all(n))));
            let mut last = 0;
            while last < 300_000 {
                let metrics = shared.load();
                assert_eq!(metrics, all(metrics.records), "words of two moments");
                assert!(metrics.records >= last, "it went back");
                last = metrics.records;
            }
        });
    }

    #[test]
    fn a_quantile_is_at_most_half_too_high() {
        let micros = Duration::from_micros;
        assert_eq!(Latencies::default().quantile(0.5), None);
        for time in [8, 11, 12, 15, 16, 100, 1_000, 33_333, 8_000_000].map(micros) {
            let mut one = Latencies::default();
            one.add(time);
            let told = one.quantile(0.5).unwrap();
            assert!(told > time && told <= time * 3 / 2, "{time:?} was told as {told:?}");
        }
        let mut many = Latencies::default();
        (0..99).for_each(|_| many.add(micros(5)));
        let earlier = many;
        many.add(Duration::from_secs(20));
        assert_eq!((many.quantile(0.99), many.quantile(1.0)), (Some(micros(8)), Some(Duration::MAX)));
        assert_eq!((many.count(), many.since(&earlier).count()), (100, 1));
    }
}
