//! The tails of a simulated application that embeds a node.

use crate::checkers::{CheckResult, Checkers};
use crate::tail_checker::{TailChecker, draw_start};
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tidelog::Partition;
use tidelog::reads::Tail;
use tidelog_sim::Random;
use tidelog_types::Monotonic;

const TAILS_MAX: usize = 3;
/// The maximum number of records consumed in one tick. This models an application that is sometimes slow.
const RECORDS_PER_TICK_MAX: usize = 50;

/// The pause after an error. An application that retried immediately would keep its node awake (seed 18).
const ERROR_BACKOFF: Duration = Duration::from_millis(1);

/// The tails of one application.
#[derive(Debug, Default)]
pub(super) struct Tails {
    tails: Vec<(TailChecker, Tail)>,
    paused_until: Monotonic,
    /// The number of records received.
    pub(super) records: u64,
}

impl Tails {
    /// Starts a tail. If there are already `TAILS_MAX` tails, it replaces the oldest one.
    pub(super) fn start(
        &mut self,
        partition: u64,
        handle: &Partition,
        random: &mut Random,
        checkers: &Checkers,
    ) {
        if self.tails.len() >= TAILS_MAX {
            drop(self.tails.remove(0));
        }
        let from = draw_start(random, checkers.history.acked_end(partition));
        self.tails.push((TailChecker::new(partition, from, checkers), handle.tail(from)));
    }

    /// Drops all tails.
    pub(super) fn clear(&mut self) {
        self.tails.clear();
    }

    /// Checks the records that have arrived.
    pub(super) fn tick(&mut self, now: Monotonic, checkers: &mut Checkers) -> CheckResult {
        if now < self.paused_until {
            return Ok(());
        }
        let mut cx = Context::from_waker(Waker::noop());
        for (checker, tail) in &mut self.tails {
            for _ in 0..RECORDS_PER_TICK_MAX {
                let Poll::Ready(Some(event)) = tail.poll_next(&mut cx) else { break };
                let failed = event.is_err();
                self.records += u64::from(checker.check_event(event, checkers)?);
                if failed {
                    self.paused_until = now.after(ERROR_BACKOFF);
                    break;
                }
            }
        }
        Ok(())
    }
}
