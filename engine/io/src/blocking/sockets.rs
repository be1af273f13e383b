//! Socket operations of the blocking backend, using epoll.
//!
//! Each socket is registered once, edge-triggered, for both directions. A pending operation is tried when it is
//! submitted, and again after each readiness event.

use super::BlockingIo;
use crate::sys::{self, Errno, RawAddress, cancelled, check, misuse, retry_on_eintr, socket_error};
use crate::waking::WakeFd;
use crate::{
    BUFFERS_MAX, BufferList, CongestionWindow, ConnId, IoError, IoOptions, IoTag, ListenerId, Op, Output,
    QuietPoll, RecvBuffer,
};
use core::time::Duration;
use std::cell::Cell;
use std::collections::VecDeque;
use std::net::{SocketAddr, TcpStream};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};

/// The epoll user data of the eventfd with which other threads wake this one. A connection uses its id, which is never
/// 0.
const WAKE_FD_DATA: u64 = 0;
/// Marks the id of a listener, both in epoll user data and in the backend's `try_queue`.
const LISTENER_BIT: u64 = 1 << 63;

/// The epoll instance.
pub(super) struct Poller {
    pub(super) fd: OwnedFd,
    events: Vec<libc::epoll_event>,
    /// Whether `epoll_pwait2` (Linux 5.11) is available, which takes timeouts in nanoseconds.
    has_pwait2: bool,
}

impl Poller {
    pub(super) fn new(wake_fd: &WakeFd) -> Result<Poller, Errno> {
        // SAFETY: no memory is passed.
        let fd = check(unsafe { libc::epoll_create1(libc::EPOLL_CLOEXEC) })?;
        // SAFETY: the descriptor is new and has no other owner.
        let fd = unsafe { OwnedFd::from_raw_fd(fd) };
        let poller =
            Poller { fd, events: vec![libc::epoll_event { events: 0, u64: 0 }; 256], has_pwait2: true };
        poller.add(wake_fd.fd(), WAKE_FD_DATA, libc::EPOLLIN as u32)?;
        Ok(poller)
    }

    /// Returns an epoll instance that reports `wake_fd`, and each new event of `inner` without consuming it.
    pub(super) fn nested(inner: &Poller, wake_fd: &WakeFd) -> Result<Poller, Errno> {
        let poller = Poller::new(wake_fd)?;
        // Callers of this instance ignore the user data, so its value does not matter.
        poller.add(inner.fd.as_raw_fd(), LISTENER_BIT, (libc::EPOLLIN | libc::EPOLLET) as u32)?;
        Ok(poller)
    }

    fn add(&self, fd: RawFd, data: u64, events: u32) -> Result<(), Errno> {
        let mut event = libc::epoll_event { events, u64: data };
        // SAFETY: the event is valid for reading during the call.
        check(unsafe { libc::epoll_ctl(self.fd.as_raw_fd(), libc::EPOLL_CTL_ADD, fd, &mut event) }).map(drop)
    }

    /// Waits for events and returns their number. A signal ends the wait early.
    pub(super) fn wait(&mut self, timeout: Option<Duration>) -> usize {
        if self.has_pwait2 {
            match self.wait_with_pwait2(timeout) {
                Err(libc::ENOSYS) => self.has_pwait2 = false,
                other => return other.unwrap_or(0),
            }
        }
        // Round up, because waking too early would only lead to another wait.
        let millis = timeout.map_or(-1, |timeout| timeout.as_nanos().div_ceil(1_000_000).min(1 << 30) as i32);
        let events = self.events.as_mut_ptr();
        let capacity = self.events.len() as i32;
        // SAFETY: `events` has room for `capacity` events.
        let count = check(unsafe { libc::epoll_wait(self.fd.as_raw_fd(), events, capacity, millis) });
        count.map_or(0, |count| count as usize)
    }

    fn wait_with_pwait2(&mut self, timeout: Option<Duration>) -> Result<usize, Errno> {
        let timespec = timeout.map(|timeout| libc::timespec {
            tv_sec: timeout.as_secs().min(1 << 40) as i64,
            tv_nsec: i64::from(timeout.subsec_nanos()),
        });
        let timespec = timespec.as_ref().map_or(std::ptr::null(), std::ptr::from_ref);
        // SAFETY: `events` has room for the length that is passed, and `timespec` outlives the call.
        let count = unsafe {
            libc::syscall(
                libc::SYS_epoll_pwait2,
                self.fd.as_raw_fd(),
                self.events.as_mut_ptr(),
                self.events.len() as i32,
                timespec,
                std::ptr::null::<libc::sigset_t>(),
                0usize,
            )
        };
        usize::try_from(count).map_err(|_| sys::errno())
    }
}

/// A connection, established or still connecting.
pub(super) struct Conn {
    fd: TcpStream,
    peer: SocketAddr,
    /// Additional flags for each send, which depend on the limit on unsent bytes.
    send_flags: Cell<libc::c_int>,
    /// The tag of the connect, until it has completed.
    connect_tag: Option<IoTag>,
    /// The pending send: its tag, its data, the number of bytes sent so far, and the poll in which its success is quiet
    /// (only for `Op::SendQuietly`).
    send: Option<(IoTag, BufferList, usize, QuietPoll)>,
    receive: Option<(IoTag, RecvBuffer)>,
    /// The last known readiness. It may be optimistic, in which case the next attempt gets `EAGAIN`.
    writable: bool,
    readable: bool,
    /// Whether epoll has reported the end of the stream or an error. No further event will follow.
    is_hung_up: bool,
    /// Whether the connection is in the backend's `try_queue`.
    is_queued: bool,
}

/// A listening socket.
pub(super) struct Listener {
    fd: OwnedFd,
    address: SocketAddr,
    /// The tags of the pending accepts, oldest first.
    accepts: VecDeque<IoTag>,
    /// Whether the listener is in the backend's `try_queue`.
    is_queued: bool,
}

impl BlockingIo {
    /// Starts a socket operation. An `Err` is its result; otherwise it completes through `complete`, now or later.
    pub(super) fn begin_socket(&mut self, tag: IoTag, op: Op) -> Result<(), IoError> {
        let quiet_poll = self.quiet.poll_of(&op);
        match op {
            Op::Listen { address } => {
                let is_listen = true;
                let Some(address) =
                    self.resolver.resolve(tag, is_listen, address, || self.wake_fd.waker())?
                else {
                    // The address is a host name. The operation is submitted again once the name is resolved.
                    return Ok(());
                };
                let to_error = |errno| socket_error(errno, "listen", address);
                let (fd, address) = sys::listening_socket(address, libc::SOCK_NONBLOCK).map_err(to_error)?;
                let raw_fd = fd.as_raw_fd();
                let listener = Listener { fd, address, accepts: VecDeque::new(), is_queued: false };
                let id = self
                    .listeners
                    .insert(listener)
                    .map_err(|_| misuse("listen", address, "too many listeners"))?;
                // Use edge triggering, because level triggering would wake the thread for incoming connections while no
                // accept is pending.
                if let Err(errno) =
                    self.poller.add(raw_fd, LISTENER_BIT | id, (libc::EPOLLIN | libc::EPOLLET) as u32)
                {
                    self.listeners.remove(id);
                    return Err(to_error(errno));
                }
                self.complete(tag, Ok(Output::Listening { listener: ListenerId(id), address }));
            }
            Op::Accept { listener: ListenerId(id) } => {
                self.check_connect_limit("accept", format_args!("listener {id}"))?;
                let listener = self
                    .listeners
                    .get_mut(id)
                    .ok_or_else(|| misuse("accept", format_args!("listener {id}"), "not open"))?;
                listener.accepts.push_back(tag);
                self.pending_connects += 1;
                self.queue_listener(id);
            }
            Op::Connect { address } => {
                let is_listen = false;
                if let Some(address) =
                    self.resolver.resolve(tag, is_listen, address, || self.wake_fd.waker())?
                {
                    self.connect(tag, address)?;
                }
            }
            Op::Send { conn: ConnId(id), data } | Op::SendQuietly { conn: ConnId(id), data } => {
                let conn = self.established_conn("send", id)?;
                if conn.send.is_some() {
                    return Err(misuse("send", conn.peer, "another send is in flight"));
                }
                if data.iter().all(|buffer| buffer.is_empty()) {
                    self.complete(tag, Ok(Output::Done));
                    return Ok(());
                }
                let sent_bytes = 0;
                conn.send = Some((tag, data, sent_bytes, quiet_poll));
                self.queue_conn(id);
            }
            Op::Recv { conn: ConnId(id), buffer } => {
                let conn = self.established_conn("receive", id)?;
                if conn.receive.is_some() {
                    return Err(misuse("receive", conn.peer, "another receive is in flight"));
                }
                if buffer.free() == 0 {
                    return Err(misuse("receive", conn.peer, "the buffer is full"));
                }
                conn.receive = Some((tag, buffer));
                self.queue_conn(id);
            }
            Op::Close { conn: ConnId(id) } => {
                self.established_conn("close", id)?;
                if let Some(conn) = self.conns.remove(id) {
                    sys::shut_down(conn.fd.as_raw_fd());
                    let peer = conn.peer;
                    if let Some((tag, ..)) = conn.send {
                        self.complete(tag, Err(cancelled("send", peer)));
                    }
                    if let Some((tag, ..)) = conn.receive {
                        self.complete(tag, Err(cancelled("receive", peer)));
                    }
                }
                self.complete(tag, Ok(Output::Done));
            }
            Op::CloseListener { listener: ListenerId(id) } => {
                let listener = self
                    .listeners
                    .remove(id)
                    .ok_or_else(|| misuse("close", format_args!("listener {id}"), "not open"))?;
                self.pending_connects -= listener.accepts.len();
                for tag in listener.accepts {
                    self.complete(tag, Err(cancelled("accept", listener.address)));
                }
                self.complete(tag, Ok(Output::Done));
            }
            _ => unreachable!("`begin` dispatches only socket operations here"),
        }
        Ok(())
    }

    fn check_connect_limit(&self, operation: &'static str, subject: impl ToString) -> Result<(), IoError> {
        if self.pending_connects < usize::from(IoOptions::PENDING_CONNECTS_MAX) {
            return Ok(());
        }
        Err(misuse(operation, subject, "too many pending connection attempts"))
    }

    /// Returns an established connection. A connection that is still connecting counts as not open, because the
    /// submitter cannot know its id yet.
    fn established_conn(&mut self, operation: &'static str, id: u64) -> Result<&mut Conn, IoError> {
        match self.conns.get_mut(id) {
            Some(conn) if conn.connect_tag.is_none() => Ok(conn),
            _ => Err(misuse(operation, format_args!("connection {id}"), "not open")),
        }
    }

    pub(super) fn limit_conn_unsent(&self, ConnId(id): ConnId, bytes: u32) {
        if let Some(conn) = self.conns.get(id) {
            conn.send_flags.set(sys::limit_unsent(conn.fd.as_raw_fd(), bytes));
        }
    }

    pub(super) fn conn_congestion_window(&self, ConnId(id): ConnId) -> Option<CongestionWindow> {
        sys::congestion_window(self.conns.get(id)?.fd.as_raw_fd())
    }

    pub(super) fn is_conn_peer_closed(&self, ConnId(id): ConnId) -> bool {
        let established = self.conns.get(id).filter(|conn| conn.connect_tag.is_none());
        established.is_some_and(|conn| sys::is_peer_closed(conn.fd.as_raw_fd()))
    }

    fn connect(&mut self, tag: IoTag, address: SocketAddr) -> Result<(), IoError> {
        self.check_connect_limit("connect", address)?;
        let to_error = |errno| socket_error(errno, "connect", address);
        let fd = sys::connecting_socket(address, libc::SOCK_NONBLOCK).map_err(to_error)?;
        let raw_address = RawAddress::new(address);
        // SAFETY: the address is valid for reading during the call.
        match check(unsafe { libc::connect(fd.as_raw_fd(), raw_address.as_ptr(), raw_address.bytes) }) {
            Ok(_) | Err(libc::EINPROGRESS | libc::EINTR) => {}
            Err(errno) => return Err(to_error(errno)),
        }
        // epoll reports the connect's outcome, even if the connect has already finished.
        self.add_conn("connect", fd, address, Some(tag))?;
        self.pending_connects += 1;
        Ok(())
    }

    /// Registers a connection with epoll. `connect_tag` is `None` for an accepted connection, which is already
    /// established.
    fn add_conn(
        &mut self,
        operation: &'static str,
        fd: TcpStream,
        peer: SocketAddr,
        connect_tag: Option<IoTag>,
    ) -> Result<ConnId, IoError> {
        let raw_fd = fd.as_raw_fd();
        let is_established = connect_tag.is_none();
        let conn = Conn {
            fd,
            peer,
            send_flags: Cell::new(0),
            connect_tag,
            send: None,
            receive: None,
            writable: is_established,
            readable: is_established,
            is_hung_up: false,
            is_queued: false,
        };
        let id = self.conns.insert(conn).map_err(|_| misuse(operation, peer, "too many connections"))?;
        let events = libc::EPOLLIN | libc::EPOLLOUT | libc::EPOLLRDHUP | libc::EPOLLET;
        if let Err(errno) = self.poller.add(raw_fd, id, events as u32) {
            self.conns.remove(id);
            return Err(socket_error(errno, operation, peer));
        }
        Ok(ConnId(id))
    }

    /// Adds a connection to `try_queue`, so that the next `try_queued` tries its pending operations.
    fn queue_conn(&mut self, id: u64) {
        if let Some(conn) = self.conns.get_mut(id)
            && !conn.is_queued
        {
            conn.is_queued = true;
            self.try_queue.push_back(id);
        }
    }

    fn queue_listener(&mut self, id: u64) {
        if let Some(listener) = self.listeners.get_mut(id)
            && !listener.is_queued
        {
            listener.is_queued = true;
            self.try_queue.push_back(LISTENER_BIT | id);
        }
    }

    /// Waits for epoll events, queues their sockets to be tried, and returns the number of events.
    pub(super) fn poll_events(&mut self, timeout: Option<Duration>) -> usize {
        let count = self.poller.wait(timeout);
        for i in 0..count {
            let libc::epoll_event { events, u64: data } = self.poller.events[i];
            if data == WAKE_FD_DATA {
                self.wake_fd.reset();
            } else if data & LISTENER_BIT != 0 {
                self.queue_listener(data & !LISTENER_BIT);
            } else if let Some(conn) = self.conns.get_mut(data) {
                let error_events = (libc::EPOLLERR | libc::EPOLLHUP) as u32;
                conn.writable |= events & (libc::EPOLLOUT as u32 | error_events) != 0;
                conn.is_hung_up |= events & (libc::EPOLLRDHUP as u32 | error_events) != 0;
                conn.readable |= events & ((libc::EPOLLIN | libc::EPOLLRDHUP) as u32 | error_events) != 0;
                self.queue_conn(data);
            }
        }
        count
    }

    /// Tries the pending operations of the queued sockets.
    pub(super) fn try_queued(&mut self) {
        for _ in 0..self.try_queue.len() {
            let Some(id) = self.try_queue.pop_front() else { break };
            if id & LISTENER_BIT != 0 {
                self.try_accept(id & !LISTENER_BIT);
            } else {
                self.try_conn(id);
            }
        }
    }

    fn try_accept(&mut self, id: u64) {
        while let Some(listener) = self.listeners.get_mut(id) {
            listener.is_queued = false;
            let address = listener.address;
            let raw_fd = listener.fd.as_raw_fd();
            let Some(tag) = listener.accepts.front().copied() else { return };
            let accepted = retry_on_eintr(|| {
                let flags = libc::SOCK_CLOEXEC | libc::SOCK_NONBLOCK;
                // SAFETY: the peer's address is not requested, so no memory is passed.
                check(unsafe { libc::accept4(raw_fd, std::ptr::null_mut(), std::ptr::null_mut(), flags) })
            });
            let outcome = match accepted {
                Err(libc::EAGAIN) => return,
                Err(libc::ECONNABORTED) => continue,
                Err(errno) => Err(socket_error(errno, "accept", address)),
                Ok(fd) => {
                    // SAFETY: the descriptor is new and has no other owner.
                    let fd = unsafe { TcpStream::from_raw_fd(fd) };
                    // If the peer has already disconnected, accept the next connection.
                    let Some(peer) = sys::prepare_accepted(&fd) else { continue };
                    self.add_conn("accept", fd, peer, None).map(|conn| Output::Connected { conn, peer })
                }
            };
            if let Some(listener) = self.listeners.get_mut(id) {
                listener.accepts.pop_front();
            }
            self.pending_connects -= 1;
            self.complete(tag, outcome);
        }
    }

    fn try_conn(&mut self, id: u64) {
        let Some(conn) = self.conns.get_mut(id) else { return };
        conn.is_queued = false;
        let peer = conn.peer;
        if let Some(tag) = conn.connect_tag {
            // The socket becomes writable when the connect has succeeded or failed.
            if !conn.writable {
                return;
            }
            conn.connect_tag = None;
            self.pending_connects -= 1;
            let outcome = match conn.fd.take_error() {
                Ok(None) => sys::reject_self_connection(&conn.fd, peer)
                    .map(|()| Output::Connected { conn: ConnId(id), peer }),
                Ok(Some(error)) | Err(error) => Err(socket_error(sys::errno_of(error), "connect", peer)),
            };
            if outcome.is_err() {
                self.conns.remove(id);
            }
            return self.complete(tag, outcome);
        }
        if let Some(result) = conn.try_send()
            && let Some((tag, .., quiet_poll)) = conn.send.take()
        {
            if result.is_ok() {
                self.quiet.record_success(quiet_poll);
            }
            let result = result.map(|()| Output::Done).map_err(|errno| socket_error(errno, "send", peer));
            self.complete(tag, result);
        }
        let Some(conn) = self.conns.get_mut(id) else { return };
        if let Some(result) = conn.try_receive()
            && let Some((tag, buffer)) = conn.receive.take()
        {
            let result = result
                .map(|bytes| Output::Received { buffer, bytes })
                .map_err(|errno| socket_error(errno, "receive", peer));
            self.complete(tag, result);
        }
    }
}

impl Conn {
    /// Continues the pending send. Returns its result once it has finished.
    fn try_send(&mut self) -> Option<Result<(), Errno>> {
        let fd = self.fd.as_raw_fd();
        let flags = libc::MSG_NOSIGNAL | self.send_flags.get();
        let (_, data, sent_bytes, _) = self.send.as_mut()?;
        let total_bytes: usize = data.iter().map(|buffer| buffer.len()).sum();
        while self.writable && *sent_bytes < total_bytes {
            let mut iovecs: Vec<libc::iovec> = Vec::with_capacity(data.len().min(BUFFERS_MAX));
            sys::gather(data, *sent_bytes, &mut iovecs);
            // SAFETY: an all-zero msghdr is a valid value.
            let mut header: libc::msghdr = unsafe { std::mem::zeroed() };
            header.msg_iov = iovecs.as_mut_ptr();
            header.msg_iovlen = iovecs.len() as _;
            let result = retry_on_eintr(|| {
                // SAFETY: the header and the iovecs that it points to outlive the call.
                sys::check_size(unsafe { libc::sendmsg(fd, &header, flags) })
            });
            match result {
                Ok(count) => *sent_bytes += count,
                Err(libc::EAGAIN) => self.writable = false,
                Err(errno) => return Some(Err(errno)),
            }
        }
        (*sent_bytes == total_bytes).then_some(Ok(()))
    }

    /// Tries the pending receive. Returns its result once it has finished.
    fn try_receive(&mut self) -> Option<Result<usize, Errno>> {
        let fd = self.fd.as_raw_fd();
        let (_, buffer) = self.receive.as_mut()?;
        if !self.readable {
            return None;
        }
        let mut iovecs = buffer.iovecs();
        // SAFETY: an all-zero msghdr is a valid value.
        let mut header: libc::msghdr = unsafe { std::mem::zeroed() };
        (header.msg_iov, header.msg_iovlen) = (iovecs.as_mut_ptr(), iovecs.len() as _);
        let result = retry_on_eintr(|| {
            // SAFETY: the memory behind the iovecs is exclusively borrowed and valid for writing during the call.
            sys::check_size(unsafe { libc::recvmsg(fd, &mut header, 0) })
        });
        if result == Err(libc::EAGAIN) {
            self.readable = false;
            return None;
        }
        // A short receive means that the socket is drained, and new bytes will trigger a new event. After a hang-up no
        // event follows, so the socket stays readable.
        self.readable = self.is_hung_up || !result.is_ok_and(|count| (1..buffer.free()).contains(&count));
        // SAFETY: the kernel has written `count` bytes into the iovecs.
        Some(result.inspect(|count| unsafe { buffer.advance(*count) }))
    }
}
