//! The preferred leaders of partitions.
//!
//! Only the core's leader sees all partitions, so it levels the preferences over the shards. Each shard then transfers its
//! spare leaderships to the preferred nodes (`replication.balance_after`). A preference decides no election.

use crate::command::ITEMS_MAX;
use crate::loads::Loads;
use crate::map::PartitionMap;
use crate::plan::PlacementNode;
use std::collections::BTreeMap;
use tidelog_types::{NodeId, PartitionId};

/// Returns the next changes of preferred leaders. It is empty if they are level. A partition that moves keeps its
/// preference until the move has ended.
pub fn plan_leaders(
    map: &PartitionMap,
    sites: &BTreeMap<NodeId, PlacementNode>,
) -> Vec<(PartitionId, NodeId)> {
    let is_fit = |node: NodeId| {
        sites.get(&node).is_some_and(|site| site.is_up)
            && map.takes_replicas(node)
            && !map.nodes().is_full(node)
    };
    let mut loads = Loads::new(map, sites.keys().copied(), |node| map.preferences(node));
    let mut changes = BTreeMap::new();
    let mut is_level = false;
    while !std::mem::replace(&mut is_level, true) {
        for (partition, held) in map.all().filter(|(partition, _)| map.order(*partition).is_none()) {
            let now = changes.get(&partition).copied().unwrap_or(held.preferred);
            let can_lead = |node: &NodeId| is_fit(*node) && !held.machines.is_plain(*node);
            let others = held.members.voters.iter().copied().filter(|node| *node != now).filter(can_lead);
            let Some(to) = others.min_by_key(|node| loads.with(*node, partition)) else { continue };
            let may_stay = held.members.voters.contains(&now) && can_lead(&now);
            if may_stay && !loads.is_levelled_by(loads.shard(now, partition), loads.shard(to, partition)) {
                continue;
            }
            loads.add(now, partition, -1);
            loads.add(to, partition, 1);
            changes.insert(partition, to);
            is_level = false;
            if changes.len() == ITEMS_MAX {
                return changes.into_iter().collect();
            }
        }
    }
    changes.into_iter().collect()
}
