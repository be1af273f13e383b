//! A node's counters and gauges, as a plain value for any thread.
//!
//! Each shard publishes its metrics after each turn that changes them, alternating between two copies. A reader takes the newest
//! complete copy. Neither waits for the other: a reader retries only if the shard has published meanwhile. The cost to
//! a turn is one store for each number. The larger report is published once a second.

use crate::request::{Metrics, ShardReport};
use std::sync::atomic::{AtomicU64, Ordering, fence};
use std::sync::{Arc, Mutex, PoisonError};

/// The figures of one shard, written by the shard and read by any thread.
#[derive(Debug, Default)]
pub(crate) struct SharedMetrics {
    /// The number of publications. Its parity selects the newest copy.
    published: AtomicU64,
    copies: [[AtomicU64; Metrics::WORDS]; 2],
    report: Mutex<Arc<ShardReport>>,
}

impl SharedMetrics {
    /// Publishes the metrics. Only one thread may call this.
    #[inline]
    pub(crate) fn publish(&self, metrics: &Metrics) {
        let next = self.published.load(Ordering::Relaxed) + 1;
        // A reader that sees any word written below also sees the previous publication.
        fence(Ordering::Release);
        for (word, value) in self.copies[(next % 2) as usize].iter().zip(&metrics.to_words()) {
            word.store(*value, Ordering::Relaxed);
        }
        self.published.store(next, Ordering::Release);
    }

    /// Returns the newest metrics.
    pub(crate) fn load(&self) -> Metrics {
        loop {
            let published = self.published.load(Ordering::Acquire);
            let words =
                self.copies[(published % 2) as usize].each_ref().map(|word| word.load(Ordering::Relaxed));
            fence(Ordering::Acquire);
            // This copy is overwritten only after the next publication.
            if self.published.load(Ordering::Relaxed) == published {
                return Metrics::from_words(words);
            }
        }
    }

    /// Publishes a report. The shard does not wait for a reader that holds the lock: the report is left out then.
    pub(crate) fn publish_report(&self, report: &Arc<ShardReport>) {
        if let Ok(mut published) = self.report.try_lock() {
            *published = Arc::clone(report);
        }
    }

    /// Returns the newest report.
    pub(crate) fn report(&self) -> Arc<ShardReport> {
        Arc::clone(&self.report.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_is_of_one_moment() {
        let shared = SharedMetrics::default();
        let all = |n: u64| Metrics::from_words([n; Metrics::WORDS]);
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
}
