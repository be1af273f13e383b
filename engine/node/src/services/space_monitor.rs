//! Monitors the free space on a shard's disk: when to query the file system, when space counts as low, and the backoff
//! after a WAL batch ran out of space.
//!
//! After a batch has failed for lack of space, it is unknown which of its bytes were written, so the WAL is reopened.
//! It then rejects entries for a backoff period that doubles each time. Although segments are preallocated, a write
//! can run out of space under a quota, or on a file system that does not overwrite in place.

use crate::mailbox::events::Event;
use std::time::Duration;
use tidelog_io::Space;
use tidelog_types::Monotonic;

/// The interval between queries for free space.
const QUERY_INTERVAL: Duration = Duration::from_secs(5);
/// The interval between queries while the shard is waiting for space, or its WAL is growing.
const QUERY_INTERVAL_SHORT: Duration = Duration::from_millis(500);
/// The time after which an unanswered query is given up, so that a new query may start.
const QUERY_TIMEOUT: Duration = Duration::from_secs(60);
/// The initial and the maximum time for which entries are rejected after a batch ran out of space.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(30);

/// What the shard knows about its disk space.
#[derive(Debug, Default)]
pub(crate) struct SpaceMonitor {
    /// The start time of the query in flight.
    query_started_at: Option<Monotonic>,
    next_query_at: Monotonic,
    /// The time from which the next query is due if the shard has begun to wait for space since the last one.
    early_query_at: Monotonic,
    last_report: Option<Space>,
    /// Whether `SpaceLow` was published and still applies.
    is_low: bool,
    /// The time since which the open WAL has been full, updated with each report.
    full_since: Option<Monotonic>,
    /// The end time and the duration of the last backoff after a batch ran out of space.
    backoff: Option<(Monotonic, Duration)>,
}

impl SpaceMonitor {
    /// Returns whether the file system must be queried now. `needs_space` tells whether the WAL is full or waiting for
    /// space.
    pub(crate) fn begin_query(&mut self, now: Monotonic, needs_space: impl Fn() -> bool) -> bool {
        self.query_started_at.take_if(|started_at| now.since(*started_at) >= QUERY_TIMEOUT);
        let is_due_early = || now >= self.early_query_at && needs_space();
        let is_due = self.query_started_at.is_none() && (now >= self.next_query_at || is_due_early());
        if is_due {
            self.early_query_at = now.after(QUERY_INTERVAL_SHORT);
            self.query_started_at = Some(now);
            self.next_query_at = now.after(if needs_space() { QUERY_INTERVAL_SHORT } else { QUERY_INTERVAL });
        }
        is_due
    }

    /// Records that the query has completed, with or without a report.
    pub(crate) fn end_query(&mut self) {
        self.query_started_at = None;
    }

    /// Records a report from the file system, and whether the WAL is full. Returns whether this is the first report.
    pub(crate) fn record_report(&mut self, now: Monotonic, space: Space, is_full: bool) -> bool {
        self.full_since = is_full.then(|| self.full_since.unwrap_or(now));
        self.last_report.replace(space).is_none()
    }

    /// Schedules an early query after the WAL could not be opened for lack of space.
    pub(crate) fn query_soon(&mut self, now: Monotonic) {
        self.next_query_at = now.after(QUERY_INTERVAL_SHORT);
    }

    /// The time of the next query, or `None` while a query is in flight.
    pub(crate) fn deadline(&self) -> Option<Monotonic> {
        self.query_started_at.is_none().then_some(self.next_query_at)
    }

    /// The last report from the file system.
    pub(crate) fn last_report(&self) -> Option<Space> {
        self.last_report
    }

    /// Whether the free space was too small for the WAL's next segments at the last call of [`Self::observe`].
    pub(crate) fn is_low(&self) -> bool {
        self.is_low
    }

    /// The time since which the open WAL has been full.
    pub(crate) fn full_since(&self) -> Option<Monotonic> {
        self.full_since
    }

    /// Returns an event when space becomes low (appends are still accepted at that point), and when there is enough
    /// space again. Space counts as enough only at one segment above `needed_bytes`. This hysteresis prevents a stream
    /// of events when segments are alternately created and freed.
    #[inline]
    pub(crate) fn observe(
        &mut self,
        free_bytes: u64,
        needed_bytes: u64,
        segment_bytes: u64,
    ) -> Option<Event> {
        if !self.is_low && free_bytes < needed_bytes {
            self.is_low = true;
            tracing::warn!(free_bytes, needed_bytes, "disk space is low");
            Some(Event::SpaceLow { free_bytes, needed_bytes })
        } else if self.is_low && free_bytes >= needed_bytes.saturating_add(segment_bytes) {
            self.is_low = false;
            tracing::info!(free_bytes, "there is enough disk space again");
            Some(Event::SpaceEnough { free_bytes })
        } else {
            None
        }
    }

    /// Starts a backoff after a batch ran out of space. Its duration doubles if the previous backoff was recent.
    pub(crate) fn start_backoff(&mut self, now: Monotonic) {
        let duration = match self.backoff {
            Some((until, duration)) if now.since(until) < BACKOFF_MAX => (duration * 2).min(BACKOFF_MAX),
            _ => BACKOFF_MIN,
        };
        self.backoff = Some((now.after(duration), duration));
    }

    /// The end of the current backoff, if there is one.
    pub(crate) fn backoff_until(&self, now: Monotonic) -> Option<Monotonic> {
        self.backoff.map(|(until, _)| until).filter(|until| *until > now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Monotonic {
        Monotonic(0).after(Duration::from_secs(seconds))
    }

    #[test]
    fn one_query_is_in_flight_until_it_times_out() {
        let mut space = SpaceMonitor::default();
        assert!(space.begin_query(at(0), || false) && !space.begin_query(at(59), || false));
        assert_eq!(space.deadline(), None);
        assert!(space.begin_query(at(60), || true));
        space.end_query();
        assert_eq!(space.deadline(), Some(at(60).after(QUERY_INTERVAL_SHORT)));
    }

    /// Seed 23382: a disk that became full just after a query was not queried again for five seconds.
    #[test]
    fn query_is_due_early_once_space_is_needed() {
        let mut space = SpaceMonitor::default();
        assert!(space.begin_query(at(0), || false));
        space.end_query();
        assert!(!space.begin_query(at(1), || false) && space.begin_query(at(1), || true));
    }

    #[test]
    fn low_space_is_reported_once_and_clears_with_hysteresis() {
        let mut space = SpaceMonitor::default();
        let needed_bytes = 100;
        let segment_bytes = 10;
        let events = [100, 99, 50, 109, 110, 100]
            .map(|free_bytes| space.observe(free_bytes, needed_bytes, segment_bytes));
        assert!(matches!(
            events,
            [None, Some(Event::SpaceLow { .. }), None, None, Some(Event::SpaceEnough { .. }), None]
        ));
    }

    #[test]
    fn backoff_doubles_up_to_cap_then_resets() {
        let mut space = SpaceMonitor::default();
        let mut now_secs = 0;
        for backoff_secs in [1, 2, 4, 8, 16, 30, 30] {
            space.start_backoff(at(now_secs));
            assert_eq!(space.backoff_until(at(now_secs)), Some(at(now_secs + backoff_secs)));
            now_secs += backoff_secs;
        }
        assert_eq!(space.backoff_until(at(now_secs)), None);
        space.start_backoff(at(now_secs + 30));
        assert_eq!(space.backoff_until(at(now_secs + 30)), Some(at(now_secs + 31)));
    }
}
