//! The free space of a shard's disk: when to ask the file system for it, when it is low, and the back-off after a
//! batch found none.
//!
//! A batch that finds no space leaves bytes in doubt, so the WAL is opened again. It then takes no entries for a while,
//! which doubles each time. This happens on file systems that do not overwrite in place, and with quotas.

use crate::mailbox::events::Event;
use std::time::Duration;
use tidelog_io::Space;
use tidelog_types::Monotonic;

/// The interval between two queries for free space.
const ASK_EVERY: Duration = Duration::from_secs(5);
/// The interval between two queries while the shard waits for space.
const ASK_SOON: Duration = Duration::from_millis(500);
/// The timeout of a query.
const ANSWER_MAX: Duration = Duration::from_secs(60);
/// The initial and the maximum time for which no entry is taken after a batch found no space.
const BACK_OFF_MIN: Duration = Duration::from_secs(1);
const BACK_OFF_MAX: Duration = Duration::from_secs(30);

/// The shard's knowledge of its disk space.
#[derive(Debug, Default)]
pub(crate) struct SpaceMonitor {
    /// The start time of the query in flight.
    asked: Option<Monotonic>,
    ask_at: Monotonic,
    reported: Option<Space>,
    /// Whether `SpaceLow` was published and still applies.
    is_low: bool,
    /// The time since which the open WAL has been full, updated with each report.
    full_since: Option<Monotonic>,
    /// The end and the length of the last back-off after a batch found no space.
    back_off: Option<(Monotonic, Duration)>,
}

impl SpaceMonitor {
    /// Returns whether the file system is to be asked now. `is_short` says that the WAL is full or waits for space.
    pub(crate) fn begin_query(&mut self, now: Monotonic, is_short: impl FnOnce() -> bool) -> bool {
        self.asked.take_if(|asked| now.since(*asked) >= ANSWER_MAX);
        let is_due = self.asked.is_none() && now >= self.ask_at;
        if is_due {
            self.asked = Some(now);
            self.ask_at = now.after(if is_short() { ASK_SOON } else { ASK_EVERY });
        }
        is_due
    }

    /// Records that the query has ended, with or without a report.
    pub(crate) fn end_query(&mut self) {
        self.asked = None;
    }

    /// Records a report of the file system, and whether the WAL is full. Returns whether it is the first report.
    pub(crate) fn report(&mut self, now: Monotonic, space: Space, is_full: bool) -> bool {
        self.full_since = is_full.then(|| self.full_since.unwrap_or(now));
        self.reported.replace(space).is_none()
    }

    /// Schedules the next query after an opening of the WAL found no space.
    pub(crate) fn ask_soon(&mut self, now: Monotonic) {
        self.ask_at = now.after(ASK_SOON);
    }

    /// The time of the next query.
    pub(crate) fn deadline(&self) -> Option<Monotonic> {
        self.asked.is_none().then_some(self.ask_at)
    }

    /// The last report of the file system.
    pub(crate) fn reported(&self) -> Option<Space> {
        self.reported
    }

    /// Whether the free space is too small for the WAL's next segments, as [`Self::observe`] has last found it.
    pub(crate) fn is_low(&self) -> bool {
        self.is_low
    }

    /// The time since which the open WAL has been full.
    pub(crate) fn full_since(&self) -> Option<Monotonic> {
        self.full_since
    }

    /// Returns an event when space becomes low, while appends are still taken, and when there is enough again. The
    /// extra segment is hysteresis, so that creating and freeing segments in turn causes no events.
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

    /// Starts a back-off after a batch found no space. It doubles if the last one was recent.
    pub(crate) fn back_off(&mut self, now: Monotonic) {
        let long = match self.back_off {
            Some((until, long)) if now.since(until) < BACK_OFF_MAX => (long * 2).min(BACK_OFF_MAX),
            _ => BACK_OFF_MIN,
        };
        self.back_off = Some((now.after(long), long));
    }

    /// The end of the current back-off, if there is one.
    pub(crate) fn backs_off_until(&self, now: Monotonic) -> Option<Monotonic> {
        self.back_off.map(|(until, _)| until).filter(|until| *until > now)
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
        assert_eq!(space.deadline(), Some(at(60).after(ASK_SOON)));
    }

    #[test]
    fn low_space_is_reported_once_and_ends_a_segment_above_the_need() {
        let mut space = SpaceMonitor::default();
        let events = [100, 99, 50, 109, 110, 100].map(|free| space.observe(free, 100, 10));
        assert!(matches!(
            events,
            [None, Some(Event::SpaceLow { .. }), None, None, Some(Event::SpaceEnough { .. }), None]
        ));
    }

    #[test]
    fn the_back_off_doubles_up_to_a_cap_and_is_forgotten() {
        let (mut space, mut now) = (SpaceMonitor::default(), 0);
        for long in [1, 2, 4, 8, 16, 30, 30] {
            space.back_off(at(now));
            assert_eq!(space.backs_off_until(at(now)), Some(at(now + long)));
            now += long;
        }
        assert_eq!(space.backs_off_until(at(now)), None);
        space.back_off(at(now + 30));
        assert_eq!(space.backs_off_until(at(now + 30)), Some(at(now + 31)));
    }
}
