//! Inline sends: sends whose success produces no completion, so that a single `io_uring_enter` can submit them and go
//! to sleep.
//!
//! An *inline send* sets `MSG_DONTWAIT`, so the kernel finishes it while consuming the submission entry. With
//! `IOSQE_CQE_SKIP_SUCCESS` and `MSG_WAITALL`, the kernel posts a completion only if it did not send every byte. An
//! inline send has therefore succeeded if the submission queue is empty and no completion refers to it. If it was
//! short, the rest goes out as an ordinary send.
//!
//! Kernels before Linux 6.1 lose the byte count of a short inline send, so inline sends are not used there.
//!
//! Like every operation in flight, a send is stored in a slot of the backend, and is identified by that slot's index.

use crate::BUFFERS_MAX;

/// The bit that marks the user data of an inline send; the bits below it are an index into `pending`. Ordinary
/// operations use smaller values, and zero-copy sends larger ones.
const INLINE_BIT: u64 = 1 << 61;
/// The size limit of an inline send. A larger send would often be short.
const BYTES_MAX: usize = 64 << 10;

/// The inline sends whose outcome is not known yet.
pub(super) struct InlineSends {
    is_supported: bool,
    /// The slot and the byte count of each inline send, or `None` once it has failed.
    pending: Vec<Option<(u32, i32)>>,
    /// Whether inline sends were still pending when the last poll returned.
    is_overdue: bool,
}

impl InlineSends {
    pub(super) fn new(is_supported: bool) -> InlineSends {
        InlineSends { is_supported, pending: Vec::new(), is_overdue: false }
    }

    /// Starts an inline send of all the data in `slot`. Returns the user data for its entry, or `None` if it must be an
    /// ordinary send.
    pub(super) fn begin(&mut self, slot: u32, buffer_count: usize, bytes: usize) -> Option<u64> {
        (self.is_supported && buffer_count <= BUFFERS_MAX && bytes < BYTES_MAX).then(|| {
            self.pending.push(Some((slot, bytes as i32)));
            INLINE_BIT | (self.pending.len() - 1) as u64
        })
    }

    /// Whether `user_data` comes from [`InlineSends::begin`]. The caller must first rule out the larger values, such as
    /// those of zero-copy sends.
    pub(super) fn is_inline_send(user_data: u64) -> bool {
        user_data >= INLINE_BIT
    }

    /// Removes an inline send for which the kernel has posted a completion, and returns its slot.
    pub(super) fn take_failed(&mut self, user_data: u64) -> u32 {
        let pending = self.pending.get_mut((user_data & !INLINE_BIT) as usize).and_then(Option::take);
        let (slot, _) = pending.expect("an inline send is still pending when its failure is reported");
        slot
    }

    /// Removes a successful inline send, and returns its slot and byte count. Call this only after the kernel has
    /// consumed all entries and their completions have been handled.
    pub(super) fn pop_succeeded(&mut self) -> Option<(u32, i32)> {
        std::iter::from_fn(|| self.pending.pop()).flatten().next()
    }

    /// Records that a poll is returning. Inline sends are still pending at this point only if the kernel had no memory
    /// for their entries.
    pub(super) fn end_poll(&mut self) {
        self.is_overdue = !self.pending.is_empty();
    }

    /// Whether an inline send has outlasted the poll that started it. Its success must then end a wait, but the kernel
    /// posts no completion for it, so the thread must not sleep.
    pub(super) fn is_overdue(&self) -> bool {
        self.is_overdue && !self.pending.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreported_send_succeeds_and_overdue_send_prevents_sleep() {
        let is_supported = true;
        let buffer_count = 1;
        let bytes = 100;
        let mut sends = InlineSends::new(is_supported);
        let successful_slot = 7;
        let short_slot = 8;
        let [_, short_user_data] =
            [successful_slot, short_slot].map(|slot| sends.begin(slot, buffer_count, bytes).unwrap());
        assert_eq!(sends.begin(9, BUFFERS_MAX + 1, 2000), None, "too many buffers for one entry");
        assert_eq!(sends.take_failed(short_user_data), short_slot);
        assert!(!sends.is_overdue());
        // The poll ends while the other send is still pending.
        sends.end_poll();
        assert!(sends.is_overdue());
        assert_eq!(
            [sends.pop_succeeded(), sends.pop_succeeded()],
            [Some((successful_slot, bytes as i32)), None]
        );
        assert!(!sends.is_overdue());
    }
}
