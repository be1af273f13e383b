//! Decides which durable writes the kernel may start on the ring's own thread, which saves waking a worker.
//!
//! Such a write can block the thread, because ext4 waits for its journal in order to update the modification time. That
//! is unlikely if the same file has just been written, and that write was fast: the inode is then still part of the
//! running transaction, and the device is responding.

use core::time::Duration;
use tidelog_types::Monotonic;

/// The previous write must have ended less than this long ago.
const PAUSE_MAX: Duration = Duration::from_millis(2);
/// The previous write must have taken less than this long.
const DURATION_MAX: Duration = Duration::from_millis(4);

/// The recent durable writes of a ring.
#[derive(Debug, Default)]
pub(super) struct InlineWrites {
    in_flight: usize,
    /// The time since which writes have been in flight without interruption.
    busy_since: Monotonic,
    /// The file and the end of the last write, if that was fast and no write has begun since.
    fast_write: Option<(u64, Monotonic)>,
}

impl InlineWrites {
    /// Records the start of a write to `file`, and returns whether it may start inline.
    pub(super) fn begin(&mut self, file: u64, now: Monotonic) -> bool {
        if self.in_flight == 0 {
            self.busy_since = now;
        }
        self.in_flight += 1;
        self.fast_write
            .take()
            .is_some_and(|(last_file, ended_at)| last_file == file && now.since(ended_at) < PAUSE_MAX)
    }

    pub(super) fn end(&mut self, file: u64, now: Monotonic) {
        self.in_flight -= 1;
        let was_fast = self.in_flight == 0 && now.since(self.busy_since) < DURATION_MAX;
        self.fast_write = was_fast.then_some((file, now));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at_ms(ms: u64) -> Monotonic {
        Monotonic(ms * 1_000_000)
    }

    #[test]
    fn write_is_inline_only_right_after_a_fast_write_to_the_same_file() {
        let is_inline = |previous_end_ms, file, start_ms| {
            let mut writes = InlineWrites::default();
            assert!(!writes.begin(1, at_ms(0)));
            writes.end(1, at_ms(previous_end_ms));
            writes.begin(file, at_ms(start_ms))
        };
        assert!(is_inline(3, 1, 4));
        assert!(!is_inline(4, 1, 4) && !is_inline(3, 2, 4) && !is_inline(3, 1, 5));
    }

    #[test]
    fn no_write_is_inline_while_another_may_hang() {
        let mut writes = InlineWrites::default();
        assert!(!writes.begin(2, at_ms(0)) && !writes.begin(1, at_ms(0)));
        writes.end(1, at_ms(1));
        assert!(!writes.begin(1, at_ms(1)));
    }
}
