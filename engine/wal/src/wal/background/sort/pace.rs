//! The pace of a pass beside the traffic, and of the traffic beside a pass that is behind.
//!
//! A pass reads twice as fast as the WAL writes, and at least [`RATE_MIN`]. It is not limited while appends pause, or
//! while it is urgent. Above twice the budget the same ratio limits the appends, as long as the pass advances.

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
/// Appends pause after this time without traffic.
const PAUSED_AFTER: Duration = Duration::from_secs(5);
/// A pass that has read nothing for this long holds no append back.
const STALLED_AFTER: Duration = Duration::from_secs(1);

/// The account of reads against traffic.
#[derive(Debug)]
pub(super) struct Pace {
    /// The bytes that the pass owes the traffic, or has read in advance if it is negative.
    owed: i64,
    /// The time at which the last read began, and from which the next may begin at the least rate.
    read_at: Monotonic,
    next_at: Monotonic,
    /// The time and the length of the last batch of traffic.
    traffic_at: Monotonic,
    traffic_bytes: usize,
}

impl Pace {
    pub(super) const fn new(now: Monotonic) -> Pace {
        Pace { owed: 0, read_at: now, next_at: now, traffic_at: now, traffic_bytes: 0 }
    }

    /// Counts a batch that somebody waits for.
    #[inline]
    pub(super) fn note_traffic(&mut self, bytes: u64, now: Monotonic) {
        self.owed = LEAD_MAX.min(self.owed + TIMES * bytes.cast_signed());
        (self.traffic_at, self.traffic_bytes) = (now, bytes as usize); // a batch
    }

    /// Begins a pass, which owes nothing for earlier traffic.
    pub(super) const fn begin(&mut self) {
        self.owed = 0;
    }

    pub(super) fn note_read(&mut self, bytes: usize, now: Monotonic) {
        self.owed = (self.owed - bytes as i64).max(-(bytes as i64));
        (self.read_at, self.next_at) =
            (now, now.after(Duration::from_nanos(bytes as u64 * 1_000_000_000 / RATE_MIN)));
    }

    /// The time from which a pass that is not urgent may read.
    pub(super) fn read_from(&self) -> Monotonic {
        if self.owed >= 0 { self.read_at } else { self.next_at.min(self.traffic_at.after(IDLE_AFTER)) }
    }

    /// The bytes of work for one turn.
    pub(super) fn turn_bytes(&self) -> usize {
        TURN_BYTES_MIN.max(2 * self.traffic_bytes)
    }

    /// The time from which appends pause, unless there is further traffic.
    pub(super) fn paused_from(&self) -> Monotonic {
        self.traffic_at.after(PAUSED_AFTER)
    }

    /// The time until which appends wait for a pass that is far behind, unless it reads earlier.
    pub(super) fn holds_until(&self) -> Option<Monotonic> {
        (self.owed >= LEAD_MAX / 2).then(|| self.read_at.after(STALLED_AFTER))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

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
