//! Socket operations of the io_uring backend.
//!
//! An operation in flight occupies a slot, which owns the memory that the kernel uses. The user data of its ring entry
//! is the slot's index shifted left by one bit (only file operations use the low bit). The caller identifies the
//! operation by its tag. Two kinds of send are special:
//!
//! - A quiet send (`Op::SendQuietly`) must not end the caller's wait if it succeeds at once.
//! - An inline send implements a quiet send: the kernel performs it during submission, and posts no completion if it
//!   succeeds (see the `inline_sends` module).

use super::UringIo;
use super::slots::SubmittedOp;
use super::zero_copy::{REPORT_USAGE, ZeroCopyOutcome};
use crate::sys::{self, RawAddress, cancelled, misuse, socket_error};
use crate::{CongestionWindow, ConnId, IoError, IoOptions, IoTag, ListenerId, Op, Output};
use io_uring::opcode;
use io_uring::squeue::Flags;
use io_uring::types::Fd;
use std::cell::Cell;
use std::net::{SocketAddr, TcpStream};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};

/// The ring waits for sockets itself, so they need no extra flags such as `SOCK_NONBLOCK`.
const NO_SOCKET_FLAGS: libc::c_int = 0;
/// The maximum length of one `send` or `recv` entry, so that it fits into the entry's 32-bit length and result.
const TRANSFER_BYTES_MAX: usize = 1 << 30;

/// A connection.
pub(super) struct Conn {
    fd: TcpStream,
    peer: SocketAddr,
    /// Additional flags for each send, which depend on the limit on unsent bytes.
    send_flags: Cell<libc::c_int>,
    is_sending: bool,
    is_receiving: bool,
    /// Whether large sends should try zero-copy.
    try_zero_copy: bool,
    /// The tag of the pending close, which completes once no send or receive is in flight.
    close_tag: Option<IoTag>,
}

/// A listening socket.
pub(super) struct Listener {
    fd: OwnedFd,
    address: SocketAddr,
    /// The number of accepts in flight.
    accepts_in_flight: u32,
    /// The tag of the pending close, which completes once no accept is in flight.
    close_tag: Option<IoTag>,
}

impl UringIo {
    /// Validates a socket operation, and either completes it immediately or submits it to the ring.
    pub(super) fn begin_socket(&mut self, tag: IoTag, op: Op) -> Result<(), IoError> {
        let quiet_poll = self.quiet.poll_of(&op);
        let submitted = match op {
            Op::Listen { address } => {
                // For a host name, the resolver starts a lookup, and the operation begins again once it has an address.
                let is_listen = true;
                let Some(address) =
                    self.resolver.resolve(tag, is_listen, address, || self.wake_fd.waker())?
                else {
                    return Ok(());
                };
                let (fd, address) = sys::listening_socket(address, NO_SOCKET_FLAGS)
                    .map_err(|errno| socket_error(errno, "listen", address))?;
                let listener = Listener { fd, address, accepts_in_flight: 0, close_tag: None };
                let id = self
                    .listeners
                    .insert(listener)
                    .map_err(|_| misuse("listen", address, "too many listeners"))?;
                self.complete(tag, Ok(Output::Listening { listener: ListenerId(id), address }));
                return Ok(());
            }
            Op::Accept { listener: ListenerId(id) } => {
                self.check_connect_limit("accept", format_args!("listener {id}"))?;
                self.usable_listener("accept", id)?.accepts_in_flight += 1;
                self.pending_connects += 1;
                SubmittedOp::Accept { listener: id }
            }
            Op::Connect { address } => {
                let is_listen = false;
                let Some(address) =
                    self.resolver.resolve(tag, is_listen, address, || self.wake_fd.waker())?
                else {
                    return Ok(());
                };
                self.check_connect_limit("connect", address)?;
                if self.conns.is_full() {
                    return Err(misuse("connect", address, "too many connections"));
                }
                let socket = sys::connecting_socket(address, NO_SOCKET_FLAGS)
                    .map_err(|errno| socket_error(errno, "connect", address))?;
                self.pending_connects += 1;
                SubmittedOp::Connect { socket, address, raw_address: Box::new(RawAddress::new(address)) }
            }
            Op::Send { conn: ConnId(id), data } | Op::SendQuietly { conn: ConnId(id), data } => {
                let conn = self.usable_conn("send", id)?;
                if conn.is_sending {
                    return Err(misuse("send", conn.peer, "another send is in flight"));
                }
                let bytes = data.iter().map(|buffer| buffer.len()).sum();
                if bytes == 0 {
                    self.complete(tag, Ok(Output::Done));
                    return Ok(());
                }
                conn.is_sending = true;
                let try_zero_copy = conn.try_zero_copy;
                let try_inline = self.quiet.is_quiet(quiet_poll);
                SubmittedOp::Send { conn: id, data, sent: 0, bytes, try_zero_copy, try_inline, quiet_poll }
            }
            Op::Recv { conn: ConnId(id), buffer } => {
                let conn = self.usable_conn("receive", id)?;
                if conn.is_receiving {
                    return Err(misuse("receive", conn.peer, "another receive is in flight"));
                }
                if buffer.free() == 0 {
                    return Err(misuse("receive", conn.peer, "the buffer is full"));
                }
                conn.is_receiving = true;
                SubmittedOp::Recv { conn: id, buffer }
            }
            Op::Close { conn: ConnId(id) } => {
                let conn = self.usable_conn("close", id)?;
                conn.close_tag = Some(tag);
                // The shutdown completes the operations in flight. The descriptor is closed only after that, so that
                // its number is not reused in the meantime.
                sys::shut_down(conn.fd.as_raw_fd());
                self.close_conn_if_idle(id);
                return Ok(());
            }
            Op::CloseListener { listener: ListenerId(id) } => {
                let listener = self.usable_listener("close", id)?;
                listener.close_tag = Some(tag);
                sys::shut_down(listener.fd.as_raw_fd());
                self.close_listener_if_idle(id);
                return Ok(());
            }
            _ => unreachable!("`begin` dispatches only socket operations here"),
        };
        self.start(tag, submitted);
        Ok(())
    }

    /// Fails if too many connects and accepts are in flight. `pending_connects` counts both.
    fn check_connect_limit(&self, operation: &'static str, subject: impl ToString) -> Result<(), IoError> {
        if self.pending_connects < usize::from(IoOptions::PENDING_CONNECTS_MAX) {
            return Ok(());
        }
        Err(misuse(operation, subject, "too many pending connection attempts"))
    }

    fn usable_conn(&mut self, operation: &'static str, id: u64) -> Result<&mut Conn, IoError> {
        match self.conns.get_mut(id) {
            Some(conn) if conn.close_tag.is_none() => Ok(conn),
            _ => Err(misuse(operation, format_args!("connection {id}"), "not open")),
        }
    }

    /// Limits the bytes that the kernel queues for a connection without having sent them (`Io::limit_unsent`).
    pub(super) fn limit_conn_unsent(&self, ConnId(id): ConnId, bytes: u32) {
        if let Some(conn) = self.conns.get(id) {
            conn.send_flags.set(sys::limit_unsent(conn.fd.as_raw_fd(), bytes));
        }
    }

    pub(super) fn conn_congestion_window(&self, ConnId(id): ConnId) -> Option<CongestionWindow> {
        sys::congestion_window(self.conns.get(id)?.fd.as_raw_fd())
    }

    pub(super) fn is_conn_peer_closed(&self, ConnId(id): ConnId) -> bool {
        let usable = self.conns.get(id).filter(|conn| conn.close_tag.is_none());
        usable.is_some_and(|conn| sys::is_peer_closed(conn.fd.as_raw_fd()))
    }

    fn usable_listener(&mut self, operation: &'static str, id: u64) -> Result<&mut Listener, IoError> {
        match self.listeners.get_mut(id) {
            Some(listener) if listener.close_tag.is_none() => Ok(listener),
            _ => Err(misuse(operation, format_args!("listener {id}"), "not open")),
        }
    }

    fn close_conn_if_idle(&mut self, id: u64) {
        let should_close =
            self.conns.get(id).is_some_and(|c| c.close_tag.is_some() && !c.is_sending && !c.is_receiving);
        if should_close && let Some(conn) = self.conns.remove(id) {
            drop(conn.fd);
            if let Some(tag) = conn.close_tag {
                self.complete(tag, Ok(Output::Done));
            }
        }
    }

    fn close_listener_if_idle(&mut self, id: u64) {
        let should_close =
            self.listeners.get(id).is_some_and(|l| l.close_tag.is_some() && l.accepts_in_flight == 0);
        if should_close && let Some(listener) = self.listeners.remove(id) {
            drop(listener.fd);
            if let Some(tag) = listener.close_tag {
                self.complete(tag, Ok(Output::Done));
            }
        }
    }

    /// Shuts down all sockets before the ring is dropped, so that their pending operations complete.
    pub(super) fn shut_down_sockets(&self) {
        for conn in self.conns.values() {
            sys::shut_down(conn.fd.as_raw_fd());
        }
        for listener in self.listeners.values() {
            sys::shut_down(listener.fd.as_raw_fd());
        }
    }

    /// Queues the ring entry for a slot's socket operation.
    pub(super) fn issue_socket(&mut self, slot_index: u32) {
        let mut send_flags = libc::MSG_NOSIGNAL | libc::MSG_WAITALL;
        let slot = self.slots.get(slot_index);
        let fd = match &slot.op {
            SubmittedOp::Send { conn, .. } | SubmittedOp::Recv { conn, .. } => {
                self.conns.get(*conn).map(|conn| {
                    send_flags |= conn.send_flags.get();
                    conn.fd.as_raw_fd()
                })
            }
            SubmittedOp::Accept { listener } => self.listeners.get(*listener).map(|it| it.fd.as_raw_fd()),
            // A connect owns its socket, so it does not use this descriptor.
            _ => Some(-1),
        };
        let fd = Fd(fd.expect("a socket is not closed while an operation uses it"));
        let mut zero_copy_user_data = None;
        let mut inline_user_data = None;
        let entry = match &mut slot.op {
            SubmittedOp::Accept { .. } => opcode::Accept::new(fd, std::ptr::null_mut(), std::ptr::null_mut())
                .flags(libc::SOCK_CLOEXEC)
                .build(),
            SubmittedOp::Connect { socket, raw_address, .. } => {
                opcode::Connect::new(Fd(socket.as_raw_fd()), raw_address.as_ptr(), raw_address.bytes).build()
            }
            SubmittedOp::Send { conn, data, sent, bytes, try_zero_copy, try_inline, .. } => {
                if std::mem::take(try_zero_copy) {
                    zero_copy_user_data = self.zero_copy_sends.begin(slot_index, *conn, data, *bytes);
                }
                if std::mem::take(try_inline) && zero_copy_user_data.is_none() {
                    inline_user_data = self.inline_sends.begin(slot_index, data.len(), *bytes);
                }
                let flags =
                    if inline_user_data.is_some() { send_flags | libc::MSG_DONTWAIT } else { send_flags };
                slot.iovecs.clear();
                sys::gather(data, *sent, &mut slot.iovecs);
                slot.header.msg_iov = slot.iovecs.as_mut_ptr();
                slot.header.msg_iovlen = slot.iovecs.len() as _;
                if zero_copy_user_data.is_some() {
                    opcode::SendMsgZc::new(fd, &raw const slot.header)
                        .ioprio(REPORT_USAGE)
                        .flags(flags as u32)
                        .build()
                } else if let [iovec] = slot.iovecs.as_slice() {
                    let bytes = iovec.iov_len.min(TRANSFER_BYTES_MAX) as u32;
                    opcode::Send::new(fd, iovec.iov_base.cast(), bytes).flags(flags).build()
                } else {
                    opcode::SendMsg::new(fd, &raw const slot.header).flags(flags as u32).build()
                }
            }
            SubmittedOp::Recv { buffer, .. } => match buffer.iovecs() {
                // The buffer has two parts, of which the aligned first part is optional. One part needs no `recvmsg`.
                [libc::iovec { iov_len: 0, .. }, iovec] => {
                    opcode::Recv::new(fd, iovec.iov_base.cast(), iovec.iov_len.min(TRANSFER_BYTES_MAX) as u32)
                        .build()
                }
                iovecs => {
                    slot.iovecs.clear();
                    slot.iovecs.extend(iovecs);
                    slot.header.msg_iov = slot.iovecs.as_mut_ptr();
                    slot.header.msg_iovlen = slot.iovecs.len() as _;
                    opcode::RecvMsg::new(fd, &raw mut slot.header).build()
                }
            },
            _ => unreachable!("file operation in a socket slot"),
        };
        let entry = if inline_user_data.is_some() { entry.flags(Flags::SKIP_SUCCESS) } else { entry };
        slot.pending_completions = 1;
        // SAFETY: the entry points to memory that the slot owns, or to a buffer in it whose memory does not move. The
        // slot is emptied only when its completion has been reaped, or the kernel has finished its inline send. For a
        // zero-copy send, `zero_copy_sends` keeps the buffers alive beyond that.
        unsafe {
            self.ring.push(&[entry
                .user_data(zero_copy_user_data.or(inline_user_data).unwrap_or(u64::from(slot_index) << 1))])
        };
    }

    /// Handles one completion of a zero-copy send.
    pub(super) fn on_zero_copy_completion(&mut self, user_data: u64, result: i32, flags: u32) {
        let ZeroCopyOutcome { send_result, conn_to_disable } =
            self.zero_copy_sends.on_completion(user_data, result, flags);
        if let Some(conn) = conn_to_disable.and_then(|id| self.conns.get_mut(id)) {
            conn.try_zero_copy = false;
        }
        if let Some((slot_index, result)) = send_result {
            let no_flags = 0;
            self.on_completion(u64::from(slot_index) << 1, result, no_flags);
        }
    }

    /// Handles one completion of a socket operation. A short send or an interrupted operation is issued again, unless
    /// its socket is closing.
    pub(super) fn on_socket_completion(&mut self, slot_index: u32, result: i32) {
        let interrupted = matches!(-result, libc::EINTR | libc::EAGAIN);
        match &mut self.slots.get(slot_index).op {
            SubmittedOp::Send { conn, sent, bytes, .. } => {
                if result > 0 {
                    *sent += result as usize;
                }
                let is_open = self.conns.get(*conn).is_some_and(|conn| conn.close_tag.is_none());
                let should_continue = *sent < *bytes && (result > 0 || interrupted);
                if should_continue && is_open && !self.is_shutting_down {
                    return self.issue_socket(slot_index);
                }
            }
            SubmittedOp::Recv { conn, .. } if interrupted => {
                let is_open = self.conns.get(*conn).is_some_and(|conn| conn.close_tag.is_none());
                if is_open && !self.is_shutting_down {
                    return self.issue_socket(slot_index);
                }
            }
            SubmittedOp::Accept { listener } if interrupted || result == -libc::ECONNABORTED => {
                let is_open =
                    self.listeners.get(*listener).is_some_and(|listener| listener.close_tag.is_none());
                if is_open && !self.is_shutting_down {
                    return self.issue_socket(slot_index);
                }
            }
            _ => {}
        }
        self.complete_socket(slot_index, result);
    }

    /// Frees the slot of a finished socket operation, and reports the outcome to the caller.
    fn complete_socket(&mut self, slot_index: u32, result: i32) {
        let (tag, op) = self.release_slot(slot_index);
        match op {
            SubmittedOp::Accept { listener } => {
                let Some(outcome) = self.accept_result(listener, result) else {
                    return self.start(tag, SubmittedOp::Accept { listener }); // already disconnected: accept the next one
                };
                self.pending_connects -= 1;
                self.complete(tag, outcome);
                if let Some(listener_state) = self.listeners.get_mut(listener) {
                    listener_state.accepts_in_flight -= 1;
                }
                self.close_listener_if_idle(listener);
            }
            SubmittedOp::Connect { socket, address, .. } => {
                self.pending_connects -= 1;
                let outcome = if result < 0 {
                    Err(socket_error(-result, "connect", address))
                } else {
                    sys::reject_self_connection(&socket, address)
                        .and_then(|()| self.add_conn("connect", socket, address))
                };
                self.complete(tag, outcome);
            }
            SubmittedOp::Send { conn, sent, bytes, quiet_poll, .. } => {
                let Some(conn_state) = self.conns.get_mut(conn) else { return };
                conn_state.is_sending = false;
                let outcome = if sent == bytes {
                    self.quiet.record_success(quiet_poll);
                    Ok(Output::Done)
                } else if conn_state.close_tag.is_some() {
                    Err(cancelled("send", conn_state.peer))
                } else {
                    let errno = if result < 0 { -result } else { libc::EPIPE };
                    Err(socket_error(errno, "send", conn_state.peer))
                };
                self.complete(tag, outcome);
                self.close_conn_if_idle(conn);
            }
            SubmittedOp::Recv { conn, mut buffer } => {
                let Some(conn_state) = self.conns.get_mut(conn) else { return };
                conn_state.is_receiving = false;
                let outcome = if result <= 0 && conn_state.close_tag.is_some() {
                    Err(cancelled("receive", conn_state.peer))
                } else if result < 0 {
                    Err(socket_error(-result, "receive", conn_state.peer))
                } else {
                    // SAFETY: the kernel has written `result` bytes into the buffer's iovecs.
                    unsafe { buffer.advance(result as usize) };
                    Ok(Output::Received { buffer, bytes: result as usize })
                };
                self.complete(tag, outcome);
                self.close_conn_if_idle(conn);
            }
            _ => unreachable!("file operation in a socket slot"),
        }
    }

    /// The result of an accept, or `None` if the peer has already disconnected.
    fn accept_result(&mut self, listener: u64, result: i32) -> Option<Result<Output, IoError>> {
        let listener = self.listeners.get(listener)?;
        let address = listener.address;
        let is_closing = listener.close_tag.is_some();
        if result < 0 {
            return Some(Err(if is_closing {
                cancelled("accept", address)
            } else {
                socket_error(-result, "accept", address)
            }));
        }
        // SAFETY: the descriptor is new and has no other owner.
        let fd = unsafe { TcpStream::from_raw_fd(result) };
        if is_closing || self.is_shutting_down {
            return Some(Err(cancelled("accept", address)));
        }
        let peer = sys::prepare_accepted(&fd)?;
        Some(self.add_conn("accept", fd, peer))
    }

    fn add_conn(
        &mut self,
        operation: &'static str,
        fd: TcpStream,
        peer: SocketAddr,
    ) -> Result<Output, IoError> {
        // Sockets are deliberately not registered with the ring. A registered socket stays open until a kernel worker
        // empties the ring's file table, which happens only some time after the process has died. Until then, peers and
        // clients would wait for replies on connections that look alive.
        let conn = Conn {
            fd,
            peer,
            send_flags: Cell::new(0),
            is_sending: false,
            is_receiving: false,
            try_zero_copy: true,
            close_tag: None,
        };
        let Ok(id) = self.conns.insert(conn) else {
            return Err(misuse(operation, peer, "too many connections"));
        };
        Ok(Output::Connected { conn: ConnId(id), peer })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Completion, Foreground, Io, Wait};
    use bytes::Bytes;
    use core::time::Duration;
    use std::io::Read;

    #[test]
    fn zero_copy_is_disabled_after_kernel_copies_on_loopback() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let mut io = UringIo::open(&IoOptions::small()).unwrap();
        let address = listener.local_addr().unwrap().into();
        let Ok(Output::Connected { conn, .. }) = Foreground::new(&mut io).run(Op::Connect { address }) else {
            panic!("not connected")
        };
        let (mut peer, _) = listener.accept().unwrap();
        let payload: Bytes = (0..100_000u32).map(|i| (i % 251) as u8).collect();
        let reader = std::thread::spawn(move || {
            let mut received = Vec::new();
            peer.read_to_end(&mut received).map(|_| received)
        });
        let has_zero_copy = io.capabilities.ring.is_some_and(|ring| ring.zero_copy_sends);
        // The first send tries zero-copy. On loopback the kernel copies the data anyway, so the second send must not
        // try.
        for uses_zero_copy in [has_zero_copy, false] {
            let data = vec![payload.slice(..64), payload.slice(64..)].into();
            io.submit(IoTag::net(0), Op::Send { conn, data });
            assert_eq!(io.zero_copy_sends.is_empty(), !uses_zero_copy);
            let mut completions = Vec::new();
            while completions.is_empty() || !io.zero_copy_sends.is_empty() {
                io.poll(Wait::Until(sys::monotonic().after(Duration::from_millis(1))), &mut completions);
            }
            assert!(
                matches!(completions[..], [Completion { result: Ok(Output::Done), .. }]),
                "{completions:?}"
            );
            assert!(payload.is_unique(), "the backend still holds the buffers of a finished send");
        }
        drop(io);
        assert!(reader.join().unwrap().unwrap() == payload.repeat(2));
    }

    #[test]
    fn kernel_posts_no_completion_for_quiet_send() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let mut io = UringIo::open(&IoOptions::small()).unwrap();
        let address = listener.local_addr().unwrap().into();
        let Ok(Output::Connected { conn, .. }) = Foreground::new(&mut io).run(Op::Connect { address }) else {
            panic!("not connected")
        };
        io.submit(IoTag::net(0), Op::SendQuietly { conn, data: [Bytes::from("word")].into() });
        io.ring.enter(crate::uring::ring::KernelWait::No);
        listener.accept().unwrap().0.read_exact(&mut [0; 4]).unwrap();
        // Inline sends need Linux 6.1, as zero-copy sends do. An older kernel does post a completion.
        assert_eq!(
            io.ring.has_pending_events(),
            io.capabilities.ring.is_some_and(|ring| !ring.zero_copy_sends)
        );
        assert_eq!(io.poll(Wait::No, &mut Vec::new()), 1, "the caller still gets a completion");
    }
}
