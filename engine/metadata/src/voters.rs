//! Chooses the voters and learners of the consistent core itself.
//!
//! Every node of the cluster is a member of the core, so the partition map reaches each node by replication. Five of
//! them vote, or three if fewer than five hosts have a node that is not drained. Each voter is on a different host.
//!
//! The voters follow the same rules as those of every other partition. A drained node hands its vote to another node,
//! and keeps it only if no other node can take it. Wherever possible, a majority survives the loss of one zone, if
//! necessary with three voters instead of five. In addition, a voter that has been down for a long time hands its vote
//! to a connected node.

use crate::map::PartitionMap;
use std::collections::BTreeMap;
use tidelog_types::NodeId;

/// The current or the desired members of the core.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct CoreMembers {
    /// The voters, in ascending order.
    pub voters: Vec<NodeId>,
    /// The learners, in ascending order.
    pub learners: Vec<NodeId>,
}

/// The state of a node, as the core's leader sees it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Presence {
    /// The node is connected.
    Connected,
    /// The node is not connected, but may return soon.
    Offline,
    /// The node has been disconnected for so long that it loses its vote.
    Unreachable,
    /// The member's data directory is lost, because another one was admitted for its node.
    Lost,
}

/// Returns the number of voters for a core that spans `hosts` hosts, or `None` to keep the current number. With two
/// hosts, a second voter would only add one more node that can fail.
pub fn voter_count_for(hosts: usize) -> Option<usize> {
    match hosts {
        5.. => Some(5),
        3.. => Some(3),
        _ => None,
    }
}

/// Returns the core's first voters: the initial members with the lowest ids. With fewer than three members, all of them
/// vote.
pub fn initial_voters(initial_members: &[NodeId]) -> Vec<NodeId> {
    let mut voters = initial_members.to_vec();
    voters.sort_unstable();
    voters.truncate(voter_count_for(voters.len()).unwrap_or(2));
    voters
}

/// Returns the core's next members, or `None` if no change is needed or possible now.
///
/// `initial_members` are the nodes that bootstrapped the cluster, which need no admission. `presence` covers every node
/// that is or may become a member.
pub fn next_core_members(
    map: &PartitionMap,
    current: &CoreMembers,
    initial_members: &[NodeId],
    presence: &BTreeMap<NodeId, Presence>,
) -> Option<CoreMembers> {
    let is_connected = |node: &NodeId| presence.get(node) == Some(&Presence::Connected);
    let can_leave = |node: &NodeId| map.is_leaving(*node) && !map.has_replicas_on(*node);
    // Add initial members that were not among the first voters. An unreachable node is added once it is connected.
    let is_new = |node: &&NodeId| {
        !current.voters.contains(node)
            && !current.learners.contains(node)
            && !map.has_left(**node)
            && !can_leave(node)
    };
    let new_members: Vec<NodeId> =
        initial_members.iter().filter(is_new).filter(|node| is_connected(node)).copied().collect();
    let mut next = current.clone();
    if !new_members.is_empty() {
        next.learners.extend(new_members);
        next.learners.sort_unstable();
        return Some(next); // they start as learners
    }
    let members: Vec<NodeId> =
        current.voters.iter().chain(&current.learners).filter(|node| !can_leave(node)).copied().collect();
    let choose = |count: usize| choose_voters(map, current, &members, presence, count);
    let max_voters =
        voter_count_for(map.nodes().count_hosts(members.iter().copied())).unwrap_or(current.voters.len());
    let mut voters = choose(max_voters);
    // Three voters may be the better choice, unless the cluster was created with five or more replicas per partition.
    if max_voters == 5 && map.replication() < 5 {
        let three_voters = choose(3);
        let undrained_hosts =
            map.nodes().count_hosts(members.iter().copied().filter(|node| !map.is_drained(*node)));
        let prefers_three = undrained_hosts < 5
            || !map.nodes().survives_zone_loss(&voters) && map.nodes().survives_zone_loss(&three_voters);
        // Shrinking to three voters of which one is down would leave the core one failure closer to losing its quorum.
        if prefers_three && (current.voters.len() <= 3 || three_voters.iter().all(is_connected)) {
            voters = three_voters;
        }
    }
    if voters.is_empty() {
        return None;
    }
    let mut learners: Vec<NodeId> = members.iter().filter(|node| !voters.contains(node)).copied().collect();
    learners.sort_unstable();
    Some(CoreMembers { voters, learners }).filter(|next| next != current)
}

/// Returns the best `count` voters among the members, or as many as can vote, in ascending order.
fn choose_voters(
    map: &PartitionMap,
    current: &CoreMembers,
    members: &[NodeId],
    presence: &BTreeMap<NodeId, Presence>,
    count: usize,
) -> Vec<NodeId> {
    let has_presence = |node: &NodeId, expected| presence.get(node) == Some(&expected);
    let is_voter = |node: &NodeId| current.voters.contains(node);
    let can_become_voter = |node: &NodeId| {
        has_presence(node, Presence::Connected)
            && !map.nodes().is_full(*node)
            && !map.nodes().rereplication(*node).is_failed
    };
    let is_eligible =
        |node: &&NodeId| !has_presence(node, Presence::Lost) && (is_voter(node) || can_become_voter(node));
    let mut voters: Vec<NodeId> = Vec::new();
    while voters.len() < count {
        let voters_on_same_host =
            |node: &NodeId| voters.iter().filter(|other| map.nodes().share_host(*node, **other)).count();
        // Costs are compared field by field, and the lowest wins: avoid shared hosts, unreachable nodes and drained
        // nodes, then spread over zones, and then prefer current voters, connected nodes and low ids.
        let cost = |node: &&NodeId| {
            let same_zone_pairs = map.nodes().same_zone_pairs(voters.iter().copied().chain([**node]));
            let penalty = (
                voters_on_same_host(node),
                has_presence(node, Presence::Unreachable),
                map.is_drained(**node),
            );
            (penalty, same_zone_pairs, !is_voter(node), !has_presence(node, Presence::Connected), **node)
        };
        // Voters that ended up on one host because `node.host` was changed stay until other hosts can take their votes.
        let is_on_distinct_host = |node: &&NodeId| {
            voters.iter().all(|other| {
                other != *node
                    && (is_voter(node) && is_voter(other) || !map.nodes().share_host(**node, *other))
            })
        };
        let best = members.iter().filter(is_eligible).filter(is_on_distinct_host).min_by_key(cost);
        let Some(best) = best.copied() else { break };
        voters.push(best);
    }
    voters.sort_unstable();
    voters
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Command;
    use crate::registry::tests::set_zone;

    fn nodes(ids: &[u64]) -> Vec<NodeId> {
        ids.iter().map(|id| NodeId(*id)).collect()
    }

    fn members(voters: &[u64], learners: &[u64]) -> CoreMembers {
        CoreMembers { voters: nodes(voters), learners: nodes(learners) }
    }

    /// Applies `next_core_members` until the members are stable. Nodes 1 to 9 are connected unless `overrides` says
    /// otherwise.
    fn settle(
        map: &PartitionMap,
        mut current: CoreMembers,
        initial_members: &[u64],
        overrides: &[(u64, Presence)],
    ) -> CoreMembers {
        let mut presence: BTreeMap<NodeId, Presence> =
            (1..=9).map(|id| (NodeId(id), Presence::Connected)).collect();
        presence.extend(overrides.iter().map(|(id, state)| (NodeId(*id), *state)));
        for _ in 0..9 {
            match next_core_members(map, &current, &nodes(initial_members), &presence) {
                Some(next) => current = next,
                None => return current,
            }
        }
        panic!("the members do not converge: {current:?}");
    }

    fn map() -> PartitionMap {
        PartitionMap::bootstrap(vec![nodes(&[1, 2, 3]); 2], 3)
    }

    #[test]
    fn every_node_is_member_and_voter_count_is_odd() {
        assert_eq!(initial_voters(&nodes(&[4, 2, 3, 1])), nodes(&[1, 2, 3]));
        assert_eq!(initial_voters(&nodes(&[2, 1])), nodes(&[1, 2]));
        let first_members = members(&[1, 2, 3], &[]);
        assert_eq!(settle(&map(), first_members.clone(), &[1, 2, 3, 4], &[]), members(&[1, 2, 3], &[4]));
        assert_eq!(settle(&map(), first_members, &[1, 2, 3, 4, 5, 6], &[]), members(&[1, 2, 3, 4, 5], &[6]));
        assert_eq!(settle(&map(), members(&[1], &[2]), &[1], &[]), members(&[1], &[2]));
        assert_eq!(settle(&map(), members(&[1], &[2, 3]), &[1], &[]), members(&[1, 2, 3], &[]));
    }

    #[test]
    fn voters_are_spread_over_zones() {
        let mut map = map();
        for (node, zone) in [(1, "a"), (2, "a"), (3, "a"), (4, "b"), (5, "b"), (6, "c"), (7, "c")] {
            set_zone(&mut map, NodeId(node), zone);
        }
        let initial_members = [1, 2, 3, 4, 5, 6, 7];
        let current = settle(&map, members(&[1, 2, 3, 4, 5], &[6, 7]), &initial_members, &[]);
        assert_eq!(
            current,
            members(&[1, 2, 4, 5, 6], &[3, 7]),
            "zones a and b have two voters each, and zone c has one"
        );
        let after_failure = settle(&map, current, &initial_members, &[(6, Presence::Unreachable)]);
        assert_eq!(after_failure, members(&[1, 2, 4, 5, 7], &[3, 6]));
        let one_zone = settle(&map, members(&[1, 2, 3], &[]), &[1, 2, 3], &[]);
        assert_eq!(one_zone, members(&[1, 2, 3], &[]), "there is no other zone");
    }

    #[test]
    fn unreachable_voter_is_replaced_by_node_on_same_host() {
        let mut map = map();
        // Nodes 1 and 4 share a host, as do 2 and 5, and 3 and 6.
        for node in 1..=6 {
            let topology = crate::Topology { host: (node % 3).to_string(), ..Default::default() };
            crate::registry::tests::set_topology(&mut map, NodeId(node), topology);
        }
        let current = members(&[1, 2, 3], &[4, 5, 6]);
        assert_eq!(settle(&map, current.clone(), &[], &[]), current);
        assert_eq!(
            settle(&map, current.clone(), &[], &[(1, Presence::Unreachable)]),
            members(&[2, 3, 4], &[1, 5, 6])
        );
        assert_eq!(
            settle(&map, current.clone(), &[], &[(1, Presence::Unreachable), (4, Presence::Unreachable)]),
            current
        );
        assert_eq!(settle(&map, members(&[1, 2, 4], &[3, 5, 6]), &[], &[]), current);
        assert_eq!(
            settle(&map, members(&[1, 2, 4], &[5]), &[], &[]),
            members(&[1, 2, 4], &[5]),
            "there is no third host"
        );
    }

    /// Regression: a drained node was switched off but kept its vote, so one more failure stopped the core.
    #[test]
    fn drained_node_keeps_vote_only_without_replacement() {
        let mut map = map();
        map.apply(Command::Drain { node: NodeId(1), drained: true });
        assert_eq!(settle(&map, members(&[1, 2, 3], &[4]), &[1, 2, 3, 4], &[]), members(&[2, 3, 4], &[1]));
        assert_eq!(settle(&map, members(&[1, 2, 3], &[]), &[1, 2, 3], &[]), members(&[1, 2, 3], &[]));
        let all_nodes = [1, 2, 3, 4, 5];
        let five_voters = members(&[1, 2, 3, 4, 5], &[]);
        map.apply(Command::Drain { node: NodeId(2), drained: true });
        assert_eq!(settle(&map, five_voters.clone(), &all_nodes, &[]), members(&[3, 4, 5], &[1, 2]));
        assert_eq!(
            settle(&map, five_voters.clone(), &all_nodes, &[(3, Presence::Offline)]),
            five_voters,
            "four of the five voters are connected"
        );
    }

    /// Tries every assignment of three to seven nodes to three zones.
    #[test]
    fn majority_survives_zone_loss_whenever_possible() {
        for (count, layout) in (3..=7u32).flat_map(|count| (0..3u64.pow(count)).map(move |n| (count, n))) {
            // The digits of `layout` in base 3 are the zones of the nodes.
            let zone = |node: u64| layout / 3u64.pow(u32::try_from(node).unwrap() - 1) % 3;
            let mut map = map();
            let all_nodes = Vec::from_iter(1..=u64::from(count));
            for node in &all_nodes {
                set_zone(&mut map, NodeId(*node), &zone(*node).to_string());
            }
            let voters = settle(&map, members(&[1, 2, 3], &[]), &all_nodes, &[]).voters;
            let survivors = |lost_zone| voters.iter().filter(|node| zone(node.0) != lost_zone).count();
            let uses_all_zones = (0..3).all(|zone_id| all_nodes.iter().any(|node| zone(*node) == zone_id));
            assert_eq!(
                (0..3).all(|lost_zone| 2 * survivors(lost_zone) > voters.len()),
                uses_all_zones,
                "{map:?}: {voters:?}"
            );
        }
    }

    #[test]
    fn unreachable_voter_is_replaced_by_connected_node() {
        let initial_members = [1, 2, 3, 4];
        let current = members(&[1, 2, 3], &[4]);
        assert_eq!(settle(&map(), current.clone(), &initial_members, &[(2, Presence::Offline)]), current);
        assert_eq!(
            settle(&map(), current.clone(), &initial_members, &[(2, Presence::Unreachable)]),
            members(&[1, 3, 4], &[2])
        );
        let no_replacement = [(2, Presence::Unreachable), (4, Presence::Offline)];
        assert_eq!(
            settle(&map(), current.clone(), &initial_members, &no_replacement),
            current,
            "an offline learner is no better"
        );
    }

    /// The new directory can replace the lost one only once the lost one has no vote.
    #[test]
    fn lost_directory_is_demoted_to_learner() {
        let current = members(&[1, 2, 3], &[]);
        assert_eq!(settle(&map(), current, &[1, 2, 3], &[(3, Presence::Lost)]), members(&[1, 2], &[3]));
        assert_eq!(settle(&map(), members(&[1, 2], &[3]), &[1, 2, 3], &[]), members(&[1, 2, 3], &[]));
    }

    #[test]
    fn leaving_node_stays_learner_until_it_has_no_replicas() {
        let mut map = map();
        map.apply(Command::Remove { node: NodeId(3), force: false });
        let current = settle(&map, members(&[1, 2, 3], &[4]), &[1, 2, 3, 4], &[]);
        assert_eq!(current, members(&[1, 2, 4], &[3]), "the node still holds replicas");
        let mut map_without_replicas = PartitionMap::bootstrap(vec![nodes(&[1, 2, 4]); 2], 3);
        map_without_replicas.apply(Command::Remove { node: NodeId(3), force: false });
        assert_eq!(settle(&map_without_replicas, current, &[1, 2, 3, 4], &[]), members(&[1, 2, 4], &[]));
        let mut single_node_map = PartitionMap::bootstrap(vec![nodes(&[1]); 2], 3);
        single_node_map.apply(Command::Remove { node: NodeId(1), force: false });
        assert_eq!(
            settle(&single_node_map, members(&[1], &[]), &[1], &[]),
            members(&[1], &[]),
            "the last voter must stay"
        );
    }
}
