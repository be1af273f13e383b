//! The end of a queue with many senders: whatever was sent is taken by the receiver, or by its sender.
//!
//! The receiver shuts the door, then empties the queue. A sender puts its message into the queue, then looks at
//! the door: if it is shut, the sender empties the queue itself. So no message stays there unanswered, whatever
//! the order is. `tests/it/doors.rs` compiles this file against the atomics of a model checker.

use super::atomic::{AtomicBool, Ordering, fence};

#[derive(Debug)]
pub(crate) struct Door(AtomicBool);

impl Door {
    pub(crate) fn open() -> Door {
        Door(AtomicBool::new(false))
    }

    /// For the receiver, before it empties the queue for the last time.
    pub(crate) fn shut(&self) {
        self.0.store(true, Ordering::Relaxed);
        fence(Ordering::SeqCst);
    }

    /// For a sender, behind its message: whether it has to empty the queue.
    pub(crate) fn is_shut_behind_it(&self) -> bool {
        fence(Ordering::SeqCst);
        self.0.load(Ordering::Relaxed)
    }

    /// Whether the receiver has ended, as far as is known here.
    pub(crate) fn is_shut(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }
}
