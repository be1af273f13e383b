//! Checks leader leases (invariant 13): once a leader is elected, no earlier leader may serve lease reads.
//!
//! The checker compares the clocks of different nodes, which no node can do. It takes the expiry of each lease from the
//! replica that holds it, and tracks independently who was elected and which processes are running.

use super::violation::{CheckResult, ensure};
use std::collections::BTreeMap;
use tidelog_consensus::Replica;
use tidelog_sim::World;
use tidelog_types::Monotonic;

/// The leases of all leaders.
#[derive(Debug, Default)]
pub(crate) struct LeaderLeaseChecker {
    /// The boot count, the generation and the lease's expiry on the node's own clock, by partition and node.
    leases: BTreeMap<(u64, u64), (u64, u64, Monotonic)>,
    /// The highest generation of each partition that had a leader.
    max_generations: BTreeMap<u64, u64>,
}

impl LeaderLeaseChecker {
    /// Checks a replica after a tick. `replica` is `None` if the node no longer has a replica of the partition.
    pub(crate) fn observe(
        &mut self,
        world: &World,
        node: u64,
        partition: u64,
        replica: Option<&Replica>,
    ) -> CheckResult {
        let leader = replica.filter(|replica| replica.is_leader() && !replica.peers().is_empty());
        let generation = leader.map_or(0, |replica| replica.generation().0);
        match leader.and_then(|replica| replica.leading_view()?.lease()).map(|lease| lease.until) {
            Some(until) => {
                _ = self.leases.insert((partition, node), (world.boot_count(node), generation, until))
            }
            None => _ = self.leases.remove(&(partition, node)),
        }
        let max_generation = self.max_generations.entry(partition).or_default();
        if generation <= *max_generation {
            return Ok(());
        }
        *max_generation = generation;
        for (&(_, other_node), &(boot_count, other_generation, until)) in
            self.leases.range((partition, 0)..=(partition, u64::MAX))
        {
            let process_ended = !world.is_up(other_node) || world.boot_count(other_node) != boot_count;
            let is_safe =
                other_generation >= generation || process_ended || world.clock(other_node).now >= until;
            ensure(13, is_safe, || {
                format!(
                    "partition {partition}: node {node} was elected in generation {generation}, and node {other_node} has a lease of generation {other_generation} until {until:?}; its clock reads {:?}",
                    world.clock(other_node).now
                )
            })?;
        }
        Ok(())
    }
}
