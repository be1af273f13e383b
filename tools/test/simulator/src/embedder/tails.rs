//! Tails of an embedding program.

use crate::checkers::{Checkers, Verdict};
use crate::following::{TailChecker, draw_start};
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tidelog::Partition;
use tidelog::reads::Tail;
use tidelog_sim::Random;
use tidelog_types::Monotonic;

const TAILS_MAX: usize = 3;
/// The maximum number of records taken in one turn. It models a program that is sometimes slow.
const TAKEN_MAX: usize = 50;

/// The pause after an error. A program that asked again at once would keep its node awake (seed 18).
const PAUSE: Duration = Duration::from_millis(1);

/// The tails of one program.
#[derive(Debug, Default)]
pub(super) struct Tails {
    tails: Vec<(TailChecker, Tail)>,
    paused_until: Monotonic,
    /// The number of records received.
    pub(super) records: u64,
}

impl Tails {
    /// Starts a tail. At the limit, it replaces the oldest one.
    pub(super) fn begin(
        &mut self,
        partition: u64,
        handle: &Partition,
        random: &mut Random,
        checkers: &Checkers,
    ) {
        if self.tails.len() >= TAILS_MAX {
            drop(self.tails.remove(0));
        }
        let from = draw_start(random, checkers.history.end(partition));
        self.tails.push((TailChecker::from(partition, from, checkers), handle.tail(from)));
    }

    /// Drops all tails.
    pub(super) fn end(&mut self) {
        self.tails.clear();
    }

    /// Checks the records that have arrived.
    pub(super) fn turn(&mut self, now: Monotonic, checkers: &mut Checkers) -> Verdict {
        if now < self.paused_until {
            return Ok(());
        }
        let mut cx = Context::from_waker(Waker::noop());
        for (following, tail) in &mut self.tails {
            for _ in 0..TAKEN_MAX {
                let Poll::Ready(Some(next)) = tail.poll_next(&mut cx) else { break };
                let failed = next.is_err();
                self.records += u64::from(following.said(next, checkers)?);
                if failed {
                    self.paused_until = now.after(PAUSE);
                    break;
                }
            }
        }
        Ok(())
    }
}
