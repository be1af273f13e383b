//! Finds out whether a state machine keeps up with its log, without knowing how fast it applies.
//!
//! Time is divided into *rounds*. A round ends when the state machine has applied the entries that were committed at
//! its start. The state machine is *behind* from the moment that a round takes too long, until a round ends in time.
//! Raft uses the same measure for a new member's log (Ongaro's thesis, 4.2.1).
//!
//! A state machine whose every batch takes too long is always behind under load. Its replay nevertheless ends once its
//! rounds are down to a batch or two and have stopped getting shorter, because it will come no closer.

use std::time::Duration;
use tidelog_types::{Index, Monotonic};

/// The fewest batches in a round under load: the one in flight at its start, and one with the remaining entries.
const SHORTEST_ROUND_BATCHES: u32 = 2;

/// The lag of one state machine. The default is that of a state which is being opened or installed.
#[derive(Debug, Default)]
pub(super) struct ApplyLag {
    round: Option<Round>,
    keeps_up: bool,
    has_caught_up: bool,
}

#[derive(Clone, Copy, Debug)]
struct Round {
    /// The progress at the start of the round.
    start: ApplyProgress,
    started_at: Monotonic,
    is_late: bool,
    /// The last observed progress, and the number of times that it has changed.
    applied: Index,
    batch_count: u32,
    /// The duration of the previous round, if there was one.
    previous_duration: Option<Duration>,
}

impl Round {
    /// Whether this round, which ends `now`, was as short as the state machine can make it.
    fn is_shortest(&self, now: Monotonic) -> bool {
        self.batch_count <= SHORTEST_ROUND_BATCHES
            && self.previous_duration.is_some_and(|previous| {
                let duration = now.since(self.started_at);
                duration.abs_diff(previous) <= previous / 4
            })
    }
}

/// The progress of a state machine that can apply entries.
#[derive(Clone, Copy, Debug)]
pub(super) struct ApplyProgress {
    pub(super) applied: Index,
    pub(super) applicable: Index,
    /// Whether the log has had all entries that a leader had committed.
    pub(super) is_log_up_to_date: bool,
}

impl ApplyLag {
    /// Advances the rounds, which may take up to `round_max`. Call it regularly while entries wait to be applied.
    pub(super) fn observe(&mut self, now: Monotonic, progress: ApplyProgress, round_max: Duration) {
        if let Some(round) = self.round.as_mut().filter(|round| round.applied != progress.applied) {
            round.applied = progress.applied;
            round.batch_count = round.batch_count.saturating_add(1);
        }
        let is_unfinished = |round: &&mut Round| progress.applied < round.start.applicable;
        if let Some(round) = self.round.as_mut().filter(is_unfinished) {
            round.is_late |= now.since(round.started_at) >= round_max;
            self.keeps_up &= !round.is_late;
            return;
        }
        let ended = self.round.replace(Round {
            start: progress,
            started_at: now,
            is_late: false,
            applied: progress.applied,
            batch_count: 0,
            previous_duration: self.round.map(|round| now.since(round.started_at)),
        });
        // A round with nothing to apply ends at once.
        let timely_start = match progress.applied >= progress.applicable {
            true => Some(progress),
            false => ended.filter(|round| !round.is_late).map(|round| round.start),
        };
        self.keeps_up = timely_start.is_some();
        let closest_start =
            timely_start.or_else(|| Some(ended.filter(|round| round.is_shortest(now))?.start));
        self.has_caught_up |= closest_start.is_some_and(|start| start.is_log_up_to_date);
    }

    /// Whether the last round has ended in time, and the current one is not late.
    pub(super) fn keeps_up(&self) -> bool {
        self.keeps_up
    }

    /// Whether the state machine has kept up at some time since it was opened or installed, with a log that was up to
    /// date. Until then it is *replaying*.
    pub(super) fn has_caught_up(&self) -> bool {
        self.has_caught_up
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Observes at a time in nanoseconds, with rounds of at most 100 ns.
    fn observe(
        lag: &mut ApplyLag,
        now: u64,
        (applied, applicable): (u64, u64),
        is_log_up_to_date: bool,
    ) -> bool {
        let progress =
            ApplyProgress { applied: Index(applied), applicable: Index(applicable), is_log_up_to_date };
        lag.observe(Monotonic(now), progress, Duration::from_nanos(100));
        lag.keeps_up()
    }

    #[test]
    fn state_machine_is_behind_from_a_late_round_until_a_timely_one() {
        let lag = &mut ApplyLag::default();
        assert!(observe(lag, 0, (5, 5), true));
        assert!(observe(lag, 1000, (5, 900), true), "the round has only just begun");
        assert!(!observe(lag, 1100, (800, 950), true));
        assert!(!observe(lag, 1110, (900, 960), true), "the late round has ended, but the next one has not");
        assert!(observe(lag, 1120, (960, 970), true));
    }

    #[test]
    fn replay_of_slow_batches_ends_when_its_rounds_stop_getting_shorter() {
        let lag = &mut ApplyLag::default();
        observe(lag, 0, (0, 10), true);
        let mut applied = 0;
        let end_round_at = |now| {
            observe(lag, now - 1, (applied, applied + 20), true);
            applied += 10;
            assert!(!observe(lag, now, (applied, applied + 10), true));
            lag.has_caught_up()
        };
        assert_eq!([4000, 5000, 5300, 5600].map(end_round_at), [false, false, false, true]);
    }

    #[test]
    fn state_machine_has_not_caught_up_with_a_log_that_is_itself_behind() {
        let lag = &mut ApplyLag::default();
        assert!(!observe(lag, 0, (0, 5), false), "the first round gets no benefit of the doubt");
        assert!(observe(lag, 10, (5, 900), true) && !lag.has_caught_up());
        assert!(observe(lag, 20, (900, 910), true) && lag.has_caught_up());
    }
}
