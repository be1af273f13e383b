//! Corrupts the snapshots that a node relies on. Such a snapshot must never be installed, on this node or on a peer
//! (invariant 11). A running node replaces it from its memory, and a node that restarts first needs a peer's state.
//!
//! A state survives only if the faults leave some of its copies alone. So this fault hits only the node that may lose
//! its states in other ways too.

use crate::checkers::snapshot_path;
use crate::schedule::InjectedFault;
use crate::testbed::Testbed;
use tidelog_types::{Index, PartitionId};

/// Flips a bit in the snapshot of each replica on that node, and sometimes cuts the node's power right afterwards.
pub(crate) fn inject(testbed: &mut Testbed) {
    let Testbed { world, profile, cluster, random, fault_counts, .. } = testbed;
    let Some(id) = profile.state_machine_profile.state_loss_node else { return };
    let Some(process) = cluster.nodes[&id].process.as_ref() else { return };
    let has_spare_core = profile.failing_cores.iter().all(|node| *node == id);
    let mut has_injected = false;
    for partition in process.partitions().map(PartitionId) {
        let covered = process.replica(partition).map(|replica| replica.log().snapshot());
        let may_lose_state = partition != PartitionId::CORE || has_spare_core;
        let Some(covered) = covered.filter(|covered| covered.index > Index::ZERO && may_lose_state) else {
            continue;
        };
        let path = snapshot_path(partition.0, covered);
        let Some(bytes) = world.read_raw(id, &path) else { continue };
        has_injected |= world.flip_bit(id, &path, random.below(bytes.len() as u64));
    }
    if has_injected {
        fault_counts.record(InjectedFault::CorruptSnapshot.name());
        if random.coin() {
            testbed.terminate(id, true);
        }
    }
}
