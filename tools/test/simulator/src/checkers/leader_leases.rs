//! Checks leader leases (invariant 13): once a leader is elected, no earlier leader may serve lease reads.
//!
//! The checker compares the clocks of different nodes, which no node can do. It takes the expiry of each lease from the
//! replica that holds it, and tracks independently who was elected and which processes are running.
//!
//! A lease that is slightly too long would seldom overlap an election. So the checker also follows the shard heartbeats,
//! and requires that a peer's promise covers every lease.

use super::violation::{CheckResult, ensure};
use crate::node::Node;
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
    /// The declared drift of the clocks in parts per million, or `None` if there are no leader leases.
    drift_ppm: Option<u32>,
    /// When a heartbeat was last sent, on the sender's clock, by sender, receiver and number.
    sent_at: BTreeMap<(u64, u64, u64), Monotonic>,
    /// The time on each node's own clock until which it may rely on the latest promise of any peer.
    promised_until: BTreeMap<u64, Monotonic>,
}

impl LeaderLeaseChecker {
    pub(crate) fn new(drift_ppm: Option<u32>) -> LeaderLeaseChecker {
        LeaderLeaseChecker { drift_ppm, ..LeaderLeaseChecker::default() }
    }

    /// Records the shard heartbeats and their acknowledgements that a node has sent in its last tick. A promise counts
    /// from the sending of the heartbeat, and the two clocks may drift in opposite directions.
    pub(crate) fn record_heartbeats(&mut self, world: &World, node: &Node) {
        let heartbeats = node.take_heartbeats();
        let Some(drift_ppm) = self.drift_ppm else { return };
        for (peer, heartbeat) in heartbeats {
            if heartbeat.number > 0 {
                self.sent_at.insert((node.id, peer.0, heartbeat.number), world.clock(node.id).now);
            }
            if let Some(sent_at) = self.sent_at.get(&(peer.0, node.id, heartbeat.acked_number)) {
                let promise = heartbeat.lease_promise;
                let until = sent_at.after(promise - promise * (2 * drift_ppm) / 1_000_000);
                let promised_until = self.promised_until.entry(peer.0).or_insert(until);
                *promised_until = until.max(*promised_until);
            }
        }
    }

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
                self.leases.insert((partition, node), (world.boot_count(node), generation, until));
                let promised_until = self.promised_until.get(&node).copied();
                let is_alone = leader.is_some_and(|leader| leader.configuration().voters().len() == 1);
                ensure(
                    13,
                    is_alone || until <= world.clock(node).now || Some(until) <= promised_until,
                    || {
                        format!(
                            "partition {partition}: node {node} has a lease until {until:?}, but promises only until {promised_until:?}"
                        )
                    },
                )?;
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
