//! The settings of the I/O backends.

use core::time::Duration;

/// The kinds of I/O backend.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BackEnd {
    /// io_uring.
    Uring,
    /// Blocking system calls for files, and epoll for sockets. It is used where io_uring is forbidden, and for client
    /// threads.
    Blocking,
}

/// The method that makes a write durable. All methods are equally durable; the fastest depends on the device.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SyncMode {
    /// The method that [`crate::IoPlan`] chooses for the device. A backend that is opened without an `IoPlan` uses
    /// [`SyncMode::Dsync`].
    Auto,
    /// A write followed by `fdatasync` of the file.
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

/// When the kernel runs io_uring task work (the processing of completions) on the ring's thread. If the kernel does not
/// support the requested mode, the next best mode is used.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum TaskWork {
    /// At any time, by interrupting the thread.
    Interrupting,
    /// At the thread's next system call of any kind (Linux 5.19).
    Cooperative,
    /// Only when the thread requests completions (Linux 6.1). This gives the highest throughput.
    Deferred,
}

/// The limits and modes of a backend. The defaults suit a shard; [`IoOptions::small`] is for clients and tools.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct IoOptions {
    /// The method that makes writes durable.
    pub sync: SyncMode,
    /// The mode of the ring's task work.
    pub task_work: TaskWork,
    /// How long a wait on io_uring may busy-poll before it sleeps. Up to the default of 50 µs, it busy-polls only for
    /// wake-ups from other threads. With a higher limit, it also busy-polls for the disk and the network.
    pub spin: Duration,
    /// Whether writes with `RWF_DSYNC` go through a second ring that polls the device (`IORING_SETUP_IOPOLL`).
    /// [`crate::IoPlan`] disables it where it would have no effect.
    pub polled: bool,
    /// Whether other threads start all file operations, so that a hung disk cannot block the backend's thread. This
    /// costs each operation one more wake-up of a thread. It is off by default, because it only helps a thread that has
    /// other work, such as a shard with its network.
    pub offload: bool,
    /// Whether io_uring starts a durable write on the backend's thread in spite of [`Self::offload`], if a fast write
    /// to the same file has just ended. This saves the wake-up, but a disk that hangs at that moment can block the
    /// thread.
    pub inline_writes: bool,
    /// Whether the operator has pinned the backend's thread to a core. A busy io_uring backend then pauses for kernel
    /// workers only while its own file operations are slow, instead of every 100 ms.
    pub pinned: bool,
    /// Maximum file operations in flight in the ring. Further ones are queued.
    pub file_operations_max: u16,
    /// Maximum open files.
    pub files_max: u16,
    /// Maximum connections, including those that are still connecting.
    pub connections_max: u16,
    /// Maximum bytes of idle buffers that are retained for reuse.
    pub pool_idle_bytes: usize,
    /// How long submissions may keep failing because the kernel is out of memory before the pending writes are failed.
    pub out_of_memory_timeout: Duration,
}

impl Default for IoOptions {
    fn default() -> IoOptions {
        IoOptions {
            sync: SyncMode::Auto,
            task_work: TaskWork::Deferred,
            spin: crate::spin::DEFAULT_LIMIT,
            polled: false,
            offload: false,
            inline_writes: false,
            pinned: false,
            file_operations_max: 256,
            files_max: 4096,
            connections_max: 1024,
            pool_idle_bytes: 32 << 20,
            out_of_memory_timeout: Duration::from_secs(10),
        }
    }
}

impl IoOptions {
    /// Options for a client or a tool: few connections and few idle buffers.
    #[must_use]
    pub fn small() -> IoOptions {
        IoOptions {
            file_operations_max: 64,
            files_max: 256,
            connections_max: 64,
            pool_idle_bytes: 8 << 20,
            ..IoOptions::default()
        }
    }

    /// Maximum listening sockets.
    pub(crate) const LISTENERS_MAX: u16 = 16;
    /// Maximum operations queued in addition to those in flight. Further operations fail.
    pub(crate) const BACKLOG_MAX: usize = 1 << 16;
    /// Maximum accepts and connects in flight.
    pub(crate) const PENDING_CONNECTS_MAX: u16 = 256;

    /// Maximum socket operations in flight: a send and a receive on each connection, plus accepts and connects.
    pub(crate) fn socket_operations_max(&self) -> usize {
        2 * usize::from(self.connections_max) + usize::from(Self::PENDING_CONNECTS_MAX)
    }
}
