//! The order in which compaction measures segments, and its requests for snapshots.
//!
//! A *check* measures a few segments, and ends with the choice of a round. One is due at each roll, and a while after
//! entries were released. A measurement that changes a segment's density is not counted, so a check follows a large
//! release to its end.

use super::summary::RESIDENT_SEGMENTS;
use crate::segment::table::SegmentFile;
use crate::wal::wal_core::WalCore;
use core::time::Duration;
use tidelog_types::{Lsn, Monotonic};

/// The number of segments measured in vain at each check.
const MEASUREMENTS: u8 = 5;
/// Requests for snapshots that concern the oldest segment. Later ones go round the others, and are seldom.
const REQUESTS: u8 = 3;
pub(super) const AGAIN: Duration = Duration::from_secs(5);
/// The longer retry interval, used after earlier attempts had no effect.
pub(super) const SELDOM: Duration = Duration::from_secs(60);
/// The minimum number of segments for which a check is worthwhile.
const LOOKED_AT_MIN: usize = RESIDENT_SEGMENTS + 2;

/// The next step of a check.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum SurveyStep {
    /// Measure this segment.
    Measure(Lsn),
    /// Measure this segment, and ask the partitions in it for snapshots.
    Ask(Lsn),
    /// Choose a round.
    Choose,
}

/// The state of the checks.
#[derive(Debug, Default)]
pub(super) struct SegmentSurvey {
    /// The measurements left in the check under way.
    left: Option<u8>,
    /// The segment that was last measured again in turn.
    cursor: Lsn,
    /// The active segment and the count of released holds at the last check. Further releases alone cause a new check
    /// only from `look_again` on.
    looked: (Lsn, u64),
    look_again: Monotonic,
    /// The counts of summaries and of reclaimed segments at the last check.
    changes: (u64, u64),
    /// The oldest segment at the last request for snapshots, the number of requests since, and the segment of the last.
    asked: (Lsn, u8, Lsn),
    ask_again: Monotonic,
}

/// The segments that have live entries and a summary, ascending.
fn measurable(core: &WalCore) -> impl DoubleEndedIterator<Item = (Lsn, &SegmentFile)> {
    let ready = |file: &SegmentFile| {
        file.holds > 0 && file.summary.is_some() && core.clock.now >= file.usage.not_before
    };
    core.files.iter().filter(move |(_, file)| ready(file))
}

/// Whether the WAL is over its budget, or space is short.
fn is_over(core: &WalCore) -> bool {
    core.is_tight() || core.files.bytes() > core.options.log_bytes_target
}

const fn changes(core: &WalCore) -> (u64, u64) {
    (core.stats.summaries, core.stats.reclaimed)
}

impl SegmentSurvey {
    /// The next step, if a check is under way or due.
    pub(super) fn next(&mut self, core: &WalCore) -> Option<SurveyStep> {
        self.due_at(core).filter(|at| core.clock.now >= *at)?;
        if self.left.is_none() {
            self.begin(core);
            if is_over(core)
                && let Some(base) = self.next_asked(core)
            {
                return Some(SurveyStep::Ask(base));
            }
        }
        let left = self.left.take()?;
        let Some(base) = (left > 0).then(|| self.next_measured(core, left == MEASUREMENTS)).flatten() else {
            return Some(SurveyStep::Choose);
        };
        self.left = Some(left - 1);
        Some(SurveyStep::Measure(base))
    }

    /// The time from which [`Self::next`] has a step.
    pub(super) fn due_at(&self, core: &WalCore) -> Option<Monotonic> {
        match () {
            () if self.left.is_some() => Some(core.clock.now),
            () if !(is_over(core) || core.options.steady && core.files.len() >= LOOKED_AT_MIN) => None,
            () if changes(core) != self.changes => Some(core.clock.now),
            () => self.full_check_at(core),
        }
    }

    /// The time from which a check with all its measurements is due.
    fn full_check_at(&self, core: &WalCore) -> Option<Monotonic> {
        if core.active.base() != self.looked.0 {
            return Some(core.clock.now);
        }
        (is_over(core) || core.files.released_holds() != self.looked.1).then_some(self.look_again)
    }

    /// Begins the check that is due.
    fn begin(&mut self, core: &WalCore) {
        let (now, looked) = (core.clock.now, (core.active.base(), core.files.released_holds()));
        if self.full_check_at(core).is_some_and(|at| now >= at) {
            (self.left, self.looked, self.look_again) = (Some(MEASUREMENTS), looked, now.after(AGAIN));
        } else {
            self.left = Some(1);
        }
        self.changes = changes(core);
    }

    /// Lets the check go on, because a measurement or a round has changed something.
    pub(super) fn extend(&mut self) {
        self.left = Some(self.left.map_or(0, |left| MEASUREMENTS.min(left + 1)));
    }

    /// The segment to measure next: the oldest if `first`, else one that was never measured, else the next in turn.
    fn next_measured(&mut self, core: &WalCore, first: bool) -> Option<Lsn> {
        let stale = |(_, file): &(Lsn, &SegmentFile)| file.usage.measured_at != Some(core.files.removals());
        let oldest = measurable(core).next().filter(|oldest| first && stale(oldest));
        if let Some((base, _)) =
            oldest.or_else(|| measurable(core).rfind(|(_, file)| file.usage.live_most.is_none()))
        {
            return Some(base);
        }
        let behind = measurable(core).filter(stale).find(|(base, _)| *base > self.cursor);
        self.cursor = behind.or_else(|| measurable(core).find(stale))?.0;
        Some(self.cursor)
    }

    /// The segment whose partitions are to be asked for snapshots now, if any.
    fn next_asked(&mut self, core: &WalCore) -> Option<Lsn> {
        let (now, (oldest, _)) = (core.clock.now, measurable(core).next()?);
        if self.asked.0 != oldest {
            (self.asked, self.ask_again) = ((oldest, 0, oldest), now);
        }
        if now < self.ask_again {
            return None;
        }
        let (_, requests, last) = &mut self.asked;
        *requests = requests.saturating_add(1);
        if *requests > REQUESTS {
            *last = measurable(core).map(|(base, _)| base).find(|base| base > last).unwrap_or(oldest);
        }
        self.ask_again = now.after(if *requests > REQUESTS { SELDOM } else { AGAIN });
        Some(*last)
    }
}
