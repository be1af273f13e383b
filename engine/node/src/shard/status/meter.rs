//! The shard's counters and histograms.
//!
//! The WAL's own counters start at zero each time that the WAL is opened, so the meter adds them to the totals that it
//! saved when the WAL was last closed.

use crate::replica::ReplicaMetrics;
use crate::request::{Histogram, Metrics, ShardReport, Storage};
use crate::shard::disk_watch::DiskWatch;
use crate::shard::open_wal::OpenWal;
use std::time::Duration;
use tidelog_consensus::Role;
use tidelog_types::{Monotonic, filled};

/// A tick that takes this long, or starts this late, counts as lost time.
const SLOW_TICK: Duration = Duration::from_millis(20);

/// The slow ticks and slow writes in the period between two reports.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::shard) struct Delays {
    /// The time lost to ticks that were slow or started late.
    pub(in crate::shard) slow_tick_time: Duration,
    pub(in crate::shard) longest_tick: Duration,
    pub(in crate::shard) writes: u64,
    pub(in crate::shard) slow_writes: u64,
    pub(in crate::shard) slow_write_time: Duration,
}

/// The shard's counters, which keep accumulating when the WAL is reopened.
#[derive(Debug, Default)]
pub(in crate::shard) struct Meter {
    /// The metrics as of the last update. Counters that do not come from the WAL are always up to date.
    current: Metrics,
    /// Whether the metrics may have changed since the last update, even if the WAL has submitted no batch.
    is_stale: bool,
    /// The metrics at the time when the WAL was last closed.
    at_last_close: Metrics,
    /// The number of durable writes since the WAL was opened that have been added to the histogram.
    writes_seen: u64,
    /// The bytes written since the WAL was opened, as of the last update.
    bytes_seen: u64,
    /// The replicas' metrics from before the WAL was last reopened.
    earlier_replica_metrics: ReplicaMetrics,
    write_us: Histogram,
    tick_us: Histogram,
    batch_bytes: Histogram,
    last_tick_us: u64,
    lost_time: Duration,
    pub(in crate::shard) delays: Delays,
}

impl Meter {
    /// Counts a change of a partition's leader or of this node's role.
    pub(in crate::shard) fn on_leadership_change(&mut self, role: Role) {
        self.current.leadership_changes += 1;
        self.current.elections_won += u64::from(role == Role::Leader);
    }

    /// Counts a failure of the WAL.
    pub(in crate::shard) fn on_wal_failure(&mut self) {
        self.current.wal_failures += 1;
    }

    /// Records the duration of a durable write, if the WAL's last I/O completion finished one.
    #[inline]
    pub(in crate::shard) fn on_wal_completion(&mut self, open: &OpenWal, slow_threshold: Duration) {
        self.is_stale = true;
        let writes = open.wal.write_count();
        if writes != self.writes_seen {
            self.writes_seen = writes;
            let write_duration = open.wal.last_write_duration();
            self.write_us.add_time(write_duration);
            self.delays.writes += 1;
            if write_duration >= slow_threshold {
                self.delays.slow_writes += 1;
                self.delays.slow_write_time += write_duration;
            }
        }
    }

    pub(in crate::shard) fn on_wal_read(&mut self, bytes: usize) {
        self.current.read_bytes += bytes as u64;
    }

    /// Records that queued reads were served.
    pub(in crate::shard) fn on_reads_served(&mut self) {
        self.is_stale = true;
    }

    /// Records how late a tick starts. A long tick makes the next one late, and that delay is counted only once.
    #[inline]
    pub(in crate::shard) fn on_tick_start(&mut self, lateness: Duration) {
        let lost_time = lateness.max(Duration::from_micros(self.last_tick_us));
        self.lost_time = lost_time;
        if lost_time >= SLOW_TICK {
            self.delays.slow_tick_time += lost_time;
            self.delays.longest_tick = self.delays.longest_tick.max(lost_time);
        }
    }

    /// The lateness of the current tick, or the duration of the previous one if that is longer.
    #[inline]
    pub(in crate::shard) fn lost_time(&self) -> Duration {
        self.lost_time
    }

    /// Records the duration of a tick.
    #[inline]
    pub(in crate::shard) fn on_tick_end(&mut self, started_at: Monotonic, now: Monotonic) {
        self.last_tick_us = now.0.saturating_sub(started_at.0) / 1000;
        self.tick_us.add(self.last_tick_us, 1);
    }

    /// Returns a report with the histograms, the storage statistics and the corruption count.
    pub(in crate::shard) fn report(&self, open: Option<&OpenWal>) -> ShardReport {
        let ReplicaMetrics {
            commit_us,
            apply_us,
            corruption_found,
            snapshots,
            snapshot_bytes,
            failed_snapshots,
        } = open.map_or(self.earlier_replica_metrics, |open| self.replica_metrics(open));
        let Meter { write_us, tick_us, batch_bytes, .. } = *self;
        let stats = open.map(|open| open.wal.stats()).unwrap_or_default();
        let storage = filled!(Storage {
            live_bytes: stats.live_bytes,
            garbage_bytes: stats.garbage_bytes,
            unsorted_bytes: stats.unsorted_bytes,
            sorted_segments: stats.sorted_segments as u64,
            is_rewriting: stats.is_rewriting,
            rewrites: stats.rewrites,
            rewrite_read_bytes: stats.rewrite_read_bytes,
            rewrite_written_bytes: stats.rewrite_written_bytes,
            checkpoint_bytes: stats.checkpoint_bytes,
        });
        filled!(ShardReport {
            storage,
            commit_us,
            apply_us,
            corruption_found,
            snapshots,
            snapshot_bytes,
            failed_snapshots,
            write_us,
            tick_us,
            batch_bytes
        })
    }

    fn replica_metrics(&self, open: &OpenWal) -> ReplicaMetrics {
        let earlier_metrics = &self.earlier_replica_metrics;
        let current_metrics = &open.outbox.metrics;
        let scrub_stats = open.wal.scrub_stats();
        // The scrubber verifies the WAL's files in the background. Add only its findings that cost no entry, because
        // the replicas have already counted the entries that it found to be lost.
        let harmless_corruptions = scrub_stats.moved + scrub_stats.rewritten + scrub_stats.superseded;
        ReplicaMetrics {
            commit_us: earlier_metrics.commit_us.merged(&current_metrics.commit_us),
            apply_us: earlier_metrics.apply_us.merged(&current_metrics.apply_us),
            corruption_found: earlier_metrics.corruption_found
                + current_metrics.corruption_found
                + harmless_corruptions,
            snapshots: earlier_metrics.snapshots + current_metrics.snapshots,
            snapshot_bytes: earlier_metrics.snapshot_bytes + current_metrics.snapshot_bytes,
            failed_snapshots: earlier_metrics.failed_snapshots + current_metrics.failed_snapshots,
        }
    }

    /// Saves the counters of a WAL that is being closed.
    pub(in crate::shard) fn on_wal_close(&mut self, open: &OpenWal) {
        self.update(Some(open), 0);
        self.count_repairs(open);
        self.at_last_close = self.current;
        self.earlier_replica_metrics = self.replica_metrics(open);
        (self.writes_seen, self.bytes_seen) = (0, 0);
    }

    fn count_repairs(&mut self, open: &OpenWal) {
        self.current.repaired =
            self.at_last_close.repaired + open.wal.scrub_stats().lost + open.wal.scrub_stats().moved;
    }

    /// Counts a pause of the process, that is, a long time in which it did not run, for example while it was suspended.
    pub(in crate::shard) fn on_pause(&mut self) {
        self.current.pauses += 1;
    }

    /// Whether the metrics must be updated. `written_bytes` is the total that the open WAL has submitted.
    #[inline]
    pub(in crate::shard) fn is_stale(&self, written_bytes: u64) -> bool {
        self.is_stale || written_bytes != self.bytes_seen
    }

    /// Whether `published` includes all of the WAL's I/O and everything that this meter has counted.
    pub(in crate::shard) fn is_current(&self, published: &Metrics, open: &OpenWal) -> bool {
        let stats = open.wal.stats();
        let baseline = &self.at_last_close;
        *published == self.current
            && (published.batches, published.syncs)
                == (baseline.batches + stats.batches, baseline.syncs + stats.syncs)
    }

    /// Updates the disk metrics, which are refreshed only during housekeeping.
    pub(in crate::shard) fn update_disk_metrics(&mut self, open: Option<&OpenWal>, disk: &DiskWatch) {
        open.into_iter().for_each(|open| self.count_repairs(open));
        let metrics = &mut self.current;
        let wal_free_bytes = open.and_then(|open| open.wal.free_bytes());
        metrics.free_bytes =
            wal_free_bytes.or(disk.space.last_report().map(|space| space.free_bytes)).unwrap_or(0);
        metrics.disk_bytes = open.map_or(0, |open| open.wal.disk_bytes());
        metrics.peer_bytes_waiting = open.map_or(0, |open| open.replicas.peer_inbox.backlog_bytes() as u64);
        (metrics.stalls, metrics.stalled_ms) = (disk.health.stalls(), disk.health.stalled_ms());
    }

    /// Updates the metrics that appends and reads change, and returns all metrics.
    #[inline]
    pub(in crate::shard) fn update(&mut self, open: Option<&OpenWal>, requests_waiting: usize) -> &Metrics {
        let metrics = &mut self.current;
        let baseline = &self.at_last_close;
        metrics.requests_waiting = requests_waiting as u64;
        // A queue may drain without any I/O, so the metrics stay stale while requests or reads are waiting.
        self.is_stale = requests_waiting > 0;
        let Some(open) = open else {
            (metrics.batches_in_flight, metrics.reads_waiting) = (0, 0);
            return metrics;
        };
        let stats = open.wal.stats();
        let batches = baseline.batches + stats.batches;
        if batches > metrics.batches {
            // Only totals are known, so each new batch is recorded with the mean size of the new batches.
            self.batch_bytes.add(
                (stats.bytes - self.bytes_seen) / (batches - metrics.batches),
                batches - metrics.batches,
            );
        }
        self.bytes_seen = stats.bytes;
        metrics.batches = batches;
        metrics.records = baseline.records + stats.records;
        metrics.payload_bytes = baseline.payload_bytes + stats.payload_bytes;
        metrics.log_bytes = baseline.log_bytes + stats.bytes;
        metrics.syncs = baseline.syncs + stats.syncs;
        metrics.batches_in_flight = stats.in_flight as u64;
        metrics.reads_waiting = (open.reads.queued_count() + stats.reads) as u64;
        self.is_stale |= metrics.reads_waiting > 0;
        metrics
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_stay_stale_until_they_are_updated_with_empty_queues() {
        let mut meter = Meter::default();
        meter.on_reads_served();
        for requests_waiting in [1, 0] {
            assert!(meter.is_stale(0));
            meter.update(None, requests_waiting);
        }
        assert_eq!([0, 4096].map(|written_bytes| meter.is_stale(written_bytes)), [false, true]);
    }
}
