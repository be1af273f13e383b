//! Counts how long nodes have been offline, so that their replicas are eventually re-replicated to other nodes.
//!
//! In each *interval* (a fifteenth of the cluster setting `rereplicate-after`), the absence counter of an offline node
//! increases and that of any other node decreases. At 15, the node counts as drained. Any reason to hold back
//! re-replication caps the counter at 10. [`crate::rereplication`] has the details.

use super::{PartitionMap, apply_each};
use crate::rereplication::{RereplicationHold, RereplicationState};
use std::collections::{BTreeMap, BTreeSet};
use tidelog_types::NodeId;

impl PartitionMap {
    /// Advances the counters by one interval. Returns whether the map changed.
    pub(super) fn count_absences(&mut self, absent: &[NodeId]) -> bool {
        apply_each(rereplication_states_after(self, absent), |(node, state)| {
            self.update_node(node, |entry| entry.rereplication = state) == Ok(true)
        })
    }
}

/// Returns the new state of each node whose state changes in an interval during which the `absent` nodes are offline.
pub fn rereplication_states_after(
    map: &PartitionMap,
    absent: &[NodeId],
) -> Vec<(NodeId, RereplicationState)> {
    let is_enabled = map.settings().rereplicate_after_ms > 0;
    let absent: BTreeSet<NodeId> =
        absent.iter().copied().filter(|node| is_enabled && !map.has_left(*node)).collect();
    let registered_nodes = map.registry().iter().filter(|(_, entry)| !entry.has_left).map(|(node, _)| node);
    let nodes: BTreeSet<NodeId> = registered_nodes.chain(absent.iter().copied()).collect();
    let is_missing = |node| absent.contains(&node) || map.nodes().rereplication(node).is_failed;
    let hold = match map.is_frozen() {
        true => Some(RereplicationHold::BalancingOff),
        false => is_outage(map, &nodes, is_missing).then_some(RereplicationHold::Outage),
    };
    let state_change = |node: NodeId| {
        let old_state = map.nodes().rereplication(node);
        let new_state = old_state.after_interval(map.settings().interval(), absent.contains(&node), hold);
        (new_state != old_state).then_some((node, new_state))
    };
    let other_nodes = map.nodes().iter().map(|(node, _)| node).filter(|node| !nodes.contains(node));
    nodes.iter().copied().chain(other_nodes).filter_map(state_change).collect()
}

/// Whether the missing nodes look like a network or power failure. See [`RereplicationHold::Outage`].
fn is_outage(map: &PartitionMap, nodes: &BTreeSet<NodeId>, is_missing: impl Fn(NodeId) -> bool) -> bool {
    let missing = || nodes.iter().copied().filter(|node| is_missing(*node));
    let mut is_zone_down: BTreeMap<&str, bool> = BTreeMap::new();
    for (zone, node) in nodes.iter().filter_map(|node| Some((map.nodes().zone(*node)?, *node))) {
        *is_zone_down.entry(zone).or_insert(true) &= is_missing(node);
    }
    map.nodes().count_hosts(missing()) > 1
        && (4 * missing().count() > nodes.len() || is_zone_down.values().any(|it| *it))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::registry::tests::set_topology;
    use crate::{Command, Topology};

    /// Returns a map of twelve nodes. Nodes 1 to 10 are two per host, with two hosts per zone. Nodes 11 and 12 each
    /// have their own host, and together form a zone.
    fn map() -> PartitionMap {
        let mut map = PartitionMap::default();
        for node in 1..=12u64 {
            let (zone, host) = if node > 10 { (9, node) } else { ((node - 1) / 4, (node - 1) / 2) };
            set_topology(
                &mut map,
                NodeId(node),
                Topology { zone: zone.to_string(), host: host.to_string(), shards: 1 },
            );
        }
        map
    }

    /// Lets `intervals` pass with the `absent` nodes offline, and returns the nodes that count as drained afterwards.
    fn advance(map: &mut PartitionMap, intervals: usize, absent: &[u64]) -> Vec<u64> {
        for _ in 0..intervals {
            map.apply(Command::CountAbsences(absent.iter().copied().map(NodeId).collect()));
        }
        (1..=12).filter(|node| map.is_drained(NodeId(*node))).collect()
    }

    #[test]
    fn host_fails_after_fifteen_intervals_and_recovers_after_fifteen() {
        let mut map = map();
        assert_eq!((advance(&mut map, 14, &[1, 2]), advance(&mut map, 1, &[1, 2])), (vec![], vec![1, 2]));
        let version = map.version();
        assert_eq!((advance(&mut map, 9, &[1, 2]), map.version()), (vec![1, 2], version));
        assert!(advance(&mut map, 14, &[]).is_empty() && !map.accepts_replicas(NodeId(1)));
        assert!(advance(&mut map, 1, &[]).is_empty() && map.accepts_replicas(NodeId(1)));
    }

    /// In each round, node 5 is online for one interval and offline for three. Its counter is 3 after round 0, and then
    /// gains 2 per round, so it reaches 15 in round 6.
    #[test]
    fn flapping_node_is_rereplicated() {
        let mut map = map();
        let is_drained_after_round =
            |_: &u32| advance(&mut map, 1, &[]).is_empty() && advance(&mut map, 3, &[5]) == [5];
        assert_eq!((0..99).find(is_drained_after_round), Some(6));
    }

    /// A whole zone is offline, or more than a quarter of the nodes. The hold caps their counters at 10, so a node that
    /// stays offline after the outage is drained five intervals later.
    #[test]
    fn outage_holds_rereplication_and_stragglers_get_grace_period() {
        for absent in [&[11, 12][..], &[1, 3, 5, 7]] {
            let mut map = map();
            assert_eq!(advance(&mut map, 99, absent), []);
            assert_eq!(map.nodes().rereplication(NodeId(absent[0])).hold, Some(RereplicationHold::Outage));
            assert_eq!(
                (advance(&mut map, 4, &absent[..1]), advance(&mut map, 1, &absent[..1])),
                (vec![], vec![absent[0]])
            );
        }
        assert_eq!(advance(&mut map(), 15, &[1, 3, 5]), [1, 3, 5], "a quarter of the nodes is not an outage");
    }

    #[test]
    fn failed_nodes_count_towards_outage_until_removed() {
        let mut map = map();
        assert_eq!(advance(&mut map, 15, &[1, 3, 5]).len(), 3);
        assert_eq!(advance(&mut map, 99, &[1, 3, 5, 7]), []);
        assert_eq!(
            advance(&mut map, 9, &[7]),
            [],
            "the other three have returned, but still count as failed"
        );
        assert_eq!(advance(&mut map, 99, &[1, 3, 5, 7]), []);
        map.apply(Command::Remove { node: NodeId(1), force: false });
        map.apply(Command::NodeLeft(NodeId(1)));
        map.apply(Command::Remove { node: NodeId(3), force: false });
        map.apply(Command::NodeLeft(NodeId(3)));
        assert_eq!(advance(&mut map, 5, &[5, 7]), [1, 3, 5, 7]);
    }

    /// An interval is a minute. The maintenance caps the counter at 10 for 120 intervals, and five more take it to 15.
    #[test]
    fn maintenance_holds_rereplication_for_its_full_duration() {
        let mut map = map();
        assert_eq!(advance(&mut map, 15, &[1]), [1]);
        map.apply(Command::SetMaintenance { nodes: vec![NodeId(1)], duration_ms: 120 * 60_000 });
        assert_eq!((advance(&mut map, 0, &[]), advance(&mut map, 124, &[1])), (vec![], vec![]));
        assert_eq!(advance(&mut map, 1, &[1]), [1]);
    }

    #[test]
    fn nothing_is_rereplicated_while_balancing_or_rereplication_is_off() {
        let disable_rereplication =
            Command::SetClusterSettings { rereplicate_after_ms: Some(0), disk_high_percent: None };
        for command in [Command::Freeze(true), disable_rereplication] {
            let mut map = map();
            assert_eq!(advance(&mut map, 15, &[1]), [1]);
            map.apply(command);
            assert_eq!((advance(&mut map, 0, &[]), advance(&mut map, 99, &[1])), (vec![], vec![]));
        }
        let mut map = map();
        map.apply(Command::Freeze(true));
        advance(&mut map, 99, &[1]);
        map.apply(Command::Freeze(false));
        assert_eq!(
            (advance(&mut map, 4, &[1]), advance(&mut map, 1, &[1])),
            (vec![], vec![1]),
            "the node gets a grace period"
        );
    }
}
