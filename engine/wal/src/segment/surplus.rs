//! Decides when the WAL gives back the spares that it has beyond the normal number.
//!
//! Segments are freed in bursts and used up steadily. Deleting a freed segment and zero-filling a new one a moment
//! later doubles the writes, and both delay appends. So freed segments become spares, and the WAL keeps as many files
//! as it has needed at its recent peak. If the surplus is never used up for a while, it is larger than necessary, and
//! is then deleted one file at a time.

use core::time::Duration;
use tidelog_types::Monotonic;

/// The maximum number of surplus spares.
pub(super) const SURPLUS_MAX: usize = 32;
/// The pause between two deletions is the retention time divided by this number.
const RELEASE_PAUSE_DIVISOR: u32 = 60;

/// The time for which a WAL has had a surplus without interruption.
#[derive(Debug)]
pub(super) struct Surplus {
    retained_for: Duration,
    release_at: Option<Monotonic>,
}

impl Surplus {
    pub(super) const fn new(retained_for: Duration) -> Surplus {
        Surplus { retained_for, release_at: None }
    }

    /// The time at which the next spare is deleted, unless the surplus is used up before.
    pub(super) const fn release_at(&self) -> Option<Monotonic> {
        self.release_at
    }

    /// Records whether there is a surplus, and returns whether the caller must delete one spare now.
    pub(super) fn is_release_due(&mut self, has_surplus: bool, now: Monotonic) -> bool {
        let release_at = self.release_at.unwrap_or(now.after(self.retained_for));
        let is_due = has_surplus && now >= release_at;
        let next_release_at =
            if is_due { now.after(self.retained_for / RELEASE_PAUSE_DIVISOR) } else { release_at };
        self.release_at = has_surplus.then_some(next_release_at);
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the seconds at which a spare is released, if the surplus is used up in the given second.
    fn releases(used_up_at: u64) -> Vec<u64> {
        let mut surplus = Surplus::new(Duration::from_secs(120));
        let is_due =
            |second: &u64| surplus.is_release_due(*second != used_up_at, Monotonic(second * 1_000_000_000));
        (0..=124).filter(is_due).collect()
    }

    #[test]
    fn only_a_surplus_that_is_never_used_up_is_released_and_slowly() {
        assert_eq!(releases(u64::MAX), [120, 122, 124]);
        assert_eq!(releases(3), [124]);
    }
}
