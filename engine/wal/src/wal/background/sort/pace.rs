//! The pace of a pass beside the traffic, and of the traffic beside a pass that is behind.
//!
//! A pass reads twice as fast as the WAL writes, and at least [`RATE_MIN`]. It is not limited while appends pause, or
//! while it is urgent. Above twice the budget the same ratio limits the appends, as long as the pass advances.
//!
//! A pass writes a whole buffer between two reads, and a batch's flush waits for all that the device has taken before. So
//! writes have an account of their own, at twice the rates of the reads.

use core::time::Duration;
use tidelog_types::Monotonic;
use tidelog_types::limits::BATCH_BYTES_MAX;

/// Bytes per second that a pass may read in any case.
const RATE_MIN: u64 = 16 << 20;
/// The bytes that a pass reads for each byte of traffic.
const TIMES: i64 = 2;
/// Either side may be ahead by this many bytes of reads.
const LEAD_MAX: i64 = 2 * TIMES * BATCH_BYTES_MAX as i64;
/// The least bytes of work in one turn. After a larger batch, a turn does twice its bytes.
const TURN_BYTES_MIN: usize = 256 << 10;
/// The disk is free for a pass after this time without traffic.
const IDLE_AFTER: Duration = Duration::from_millis(100);
/// Appends pause if less than so many bytes come in this time. Leases and snapshots write to the quietest WAL.
const PAUSED_AFTER: Duration = Duration::from_secs(5);
const TRICKLE_BYTES: u64 = 256 << 10;
/// A pass that has read nothing for this long holds no append back.
const STALLED_AFTER: Duration = Duration::from_secs(1);

/// The account of one kind of operation against the traffic. It runs at `FACTOR` times the rates of reads.
#[derive(Debug)]
struct Account<const FACTOR: u32> {
    /// The bytes that the pass owes the traffic, or has done in advance if it is negative.
    owed: i64,
    /// The time at which the last operation began, and from which the next may begin at the least rate.
    last_at: Monotonic,
    next_at: Monotonic,
}

impl<const FACTOR: u32> Account<FACTOR> {
    const fn new(now: Monotonic) -> Self {
        Account { owed: 0, last_at: now, next_at: now }
    }

    #[inline]
    fn earn(&mut self, traffic_bytes: u64, most: i64) {
        self.owed = most.min(self.owed + i64::from(FACTOR) * TIMES * traffic_bytes.cast_signed());
    }

    fn spend(&mut self, bytes: usize, now: Monotonic) {
        self.owed = (self.owed - bytes as i64).max(-(bytes as i64));
        let time = Duration::from_nanos(bytes as u64 * 1_000_000_000 / RATE_MIN) / FACTOR;
        (self.last_at, self.next_at) = (now, now.after(time));
    }

    fn free_from(&self, traffic_at: Monotonic) -> Monotonic {
        if self.owed >= 0 { self.last_at } else { self.next_at.min(traffic_at.after(IDLE_AFTER)) }
    }
}

/// The reads and the writes of a pass, against the traffic.
#[derive(Debug)]
pub(super) struct Pace {
    reads: Account<1>,
    writes: Account<2>,
    /// The time and the length of the last batch of traffic.
    traffic_at: Monotonic,
    traffic_bytes: usize,
    /// The last time at which the traffic reached [`TRICKLE_BYTES`], and the bytes since then.
    busy_at: Monotonic,
    trickled: u64,
}

impl Pace {
    pub(super) const fn new(now: Monotonic) -> Pace {
        Pace {
            reads: Account::new(now),
            writes: Account::new(now),
            traffic_at: now,
            traffic_bytes: 0,
            busy_at: now,
            trickled: 0,
        }
    }

    /// Counts a batch that somebody waits for. Writes save nothing up beyond the share of one batch.
    #[inline]
    pub(super) fn note_traffic(&mut self, bytes: u64, now: Monotonic) {
        self.reads.earn(bytes, LEAD_MAX);
        self.writes.earn(bytes, 2 * TIMES * bytes.cast_signed());
        (self.traffic_at, self.traffic_bytes) = (now, bytes as usize); // a batch
        self.trickled += bytes;
        if self.trickled >= TRICKLE_BYTES {
            (self.busy_at, self.trickled) = (now, 0);
        }
    }

    /// Begins a pass, which owes nothing for earlier traffic.
    pub(super) const fn begin(&mut self) {
        self.reads.owed = 0;
    }

    pub(super) fn note_read(&mut self, bytes: usize, now: Monotonic) {
        self.reads.spend(bytes, now);
    }

    pub(super) fn note_write(&mut self, bytes: usize, now: Monotonic) {
        self.writes.spend(bytes, now);
    }

    /// The time from which a pass that is not urgent may read.
    pub(super) fn read_from(&self) -> Monotonic {
        self.reads.free_from(self.traffic_at)
    }

    /// The time from which a pass that is not urgent may write.
    pub(super) fn write_from(&self) -> Monotonic {
        self.writes.free_from(self.traffic_at)
    }

    /// The bytes of work for one turn.
    pub(super) fn turn_bytes(&self) -> usize {
        TURN_BYTES_MIN.max(2 * self.traffic_bytes)
    }

    /// The time from which appends pause, unless there is further traffic.
    pub(super) fn paused_from(&self) -> Monotonic {
        self.busy_at.after(PAUSED_AFTER)
    }

    /// The time until which appends wait for a pass that is far behind, unless it reads earlier.
    pub(super) fn holds_until(&self) -> Option<Monotonic> {
        (self.reads.owed >= LEAD_MAX / 2).then(|| self.reads.last_at.after(STALLED_AFTER))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    /// One small batch a second kept the garbage and the spares of a WAL for ever.
    #[test]
    fn a_trickle_does_not_put_the_pause_off() {
        let (mut pace, second) = (Pace::new(Monotonic(0)), |n: u64| Monotonic(n * 1_000_000_000));
        pace.note_traffic(MIB as u64, second(1));
        (2..10).for_each(|n| pace.note_traffic(4096, second(n)));
        assert_eq!(pace.paused_from(), second(6));
        (0..64).for_each(|_| pace.note_traffic(4096, second(10)));
        assert_eq!(pace.paused_from(), second(15));
    }

    #[test]
    fn a_pass_reads_twice_the_traffic_or_its_least_rate() {
        let mut pace = Pace::new(Monotonic(0));
        pace.note_read(MIB, Monotonic(0));
        assert_eq!(pace.read_from(), Monotonic(62_500_000));
        pace.note_traffic(MIB as u64 / 4, Monotonic(1));
        assert_eq!(pace.read_from(), Monotonic(62_500_000));
        pace.note_traffic(MIB as u64 / 4, Monotonic(2));
        assert_eq!((pace.read_from(), pace.turn_bytes()), (Monotonic(0), MIB / 2));
    }

    #[test]
    fn a_pass_writes_four_times_the_traffic_and_saves_nothing_up() {
        let mut pace = Pace::new(Monotonic(0));
        (0..99).for_each(|_| pace.note_traffic(MIB as u64 / 8, Monotonic(0)));
        pace.note_write(MIB, Monotonic(0));
        assert_eq!(pace.write_from(), Monotonic(31_250_000));
        pace.note_traffic(MIB as u64 / 8, Monotonic(1));
        assert_eq!(pace.write_from(), Monotonic(0));
    }

    #[test]
    fn appends_wait_only_for_a_pass_that_is_behind_and_advances() {
        let mut pace = Pace::new(Monotonic(0));
        pace.note_traffic(3 * MIB as u64, Monotonic(1));
        assert_eq!(pace.holds_until(), None);
        pace.note_traffic(MIB as u64, Monotonic(2));
        assert_eq!(pace.holds_until(), Some(Monotonic(0).after(STALLED_AFTER)));
        pace.note_read(MIB, Monotonic(3));
        assert_eq!(pace.holds_until(), None);
    }
}
