//! Sends whose success the kernel does not report, so that one `io_uring_enter` submits them and sleeps.
//!
//! An *attempt* has `MSG_DONTWAIT`, so the kernel finishes it while it takes the entry. With `IOSQE_CQE_SKIP_SUCCESS` and
//! `MSG_WAITALL`, it posts a completion unless it has sent every byte. An attempt has thus succeeded if the submission
//! queue is empty and no completion names it. The rest of a short attempt goes as a plain send.
//!
//! Kernels before Linux 6.1 lose the byte count of a short attempt, and get none.

use crate::PIECES_MAX;

/// Marks the user data of an attempt. Slots have smaller numbers, and loans larger ones.
const ATTEMPT: u64 = 1 << 61;
/// A larger send would often be short.
const BYTES_MAX: usize = 64 << 10;

/// The attempts whose outcome is not known yet.
pub(super) struct Attempts {
    is_supported: bool,
    /// The slot and the bytes of each one, unless it has failed.
    open: Vec<Option<(u32, i32)>>,
    is_overdue: bool,
}

impl Attempts {
    pub(super) fn new(is_supported: bool) -> Attempts {
        Attempts { is_supported, open: Vec::new(), is_overdue: false }
    }

    /// Begins an attempt at the whole send in `slot`. Returns the user data of its entry, or `None` for a plain send.
    pub(super) fn begin(&mut self, slot: u32, pieces: usize, bytes: usize) -> Option<u64> {
        (self.is_supported && pieces <= PIECES_MAX && bytes < BYTES_MAX).then(|| {
            self.open.push(Some((slot, bytes as i32)));
            ATTEMPT | (self.open.len() - 1) as u64
        })
    }

    /// Whether `user_data` may come from [`Attempts::begin`].
    pub(super) fn is_attempt(user_data: u64) -> bool {
        user_data >= ATTEMPT
    }

    /// Ends an attempt for which the kernel has posted a completion. Returns its slot.
    pub(super) fn failed(&mut self, user_data: u64) -> u32 {
        let open = self.open.get_mut((user_data & !ATTEMPT) as usize).and_then(Option::take);
        open.expect("the kernel reports a failed attempt while it takes the entry").0
    }

    /// Ends an attempt, and returns its slot and its result. The kernel must have taken all entries, and their
    /// completions must have been handled.
    pub(super) fn pop_succeeded(&mut self) -> Option<(u32, i32)> {
        std::iter::from_fn(|| self.open.pop()).flatten().next()
    }

    /// Notes that a poll returns. Attempts remain if the kernel had no memory for their entries.
    pub(super) fn end_poll(&mut self) {
        self.is_overdue = !self.open.is_empty();
    }

    /// Whether an attempt has outlasted its poll. Its success must end a wait then, so the thread must not sleep.
    pub(super) fn is_overdue(&self) -> bool {
        self.is_overdue && !self.open.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_attempts_without_a_completion_succeed_and_a_late_one_forbids_sleep() {
        let mut attempts = Attempts::new(true);
        let [_, short] = [7, 8].map(|slot| attempts.begin(slot, 1, 100).unwrap());
        assert_eq!(attempts.begin(9, PIECES_MAX + 1, 2000), None, "one entry cannot carry it");
        assert_eq!((attempts.failed(short), attempts.is_overdue()), (8, false));
        attempts.end_poll();
        assert!(attempts.is_overdue());
        assert_eq!([attempts.pop_succeeded(), attempts.pop_succeeded()], [Some((7, 100)), None]);
        assert!(!attempts.is_overdue());
    }
}
