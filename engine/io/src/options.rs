//! The settings of the back-ends.

use core::time::Duration;

/// The kinds of back-ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BackEnd {
    /// io_uring: the shard's thread never blocks.
    Uring,
    /// Plain blocking calls for files, epoll for sockets: where io_uring is
    /// forbidden, and for client threads.
    Blocking,
}

/// The method that makes a write durable. All methods are equally durable; the fastest depends on the device.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SyncMode {
    /// The method that [`crate::IoPlan`] chooses for the device. A back-end that is opened without a plan uses
    /// [`SyncMode::Dsync`].
    Auto,
    /// A write, then `fdatasync` of the file.
    Fdatasync,
    /// One write with `RWF_DSYNC`.
    Dsync,
}

impl core::fmt::Display for BackEnd {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.write_str(match self {
            BackEnd::Uring => "uring",
            BackEnd::Blocking => "blocking",
        })
    }
}

impl core::fmt::Display for SyncMode {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.write_str(match self {
            SyncMode::Auto => "auto",
            SyncMode::Fdatasync => "fdatasync",
            SyncMode::Dsync => "dsync",
        })
    }
}

impl SyncMode {
    /// Resolves `Auto` to a concrete method.
    #[must_use]
    pub const fn resolved(self) -> SyncMode {
        match self {
            SyncMode::Auto | SyncMode::Dsync => SyncMode::Dsync,
            SyncMode::Fdatasync => SyncMode::Fdatasync,
        }
    }
}

/// The mode in which a ring's thread runs the kernel's task work for completions. If the kernel lacks the requested
/// mode, the next best one is used.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum TaskWork {
    /// At any time, by interrupting the thread.
    Interrupting,
    /// At the thread's next system call of any kind (Linux 5.19).
    Cooperative,
    /// When the thread asks for completions (Linux 6.1): the most throughput.
    Deferred,
}

/// Limits and modes of a back-end. The defaults suit a server shard; [`IoOptions::small`] is for clients and tools.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct IoOptions {
    /// The method that makes writes durable.
    pub sync: SyncMode,
    /// The mode of the ring's task work.
    pub task_work: TaskWork,
    /// The longest time for which a wait on io_uring polls before it sleeps. Up to the default of 50 µs, it polls only
    /// for other threads. Above, it also polls for the disk and the network.
    pub spin: Duration,
    /// Whether writes with `RWF_DSYNC` go through a second ring that polls the device (`IORING_SETUP_IOPOLL`).
    /// [`crate::IoPlan`] switches it off where it has no use.
    pub polled: bool,
    /// Maximum file operations in flight. Further ones are queued.
    pub file_operations_max: u16,
    /// Maximum open files.
    pub files_max: u16,
    /// Maximum connections, including those that are still connecting.
    pub connections_max: u16,
    /// Bytes of buffer memory to register with the kernel, which locks them. Less is used if the limit on locked memory
    /// requires it. 0 registers none.
    pub registered_bytes: usize,
    /// Bytes of idle buffers kept for reuse.
    pub pool_idle_bytes: usize,
    /// The time for which the kernel may lack memory for submissions before the waiting writes fail.
    pub starved_max: Duration,
}

impl Default for IoOptions {
    fn default() -> IoOptions {
        IoOptions {
            sync: SyncMode::Auto,
            task_work: TaskWork::Deferred,
            spin: crate::spin::DEFAULT,
            polled: false,
            file_operations_max: 256,
            files_max: 4096,
            connections_max: 1024,
            registered_bytes: 16 << 20,
            pool_idle_bytes: 32 << 20,
            starved_max: Duration::from_secs(10),
        }
    }
}

impl IoOptions {
    /// For a client or a tool: few connections, nothing registered.
    #[must_use]
    pub fn small() -> IoOptions {
        IoOptions {
            file_operations_max: 64,
            files_max: 256,
            connections_max: 64,
            registered_bytes: 0,
            pool_idle_bytes: 8 << 20,
            ..IoOptions::default()
        }
    }

    /// Maximum listening sockets.
    pub(crate) const LISTENERS_MAX: u16 = 16;
    /// Maximum operations queued behind those in flight. Further ones fail.
    pub(crate) const BACKLOG_MAX: usize = 1 << 16;
    /// Maximum accepts and connects in flight.
    pub(crate) const DIALS_MAX: u16 = 256;

    /// Maximum socket operations in flight: a send and a receive on each connection, plus accepts and connects.
    pub(crate) fn socket_operations_max(&self) -> usize {
        2 * usize::from(self.connections_max) + usize::from(Self::DIALS_MAX)
    }
}
