//! Which part of the WAL counts as recent. Its entries may be trimmed soon, so its garbage is not collected yet.

use core::time::Duration;
use tidelog_types::{Lsn, Monotonic};

/// A write is recent for at least this long. If the end of the WAL is observed regularly, it is recent for at most
/// twice as long.
const RECENT_FOR: Duration = Duration::from_secs(30);

/// The last two observations of the end of the WAL that were [`RECENT_FOR`] apart, and the time of the later one.
#[derive(Debug, Default)]
pub(super) struct RecentWrites(Option<(Lsn, Lsn, Monotonic)>);

impl RecentWrites {
    /// Observes the `end` of the WAL, and returns the number of bytes before it that are recent. Nothing that was
    /// written before the first observation is recent, so frequent restarts cannot postpone the collection.
    pub(super) fn observe(&mut self, end: Lsn, now: Monotonic) -> u64 {
        let (older_end, newer_end, observed_at) = self.0.get_or_insert((end, end, now));
        if now.since(*observed_at) >= RECENT_FOR {
            (*older_end, *newer_end, *observed_at) = (*newer_end, end, now);
        }
        end.0 - older_end.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_are_recent_for_one_to_two_periods() {
        let mut recent = RecentWrites::default();
        let observe =
            |seconds| recent.observe(Lsn(1000 + seconds), Monotonic(0).after(Duration::from_secs(seconds)));
        assert_eq!([0, 29, 30, 59, 60, 89].map(observe), [0, 29, 30, 59, 30, 59]);
    }
}
