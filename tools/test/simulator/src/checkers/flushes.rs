//! Checks that the snapshot mark of a state on disk advances only as far as the state has been flushed (invariant 10).
//!
//! The snapshot file of such a state holds only the protocol's metadata. If the mark were ahead of the flush, the node
//! could remove entries that the state still needs after a power loss.

use super::commit::Commits;
use super::violation::{CheckResult, ensure};
use crate::node::Node;
use crate::state_machine::contains_state;
use std::collections::BTreeMap;
use tidelog_sim::World;
use tidelog_types::{PartitionId, Position};

/// Follows the snapshot marks of the replicas.
#[derive(Debug, Default)]
pub(super) struct FlushChecker {
    /// The run of the WAL in which a mark was last seen, and that mark, by node and partition.
    marks: BTreeMap<(u64, u64), ((u64, u64), Position)>,
}

impl FlushChecker {
    /// Checks a node after its tick.
    pub(super) fn observe(&mut self, world: &World, node: &Node, commits: &Commits) -> CheckResult {
        let Some(process) = &node.process else { return Ok(()) };
        for (partition, replica) in process.data_replicas() {
            let run_id = node.run_id_of(process.shard_of(PartitionId(partition)));
            let mark = replica.log().snapshot();
            let previous = self.marks.insert((node.id, partition), (run_id, mark));
            let has_advanced = previous.is_some_and(|previous| previous.0 == run_id && previous.1 < mark);
            if !has_advanced || commits.losses(partition) > 0 {
                continue;
            }
            let Some(flushed_end) = node.journal.flushed_end(PartitionId(partition)) else { continue };
            let end = commits.end_at(partition, mark.index.0);
            // The file of a peer's snapshot holds a whole state, which is installed and flushed later.
            let file = world.durable_contents(node.id, super::snapshot_path(partition, mark));
            let is_from_peer = || file.is_some_and(|file| contains_state(&file));
            ensure(10, flushed_end >= end || is_from_peer(), || {
                format!(
                    "node {} partition {partition}: its snapshot mark covers the records up to {end}, but its state is flushed up to {flushed_end}",
                    node.id
                )
            })?;
        }
        Ok(())
    }
}
