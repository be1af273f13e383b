//! [`RoundEffects`] ensures that the protocol's effects are executed after a read has begun a read round.
//!
//! Almost any call of a read handler may begin a round. The handler cannot execute the resulting effects, because that
//! needs the whole replica. So a handler can only be created within [`RoundEffects::collect`], and the result of its
//! call is only available through [`Collected::finish`], which has the effects executed first.

use tidelog_consensus::{Effects, Replica, RoundKind, Unavailable};
use tidelog_types::Clock;

/// A read handler's access to the buffer for the protocol's effects.
pub(crate) struct RoundEffects<'a> {
    effects: &'a mut Effects,
    has_begun_read_round: &'a mut bool,
}

impl RoundEffects<'_> {
    /// Lends `effects` to `call`, and records whether it begins a read round.
    #[inline]
    pub(crate) fn collect<T>(
        effects: &mut Effects,
        call: impl FnOnce(RoundEffects<'_>) -> T,
    ) -> Collected<T> {
        let mut has_begun_read_round = false;
        let result = call(RoundEffects { effects, has_begun_read_round: &mut has_begun_read_round });
        Collected { result, has_begun_read_round }
    }

    /// Begins the round of a read.
    #[inline]
    pub(super) fn begin_read_round(
        &mut self,
        replica: &mut Replica,
        clock: Clock,
        kind: RoundKind,
        round: u64,
    ) -> Result<(), Unavailable> {
        let result = replica.request_round(clock, kind, round, self.effects);
        *self.has_begun_read_round |= result.is_ok();
        result
    }

    /// Begins the round that confirms the outcome of a write. [`Collected::finish`] leaves its effects to the write,
    /// which executes them together with its own.
    pub(super) fn begin_write_confirmation(
        &mut self,
        replica: &mut Replica,
        clock: Clock,
        round: u64,
    ) -> Result<(), Unavailable> {
        replica.request_round(clock, RoundKind::LogEnd, round, self.effects)
    }

    /// Whether a read has begun a round. No other read may be resumed until the effects have been executed.
    pub(super) fn has_begun_read_round(&self) -> bool {
        *self.has_begun_read_round
    }
}

/// The result of a call that may have begun a read round.
#[must_use = "the effects of a read round must be executed"]
pub(crate) struct Collected<T> {
    result: T,
    has_begun_read_round: bool,
}

impl<T> Collected<T> {
    /// Calls `execute_effects` if a read round has begun, and then returns the result.
    #[inline]
    pub(crate) fn finish(self, execute_effects: impl FnOnce()) -> T {
        if self.has_begun_read_round {
            execute_effects();
        }
        self.result
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::testing::{CLOCK, follower, leader};

    #[test]
    fn effects_are_executed_only_if_read_round_has_begun() {
        for (mut replica, is_leader) in [(leader(|_, _| {}), true), (follower(|_| {}), false)] {
            let collected = RoundEffects::collect(&mut Effects::default(), |mut effects| {
                effects.begin_read_round(&mut replica, CLOCK, RoundKind::LeaderRead, 1)
            });
            let mut were_executed = false;
            let result = collected.finish(|| were_executed = true);
            assert_eq!(result.is_ok(), is_leader);
            assert_eq!(were_executed, is_leader);
        }
    }
}
