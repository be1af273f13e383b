//! Snapshot transfers between replicas: when a replica needs one, which one a peer can use, and how a received one is
//! installed.
//!
//! The shard moves the bytes (`crate::snapshot`). A replica retains its log for a peer that has asked for a snapshot:
//! while the snapshot is taken, while it is sent, and until the peer has nearly caught up. This takes long for a large
//! state, so the limits are those of a pin.

use super::log_writes::Source;
use super::{Context, Machine, PartitionReplica};
use crate::model::state_machine::{SnapshotView, StateMachine};
use crate::model::transport::{PeerBody, SnapshotMessage};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::time::Duration;
use tidelog_consensus::{Member, SnapshotMeta};
use tidelog_types::{Index, Monotonic, NodeId, PartitionId, Position};

/// The time for which a snapshot is kept for a peer after its last request.
const KEPT_FOR: Duration = Duration::from_secs(10);

/// A partition's answer to a request to begin a snapshot.
pub(crate) enum Beginning {
    /// The snapshot has begun, from this input.
    From(Begun),
    /// Nothing was applied since the snapshot that covers this position.
    Same(Position),
    /// The snapshot cannot begin right now.
    Later,
    /// The partition has no state machine.
    Never,
    /// The state machine returned an error.
    Failed(String),
}

/// The input of a snapshot.
pub(crate) struct Begun {
    /// The last entry covered.
    pub(crate) covered: Position,
    /// The protocol's state of the log up to `covered`.
    pub(crate) base: Vec<u8>,
    /// The state machine's view.
    pub(crate) view: SnapshotView,
}

/// A state machine, and the snapshot to restore it from.
pub(crate) struct Restore {
    pub(crate) partition: PartitionId,
    pub(crate) covered: Position,
    pub(crate) machine: Box<dyn StateMachine>,
}

/// A peer's message about a snapshot, for the shard.
#[derive(Debug)]
pub(crate) struct Heard {
    pub(crate) partition: PartitionId,
    pub(crate) from: Member,
    pub(crate) message: SnapshotMessage,
    pub(crate) bytes: Bytes,
}

/// A peer that has asked for a snapshot.
#[derive(Clone, Copy, Debug)]
pub(super) struct Fetcher {
    /// The last entry that the peer's snapshot covers, or a lower bound if the snapshot is still to be taken.
    covered: Index,
    /// The time of its last request.
    asked: Monotonic,
}

/// The peers that have asked for a snapshot, and have not caught up since.
pub(super) type Fetchers = BTreeMap<NodeId, Fetcher>;

impl PartitionReplica {
    /// If this replica needs a peer's snapshot to catch up, returns the entry that the snapshot must at least cover.
    pub(crate) fn lacks_snapshot(&self) -> Option<Index> {
        if self.is_alone() || self.replica.is_leader() || self.is_restoring() {
            return None;
        }
        if self.replica.needs_snapshot() {
            return Some(self.replica.marks().high_water.next());
        }
        if let Some(stall) = self.stall() {
            return Some(stall.index);
        }
        // No replica has the entries that the state machine needs next.
        let machine = self.machine.as_ref().filter(|_| self.is_damaged())?;
        self.hopeless().filter(|lost| machine.applied < lost.last).map(|lost| lost.last)
    }

    /// Returns the replicas to ask for a snapshot, the leader first.
    pub(crate) fn snapshot_sources(&self) -> Vec<Member> {
        let mut sources = self.replica.helpers();
        let leader = self.replica.leader();
        sources.sort_by_key(|member| Some(member.node) != leader);
        sources
    }

    pub(crate) fn tell_of_snapshot(
        &self,
        cx: &mut Context<'_>,
        to: Member,
        message: SnapshotMessage,
        bytes: Vec<Bytes>,
    ) {
        self.send(cx, to, PeerBody::Snapshot(message), bytes);
    }

    /// Returns the snapshot for a peer that needs the entry `above` covered, or `None` if there is no usable one. A
    /// snapshot is usable only if the log continues right after it.
    pub(crate) fn snapshot_for(&mut self, now: Monotonic, to: NodeId, above: Index) -> Option<Position> {
        let covered = self.replica.snapshot();
        let goes_on = covered.index.next() >= self.replica.marks().low_water;
        if covered == Position::ZERO || covered.index < above || !goes_on {
            // The next snapshot is usable only if the log continues right after it.
            let waiting = self.fetchers.remove(&to).map(|fetcher| fetcher.covered);
            let next = waiting.filter(|at| *at > covered.index).or(self.applied());
            let next = next.filter(|at| *at > covered.index);
            self.fetchers.extend(next.map(|covered| (to, Fetcher { covered, asked: now })));
            return None;
        }
        self.fetchers.insert(to, Fetcher { covered: covered.index, asked: now });
        Some(covered)
    }

    /// Whether a peer fetches the current snapshot, or is about to. A newer snapshot would restart its transfer.
    pub(super) fn is_fetched(&self, now: Monotonic) -> bool {
        let own = self.replica.snapshot().index;
        let fetches = |fetcher: &Fetcher| fetcher.covered <= own && now.since(fetcher.asked) <= KEPT_FOR;
        self.fetchers.values().any(fetches) && self.may_keep_for_fetchers(own.next())
    }

    /// The peers that have asked for a snapshot, and the first entry that is kept for each.
    pub(super) fn kept_for_fetchers(&self, now: Monotonic) -> impl Iterator<Item = (NodeId, Index)> {
        self.fetchers.iter().filter_map(move |(node, of)| Some((*node, self.kept_for(*node, *of, now)?)))
    }

    /// Forgets the peers that have stopped asking and for which nothing is retained.
    pub(super) fn forget_fetchers(&mut self, now: Monotonic) {
        if !self.fetchers.is_empty() {
            let kept: Vec<NodeId> = self.kept_for_fetchers(now).map(|(node, _)| node).collect();
            self.fetchers.retain(|node, of| kept.contains(node) || now.since(of.asked) <= KEPT_FOR);
        }
    }

    /// Returns the first entry that is retained for a peer. Returns `None` if the peer is silent, too far behind, or so
    /// close that `retention.follower_bytes` is enough. Only a leader sees its progress after its last request.
    fn kept_for(&self, node: NodeId, fetcher: Fetcher, now: Monotonic) -> Option<Index> {
        let (keep, peer) = (&self.keep, self.replica.followers().find(|peer| peer.node == node));
        let patience = if peer.is_some() { KEPT_FOR.max(keep.follower_age) } else { KEPT_FOR };
        let follows = peer.filter(|peer| peer.matched >= fetcher.covered);
        let next = follows.map_or(fetcher.covered, |peer| peer.matched).next();
        let moved = follows.map_or(fetcher.asked, |peer| peer.moved);
        let is_close = follows.is_some() && self.replica.bytes_from(next) <= keep.follower_bytes;
        (!is_close && now.since(moved) <= patience && self.may_keep_for_fetchers(next)).then_some(next)
    }

    /// Whether the log from `first` on still exists and is within the limits.
    fn may_keep_for_fetchers(&self, first: Index) -> bool {
        let pin_bytes = if self.is_short_of_space() { 0 } else { self.keep.pin_bytes };
        first >= self.replica.marks().low_water
            && self.replica.bytes_from(first) <= pin_bytes.max(self.keep.follower_bytes)
    }

    /// Installs a snapshot from `from` that is complete on the disk, so that the log begins after it. The state machine
    /// is restored when that is durable. Returns `false` if the snapshot is obsolete.
    pub(crate) fn install(&mut self, cx: &mut Context<'_>, meta: &SnapshotMeta, from: NodeId) -> bool {
        let lacks = self.lacks_snapshot().is_some();
        if !lacks || !self.replica.install(cx.clock, meta, from, &mut cx.scratch.effects) {
            return false;
        }
        let covered = meta.position().index;
        if self.machine.as_ref().is_some_and(|machine| machine.applied < covered) {
            self.replaced = self.machine.replace(Box::new(Machine::away(covered)));
        }
        self.settle(cx, Source::None);
        true
    }

    /// Requests the restore of the state machine once an installed snapshot has taken effect.
    pub(super) fn note_installed(&self, cx: &mut Context<'_>) {
        if self.replaced.is_some() && !self.replica.is_marking() {
            cx.outbox.installed(self.id);
        }
    }

    /// The state machine that is to be restored from the snapshot.
    pub(crate) fn take_restore(&mut self) -> Option<Restore> {
        let machine = self.replaced.take()?.into_inner()?;
        Some(Restore { partition: self.id, covered: self.replica.snapshot(), machine })
    }
}
