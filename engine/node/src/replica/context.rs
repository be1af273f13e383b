//! Everything that a shard lends to a replica for one call.
//!
//! Only the shard and [`PartitionReplica`](super::PartitionReplica) see the [`Context`]. The parts of a replica get the
//! [ports](super::ports) (narrow interfaces to the shard) that they need, which are created here.

use super::apply::{ApplyBudget, ApplyPorts};
use super::ports::{Clients, ClusterView, LogReader, Outbox, Peers};
use super::replication::Headers;
use super::write::PartitionWal;
use crate::mailbox::handle_counters::HandleCounters;
use crate::mailbox::reply_to::ReplyTo;
use crate::model::address_book::AddressBook;
use crate::model::state_machine::Results;
use crate::model::transport::MessageTransport;
use crate::request::Response;
use crate::services::{BatchDelay, FullDiskBudget, Liveness, ReadScheduler, WalLoad};
use tidelog_consensus::{DiskState, Effects};
use tidelog_io::Io;
use tidelog_types::{Clock, PartitionId};
use tidelog_wal::Wal;

/// The resources of the shard, borrowed for one call.
pub(crate) struct Context<'a> {
    pub(crate) clock: Clock,
    pub(crate) storage: Storage<'a>,
    pub(crate) network: Messaging<'a>,
    pub(crate) cluster: ClusterView<'a>,
    pub(crate) apply_budget: &'a mut ApplyBudget,
    pub(crate) outbox: &'a mut Outbox,
    pub(crate) scratch: &'a mut Scratch,
}

impl Context<'_> {
    /// Responds to a request. This is short for the most common use of [`Messaging::clients`].
    pub(crate) fn respond(&mut self, reply_to: ReplyTo, response: Response) {
        self.network.clients().respond(reply_to, response);
    }

    #[inline]
    pub(super) fn partition_wal(&mut self, partition: PartitionId) -> PartitionWal<'_> {
        PartitionWal::new(self.storage.wal, self.outbox, self.cluster.tag, partition)
    }

    #[inline]
    pub(super) fn apply_ports(&mut self) -> ApplyPorts<'_> {
        ApplyPorts {
            now: self.clock.now,
            log: self.storage.reader(),
            clients: self.network.clients(),
            budget: self.apply_budget,
            results: &mut self.scratch.results,
            outbox: self.outbox,
        }
    }
}

/// The shard's WAL, and the services that share its disk among the replicas.
pub(crate) struct Storage<'a> {
    pub(crate) io: &'a mut dyn Io,
    pub(crate) wal: &'a mut Wal,
    pub(crate) reads: &'a mut ReadScheduler,
    pub(crate) load: &'a WalLoad,
    pub(crate) full_disk_budget: &'a mut FullDiskBudget,
    /// The health of the disk under the WAL.
    pub(crate) disk: DiskState,
}

impl Storage<'_> {
    #[inline]
    pub(super) fn reader(&mut self) -> LogReader<'_> {
        LogReader::new(self.io, self.wal, self.load, self.reads)
    }
}

/// The shard's connections to clients and peers, and the services that track their activity.
pub(crate) struct Messaging<'a> {
    pub(crate) transport: &'a mut dyn MessageTransport,
    pub(crate) addresses: &'a AddressBook,
    pub(crate) liveness: &'a mut Liveness,
    pub(crate) batch_delay: &'a mut BatchDelay,
    pub(crate) handle_counters: &'a mut HandleCounters,
}

impl Messaging<'_> {
    #[inline]
    pub(crate) fn clients(&mut self) -> Clients<'_> {
        Clients::new(self.transport, self.batch_delay, self.addresses, self.handle_counters)
    }

    #[inline]
    pub(crate) fn peers(&mut self) -> Peers<'_> {
        Peers::new(self.transport)
    }
}

/// Buffers that the replicas of a shard use during one call, so that a call allocates nothing.
#[derive(Debug, Default)]
pub(crate) struct Scratch {
    /// The effects of the current Raft step: the writes, messages and notifications that it asks for.
    pub(super) effects: Effects,
    /// The buffer for the record headers of a peer's message. It is `None` while the message's handler has taken it.
    pub(super) headers: Option<Box<Headers>>,
    /// The results of the records of an entry that is applied on the shard.
    results: Results,
}

impl Scratch {
    /// Whether the effects of all steps have been processed.
    pub(crate) fn is_drained(&self) -> bool {
        self.effects.is_empty()
    }
}
