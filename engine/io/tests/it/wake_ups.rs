//! Waking a poller, in every order in which its thread and others can run.
//!
//! A model checker runs each test under all interleavings, and under all values that the atomics may show. A
//! wake-up that got lost would be a deadlock, which it reports.

/// The model checker's atomics, against which [`rest`] is compiled here.
mod atomic {
    pub(crate) use loom::sync::atomic::{AtomicU32, Ordering};
}
#[path = "../../src/waking/rest.rs"]
mod rest;

use loom::sync::{Arc, Mutex, Notify};
use loom::thread;

/// A thread that polls, with its queue and its eventfd.
struct Poller {
    queue: Mutex<Vec<u32>>,
    rest: rest::SleepState,
    event: Notify,
}

impl Poller {
    /// Sends a message from another thread and wakes the poller.
    fn send(&self, message: u32) {
        self.queue.lock().unwrap().push(message);
        if self.rest.wake() {
            self.event.notify();
        }
    }

    /// Takes messages until `count` have come, and sleeps while there are none.
    fn take(&self, count: usize) -> Vec<u32> {
        let mut taken = Vec::new();
        loop {
            taken.append(&mut self.queue.lock().unwrap());
            if taken.len() >= count {
                return taken;
            }
            if self.rest.begin_sleep() {
                self.event.wait();
                self.rest.end_sleep();
            }
        }
    }
}

#[test]
fn no_message_lies_beside_a_sleeper() {
    // Check every interleaving with up to three preemptions. An unbounded check takes half a minute.
    let mut model = loom::model::Builder::new();
    model.preemption_bound = Some(3);
    model.check(|| {
        let poller =
            Arc::new(Poller { queue: Mutex::default(), rest: rest::SleepState::new(), event: Notify::new() });
        let senders = [1, 2].map(|message| {
            let poller = Arc::clone(&poller);
            thread::spawn(move || poller.send(message))
        });
        let mut taken = poller.take(2);
        taken.sort_unstable();
        assert_eq!(taken, [1, 2]);
        senders.into_iter().for_each(|sender| sender.join().unwrap());
    });
}

/// A poller that never sleeps also sees a wake-up, and the writes before it.
#[test]
fn a_wake_up_shows_what_came_before_it() {
    loom::model(|| {
        let rest = Arc::new(rest::SleepState::new());
        let message = Arc::new(atomic::AtomicU32::new(0));
        let sender = {
            let (rest, message) = (Arc::clone(&rest), Arc::clone(&message));
            thread::spawn(move || {
                message.store(7, atomic::Ordering::Relaxed);
                assert!(!rest.wake(), "nobody sleeps");
            })
        };
        if rest.take_wakeup() {
            assert_eq!(message.load(atomic::Ordering::Relaxed), 7);
            assert!(!rest.take_wakeup(), "it is seen once");
        }
        sender.join().unwrap();
    });
}
