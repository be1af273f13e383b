//! [`EntrySender`]: sends a leader's entries and snapshot points to its followers.
//!
//! - **Entries** are sent from the tail cache, or from disk for lagging peers. A completed read of the disk touches
//!   the replica (`Replicas::on_read_completed`), whose next poll sends the entries.
//! - **Snapshot points** are sent to a follower whose next entries this log has removed. A snapshot point is one
//!   record, so it is verified like an entry, and it counts as bulk data in flight.

use super::replicator::Replicator;
use crate::model::transport::PeerBody;
use crate::replica::apply::Applier;
use crate::replica::ports::{LogReader, Peers};
use crate::replica::records::snapshot_point_record;
use crate::replica::write::leads_to_deletion;
use crate::services::Liveness;
use tidelog_consensus::{ImmediateMessage, Member, Message, Observation, Replica, SnapshotPoint};
use tidelog_io::BufferList;
use tidelog_types::limits::{APPEND_BYTES_MAX, LARGE_PAYLOAD_BYTES};
use tidelog_types::{Clock, Index, NodeId, PartitionId};
use tidelog_wal::RecordRange;

/// Connects the [`Replicator`] to the protocol, the peers and the WAL for one call.
pub(crate) struct EntrySender<'a> {
    pub(crate) id: PartitionId,
    pub(crate) replicator: &'a mut Replicator,
    pub(crate) replica: &'a mut Replica,
    pub(crate) applier: &'a Applier,
    pub(crate) log: LogReader<'a>,
    pub(crate) peers: Peers<'a>,
    pub(crate) clock: Clock,
    pub(crate) cluster_tag: u32,
    /// Whether a disk read may start. Otherwise only cached entries are sent.
    pub(crate) may_read: bool,
}

impl EntrySender<'_> {
    /// Sends each peer the entries that it is missing and that are [readable](tidelog_wal::Wal::readable). Returns the
    /// last readable entry if further entries wait for the WAL's next batch.
    ///
    /// With `leader_first`, only durable entries are sent, so that a peer's copy that is torn by a power loss can be
    /// repaired from this node.
    #[inline]
    pub(crate) fn replicate(&mut self, liveness: &mut Liveness, leader_first: bool) -> Option<Index> {
        // One read-index request serves all reads that arrived in this event-loop iteration.
        if let Some(request) = self.replica.take_read_index_request(self.clock) {
            self.peers.send_immediate(self.replica, request);
        }
        if !self.replica.is_leader() || self.replica.is_sole_member() {
            self.replicator.clear_uncommitted();
            return None;
        }
        let id = self.id;
        if id == PartitionId::CORE {
            // The other nodes start the replicas of a new log only once they know that its creation is committed, so
            // send the high-water mark right away.
            self.replicator.heartbeats(id, self.replica).take_watermarks(|node, watermarks| {
                liveness.queue_leader_marks(node, watermarks);
                liveness.request_heartbeat(id);
            });
        }
        let last_readable = self.log.wal().readable(id);
        let watermarks = self.replica.watermarks();
        self.replicator.observe_commits(self.clock.now, watermarks.high_water, watermarks.last);
        let last_sendable = if leader_first { last_readable.min(watermarks.durable) } else { last_readable };
        if self.replica.leading_view().and_then(|leading| leading.next_recipient(0, last_sendable)).is_some()
        {
            self.send_to_peers(last_sendable);
        }
        self.replicator.drop_unsent();
        (watermarks.last > last_readable).then_some(last_readable)
    }

    /// Sends the peers their snapshot points, their probes (appends that find out where a peer's log matches this log),
    /// and the entries up to `last_sendable`.
    fn send_to_peers(&mut self, last_sendable: Index) {
        // A slot is a peer's position in `Replica::peers`.
        let id = self.id;
        let mut next_slot = 0;
        let mut shared_range = SharedRange::default();
        while let Some((slot, to, next_index)) =
            self.replica.leading_view().and_then(|leading| leading.next_recipient(next_slot, last_sendable))
        {
            let peer = to.node;
            next_slot = slot + 1;
            if let Some(mut leading) = self.replica.leading()
                && let Some(offer) =
                    leading.take_snapshot_point(self.clock, peer, || self.peers.send_capacity(peer, id) > 0)
            {
                self.send_snapshot_point(peer, offer);
            }
            // Corrupt entries are sent only after they are repaired.
            let last_sendable_intact = self
                .replica
                .log()
                .corrupt_from(next_index)
                .map_or(last_sendable, |corrupt| last_sendable.min(corrupt.prev()));
            let has_more_peers = next_slot < self.replica.peers().len();
            let mut payload = None;
            let append = self.replica.take_append(self.clock, peer, &mut |first, last, budget_bytes| {
                let last = last.min(last_sendable_intact);
                let capacity = self.peers.append_capacity(peer, id);
                let bytes_max =
                    APPEND_BYTES_MAX.min(capacity).min(usize::try_from(budget_bytes).unwrap_or(usize::MAX));
                if first > last || bytes_max == 0 {
                    return None;
                }
                payload = shared_range
                    .take((first, last), bytes_max)
                    .or_else(|| self.log.wal().cached(id, first, last, bytes_max));
                // The channel is full, except for the room that it reserves for small appends. A large entry or a
                // lagging peer must wait.
                if capacity < LARGE_PAYLOAD_BYTES
                    && payload.as_ref().is_none_or(|range| range.bytes > capacity)
                {
                    payload = None;
                    return None;
                }
                match &payload {
                    Some(range) if has_more_peers => shared_range.offer(range),
                    Some(_) => {}
                    None => {
                        let is_urgent = self.replicator.is_commit_stuck(self.clock.now);
                        let start_read = || {
                            self.may_read
                                && self.log.read_for_peer(
                                    self.clock.now,
                                    (id, peer),
                                    (first, last),
                                    bytes_max,
                                    is_urgent,
                                )
                        };
                        payload = self.replicator.take_or_read(peer, (first, last), start_read);
                    }
                }
                payload.as_ref().map(|range| (range.last, range.bytes as u64))
            });
            let Some(mut append) = append else { continue };
            if id == PartitionId::CORE {
                append.frees_space |=
                    leads_to_deletion(self.applier.core_machine(), self.replica.log(), &append);
            }
            let last = append.prev.index.plus(append.count);
            let records = match payload {
                Some(range) => {
                    assert!(
                        range.first == append.prev.index.next() && range.last == last,
                        "an append must describe exactly the entries that it carries"
                    );
                    range.buffers
                }
                None => {
                    assert!(append.count == 0, "an append without records must have no entries");
                    BufferList::new()
                }
            };
            if self.send(to, ImmediateMessage::Append(append), records) && last < last_sendable {
                next_slot = slot; // this peer may accept more
            }
        }
    }

    /// Sends a peer this log's snapshot point, or notifies it that it needs a snapshot.
    fn send_snapshot_point(
        &mut self,
        peer: NodeId,
        (message, snapshot_point): (ImmediateMessage, Option<SnapshotPoint>),
    ) {
        let id = self.id;
        let Some(to) = self.replica.configuration().member(peer) else { return };
        match &snapshot_point {
            Some(snapshot_point) => tracing::info!(
                partition = %id, %peer, first = %snapshot_point.start().index.next(),
                "a follower needs entries that this log has removed: its log will restart after them"
            ),
            None => tracing::debug!(partition = %id, %peer, "a follower needs a snapshot"),
        }
        let records = snapshot_point
            .iter()
            .map(|snapshot_point| snapshot_point_record(self.cluster_tag, id, snapshot_point))
            .collect();
        self.send(to, message, records);
    }

    /// Sends a message, and returns whether it was queued. If it was dropped, the channel is reset, so that the
    /// protocol does not wait for the response and restarts with a probe.
    #[inline]
    fn send(&mut self, to: Member, message: ImmediateMessage, records: BufferList) -> bool {
        let is_queued =
            self.peers.send(self.replica, to, PeerBody::Raft(Message::Immediate(message)), records);
        if !is_queued {
            self.replica.observe(self.clock.now, Observation::ChannelDown(to.node));
            self.replica.observe(self.clock.now, Observation::ChannelUp(to.node));
        }
        is_queued
    }
}

/// The records that one peer has just been sent from the tail cache. The next peer usually needs the same ones.
#[derive(Default)]
struct SharedRange(Option<RecordRange>);

impl SharedRange {
    /// Keeps the records for the next peer. This shares their buffers and copies no bytes.
    #[inline]
    fn offer(&mut self, range: &RecordRange) {
        let buffers = match &range.buffers[..] {
            [buffer] => [buffer.clone()].into(),
            _ => range.buffers.clone(),
        };
        self.0 = Some(RecordRange { buffers, ..*range });
    }

    /// Takes the records, if they are exactly `first ..= last` and at most `bytes_max` long.
    #[inline]
    fn take(&mut self, (first, last): (Index, Index), bytes_max: usize) -> Option<RecordRange> {
        self.0.take_if(|range| range.first == first && range.last == last && range.bytes <= bytes_max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::testing::entry_range;

    #[test]
    fn range_is_shared_only_on_exact_match() {
        let mut shared_range = SharedRange::default();
        let offered = entry_range(3, 5);
        shared_range.offer(&offered);
        let mut take = |first, last, bytes_max| {
            shared_range.take((Index(first), Index(last)), bytes_max).map(|range| range.buffers)
        };
        for (first, last) in [(2, 5), (4, 5), (3, 4), (3, 6)] {
            assert_eq!(take(first, last, usize::MAX), None);
        }
        assert_eq!(take(3, 5, offered.bytes - 1), None);
        assert_eq!(take(3, 5, offered.bytes), Some(offered.buffers));
    }
}
