//! The TCP connections of one thread. They carry frames, each a little-endian `u32` length followed by that many bytes.
//!
//! This code serves one benchmark run on loopback, so it trusts its peers and treats a closed connection as an error.

use crate::Result;
use bytes::{Buf, Bytes};
use mio::net::{TcpListener, TcpStream};
use mio::{Events, Interest, Poll, Token, Waker};
use nix::poll::{PollFd, PollFlags, PollTimeout};
use std::collections::VecDeque;
use std::io::{self, ErrorKind, IoSlice, Read, Write};
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::time::Duration;

/// The maximum number of buffers in one vectored system call (`IOV_MAX`).
pub const BUFFERS_MAX: usize = 1024;
const CONNECTION_CLOSED: &str = "the peer closed a connection";
const LISTENER: Token = Token(usize::MAX);
const WAKER: Token = Token(usize::MAX - 1);

/// A set of connections, numbered from 0: first the outgoing connections, then the accepted ones.
pub struct ConnectionSet {
    poll: Poll,
    events: Events,
    listener: TcpListener,
    connections: Vec<Connection>,
    /// The connections that the last `wait` found readable.
    readable: Vec<usize>,
}

struct Connection {
    stream: TcpStream,
    /// The receive buffer. Its first `filled` bytes are an incomplete frame.
    input: Vec<u8>,
    filled: usize,
    /// The bytes that the socket has not accepted yet.
    unsent: VecDeque<Bytes>,
}

impl ConnectionSet {
    /// Listens on a free port, and connects to `peers`.
    pub fn new(peers: &[SocketAddr]) -> Result<ConnectionSet> {
        let poll = Poll::new()?;
        let mut listener = TcpListener::bind(([127, 0, 0, 1], 0).into())?;
        poll.registry().register(&mut listener, LISTENER, Interest::READABLE)?;
        let events = Events::with_capacity(1024);
        let mut set = ConnectionSet { poll, events, listener, connections: Vec::new(), readable: Vec::new() };
        for peer in peers {
            let stream = std::net::TcpStream::connect(peer)?;
            stream.set_nonblocking(true)?;
            set.connections.push(Connection::new(
                TcpStream::from_std(stream),
                &set.poll,
                set.connections.len(),
            )?);
        }
        Ok(set)
    }

    pub fn address(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    /// Returns a handle with which another thread can interrupt a wait.
    pub fn waker(&self) -> io::Result<Waker> {
        Waker::new(self.poll.registry(), WAKER)
    }

    /// Sends the concatenation of `buffers` as one frame. The buffers are queued until the socket has accepted them.
    pub fn send(&mut self, connection: usize, buffers: &[Bytes]) -> Result<()> {
        let length = u32::try_from(buffers.iter().map(Bytes::len).sum::<usize>())?.to_le_bytes();
        let connection = &mut self.connections[connection];
        let mut sent_bytes = 0;
        // Most frames are one small buffer, which can be sent without an allocation.
        if connection.unsent.is_empty() && buffers.len() <= 1 {
            let slices = [&length[..], buffers.first().map_or(&[], |buffer| buffer)].map(IoSlice::new);
            sent_bytes = unless_would_block(connection.stream.write_vectored(&slices))?.unwrap_or(0);
            if sent_bytes == slices.iter().map(|slice| slice.len()).sum::<usize>() {
                return Ok(());
            }
        }
        connection.unsent.push_back(Bytes::copy_from_slice(&length));
        connection.unsent.extend(buffers.iter().cloned());
        connection.discard_sent(sent_bytes);
        // Readiness is edge-triggered, so only a write that would have blocked guarantees an event when there is room
        // again.
        connection.flush()
    }

    /// Waits for events, and calls `on_frame` with the connection number and the contents of each frame that has
    /// arrived.
    pub fn poll(
        &mut self,
        timeout: Option<Duration>,
        mut on_frame: impl FnMut(usize, &[u8]) -> Result<()>,
    ) -> Result<()> {
        self.wait(timeout)?;
        self.readable.iter().try_for_each(|&connection| {
            self.connections[connection].receive(|frame| on_frame(connection, frame))
        })
    }

    /// Calls `on_frame` for each frame that has arrived on one connection.
    pub fn receive(&mut self, connection: usize, on_frame: impl FnMut(&[u8]) -> Result<()>) -> Result<()> {
        self.connections[connection].receive(on_frame)
    }

    /// Reads one frame, including its length prefix, directly into `buffer`, which must have exactly that size. Blocks
    /// until the entire frame has arrived.
    pub fn receive_into(&mut self, connection: usize, mut buffer: &mut [u8]) -> Result<()> {
        let stream = &mut self.connections[connection].stream;
        while !buffer.is_empty() {
            match unless_would_block(stream.read(buffer))? {
                Some(0) => return Err(CONNECTION_CLOSED.into()),
                Some(bytes) => buffer = &mut buffer[bytes..],
                // A timeout of -1 waits without a limit.
                None => {
                    _ = nix::poll::poll(
                        &mut [PollFd::new(stream.as_fd(), PollFlags::POLLIN)],
                        PollTimeout::NONE,
                    )?
                }
            }
        }
        Ok(())
    }

    /// Waits for events, and returns the connections on which bytes have arrived.
    pub fn wait(&mut self, timeout: Option<Duration>) -> Result<&[usize]> {
        self.readable.clear();
        match self.poll.poll(&mut self.events, timeout) {
            Err(error) if error.kind() == ErrorKind::Interrupted => return Ok(&[]),
            result => result?,
        }
        for event in &self.events {
            match event.token() {
                WAKER => {}
                LISTENER => {
                    while let Some((stream, _)) = unless_would_block(self.listener.accept())? {
                        self.connections.push(Connection::new(stream, &self.poll, self.connections.len())?);
                    }
                }
                Token(number) => {
                    self.connections[number].flush()?;
                    self.readable.extend(event.is_readable().then_some(number));
                }
            }
        }
        Ok(&self.readable)
    }
}

impl Connection {
    fn new(mut stream: TcpStream, poll: &Poll, number: usize) -> Result<Connection> {
        stream.set_nodelay(true)?;
        poll.registry().register(&mut stream, Token(number), Interest::READABLE | Interest::WRITABLE)?;
        Ok(Connection { stream, input: vec![0; 4096], filled: 0, unsent: VecDeque::new() })
    }

    fn flush(&mut self) -> Result<()> {
        while !self.unsent.is_empty() {
            let slices: Vec<_> =
                self.unsent.iter().take(BUFFERS_MAX).map(|buffer| IoSlice::new(buffer)).collect();
            let Some(sent_bytes) = unless_would_block(self.stream.write_vectored(&slices))? else { break };
            self.discard_sent(sent_bytes);
        }
        Ok(())
    }

    /// Removes the first `sent_bytes` from the queue of unsent buffers.
    fn discard_sent(&mut self, mut sent_bytes: usize) {
        while let Some(buffer) = self.unsent.front_mut() {
            if sent_bytes < buffer.len() {
                return buffer.advance(sent_bytes);
            }
            sent_bytes -= buffer.len();
            self.unsent.pop_front();
        }
    }

    fn receive(&mut self, mut on_frame: impl FnMut(&[u8]) -> Result<()>) -> Result<()> {
        while let Some(bytes) = unless_would_block(self.stream.read(&mut self.input[self.filled..]))? {
            if bytes == 0 {
                return Err(CONNECTION_CLOSED.into());
            }
            let end = self.filled + bytes;
            let mut rest = &self.input[..end];
            while let Some((length, after_length)) = rest.split_first_chunk()
                && let Some((frame, after_frame)) =
                    after_length.split_at_checked(u32::from_le_bytes(*length) as usize)
            {
                on_frame(frame)?;
                rest = after_frame;
            }
            // Move the incomplete frame, if any, to the front of the buffer.
            self.filled = rest.len();
            self.input.copy_within(end - self.filled..end, 0);
            // A short read means that the socket is empty, so skip the extra call that would only return `WouldBlock`.
            if end < self.input.len() {
                break;
            }
            // The read filled the buffer. Double it if a single frame does not fit, or while it is smaller than 1 MiB.
            if self.filled == end || end < 1 << 20 {
                self.input.resize(2 * end, 0);
            }
        }
        Ok(())
    }
}

/// Returns `None` for a call that would have blocked.
fn unless_would_block<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(None),
        result => result.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_arrive_intact_and_in_order_when_socket_is_full() -> Result<()> {
        let mut server = ConnectionSet::new(&[])?;
        let mut client = ConnectionSet::new(&[server.address()?])?;
        // With its length prefix, the frame of 4092 bytes is as large as the initial receive buffer. The frame of 16
        // MiB fills the socket. The contents repeat with a prime period, so that misplaced bytes are detected.
        let frames =
            [0, 4092, 1, 16 << 20, 5].map(|bytes| (0..bytes).map(|i| (i % 251) as u8).collect::<Vec<_>>());
        for frame in frames.clone().map(Bytes::from) {
            // Frames of odd length are sent as two buffers.
            let middle = frame.len() / 2;
            let buffers = if frame.len() % 2 == 1 {
                vec![frame.slice(..middle), frame.slice(middle..)]
            } else {
                vec![frame]
            };
            client.send(0, &buffers)?;
        }
        let mut received = Vec::new();
        while received.len() < frames.len() {
            client.poll(Some(Duration::ZERO), |_, _| Err("the server sends nothing".into()))?;
            server.poll(Some(Duration::ZERO), |_, frame| {
                received.push(frame.to_vec());
                Ok(())
            })?;
        }
        assert!(received == frames);
        Ok(())
    }
}
