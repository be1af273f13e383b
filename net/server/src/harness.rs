//! A harness for unit tests of the listener, the peer network and the client server. The test completes each I/O
//! operation by hand.

use crate::connections::{ConnectionRole, Connections, NetContext};
use crate::wire::{FrameHeader, FrameKind};
use std::net::SocketAddr;
use tidelog_connection::{NetOp, SlabKey, io_tag};
use tidelog_io::{BufferPool, Completion, ConnId, Io, IoTag, Op, Output, Wait, Waker};
use tidelog_node::internal::transport::TransportEvent;
use tidelog_types::Clock;

/// An I/O backend that only records the submitted operations.
#[derive(Default)]
pub(crate) struct RecordingIo {
    pub(crate) clock: Clock,
    pub(crate) submitted: Vec<(IoTag, Op)>,
}

impl Io for RecordingIo {
    fn submit(&mut self, tag: IoTag, op: Op) {
        self.submitted.push((tag, op));
    }
    fn poll(&mut self, _: Wait, _: &mut Vec<Completion>) -> usize {
        0
    }
    fn clock(&self) -> Clock {
        self.clock
    }
    fn is_peer_closed(&self, _: ConnId) -> bool {
        false
    }
    fn random(&mut self) -> u64 {
        0
    }
    fn buffers(&self) -> BufferPool {
        BufferPool::new(0)
    }
    fn waker(&self) -> Waker {
        Waker::none()
    }
}

pub(crate) struct Harness {
    pub(crate) io: RecordingIo,
    pub(crate) connections: Connections,
    pub(crate) events: Vec<TransportEvent>,
}

/// The result of a successful accept or connect.
pub(crate) fn connected_output() -> Output {
    Output::Connected { conn: ConnId(1), peer: SocketAddr::from(([10, 0, 0, 9], 9)) }
}

impl Harness {
    pub(crate) fn new() -> Harness {
        Harness {
            io: RecordingIo::default(),
            connections: Connections::new(None, crate::options::Limits::default().rejected_connections_max),
            events: Vec::new(),
        }
    }

    pub(crate) fn cx(&mut self) -> NetContext<'_> {
        NetContext { io: &mut self.io, connections: &mut self.connections, events: &mut self.events }
    }

    /// Adds an accepted connection whose first frame has not arrived yet.
    pub(crate) fn open(&mut self) -> SlabKey {
        let remote = SocketAddr::from(([10, 0, 0, 9], 9));
        self.connections.open(&mut self.io, ConnId(1), remote, ConnectionRole::Unidentified)
    }

    /// Removes and returns an operation that is in flight.
    pub(crate) fn take_op(&mut self, op: NetOp, key: SlabKey) -> Option<Op> {
        let index = self.io.submitted.iter().position(|(tag, _)| *tag == io_tag(op, key))?;
        Some(self.io.submitted.remove(index).1)
    }

    /// Completes the receive of a connection with `bytes`.
    pub(crate) fn receive(&mut self, key: SlabKey, bytes: &[u8]) {
        let Some(Op::Recv { mut buffer, .. }) = self.take_op(NetOp::Recv, key) else {
            panic!("no receive is in flight")
        };
        assert_eq!(buffer.put(bytes), bytes.len(), "the bytes fit into one receive");
        let result = Ok(Output::Received { buffer, bytes: bytes.len() });
        let completion = Completion { tag: io_tag(NetOp::Recv, key), result };
        self.connections.get_mut(key).unwrap().pipe.complete_receive(&mut self.io, completion).unwrap();
    }

    /// Completes the send of a connection, and returns the kind of its first frame.
    pub(crate) fn complete_send(&mut self, key: SlabKey) -> FrameKind {
        let Some(Op::Send { data, .. } | Op::SendQuietly { data, .. }) = self.take_op(NetOp::Send, key)
        else {
            panic!("no send is in flight")
        };
        let completion = Completion { tag: io_tag(NetOp::Send, key), result: Ok(Output::Done) };
        self.connections.get_mut(key).unwrap().pipe.complete_send(&mut self.io, completion).unwrap();
        FrameHeader::decode(&data.concat()).unwrap().unwrap().kind
    }
}
