//! Model-checks the wake-up protocol between a thread that waits for I/O (the *poller*) and the threads that wake it.
//! They share a `SleepState`, so that a waker writes to the poller's eventfd only if the poller may be asleep.
//!
//! The loom model checker runs each test under all thread interleavings and all values that the atomics may return. A
//! lost wake-up would be a deadlock, which loom reports.

/// The loom atomics, against which [`sleep_state`] is compiled here.
mod atomic {
    pub(crate) use loom::sync::atomic::{AtomicU32, Ordering};
}
#[path = "../../src/waking/sleep_state.rs"]
mod sleep_state;

use loom::sync::{Arc, Mutex, Notify};
use loom::thread;

/// A polling thread, with its message queue and a model of its eventfd.
struct Poller {
    queue: Mutex<Vec<u32>>,
    sleep_state: sleep_state::SleepState,
    eventfd: Notify,
}

impl Poller {
    /// Sends a message from another thread and wakes the poller.
    fn send(&self, message: u32) {
        self.queue.lock().unwrap().push(message);
        if self.sleep_state.wake() {
            self.eventfd.notify();
        }
    }

    /// Receives messages until `count` have arrived, sleeping while there are none.
    fn receive(&self, count: usize) -> Vec<u32> {
        let mut received = Vec::new();
        loop {
            received.append(&mut self.queue.lock().unwrap());
            if received.len() >= count {
                return received;
            }
            if self.sleep_state.begin_sleep() {
                self.eventfd.wait();
                self.sleep_state.end_sleep();
            }
        }
    }
}

#[test]
fn poller_never_sleeps_with_pending_message() {
    // Check every interleaving with up to three preemptions. An unbounded check takes half a minute.
    let mut model = loom::model::Builder::new();
    model.preemption_bound = Some(3);
    model.check(|| {
        let poller = Arc::new(Poller {
            queue: Mutex::default(),
            sleep_state: sleep_state::SleepState::new(),
            eventfd: Notify::new(),
        });
        let senders = [1, 2].map(|message| {
            let poller = Arc::clone(&poller);
            thread::spawn(move || poller.send(message))
        });
        let mut received = poller.receive(2);
        received.sort_unstable();
        assert_eq!(received, [1, 2]);
        senders.into_iter().for_each(|sender| sender.join().unwrap());
    });
}

/// A poller that never sleeps also sees a wake-up, along with the writes that preceded it.
#[test]
fn wakeup_makes_earlier_writes_visible() {
    loom::model(|| {
        let state = Arc::new(sleep_state::SleepState::new());
        let message = Arc::new(atomic::AtomicU32::new(0));
        let sender = {
            let state = Arc::clone(&state);
            let message = Arc::clone(&message);
            thread::spawn(move || {
                message.store(7, atomic::Ordering::Relaxed);
                assert!(!state.wake(), "the poller is not asleep");
            })
        };
        if state.take_wakeup() {
            assert_eq!(message.load(atomic::Ordering::Relaxed), 7);
            assert!(!state.take_wakeup(), "a wake-up is seen only once");
        }
        sender.join().unwrap();
    });
}
