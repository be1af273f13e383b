//! A leader's state for sending entries: the disk reads for peers that lag beyond the tail cache, and how long entries
//! have waited for a quorum.
//!
//! The protocol decides which entries a peer gets. At most one read per peer is in flight.

use super::Context;
use super::log_writer::encode_record;
use crate::model::transport::PeerBody;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::time::Duration;
use tidelog_consensus::{ImmediateMessage, Message, Observation, Replica, SnapshotPoint};
use tidelog_types::memory::LazyBox;
use tidelog_types::{Index, Monotonic, NodeId, PartitionId, RecordHeader, RecordKind};
use tidelog_wal::RecordRange;

/// A partition that has a working quorum commits its entries within this time.
const COMMIT_STALL_THRESHOLD: Duration = Duration::from_millis(100);

/// A disk read for a peer that lags beyond the tail cache.
#[derive(Debug)]
enum Fetch {
    Reading,
    Ready(RecordRange),
}

/// The sending side of one replica.
#[derive(Debug, Default)]
pub(super) struct Replicator {
    fetches: LazyBox<BTreeMap<NodeId, Fetch>>,
    /// The leader's high-water mark while it has entries above it, and the time since which it has not moved.
    uncommitted: Option<(Index, Monotonic)>,
}

impl Replicator {
    /// Returns the records that were read for a peer, if they begin at `first` and end at or before `last`. Otherwise,
    /// unless a read is in flight, calls `begin_read`, which returns whether it has started one.
    pub(super) fn take_or_read(
        &mut self,
        peer: NodeId,
        (first, last): (Index, Index),
        begin_read: impl FnOnce() -> bool,
    ) -> Option<RecordRange> {
        let is_reading = match self.fetches.remove(&peer) {
            Some(Fetch::Ready(range)) if range.first == first && range.last <= last => return Some(range),
            Some(Fetch::Reading) => true,
            _ => begin_read(),
        };
        if is_reading {
            self.fetches.insert(peer, Fetch::Reading);
        }
        None
    }

    /// Handles a completed disk read for a peer.
    pub(super) fn on_read(&mut self, peer: NodeId, range: Option<RecordRange>) {
        if let Some(fetch) = self.fetches.get_mut(&peer)
            && matches!(fetch, Fetch::Reading)
        {
            match range {
                Some(range) => *fetch = Fetch::Ready(range),
                None => {
                    self.fetches.remove(&peer);
                }
            }
        }
    }

    /// Drops records that were read for peers but could not be sent; they are read again later. Keeping them would
    /// cost memory for each partition and peer.
    #[inline]
    pub(super) fn drop_unsent(&mut self) {
        if let Some(fetches) = self.fetches.allocated_mut().filter(|fetches| !fetches.is_empty()) {
            fetches.retain(|_, fetch| matches!(fetch, Fetch::Reading));
        }
    }

    /// Discards the read for a peer whose channel has changed.
    pub(super) fn discard_read(&mut self, peer: NodeId) {
        if let Some(fetches) = self.fetches.allocated_mut() {
            fetches.remove(&peer);
        }
    }

    /// Discards all reads, because the log or the leadership has changed.
    pub(super) fn discard_all_reads(&mut self) {
        self.fetches = LazyBox::NONE;
    }

    /// Tracks since when the high-water mark has not moved although the log continues up to `last`.
    pub(super) fn observe_commits(&mut self, now: Monotonic, high_water: Index, last: Index) {
        let unchanged = self.uncommitted.filter(|(mark, _)| *mark == high_water);
        self.uncommitted = (last > high_water).then(|| unchanged.unwrap_or((high_water, now)));
    }

    /// Records that this replica has no followers, so no entry waits for one.
    pub(super) fn clear_uncommitted(&mut self) {
        self.uncommitted = None;
    }

    /// The time since which entries have waited for a quorum without any progress.
    pub(super) fn uncommitted_since(&self) -> Option<Monotonic> {
        self.uncommitted.map(|(_, since)| since)
    }

    /// Whether entries have waited for a quorum for a long time. A lagging peer may be the one that the quorum needs,
    /// so disk reads for it then do not yield to log writes.
    pub(super) fn is_commit_stalled(&self, now: Monotonic) -> bool {
        self.uncommitted.is_some_and(|(_, since)| now.since(since) >= COMMIT_STALL_THRESHOLD)
    }

    /// Frees unused memory.
    pub(super) fn shrink(&mut self) {
        self.fetches.shrink_if(BTreeMap::is_empty);
    }
}

/// The records that one peer has just been sent from the tail cache. The next peer usually needs the same ones.
#[derive(Default)]
pub(super) struct SharedRange(Option<RecordRange>);

impl SharedRange {
    #[inline]
    pub(super) fn offer(&mut self, range: &RecordRange) {
        let buffers = match &range.buffers[..] {
            [buffer] => [buffer.clone()].into(),
            _ => range.buffers.clone(),
        };
        self.0 = Some(RecordRange { buffers, ..*range });
    }

    /// Takes the records, if they are exactly `first ..= last` and at most `bytes_max` long.
    #[inline]
    pub(super) fn take(&mut self, (first, last): (Index, Index), bytes_max: usize) -> Option<RecordRange> {
        self.0.take_if(|range| range.first == first && range.last == last && range.bytes <= bytes_max)
    }
}

/// Sends a peer this log's snapshot point, or notifies it that it needs a snapshot.
pub(super) fn send_snapshot_point(
    cx: &mut Context<'_>,
    replica: &mut Replica,
    peer: NodeId,
    (message, snapshot_point): (ImmediateMessage, Option<SnapshotPoint>),
) {
    let id = replica.status().partition;
    let Some(to) = replica.configuration().member(peer) else { return };
    match &snapshot_point {
        Some(snapshot_point) => tracing::info!(
            partition = %id, %peer, first = %snapshot_point.start().index.next(),
            "a follower needs entries that this log has removed: its log will restart after them"
        ),
        None => tracing::debug!(partition = %id, %peer, "a follower needs a snapshot"),
    }
    let records = snapshot_point
        .iter()
        .map(|snapshot_point| snapshot_point_record(cx.cluster, id, snapshot_point))
        .collect();
    if !cx.send(replica, to, PeerBody::Raft(Message::Immediate(message)), records) {
        replica.observe(cx.clock.now, Observation::ChannelDown(peer));
        replica.observe(cx.clock.now, Observation::ChannelUp(peer));
    }
}

/// Encodes a snapshot point as the record that carries it to a peer.
pub(super) fn snapshot_point_record(cluster: u32, id: PartitionId, snapshot_point: &SnapshotPoint) -> Bytes {
    let (payload, start) = (snapshot_point.encode(), snapshot_point.start());
    let header = RecordHeader {
        index: start.index,
        generation: start.generation,
        cluster,
        payload_len: u32::try_from(payload.len()).expect("a snapshot point is pruned to fit in one record"),
        payload_crc: tidelog_types::checksum(&payload),
        ..RecordHeader::new(RecordKind::SnapshotPoint, id)
    };
    encode_record(&header, &payload)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::testing::entry_range;

    const PEER: NodeId = NodeId(2);
    const RANGE: (Index, Index) = (Index(5), Index(9));

    #[test]
    fn peer_has_one_read_and_gets_only_requested_range() {
        let mut replicator = Replicator::default();
        assert!(replicator.take_or_read(PEER, RANGE, || true).is_none());
        assert!(replicator.take_or_read(PEER, RANGE, || panic!("a second read")).is_none());
        replicator.on_read(PEER, Some(entry_range(4, 9)));
        assert!(replicator.take_or_read(PEER, RANGE, || true).is_none());
        replicator.on_read(PEER, Some(entry_range(5, 7)));
        assert_eq!(replicator.take_or_read(PEER, RANGE, || false).map(|range| range.last), Some(Index(7)));
    }

    #[test]
    fn records_read_before_truncation_are_not_sent() {
        let mut replicator = Replicator::default();
        replicator.take_or_read(PEER, RANGE, || true);
        replicator.discard_all_reads();
        replicator.on_read(PEER, Some(entry_range(5, 9)));
        assert!(replicator.take_or_read(PEER, RANGE, || false).is_none());
    }

    #[test]
    fn commit_is_stalled_only_while_high_water_is_stuck() {
        let (mut replicator, late) = (Replicator::default(), Monotonic(0).after(COMMIT_STALL_THRESHOLD));
        replicator.observe_commits(Monotonic(0), Index(3), Index(5));
        replicator.observe_commits(late, Index(3), Index(6));
        assert!(replicator.is_commit_stalled(late));
        replicator.observe_commits(late, Index(4), Index(6));
        assert!(!replicator.is_commit_stalled(late));
    }

    #[test]
    fn range_is_shared_only_on_exact_match() {
        let (mut shared, offered) = (SharedRange::default(), crate::replica::testing::entry_range(3, 5));
        shared.offer(&offered);
        let mut take = |first, last, bytes_max| {
            shared.take((Index(first), Index(last)), bytes_max).map(|range| range.buffers)
        };
        for (first, last) in [(2, 5), (4, 5), (3, 4), (3, 6)] {
            assert_eq!(take(first, last, usize::MAX), None);
        }
        assert_eq!(take(3, 5, offered.bytes - 1), None);
        assert_eq!(take(3, 5, offered.bytes), Some(offered.buffers));
    }
}
