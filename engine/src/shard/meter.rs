//! The shard's counters, published for programs at the end of each turn.

use super::open_wal::OpenWal;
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
    pub(super) fn failed(&mut self) {
        self.counted.wal_failures += 1;
    }

    /// Records the duration of a durable write, if the WAL's last completion ended one.
    pub(super) fn wal_completed(&mut self, open: &OpenWal) {
        let writes = open.wal.writes();
        if writes != self.writes_seen {
            self.writes_seen = writes;
            self.counted.durable_writes.add(open.wal.last_write());
        }
    }

    /// Keeps the counters of a WAL that is being closed.
    pub(super) fn wal_closes(&mut self, open: &OpenWal) {
        self.counted = self.with(open);
        self.writes_seen = 0;
    }

    /// Returns all counters, including those of the open WAL.
    #[inline]
    fn with(&self, open: &OpenWal) -> Metrics {
        let (stats, scrubbed, mut all) = (open.wal.stats(), open.wal.scrubbed(), self.counted);
        all.records += stats.records;
        all.payload_bytes += stats.payload_bytes;
        all.log_bytes += stats.bytes;
        all.batches += stats.batches;
        all.syncs += stats.syncs;
        all.repaired += scrubbed.lost + scrubbed.moved;
        all
    }

    /// Counts a pause of the process.
    pub(super) fn paused(&mut self) {
        self.counted.pauses += 1;
    }

    pub(super) fn pauses(&self) -> u64 {
        self.counted.pauses
    }

    /// Returns all counters, and the gauges of the open WAL.
    #[inline]
    pub(super) fn read(&self, open: Option<&OpenWal>) -> Metrics {
        let Some(open) = open else { return self.counted };
        let mut now = self.with(open);
        now.batches_in_flight = open.wal.stats().in_flight as u64;
        now.reads_waiting = (open.reads.waiting() + open.wal.stats().reads) as u64;
        now.peer_bytes_waiting = open.replicas.waiting_bytes() as u64;
        now.disk_bytes = open.wal.disk_bytes();
        now
    }
}
