//! The rest of the WAL's housekeeping: the time in which turns skip it.
//!
//! Entries, hints, batches and their completions change only the time and the WAL's end, so a rest has a limit for each.
//! Every other change ends it. Without a rest, housekeeping runs in every turn, which is always correct.

use tidelog_types::{Lsn, Monotonic};

/// The limits within which housekeeping has nothing to do. The default is no rest.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct IdleLimits {
    /// The time at which the rest ends.
    pub(super) until: Monotonic,
    /// The rest ends with the batch that reaches this position.
    pub(super) until_lsn: Lsn,
    /// The deadline of housekeeping while the WAL is idle.
    pub(super) idle_deadline: Option<Monotonic>,
    /// Its deadline while records wait for the disk.
    pub(super) busy_deadline: Option<Monotonic>,
}

impl IdleLimits {
    #[inline]
    pub(super) fn is_over(&self, now: Monotonic) -> bool {
        now >= self.until
    }

    pub(super) const fn end(&mut self) {
        self.until = Monotonic(0);
    }

    /// Notes a batch that ends at `end`.
    pub(super) fn note_batch(&mut self, end: Lsn) {
        if end >= self.until_lsn {
            self.end();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rest_ends_at_either_limit() {
        assert!(IdleLimits::default().is_over(Monotonic(0)));
        let mut rest = IdleLimits { until: Monotonic(10), until_lsn: Lsn(100), ..IdleLimits::default() };
        rest.note_batch(Lsn(99));
        assert!(!rest.is_over(Monotonic(9)) && rest.is_over(Monotonic(10)));
        rest.note_batch(Lsn(100));
        assert!(rest.is_over(Monotonic(0)));
    }
}
