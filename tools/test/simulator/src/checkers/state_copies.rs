//! Checks invariant 48: no change of the voters may reduce the number of usable copies of a state machine's state below
//! the smaller of the old number and the replication factor.
//!
//! A copy is usable if its state machine is open and has applied every record that was removed from its disk. The
//! checker learns this from the state machines' journals and from the disks, and ignores what the replicas report to
//! each other.
//!
//! The checker also works out which records the retention until snapshotted may remove (invariant 42): those that a
//! leader's snapshot covers, and that a majority of the voters have in a usable copy.

use super::{CheckResult, Checkers, MapChecker, ensure};
use crate::node::Node;
use std::collections::BTreeMap;
use tidelog_consensus::{Member, Replica};
use tidelog_types::{NodeId, PartitionId, Position};

/// A leader may not yet know of a fault that made a copy unusable within this time.
const DETECTION_DELAY_NS: u64 = 3_000_000_000;

/// Tracks which replicas have a usable copy of their state machine's state.
#[derive(Debug, Default)]
pub(super) struct StateCopyChecker {
    /// The last time at which each replica was a usable copy, by partition and member.
    usable_at: BTreeMap<(u64, Member), u64>,
    /// The last entry that each replica has had on its disk while it was a usable copy, by partition and member.
    last_in_copy: BTreeMap<(u64, Member), u64>,
    /// The last change of each partition's voters that was checked.
    last_checked: BTreeMap<u64, Position>,
    /// The lowest replication factor that each partition has had, because a leader may not know of a later one yet.
    replicas_min: BTreeMap<u64, usize>,
}

impl StateCopyChecker {
    /// Returns the last entry that the snapshot of `leader` covers, and that a majority has in a usable copy.
    fn last_snapshotted(&self, leader: &Replica, now: u64) -> u64 {
        let members = leader.configuration();
        let last_in_copy = |node: &NodeId| {
            let key = (leader.partition().get(), members.member(*node)?);
            (now - self.usable_at.get(&key)? <= DETECTION_DELAY_NS).then(|| self.last_in_copy[&key])
        };
        let last_in_majority = |voters: &[NodeId]| {
            let mut lasts = Vec::from_iter(voters.iter().map(|node| last_in_copy(node).unwrap_or(0)));
            lasts.sort_unstable();
            lasts.iter().rev().nth(voters.len() / 2).copied()
        };
        let voter_sets = [members.voters(), members.outgoing()];
        voter_sets.into_iter().filter_map(last_in_majority).fold(leader.log().snapshot().index.0, u64::min)
    }
}

impl Checkers {
    /// Whether the state machine of a node, in this or an earlier process, has applied everything before the start of
    /// the node's retained log.
    pub(crate) fn has_state(&self, node: u64, partition: u64) -> bool {
        let end_offset_at = |index| self.commits.end_at(partition, index);
        let applied = self.applied.get(&(node, partition));
        let log = self.log(node, partition);
        applied.zip(log).is_some_and(|((_, index), log)| {
            end_offset_at(*index) >= end_offset_at(log.low_water.saturating_sub(1))
        })
    }

    /// Records whether a node's copy is usable after a tick, and checks any change of the voters that the node has
    /// begun as leader.
    pub(super) fn check_state_copies(&mut self, node: &Node, partition: u64) -> CheckResult {
        let id = PartitionId(partition);
        let now = self.world.now();
        let replica = node.process.as_ref().and_then(|process| process.replica(id));
        let (Some(replica), Some(log)) = (replica, self.log(node.id, partition)) else { return Ok(()) };
        let applied =
            self.applied.get(&(node.id, partition)).filter(|(boot, _)| *boot == node.run_id_of(0).0);
        let end_offset_at = |index| self.commits.end_at(partition, index);
        let last_on_disk = log.last();
        if last_on_disk >= replica.member().added_at.index.0
            && applied.is_some_and(|(_, index)| {
                end_offset_at(*index) >= end_offset_at(log.low_water.saturating_sub(1))
            })
        {
            self.copies.usable_at.insert((partition, replica.member()), now);
            let last_in_copy = self.copies.last_in_copy.entry((partition, replica.member())).or_default();
            *last_in_copy = last_on_disk.max(*last_in_copy);
        }
        if replica.is_leader() && replica.log().newest_state().settings().until_snapshotted {
            let end = self.commits.end_at(partition, self.copies.last_snapshotted(replica, now));
            let ledger = self.commits.ledger(partition);
            ledger.snapshotted_end = ledger.snapshotted_end.max(end);
        }
        let Some((map, map_entry)) = MapChecker::map_of(node).and_then(|map| Some((map, map.entry(id)?)))
        else {
            return Ok(());
        };
        let StateCopyChecker { usable_at, last_checked, replicas_min, .. } = &mut self.copies;
        let replicas_min = replicas_min.entry(partition).or_insert(usize::MAX);
        *replicas_min = (*replicas_min).min(map_entry.replicas as usize);

        let members = replica.configuration();
        let configured_at = replica.log().configured_at();
        let has_begun_change =
            members.is_joint() && replica.is_leader() && configured_at.generation == replica.generation();
        // A log-only leader cannot know that the partition has a state machine until the catalog records it.
        if !has_begun_change
            || last_checked.insert(partition, configured_at) == Some(configured_at)
            || applied.is_none() && !map_entry.state_machines.has_state_machine
        {
            return Ok(());
        }
        let is_usable = |node: &NodeId| {
            let last_usable_at = members.member(*node).and_then(|member| usable_at.get(&(partition, member)));
            last_usable_at.is_some_and(|last_usable_at| now - last_usable_at <= DETECTION_DELAY_NS)
        };
        let is_from_dropped_replica = |node: NodeId| {
            let is_dropped = map
                .nodes()
                .get(node)
                .is_some_and(|record| record.forced || record.leaving && !self.world.is_up(node.0));
            is_dropped || map.is_lost(&map_entry.members, node)
        };
        let usable_before = members
            .outgoing()
            .iter()
            .filter(|node| is_usable(node) && !is_from_dropped_replica(**node))
            .count();
        let usable_after = members.voters().iter().filter(|node| is_usable(node)).count();
        ensure(48, usable_after >= usable_before.min(*replicas_min).min(members.voters().len()), || {
            format!(
                "partition {partition}: node {} goes from {usable_before} usable copies of the state to {usable_after}: {members:?}",
                node.id
            )
        })
    }
}
