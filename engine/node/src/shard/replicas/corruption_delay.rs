//! Delays a shard's checkpoints for a limited time while the shard has corruption.
//!
//! WAL recovery rereads everything after the last checkpoint, so as long as no new checkpoint is written, the next
//! recovery may find the bytes that a transient fault had hidden. Most corruption is also repaired quickly. But only
//! checkpoints free disk space, so persistent corruption is eventually saved as part of the replica's state.
//!
//! Only corruption found during recovery causes this delay. If an entry becomes corrupt while its replica is running,
//! the replica already knows the entry's effects and a checkpoint preserves them, whereas the next recovery could no
//! longer read them.

use std::time::Duration;
use tidelog_types::Monotonic;

const DELAY_MAX: Duration = Duration::from_secs(60);

/// The time since which a shard has continuously had corruption.
#[derive(Debug, Default)]
pub(super) struct CorruptionDelay(Option<Monotonic>);

impl CorruptionDelay {
    /// Records whether the shard has corruption, and returns whether checkpoints must be delayed because of it.
    #[inline]
    pub(super) fn should_delay(&mut self, now: Monotonic, has_corruption: bool) -> bool {
        self.0 = has_corruption.then(|| self.0.unwrap_or(now));
        self.0.is_some_and(|since| now.since(since) < DELAY_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn corruption_after_repair_starts_new_delay() {
        let mut delay = CorruptionDelay::default();
        let observations = [(0, true), (59, true), (60, true), (61, false), (62, true)];
        let delayed = observations.map(|(elapsed_secs, has_corruption)| {
            delay.should_delay(Monotonic(0).after(Duration::from_secs(elapsed_secs)), has_corruption)
        });
        assert_eq!(delayed, [true, true, false, false, true]);
    }
}
