//! Reads from disk that are in flight, with the purpose of each. Their number is bounded. A read that finds
//! no place is tried again in a later turn.
//!
//! Clients' reads wait in a queue. Each turn serves a bounded number of bytes, from memory or from disk, and
//! a bounded number of reads is in flight at once. So a turn stays short and heartbeats leave in time,
//! however many reads are requested.

use super::PendingRead;
use super::sweeps::{SweepTurn, Sweeps};
use super::wal_load::{CatchUp, WalLoad};
use crate::mailbox::origin::Origin;
use crate::model::transport::QueueLevel;
use std::collections::{BTreeMap, VecDeque};
use tidelog_consensus::Member;
use tidelog_types::limits::APPEND_BYTES_MAX;
use tidelog_types::{Index, Lsn, Monotonic, NodeId, PartitionId};
use tidelog_wal::{ReadId, Sweep};

/// The maximum number of disk reads in flight.
const READS_MAX: usize = 64;
/// The maximum number of disk reads for clients, which leaves room for peers and state machines.
const CLIENT_READS_MAX: usize = 32;
/// The maximum bytes of clients' disk reads in flight. A single read may exceed it.
const CLIENT_READ_BYTES_MAX: usize = 8 << 20;
/// The maximum bytes that one turn serves or starts to read for clients. The last read may exceed it.
pub(crate) const TURN_BYTES_MAX: usize = 1 << 20;
/// The maximum number of clients' reads that one turn handles.
const TURN_READS_MAX: usize = 1024;
/// The maximum number of queued reads of clients.
const WAITING_MAX: usize = 16 << 10;

/// The maximum number of disk reads for peers whose log is damaged.
const REPAIR_READS_MAX: usize = 2;
/// The maximum number of this shard's outstanding requests to peers for damaged entries.
const FETCHES_MAX: usize = 4;

/// The purpose of a disk read.
#[derive(Debug)]
#[expect(
    clippy::large_enum_variant,
    reason = "few disk reads run at once, and a box would allocate for each"
)]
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

fn queue_of(wanted: &PendingRead) -> usize {
    usize::from(matches!(wanted.origin, Origin::Client(_)))
}

/// The reads of a shard that are queued or in flight.
#[derive(Debug, Default)]
pub(crate) struct ReadScheduler {
    /// The rate limit of reads for lagging peers.
    catch_up: CatchUp,
    /// The order of reads for lagging peers.
    sweeps: Sweeps,
    next: u64,
    clients: usize,
    /// The maximum bytes of the clients' reads in flight.
    client_bytes: usize,
    /// The queued reads from the inbox, and those of this shard's connections. The queues take turns, because no account
    /// here can stop the reads that another shard has forwarded.
    waiting: [VecDeque<(PartitionId, PendingRead)>; 2],
    /// The queue that is asked first.
    next_queue: usize,
    repairs: usize,
    fetches: usize,
    in_flight: BTreeMap<ReadId, ReadFor>,
    /// The clients' reads that this turn has handled, and their bytes.
    turn_reads: usize,
    turn_bytes: usize,
    /// Whether the limits of the last turn left reads in the queue.
    has_backlog: bool,
}

impl ReadScheduler {
    /// `catch_up_rate` is in bytes per second for each lagging peer.
    pub(crate) fn new(catch_up_rate: u64) -> ReadScheduler {
        ReadScheduler { catch_up: CatchUp::new(catch_up_rate), ..ReadScheduler::default() }
    }

    /// Returns the peers with waiting partitions and no read in flight, each with the time at which a read may start.
    fn sweeps_at(&self, load: &WalLoad, now: Monotonic) -> impl Iterator<Item = (NodeId, Monotonic)> {
        let is_for =
            |node: NodeId| move |read: &ReadFor| matches!(read, ReadFor::Peer { peer, .. } if *peer == node);
        let rests = move |(peer, _): &(NodeId, bool)| {
            self.in_flight.len() < READS_MAX && !self.in_flight.values().any(is_for(*peer))
        };
        let paced = self.catch_up.is_paced(load, now);
        self.sweeps.peers().filter(rests).map(move |(peer, is_urgent)| {
            (peer, if paced && !is_urgent { self.catch_up.next_at(peer) } else { now })
        })
    }

    /// Whether [`Self::deadline`] may name a time.
    pub(crate) fn has_work(&self) -> bool {
        self.has_backlog || !self.sweeps.is_empty()
    }

    /// The time at which the queue or [`Self::sweep`] has work, unless a read ends earlier.
    pub(crate) fn deadline(&self, load: &WalLoad, now: Monotonic) -> Option<Monotonic> {
        let sweep = (!self.sweeps.is_empty()).then(|| self.sweeps_at(load, now).map(|(_, at)| at).min());
        Monotonic::earliest([sweep.flatten(), self.has_backlog.then_some(now)])
    }

    /// Passes the partitions that may begin a read for a peer in this turn to `admit`.
    pub(crate) fn sweep(&mut self, load: &WalLoad, now: Monotonic, admit: impl FnMut(PartitionId)) {
        if self.sweeps.is_empty() {
            return;
        }
        let due: Vec<NodeId> =
            self.sweeps_at(load, now).filter(|(_, at)| *at <= now).map(|(peer, _)| peer).collect();
        self.sweeps.advance(&due).for_each(admit);
    }

    /// Registers a disk read. Returns `None` if there are too many.
    pub(crate) fn start(&mut self, what: ReadFor) -> Option<ReadId> {
        self.has_room(&what).then(|| self.register(what))
    }

    /// Registers a client's disk read, or returns the read if it must wait for others to end.
    #[allow(clippy::result_large_err)] // the read itself, given back
    pub(crate) fn start_for_client(
        &mut self,
        partition: PartitionId,
        wanted: PendingRead,
    ) -> Result<ReadId, PendingRead> {
        let what = ReadFor::Client { partition, wanted };
        match (self.has_room(&what), what) {
            (false, ReadFor::Client { wanted, .. }) => Err(wanted),
            (_, what) => Ok(self.register(what)),
        }
    }

    /// Registers a disk read for a lagging peer, and returns it with its size and its place in the sweep. Returns `None`
    /// if the partition was queued instead, at `position` in the WAL. An `urgent` read does not wait for the rate limit.
    pub(crate) fn start_for_peer(
        &mut self,
        load: &WalLoad,
        now: Monotonic,
        (partition, peer): (PartitionId, NodeId),
        bytes_max: usize,
        urgent: bool,
        position: impl FnOnce() -> Lsn,
    ) -> Option<(ReadId, usize, Sweep)> {
        let turn = self.sweeps.take_turn(peer, partition);
        let paced = !urgent && !turn.is_some_and(|turn| turn.is_urgent) && self.catch_up.is_paced(load, now);
        let bytes = if paced { self.catch_up.may_read(load, now, peer, bytes_max) } else { bytes_max };
        if let Some(SweepTurn { others, .. }) = turn.filter(|_| bytes > 0)
            && let Some(read) = self.start(ReadFor::Peer { partition, peer })
        {
            if !paced {
                self.catch_up.forgive(peer);
            }
            return Some((read, bytes, Sweep { others }));
        }
        self.sweeps.wait(peer, partition, urgent, position);
        None
    }

    /// Counts bytes of the WAL against the rate limit of a peer.
    pub(crate) fn charge(&mut self, load: &WalLoad, now: Monotonic, peer: NodeId, bytes: usize) {
        self.catch_up.has_read(load, now, peer, bytes);
    }

    fn has_room(&self, what: &ReadFor) -> bool {
        self.in_flight.len() < READS_MAX
            && match what {
                ReadFor::Client { .. } => {
                    let fits = self.client_bytes + what.client_bytes() <= CLIENT_READ_BYTES_MAX;
                    self.clients < CLIENT_READS_MAX && (self.client_bytes == 0 || fits)
                }
                ReadFor::Repair { .. } => self.repairs < REPAIR_READS_MAX,
                ReadFor::Peer { .. } | ReadFor::Apply { .. } => true,
            }
    }

    fn register(&mut self, what: ReadFor) -> ReadId {
        self.clients += usize::from(matches!(what, ReadFor::Client { .. }));
        self.client_bytes += what.client_bytes();
        self.repairs += usize::from(matches!(what, ReadFor::Repair { .. }));
        self.next += 1;
        self.in_flight.insert(ReadId(self.next), what);
        ReadId(self.next)
    }

    /// Queues a client's read, or returns it if the queue is full.
    #[allow(clippy::result_large_err)] // the read itself, given back
    pub(crate) fn wait(&mut self, partition: PartitionId, wanted: PendingRead) -> Result<(), PendingRead> {
        if self.waiting() >= WAITING_MAX {
            return Err(wanted);
        }
        self.waiting[queue_of(&wanted)].push_back((partition, wanted));
        Ok(())
    }

    /// Renews the limits of a turn.
    pub(crate) fn begin_turn(&mut self) {
        (self.turn_reads, self.turn_bytes, self.has_backlog) = (0, 0, false);
    }

    /// Takes the first queued read, unless the turn has reached its limits.
    pub(crate) fn next_waiting(&mut self) -> Option<(PartitionId, PendingRead)> {
        if self.turn_reads >= TURN_READS_MAX || self.turn_bytes >= TURN_BYTES_MAX {
            self.has_backlog = self.waiting() > 0;
            return None;
        }
        self.turn_reads += 1;
        self.next_queue ^= 1;
        self.waiting[self.next_queue ^ 1].pop_front().or_else(|| self.waiting[self.next_queue].pop_front())
    }

    /// Counts the bytes that a queued read has used against the limit of the turn.
    pub(crate) fn served(&mut self, bytes: usize) {
        self.turn_bytes += bytes;
    }

    /// Puts a read back at the front of the queue.
    pub(crate) fn wait_first(&mut self, partition: PartitionId, wanted: PendingRead) {
        self.next_queue = queue_of(&wanted);
        self.waiting[self.next_queue].push_front((partition, wanted));
    }

    /// The disk reads in flight and the queued reads, with their bounds.
    pub(crate) fn queues(&self) -> [QueueLevel; 2] {
        [
            QueueLevel::new("disk_reads", self.in_flight.len(), READS_MAX),
            QueueLevel::new("queued_reads", self.waiting(), WAITING_MAX),
        ]
    }

    /// The number of queued reads of clients.
    pub(crate) fn waiting(&self) -> usize {
        self.waiting[0].len().wrapping_add(self.waiting[1].len())
    }

    /// Removes the queued reads that nobody waits for any more.
    pub(crate) fn forget(&mut self, gone: impl Fn(&Origin) -> bool) {
        self.waiting.iter_mut().for_each(|queue| queue.retain_mut(|(_, wanted)| wanted.forget(&gone)));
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

    /// The first index that a client's read under way in this partition wants.
    pub(crate) fn first_for_clients(&self, of: PartitionId) -> Option<Index> {
        let reads = self.in_flight.values().filter_map(|what| match what {
            ReadFor::Client { partition, wanted } if *partition == of => Some(wanted.search.floor),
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
        in_flight
            .chain(std::mem::take(&mut self.waiting).into_iter().flatten().map(|(_, wanted)| wanted))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::{Level, WaitPolicy};

    const P: PartitionId = PartitionId(0);
    const NOW: Monotonic = Monotonic(1);

    fn read(bytes_max: usize) -> PendingRead {
        PendingRead { bytes_max, ..PendingRead::new(NOW, Origin::Node, Level::Local, WaitPolicy::NONE) }
    }

    #[test]
    fn clients_leave_disk_reads_for_peers_and_state_machines() {
        let mut reads = ReadScheduler::new(0);
        let started: Vec<_> = std::iter::from_fn(|| reads.start_for_client(P, read(1)).ok()).collect();
        assert_eq!(started.len(), CLIENT_READS_MAX);
        let others = std::iter::from_fn(|| reads.start(ReadFor::Apply { partition: P })).count();
        assert_eq!(others, READS_MAX - CLIENT_READS_MAX);
        assert!(reads.finish(started[0]).is_some() && reads.start_for_client(P, read(1)).is_ok());
    }

    #[test]
    fn a_turn_that_reaches_its_limit_asks_for_the_next_one() {
        let (mut reads, load) = (ReadScheduler::new(0), WalLoad::default());
        (0..2).for_each(|_| reads.wait(P, read(1)).unwrap());
        for backlog in [Some(NOW), None] {
            reads.begin_turn();
            assert!(reads.next_waiting().is_some());
            reads.served(TURN_BYTES_MAX);
            assert!(reads.next_waiting().is_none());
            assert_eq!(reads.deadline(&load, NOW), backlog);
        }
    }

    #[test]
    fn a_read_for_a_peer_waits_for_the_sweep() {
        let (mut reads, load) = (ReadScheduler::new(0), WalLoad::default());
        let start = |reads: &mut ReadScheduler, peer, urgent| {
            reads.start_for_peer(&load, NOW, (P, NodeId(peer)), 100, urgent, || Lsn(0)).is_some()
        };
        assert!(!start(&mut reads, 2, false));
        assert_eq!(reads.deadline(&load, NOW), Some(NOW));
        let mut admitted = Vec::new();
        reads.sweep(&load, NOW, |id| admitted.push(id));
        assert_eq!(admitted, [P]);
        assert!(start(&mut reads, 2, false) && !start(&mut reads, 2, false));
        assert_eq!(reads.deadline(&load, NOW), None, "one read for the peer is in flight");
    }

    /// Regression: urgent reads left the sweep, so each read whole blocks, and the peer never caught up.
    #[test]
    fn an_urgent_read_stays_in_the_sweep_and_ignores_the_rate() {
        let (mut reads, mut load, peer) = (ReadScheduler::new(1), WalLoad::default(), NodeId(2));
        load.observe(NOW, 1);
        reads.charge(&load, NOW, peer, 1 << 20);
        let start = |reads: &mut ReadScheduler, id, urgent| {
            reads.start_for_peer(&load, NOW, (PartitionId(id), peer), 100, urgent, || Lsn(0)).map(|it| it.2)
        };
        assert!(start(&mut reads, 0, false).is_none() && reads.deadline(&load, NOW) > Some(NOW));
        assert!(start(&mut reads, 1, true).is_none() && reads.deadline(&load, NOW) == Some(NOW));
        reads.sweep(&load, NOW, |_| {});
        for (id, urgent) in [(0, false), (1, true)] {
            assert!(start(&mut reads, id, urgent).is_some_and(|sweep| sweep.others == 1));
        }
        assert!(reads.catch_up.next_at(peer) <= NOW, "later reads do not pay for these");
    }
}
