//! The time for which damage delays a shard's checkpoints.
//!
//! An opening reads the WAL behind its checkpoint again, so it may find the bytes that a passing fault has hidden. Most
//! damage is repaired soon. But only checkpoints free space, so lasting damage is saved as a part of the replica's state.
//!
//! Only corruption that an opening has found causes this delay. A running replica knows the effects of an entry that
//! becomes corrupt, and a checkpoint preserves them, whereas the next opening could no longer read them.

use std::time::Duration;
use tidelog_types::Monotonic;

const DELAY_MAX: Duration = Duration::from_secs(60);

/// The time since which a shard has had damage without a break.
#[derive(Debug, Default)]
pub(super) struct DamageDelay(Option<Monotonic>);

impl DamageDelay {
    /// Notes whether the shard has damage, and returns whether checkpoints must wait for that.
    #[inline]
    pub(super) fn holds(&mut self, now: Monotonic, has_damage: bool) -> bool {
        self.0 = has_damage.then(|| self.0.unwrap_or(now));
        self.0.is_some_and(|since| now.since(since) < DELAY_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damage_after_a_repair_begins_a_new_delay() {
        let mut delay = DamageDelay::default();
        let steps = [(0, true), (59, true), (60, true), (61, false), (62, true)];
        let holds = steps.map(|(secs, has)| delay.holds(Monotonic(0).after(Duration::from_secs(secs)), has));
        assert_eq!(holds, [true, true, false, false, true]);
    }
}
