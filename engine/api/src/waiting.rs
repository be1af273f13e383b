//! The blocking wait of a caller, in which it may run the turns of its back-end (`docs/design/clients.md`).
//!
//! A back-end that has sent a request on the caller's thread *offers* its turns to that thread. The thread's next wait
//! takes the offer. An offer is a hint: the back-end serves the request anyway, and the wait may be for something else.

use core::task::{Context, Poll, Waker};
use core::time::Duration;
use std::cell::Cell;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::Wake;
use tidelog_types::Monotonic;

thread_local! {
    static OFFERED: Cell<Option<Weak<dyn Turns>>> = const { Cell::new(None) };
}

/// A back-end whose turns a waiting caller can run.
pub trait Turns: Send + Sync {
    /// Returns the waker that interrupts the sleep within [`Self::run`].
    fn interrupter(&self) -> tidelog_io::Waker;

    /// Runs turns, at most until `is_over` is set or the deadline has passed. Sets `is_over` before it wakes any task.
    fn run(&self, deadline: Option<Monotonic>, is_over: &AtomicBool);
}

/// Lets the next wait of this thread run these turns.
pub fn offer_turns(turns: Weak<dyn Turns>) {
    // A thread that is ending takes no offer.
    _ = OFFERED.try_with(|offered| offered.set(Some(turns)));
}

/// Like [`tidelog_io::wait_on_this_thread`], but runs the offered turns before it sleeps.
pub(crate) fn wait<T>(
    time_max: Option<Duration>,
    mut poll: impl FnMut(&mut Context<'_>) -> Poll<T>,
) -> Option<T> {
    let deadline = time_max.map(|time| tidelog_io::monotonic().after(time));
    tidelog_io::wait_on_this_thread(time_max, |cx| {
        loop {
            if let Poll::Ready(value) = poll(cx) {
                return Poll::Ready(value);
            }
            let offered = OFFERED.try_with(Cell::take).ok().flatten();
            let Some(turns) = offered.and_then(|turns| turns.upgrade()) else { return Poll::Pending };
            let interrupt =
                Arc::new(Interrupt { is_over: AtomicBool::new(false), turns: turns.interrupter() });
            if let Poll::Ready(value) = poll(&mut Context::from_waker(&Waker::from(Arc::clone(&interrupt)))) {
                return Poll::Ready(value);
            }
            turns.run(deadline, &interrupt.is_over);
        }
    })
}

/// The waker of a caller while it runs turns.
struct Interrupt {
    is_over: AtomicBool,
    turns: tidelog_io::Waker,
}

impl Wake for Interrupt {
    fn wake(self: Arc<Self>) {
        if !self.is_over.swap(true, Ordering::AcqRel) {
            self.turns.wake();
        }
    }
}
