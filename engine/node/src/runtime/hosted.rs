//! [`Shard`]: a shard that the program's own executor turns.

use super::shard_run::{ShardRun, ThreadOwner};
use crate::mailbox::own_thread::HostThread;
use crate::model::error::Error;
use std::os::fd::{BorrowedFd, FromRawFd};
use std::time::Duration;
use tidelog_io::{Guest, Next};

/// A shard on its way to the thread that will host it, from [`Engine::hosted`](crate::Engine::hosted). The node opens
/// when all of its shards are turned. Dropping one ends the node with
/// [`EngineError::Dropped`](crate::EngineError::Dropped).
#[must_use = "the node opens only when every shard is started and turned"]
pub struct UnstartedShard(ShardRun);

impl UnstartedShard {
    pub(super) fn new(run: ShardRun) -> UnstartedShard {
        UnstartedShard(run)
    }

    pub(super) fn into_run(self) -> ShardRun {
        self.0
    }

    /// The shard's number in its node, from 0. See [`Engine::shard_of`](crate::Engine::shard_of).
    pub fn number(&self) -> u32 {
        self.0.shard.get()
    }

    /// Binds the shard to the calling thread. Its work begins with the first [`Shard::turn`].
    ///
    /// # Errors
    /// If the process has no descriptor or no memory left. The node then ends.
    pub fn start(self) -> Result<Shard, Error> {
        let number = self.number();
        let guest = Guest::new(move |visit| self.0.run(ThreadOwner::Program(visit)))
            .map_err(|e| Error::Host { why: format!("cannot start shard {number}: {e}") })?;
        Ok(Shard { guest, number, thread: Some(HostThread::enter()) })
    }
}

/// A shard on a thread of the program, its *host*. The host calls [`Shard::turn`] until that returns [`Next::Ended`].
///
/// - **A turn does not wait** for the disk or the network, also while the shard opens, recovers or closes.
/// - **A request of this thread** to a partition that this shard leads is served on this thread.
/// - **The thread must not wait for the node** until the shard has ended. `wait()` panics there, and
///   [`Engine::close`](crate::Engine::close) returns an error. Await the futures instead.
/// - **To close the node**, call [`Engine::stop`](crate::Engine::stop), and turn each shard until it has ended.
///   [`Engine::ended`](crate::Engine::ended) then has the outcome.
/// - **A shard that is dropped earlier** ends as if its process was killed, and its node ends with
///   [`EngineError::Dropped`](crate::EngineError::Dropped). The drop blocks until the shard's writes, or an opening or
///   closing under way, have ended.
///
/// # Examples
/// A host without an executor. It stops the node as soon as that is open.
/// ```
/// # let dir = tempfile::tempdir()?;
/// use std::time::Duration;
/// use tidelog::{Engine, config::Config, hosting::Next, embedded::no_machines};
/// # use tidelog_io::wait_readable as poll;
/// let (opening, mut shards) = Engine::hosted(Config::single(dir.path()), no_machines())?;
/// let other = std::thread::spawn(move || opening.wait()?.close());
/// let mut shard = shards.remove(0).start()?;
/// loop {
///     match shard.turn(Duration::from_micros(500)) {
///         Next::Again => {}
///         Next::IdleUntil(time) => _ = poll(shard.readiness(), time),
///         Next::Ended => break,
///     }
/// }
/// other.join().expect("no panic")?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct Shard {
    guest: Guest,
    number: u32,
    /// `None` once the shard has ended. It is dropped after the guest.
    thread: Option<HostThread>,
}

impl Shard {
    /// Does the shard's work until it has none, or until `budget` is used up. The budget is checked between two steps
    /// of the work, so a turn makes progress with any budget, and may exceed it. State machines have
    /// a budget of their own.
    pub fn turn(&mut self, budget: Duration) -> Next {
        let next = self.guest.turn(budget);
        if next == Next::Ended {
            self.thread = None;
        }
        next
    }

    /// The descriptor that becomes readable when an idle shard has work. It is a non-blocking eventfd, and stays the
    /// same for the life of the shard. The host may watch it by level or by edge, or read from it. A turn resets it.
    pub fn readiness(&self) -> BorrowedFd<'_> {
        self.guest.readiness()
    }

    /// Returns a duplicate of [`Self::readiness`] as a file type of the host's executor.
    ///
    /// # Errors
    /// If the process has no descriptor left.
    pub fn readiness_as<F: FromRawFd>(&self) -> std::io::Result<F> {
        self.guest.readiness_as()
    }

    /// Makes the requests of this thread wake `task` instead of signalling [`Self::readiness`], which saves system
    /// calls. The task must then turn the shard whenever it is woken. Other threads never use this waker.
    pub fn wake_through(&mut self, task: &std::task::Waker) {
        self.guest.wake_through(task);
    }

    /// The shard's number in its node, from 0.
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
