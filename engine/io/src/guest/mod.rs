//! [`Guest`]: code that waits in [`Io::poll`], on a thread that must not wait.
//!
//! The code runs on a stack of its own. A poll that would sleep switches back to the caller of [`Guest::turn`], the
//! *host*, and the next turn continues it. So recovery and everything else that waits for its operations runs unchanged
//! inside a foreign event loop. No other thread runs the code.
//!
//! The host watches one eventfd. The ring, the helper threads and the wakers of other threads all signal it.

mod file_thread;
mod guest_io;

use crate::waking::WakeFd;
use crate::{BackEndError, Io, IoPlan, Waker, sys};
use corosensei::stack::DefaultStack;
use corosensei::{Coroutine, CoroutineResult, Yielder};
use guest_io::GuestIo;
use std::cell::Cell;
use std::os::fd::{BorrowedFd, FromRawFd, IntoRawFd};
use std::rc::Rc;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task;
use std::time::{Duration, Instant};
use tidelog_types::Monotonic;

/// The size of a guest's stack, as that of a main thread. Only the pages that are used take memory.
const STACK_BYTES: usize = 8 << 20;
/// The longest sleep while a guest is dropped. A read that the host has left behind can take a signal of the eventfd.
const DROP_NAP: Duration = Duration::from_millis(5);

/// The result of a turn: when the host must run the next one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[must_use = "it says when the next turn is due"]
pub enum Next {
    /// There is more work. The host lets its other tasks run, and turns again without waiting.
    Again,
    /// The host turns again when the descriptor is readable, or at this time. An earlier turn does no harm.
    IdleUntil(Instant),
    /// The work has ended. Further turns do nothing.
    Ended,
}

/// The host's task, which wakers on the host's thread wake instead of the descriptor.
type HostTask = Arc<Mutex<Option<task::Waker>>>;

fn lock(task: &HostTask) -> MutexGuard<'_, Option<task::Waker>> {
    task.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A function that its host runs in turns. Dropping it ends the function's wait, and blocks until the function has
/// returned.
///
/// # Examples
/// ```
/// use std::time::Duration;
/// use tidelog_io::{Foreground, Guest, IoOptions, IoPlan, Next, Op, Storage};
/// let plan = IoPlan::new(None, IoOptions::small(), &Storage::default());
/// let mut guest = Guest::new(move |visit| {
///     let mut io = visit.open(&plan).expect("a back-end");
///     assert!(Foreground::new(&mut *io).run(Op::List { path: "/".into() }).is_ok());
/// })?;
/// loop {
///     match guest.turn(Duration::from_micros(500)) {
///         Next::Again => {}
///         Next::IdleUntil(time) => _ = tidelog_io::wait_readable(guest.readiness(), time),
///         Next::Ended => break,
///     }
/// }
/// # Ok::<(), tidelog_io::BackEndError>(())
/// ```
pub struct Guest {
    /// It gets the end of the turn's budget, and yields `Again` or `IdleUntil`.
    body: Coroutine<Monotonic, Next, ()>,
    bell: WakeFd,
    task: HostTask,
    is_dropped: Rc<Cell<bool>>,
}

impl Guest {
    /// Prepares `body`, which begins with the first turn.
    ///
    /// # Errors
    /// If the system has no descriptor or no memory for the stack.
    pub fn new(body: impl FnOnce(&GuestHandle<'_>) + 'static) -> Result<Guest, BackEndError> {
        let bell = WakeFd::new(libc::EFD_NONBLOCK).map_err(system("eventfd"))?;
        let stack = DefaultStack::new(STACK_BYTES)
            .map_err(|error| BackEndError::System { what: "mapping a stack", message: error.to_string() })?;
        let (task, is_dropped) = (HostTask::default(), Rc::<Cell<bool>>::default());
        let (own_bell, own_task, dropped) = (bell.clone(), Arc::clone(&task), Rc::clone(&is_dropped));
        let host = std::thread::current().id();
        let waker = bell.waker_or(move || {
            std::thread::current().id() == host
                && lock(&own_task).as_ref().map(task::Waker::wake_by_ref).is_some()
        });
        // A coroutine takes a closure of at most 1 KiB.
        let body = Box::new(body);
        let body = Coroutine::with_stack(stack, move |host: &Yielder<Monotonic, Next>, until| {
            body(&GuestHandle { host, until: Cell::new(until), bell: own_bell, waker, is_dropped: dropped });
        });
        Ok(Guest { body, bell, task, is_dropped })
    }

    /// Runs the function until it would wait, or until its first poll after `budget`.
    pub fn turn(&mut self, budget: Duration) -> Next {
        if self.body.done() {
            return Next::Ended;
        }
        match self.body.resume(sys::monotonic().after(budget)) {
            CoroutineResult::Yield(next) => next,
            CoroutineResult::Return(()) => Next::Ended,
        }
    }

    /// A non-blocking eventfd that becomes readable when an idle guest has work. A turn resets it.
    pub fn readiness(&self) -> BorrowedFd<'_> {
        self.bell.borrow_fd()
    }

    /// Returns a duplicate of [`Self::readiness`] as a file type of the host.
    ///
    /// # Errors
    /// If the process has no descriptor left.
    pub fn readiness_as<F: FromRawFd>(&self) -> std::io::Result<F> {
        let fd = self.readiness().try_clone_to_owned()?.into_raw_fd();
        // SAFETY: the descriptor is open, and its ownership passes to the new value alone.
        Ok(unsafe { F::from_raw_fd(fd) })
    }

    /// Makes wakers on this thread wake `task` instead of signalling the descriptor.
    pub fn wake_through(&mut self, task: &task::Waker) {
        let mut known = lock(&self.task);
        if !known.as_ref().is_some_and(|known| known.will_wake(task)) {
            *known = Some(task.clone());
        }
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        // The task must not outlive this thread inside a waker that another thread holds.
        lock(&self.task).take();
        self.is_dropped.set(true);
        self.bell.waker().wake();
        loop {
            match self.turn(DROP_NAP) {
                Next::Again => {}
                Next::IdleUntil(time) => _ = wait_readable(self.readiness(), time.min(instant_in(DROP_NAP))),
                Next::Ended => return,
            }
        }
    }
}

/// The function's side of a [`Guest`].
pub struct GuestHandle<'a> {
    host: &'a Yielder<Monotonic, Next>,
    /// The end of this turn's budget.
    until: Cell<Monotonic>,
    bell: WakeFd,
    waker: Waker,
    is_dropped: Rc<Cell<bool>>,
}

impl GuestHandle<'_> {
    /// Opens the back-end of `plan` so that its waits return to the host. A guest has one back-end at a time. Polled
    /// I/O and busy waits are off.
    ///
    /// # Errors
    /// See [`BackEndError`].
    pub fn open(&self, plan: &IoPlan) -> Result<Box<dyn Io + '_>, BackEndError> {
        Ok(Box::new(GuestIo::open(self, plan)?))
    }

    /// Whether the host has dropped the guest, and waits for the function to return.
    pub fn is_dropped(&self) -> bool {
        self.is_dropped.get()
    }

    /// Ends the turn. Returns in the next one.
    fn pause(&self, next: Next) {
        self.until.set(self.host.suspend(next));
    }
}

/// Blocks until `fd` is readable or `time` has come, with `ppoll(2)`. Returns whether it is readable. A signal may end
/// the wait early.
pub fn wait_readable(fd: BorrowedFd<'_>, time: Instant) -> bool {
    sys::is_readable(fd, time.saturating_duration_since(instant_in(Duration::ZERO)))
}

#[allow(clippy::disallowed_methods)] // the timers of hosts take an `Instant`
fn instant_in(time: Duration) -> Instant {
    Instant::now() + time
}

pub(crate) fn system(what: &'static str) -> impl Fn(sys::Errno) -> BackEndError {
    move |errno| BackEndError::System { what, message: std::io::Error::from_raw_os_error(errno).to_string() }
}

/// A back-end inside a guest. It is polled only with [`crate::Wait::No`], and signals the guest's eventfd.
pub(crate) trait HostedBackEnd: Io {
    /// Whether a poll would find nothing to do. If so, the next event signals the eventfd.
    fn is_quiet(&mut self) -> bool;

    /// The number of completions of the last poll that end no wait.
    fn quiet_completions(&self) -> usize;

    /// Continues to end the operations in flight. Returns the time until which to wait for more of them, if any.
    fn leave(&mut self) -> Option<Monotonic>;
}
