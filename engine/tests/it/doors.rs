//! The closing of a queue, in every interleaving of its receiver and its senders.

/// The atomics that [`door`] is compiled against here.
mod atomic {
    pub(crate) use loom::sync::atomic::{AtomicBool, Ordering, fence};
}
#[path = "../../src/mailbox/door.rs"]
mod door;

use loom::sync::Arc;
use loom::thread;

/// The queue is modelled by a relaxed flag, because a lock-free queue may give no ordering by itself. Its one message
/// is either seen or not.
#[test]
fn a_message_is_seen_by_the_receiver_or_its_sender_sees_the_end() {
    loom::model(|| {
        let queue = Arc::new((door::Door::open(), atomic::AtomicBool::new(false)));
        let sender = {
            let queue = Arc::clone(&queue);
            thread::spawn(move || {
                queue.1.store(true, atomic::Ordering::Relaxed);
                queue.0.is_shut_after_send()
            })
        };
        queue.0.shut();
        let taken = queue.1.load(atomic::Ordering::Relaxed);
        let given_back = sender.join().unwrap();
        assert!(taken || given_back, "the message lies there, and nobody comes any more");
        assert!(queue.0.is_shut());
    });
}
