//! The shard's counters and histograms.

use crate::replica::ReplicaMetrics;
use crate::request::{Histogram, Metrics, ShardReport, Storage};
use crate::shard::disk_watch::DiskWatch;
use crate::shard::lifecycle::open_wal::OpenWal;
use std::time::Duration;
use tidelog_consensus::Role;
use tidelog_types::{Monotonic, filled};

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
    /// The metrics as of the last update. Counters that the WAL does not keep are always current.
    counted: Metrics,
    /// The metrics at the end of the last opening of the WAL.
    before: Metrics,
    /// The number of this opening's durable writes that are in the histogram.
    writes_seen: u64,
    /// The bytes that this opening had written at the last update.
    bytes_seen: u64,
    /// The measures of earlier openings.
    measured: ReplicaMetrics,
    write_us: Histogram,
    turn_us: Histogram,
    batch_bytes: Histogram,
    last_turn_us: u64,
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
    #[inline]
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
        let lost = late.max(Duration::from_micros(self.last_turn_us));
        if lost >= SLOW_TURN {
            self.delays.turns += lost;
            self.delays.longest_turn = self.delays.longest_turn.max(lost);
        }
    }

    /// Records the duration of a turn.
    #[inline]
    pub(in crate::shard) fn turn_ends(&mut self, began: Monotonic, now: Monotonic) {
        self.last_turn_us = now.0.saturating_sub(began.0) / 1000;
        self.turn_us.add(self.last_turn_us, 1);
    }

    /// Returns a report with the histograms, the state of the files and the count of damage.
    pub(in crate::shard) fn report(&self, open: Option<&OpenWal>) -> ShardReport {
        let ReplicaMetrics { commit_us, apply_us, damage_found } =
            open.map_or(self.measured, |open| self.measures(open));
        let Meter { write_us, turn_us, batch_bytes, .. } = *self;
        let stats = open.map(|open| open.wal.stats()).unwrap_or_default();
        let storage = filled!(Storage {
            live_bytes: stats.live_bytes,
            garbage_bytes: stats.garbage_bytes,
            unsorted_bytes: stats.unsorted_bytes,
            sorted_files: stats.sorted_files as u64,
            is_passing: stats.is_passing,
            passes: stats.passes,
            pass_read_bytes: stats.sort_read_bytes,
            pass_written_bytes: stats.sorted_bytes,
            checkpoint_bytes: stats.checkpoint_bytes,
        });
        filled!(ShardReport { storage, commit_us, apply_us, damage_found, write_us, turn_us, batch_bytes })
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
        self.update(Some(open), 0);
        self.count_repairs(open);
        self.before = self.counted;
        self.measured = self.measures(open);
        (self.writes_seen, self.bytes_seen) = (0, 0);
    }

    fn count_repairs(&mut self, open: &OpenWal) {
        self.counted.repaired = self.before.repaired + open.wal.scrubbed().lost + open.wal.scrubbed().moved;
    }

    /// Counts a pause of the process.
    pub(in crate::shard) fn paused(&mut self) {
        self.counted.pauses += 1;
    }

    /// Whether the WAL has submitted a batch since the last update.
    #[inline]
    pub(in crate::shard) fn lacks_batches(&self, open: &OpenWal) -> bool {
        open.wal.written_bytes() != self.bytes_seen
    }

    /// Whether `published` has all I/O of the WAL, and all that was counted here.
    pub(in crate::shard) fn is_current(&self, published: &Metrics, open: &OpenWal) -> bool {
        let (stats, before) = (open.wal.stats(), &self.before);
        *published == self.counted
            && (published.batches, published.syncs)
                == (before.batches + stats.batches, before.syncs + stats.syncs)
    }

    /// Updates the metrics that only the housekeeping follows.
    pub(in crate::shard) fn read_disk(&mut self, open: Option<&OpenWal>, disk: &DiskWatch) {
        open.into_iter().for_each(|open| self.count_repairs(open));
        let (now, free) = (&mut self.counted, open.and_then(|open| open.wal.free_bytes()));
        now.free_bytes = free.or(disk.space.reported().map(|space| space.free_bytes)).unwrap_or(0);
        now.disk_bytes = open.map_or(0, |open| open.wal.disk_bytes());
        now.peer_bytes_waiting = open.map_or(0, |open| open.replicas.waiting_bytes() as u64);
        (now.stalls, now.stalled_ms) = (disk.health.stalls(), disk.health.stalled_ms());
    }

    /// Updates the metrics that appends and reads change, and returns all.
    #[inline(always)]
    pub(in crate::shard) fn update(&mut self, open: Option<&OpenWal>, requests_waiting: usize) -> &Metrics {
        let (now, before) = (&mut self.counted, &self.before);
        now.requests_waiting = requests_waiting as u64;
        let Some(open) = open else {
            (now.batches_in_flight, now.reads_waiting) = (0, 0);
            return now;
        };
        let stats = open.wal.stats();
        let batches = before.batches + stats.batches;
        if batches > now.batches {
            self.batch_bytes
                .add((stats.bytes - self.bytes_seen) / (batches - now.batches), batches - now.batches);
        }
        self.bytes_seen = stats.bytes;
        now.batches = batches;
        now.records = before.records + stats.records;
        now.payload_bytes = before.payload_bytes + stats.payload_bytes;
        now.log_bytes = before.log_bytes + stats.bytes;
        now.syncs = before.syncs + stats.syncs;
        now.batches_in_flight = stats.in_flight as u64;
        now.reads_waiting = (open.reads.waiting() + stats.reads) as u64;
        now
    }
}
