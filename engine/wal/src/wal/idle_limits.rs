//! The idle period of the WAL's housekeeping, during which event-loop ticks skip it.
//!
//! Housekeeping is the work that no append waits for, such as checkpoints and reclaiming files. Ordinary traffic
//! (entries, high-water marks, batches and their completions) affects it only by advancing the time and the end of the
//! WAL, so an idle period has a time limit and an LSN limit. Every other change ends the period immediately. Outside
//! an idle period, housekeeping runs in every tick, which is always correct.

use tidelog_types::{Lsn, Monotonic};

/// The limits within which housekeeping has nothing to do. The default has already expired.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct IdleLimits {
    /// The time at which the idle period ends.
    pub(super) until: Monotonic,
    /// The idle period ends with the batch that reaches this LSN.
    pub(super) until_lsn: Lsn,
    /// The deadline of housekeeping while no records are waiting for the disk.
    pub(super) idle_deadline: Option<Monotonic>,
    /// The deadline of housekeeping while records are waiting for the disk.
    pub(super) busy_deadline: Option<Monotonic>,
}

impl IdleLimits {
    #[inline]
    pub(super) fn has_expired(&self, now: Monotonic) -> bool {
        now >= self.until
    }

    pub(super) const fn expire(&mut self) {
        self.until = Monotonic(0);
    }

    /// Ends the idle period if a batch that ends at `end` has reached the LSN limit.
    pub(super) fn on_batch(&mut self, end: Lsn) {
        if end >= self.until_lsn {
            self.expire();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_period_ends_at_either_limit() {
        assert!(IdleLimits::default().has_expired(Monotonic(0)));
        let mut limits = IdleLimits { until: Monotonic(10), until_lsn: Lsn(100), ..IdleLimits::default() };
        limits.on_batch(Lsn(99));
        assert!(!limits.has_expired(Monotonic(9)) && limits.has_expired(Monotonic(10)));
        limits.on_batch(Lsn(100));
        assert!(limits.has_expired(Monotonic(0)));
    }
}
