//! Limits the rate at which clients may write entries into the reserved space of a full disk.
//!
//! Setting cursors, acquiring the writer and trimming must work on a full disk, because they lead to space being freed.
//! However, each of these entries may use up one batch of the WAL's reserve, which elections and the next WAL recovery
//! need. A fixed rate would eventually exhaust the reserve, so the delay grows with each entry: a disk that is full for
//! a day admits about 3,000 entries.

use std::time::Duration;
use tidelog_types::Monotonic;

/// The number of entries that are admitted without delay.
const UNDELAYED_ENTRIES: u32 = 64;
/// The amount by which each further entry increases the delay.
const DELAY_STEP: Duration = Duration::from_millis(20);

/// Counts the entries that a shard has admitted since its disk became full.
#[derive(Debug, Default)]
pub(crate) struct FullDiskBudget {
    admitted_count: u32,
    /// The earliest time at which the next entry may be written.
    next_entry_at: Monotonic,
}

impl FullDiskBudget {
    /// Returns the time until the next entry may be written, or `None` if it may be written now.
    pub(crate) fn retry_after(&self, now: Monotonic) -> Option<Duration> {
        (now < self.next_entry_at).then(|| self.next_entry_at.since(now))
    }

    /// Records that an entry was admitted.
    pub(crate) fn record_entry(&mut self, now: Monotonic) {
        self.admitted_count = self.admitted_count.saturating_add(1);
        self.next_entry_at = now.after(DELAY_STEP * self.admitted_count.saturating_sub(UNDELAYED_ENTRIES));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_full_for_one_day_admits_few_thousand_entries() {
        let mut budget = FullDiskBudget::default();
        let mut now = Monotonic(0);
        let mut undelayed_count = 0;
        while now.since(Monotonic(0)) < Duration::from_secs(86_400) && budget.admitted_count < 10_000 {
            undelayed_count += u32::from(now == Monotonic(0));
            budget.record_entry(now);
            now = now.after(budget.retry_after(now).unwrap_or_default());
        }
        assert_eq!((undelayed_count, budget.admitted_count), (UNDELAYED_ENTRIES + 1, 3003));
    }
}
