//! The parts of the shard that a replica needs during a call.

use super::apply_share::Applying;
use super::{Asked, Heard, PendingRead, Waiter};
use crate::mailbox::origin::Origin;
use crate::model::address_book::AddressBook;
use crate::model::error::Error;
use crate::model::identity::Barred;
use crate::model::transport::Transport;
use crate::request::{Reply, RequestError, Response};
use crate::shard::batch_delay::Returning;
use crate::shard::beats::{Beats, Leases};
use crate::shard::log_load::LogLoad;
use crate::shard::reads::Reads;
use bytes::Bytes;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tidelog_consensus::{Disk, Effects, Reconfiguration};
use tidelog_io::Io;
use tidelog_metadata::Granted;
use tidelog_types::{Clock, EntryMeta, Index, NodeId, PartitionId, Position};
use tidelog_wal::Wal;

/// The state that the partitions of a shard share: scratch space for one call, and work that is pending for some of
/// them.
#[derive(Debug, Default)]
pub(crate) struct Shared {
    /// The effects of the current step.
    pub(super) effects: Effects,
    /// The headers of the records in the current message. `changes` has the content of those that change the members.
    pub(super) metas: Vec<EntryMeta>,
    pub(super) changes: Vec<(Index, Reconfiguration)>,
    /// Partitions with steps that the growing batch had no room for.
    pub(crate) unwritten: Vec<PartitionId>,
    /// Partitions with damaged entries.
    pub(crate) damaged: BTreeSet<PartitionId>,
    /// Peers that violated the protocol, with the reason.
    pub(crate) accused: Vec<(NodeId, PartitionId, &'static str)>,
    /// Set if this node lacks an entry that it had confirmed, and must be excluded.
    pub(crate) barred: Option<Barred>,
    /// Partitions that have no replica on this node any more.
    pub(crate) left: Vec<PartitionId>,
    /// Partitions whose leaders send to a replica that this node does not have yet,
    /// and the entry that added it.
    pub(crate) joining: Vec<(PartitionId, Position)>,
    /// Snapshot messages from peers.
    pub(crate) heard: Vec<Heard>,
    /// Partitions whose state machines are to be restored from a peer's snapshot.
    pub(crate) installed: Vec<PartitionId>,
    /// The failure of a state machine. The node must end with this error.
    pub(crate) failed: Option<Error>,
    /// The result that a state machine writes, emptied for each entry.
    pub(super) result: Vec<u8>,
    /// The state machines' share of this turn.
    pub(crate) applying: Applying,
    /// The shard heartbeats.
    pub(crate) beats: Beats,
    /// Partitions whose reads may wait for entries.
    pub(crate) parked: BTreeSet<PartitionId>,
    /// The write load of the WAL.
    pub(crate) load: LogLoad,
    /// The fencing tokens that the consistent core has granted, as far as this node knows.
    pub(crate) granted: Option<Arc<Granted>>,
}

impl Shared {
    /// Creates the state for a newly opened WAL.
    pub(crate) fn new(leases: Option<Leases>) -> Shared {
        Shared { beats: Beats::new(leases), ..Shared::default() }
    }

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
    pub(crate) reads: &'a mut Reads,
    pub(crate) returning: &'a mut Returning,
    pub(crate) shared: &'a mut Shared,
    pub(crate) clock: Clock,
    /// The health of the disk under the WAL.
    pub(crate) disk: Disk,
    pub(crate) cluster: u32,
    pub(crate) addresses: &'a AddressBook,
    pub(crate) retry_after: Duration,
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

    /// Answers a request whose entry is now committed.
    pub(super) fn acknowledge(&mut self, position: Position, waiter: Waiter, result: Option<Bytes>) {
        if matches!(waiter.origin, Origin::Local(_)) {
            self.returning.answered(self.clock.now, self.wal.last_write());
        }
        let reply = match waiter.asked {
            Asked::Session(session) => Reply::SessionOpened { session, position },
            Asked::Append => Reply::Appended { position, result },
            Asked::Members => Reply::Reconfigured { position },
        };
        self.respond(waiter.origin, Ok(reply));
    }

    pub(super) fn not_leader(&self, partition: PartitionId, hint: Option<NodeId>) -> RequestError {
        RequestError::NotLeader {
            hint,
            address: hint.and_then(|n| self.addresses.of(n, partition)).map(|at| at.to_string()),
        }
    }
}
