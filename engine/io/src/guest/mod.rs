//! [`Guest`] runs code that blocks in [`Io::poll`] on a thread that must not block, such as a thread of an async
//! executor.
//!
//! The code runs as a coroutine on its own stack. A poll that would sleep switches back to the *host*, the caller of
//! [`Guest::tick`], and the next call resumes it. WAL recovery and all other code that waits for its operations
//! therefore runs unchanged inside the application's event loop. The code never moves to another thread.
//!
//! The host watches a single eventfd, which is signalled by the io_uring, the helper threads and wakers on other
//! threads.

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

/// The size of a guest's stack, the same as for a main thread. Only the pages that are touched consume memory.
const STACK_BYTES: usize = 8 << 20;
/// The maximum sleep between ticks while a guest is being dropped. It is short because a signal of the eventfd can be
/// missed: the host may still have a read of the eventfd pending, which would consume it.
const DROP_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The result of a tick, which tells the host when to run the next one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[must_use = "it says when the next tick is due"]
pub enum Next {
    /// There is more work. The host should let its other tasks run, and then tick again without waiting.
    Again,
    /// The host should tick again when the descriptor is readable, or at this time. Ticking earlier is harmless.
    IdleUntil(Instant),
    /// The guest's function has returned. Further ticks do nothing.
    Ended,
}

/// The waker of the host's task. Wakers on the host's thread use it instead of signalling the eventfd.
type HostTask = Arc<Mutex<Option<task::Waker>>>;

fn lock(task: &HostTask) -> MutexGuard<'_, Option<task::Waker>> {
    task.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A function that a host event loop runs in ticks. Dropping the guest interrupts the function's wait, and blocks until
/// the function has returned.
///
/// # Examples
/// ```
/// use std::time::Duration;
/// use tidelog_io::{Foreground, Guest, IoOptions, IoPlan, Next, Op, Storage};
/// let plan = IoPlan::new(None, IoOptions::small(), &Storage::default());
/// let mut guest = Guest::new(move |handle| {
///     let mut io = handle.open(&plan).expect("a backend");
///     assert!(Foreground::new(&mut *io).run(Op::List { path: "/".into() }).is_ok());
/// })?;
/// loop {
///     match guest.tick(Duration::from_micros(500)) {
///         Next::Again => {}
///         Next::IdleUntil(time) => _ = tidelog_io::wait_readable(guest.readiness(), time),
///         Next::Ended => break,
///     }
/// }
/// # Ok::<(), tidelog_io::BackEndError>(())
/// ```
pub struct Guest {
    /// The coroutine. It is resumed with the time at which the tick's budget is used up, and yields `Again` or
    /// `IdleUntil`.
    body: Coroutine<Monotonic, Next, ()>,
    wake_fd: WakeFd,
    task: HostTask,
    is_dropped: Rc<Cell<bool>>,
}

impl Guest {
    /// Creates a guest for `body`, which starts running in the first tick.
    ///
    /// # Errors
    /// If no file descriptor is available, or the stack cannot be allocated.
    pub fn new(body: impl FnOnce(&GuestHandle<'_>) + 'static) -> Result<Guest, BackEndError> {
        let wake_fd = WakeFd::new(libc::EFD_NONBLOCK).map_err(system_error("eventfd"))?;
        let stack = DefaultStack::new(STACK_BYTES).map_err(|error| BackEndError::System {
            operation: "mapping a stack",
            message: error.to_string(),
        })?;
        let task = HostTask::default();
        let is_dropped = Rc::<Cell<bool>>::default();
        let guest_wake_fd = wake_fd.clone();
        let host_task = Arc::clone(&task);
        let guest_is_dropped = Rc::clone(&is_dropped);
        let host_thread = std::thread::current().id();
        // A waker that is called on the host's thread wakes the host's task directly, which saves a system call.
        let waker = wake_fd.waker_with_shortcut(move || {
            std::thread::current().id() == host_thread
                && lock(&host_task).as_ref().map(task::Waker::wake_by_ref).is_some()
        });
        // Box the closure, because a coroutine accepts a closure of at most 1 KiB.
        let body = Box::new(body);
        let body = Coroutine::with_stack(stack, move |yielder: &Yielder<Monotonic, Next>, deadline| {
            body(&GuestHandle {
                yielder,
                deadline: Cell::new(deadline),
                wake_fd: guest_wake_fd,
                waker,
                is_dropped: guest_is_dropped,
            });
        });
        Ok(Guest { body, wake_fd, task, is_dropped })
    }

    /// Runs the function until it would block, or until its first poll after `budget` has elapsed.
    pub fn tick(&mut self, budget: Duration) -> Next {
        if self.body.done() {
            return Next::Ended;
        }
        match self.body.resume(sys::monotonic().after(budget)) {
            CoroutineResult::Yield(next) => next,
            CoroutineResult::Return(()) => Next::Ended,
        }
    }

    /// A non-blocking eventfd that becomes readable when an idle guest has work. A tick resets it.
    pub fn readiness(&self) -> BorrowedFd<'_> {
        self.wake_fd.borrow_fd()
    }

    /// Returns a duplicate of [`Self::readiness`] as the host's own file type.
    ///
    /// # Errors
    /// If no file descriptor is available.
    pub fn readiness_as<F: FromRawFd>(&self) -> std::io::Result<F> {
        let fd = self.readiness().try_clone_to_owned()?.into_raw_fd();
        // SAFETY: the descriptor is open, and its ownership passes to the new value alone.
        Ok(unsafe { F::from_raw_fd(fd) })
    }

    /// Makes wakers that are called on this thread wake `task` directly instead of signalling the eventfd.
    pub fn set_host_waker(&mut self, task: &task::Waker) {
        let mut current = lock(&self.task);
        if !current.as_ref().is_some_and(|current| current.will_wake(task)) {
            *current = Some(task.clone());
        }
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        // Remove the waker of the host's task first. Other threads may keep this guest's wakers, and those must not
        // keep the task alive beyond its own thread.
        lock(&self.task).take();
        self.is_dropped.set(true);
        self.wake_fd.waker().wake();
        loop {
            match self.tick(DROP_POLL_INTERVAL) {
                Next::Again => {}
                Next::IdleUntil(deadline) => {
                    _ = wait_readable(self.readiness(), deadline.min(instant_in(DROP_POLL_INTERVAL)))
                }
                Next::Ended => return,
            }
        }
    }
}

/// The handle through which the function inside a [`Guest`] interacts with its host.
pub struct GuestHandle<'a> {
    yielder: &'a Yielder<Monotonic, Next>,
    /// The time at which this tick's budget is used up.
    deadline: Cell<Monotonic>,
    wake_fd: WakeFd,
    waker: Waker,
    is_dropped: Rc<Cell<bool>>,
}

impl GuestHandle<'_> {
    /// Opens the backend of `plan` in such a way that its waits yield to the host. A guest has one backend at a time.
    /// Polled I/O (`IORING_SETUP_IOPOLL`) and busy-polling are disabled.
    ///
    /// # Errors
    /// See [`BackEndError`].
    pub fn open(&self, plan: &IoPlan) -> Result<Box<dyn Io + '_>, BackEndError> {
        Ok(Box::new(GuestIo::open(self, plan)?))
    }

    /// Whether the host has dropped the guest and is waiting for the function to return.
    pub fn is_dropped(&self) -> bool {
        self.is_dropped.get()
    }

    /// Ends this tick, and returns when the host runs the next one.
    fn yield_to_host(&self, next: Next) {
        self.deadline.set(self.yielder.suspend(next));
    }
}

/// Blocks in `ppoll(2)` until `fd` is readable or `deadline` is reached, and returns whether it is readable. A signal
/// may end the wait early.
pub fn wait_readable(fd: BorrowedFd<'_>, deadline: Instant) -> bool {
    sys::is_readable(fd, deadline.saturating_duration_since(instant_in(Duration::ZERO)))
}

#[allow(clippy::disallowed_methods)] // host timers take an `Instant`
fn instant_in(duration: Duration) -> Instant {
    Instant::now() + duration
}

/// Returns a function that converts the errno of the system call `operation` to an error.
pub(crate) fn system_error(operation: &'static str) -> impl Fn(sys::Errno) -> BackEndError {
    move |errno| BackEndError::System {
        operation,
        message: std::io::Error::from_raw_os_error(errno).to_string(),
    }
}

/// A backend inside a guest. It is only polled with [`crate::Wait::No`], and reports events by signalling the guest's
/// eventfd.
pub(crate) trait HostedBackEnd: Io {
    /// Whether a poll would find nothing to do. If so, the next event will signal the eventfd.
    fn is_idle(&mut self) -> bool;

    /// The number of quiet completions in the last poll.
    fn quiet_completions(&self) -> usize;

    /// Advances the shutdown of the operations in flight. Returns the deadline until which to wait for further
    /// completions, or `None` once there is nothing to wait for.
    fn poll_shutdown(&mut self) -> Option<Monotonic>;
}
