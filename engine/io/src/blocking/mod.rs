//! The back-end over blocking calls. Files are read, written and synced during submission. Sockets are
//! watched with epoll.
//!
//! It is meant for hosts that forbid io_uring, and for client threads. It gives every guarantee of [`Io`], but disk
//! operations block its thread and everything else on it.

mod files;
mod hosted;
mod sockets;
mod standby;

pub use standby::Standby;

use crate::capabilities::Capabilities;
use crate::guest::system;
use crate::resolver::Resolver;
use crate::space::ignore_sigxfsz;
use crate::sys::{self, Entropy};
use crate::table::HandleTable;
use crate::waking::WakeFd;
use crate::{
    BackEnd, BackEndError, BufferPool, Completion, ConnId, Io, IoError, IoOptions, Op, Output, QuietSends,
    SyncMode,
};
use crate::{FileId, IoTag, SharedFile, Wait, Waker};
use core::time::Duration;
use files::File;
use hosted::SocketWatcher;
use sockets::{Conn, Listener, Poller};
use std::collections::VecDeque;
use tidelog_types::{Clock, Monotonic};

/// The I/O back-end over blocking file calls and epoll.
pub struct BlockingIo {
    sync: SyncMode,
    files: HandleTable<File>,
    conns: HandleTable<Conn>,
    listeners: HandleTable<Listener>,
    poller: Poller,
    /// Sockets that have pending work and may be ready.
    hopeful: VecDeque<u64>,
    /// Connects and accepts in flight.
    dials: usize,
    bell: WakeFd,
    ready: Vec<Completion>,
    quiet: QuietSends,
    clock: Clock,
    entropy: Entropy,
    pool: BufferPool,
    capabilities: Capabilities,
    resolver: Resolver,
    told_of_buffering: bool,
    /// Only a guest has one.
    watcher: Option<SocketWatcher>,
}

impl BlockingIo {
    /// Opens the back-end.
    ///
    /// # Errors
    /// If the system has no descriptors left.
    pub fn open(options: &IoOptions) -> Result<BlockingIo, BackEndError> {
        if let Err(errno) = sys::raise_descriptor_limit() {
            tracing::debug!(errno, "the limit on descriptors stays as it is");
        }
        ignore_sigxfsz();
        let bell = WakeFd::new(libc::EFD_NONBLOCK).map_err(system("eventfd"))?;
        let poller = Poller::new(&bell).map_err(system("epoll"))?;
        let sync = options.sync.resolved();
        let (back_end, switched_off) = (BackEnd::Blocking, Vec::new());
        Ok(BlockingIo {
            sync,
            files: HandleTable::new(options.files_max),
            conns: HandleTable::new(options.connections_max),
            listeners: HandleTable::new(IoOptions::LISTENERS_MAX),
            poller,
            hopeful: VecDeque::new(),
            dials: 0,
            bell,
            ready: Vec::new(),
            quiet: QuietSends::default(),
            clock: sys::clock(),
            entropy: Entropy::new(),
            pool: BufferPool::new(options.pool_idle_bytes),
            capabilities: Capabilities { back_end, ring: None, sync, switched_off },
            resolver: Resolver::default(),
            told_of_buffering: false,
            watcher: None,
        })
    }

    /// The features that this back-end detected, and those that are switched off.
    pub fn capabilities(&self) -> &Capabilities {
        &self.capabilities
    }

    fn finish(&mut self, tag: IoTag, result: Result<Output, IoError>) {
        self.ready.push(Completion { tag, result });
    }

    /// Advances the operations that wait for host name resolution.
    #[cold]
    fn poll_resolver(&mut self) {
        loop {
            let next = self.resolver.advance(&mut self.ready);
            if next.is_empty() {
                return;
            }
            next.into_iter().for_each(|(tag, op)| self.submit(tag, op));
        }
    }

    fn begin(&mut self, tag: IoTag, op: Op) -> Result<(), IoError> {
        if op.is_of_socket() {
            return self.begin_socket(tag, op);
        }
        let output = self.run_file(op)?;
        self.finish(tag, Ok(output));
        Ok(())
    }
}

impl Io for BlockingIo {
    fn submit(&mut self, tag: IoTag, op: Op) {
        if let Err(error) = self.begin(tag, op) {
            self.finish(tag, Err(error));
        }
    }

    fn poll(&mut self, wait: Wait, out: &mut Vec<Completion>) -> usize {
        let mut woken = self.bell.take_wakeup();
        loop {
            self.try_queued();
            let left = match wait {
                Wait::No => Some(Duration::ZERO),
                Wait::Until(deadline) | Wait::Briefly(deadline) => Some(deadline.since(sys::monotonic())),
                Wait::Forever => None,
            };
            let idle = !self.quiet.ends_wait(self.ready.len()) && !woken;
            if idle && left != Some(Duration::ZERO) {
                if self.bell.begin_sleep() {
                    self.watch(left);
                    woken = self.bell.end_sleep();
                } else {
                    woken = true;
                }
            } else if !self.conns.is_empty() || !self.listeners.is_empty() {
                // A steady stream of file completions must not starve the sockets.
                self.watch(Some(Duration::ZERO));
            }
            self.try_queued();
            if !self.resolver.is_idle() {
                self.poll_resolver();
            }
            if self.quiet.ends_wait(self.ready.len()) || woken || left == Some(Duration::ZERO) {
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

    fn moment(&self) -> Monotonic {
        sys::monotonic()
    }

    fn is_abandoned(&self, conn: ConnId) -> bool {
        self.is_conn_abandoned(conn)
    }

    fn limit_unsent(&self, conn: ConnId, bytes: u32) {
        self.limit_unsent_of(conn, bytes);
    }

    fn random(&mut self) -> u64 {
        self.entropy.next()
    }

    fn buffers(&self) -> BufferPool {
        self.pool.clone()
    }

    fn share(&self, FileId(id): FileId) -> Option<SharedFile> {
        self.files.get(id).and_then(|file| SharedFile::new(&file.fd, &file.path, self.sync))
    }

    fn waker(&self) -> Waker {
        self.bell.waker()
    }
}
