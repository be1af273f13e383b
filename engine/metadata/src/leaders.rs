//! Balances the preferred leaders of partitions.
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
    while !std::mem::replace(&mut is_balanced, true) {
        for (partition, entry) in
            map.entries().filter(|(partition, _)| map.move_request(*partition).is_none())
        {
            let current = changes.get(&partition).copied().unwrap_or(entry.preferred_leader);
            let can_lead = |node: &NodeId| is_eligible(*node) && !entry.state_machines.is_log_only(*node);
            let others =
                entry.members.voters.iter().copied().filter(|node| *node != current).filter(can_lead);
            let Some(target) = others.min_by_key(|node| loads.load_if_added(*node, partition)) else {
                continue;
            };
            let may_stay = entry.members.voters.contains(&current) && can_lead(&current);
            if may_stay
                && !loads.improves_balance(loads.shard(current, partition), loads.shard(target, partition))
            {
                continue;
            }
            loads.add(current, partition, -1);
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
