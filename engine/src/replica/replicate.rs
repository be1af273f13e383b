//! Sending entries from a leader to its peers: from the tail cache, or from disk for peers that are behind.

use super::{Context, PartitionReplica};
use crate::model::transport::PeerBody;
use std::time::Duration;
use tidelog_consensus::{Free, Message, Outgoing};
use tidelog_types::limits::APPEND_BYTES_MAX;
use tidelog_types::{Index, Lsn, Monotonic, NodeId, PartitionId};
use tidelog_wal::Run;

/// A partition that has a majority commits its entries within this time.
const COMMITS_WITHIN: Duration = Duration::from_millis(100);

/// A disk read for a peer that the tail cache no longer serves.
#[derive(Debug)]
pub(super) enum Fetch {
    Reading,
    Ready(Run),
}

impl PartitionReplica {
    /// Sends each peer the entries that it lacks and that the WAL has frozen. Returns whether further entries wait only
    /// for the WAL's next batch.
    pub(crate) fn pump(&mut self, cx: &mut Context<'_>) -> bool {
        // One read-index request serves all reads that came in this turn.
        if let Some(Outgoing { to, message }) = self.replica.take_question(cx.clock) {
            self.send(cx, to, PeerBody::Raft(Message::Free(message)), vec![]);
        }
        if !self.replica.is_leader() || self.is_alone() {
            self.uncommitted = None;
            return false;
        }
        let id = self.id;
        let frozen = cx.wal.sequenced(id);
        self.look_at_commits(cx.clock.now);
        let urgent = self.lacks_majority(cx.clock.now);
        let waits = self.read_again_at.is_some();
        for at in 0..self.replica.peers().len() {
            let Some(&peer) = self.replica.peers().get(at) else { break };
            self.pump_base(cx, peer);
            loop {
                let mut carried: Option<Run> = None;
                let fetches = &mut self.fetches;
                let lost = self.replica.next_for(peer).and_then(|first| self.replica.damaged_from(first));
                let append = self.replica.take_append(cx.clock, peer, &mut |first, last, budget| {
                    let last = last.min(frozen);
                    // Damaged entries are sent only after their repair.
                    let last = lost
                        .map_or(last, |lost| if lost <= first { Index::ZERO } else { last.min(lost.prev()) });
                    let bytes_max = APPEND_BYTES_MAX
                        .min(cx.transport.room(peer, self.id))
                        .min(usize::try_from(budget).unwrap_or(usize::MAX));
                    if first > last || bytes_max == 0 {
                        return None;
                    }
                    let run = cx.wal.cached(id, first, last, bytes_max).or_else(|| {
                        match fetches.remove(&peer) {
                            Some(Fetch::Ready(run)) if run.first == first && run.last <= last => Some(run),
                            Some(Fetch::Reading) => {
                                fetches.insert(peer, Fetch::Reading);
                                None
                            }
                            _ if waits => None,
                            _ => {
                                if begin_read(cx, (id, peer), (first, last), bytes_max, urgent) {
                                    fetches.insert(peer, Fetch::Reading);
                                }
                                None
                            }
                        }
                    })?;
                    let fits = (run.last, run.bytes as u64);
                    carried = Some(run);
                    Some(fits)
                });
                let Some(append) = append else { break };
                let records = match carried {
                    Some(run) if append.count > 0 => {
                        assert!(
                            run.first == append.prev.index.next()
                                && run.last == append.prev.index.plus(append.count),
                            "an append names the entries that it carries"
                        );
                        run.pieces
                    }
                    _ => {
                        assert!(append.count == 0, "entries without bytes");
                        vec![]
                    }
                };
                let Some(to) = self.replica.member_of(peer) else { break };
                if !self.send(cx, to, PeerBody::Raft(Message::Free(Free::Append(append))), records) {
                    // The message was dropped. The replica must not wait for the answer, and restarts with a probe.
                    self.replica.peer_down(cx.clock, peer);
                    self.replica.peer_up(cx.clock, peer);
                    break;
                }
            }
            self.drop_unsent(peer);
        }
        self.replica.marks().last > frozen
    }

    /// Notes since when the commit index has not moved although there are entries above it.
    fn look_at_commits(&mut self, now: Monotonic) {
        let marks = self.replica.marks();
        let before = self.uncommitted.filter(|(mark, _)| *mark == marks.high_water);
        self.uncommitted = (marks.last > marks.high_water).then(|| before.unwrap_or((marks.high_water, now)));
    }

    /// Whether entries have waited for a majority for long. A peer that is behind may be the one that is missing, so
    /// its reads do not give way to the log.
    pub(crate) fn lacks_majority(&self, now: Monotonic) -> bool {
        self.uncommitted.is_some_and(|(_, since)| now.since(since) >= COMMITS_WITHIN)
    }

    /// Drops records that were read for a peer but could not be sent; they are read again later. Keeping them would
    /// cost memory for each partition and peer.
    fn drop_unsent(&mut self, peer: NodeId) {
        if matches!(self.fetches.get(&peer), Some(Fetch::Ready(_))) {
            self.fetches.remove(&peer);
        }
    }

    /// Handles a completed disk read for a peer.
    pub(crate) fn fetched(&mut self, peer: NodeId, run: Option<Run>) {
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
}

/// Starts a disk read for a peer. Returns `false` if the partition was queued instead. An `urgent` read waits neither
/// for its turn nor for the rate limit.
fn begin_read(
    cx: &mut Context<'_>,
    (id, peer): (PartitionId, NodeId),
    (first, last): (Index, Index),
    bytes_max: usize,
    urgent: bool,
) -> bool {
    let position = || cx.wal.position_of(id, first).unwrap_or(Lsn(0));
    let started = cx.reads.start_for_peer(cx.load, cx.clock.now, (id, peer), bytes_max, urgent, position);
    let Some((read, bytes, sweep)) = started else { return false };
    cx.wal.read_in_sweep(cx.io, read, id, first, last, bytes, sweep);
    true
}
