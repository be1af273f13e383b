//! A leader's state for sending entries: the disk reads for peers that lag beyond the tail cache, and how long entries
//! have waited for a quorum.
//!
//! The consensus protocol decides which entries a peer gets. At most one read per peer is in flight.

use super::heartbeats::{HeartbeatState, Heartbeats};
use std::collections::BTreeMap;
use std::time::Duration;
use tidelog_consensus::Replica;
use tidelog_types::memory::LazyBox;
use tidelog_types::{Index, Monotonic, NodeId, PartitionId};
use tidelog_wal::RecordRange;

/// A partition that has a working quorum commits its entries within this time.
const COMMIT_STUCK_AFTER: Duration = Duration::from_millis(100);

/// A disk read for a peer that lags beyond the tail cache.
#[derive(Debug)]
enum PeerRead {
    Reading,
    Ready(RecordRange),
}

/// What a replica remembers about its peers outside the protocol.
#[derive(Debug, Default)]
pub(crate) struct Replicator {
    peer_reads: LazyBox<BTreeMap<NodeId, PeerRead>>,
    /// The leader's high-water mark while it has entries above it, and the time since which it has not moved.
    commit_wait: Option<(Index, Monotonic)>,
    heartbeats: HeartbeatState,
}

impl Replicator {
    #[inline]
    pub(crate) fn heartbeats<'a>(&'a mut self, id: PartitionId, replica: &'a mut Replica) -> Heartbeats<'a> {
        self.heartbeats.of(id, replica)
    }

    /// Returns the records that were read for a peer, if they begin at `first` and end at or before `last`. Otherwise,
    /// unless a read is in flight, calls `begin_read`, which returns whether it has started one.
    pub(super) fn take_or_read(
        &mut self,
        peer: NodeId,
        (first, last): (Index, Index),
        begin_read: impl FnOnce() -> bool,
    ) -> Option<RecordRange> {
        let is_reading = match self.peer_reads.remove(&peer) {
            Some(PeerRead::Ready(range)) if range.first == first && range.last <= last => return Some(range),
            Some(PeerRead::Reading) => true,
            _ => begin_read(),
        };
        if is_reading {
            self.peer_reads.insert(peer, PeerRead::Reading);
        }
        None
    }

    /// Handles a completed disk read for a peer. `range` is `None` if the read has returned no records.
    pub(crate) fn on_read(&mut self, peer: NodeId, range: Option<RecordRange>) {
        if let Some(peer_read) = self.peer_reads.get_mut(&peer)
            && matches!(peer_read, PeerRead::Reading)
        {
            match range {
                Some(range) => *peer_read = PeerRead::Ready(range),
                None => {
                    self.peer_reads.remove(&peer);
                }
            }
        }
    }

    /// Drops records that were read for peers but could not be sent; they are read again later. Keeping them would
    /// cost memory for each partition and peer.
    #[inline]
    pub(super) fn drop_unsent(&mut self) {
        if let Some(peer_reads) = self.peer_reads.allocated_mut().filter(|peer_reads| !peer_reads.is_empty())
        {
            peer_reads.retain(|_, peer_read| matches!(peer_read, PeerRead::Reading));
        }
    }

    /// Discards the read for a peer whose channel has opened or closed.
    pub(crate) fn discard_read(&mut self, peer: NodeId) {
        if let Some(peer_reads) = self.peer_reads.allocated_mut() {
            peer_reads.remove(&peer);
        }
    }

    /// Discards all reads, because the log or the leadership has changed.
    pub(crate) fn discard_all_reads(&mut self) {
        self.peer_reads = LazyBox::NONE;
    }

    /// Tracks since when the high-water mark has not moved although the log continues up to `last`.
    pub(super) fn observe_commits(&mut self, now: Monotonic, high_water: Index, last: Index) {
        let ongoing_wait = self.commit_wait.filter(|(mark, _)| *mark == high_water);
        self.commit_wait = (last > high_water).then(|| ongoing_wait.unwrap_or((high_water, now)));
    }

    /// Records that this replica has no followers, so no entry waits for one.
    pub(super) fn clear_uncommitted(&mut self) {
        self.commit_wait = None;
    }

    /// The time since which entries have waited for a quorum without any progress.
    pub(crate) fn uncommitted_since(&self) -> Option<Monotonic> {
        self.commit_wait.map(|(_, since)| since)
    }

    /// Whether entries have waited for a quorum for a long time. A lagging peer may be the one that the quorum needs,
    /// so disk reads for it then do not yield to log writes.
    pub(super) fn is_commit_stuck(&self, now: Monotonic) -> bool {
        self.commit_wait.is_some_and(|(_, since)| now.since(since) >= COMMIT_STUCK_AFTER)
    }

    /// Frees unused memory.
    pub(crate) fn shrink(&mut self) {
        self.peer_reads.shrink_if(BTreeMap::is_empty);
    }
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
        assert!(replicator.take_or_read(PEER, RANGE, || panic!("a read is already in flight")).is_none());
        // These records begin at the wrong index, so they are discarded and another read begins.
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
    fn commit_is_stuck_only_while_high_water_is_stuck() {
        let mut replicator = Replicator::default();
        let stuck_at = Monotonic(0).after(COMMIT_STUCK_AFTER);
        replicator.observe_commits(Monotonic(0), Index(3), Index(5));
        replicator.observe_commits(stuck_at, Index(3), Index(6));
        assert!(replicator.is_commit_stuck(stuck_at));
        replicator.observe_commits(stuck_at, Index(4), Index(6));
        assert!(!replicator.is_commit_stuck(stuck_at));
    }
}
