//! Sockets over the ring.

use super::UringIo;
use super::loans::{LoanOutcome, REPORT_USAGE};
use super::slots::SubmittedOp;
use crate::sys::{self, RawAddress, cancelled, misuse, socket_error};
use crate::{ConnId, IoError, IoOptions, IoTag, ListenerId, Op, Output};
use io_uring::opcode;
use io_uring::squeue::Flags;
use io_uring::types::Fd;
use std::net::{SocketAddr, TcpStream};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};

/// A connection.
pub(super) struct Conn {
    fd: TcpStream,
    peer: SocketAddr,
    sends: bool,
    receives: bool,
    /// Whether large sends try to do without a copy.
    lends: bool,
    closing: Option<IoTag>,
}

/// A listening socket.
pub(super) struct Listener {
    fd: OwnedFd,
    address: SocketAddr,
    accepts: u32,
    closing: Option<IoTag>,
}

impl UringIo {
    pub(super) fn begin_socket(&mut self, tag: IoTag, op: Op) -> Result<(), IoError> {
        let quiet = self.quiet.poll_of(&op);
        let work = match op {
            Op::Listen { address } => {
                let Some(address) = self.resolver.socket(tag, true, address, || self.bell.waker())? else {
                    return Ok(());
                };
                let (fd, address) = sys::listening_socket(address, 0)
                    .map_err(|errno| socket_error(errno, "listen", address))?;
                let listener = Listener { fd, address, accepts: 0, closing: None };
                let id = self
                    .listeners
                    .insert(listener)
                    .map_err(|_| misuse("listen", address, "too many listeners"))?;
                self.finish(tag, Ok(Output::Listening { listener: ListenerId(id), address }));
                return Ok(());
            }
            Op::Accept { listener: ListenerId(id) } => {
                self.check_dials("accept", format_args!("listener {id}"))?;
                self.open_listener("accept", id)?.accepts += 1;
                self.dials += 1;
                SubmittedOp::Accept { listener: id }
            }
            Op::Connect { address } => {
                let Some(address) = self.resolver.socket(tag, false, address, || self.bell.waker())? else {
                    return Ok(());
                };
                self.check_dials("connect", address)?;
                if self.conns.is_full() {
                    return Err(misuse("connect", address, "too many connections"));
                }
                let socket = sys::dialling_socket(address, 0)
                    .map_err(|errno| socket_error(errno, "connect", address))?;
                self.dials += 1;
                SubmittedOp::Connect { socket, address, raw: Box::new(RawAddress::new(address)) }
            }
            Op::Send { conn: ConnId(id), data } | Op::SendQuietly { conn: ConnId(id), data } => {
                let conn = self.open_conn("send", id)?;
                if conn.sends {
                    return Err(misuse("send", conn.peer, "a send is in flight"));
                }
                let bytes = data.iter().map(|piece| piece.len()).sum();
                if bytes == 0 {
                    self.finish(tag, Ok(Output::Done));
                    return Ok(());
                }
                conn.sends = true;
                let (lends, attempts) = (conn.lends, self.quiet.is_quiet(quiet));
                SubmittedOp::Send { conn: id, data, sent: 0, bytes, lends, attempts, quiet }
            }
            Op::Recv { conn: ConnId(id), buffer } => {
                let conn = self.open_conn("receive", id)?;
                if conn.receives {
                    return Err(misuse("receive", conn.peer, "a receive is in flight"));
                }
                if buffer.free() == 0 {
                    return Err(misuse("receive", conn.peer, "there is no room in the buffer"));
                }
                conn.receives = true;
                SubmittedOp::Recv { conn: id, buffer }
            }
            Op::Close { conn: ConnId(id) } => {
                let conn = self.open_conn("close", id)?;
                conn.closing = Some(tag);
                // The shutdown ends the operations in flight. The descriptor is closed only after them, so that its
                // number is not reused meanwhile.
                sys::shut_down(conn.fd.as_raw_fd());
                self.close_conn_if_idle(id);
                return Ok(());
            }
            Op::CloseListener { listener: ListenerId(id) } => {
                let listener = self.open_listener("close", id)?;
                listener.closing = Some(tag);
                sys::shut_down(listener.fd.as_raw_fd());
                self.close_listener_if_idle(id);
                return Ok(());
            }
            _ => unreachable!("`begin` sorts the operations"),
        };
        self.start(tag, work);
        Ok(())
    }

    fn check_dials(&self, operation: &'static str, subject: impl ToString) -> Result<(), IoError> {
        if self.dials < usize::from(IoOptions::DIALS_MAX) {
            return Ok(());
        }
        Err(misuse(operation, subject, "too many connections are being made"))
    }

    fn open_conn(&mut self, operation: &'static str, id: u64) -> Result<&mut Conn, IoError> {
        match self.conns.get_mut(id) {
            Some(conn) if conn.closing.is_none() => Ok(conn),
            _ => Err(misuse(operation, format_args!("connection {id}"), "not open")),
        }
    }

    pub(super) fn limit_unsent_of(&self, ConnId(id): ConnId, bytes: u32) {
        if let Some(conn) = self.conns.get(id) {
            sys::limit_unsent(conn.fd.as_raw_fd(), bytes);
        }
    }

    pub(super) fn is_conn_abandoned(&self, ConnId(id): ConnId) -> bool {
        let open = self.conns.get(id).filter(|conn| conn.closing.is_none());
        open.is_some_and(|conn| sys::is_abandoned(conn.fd.as_raw_fd()))
    }

    fn open_listener(&mut self, operation: &'static str, id: u64) -> Result<&mut Listener, IoError> {
        match self.listeners.get_mut(id) {
            Some(listener) if listener.closing.is_none() => Ok(listener),
            _ => Err(misuse(operation, format_args!("listener {id}"), "not open")),
        }
    }

    fn close_conn_if_idle(&mut self, id: u64) {
        let idle = self.conns.get(id).is_some_and(|c| c.closing.is_some() && !c.sends && !c.receives);
        if idle && let Some(conn) = self.conns.remove(id) {
            drop(conn.fd);
            if let Some(tag) = conn.closing {
                self.finish(tag, Ok(Output::Done));
            }
        }
    }

    fn close_listener_if_idle(&mut self, id: u64) {
        let idle = self.listeners.get(id).is_some_and(|l| l.closing.is_some() && l.accepts == 0);
        if idle && let Some(listener) = self.listeners.remove(id) {
            drop(listener.fd);
            if let Some(tag) = listener.closing {
                self.finish(tag, Ok(Output::Done));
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

    /// Queues a slot's entry.
    pub(super) fn issue_socket(&mut self, at: u32) {
        const SEND_FLAGS: i32 = libc::MSG_NOSIGNAL | libc::MSG_WAITALL;
        let slot = self.slots.get(at);
        let fd = match &slot.work {
            SubmittedOp::Send { conn, .. } | SubmittedOp::Recv { conn, .. } => {
                self.conns.get(*conn).map(|conn| conn.fd.as_raw_fd())
            }
            SubmittedOp::Accept { listener } => self.listeners.get(*listener).map(|it| it.fd.as_raw_fd()),
            _ => Some(-1),
        };
        let fd = Fd(fd.expect("a socket is not closed while an operation uses it"));
        let (mut loan, mut attempt) = (None, None);
        let entry = match &mut slot.work {
            SubmittedOp::Accept { .. } => opcode::Accept::new(fd, std::ptr::null_mut(), std::ptr::null_mut())
                .flags(libc::SOCK_CLOEXEC)
                .build(),
            SubmittedOp::Connect { socket, raw, .. } => {
                opcode::Connect::new(Fd(socket.as_raw_fd()), raw.as_ptr(), raw.bytes).build()
            }
            SubmittedOp::Send { conn, data, sent, bytes, lends, attempts, .. } => {
                if std::mem::take(lends) {
                    loan = self.loans.lend(at, *conn, data, *bytes);
                }
                if std::mem::take(attempts) && loan.is_none() {
                    attempt = self.attempts.begin(at, data.len(), *bytes);
                }
                let flags = if attempt.is_some() { SEND_FLAGS | libc::MSG_DONTWAIT } else { SEND_FLAGS };
                slot.pieces.clear();
                sys::gather(data, *sent, &mut slot.pieces);
                slot.header.msg_iov = slot.pieces.as_mut_ptr();
                slot.header.msg_iovlen = slot.pieces.len() as _;
                if loan.is_some() {
                    opcode::SendMsgZc::new(fd, &raw const slot.header)
                        .ioprio(REPORT_USAGE)
                        .flags(flags as u32)
                        .build()
                } else if let [piece] = slot.pieces.as_slice() {
                    let bytes = piece.iov_len.min(1 << 30) as u32;
                    opcode::Send::new(fd, piece.iov_base.cast(), bytes).flags(flags).build()
                } else {
                    opcode::SendMsg::new(fd, &raw const slot.header).flags(flags as u32).build()
                }
            }
            SubmittedOp::Recv { buffer, .. } => match buffer.pieces() {
                [libc::iovec { iov_len: 0, .. }, piece] => {
                    opcode::Recv::new(fd, piece.iov_base.cast(), piece.iov_len.min(1 << 30) as u32).build()
                }
                pieces => {
                    slot.pieces.clear();
                    slot.pieces.extend(pieces);
                    slot.header.msg_iov = slot.pieces.as_mut_ptr();
                    slot.header.msg_iovlen = slot.pieces.len() as _;
                    opcode::RecvMsg::new(fd, &raw mut slot.header).build()
                }
            },
            _ => unreachable!("a file's work in a socket's slot"),
        };
        let entry = if attempt.is_some() { entry.flags(Flags::SKIP_SUCCESS) } else { entry };
        slot.awaited = 1;
        // SAFETY: the entry points to memory that the slot owns, or to a buffer in it whose memory does not move. The
        // slot is emptied only when its completion has been reaped, or the kernel has finished its attempt.
        // A loan holds the buffers beyond that.
        unsafe { self.ring.push(&[entry.user_data(loan.or(attempt).unwrap_or(u64::from(at) << 1))]) };
    }

    /// Handles one completion of a zero-copy send.
    pub(super) fn settle_loan(&mut self, loan: u64, result: i32, flags: u32) {
        let LoanOutcome { sent, useless_on } = self.loans.settle(loan, result, flags);
        if let Some(conn) = useless_on.and_then(|id| self.conns.get_mut(id)) {
            conn.lends = false;
        }
        if let Some((at, result)) = sent {
            self.settle(u64::from(at) << 1, result, 0);
        }
    }

    /// Handles one completion of a socket operation.
    pub(super) fn settle_socket(&mut self, at: u32, result: i32) {
        let interrupted = matches!(-result, libc::EINTR | libc::EAGAIN);
        match &mut self.slots.get(at).work {
            SubmittedOp::Send { conn, sent, bytes, .. } => {
                if result > 0 {
                    *sent += result as usize;
                }
                let open = self.conns.get(*conn).is_some_and(|conn| conn.closing.is_none());
                let goes_on = *sent < *bytes && (result > 0 || interrupted);
                if goes_on && open && !self.leaving {
                    return self.issue_socket(at);
                }
            }
            SubmittedOp::Recv { conn, .. } if interrupted => {
                let open = self.conns.get(*conn).is_some_and(|conn| conn.closing.is_none());
                if open && !self.leaving {
                    return self.issue_socket(at);
                }
            }
            SubmittedOp::Accept { listener } if interrupted || result == -libc::ECONNABORTED => {
                let open = self.listeners.get(*listener).is_some_and(|listener| listener.closing.is_none());
                if open && !self.leaving {
                    return self.issue_socket(at);
                }
            }
            _ => {}
        }
        self.complete_socket(at, result);
    }

    fn complete_socket(&mut self, at: u32, result: i32) {
        let (tag, work) = self.vacate(at);
        match work {
            SubmittedOp::Accept { listener } => {
                let Some(outcome) = self.accepted(listener, result) else {
                    return self.start(tag, SubmittedOp::Accept { listener }); // already disconnected: accept the next one
                };
                self.dials -= 1;
                self.finish(tag, outcome);
                if let Some(entry) = self.listeners.get_mut(listener) {
                    entry.accepts -= 1;
                }
                self.close_listener_if_idle(listener);
            }
            SubmittedOp::Connect { socket, address, .. } => {
                self.dials -= 1;
                let outcome = if result < 0 {
                    Err(socket_error(-result, "connect", address))
                } else {
                    sys::refuse_self_connection(&socket, address)
                        .and_then(|()| self.add_conn("connect", socket, address))
                };
                self.finish(tag, outcome);
            }
            SubmittedOp::Send { conn, sent, bytes, quiet, .. } => {
                let Some(entry) = self.conns.get_mut(conn) else { return };
                entry.sends = false;
                let outcome = if sent == bytes {
                    self.quiet.succeeded(quiet);
                    Ok(Output::Done)
                } else if entry.closing.is_some() {
                    Err(cancelled("send", entry.peer))
                } else {
                    let errno = if result < 0 { -result } else { libc::EPIPE };
                    Err(socket_error(errno, "send", entry.peer))
                };
                self.finish(tag, outcome);
                self.close_conn_if_idle(conn);
            }
            SubmittedOp::Recv { conn, mut buffer } => {
                let Some(entry) = self.conns.get_mut(conn) else { return };
                entry.receives = false;
                let outcome = if result <= 0 && entry.closing.is_some() {
                    Err(cancelled("receive", entry.peer))
                } else if result < 0 {
                    Err(socket_error(-result, "receive", entry.peer))
                } else {
                    // SAFETY: the kernel has written so many bytes into the buffer's pieces.
                    unsafe { buffer.advance(result as usize) };
                    Ok(Output::Received { buffer, bytes: result as usize })
                };
                self.finish(tag, outcome);
                self.close_conn_if_idle(conn);
            }
            _ => unreachable!("a file's work in a socket's slot"),
        }
    }

    /// The result of an accept, or `None` if the peer has already disconnected.
    fn accepted(&mut self, listener: u64, result: i32) -> Option<Result<Output, IoError>> {
        let listener = self.listeners.get(listener)?;
        let (address, closing) = (listener.address, listener.closing.is_some());
        if result < 0 {
            return Some(Err(if closing {
                cancelled("accept", address)
            } else {
                socket_error(-result, "accept", address)
            }));
        }
        // SAFETY: the descriptor is new and has no other owner.
        let fd = unsafe { TcpStream::from_raw_fd(result) };
        if closing || self.leaving {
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
        // Sockets are not registered. A kernel worker empties a ring's table only some time after its process died, and
        // until then peers and clients would wait for replies on connections that look alive.
        let conn = Conn { fd, peer, sends: false, receives: false, lends: true, closing: None };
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
    fn a_connection_stops_lending_when_the_kernel_copies_as_on_loopback() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let mut io = UringIo::open(&IoOptions::small()).unwrap();
        let address = listener.local_addr().unwrap().into();
        let Ok(Output::Connected { conn, .. }) = Foreground::new(&mut io).run(Op::Connect { address }) else {
            panic!("not connected")
        };
        let (mut far, _) = listener.accept().unwrap();
        let payload: Bytes = (0..100_000u32).map(|at| (at % 251) as u8).collect();
        let reader = std::thread::spawn(move || {
            let mut all = Vec::new();
            far.read_to_end(&mut all).map(|_| all)
        });
        let has_zero_copy = io.capabilities.ring.is_some_and(|ring| ring.zero_copy_sends);
        for lends in [has_zero_copy, false] {
            let data = vec![payload.slice(..64), payload.slice(64..)].into();
            io.submit(IoTag::net(0), Op::Send { conn, data });
            assert_eq!(io.loans.is_empty(), !lends);
            let mut done = Vec::new();
            while done.is_empty() || !io.loans.is_empty() {
                io.poll(Wait::Until(sys::monotonic().after(Duration::from_millis(1))), &mut done);
            }
            assert!(matches!(done[..], [Completion { result: Ok(Output::Done), .. }]), "{done:?}");
            assert!(payload.is_unique());
        }
        drop(io);
        assert!(reader.join().unwrap().unwrap() == payload.repeat(2));
    }

    #[test]
    fn the_kernel_posts_no_completion_for_a_quiet_send() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let mut io = UringIo::open(&IoOptions::small()).unwrap();
        let address = listener.local_addr().unwrap().into();
        let Ok(Output::Connected { conn, .. }) = Foreground::new(&mut io).run(Op::Connect { address }) else {
            panic!("not connected")
        };
        io.submit(IoTag::net(0), Op::SendQuietly { conn, data: [Bytes::from("word")].into() });
        io.ring.enter(crate::uring::ring::KernelWait::No);
        listener.accept().unwrap().0.read_exact(&mut [0; 4]).unwrap();
        assert_eq!(io.ring.has_news(), io.capabilities.ring.is_some_and(|ring| !ring.zero_copy_sends));
        assert_eq!(io.poll(Wait::No, &mut Vec::new()), 1);
    }
}
