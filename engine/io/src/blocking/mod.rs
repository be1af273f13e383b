//! The backend that uses blocking system calls for files, and epoll for sockets.
//!
//! It is meant for machines that forbid io_uring, for client threads and for tools. With [`IoOptions::offload`], file
//! threads make the blocking calls. Otherwise `submit` makes them, and a disk operation blocks all other work on the
//! thread.

mod hosted;
mod sockets;
mod standby;

pub use standby::Standby;

use crate::capabilities::Capabilities;
use crate::files::Files;
use crate::guest::system_error;
use crate::resolver::Resolver;
use crate::space::ignore_sigxfsz;
use crate::sys::{self, Entropy};
use crate::table::HandleTable;
use crate::waking::WakeFd;
use crate::{
    BackEnd, BackEndError, BufferPool, Completion, ConnId, Io, IoError, IoOptions, Op, Output, QuietSends,
};
use crate::{FileId, IoTag, SharedFile, Wait, Waker};
use core::time::Duration;
use hosted::SocketWatcher;
use sockets::{Conn, Listener, Poller};
use std::collections::VecDeque;
use tidelog_types::{Clock, Monotonic};

/// The I/O backend that uses blocking file calls and epoll.
pub struct BlockingIo {
    files: Files,
    conns: HandleTable<Conn>,
    listeners: HandleTable<Listener>,
    poller: Poller,
    /// The sockets to try next: they have pending operations and may be ready.
    try_queue: VecDeque<u64>,
    /// Connects and accepts in flight.
    pending_connects: usize,
    /// The eventfd with which other threads interrupt a wait.
    wake_fd: WakeFd,
    /// The completions that the next poll returns.
    ready: Vec<Completion>,
    /// Counts the quiet completions in `ready`, which do not end a wait.
    quiet: QuietSends,
    clock: Clock,
    entropy: Entropy,
    pool: BufferPool,
    capabilities: Capabilities,
    resolver: Resolver,
    /// Forwards socket events to an application's event loop. Present only if the backend runs on such a loop, inside a
    /// `Guest`.
    watcher: Option<SocketWatcher>,
}

impl BlockingIo {
    /// Opens the backend.
    ///
    /// # Errors
    /// If no file descriptor is available.
    pub fn open(options: &IoOptions) -> Result<BlockingIo, BackEndError> {
        if let Err(errno) = sys::raise_descriptor_limit() {
            tracing::debug!(errno, "cannot raise the file descriptor limit");
        }
        ignore_sigxfsz();
        let wake_fd = WakeFd::new(libc::EFD_NONBLOCK).map_err(system_error("eventfd"))?;
        let poller = Poller::new(&wake_fd).map_err(system_error("epoll"))?;
        let sync = options.sync.resolved();
        let back_end = BackEnd::Blocking;
        let disabled_features = Vec::new();
        Ok(BlockingIo {
            files: if options.offload {
                Files::on_threads(options, &wake_fd)
            } else {
                Files::inline(options)
            },
            conns: HandleTable::new(options.connections_max),
            listeners: HandleTable::new(IoOptions::LISTENERS_MAX),
            poller,
            try_queue: VecDeque::new(),
            pending_connects: 0,
            wake_fd,
            ready: Vec::new(),
            quiet: QuietSends::default(),
            clock: sys::clock(),
            entropy: Entropy::new(),
            pool: BufferPool::new(options.pool_idle_bytes),
            capabilities: Capabilities { back_end, ring: None, sync, disabled_features },
            resolver: Resolver::default(),
            watcher: None,
        })
    }

    /// The features that this backend uses, and those that are disabled.
    pub fn capabilities(&self) -> &Capabilities {
        &self.capabilities
    }

    fn complete(&mut self, tag: IoTag, result: Result<Output, IoError>) {
        self.ready.push(Completion { tag, result });
    }

    /// Advances the operations that wait for host name resolution.
    fn poll_resolver(&mut self) {
        loop {
            let resolved_ops = self.resolver.advance(&mut self.ready);
            if resolved_ops.is_empty() {
                return;
            }
            resolved_ops.into_iter().for_each(|(tag, op)| self.submit(tag, op));
        }
    }
}

impl Io for BlockingIo {
    fn submit(&mut self, tag: IoTag, op: Op) {
        let begun = if op.is_socket_op() {
            self.begin_socket(tag, op)
        } else {
            self.files.submit(tag, op, &mut self.ready)
        };
        if let Err(error) = begun {
            self.complete(tag, Err(error));
        }
    }

    fn poll(&mut self, wait: Wait, out: &mut Vec<Completion>) -> usize {
        let mut woken = self.wake_fd.take_wakeup();
        loop {
            self.try_queued();
            let timeout = match wait {
                Wait::No => Some(Duration::ZERO),
                Wait::Until(deadline) | Wait::Briefly(deadline) => Some(deadline.since(sys::monotonic())),
                Wait::Forever => None,
            };
            let is_idle = !self.quiet.ends_wait(self.ready.len()) && !woken;
            // Sleep only if there is nothing to return. `begin_sleep` fails if a wake-up has just arrived.
            if is_idle && timeout != Some(Duration::ZERO) {
                if self.wake_fd.begin_sleep() {
                    self.poll_events(timeout);
                    woken = self.wake_fd.end_sleep();
                } else {
                    woken = true;
                }
            } else if !self.conns.is_empty() || !self.listeners.is_empty() {
                // A steady stream of file completions must not starve the sockets.
                self.poll_events(Some(Duration::ZERO));
            }
            self.try_queued();
            self.files.collect(&mut self.ready);
            if !self.resolver.is_idle() {
                self.poll_resolver();
            }
            if self.quiet.ends_wait(self.ready.len()) || woken || timeout == Some(Duration::ZERO) {
                break;
            }
        }
        self.clock = sys::clock();
        self.quiet.end_poll();
        let count = self.ready.len();
        out.append(&mut self.ready);
        count
    }

    fn clock(&self) -> Clock {
        self.clock
    }

    fn precise_now(&self) -> Monotonic {
        sys::monotonic()
    }

    fn is_peer_closed(&self, conn: ConnId) -> bool {
        self.is_conn_peer_closed(conn)
    }

    fn limit_unsent(&self, conn: ConnId, bytes: u32) {
        self.limit_conn_unsent(conn, bytes);
    }

    fn congestion_window(&self, conn: ConnId) -> Option<crate::CongestionWindow> {
        self.conn_congestion_window(conn)
    }

    fn random(&mut self) -> u64 {
        self.entropy.next()
    }

    fn buffers(&self) -> BufferPool {
        self.pool.clone()
    }

    fn share(&self, file: FileId) -> Option<SharedFile> {
        self.files.share(file)
    }

    fn waker(&self) -> Waker {
        self.wake_fd.waker()
    }

    fn shutdown(&mut self) -> bool {
        self.files.shutdown()
    }
}
