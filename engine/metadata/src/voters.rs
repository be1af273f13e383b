//! The members of the core itself.
//!
//! Every node of the cluster is a member of the core: the map reaches each of them by replication. Five of them vote, or
//! three if fewer than five hosts have a node that is not drained. Each voter is on another host.
//!
//! The voters follow the rules of every other partition. A drained node gives its vote to another node, and keeps it
//! only if there is none. The loss of one zone leaves a majority wherever that is possible, if need be with three
//! voters instead of five. In addition, a voter that is down for long gives its vote to a connected node.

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
    Here,
    /// The node is not connected, but may return soon.
    Away,
    /// The node has been disconnected for so long that it loses its vote.
    Silent,
    /// The member's data directory is lost: another one was admitted for its node.
    Lost,
}

/// Returns the number of voters for a core on so many hosts, or `None` to keep the current number. With two
/// hosts, a second voter would only be one more that can fail.
pub fn voters_of(hosts: usize) -> Option<usize> {
    match hosts {
        5.. => Some(5),
        3.. => Some(3),
        _ => None,
    }
}

/// Returns the core's first voters: the initial members with the lowest ids.
pub fn first_voters(initial_members: &[NodeId]) -> Vec<NodeId> {
    let mut voters = initial_members.to_vec();
    voters.sort_unstable();
    voters.truncate(voters_of(voters.len()).unwrap_or(2));
    voters
}

/// Returns the core's next members, or `None` if no change is needed or possible now.
///
/// `initial_members` are the cluster's initial members, which need no admission. `presence` covers every node that is or may
/// become a member.
pub fn next_core_members(
    map: &PartitionMap,
    now: &CoreMembers,
    initial_members: &[NodeId],
    presence: &BTreeMap<NodeId, Presence>,
) -> Option<CoreMembers> {
    let is_here = |node: &NodeId| presence.get(node) == Some(&Presence::Here);
    let is_free = |node: &NodeId| map.leaves(*node) && !map.holds(*node);
    // Add initial members that were not among the first voters. An unreachable node is added once it is connected.
    let is_new = |node: &&NodeId| {
        !now.voters.contains(node) && !now.learners.contains(node) && !map.is_gone(**node) && !is_free(node)
    };
    let new: Vec<NodeId> =
        initial_members.iter().filter(is_new).filter(|node| is_here(node)).copied().collect();
    let mut next = now.clone();
    if !new.is_empty() {
        next.learners.extend(new);
        next.learners.sort_unstable();
        return Some(next); // they start as learners
    }
    let members: Vec<NodeId> =
        now.voters.iter().chain(&now.learners).filter(|node| !is_free(node)).copied().collect();
    let choose = |count: usize| choose(map, now, &members, presence, count);
    let most = voters_of(map.nodes().count_hosts(members.iter().copied())).unwrap_or(now.voters.len());
    let mut voters = choose(most);
    if most == 5 && map.replication() < 5 {
        let three = choose(3);
        let undrained =
            map.nodes().count_hosts(members.iter().copied().filter(|node| !map.is_drained(*node)));
        let better = undrained < 5
            || !map.nodes().survives_zone_loss(&voters) && map.nodes().survives_zone_loss(&three);
        // Fewer voters, of which one is down, would be one failure closer to a halt.
        if better && (now.voters.len() <= 3 || three.iter().all(is_here)) {
            voters = three;
        }
    }
    if voters.is_empty() {
        return None;
    }
    let mut learners: Vec<NodeId> = members.iter().filter(|node| !voters.contains(node)).copied().collect();
    learners.sort_unstable();
    Some(CoreMembers { voters, learners }).filter(|next| next != now)
}

/// The best `count` voters among the members, or as many as can vote. In ascending order.
fn choose(
    map: &PartitionMap,
    now: &CoreMembers,
    members: &[NodeId],
    presence: &BTreeMap<NodeId, Presence>,
    count: usize,
) -> Vec<NodeId> {
    let is = |node: &NodeId, how| presence.get(node) == Some(&how);
    let votes = |node: &NodeId| now.voters.contains(node);
    let can_begin = |node: &NodeId| {
        is(node, Presence::Here) && !map.nodes().is_full(*node) && !map.nodes().standing(*node).is_failed
    };
    let able = |node: &&NodeId| !is(node, Presence::Lost) && (votes(node) || can_begin(node));
    let mut voters: Vec<NodeId> = Vec::new();
    while voters.len() < count {
        let mates =
            |node: &NodeId| voters.iter().filter(|other| map.nodes().share_host(*node, **other)).count();
        let cost = |node: &&NodeId| {
            let zone_mates = map.nodes().zone_pairs(voters.iter().copied().chain([**node]));
            let unfit = (mates(node), is(node, Presence::Silent), map.is_drained(**node));
            (unfit, zone_mates, !votes(node), !is(node, Presence::Here), **node)
        };
        // Voters that have come to one host by a change of `node.host` stay until other hosts can take their votes.
        let is_apart = |node: &&NodeId| {
            voters.iter().all(|other| {
                other != *node && (votes(node) && votes(other) || !map.nodes().share_host(**node, *other))
            })
        };
        let best = members.iter().filter(able).filter(is_apart).min_by_key(cost);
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
    use crate::register::tests::set_zone;

    fn nodes(ids: &[u64]) -> Vec<NodeId> {
        ids.iter().map(|id| NodeId(*id)).collect()
    }

    fn of(voters: &[u64], learners: &[u64]) -> CoreMembers {
        CoreMembers { voters: nodes(voters), learners: nodes(learners) }
    }

    /// Applies steps until the members are stable.
    fn settle(
        map: &PartitionMap,
        mut now: CoreMembers,
        initial_members: &[u64],
        away: &[(u64, Presence)],
    ) -> CoreMembers {
        let mut presence: BTreeMap<NodeId, Presence> =
            (1..=9).map(|id| (NodeId(id), Presence::Here)).collect();
        presence.extend(away.iter().map(|(id, how)| (NodeId(*id), *how)));
        for _ in 0..9 {
            match next_core_members(map, &now, &nodes(initial_members), &presence) {
                Some(next) => now = next,
                None => return now,
            }
        }
        panic!("the members do not come to rest: {now:?}");
    }

    fn map() -> PartitionMap {
        PartitionMap::bootstrap(vec![nodes(&[1, 2, 3]); 2], 3)
    }

    #[test]
    fn every_node_is_a_member_and_an_odd_number_votes() {
        assert_eq!(first_voters(&nodes(&[4, 2, 3, 1])), nodes(&[1, 2, 3]));
        assert_eq!(first_voters(&nodes(&[2, 1])), nodes(&[1, 2]));
        let first = of(&[1, 2, 3], &[]);
        assert_eq!(settle(&map(), first.clone(), &[1, 2, 3, 4], &[]), of(&[1, 2, 3], &[4]));
        assert_eq!(settle(&map(), first, &[1, 2, 3, 4, 5, 6], &[]), of(&[1, 2, 3, 4, 5], &[6]));
        assert_eq!(settle(&map(), of(&[1], &[2]), &[1], &[]), of(&[1], &[2]));
        assert_eq!(settle(&map(), of(&[1], &[2, 3]), &[1], &[]), of(&[1, 2, 3], &[]));
    }

    #[test]
    fn voters_are_spread_over_the_zones() {
        let mut map = map();
        for (node, zone) in [(1, "a"), (2, "a"), (3, "a"), (4, "b"), (5, "b"), (6, "c"), (7, "c")] {
            set_zone(&mut map, NodeId(node), zone);
        }
        let initial_members = [1, 2, 3, 4, 5, 6, 7];
        let now = settle(&map, of(&[1, 2, 3, 4, 5], &[6, 7]), &initial_members, &[]);
        assert_eq!(now, of(&[1, 2, 4, 5, 6], &[3, 7]), "two, two and one");
        let silent = settle(&map, now, &initial_members, &[(6, Presence::Silent)]);
        assert_eq!(silent, of(&[1, 2, 4, 5, 7], &[3, 6]));
        let one_zone = settle(&map, of(&[1, 2, 3], &[]), &[1, 2, 3], &[]);
        assert_eq!(one_zone, of(&[1, 2, 3], &[]), "there is no other zone");
    }

    #[test]
    fn each_voter_is_on_another_host_and_a_sibling_takes_the_vote_of_a_silent_one() {
        let mut map = map();
        for node in 1..=6 {
            let site = crate::Site { host: (node % 3).to_string(), ..Default::default() };
            crate::register::tests::set_site(&mut map, NodeId(node), site);
        }
        let now = of(&[1, 2, 3], &[4, 5, 6]);
        assert_eq!(settle(&map, now.clone(), &[], &[]), now);
        assert_eq!(settle(&map, now.clone(), &[], &[(1, Presence::Silent)]), of(&[2, 3, 4], &[1, 5, 6]));
        assert_eq!(settle(&map, now.clone(), &[], &[(1, Presence::Silent), (4, Presence::Silent)]), now);
        assert_eq!(settle(&map, of(&[1, 2, 4], &[3, 5, 6]), &[], &[]), now);
        assert_eq!(
            settle(&map, of(&[1, 2, 4], &[5]), &[], &[]),
            of(&[1, 2, 4], &[5]),
            "there is no third host"
        );
    }

    /// Regression: a drained node was switched off but kept its vote, so one more failure stopped the core.
    #[test]
    fn a_drained_node_keeps_its_vote_only_if_no_other_node_can_take_it() {
        let mut map = map();
        map.apply(Command::Drain { node: NodeId(1), drained: true });
        assert_eq!(settle(&map, of(&[1, 2, 3], &[4]), &[1, 2, 3, 4], &[]), of(&[2, 3, 4], &[1]));
        assert_eq!(settle(&map, of(&[1, 2, 3], &[]), &[1, 2, 3], &[]), of(&[1, 2, 3], &[]));
        let (all, five) = ([1, 2, 3, 4, 5], of(&[1, 2, 3, 4, 5], &[]));
        map.apply(Command::Drain { node: NodeId(2), drained: true });
        assert_eq!(settle(&map, five.clone(), &all, &[]), of(&[3, 4, 5], &[1, 2]));
        assert_eq!(settle(&map, five.clone(), &all, &[(3, Presence::Away)]), five, "four are there");
    }

    /// Every way to put three to seven nodes into three zones.
    #[test]
    fn the_loss_of_a_zone_leaves_a_majority_whenever_that_is_possible() {
        for (count, layout) in (3..=7u32).flat_map(|count| (0..3u64.pow(count)).map(move |n| (count, n))) {
            let zone = |node: u64| layout / 3u64.pow(u32::try_from(node).unwrap() - 1) % 3;
            let (mut map, all) = (map(), Vec::from_iter(1..=u64::from(count)));
            for node in &all {
                set_zone(&mut map, NodeId(*node), &zone(*node).to_string());
            }
            let voters = settle(&map, of(&[1, 2, 3], &[]), &all, &[]).voters;
            let left = |lost| voters.iter().filter(|node| zone(node.0) != lost).count();
            let possible = (0..3).all(|wanted| all.iter().any(|node| zone(*node) == wanted));
            assert_eq!((0..3).all(|lost| 2 * left(lost) > voters.len()), possible, "{map:?}: {voters:?}");
        }
    }

    #[test]
    fn a_silent_voter_gives_its_seat_to_a_node_that_is_there() {
        let initial_members = [1, 2, 3, 4];
        let now = of(&[1, 2, 3], &[4]);
        assert_eq!(settle(&map(), now.clone(), &initial_members, &[(2, Presence::Away)]), now);
        assert_eq!(
            settle(&map(), now.clone(), &initial_members, &[(2, Presence::Silent)]),
            of(&[1, 3, 4], &[2])
        );
        let nobody = [(2, Presence::Silent), (4, Presence::Away)];
        assert_eq!(
            settle(&map(), now.clone(), &initial_members, &nobody),
            now,
            "a learner that is away is no better"
        );
    }

    /// The new directory can replace the lost one only when that has no vote.
    #[test]
    fn a_lost_directory_has_no_vote() {
        let now = of(&[1, 2, 3], &[]);
        assert_eq!(settle(&map(), now, &[1, 2, 3], &[(3, Presence::Lost)]), of(&[1, 2], &[3]));
        assert_eq!(settle(&map(), of(&[1, 2], &[3]), &[1, 2, 3], &[]), of(&[1, 2, 3], &[]));
    }

    #[test]
    fn a_node_that_leaves_votes_no_more_and_is_a_member_until_it_holds_nothing() {
        let mut map = map();
        map.apply(Command::Remove { node: NodeId(3), force: false });
        let now = settle(&map, of(&[1, 2, 3], &[4]), &[1, 2, 3, 4], &[]);
        assert_eq!(now, of(&[1, 2, 4], &[3]), "it holds partitions");
        let mut empty = PartitionMap::bootstrap(vec![nodes(&[1, 2, 4]); 2], 3);
        empty.apply(Command::Remove { node: NodeId(3), force: false });
        assert_eq!(settle(&empty, now, &[1, 2, 3, 4], &[]), of(&[1, 2, 4], &[]));
        let mut last = PartitionMap::bootstrap(vec![nodes(&[1]); 2], 3);
        last.apply(Command::Remove { node: NodeId(1), force: false });
        assert_eq!(settle(&last, of(&[1], &[]), &[1], &[]), of(&[1], &[]), "somebody has to stay");
    }
}
