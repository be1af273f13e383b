//! The placement planner, which computes the next membership changes for the partition map.
//!
//! The consistent core's leader runs the planner whenever something has changed. The planner considers the members that
//! each partition has, or will have once the changes in progress are complete. It looks for the following, in this
//! order:
//!
//! 1. a change that cannot finish, because a new replica's node is down or has no space, or because it would drop a
//!    working replica instead of an offline one. Such a change is cancelled;
//! 2. replicas on lost data directories, missing replicas, replicas on drained, failed or leaving nodes, and surplus
//!    replicas after the number of replicas was lowered. Partitions with the fewest healthy replicas come first;
//! 3. partitions with two voters on one host, or whose replicas can be spread more evenly over the zones;
//! 4. log-only voters, which do not run their partition's state machine, if another node may run it;
//! 5. disks whose usage is above the cluster setting `disk-high_percent`;
//! 6. uneven [loads](crate::loads) of shards, and then of nodes. Balancing waits for drains and for learners that are
//!    about to be promoted, because these change the loads anyway.
//!
//! A partition that is missing a replica is not moved for zones or loads, because one of its members may be in the
//! middle of being replaced. Neither is a pending partition (one that has not yet committed the catalog's latest
//! state), because it may not have started, or may be about to be deleted.
//!
//! Each step lowers one of these counts and raises no earlier one, so planning terminates. No step puts two voters on
//! the same host, and each step needs [disk space](crate::disks) at its target. Ties are broken by the partition's
//! order of preference on a consistent hash ring ([`HashRing`]).
//!
//! A replica on a node that is down stays where it is, because the node may return with all its data. The replica moves
//! when an operator drains the node, or when the node has been offline for long enough to be
//! [re-replicated](crate::rereplication).
//!
//! A replica with a state machine is never moved to a node that is known to run none for the partition. If that only
//! becomes known during a move, the move is cancelled.

use crate::disks::DiskWatermark;
use crate::loads::{Loads, NodeShard};
use crate::map::PartitionMap;
use crate::members::Members;
use crate::move_request::{MoveReason, MoveRequest, PlannedChange};
use crate::nodes::PlacementNode;
use crate::ring::HashRing;
use crate::table::PartitionEntry;
use crate::targets::{PlacementTargets, UnplacedReplica};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use tidelog_types::{NodeId, PartitionId};

/// The maximum number of concurrent changes that a node takes part in. The limit is high because moving a small
/// partition mostly waits for fsyncs, which many moves share.
pub const MOVES_PER_NODE: usize = 128;
/// The maximum number of bytes that are copied to one shard at a time, unless they belong to a single partition.
/// Otherwise all shards of a cluster would refill one drive at once, and no copy would finish before the last one.
const COPY_BYTES_MAX: u64 = 64 << 20;
/// The minimum size that is assumed for a partition with a state machine, because the size of its state is unknown.
const ASSUMED_STATE_BYTES: u64 = COPY_BYTES_MAX / 4;
/// The maximum number of changes that one plan starts.
const PLANNED_MAX: usize = 128;
/// The number of candidate partitions among which the hash ring chooses one to move.
const CANDIDATES_MAX: usize = 16;

/// Returns the next changes. The list is empty if nothing needs to change, or if changes in progress must finish first.
///
/// `disconnected` lists the nodes that are not connected right now, even though their [`PlacementNode`] may still count
/// as up. They are the first to lose a surplus replica, and load balancing gives them no replicas.
pub fn plan(
    map: &PartitionMap,
    placement_nodes: &BTreeMap<NodeId, PlacementNode>,
    disconnected: &[NodeId],
) -> Vec<PlannedChange> {
    let mut planner = Planner::new(map, placement_nodes, disconnected);
    planner.cancel_infeasible();
    planner.repair();
    planner.remove_drained_learners();
    if !map.is_frozen() {
        planner.spread_over_failure_domains();
        planner.move_off_log_only_nodes();
        planner.relieve_disks();
        if !planner.loads_will_change {
            planner.balance_loads();
        }
    }
    planner.planned
}

/// A partition that may be moved, with its entry in the map.
type Candidate<'a> = (PartitionId, &'a PartitionEntry);

/// Returns a replica whose placement is required, so that it may fill a disk beyond the watermark for balancing.
fn required_replica(entry: &PartitionEntry, source: Option<NodeId>) -> UnplacedReplica<'_> {
    UnplacedReplica { entry, source, watermark: DiskWatermark::Repair }
}

/// The estimated number of bytes that a new replica of the partition must copy.
fn copy_bytes(entry: &PartitionEntry) -> u64 {
    entry.bytes.max(if entry.state_machines.has_state_machine { ASSUMED_STATE_BYTES } else { 0 })
}

/// The state of one run of the planner. Its counts include the changes in progress and those planned so far.
struct Planner<'a> {
    map: &'a PartitionMap,
    placement_nodes: &'a BTreeMap<NodeId, PlacementNode>,
    disconnected: &'a [NodeId],
    placement: PlacementTargets<'a>,
    ring: HashRing,
    /// The number of voters on each shard, once all changes are complete.
    loads: Loads,
    /// The number of changes in which each node takes part.
    moves_by_node: BTreeMap<NodeId, usize>,
    /// The bytes that are being copied to each shard.
    copy_bytes_by_shard: BTreeMap<NodeShard, u64>,
    /// Whether the loads are about to change, because replicas are waiting to leave a node or to be promoted again.
    loads_will_change: bool,
    planned: Vec<PlannedChange>,
    /// The partitions in `planned`.
    planned_partitions: BTreeSet<PartitionId>,
}

impl<'a> Planner<'a> {
    fn new(
        map: &'a PartitionMap,
        placement_nodes: &'a BTreeMap<NodeId, PlacementNode>,
        disconnected: &'a [NodeId],
    ) -> Planner<'a> {
        let placement = PlacementTargets::new(map, placement_nodes);
        let mut planner = Planner {
            map,
            placement_nodes,
            disconnected,
            ring: HashRing::new(placement.eligible.iter().copied()),
            placement,
            loads: map.loads(placement_nodes.keys().copied(), |_| None),
            moves_by_node: BTreeMap::new(),
            copy_bytes_by_shard: BTreeMap::new(),
            loads_will_change: false,
            planned: Vec::new(),
            planned_partitions: BTreeSet::new(),
        };
        for (partition, entry) in map.entries() {
            let request = map.move_request(partition);
            let desired = request.map_or(&entry.members, |request| &request.to);
            desired.voters.iter().for_each(|node| planner.loads.add(*node, partition, 1));
            if let Some((targets, sources)) = request.map(MoveRequest::targets_and_sources) {
                planner.reserve((partition, entry), &targets, &sources);
            }
        }
        planner
    }

    /// Counts a change against the concurrency limits of its nodes and shards. A partition without a majority copies
    /// nothing, so it must not delay the others.
    fn reserve(&mut self, (partition, entry): Candidate<'_>, targets: &[NodeId], sources: &[NodeId]) {
        targets.iter().chain(sources).for_each(|node| *self.moves_by_node.entry(*node).or_default() += 1);
        let bytes = if self.has_majority(entry) { copy_bytes(entry) } else { 0 };
        for node in targets {
            let copying_bytes =
                self.copy_bytes_by_shard.entry(self.loads.shard(*node, partition)).or_default();
            *copying_bytes = copying_bytes.saturating_add(bytes);
        }
    }

    fn is_plan_full(&self) -> bool {
        self.planned.len() >= PLANNED_MAX
    }

    fn is_up(&self, node: NodeId) -> bool {
        self.placement_nodes.get(&node).is_some_and(|status| status.is_up)
    }

    /// Whether a member's replica can acknowledge an entry now.
    fn can_acknowledge(&self, members: &Members, node: NodeId) -> bool {
        self.is_up(node) && !self.disconnected.contains(&node) && !self.map.is_lost(members, node)
    }

    /// The number of a partition's voters that are up and still have their data.
    fn healthy_voters(&self, current: &Members) -> usize {
        current.voters.iter().filter(|node| self.is_up(**node) && !self.map.is_lost(current, **node)).count()
    }

    fn has_majority(&self, entry: &PartitionEntry) -> bool {
        2 * self.healthy_voters(&entry.members) > entry.members.voters.len()
    }

    /// Whether a node can take part in one more change.
    fn has_move_slot(&self, node: NodeId) -> bool {
        self.moves_by_node.get(&node).is_none_or(|moves| *moves < MOVES_PER_NODE)
    }

    /// Whether a node can start copying a partition now.
    fn can_copy(&self, (partition, entry): Candidate<'_>, node: NodeId) -> bool {
        let copying_bytes =
            self.copy_bytes_by_shard.get(&self.loads.shard(node, partition)).copied().unwrap_or(0);
        self.has_move_slot(node)
            && (copying_bytes == 0
                || copy_bytes(entry) == 0
                || copying_bytes.saturating_add(copy_bytes(entry)) <= COPY_BYTES_MAX)
    }

    /// Returns the partitions whose members have been reported and are not changing.
    fn stable_partitions(&self) -> impl Iterator<Item = Candidate<'a>> + use<'a> {
        let map = self.map;
        map.entries()
            .filter(move |(partition, entry)| entry.reported && map.move_request(*partition).is_none())
    }

    /// Plans to remove the voter `from` and to add the voter `to`. Either may be `None`.
    fn plan_move(
        &mut self,
        candidate: Candidate<'_>,
        from: Option<NodeId>,
        to: Option<NodeId>,
        reason: MoveReason,
    ) {
        let (partition, entry) = candidate;
        let mut voters =
            Vec::from_iter(entry.members.voters.iter().copied().filter(|node| Some(*node) != from).chain(to));
        voters.sort_unstable();
        self.reserve(candidate, to.as_slice(), from.as_slice());
        self.placement.disks.record_move(to.as_slice(), from.as_slice(), entry.bytes);
        to.into_iter().for_each(|node| self.loads.add(node, partition, 1));
        from.into_iter().for_each(|node| self.loads.add(node, partition, -1));
        self.start_change(candidate, None, voters, reason);
    }

    /// Adds a change to `voters` to the plan. `replaces` is the partition's move request in progress, if any.
    fn start_change(
        &mut self,
        (partition, entry): Candidate<'_>,
        replaces: Option<&MoveRequest>,
        voters: Vec<NodeId>,
        reason: MoveReason,
    ) {
        // Learners that an operator added stay, unless their node is drained.
        let added_by_replaced_move =
            |node: &NodeId| replaces.is_some_and(|request| !request.from.contains(*node));
        let learners = entry.members.learners.iter().copied();
        let learners = learners
            .filter(|node| {
                !voters.contains(node) && !self.map.is_drained(*node) && !added_by_replaced_move(node)
            })
            .collect();
        let based_on = entry.members.position;
        let replaces = replaces.map(|request| request.number);
        self.planned_partitions.insert(partition);
        self.planned.push(PlannedChange { partition, based_on, replaces, voters, learners, reason });
    }

    /// Returns the best node for a replica: in the best zone, then least loaded, then earliest on the ring. Returns
    /// `None` while all nodes of the best zones are busy, because a worse zone would put the majority at risk.
    fn choose_target(&self, partition: PartitionId, replica: UnplacedReplica<'_>) -> Option<NodeId> {
        let entry = replica.entry;
        let placement = &self.placement;
        let available_nodes = Vec::from_iter(
            placement.eligible.iter().copied().filter(|node| self.can_copy((partition, entry), *node)),
        );
        let min_same_zone_pairs =
            available_nodes.first().and_then(|_| placement.min_same_zone_pairs(replica))?;
        let best_zone_nodes = available_nodes.iter().filter(|to| {
            placement.can_host(replica, **to)
                && placement.same_zone_pairs(replica, **to) == min_same_zone_pairs
        });
        // Prefer a node that may run the state machine, and then a node that already has the log as a learner.
        let cost = |node: NodeId| {
            (
                entry.state_machines.is_log_only(node),
                !entry.members.learners.contains(&node),
                self.loads.load_if_added(node, partition),
            )
        };
        let costs = BTreeMap::from_iter(best_zone_nodes.map(|node| (*node, cost(*node))));
        let min_cost = costs.values().min()?;
        self.ring.preference(partition).find(|node| costs.get(node) == Some(min_cost))
    }

    /// Cancels changes whose new replicas are on nodes that cannot take them now, and changes that would drop the wrong
    /// replica.
    fn cancel_infeasible(&mut self) {
        let map = self.map;
        for (partition, request) in map.move_requests() {
            let Some(entry) = map.entry(partition).filter(|_| !self.is_plan_full()) else { continue };
            let (targets, sources) = request.targets_and_sources();
            let is_unusable = |node: &NodeId| {
                !self.placement.eligible.contains(node)
                    || map.is_lost(&request.to, *node)
                    || self.overfills_target(entry, request, *node)
            };
            // A node may have registered a different host since the move was planned.
            let has_host_conflict =
                map.nodes().new_host_conflict(&entry.members.voters, &request.to.voters).is_some();
            let is_stuck = match request.reason {
                MoveReason::Cancelled => false,
                _ if has_host_conflict => true,
                // Like any replica, a replacement waits for its node until the node counts as drained.
                MoveReason::Replaced(node) => {
                    map.is_drained(node) && (!self.is_up(node) || map.nodes().is_full(node))
                }
                // Cancel if the voter is no longer surplus, or if a working voter would go while a failed one stays.
                MoveReason::SurplusReplica => {
                    let is_working = |node: &NodeId| self.can_acknowledge(&request.from, *node);
                    !entry.has_surplus_voters()
                        || sources.iter().any(is_working) && !request.to.voters.iter().all(is_working)
                }
                _ => targets.iter().any(is_unusable),
            };
            if is_stuck || self.wastes_state_copy(entry, request) {
                self.start_change(
                    (partition, entry),
                    Some(request),
                    entry.members.voters.clone(),
                    MoveReason::Cancelled,
                );
            } else if matches!(request.reason, MoveReason::Replaced(node) if map.is_lost(&request.to, node)) {
                // The new directory is lost as well.
                self.start_change(
                    (partition, entry),
                    Some(request),
                    request.to.voters.clone(),
                    request.reason,
                );
            }
        }
    }

    /// Whether a move must be cancelled because its target's disk has filled up. A required move waits for space
    /// instead, unless it blocks a drain that another node could serve.
    fn overfills_target(&self, entry: &PartitionEntry, request: &MoveRequest, to: NodeId) -> bool {
        let map = self.map;
        let Some(disk) = map.nodes().disk(to).filter(|_| !request.from.contains(to)) else { return false };
        let has_other_drain_target = |from: &NodeId| {
            map.is_drained(*from)
                && self.placement.candidates(required_replica(entry, Some(*from))).any(|other| other != to)
        };
        let usage = disk.report.usage;
        let high_percent = map.settings().disk_high_percent;
        match request.reason {
            MoveReason::Load | MoveReason::SharedZone => {
                usage.is_full || usage.used_percent > DiskWatermark::Repair.percent(high_percent)
            }
            MoveReason::DiskPressure(_) => usage.is_full || disk.is_under_pressure(),
            _ => {
                (usage.is_full || disk.is_under_pressure())
                    && request.from.voters.iter().any(has_other_drain_target)
            }
        }
    }

    /// Whether a move would not have been requested, given what is now known about log-only nodes: it would lose a copy
    /// of the state machine's state, or fail to add the copy that it was planned for.
    fn wastes_state_copy(&self, entry: &PartitionEntry, request: &MoveRequest) -> bool {
        let state_machines = &entry.state_machines;
        let (targets, sources) = request.targets_and_sources();
        let Some(&from) = sources.first().filter(|_| !state_machines.log_only_nodes.is_empty()) else {
            return false;
        };
        let loses_copy = |to: &NodeId| state_machines.loses_state_copy(from, *to);
        match request.reason {
            MoveReason::LogOnly(_) => state_machines.count_state_copies(&targets) == 0,
            MoveReason::SurplusReplica => {
                self.can_acknowledge(&request.from, from) && request.to.voters.iter().any(loses_copy)
            }
            MoveReason::Drained(_) if targets.is_empty() => !self.may_drop(from, entry),
            _ => targets.iter().any(loses_copy),
        }
    }

    /// The reason for moving a replica off a node that counts as drained.
    fn drain_reason(&self, node: NodeId) -> MoveReason {
        if self.map.is_auto_drained(node) { MoveReason::Failed(node) } else { MoveReason::Drained(node) }
    }

    /// Removes learners on drained nodes.
    fn remove_drained_learners(&mut self) {
        for (partition, entry) in self.unplanned_partitions() {
            let drained_learner =
                entry.members.learners.iter().copied().find(|node| self.map.is_drained(*node));
            if let Some(node) =
                drained_learner.filter(|node| self.has_move_slot(*node) && !self.is_plan_full())
            {
                self.reserve((partition, entry), &[], &[node]);
                self.start_change(
                    (partition, entry),
                    None,
                    entry.members.voters.clone(),
                    self.drain_reason(node),
                );
            }
        }
    }

    /// Replaces replicas that are lost or on drained nodes, and adds those that are missing.
    fn repair(&mut self) {
        let map = self.map;
        let needs_repair = |(_, entry): &Candidate<'_>| {
            let must_move = |node| map.is_lost(&entry.members, node) || map.is_drained(node);
            entry.is_missing_voters() || entry.is_shrinking || entry.members.all().any(must_move)
        };
        let mut to_repair = Vec::from_iter(self.stable_partitions().filter(needs_repair));
        to_repair.sort_by_cached_key(|(_, entry)| self.healthy_voters(&entry.members));
        for candidate in to_repair {
            if self.is_plan_full() {
                return;
            }
            if !self.remove_surplus(candidate)
                && !self.replace_lost_directory(candidate)
                && !self.add_missing(candidate)
            {
                self.drain(candidate);
            }
        }
    }

    /// Removes a surplus voter after the number of replicas was lowered. It prefers the least healthy voter, then the
    /// one whose host or zone the partition needs least, then the one on the most loaded shard. Returns false if there
    /// is no voter to remove.
    fn remove_surplus(&mut self, (partition, entry): Candidate<'_>) -> bool {
        let map = self.map;
        let current = &entry.members;
        if !entry.is_shrinking || !entry.has_surplus_voters() || map.is_frozen() {
            return false;
        }
        self.loads_will_change = true;
        // The voter with the lowest priority is removed. Tuples compare field by field, and `false` sorts first.
        let keep_priority = |node: &NodeId| {
            let fitness = (
                !map.is_lost(current, *node),
                self.is_up(*node),
                self.can_acknowledge(current, *node),
                !entry.state_machines.is_log_only(*node),
                !map.is_drained(*node),
            );
            let remaining_voters = current.voters.iter().copied().filter(|other| other != node);
            let spread = (
                Reverse(map.nodes().count_hosts(remaining_voters.clone())),
                map.nodes().same_zone_pairs(remaining_voters),
            );
            (fitness, spread, Reverse(self.loads.load(self.loads.shard(*node, partition))))
        };
        if let Some(from) =
            current.voters.iter().copied().min_by_key(keep_priority).filter(|node| self.has_move_slot(*node))
        {
            self.plan_move((partition, entry), Some(from), None, MoveReason::SurplusReplica);
        }
        true
    }

    /// Whether a drained node may drop its replica of a partition even if no other node takes it. Automatic
    /// re-replication never does that.
    fn may_drop(&self, node: NodeId, partition_entry: &PartitionEntry) -> bool {
        let forced = self.map.nodes().get(node).is_some_and(|entry| entry.forced);
        let has_other_copy =
            |other: &NodeId| *other != node && !partition_entry.state_machines.is_log_only(*other);
        partition_entry.is_surplus(node) && !self.map.is_auto_drained(node)
            || forced && partition_entry.members.voters.iter().any(has_other_copy)
    }

    /// Plans to replace a replica on a lost data directory with one on the node's new directory. Returns false if there
    /// is none to replace.
    fn replace_lost_directory(&mut self, candidate @ (_, entry): Candidate<'_>) -> bool {
        let current = &entry.members;
        // A drained node gets its replica back only as a voter that can neither be dropped nor moved to another node.
        let keeps_replica = |node: NodeId| {
            !self.map.is_drained(node)
                || current.voters.contains(&node)
                    && !self.map.nodes().is_full(node)
                    && !self.may_drop(node, entry)
                    && self.placement.min_same_zone_pairs(required_replica(entry, Some(node))).is_none()
        };
        let node_with_lost_replica = current
            .all()
            .find(|node| self.map.is_lost(current, *node) && self.is_up(*node) && keeps_replica(*node));
        let Some(node) = node_with_lost_replica else { return false };
        self.loads_will_change = true;
        if self.can_copy(candidate, node) {
            // If the lost replica is only a learner, its replacement may also fill a vacancy among the voters.
            let gets_vote = entry.is_missing_voters()
                && self.placement.is_on_distinct_host(required_replica(entry, None), node);
            if !gets_vote {
                self.reserve(candidate, &[node], &[]);
            }
            self.plan_move(candidate, None, gets_vote.then_some(node), MoveReason::Replaced(node));
        }
        true
    }

    /// Adds a missing replica, by promoting a learner if the partition has one that could vote. Returns false if no
    /// replica is missing, or if no node can take it now.
    fn add_missing(&mut self, candidate @ (partition, entry): Candidate<'_>) -> bool {
        if !entry.is_missing_voters() || self.map.is_frozen() {
            return false;
        }
        let replica = required_replica(entry, None);
        let eligible = &self.placement.eligible;
        let could_vote =
            |node: &NodeId| !self.map.is_drained(*node) && self.placement.is_on_distinct_host(replica, *node);
        let learners = || entry.members.learners.iter().copied().filter(could_vote);
        // `has_future_target` is true if a node could take the replica once the changes in progress have finished.
        let (to, has_future_target) = match learners().next() {
            None => {
                (self.choose_target(partition, replica), self.placement.candidates(replica).next().is_some())
            }
            Some(_) => (
                learners().find(|node| eligible.contains(node) && self.has_move_slot(*node)),
                learners().any(|node| eligible.contains(&node)),
            ),
        };
        match to {
            Some(_) => self.plan_move(candidate, None, to, MoveReason::MissingReplica),
            None => self.loads_will_change |= has_future_target,
        }
        to.is_some()
    }

    /// Moves a replica off a drained node.
    fn drain(&mut self, candidate @ (partition, entry): Candidate<'_>) {
        // Without a majority, the partition could not carry out the move. An operator's drain requests the move anyway
        // and waits, but automatic re-replication skips the partition, so that it can proceed with others.
        let must_move = |node: &NodeId| {
            self.map.is_drained(*node) && (!self.map.is_auto_drained(*node) || self.has_majority(entry))
        };
        let drained_voters = entry.members.voters.iter().copied().filter(must_move);
        // Prefer a voter that can be dropped without a replacement, then one that has a target node, in the best zone.
        let cost = |node: NodeId| {
            (
                !self.may_drop(node, entry),
                self.placement.min_same_zone_pairs(required_replica(entry, Some(node))).unwrap_or(usize::MAX),
            )
        };
        let Some(from) =
            drained_voters.reduce(|one, other| if cost(other) < cost(one) { other } else { one })
        else {
            return;
        };
        if !self.has_move_slot(from) {
            self.loads_will_change = true;
            return;
        }
        // An operator may have given the partition more replicas than its log is configured for.
        let replica = required_replica(entry, Some(from));
        let reason = self.drain_reason(from);
        let has_target = self.placement.candidates(replica).next().is_some();
        if (!has_target || entry.is_surplus(from)) && self.may_drop(from, entry) {
            self.plan_move(candidate, Some(from), None, reason);
        } else if let Some(to) = self.choose_target(partition, replica) {
            self.plan_move(candidate, Some(from), Some(to), reason);
        } else {
            self.loads_will_change |= has_target;
        }
    }

    /// Returns the stable partitions that are not yet part of this plan.
    fn unplanned_partitions(&self) -> Vec<Candidate<'a>> {
        self.stable_partitions()
            .filter(|(partition, _)| !self.planned_partitions.contains(partition))
            .collect()
    }

    /// Returns the unplanned partitions that have all their replicas and are not pending.
    fn movable_partitions(&self) -> Vec<Candidate<'a>> {
        let mut partitions = self.unplanned_partitions();
        partitions.retain(|(_, entry)| !entry.is_missing_voters() && !entry.pending);
        partitions
    }

    /// Plans a move of `replica` to its best target, if `is_improvement` accepts that target. Returns whether a move
    /// was planned.
    fn try_improve(
        &mut self,
        partition: PartitionId,
        (replica, reason): (UnplacedReplica<'_>, MoveReason),
        is_improvement: impl Fn(&PlacementTargets<'_>, NodeId) -> bool,
    ) -> bool {
        let can_start = !self.is_plan_full() && replica.source.is_some_and(|from| self.has_move_slot(from));
        let to = can_start
            .then(|| self.choose_target(partition, replica))
            .flatten()
            .filter(|to| is_improvement(&self.placement, *to));
        to.inspect(|_| self.plan_move((partition, replica.entry), replica.source, to, reason)).is_some()
    }

    /// Moves a voter off a host that has a second voter, or out of a zone that has at least two more voters than
    /// another zone with a suitable node.
    fn spread_over_failure_domains(&mut self) {
        let map = self.map;
        if map
            .nodes()
            .iter()
            .all(|(_, entry)| entry.topology.zone.is_empty() && entry.topology.host.is_empty())
        {
            return;
        }
        for (partition, entry) in self.movable_partitions() {
            let voters = || entry.members.voters.iter().copied();
            let mut colocated_voters =
                voters().filter(|one| voters().any(|other| map.nodes().share_host(*one, other)));
            let zone_pairs_before = map.nodes().same_zone_pairs(voters());
            // Plan at most one move for the partition: off a shared host if possible, or else out of a shared zone.
            _ = colocated_voters.any(|from| {
                self.try_improve(
                    partition,
                    (required_replica(entry, Some(from)), MoveReason::SharedHost),
                    |_, _| true,
                )
            }) || zone_pairs_before > 0
                && voters().any(|from| {
                    let replica =
                        UnplacedReplica { entry, source: Some(from), watermark: DiskWatermark::Balance };
                    self.try_improve(partition, (replica, MoveReason::SharedZone), |placement, to| {
                        placement.same_zone_pairs(replica, to) < zone_pairs_before
                    })
                });
        }
    }

    /// Moves a log-only voter to a node that may run the state machine, unless that worsens the spread over the zones.
    fn move_off_log_only_nodes(&mut self) {
        for (partition, entry) in self.movable_partitions() {
            _ = entry.members.voters.iter().filter(|node| entry.state_machines.is_log_only(**node)).any(
                |&from| {
                    let replica = required_replica(entry, Some(from));
                    self.try_improve(partition, (replica, MoveReason::LogOnly(from)), |placement, to| {
                        !entry.state_machines.is_log_only(to) && placement.keeps_zone_spread(replica, to)
                    })
                },
            );
        }
    }

    /// Moves the largest replicas off the disks that are above the `disk-high_percent` watermark.
    fn relieve_disks(&mut self) {
        for from in Vec::from_iter(
            self.placement.eligible.iter().copied().filter(|node| self.placement.disks.must_shed(*node)),
        ) {
            let mut partitions = self.movable_partitions();
            partitions.retain(|(_, entry)| entry.members.voters.contains(&from) && entry.bytes > 0);
            partitions.sort_by_key(|(_, entry)| Reverse(entry.bytes));
            for (partition, entry) in partitions {
                let replica = required_replica(entry, Some(from));
                if self.placement.disks.must_shed(from) {
                    self.try_improve(
                        partition,
                        (replica, MoveReason::DiskPressure(from)),
                        |placement, to| placement.keeps_zone_spread(replica, to),
                    );
                }
            }
        }
    }

    /// Moves replicas from the most to the least loaded shards, until no move makes the loads more even.
    fn balance_loads(&mut self) {
        let mut partitions_by_shard: BTreeMap<NodeShard, Vec<Candidate<'a>>> = BTreeMap::new();
        for (partition, entry) in self.movable_partitions() {
            for node in entry.members.voters.iter().filter(|node| self.placement.eligible.contains(node)) {
                partitions_by_shard
                    .entry(self.loads.shard(*node, partition))
                    .or_default()
                    .push((partition, entry));
            }
        }
        let mut sources: BinaryHeap<_> =
            partitions_by_shard.keys().map(|shard| (self.loads.load(*shard), *shard)).collect();
        while let Some((load, from)) = sources.pop().filter(|_| !self.is_plan_full()) {
            // The heap entry is stale if a move from another shard of the same node has changed the load. It is then
            // only requeued.
            if load == self.loads.load(from) {
                let Some((candidate, to)) = self.balancing_move(from, &partitions_by_shard[&from]) else {
                    continue;
                };
                self.plan_move(candidate, Some(from.node), Some(to), MoveReason::Load);
            }
            sources.push((self.loads.load(from), from));
        }
    }

    /// Returns the best of a shard's `partitions` to move for load balancing, and its target node.
    fn balancing_move(
        &self,
        from: NodeShard,
        partitions: &[Candidate<'a>],
    ) -> Option<(Candidate<'a>, NodeId)> {
        let is_available = |to: &NodeShard| {
            self.placement.eligible.contains(&to.node)
                && !self.disconnected.contains(&to.node)
                && self.has_move_slot(from.node)
                && self.has_move_slot(to.node)
        };
        self.loads.lighter_than(from).into_iter().filter(is_available).find_map(
            |shard @ NodeShard { node: to, .. }| {
                let can_move = |&(partition, entry): &Candidate<'_>| {
                    let replica =
                        UnplacedReplica { entry, source: Some(from.node), watermark: DiskWatermark::Balance };
                    self.loads.shard(to, partition) == shard
                        && !self.planned_partitions.contains(&partition)
                        && self.can_copy((partition, entry), to)
                        && self.placement.can_host(replica, to)
                        && self.placement.keeps_zone_spread(replica, to)
                };
                let ring_rank = |(partition, _): &Candidate<'_>| {
                    self.ring.preference(*partition).position(|node| node == to)
                };
                Some((
                    partitions.iter().copied().filter(can_move).take(CANDIDATES_MAX).min_by_key(ring_rank)?,
                    to,
                ))
            },
        )
    }
}

#[cfg(test)]
mod tests;
