//! Checks tails (invariant 14). A tail must deliver every committed record from its start position on, exactly once and
//! in order, unless compaction has removed it. It must report once that it has caught up, and only after it has
//! delivered every record that was acknowledged before it began.

use crate::checkers::{Checkers, Violation, ensure, violated};
use tidelog::reads::{Start, TailError, TailEvent};
use tidelog::{Error, RequestError};
use tidelog_sim::Random;
use tidelog_types::Offset;

/// Draws the start of a tail on a log that ends at about `end`.
pub(crate) fn draw_start(random: &mut Random, end: u64) -> Start {
    match random.below(3) {
        0 => Start::First,
        1 => Start::End,
        _ => Offset(random.between((0, end + 5))).into(),
    }
}

/// The checker of one tail.
#[derive(Debug)]
pub(crate) struct TailChecker {
    partition: u64,
    /// The offset of the next record. `None` before the first record, when the log may begin anywhere.
    next: Option<u64>,
    /// The offset after the last record that was acknowledged when the tail began.
    acked_end: u64,
    caught_up: bool,
    /// Whether the tail began at an offset without a recovery epoch, and has not delivered a record yet. The recovery
    /// epoch rises when a partition is recovered after losing its majority, which may reuse the offsets of lost records.
    is_recovery_epoch_unknown: bool,
    /// The number of recoveries that had lost entries of the partition when the tail began.
    earlier_losses: usize,
    /// Whether the tail has delivered a record that was already lost, from a replica that had missed the recovery.
    has_delivered_lost: bool,
}

impl TailChecker {
    /// Creates the checker of a tail that starts at `start`.
    pub(crate) fn new(partition: u64, start: Start, checkers: &Checkers) -> TailChecker {
        let next = if let Start::At(at) = start { Some(at.offset.0) } else { None };
        TailChecker {
            partition,
            next,
            acked_end: checkers.history.acked_end(partition),
            caught_up: false,
            is_recovery_epoch_unknown: matches!(start, Start::At(at) if at.recovery_epoch.is_none()),
            earlier_losses: checkers.losses(partition),
            has_delivered_lost: false,
        }
    }

    /// Checks one item of the tail. Returns whether it was a record.
    pub(crate) fn check_event(
        &mut self,
        event: Result<TailEvent, TailError>,
        checkers: &mut Checkers,
    ) -> Result<bool, Violation> {
        let TailChecker { partition, next, acked_end, .. } = *self;
        let context = || format!("a tail of partition {partition} at {next:?}");
        let (history, commits) = checkers.history_and_commits();
        let acked_end = commits.surviving_end(partition, acked_end, self.earlier_losses);
        let may_be_in_lost_history =
            self.has_delivered_lost || next.is_none() || commits.losses(partition) > self.earlier_losses;
        match event {
            Ok(TailEvent::Record(record)) => {
                let offset = record.offset.0;
                ensure(14, next.is_none_or(|next| commits.may_skip(partition, next, offset)), || {
                    format!("{} delivered offset {offset}", context())
                })?;
                let entry = (record.index.0, record.generation.0);
                commits.in_history_of(partition, Some(entry), |commits| {
                    commits.check_delivered(partition, &record)
                })?;
                self.has_delivered_lost |= commits.is_lost(partition, entry);
                (self.next, self.is_recovery_epoch_unknown) = (Some(offset + 1), false);
                return Ok(true);
            }
            Ok(TailEvent::CaughtUp { end }) => {
                ensure(14, !self.caught_up, || {
                    format!("{} reported twice that it has caught up", context())
                })?;
                ensure(14, end.0 >= acked_end, || {
                    format!(
                        "{} has caught up at {end}; {acked_end} was acknowledged before it began",
                        context()
                    )
                })?;
                ensure(14, next.is_none_or(|next| next <= end.0), || {
                    format!("{} has caught up beyond the end {end}", context())
                })?;
                self.caught_up = true;
            }
            Ok(TailEvent::Sealed { end }) => {
                // Invariant 43: a reader is told that a log has ended only at the offset where it was sealed.
                let delivered_all = next.is_none_or(|next| next == end.0);
                ensure(43, delivered_all && commits.is_sealed_at(partition, end.0), || {
                    format!(
                        "{} has ended at {end}; the committed state is {:?}",
                        context(),
                        commits.state(partition)
                    )
                })?;
            }
            Ok(other) => return violated(14, format!("{} reported {other:?}", context())),
            Err(TailError::Lagged { first }) => {
                ensure(14, first.0 >= next.unwrap_or(0), || {
                    format!("{} was moved backwards to {first}", context())
                })?;
                history.check_log_start(partition, first.0, commits)?;
                self.next = Some(first.0);
            }
            // Seeds 7610407, 7610702 and 7610772: the tail started at an offset without a recovery epoch and no leader
            // supplied one, so the tail assumed the epoch of a replica from before the forced recovery. This checker
            // cannot see whether a leader responded; the tail's own tests cover that.
            Err(TailError::Diverged { next: end })
                if self.is_recovery_epoch_unknown
                    && !self.caught_up
                    && next > Some(end.0)
                    && commits.recovery_epoch_begins_at(partition, end.0) =>
            {
                self.next = Some(end.0);
            }
            Err(TailError::Diverged { next: end })
                if may_be_in_lost_history
                    && next.is_none_or(|next| next > end.0)
                    && commits.has_lost_offset(partition, end.0)
                    && commits.recovery_epoch_begins_at(partition, end.0) =>
            {
                (self.next, self.caught_up) = (Some(end.0), false);
            }
            Err(TailError::Diverged { next }) => {
                return violated(
                    14,
                    format!("{} reported divergence at {next}, although no record was lost", context()),
                );
            }
            Err(TailError::Failed(Error::Rejected(RequestError::BeyondEnd { end, .. }))) => {
                ensure(14, end.0 >= acked_end && next > Some(end.0), || {
                    format!(
                        "{} is past the end {end}; {acked_end} was acknowledged before it began",
                        context()
                    )
                })?;
            }
            Err(TailError::Failed(error)) => {
                error
                    .rejection()
                    .map_or(Ok(()), |rejection| checkers.check_rejection(partition, rejection))?;
            }
            Err(_) => {}
        }
        Ok(false)
    }
}
