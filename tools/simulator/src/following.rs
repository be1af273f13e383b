//! Checks tails (invariant 14). A tail delivers every committed record from its start on, once and in order. It reports
//! once that it has caught up, after it has delivered everything that was acknowledged before it began.

use crate::checkers::{Checkers, Violation, broken, ensure};
use crate::payload::Ident;
use tidelog::{From, TailError, TailEvent};

/// The checker of one tail.
#[derive(Debug)]
pub(crate) struct Following {
    partition: u64,
    /// The lowest index that the next record may have. `None` before the first record, when the log may begin anywhere.
    next: Option<u64>,
    /// The highest index that was acknowledged when the tail began.
    acknowledged: u64,
    caught_up: bool,
}

impl Following {
    /// Creates the checker of a tail that starts at `from`.
    pub(crate) fn from(partition: u64, from: From, checkers: &Checkers) -> Following {
        let next = if let From::Index(index) = from { Some(index.0) } else { None };
        Following { partition, next, acknowledged: checkers.history.floor(partition), caught_up: false }
    }

    /// Checks one item of the tail. Returns whether it was a record.
    pub(crate) fn said<E>(
        &mut self,
        said: Result<TailEvent, TailError<E>>,
        checkers: &mut Checkers,
    ) -> Result<bool, Violation> {
        let partition = self.partition;
        match said {
            Ok(TailEvent::Record(record)) => {
                let index = record.index.0;
                if let Some(next) = self.next {
                    let missed = checkers.commits_mut().data_between(partition, next, index);
                    ensure(14, index >= next && missed.is_none(), || {
                        format!(
                            "a tail of partition {partition} was at {next} and gave {index}; {missed:?} lies between"
                        )
                    })?;
                }
                let committed = checkers.commits_mut().get(partition, index);
                let found = Ident::of(&record.payload);
                ensure(5, committed.is_some_and(|entry| entry.ident == found), || {
                    format!(
                        "a tail of partition {partition} gave {found:?} at {index}; committed is {committed:?}"
                    )
                })?;
                self.next = Some(index + 1);
                return Ok(true);
            }
            Ok(_) if self.caught_up => {
                return broken(
                    14,
                    format!("a tail of partition {partition} said twice that it has caught up"),
                );
            }
            Ok(TailEvent::CaughtUp { high_water }) => {
                // A recovery from a lost quorum may have discarded records since.
                let acknowledged = self.acknowledged.min(checkers.history.floor(partition));
                ensure(14, high_water.0 >= acknowledged, || {
                    format!(
                        "a tail of partition {partition} has caught up at {high_water}; {acknowledged} was acknowledged before it began"
                    )
                })?;
                self.caught_up = true;
            }
            Ok(other) => return broken(14, format!("a tail of partition {partition} said {other:?}")),
            Err(TailError::Lagged { first }) => {
                let next = self.next.unwrap_or(0);
                ensure(14, first.0 >= next, || {
                    format!("a tail of partition {partition} at {next} was sent back to {first}")
                })?;
                self.next = Some(first.0);
            }
            Err(TailError::Replaced { next }) => {
                return broken(
                    14,
                    format!(
                        "a tail of partition {partition} was sent to {next} of another log, and no record is lost"
                    ),
                );
            }
            Err(_) => {}
        }
        Ok(false)
    }
}
