//! Shares a shard's counters and gauges with other threads, as a plain value.
//!
//! A shard publishes its metrics after each event-loop tick that changes them, alternating between two copies (a
//! double-buffered seqlock). A reader takes the latest complete copy. Neither side blocks the other: a reader retries
//! only if the shard has published in the meantime. Publishing costs one store per metric. The shard's detailed
//! report ([`ShardReport`]) is larger, so it is published under a lock, and only once a second.

use crate::mailbox::handle_counters::{Caller, CallerCounts};
use crate::request::{ArchiveReport, ErrorKind, KafkaReport, Metrics, RequestKind, ShardReport};
use std::sync::atomic::{AtomicU64, Ordering, fence};
use std::sync::{Arc, Mutex, PoisonError};

/// The metrics of one shard, written by the shard and read by any thread.
#[derive(Debug, Default)]
pub(crate) struct SharedMetrics {
    /// The number of publications so far. Its parity selects the latest copy.
    sequence: AtomicU64,
    copies: [[AtomicU64; Metrics::WORDS]; 2],
    report: Mutex<Arc<ShardReport>>,
    /// The requests that other threads have rejected since the shard's last report, and that the shard never saw.
    rejections: Mutex<CallerCounts>,
    /// A report of the Kafka gateway that the shard has not taken yet.
    kafka_report: Mutex<Option<KafkaReport>>,
    /// The last report of the archive. It is `None` if the node runs no archive.
    archive_report: Mutex<Option<ArchiveReport>>,
}

impl SharedMetrics {
    /// Publishes the metrics. Only one thread may call this.
    #[inline]
    pub(crate) fn publish(&self, metrics: &Metrics) {
        let next_sequence = self.sequence.load(Ordering::Relaxed) + 1;
        // With this fence, a reader that sees any word written below also sees the sequence number of the previous
        // publication, and so notices that the copy it was reading is being overwritten.
        fence(Ordering::Release);
        for (word, value) in self.copies[(next_sequence % 2) as usize].iter().zip(metrics.words()) {
            word.store(*value, Ordering::Relaxed);
        }
        self.sequence.store(next_sequence, Ordering::Release);
    }

    /// Returns the newest metrics.
    pub(crate) fn load(&self) -> Metrics {
        loop {
            let sequence = self.sequence.load(Ordering::Acquire);
            let words =
                self.copies[(sequence % 2) as usize].each_ref().map(|word| word.load(Ordering::Relaxed));
            fence(Ordering::Acquire);
            // This copy is overwritten only after the next publication, so an unchanged sequence means an intact read.
            if self.sequence.load(Ordering::Relaxed) == sequence {
                return Metrics::from_words(words);
            }
        }
    }

    /// Publishes a report. If a reader holds the lock, the report is skipped so that the shard never blocks.
    pub(crate) fn publish_report(&self, report: &Arc<ShardReport>) {
        if let Ok(mut published) = self.report.try_lock() {
            *published = Arc::clone(report);
        }
    }

    /// Counts a request that was rejected before it reached the shard.
    pub(crate) fn count_rejection(&self, caller: Caller, kind: RequestKind, error: ErrorKind) {
        let counts = &mut self.rejections.lock().unwrap_or_else(PoisonError::into_inner)[caller as usize];
        counts.add_requests(kind, 1);
        counts.add_errors(error, 1);
    }

    /// Takes the counted rejections. If another thread holds the lock, they are left for the next call.
    pub(crate) fn take_rejections(&self) -> CallerCounts {
        self.rejections.try_lock().map(|mut counts| std::mem::take(&mut *counts)).unwrap_or_default()
    }

    /// Leaves a report of the Kafka gateway for the shard to include in its own.
    pub(crate) fn publish_kafka_report(&self, report: KafkaReport) {
        *self.kafka_report.lock().unwrap_or_else(PoisonError::into_inner) = Some(report);
    }

    /// Takes the gateway's report, unless there is no new one or the gateway holds the lock.
    pub(crate) fn take_kafka_report(&self) -> Option<KafkaReport> {
        self.kafka_report.try_lock().ok()?.take()
    }

    /// Leaves a report of the archive for the shard to include in its own.
    pub(crate) fn publish_archive_report(&self, report: ArchiveReport) {
        *self.archive_report.lock().unwrap_or_else(PoisonError::into_inner) = Some(report);
    }

    /// Returns the archive's last report. The archive holds the lock only to replace it.
    pub(crate) fn archive_report(&self) -> Option<ArchiveReport> {
        self.archive_report.lock().unwrap_or_else(PoisonError::into_inner).clone()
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
    fn load_never_returns_torn_metrics() {
        let shared = SharedMetrics::default();
        // All words of a publication are equal, so a mix of two publications is easy to detect.
        let uniform = |n: u64| Metrics::from_words([n; Metrics::WORDS]);
        std::thread::scope(|scope| {
            scope.spawn(|| (1..=300_000).for_each(|n| shared.publish(&uniform(n))));
            let mut last_seen = 0;
            while last_seen < 300_000 {
                let metrics = shared.load();
                assert_eq!(metrics, uniform(metrics.records), "torn read");
                assert!(metrics.records >= last_seen, "the metrics went backwards");
                last_seen = metrics.records;
            }
        });
    }
}
