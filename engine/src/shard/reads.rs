//! Reads from disk that are in flight, with the purpose of each. Their number is bounded. A read that finds
//! no place is tried again in a later turn.
//!
//! Clients' reads wait in a queue. Each turn serves a bounded number of bytes, from memory or from disk, and
//! a bounded number of reads is in flight at once. So a turn stays short and heartbeats leave in time,
//! however many reads are requested.

use crate::mailbox::origin::Origin;
use crate::replica::PendingRead;
use crate::shard::log_load::{CatchUp, LogLoad};
use crate::shard::sweeps::Sweeps;
use std::collections::{BTreeMap, VecDeque};
use tidelog_consensus::Member;
use tidelog_types::limits::APPEND_BYTES_MAX;
use tidelog_types::{Index, Monotonic, NodeId, PartitionId};
use tidelog_wal::ReadId;

/// The maximum number of disk reads in flight.
pub(super) const READS_MAX: usize = 64;
/// The maximum number of disk reads for clients, which leaves room for peers and state machines.
const CLIENT_READS_MAX: usize = 32;
/// The maximum bytes of clients' disk reads in flight. A single read may exceed it.
const CLIENT_READ_BYTES_MAX: usize = 8 << 20;
/// The maximum bytes that one turn serves or starts to read for clients. The last read may exceed it.
pub(crate) const TURN_BYTES_MAX: usize = 1 << 20;
/// The maximum number of clients' reads that one turn handles.
pub(crate) const TURN_READS_MAX: usize = 1024;
/// The maximum number of queued reads of clients.
pub(super) const WAITING_MAX: usize = 16 << 10;

/// The maximum number of disk reads for peers whose log is damaged.
const REPAIR_READS_MAX: usize = 2;
/// The maximum number of this shard's outstanding requests to peers for damaged entries.
const FETCHES_MAX: usize = 4;

/// The purpose of a disk read.
#[derive(Debug)]
pub(crate) enum ReadFor {
    /// A client's read.
    Client { partition: PartitionId, wanted: PendingRead },
    /// Entries for a peer that is behind.
    Peer { partition: PartitionId, peer: NodeId },
    /// Entries for a peer whose log is damaged.
    Repair { partition: PartitionId, peer: Member },
    /// Entries for the state machine.
    Apply { partition: PartitionId },
}

impl ReadFor {
    /// The maximum bytes of a client's read. 0 for other reads.
    fn client_bytes(&self) -> usize {
        match self {
            ReadFor::Client { wanted, .. } => wanted.bytes_max.clamp(1, APPEND_BYTES_MAX),
            _ => 0,
        }
    }

    pub(crate) fn partition(&self) -> PartitionId {
        match self {
            ReadFor::Client { partition, .. }
            | ReadFor::Peer { partition, .. }
            | ReadFor::Repair { partition, .. }
            | ReadFor::Apply { partition } => *partition,
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Reads {
    /// The rate limit of reads for lagging peers.
    pub(crate) catch_up: CatchUp,
    /// The order of reads for lagging peers.
    pub(crate) sweeps: Sweeps,
    next: u64,
    clients: usize,
    /// The maximum bytes of the clients' reads in flight.
    client_bytes: usize,
    /// The queued reads of clients.
    waiting: VecDeque<(PartitionId, PendingRead)>,
    repairs: usize,
    fetches: usize,
    in_flight: BTreeMap<ReadId, ReadFor>,
    refused: Option<PendingRead>,
}

impl Reads {
    /// `catch_up_rate` is in bytes per second for each lagging peer.
    pub(crate) fn new(catch_up_rate: u64) -> Reads {
        Reads { catch_up: CatchUp::new(catch_up_rate), ..Reads::default() }
    }

    /// Returns the peers with waiting partitions and no read in flight, each with the time at which a read may start.
    fn sweeps_at(&self, load: &LogLoad, now: Monotonic) -> impl Iterator<Item = (NodeId, Monotonic)> {
        let is_for =
            |node: NodeId| move |read: &ReadFor| matches!(read, ReadFor::Peer { peer, .. } if *peer == node);
        let rests = move |peer: &NodeId| {
            self.in_flight.len() < READS_MAX && !self.in_flight.values().any(is_for(*peer))
        };
        let paced = self.catch_up.is_paced(load, now);
        self.sweeps
            .peers()
            .filter(rests)
            .map(move |peer| (peer, if paced { self.catch_up.next_at(peer) } else { now }))
    }

    /// The time at which [`Self::sweep`] has work, unless a read ends earlier.
    pub(super) fn sweep_at(&self, load: &LogLoad, now: Monotonic) -> Option<Monotonic> {
        self.sweeps_at(load, now).map(|(_, at)| at).min()
    }

    /// The partitions that may begin a read for a peer in this turn.
    pub(super) fn sweep(&mut self, load: &LogLoad, now: Monotonic) -> impl Iterator<Item = PartitionId> {
        let due: Vec<NodeId> =
            self.sweeps_at(load, now).filter(|(_, at)| *at <= now).map(|(peer, _)| peer).collect();
        self.sweeps.advance(&due)
    }

    /// Registers a read. Returns `None` if there are too many.
    pub(crate) fn start(&mut self, what: ReadFor) -> Option<ReadId> {
        let for_client = matches!(what, ReadFor::Client { .. });
        let bytes = what.client_bytes();
        let much = self.client_bytes > 0 && self.client_bytes + bytes > CLIENT_READ_BYTES_MAX;
        let for_repair = matches!(what, ReadFor::Repair { .. });
        if self.in_flight.len() >= READS_MAX
            || (for_client && (much || self.clients >= CLIENT_READS_MAX))
            || (for_repair && self.repairs >= REPAIR_READS_MAX)
        {
            if let ReadFor::Client { wanted, .. } = what {
                self.refused = Some(wanted);
            }
            return None;
        }
        self.clients += usize::from(for_client);
        self.client_bytes += bytes;
        self.repairs += usize::from(for_repair);
        self.next += 1;
        self.in_flight.insert(ReadId(self.next), what);
        Some(ReadId(self.next))
    }

    /// Queues a client's read, or returns it if the queue is full.
    #[allow(clippy::result_large_err)] // the read itself, given back
    pub(crate) fn wait(&mut self, partition: PartitionId, wanted: PendingRead) -> Result<(), PendingRead> {
        if self.waiting.len() >= WAITING_MAX {
            return Err(wanted);
        }
        self.waiting.push_back((partition, wanted));
        Ok(())
    }

    /// Takes the first queued read.
    pub(crate) fn next_waiting(&mut self) -> Option<(PartitionId, PendingRead)> {
        self.waiting.pop_front()
    }

    /// Puts a read back at the front of the queue.
    pub(crate) fn wait_first(&mut self, partition: PartitionId, wanted: PendingRead) {
        self.waiting.push_front((partition, wanted));
    }

    /// The number of disk reads in flight.
    pub(crate) fn in_flight(&self) -> usize {
        self.in_flight.len()
    }

    /// The number of queued reads of clients.
    pub(crate) fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// Removes the queued reads that nobody waits for any more.
    pub(crate) fn forget(&mut self, gone: impl Fn(&Origin) -> bool) {
        self.waiting.retain_mut(|(_, wanted)| wanted.forget(&gone));
    }

    /// Counts a new request for damaged entries. Returns `false` if there are too many.
    pub(crate) fn begin_fetch(&mut self) -> bool {
        let room = self.fetches < FETCHES_MAX;
        self.fetches += usize::from(room);
        room
    }

    /// Counts a request for damaged entries as answered or abandoned.
    pub(crate) fn end_fetch(&mut self) {
        self.fetches -= 1;
    }

    /// The client's read that [`Self::start`] just refused.
    pub(crate) fn refused(&mut self) -> Option<PendingRead> {
        self.refused.take()
    }

    /// The first index that a client's read under way in this partition wants.
    pub(crate) fn first_for_clients(&self, of: PartitionId) -> Option<Index> {
        let reads = self.in_flight.values().filter_map(|what| match what {
            ReadFor::Client { partition, wanted } if *partition == of => Some(wanted.from.max(Index(1))),
            _ => None,
        });
        reads.min()
    }

    /// Unregisters a completed read and returns its purpose.
    pub(crate) fn finish(&mut self, read: ReadId) -> Option<ReadFor> {
        let what = self.in_flight.remove(&read)?;
        self.clients -= usize::from(matches!(what, ReadFor::Client { .. }));
        self.client_bytes -= what.client_bytes();
        self.repairs -= usize::from(matches!(what, ReadFor::Repair { .. }));
        Some(what)
    }

    /// Forgets all reads, because the WAL is being reopened, and returns those of clients.
    pub(crate) fn abandon(&mut self) -> Vec<PendingRead> {
        (self.clients, self.client_bytes, self.repairs) = (0, 0, 0);
        let in_flight = std::mem::take(&mut self.in_flight).into_values().filter_map(|what| match what {
            ReadFor::Client { wanted, .. } => Some(wanted),
            _ => None,
        });
        in_flight.chain(self.waiting.drain(..).map(|(_, wanted)| wanted)).collect()
    }
}
