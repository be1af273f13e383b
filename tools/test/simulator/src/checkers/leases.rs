//! Leader leases (invariant 13): once a leader is elected, no earlier leader may serve lease reads.
//!
//! The checker compares the clocks of different nodes, which no node can do. It asks a replica until when it would use
//! its lease, and knows by itself who was elected and which processes run.

use super::violation::{Verdict, ensure};
use std::collections::BTreeMap;
use tidelog_consensus::Replica;
use tidelog_sim::World;
use tidelog_types::Monotonic;

/// The leases of all leaders.
#[derive(Debug, Default)]
pub(crate) struct LeaderLeaseChecker {
    /// The process number, the generation and the lease's end by the node's clock, by partition and node.
    held: BTreeMap<(u64, u64), (u64, u64, Monotonic)>,
    /// The highest generation of each partition that had a leader.
    led: BTreeMap<u64, u64>,
}

impl LeaderLeaseChecker {
    /// Checks a replica after a turn. `replica` is `None` if the node has none now.
    pub(crate) fn observe(
        &mut self,
        world: &World,
        node: u64,
        partition: u64,
        replica: Option<&Replica>,
    ) -> Verdict {
        let leads = replica.filter(|replica| replica.is_leader() && !replica.peers().is_empty());
        let generation = leads.map_or(0, |replica| replica.generation().0);
        match leads.and_then(Replica::lease).map(|lease| lease.until) {
            Some(until) => _ = self.held.insert((partition, node), (world.lives(node), generation, until)),
            None => _ = self.held.remove(&(partition, node)),
        }
        let newest = self.led.entry(partition).or_default();
        if generation <= *newest {
            return Ok(());
        }
        *newest = generation;
        for (&(_, other), &(run_id, earlier, until)) in
            self.held.range((partition, 0)..=(partition, u64::MAX))
        {
            let ended = !world.is_up(other) || world.lives(other) != run_id;
            let over = earlier >= generation || ended || world.clock(other).now >= until;
            ensure(13, over, || {
                format!(
                    "partition {partition}: node {node} was elected in generation {generation}, and node {other} has a lease of generation {earlier} until {until:?}; its clock says {:?}",
                    world.clock(other).now
                )
            })?;
        }
        Ok(())
    }
}
