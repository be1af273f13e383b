//! The planner, which computes the next changes of the partition map.
//!
//! The core's leader plans when something has changed. It looks at the members that each partition has, or will
//! have when the changes under way are carried out. In this order it looks for:
//!
//! 1. a change that cannot be finished, because a new replica's node is down or has no room, or because it drops a working
//!    replica in place of one that is away. The change is cancelled;
//! 2. replicas on lost data directories, missing replicas, replicas on drained, failed or leaving nodes, and those beyond a
//!    lowered number of replicas. Partitions with the fewest good copies come first;
//! 3. partitions with two voters on one host, or whose replicas can be spread more evenly over the zones;
//! 4. voters that lack their partition's state machine, while another node may have it;
//! 5. disks above `disk-high`;
//! 6. uneven [loads](crate::loads) of shards, and then of nodes. This waits for drains and for learners that are about to
//!    vote, which change the loads anyway.
//!
//! A partition that lacks a replica does not move for zones or loads: a member may be being replaced. Neither does
//! one that is pending: it may not have begun, or is about to be deleted.
//!
//! Each step lowers one of these counts and raises no earlier one, so planning terminates. No step puts a voter on the host
//! of another one, and each needs [room](crate::disks) at its target. The order of preference on the ring of virtual nodes
//! breaks ties ([`HashRing`]).
//!
//! A replica on a node that is down stays where it is, because the node may return with all its data. It moves when an
//! operator drains the node, or when the node is [healed](crate::healing).
//!
//! No copy of a state moves to a node that is known to run no state machine for it. A move that finds this out is cancelled.

use crate::disks::DiskMark;
use crate::loads::{Loads, NodeShard};
use crate::map::{Members, PartitionMap};
use crate::order::{Order, Reason};
use crate::places::{Places, UnplacedReplica};
use crate::ring::HashRing;
use crate::table::PartitionEntry;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use tidelog_types::{NodeId, PartitionId, Position};

/// Most changes in which a node takes part at the same time. The move of a small partition mostly waits for syncs, which
/// many moves share.
pub const MOVES_PER_NODE: usize = 128;
/// Most bytes that are copied to one shard at the same time, unless they belong to one partition. Otherwise all shards of a
/// cluster would refill one drive at once, and no copy would end before the last one.
const COPY_BYTES_MAX: u64 = 64 << 20;
/// The least that a partition with a state machine counts as. The size of a state is not known.
const STATE_BYTES: u64 = COPY_BYTES_MAX / 4;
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
        planner.relieve_disks();
        if !planner.loads_change {
            planner.level();
        }
    }
    planner.planned
}

/// A partition and its entry.
type Candidate<'a> = (PartitionId, &'a PartitionEntry);

/// A vacancy for which a disk may be filled beyond the mark of balancing.
fn needed(held: &PartitionEntry, from: Option<NodeId>) -> UnplacedReplica<'_> {
    UnplacedReplica { held, from, mark: DiskMark::Refill }
}

fn copy_bytes(held: &PartitionEntry) -> u64 {
    held.bytes.max(if held.machines.fed { STATE_BYTES } else { 0 })
}

struct Planner<'a> {
    map: &'a PartitionMap,
    sites: &'a BTreeMap<NodeId, PlacementNode>,
    absent: &'a [NodeId],
    places: Places<'a>,
    ring: HashRing,
    /// The voters of each shard, when all changes are carried out.
    loads: Loads,
    /// The number of changes in which each node takes part.
    busy: BTreeMap<NodeId, usize>,
    /// The bytes that are being copied to each shard.
    copied: BTreeMap<NodeShard, u64>,
    /// Whether the loads are about to change, because replicas wait to leave a node or to vote again.
    loads_change: bool,
    planned: Vec<PlannedChange>,
    /// The partitions of `planned`.
    changed: BTreeSet<PartitionId>,
}

impl<'a> Planner<'a> {
    fn new(
        map: &'a PartitionMap,
        sites: &'a BTreeMap<NodeId, PlacementNode>,
        absent: &'a [NodeId],
    ) -> Planner<'a> {
        let places = Places::new(map, sites);
        let mut planner = Planner {
            map,
            sites,
            absent,
            ring: HashRing::new(places.open.iter().copied()),
            places,
            loads: Loads::new(map, sites.keys().copied(), |_| None),
            busy: BTreeMap::new(),
            copied: BTreeMap::new(),
            loads_change: false,
            planned: Vec::new(),
            changed: BTreeSet::new(),
        };
        for (partition, held) in map.all() {
            let order = map.order(partition);
            let wanted = order.map_or(&held.members, |order| &order.to);
            wanted.voters.iter().for_each(|node| planner.loads.add(*node, partition, 1));
            if let Some((come, go)) = order.map(Order::moved) {
                planner.occupy((partition, held), &come, &go);
            }
        }
        planner
    }

    /// Counts the work of a change. A partition without a majority copies nothing, and must not hold up the others.
    fn occupy(&mut self, (partition, held): Candidate<'_>, come: &[NodeId], go: &[NodeId]) {
        come.iter().chain(go).for_each(|node| *self.busy.entry(*node).or_default() += 1);
        let bytes = if self.has_majority(held) { copy_bytes(held) } else { 0 };
        for node in come {
            let copied = self.copied.entry(self.loads.shard(*node, partition)).or_default();
            *copied = copied.saturating_add(bytes);
        }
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

    /// The number of a partition's voters that are up, and have their data.
    fn good_copies(&self, now: &Members) -> usize {
        now.voters.iter().filter(|node| self.is_up(**node) && !self.map.is_lost(now, **node)).count()
    }

    fn has_majority(&self, held: &PartitionEntry) -> bool {
        2 * self.good_copies(&held.members) > held.members.voters.len()
    }

    /// Whether a node can take part in one more change.
    fn has_time(&self, node: NodeId) -> bool {
        self.busy.get(&node).is_none_or(|busy| *busy < MOVES_PER_NODE)
    }

    /// Whether a node can begin to copy a partition now.
    fn can_copy(&self, (partition, held): Candidate<'_>, node: NodeId) -> bool {
        let copied = self.copied.get(&self.loads.shard(node, partition)).copied().unwrap_or(0);
        self.has_time(node)
            && (copied == 0
                || copy_bytes(held) == 0
                || copied.saturating_add(copy_bytes(held)) <= COPY_BYTES_MAX)
    }

    /// Returns the partitions whose members are reported and not changing.
    fn settled(&self) -> impl Iterator<Item = Candidate<'a>> + use<'a> {
        let map = self.map;
        map.all().filter(move |(partition, held)| held.reported && map.order(*partition).is_none())
    }

    /// Plans to remove the voter `from` and to add the voter `to`. Either may be `None`.
    fn replace(
        &mut self,
        candidate: Candidate<'_>,
        from: Option<NodeId>,
        to: Option<NodeId>,
        reason: Reason,
    ) {
        let (partition, held) = candidate;
        let mut voters =
            Vec::from_iter(held.members.voters.iter().copied().filter(|it| Some(*it) != from).chain(to));
        voters.sort_unstable();
        self.occupy(candidate, to.as_slice(), from.as_slice());
        self.places.room.note(to.as_slice(), from.as_slice(), held.bytes);
        to.into_iter().for_each(|node| self.loads.add(node, partition, 1));
        from.into_iter().for_each(|node| self.loads.add(node, partition, -1));
        self.start_change(candidate, None, voters, reason);
    }

    fn start_change(
        &mut self,
        (partition, held): Candidate<'_>,
        replaces: Option<&Order>,
        voters: Vec<NodeId>,
        reason: Reason,
    ) {
        // Learners that an operator added stay, unless their node is drained.
        let came_with_it = |node: &NodeId| replaces.is_some_and(|order| !order.from.has(*node));
        let learners = held.members.learners.iter().copied();
        let learners = learners
            .filter(|node| !voters.contains(node) && !self.map.is_drained(*node) && !came_with_it(node))
            .collect();
        let (after, replaces) = (held.members.at, replaces.map(|order| order.number));
        self.changed.insert(partition);
        self.planned.push(PlannedChange { partition, after, replaces, voters, learners, reason });
    }

    /// Returns the best node for a vacancy: in the best zone, least loaded, and earliest on the ring. Returns `None` while
    /// all nodes of the best zones are busy, because a worse zone would put the majority at risk.
    fn place_for(&self, partition: PartitionId, vacancy: UnplacedReplica<'_>) -> Option<NodeId> {
        let (held, places) = (vacancy.held, &self.places);
        let able = Vec::from_iter(
            places.open.iter().copied().filter(|node| self.can_copy((partition, held), *node)),
        );
        let fewest = able.first().and_then(|_| places.fewest_pairs(vacancy))?;
        let best = able
            .iter()
            .filter(|to| places.can_hold(vacancy, **to) && places.zone_pairs(vacancy, **to) == fewest);
        // A node that may have the state machine comes first, and then one that has the log already.
        let cost = |node: NodeId| {
            (
                held.machines.is_plain(node),
                !held.members.learners.contains(&node),
                self.loads.with(node, partition),
            )
        };
        let costs = BTreeMap::from_iter(best.map(|node| (*node, cost(*node))));
        let least = costs.values().min()?;
        self.ring.preference(partition).find(|node| costs.get(node) == Some(least))
    }

    /// Cancels changes whose new replicas are on nodes that cannot take them now, and those that drop the wrong replica.
    fn cancel_infeasible(&mut self) {
        let map = self.map;
        for (partition, order) in map.orders() {
            let Some(held) = map.held(partition).filter(|_| !self.is_full()) else { continue };
            let (come, go) = order.moved();
            let cannot = |node: &NodeId| {
                !self.places.open.contains(node)
                    || map.is_lost(&order.to, *node)
                    || self.overfills(held, order, *node)
            };
            // A node may have stated another host since.
            let joins_mates = map.nodes().new_host_mates(&held.members.voters, &order.to.voters).is_some();
            let stuck = match order.reason {
                Reason::Cancelled => false,
                _ if joins_mates => true,
                // Like any replica, a replacement waits for its node until the node is given up.
                Reason::Replaced(node) => {
                    map.is_drained(node) && (!self.is_up(node) || map.nodes().is_full(node))
                }
                Reason::Surplus => {
                    let works = |node: &NodeId| self.can_acknowledge(&order.from, *node);
                    !held.has_spare_voters() || go.iter().any(works) && !order.to.voters.iter().all(works)
                }
                _ => come.iter().any(cannot),
            };
            if stuck || self.wastes_copy(held, order) {
                self.start_change(
                    (partition, held),
                    Some(order),
                    held.members.voters.clone(),
                    Reason::Cancelled,
                );
            } else if matches!(order.reason, Reason::Replaced(node) if map.is_lost(&order.to, node)) {
                // The new directory is lost as well.
                self.start_change((partition, held), Some(order), order.to.voters.clone(), order.reason);
            }
        }
    }

    /// Whether a move must give way, because the disk of its target has filled up. A move that is needed waits for space,
    /// unless it holds up a drain that another node could help with.
    fn overfills(&self, held: &PartitionEntry, order: &Order, to: NodeId) -> bool {
        let map = self.map;
        let Some(disk) = map.nodes().disk(to).filter(|_| !order.from.has(to)) else { return false };
        let helps_drain = |from: &NodeId| {
            map.is_drained(*from) && self.places.all(needed(held, Some(*from))).any(|other| other != to)
        };
        let (usage, high) = (disk.report.usage, map.settings().disk_high_percent);
        match order.reason {
            Reason::Load | Reason::Zones => {
                usage.is_full || usage.used_percent > DiskMark::Refill.percent(high)
            }
            Reason::Crowded(_) => usage.is_full || disk.is_crowded(),
            _ => (usage.is_full || disk.is_crowded()) && order.from.voters.iter().any(helps_drain),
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

    /// The reason for a replica to leave a node that counts as drained.
    fn leaving(&self, node: NodeId) -> Reason {
        if self.map.is_healed(node) { Reason::Failed(node) } else { Reason::Drained(node) }
    }

    /// Removes learners on drained nodes.
    fn end_learners(&mut self) {
        for (partition, held) in self.free() {
            let leaver = held.members.learners.iter().copied().find(|node| self.map.is_drained(*node));
            if let Some(node) = leaver.filter(|node| self.has_time(*node) && !self.is_full()) {
                self.occupy((partition, held), &[], &[node]);
                self.start_change((partition, held), None, held.members.voters.clone(), self.leaving(node));
            }
        }
    }

    /// Replaces replicas that are lost or on drained nodes, and adds those that are missing.
    fn repair(&mut self) {
        let map = self.map;
        let is_needy = |(_, held): &Candidate<'_>| {
            let must_go = |node| map.is_lost(&held.members, node) || map.is_drained(node);
            held.lacks_voters() || held.shrinks || held.members.all().any(must_go)
        };
        let mut needy = Vec::from_iter(self.settled().filter(is_needy));
        needy.sort_by_cached_key(|(_, held)| self.good_copies(&held.members));
        for candidate in needy {
            if self.is_full() {
                return;
            }
            if !self.shrink(candidate) && !self.renew(candidate) && !self.add_missing(candidate) {
                self.drain(candidate);
            }
        }
    }

    /// Removes a voter beyond a lowered number of replicas: the least fit one, then the one whose host or zone the partition
    /// needs least, then the one on the most loaded shard. Returns false if there is none to remove.
    fn shrink(&mut self, (partition, held): Candidate<'_>) -> bool {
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
            let rest = now.voters.iter().copied().filter(|other| other != node);
            let spread = (Reverse(map.nodes().count_hosts(rest.clone())), map.nodes().zone_pairs(rest));
            (fitness, spread, Reverse(self.loads.of(self.loads.shard(*node, partition))))
        };
        if let Some(from) = now.voters.iter().copied().min_by_key(worth).filter(|node| self.has_time(*node)) {
            self.replace((partition, held), Some(from), None, Reason::Surplus);
        }
        true
    }

    /// Whether a drained node gives up its replica of a partition even if no other node takes it. Healing never does that.
    fn may_drop(&self, node: NodeId, held: &PartitionEntry) -> bool {
        let forced = self.map.nodes().get(node).is_some_and(|entry| entry.forced);
        let has_other_copy = |other: &NodeId| *other != node && !held.machines.is_plain(*other);
        held.can_spare(node) && !self.map.is_healed(node)
            || forced && held.members.voters.iter().any(has_other_copy)
    }

    /// Plans to replace a lost data directory by its node's new one. Returns false if there is none to replace.
    fn renew(&mut self, candidate @ (_, held): Candidate<'_>) -> bool {
        let now = &held.members;
        let stays = |node: NodeId| {
            !self.map.is_drained(node)
                || now.voters.contains(&node)
                    && !self.map.nodes().is_full(node)
                    && !self.may_drop(node, held)
                    && self.places.fewest_pairs(needed(held, Some(node))).is_none()
        };
        let lost = now.all().find(|node| self.map.is_lost(now, *node) && self.is_up(*node) && stays(*node));
        let Some(node) = lost else { return false };
        self.loads_change = true;
        if self.can_copy(candidate, node) {
            let gets_vote = held.lacks_voters() && self.places.is_apart(needed(held, None), node);
            if !gets_vote {
                self.occupy(candidate, &[node], &[]);
            }
            self.replace(candidate, None, gets_vote.then_some(node), Reason::Replaced(node));
        }
        true
    }

    /// Adds a replica that a partition lacks. If the partition has learners that could vote, it is one of them. Returns
    /// false if it lacks none, or no node can take it now.
    fn add_missing(&mut self, candidate @ (partition, held): Candidate<'_>) -> bool {
        if !held.lacks_voters() || self.map.is_frozen() {
            return false;
        }
        let (vacancy, open) = (needed(held, None), &self.places.open);
        let could_vote = |node: &NodeId| !self.map.is_drained(*node) && self.places.is_apart(vacancy, *node);
        let learners = || held.members.learners.iter().copied().filter(could_vote);
        let (to, comes_later) = match learners().next() {
            None => (self.place_for(partition, vacancy), self.places.all(vacancy).next().is_some()),
            Some(_) => (
                learners().find(|node| open.contains(node) && self.has_time(*node)),
                learners().any(|node| open.contains(&node)),
            ),
        };
        match to {
            Some(_) => self.replace(candidate, None, to, Reason::Missing),
            None => self.loads_change |= comes_later,
        }
        to.is_some()
    }

    /// Moves a replica off a drained node.
    fn drain(&mut self, candidate @ (partition, held): Candidate<'_>) {
        // Without a majority nobody could carry out the order. An operator's drain waits in it, but healing must go on.
        let must_go = |node: &NodeId| {
            self.map.is_drained(*node) && (!self.map.is_healed(*node) || self.has_majority(held))
        };
        let leavers = held.members.voters.iter().copied().filter(must_go);
        // Prefer a voter that can go without a replacement, then one that has a place, in the best zone.
        let cost = |node: NodeId| {
            (
                !self.may_drop(node, held),
                self.places.fewest_pairs(needed(held, Some(node))).unwrap_or(usize::MAX),
            )
        };
        let Some(from) = leavers.reduce(|one, other| if cost(other) < cost(one) { other } else { one })
        else {
            return;
        };
        if !self.has_time(from) {
            self.loads_change = true;
            return;
        }
        // An operator may have given the partition more replicas than its log asks for.
        let (vacancy, reason) = (needed(held, Some(from)), self.leaving(from));
        let has_place = self.places.all(vacancy).next().is_some();
        if (!has_place || held.can_spare(from)) && self.may_drop(from, held) {
            self.replace(candidate, Some(from), None, reason);
        } else if let Some(to) = self.place_for(partition, vacancy) {
            self.replace(candidate, Some(from), Some(to), reason);
        } else {
            self.loads_change |= has_place;
        }
    }

    /// Returns the settled partitions that are not in this plan yet.
    fn free(&self) -> Vec<Candidate<'a>> {
        self.settled().filter(|(partition, _)| !self.changed.contains(partition)).collect()
    }

    /// Returns the free partitions that have all their replicas and are not pending.
    fn complete(&self) -> Vec<Candidate<'a>> {
        let mut free = self.free();
        free.retain(|(_, held)| !held.lacks_voters() && !held.pending);
        free
    }

    /// Plans a move for a vacancy, if its best place `gains` something. Returns whether it did.
    fn improve(
        &mut self,
        partition: PartitionId,
        (vacancy, reason): (UnplacedReplica<'_>, Reason),
        gains: impl Fn(&Places<'_>, NodeId) -> bool,
    ) -> bool {
        let has_time = !self.is_full() && vacancy.from.is_some_and(|from| self.has_time(from));
        let to = has_time
            .then(|| self.place_for(partition, vacancy))
            .flatten()
            .filter(|to| gains(&self.places, *to));
        to.inspect(|_| self.replace((partition, vacancy.held), vacancy.from, to, reason)).is_some()
    }

    /// Moves a voter off a host that has another one, or out of a zone that has two more than another zone with a node for it.
    fn separate(&mut self) {
        let map = self.map;
        if map.nodes().iter().all(|(_, entry)| entry.site.zone.is_empty() && entry.site.host.is_empty()) {
            return;
        }
        for (partition, held) in self.complete() {
            let voters = || held.members.voters.iter().copied();
            let mut mates = voters().filter(|one| voters().any(|other| map.nodes().share_host(*one, other)));
            let before = map.nodes().zone_pairs(voters());
            _ = mates
                .any(|from| self.improve(partition, (needed(held, Some(from)), Reason::Hosts), |_, _| true))
                || before > 0
                    && voters().any(|from| {
                        let vacancy = UnplacedReplica { held, from: Some(from), mark: DiskMark::Balance };
                        self.improve(partition, (vacancy, Reason::Zones), |places, to| {
                            places.zone_pairs(vacancy, to) < before
                        })
                    });
        }
    }

    /// Moves a voter without a state machine to a node that may have one, unless that is worse for the zones.
    fn leave_plain_nodes(&mut self) {
        for (partition, held) in self.complete() {
            _ = held.members.voters.iter().filter(|node| held.machines.is_plain(**node)).any(|&from| {
                let vacancy = needed(held, Some(from));
                self.improve(partition, (vacancy, Reason::Plain(from)), |places, to| {
                    !held.machines.is_plain(to) && places.keeps_spread(vacancy, to)
                })
            });
        }
    }

    /// Moves the largest replicas off the disks that are above `disk-high`.
    fn relieve_disks(&mut self) {
        for from in
            Vec::from_iter(self.places.open.iter().copied().filter(|it| self.places.room.must_shed(*it)))
        {
            let mut own = self.complete();
            own.retain(|(_, held)| held.members.voters.contains(&from) && held.bytes > 0);
            own.sort_by_key(|(_, held)| Reverse(held.bytes));
            for (partition, held) in own {
                let vacancy = needed(held, Some(from));
                if self.places.room.must_shed(from) {
                    self.improve(partition, (vacancy, Reason::Crowded(from)), |places, to| {
                        places.keeps_spread(vacancy, to)
                    });
                }
            }
        }
    }

    /// Moves replicas from the most to the least loaded shards, until no move makes the loads more even.
    fn level(&mut self) {
        let mut held_by: BTreeMap<NodeShard, Vec<Candidate<'a>>> = BTreeMap::new();
        for (partition, held) in self.complete() {
            for node in held.members.voters.iter().filter(|node| self.places.open.contains(node)) {
                held_by.entry(self.loads.shard(*node, partition)).or_default().push((partition, held));
            }
        }
        let mut sources: BinaryHeap<_> =
            held_by.keys().map(|shard| (self.loads.of(*shard), *shard)).collect();
        while let Some((load, from)) = sources.pop().filter(|_| !self.is_full()) {
            // A move from another shard of the node has changed its rank.
            if load == self.loads.of(from) {
                let Some((candidate, to)) = self.balancing_move(from, &held_by[&from]) else { continue };
                self.replace(candidate, Some(from.node), Some(to), Reason::Load);
            }
            sources.push((self.loads.of(from), from));
        }
    }

    /// Returns the best of the `own` partitions of a shard to move for the loads, and its destination.
    fn balancing_move(&self, from: NodeShard, own: &[Candidate<'a>]) -> Option<(Candidate<'a>, NodeId)> {
        let is_able = |to: &NodeShard| {
            self.places.open.contains(&to.node)
                && !self.absent.contains(&to.node)
                && self.has_time(from.node)
                && self.has_time(to.node)
        };
        self.loads.lighter_than(from).into_iter().filter(is_able).find_map(
            |shard @ NodeShard { node: to, .. }| {
                let moves = |&(partition, held): &Candidate<'_>| {
                    let vacancy = UnplacedReplica { held, from: Some(from.node), mark: DiskMark::Balance };
                    self.loads.shard(to, partition) == shard
                        && !self.changed.contains(&partition)
                        && self.can_copy((partition, held), to)
                        && self.places.can_hold(vacancy, to)
                        && self.places.keeps_spread(vacancy, to)
                };
                let rank = |(partition, _): &Candidate<'_>| {
                    self.ring.preference(*partition).position(|node| node == to)
                };
                Some((own.iter().copied().filter(moves).take(CHOICE).min_by_key(rank)?, to))
            },
        )
    }
}

#[cfg(test)]
mod tests;
