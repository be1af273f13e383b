//! The planner, which computes the next changes of the partition map.
//!
//! The core's leader plans when something has changed. It looks at the members that each partition has, or will
//! have when the changes under way are carried out. In this order it looks for:
//!
//! 1. a change that cannot be finished, because a new replica's node is down, or because it drops a working replica in
//!    place of one that is away. The change is cancelled;
//! 2. replicas on lost data directories, missing replicas, replicas on drained or leaving nodes, and those beyond a
//!    lowered number of replicas. Partitions with the fewest good copies come first;
//! 3. partitions whose replicas can be spread more evenly over the zones;
//! 4. voters that lack their partition's state machine, while another node may have it;
//! 5. nodes whose loads differ by more than one replica. This waits for drains and for learners that are about to vote,
//!    which change the loads anyway.
//!
//! A partition that lacks a replica does not move for zones or loads: a member may be being replaced. Neither does
//! one that is pending: it may not have begun, or is about to be deleted.
//!
//! Each step lowers one of these counts and raises no earlier one, so planning terminates. The order of preference on
//! the ring of virtual nodes breaks ties ([`HashRing`]).
//!
//! A replica on a node that is down stays where it is, because the node may return with all its data. An operator
//! drains or replaces a node that is gone for good.
//!
//! No copy of a state moves to a node that is known to run no state machine for it. A move that finds this out is cancelled.
//!
//! A node whose disk is full keeps its replicas and gets no new ones. A move to it that has begun waits for space,
//! unless it holds up a drain that another node could help with.

use crate::map::{Members, PartitionMap};
use crate::order::{Order, Reason};
use crate::ring::HashRing;
use crate::table::PartitionEntry;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use tidelog_types::{NodeId, PartitionId, Position};

/// Most changes in which a node takes part at the same time. The move of a small partition mostly waits for syncs, which
/// many moves share. The leaders of large partitions copy only a few of them at a time.
pub const MOVES_PER_NODE: usize = 128;
/// Most changes that one plan begins.
const PLANNED_MAX: usize = 128;
/// The number of candidate partitions among which the ring chooses one to move.
const CHOICE: usize = 16;

/// A change that the core's leader has decided.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PlannedChange {
    /// The partition.
    pub partition: PartitionId,
    /// The position of the partition's current configuration.
    pub after: Position,
    /// The number of the order that this change replaces, or `None` if no change is in progress.
    pub replaces: Option<u64>,
    /// The desired voters, in ascending order.
    pub voters: Vec<NodeId>,
    /// The desired learners, in ascending order.
    pub learners: Vec<NodeId>,
    /// The reason for the change.
    pub reason: Reason,
}

/// A node of the cluster, as the core's leader sees it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PlacementNode {
    /// The node is connected, or was a moment ago, and its disk has not been hanging for long.
    pub is_up: bool,
}

/// Returns the next changes. The list is empty if nothing needs to change, or if changes in progress must finish first.
///
/// `absent` has the nodes that are not connected now, although their [`PlacementNode`] may still be up. They are the first to lose
/// a surplus replica, and get none for the sake of the loads.
pub fn plan(
    map: &PartitionMap,
    sites: &BTreeMap<NodeId, PlacementNode>,
    absent: &[NodeId],
) -> Vec<PlannedChange> {
    let mut planner = Planner::new(map, sites, absent);
    planner.cancel_infeasible();
    planner.repair();
    planner.end_learners();
    if !map.is_frozen() {
        planner.separate();
        planner.leave_plain_nodes();
        if !planner.loads_change {
            planner.level();
        }
    }
    planner.planned
}

struct Planner<'a> {
    map: &'a PartitionMap,
    sites: &'a BTreeMap<NodeId, PlacementNode>,
    absent: &'a [NodeId],
    /// Nodes that may get replicas.
    open: BTreeSet<NodeId>,
    ring: HashRing,
    /// The voters that this plan gives to partitions.
    voters: BTreeMap<PartitionId, Vec<NodeId>>,
    loads: BTreeMap<NodeId, usize>,
    /// The number of changes in which each node takes part.
    busy: BTreeMap<NodeId, usize>,
    /// Whether the loads are about to change, because replicas wait to leave a drained node or to vote again.
    loads_change: bool,
    planned: Vec<PlannedChange>,
}

impl<'a> Planner<'a> {
    fn new(
        map: &'a PartitionMap,
        sites: &'a BTreeMap<NodeId, PlacementNode>,
        absent: &'a [NodeId],
    ) -> Planner<'a> {
        let open: BTreeSet<NodeId> = sites
            .iter()
            .filter(|(node, site)| site.is_up && !map.is_drained(**node))
            .map(|(node, _)| *node)
            .collect();
        let wanted =
            map.all().map(|(id, held)| &map.order(id).map_or(&held.members, |order| &order.to).voters);
        let mut loads: BTreeMap<NodeId, usize> = open.iter().map(|node| (*node, 0)).collect();
        for node in wanted.flatten() {
            *loads.entry(*node).or_default() += 1;
        }
        let mut busy = BTreeMap::new();
        for (_, order) in map.orders() {
            let (come, go) = order.moved();
            come.into_iter().chain(go).for_each(|node| *busy.entry(node).or_default() += 1);
        }
        let ring = HashRing::new(open.iter().copied());
        let (voters, planned) = (BTreeMap::new(), Vec::new());
        Planner { map, sites, absent, open, ring, voters, loads, busy, loads_change: false, planned }
    }

    fn is_full(&self) -> bool {
        self.planned.len() >= PLANNED_MAX
    }

    fn is_up(&self, node: NodeId) -> bool {
        self.sites.get(&node).is_some_and(|site| site.is_up)
    }

    /// Whether a member's replica can acknowledge an entry now.
    fn can_acknowledge(&self, members: &Members, node: NodeId) -> bool {
        self.is_up(node) && !self.absent.contains(&node) && !self.map.is_lost(members, node)
    }

    /// Whether a node can take part in one more change.
    fn has_time(&self, node: NodeId) -> bool {
        self.busy.get(&node).is_none_or(|busy| *busy < MOVES_PER_NODE)
    }

    /// Whether a node has room for a replica of this partition, or has its log already.
    fn has_room(&self, partition: PartitionId, node: NodeId) -> bool {
        !self.map.is_full(node) || self.map.held(partition).is_some_and(|held| held.members.has(node))
    }

    /// Returns the number of pairs of a partition's voters that share a zone, after `to` has replaced `from`.
    fn zone_pairs(&self, partition: PartitionId, from: Option<NodeId>, to: Option<NodeId>) -> usize {
        let rest = self.voters(partition).iter().copied().filter(|node| Some(*node) != from);
        self.map.zone_pairs(&rest.chain(to).collect::<Vec<_>>())
    }

    /// Returns the partitions whose members are reported and not changing.
    fn settled(&self) -> impl Iterator<Item = (PartitionId, &'a PartitionEntry)> + use<'a> {
        let map = self.map;
        map.all().filter(move |(partition, held)| held.reported && map.order(*partition).is_none())
    }

    /// The voters that a partition has, or will have.
    fn voters(&self, partition: PartitionId) -> &[NodeId] {
        let ordered = || self.map.order(partition).map(|order| &order.to.voters);
        let present = || self.map.held(partition).map(|held| &held.members.voters);
        self.voters.get(&partition).or_else(ordered).or_else(present).map_or(&[], Vec::as_slice)
    }

    /// Plans to remove the voter `from` and to add the voter `to`. Either may be `None`.
    fn replace(&mut self, partition: PartitionId, from: Option<NodeId>, to: Option<NodeId>, reason: Reason) {
        let mut voters: Vec<NodeId> =
            self.voters(partition).iter().filter(|node| Some(**node) != from).copied().chain(to).collect();
        voters.sort_unstable();
        for node in from.into_iter().chain(to) {
            *self.busy.entry(node).or_default() += 1;
        }
        if let Some(to) = to {
            *self.loads.entry(to).or_default() += 1;
        }
        if let Some(load) = from.and_then(|from| self.loads.get_mut(&from)) {
            *load -= 1;
        }
        self.start_change(partition, None, voters, reason);
    }

    fn start_change(
        &mut self,
        partition: PartitionId,
        replaces: Option<&Order>,
        voters: Vec<NodeId>,
        reason: Reason,
    ) {
        let Some(held) = self.map.held(partition) else { return };
        self.voters.insert(partition, voters.clone());
        // Learners that an operator added stay, unless their node is drained.
        let came_with_it = |node: &NodeId| replaces.is_some_and(|order| !order.from.has(*node));
        let learners = held.members.learners.iter().copied();
        let learners = learners
            .filter(|node| !voters.contains(node) && !self.map.is_drained(*node) && !came_with_it(node))
            .collect();
        let (after, replaces) = (held.members.at, replaces.map(|order| order.number));
        self.planned.push(PlannedChange { partition, after, replaces, voters, learners, reason });
    }

    /// Whether an open node could hold another replica of a partition, or the one of the node `from`.
    fn can_hold(&self, partition: PartitionId, from: Option<NodeId>, node: NodeId) -> bool {
        let is_loss = |from| self.map.held(partition).is_some_and(|held| held.machines.is_loss(from, node));
        !self.voters(partition).contains(&node)
            && self.has_room(partition, node)
            && !from.is_some_and(is_loss)
    }

    /// Returns the fewest same-zone pairs that a new replica can lead to, or `None` if no node could hold one.
    fn fewest_pairs(&self, partition: PartitionId, without: Option<NodeId>) -> Option<usize> {
        let places = self.open.iter().filter(|node| self.can_hold(partition, without, **node));
        places.map(|node| self.zone_pairs(partition, without, Some(*node))).min()
    }

    /// Returns the best node for another replica of a partition: in the best zone, least loaded, and earliest on the
    /// ring. Returns `None` while all nodes of the best zones are busy, because a worse zone would put the majority at
    /// risk.
    fn place_for(&self, partition: PartitionId, without: Option<NodeId>) -> Option<NodeId> {
        let fewest = self.fewest_pairs(partition, without)?;
        let learners = self.map.held(partition).map_or(&[][..], |held| &held.members.learners);
        let able = self
            .ring
            .preference(partition)
            .filter(|node| self.has_time(*node) && self.can_hold(partition, without, *node));
        let best = able.filter(|node| self.zone_pairs(partition, without, Some(*node)) == fewest);
        // A node that may have the state machine comes first, and then one that has the log already.
        best.min_by_key(|node| {
            (
                self.map.is_plain(partition, *node),
                !learners.contains(node),
                self.loads.get(node).copied().unwrap_or(0),
            )
        })
    }

    /// Returns the node for a missing replica. If the partition has learners, it is one of them.
    fn place_of_missing(&self, partition: PartitionId, now: &Members) -> Option<NodeId> {
        let mut learners = now.learners.iter().copied().filter(|node| !self.map.is_drained(*node)).peekable();
        match learners.peek() {
            None => self.place_for(partition, None),
            Some(_) => learners.find(|node| self.open.contains(node) && self.has_time(*node)),
        }
    }

    /// Cancels changes whose new replicas are on nodes that cannot take them now, and those that drop the wrong replica.
    fn cancel_infeasible(&mut self) {
        let map = self.map;
        for (partition, order) in map.orders() {
            let Some(held) = map.held(partition).filter(|_| !self.is_full()) else { continue };
            let holds_up_a_drain = || {
                order.from.voters.iter().any(|node| map.is_drained(*node))
                    && self.open.iter().any(|node| !map.is_full(*node) && !order.from.has(*node))
            };
            let cannot = |node: &NodeId| {
                !self.open.contains(node)
                    || map.is_lost(&order.to, *node)
                    || map.is_full(*node) && !order.from.has(*node) && holds_up_a_drain()
            };
            let stuck = match order.reason {
                Reason::Cancelled => false,
                // Like any replica, a replacement waits for its node until an operator gives the node up.
                Reason::Replaced(node) => map.is_drained(node) && (!self.is_up(node) || map.is_full(node)),
                Reason::Surplus => {
                    let works = |node: &NodeId| self.can_acknowledge(&order.from, *node);
                    !held.has_spare_voters()
                        || order.moved().1.iter().any(works) && !order.to.voters.iter().all(works)
                }
                _ => order.moved().0.iter().any(cannot),
            };
            if stuck || self.wastes_copy(held, order) {
                self.start_change(partition, Some(order), held.members.voters.clone(), Reason::Cancelled);
            } else if matches!(order.reason, Reason::Replaced(node) if map.is_lost(&order.to, node)) {
                // The new directory is lost as well.
                self.start_change(partition, Some(order), order.to.voters.clone(), order.reason);
            }
        }
    }

    /// Whether an order would not have been given with the present knowledge of plain nodes.
    fn wastes_copy(&self, held: &PartitionEntry, order: &Order) -> bool {
        let (machines, (come, go)) = (&held.machines, order.moved());
        let Some(&from) = go.first().filter(|_| !machines.plain.is_empty()) else { return false };
        let is_loss = |to: &NodeId| machines.is_loss(from, *to);
        match order.reason {
            Reason::Plain(_) => machines.among(&come) == 0,
            Reason::Surplus => self.can_acknowledge(&order.from, from) && order.to.voters.iter().any(is_loss),
            Reason::Drained(_) if come.is_empty() => !self.may_drop(from, held),
            _ => come.iter().any(is_loss),
        }
    }

    /// Removes learners on drained nodes.
    fn end_learners(&mut self) {
        for (partition, held) in self.free() {
            let leaver = held.members.learners.iter().copied().find(|node| self.map.is_drained(*node));
            if let Some(node) = leaver.filter(|node| self.has_time(*node) && !self.is_full()) {
                *self.busy.entry(node).or_default() += 1;
                self.start_change(partition, None, self.voters(partition).to_vec(), Reason::Drained(node));
            }
        }
    }

    /// Replaces replicas that are lost or on drained nodes, and adds those that are missing.
    fn repair(&mut self) {
        let map = self.map;
        let mut needy = Vec::new();
        for (partition, held) in self.settled() {
            let now = &held.members;
            let must_go = |node| map.is_lost(now, node) || map.is_drained(node);
            if held.lacks_voters() || held.shrinks || now.all().any(must_go) {
                let copies = now.voters.iter().filter(|node| self.is_up(**node) && !map.is_lost(now, **node));
                needy.push((copies.count(), partition, held));
            }
        }
        needy.sort_by_key(|(copies, ..)| *copies);
        for (_, partition, held) in needy {
            if self.is_full() {
                return;
            }
            if !self.shrink(partition, held)
                && !self.renew(partition, held)
                && !self.add_missing(partition, held)
            {
                self.drain(partition, held);
            }
        }
    }

    /// Removes a voter beyond a lowered number of replicas: the least fit one, then the one whose zone the partition needs
    /// least, then the one on the most loaded node. Returns false if there is none to remove.
    fn shrink(&mut self, partition: PartitionId, held: &PartitionEntry) -> bool {
        let (map, now) = (self.map, &held.members);
        if !held.shrinks || !held.has_spare_voters() || map.is_frozen() {
            return false;
        }
        self.loads_change = true;
        let worth = |node: &NodeId| {
            let fitness = (
                !map.is_lost(now, *node),
                self.is_up(*node),
                self.can_acknowledge(now, *node),
                !held.machines.is_plain(*node),
                !map.is_drained(*node),
            );
            let load = self.loads.get(node).copied().unwrap_or(0);
            (fitness, self.zone_pairs(partition, Some(*node), None), std::cmp::Reverse(load))
        };
        if let Some(from) = now.voters.iter().copied().min_by_key(worth).filter(|node| self.has_time(*node)) {
            self.replace(partition, Some(from), None, Reason::Surplus);
        }
        true
    }

    /// Whether a drained node gives up its replica of a partition even if no other node takes it.
    fn may_drop(&self, node: NodeId, held: &PartitionEntry) -> bool {
        let forced = self.map.marks(node).is_some_and(|marks| marks.forced);
        let has_other_copy = |other: &NodeId| *other != node && !held.machines.is_plain(*other);
        held.can_spare(node) || forced && held.members.voters.iter().any(has_other_copy)
    }

    /// Plans to replace a lost data directory by its node's new one. Returns false if there is none to replace.
    fn renew(&mut self, partition: PartitionId, held: &PartitionEntry) -> bool {
        let now = &held.members;
        let stays = |node: NodeId| {
            !self.map.is_drained(node)
                || now.voters.contains(&node)
                    && !self.map.is_full(node)
                    && !self.may_drop(node, held)
                    && self.fewest_pairs(partition, Some(node)).is_none()
        };
        let lost = now.all().find(|node| self.map.is_lost(now, *node) && self.is_up(*node) && stays(*node));
        let Some(node) = lost else { return false };
        self.loads_change = true;
        if self.has_time(node) {
            let gets_vote = !now.voters.contains(&node) && held.lacks_voters();
            *self.busy.entry(node).or_default() += usize::from(!gets_vote);
            self.replace(partition, None, Some(node).filter(|_| gets_vote), Reason::Replaced(node));
        }
        true
    }

    /// Adds a replica that a partition lacks. False if it lacks none, or no node can take it now.
    fn add_missing(&mut self, partition: PartitionId, held: &PartitionEntry) -> bool {
        let now = &held.members;
        if !held.lacks_voters() || self.map.is_frozen() {
            return false;
        }
        let to = self.place_of_missing(partition, now);
        match to {
            Some(_) => self.replace(partition, None, to, Reason::Missing),
            None => self.loads_change |= now.learners.iter().any(|node| self.open.contains(node)),
        }
        to.is_some()
    }

    /// Moves a replica off a drained node.
    fn drain(&mut self, partition: PartitionId, held: &PartitionEntry) {
        let now = &held.members;
        let leavers = now.voters.iter().copied().filter(|node| self.map.is_drained(*node));
        // Prefer a voter that can go without a replacement, then the one whose zone the partition needs least.
        let cost = |node: NodeId| (!self.may_drop(node, held), self.fewest_pairs(partition, Some(node)));
        let Some(from) = leavers.reduce(|one, other| if cost(other) < cost(one) { other } else { one })
        else {
            return;
        };
        if !self.has_time(from) {
            self.loads_change = true;
            return;
        }
        // An operator may have given the partition more replicas than its log asks for.
        let has_place = !held.can_spare(from) && self.fewest_pairs(partition, Some(from)).is_some();
        if !has_place && self.may_drop(from, held) {
            self.replace(partition, Some(from), None, Reason::Drained(from));
        } else if let Some(to) = self.place_for(partition, Some(from)) {
            self.replace(partition, Some(from), Some(to), Reason::Drained(from));
        }
    }

    /// Returns the settled partitions that are not in this plan yet.
    fn free(&self) -> Vec<(PartitionId, &'a PartitionEntry)> {
        self.settled().filter(|(partition, _)| !self.voters.contains_key(partition)).collect()
    }

    /// Returns the free partitions that have all their replicas and are not pending.
    fn complete(&self) -> Vec<(PartitionId, &'a PartitionEntry)> {
        let mut free = self.free();
        free.retain(|(_, held)| !held.lacks_voters() && !held.pending);
        free
    }

    /// Moves a replica out of a zone that has two more than another zone with a node for it.
    fn separate(&mut self) {
        if self.map.marked().all(|(_, marks)| marks.zone.is_empty()) {
            return;
        }
        for (partition, held) in self.complete() {
            let before = self.map.zone_pairs(&held.members.voters);
            if before == 0 {
                continue;
            }
            if self.is_full() {
                return;
            }
            let better = |from: &NodeId| {
                let to = self.place_for(partition, Some(*from)).filter(|_| self.has_time(*from))?;
                (self.zone_pairs(partition, Some(*from), Some(to)) < before).then_some((*from, to))
            };
            if let Some((from, to)) = self.voters(partition).iter().find_map(better) {
                self.replace(partition, Some(from), Some(to), Reason::Zones);
            }
        }
    }

    /// Moves a voter without a state machine to a node that may have one, unless that is worse for the zones.
    fn leave_plain_nodes(&mut self) {
        for (partition, held) in self.complete() {
            let (voters, machines) = (&held.members.voters, &held.machines);
            let better = |from: NodeId| {
                let to = self.place_for(partition, Some(from)).filter(|to| !machines.is_plain(*to))?;
                let spreads = self.zone_pairs(partition, Some(from), Some(to)) <= self.map.zone_pairs(voters);
                (spreads && self.has_time(from) && !self.is_full()).then_some((from, to))
            };
            if let Some((from, to)) =
                voters.iter().copied().filter(|it| machines.is_plain(*it)).find_map(better)
            {
                self.replace(partition, Some(from), Some(to), Reason::Plain(from));
            }
        }
    }

    /// Moves replicas from the most to the least loaded nodes, until their loads differ by at most one.
    fn level(&mut self) {
        let mut free = self.complete();
        while !self.is_full()
            && let Some((partition, from, to)) = self.next_balancing_move(&free)
        {
            self.replace(partition, Some(from), Some(to), Reason::Load);
            free.retain(|(other, _)| *other != partition);
        }
    }

    /// Returns the next move that balances the loads: the partition, its source and its destination.
    fn next_balancing_move(
        &self,
        free: &[(PartitionId, &PartitionEntry)],
    ) -> Option<(PartitionId, NodeId, NodeId)> {
        let load = |node: &NodeId| self.loads.get(node).copied().unwrap_or(0);
        let mut nodes: Vec<NodeId> = self.open.iter().copied().filter(|node| self.has_time(*node)).collect();
        nodes.sort_by_key(|node| (load(node), *node));
        for from in nodes.iter().rev() {
            for to in nodes.iter().take_while(|to| load(to) + 1 < load(from)) {
                if self.absent.contains(to) {
                    continue;
                }
                let moves = |(partition, held): &&(PartitionId, &PartitionEntry)| {
                    let voters = &held.members.voters;
                    voters.contains(from)
                        && !voters.contains(to)
                        && !held.machines.is_loss(*from, *to)
                        && self.has_room(*partition, *to)
                        && self.zone_pairs(*partition, Some(*from), Some(*to)) <= self.map.zone_pairs(voters)
                };
                let rank = |(partition, _): &&(PartitionId, &PartitionEntry)| {
                    self.ring.preference(*partition).position(|node| node == *to).unwrap_or(usize::MAX)
                };
                if let Some((partition, _)) = free.iter().filter(moves).take(CHOICE).min_by_key(rank) {
                    return Some((*partition, *from, *to));
                }
            }
        }
        None
    }
}

#[cfg(test)]
mod tests;
