//! Administrative requests to a node or to its replica of a partition, and their responses.
//!
//! The order of variants and fields is part of the wire format (`docs/internals/formats/wire.md`), so add new variants
//! at the end.

use crate::{AuditPolicy, Cost, Permission, RequestProfile};
use tidelog_types::{Address, Generation, Index, NodeId, PartitionId, Position};

/// A random id that an operator's call to add or replace a node repeats in each of its [`Admin::Admit`] requests. The
/// leader never responds with what it has learned about the node for another call, because the node may have been wiped
/// since.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, serde::Serialize, serde::Deserialize,
)]
pub struct AdmissionId(pub u128);

/// An administrative request from an operator.
#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
pub enum Admin {
    /// Take a snapshot of a partition's state machine on the receiving node.
    Snapshot {
        /// The partition whose state machine is saved.
        partition: PartitionId,
    },
    /// Change the membership of a partition. The request is idempotent: requesting the current membership again gets
    /// the same response as the first time.
    Reconfigure {
        /// The partition.
        partition: PartitionId,
        /// The id of the configuration that the new one must replace, which is the index of its log entry:
        /// [`crate::PartitionStatus::configuration`].
        expected_configuration: Index,
        /// The desired voters, in ascending order. A new voter must be a learner that has caught up.
        voters: Vec<NodeId>,
        /// The desired learners, which replicate the log but do not vote.
        learners: Vec<NodeId>,
        /// Whether the number of voters may fall below the cluster's replication factor.
        force: bool,
    },
    /// Ask the consistent core to add a new node to the cluster. The node has been started, and is waiting at
    /// `address`. Once requested, the core completes the admission by itself. Until the node is a member, the response
    /// is an error that says why the request should be retried.
    Admit {
        /// The node's id.
        node: NodeId,
        /// The address at which the node is waiting or running.
        address: Address,
        /// Whether the node may replace a member whose data directory is lost.
        replace: bool,
        /// The operator's call that this request belongs to.
        admission: AdmissionId,
    },
    /// Transfer the leadership of a partition to another of its voters.
    Transfer {
        /// The partition.
        partition: PartitionId,
        /// The new leader, or `None` to choose the most suitable voter.
        to: Option<NodeId>,
    },
    /// Confirm that the receiving node's wall clock is correct, however far it has jumped. Without this confirmation,
    /// the node's time does not follow a large jump of its clock.
    AcceptTime,
    /// Drain the receiving node, so that it transfers all leaderships that other nodes can take, or end the drain.
    Drain {
        /// `true` to drain the node, or `false` to end the drain.
        drained: bool,
    },
    /// Drop the receiving node's replica of a partition. With this request, an operator confirms that the replica has
    /// been removed from the partition.
    Forget {
        /// The partition.
        partition: PartitionId,
    },
    /// The first step of recovering a partition that has lost its quorum: persist a generation in the hard state of the
    /// receiving node's replica. The node responds with `Busy` until the hard state is durable.
    PrepareRecovery {
        /// The partition.
        partition: PartitionId,
        /// The generation to persist.
        generation: Generation,
        /// The node that will receive `Recover`, and whose log will survive. From now on, every other node waits for
        /// that node, and ignores replicas from before the recovery.
        chosen: NodeId,
    },
    /// Recover a partition that has permanently lost its quorum. The response identifies the entry that makes the
    /// receiving node the only voter. The partition is available again once that entry is committed.
    Recover {
        /// The partition.
        partition: PartitionId,
        /// The last entry to retain, as the operator saw it: the end of the node's log, or the entry before its first
        /// corrupt entry.
        end: Position,
        /// The generation that all replicas have persisted ([`Admin::PrepareRecovery`]).
        prepared: Generation,
        /// The nodes that retain their replicas, as learners. They must not have committed an entry that the receiving
        /// node's log is missing.
        retained: Vec<NodeId>,
    },
    /// Raise the receiving node's feature level to the highest that its version supports, if every member of its
    /// partitions supports it too. The feature level determines which on-disk and wire formats the node may use, so it
    /// is raised after a rolling upgrade.
    RaiseFeatureLevel,
}

impl Admin {
    /// The part of [`crate::Request::profile`] that covers administrative requests: their description in messages, the
    /// required permission, the audit logging, the estimated cost, and the partition that they are routed to.
    #[inline]
    pub(crate) fn profile(&self) -> RequestProfile<'static> {
        use AuditPolicy::{Always, Once};
        let (verb, audited, partition) = match *self {
            Admin::Snapshot { partition } => ("take a snapshot", Always, Some(partition)),
            Admin::Reconfigure { partition, .. } => ("change members", Always, Some(partition)),
            // The client repeats this request until the node is admitted, so it is audited once per connection.
            Admin::Admit { .. } => ("admit a node", Once, Some(PartitionId::CORE)),
            Admin::Transfer { partition, .. } => ("transfer leadership", Always, Some(partition)),
            Admin::AcceptTime => ("accept a clock change", Always, None),
            Admin::Drain { .. } => ("drain a node", Always, None),
            Admin::Forget { partition } => ("drop a replica", Always, Some(partition)),
            Admin::PrepareRecovery { partition, .. } | Admin::Recover { partition, .. } => {
                ("recover a partition", Always, Some(partition))
            }
            Admin::RaiseFeatureLevel => ("raise the feature level", Always, None),
        };
        let work_us = 20;
        RequestProfile { verb, permission: Permission::Admin, audited, cost: Cost::call(work_us), partition }
    }

    /// Whether a decoded request may be passed to a shard. Only the node id 0, which no node has, is rejected here. The
    /// lists of nodes are not checked, because the frame size bounds them and the replica validates them.
    pub(crate) fn is_valid(&self) -> bool {
        !matches!(self, Admin::Admit { node: NodeId(0), .. })
    }
}

/// The response to a successful administrative request.
#[derive(Clone, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
#[non_exhaustive]
pub enum AdminReply {
    /// The snapshot is durable, verified, and recorded in the WAL.
    Snapshot {
        /// The last entry that the snapshot covers.
        covered: Position,
        /// The size of the snapshot in bytes, or 0 if no new snapshot was needed because nothing has been applied since
        /// the last one.
        bytes: u64,
    },
    /// The membership of a partition was changed. If the voters changed, the change is complete once the partition's
    /// configuration has no outgoing voters left (joint consensus has ended).
    Reconfigured {
        /// The entry of the new configuration.
        position: Position,
    },
    /// Leadership was transferred, or the target was already the leader.
    Transferred {
        /// The leader.
        leader: NodeId,
        /// The leader's generation.
        generation: Generation,
    },
    /// The node has applied the request to drain, or to end the drain.
    Drained {
        /// The number of partitions that the node still leads.
        partitions_led: u64,
    },
    /// The node's time follows its wall clock from now on.
    TimeAccepted {
        /// How far the node's time has jumped, in milliseconds. It is negative if the time went backwards.
        step_ms: i64,
    },
    /// The response to `Forget`: the node is dropping its replica.
    Forgotten,
    /// The response to `PrepareRecovery`: the requested generation is durable in the hard state.
    Prepared,
    /// The node has accepted the request to raise its feature level, and switches to the new level shortly afterwards.
    FeatureLevelRaised {
        /// The node's feature level at the time of the response, which may still be the old one.
        level: u32,
    },
}
