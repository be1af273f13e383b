//! [`Channel`] moves the bytes of one connection, through TLS if the client uses it. It closes a connection that is too
//! slow, but knows nothing about requests.

use crate::client::{Client, Pace};
use crate::gateway::Gateway;
use crate::memory::{BUFFER_BYTES, Direction, Purpose};
use crate::wire::Code;
use bytes::{Bytes, BytesMut};
use std::cell::RefCell;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::task::{Context, Poll, Waker};
use tidelog_connection::ByteLayer;

/// A bidirectional byte stream, such as a TCP connection.
pub trait Socket {
    /// Reads into the spare capacity of `buffer`, and returns the number of bytes read. Returns 0 at the end of the
    /// stream.
    fn poll_read(&self, cx: &mut Context<'_>, buffer: &mut BytesMut) -> Poll<io::Result<usize>>;
    /// Writes a prefix of `buffers`, and returns the number of bytes written.
    fn poll_write(&self, cx: &mut Context<'_>, buffers: &[IoSlice<'_>]) -> Poll<io::Result<usize>>;
}

/// The reason why a connection ends.
pub(crate) enum CloseReason {
    /// The client disconnected or timed out, or the gateway closes the connection without an audit record.
    Closed,
    /// The gateway rejected the client or its request, for this reason, which is written to the audit log.
    Rejected(String),
}

impl From<String> for CloseReason {
    fn from(reason: String) -> CloseReason {
        CloseReason::Rejected(reason)
    }
}

/// An encoded response, and the kind of memory that it counts as.
pub(crate) struct Response {
    pub(crate) frame: Vec<Bytes>,
    pub(crate) purpose: Purpose,
    /// The distinct error codes in the response.
    pub(crate) errors: Vec<Code>,
}

/// A socket with its optional TLS session.
pub(crate) struct Channel<'a> {
    pub(crate) gateway: &'a Gateway,
    socket: &'a dyn Socket,
    tls: Option<RefCell<Box<dyn ByteLayer>>>,
}

impl<'a> Channel<'a> {
    pub(crate) fn new(gateway: &'a Gateway, socket: &'a dyn Socket) -> Channel<'a> {
        Channel { gateway, socket, tls: None }
    }

    /// Passes all further bytes through a TLS session whose handshake is complete.
    pub(crate) fn use_tls(&mut self, tls: Box<dyn ByteLayer>) {
        self.tls = Some(RefCell::new(tls));
    }

    /// Reads until `buffer` holds at least `bytes` bytes. Without a `client` whose pace is checked, the caller must
    /// set a timeout.
    pub(crate) async fn fill(
        &self,
        buffer: &mut BytesMut,
        bytes: usize,
        client: Option<&Client<'_>>,
    ) -> Result<(), CloseReason> {
        if buffer.capacity() < bytes {
            // A frame keeps its entire buffer alive, so allocate little more than is needed.
            let old_buffer = std::mem::replace(buffer, BytesMut::with_capacity(bytes + BUFFER_BYTES));
            buffer.extend_from_slice(&old_buffer);
        }
        let mut ciphertext = BytesMut::with_capacity(if self.tls.is_some() { BUFFER_BYTES / 2 } else { 0 });
        let mut pace = client.map(|client| client.pace(Direction::Inbound, bytes));
        while buffer.len() < bytes {
            if self.tls.as_ref().is_some_and(|tls| tls.borrow().is_remote_closed()) {
                return Err(CloseReason::Closed);
            }
            let done_bytes = buffer.len();
            let target = if self.tls.is_some() { &mut ciphertext } else { &mut *buffer };
            let received_bytes =
                transferred(&mut pace, done_bytes, poll_fn(|cx| self.socket.poll_read(cx, target))).await?;
            self.gateway.meter.on_received(received_bytes);
            if let Some(tls) = &self.tls {
                tls.borrow_mut().decode(&ciphertext, &mut |plaintext| buffer.extend_from_slice(plaintext))?;
                ciphertext.clear();
            }
        }
        Ok(())
    }

    /// Sends all of `buffers`. Without a `client` whose pace is checked, the caller must set a timeout.
    pub(crate) async fn send(
        &self,
        mut buffers: Vec<Bytes>,
        client: Option<&Client<'_>>,
    ) -> Result<(), CloseReason> {
        if let Some(tls) = &self.tls {
            buffers = vec![tls.borrow_mut().encode(&buffers).into()];
        }
        let mut slices = Vec::from_iter(
            buffers.iter().filter(|buffer| !buffer.is_empty()).map(|buffer| IoSlice::new(buffer)),
        );
        let mut unsent = &mut slices[..];
        let mut done_bytes = 0;
        let mut pace =
            client.map(|client| client.pace(Direction::Outbound, buffers.iter().map(Bytes::len).sum()));
        while !unsent.is_empty() {
            let sent_bytes =
                transferred(&mut pace, done_bytes, poll_fn(|cx| self.socket.poll_write(cx, unsent))).await?;
            self.gateway.meter.on_sent(sent_bytes);
            done_bytes += sent_bytes;
            IoSlice::advance_slices(&mut unsent, sent_bytes);
        }
        Ok(())
    }

    /// Sends a response, and charges it until it is sent. A handler whose response can be much larger than its request
    /// has waited for room. Any other response is covered by the memory that the request has just released.
    pub(crate) async fn send_response(
        &self,
        client: &Client<'_>,
        Response { frame, purpose, .. }: Response,
    ) -> Result<(), CloseReason> {
        let bytes = frame.iter().map(Bytes::len).sum();
        let mut memory = client.reservation_for(purpose);
        memory.set(if bytes > BUFFER_BYTES { bytes } else { 0 });
        client.charge_traffic(bytes)?;
        self.send(frame, Some(client)).await
    }
}

impl Drop for Channel<'_> {
    /// Answers the client's `close_notify`, for which some clients wait. The socket is closed next, so nothing is lost if
    /// it has no room.
    fn drop(&mut self) {
        if let Some(tls) = self.tls.as_mut().map(RefCell::get_mut).filter(|tls| tls.is_remote_closed()) {
            tls.close();
            _ = self
                .socket
                .poll_write(&mut Context::from_waker(Waker::noop()), &[IoSlice::new(&tls.encode(&[]))]);
        }
    }
}

/// Waits for a read or a write that continues a transfer after `done_bytes`, and returns the bytes that it has moved.
async fn transferred(
    pace: &mut Option<Pace<'_>>,
    done_bytes: usize,
    operation: impl Future<Output = io::Result<usize>>,
) -> Result<usize, CloseReason> {
    let result = match pace {
        Some(pace) => pace.wait(done_bytes, operation).await,
        None => Some(operation.await),
    };
    result.and_then(Result::ok).filter(|bytes| *bytes > 0).ok_or(CloseReason::Closed)
}
