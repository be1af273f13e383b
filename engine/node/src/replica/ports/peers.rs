//! Messages to the other replicas of a partition.

use crate::model::transport::{PeerBody, PeerMessage, PeerTransport, ReplicaPair, SnapshotMessage};
use bytes::Bytes;
use tidelog_consensus::{AssertingMessage, ImmediateMessage, Member, Message, Outgoing, Replica};
use tidelog_io::BufferList;
use tidelog_types::{Incarnation, NodeId, PartitionId, Position};

/// Addresses the messages of replicas, and queues them in the channels to their peers.
pub(crate) struct Peers<'a> {
    transport: &'a mut dyn PeerTransport,
}

impl<'a> Peers<'a> {
    #[inline]
    pub(crate) fn new(transport: &'a mut dyn PeerTransport) -> Self {
        Peers { transport }
    }

    /// See [`PeerTransport::send_capacity`].
    #[inline]
    pub(crate) fn send_capacity(&self, to: NodeId, partition: PartitionId) -> usize {
        self.transport.send_capacity(to, partition)
    }

    /// See [`PeerTransport::append_capacity`].
    #[inline]
    pub(crate) fn append_capacity(&self, to: NodeId, partition: PartitionId) -> usize {
        self.transport.append_capacity(to, partition)
    }

    /// Sends a message from `replica` to another replica of its partition. Returns `false` if the message was dropped.
    #[inline]
    pub(crate) fn send(
        &mut self,
        replica: &Replica,
        to: Member,
        message: PeerBody,
        records: BufferList,
    ) -> bool {
        // The message names the receiver's data directory by its incarnation only if that node joined after the
        // bootstrap. A partition's initial replicas need no lookup, and are addressed with incarnation 0.
        let joined_node = || replica.configuration().joined_node(to.node);
        let joined_node = if to.added_at == Position::ZERO { None } else { joined_node() };
        let directory = joined_node.map_or(Incarnation(0), |joined_node| joined_node.incarnation);
        let replicas = ReplicaPair { from: replica.member().added_at, to: to.added_at, directory };
        let message = PeerMessage { partition: replica.partition(), replicas, message, records };
        self.transport.send(to.node, message)
    }

    /// Sends a Raft message that has no records and does not depend on durable state.
    pub(crate) fn send_immediate(&mut self, replica: &Replica, outgoing: Outgoing<ImmediateMessage>) {
        self.send(
            replica,
            outgoing.to,
            PeerBody::Raft(Message::Immediate(outgoing.message)),
            BufferList::new(),
        );
    }

    /// Sends a message that asserts durable state, such as a vote or an acknowledgement. The WAL write that stores this
    /// state must already be durable.
    #[inline]
    pub(crate) fn send_asserting(&mut self, replica: &Replica, outgoing: Outgoing<AssertingMessage>) {
        self.send(
            replica,
            outgoing.to,
            PeerBody::Raft(Message::Asserting(outgoing.message)),
            BufferList::new(),
        );
    }

    /// Forwards a command of the consistent core from this node to the leader. The command may be lost, so the caller
    /// must watch the state and resend it.
    pub(crate) fn send_command(&mut self, replica: &Replica, command: Bytes) {
        let leader = replica.leader().and_then(|leader| replica.configuration().member(leader));
        if let Some(leader) = leader.filter(|leader| leader.node != replica.member().node) {
            self.send(replica, leader, PeerBody::Command, [command].into());
        }
    }

    /// Sends a snapshot transfer message. If it is dropped, the peer repeats its request.
    pub(crate) fn send_snapshot(
        &mut self,
        replica: &Replica,
        to: Member,
        message: SnapshotMessage,
        bytes: Vec<Bytes>,
    ) {
        self.send(replica, to, PeerBody::Snapshot(message), bytes.into());
    }
}
