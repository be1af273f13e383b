//! The I/O interface of Tidelog: disks, sockets, clocks and randomness behind one trait, [`Io`].
//!
//! A caller submits an [`Op`] together with its buffers and an [`IoTag`]. Later it gets one [`Completion`]
//! with the same token, the result and the buffer. The trait [`Io`] has three back-ends: io_uring
//! (`UringIo`), plain blocking calls ([`blocking`]) and a simulated world in a crate of its own. All code
//! above runs unchanged over each of them, and the module `conformance` of `tidelog-sim` checks them alike.
//!
//! The feature `uring`, which is on by default, contains the back-end over io_uring. Clients do without it.
//!
//! Every back-end guarantees:
//! - Exactly one completion per submitted operation, never from inside `submit`, only from `poll`. An
//!   operation that cannot even be started completes with an error.
//! - A buffer handed over is not touched by its submitter until its completion; there is no way to cancel by
//!   dropping. Closing a connection completes its pending operations with an error.
//! - `WriteDurable` completes after the bytes are on stable storage, by whatever means the back-end was told
//!   to use. A short write is an error, never continued. A failed sync is reported once and never retried.
//! - No order between operations in flight, other than: sends of one connection go out in their order.
//! - Time only moves on in `poll`: `now` and `wall` keep their values between two polls.
//!
//! Records, frames and partitions are not known here.

// No other crate may use `unsafe`. Every block says who owns the memory and until when.
#![allow(unsafe_code)]
// Some shared code is used only by io_uring. The build with that feature still finds dead code.
#![cfg_attr(not(feature = "uring"), allow(dead_code))]

mod alignment;
mod arena;
mod backend;
pub mod blocking;
mod buffer;
mod capabilities;
mod cores;
mod directory;
mod foreground;
mod fork;
mod guest;
mod host;
mod lock;
mod op;
mod options;
mod parking;
mod plan;
mod prefetch;
mod preflight;
mod quiet;
mod receive;
mod resolver;
mod shared_file;
pub mod signals;
mod space;
mod spin;
mod sys;
mod table;
#[doc(hidden)]
pub mod testing;
#[cfg(feature = "uring")]
pub mod uring;
mod waking;

pub use backend::{BackEndError, open_back_end};
pub use blocking::BlockingIo;
pub use buffer::{AlignedBuf, BufferPool};
pub use capabilities::{Capabilities, RingFeatures, SwitchedOff};
pub use cores::{cores, pin_to_core, unpin};
pub use foreground::{Foreground, OpHandle};
pub use fork::ProcessMark;
pub use guest::{Guest, GuestHandle, Next, wait_readable};
pub use host::{Device, DeviceCounters, DeviceKind, Machine, Mount, Storage};
pub use lock::{DirectoryLock, LockError, check_unlocked, lock_directory, may_change, may_lock_directory};
pub use op::{
    Completion, ConnId, FileId, FileIdentity, IoClass, IoError, IoErrorKind, IoTag, ListenerId, Op, OpenMode,
    Output, PIECES_MAX, Pieces, Wait,
};
pub use options::{BackEnd, IoOptions, SyncMode, TaskWork};
pub use parking::{on_this_thread, wait_on_this_thread};
pub use plan::IoPlan;
pub use prefetch::Processor;
pub use preflight::{
    FileSystem, Latency, Limit, Preflight, SyncLatency, descriptor_limit, is_left_by_probe, measure_sync,
    probe,
};
pub use quiet::{QuietPoll, QuietSends};
pub use receive::RecvBuffer;
pub use shared_file::SharedFile;
pub use space::{Space, space};
pub use sys::{clock, monotonic, random};
#[cfg(feature = "uring")]
pub use uring::UringIo;

/// Whether this is a development build, which is at most partly optimised and has the hooks for tests. This crate
/// decides it for all others, because it is compiled with debug assertions in exactly those builds.
#[doc(hidden)]
pub const IS_DEV_BUILD: bool = cfg!(debug_assertions);

use tidelog_types::{Clock, Monotonic};

/// The I/O interface. Each shard thread has one. It is deliberately not `Send`, because of its back-ends.
pub trait Io {
    /// Submits an operation. A later [`Io::poll`] returns its completion under `tag`.
    fn submit(&mut self, tag: IoTag, op: Op);

    /// Starts everything submitted, waits as `wait` says for at least one completion (or the deadline, or a wake-up),
    /// and appends all available completions to `out`. Returns their number. The completion of an
    /// [`Op::SendQuietly`] need not end the wait.
    fn poll(&mut self, wait: Wait, out: &mut Vec<Completion>) -> usize;

    /// The clocks as of the last poll.
    fn clock(&self) -> Clock;

    /// The current time, unlike [`Self::clock`], which stands still between two polls. Work with a time budget within a
    /// turn uses it. A simulated turn takes no time.
    fn moment(&self) -> Monotonic {
        self.clock().now
    }

    /// Whether the other end of a connection has closed it, or it broke. This is seen without a receive, also
    /// while bytes that came before are still unread. False for a connection that is not open.
    fn is_abandoned(&self, conn: ConnId) -> bool;

    /// Lets the kernel hold only about this many unsent bytes of a connection (`TCP_NOTSENT_LOWAT`), instead of some
    /// megabytes. A send of more waits for the receiver. A back-end without a kernel ignores it.
    fn limit_unsent(&self, _conn: ConnId, _bytes: u32) {}

    /// Returns 64 random bits, for identities and jitter. The simulator seeds them.
    fn random(&mut self) -> u64;

    /// The pool of aligned buffers.
    fn buffers(&self) -> BufferPool;

    /// Lets other threads write to an open file. Returns `None` if the back-end cannot, or no descriptor is left.
    /// [`Self::end`] does not wait for their writes.
    fn share(&self, _file: FileId) -> Option<SharedFile> {
        None
    }

    /// Returns a waker, with which another thread ends a wait in [`Io::poll`].
    fn waker(&self) -> Waker;

    /// Ends the use of the back-end: waits for the file operations in flight, for a bounded time, and discards their
    /// completions. Returns `false` if one of them may still reach the disk. Only the drop may follow.
    fn end(&mut self) -> bool {
        true
    }
}

/// Wakes a shard's thread out of its wait. Cheap when it is not waiting.
#[derive(Clone)]
pub struct Waker(std::sync::Arc<dyn Fn() + Send + Sync>);

impl Waker {
    /// A waker that calls `f`.
    pub fn new(f: impl Fn() + Send + Sync + 'static) -> Waker {
        Waker(std::sync::Arc::new(f))
    }
    /// A waker for worlds without other threads.
    pub fn none() -> Waker {
        Waker::new(|| {})
    }
    /// Wakes the thread.
    pub fn wake(&self) {
        (self.0)();
    }
}

impl core::fmt::Debug for Waker {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.write_str("Waker")
    }
}
