//! The rate of the entries that clients may write into the reserve of a full disk.
//!
//! Cursors, take-overs and trims must work on a full disk, because they lead to free space. Each may cost a batch of the
//! reserve, which elections and the next opening need. A fixed rate would use the reserve up in time, so the pause
//! grows with each entry: a disk that is full for a day takes about 3,000.

use std::time::Duration;
use tidelog_types::Monotonic;

/// The number of entries that need no pause.
const BURST: u32 = 64;
/// The time by which each further entry lengthens the pause.
const STEP: Duration = Duration::from_millis(20);

/// The entries that a shard has admitted since its disk became full.
#[derive(Debug, Default)]
pub(crate) struct FullDiskBudget {
    taken: u32,
    next_at: Monotonic,
}

impl FullDiskBudget {
    /// Returns the time until the next entry may be written, or `None` if it may be written now.
    pub(crate) fn wait(&self, now: Monotonic) -> Option<Duration> {
        (now < self.next_at).then(|| self.next_at.since(now))
    }

    /// Counts an entry.
    pub(crate) fn take(&mut self, now: Monotonic) {
        self.taken = self.taken.saturating_add(1);
        self.next_at = now.after(STEP * self.taken.saturating_sub(BURST));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_that_is_full_for_a_day_takes_a_few_thousand_entries() {
        let (mut ration, mut now, mut at_once) = (FullDiskBudget::default(), Monotonic(0), 0);
        while now.since(Monotonic(0)) < Duration::from_secs(86_400) && ration.taken < 10_000 {
            at_once += u32::from(now == Monotonic(0));
            ration.take(now);
            now = now.after(ration.wait(now).unwrap_or_default());
        }
        assert_eq!((at_once, ration.taken), (BURST + 1, 3003));
    }
}
