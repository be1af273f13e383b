//! Replicas that are added and removed while the node runs, because the membership of their partitions changes.
//!
//! A leader sends messages to every member of its configuration. A node that does not have the addressed replica
//! creates it, durably, when the first of these messages arrives. The message itself is dropped, and the leader resends
//! it. A replica stops when it learns of a committed configuration that does not include it. Its log is retained for a
//! while ([`super::retained_logs`]). Its hard state is retained forever, together with the position of the entry that
//! added it, so that this node never votes twice and a late message cannot bring the replica back.

use std::collections::BTreeMap;
use tidelog_consensus::{Configuration, RestoredState};
use tidelog_types::{PartitionId, Position};

/// A replica that was removed from its partition.
#[derive(Debug)]
pub(in crate::shard) struct FormerReplica {
    /// The position of the entry that added the replica.
    pub(in crate::shard) added_at: Position,
    /// The replica's state, encoded as in checkpoints.
    pub(in crate::shard) state: Vec<u8>,
    /// The last configuration that the replica knew, unless that is the initial one.
    pub(in crate::shard) last_configuration: Option<Configuration>,
}

impl FormerReplica {
    pub(in crate::shard) fn from_restored(restored: &RestoredState) -> FormerReplica {
        let mut state = Vec::new();
        restored.save(&mut state);
        FormerReplica {
            added_at: restored.added(),
            state,
            last_configuration: restored.last_configuration().cloned(),
        }
    }
}

/// The removed replicas, by partition.
pub(in crate::shard) type FormerReplicas = BTreeMap<PartitionId, FormerReplica>;
