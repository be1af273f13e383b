//! [`Shard`]: a shard that is driven by the application's own executor.

use super::shard_runner::{ShardRunner, ThreadOwner};
use crate::mailbox::node_thread::HostThreadGuard;
use crate::model::error::Error;
use std::os::fd::{BorrowedFd, FromRawFd};
use std::time::Duration;
use tidelog_io::{Guest, Next};

/// A shard that has not been bound to its host thread yet, as returned by `tidelog::hosted`.
/// The node opens only when all of its shards are started and ticked. Dropping a shard shuts the node down with
/// [`EngineError::Dropped`](crate::EngineError::Dropped).
#[must_use = "the node opens only when every shard is started and ticked"]
pub struct UnstartedShard(ShardRunner);

impl UnstartedShard {
    pub(super) fn new(runner: ShardRunner) -> UnstartedShard {
        UnstartedShard(runner)
    }

    pub(super) fn into_runner(self) -> ShardRunner {
        self.0
    }

    /// The shard's zero-based number in its node. See [`Engine::shard_of`](crate::Engine::shard_of).
    pub fn number(&self) -> u32 {
        self.0.shard.get()
    }

    /// Binds the shard to the calling thread. The shard does no work until the first call of [`Shard::tick`].
    ///
    /// # Errors
    /// Fails if the process is out of file descriptors or memory. The node then shuts down.
    pub fn start(self) -> Result<Shard, Error> {
        let number = self.number();
        let guest = Guest::new(move |guest_handle| self.0.run(ThreadOwner::Application(guest_handle)))
            .map_err(|e| Error::Host { reason: format!("cannot start shard {number}: {e}") })?;
        Ok(Shard { guest, number, host_thread: Some(HostThreadGuard::enter()) })
    }
}

/// A shard that runs on one of the application's threads, whose code calls [`Shard::tick`] until it returns
/// [`Next::Ended`].
///
/// - **A tick never blocks** on the disk or the network, even while the shard opens, recovers or closes.
/// - **A request from this thread** to a partition that this shard leads is served on this thread.
/// - **The thread must not block on the node** until the shard has ended. On this thread, `wait()` panics or
///   returns an error. Await the futures instead.
/// - **To close the node**, call [`Engine::stop`](crate::Engine::stop), and tick each shard until it has ended.
///   [`Engine::ended`](crate::Engine::ended) then provides the outcome.
/// - **A shard that is dropped before it has ended** behaves as if its process had been killed, and its node shuts down
///   with [`EngineError::Dropped`](crate::EngineError::Dropped). The drop blocks until the shard's in-flight writes,
///   and any open or close in progress, have finished.
///
/// # Examples
/// A host without an executor, which stops the node as soon as it is open.
/// ```
/// # let dir = tempfile::tempdir()?;
/// use std::time::Duration;
/// use tidelog::{config::Config, hosting::Next, embedded::no_machines};
/// # use tidelog_io::wait_readable as poll;
/// let (opening, mut shards) = tidelog::hosted(Config::single(dir.path()), no_machines())?;
/// let closing_thread = std::thread::spawn(move || opening.wait()?.close().wait());
/// let mut shard = shards.remove(0).start()?;
/// loop {
///     match shard.tick(Duration::from_micros(500)) {
///         Next::Again => {}
///         Next::IdleUntil(time) => _ = poll(shard.readiness(), time),
///         Next::Ended => break,
///     }
/// }
/// closing_thread.join().expect("no panic")?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct Shard {
    /// Runs the shard's event loop on the host's thread, one tick at a time.
    guest: Guest,
    number: u32,
    /// Marks this thread as a host. `None` once the shard has ended. It is dropped after `guest`.
    host_thread: Option<HostThreadGuard>,
}

impl Shard {
    /// Runs the shard until it has no more work or `budget` is used up. The budget is only checked between steps of the
    /// work, so a tick makes progress with any budget, and may exceed it. State machines have a separate budget.
    pub fn tick(&mut self, budget: Duration) -> Next {
        let next = self.guest.tick(budget);
        if next == Next::Ended {
            self.host_thread = None;
        }
        next
    }

    /// The file descriptor that becomes readable when an idle shard has work. It is a non-blocking eventfd that stays
    /// the same for the lifetime of the shard. The host may watch it level-triggered or edge-triggered, or read from
    /// it. Each tick resets it.
    pub fn readiness(&self) -> BorrowedFd<'_> {
        self.guest.readiness()
    }

    /// Returns a duplicate of [`Self::readiness`] as a file type of the host's executor.
    ///
    /// # Errors
    /// Fails if the process is out of file descriptors.
    pub fn readiness_as<F: FromRawFd>(&self) -> std::io::Result<F> {
        self.guest.readiness_as()
    }

    /// Makes requests from this thread wake `task` instead of signalling [`Self::readiness`], which saves system calls.
    /// The task must then tick the shard whenever it is woken. Other threads never use this waker.
    pub fn wake_through(&mut self, task: &std::task::Waker) {
        self.guest.set_host_waker(task);
    }

    /// The shard's zero-based number in its node.
    pub fn number(&self) -> u32 {
        self.number
    }
}

impl std::fmt::Debug for UnstartedShard {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("UnstartedShard").field(&self.number()).finish()
    }
}

impl std::fmt::Debug for Shard {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Shard").field(&self.number).finish()
    }
}
