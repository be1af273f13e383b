//! Finds out whether a state machine keeps up with its log, without knowing how fast it applies.
//!
//! Time is divided into *rounds*. A round ends when the state machine has applied the entries that were committed at
//! its start. The state machine is *behind* from the moment that a round takes too long, until a round ends in time.
//! Raft uses the same measure for a new member's log (Ongaro's thesis, 4.2.1).

use std::time::Duration;
use tidelog_types::{Index, Monotonic};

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
        let is_unfinished = |round: &&mut Round| progress.applied < round.start.applicable;
        if let Some(round) = self.round.as_mut().filter(is_unfinished) {
            round.is_late |= now.since(round.started_at) >= round_max;
            self.keeps_up &= !round.is_late;
            return;
        }
        let ended = self.round.replace(Round { start: progress, started_at: now, is_late: false });
        // A round with nothing to apply ends at once.
        let timely_start = match progress.applied >= progress.applicable {
            true => Some(progress),
            false => ended.filter(|round| !round.is_late).map(|round| round.start),
        };
        self.keeps_up = timely_start.is_some();
        self.has_caught_up |= timely_start.is_some_and(|start| start.is_log_up_to_date);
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
    fn state_machine_has_not_caught_up_with_a_log_that_is_itself_behind() {
        let lag = &mut ApplyLag::default();
        assert!(!observe(lag, 0, (0, 5), false), "the first round gets no benefit of the doubt");
        assert!(observe(lag, 10, (5, 900), true) && !lag.has_caught_up());
        assert!(observe(lag, 20, (900, 910), true) && lag.has_caught_up());
    }
}
