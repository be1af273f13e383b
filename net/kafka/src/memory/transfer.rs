//! [`Transfer`] decides whether a client sends a request, or reads a response, fast enough.
//!
//! A hostile client cannot be told from one on a narrow link, so there are two standards. The lenient one always
//! applies, and the strict one only while another connection waits for the memory.

use std::time::Duration;
use tidelog_types::Monotonic;

/// A transfer expires if it makes no progress for this long, or falls this far behind [`BYTES_PER_SECOND_MIN`].
const TIMEOUT: Duration = Duration::from_secs(60);
const BYTES_PER_SECOND_MIN: usize = 1 << 10;
/// A transfer is late if it makes no progress for this long, or falls this far behind the pace at which all of it would
/// take [`DURATION_MAX`]. So however slowly a client sends or reads, it holds contended memory for at most the sum
/// of the two.
const GRACE: Duration = Duration::from_secs(2);
const DURATION_MAX: Duration = Duration::from_secs(8);

/// The direction of a transfer. A connection has at most one transfer in each.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Direction {
    Inbound,
    Outbound,
}

/// The progress of a request or response for which the gateway has had to wait.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Transfer {
    total_bytes: usize,
    done_bytes: usize,
    started_at: Monotonic,
    progressed_at: Monotonic,
}

impl Transfer {
    pub(crate) fn new(total_bytes: usize, now: Monotonic) -> Transfer {
        Transfer { total_bytes, done_bytes: 0, started_at: now, progressed_at: now }
    }

    /// Records that `done_bytes` have been transferred so far.
    pub(crate) fn advance(&mut self, done_bytes: usize, now: Monotonic) {
        if done_bytes > self.done_bytes {
            (self.done_bytes, self.progressed_at) = (done_bytes, now);
        }
    }

    /// The time at which the connection is closed even if nobody needs its memory, unless it makes progress.
    pub(crate) fn expires_at(&self) -> Monotonic {
        self.on_schedule_until(Duration::from_secs((self.done_bytes / BYTES_PER_SECOND_MIN) as u64))
            .after(TIMEOUT)
    }

    /// Whether the connection may be closed for its memory.
    pub(crate) fn is_late(&self, now: Monotonic) -> bool {
        let done_fraction = self.done_bytes as f64 / self.total_bytes.max(1) as f64;
        now >= self.on_schedule_until(DURATION_MAX.mul_f64(done_fraction)).after(GRACE)
    }

    /// Returns the time until which the transfer was on schedule, if the bytes so far were allowed to take `earned`.
    /// It is never after the last progress, so a fast start does not excuse a later pause.
    fn on_schedule_until(&self, earned: Duration) -> Monotonic {
        self.started_at.after(earned).min(self.progressed_at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Moves 1 MiB, `burst_bytes` at once and then `bytes_per_second`. Returns the first second in which the transfer
    /// is late, and the first in which it has expired.
    fn late_and_expired(burst_bytes: usize, bytes_per_second: usize) -> [Option<usize>; 2] {
        let mut transfer = Transfer::new(1 << 20, Monotonic(0));
        let mut first_seconds = [None; 2];
        for second in (0..1000).take_while(|second| burst_bytes + second * bytes_per_second < 1 << 20) {
            let now = Monotonic(0).after(Duration::from_secs(second as u64));
            transfer.advance(burst_bytes + second * bytes_per_second, now);
            first_seconds[0] = first_seconds[0].or(transfer.is_late(now).then_some(second));
            first_seconds[1] = first_seconds[1].or((now >= transfer.expires_at()).then_some(second));
        }
        first_seconds
    }

    #[test]
    fn no_pace_holds_contended_memory_for_more_than_ten_seconds() {
        assert_eq!(late_and_expired(0, 0), [Some(2), Some(60)]);
        assert_eq!(late_and_expired(1_000_000, 0), [Some(2), Some(60)]);
        assert_eq!(late_and_expired(0, 1), [Some(3), Some(60)]);
        assert_eq!(late_and_expired(1_000_000, 1), [Some(10), None]);
        assert_eq!(late_and_expired(0, 2 << 10), [Some(3), None]);
        assert_eq!(late_and_expired(0, 110 << 10), [None, None]);
    }
}
