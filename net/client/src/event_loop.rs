//! [`SharedEventLoop`] decides which thread runs the client's event loop (`docs/internals/design/clients.md`).
//!
//! The loop is run by whichever thread holds its lock. The client's thread holds the lock while it serves requests, and
//! otherwise waits on *standby*: it watches for I/O events without holding the lock. A single caller can then send its
//! request itself, and receive the response itself if it blocks, which saves two thread wake-ups. Any work that a
//! caller leaves undone wakes the client's thread, so no request depends on a caller to make progress.

use crate::worker::Worker;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use tidelog_api::backend::{EventLoop, offer_event_loop, on_shard_thread};
use tidelog_io::blocking::Standby;
use tidelog_io::{BackEndError, BlockingIo, ForkDetector, Io, Wait, Waker};
use tidelog_types::Monotonic;

/// The worker (the body of the event loop) and its I/O backend. Only the client's thread keeps them alive.
pub(crate) struct SharedEventLoop {
    state: Mutex<LoopState>,
    standby: Standby,
    /// Wakes the holder of the lock, or else the client's thread.
    waker: Waker,
    /// How many times handles have requested a send since the client was last idle.
    send_calls: Arc<AtomicUsize>,
    /// Detects that this process is a forked child of the one that created the client.
    fork_detector: Option<ForkDetector>,
}

struct LoopState {
    io: BlockingIo,
    worker: Worker,
    /// The time at which the client's thread leaves standby without being woken.
    standby_until: Option<Monotonic>,
    /// Whether no other call arrived between the last call and its responses. Only then does a caller send its own
    /// request. The first call of a burst is left to the client's thread, which sends the burst together. If that call
    /// were sent at once, it would take up an entire WAL write at the node by itself.
    was_single_call: bool,
}

impl SharedEventLoop {
    pub(crate) fn new(io: BlockingIo, worker: Worker) -> Result<Arc<SharedEventLoop>, BackEndError> {
        let standby = Standby::new(&io)?;
        let waker = io.waker();
        let state = Mutex::new(LoopState { io, worker, standby_until: None, was_single_call: false });
        Ok(Arc::new(SharedEventLoop {
            state,
            standby,
            waker,
            send_calls: Arc::default(),
            fork_detector: ForkDetector::current(),
        }))
    }

    /// Returns the waker that handles invoke to get their requests sent.
    pub(crate) fn send_waker(self: &Arc<Self>) -> Waker {
        let event_loop = Arc::downgrade(self);
        let send_calls = Arc::clone(&self.send_calls);
        let waker = self.waker.clone();
        Waker::new(move || {
            // Only the first caller since the client was idle may send, and never from a thread of an embedded node,
            // which must not block.
            let may_send = send_calls.fetch_add(1, Ordering::Relaxed) == 0 && !on_shard_thread();
            if may_send && event_loop.upgrade().is_some_and(|event_loop| event_loop.try_send()) {
                // If this thread now blocks on its result, it runs the event loop itself.
                offer_event_loop(event_loop.clone());
            } else {
                waker.wake();
            }
        })
    }

    /// Tries to take the lock for a caller. This always fails in a forked child, which would otherwise use its parent's
    /// connections and consume its parent's responses.
    fn lock_for_caller(&self) -> Option<MutexGuard<'_, LoopState>> {
        self.fork_detector
            .filter(|detector| !detector.is_inherited())
            .and_then(|_| self.state.try_lock().ok())
    }

    /// Sends the queued requests without blocking. Returns `false` if the client's thread must send them instead. Wakes
    /// no task, because the caller may hold arbitrary locks.
    fn try_send(&self) -> bool {
        let Some(state) = self.lock_for_caller().filter(|state| state.was_single_call) else { return false };
        let mut guard = WorkerGuard::new(self, state);
        let LoopState { io, worker, .. } = &mut *guard.state;
        worker.tick(io, Wait::No);
        true
    }

    /// Runs the client's thread, which exits when the client is closed, or after a panic while a caller ran the event
    /// loop.
    pub(crate) fn serve(&self) {
        while let Ok(state) = self.state.lock() {
            let mut guard = WorkerGuard::new(self, state);
            let LoopState { io, worker, standby_until, .. } = &mut *guard.state;
            io.take_events();
            worker.tick(io, Wait::No);
            while (worker.is_busy() || worker.is_closed()) && worker.serve(io) {}
            if worker.is_closed() {
                return;
            }
            let deadline = worker.deadline();
            *standby_until = deadline;
            guard.unlock_and_wake();
            self.standby.wait(deadline);
        }
    }
}

impl EventLoop for SharedEventLoop {
    fn interrupt_waker(&self) -> Waker {
        self.waker.clone()
    }

    /// Runs the event loop on a blocked caller's thread, until a result is ready, `is_done` is set or `deadline`
    /// passes. Returns at once if another thread is running the loop.
    fn run(&self, deadline: Option<Monotonic>, is_done: &AtomicBool) {
        let Some(state) = self.lock_for_caller() else { return };
        let mut guard = WorkerGuard::new(self, state);
        guard.mute_standby();
        let LoopState { io, worker, .. } = &mut *guard.state;
        while worker.is_busy()
            && !worker.has_pending_wakers()
            && !is_done.load(Ordering::Acquire)
            && deadline.is_none_or(|deadline| io.clock().now < deadline)
        {
            let wake_at = deadline.into_iter().chain(worker.deadline()).min();
            worker.tick(io, wake_at.map_or(Wait::Forever, Wait::Until));
        }
        is_done.store(true, Ordering::Release);
        guard.unlock_and_wake();
    }
}

/// One thread's exclusive use of the worker. Dropping the guard hands any remaining work to the client's thread.
struct WorkerGuard<'a> {
    event_loop: &'a SharedEventLoop,
    state: MutexGuard<'a, LoopState>,
    is_standby_muted: bool,
}

impl<'a> WorkerGuard<'a> {
    /// Takes over the I/O backend, and sends the requests that are already queued.
    fn new(event_loop: &'a SharedEventLoop, state: MutexGuard<'a, LoopState>) -> WorkerGuard<'a> {
        let mut guard = WorkerGuard { event_loop, state, is_standby_muted: false };
        let LoopState { io, worker, .. } = &mut *guard.state;
        io.enter();
        worker.send(io);
        guard
    }

    /// Keeps the client's thread from being woken by the events that this thread waits for.
    fn mute_standby(&mut self) {
        self.is_standby_muted = true;
        self.event_loop.standby.set_muted(&self.state.io, true);
    }

    /// Releases the lock and then wakes the tasks whose results are ready, so that they find the client idle.
    fn unlock_and_wake(mut self) {
        let wakers = self.state.worker.take_pending_wakers();
        drop(self);
        wakers.into_iter().for_each(std::task::Waker::wake);
    }
}

impl Drop for WorkerGuard<'_> {
    fn drop(&mut self) {
        let LoopState { io, worker, standby_until, was_single_call } = &mut *self.state;
        // Wake the client's thread if it has to exit, to wake tasks, or to handle a timer before its standby would end.
        if std::thread::panicking()
            || worker.is_closed()
            || worker.has_pending_wakers()
            || worker.deadline().is_some_and(|deadline| standby_until.is_none_or(|until| deadline < until))
        {
            self.event_loop.waker.wake();
        }
        // The client is idle again, so record whether exactly one call arrived since it was last idle.
        if !worker.is_busy()
            && let calls @ 1.. = self.event_loop.send_calls.swap(0, Ordering::Relaxed)
        {
            *was_single_call = calls == 1;
        }
        io.leave_to_standby();
        if self.is_standby_muted {
            self.event_loop.standby.set_muted(io, false);
        }
    }
}
