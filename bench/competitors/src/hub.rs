//! TCP connections of one thread, which carry frames: a length of four bytes, little-endian, and so many bytes.
//!
//! The hub serves one measurement on loopback. It trusts its peers, and a connection that ends is an error.

use crate::Result;
use bytes::{Buf, Bytes};
use mio::net::{TcpListener, TcpStream};
use mio::{Events, Interest, Poll, Token, Waker};
use nix::poll::{PollFd, PollFlags};
use std::collections::VecDeque;
use std::io::{self, ErrorKind, IoSlice, Read, Write};
use std::net::SocketAddr;
use std::os::fd::AsRawFd;
use std::time::Duration;

/// The most pieces that one system call takes.
pub const PIECES_MAX: usize = 1024;
const ENDED: &str = "a connection has ended";
const LISTENER: Token = Token(usize::MAX);
const WAKER: Token = Token(usize::MAX - 1);

/// Connections, numbered from 0: first those that it has made, then those that it has accepted.
pub struct Hub {
    poll: Poll,
    events: Events,
    listener: TcpListener,
    links: Vec<Link>,
    readable: Vec<usize>,
}

struct Link {
    stream: TcpStream,
    /// The first `filled` bytes are the start of a frame.
    input: Vec<u8>,
    filled: usize,
    unsent: VecDeque<Bytes>,
}

impl Hub {
    /// Listens on a free port, and connects to `peers`.
    pub fn new(peers: &[SocketAddr]) -> Result<Hub> {
        let (poll, mut listener) = (Poll::new()?, TcpListener::bind(([127, 0, 0, 1], 0).into())?);
        poll.registry().register(&mut listener, LISTENER, Interest::READABLE)?;
        let events = Events::with_capacity(1024);
        let mut hub = Hub { poll, events, listener, links: Vec::new(), readable: Vec::new() };
        for peer in peers {
            let stream = std::net::TcpStream::connect(peer)?;
            stream.set_nonblocking(true)?;
            hub.links.push(Link::new(TcpStream::from_std(stream), &hub.poll, hub.links.len())?);
        }
        Ok(hub)
    }

    pub fn address(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    /// Returns a handle with which another thread ends a wait.
    pub fn waker(&self) -> io::Result<Waker> {
        Waker::new(self.poll.registry(), WAKER)
    }

    /// Sends a frame, which is the `pieces` one after the other. The hub keeps them until the socket has taken them.
    pub fn send(&mut self, link: usize, pieces: &[Bytes]) -> Result<()> {
        let length = u32::try_from(pieces.iter().map(Bytes::len).sum::<usize>())?.to_le_bytes();
        let (link, mut sent) = (&mut self.links[link], 0);
        // Most frames are one small piece, which needs no allocation.
        if link.unsent.is_empty() && pieces.len() <= 1 {
            let slices = [&length[..], pieces.first().map_or(&[], |piece| piece)].map(IoSlice::new);
            sent = ready(link.stream.write_vectored(&slices))?.unwrap_or(0);
            if sent == slices.iter().map(|slice| slice.len()).sum::<usize>() {
                return Ok(());
            }
        }
        link.unsent.push_back(Bytes::copy_from_slice(&length));
        link.unsent.extend(pieces.iter().cloned());
        link.forget(sent);
        // Only a write that was refused guarantees an event when there is room again.
        link.flush()
    }

    /// Waits for events, and gives each frame that has arrived to `take`, with the number of its connection.
    pub fn poll(
        &mut self,
        wait: Option<Duration>,
        mut take: impl FnMut(usize, &[u8]) -> Result<()>,
    ) -> Result<()> {
        self.wait(wait)?;
        self.readable.iter().try_for_each(|&link| self.links[link].receive(|frame| take(link, frame)))
    }

    /// Gives each frame that has arrived on one connection to `take`.
    pub fn receive(&mut self, link: usize, take: impl FnMut(&[u8]) -> Result<()>) -> Result<()> {
        self.links[link].receive(take)
    }

    /// Reads one frame and its length straight into `room`, which has exactly their size. It waits for the whole frame.
    pub fn receive_into(&mut self, link: usize, mut room: &mut [u8]) -> Result<()> {
        let stream = &mut self.links[link].stream;
        while !room.is_empty() {
            match ready(stream.read(room))? {
                Some(0) => return Err(ENDED.into()),
                Some(bytes) => room = &mut room[bytes..],
                None => _ = nix::poll::poll(&mut [PollFd::new(stream.as_raw_fd(), PollFlags::POLLIN)], -1)?,
            }
        }
        Ok(())
    }

    /// Waits for events, and returns the connections on which bytes have arrived.
    pub fn wait(&mut self, wait: Option<Duration>) -> Result<&[usize]> {
        self.readable.clear();
        match self.poll.poll(&mut self.events, wait) {
            Err(error) if error.kind() == ErrorKind::Interrupted => return Ok(&[]),
            result => result?,
        }
        for event in &self.events {
            match event.token() {
                WAKER => {}
                LISTENER => {
                    while let Some((stream, _)) = ready(self.listener.accept())? {
                        self.links.push(Link::new(stream, &self.poll, self.links.len())?);
                    }
                }
                Token(number) => {
                    self.links[number].flush()?;
                    self.readable.extend(event.is_readable().then_some(number));
                }
            }
        }
        Ok(&self.readable)
    }
}

impl Link {
    fn new(mut stream: TcpStream, poll: &Poll, number: usize) -> Result<Link> {
        stream.set_nodelay(true)?;
        poll.registry().register(&mut stream, Token(number), Interest::READABLE | Interest::WRITABLE)?;
        Ok(Link { stream, input: vec![0; 4096], filled: 0, unsent: VecDeque::new() })
    }

    fn flush(&mut self) -> Result<()> {
        while !self.unsent.is_empty() {
            let slices: Vec<_> =
                self.unsent.iter().take(PIECES_MAX).map(|piece| IoSlice::new(piece)).collect();
            let Some(sent) = ready(self.stream.write_vectored(&slices))? else { break };
            self.forget(sent);
        }
        Ok(())
    }

    fn forget(&mut self, mut sent: usize) {
        while let Some(piece) = self.unsent.front_mut() {
            if sent < piece.len() {
                return piece.advance(sent);
            }
            sent -= piece.len();
            self.unsent.pop_front();
        }
    }

    fn receive(&mut self, mut take: impl FnMut(&[u8]) -> Result<()>) -> Result<()> {
        while let Some(bytes) = ready(self.stream.read(&mut self.input[self.filled..]))? {
            if bytes == 0 {
                return Err(ENDED.into());
            }
            let end = self.filled + bytes;
            let mut rest = &self.input[..end];
            while let Some((length, after)) = rest.split_first_chunk()
                && let Some((frame, after)) = after.split_at_checked(u32::from_le_bytes(*length) as usize)
            {
                take(frame)?;
                rest = after;
            }
            self.filled = rest.len();
            self.input.copy_within(end - self.filled..end, 0);
            // A short read has emptied the socket, which saves the call that would say so.
            if end < self.input.len() {
                break;
            }
            if self.filled == end || end < 1 << 20 {
                self.input.resize(2 * end, 0);
            }
        }
        Ok(())
    }
}

/// Returns `None` for a call that would have blocked.
fn ready<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(None),
        result => result.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_arrive_whole_and_in_order_also_if_the_socket_is_full() -> Result<()> {
        let mut server = Hub::new(&[])?;
        let mut client = Hub::new(&[server.address()?])?;
        let frames =
            [0, 4092, 1, 16 << 20, 5].map(|bytes| (0..bytes).map(|at| (at % 251) as u8).collect::<Vec<_>>());
        for frame in frames.clone().map(Bytes::from) {
            // The frames of odd lengths have two pieces.
            let cut = frame.len() / 2;
            let pieces =
                if frame.len() % 2 == 1 { vec![frame.slice(..cut), frame.slice(cut..)] } else { vec![frame] };
            client.send(0, &pieces)?;
        }
        let mut arrived = Vec::new();
        while arrived.len() < frames.len() {
            client.poll(Some(Duration::ZERO), |_, _| Err("the server sends nothing".into()))?;
            server.poll(Some(Duration::ZERO), |_, frame| {
                arrived.push(frame.to_vec());
                Ok(())
            })?;
        }
        assert!(arrived == frames);
        Ok(())
    }
}
