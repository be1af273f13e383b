//! The shard's counters and histograms.

use crate::replica::ReplicaMetrics;
use crate::request::{Histogram, Metrics, ShardReport};
use crate::shard::lifecycle::open_wal::OpenWal;
use std::time::Duration;
use tidelog_consensus::Role;
use tidelog_types::filled;

/// A turn that takes this long, or begins this late, counts as lost time.
const SLOW_TURN: Duration = Duration::from_millis(20);

/// The slow turns and writes of one period between two reports.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::shard) struct Delays {
    /// The time of slow turns and of late beginnings.
    pub(in crate::shard) turns: Duration,
    pub(in crate::shard) longest_turn: Duration,
    pub(in crate::shard) writes: u64,
    pub(in crate::shard) slow_writes: u64,
    pub(in crate::shard) slow_write_time: Duration,
}

/// The counters that persist across openings of the WAL.
#[derive(Debug, Default)]
pub(in crate::shard) struct Meter {
    /// Counters of earlier openings of the WAL, and those that the WAL does not keep.
    counted: Metrics,
    /// The number of this opening's durable writes that are in the histogram.
    writes_seen: u64,
    /// The batches that are in the histogram, and their bytes.
    batches_seen: (u64, u64),
    /// The measures of earlier openings.
    measured: ReplicaMetrics,
    write_us: Histogram,
    turn_us: Histogram,
    batch_bytes: Histogram,
    last_turn: Duration,
    pub(in crate::shard) delays: Delays,
}

impl Meter {
    /// Counts a change of a partition's leader or of this node's role.
    pub(in crate::shard) fn leadership_changed(&mut self, role: Role) {
        self.counted.leadership_changes += 1;
        self.counted.elections_won += u64::from(role == Role::Leader);
    }

    /// Counts a failure of the WAL.
    pub(in crate::shard) fn failed(&mut self) {
        self.counted.wal_failures += 1;
    }

    /// Records the duration of a durable write, if the WAL's last completion ended one.
    pub(in crate::shard) fn wal_completed(&mut self, open: &OpenWal, slow: Duration) {
        let writes = open.wal.writes();
        if writes != self.writes_seen {
            self.writes_seen = writes;
            let time = open.wal.last_write();
            self.write_us.add_time(time);
            self.delays.writes += 1;
            if time >= slow {
                self.delays.slow_writes += 1;
                self.delays.slow_write_time += time;
            }
        }
    }

    pub(in crate::shard) fn wal_read(&mut self, bytes: usize) {
        self.counted.read_bytes += bytes as u64;
    }

    /// Records how late a turn begins. A long turn makes the next one late, which counts once.
    #[inline]
    pub(in crate::shard) fn turn_begins(&mut self, late: Duration) {
        if late >= SLOW_TURN || self.last_turn >= SLOW_TURN {
            let lost = late.max(self.last_turn);
            self.delays.turns += lost;
            self.delays.longest_turn = self.delays.longest_turn.max(lost);
        }
    }

    /// Records the duration of a turn, and the batches that it has submitted.
    #[inline]
    pub(in crate::shard) fn turn_ends(&mut self, took: Duration, now: &Metrics) {
        self.last_turn = took;
        self.turn_us.add_time(took);
        let (batches, bytes) = self.batches_seen;
        if now.batches > batches {
            self.batch_bytes.add((now.log_bytes - bytes) / (now.batches - batches), now.batches - batches);
            self.batches_seen = (now.batches, now.log_bytes);
        }
    }

    /// Returns a report with the histograms and the count of damage.
    pub(in crate::shard) fn report(&self, open: Option<&OpenWal>) -> ShardReport {
        let ReplicaMetrics { commit_us, apply_us, damage_found } =
            open.map_or(self.measured, |open| self.measures(open));
        let Meter { write_us, turn_us, batch_bytes, .. } = *self;
        filled!(ShardReport { commit_us, apply_us, damage_found, write_us, turn_us, batch_bytes })
    }

    fn measures(&self, open: &OpenWal) -> ReplicaMetrics {
        let (before, now, scrubbed) = (&self.measured, &open.outbox.measures, open.wal.scrubbed());
        // The replicas have counted the entries that scrubbing found lost.
        let harmless = scrubbed.moved + scrubbed.rewritten + scrubbed.superseded;
        ReplicaMetrics {
            commit_us: before.commit_us.with(&now.commit_us),
            apply_us: before.apply_us.with(&now.apply_us),
            damage_found: before.damage_found + now.damage_found + harmless,
        }
    }

    /// Keeps the counters of a WAL that is being closed.
    pub(in crate::shard) fn wal_closes(&mut self, open: &OpenWal) {
        self.counted = self.with(open);
        self.measured = self.measures(open);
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
    pub(in crate::shard) fn paused(&mut self) {
        self.counted.pauses += 1;
    }

    /// Returns all counters, and the gauges of the open WAL.
    #[inline]
    pub(in crate::shard) fn read(&self, open: Option<&OpenWal>) -> Metrics {
        let Some(open) = open else { return self.counted };
        let mut now = self.with(open);
        now.batches_in_flight = open.wal.stats().in_flight as u64;
        now.reads_waiting = (open.reads.waiting() + open.wal.stats().reads) as u64;
        now.peer_bytes_waiting = open.replicas.waiting_bytes() as u64;
        now.disk_bytes = open.wal.disk_bytes();
        now
    }
}
