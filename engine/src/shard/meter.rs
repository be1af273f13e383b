//! The shard's counters, published for programs at the end of each turn.

use super::Shard;
use super::turn::OpenWal;
use crate::mailbox::metrics::Metrics;
use tidelog_consensus::Role;

/// The counters that persist across openings of the WAL.
#[derive(Debug, Default)]
pub(super) struct Meter {
    /// Counters of earlier openings of the WAL, and those that the WAL does not keep.
    counted: Metrics,
    /// The number of this opening's durable writes that are in the histogram.
    writes_seen: u64,
}

impl Meter {
    /// Counts a change of a partition's leader or of this node's role.
    pub(super) fn leadership_changed(&mut self, role: Role) {
        self.counted.leadership_changes += 1;
        self.counted.elections_won += u64::from(role == Role::Leader);
    }

    /// Counts a failure of the WAL.
    pub(super) fn fenced(&mut self) {
        self.counted.fences += 1;
    }

    /// Records the duration of a durable write, if the WAL's last completion ended one.
    pub(super) fn log_completed(&mut self, life: &OpenWal) {
        let writes = life.wal.writes();
        if writes != self.writes_seen {
            self.writes_seen = writes;
            self.counted.durable_writes.add(life.wal.last_write());
        }
    }

    /// Keeps the counters of a WAL that is being closed.
    pub(super) fn wal_closes(&mut self, life: &OpenWal) {
        self.counted = self.with(life);
        self.writes_seen = 0;
    }

    /// Returns all counters, including those of the open WAL.
    fn with(&self, life: &OpenWal) -> Metrics {
        let (stats, scrubbed, mut all) = (life.wal.stats(), life.wal.scrubbed(), self.counted);
        all.records += stats.records;
        all.payload_bytes += stats.payload_bytes;
        all.log_bytes += stats.bytes;
        all.batches += stats.batches;
        all.syncs += stats.syncs;
        all.repaired += scrubbed.lost + scrubbed.moved;
        all
    }
}

impl Shard {
    /// Publishes the counters and the current gauges.
    pub(super) fn publish_metrics(&self) {
        let mut now = self.meter.counted;
        if let Some(life) = self.state.open() {
            now = self.meter.with(life);
            now.batches_in_flight = life.wal.stats().in_flight as u64;
            now.reads_waiting = (life.reads.waiting() + life.wal.stats().reads) as u64;
            now.peer_bytes_waiting = life.replicas.arrivals.bytes() as u64;
            now.disk_bytes = life.wal.disk_bytes();
        }
        let free = self.state.open().and_then(|life| life.wal.free_bytes());
        now.free_bytes = free.or(self.space.reported().map(|space| space.free_bytes)).unwrap_or(0);
        now.requests_waiting = (self.inbox.len() + self.commands.len()) as u64;
        now.reservations_waiting = self.reservations.waiting() as u64;
        (now.stalls, now.stalled_ms, now.pauses) = (self.disk.stalls(), self.disk.stalled_ms(), self.pauses);
        self.inbox.metrics.publish(&now);
    }
}
