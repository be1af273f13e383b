//! Tracks the disk reads that are in flight, and the purpose of each. Their number is bounded, and a read that finds no
//! free slot is retried in a later tick.
//!
//! Client reads wait in a queue. Each tick serves a bounded number of bytes, from memory or from disk, and a bounded
//! number of reads is in flight at once. A tick therefore stays short and heartbeats are sent on time, however many
//! reads are requested.
//!
//! Reads for a lagging peer are rate-limited, and are ordered by their position in the WAL, so that partitions whose
//! entries share a block read it together. [`Sweeps`] keeps that order. A read is exempt from the rate limit if the
//! partition's high-water mark has stopped moving although entries wait for a majority.

use super::PendingRead;
use super::archived_reads::ArchivedReads;
use super::sweeps::{SweepPermit, Sweeps};
use super::wal_load::{CatchUpThrottle, WalLoad};
use crate::mailbox::reply_to::ReplyTo;
use crate::model::transport::QueueLevel;
use std::collections::{BTreeMap, VecDeque};
use tidelog_consensus::{FetchBudget, Member};
use tidelog_types::limits::APPEND_BYTES_MAX;
use tidelog_types::{Index, Lsn, Monotonic, NodeId, PartitionId};
use tidelog_wal::{ReadId, ReadLocality};

/// The maximum number of disk reads in flight.
const READS_MAX: usize = 64;
/// The maximum number of disk reads for clients, which leaves room for peers and state machines.
const CLIENT_READS_MAX: usize = 32;
/// The maximum total bytes of client disk reads in flight. A single read may exceed this limit.
const CLIENT_READ_BYTES_MAX: usize = 8 << 20;
/// The maximum bytes that one tick serves or starts to read for clients. The last read of a tick may exceed this limit.
pub(crate) const TICK_BYTES_MAX: usize = 1 << 20;
/// The maximum number of client reads that one tick handles.
const TICK_READS_MAX: usize = 1024;
/// The maximum number of queued client reads.
const QUEUED_READS_MAX: usize = 16 << 10;

/// The maximum number of disk reads for peers whose log is corrupt.
const REPAIR_READS_MAX: usize = 2;

/// The purpose of a disk read.
#[derive(Debug)]
#[expect(
    clippy::large_enum_variant,
    reason = "few disk reads run at once, and a box would allocate for each"
)]
pub(crate) enum ReadPurpose {
    /// A client's read.
    Client { partition: PartitionId, request: PendingRead },
    /// Entries for a lagging peer.
    Peer { partition: PartitionId, peer: NodeId },
    /// Entries for a peer whose log is corrupt.
    Repair { partition: PartitionId, peer: Member },
    /// Entries for the state machine.
    Apply { partition: PartitionId },
    /// The entry after corrupt entries, whose offset tells whether their records are all trimmed.
    TrimCheck { partition: PartitionId },
}

impl ReadPurpose {
    /// The maximum bytes of a client read, or 0 for other reads.
    fn client_bytes(&self) -> usize {
        match self {
            ReadPurpose::Client { request, .. } => request.bytes_max.clamp(1, APPEND_BYTES_MAX),
            _ => 0,
        }
    }

    pub(crate) fn partition(&self) -> PartitionId {
        match self {
            ReadPurpose::Client { partition, .. }
            | ReadPurpose::Peer { partition, .. }
            | ReadPurpose::Repair { partition, .. }
            | ReadPurpose::Apply { partition }
            | ReadPurpose::TrimCheck { partition } => *partition,
        }
    }
}

/// Returns the index of the queue in which a client read waits.
fn queue_index(request: &PendingRead) -> usize {
    usize::from(matches!(request.reply_to, ReplyTo::Client(_)))
}

/// The reads of a shard that are queued or in flight.
#[derive(Debug, Default)]
pub(crate) struct ReadScheduler {
    /// Limits the rate of reads for lagging peers.
    catch_up: CatchUpThrottle,
    /// Orders the reads for lagging peers.
    sweeps: Sweeps,
    last_read_id: u64,
    /// The number of client reads in flight.
    client_reads: usize,
    /// The sum of the maximum sizes of the client reads in flight.
    client_bytes: usize,
    /// Two queues of client reads: first the reads that other threads have sent to this shard's inbox, and second the
    /// reads from this shard's own connections. They are served round-robin, because this shard's client accounts
    /// cannot throttle reads that another shard has forwarded, so those could otherwise starve the second queue.
    client_queues: [VecDeque<(PartitionId, PendingRead)>; 2],
    /// The index of the queue that is tried first.
    next_queue: usize,
    /// The number of disk reads in flight for peers whose log is corrupt.
    repair_reads: usize,
    /// The number of outstanding requests to peers for replacements of this shard's corrupt entries.
    pub(crate) repair_fetches: FetchBudget,
    pub(crate) archived: ArchivedReads,
    in_flight: BTreeMap<ReadId, ReadPurpose>,
    /// The number of client reads that this tick has handled, and their bytes.
    tick_reads: usize,
    tick_bytes: usize,
    /// Whether the last tick reached its limits with reads still queued.
    has_backlog: bool,
}

impl ReadScheduler {
    /// `catch_up_rate` is in bytes per second for each lagging peer.
    pub(crate) fn new(catch_up_rate: u64) -> ReadScheduler {
        ReadScheduler { catch_up: CatchUpThrottle::new(catch_up_rate), ..ReadScheduler::default() }
    }

    /// Returns the peers that have waiting partitions and no read in flight, each with the time at which a read may
    /// start.
    fn next_sweep_times(&self, load: &WalLoad, now: Monotonic) -> impl Iterator<Item = (NodeId, Monotonic)> {
        let is_for_peer = |node: NodeId| move |read: &ReadPurpose| matches!(read, ReadPurpose::Peer { peer, .. } if *peer == node);
        let is_idle = move |(peer, _): &(NodeId, bool)| {
            self.in_flight.len() < READS_MAX && !self.in_flight.values().any(is_for_peer(*peer))
        };
        let is_throttled = self.catch_up.is_throttled(load, now);
        self.sweeps.peers().filter(is_idle).map(move |(peer, is_urgent)| {
            (peer, if is_throttled && !is_urgent { self.catch_up.next_at(peer) } else { now })
        })
    }

    /// Whether [`Self::deadline`] can return a time.
    pub(crate) fn has_work(&self) -> bool {
        self.has_backlog || !self.sweeps.is_empty()
    }

    /// The time at which the queue or [`Self::sweep`] has work, unless a read completes earlier.
    pub(crate) fn deadline(&self, load: &WalLoad, now: Monotonic) -> Option<Monotonic> {
        let next_sweep_at =
            (!self.sweeps.is_empty()).then(|| self.next_sweep_times(load, now).map(|(_, at)| at).min());
        Monotonic::earliest([next_sweep_at.flatten(), self.has_backlog.then_some(now)])
    }

    /// Calls `admit` for each partition that may start a read for a peer in this tick.
    pub(crate) fn sweep(&mut self, load: &WalLoad, now: Monotonic, admit: impl FnMut(PartitionId)) {
        if self.sweeps.is_empty() {
            return;
        }
        let due_peers: Vec<NodeId> =
            self.next_sweep_times(load, now).filter(|(_, at)| *at <= now).map(|(peer, _)| peer).collect();
        self.sweeps.advance(&due_peers).for_each(admit);
    }

    /// Registers a disk read. Returns `None` if there are too many.
    pub(crate) fn start(&mut self, purpose: ReadPurpose) -> Option<ReadId> {
        self.has_room(&purpose).then(|| self.register(purpose))
    }

    /// Registers a client's disk read, or returns the request if it must wait for other reads to complete.
    #[allow(clippy::result_large_err)] // the request is handed back to the caller
    pub(crate) fn start_for_client(
        &mut self,
        partition: PartitionId,
        request: PendingRead,
    ) -> Result<ReadId, PendingRead> {
        let purpose = ReadPurpose::Client { partition, request };
        match (self.has_room(&purpose), purpose) {
            (false, ReadPurpose::Client { request, .. }) => Err(request),
            (_, purpose) => Ok(self.register(purpose)),
        }
    }

    /// Registers a disk read for a lagging peer, and returns its id, its size and how many partitions read nearby.
    /// Returns `None` if the partition was instead queued for the sweep, at `position` in the WAL. An `urgent` read
    /// does not wait for the rate limit.
    pub(crate) fn start_for_peer(
        &mut self,
        load: &WalLoad,
        now: Monotonic,
        (partition, peer): (PartitionId, NodeId),
        bytes_max: usize,
        urgent: bool,
        position: impl FnOnce() -> Lsn,
    ) -> Option<(ReadId, usize, ReadLocality)> {
        let permit = self.sweeps.take_permit(peer, partition);
        let is_throttled = !urgent
            && !permit.is_some_and(|permit| permit.is_urgent)
            && self.catch_up.is_throttled(load, now);
        let granted_bytes =
            if is_throttled { self.catch_up.allowed_bytes(load, now, peer, bytes_max) } else { bytes_max };
        if let Some(SweepPermit { nearby_partitions, .. }) = permit.filter(|_| granted_bytes > 0)
            && let Some(read) = self.start(ReadPurpose::Peer { partition, peer })
        {
            if !is_throttled {
                self.catch_up.reset(peer);
            }
            return Some((read, granted_bytes, ReadLocality { nearby_partitions }));
        }
        self.sweeps.enqueue(peer, partition, urgent, position);
        None
    }

    /// Counts bytes that were read from the WAL against a peer's rate limit.
    pub(crate) fn charge(&mut self, load: &WalLoad, now: Monotonic, peer: NodeId, bytes: usize) {
        self.catch_up.record_read(load, now, peer, bytes);
    }

    fn has_room(&self, purpose: &ReadPurpose) -> bool {
        self.in_flight.len() < READS_MAX
            && match purpose {
                ReadPurpose::Client { .. } => {
                    let fits = self.client_bytes + purpose.client_bytes() <= CLIENT_READ_BYTES_MAX;
                    self.client_reads < CLIENT_READS_MAX && (self.client_bytes == 0 || fits)
                }
                ReadPurpose::Repair { .. } => self.repair_reads < REPAIR_READS_MAX,
                ReadPurpose::Peer { .. } | ReadPurpose::Apply { .. } | ReadPurpose::TrimCheck { .. } => true,
            }
    }

    fn register(&mut self, purpose: ReadPurpose) -> ReadId {
        self.client_reads += usize::from(matches!(purpose, ReadPurpose::Client { .. }));
        self.client_bytes += purpose.client_bytes();
        self.repair_reads += usize::from(matches!(purpose, ReadPurpose::Repair { .. }));
        self.last_read_id += 1;
        self.in_flight.insert(ReadId(self.last_read_id), purpose);
        ReadId(self.last_read_id)
    }

    /// Queues a client's read, or returns it if the queue is full.
    #[allow(clippy::result_large_err)] // the request is handed back to the caller
    pub(crate) fn enqueue(
        &mut self,
        partition: PartitionId,
        request: PendingRead,
    ) -> Result<(), PendingRead> {
        if self.queued_count() >= QUEUED_READS_MAX {
            return Err(request);
        }
        self.client_queues[queue_index(&request)].push_back((partition, request));
        Ok(())
    }

    /// Resets the per-tick limits.
    pub(crate) fn begin_tick(&mut self) {
        (self.tick_reads, self.tick_bytes, self.has_backlog) = (0, 0, false);
    }

    /// Takes the next queued read, unless this tick has reached its limits.
    pub(crate) fn dequeue(&mut self) -> Option<(PartitionId, PendingRead)> {
        if self.tick_reads >= TICK_READS_MAX || self.tick_bytes >= TICK_BYTES_MAX {
            self.has_backlog = self.queued_count() > 0;
            return None;
        }
        self.tick_reads += 1;
        self.next_queue ^= 1;
        self.client_queues[self.next_queue ^ 1]
            .pop_front()
            .or_else(|| self.client_queues[self.next_queue].pop_front())
    }

    /// Counts the bytes that a dequeued read has used against this tick's limit.
    pub(crate) fn record_served(&mut self, bytes: usize) {
        self.tick_bytes += bytes;
    }

    /// Puts a read back at the front of the queue.
    pub(crate) fn requeue_front(&mut self, partition: PartitionId, request: PendingRead) {
        self.next_queue = queue_index(&request);
        self.client_queues[self.next_queue].push_front((partition, request));
    }

    /// The numbers of in-flight disk reads and of queued reads, with their limits.
    pub(crate) fn queues(&self) -> [QueueLevel; 2] {
        [
            QueueLevel::new("disk_reads", self.in_flight.len(), READS_MAX),
            QueueLevel::new("queued_reads", self.queued_count(), QUEUED_READS_MAX),
        ]
    }

    /// The number of queued client reads.
    pub(crate) fn queued_count(&self) -> usize {
        self.client_queues[0].len().wrapping_add(self.client_queues[1].len())
    }

    /// Removes the readers for which `should_remove` is true, and the queued reads that have no reader left.
    pub(crate) fn remove_readers(&mut self, should_remove: impl Fn(&ReplyTo) -> bool) {
        self.client_queues
            .iter_mut()
            .for_each(|queue| queue.retain_mut(|(_, request)| request.remove_readers(&should_remove)));
    }

    /// The lowest index that any in-flight client read of this partition may need.
    pub(crate) fn first_client_read_index(&self, id: PartitionId) -> Option<Index> {
        let reads = self.in_flight.values().filter_map(|purpose| match purpose {
            ReadPurpose::Client { partition, request } if *partition == id => {
                Some(request.search.first_index)
            }
            _ => None,
        });
        reads.min()
    }

    /// Unregisters a completed read and returns its purpose.
    pub(crate) fn finish(&mut self, read: ReadId) -> Option<ReadPurpose> {
        let purpose = self.in_flight.remove(&read)?;
        self.client_reads -= usize::from(matches!(purpose, ReadPurpose::Client { .. }));
        self.client_bytes -= purpose.client_bytes();
        self.repair_reads -= usize::from(matches!(purpose, ReadPurpose::Repair { .. }));
        Some(purpose)
    }

    /// Unregisters and returns the selected client reads of a partition that are in flight. Their completions are ignored.
    pub(crate) fn abandon_client_reads(
        &mut self,
        id: PartitionId,
        is_selected: impl Fn(&PendingRead) -> bool,
    ) -> Vec<PendingRead> {
        let selected = self.in_flight.iter().filter(|(_, purpose)| {
            matches!(purpose, ReadPurpose::Client { partition, request } if *partition == id && is_selected(request))
        });
        let reads = Vec::from_iter(selected.map(|(read, _)| *read));
        let take_request = |read| match self.finish(read)? {
            ReadPurpose::Client { request, .. } => Some(request),
            _ => None,
        };
        reads.into_iter().filter_map(take_request).collect()
    }

    /// Drops all reads because the WAL is being reopened, and returns the client reads.
    pub(crate) fn abandon(&mut self) -> Vec<PendingRead> {
        (self.client_reads, self.client_bytes, self.repair_reads) = (0, 0, 0);
        let in_flight =
            std::mem::take(&mut self.in_flight).into_values().filter_map(|purpose| match purpose {
                ReadPurpose::Client { request, .. } => Some(request),
                _ => None,
            });
        in_flight
            .chain(self.archived.abandon())
            .chain(std::mem::take(&mut self.client_queues).into_iter().flatten().map(|(_, request)| request))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::{ConsistencyLevel, WaitPolicy};

    const PARTITION: PartitionId = PartitionId(0);
    const NOW: Monotonic = Monotonic(1);

    fn read(bytes_max: usize) -> PendingRead {
        PendingRead {
            bytes_max,
            ..PendingRead::new(NOW, ReplyTo::Node, ConsistencyLevel::Local, WaitPolicy::NONE)
        }
    }

    #[test]
    fn client_reads_leave_slots_for_peers_and_state_machines() {
        let mut reads = ReadScheduler::new(0);
        let started: Vec<_> =
            std::iter::from_fn(|| reads.start_for_client(PARTITION, read(1)).ok()).collect();
        assert_eq!(started.len(), CLIENT_READS_MAX);
        let other_reads =
            std::iter::from_fn(|| reads.start(ReadPurpose::Apply { partition: PARTITION })).count();
        assert_eq!(other_reads, READS_MAX - CLIENT_READS_MAX);
        assert!(reads.finish(started[0]).is_some() && reads.start_for_client(PARTITION, read(1)).is_ok());
    }

    #[test]
    fn reaching_tick_limit_schedules_another_tick() {
        let mut reads = ReadScheduler::new(0);
        let load = WalLoad::default();
        (0..2).for_each(|_| reads.enqueue(PARTITION, read(1)).unwrap());
        // The first tick leaves a read in the queue, so another tick is due immediately. The second tick leaves none.
        for expected_deadline in [Some(NOW), None] {
            reads.begin_tick();
            assert!(reads.dequeue().is_some());
            reads.record_served(TICK_BYTES_MAX);
            assert!(reads.dequeue().is_none());
            assert_eq!(reads.deadline(&load, NOW), expected_deadline);
        }
    }

    #[test]
    fn peer_read_waits_for_sweep() {
        let mut reads = ReadScheduler::new(0);
        let load = WalLoad::default();
        let start = |reads: &mut ReadScheduler, peer, urgent| {
            reads.start_for_peer(&load, NOW, (PARTITION, NodeId(peer)), 100, urgent, || Lsn(0)).is_some()
        };
        assert!(!start(&mut reads, 2, false));
        assert_eq!(reads.deadline(&load, NOW), Some(NOW));
        let mut admitted = Vec::new();
        reads.sweep(&load, NOW, |id| admitted.push(id));
        assert_eq!(admitted, [PARTITION]);
        assert!(start(&mut reads, 2, false) && !start(&mut reads, 2, false));
        assert_eq!(reads.deadline(&load, NOW), None, "one read for the peer is in flight");
    }

    /// Regression test: urgent reads bypassed the sweep, so each of them read entire blocks and the peer never caught
    /// up.
    #[test]
    fn urgent_read_stays_in_sweep_and_ignores_rate_limit() {
        let mut reads = ReadScheduler::new(1);
        let mut load = WalLoad::default();
        let peer = NodeId(2);
        // The WAL is being written, so the limit of one byte per second applies, and the peer has far exceeded it.
        load.observe(NOW, 1);
        reads.charge(&load, NOW, peer, 1 << 20);
        let start = |reads: &mut ReadScheduler, id, urgent| {
            reads
                .start_for_peer(&load, NOW, (PartitionId(id), peer), 100, urgent, || Lsn(0))
                .map(|(_, _, locality)| locality)
        };
        assert!(start(&mut reads, 0, false).is_none() && reads.deadline(&load, NOW) > Some(NOW));
        assert!(start(&mut reads, 1, true).is_none() && reads.deadline(&load, NOW) == Some(NOW));
        reads.sweep(&load, NOW, |_| {});
        for (id, urgent) in [(0, false), (1, true)] {
            assert!(start(&mut reads, id, urgent).is_some_and(|locality| locality.nearby_partitions == 1));
        }
        assert!(reads.catch_up.next_at(peer) <= NOW, "urgent reads do not delay later reads");
    }
}
