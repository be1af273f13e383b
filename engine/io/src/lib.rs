//! The I/O interface of Tidelog: disks, sockets, clocks and randomness behind one trait, [`Io`].
//!
//! A caller submits an [`Op`] together with its buffers and an [`IoTag`], and later receives one [`Completion`] with
//! the same tag, the result and the buffer. The trait [`Io`] has three backends: io_uring (`UringIo`), blocking system
//! calls ([`blocking`]), and a deterministic simulation in a separate crate. All higher layers run unchanged on each
//! backend, and the `conformance` module of `tidelog-sim` runs the same tests against all three.
//!
//! The `uring` feature, which is on by default, enables the io_uring backend. Clients do not need it.
//!
//! Every backend guarantees:
//! - Each submitted operation has exactly one completion, which is returned by `poll` and never from inside `submit`.
//!   An operation that cannot even be started completes with an error.
//! - The backend owns a submitted buffer until the completion, so an operation cannot be cancelled by dropping it.
//!   Closing a connection completes its pending operations with an error.
//! - `WriteDurable` completes only after the bytes are on stable storage, using the configured sync method. A short
//!   write is an error and is never continued. A failed fsync is reported once and never retried.
//! - Operations in flight are unordered, except that the sends on one connection go out in submission order.
//! - With [`IoOptions::offload`], neither `submit` nor `poll` enters the file system, so a hung disk delays only file
//!   operations. [`IoOptions::inline_writes`] makes an exception for some durable writes.
//! - Time advances only in `poll`: the monotonic time and the wall time that `clock` returns keep their values between
//!   two polls.
//!
//! This crate knows nothing about records, frames or partitions.
//!
//! # Terminology
//! `docs/reference/glossary.md` defines the terms that all crates share. This crate owns the following ones.
//!
//! - *Quiet*: said of the completion of an [`Op::SendQuietly`] that succeeds at once. The next poll returns it, but
//!   does not stop waiting because of it.
//! - *Guest*: a coroutine that lets blocking code run inside an application's event loop, which is its *host*.

// No other crate may use `unsafe`. Every `unsafe` block documents who owns the memory and for how long.
#![allow(unsafe_code)]
// Some shared code is used only by io_uring. Dead code is still detected in builds with that feature.
#![cfg_attr(not(feature = "uring"), allow(dead_code))]

mod alignment;
mod backend;
pub mod blocking;
mod buffer;
mod capabilities;
mod congestion;
mod cores;
mod directory;
mod files;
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
pub use capabilities::{Capabilities, DisabledFeature, RingFeatures};
pub use congestion::CongestionWindow;
pub use cores::{cores, pin_to_core, unpin};
#[doc(hidden)]
pub use files::simulated_hang;
pub use foreground::{Foreground, OpHandle};
pub use fork::ForkDetector;
pub use guest::{Guest, GuestHandle, Next, wait_readable};
pub use host::{Device, DeviceCounters, DeviceKind, Machine, Mount, Storage};
pub use lock::{DirectoryLock, LockError, check_unlocked, lock_directory, may_change, may_lock_directory};
pub use op::{
    BUFFERS_MAX, BufferList, Completion, ConnId, FileId, FileIdentity, IoClass, IoError, IoErrorKind, IoTag,
    ListenerId, Op, OpenMode, Output, Wait,
};
pub use options::{BackEnd, IoOptions, SyncMode, TaskWork};
pub use parking::{wait_on_this_thread, with_thread_context};
pub use plan::IoPlan;
pub use prefetch::prefetch;
pub use preflight::{
    FileSystem, Latency, Limit, Preflight, SyncLatency, descriptor_limit, is_probe_leftover, measure_sync,
    probe,
};
pub use quiet::{QuietPoll, QuietSends};
pub use receive::RecvBuffer;
pub use shared_file::SharedFile;
pub use space::{Space, space};
pub use sys::{clock, monotonic, random};
#[cfg(feature = "uring")]
pub use uring::UringIo;

/// Whether this is a development build, which is at most partly optimised and includes test hooks. The other crates use
/// this constant instead of their own `debug_assertions`, because this crate is compiled with debug assertions in
/// exactly those builds.
#[doc(hidden)]
pub const IS_DEV_BUILD: bool = cfg!(debug_assertions);

use tidelog_types::{Clock, Monotonic};

/// The I/O interface. Each shard owns one instance. It is deliberately not `Send`, because a backend must stay on the
/// thread that opened it.
pub trait Io {
    /// Submits an operation. A later [`Io::poll`] returns its completion under `tag`.
    fn submit(&mut self, tag: IoTag, op: Op);

    /// Starts all submitted operations, waits according to `wait` for at least one completion, the deadline or a
    /// wake-up, and appends all available completions to `out`. Returns the number of completions. The completion of an
    /// [`Op::SendQuietly`] does not necessarily end the wait.
    fn poll(&mut self, wait: Wait, out: &mut Vec<Completion>) -> usize;

    /// The clocks as of the last poll.
    fn clock(&self) -> Clock;

    /// Reads the current time, unlike [`Self::clock`], which is frozen between two polls. It is used to enforce time
    /// budgets within one event-loop iteration. In simulation, an iteration takes no time.
    fn precise_now(&self) -> Monotonic {
        self.clock().now
    }

    /// Whether the peer has closed the connection, or the connection has failed. This is detected without a receive,
    /// even while earlier bytes are still unread. Returns `false` for a connection that is not open.
    fn is_peer_closed(&self, conn: ConnId) -> bool;

    /// Limits the unsent bytes that the kernel buffers for a connection (`TCP_NOTSENT_LOWAT`) to about `bytes`, instead
    /// of several megabytes. A larger send then waits for the network or the receiver.
    fn limit_unsent(&self, _conn: ConnId, _bytes: u32) {}

    /// Returns the congestion window of a connection (`TCP_INFO`), or `None` if no limit to its rate is known. This
    /// costs a system call.
    fn congestion_window(&self, _conn: ConnId) -> Option<CongestionWindow> {
        None
    }

    /// Returns 64 random bits, for ids and jitter. In simulation they are derived from the seed.
    fn random(&mut self) -> u64;

    /// The pool of aligned buffers.
    fn buffers(&self) -> BufferPool;

    /// Returns a handle through which other threads can write to an open file, or `None` if the backend does not
    /// support that or no file descriptor is available. [`Self::shutdown`] does not wait for such writes.
    fn share(&self, _file: FileId) -> Option<SharedFile> {
        None
    }

    /// Returns a waker with which another thread can interrupt a wait in [`Io::poll`].
    fn waker(&self) -> Waker;

    /// Shuts the backend down: waits a bounded time for the file operations in flight, and discards their completions.
    /// Returns `false` if one of them may still reach the disk. Afterwards the backend may only be dropped.
    fn shutdown(&mut self) -> bool {
        true
    }
}

/// Wakes a shard's thread from its wait in `poll`. Waking is cheap when the thread is not waiting.
#[derive(Clone)]
pub struct Waker(std::sync::Arc<dyn Fn() + Send + Sync>);

impl Waker {
    /// A waker that calls `f`.
    pub fn new(f: impl Fn() + Send + Sync + 'static) -> Waker {
        Waker(std::sync::Arc::new(f))
    }
    /// A waker that does nothing, for single-threaded environments such as the simulator.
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
