//! An operator's orders to a node or to a replica, and their answers.
//!
//! The order of variants and fields is the wire format (`docs/formats/wire.md`). New variants come last.

use crate::{AuditPolicy, Cost, Permission, RequestProfile};
use tidelog_types::{Address, Generation, Index, NodeId, PartitionId, Position};

/// An operator's order.
#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
pub enum Admin {
    /// Take a snapshot of a partition's state machine on the node that is asked.
    Snapshot {
        /// The partition whose state machine is saved.
        partition: PartitionId,
    },
    /// Change the members of a partition. Asking again for the members that there are already is
    /// answered like the first time.
    Reconfigure {
        /// The partition.
        partition: PartitionId,
        /// The id of the configuration that the new one follows: [`crate::PartitionStatus::configuration`].
        expect: Index,
        /// The desired voters, in ascending order. A new voter must be a learner that has caught up.
        voters: Vec<NodeId>,
        /// The desired learners, which get the log and have no vote.
        learners: Vec<NodeId>,
        /// Whether the number of voters may fall below the cluster's replication factor.
        force: bool,
    },
    /// Have the consistent core admit the node that waits at an address to the cluster. The core completes this by
    /// itself. Until the node is a member, the answer gives a reason to ask again.
    Admit {
        /// The node's id.
        node: NodeId,
        /// The address at which it waits, or runs.
        address: Address,
        /// Whether the node may replace a member whose data directory is lost.
        replace: bool,
    },
    /// Transfer the leadership of a partition to another of its voters.
    Transfer {
        /// The partition.
        partition: PartitionId,
        /// The new leader, or `None` for the best placed voter.
        to: Option<NodeId>,
    },
    /// Confirm that the receiving node's wall clock is right, however far it has jumped.
    AcceptTime,
    /// Drain the receiving node of all leaderships that others can take, or end the drain.
    Drain {
        /// Whether the node is drained.
        drained: bool,
    },
    /// Drop the receiving node's replica of a partition. An operator confirms with this that the replica was removed.
    Forget {
        /// The partition.
        partition: PartitionId,
    },
    /// Persist a generation on the receiving node, in preparation for the recovery of a partition without a leader. The
    /// node answers busy until the hard state is durable.
    PrepareRecovery {
        /// The partition.
        partition: PartitionId,
        /// The generation.
        generation: Generation,
        /// The node on which the partition will be recovered. Every other node waits for it from now on, and ignores
        /// replicas from before the recovery.
        chosen: NodeId,
    },
    /// Recover a partition that has permanently lost its quorum, on an operator's order. The answer names the entry
    /// that makes the receiving node the only voter. The partition is available again when that entry is committed.
    Recover {
        /// The partition.
        partition: PartitionId,
        /// The last entry to keep, as the operator has seen it: the end of the node's log, or the entry before its first damaged one.
        end: Position,
        /// The generation that all replicas have persisted ([`Admin::PrepareRecovery`]).
        prepared: Generation,
        /// Nodes that keep their replicas, as learners. Their logs must not be newer.
        kept: Vec<NodeId>,
    },
    /// Raise the receiving node's feature level to the highest that its version supports, if every member of its
    /// partitions supports it too.
    Raise,
}

impl Admin {
    /// The rows of [`crate::Request::profile`] for orders.
    #[inline]
    pub(crate) fn profile(&self) -> RequestProfile<'static> {
        use AuditPolicy::{Always, Once};
        let (verb, audited, partition) = match *self {
            Admin::Snapshot { partition } => ("take a snapshot", Always, Some(partition)),
            Admin::Reconfigure { partition, .. } => ("change members", Always, Some(partition)),
            Admin::Admit { .. } => ("admit a node", Once, Some(PartitionId::CORE)),
            Admin::Transfer { partition, .. } => ("transfer a leadership", Always, Some(partition)),
            Admin::AcceptTime => ("accept the time", Always, None),
            Admin::Drain { .. } => ("drain a node", Always, None),
            Admin::Forget { partition } => ("drop a replica", Always, Some(partition)),
            Admin::PrepareRecovery { partition, .. } | Admin::Recover { partition, .. } => {
                ("recover a partition", Always, Some(partition))
            }
            Admin::Raise => ("raise the feature level", Always, None),
        };
        RequestProfile { verb, permission: Permission::Admin, audited, cost: Cost::call(20), partition }
    }

    /// Whether a decoded order may reach a shard. The frame bounds its lists, and the replica judges them.
    pub(crate) fn is_valid(&self) -> bool {
        !matches!(self, Admin::Admit { node: NodeId(0), .. })
    }
}

/// The answer to an order that was carried out.
#[derive(Clone, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
#[non_exhaustive]
pub enum AdminReply {
    /// A snapshot is durable, verified, and marked in the log.
    Snapshot {
        /// The last entry that the snapshot covers.
        covered: Position,
        /// Size of the snapshot in bytes; 0 if it existed already, because nothing was applied since.
        bytes: u64,
    },
    /// The members of a partition were changed. If the voters changed, the change is finished when the partition's
    /// configuration has no outgoing voters any more.
    Reconfigured {
        /// The entry of the new configuration.
        position: Position,
    },
    /// Leadership was transferred, or the target was already the leader.
    Transferred {
        /// The leader.
        leader: NodeId,
        /// Its generation.
        generation: Generation,
    },
    /// The node has applied the request to drain, or to end the drain.
    Drained {
        /// Number of partitions that it still leads.
        leads: u64,
    },
    /// The node's time is that of its wall clock from now on.
    TimeAccepted {
        /// The step that the node's time has made; negative if it went back.
        step_ms: i64,
    },
    /// The node drops its replica.
    Forgotten,
    /// The generation that a recovery asked for is durable in the hard state.
    Prepared,
    /// The node's current feature level. It switches to the requested one a moment later.
    Raised {
        /// The level.
        level: u32,
    },
}
