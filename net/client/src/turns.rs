//! [`SharedTurns`]: which thread runs the client's turns (`docs/design/clients.md`).
//!
//! The holder of one lock does. The client's thread holds it while it serves requests, and otherwise stands by without
//! it. A lone caller then sends its request itself, and receives the answer itself if it blocks. Everything that a
//! caller leaves undone wakes the thread, so no request depends on a caller.

use crate::worker::Worker;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use tidelog_api::backend::{Turns, offer_turns, on_shard_thread};
use tidelog_io::blocking::Standby;
use tidelog_io::{BackEndError, BlockingIo, Io, ProcessMark, Wait, Waker};
use tidelog_types::Monotonic;

/// The worker and its back-end. Only the client's thread keeps them alive.
pub(crate) struct SharedTurns {
    state: Mutex<TurnState>,
    standby: Standby,
    /// Wakes the holder of the lock, or else the client's thread.
    waker: Waker,
    /// How often handles have asked for a send since the client was last idle.
    calls: Arc<AtomicUsize>,
    owner: Option<ProcessMark>,
}

struct TurnState {
    io: BlockingIo,
    worker: Worker,
    /// The time at which the client's thread returns by itself.
    standby_until: Option<Monotonic>,
    /// Whether the last call stayed alone until its answers came. The first call of a burst is left to the thread:
    /// sent at once, it would take a write of the WAL for itself.
    was_alone: bool,
}

impl SharedTurns {
    pub(crate) fn new(io: BlockingIo, worker: Worker) -> Result<Arc<SharedTurns>, BackEndError> {
        let (standby, waker) = (Standby::new(&io)?, io.waker());
        let state = Mutex::new(TurnState { io, worker, standby_until: None, was_alone: false });
        Ok(Arc::new(SharedTurns {
            state,
            standby,
            waker,
            calls: Arc::default(),
            owner: ProcessMark::current(),
        }))
    }

    /// Returns the waker with which handles have their requests sent.
    pub(crate) fn sender(self: &Arc<Self>) -> Waker {
        let (turns, calls, waker) = (Arc::downgrade(self), Arc::clone(&self.calls), self.waker.clone());
        Waker::new(move || {
            let may_send = calls.fetch_add(1, Ordering::Relaxed) == 0 && !on_shard_thread();
            if may_send && turns.upgrade().is_some_and(|turns| turns.try_send()) {
                offer_turns(turns.clone());
            } else {
                waker.wake();
            }
        })
    }

    /// A forked child gets no turn. It would use its parent's connections, and take the parent's answers for its own.
    fn lock_for_caller(&self) -> Option<MutexGuard<'_, TurnState>> {
        self.owner.filter(|owner| !owner.is_inherited()).and_then(|_| self.state.try_lock().ok())
    }

    /// Sends the queued requests without a wait. It wakes no task, because the caller may hold any lock.
    fn try_send(&self) -> bool {
        let Some(state) = self.lock_for_caller().filter(|state| state.was_alone) else { return false };
        let mut hold = WorkerGuard::new(self, state);
        let TurnState { io, worker, .. } = &mut *hold.state;
        worker.turn(io, Wait::No);
        true
    }

    /// Runs the client's thread. It ends with the client, or after a panic in a caller's turn.
    pub(crate) fn serve(&self) {
        while let Ok(state) = self.state.lock() {
            let mut hold = WorkerGuard::new(self, state);
            let TurnState { io, worker, standby_until, .. } = &mut *hold.state;
            io.take_events();
            worker.turn(io, Wait::No);
            while (worker.is_busy() || worker.is_closed()) && worker.serve(io) {}
            if worker.is_closed() {
                return;
            }
            let deadline = worker.deadline();
            *standby_until = deadline;
            hold.end_and_wake();
            self.standby.wait(deadline);
        }
    }
}

impl Turns for SharedTurns {
    fn interrupter(&self) -> Waker {
        self.waker.clone()
    }

    fn run(&self, deadline: Option<Monotonic>, is_over: &AtomicBool) {
        let Some(state) = self.lock_for_caller() else { return };
        let mut hold = WorkerGuard::new(self, state);
        hold.mute();
        let TurnState { io, worker, .. } = &mut *hold.state;
        while worker.is_busy()
            && !worker.has_woken()
            && !is_over.load(Ordering::Acquire)
            && deadline.is_none_or(|deadline| io.clock().now < deadline)
        {
            let until = deadline.into_iter().chain(worker.deadline()).min();
            worker.turn(io, until.map_or(Wait::Forever, Wait::Until));
        }
        is_over.store(true, Ordering::Release);
        hold.end_and_wake();
    }
}

/// One thread's use of the worker. Its drop leaves the remaining work to the client's thread.
struct WorkerGuard<'a> {
    turns: &'a SharedTurns,
    state: MutexGuard<'a, TurnState>,
    is_muted: bool,
}

impl<'a> WorkerGuard<'a> {
    fn new(turns: &'a SharedTurns, state: MutexGuard<'a, TurnState>) -> WorkerGuard<'a> {
        let mut hold = WorkerGuard { turns, state, is_muted: false };
        let TurnState { io, worker, .. } = &mut *hold.state;
        io.enter();
        worker.send(io);
        hold
    }

    /// Lets the client's thread sleep through the events that this thread waits for.
    fn mute(&mut self) {
        self.is_muted = true;
        self.turns.standby.set_muted(&self.state.io, true);
    }

    /// Wakes the answered tasks once the lock is free, so that they find the client idle.
    fn end_and_wake(mut self) {
        let woken = self.state.worker.take_woken();
        drop(self);
        woken.into_iter().for_each(std::task::Waker::wake);
    }
}

impl Drop for WorkerGuard<'_> {
    fn drop(&mut self) {
        let TurnState { io, worker, standby_until, was_alone } = &mut *self.state;
        if std::thread::panicking()
            || worker.is_closed()
            || worker.has_woken()
            || worker.deadline().is_some_and(|due| standby_until.is_none_or(|until| due < until))
        {
            self.turns.waker.wake();
        }
        if !worker.is_busy()
            && let calls @ 1.. = self.turns.calls.swap(0, Ordering::Relaxed)
        {
            *was_alone = calls == 1;
        }
        io.leave_to_standby();
        if self.is_muted {
            self.turns.standby.set_muted(io, false);
        }
    }
}
