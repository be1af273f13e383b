//! A leader's state for sending entries: the disk reads for peers that the tail cache no longer serves, and the time
//! for which entries have waited for a majority.
//!
//! The protocol decides which entries a peer gets. At most one read for each peer is in flight.

use super::Context;
use super::log_writer::record_of;
use crate::model::transport::PeerBody;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::time::Duration;
use tidelog_consensus::{Base, FreeMessage, Message, Observation, Replica};
use tidelog_types::memory::LazyBox;
use tidelog_types::{Index, Monotonic, NodeId, PartitionId, RecordHeader, RecordKind};
use tidelog_wal::RecordRun;

/// A partition that has a majority commits its entries within this time.
const COMMITS_WITHIN: Duration = Duration::from_millis(100);

/// A disk read for a peer that the tail cache no longer serves.
#[derive(Debug)]
enum Fetch {
    Reading,
    Ready(RecordRun),
}

/// The sending side of one replica.
#[derive(Debug, Default)]
pub(super) struct Replicator {
    fetches: LazyBox<BTreeMap<NodeId, Fetch>>,
    /// The leader's high-water mark while it has entries above it, and the time since which it has not moved.
    uncommitted: Option<(Index, Monotonic)>,
}

impl Replicator {
    /// Returns the records that were read for a peer, if they begin at `first` and end by `last`. Otherwise, unless a
    /// read is in flight, calls `begin_read`, which says whether it has started one.
    #[inline(never)]
    pub(super) fn take_run(
        &mut self,
        peer: NodeId,
        (first, last): (Index, Index),
        begin_read: impl FnOnce() -> bool,
    ) -> Option<RecordRun> {
        let is_reading = match self.fetches.remove(&peer) {
            Some(Fetch::Ready(run)) if run.first == first && run.last <= last => return Some(run),
            Some(Fetch::Reading) => true,
            _ => begin_read(),
        };
        if is_reading {
            self.fetches.insert(peer, Fetch::Reading);
        }
        None
    }

    /// Handles a completed disk read for a peer.
    pub(super) fn fetched(&mut self, peer: NodeId, run: Option<RecordRun>) {
        if let Some(fetch) = self.fetches.get_mut(&peer)
            && matches!(fetch, Fetch::Reading)
        {
            match run {
                Some(run) => *fetch = Fetch::Ready(run),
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
        if let Some(fetches) = self.fetches.used().filter(|fetches| !fetches.is_empty()) {
            fetches.retain(|_, fetch| matches!(fetch, Fetch::Reading));
        }
    }

    /// Forgets the read for a peer whose channel has changed.
    pub(super) fn forget(&mut self, peer: NodeId) {
        if let Some(fetches) = self.fetches.used() {
            fetches.remove(&peer);
        }
    }

    /// Forgets all reads, because the log or the leadership has changed.
    pub(super) fn forget_all(&mut self) {
        self.fetches = LazyBox::NONE;
    }

    /// Notes since when the high-water mark has not moved although the log goes on to `last`.
    pub(super) fn observe_commits(&mut self, now: Monotonic, high_water: Index, last: Index) {
        let before = self.uncommitted.filter(|(mark, _)| *mark == high_water);
        self.uncommitted = (last > high_water).then(|| before.unwrap_or((high_water, now)));
    }

    /// Notes that this replica leads no peers, so that no entry waits for one.
    pub(super) fn note_no_followers(&mut self) {
        self.uncommitted = None;
    }

    /// The time since which entries wait for a majority without any progress.
    pub(super) fn uncommitted_since(&self) -> Option<Monotonic> {
        self.uncommitted.map(|(_, since)| since)
    }

    /// Whether entries have waited for a majority for long. A peer that is behind may be the one that is missing, so
    /// its reads do not give way to the log.
    pub(super) fn lacks_majority(&self, now: Monotonic) -> bool {
        self.uncommitted.is_some_and(|(_, since)| now.since(since) >= COMMITS_WITHIN)
    }

    /// Frees unused memory.
    pub(super) fn shrink(&mut self) {
        self.fetches.shrink_if(BTreeMap::is_empty);
    }
}

/// The records that one peer has just got from the tail cache. The next peer usually needs the same ones.
#[derive(Default)]
pub(super) struct SharedRun(Option<RecordRun>);

impl SharedRun {
    #[inline]
    pub(super) fn offer(&mut self, run: &RecordRun) {
        let pieces = match &run.pieces[..] {
            [piece] => [piece.clone()].into(),
            _ => run.pieces.clone(),
        };
        self.0 = Some(RecordRun { pieces, ..*run });
    }

    /// Takes the records, if they are exactly `first ..= last` and have at most `bytes_max`.
    #[inline]
    pub(super) fn take(&mut self, (first, last): (Index, Index), bytes_max: usize) -> Option<RecordRun> {
        self.0.take_if(|run| run.first == first && run.last == last && run.bytes <= bytes_max)
    }
}

/// Sends a peer the base of this log, or tells it that it needs a snapshot.
#[cold]
pub(super) fn send_base(
    cx: &mut Context<'_>,
    replica: &mut Replica,
    peer: NodeId,
    (message, base): (FreeMessage, Option<Base>),
) {
    let id = replica.status().partition;
    let Some(to) = replica.configuration().member(peer) else { return };
    match &base {
        Some(base) => tracing::info!(
            partition = %id, %peer, first = %base.start().index.next(),
            "a follower needs entries that this log has removed: it is to begin behind them"
        ),
        None => tracing::debug!(partition = %id, %peer, "a follower needs a snapshot"),
    }
    let records = base.iter().map(|base| base_record(cx.cluster, id, base)).collect();
    if !cx.send(replica, to, PeerBody::Raft(Message::Free(message)), records) {
        replica.observe(cx.clock.now, Observation::ChannelDown(peer));
        replica.observe(cx.clock.now, Observation::ChannelUp(peer));
    }
}

/// Encodes a base as the record that carries it to a peer.
pub(super) fn base_record(cluster: u32, id: PartitionId, base: &Base) -> Bytes {
    let (payload, start) = (base.encode(), base.start());
    let header = RecordHeader {
        index: start.index,
        generation: start.generation,
        cluster,
        payload_len: u32::try_from(payload.len()).expect("it was made to fit"),
        payload_crc: tidelog_types::checksum(&payload),
        ..RecordHeader::new(RecordKind::Base, id)
    };
    record_of(&header, &payload)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::testing::run;

    const PEER: NodeId = NodeId(2);
    const WANTED: (Index, Index) = (Index(5), Index(9));

    #[test]
    fn a_peer_has_one_read_and_gets_only_the_records_that_it_wants() {
        let mut replicator = Replicator::default();
        assert!(replicator.take_run(PEER, WANTED, || true).is_none());
        assert!(replicator.take_run(PEER, WANTED, || panic!("a second read")).is_none());
        replicator.fetched(PEER, Some(run(4, 9)));
        assert!(replicator.take_run(PEER, WANTED, || true).is_none());
        replicator.fetched(PEER, Some(run(5, 7)));
        assert_eq!(replicator.take_run(PEER, WANTED, || false).map(|run| run.last), Some(Index(7)));
    }

    #[test]
    fn records_that_were_read_before_a_truncation_are_not_sent() {
        let mut replicator = Replicator::default();
        replicator.take_run(PEER, WANTED, || true);
        replicator.forget_all();
        replicator.fetched(PEER, Some(run(5, 9)));
        assert!(replicator.take_run(PEER, WANTED, || false).is_none());
    }

    #[test]
    fn a_majority_is_lacking_only_while_the_mark_stands_still() {
        let (mut replicator, late) = (Replicator::default(), Monotonic(0).after(COMMITS_WITHIN));
        replicator.observe_commits(Monotonic(0), Index(3), Index(5));
        replicator.observe_commits(late, Index(3), Index(6));
        assert!(replicator.lacks_majority(late));
        replicator.observe_commits(late, Index(4), Index(6));
        assert!(!replicator.lacks_majority(late));
    }

    #[test]
    fn a_run_is_shared_only_with_a_peer_that_takes_exactly_its_entries() {
        let (mut shared, offered) = (SharedRun::default(), crate::replica::testing::run(3, 5));
        shared.offer(&offered);
        let mut take = |first, last, bytes_max| {
            shared.take((Index(first), Index(last)), bytes_max).map(|run| run.pieces)
        };
        for (first, last) in [(2, 5), (4, 5), (3, 4), (3, 6)] {
            assert_eq!(take(first, last, usize::MAX), None);
        }
        assert_eq!(take(3, 5, offered.bytes - 1), None);
        assert_eq!(take(3, 5, offered.bytes), Some(offered.pieces));
    }
}
