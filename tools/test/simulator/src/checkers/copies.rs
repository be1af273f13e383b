//! No change of the voters lowers the number of usable copies of a state below the smaller of the old number and the
//! replication factor (invariant 48).
//!
//! A copy is usable if its state machine is open, and has every record that its disk has removed. The journals and the
//! disks tell that. The answers that the replicas give each other play no part.

use super::{Checkers, MapChecker, Verdict, ensure};
use crate::cluster::Node;
use std::collections::BTreeMap;
use tidelog_consensus::Member;
use tidelog_types::{NodeId, PartitionId, Position};

/// A leader cannot know of a fault that has hit a copy within this time.
const UNNOTICED_NS: u64 = 3_000_000_000;

/// The copies of all states.
#[derive(Debug, Default)]
pub(super) struct StateCopyChecker {
    /// The last time at which each replica was a usable copy.
    usable_at: BTreeMap<(u64, Member), u64>,
    /// The last change of each partition's voters that was judged.
    judged: BTreeMap<u64, Position>,
    /// The lowest replication factor that each partition has had. A leader may not know a later one yet.
    replicas: BTreeMap<u64, usize>,
}

impl Checkers {
    /// Whether the state machine of a node, in this or an earlier process, has reached the beginning of the node's log.
    pub(crate) fn has_state(&self, node: u64, partition: u64) -> bool {
        let end = |index| self.commits.end_at(partition, index);
        let (applied, log) = (self.applied.get(&(node, partition)), self.log(node, partition));
        applied.zip(log).is_some_and(|((_, index), log)| end(*index) >= end(log.low_water.saturating_sub(1)))
    }

    /// Notes a node's copy after a turn, and judges a change of the voters that the node has begun.
    pub(super) fn count_copies(&mut self, node: &Node, partition: u64) -> Verdict {
        let (id, now) = (PartitionId(partition), self.world.now());
        let replica = node.process.as_ref().and_then(|process| process.replica(id));
        let (Some(replica), Some(log)) = (replica, self.log(node.id, partition)) else { return Ok(()) };
        let applied =
            self.applied.get(&(node.id, partition)).filter(|(boot, _)| *boot == node.run_id_of(0).0);
        let end = |index| self.commits.end_at(partition, index);
        if log.last() >= replica.member().added.index.0
            && applied.is_some_and(|(_, index)| end(*index) >= end(log.low_water.saturating_sub(1)))
        {
            self.copies.usable_at.insert((partition, replica.member()), now);
        }
        let Some((map, held)) = MapChecker::of(node).and_then(|map| Some((map, map.held(id)?))) else {
            return Ok(());
        };
        let StateCopyChecker { usable_at, judged, replicas } = &mut self.copies;
        let replicas = replicas.entry(partition).or_insert(usize::MAX);
        *replicas = (*replicas).min(held.replicas as usize);

        let (members, at) = (replica.configuration(), replica.log().configured_at());
        let has_begun = members.is_joint() && replica.is_leader() && at.generation == replica.generation();
        // A plain leader knows nothing of a state before the catalog does.
        if !has_begun || judged.insert(partition, at) == Some(at) || applied.is_none() && !held.machines.fed {
            return Ok(());
        }
        let is_usable = |node: &NodeId| {
            let seen = members.member(*node).and_then(|member| usable_at.get(&(partition, member)));
            seen.is_some_and(|seen| now - seen <= UNNOTICED_NS)
        };
        let is_from_dropped_replica = |node: NodeId| {
            let is_dropped =
                map.nodes().get(node).is_some_and(|it| it.forced || it.leaves && !self.world.is_up(node.0));
            is_dropped || map.is_lost(&held.members, node)
        };
        let before = members
            .outgoing()
            .iter()
            .filter(|node| is_usable(node) && !is_from_dropped_replica(**node))
            .count();
        let after = members.voters().iter().filter(|node| is_usable(node)).count();
        ensure(48, after >= before.min(*replicas).min(members.voters().len()), || {
            format!(
                "partition {partition}: node {} goes from {before} usable copies of the state to {after}: {members:?}",
                node.id
            )
        })
    }
}
