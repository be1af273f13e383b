//! The closed flag of a queue with many senders. Every message is removed by the receiver or by a sender.
//!
//! The receiver sets the flag, then drains the queue. A sender enqueues its message, then reads the flag. If the flag
//! is set, the sender drains the queue itself. So no message stays unanswered in any interleaving. `tests/it/doors.rs`
//! compiles this file against the atomics of a model checker.

use super::atomic::{AtomicBool, Ordering, fence};

#[derive(Debug)]
pub(crate) struct Door(AtomicBool);

impl Door {
    pub(crate) fn open() -> Door {
        Door(AtomicBool::new(false))
    }

    /// Sets the flag. The receiver calls this before it drains the queue for the last time.
    pub(crate) fn shut(&self) {
        self.0.store(true, Ordering::Relaxed);
        fence(Ordering::SeqCst);
    }

    /// Whether a sender that has just enqueued its message must drain the queue.
    pub(crate) fn is_shut_after_send(&self) -> bool {
        fence(Ordering::SeqCst);
        self.0.load(Ordering::Relaxed)
    }

    /// Whether the receiver has ended. The result may be stale.
    pub(crate) fn is_shut(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }
}
