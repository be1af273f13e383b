//! The sockets of a simulated process, and the packets that they exchange. The `network` module operates on them.

use crate::completion::failed_completion;
use bytes::Bytes;
use std::collections::VecDeque;
use std::net::SocketAddr;
use tidelog_io::{Completion, ConnId, IoErrorKind, IoTag, QuietPoll, RecvBuffer};

#[derive(Debug)]
pub(crate) struct Packet {
    /// The ID of the sending node.
    pub(crate) from: u64,
    pub(crate) from_conn: ConnId,
    pub(crate) to_conn: ConnId,
    pub(crate) body: PacketBody,
}

#[derive(Debug)]
pub(crate) enum PacketBody {
    Syn {
        port: u16,
        from: SocketAddr,
    },
    SynAck,
    Refused,
    Data(Bytes),
    /// Flow control: the receiving process has read this many bytes, so the sender's window opens by as much.
    Credit(usize),
    Fin,
    Reset,
}

/// An item in the send queue of an endpoint: data, or a fault that takes effect at that point of the stream.
#[derive(Debug)]
pub(crate) enum SendAction {
    Bytes(Bytes),
    /// Delays the data after this point by so many nanoseconds.
    Delay(u64),
    /// Resets the connection.
    Break,
}

#[derive(Debug)]
pub(crate) struct PendingReceive {
    pub(crate) tag: IoTag,
    pub(crate) buffer: RecvBuffer,
}

#[derive(Debug)]
pub(crate) struct Listener {
    pub(crate) port: u16,
    /// Connections that are established but not yet accepted.
    pub(crate) backlog: VecDeque<ConnId>,
    /// The tags of the `Accept` operations that wait for a connection.
    pub(crate) accepting: VecDeque<IoTag>,
}

/// One end of a connection.
#[derive(Debug)]
pub(crate) struct Endpoint {
    pub(crate) peer_node: u64,
    pub(crate) peer_conn: ConnId,
    pub(crate) peer_address: SocketAddr,
    /// The send that has not completed yet.
    pub(crate) sending: Option<(IoTag, QuietPoll)>,
    /// The number of bytes that this send has added to `outbox`.
    pub(crate) sending_bytes: usize,
    pub(crate) outbox: VecDeque<SendAction>,
    /// The number of bytes in `outbox`.
    pub(crate) unsent: usize,
    /// The limit that the process has set with `Io::limit_unsent`.
    pub(crate) unsent_limit: Option<usize>,
    /// The time from which the next packet may join the queue of a shaped path.
    pub(crate) next_packet_at: u64,
    /// Whether an event is scheduled that sends the next packet.
    pub(crate) is_transmit_scheduled: bool,
    /// The bytes of a frame that has only been sent in part so far.
    pub(crate) partial_frame: Vec<u8>,
    /// Whether the stream is split into frames, which faults may drop or duplicate.
    pub(crate) framed: bool,
    /// The number of bytes in flight: those that were sent, and that the peer's process has not read yet.
    pub(crate) unacked: usize,
    /// The time at which the last packet arrives at the peer, so that the next packet does not overtake it.
    pub(crate) last_arrival: u64,
    pub(crate) inbox: VecDeque<Bytes>,
    pub(crate) receiving: Option<PendingReceive>,
    /// Whether the peer's FIN has arrived, so that the stream ends after the data in `inbox`.
    pub(crate) fin: bool,
    /// Whether the connection was reset, so that all sends and receives fail.
    pub(crate) broken: bool,
}

impl Endpoint {
    /// Returns the tags of the send and the receive that are in flight.
    pub(crate) fn tags(&self) -> Vec<IoTag> {
        self.sending
            .iter()
            .map(|(tag, _)| *tag)
            .chain(self.receiving.iter().map(|receive| receive.tag))
            .collect()
    }

    /// Adds bytes of the pending send to the outbox.
    pub(crate) fn push_unsent(&mut self, bytes: Bytes) {
        self.unsent += bytes.len();
        self.sending_bytes += bytes.len();
        self.outbox.push_back(SendAction::Bytes(bytes));
    }

    /// Takes up to `len_max` bytes from the outbox, as far as no fault comes first. They are in flight from now on.
    pub(crate) fn take_unsent(&mut self, len_max: usize) -> Bytes {
        let mut chunks = Vec::new();
        let mut len = 0;
        while let Some(SendAction::Bytes(bytes)) = self.outbox.front_mut().filter(|_| len < len_max) {
            let chunk = bytes.split_to(bytes.len().min(len_max - len));
            if bytes.is_empty() {
                self.outbox.pop_front();
            }
            len += chunk.len();
            chunks.push(chunk);
        }
        self.unsent -= len;
        self.unacked += len;
        if chunks.len() == 1 { chunks.swap_remove(0) } else { chunks.concat().into() }
    }

    /// Marks the connection as broken and fails its pending operations.
    pub(crate) fn abort(&mut self, kind: IoErrorKind, message: &str) -> Vec<Completion> {
        self.broken = true;
        self.inbox.clear();
        self.outbox.clear();
        (self.unsent, self.sending_bytes) = (0, 0);
        self.partial_frame = Vec::new();
        let subject = self.peer_address.to_string();
        let send =
            self.sending.take().map(|(tag, _)| failed_completion(tag, kind, "send", &subject, message));
        let recv = self
            .receiving
            .take()
            .map(|receive| failed_completion(receive.tag, kind, "receive", &subject, message));
        send.into_iter().chain(recv).collect()
    }
}
