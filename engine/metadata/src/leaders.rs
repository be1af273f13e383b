//! Balances the preferred leaders of partitions.
//!
//! A partition's *preferred leader* is the voter that should lead it when all is well, as in Kafka.
//!
//! Only the consistent core's leader sees all partitions, so it balances the preferred leaders over the shards. Each
//! shard then transfers its surplus leaderships to the preferred nodes (`replication.balance_after`). A preference
//! never decides an election.

use crate::command::ITEMS_MAX;
use crate::map::PartitionMap;
use crate::nodes::PlacementNode;
use std::collections::BTreeMap;
use tidelog_types::{NodeId, PartitionId};

/// Returns the next changes of preferred leaders, or an empty list if they are balanced. A partition that is moving
/// keeps its preferred leader until the move has finished.
pub fn plan_leaders(
    map: &PartitionMap,
    placement_nodes: &BTreeMap<NodeId, PlacementNode>,
) -> Vec<(PartitionId, NodeId)> {
    let is_eligible = |node: NodeId| {
        placement_nodes.get(&node).is_some_and(|status| status.is_up)
            && map.accepts_replicas(node)
            && !map.nodes().is_full(node)
    };
    let mut loads = map.loads(placement_nodes.keys().copied(), |node| map.preferred_leader_counts(node));
    let mut changes = BTreeMap::new();
    let mut is_balanced = false;
    // Go over all partitions repeatedly, until a whole round changes nothing.
    while !std::mem::replace(&mut is_balanced, true) {
        for (partition, entry) in
            map.entries().filter(|(partition, _)| map.move_request(*partition).is_none())
        {
            let current_leader = changes.get(&partition).copied().unwrap_or(entry.preferred_leader);
            // A log-only node stores the partition's log, but does not run its state machine.
            let can_lead = |node: &NodeId| is_eligible(*node) && !entry.state_machines.is_log_only(*node);
            let other_voters =
                entry.members.voters.iter().copied().filter(|node| *node != current_leader).filter(can_lead);
            let Some(target) = other_voters.min_by_key(|node| loads.load_if_added(*node, partition)) else {
                continue;
            };
            let may_stay = entry.members.voters.contains(&current_leader) && can_lead(&current_leader);
            if may_stay
                && !loads
                    .improves_balance(loads.shard(current_leader, partition), loads.shard(target, partition))
            {
                continue;
            }
            loads.add(current_leader, partition, -1);
            loads.add(target, partition, 1);
            changes.insert(partition, target);
            is_balanced = false;
            if changes.len() == ITEMS_MAX {
                return changes.into_iter().collect();
            }
        }
    }
    changes.into_iter().collect()
}
