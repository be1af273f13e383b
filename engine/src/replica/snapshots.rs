//! Snapshots between replicas: who needs one, which one is of use to a peer, and how a log
//! begins behind one that came.
//!
//! The shard moves the bytes (`crate::snapshot`). A replica keeps its snapshot, and its log behind that,
//! while a peer fetches it, within the bounds that hold for replicas that are behind.

use super::log_writes::Source;
use super::{Context, LocalReplica, Machine};
use crate::snapshot::Restore;
use crate::transport::{PeerBody, SnapshotMessage};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::time::Duration;
use tidelog_consensus::{Member, SnapshotMeta};
use tidelog_types::{Index, Monotonic, NodeId, PartitionId, Position};

/// For so long a snapshot is kept for a peer after it has asked.
const KEPT_FOR: Duration = Duration::from_secs(10);

/// A peer's message about a snapshot, for the shard.
#[derive(Debug)]
pub(crate) struct Heard {
    pub(crate) partition: PartitionId,
    pub(crate) from: Member,
    pub(crate) message: SnapshotMessage,
    pub(crate) bytes: Bytes,
}

/// The peers that fetch this replica's snapshot: the last entry covered, and when they asked last.
pub(super) type Fetchers = BTreeMap<NodeId, (Index, Monotonic)>;

impl LocalReplica {
    /// Whether only a snapshot of a peer brings this replica on: the entry that it must cover at least.
    pub(crate) fn lacks_snapshot(&self) -> Option<Index> {
        if self.is_alone() || self.replica.is_leader() || self.is_restoring() {
            return None;
        }
        if self.replica.needs_snapshot() {
            return Some(self.replica.marks().high_water.next());
        }
        // No replica has what the state machine needs next.
        let machine = self.machine.as_ref().filter(|_| self.is_damaged())?;
        self.hopeless().filter(|lost| machine.applied < lost.last).map(|lost| lost.last)
    }

    /// Whom to ask for a snapshot: the leader first.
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

    /// The snapshot for a peer that needs one which covers the entry `above`; none if there is none of use.
    /// The log goes on behind it.
    pub(crate) fn snapshot_for(&mut self, now: Monotonic, to: NodeId, above: Index) -> Option<Position> {
        let covered = self.replica.snapshot();
        let goes_on = covered.index.next() >= self.replica.marks().low_water;
        if covered == Position::ZERO || covered.index < above || !goes_on {
            self.fetchers.remove(&to);
            return None;
        }
        self.fetchers.insert(to, (covered.index, now));
        Some(covered)
    }

    /// A peer that fetches the present snapshot, if that and the log behind it are still kept for it.
    pub(super) fn fetcher(&self, now: Monotonic) -> Option<(NodeId, Index)> {
        let own = self.replica.snapshot().index;
        let fresh = |(covered, at): &(Index, Monotonic)| *covered == own && now.since(*at) <= KEPT_FOR;
        let (node, _) = self.fetchers.iter().find(|(_, fetcher)| fresh(fetcher))?;
        (self.replica.bytes_from(own.next()) <= self.keep.follower_bytes).then_some((*node, own.next()))
    }

    /// A snapshot that `from` gave lies on the disk, whole: the log begins behind it. The state machine gets
    /// it when that is durable. False if it is of no use any more.
    pub(crate) fn install(&mut self, cx: &mut Context<'_>, meta: &SnapshotMeta, from: NodeId) -> bool {
        let lacks = self.lacks_snapshot().is_some();
        if !lacks || !self.replica.install(cx.clock, meta, from, &mut cx.shared.effects) {
            return false;
        }
        let covered = meta.position().index;
        if self.machine.as_ref().is_some_and(|machine| machine.applied < covered) {
            self.replaced = self.machine.replace(Box::new(Machine::away(covered)));
        }
        self.settle(cx, Source::None);
        true
    }

    /// A snapshot that was installed counts now: its state machine is to be restored.
    pub(super) fn note_installed(&self, cx: &mut Context<'_>) {
        if self.replaced.is_some() && !self.replica.is_marking() {
            cx.shared.installed.push(self.id);
        }
    }

    /// The state machine that is to be restored from the snapshot.
    pub(crate) fn take_restore(&mut self) -> Option<Restore> {
        let machine = self.replaced.take()?.into_inner()?;
        Some(Restore { partition: self.id, covered: self.replica.snapshot(), machine })
    }
}
