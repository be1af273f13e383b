//! Replicas that begin and end while the node runs, because the members of their partitions change.
//!
//! A leader sends to every member of its configuration. A node that has no such replica creates one, durably, when the
//! first of these messages comes; the message itself is dropped, and the leader sends it again. A replica ends when it
//! learns of a committed configuration without it. Its log stays for a while ([`super::kept_logs`]). Its hard state
//! stays for ever, with the entry that had added it. So this node never votes twice, and a late message does not bring
//! that replica back.

use std::collections::BTreeMap;
use tidelog_consensus::{Configuration, RestoredState};
use tidelog_types::{PartitionId, Position};

/// A replica that has left its partition.
#[derive(Debug)]
pub(in crate::shard) struct FormerReplica {
    /// The entry that had added the replica.
    pub(in crate::shard) added: Position,
    /// The replica's state, encoded as in checkpoints.
    pub(in crate::shard) state: Vec<u8>,
    /// The last configuration that the replica knew, unless that is the initial one.
    pub(in crate::shard) last: Option<Configuration>,
}

impl FormerReplica {
    pub(in crate::shard) fn of(restored: &RestoredState) -> FormerReplica {
        let mut state = Vec::new();
        restored.save(&mut state);
        FormerReplica { added: restored.added(), state, last: restored.last_configuration().cloned() }
    }
}

/// The replicas that have left, by partition.
pub(in crate::shard) type FormerReplicas = BTreeMap<PartitionId, FormerReplica>;
