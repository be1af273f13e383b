//! Checks tails (invariant 14). A tail delivers every committed record from its start on, once and in order. It reports
//! once that it has caught up, after it has delivered everything that was acknowledged before it began.

use crate::checkers::{Checkers, Violation, broken, ensure};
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
    /// The end of the records that were acknowledged when the tail began.
    acknowledged: u64,
    caught_up: bool,
    /// Whether the tail began at a bare offset, and has given no record.
    lacks_era: bool,
}

impl TailChecker {
    /// Creates the checker of a tail that starts at `from`.
    pub(crate) fn from(partition: u64, from: Start, checkers: &Checkers) -> TailChecker {
        let next = if let Start::At(at) = from { Some(at.offset.0) } else { None };
        TailChecker {
            partition,
            next,
            acknowledged: checkers.history.end(partition),
            caught_up: false,
            lacks_era: matches!(from, Start::At(at) if at.era.is_none()),
        }
    }

    /// Checks one item of the tail. Returns whether it was a record.
    pub(crate) fn said(
        &mut self,
        said: Result<TailEvent, TailError>,
        checkers: &mut Checkers,
    ) -> Result<bool, Violation> {
        let TailChecker { partition, next, acknowledged, .. } = *self;
        let here = || format!("a tail of partition {partition} at {next:?}");
        let (history, commits) = checkers.clients();
        match said {
            Ok(TailEvent::Record(record)) => {
                let offset = record.offset.0;
                ensure(14, next.is_none_or(|next| next == offset), || format!("{} gave {offset}", here()))?;
                commits.delivered(partition, &record)?;
                (self.next, self.lacks_era) = (Some(offset + 1), false);
                return Ok(true);
            }
            Ok(TailEvent::CaughtUp { end }) => {
                ensure(14, !self.caught_up, || format!("{} said twice that it has caught up", here()))?;
                ensure(14, end.0 >= acknowledged, || {
                    format!(
                        "{} has caught up at {end}; {acknowledged} was acknowledged before it began",
                        here()
                    )
                })?;
                ensure(14, next.is_none_or(|next| next <= end.0), || {
                    format!("{} has caught up beyond the end {end}", here())
                })?;
                self.caught_up = true;
            }
            Ok(TailEvent::Sealed { end }) => {
                let has_all = next.is_none_or(|next| next == end.0);
                ensure(43, has_all && commits.is_sealed_at(partition, end.0), || {
                    format!("{} has ended at {end}; committed is {:?}", here(), commits.state(partition))
                })?;
            }
            Ok(other) => return broken(14, format!("{} said {other:?}", here())),
            Err(TailError::Lagged { first }) => {
                ensure(14, first.0 >= next.unwrap_or(0), || format!("{} was sent back to {first}", here()))?;
                history.begins_at(partition, first.0, commits)?;
                self.next = Some(first.0);
            }
            // Seeds 7610407, 7610702 and 7610772: no leader named the era of a bare offset, so the tail assumed that
            // of a replica from before the recovery. This checker does not see whether a leader answered; the tail's
            // own tests cover that.
            Err(TailError::Diverged { next: end })
                if self.lacks_era
                    && !self.caught_up
                    && next > Some(end.0)
                    && commits.era_begins_at(partition, end.0) =>
            {
                self.next = Some(end.0);
            }
            Err(TailError::Diverged { next }) => {
                return broken(
                    14,
                    format!("{} was sent to {next} of another log, and no record is lost", here()),
                );
            }
            Err(TailError::Failed(Error::Refused(RequestError::BeyondEnd { end, .. }))) => {
                ensure(14, end.0 >= acknowledged && next > Some(end.0), || {
                    format!("{} is beyond {end}; {acknowledged} was acknowledged before it began", here())
                })?;
            }
            Err(TailError::Failed(error)) => {
                error.refusal().map_or(Ok(()), |refusal| checkers.refused(partition, refusal))?;
            }
            Err(_) => {}
        }
        Ok(false)
    }
}
