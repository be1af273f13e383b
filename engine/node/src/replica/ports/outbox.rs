//! The notifications that replicas leave for their shard, because a replica never calls its shard directly.
//!
//! The shard takes each kind of notification in the phase of its event loop that can act on it. For example, it closes
//! removed replicas before it accepts requests, and closes the channels to its peers before it sends anything if this
//! node is excluded.

use crate::mailbox::response::Responder;
use crate::model::error::Error;
use crate::model::identity::ExclusionReason;
use crate::model::transport::SnapshotMessage;
use crate::request::{Histogram, Request};
use crate::services::RemoteCommit;
use bytes::Bytes;
use std::collections::BTreeSet;
use std::mem::take;
use tidelog_consensus::{Anomaly, Member};
use tidelog_types::{NodeId, PartitionId, Position};

/// The notifications of all replicas on one open WAL.
#[derive(Debug, Default)]
pub(crate) struct Outbox {
    /// The partitions whose writes wait for room in the WAL.
    blocked: Vec<PartitionId>,
    /// The partitions that have corrupt entries.
    corrupt: BTreeSet<PartitionId>,
    /// The partitions in `corrupt` whose corruption was found when the WAL was opened.
    corrupt_at_open: BTreeSet<PartitionId>,
    /// The partitions that may have parked reads.
    parked: BTreeSet<PartitionId>,
    /// Protocol violations: the peer, the partition and the reason.
    violations: Vec<(NodeId, PartitionId, &'static str)>,
    exclusion: Option<ExclusionReason>,
    /// The partitions whose replica on this node was removed.
    removed: Vec<PartitionId>,
    /// The replicas that this node must create, each with the entry that added it.
    added: Vec<(PartitionId, Position)>,
    snapshot_messages: Vec<ReceivedSnapshotMessage>,
    /// The writes of this process that a replica has passed on, because its leadership is moving or has moved.
    forwarded: Vec<(Request, Responder)>,
    /// The fastest commit without the local disk since the last check of the disk.
    remote_commit: Option<RemoteCommit>,
    failure: Option<Error>,
    pub(crate) metrics: ReplicaMetrics,
}

/// The replicas' share of the shard's metrics.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ReplicaMetrics {
    pub(crate) commit_us: Histogram,
    pub(crate) apply_us: Histogram,
    pub(crate) corruption_found: u64,
    pub(crate) snapshots: u64,
    pub(crate) snapshot_bytes: u64,
    pub(crate) failed_snapshots: u64,
}

/// A snapshot message from a peer, which the replica passes on to its shard.
#[derive(Debug)]
pub(crate) struct ReceivedSnapshotMessage {
    pub(crate) partition: PartitionId,
    pub(crate) from: Member,
    pub(crate) message: SnapshotMessage,
    pub(crate) bytes: Bytes,
}

impl Outbox {
    /// Whether an infrequent notification is pending, that is, any except those for blocked writes, corruption and
    /// parked reads.
    pub(crate) fn has_pending_events(&self) -> bool {
        let Outbox {
            blocked: _,
            corrupt: _,
            corrupt_at_open: _,
            parked: _,
            metrics: _,
            remote_commit: _,
            forwarded,
            violations,
            exclusion,
            removed,
            added,
            snapshot_messages,
            failure,
        } = self;
        violations.len() | removed.len() | added.len() | snapshot_messages.len() | forwarded.len() > 0
            || exclusion.is_some()
            || failure.is_some()
    }

    /// Passes on a write from a handle in this process, to be sent to the partition's next leader.
    pub(crate) fn forward(&mut self, request: Request, responder: Responder) {
        self.forwarded.push((request, responder));
    }

    pub(crate) fn take_forwarded(&mut self) -> Vec<(Request, Responder)> {
        take(&mut self.forwarded)
    }

    /// Reports that the followers have committed an entry which this node's disk has yet to write.
    pub(crate) fn report_remote_commit(&mut self, commit: RemoteCommit) {
        if self.remote_commit.is_none_or(|fastest| commit.latency <= fastest.latency) {
            self.remote_commit = Some(commit);
        }
    }

    pub(crate) fn take_remote_commit(&mut self) -> Option<RemoteCommit> {
        self.remote_commit.take()
    }

    /// Reports that a partition has writes for which the WAL's next batch had no room.
    pub(crate) fn report_blocked(&mut self, id: PartitionId) {
        self.blocked.push(id);
    }

    pub(crate) fn has_blocked(&self) -> bool {
        !self.blocked.is_empty()
    }

    pub(crate) fn take_blocked(&mut self) -> Vec<PartitionId> {
        take(&mut self.blocked)
    }

    /// Reports that a partition has corrupt entries. The notification stays until [`Self::report_repaired`].
    pub(crate) fn report_corrupt(&mut self, id: PartitionId) {
        self.metrics.corruption_found += u64::from(self.corrupt.insert(id));
    }

    /// Like [`Self::report_corrupt`], for a replica that is already corrupt when it starts.
    pub(crate) fn report_corrupt_at_open(&mut self, id: PartitionId) {
        self.report_corrupt(id);
        self.corrupt_at_open.insert(id);
    }

    /// Reports that no repair is expected any more, so that the corruption no longer delays WAL checkpoints.
    pub(crate) fn accept_corruption(&mut self, id: PartitionId) {
        self.corrupt_at_open.remove(&id);
    }

    pub(crate) fn report_repaired(&mut self, id: PartitionId) {
        self.corrupt.remove(&id);
        self.corrupt_at_open.remove(&id);
    }

    /// Discards the persistent notifications of a replica that was closed.
    pub(crate) fn forget(&mut self, id: PartitionId) {
        self.report_repaired(id);
        self.parked.remove(&id);
    }

    pub(crate) fn has_corruption(&self) -> bool {
        !self.corrupt.is_empty()
    }

    pub(crate) fn has_corruption_from_open(&self) -> bool {
        !self.corrupt_at_open.is_empty()
    }

    /// Reports that reads are waiting at a partition, so that the shard can find them when their client disconnects.
    pub(crate) fn report_parked(&mut self, id: PartitionId) {
        self.parked.insert(id);
    }

    /// Iterates over the partitions at which reads may be waiting, and drops those for which `has_parked_reads` returns
    /// `false`.
    pub(crate) fn retain_parked(&mut self, has_parked_reads: impl FnMut(&PartitionId) -> bool) {
        self.parked.retain(has_parked_reads);
    }

    /// Logs a problem that the protocol reports, and records what the shard must do about it.
    pub(crate) fn report_problem(&mut self, partition: PartitionId, problem: &Anomaly) {
        match *problem {
            Anomaly::Contradicted { leader, generation, index, high_water } => tracing::error!(
                %partition, %leader, %generation, %index, %high_water,
                "the leader sent an entry that conflicts with a committed entry, so a node that voted for it has lost \
                 acknowledged records. This node keeps its records and will not follow that leader"
            ),
            Anomaly::PeerLostEntries { node, confirmed, end } => tracing::error!(
                %partition, %node, confirmed = %confirmed.index, generation = %confirmed.generation, %end,
                "a follower is missing an entry that it had acknowledged: its directory was restored to an older \
                 state, or its disk lost writes. It no longer counts towards the quorum"
            ),
            Anomaly::Excluded { confirmed } => {
                self.exclude(ExclusionReason::MissingEntry { partition, confirmed });
            }
            Anomaly::Removed { entry } => {
                tracing::info!(%partition, by = %entry.index, "this node no longer has a replica of the partition");
                self.report_removed(partition);
            }
            Anomaly::GenerationJump { from, generation } => tracing::debug!(
                %partition, %from, %generation, "rejected a message whose generation (Raft term) is implausibly far ahead"
            ),
        }
    }

    /// Reports that a peer has violated the protocol.
    pub(crate) fn report_violation(&mut self, peer: NodeId, id: PartitionId, reason: &'static str) {
        self.violations.push((peer, id, reason));
    }

    pub(crate) fn take_violations(&mut self) -> Vec<(NodeId, PartitionId, &'static str)> {
        take(&mut self.violations)
    }

    /// Reports that this node must be excluded. The first reason is kept.
    pub(crate) fn exclude(&mut self, reason: ExclusionReason) {
        self.exclusion.get_or_insert(reason);
    }

    pub(crate) fn take_exclusion(&mut self) -> Option<ExclusionReason> {
        self.exclusion.take()
    }

    /// Reports that a partition has no replica on this node any more.
    pub(crate) fn report_removed(&mut self, id: PartitionId) {
        self.removed.push(id);
    }

    pub(crate) fn take_removed(&mut self) -> Vec<PartitionId> {
        take(&mut self.removed)
    }

    /// Reports that a leader is sending to a replica that this node does not have yet. `added_at` is the entry that
    /// added the replica.
    pub(crate) fn report_added(&mut self, id: PartitionId, added_at: Position) {
        self.added.push((id, added_at));
    }

    pub(crate) fn take_added(&mut self) -> Vec<(PartitionId, Position)> {
        take(&mut self.added)
    }

    /// Forwards a peer's snapshot transfer message to the shard.
    pub(crate) fn push_snapshot_message(&mut self, message: ReceivedSnapshotMessage) {
        self.snapshot_messages.push(message);
    }

    pub(crate) fn take_snapshot_messages(&mut self) -> Vec<ReceivedSnapshotMessage> {
        take(&mut self.snapshot_messages)
    }

    /// Reports that a state machine has failed. The node must stop with the first such error.
    pub(crate) fn fail(&mut self, error: Error) {
        self.failure.get_or_insert(error);
    }

    pub(crate) fn take_failure(&mut self) -> Option<Error> {
        self.failure.take()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_failure_is_reported_once() {
        let mut outbox = Outbox::default();
        ["first", "second"].into_iter().for_each(|reason| outbox.fail(Error::Host { reason: reason.into() }));
        assert!(matches!(outbox.take_failure(), Some(Error::Host { reason }) if reason == "first"));
        assert!(outbox.take_failure().is_none());
    }

    #[test]
    fn corruption_is_reported_until_every_partition_is_repaired() {
        let mut outbox = Outbox::default();
        [0, 1, 1].into_iter().for_each(|id| outbox.report_corrupt(PartitionId(id)));
        outbox.report_repaired(PartitionId(1));
        assert!(outbox.has_corruption());
        outbox.report_repaired(PartitionId(0));
        assert!(!outbox.has_corruption());
    }
}
