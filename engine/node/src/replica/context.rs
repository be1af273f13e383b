//! The parts of the shard that a replica needs during a call.

use super::applier::ApplierHost;
use super::apply_share::ApplyBudget;
use super::{AwaitedEntry, Outbox, Waiter};
use crate::mailbox::origin::Origin;
use crate::model::address_book::AddressBook;
use crate::model::state_machine::Results;
use crate::model::transport::{PeerBody, PeerMessage, ReplicaPair, SnapshotMessage, Transport};
use crate::request::{AdminReply, NoResult, Reply, RequestError, Response};
use crate::services::{BatchDelay, FullDiskBudget, Liveness, PendingRead, ReadScheduler, WalLoad};
use bytes::Bytes;
use tidelog_consensus::{
    AssertingMessage, DiskState, Effects, Member, Message, Outgoing, Reconfiguration, Replica,
};
use tidelog_io::{Io, Pieces};
use tidelog_metadata::{GrantedTokens, PartitionMap};
use tidelog_types::{Clock, EntryMeta, Incarnation, Index, Monotonic, NodeId, PartitionId, Position};
use tidelog_wal::Wal;

/// Buffers that the replicas of a shard use during one call, so that a call allocates nothing.
#[derive(Debug, Default)]
pub(crate) struct Scratch {
    /// The effects of the current step.
    pub(super) effects: Effects,
    /// The current message borrows them.
    pub(super) headers: Option<Box<Headers>>,
    /// The result of an entry that is applied on the shard.
    pub(super) results: Results,
}

/// The headers of the records in a message. `changes` has the content of those that change the members.
#[derive(Debug, Default)]
pub(super) struct Headers {
    pub(super) metas: Vec<EntryMeta>,
    pub(super) changes: Vec<(Index, Reconfiguration)>,
}

impl Scratch {
    /// Whether the effects of all steps have been processed.
    pub(crate) fn is_settled(&self) -> bool {
        self.effects.is_empty()
    }
}

/// The parts of the shard that a partition needs during a call.
pub(crate) struct Context<'a> {
    pub(crate) io: &'a mut dyn Io,
    pub(crate) wal: &'a mut Wal,
    pub(crate) transport: &'a mut dyn Transport,
    pub(crate) reads: &'a mut ReadScheduler,
    pub(crate) returning: &'a mut BatchDelay,
    pub(crate) liveness: &'a mut Liveness,
    pub(crate) load: &'a WalLoad,
    pub(crate) applying: &'a mut ApplyBudget,
    pub(crate) ration: &'a mut FullDiskBudget,
    /// The fencing tokens that the consistent core has granted, as far as this node knows.
    pub(crate) granted: &'a GrantedTokens,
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
    pub(crate) fn respond(&mut self, origin: Origin, response: Response) {
        match origin {
            Origin::Client(client) => self.transport.respond(client, response),
            Origin::Local(asker) => self.returning.wake_later(asker.answer(response)),
            Origin::Node => {}
        }
    }

    /// Answers everybody who waits for the same read.
    pub(crate) fn respond_reader(&mut self, wanted: PendingRead, response: Response) {
        for other in wanted.others {
            self.respond(other, response.clone());
        }
        self.respond(wanted.origin, response);
    }

    /// Sends a message of `replica` to another replica of its partition. Returns `false` if it was dropped.
    #[inline]
    pub(super) fn send(&mut self, replica: &Replica, to: Member, message: PeerBody, records: Pieces) -> bool {
        // A partition's initial replicas are on the original directories of the initial members.
        let joined_node = || replica.configuration().joined_node(to.node);
        let joined_node = if to.added == Position::ZERO { None } else { joined_node() };
        let directory = joined_node.map_or(Incarnation(0), |joined_node| joined_node.incarnation);
        let ends = ReplicaPair { from: replica.member().added, to: to.added, directory };
        let message = PeerMessage { partition: replica.status().partition, ends, message, records };
        self.transport.send(to.node, message)
    }

    /// Sends a message whose ticket is durable.
    #[inline]
    pub(super) fn send_asserting(&mut self, replica: &Replica, out: Outgoing<AssertingMessage>) {
        self.send(replica, out.to, PeerBody::Raft(Message::Asserting(out.message)), Pieces::new());
    }

    /// Forwards a command of this node to the leader. It may be lost, so the sender watches the state and sends it
    /// again.
    pub(crate) fn send_command(&mut self, replica: &Replica, command: Bytes) {
        let leader = replica.leader().and_then(|leader| replica.configuration().member(leader));
        if let Some(leader) = leader.filter(|leader| leader.node != replica.member().node) {
            self.send(replica, leader, PeerBody::Command, [command].into());
        }
    }

    /// Sends a message about a snapshot. The peer repeats its request if that is dropped.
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
            address: hint.and_then(|n| self.addresses.of(n, partition)).map(|at| at.to_string()),
        }
    }
}

impl ApplierHost for Context<'_> {
    fn moment(&self) -> Monotonic {
        self.io.moment()
    }

    fn acknowledge(&mut self, position: Position, waiter: Waiter, result: Result<Bytes, NoResult>) {
        if self.returning.counts(&waiter.origin) {
            self.returning.answered(self.clock.now, self.wal.last_write(), waiter.origin.requests());
        }
        if let (AwaitedEntry::Append(offsets), Err(NoResult::NoStateMachine)) = (waiter.asked, &result)
            && let Origin::Local(run) = waiter.origin
        {
            return run.acknowledge_each(offsets, position, self.returning.wakers());
        }
        let reply = match waiter.asked {
            AwaitedEntry::Session(session) => Reply::SessionOpened { session, position },
            AwaitedEntry::Append(offsets) => Reply::Appended { offsets, position, result },
            AwaitedEntry::Members => Reply::Admin(AdminReply::Reconfigured { position }),
        };
        self.respond(waiter.origin, Ok(reply));
    }

    fn applied_in(&mut self, time: std::time::Duration) {
        self.outbox.measures.apply_us.add_time(time);
    }

    fn give_up(&mut self, waiter: Waiter) {
        self.respond(waiter.origin, Err(RequestError::Unknown));
    }
}
