//! The parts of the shard that a replica needs during a call.

use super::applier::ApplierHost;
use super::apply_budget::ApplyBudget;
use super::{AwaitedEntry, Outbox, Waiter};
use crate::mailbox::reply_to::ReplyTo;
use crate::model::address_book::AddressBook;
use crate::model::state_machine::Results;
use crate::model::transport::{MessageTransport, PeerBody, PeerMessage, ReplicaPair, SnapshotMessage};
use crate::request::{AdminReply, NoResult, Reply, RequestError, Response};
use crate::services::{BatchDelay, FullDiskBudget, Liveness, PendingRead, ReadScheduler, WalLoad};
use bytes::Bytes;
use tidelog_consensus::{
    AssertingMessage, DiskState, Effects, Member, Message, Outgoing, Reconfiguration, Replica,
};
use tidelog_io::{BufferList, Io};
use tidelog_metadata::{GrantedTokens, PartitionMap};
use tidelog_types::{Clock, EntryMeta, Incarnation, Index, Monotonic, NodeId, PartitionId, Position};
use tidelog_wal::Wal;

/// Buffers that the replicas of a shard use during one call, so that a call allocates nothing.
#[derive(Debug, Default)]
pub(crate) struct Scratch {
    /// The effects of the current step.
    pub(super) effects: Effects,
    /// The headers of the message that is being handled. They are taken out of here for its duration.
    pub(super) headers: Option<Box<Headers>>,
    /// The result of an entry that is applied on the shard.
    pub(super) results: Results,
}

/// The headers of the records in a message. `changes` has the decoded payloads of the membership changes among them.
#[derive(Debug, Default)]
pub(super) struct Headers {
    pub(super) metas: Vec<EntryMeta>,
    pub(super) changes: Vec<(Index, Reconfiguration)>,
}

impl Scratch {
    /// Whether the effects of all steps have been processed.
    pub(crate) fn is_drained(&self) -> bool {
        self.effects.is_empty()
    }
}

/// The parts of the shard that a partition needs during a call.
pub(crate) struct Context<'a> {
    pub(crate) io: &'a mut dyn Io,
    pub(crate) wal: &'a mut Wal,
    pub(crate) transport: &'a mut dyn MessageTransport,
    pub(crate) reads: &'a mut ReadScheduler,
    pub(crate) batch_delay: &'a mut BatchDelay,
    pub(crate) liveness: &'a mut Liveness,
    pub(crate) load: &'a WalLoad,
    pub(crate) apply_budget: &'a mut ApplyBudget,
    pub(crate) full_disk_budget: &'a mut FullDiskBudget,
    /// The fencing tokens that the consistent core has granted, as far as this node knows.
    pub(crate) granted_tokens: &'a GrantedTokens,
    /// This node's copy of the catalog.
    pub(crate) catalog: Option<&'a PartitionMap>,
    pub(crate) outbox: &'a mut Outbox,
    pub(crate) scratch: &'a mut Scratch,
    pub(crate) clock: Clock,
    /// The health of the disk under the WAL.
    pub(crate) disk: DiskState,
    pub(crate) cluster: u32,
    pub(crate) addresses: &'a AddressBook,
}

impl Context<'_> {
    pub(crate) fn respond(&mut self, reply_to: ReplyTo, response: Response) {
        match reply_to {
            ReplyTo::Client(client) => self.transport.respond(client, response),
            ReplyTo::Local(responder) => self.batch_delay.wake_later(responder.respond(response)),
            ReplyTo::Node => {}
        }
    }

    /// Responds to all readers that were merged into this read.
    pub(crate) fn respond_to_readers(&mut self, read: PendingRead, response: Response) {
        for other in read.merged_readers {
            self.respond(other, response.clone());
        }
        self.respond(read.reply_to, response);
    }

    /// Sends a message from `replica` to another replica of its partition. Returns `false` if the message was dropped.
    #[inline]
    pub(super) fn send(
        &mut self,
        replica: &Replica,
        to: Member,
        message: PeerBody,
        records: BufferList,
    ) -> bool {
        // A partition's initial replicas are on the original data directories (incarnation 0) of the initial members.
        let joined_node = || replica.configuration().joined_node(to.node);
        let joined_node = if to.added_at == Position::ZERO { None } else { joined_node() };
        let directory = joined_node.map_or(Incarnation(0), |joined_node| joined_node.incarnation);
        let replicas = ReplicaPair { from: replica.member().added_at, to: to.added_at, directory };
        let message = PeerMessage { partition: replica.status().partition, replicas, message, records };
        self.transport.send(to.node, message)
    }

    /// Sends a message that asserts durable state, such as a vote or an acknowledgement. Its ticket must be durable.
    #[inline]
    pub(super) fn send_asserting(&mut self, replica: &Replica, out: Outgoing<AssertingMessage>) {
        self.send(replica, out.to, PeerBody::Raft(Message::Asserting(out.message)), BufferList::new());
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

    pub(crate) fn not_leader(&self, partition: PartitionId, hint: Option<NodeId>) -> RequestError {
        RequestError::NotLeader {
            hint,
            address: hint
                .and_then(|n| self.addresses.partition_address(n, partition))
                .map(|at| at.to_string()),
        }
    }
}

impl ApplierHost for Context<'_> {
    fn precise_now(&self) -> Monotonic {
        self.io.precise_now()
    }

    fn acknowledge(&mut self, position: Position, waiter: Waiter, result: Result<Bytes, NoResult>) {
        if self.batch_delay.waits_for(&waiter.reply_to) {
            self.batch_delay.record_acks(
                self.clock.now,
                self.wal.last_write_duration(),
                waiter.reply_to.request_count(),
            );
        }
        if let (AwaitedEntry::Append(offsets), Err(NoResult::NoStateMachine)) = (waiter.kind, &result)
            && let ReplyTo::Local(responder) = waiter.reply_to
        {
            return responder.acknowledge_each(offsets, position, self.batch_delay.wakers());
        }
        let reply = match waiter.kind {
            AwaitedEntry::Session(session) => Reply::SessionOpened { session, position },
            AwaitedEntry::Append(offsets) => Reply::Appended { offsets, position, result },
            AwaitedEntry::Members => Reply::Admin(AdminReply::Reconfigured { position }),
        };
        self.respond(waiter.reply_to, Ok(reply));
    }

    fn record_apply_time(&mut self, time: std::time::Duration) {
        self.outbox.metrics.apply_us.add_time(time);
    }

    fn respond_unknown(&mut self, waiter: Waiter) {
        self.respond(waiter.reply_to, Err(RequestError::Unknown));
    }
}
